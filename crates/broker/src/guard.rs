//! Who may do what: the one place that is asked, before a request is carried out and before a
//! message is delivered (ADR 19).
//!
//! ```text
//! gate      the policy, and who each connection is; behind a lock of its own, taken last
//! seats     per desk: what each of its connections may do, kept until the policy changes
//! screened  a route without the receivers that may not have its messages, when it is computed
//! bans      who is not let in, behind a lock of their own
//! upheld    what was published earlier, by someone who may have lost the right since
//! ```

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use meta::Stream;
use model::filter::{Filter, FilterToken, WildcardScope};
use model::record::{Address, Exchange};
use model::subject::Subject;
use protocol::{Authenticated, ConnId, RequestError};
use security::{
    Action, Bans, Decision, FilterCoverage, Grantee, Identity, Permissions, Policy, Quota,
    ResourceKind, Symbol,
};

use crate::author::{By, Principal};
use crate::router::Route;
use crate::streams::subject_of_stream;

/// The names of AMQP's exchanges among the private spaces.
pub(crate) const EXCHANGE_PREFIX: &str = "exchange/";

/// Who is at the other end of a connection.
#[derive(Clone, Debug)]
struct ConnectionAuth {
    /// `None`: nobody yet, and nobody is served without having been let in.
    principal: By,
    permissions: Arc<Permissions>,
    /// What it may take at most.
    quota: Arc<Quota>,
    /// The session that it owns.
    session: Option<u64>,
    /// It is one of its user's connections. A request over HTTP is none, so that an administrator can
    /// ask who has them all.
    counts: bool,
}

impl ConnectionAuth {
    /// Its user, if it logged in.
    fn user(&self) -> Option<Arc<str>> {
        let identity = &self.principal.as_ref()?.identity;
        (!identity.is_anonymous()).then(|| identity.user.clone())
    }

    /// The user whose connection it counts as.
    fn counted_user(&self) -> Option<Arc<str>> {
        self.user().filter(|_| self.counts)
    }

    fn is_restricted(&self) -> bool {
        is_restricted(&self.permissions)
    }
}

/// A user who is there.
#[derive(Debug)]
struct ConnectedUser {
    connections: u64,
    /// Who a connection of this user is, and what it may do and take. Most have the same, and share it.
    identity: Arc<Identity>,
    permissions: Arc<Permissions>,
    quota: Arc<Quota>,
}

/// Puts a value that may be known already behind a pointer.
fn intern<T: PartialEq>(known: Option<&Arc<T>>, value: T) -> Arc<T> {
    known.filter(|known| ***known == value).cloned().unwrap_or_else(|| Arc::new(value))
}

/// Whether messages must be asked for one by one.
fn is_restricted(permissions: &Permissions) -> bool {
    !permissions.allows_all(Action::Consume, ResourceKind::Subject)
}

#[derive(Debug, Default)]
struct AuthState {
    policy: Policy,
    anonymous: Arc<Permissions>,
    connections: HashMap<ConnId, ConnectionAuth>,
    /// What everyone may take at most, and what those who did not log in.
    default_quota: Quota,
    anonymous_quota: Quota,
    /// What each connection of this tenant may take, unless a role or user says otherwise.
    connection_quota: Quota,
    /// The name by which the quota of this tenant is known.
    tenant: Option<Grantee>,
    users: HashMap<Arc<str>, ConnectedUser>,
    /// Connections of all users.
    authenticated: u64,
    /// Sessions whose owners are guests.
    owners: HashMap<u64, ConnId>,
    /// How many of all these are restricted.
    restricted: usize,
}

impl AuthState {
    fn permissions(&self, conn: ConnId) -> &Arc<Permissions> {
        self.connections.get(&conn).map_or(&self.anonymous, |auth| &auth.permissions)
    }

