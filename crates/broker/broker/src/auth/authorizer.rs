//! The authorizer. It is consulted before a request runs and before a message is delivered (ADR
//! 19).
//!
//! - The policy and the identity of each connection are behind a separate lock, which is taken
//!   after the broker's other locks. Bans have their own lock.
//! - Each worker caches the permissions of its connections until the policy changes.
//! - Subscribers without permission for a subject are removed from its route when the route is
//!   computed.
//! - Retained messages and wills are checked again on delivery, because their publisher may have
//!   lost its permission.
//!
//! A connection is restricted if it may not consume every subject, and counted if it counts towards
//! its user's connection quota.

pub(crate) mod login;
mod policy_change;
mod rates;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use broker_api::{Authenticated, ConnId, Message};
use bytes::Bytes;
use catalog::Stream;
use hashbrown::{HashMap, HashSet};
use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;
use model::record::{Address, Exchange};
use model::render;
use model::sharded::ShardedMap;
use model::subject::Subject;
use security::{
    AccessPolicy, Action, Bans, CheckCost, Denial, Grantee, Identity, Origin, Permissions,
    PermissionsCompiler, Quota, ResourceKind, TenantName,
};

use self::login::Membership;
use self::policy_change::ChangeCause;
use super::denies::{check_message, has_deny};
use super::inboxes::{InboxName, Inboxes};
use super::permissions::{address_steps, can_receive, resource_of, symbols};
use super::principal::{Principal, user_name};
use crate::context::ids::SessionId;
use crate::context::turn_steps::TurnSteps;
use crate::peers::Peers;
use crate::routing::router::Route;
use crate::user_usage::{Quantity, UserUsage};

/// The authentication state of a connection.
#[derive(Clone, Debug)]
struct ConnectionAuth {
    /// `None` until the client authenticates. Unauthenticated connections are not served.
    principal: Option<Arc<Principal>>,
    permissions: Arc<Permissions>,
    /// The connection's quota.
    quota: Arc<Quota>,
    /// The attached session.
    session: Option<SessionId>,
    membership: Membership,
}

impl ConnectionAuth {
    /// Estimates the memory of the entry in bytes, without the values that a user's connections
    /// share.
    fn memory(&self) -> usize {
        let principal_bytes = |principal: &Arc<Principal>| {
            heap_bytes(size_of::<Principal>()) + heap_bytes(principal.client.len())
        };
        slot_bytes::<(ConnId, Self)>() + self.principal.as_ref().map_or(0, principal_bytes)
    }

    /// Returns the user name, or `None` for an anonymous or unauthenticated client.
    fn user(&self) -> Option<Arc<str>> {
        let identity = &self.principal.as_ref()?.identity;
        (!identity.is_anonymous()).then(|| identity.user.clone())
    }

    /// Returns the user whose connection quota this connection counts towards.
    fn counted_user(&self) -> Option<Arc<str>> {
        if self.membership.is_counted { self.user() } else { None }
    }

    /// Returns the index of the connection's kind in [`AuthState::account_connections`].
    fn account_kind(&self) -> Option<usize> {
        Some(self.principal.as_ref()?.identity.account_user.as_ref()?.is_leaf_node.into())
    }

    fn expires_ms(&self) -> Option<i64> {
        self.principal.as_ref()?.identity.expires_ms
    }

    fn is_restricted(&self) -> bool {
        is_restricted(&self.permissions)
    }
}

/// A user with at least one connection.
#[derive(Debug)]
struct ConnectedUser {
    connections: u64,
    /// The identity, permissions and quota of one of the user's connections. Most connections of a
    /// user have equal values and share these allocations.
    identity: Arc<Identity>,
    permissions: Arc<Permissions>,
    quota: Arc<Quota>,
}

/// Compiles the permissions of a tenant's clients. It has the filters of the streams and named views
/// that have other subjects than that of their name.
#[derive(Debug)]
struct Captures {
    compiler: PermissionsCompiler,
    /// The tenant of the streams, in which the compiled permissions apply.
    tenant: TenantName,
}

impl Default for Captures {
    fn default() -> Self {
        Self::new(&TenantName::DEFAULT)
    }
}

impl Captures {
    fn new(tenant: &TenantName) -> Self {
        let compiler = PermissionsCompiler::new(tenant, |token| {
            let subject = render::stream_name::parse(token);
            subject.map_or_else(|_| token.to_vec(), |subject| subject.as_bytes().to_vec())
        });
        Self { compiler, tenant: tenant.clone() }
    }

