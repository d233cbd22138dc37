//! Applies a new policy to the connections that are logged in.

use std::sync::Arc;

use security::{AccessPolicy, Action, Identity, Quota, ResourceKind};

use super::login::{can_select_tenant, has_grant_in_tenant};
use super::{AffectedConnections, AuthState, intern, is_restricted};
use crate::auth::denies::has_deny;
use crate::auth::principal::Principal;

/// The reason for compiling permissions again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeCause {
    /// Users, roles or quotas have changed.
    Policy,
    /// The denies for streams may now stand for other subjects.
    Captures,
}

impl AuthState {
    /// Applies a new policy and returns the affected connections.
    pub(super) fn set_policy(
        &mut self,
        policy: AccessPolicy,
        cause: ChangeCause,
    ) -> AffectedConnections {
        let connection_quota = self.tenant_quota(&policy).per_connection().or(self.default_quota);
        let mut affected = self.update_connections(&policy, connection_quota, cause);

        let anonymous = self.captures.compile(&policy, &Identity::anonymous(), b"", None);
        if anonymous != *self.anonymous {
            self.anonymous = Arc::new(anonymous);
            affected.anonymous = true;
        }
        self.anonymous_quota = policy.quota(&Identity::anonymous()).or(connection_quota);
        self.connection_quota = connection_quota;
        self.policy = policy;

        self.restricted = self.connections.values().filter(|auth| auth.is_restricted()).count();
        if is_restricted(&self.anonymous) {
            self.restricted += 1;
        }
        self.any_consume_deny = has_deny(&self.anonymous, Action::Consume)
            || self.connections.values().any(|auth| has_deny(&auth.permissions, Action::Consume));
        affected
    }

    /// Gives each connection its permissions and its quota under the new `policy`, and returns the
    /// connections to authorize again or to kick. `self` still has the previous policy and the
    /// previous default quota, with which the new ones are compared.
    fn update_connections(
        &mut self,
        policy: &AccessPolicy,
        connection_quota: Quota,
        cause: ChangeCause,
    ) -> AffectedConnections {
        let has_new_rates =
            self.tenant_quota(policy).rates() != self.tenant_quota(&self.policy).rates();
        let mut affected = AffectedConnections { anonymous: has_new_rates, ..Default::default() };
        let changed_users = policy.changed_users(&self.policy);
        let is_unchanged = |identity: &Identity| match &changed_users {
            Some(users) => !users.contains(&identity.user),
            None => policy.is_unchanged_for(identity, &self.policy),
        };

        for (conn, auth) in self.connections.iter_mut() {
            // A client that has yet to log in has no permissions.
            let Some(principal) = auth.principal.as_deref() else { continue };
            let Principal { identity, client, address } = principal;
            // Kick anonymous clients of the admin API, whose connections are not counted, because
            // it serves them only until the first user exists.
            if !auth.membership.is_counted && identity.is_anonymous() && policy.has_users() {
                affected.to_kick.push(*conn);
            }

            // Skip unaffected users quickly: most changes affect few, and all workers wait for this
            // lock.
            let has_new_quota = connection_quota != self.connection_quota;
            // A deny for a stream applies to the subjects that it captures, which can change.
            let has_new_denies = cause == ChangeCause::Captures
                && auth.permissions.has_any_deny(ResourceKind::Stream);
            if !has_new_quota && !has_new_denies && is_unchanged(identity) {
                continue;
            }

            // A new password kicks the connection only if the old one was a generated secret, which
            // is revoked like a token. Otherwise the connection is just marked as affected: a leaf
            // link then reconnects, and an ordinary client stays.
            let has_new_password =
                policy.password_id(identity) != self.policy.password_id(identity);
            if has_new_password {
                affected.conns.insert(*conn);
            }
            let is_revoked = has_new_password
                && self.policy.user(&identity.user).is_some_and(|user| user.has_generated_secret());
            let is_moved = policy.tenant(identity) != self.policy.tenant(identity);
            let has_lost_tenant = auth.membership.has_selected_tenant
                && must_leave_tenant(policy, principal, &self.captures.tenant);
            if is_moved || has_lost_tenant || is_revoked || !policy.is_active(identity) {
                affected.to_kick.push(*conn);
            }

            let permissions = self.captures.compile(policy, identity, client, *address);
            let quota = policy.quota(identity).or(connection_quota);
            if permissions != *auth.permissions || quota != *auth.quota || has_new_rates {
                // The connections of a user share equal values through the user's entry.
                let user = self.users.get_mut(&identity.user);
                auth.permissions = intern(user.as_ref().map(|user| &user.permissions), permissions);
                auth.quota = intern(user.as_ref().map(|user| &user.quota), quota);
                if let Some(user) = user {
                    user.permissions = auth.permissions.clone();
                    user.quota = auth.quota.clone();
                }
                affected.conns.insert(*conn);
            }
        }
        affected
    }
}

/// Returns `true` if a client could still act in a selected tenant that a new login would not
/// reach. As in RabbitMQ, it stays connected if no grant applies there any more.
fn must_leave_tenant(policy: &AccessPolicy, principal: &Principal, tenant: &str) -> bool {
    !can_select_tenant(policy, principal, tenant) && has_grant_in_tenant(policy, principal, tenant)
}
