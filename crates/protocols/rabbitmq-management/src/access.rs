//! Virtual hosts, which are tenants; users, whose tags are roles; and limits, which are quotas.

use std::collections::HashMap;

use admin_api::{QueueType, Quota, Role, TenantSettings, User};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use security::{ADMIN, DEFAULT_TENANT, TenantName};
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::admin::{Admin, GLOBAL, encode, extended, found, number, text};
use crate::backend::{ApiError, ApiResult, Response};
use crate::stats::{self, Subject, Totals};

/// The prefix of the roles that stand for tags. It keeps a tag from naming any other role.
const TAG_ROLE: &str = "tag.";
const ADMINISTRATOR: &str = "administrator";
const SHA256: &str = "rabbit_password_hashing_sha256";
const SHA512: &str = "rabbit_password_hashing_sha512";
/// The length of the salt with which a password hash begins.
const SALT_BYTES: usize = 4;
/// The path of a tenant's settings in the admin API.
const SETTINGS: &str = "tenant/settings";

/// Returns the definition of a virtual host.
pub(crate) async fn vhost_definition(admin: Admin<'_>, name: &str) -> ApiResult<Value> {
    let settings = json!(admin.get::<TenantSettings>(name, SETTINGS.to_owned()).await?);
    Ok(extended(json!({ "name": name, "metadata": settings }), settings))
}

