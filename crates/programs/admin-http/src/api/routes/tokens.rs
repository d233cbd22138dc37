//! `/tokens`: API tokens. A token is a credential of its user and is valid in all protocols.

use std::sync::Arc;

use admin_api::{CreatedToken, NewToken, Token};
use broker::Change;
use driver::read_clocks;
use security::{Credential, Edit};

use super::access_policy::change;
use super::prelude::*;

/// Number of bytes of a token's digest that form its id.
const ID_BYTES: usize = 8;

define_routes!(list, create, remove);

/// Returns the id of the token that has this digest.
pub(in crate::api) fn id_of(digest: &[u8]) -> String {
    hex::encode(&digest[..digest.len().min(ID_BYTES)])
}

/// Converts a token credential. Returns `None` for other credentials.
fn view(user: &str, credential: &Credential) -> Option<Token> {
    let Credential::Token { name, sha256, expires_ms, roles } = credential else { return None };
    Some(Token {
        id: id_of(sha256),
        name: name.clone(),
        user: user.to_owned(),
        expires_ms: *expires_ms,
        roles: roles.clone(),
    })
}

/// Lists the caller's tokens, or all tokens by user if the caller can describe users.
#[route(get, "/tokens", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Token>>> {
    let policy = cx.services()?.broker.policy();
    let paginator = Paginator::of(request.page)?;
    if cx.can_describe("users") {
        let visible = cx.visible_policy();
        // The user at which the previous page ended can have more tokens.
        let first = cursor_user(&paginator);
        let users = visible.user(first).into_iter().chain(visible.users_after(first));
        return Ok(Json(page_of(&paginator, users, |_| true)));
    }

    // A login with fewer permissions than its user owns only the token that it has used.
    let is_owned = |credential: &Credential| {
        let Credential::Token { sha256, .. } = credential else { return false };
        cx.owns_token(sha256)
    };
    Ok(Json(page_of(&paginator, policy.user(cx.user()), is_owned)))
}

fn cursor_of(token: &Token) -> String {
    format!("{}/{}", token.user, token.id)
}

/// Returns the user at which the previous page ended, or an empty name for the first page.
fn cursor_user(paginator: &Paginator) -> &str {
    paginator.after.rsplit_once('/').map_or("", |(user, _)| user)
}

/// Returns one page of the visible tokens of `users`. Those of each user are ordered by id.
fn page_of<'a>(
    paginator: &Paginator,
    users: impl IntoIterator<Item = &'a Arc<security::User>>,
    is_visible: impl Fn(&Credential) -> bool,
) -> Page<Token> {
    let cursor_user = cursor_user(paginator);
    let mut items = Vec::new();
    for user in users {
        let visible = user.credentials.iter().filter(|&credential| is_visible(credential));
        let mut tokens: Vec<Token> =
            visible.filter_map(|credential| view(&user.name, credential)).collect();
        tokens.sort_unstable_by(|one, other| one.id.cmp(&other.id));

        for token in tokens {
            let is_after_cursor = user.name != cursor_user || cursor_of(&token) > paginator.after;
            if is_after_cursor && paginator.matches(&token.name) {
                items.push(token);
            }
        }
        if items.len() > paginator.limit {
            return paginator.first(items.into_iter(), cursor_of);
        }
    }
    Page { items, next: None }
}

/// Creates a token for the caller. The request must be authenticated with a password.
#[route(post, "/tokens", AnsweredBy::Meta, status = 201)]
async fn create(
    cx: ApiContext,
    Body(request): Body<NewToken>,
) -> ApiResult<(StatusCode, Json<CreatedToken>)> {
    let policy = cx.services()?.broker.policy();
    if cx.has_token() {
        return Err(HttpError::new(Code::PermissionDenied, "a token cannot create tokens")
            .hint("authenticate with the user's password"));
    }
    if cx.has_external_grants() {
        let text = "a login with grants from an external backend cannot create tokens";
        return Err(HttpError::new(Code::PermissionDenied, text)
            .hint("send the password with each request"));
    }
    let user = policy.user(cx.user()).ok_or_else(|| {
        HttpError::new(
            Code::Unauthenticated,
            "only a built-in user can create tokens; authenticate with its password",
        )
    })?;

    security::check_name(&request.name).map_err(|error| HttpError::invalid(error.to_string()))?;
    let foreign = |role: &&String| !user.roles.contains(role);
    if let Some(role) = request.roles.iter().flatten().find(foreign) {
        return Err(HttpError::invalid(format!(
            "user {} does not have the role {role:?}",
            user.name
        )));
    }

    let now = node::auth::unix_ms();
    let span = request.expires_in.map(|seconds| i64::try_from(seconds.saturating_mul(1000)));
    let expires_ms = span.map(|ms| now.saturating_add(ms.unwrap_or(i64::MAX)));
    let token = node::auth::generate_secret().map_err(|_| HttpError::internal())?;
    let mut credential = Credential::token(&request.name, token.as_bytes(), expires_ms);
    if let Credential::Token { roles, .. } = &mut credential {
        *roles = request.roles;
    }

    let id = view(&user.name, &credential).ok_or_else(HttpError::internal)?.id;
    change(&cx, Change::Edit(user.name.clone(), Edit::AddToken(credential, read_clocks().unix_ms)))
        .await?;
    Ok((StatusCode::CREATED, Json(CreatedToken { id, token })))
}

/// Deletes a token. Deleting another user's token requires the permission to alter users.
#[route(delete, "/tokens/{id}", AnsweredBy::Meta)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let policy = cx.services()?.broker.policy();
    let find = |user: &Arc<security::User>| {
        let digest = user.credentials.iter().find_map(|credential| match credential {
            Credential::Token { sha256, .. } => (id_of(sha256) == id).then(|| sha256.clone()),
            Credential::Password { .. }
            | Credential::Scram { .. }
            | Credential::Nkey { .. }
            | Credential::AccessKey { .. } => None,
        });
        Some((user.name.clone(), digest?))
    };

    let (name, digest) = match policy.user(cx.user()).and_then(find) {
        Some((name, digest)) if cx.owns_token(&digest) => (name, digest),
        Some(_) | None => {
            cx.require_alter("users")?;
            cx.visible_policy()
                .users_after("")
                .find_map(find)
                .ok_or_else(|| HttpError::not_found("token", &id))?
        }
    };

    change(&cx, Change::Edit(name, Edit::RemoveToken(digest))).await?;
    Ok(StatusCode::NO_CONTENT)
}