    fn insert(&mut self, conn: ConnId, auth: ConnectionAuth) {
        self.restricted += usize::from(auth.is_restricted());
        if let (Some(name), Some(principal)) = (auth.counted_user(), &auth.principal) {
            let (permissions, quota) = (auth.permissions.clone(), auth.quota.clone());
            let first = || ConnectedUser {
                connections: 0,
                identity: principal.identity.clone(),
                permissions,
                quota,
            };
            let user = self.users.entry(name).or_insert_with(first);
            user.connections += 1;
            self.authenticated += 1;
        }
        if let Some(before) = self.connections.insert(conn, auth) {
            self.uncount(&before);
        }
    }

    /// A guest is not counted any more.
    fn uncount(&mut self, auth: &ConnectionAuth) {
        self.restricted -= usize::from(auth.is_restricted());
        let Some(user) = auth.counted_user() else { return };
        self.authenticated -= 1;
        if let Some(known) = self.users.get_mut(&user) {
            known.connections -= 1;
            if known.connections == 0 {
                self.users.remove(&user);
            }
        }
    }

    /// What this tenant may take at most.
    fn tenant_quota(&self, policy: &Policy) -> Quota {
        self.tenant.as_ref().map(|tenant| policy.quota_of(tenant)).unwrap_or_default()
    }

    /// How many bytes the streams may hold that this user has made. Roles that only another place knows
    /// count as long as it is there.
    fn stored_bytes(&self, user: &Arc<str>) -> Option<u64> {
        if let Some(known) = self.users.get(user) {
            return known.quota.stored_bytes;
        }
        self.policy.quota(&Identity::builtin(user)).or(self.connection_quota).stored_bytes
    }

    fn remove(&mut self, conn: ConnId) {
        let Some(auth) = self.connections.remove(&conn) else { return };
        self.uncount(&auth);
        if let Some(session) = auth.session
            && self.owners.get(&session) == Some(&conn)
        {
            self.owners.remove(&session);
        }
    }

    /// Everyone may do what this policy says; whom that concerns.
    fn set_policy(&mut self, policy: Policy) -> AffectedConnections {
        let mut affected = AffectedConnections::default();
        let connection_quota = self.tenant_quota(&policy).per_connection().or(self.default_quota);
        for (conn, auth) in &mut self.connections {
            let Some(principal) = &auth.principal else { continue };
            // Most changes concern few, and everyone waits for this lock.
            if connection_quota == self.connection_quota
                && policy.is_unchanged_for(&principal.identity, &self.policy)
            {
                continue;
            }
            // Where an administrator went by itself it may stay; who was moved comes back elsewhere.
            let is_moved =
                policy.tenant(&principal.identity) != self.policy.tenant(&principal.identity);
            if is_moved || !policy.is_active(&principal.identity) {
                affected.to_kick.push(*conn);
            }
            let permissions = policy.permissions(&principal.identity, &principal.client);
            let quota = policy.quota(&principal.identity).or(connection_quota);
            if permissions != *auth.permissions || quota != *auth.quota {
                let known = self.users.get_mut(&principal.identity.user);
                auth.permissions =
                    intern(known.as_ref().map(|user| &user.permissions), permissions);
                auth.quota = intern(known.as_ref().map(|user| &user.quota), quota);
                if let Some(known) = known {
                    known.permissions = auth.permissions.clone();
                    known.quota = auth.quota.clone();
                }
                affected.conns.insert(*conn);
            }
        }
        let anonymous = policy.permissions(&Identity::anonymous(), b"");
        if anonymous != *self.anonymous {
            self.anonymous = Arc::new(anonymous);
            affected.anonymous = true;
        }
        self.anonymous_quota = policy.quota(&Identity::anonymous()).or(connection_quota);
        self.connection_quota = connection_quota;
        self.policy = policy;
        self.restricted = self.connections.values().filter(|auth| auth.is_restricted()).count()
            + usize::from(is_restricted(&self.anonymous));
        affected
    }

    /// What an author may do now, with whatever it came.
    fn permissions_of(&self, principal: &By) -> Arc<Permissions> {
        match principal {
            Some(principal) => {
                let user = Identity {
                    scope: None,
                    credential_digest: None,
                    ..(*principal.identity).clone()
                };
                Arc::new(self.policy.permissions(&user, &principal.client))
            }
            None => self.anonymous.clone(),
        }
    }
}