    /// Compiles the permissions of a client. Its denies for streams also apply to their subjects.
    fn compile(
        &self,
        policy: &AccessPolicy,
        identity: &Identity,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        policy.compile_with(&self.compiler, identity, client, address)
    }

    /// Adds a stream. Returns `false` if nothing has changed.
    fn add(&mut self, stream: &Stream) -> bool {
        let named = render::stream_name::parse(&stream.name).ok();
        if named.is_some() && stream.single_subject() == named {
            return self.compiler.set_captures(&stream.name, &[]);
        }
        let filters: Vec<_> = stream.filters.iter().map(symbols).collect();
        self.compiler.set_captures(&stream.name, &filters)
    }
}

#[derive(Debug, Default)]
struct AuthState {
    policy: AccessPolicy,
    captures: Captures,
    anonymous: Arc<Permissions>,
    connections: ShardedMap<ConnId, ConnectionAuth>,
    /// The connections whose credentials expire, by that time in Unix milliseconds.
    expiries: BTreeSet<(i64, ConnId)>,
    /// The server-wide default quota, and the quota of anonymous connections.
    default_quota: Quota,
    anonymous_quota: Quota,
    /// The default quota of this tenant's connections, unless a role or user overrides it.
    connection_quota: Quota,
    /// The key of this tenant's quota in the policy.
    tenant: Option<Grantee>,
    users: ShardedMap<Arc<str>, ConnectedUser>,
    /// Counts the connections that the users of the default tenant have in all tenants.
    user_usage: Arc<UserUsage>,
    /// The number of counted connections over all users.
    authenticated: u64,
    /// The numbers of clients and of leaf nodes of the NATS account that has this tenant.
    account_connections: [u64; 2],
    /// Maps sessions to their connections, for connections with an authentication state.
    owners: ShardedMap<SessionId, ConnId>,
    /// The number of connections that need per-subject checks, plus one if anonymous clients do.
    restricted: usize,
    /// Whether a client may be denied messages in a queue that it can consume.
    any_consume_deny: bool,
    /// The estimated memory of `connections` in bytes.
    memory: usize,
}

impl AuthState {
    fn permissions(&self, conn: ConnId) -> &Arc<Permissions> {
        self.connections.get(&conn).map_or(&self.anonymous, |auth| &auth.permissions)
    }

    /// Returns `true` if the user of such a connection belongs to the default tenant.
    fn is_default_user(&self, membership: Membership) -> bool {
        membership.has_selected_tenant || self.captures.tenant.has_default_users()
    }

    /// Adds a connection, or replaces its entry.
    fn insert(&mut self, conn: ConnId, auth: ConnectionAuth) {
        self.memory += auth.memory();
        if let Some(kind) = auth.account_kind() {
            self.account_connections[kind] += 1;
        }
        if auth.is_restricted() {
            self.restricted += 1;
        }
        self.any_consume_deny |= has_deny(&auth.permissions, Action::Consume);

        if let (Some(name), Some(principal)) = (auth.counted_user(), &auth.principal) {
            let user = self.users.get_or_insert_with(&name, || {
                let user = ConnectedUser {
                    connections: 0,
                    identity: principal.identity.clone(),
                    permissions: auth.permissions.clone(),
                    quota: auth.quota.clone(),
                };
                (name.clone(), user)
            });
            user.connections += 1;
            self.authenticated += 1;
            if self.is_default_user(auth.membership) {
                self.user_usage.adjust(Quantity::Connections, &name, 0, 1);
            }
        }

        let expires_ms = auth.expires_ms();
        if let Some(replaced) = self.connections.insert(conn, auth) {
            self.uncount(conn, &replaced);
        }
        // Add the expiry after `uncount`, which would remove it again if the replaced entry expires
        // at the same time.
        if let Some(expires_ms) = expires_ms {
            self.expiries.insert((expires_ms, conn));
        }
    }

    /// Removes a connection from the counters.
    fn uncount(&mut self, conn: ConnId, auth: &ConnectionAuth) {
        if let Some(expires_ms) = auth.expires_ms() {
            self.expiries.remove(&(expires_ms, conn));
        }
        debug_assert!(self.memory >= auth.memory(), "the entry was charged at its insertion");
        self.memory -= auth.memory();
        if let Some(kind) = auth.account_kind() {
            self.account_connections[kind] -= 1;
        }
        if auth.is_restricted() {
            self.restricted -= 1;
        }

        let Some(name) = auth.counted_user() else { return };
        self.authenticated -= 1;
        if self.is_default_user(auth.membership) {
            self.user_usage.adjust(Quantity::Connections, &name, 1, 0);
        }

        let Some(user) = self.users.get_mut(&name) else {
            debug_assert!(false, "the user of a counted connection has an entry");
            return;
        };
        user.connections -= 1;
        if user.connections == 0 {
            self.users.remove(&name);
        }
    }

