//! The tenants that replace the default tenant for the clients of one protocol.
//!
//! Such a tenant separates only data: it has the users and the grants of the default tenant. Its
//! name is reserved, so that the tenant of a team can never become one.

const PREFIX: &str = "protocol:";

/// Returns the name of a protocol's own tenant.
pub fn protocol_tenant(protocol: &str) -> String {
    format!("{PREFIX}{protocol}")
}

/// Returns `true` for the name of a protocol's own tenant.
pub fn is_protocol_tenant(tenant: &str) -> bool {
    tenant.starts_with(PREFIX)
}

#[cfg(test)]
mod tests {
    use crate::Grant;

    fn applies(grant: &str) -> [bool; 4] {
        let grant: Grant = grant.parse().expect("a valid grant");
        ["/", "protocol:a", "protocol:b", "acme"].map(|tenant| grant.applies_in(tenant))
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
