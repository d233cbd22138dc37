//! Clients let in, and the users and roles that decide about it: kept in a table, changed by
//! administrators, in effect at once.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use protocol::{Authenticate, Authenticated, ConnId, Credentials, Reply, RequestError, RequestId};
use security::{Change, ChangeError, Grantee, Identity, Policy, Quota, Role, User};
use storage::{Engine, Op};

use crate::audit::{Actor, AuditEvent};
use crate::author::Principal;
use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::guard::authenticated_reply;
use crate::open::{Broker, OpenError, each_row, write_blocking};
use crate::port::{AuthRequest, AuthResult, Authenticator};
use crate::state::table;
use crate::turn::RequestContext;

/// A client that said who it is, and what came of it.
#[derive(Debug)]
pub(crate) struct AuthCompletion {
    conn: ConnId,
    request_id: Option<RequestId>,
    client: Bytes,
    result: AuthResult,
}

/// The row of a user or role: key and, if it is to be there, value.
fn policy_row(kind: u8, name: &str, value: Option<Vec<u8>>) -> Op {
    let mut key = vec![kind];
    key.extend_from_slice(name.as_bytes());
    let (table, key) = (table::SECURITY, key.into());
    match value {
        Some(value) => Op::Put { table, key, value: value.into() },
        None => Op::Remove { table, key },
    }
}

/// What keeps a user or role as it is now, and its quota.
fn grantee_rows(policy: &Policy, grantee: &Grantee) -> Vec<Op> {
    let quota = policy.quota_of(grantee);
    let quota = (!quota.is_empty()).then(|| quota.encode());
    match grantee {
        Grantee::User(name) => {
            vec![
                policy_row(USER, name, policy.user(name).map(|user| user.encode())),
                policy_row(QUOTA, name, quota),
            ]
        }
        // A built-in one that was never changed has no row.
        Grantee::Role(name) => vec![
            policy_row(ROLE, name, policy.stored_role(name).map(|role| role.encode())),
            policy_row(ROLE_QUOTA, name, quota),
        ],
        Grantee::Tenant(name) => vec![policy_row(TENANT_QUOTA, name, quota)],
    }
}

const USER: u8 = b'u';
const ROLE: u8 = b'r';
/// The quota of a user, of a role, and of a tenant.
const QUOTA: u8 = b'v';
const ROLE_QUOTA: u8 = b's';
const TENANT_QUOTA: u8 = b't';

/// The users and roles that an earlier run kept.
pub(crate) fn restore_policy(engine: &dyn Engine) -> Result<Policy, OpenError> {
    let mut policy = Policy::default();
    each_row(engine, table::SECURITY, |key, value| match key.first() {
        Some(&USER) => User::decode(&value).is_ok_and(|user| policy.put_user(user).is_ok()),
        Some(&ROLE) => Role::decode(&value).is_ok_and(|role| policy.put_role(role).is_ok()),
        Some(kind @ (&QUOTA | &ROLE_QUOTA | &TENANT_QUOTA)) => {
            let name = String::from_utf8_lossy(&key[1..]).into_owned();
            let grantee = match *kind {
                QUOTA => Grantee::User(name),
                ROLE_QUOTA => Grantee::Role(name),
                _ => Grantee::Tenant(name),
            };
            let quota = Quota::decode(&value);
            quota.map(|quota| policy.put_quota(grantee, quota)).is_some()
        }
        _ => false,
    })?;
    Ok(policy)
}

/// Puts the first user into what no server uses. `false`: there is a user already.
///
/// # Errors
///
/// [`OpenError`].
pub fn put_first_user(engine: &dyn Engine, user: &User) -> Result<bool, OpenError> {
    if restore_policy(engine)?.has_users() {
        return Ok(false);
    }
    write_blocking(engine, vec![policy_row(USER, &user.name, Some(user.encode()))])?;
    Ok(true)
}

/// Bytes that only this data folder has: what must be the same after a restart and must not be
/// guessed is made of them. They are `fresh` the first time.
///
/// # Errors
///
/// [`OpenError`].
pub fn node_secret(engine: &dyn Engine, fresh: [u8; 32]) -> Result<Bytes, OpenError> {
    const KEY: Bytes = Bytes::from_static(b"secret");
    if let Some(secret) = engine.get(table::NODE, &KEY) {
        return Ok(secret);
    }
    let value = Bytes::copy_from_slice(&fresh);
    write_blocking(engine, vec![Op::Put { table: table::NODE, key: KEY, value: value.clone() }])?;
    Ok(value)
}

