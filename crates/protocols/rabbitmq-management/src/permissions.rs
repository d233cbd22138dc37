//! The permissions and topic permissions of users, as grants for one tenant (ADR 82).

use std::collections::BTreeMap;

use admin_api::User;
use security::{
    Action, Actions, DEFAULT_TENANT, Effect, Grant, KeyCondition, NameRegex, Pattern, ResourceKind,
    TenantName,
};
use serde_json::{Value, json};

use crate::access::user;
use crate::admin::{Admin, GLOBAL, Target, encode, required};
use crate::backend::{ApiError, ApiResult, Response};
use crate::topology::{DEFAULT_EXCHANGE, SHARED_EXCHANGE};

const CONFIGURE: &str = "configure";
const WRITE: &str = "write";
const READ: &str = "read";

/// The actions that each permission allows on the names that it matches. The first entry of each
/// permission is the one from which it is read back.
const BY_NAME: &[(&str, &str)] = &[
    (CONFIGURE, "create,delete queue"),
    (CONFIGURE, "create,delete exchange"),
    (CONFIGURE, "create,delete stream"),
    (WRITE, "publish exchange"),
    (WRITE, "alter queue"),
    (WRITE, "publish stream"),
    (READ, "consume,purge queue"),
    (READ, "consume exchange"),
    (READ, "consume stream"),
];

/// What a permission allows if it matches an exchange that is not a named resource here.
const BY_EXCHANGE: &[(&str, &str, &str)] = &[
    (WRITE, DEFAULT_EXCHANGE, "publish queue **"),
    (WRITE, DEFAULT_EXCHANGE, "publish subject _INBOX/**"),
    (WRITE, SHARED_EXCHANGE, "publish subject **"),
    (READ, SHARED_EXCHANGE, "consume subject **"),
];

fn allow(vhost: &str, rule: &str) -> ApiResult<Grant> {
    let grant: Grant = format!("allow {rule}").parse().map_err(ApiError::invalid)?;
    Ok(Grant { tenant: Some(vhost.to_owned()), ..grant })
}

fn permission_grants(vhost: &str, body: &Value) -> ApiResult<Vec<Grant>> {
    let mut grants = Vec::new();
    for (permission, rule) in BY_NAME {
        grants.push(allow(vhost, &format!("{rule} ${{regex:{}}}", required(body, permission)?))?);
    }
    for (permission, exchange, rule) in BY_EXCHANGE {
        let regex: NameRegex = required(body, permission)?.parse().map_err(ApiError::invalid)?;
        if regex.is_match(exchange.as_bytes()) {
            grants.push(allow(vhost, rule)?);
        }
    }
    Ok(grants)
}

/// Converts a topic permission to grants that deny every routing key outside its expressions.
fn topic_grants(vhost: &str, body: &Value) -> ApiResult<Vec<Grant>> {
    let (kind, pattern) = match required(body, "exchange")? {
        SHARED_EXCHANGE => (ResourceKind::Subject, Pattern::everything()),
        name => (ResourceKind::Exchange, Pattern::literal(name).map_err(ApiError::invalid)?),
    };

    let deny = |(permission, action)| {
        Ok(Grant {
            effect: Effect::Deny,
            actions: Actions::of([action]),
            kind,
            pattern: pattern.clone(),
            network: None,
            tenant: Some(vhost.to_owned()),
            unless_key: Some(required(body, permission)?.parse().map_err(ApiError::invalid)?),
            label: None,
        })
    };
    [(WRITE, Action::Publish), (READ, Action::Consume)].into_iter().map(deny).collect()
}

/// Returns the exchange of a grant that is part of a topic permission.
fn topic_exchange(grant: &Grant) -> Option<String> {
    grant.unless_key.as_ref()?;
    if grant.kind == ResourceKind::Subject {
        return Some(SHARED_EXCHANGE.to_owned());
    }
    grant.pattern.as_prefix().filter(|(_, is_prefix)| !is_prefix).map(|(name, _)| name)
}

/// Returns the permission that is read back from a grant, and its expression.
fn permission_of(grant: &Grant) -> Option<(&'static str, &str)> {
    let regex = grant.pattern.regex()?;
    if grant.effect != Effect::Allow {
        return None;
    }

    let permission = if grant.kind == ResourceKind::Queue && grant.actions.has(Action::Create) {
        CONFIGURE
    } else if grant.kind == ResourceKind::Queue && grant.actions.has(Action::Consume) {
        READ
    } else if grant.kind == ResourceKind::Exchange && grant.actions.has(Action::Publish) {
        WRITE
    } else {
        return None;
    };
    Some((permission, regex.as_str()))
}

fn grants_of(user: &User) -> impl Iterator<Item = Grant> {
    user.grants.iter().filter_map(|text| text.parse().ok())
}

