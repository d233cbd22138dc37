//! Gives a connection its identity, at its first login and at each renewal (ADR 21).

use std::net::IpAddr;
use std::sync::Arc;

use broker_api::{ConnId, Limit, RequestError};
use bytes::Bytes;
use security::{AccessPolicy, Action, Bans, Decision, Identity, Quota, ResourceKind, TenantName};

use super::{AuthState, Authorizer, ConnectionAuth, intern};
use crate::auth::principal::Principal;
use crate::user_usage::Quantity;

/// A verified identity that a connection is about to get.
#[derive(Debug)]
pub(crate) struct NewLogin {
    pub(crate) identity: Identity,
    /// The client id.
    pub(crate) client: Bytes,
    /// The client's address, if it is known.
    pub(crate) address: Option<IpAddr>,
    pub(crate) origin: LoginOrigin,
}

/// The way in which a connection gets its identity, which decides the checks that apply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LoginOrigin {
    /// The client has presented credentials. If it has a user already, this is a renewal.
    Credentials {
        /// The connection whose session it is about to take over. That one does not count towards
        /// the quotas if it has the same user.
        former: Option<ConnId>,
    },
    /// The I/O layer has verified the identity, or the client has selected this tenant.
    Assigned(Membership),
    /// Another shard has made all checks that depend on the other connections.
    Adopted(Membership),
}

/// The relation between a connection and its tenant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership {
    /// The connection counts towards the connection quotas. HTTP requests do not, so that an
    /// administrator whose quota is used up can still use the admin API.
    pub(crate) is_counted: bool,
    /// The client is a user of the default tenant that has selected this one. It can stay only as
    /// long as it could select it again.
    pub(crate) has_selected_tenant: bool,
}

impl Membership {
    /// A network client in the tenant of its user or of its port.
    pub(crate) const CLIENT: Self = Self { is_counted: true, has_selected_tenant: false };
}

/// The effect of a login on what the connection already does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginEffect {
    /// It is the first login, or a renewal with the same permissions.
    None,
    /// The consumers, subscriptions and reads of the connection must be authorized again.
    PermissionsChanged,
}

/// Returns `true` if a user of the default tenant can select a named tenant. It needs
/// `describe admin tenants.NAME`, or an allow grant with `in NAME`.
pub(crate) fn can_select_tenant(
    policy: &AccessPolicy,
    principal: &Principal,
    tenant: &TenantName,
) -> bool {
    // The user reaches a protocol's tenant anyway by using that protocol, with the same grants.
    if tenant.is_of_protocol() {
        return true;
    }

    let Principal { identity, client, address } = principal;
    let permissions_in = |tenant| policy.permissions_in(tenant, identity, client, *address);
    let area = format!("tenants.{}", tenant.grant_name());
    match permissions_in(&TenantName::DEFAULT).decide(
        Action::Describe,
        ResourceKind::Admin,
        area.as_bytes(),
    ) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => permissions_in(tenant).names_tenant(),
    }
}

/// Returns `true` if a grant allows a user anything in a tenant.
pub(super) fn has_grant_in_tenant(
    policy: &AccessPolicy,
    principal: &Principal,
    tenant: &TenantName,
) -> bool {
    let Principal { identity, client, address } = principal;
    let permissions = policy.permissions_in(tenant, identity, client, *address);
    ResourceKind::ALL.into_iter().any(|kind| permissions.has_any_allow(kind))
}

/// Returns `true` if an identity has no tenant of its own, and so belongs to the tenant of its port.
/// A built-in user and the user of a NATS account always have one, which can be the default tenant.
pub(crate) fn takes_tenant_of_port(identity: &Identity) -> bool {
    identity.tenant.is_default() && !identity.builtin && identity.account_user.is_none()
}

impl Authorizer {
    /// Gives a connection an identity, and compiles its permissions.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Limit`] if a connection quota is reached. Returns
    /// [`RequestError::PermissionDenied`] if the identity is banned or no longer valid, or if it
    /// cannot renew the connection's login. The connection then keeps its former identity.
    pub(crate) fn log_in(
        &self,
        conn: ConnId,
        login: NewLogin,
        unix_ms: i64,
    ) -> Result<LoginEffect, RequestError> {
        let is_banned = |bans: &Bans| {
            bans.has_user(&login.identity.user, unix_ms) || bans.has_client(&login.client, unix_ms)
        };
        if self.is_banned(is_banned) {
            return Err(RequestError::PermissionDenied);
        }
        self.write(|state| state.log_in(conn, login))
    }

    /// Returns the relation between a connection and this tenant.
    pub(crate) fn membership(&self, conn: ConnId) -> Membership {
        self.read(|state| state.membership(conn))
    }
}

impl AuthState {
    fn membership(&self, conn: ConnId) -> Membership {
        self.connections.get(&conn).map_or(Membership::CLIENT, |auth| auth.membership)
    }