/// Whose rights a change of the policy has changed.
#[derive(Debug, Default)]
pub(crate) struct AffectedConnections {
    conns: HashSet<ConnId>,
    /// All connections that nobody logged in on.
    anonymous: bool,
    /// Connections of users that are gone, or in another tenant now.
    pub(crate) to_kick: Vec<ConnId>,
}

#[derive(Debug)]
pub(crate) struct Authorizer {
    state: RwLock<AuthState>,
    /// Raised with each change of the policy.
    epoch: AtomicU64,
    /// The gate's number of those who are restricted, for a look without the lock.
    restricted: AtomicUsize,
    /// When the first of what proved someone ends, for a look without the lock.
    next_expiry: AtomicI64,
    bans: RwLock<Bans>,
    /// Whether there are any, for a look without the lock.
    any_bans: AtomicBool,
}

impl Authorizer {
    /// Of the tenant of this name; empty = the first one.
    pub(crate) fn new(policy: Policy, bans: Bans, default_quota: Quota, tenant: &str) -> Self {
        let tenant = (!tenant.is_empty()).then(|| Grantee::Tenant(tenant.to_owned()));
        let authorizer = Self {
            state: RwLock::new(AuthState { default_quota, tenant, ..AuthState::default() }),
            epoch: AtomicU64::new(0),
            restricted: AtomicUsize::new(0),
            next_expiry: AtomicI64::new(i64::MAX),
            bans: RwLock::default(),
            any_bans: AtomicBool::new(false),
        };
        authorizer.set_policy(policy);
        authorizer.set_bans(bans);
        authorizer
    }

    /// What everyone may take at most, unless a role or user says otherwise.
    pub(crate) fn default_quota(&self) -> Quota {
        self.read(|state| state.default_quota)
    }

    /// Sets that; it holds with the next change of the policy.
    pub(crate) fn set_default_quota(&self, quota: Quota) {
        self.write(|state| state.default_quota = quota);
    }

    pub(crate) fn bans(&self) -> Bans {
        self.bans.read().expect("no panic under this lock").clone()
    }

    pub(crate) fn set_bans(&self, bans: Bans) {
        self.any_bans.store(!bans.is_empty(), Ordering::Release);
        *self.bans.write().expect("no panic under this lock") = bans;
    }

    /// Whether one of the bans is of someone.
    pub(crate) fn is_banned(&self, is_of: impl FnOnce(&Bans) -> bool) -> bool {
        self.any_bans.load(Ordering::Acquire)
            && is_of(&self.bans.read().expect("no panic under this lock"))
    }