impl Broker {
    /// The users and roles at this moment.
    pub fn policy(&self) -> Policy {
        self.shared.authorizer.policy()
    }

    /// Changes users and roles: durable, then in effect for everyone who is connected. Blocks for
    /// a write. `by` and `unix_ms` are for the audit log, which is written with the change. What
    /// would cost `by` the right to change users is refused.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; nothing was changed.
    ///
    /// # Panics
    ///
    /// When another change has panicked.
    pub fn change_policy(
        &self,
        change: Change,
        actor: impl Into<Actor>,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        self.change_policies(vec![change], &actor.into(), unix_ms).pop().unwrap_or(Ok(()))
    }

    /// The same with several changes in one write; what became of each. It counts what they amount
    /// to: one may take away what the next one gives back.
    pub(crate) fn change_policies(
        &self,
        changes: Vec<Change>,
        actor: &Actor,
        unix_ms: i64,
    ) -> Vec<Result<(), ChangeError>> {
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        let shared = &self.shared;
        let before = self.policy();
        let mut policy = before.clone();
        let mut ops: Vec<Op> = Vec::new();
        let mut done = Vec::new();
        let mut results = Vec::with_capacity(changes.len());
        for change in changes {
            let action = change.to_string();
            let changed = policy.change(change);
            if let Ok(grantee) = &changed {
                ops.extend(grantee_rows(&policy, grantee));
                done.push(action);
            }
            results.push(changed.map(|_| ()));
        }
        if ops.is_empty() {
            return results;
        }
        let allowed =
            policy.check_self_lockout(&actor.identity, &before).map_err(ChangeError::from);
        let stored = allowed.and_then(|()| {
            let event = |action| shared.audit.add(AuditEvent::done(actor, unix_ms, action));
            ops.extend(done.into_iter().map(event));
            write_blocking(&*shared.engine, ops)
                .map_err(|error| ChangeError::Storage(error.to_string()))
        });
        if let Err(failed) = stored {
            return results.into_iter().map(|result| result.and(Err(failed.clone()))).collect();
        }
        self.for_all_tenants(|broker| broker.apply_policy(policy.clone()));
        results
    }

    /// Does something at this broker and at those that go by its users and roles.
    pub(crate) fn for_all_tenants(&self, act: impl Fn(&Self)) {
        act(self);
        self.tenant_brokers.lock().expect("no panic under this lock").retain(|tenant| {
            let tenant = tenant.upgrade();
            tenant.inspect(|broker| act(broker)).is_some()
        });
    }

    /// Lets everyone take so much at most, unless a role or user says otherwise, from now on.
    ///
    /// # Panics
    ///
    /// When another change has panicked.
    pub fn set_quota(&self, quota: Quota) {
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        if self.shared.authorizer.default_quota() == quota {
            return;
        }
        let policy = self.policy();
        self.for_all_tenants(|broker| {
            broker.shared.authorizer.set_default_quota(quota);
            broker.apply_policy(policy.clone());
        });
    }

    /// Has a tenant's broker go by the users, roles and bans of this one, now and after each change.
    pub(crate) fn share_policy_with(&self, broker: &Arc<Self>) {
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        broker.shared.authorizer.set_default_quota(self.shared.authorizer.default_quota());
        broker.apply_policy(self.policy());
        broker.shared.authorizer.set_bans(self.bans());
        let mut tenants = self.tenant_brokers.lock().expect("no panic under this lock");
        tenants.push(Arc::downgrade(broker));
    }

    /// Goes by these users and roles from now on.
    fn apply_policy(&self, policy: Policy) {
        let shared = &self.shared;
        let affected = Arc::new(shared.authorizer.set_policy(policy));
        shared.invalidate_routes();
        for conn in &affected.to_kick {
            shared.events.post(conn.worker, BrokerEvent(EventKind::Kick(*conn)));
        }
        for worker in 0..shared.handles.load(std::sync::atomic::Ordering::Relaxed) {
            shared.events.post(worker, BrokerEvent(EventKind::Reauthorize(affected.clone())));
        }
    }