/// Selects permissions or topic permissions.
#[derive(Clone, Copy)]
pub(crate) struct Selection<'a> {
    pub(crate) is_topic: bool,
    pub(crate) vhost: Option<&'a str>,
    pub(crate) user: Option<&'a str>,
}

/// Reads the permissions or the topic permissions of a user back from its grants. `only` selects
/// one virtual host.
pub(crate) fn views(user: &User, is_topic: bool, only: Option<&str>) -> Vec<Value> {
    if is_topic { topic_views(user, only) } else { vhost_views(user, only) }
}

/// Returns the topic permissions of a user, one for each virtual host and exchange.
fn topic_views(user: &User, only: Option<&str>) -> Vec<Value> {
    let mut views = BTreeMap::new();
    for grant in grants_of(user) {
        let Some(vhost) = grant.tenant.as_deref() else { continue };
        if only.is_some_and(|only| only != vhost) {
            continue;
        }

        let Some(exchange) = topic_exchange(&grant) else { continue };
        let unrestricted = json!({
            "user": user.name, "vhost": vhost, "exchange": exchange, WRITE: ".*", READ: ".*",
        });
        let view = views.entry((vhost.to_owned(), exchange)).or_insert(unrestricted);
        for (permission, action) in [(WRITE, Action::Publish), (READ, Action::Consume)] {
            if grant.actions.has(action) {
                view[permission] = json!(grant.unless_key.as_ref().map(KeyCondition::as_str));
            }
        }
    }
    views.into_values().collect()
}

/// Returns the permissions of a user, one for each virtual host.
fn vhost_views(user: &User, only: Option<&str>) -> Vec<Value> {
    let mut views = BTreeMap::new();
    for grant in grants_of(user) {
        let Some(vhost) = grant.tenant.as_deref() else { continue };
        if only.is_some_and(|only| only != vhost) {
            continue;
        }

        let Some((permission, regex)) = permission_of(&grant) else { continue };
        let no_access =
            json!({ "user": user.name, "vhost": vhost, CONFIGURE: "", WRITE: "", READ: "" });
        let view = views.entry(vhost.to_owned()).or_insert(no_access);
        view[permission] = regex.into();
    }
    views.into_values().collect()
}

pub(crate) async fn list(admin: Admin<'_>, selection: Selection<'_>) -> ApiResult<Vec<Value>> {
    let users = match selection.user {
        Some(name) => vec![user(admin, name).await?],
        None => admin.list(GLOBAL, "users").await?,
    };
    Ok(users.iter().flat_map(|user| views(user, selection.is_topic, selection.vhost)).collect())
}

/// Replaces the selected grants of a user in a virtual host by `add`. Returns `true` if there were
/// none. With an empty `add` this is a deletion, which fails if no grant is selected.
async fn replace(
    target: Target<'_>,
    selects: impl Fn(&Grant) -> bool,
    add: Vec<Grant>,
) -> ApiResult<bool> {
    let Target { admin, vhost, name } = target;
    let user = user(admin, name).await?;
    let tenant = TenantName::from(user.tenant.as_str());
    let is_confined_elsewhere = tenant.named().is_some_and(|name| name != vhost);
    if is_confined_elsewhere && !add.is_empty() {
        return Err(ApiError::invalid(format!(
            "user {name:?} is confined to tenant {:?}",
            user.tenant
        )));
    }
    if vhost != DEFAULT_TENANT {
        admin.check_vhost(vhost).await?;
    }

    let is_replaced = |grant: &Grant| grant.tenant.as_deref() == Some(vhost) && selects(grant);
    let remove: Vec<_> = grants_of(&user).filter(is_replaced).collect();
    if remove.is_empty() && add.is_empty() {
        return Err(ApiError::not_found());
    }

    let path = format!("users/{}/grants", encode(name));
    let body = json!({ "add": add, "remove": remove });
    admin.0.call("POST", GLOBAL, path, Some(body)).await?;
    Ok(remove.is_empty())
}

/// Sets the permissions of a user in a virtual host, or removes them if there is no body.
pub(crate) async fn set(target: Target<'_>, body: Option<&Value>) -> ApiResult<Response> {
    let add =
        body.map(|body| permission_grants(target.vhost, body)).transpose()?.unwrap_or_default();
    replace(target, |grant| grant.effect == Effect::Allow, add).await.map(Response::stored)
}

pub(crate) async fn put_topic(target: Target<'_>, body: &Value) -> ApiResult<Response> {
    let add = topic_grants(target.vhost, body)?;
    let exchange = required(body, "exchange")?;
    let selects = |grant: &Grant| topic_exchange(grant).is_some_and(|name| name == exchange);
    replace(target, selects, add).await.map(Response::stored)
}

pub(crate) async fn delete_topic(target: Target<'_>, only: Option<&str>) -> ApiResult<()> {
    let selects =
        |grant: &Grant| topic_exchange(grant).is_some_and(|it| only.is_none_or(|only| only == it));
    replace(target, selects, Vec::new()).await.map(drop)
}