    /// Connections of certain clients.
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
        ask(&self.state.read().expect("no panic under this lock"))
    }

    fn write<R>(&self, change: impl FnOnce(&mut AuthState) -> R) -> R {
        let mut state = self.state.write().expect("no panic under this lock");
        let result = change(&mut state);
        self.restricted.store(state.restricted, Ordering::Release);
        result
    }

    pub(crate) fn policy(&self) -> Policy {
        self.read(|state| state.policy.clone())
    }

    /// Another policy holds from now on; whom that concerns.
    pub(crate) fn set_policy(&self, policy: Policy) -> AffectedConnections {
        let affected = self.write(|state| state.set_policy(policy));
        self.epoch.fetch_add(1, Ordering::Release);
        affected
    }

    /// Whether a change of the policy changed the rights of this connection.
    pub(crate) fn is_affected(&self, affected: &AffectedConnections, conn: ConnId) -> bool {
        affected.conns.contains(&conn)
            || (affected.anonymous && self.read(|state| !state.connections.contains_key(&conn)))
    }

    /// What a connection may take at most.
    pub(crate) fn quota(&self, conn: ConnId) -> Quota {
        self.read(|state| {
            state.connections.get(&conn).map_or(state.anonymous_quota, |auth| *auth.quota)
        })
    }

    /// What all users of the tenant may take together.
    pub(crate) fn tenant_quota(&self) -> Quota {
        self.read(|state| state.tenant_quota(&state.policy))
    }

    /// How many bytes the streams may hold that each of these users has made, where that is limited.
    pub(crate) fn stored_bytes<'a>(
        &self,
        users: impl Iterator<Item = &'a Arc<str>>,
    ) -> HashMap<Arc<str>, u64> {
        self.read(|state| {
            let limited = state.policy.quotas().any(|(_, quota)| quota.stored_bytes.is_some());
            if !limited && state.connection_quota.stored_bytes.is_none() {
                return HashMap::new();
            }
            users.filter_map(|user| Some((user.clone(), state.stored_bytes(user)?))).collect()
        })
    }

    /// The user of a connection, if it logged in.
    pub(crate) fn user(&self, conn: ConnId) -> Option<Arc<str>> {
        self.read(|state| state.connections.get(&conn)?.user())
    }

    /// What a connection may do.
    pub(crate) fn permissions(&self, conn: ConnId) -> Arc<Permissions> {
        self.read(|state| state.permissions(conn).clone())
    }

    /// Whether some messages may not be received by a connection.
    pub(crate) fn is_restricted(&self, conn: ConnId) -> bool {
        self.read(|state| is_restricted(state.permissions(conn)))
    }

    /// How often the policy has changed.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Nobody is served on a new connection without having been let in; what it may take until then.
    pub(crate) fn require_authentication(&self, conn: ConnId, quota: Quota) {
        let (permissions, quota) = (Arc::new(Permissions::default()), Arc::new(quota));
        let auth =
            ConnectionAuth { principal: None, permissions, quota, session: None, counts: true };
        self.write(|state| state.insert(conn, auth));
    }

    /// Whether nobody is let in on a connection, because it is one too many.
    pub(crate) fn is_over_limit(&self, conn: ConnId) -> bool {
        let is_none =
            |auth: &ConnectionAuth| auth.principal.is_none() && auth.quota.connections == Some(0);
        self.read(|state| state.connections.get(&conn).is_some_and(is_none))
    }

    /// Whether a connection is served: it was let in, or need not be.
    pub(crate) fn is_authenticated(&self, conn: ConnId) -> bool {
        self.read(|state| state.connections.get(&conn).is_none_or(|auth| auth.principal.is_some()))
    }

    /// A connection was let in, with what it may take at most; whether it `counts` as one of its user's.
    /// It is about to take the place of `former`, if that is of the same user.
    ///
    /// # Errors
    ///
    /// The identity may not be let in, any more or once more.
    pub(crate) fn set_authenticated(
        &self,
        (conn, former): (ConnId, Option<ConnId>),
        identity: Identity,
        client: Bytes,
        unix_ms: i64,
        counts: bool,
    ) -> Result<Quota, RequestError> {
        let client = Bytes::copy_from_slice(&client);
        let is_of = |bans: &Bans| {
            bans.has_user(&identity.user, unix_ms) || bans.has_client(&client, unix_ms)
        };
        if self.is_banned(is_of) {
            return Err(RequestError::PermissionDenied);
        }
        self.write(|state| {
            if !state.policy.is_active(&identity) {
                return Err(RequestError::PermissionDenied);
            }
            // Whoever logs in again does not count against itself.
            let counted =
                |conn: ConnId| state.connections.get(&conn).and_then(ConnectionAuth::counted_user);
            let own = counted(conn);
            let former = former.filter(|former| *former != conn).and_then(counted);
            let leaving = u64::from(former.as_ref() == Some(&identity.user));
            let all = state.authenticated - u64::from(own.is_some()) - leaving;
            let is_full =
                |limit: Option<u64>, there| counts && limit.is_some_and(|limit| there >= limit);
            if is_full(state.tenant_quota(&state.policy).connections, all) {
                return Err(RequestError::Limit("connections of the tenant"));
            }
            let quota = state.policy.quota(&identity).or(state.connection_quota);
            let known = state.users.get(&identity.user);
            let others = known.map_or(0, |user| user.connections)
                - u64::from(own.as_ref() == Some(&identity.user))
                - leaving;
            if is_full(quota.connections, others) {
                return Err(RequestError::Limit("connections per user"));
            }
            let permissions = state.policy.permissions(&identity, &client);
            let permissions = intern(known.map(|user| &user.permissions), permissions);
            let shared_quota = intern(known.map(|user| &user.quota), quota);
            let session = state.connections.get(&conn).and_then(|auth| auth.session);
            self.next_expiry.fetch_min(identity.expires_ms.unwrap_or(i64::MAX), Ordering::AcqRel);
            let identity = intern(known.map(|user| &user.identity), identity);
            let principal = Some(Arc::new(Principal { identity, client }));
            state.insert(
                conn,
                ConnectionAuth { principal, permissions, quota: shared_quota, session, counts },
            );
            Ok(quota)
        })
    }

    /// Connections of whom what proved them has ended since the last look.
    pub(crate) fn take_expired(&self, unix_ms: i64) -> Vec<ConnId> {
        if self.next_expiry.load(Ordering::Acquire) > unix_ms {
            return Vec::new();
        }
        // Nobody is let in meanwhile.
        self.write(|state| {
            let (mut expired, mut next_end) = (Vec::new(), i64::MAX);
            for (conn, auth) in &state.connections {
                match auth.principal.as_ref().and_then(|principal| principal.identity.expires_ms) {
                    Some(end) if end <= unix_ms => expired.push(*conn),
                    Some(end) => next_end = next_end.min(end),
                    None => {}
                }
            }
            self.next_expiry.store(next_end, Ordering::Release);
            expired
        })
    }

    /// A connection is gone.
    pub(crate) fn on_disconnect(&self, conn: ConnId) {
        let known = self.read(|state| state.connections.contains_key(&conn));
        if known {
            self.write(|state| state.remove(conn));
        }
    }

    /// A session has this owner. Whether routes are other ones because of that.
    pub(crate) fn set_session_owner(&self, session: u64, conn: ConnId) -> bool {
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

    /// Whether a message of this subject may be delivered to a connection.
    pub(crate) fn can_receive(&self, conn: ConnId, subject: &Subject) -> bool {
        if self.restricted.load(Ordering::Acquire) == 0 {
            return true;
        }
        can_receive(&self.permissions(conn), subject)
    }

    /// Takes out of a route who may not have its messages.
    pub(crate) fn filter_route(&self, subject: &Subject, route: &mut Route) {
        if self.restricted.load(Ordering::Acquire) == 0 {
            return;
        }
        self.read(|state| filter_route(state, subject, route));
    }

    /// Who is at the other end; `None` for one that did not log in.
    pub(crate) fn principal(&self, conn: ConnId) -> By {
        self.read(|state| state.connections.get(&conn)?.principal.clone())
    }

    /// The row of an author.
    pub(crate) fn encode_principal(&self, by: &By) -> Bytes {
        let Some(principal) = by else { return Bytes::new() };
        principal.encode(&self.permissions_of(by))
    }

    /// What an author may do now.
    pub(crate) fn permissions_of(&self, principal: &By) -> Arc<Permissions> {
        self.read(|state| state.permissions_of(principal))
    }

    /// Whether an author may publish there now.
    pub(crate) fn can_publish(&self, principal: &By, address: &Address) -> bool {
        PublisherAuthCache::default().can_publish(self, principal, address)
    }
}

