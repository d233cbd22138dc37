//! `/users`: built-in users and their passwords.

use std::sync::Arc;

use admin_api::{
    CreatedAccessKey, GrantChanges, NewPassword, NewPasswordHash, Page, PageQuery, User,
    UserFilter, UserOptions, UserSpec,
};
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use broker::Change;
use security::{Credential, CredentialError, Edit};

use super::access_policy::{change, grants_of, texts_of};
use super::tokens::hex;
use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::extract::{Body, ListQuery, PlainQuery};
use crate::api::pagination::Paginator;
use node::auth;

/// The area of `admin` grants.
const AREA: &str = "users";

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list))
        .routes(routes!(show, put, remove))
        .routes(routes!(set_password))
        .routes(routes!(set_password_hash))
        .routes(routes!(change_grants))
        .routes(routes!(create_access_key))
        .routes(routes!(remove_access_key))
}

pub(super) fn view(user: &security::User) -> User {
    User {
        name: user.name.clone(),
        tenant: user.tenant.clone(),
        enabled: user.enabled,
        roles: user.roles.clone(),
        grants: texts_of(&user.grants),
        credentials: user.credentials.iter().map(|one| one.name().to_owned()).collect(),
        nkeys: user.credentials.iter().filter_map(nkey_of).collect(),
        access_keys: user.credentials.iter().filter_map(access_key_of).collect(),
    }
}

fn nkey_of(credential: &Credential) -> Option<String> {
    if let Credential::Nkey { key } = credential { Some(key.clone()) } else { None }
}

fn access_key_of(credential: &Credential) -> Option<String> {
    if let Credential::AccessKey { key, .. } = credential { Some(key.clone()) } else { None }
}

/// Lists the users, ordered by name.
#[utoipa::path(
    get,
    path = "/users",
    tag = "access",
    params(PageQuery, UserFilter),
    responses((status = 200, body = Page<User>))
)]
async fn list(cx: ApiContext, request: ListQuery<UserFilter>) -> ApiResult<Json<Page<User>>> {
    let policy = cx.describe_policy(AREA)?;
    let paginator = Paginator::of(request.page)?;
    let role = request.filter.role;
    let has_role =
        |user: &&Arc<security::User>| role.as_ref().is_none_or(|role| user.roles.contains(role));
    let users = policy.users_after(&paginator.after).filter(has_role);
    Ok(Json(paginator.page(users, |user| &user.name).map(|user| view(user))))
}

/// Returns a user.
#[utoipa::path(
    get,
    path = "/users/{name}",
    tag = "access",
    params(("name" = String, Path, description = "The user's name.")),
    responses((status = 200, body = User))
)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<User>> {
    let policy = cx.describe_policy(AREA)?;
    let user = policy.user(&name).ok_or_else(|| HttpError::not_found("user", &name))?;
    Ok(Json(view(user)))
}

/// Creates or replaces a user, keeping its password and tokens. The change also applies to
/// connected clients.
#[utoipa::path(
    put,
    path = "/users/{name}",
    tag = "access",
    params(("name" = String, Path, description = "The user's name."), UserOptions),
    request_body = UserSpec,
    responses((status = 200, body = User))
)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(options): PlainQuery<UserOptions>,
    Body(to): Body<UserSpec>,
) -> ApiResult<Json<User>> {
    cx.require_alter(AREA)?;
    let policy = cx.visible_policy();
    if let Some(unknown) = to.roles.iter().find(|role| policy.role(role).is_none()) {
        return Err(HttpError::invalid(format!("role {unknown:?} not found; create it first")));
    }
    let present = || policy.user(&name).map(|user| user.tenant.to_string());
    let tenant = to.tenant.or_else(present).filter(|name| !name.is_empty());
    let tenant = tenant.unwrap_or_else(|| cx.confined_to().unwrap_or_default().to_owned());
    if cx.confined_to().is_some_and(|own| own != tenant)
        || cx.services()?.tenants.broker(&tenant).is_none()
    {
        return Err(HttpError::invalid(format!("tenant {tenant:?} not found; create it first")));
    }
    if policy.user(&name).is_none() && !options.adopt {
        #[cfg(feature = "standard")]
        super::mailboxes::check_unused_name(&cx, &tenant, &name).await?;
    }
    let (enabled, grants) = (to.enabled, grants_of(&to.grants)?);
    let nkeys = to.nkeys.map(|keys| keys.iter().map(|key| Credential::nkey(key)).collect());
    let nkeys = nkeys
        .transpose()
        .map_err(|error: CredentialError| HttpError::invalid(error.to_string()))?;
    let edit = Edit::Permissions { enabled, tenant, roles: to.roles, grants, nkeys };
    change(&cx, Change::Edit(name.clone(), edit)).await?;
    let policy = cx.services()?.broker.policy();
    let user = policy.user(&name).ok_or_else(|| HttpError::not_found("user", &name))?;
    Ok(Json(view(user)))
}