    /// Writes down what an administrator did besides changing users and roles. Blocks for a write,
    /// unless it repeats itself and is counted.
    ///
    /// # Errors
    ///
    /// [`ChangeError::Storage`].
    pub fn record_audit(
        &self,
        actor: impl Into<Actor>,
        unix_ms: i64,
        action: &str,
    ) -> Result<(), ChangeError> {
        let event = AuditEvent::done(&actor.into(), unix_ms, action.to_owned());
        let noted =
            self.shared.audit.record(event, |row| write_blocking(&*self.shared.engine, vec![row]));
        noted.map_err(|error| ChangeError::Storage(error.to_string()))
    }

    /// Writes down that someone was not let in who came without a connection to the broker.
    pub fn deny_login(&self, user: Option<&str>, address: IpAddr, unix_ms: i64) {
        let (anonymous, client) = (String::new(), String::new());
        let event =
            AuditEvent::denied(anonymous, Some(address), client, unix_ms, login_action(user));
        self.shared.audit.deny(event);
    }

    /// What was refused and what administrators did, behind this number, the oldest first.
    pub fn audit(&self, after: u64, limit: usize) -> Vec<AuditEvent> {
        self.shared.audit.events_after(&*self.shared.engine, after, limit)
    }
}

impl BrokerEvent {
    /// The connection whose client was found to be someone.
    pub(crate) fn authenticated_identity(&self) -> Option<(ConnId, &Identity)> {
        let EventKind::Authenticated(completion) = &self.0 else { return None };
        match &completion.result {
            AuthResult::Success(identity, _) => Some((completion.conn, identity)),
            AuthResult::Challenge(_) | AuthResult::Failure(_) | AuthResult::Unavailable => None,
        }
    }

    /// A login as if it had been refused.
    pub(crate) fn into_auth_failure(mut self) -> Self {
        if let EventKind::Authenticated(completion) = &mut self.0
            && let AuthResult::Success(identity, _) = &completion.result
        {
            completion.result = AuthResult::Failure(Some(identity.user.to_string()));
        }
        self
    }
}

impl BrokerHandle {
    /// What a connection may take that nobody has logged in on.
    pub fn quota(&self, conn: ConnId) -> Quota {
        self.broker.shared.authorizer.quota(conn)
    }

    /// Changes users and roles for a client that may. Waits for the write: an administrator is rare,
    /// and each change is made of what the one before has left.
    pub(crate) fn change_policy(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        changes: Vec<Change>,
    ) {
        let actor = cx.actor(conn);
        let results = self.broker.change_policies(changes, &actor, cx.now.unix_ms);
        cx.reply(conn, request_id, Reply::PolicyChanged(results));
    }

    /// Whether a user has been let in on a connection.
    pub(crate) fn is_authenticated_as(&self, conn: ConnId, user: &str) -> bool {
        let principal = self.broker.shared.authorizer.principal(conn);
        !user.is_empty() && principal.is_some_and(|principal| *principal.identity.user == *user)
    }

    /// Whether it is being found out who the client of a connection is.
    pub(crate) fn is_authenticating(&self, conn: ConnId) -> bool {
        self.authenticating.contains(&conn)
    }

    /// It is being found out who the client of a connection is that stood elsewhere when it asked.
    pub(crate) fn mark_authenticating(&mut self, conn: ConnId) {
        self.authenticating.insert(conn);
    }

    /// A connection came to a listener where nobody is served without having been let in.
    pub fn require_authentication(&mut self, conn: ConnId) {
        self.permissions.invalidate(conn);
        self.broker.shared.authorizer.require_authentication(conn, Quota::default());
    }

    /// A connection is one too many where it came in: nobody is let in on it, whoever it is.
    pub fn mark_over_limit(&mut self, conn: ConnId) {
        self.permissions.invalidate(conn);
        let none = Quota { connections: Some(0), ..Quota::default() };
        self.broker.shared.authorizer.require_authentication(conn, none);
    }

