//! Applies a new policy to the connections that are logged in.

use std::collections::HashSet;
use std::sync::Arc;

use security::{
    AccessPolicy, Action, Identity, Origin, Permissions, Quota, ResourceKind, TenantName,
};

use super::login::{can_select_tenant, has_grant_in_tenant};
use super::{AffectedConnections, AuthState, ConnectedUser, ConnectionAuth, intern, is_restricted};
use crate::auth::denies::has_deny;
use crate::auth::principal::Principal;

/// The reason for compiling permissions again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeCause<'a> {
    /// Users, roles or quotas have changed.
    Policy,
    /// The denies for streams may now stand for other subjects.
    Captures,
    /// The denies for these origins now cover the subjects of further copies.
    Origins(&'a [Origin]),
}

/// Finds the connections that a change cannot affect. Most changes concern few users, and all
/// workers wait while permissions are compiled, so the others are skipped.
struct ChangeScope<'a> {
    old_policy: &'a AccessPolicy,
    new_policy: &'a AccessPolicy,
    /// The edited users, or `None` if the change is not known to be limited to them.
    edited_users: Option<HashSet<Arc<str>>>,
    has_new_default_quota: bool,
    cause: ChangeCause<'a>,
}

impl ChangeScope<'_> {
    /// Returns `true` if the change can affect a connection. A change of any quota in the policy,
    /// such as the tenant's rates, affects all.
    fn can_affect(&self, identity: &Identity, permissions: &Permissions) -> bool {
        if self.has_new_default_quota {
            return true;
        }
        // A deny for a stream also denies the subjects that the stream stores (captures).
        if self.cause == ChangeCause::Captures && permissions.has_any_deny(ResourceKind::Stream) {
            return true;
        }
        if let ChangeCause::Origins(origins) = self.cause
            && permissions.denies_origins(origins)
        {
            return true;
        }
        match &self.edited_users {
            Some(users) => users.contains(&identity.user),
            None => !self.new_policy.is_unchanged_for(identity, self.old_policy),
        }
    }
}

impl AuthState {
    /// Applies a new policy and returns the affected connections.
    pub(super) fn set_policy(
        &mut self,
        policy: AccessPolicy,
        cause: ChangeCause<'_>,
    ) -> AffectedConnections {
        let connection_quota = self.tenant_quota(&policy).per_connection().or(self.default_quota);
        let mut affected = self.update_connections(&policy, connection_quota, cause);
        // The admin API serves anonymous clients only until the first user exists.
        if policy.has_users() {
            for (conn, auth) in self.connections.iter() {
                if is_anonymous_admin_client(auth) {
                    affected.to_kick.push(*conn);
                }
            }
        }

        let no_client_id = b"";
        let no_address = None;
        let anonymous =
            self.captures.compile(&policy, &Identity::anonymous(), no_client_id, no_address);
        if anonymous != *self.anonymous {
            self.anonymous = Arc::new(anonymous);
            affected.anonymous = true;
        }
        self.anonymous_quota = policy.quota(&Identity::anonymous()).or(connection_quota);
        self.connection_quota = connection_quota;
        self.policy = policy;

        self.summarize_restrictions();
        affected
    }

    /// Recomputes `restricted` and `any_consume_deny` from the permissions of all connections and
    /// of anonymous clients.
    fn summarize_restrictions(&mut self) {
        self.restricted = self.connections.values().filter(|auth| auth.is_restricted()).count();
        if is_restricted(&self.anonymous) {
            self.restricted += 1;
        }
        self.any_consume_deny = has_deny(&self.anonymous, Action::Consume)
            || self.connections.values().any(|auth| has_deny(&auth.permissions, Action::Consume));
    }

