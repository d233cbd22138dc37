//! Decides which connections share a rate. The driver enforces the rates (ADR 24).

use broker_api::ConnId;
use security::{RateLimit, is_service_name};

use super::{AffectedConnections, Authorizer};

impl Authorizer {
    /// Returns the rates of a connection's user and tenant, as far as they are limited.
    pub(crate) fn rate_limits(&self, conn: ConnId) -> Vec<RateLimit> {
        self.read(|state| {
            let auth = state.connections.get(&conn);
            // Return no limits before a required login, so that such a client cannot use up the
            // tenant's rate. A connection without an entry is anonymous, and needs no login.
            let awaits_login = auth.is_some_and(|auth| auth.principal.is_none());
            if awaits_login {
                return Vec::new();
            }
            let principal = auth.and_then(|auth| auth.principal.as_deref());

            let mut limits = Vec::new();
            let quota = auth.map_or(state.anonymous_quota, |auth| *auth.quota);
            if quota.has_rate() {
                // The connections of a user share one rate, which `owner` names. Anonymous clients
                // and services get no owner, so each of their connections has its own rate.
                let owner = match principal.map(|principal| &*principal.identity) {
                    Some(identity)
                        if !identity.is_anonymous() && !is_service_name(&identity.user) =>
                    {
                        // Prefix the tenant, because users of different tenants can have one name.
                        // The separator is safe, because no tenant name has a line break.
                        Some(
                            format!(
                                "{}\n{}",
                                state.policy.tenant(identity).api_name(),
                                identity.user
                            )
                            .into(),
                        )
                    }
                    Some(_) | None => None,
                };
                limits.push(RateLimit { owner, quota });
            }

            let quota = state.tenant_quota(&state.policy);
            if quota.has_rate() {
                let owner = Some(state.captures.tenant.api_name().into());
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