    /// Checks a login against the policy and the connection quotas, and then gives the connection
    /// its identity, permissions and quota. The result tells whether the caller must authorize the
    /// connection's existing activity again.
    fn log_in(&mut self, conn: ConnId, login: NewLogin) -> Result<LoginEffect, RequestError> {
        let NewLogin { identity, client, address, origin } = login;
        if !self.policy.is_active(&identity) {
            return Err(RequestError::PermissionDenied);
        }

        // `intern` shares equal values with the user's other connections, to save memory.
        let connected_user = self.users.get(&identity.user);
        let identity = intern(connected_user.map(|user| &user.identity), identity);
        // Copy the client id, so that it does not keep a read buffer alive.
        let principal = Principal { identity, client: Bytes::copy_from_slice(&client), address };
        let identity = &*principal.identity;
        let quota = self.policy.quota(identity).or(self.connection_quota);

        // The lock lasts until the connection is counted.
        let user_usage = self.user_usage.clone();
        let _admission = quota.connections.is_some().then(|| user_usage.lock_admission());

        // The checks depend on the origin. An adopted login has passed them on another shard.
        let membership = match origin {
            LoginOrigin::Credentials { former } => {
                self.check_renewal(conn, &principal)?;
                let membership = self.membership(conn);
                self.check_connection_quotas(conn, former, identity, &quota, membership)?;
                membership
            }
            LoginOrigin::Assigned(membership) => {
                if membership.is_counted {
                    self.check_connection_quotas(conn, None, identity, &quota, membership)?;
                }
                membership
            }
            LoginOrigin::Adopted(membership) => membership,
        };

        let permissions = self.captures.compile(&self.policy, identity, &client, address);
        let permissions = intern(connected_user.map(|user| &user.permissions), permissions);
        let quota = intern(connected_user.map(|user| &user.quota), quota);

        // Report changed permissions only if the connection had a user. What it did anonymously
        // needs no new check, because it could also do that on another connection.
        let previous_login = self.connections.get(&conn);
        let effect = match previous_login {
            Some(auth) if auth.user().is_some() && auth.permissions != permissions => {
                LoginEffect::PermissionsChanged
            }
            Some(_) | None => LoginEffect::None,
        };
        let session = previous_login.and_then(|auth| auth.session);
        let principal = Some(Arc::new(principal));
        self.insert(conn, ConnectionAuth { principal, permissions, quota, session, membership });
        Ok(effect)
    }

    /// Checks that new credentials can replace those of a connection that has a user. They must name
    /// the same user in the same tenant, and a first login with them must be able to get here.
    fn check_renewal(&self, conn: ConnId, renewed: &Principal) -> Result<(), RequestError> {
        let first = self.connections.get(&conn).and_then(|auth| auth.principal.as_ref());
        let Some(first) = first else { return Ok(()) };
        if first.identity.is_anonymous() {
            return Ok(());
        }

        // Compare the tenant and the NATS account too, because each can have a user of this name.
        let own_tenant = self.policy.tenant(&renewed.identity);
        let is_same_user = first.identity.user == renewed.identity.user
            && self.policy.tenant(&first.identity) == own_tenant
            && account_of(&first.identity) == account_of(&renewed.identity);

        let tenant = &self.captures.tenant;
        let can_enter_tenant = if self.membership(conn).has_selected_tenant {
            can_select_tenant(&self.policy, renewed, tenant)
        } else {
            let replaces_own_tenant = own_tenant.is_default() && tenant.is_of_protocol();
            own_tenant == tenant || replaces_own_tenant || takes_tenant_of_port(&renewed.identity)
        };

        if is_same_user && can_enter_tenant { Ok(()) } else { Err(RequestError::PermissionDenied) }
    }

    /// Checks the connection quotas of the tenant, the NATS account and the user.
    fn check_connection_quotas(
        &self,
        conn: ConnId,
        former: Option<ConnId>,
        identity: &Identity,
        quota: &Quota,
        membership: Membership,
    ) -> Result<(), RequestError> {
        let is_reached = |limit: Option<u64>, count: u64| limit.is_some_and(|limit| count >= limit);
        let counted_user = |conn: ConnId| self.connections.get(&conn)?.counted_user();

        // Do not count the connections that this login replaces. One is `conn` itself, if it is
        // already logged in. The other is `former`, the previous owner of the client's session, if
        // it belongs to the same user.
        let current_user = counted_user(conn);
        let former_user = former.filter(|former| *former != conn).and_then(counted_user);
        let replaced = u64::from(former_user.as_ref() == Some(&identity.user));

        let mut others_in_tenant = self.authenticated - replaced;
        if current_user.is_some() {
            others_in_tenant -= 1;
        }
        if is_reached(self.tenant_quota(&self.policy).connections, others_in_tenant) {
            return Err(RequestError::Limit(Limit::ConnectionsPerTenant));
        }

        self.check_account_quota(conn, identity)?;

        let mut connected = self.users.get(&identity.user).map_or(0, |user| user.connections);
        if self.is_default_user(membership) {
            // The sum lacks the connections of a namesake that belongs to this tenant.
            connected = connected.max(self.user_usage.get(Quantity::Connections, &identity.user));
        }
        let mut others_of_user = connected - replaced;
        if current_user.as_ref() == Some(&identity.user) {
            others_of_user -= 1;
        }
        if is_reached(quota.connections, others_of_user) {
            return Err(RequestError::Limit(Limit::ConnectionsPerUser));
        }
        Ok(())
    }

    /// Checks the connection quota of the user's NATS account, if any, without counting `conn`.
    fn check_account_quota(&self, conn: ConnId, identity: &Identity) -> Result<(), RequestError> {
        let Some(user) = &identity.account_user else { return Ok(()) };

        // An account counts its clients (index 0) and leaf nodes (index 1) separately.
        let kind = usize::from(user.is_leaf_node);
        let mut in_account = self.account_connections[kind];
        if self.connections.get(&conn).and_then(ConnectionAuth::account_kind) == Some(kind) {
            in_account -= 1;
        }
        if user.max_connections.is_some_and(|limit| in_account >= limit) {
            return Err(RequestError::Limit(Limit::ConnectionsPerAccount));
        }
        Ok(())
    }
}

/// Returns the public key of the NATS account that has issued an identity.
fn account_of(identity: &Identity) -> Option<&str> {
    identity.account_user.as_ref().map(|user| user.account.as_str())
}