    /// Returns this tenant's quota.
    fn tenant_quota(&self, policy: &AccessPolicy) -> Quota {
        self.tenant.as_ref().map(|tenant| policy.quota_of(tenant)).unwrap_or_default()
    }

    /// Returns the storage quota for the streams that a user owns. Roles from an external
    /// authentication backend apply only while the user is connected.
    fn storage_quota(&self, user: &Arc<str>) -> Option<u64> {
        if let Some(known) = self.users.get(user) {
            return known.quota.stored_bytes;
        }
        self.policy.quota(&Identity::builtin(user)).or(self.connection_quota).stored_bytes
    }

    fn remove(&mut self, conn: ConnId) {
        // An anonymous connection need not have an entry.
        let Some(auth) = self.connections.remove(&conn) else { return };
        self.uncount(conn, &auth);
        if let Some(session) = auth.session
            && self.owners.get(&session) == Some(&conn)
        {
            self.owners.remove(&session);
        }
    }

    /// Returns `true` if a client can read an inbox that has this owner. An inbox without an owner is
    /// open to anonymous clients until the first user exists.
    fn can_read_inbox(&self, conn: Option<ConnId>, owner: Option<&str>) -> bool {
        let user = conn.and_then(|conn| self.connections.get(&conn)?.user());
        match owner {
            Some(owner) => user.as_deref().unwrap_or_default() == owner,
            None => user.is_none() && !self.policy.has_users(),
        }
    }

    /// Returns the current permissions of a principal, ignoring the scope of its original
    /// credential.
    fn permissions_of(&self, principal: &Option<Arc<Principal>>) -> Arc<Permissions> {
        let Some(principal) = principal else { return self.anonymous.clone() };
        let Principal { identity, client, address } = &**principal;
        let unscoped = Identity { scope: None, credential_digest: None, ..(**identity).clone() };
        Arc::new(self.captures.compile(&self.policy, &unscoped, client, *address))
    }
}

/// The connections that a policy change affects.
#[derive(Debug, Default)]
pub(crate) struct AffectedConnections {
    conns: HashSet<ConnId>,
    /// The permissions of anonymous connections changed.
    anonymous: bool,
    /// Connections whose users were deleted, or can no longer be in this tenant.
    pub(crate) to_kick: Vec<ConnId>,
}

impl AffectedConnections {
    /// Returns `true` if no connection has other permissions or quotas now.
    pub(crate) fn is_empty(&self) -> bool {
        self.conns.is_empty() && !self.anonymous
    }
}

#[derive(Debug)]
pub(crate) struct Authorizer {
    state: RwLock<AuthState>,
    /// Incremented on every policy change.
    epoch: AtomicU64,
    /// A copy of the number of restricted connections, readable without the lock.
    restricted: AtomicUsize,
    /// A copy of the state's field, readable without the lock.
    any_consume_deny: AtomicBool,
    /// A copy of the memory of the origins of copies in bytes, readable without the lock.
    origins_memory: AtomicUsize,
    inboxes: Inboxes,
    bans: RwLock<Bans>,
    /// Whether any ban exists, readable without the lock.
    any_bans: AtomicBool,
}

impl Authorizer {
    /// Creates the authorizer of a tenant.
    pub(crate) fn new(
        policy: AccessPolicy,
        bans: Bans,
        default_quota: Quota,
        tenant: &TenantName,
        peers: &Peers,
    ) -> Self {
        let captures = Captures::new(tenant);
        let tenant = tenant.named().map(|name| Grantee::Tenant(name.to_owned()));
        let authorizer = Self {
            state: RwLock::new(AuthState {
                default_quota,
                tenant,
                captures,
                user_usage: peers.user_usage.clone(),
                ..AuthState::default()
            }),
            epoch: AtomicU64::new(0),
            restricted: AtomicUsize::new(0),
            any_consume_deny: AtomicBool::new(false),
            origins_memory: AtomicUsize::new(0),
            inboxes: Inboxes::default(),
            bans: RwLock::default(),
            any_bans: AtomicBool::new(false),
        };

        authorizer.set_policy(policy);
        authorizer.set_bans(bans);
        authorizer
    }

    /// Returns the server-wide default quota.
    pub(crate) fn default_quota(&self) -> Quota {
        self.read(|state| state.default_quota)
    }