/// What was published earlier is asked for again, by many authors in a row.
#[derive(Debug, Default)]
pub(crate) struct PublisherAuthCache(Option<(By, Arc<Permissions>)>);

impl PublisherAuthCache {
    /// Whether this author may publish there now.
    pub(crate) fn can_publish(
        &mut self,
        authorizer: &Authorizer,
        principal: &By,
        address: &Address,
    ) -> bool {
        let Some((kind, name)) = resource_of(address) else { return true };
        let same = |known: &By| match (known, principal) {
            (Some(known), Some(principal)) => Arc::ptr_eq(known, principal),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        let permissions = match self.0.take().filter(|(known, _)| same(known)) {
            Some((_, permissions)) => permissions,
            None => authorizer.permissions_of(principal),
        };
        let allowed = permissions.allows(Action::Publish, kind, name);
        self.0 = Some((principal.clone(), permissions));
        allowed
    }
}

fn filter_route(state: &AuthState, subject: &Subject, route: &mut Route) {
    let allowed = |conn| can_receive(state.permissions(conn), subject);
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

/// Whether a message of this subject may be delivered. Subscriptions to inboxes are looked at when
/// they are made: what comes there is for whoever has one.
pub(crate) fn can_receive(permissions: &Permissions, subject: &Subject) -> bool {
    match permissions.decide(Action::Consume, ResourceKind::Subject, subject.as_bytes()) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => subject.is_inbox(),
    }
}

/// What a desk knows of its connections.
#[derive(Debug, Default)]
pub(crate) struct PermissionCache {
    epoch: u64,
    slots: Vec<Option<(u32, Arc<Permissions>)>>,
}

impl PermissionCache {
    /// What a connection of this worker may do.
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