/// Lists the given virtual host, or else all that the caller can use.
pub(crate) async fn vhosts(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Vec<Value>> {
    let mut all = Vec::new();
    let totals = Totals::new(admin).await?;
    for name in admin.vhosts(only).await? {
        let mut view = vhost_definition(admin, &name).await?;
        let traffic = totals.of(&name).await?;
        view["tracing"] = false.into();
        view["protected_from_deletion"] = (name == DEFAULT_TENANT).into();
        view["cluster_state"] = crate::monitoring::node_states(&admin.0.state().node);
        let view = extended(view, stats::queue_totals(&traffic));
        all.push(stats::with_stats(view, &traffic.message_stats, Subject::Vhosts));
    }
    Ok(all)
}

/// Returns the settings that a body has in its own fields or in `metadata`.
fn given_settings(body: &Value) -> ApiResult<TenantSettings> {
    if body["tracing"] == true {
        return Err(ApiError::invalid("a virtual host cannot be traced; set tracing to false"));
    }

    let mut settings = TenantSettings::default();
    // The body's own fields come last, and so take precedence.
    for source in [&body["metadata"], body] {
        if let Some(description) = source["description"].as_str() {
            description.clone_into(&mut settings.description);
        }
        if !source["tags"].is_null() {
            settings.tags = given_tags(source).into_iter().map(str::to_owned).collect();
        }
        // Clients of RabbitMQ 3 use the second name.
        for kind in [&source["default_queue_type"], &source["defaultqueuetype"]] {
            if !kind.is_null() && kind != "" && kind != "undefined" {
                settings.default_queue_type = QueueType::deserialize(kind).map_err(|_| {
                    ApiError::invalid("default_queue_type must be classic, quorum or stream")
                })?;
            }
        }
    }
    Ok(settings)
}

/// Creates a virtual host if necessary, and replaces its settings.
pub(crate) async fn put_vhost(admin: Admin<'_>, name: &str, body: &Value) -> ApiResult<Response> {
    let settings = given_settings(body)?;
    let is_new = admin.check_vhost(name).await.is_err();
    if name != DEFAULT_TENANT {
        admin.0.call("PUT", GLOBAL, format!("tenants/{}", encode(name)), None).await?;
    }

    // A caller can have the permission to create a virtual host, but not to use it.
    let current = match admin.get(name, SETTINGS.to_owned()).await {
        Err(ApiError { status: 401 | 403, .. }) => TenantSettings::default(),
        other => other?,
    };
    if settings != current {
        admin.put(name, SETTINGS.to_owned(), json!(settings)).await?;
    }
    Ok(Response::stored(is_new))
}

pub(crate) async fn delete_vhost(admin: Admin<'_>, name: &str) -> ApiResult<()> {
    if name == DEFAULT_TENANT {
        return Err(ApiError::invalid("the virtual host / cannot be deleted"));
    }
    admin.delete(GLOBAL, format!("tenants/{}", encode(name))).await
}

pub(crate) fn tags_of(roles: &[String]) -> Vec<&str> {
    let tags = roles
        .iter()
        .map(|role| if role == ADMIN { Some(ADMINISTRATOR) } else { role.strip_prefix(TAG_ROLE) });
    tags.flatten().collect()
}

/// Returns the tags in a body, which has them as a list or separated by commas.
pub(crate) fn given_tags(body: &Value) -> Vec<&str> {
    let listed = body["tags"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let tags = listed.chain(text(body, "tags").split(',')).map(str::trim);
    tags.filter(|tag| !tag.is_empty()).collect()
}

/// The limits of the users that have any, by name.
pub(crate) struct UserLimits(HashMap<String, Value>);

impl UserLimits {
    /// Returns no limits to a caller who cannot read quotas.
    pub(crate) async fn read(admin: Admin<'_>) -> ApiResult<Self> {
        if admin.can_describe("quotas").await? {
            Self::read_all(admin).await
        } else {
            Ok(Self(HashMap::new()))
        }
    }

    /// Fails for a caller who cannot read quotas.
    pub(crate) async fn read_all(admin: Admin<'_>) -> ApiResult<Self> {
        let mut by_user = HashMap::new();
        for item in limits(admin, Owner::User, None).await? {
            by_user.insert(text(&item, "user").to_owned(), item["value"].clone());
        }
        Ok(Self(by_user))
    }
}

/// The admin API never returns password hashes.
pub(crate) fn user_view(user: &User, limits: &UserLimits) -> Value {
    let limits = limits.0.get(&user.name).cloned().unwrap_or_else(|| json!({}));
    json!({
        "name": user.name, "tags": tags_of(&user.roles), "password_hash": "",
        "hashing_algorithm": SHA256, "limits": limits,
    })
}

pub(crate) async fn user(admin: Admin<'_>, name: &str) -> ApiResult<User> {
    admin.get(GLOBAL, format!("users/{}", encode(name))).await
}

pub(crate) async fn users(admin: Admin<'_>) -> ApiResult<Vec<Value>> {
    let limits = UserLimits::read(admin).await?;
    Ok(admin.list(GLOBAL, "users").await?.iter().map(|user| user_view(user, &limits)).collect())
}

/// Returns the role of a tag, and creates it if necessary.
async fn role_of(admin: Admin<'_>, tag: &str) -> ApiResult<String> {
    if tag == ADMINISTRATOR {
        return Ok(ADMIN.to_owned());
    }
    let mut grants = Vec::new();
    if tag == "monitoring" {
        let areas = ["alarms", "cluster", "connections", "metrics", "policies", "tenants.**"];
        grants.extend(areas.map(|area| format!("allow describe admin {area}")));
        grants.extend(["queue", "exchange"].map(|kind| format!("allow describe {kind} **")));
    } else if tag == "policymaker" {
        grants.push("allow all admin policies".to_owned());
    }

    let name = format!("{TAG_ROLE}{tag}");
    let path = format!("roles/{TAG_ROLE}{}", encode(tag));
    if found(admin.get::<Role>(GLOBAL, path.clone()).await)?.is_none() {
        admin.put(GLOBAL, path, json!({ "grants": grants })).await?;
    }
    Ok(name)
}

/// Converts a password hash to the form of the admin API. An empty hash gives `None`.
pub(crate) fn password_hash(body: &Value) -> ApiResult<Option<String>> {
    let hash = STANDARD.decode(text(body, "password_hash")).map_err(ApiError::invalid)?;
    if hash.is_empty() {
        return Ok(None);
    }

    let (name, length) = match text(body, "hashing_algorithm") {
        SHA256 | "" => ("sha256", 32),
        SHA512 => ("sha512", 64),
        other => {
            return Err(ApiError::invalid(format!("{other} is not supported; set a new password")));
        }
    };

    let parts = hash.split_at_checked(SALT_BYTES).filter(|(_, hash)| hash.len() == length);
    let (salt, hash) =
        parts.ok_or_else(|| ApiError::invalid("password_hash has the wrong length"))?;
    Ok(Some(format!("$salted-{name}${}${}", STANDARD.encode(salt), STANDARD.encode(hash))))
}

/// Sets the tags of a user, and the password if one is given. An empty `password_hash` removes the
/// password. Other roles and grants are kept.
pub(crate) async fn put_user(admin: Admin<'_>, name: &str, body: &Value) -> ApiResult<Response> {
    let hash = password_hash(body)?;
    let mut roles = Vec::new();
    for tag in given_tags(body) {
        roles.push(role_of(admin, tag).await?);
    }

    let current = found(user(admin, name).await)?;
    let is_new = current.is_none();
    let mut grants = Vec::new();
    let mut enabled = true;
    if let Some(current) = current {
        let is_tag = |role: &str| role == ADMIN || role.starts_with(TAG_ROLE);
        roles.extend(current.roles.into_iter().filter(|role| !is_tag(role)));
        grants = current.grants;
        enabled = current.enabled;
    }
    let path = format!("users/{}", encode(name));
    admin
        .put(GLOBAL, path.clone(), json!({ "roles": roles, "grants": grants, "enabled": enabled }))
        .await?;

    let password = text(body, "password");
    if !password.is_empty() {
        admin.put(GLOBAL, path + "/password", json!({ "password": password })).await?;
    } else if let Some(hash) = hash {
        admin.put(GLOBAL, path + "/password-hash", json!({ "hash": hash })).await?;
    } else if !is_new && body["password_hash"] == "" {
        admin.put(GLOBAL, path + "/password-hash", json!({ "hash": "" })).await?;
    }
    Ok(Response::stored(is_new))
}

/// The owner of limits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    Vhost,
    User,
}

impl Owner {
    /// Returns the prefix of quota ids, and the field that names the owner.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Vhost => ("tenant:", "vhost"),
            Self::User => ("user:", "user"),
        }
    }
}