    /// Sets the server-wide default quota. It takes effect when the policy is next applied.
    pub(crate) fn set_default_quota(&self, quota: Quota) {
        self.write(|state| state.default_quota = quota);
    }

    pub(crate) fn bans(&self) -> Bans {
        self.bans.read().expect("lock is not poisoned").clone()
    }

    pub(crate) fn set_bans(&self, bans: Bans) {
        self.any_bans.store(!bans.is_empty(), Ordering::Release);
        *self.bans.write().expect("lock is not poisoned") = bans;
    }

    /// Evaluates a predicate on the bans. Returns `false` without locking if there are none.
    pub(crate) fn is_banned(&self, is_of: impl FnOnce(&Bans) -> bool) -> bool {
        self.any_bans.load(Ordering::Acquire)
            && is_of(&self.bans.read().expect("lock is not poisoned"))
    }

    /// Returns the connections whose principal satisfies a predicate.
    pub(crate) fn connections_of(&self, matches: impl Fn(&Principal) -> bool) -> Vec<ConnId> {
        self.read(|state| {
            let is_match = |auth: &ConnectionAuth| {
                auth.principal.as_ref().is_some_and(|principal| matches(principal))
            };
            state
                .connections
                .iter()
                .filter(|(_, auth)| is_match(auth))
                .map(|(conn, _)| *conn)
                .collect()
        })
    }

    fn read<R>(&self, ask: impl FnOnce(&AuthState) -> R) -> R {
        ask(&self.state.read().expect("lock is not poisoned"))
    }

    fn write<R>(&self, change: impl FnOnce(&mut AuthState) -> R) -> R {
        let mut state = self.state.write().expect("lock is not poisoned");
        let result = change(&mut state);
        self.restricted.store(state.restricted, Ordering::Release);
        self.any_consume_deny.store(state.any_consume_deny, Ordering::Release);
        result
    }

    pub(crate) fn policy(&self) -> AccessPolicy {
        self.read(|state| state.policy.clone())
    }

    /// Applies a new policy and returns the affected connections.
    pub(crate) fn set_policy(&self, policy: AccessPolicy) -> AffectedConnections {
        let affected = self.write(|state| state.set_policy(policy, ChangeCause::Policy));
        self.epoch.fetch_add(1, Ordering::Release);
        affected
    }