    /// Has found out who a client is; a connection asks once at a time.
    pub(crate) fn authenticate(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        request: Authenticate,
    ) {
        if cx.shared.authorizer.is_over_limit(conn) {
            return cx.reject(conn, request_id, RequestError::Limit("connections of this port"));
        }
        let policy = cx.shared.authorizer.policy();
        let known = |authenticator: &&Arc<dyn Authenticator>| authenticator.has_users(&policy);
        let authenticator = cx.shared.authenticator.as_ref().filter(known);
        let claimed_user = match &request.credentials {
            Credentials::None => Some(Bytes::new()),
            Credentials::Password { user, .. } if authenticator.is_none() => Some(user.clone()),
            Credentials::Token(_) | Credentials::Nkey { .. } if authenticator.is_none() => {
                Some(Bytes::new())
            }
            // Only SASL's client wants a proof of the server, too.
            Credentials::Password { .. }
            | Credentials::Token(_)
            | Credentials::Nkey { .. }
            | Credentials::Sasl { .. } => None,
        };
        if let Some(user) = claimed_user
            && cx.shared.authorizer.is_authenticated(conn)
        {
            let authenticated = Authenticated { user, ..Authenticated::default() };
            return cx.reply(conn, request_id, Reply::Authenticated(authenticated));
        }
        let Some(authenticator) = authenticator else {
            return cx.reject(conn, request_id, RequestError::PermissionDenied);
        };
        self.authenticating.insert(conn);
        let (events, worker) = (cx.shared.events.clone(), cx.worker);
        let client = Bytes::copy_from_slice(&request.client);
        let peer = cx.sink.peer_info(conn);
        let auth_request = AuthRequest { conn, peer, request, policy };
        authenticator.authenticate(
            auth_request,
            Box::new(move |result| {
                let completion = AuthCompletion { conn, request_id, client, result };
                events.post(worker, BrokerEvent(EventKind::Authenticated(Box::new(completion))));
            }),
        );
    }

    /// Who a client is was found out, or not.
    pub(crate) fn on_auth_result(
        &mut self,
        cx: &mut RequestContext<'_>,
        completion: AuthCompletion,
    ) {
        let AuthCompletion { conn, request_id, client, result } = completion;
        if !self.authenticating.remove(&conn) {
            return; // It has gone meanwhile, and nobody would forget it again.
        }
        match result {
            AuthResult::Success(identity, last) => {
                let authenticated = authenticated_reply(&identity, last, cx.now.unix_ms);
                self.permissions.invalidate(conn);
                let (authorizer, user) = (&cx.shared.authorizer, identity.user.clone());
                // A client that comes back claims its session from a connection that may be dead.
                let former = self.broker.lock().sessions.owner_of(&client);
                let (conns, now) = ((conn, former), cx.now.unix_ms);
                match authorizer.set_authenticated(conns, identity, client.clone(), now, true) {
                    Ok(quota) => {
                        cx.sink.set_rate_limit(conn, &quota);
                        cx.reply(conn, request_id, Reply::Authenticated(authenticated));
                    }
                    Err(error) => {
                        deny_login(cx, conn, client, Some(&user));
                        cx.reject(conn, request_id, error);
                    }
                }
            }
            AuthResult::Challenge(bytes) => cx.reply(conn, request_id, Reply::Challenge(bytes)),
            AuthResult::Failure(user) => {
                deny_login(cx, conn, client, user.as_deref());
                cx.reject(conn, request_id, RequestError::PermissionDenied);
            }
            AuthResult::Unavailable => {
                cx.reject(conn, request_id, RequestError::StorageUnavailable)
            }
        }
    }

    /// A connection is gone.
    pub(crate) fn clear_auth(&mut self, conn: ConnId) {
        self.permissions.invalidate(conn);
        self.authenticating.remove(&conn);
        let shared = &self.broker.shared;
        shared.authorizer.on_disconnect(conn);
        if let Some(authenticator) = &shared.authenticator {
            authenticator.on_disconnect(conn);
        }
    }
}

/// Writes down that a client was not let in, under the name that it gives itself.
fn deny_login(cx: &mut RequestContext<'_>, conn: ConnId, client: Bytes, user: Option<&str>) {
    let anonymous = || Arc::new(Principal { identity: Arc::new(Identity::anonymous()), client });
    let actor = Some(cx.shared.authorizer.principal(conn).unwrap_or_else(anonymous));
    let address = cx.sink.peer_info(conn).remote.map(|remote| remote.ip());
    cx.deny_principal(&actor, address, login_action(user));
}

/// A login, for the audit log.
fn login_action(user: Option<&str>) -> String {
    user.map_or_else(|| "log in".to_owned(), |name| format!("log in as {name}"))
}