    /// The connection is another one now, or gone.
    pub(crate) fn invalidate(&mut self, conn: ConnId) {
        if let Some(slot) = self.slots.get_mut(conn.slot as usize) {
            *slot = None;
        }
    }
}

/// Whether answers are received there.
pub(crate) fn is_inbox(address: &Address) -> bool {
    matches!(address, Address::Subject(exchange, subject) if exchange.is_shared() && subject.is_inbox())
}

/// The kind and the name of an address in grants; `None`: nobody can guess it who may not have it.
pub(crate) fn resource_of(address: &Address) -> Option<(ResourceKind, &[u8])> {
    match address {
        Address::Queue(name) => Some((ResourceKind::Queue, name)),
        Address::Subject(exchange, subject) => match exchange.name() {
            None => Some((ResourceKind::Subject, subject.as_bytes())),
            Some(name) => match name.strip_prefix(EXCHANGE_PREFIX) {
                Some(exchange) => Some((ResourceKind::Exchange, exchange.as_bytes())),
                None if subject.is_private() => Some((ResourceKind::Subject, subject.as_bytes())),
                None => None,
            },
        },
    }
}

/// Whoever may do one of these with a stream may look at it.
pub(crate) const STREAM_ACTIONS: [Action; 5] =
    [Action::Consume, Action::Publish, Action::Alter, Action::Delete, Action::Purge];

/// What may be done to what the vocabulary names.
pub(crate) trait PermissionChecks {
    /// Whether what a filter of a space stands for may be received: `whole`, or but for what is
    /// denied, which is then left out of what is delivered.
    fn can_subscribe(&self, exchange: &Exchange, filter: &Filter, whole: bool) -> bool;
    /// Whether this may be done to a stream, or to a view without one, of this name: what is said of
    /// it as a stream comes first, then what is said of the subjects that are read or written by that.
    fn can_access_stream(&self, action: Action, name: &[u8], stream: Option<&Stream>) -> bool;
    /// Whether all subjects that it holds may be received: `whole`, or but for what is denied.
    fn can_receive_all(&self, name: &[u8], stream: Option<&Stream>, whole: bool) -> bool;
}

impl PermissionChecks for Permissions {
    fn can_subscribe(&self, exchange: &Exchange, filter: &Filter, whole: bool) -> bool {
        match exchange.name().and_then(|name| name.strip_prefix(EXCHANGE_PREFIX)) {
            Some(exchange) => {
                self.allows(Action::Consume, ResourceKind::Exchange, exchange.as_bytes())
            }
            None if self.allows_all(Action::Consume, ResourceKind::Subject) => true,
            None => match filter.as_literal() {
                Some(one) => self.allows(Action::Consume, ResourceKind::Subject, one.as_bytes()),
                None => {
                    match self.coverage(Action::Consume, ResourceKind::Subject, &symbols(filter)) {
                        FilterCoverage::Full => true,
                        FilterCoverage::Partial => !whole,
                        FilterCoverage::None => false,
                    }
                }
            },
        }
    }