    /// Extends the denies for streams to the subjects that these streams capture. Returns the
    /// affected connections, or `None` if no permissions can have changed.
    pub(crate) fn add_streams<'a>(
        &self,
        streams: impl Iterator<Item = &'a Stream>,
    ) -> Option<AffectedConnections> {
        self.change_captures(|captures| {
            let mut has_changed = false;
            for stream in streams {
                has_changed |= captures.add(stream);
            }
            has_changed
        })
    }

    /// Reverses [`Self::add_streams`] for a deleted stream.
    pub(crate) fn remove_stream(&self, name: &[u8]) -> Option<AffectedConnections> {
        self.change_captures(|captures| captures.compiler.set_captures(name, &[]))
    }

    /// Extends the denies for some origins to the subjects of their copies. Returns the affected
    /// connections, or `None` if all origins were known.
    pub(crate) fn add_origins<'a>(
        &self,
        origins: impl Iterator<Item = (&'a Filter, Origin)>,
    ) -> Option<AffectedConnections> {
        let affected = self.write(|state| {
            let compiler = &mut state.captures.compiler;
            let new =
                origins.filter(|(copies, origin)| compiler.add_origin(&symbols(copies), origin));
            let new: Vec<_> = new.map(|(_, origin)| origin).collect();
            self.origins_memory.store(compiler.origins_memory(), Ordering::Relaxed);

            let policy = state.policy.clone();
            (!new.is_empty()).then(|| state.set_policy(policy, ChangeCause::Origins(&new)))
        })?;
        self.epoch.fetch_add(1, Ordering::Release);
        Some(affected)
    }

    /// Returns the number of origins that [`Self::add_origins`] has added for a subject.
    pub(crate) fn origin_count(&self, copies: &Filter) -> usize {
        self.read(|state| state.captures.compiler.origin_count(&symbols(copies)))
    }

    /// Estimates the memory of all origins in bytes. It is long-lived, unlike [`Self::memory`].
    pub(crate) fn origins_memory(&self) -> usize {
        self.origins_memory.load(Ordering::Relaxed)
    }

    fn change_captures(
        &self,
        change: impl FnOnce(&mut Captures) -> bool,
    ) -> Option<AffectedConnections> {
        let affected = self.write(|state| {
            let policy = state.policy.clone();
            let has_changed = change(&mut state.captures);
            has_changed.then(|| state.set_policy(policy, ChangeCause::Captures))
        })?;
        self.epoch.fetch_add(1, Ordering::Release);
        Some(affected)
    }

    /// Returns `true` if a built-in user exists.
    pub(crate) fn has_users(&self) -> bool {
        self.read(|state| state.policy.has_users())
    }

    /// See [`AccessPolicy::is_active`].
    pub(crate) fn is_active(&self, identity: &Identity) -> bool {
        self.read(|state| state.policy.is_active(identity))
    }

    /// Compiles the permissions of an identity that uses the client id `client`.
    pub(crate) fn compile(&self, identity: &Identity, client: &[u8]) -> Permissions {
        self.compile_from(identity, client, None)
    }

    /// Like [`Self::compile`], for a client at an address.
    pub(crate) fn compile_from(
        &self,
        identity: &Identity,
        client: &[u8],
        address: Option<IpAddr>,
    ) -> Permissions {
        self.read(|state| state.captures.compile(&state.policy, identity, client, address))
    }

    /// Returns `true` if an address is in an inbox whose owner is not this principal's user.
    pub(crate) fn is_foreign_inbox_address(
        &self,
        principal: Option<&Principal>,
        address: &Address,
    ) -> bool {
        let Address::Subject(exchange, subject) = address else { return false };
        exchange.is_shared()
            && subject.is_inbox()
            && self.inboxes.owner(subject).is_some_and(|owner| &*owner != user_name(principal))
    }

    /// Returns `true` if a subscription would name an inbox of another user.
    pub(crate) fn is_foreign_inbox(
        &self,
        conn: ConnId,
        exchange: &Exchange,
        filter: &Filter,
    ) -> bool {
        let owner =
            InboxName::of_filter(exchange, filter).and_then(|name| self.inboxes.owner_of(&name));
        owner
            .is_some_and(|owner| !self.read(|state| state.can_read_inbox(Some(conn), Some(&owner))))
    }

    /// Claims the inbox that a subscription names, if any, in place of the claim of the subscription
    /// that it replaces. The caller must invalidate the cached routes.
    pub(crate) fn claim_inbox(
        &self,
        conn: ConnId,
        number: u32,
        exchange: &Exchange,
        filter: &Filter,
    ) {
        match InboxName::of_filter(exchange, filter) {
            Some(name) => {
                self.inboxes.claim((conn, number), name, self.user(conn).unwrap_or_default())
            }
            None => self.release_inbox(conn, number),
        }
    }

    /// Removes the claim of a subscription that has ended.
    pub(crate) fn release_inbox(&self, conn: ConnId, number: u32) {
        self.inboxes.release(conn, number..=number);
    }

    /// Returns `true` if a connected client, or a stored user or role, has a deny for consuming.
    pub(crate) fn has_consume_deny(&self) -> bool {
        self.read(|state| {
            state.any_consume_deny || state.policy.has_consume_deny(&state.captures.tenant)
        })
    }

    /// Checks that a connection can receive a message from a queue that it consumes.
    pub(crate) fn check_queued(
        &self,
        conn: ConnId,
        message: &Message,
        steps: &mut TurnSteps,
    ) -> Result<(), Denial> {
        if !self.any_consume_deny.load(Ordering::Acquire) {
            return Ok(());
        }

        let permissions = self.permissions(conn);
        if permissions.check_cost().is_some() {
            // A dead letter is also checked under its earlier addresses and queues.
            steps.add(address_steps(&permissions, &message.address));
            for death in message.record.properties.iter().flat_map(|properties| &properties.deaths)
            {
                steps.add(address_steps(&permissions, &death.address));
                steps.add(address_steps(&permissions, &Address::Queue(death.queue.clone())));
            }
        }
        check_message(&permissions, message)
    }

    /// Returns `true` if a policy change affected this connection.
    pub(crate) fn is_affected(&self, affected: &AffectedConnections, conn: ConnId) -> bool {
        affected.conns.contains(&conn)
            || (affected.anonymous && self.read(|state| !state.connections.contains_key(&conn)))
    }

    /// Returns the quota of a connection.
    pub(crate) fn quota(&self, conn: ConnId) -> Quota {
        self.read(|state| {
            state.connections.get(&conn).map_or(state.anonymous_quota, |auth| *auth.quota)
        })
    }

    /// Estimates the memory of the authentication state of all connections in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.read(|state| state.memory + state.captures.compiler.memory()) + self.inboxes.memory()
    }

    /// Returns the quota that all users of the tenant share.
    pub(crate) fn tenant_quota(&self) -> Quota {
        self.read(|state| state.tenant_quota(&state.policy))
    }

    /// Returns the storage quota of each of these users that has one.
    pub(crate) fn storage_quotas<'a>(
        &self,
        users: impl Iterator<Item = &'a Arc<str>>,
    ) -> HashMap<Arc<str>, u64> {
        self.read(|state| {
            let limited = state.policy.quotas().any(|(_, quota)| quota.stored_bytes.is_some());
            if !limited && state.connection_quota.stored_bytes.is_none() {
                return HashMap::new();
            }
            users.filter_map(|user| Some((user.clone(), state.storage_quota(user)?))).collect()
        })
    }

    /// Returns the user of a connection, or `None` if it is anonymous.
    pub(crate) fn user(&self, conn: ConnId) -> Option<Arc<str>> {
        self.read(|state| state.connections.get(&conn)?.user())
    }

    /// Returns the permissions of a connection.
    pub(crate) fn permissions(&self, conn: ConnId) -> Arc<Permissions> {
        self.read(|state| state.permissions(conn).clone())
    }

    /// Returns `true` if deliveries to a connection must be authorized per subject.
    pub(crate) fn is_restricted(&self, conn: ConnId) -> bool {
        self.read(|state| is_restricted(state.permissions(conn)))
    }

    /// Returns the number of policy changes so far.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Marks a new connection as requiring authentication. `quota` applies until then.
    pub(crate) fn require_authentication(&self, conn: ConnId, quota: Quota) {
        let auth = ConnectionAuth {
            principal: None,
            permissions: Arc::new(Permissions::default()),
            quota: Arc::new(quota),
            session: None,
            membership: Membership::CLIENT,
        };
        self.write(|state| state.insert(conn, auth));
    }

    /// Returns `true` if a connection exceeds its listener's connection limit and must not
    /// authenticate.
    pub(crate) fn is_over_limit(&self, conn: ConnId) -> bool {
        let has_zero_quota =
            |auth: &ConnectionAuth| auth.principal.is_none() && auth.quota.connections == Some(0);
        self.read(|state| state.connections.get(&conn).is_some_and(has_zero_quota))
    }

    /// Returns `true` if a connection has authenticated or does not need to.
    pub(crate) fn is_authenticated(&self, conn: ConnId) -> bool {
        self.read(|state| state.connections.get(&conn).is_none_or(|auth| auth.principal.is_some()))
    }

    /// Returns the connections whose credentials have expired, each only once.
    pub(crate) fn take_expired(&self, unix_ms: i64) -> Vec<ConnId> {
        let is_due =
            |state: &AuthState| state.expiries.first().is_some_and(|expiry| expiry.0 <= unix_ms);
        if !self.read(is_due) {
            return Vec::new();
        }

        self.write(|state| {
            let mut expired = Vec::new();
            while is_due(state)
                && let Some((_, conn)) = state.expiries.pop_first()
            {
                expired.push(conn);
            }
            expired
        })
    }

    /// Removes a closed connection.
    pub(crate) fn on_disconnect(&self, conn: ConnId) {
        self.inboxes.release(conn, 0..=u32::MAX);
        let known = self.read(|state| state.connections.contains_key(&conn));
        if known {
            self.write(|state| state.remove(conn));
        }
    }

    /// Records the connection that is attached to a session. Returns `true` if cached routes must
    /// be invalidated.
    pub(crate) fn set_session_owner(&self, session: SessionId, conn: ConnId) -> bool {
        let affected = |state: &AuthState| {
            state.connections.contains_key(&conn) || state.owners.contains_key(&session)
        };
        if !self.read(affected) {
            return false;
        }

        self.write(|state| match state.connections.get_mut(&conn) {
            Some(auth) => {
                auth.session = Some(session);
                state.owners.insert(session, conn)
            }
            None => state.owners.remove(&session),
        });
        true
    }

    /// Returns `true` if a message with this subject can be delivered to a connection.
    pub(crate) fn can_receive(&self, conn: ConnId, subject: &Subject) -> bool {
        if subject.is_inbox() {
            let owner = self.inboxes.owner(subject);
            if !self.read(|state| state.can_read_inbox(Some(conn), owner.as_deref())) {
                return false;
            }
        }
        if self.restricted.load(Ordering::Acquire) == 0 && !subject.is_site_reply() {
            return true;
        }
        can_receive(&self.permissions(conn), subject)
    }

    /// Removes the subscribers from a route that have no permission for the subject. For an inbox,
    /// it also removes those that may not read the inboxes of its owner.
    pub(crate) fn filter_route(&self, subject: &Subject, route: &mut Route) {
        if subject.is_inbox() {
            let owner = self.inboxes.owner(subject);
            self.read(|state| filter_inbox_route(state, owner.as_deref(), route));
        }
        if self.restricted.load(Ordering::Acquire) == 0 {
            return;
        }
        self.read(|state| filter_route(state, subject, route));
    }

    /// Returns the principal of a connection, or `None` if it has not authenticated.
    pub(crate) fn principal(&self, conn: ConnId) -> Option<Arc<Principal>> {
        self.read(|state| state.connections.get(&conn)?.principal.clone())
    }

    /// Encodes a principal for storage.
    pub(crate) fn encode_principal(&self, stored: &Option<Arc<Principal>>) -> Bytes {
        let Some(principal) = stored else { return Bytes::new() };
        principal.encode(&self.permissions_of(stored))
    }

    /// Returns the permissions whose denies apply to a message or route that was authorized earlier.
    /// A disabled or deleted user keeps its own denies and those of its roles.
    pub(crate) fn denies_of(&self, principal: &Option<Arc<Principal>>) -> Arc<Permissions> {
        self.read(|state| match principal.as_deref() {
            Some(Principal { identity, client, address }) if !state.policy.is_active(identity) => {
                let identity = state.policy.identity_for_denies(identity);
                Arc::new(state.captures.compile(&state.policy, &identity, client, *address))
            }
            Some(_) | None => state.permissions_of(principal),
        })
    }

    /// Returns the current permissions of a principal.
    pub(crate) fn permissions_of(&self, principal: &Option<Arc<Principal>>) -> Arc<Permissions> {
        self.read(|state| state.permissions_of(principal))
    }
}

