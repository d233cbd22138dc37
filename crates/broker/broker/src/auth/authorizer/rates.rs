//! Decides which connections share a rate. The driver enforces the rates (ADR 24).

use broker_api::ConnId;
use security::{RateLimit, is_service_name};

use super::{AffectedConnections, Authorizer};

impl Authorizer {
    /// Returns the rates of a connection's user and tenant, as far as they are limited.
    pub(crate) fn rate_limits(&self, conn: ConnId) -> Vec<RateLimit> {
        self.read(|state| {
            let auth = state.connections.get(&conn);
            // A client that has yet to log in must not use up the rate of its port's tenant.
            if auth.is_some_and(|auth| auth.principal.is_none()) {
                return Vec::new();
            }
            let principal = auth.and_then(|auth| auth.principal.as_deref());

            let mut limits = Vec::new();
            let quota = auth.map_or(state.anonymous_quota, |auth| *auth.quota);
            if quota.has_rate() {
                let owner = match principal.map(|principal| &*principal.identity) {
                    Some(identity)
                        if !identity.is_anonymous() && !is_service_name(&identity.user) =>
                    {
                        // External users of different tenants can have one name. No tenant has a
                        // line break in its name.
                        Some(format!("{}\n{}", state.policy.tenant(identity), identity.user).into())
                    }
                    Some(_) | None => None,
                };
                limits.push(RateLimit { owner, quota });
            }

            let quota = state.tenant_quota(&state.policy);
            if quota.has_rate() {
                let owner = Some(state.captures.tenant.as_str().into());
                limits.push(RateLimit { owner, quota });
            }
            limits
        })
    }

    /// Returns the affected connections of a worker that are still logged in to this tenant.
    pub(crate) fn logged_in(&self, affected: &AffectedConnections, worker: u16) -> Vec<ConnId> {
        let conns = affected.conns.iter().copied().filter(|conn| conn.worker == worker);
        self.read(|state| conns.filter(|conn| state.connections.contains_key(conn)).collect())
    }
}
