//! The name of a tenant.
//!
//! The default tenant has no name of its own, and text has two spellings for it:
//!
//! ```text
//! API name    empty  the admin API, the configuration, metrics, stored rows and links between nodes
//! grant name  /      grants, virtual hosts and the selection of a tenant by a client
//! ```
//!
//! A protocol can have a tenant that replaces the default tenant for its clients. Such a tenant
//! separates only data: it has the users and the grants of the default tenant. Its name is reserved,
//! so that the tenant of a team can never become one.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use wire::{Decoder, Encoder, Wire};

/// The name by which grants and clients refer to the default tenant.
pub const DEFAULT_TENANT: &str = "/";
/// The start of the name of a protocol's own tenant.
const PROTOCOL_PREFIX: &str = "protocol:";

/// The default tenant or a named tenant, which need not exist. Cloning does not allocate, and the
/// default tenant sorts first.
///
/// The type has no `Display`, so that each text chooses its spelling of the default tenant.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantName(Option<Arc<str>>);

impl TenantName {
    /// The default tenant.
    pub const DEFAULT: Self = Self(None);

    /// Reads a [grant name](Self::grant_name). An empty text is the default tenant too.
    pub fn from_grant_name(name: &str) -> Self {
        if name == DEFAULT_TENANT { Self::DEFAULT } else { name.into() }
    }

    /// Returns the name of a protocol's own tenant.
    pub fn of_protocol(protocol: &str) -> Self {
        Self(Some(format!("{PROTOCOL_PREFIX}{protocol}").into()))
    }

    /// Returns `true` for the default tenant.
    #[inline]
    pub fn is_default(&self) -> bool {
        self.0.is_none()
    }

    /// Returns `true` for a protocol's own tenant.
    #[inline]
    pub fn is_of_protocol(&self) -> bool {
        self.named().is_some_and(|name| name.starts_with(PROTOCOL_PREFIX))
    }

    /// Returns `true` for the default tenant and for the tenants of protocols, which have its users.
    #[inline]
    pub fn has_default_users(&self) -> bool {
        self.is_default() || self.is_of_protocol()
    }

    /// Returns the name, or `None` for the default tenant.
    #[inline]
    pub fn named(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Returns the name, or an empty text for the default tenant.
    #[inline]
    pub fn api_name(&self) -> &str {
        self.named().unwrap_or_default()
    }

    /// Returns the name, or [`DEFAULT_TENANT`] for the default tenant.
    #[inline]
    pub fn grant_name(&self) -> &str {
        self.named().unwrap_or(DEFAULT_TENANT)
    }

    /// Returns the words that follow an object in a message, as in `stream orders of tenant acme`.
    /// The default tenant is not mentioned.
    pub fn mention(&self) -> String {
        self.named().map(|name| format!(" of tenant {name}")).unwrap_or_default()
    }
}

/// Reads an [API name](TenantName::api_name).
impl From<&str> for TenantName {
    fn from(name: &str) -> Self {
        Self((!name.is_empty()).then(|| name.into()))
    }
}

/// Shows the [API name](TenantName::api_name) in quotes.
impl fmt::Debug for TenantName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.api_name().fmt(f)
    }
}

impl Wire for TenantName {
    fn encode(&self, out: &mut Encoder) {
        out.text(self.api_name());
    }

    fn decode(input: &mut Decoder<'_>) -> wire::Result<Self> {
        input.text().map(Self::from)
    }

    fn absent() -> Option<Self> {
        Some(Self::DEFAULT)
    }

    fn is_absent(&self) -> bool {
        self.is_default()
    }
}

impl Serialize for TenantName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.api_name())
    }
}

impl<'de> Deserialize<'de> for TenantName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|name| name.as_str().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Grant;

    fn applies(grant: &str) -> [bool; 4] {
        let grant: Grant = grant.parse().expect("a valid grant");
        let tenants = ["/", "protocol:a", "protocol:b", "acme"].map(TenantName::from_grant_name);
        tenants.map(|tenant| grant.applies_in(&tenant))
    }

    #[test]
    fn both_spellings_name_the_default_tenant() {
        let tenant = TenantName::DEFAULT;
        assert_eq!((tenant.api_name(), tenant.grant_name()), ("", "/"));
        assert_eq!(TenantName::from(""), tenant);
        assert_eq!(TenantName::from_grant_name("/"), tenant);
    }

    #[test]
    fn tenant_is_encoded_as_its_api_name() {
        for name in ["", "acme"] {
            let tenant = TenantName::from(name);
            let encoded = wire::encode(&name.to_owned());
            assert_eq!(wire::encode(&tenant), encoded);
            assert_eq!(wire::decode::<TenantName>(&encoded).expect("valid"), tenant);
            assert_eq!(serde_json::to_value(&tenant).expect("valid"), name);
        }
    }

    #[test]
    fn grant_for_default_tenant_applies_in_protocol_tenants() {
        assert_eq!(applies("deny in / consume stream pay"), [true, true, true, false]);
        assert_eq!(applies("allow in protocol:a consume stream pay"), [false, true, false, false]);
        assert_eq!(applies("allow in acme consume stream pay"), [false, false, false, true]);
    }

    #[test]
    fn grant_for_protocol_tenant_administers_nothing() {
        assert_eq!(applies("allow in protocol:a alter admin users"), [false; 4]);
    }
}