/// Authorizes the publishers of a sequence of stored messages. It caches the permissions of the
/// last publisher.
#[derive(Debug, Default)]
pub(crate) struct PublisherAuthCache(Option<(Option<Arc<Principal>>, Arc<Permissions>)>);

impl PublisherAuthCache {
    /// Returns `true` if a principal can currently publish to an address.
    pub(crate) fn can_publish(
        &mut self,
        authorizer: &Authorizer,
        principal: &Option<Arc<Principal>>,
        address: &Address,
        steps: &mut TurnSteps,
    ) -> bool {
        let Some((kind, name)) = resource_of(address) else { return true };
        // The publisher of a certificate is that of its birth.
        let name = model::system_subjects::birth_of(name).unwrap_or(name);

        let permissions = self.get(principal, steps, || authorizer.permissions_of(principal));
        steps.add(address_steps(permissions, address));
        permissions.allows(Action::Publish, kind, name)
    }

    /// Returns the permissions of a publisher, which `compile` builds unless it is the last one.
    pub(crate) fn get(
        &mut self,
        principal: &Option<Arc<Principal>>,
        steps: &mut TurnSteps,
        compile: impl FnOnce() -> Arc<Permissions>,
    ) -> &Arc<Permissions> {
        if self.0.as_ref().is_none_or(|(known, _)| known != principal) {
            // The previous permissions still exist, so the rules that both share are not compiled again.
            let permissions = compile();
            steps.add(permissions.check_cost().map_or(0, CheckCost::of_compiling));
            self.0 = Some((principal.clone(), permissions));
        }
        &self.0.as_ref().expect("the publisher was cached above").1
    }
}

