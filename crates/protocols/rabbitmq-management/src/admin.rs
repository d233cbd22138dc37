//! Typed calls to the admin API, and access to the fields of request bodies.

use admin_api::{Page, Tenant, WhoAmI};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use security::{DEFAULT_TENANT, Grant, TenantName};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::backend::{ApiError, ApiResult, Backend};

/// Maximum number of items in a list, which is held in memory as a whole.
const ITEMS_MAX: usize = 50_000;
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The virtual host for resources that belong to none.
pub(crate) const GLOBAL: &str = "";

/// Encodes one segment of a path.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

pub(crate) fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Returns a text field, or an empty text if it is missing.
pub(crate) fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

pub(crate) fn required<'a>(object: &'a Value, field: &str) -> ApiResult<&'a str> {
    object[field].as_str().ok_or_else(|| ApiError::invalid(format!("the field {field} is missing")))
}

/// Returns a Boolean field, which `rabbitmqadmin` sends as text.
pub(crate) fn flag(object: &Value, field: &str, default: bool) -> ApiResult<bool> {
    let value = &object[field];
    if value.is_null() {
        return Ok(default);
    }
    let parsed = value.as_bool().or_else(|| value.as_str()?.to_lowercase().parse().ok());
    parsed.ok_or_else(|| ApiError::invalid(format!("{field} must be true or false")))
}

/// Returns an integer field, which can also be text.
pub(crate) fn number(object: &Value, field: &str) -> ApiResult<Option<i64>> {
    let value = &object[field];
    match value.as_i64().or_else(|| value.as_str()?.parse().ok()) {
        None if !value.is_null() => Err(ApiError::invalid(format!("{field} must be an integer"))),
        parsed => Ok(parsed),
    }
}

/// Adds the fields of `more` to an object.
pub(crate) fn extended(mut base: Value, more: Value) -> Value {
    if let (Some(base), Value::Object(more)) = (base.as_object_mut(), more) {
        base.extend(more);
    }
    base
}

/// Turns 404 into `None`.
pub(crate) fn found<T>(result: ApiResult<T>) -> ApiResult<Option<T>> {
    match result {
        Err(ApiError { status: 404, .. }) => Ok(None),
        other => other.map(Some),
    }
}

pub(crate) fn check_count(count: usize) -> ApiResult<()> {
    let reason =
        "the list is too long; select one virtual host, or use the admin API under /api/v1";
    if count <= ITEMS_MAX { Ok(()) } else { Err(ApiError::invalid(reason)) }
}

/// Parses a response of the admin API.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> ApiResult<T> {
    let unexpected = |error| ApiError { status: 500, reason: format!("admin API: {error}") };
    serde_json::from_slice(body).map_err(unexpected)
}

/// The admin API, as the caller.
#[derive(Clone, Copy)]
pub(crate) struct Admin<'a>(pub(crate) &'a dyn Backend);

/// A queue, exchange, policy or user in a virtual host, with the caller's access to it.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) admin: Admin<'a>,
    pub(crate) vhost: &'a str,
    pub(crate) name: &'a str,
}

impl<'a> Admin<'a> {
    pub(crate) fn at(self, vhost: &'a str, name: &'a str) -> Target<'a> {
        Target { admin: self, vhost, name }
    }

    pub(crate) async fn get<T: DeserializeOwned>(self, vhost: &str, path: String) -> ApiResult<T> {
        parse(&self.0.call("GET", vhost, path, None).await?)
    }

    /// Returns all pages of a list.
    pub(crate) async fn list<T: DeserializeOwned>(
        self,
        vhost: &str,
        path: &str,
    ) -> ApiResult<Vec<T>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut items = Vec::new();
        let mut after = String::new();
        loop {
            let page: Page<T> =
                self.get(vhost, format!("{path}{separator}limit=1000{after}")).await?;
            items.extend(page.items);
            check_count(items.len())?;
            let Some(next) = page.next else { return Ok(items) };
            after = format!("&after={}", encode(&next));
        }
    }

    pub(crate) async fn put(self, vhost: &str, path: String, body: Value) -> ApiResult<()> {
        self.0.call("PUT", vhost, path, Some(body)).await.map(drop)
    }

    pub(crate) async fn delete(self, vhost: &str, path: String) -> ApiResult<()> {
        self.0.call("DELETE", vhost, path, None).await.map(drop)
    }

    pub(crate) async fn whoami(self) -> ApiResult<WhoAmI> {
        self.get(GLOBAL, "whoami".to_owned()).await
    }

    pub(crate) async fn can_describe(self, area: &str) -> ApiResult<bool> {
        Ok(self.whoami().await?.can_describe.iter().any(|own| own == area))
    }

    /// Fails unless the virtual host exists and the caller can use it.
    pub(crate) async fn check_vhost(self, vhost: &str) -> ApiResult<()> {
        self.0.connect(vhost).await.map(drop)
    }

    /// Returns the given virtual host, or else all that the caller can use.
    pub(crate) async fn vhosts(self, only: Option<&str>) -> ApiResult<Vec<String>> {
        if let Some(vhost) = only {
            return self.check_vhost(vhost).await.map(|()| vec![vhost.to_owned()]);
        }

        let caller = self.whoami().await?;
        let mut names = vec![DEFAULT_TENANT.to_owned()];
        if caller.can_describe.iter().any(|area| area == "tenants") {
            let tenants: Vec<Tenant> = self.list(GLOBAL, "tenants").await?;
            names.extend(tenants.into_iter().map(|tenant| tenant.name));
        } else {
            // The caller cannot list the tenants, so the candidates are those in its grants.
            let grants = caller.grants.iter().filter_map(|text| text.parse::<Grant>().ok());
            names.extend(grants.filter_map(|grant| grant.tenant));
        }
        // The tenant of this protocol is listed as `/`, and those of others are no virtual hosts.
        names.retain(|name| !TenantName::from(name.as_str()).is_of_protocol());
        names.sort_unstable();
        names.dedup();

        let mut usable = Vec::new();
        for name in names {
            match self.check_vhost(&name).await {
                Ok(()) => usable.push(name),
                Err(ApiError { status: 401 | 403 | 404, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(usable)
    }
}