/// Lists the limits of the virtual hosts or users that have any, or those of the one named `only`.
pub(crate) async fn limits(
    admin: Admin<'_>,
    owner: Owner,
    only: Option<&str>,
) -> ApiResult<Vec<Value>> {
    let (prefix, field) = owner.names();
    let view = |Quota { id, limits }: &Quota| {
        let name = id.strip_prefix(prefix).filter(|name| only.is_none_or(|only| only == *name))?;
        if owner == Owner::Vhost && TenantName::from(name).is_of_protocol() {
            return None;
        }
        let all = [("max-connections", limits.connections), ("max-queues", limits.queues)];
        let set = all.into_iter().filter_map(|(key, max)| Some((key.to_owned(), max?.into())));
        let value: Map<String, Value> = set.collect();
        (!value.is_empty()).then(|| json!({ field: name, "value": value }))
    };
    Ok(admin.list(GLOBAL, "quotas").await?.iter().filter_map(view).collect())
}

/// Sets a limit to the `value` of a body. A negative or missing value removes it.
pub(crate) async fn set_limit(
    admin: Admin<'_>,
    owner: Owner,
    name: &str,
    limit: &str,
    body: &Value,
) -> ApiResult<()> {
    let value = number(body, "value")?.and_then(|value| u64::try_from(value).ok());
    if owner == Owner::Vhost && name == DEFAULT_TENANT {
        return Err(ApiError::invalid("the virtual host / cannot have limits; limit its users"));
    }
    if !matches!(limit, "max-connections" | "max-queues") {
        return Err(ApiError::invalid(format!("the limit {limit} is not supported")));
    }

    let (prefix, _) = owner.names();
    let path = format!("quotas/{}", encode(&format!("{prefix}{name}")));
    let Quota { mut limits, .. } = admin.get(GLOBAL, path.clone()).await?;
    if limit == "max-queues" {
        limits.queues = value;
    } else {
        limits.connections = value;
    }
    admin.put(GLOBAL, path, json!(limits)).await
}