/// A worker's cache of the permissions of its connections.
#[derive(Debug, Default)]
pub(crate) struct PermissionCache {
    epoch: u64,
    slots: Vec<Option<(u32, Arc<Permissions>)>>,
}

impl PermissionCache {
    /// Returns the permissions of a connection of this worker.
    pub(crate) fn get(&mut self, authorizer: &Authorizer, conn: ConnId) -> Arc<Permissions> {
        let epoch = authorizer.epoch.load(Ordering::Acquire);
        if epoch != self.epoch {
            self.slots.clear();
            self.epoch = epoch;
        }

        let slot = conn.slot as usize;
        if let Some(Some((generation, permissions))) = self.slots.get(slot)
            && *generation == conn.generation
        {
            return permissions.clone();
        }

        let permissions = authorizer.permissions(conn);
        if slot >= self.slots.len() {
            self.slots.resize(slot + 1, None);
        }
        self.slots[slot] = Some((conn.generation, permissions.clone()));
        permissions
    }

    /// Evicts a connection whose identity has changed or that has closed.
    pub(crate) fn invalidate(&mut self, conn: ConnId) {
        if let Some(slot) = self.slots.get_mut(conn.slot as usize) {
            *slot = None;
        }
    }
}

/// Returns `known` if it equals `value`, and otherwise allocates `value`.
fn intern<T: PartialEq>(known: Option<&Arc<T>>, value: T) -> Arc<T> {
    known.filter(|known| ***known == value).cloned().unwrap_or_else(|| Arc::new(value))
}