    /// Gives each connection its permissions and its quota under `new_policy`, and returns the
    /// connections to authorize again or to kick. `connection_quota` is the new default for the
    /// limits that a user's own quota leaves open.
    fn update_connections(
        &mut self,
        new_policy: &AccessPolicy,
        connection_quota: Quota,
        cause: ChangeCause<'_>,
    ) -> AffectedConnections {
        let old_policy = &self.policy;
        let scope = ChangeScope {
            old_policy,
            new_policy,
            edited_users: new_policy.changed_users(old_policy),
            has_new_default_quota: connection_quota != self.connection_quota,
            cause,
        };
        // The tenant's rates limit every connection, so new ones affect them all.
        let has_new_rates =
            self.tenant_quota(new_policy).rates() != self.tenant_quota(old_policy).rates();

        // `anonymous` stands for the clients that need no login, and so are not in `connections`.
        let mut affected = AffectedConnections { anonymous: has_new_rates, ..Default::default() };
        for (conn, auth) in self.connections.iter_mut() {
            // A client that has yet to log in has no permissions.
            let Some(principal) = auth.principal.as_deref() else { continue };
            let Principal { identity, client, address } = principal;
            if !scope.can_affect(identity, &auth.permissions) {
                continue;
            }

            let has_lost_tenant = auth.membership.has_selected_tenant
                && must_leave_tenant(new_policy, principal, &self.captures.tenant);
            if has_lost_tenant || is_login_revoked(old_policy, new_policy, identity) {
                affected.to_kick.push(*conn);
            }

            let permissions = self.captures.compile(new_policy, identity, client, *address);
            let quota = new_policy.quota(identity).or(connection_quota);
            let has_new_access =
                permissions != *auth.permissions || quota != *auth.quota || has_new_rates;
            // A new password counts too, because it makes a leaf link reconnect.
            if has_new_access || has_new_password(old_policy, new_policy, identity) {
                affected.conns.insert(*conn);
            }
            if has_new_access {
                let user = self.users.get_mut(&identity.user);
                set_access(auth, user, permissions, quota);
            }
        }
        affected
    }
}

/// Gives a connection new permissions and a new quota. To save memory, the connections of a user
/// share equal values through the entry `user`.
fn set_access(
    auth: &mut ConnectionAuth,
    user: Option<&mut ConnectedUser>,
    permissions: Permissions,
    quota: Quota,
) {
    auth.permissions = intern(user.as_ref().map(|user| &user.permissions), permissions);
    auth.quota = intern(user.as_ref().map(|user| &user.quota), quota);
    if let Some(user) = user {
        user.permissions = auth.permissions.clone();
        user.quota = auth.quota.clone();
    }
}

/// Returns `true` for an anonymous client of the admin API. Such a client runs inside the server,
/// so unlike a network client, it is not counted towards the connection quotas.
fn is_anonymous_admin_client(auth: &ConnectionAuth) -> bool {
    !auth.membership.is_counted
        && auth.principal.as_ref().is_some_and(|principal| principal.identity.is_anonymous())
}

/// Returns `true` if a client could still act in a selected tenant that a new login would not
/// reach. As in RabbitMQ, it stays connected if no grant applies there any more.
fn must_leave_tenant(policy: &AccessPolicy, principal: &Principal, tenant: &TenantName) -> bool {
    !can_select_tenant(policy, principal, tenant) && has_grant_in_tenant(policy, principal, tenant)
}

fn has_new_password(old: &AccessPolicy, new: &AccessPolicy, identity: &Identity) -> bool {
    new.password_id(identity) != old.password_id(identity)
}

/// Returns `true` if a login from the time of the `old` policy must end under the `new` one.
fn is_login_revoked(old: &AccessPolicy, new: &AccessPolicy, identity: &Identity) -> bool {
    // Unlike a chosen password, a generated secret is revoked like a token when it is replaced.
    let is_secret_revoked = has_new_password(old, new, identity)
        && old.user(&identity.user).is_some_and(|user| user.has_generated_secret());
    let has_other_tenant = new.tenant(identity) != old.tenant(identity);
    is_secret_revoked || has_other_tenant || !new.is_active(identity)
}
