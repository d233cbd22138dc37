//! Decides which connections share a rate. The driver enforces the rates (ADR 24).

use broker_api::ConnId;
use security::{RateLimit, is_service_name};

use super::{AffectedConnections, Authorizer};

impl Authorizer {
    /// Returns the rates of a connection's user and tenant, as far as they are limited.
    pub(crate) fn rate_limits(&self, conn: ConnId) -> Vec<RateLimit> {
        self.read(|state| {
            let auth = state.connections.get(&conn);
            let identity = match auth.map(|auth| &auth.principal) {
                // A client that has yet to log in must not use up the rate of its port's tenant.
                Some(None) => return Vec::new(),
                Some(Some(principal)) => Some(&*principal.identity),
                None => None,
            };
            let mut limits = Vec::new();
            let quota = auth.map_or(state.anonymous_quota, |auth| *auth.quota);
            if quota.has_rate() {
                // External users of different tenants can have one name. No tenant has a line break in its name.
                let user = identity.filter(|it| !it.is_anonymous() && !is_service_name(&it.user));
                let owner =
                    user.map(|it| format!("{}\n{}", state.policy.tenant(it), it.user).into());
                limits.push(RateLimit { owner, quota });
            }
            let quota = state.tenant_quota(&state.policy);
            if quota.has_rate() {
                limits
                    .push(RateLimit { owner: Some(state.captures.tenant.as_str().into()), quota });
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