/// Returns `true` if deliveries must be authorized per subject.
fn is_restricted(permissions: &Permissions) -> bool {
    !permissions.allows_all(Action::Consume, ResourceKind::Subject)
}

/// Removes the receivers of an inbox other than its owner.
fn filter_inbox_route(state: &AuthState, owner: Option<&str>, route: &mut Route) {
    let allowed = |conn| state.can_read_inbox(Some(conn), owner);
    route.live.retain(|target| allowed(target.conn));
    for group in &mut route.groups {
        group.members.retain(|member| allowed(member.conn));
    }
    route.groups.retain(|group| !group.members.is_empty());
    route.sessions.retain(|(id, _)| state.can_read_inbox(state.owners.get(id).copied(), owner));

    // Other users could consume a queue. Those of a temporary topic are exclusive to its owner.
    let is_private = state.policy.has_users() || owner.is_some_and(|owner| !owner.is_empty());
    if route.shared && is_private && !route.is_temporary_topic {
        route.queues.clear();
        route.conditional.clear();
    }

    for chained in route.chained.values_mut().filter_map(Arc::get_mut) {
        filter_inbox_route(state, owner, chained);
    }
}

/// Removes the receivers that have no permission for the subject. Offline sessions stay.
fn filter_route(state: &AuthState, subject: &Subject, route: &mut Route) {
    // Remember the last result, because the connections of a user share one `Permissions` value,
    // which then needs only one check.
    let mut last: Option<(&Arc<Permissions>, bool)> = None;
    let mut allowed = |conn| {
        let permissions = state.permissions(conn);
        if let Some((checked, is_allowed)) = last
            && Arc::ptr_eq(checked, permissions)
        {
            return is_allowed;
        }
        let is_allowed = can_receive(permissions, subject);
        last = Some((permissions, is_allowed));
        is_allowed
    };

    route.live.retain(|target| allowed(target.conn));
    for group in &mut route.groups {
        group.members.retain(|member| allowed(member.conn));
    }
    route.groups.retain(|group| !group.members.is_empty());
    route.sessions.retain(|(id, _)| state.owners.get(id).is_none_or(|conn| allowed(*conn)));

    for chained in route.chained.values_mut().filter_map(Arc::get_mut) {
        filter_route(state, subject, chained);
    }
}

/// Builds the reply that tells a protocol session the authenticated user.
pub(crate) fn authenticated_reply(
    identity: &Identity,
    final_message: Bytes,
    unix_ms: i64,
) -> Authenticated {
    let user = Bytes::copy_from_slice(identity.user.as_bytes());
    let lifetime_ms = identity.expires_ms.map_or(0, |end| end.saturating_sub(unix_ms).max(1));
    Authenticated { user, final_message, lifetime_ms, ..Authenticated::default() }
}

#[cfg(test)]
mod tests {
    use super::login::{LoginOrigin, NewLogin};
    use super::*;

    #[test]
    fn connections_of_one_user_share_permission_allocations() {
        let authorizer = Authorizer::new(
            AccessPolicy::default(),
            Bans::default(),
            Quota::default(),
            &TenantName::DEFAULT,
            &Peers::default(),
        );
        let auth = |slot, user: &str| {
            let conn = ConnId { worker: 0, slot, generation: 0 };
            let identity = Identity { builtin: false, ..Identity::builtin(user) };
            let client = Bytes::from(format!("client-{slot}"));
            let origin = LoginOrigin::Assigned(Membership::CLIENT);
            let login = NewLogin { identity, client, address: None, origin };
            authorizer.log_in(conn, login, 0).expect("no quota is set");
            (
                authorizer.permissions(conn),
                authorizer
                    .principal(conn)
                    .expect("the connection is authenticated")
                    .identity
                    .clone(),
            )
        };
        let (permissions, identity) = auth(1, "ada");
        let (same, also_same) = auth(2, "ada");
        assert!(Arc::ptr_eq(&permissions, &same) && Arc::ptr_eq(&identity, &also_same));
        assert!(!Arc::ptr_eq(&identity, &auth(3, "bob").1));
    }
}
