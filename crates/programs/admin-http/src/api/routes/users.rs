//! `/users`: built-in users and their passwords.

use std::sync::Arc;

use admin_api::{
    CreatedAccessKey, CreatedUsers, GeneratedSecret, GrantChanges, NewPassword, NewPasswordHash,
    NewUser, NewUserResult, NewUsers, SortQuery, SortedPage, User, UserFilter, UserOptions,
    UserSpec,
};
use broker::{Change, Fields, Page as BrokerPage};
use security::{AccessPolicy, Credential, CredentialError, Edit, TenantName};

use super::access_policy::{change, commit_change, grants_of, texts_of};
use super::prelude::*;
use crate::blocking::spawn_blocking;
use node::auth;

/// The area of `admin` grants.
const AREA: &str = "users";

/// Maximum number of users that one request creates.
const NEW_USERS_MAX: usize = 1000;

define_routes!(
    list,
    create_many,
    show,
    put,
    remove,
    set_password,
    generate_secret,
    set_password_hash,
    change_grants,
    create_access_key,
    remove_access_key
);

pub(super) fn view(user: &security::User) -> User {
    User {
        name: user.name.clone(),
        tenant: user.tenant.api_name().to_owned(),
        enabled: user.enabled,
        roles: user.roles.clone(),
        grants: texts_of(&user.grants),
        credentials: user
            .credentials
            .iter()
            .map(|credential| credential.name().to_owned())
            .collect(),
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
#[route(get, "/users", AnsweredBy::Meta)]
async fn list(
    cx: ApiContext,
    request: ListQuery<UserFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<User>>> {
    cx.require_describe(AREA)?;
    let paginator = Paginator::sortable(request.page, request.order)?;

    // The visible policy of a tenant would be a copy of all its users.
    let policy = cx.broker().policy();
    let tenant = cx.confined_to();
    let role = request.filter.role;
    let next_batch = |after: &[u8], limit: usize| {
        let after = String::from_utf8_lossy(after);
        let mut items: Vec<_> = policy.users_after(&after).take(limit).cloned().collect();
        let next = items.get(limit - 1).map(|last| last.name.clone().into());
        items.retain(|user| {
            tenant.is_none_or(|tenant| user.tenant == *tenant)
                && role.as_ref().is_none_or(|role| user.roles.contains(role))
        });
        BrokerPage { items, next }
    };

    let fields = Fields::<Arc<security::User>>::named(|user| user.name.as_str().into());
    Ok(Json(paginator.scan(fields, next_batch).await?.map(|user| view(&user))))
}

/// Returns a user.
#[route(get, "/users/{name}", AnsweredBy::Meta)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<User>> {
    let policy = cx.describe_policy(AREA)?;
    let user = policy.user(&name).ok_or_else(|| HttpError::not_found("user", &name))?;
    Ok(Json(view(user)))
}

/// Creates or replaces a user, keeping its password and tokens. The change also applies to
/// connected clients.
#[route(put, "/users/{name}", AnsweredBy::Meta)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(options): PlainQuery<UserOptions>,
    Body(to): Body<UserSpec>,
) -> ApiResult<Json<User>> {
    cx.require_alter(AREA)?;
    let policy = cx.visible_policy();
    let current_tenant = || policy.user(&name).map(|user| user.tenant.api_name().to_owned());
    let tenant = check_membership(&cx, &policy, to.tenant.or_else(current_tenant), &to.roles)?;
    // Mailboxes and agents belong to a user name. A new user gets those that an earlier user of
    // this name has left only with `adopt`.
    if policy.user(&name).is_none() && !options.adopt {
        #[cfg(feature = "standard")]
        super::mailboxes::check_unused_names(&cx, &tenant, vec![name.clone()]).await?;
    }

    let enabled = to.enabled;
    let grants = grants_of(&cx, &to.grants)?;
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

/// Checks that the caller can see the tenant and the roles of a user, and returns the tenant.
fn check_membership(
    cx: &ApiContext,
    policy: &AccessPolicy,
    tenant: Option<String>,
    roles: &[String],
) -> ApiResult<TenantName> {
    if let Some(unknown) = roles.iter().find(|role| policy.role(role).is_none()) {
        return Err(HttpError::invalid(format!("role {unknown:?} not found; create it first")));
    }
    let tenant = tenant.as_deref().map(TenantName::from).filter(|tenant| !tenant.is_default());
    let tenant = tenant.unwrap_or_else(|| cx.confined_to().cloned().unwrap_or_default());
    if cx.confined_to().is_some_and(|own| *own != tenant)
        || cx.services()?.tenants.broker(&tenant).is_none()
    {
        return Err(HttpError::invalid(format!("tenant {tenant:?} not found; create it first")));
    }
    Ok(tenant)
}

/// Creates many users in one write. Existing users are skipped, so the request can be repeated.
#[route(post, "/users", AnsweredBy::Meta)]
async fn create_many(
    cx: ApiContext,
    Body(NewUsers { tenant, roles, mut users }): Body<NewUsers>,
) -> ApiResult<Json<CreatedUsers>> {
    cx.require_alter(AREA)?;
    if users.len() > NEW_USERS_MAX {
        return Err(HttpError::invalid(format!("send at most {NEW_USERS_MAX} users per request")));
    }

    let policy = cx.visible_policy();
    let tenant = check_membership(&cx, &policy, tenant, &roles)?;
    let template = security::User { tenant, roles, ..security::User::new("template") };
    template.check().map_err(|error| HttpError::invalid(error.to_string()))?;
    users.retain(|user| policy.user(&user.name).is_none());
    #[cfg(feature = "standard")]
    {
        let names = users.iter().map(|user| user.name.clone()).collect();
        super::mailboxes::check_unused_names(&cx, &template.tenant, names).await?;
    }

    let mut changes = Vec::new();
    let mut results = Vec::new();
    for NewUser { name, password, password_hash } in users {
        let needs_secret = password.is_none() && password_hash.is_none();
        let secret = if needs_secret { Some(new_secret()?) } else { None };
        let credentials = credentials_of(password.or_else(|| secret.clone()), password_hash).await;
        let credentials =
            credentials.map_err(|error| error.hint(format!("correct user {name}")))?;
        let user = security::User { name: name.clone(), credentials, ..template.clone() };
        changes.push(Change::CreateUser(user));
        results.push(NewUserResult { name, secret, error: None });
    }

    let outcomes = commit_change(&cx, move |broker, actor, now| {
        let outcomes = broker.change_policies(changes, &actor, now);
        // If any user was created, the caller must get its secret.
        match outcomes.first() {
            Some(Err(error)) if outcomes.iter().all(Result::is_err) => Err(error.clone()),
            _ => Ok(outcomes),
        }
    })
    .await?;

    for (result, outcome) in results.iter_mut().zip(outcomes) {
        if let Err(error) = outcome {
            result.secret = None;
            result.error = Some(error.to_string());
        }
    }
    Ok(Json(CreatedUsers { users: results }))
}

/// Returns the credentials of one of many new users. A generated secret gets no SCRAM keys, which
/// would take a thousand times longer than its digest.
async fn credentials_of(
    password: Option<String>,
    hash: Option<String>,
) -> ApiResult<Vec<Credential>> {
    match (password, hash) {
        (None, Some(hash)) => Ok(vec![imported_hash(&hash)?]),
        (Some(password), None) => match Credential::generated(password.as_bytes()) {
            Some(digest) => Ok(vec![digest]),
            None => hash_password(password).await,
        },
        _ => Err(HttpError::invalid("a user cannot have both password and password_hash")),
    }
}

fn imported_hash(hash: &str) -> ApiResult<Credential> {
    let text = "invalid hash: its format is unknown, its length does not match its algorithm, or \
                its cost is too high";
    Credential::imported(hash).ok_or_else(|| HttpError::invalid(text))
}

fn new_secret() -> ApiResult<String> {
    auth::generate_secret().map_err(|_| HttpError::internal())
}

/// Deletes a user and closes its connections.
#[route(delete, "/users/{name}", AnsweredBy::Meta)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    change(&cx, Change::RemoveUser(name)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Replaces a user's password for all protocols.
#[route(put, "/users/{name}/password", AnsweredBy::Meta, description = "The password was set.")]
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

/// Replaces a user's password with a generated secret, which is verified quickly and is never
/// throttled. Only this response contains the secret.
#[route(post, "/users/{name}/secret", AnsweredBy::Meta, status = 201)]
async fn generate_secret(
    cx: ApiContext,
    Path(name): Path<String>,
) -> ApiResult<(StatusCode, Json<GeneratedSecret>)> {
    let secret = new_secret()?;
    set_password(cx, Path(name), Body(NewPassword { password: secret.clone() })).await?;
    Ok((StatusCode::CREATED, Json(GeneratedSecret { secret })))
}

/// Replaces a user's password with a hash from another system, which the server replaces after the
/// first login. SCRAM works from then on. An empty hash removes the password.
#[route(
    put,
    "/users/{name}/password-hash",
    AnsweredBy::Meta,
    description = "The password was set."
)]
async fn set_password_hash(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(NewPasswordHash { hash }): Body<NewPasswordHash>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let credentials = match hash.is_empty() {
        true => Vec::new(),
        false => vec![imported_hash(&hash)?],
    };
    change(&cx, Change::Edit(name, Edit::Password(credentials))).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes and adds grants of a user in one step. The other grants are kept.
#[route(post, "/users/{name}/grants", AnsweredBy::Meta, description = "The grants were changed.")]
async fn change_grants(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(GrantChanges { remove, add }): Body<GrantChanges>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let edit = Edit::Grants { remove: grants_of(&cx, &remove)?, add: grants_of(&cx, &add)? };
    change(&cx, Change::Edit(name, edit)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Creates an access key for a user. Only this response contains the secret.
#[route(post, "/users/{name}/access-keys", AnsweredBy::Meta, status = 201)]
async fn create_access_key(
    cx: ApiContext,
    Path(name): Path<String>,
) -> ApiResult<(StatusCode, Json<CreatedAccessKey>)> {
    cx.require_alter(AREA)?;
    let mut random = [0; 42];
    getrandom::fill(&mut random).map_err(|_| HttpError::internal())?;
    let key = format!("ak{}", hex::encode(&random[..10]));
    let secret = hex::encode(&random[10..]);
    let created = CreatedAccessKey { access_key: key.clone(), secret_key: secret.clone() };

    let keys = &cx.status().state.secrets;
    let secret = keys.encrypt(&key, secret).map_err(|_| HttpError::internal())?;
    let edit = Edit::AddAccessKey(Credential::AccessKey { key, secret });
    change(&cx, Change::Edit(name, edit)).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Deletes an access key and closes the connections that have used it.
#[route(
    delete,
    "/users/{name}/access-keys/{key}",
    AnsweredBy::Meta,
    key = "The name of the access key."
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
    let credentials = spawn_blocking(hash).await?;
    credentials.map_err(|error| HttpError::invalid(error.to_string()))
}