/// Deletes a user and closes its connections.
#[utoipa::path(
    delete,
    path = "/users/{name}",
    tag = "access",
    params(("name" = String, Path, description = "The user's name.")),
    responses((status = 204, description = "The user was deleted."))
)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    change(&cx, Change::RemoveUser(name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replaces a user's password for all protocols.
#[utoipa::path(
    put,
    path = "/users/{name}/password",
    tag = "access",
    params(("name" = String, Path, description = "The user's name.")),
    request_body = NewPassword,
    responses((status = 204, description = "The password was set."))
)]
async fn set_password(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(NewPassword { password }): Body<NewPassword>,
) -> ApiResult<StatusCode> {
    // A user who authenticated with a local password can change that password.
    let is_local = cx.broker().policy().user(&name).is_some_and(|user| user.has_local_credential());
    if cx.user() != name || !is_local || cx.has_token() || cx.has_external_grants() {
        cx.require_alter(AREA)?;
    }
    let credentials = hash_password(password).await?;
    change(&cx, Change::Edit(name, Edit::Password(credentials))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replaces a user's password with a hash from RabbitMQ. The user cannot log in with SCRAM until a
/// password is set. An empty hash removes the password.
#[utoipa::path(
    put,
    path = "/users/{name}/password-hash",
    tag = "access",
    params(("name" = String, Path, description = "The user's name.")),
    request_body = NewPasswordHash,
    responses((status = 204, description = "The password was set."))
)]
async fn set_password_hash(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(NewPasswordHash { hash }): Body<NewPasswordHash>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let invalid =
        || HttpError::invalid("invalid hash: expected $salted-sha256$SALT$HASH in base64");
    let credentials = match hash.is_empty() {
        true => Vec::new(),
        false => vec![Credential::imported(&hash).ok_or_else(invalid)?],
    };
    change(&cx, Change::Edit(name, Edit::Password(credentials))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes and adds grants of a user in one step. The other grants are kept.
#[utoipa::path(
    post,
    path = "/users/{name}/grants",
    tag = "access",
    params(("name" = String, Path, description = "The user's name.")),
    request_body = GrantChanges,
    responses((status = 204, description = "The grants were changed."))
)]
async fn change_grants(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(GrantChanges { remove, add }): Body<GrantChanges>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let edit = Edit::Grants { remove: grants_of(&remove)?, add: grants_of(&add)? };
    change(&cx, Change::Edit(name, edit)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Creates an access key for a user. Only this response contains the secret.
#[utoipa::path(
    post,
    path = "/users/{name}/access-keys",
    tag = "access",
    params(("name" = String, Path, description = "The user's name.")),
    responses((status = 201, body = CreatedAccessKey))
)]
async fn create_access_key(
    cx: ApiContext,
    Path(name): Path<String>,
) -> ApiResult<(StatusCode, Json<CreatedAccessKey>)> {
    cx.require_alter(AREA)?;
    let mut random = [0; 42];
    getrandom::fill(&mut random).map_err(|_| HttpError::unexpected_reply())?;
    let (key, secret) = (format!("ak{}", hex(&random[..10])), hex(&random[10..]));
    let created = CreatedAccessKey { access_key: key.clone(), secret_key: secret.clone() };
    let secret = node::registry::secrets::encrypt(&key, secret)
        .map_err(|_| HttpError::unexpected_reply())?;
    let edit = Edit::AddAccessKey(Credential::AccessKey { key, secret });
    change(&cx, Change::Edit(name, edit)).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Deletes an access key and closes the connections that have used it.
#[utoipa::path(
    delete,
    path = "/users/{name}/access-keys/{key}",
    tag = "access",
    params(
        ("name" = String, Path, description = "The user's name."),
        ("key" = String, Path, description = "The name of the access key.")
    ),
    responses((status = 204, description = "The access key was deleted."))
)]
async fn remove_access_key(
    cx: ApiContext,
    Path((name, key)): Path<(String, String)>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let policy = cx.visible_policy();
    let user = policy.user(&name).ok_or_else(|| HttpError::not_found("user", &name))?;
    if !user.credentials.iter().filter_map(access_key_of).any(|own| own == key) {
        return Err(HttpError::not_found("access key", &key));
    }
    change(&cx, Change::Edit(name, Edit::RemoveAccessKey(key))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Derives the credentials of a password. Hashing is deliberately slow, so it runs on another
/// thread. It also needs much memory, so only one hash runs at a time.
pub(super) async fn hash_password(password: String) -> ApiResult<Vec<Credential>> {
    static HASHING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let guard = HASHING.lock().await;
    let hash = move || {
        let _guard = guard;
        auth::credentials_of(&password)
    };
    let hashed = tokio::task::spawn_blocking(hash).await;
    let credentials = hashed.map_err(|_| HttpError::unexpected_reply())?;
    credentials.map_err(|error| HttpError::invalid(error.to_string()))
}