    fn can_access_stream(&self, action: Action, name: &[u8], stream: Option<&Stream>) -> bool {
        use Action::{Alter, Consume, Create, Delete, Describe, Publish, Purge};
        match (self.decide(action, ResourceKind::Stream, name), action) {
            (Decision::Allowed, _) => true,
            (Decision::Denied, _) | (Decision::NoMatch, Create | Delete | Alter | Purge) => false,
            (Decision::NoMatch, Consume) => self.can_receive_all(name, stream, true),
            (Decision::NoMatch, Publish) => {
                subject_of_stream(name, stream).is_some_and(|subject| {
                    self.allows(Publish, ResourceKind::Subject, subject.as_bytes())
                })
            }
            (Decision::NoMatch, Describe) => STREAM_ACTIONS
                .into_iter()
                .any(|action| self.can_access_stream(action, name, stream)),
        }
    }

    fn can_receive_all(&self, name: &[u8], stream: Option<&Stream>, whole: bool) -> bool {
        let allowed = |filter: &Filter| self.can_subscribe(&Exchange::SHARED, filter, whole);
        let captured = match stream {
            // The default stream takes what is left.
            Some(stream) if stream.filters.is_empty() => {
                return allowed(&Filter::everything(WildcardScope::All));
            }
            Some(stream) => &stream.filters[..],
            None => &[],
        };
        // What is written to it by name is there, too, even if it does not capture that.
        let Some(written) = subject_of_stream(name, stream) else { return false };
        captured.iter().all(allowed)
            && (captured.iter().any(|filter| filter.matches(&written))
                || allowed(&Filter::literal(&written)))
    }
}

/// A filter as the grants' matcher reads it.
pub(crate) fn symbols(filter: &Filter) -> Vec<Symbol> {
    let mut symbols = Vec::new();
    let mut first = true;
    for token in filter.tokens() {
        let separate = !first;
        match token {
            FilterToken::TailZero | FilterToken::AnyZero if first => {
                // What follows has no separator before it if this stands for nothing.
                symbols.push(Symbol::Any);
                continue;
            }
            FilterToken::TailZero | FilterToken::AnyZero => symbols.push(Symbol::Rest),
            FilterToken::TailOne => {
                symbols.extend(separate.then_some(Symbol::Byte(b'/')));
                symbols.extend([Symbol::One, Symbol::Rest]);
            }
            FilterToken::Literal(bytes) => {
                symbols.extend(separate.then_some(Symbol::Byte(b'/')));
                symbols.extend(bytes.iter().map(|byte| Symbol::Byte(*byte)));
            }
            FilterToken::One => {
                symbols.extend(separate.then_some(Symbol::Byte(b'/')));
                symbols.push(Symbol::One);
            }
        }
        first = false;
    }
    symbols
}

/// Who was let in, as its session is told.
pub(crate) fn authenticated_reply(
    identity: &Identity,
    final_message: Bytes,
    unix_ms: i64,
) -> Authenticated {
    let user = Bytes::copy_from_slice(identity.user.as_bytes());
    let lifetime_ms = identity.expires_ms.map_or(0, |end| end.saturating_sub(unix_ms).max(1));
    Authenticated { user, final_message, lifetime_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_of_a_user_share_what_they_may_do() {
        let authorizer = Authorizer::new(Policy::default(), Bans::default(), Quota::default(), "");
        let auth = |slot, user: &str| {
            let conn = ConnId { worker: 0, slot, generation: 0 };
            let identity = Identity { builtin: false, ..Identity::builtin(user) };
            let client = Bytes::from(format!("client-{slot}"));
            authorizer.set_authenticated((conn, None), identity, client, 0, true).expect("room");
            (
                authorizer.permissions(conn),
                authorizer.principal(conn).expect("it is known").identity.clone(),
            )
        };
        let (permissions, identity) = auth(1, "ada");
        let (same, also_same) = auth(2, "ada");
        assert!(Arc::ptr_eq(&permissions, &same) && Arc::ptr_eq(&identity, &also_same));
        assert!(!Arc::ptr_eq(&identity, &auth(3, "bob").1));
    }
}
