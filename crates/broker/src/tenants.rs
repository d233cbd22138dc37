//! Tenants: each has a broker of its own on its part of the one engine, so that nothing of one can
//! be named, counted or reached by another. The one that is there from the start has no name.
//!
//! ```text
//! Tenants   all brokers; tenants made and removed
//! Desks     what a worker asks: each connection stands at the desk of its tenant
//! ```
//!
//! A connection stands at the desk of the tenant whose port it came to, by default the first one's, until
//! its client is let in as someone of another one. Users, roles and what else is asked at the door are kept by the first tenant for all.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Instant;

use bytes::Bytes;
use hashbrown::HashMap;
use protocol::{ConnId, Notice, Now, Reply, Request, RequestError, RequestId, StreamRef};
use security::{Action, Identity, Quota};
use storage::{Engine, Op, SubmitError, TenantEngine};
use thiserror::Error;

use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::open::{Broker, BrokerOptions, OpenError, each_row, write_blocking};
use crate::port::{ConnectionSink, EventSender};
use crate::state::table;

/// The number of a tenant's part; 0 = the first tenant.
pub type TenantId = u32;

/// Most tenants besides the first.
const TENANTS_MAX: usize = 10_000;
/// Rows and logs of a removed tenant that go in one write.
const CLEAR_BATCH: usize = 4_096;
/// The key that holds the next number; no tenant has an empty name.
const NEXT: &[u8] = b"";
/// Set in the number of a tenant that is being removed.
const DELETING: u32 = 1 << 31;

/// Carries completions to the desk of their tenant, as [`Mail`] does to one.
pub trait TenantEventSender: Send + Sync {
    /// Posts a completion to a worker and wakes it. Must not block.
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent);
}

/// The mail of one tenant's broker.
struct TenantSender(Arc<dyn TenantEventSender>, TenantId);

impl EventSender for TenantSender {
    fn post(&self, worker: u16, event: BrokerEvent) {
        self.0.post(worker, self.1, event);
    }
}

/// What a broker is started with, for each tenant anew.
pub type OptionsFactory = Box<dyn Fn() -> BrokerOptions + Send + Sync>;

/// Ports whose clients are of a tenant, unless their user or certificate is of another.
pub type TenantPorts = Vec<(u16, String)>;

/// Why a tenant is not made or removed.
#[derive(Debug, Error)]
pub enum TenantError {
    /// The name.
    #[error("a tenant's name has 1 to 64 of a-z, 0-9, '-' and '_'")]
    Name,
    /// There is one of this name.
    #[error("there is a tenant {0:?} already")]
    Exists(String),
    /// There is none.
    #[error("there is no tenant {0:?}")]
    NotFound(String),
    /// Users belong to it.
    #[error("tenant {0:?} has users, such as {1:?}; remove them first")]
    HasUsers(String, String),
    /// There are too many.
    #[error("at most {TENANTS_MAX} tenants")]
    TooMany,
    /// Its data could not be written or read.
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl From<SubmitError> for TenantError {
    fn from(error: SubmitError) -> Self {
        Self::Open(error.into())
    }
}

/// The brokers of all tenants.
pub struct Tenants {
    first: Arc<Broker>,
    engine: Arc<dyn Engine>,
    events: Arc<dyn TenantEventSender>,
    options: OptionsFactory,
    workers: u16,
    ports: TenantPorts,
    others: RwLock<OtherTenants>,
    change_lock: Mutex<()>,
}

#[derive(Debug, Default)]
pub(crate) struct OtherTenants {
    names: BTreeMap<Arc<str>, TenantId>,
    pub(crate) brokers: HashMap<TenantId, Arc<Broker>>,
    /// Removed, but their data is still there.
    removed: Vec<RemovedTenant>,
}

#[derive(Debug)]
struct RemovedTenant {
    name: Arc<str>,
    number: TenantId,
    /// Desks hold it until their last connection has gone.
    broker: Weak<Broker>,
}

impl fmt::Debug for Tenants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tenants")
    }
}

fn tenant_row(name: &[u8], number: Option<u32>) -> Op {
    let (table, key) = (table::TENANTS, Bytes::copy_from_slice(name));
    match number {
        Some(number) => {
            Op::Put { table, key, value: Bytes::copy_from_slice(&number.to_be_bytes()) }
        }
        None => Op::Remove { table, key },
    }
}

fn check_name(name: &str) -> Result<(), TenantError> {
    let fits = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    let possible = (1..=64).contains(&name.len()) && name.bytes().all(fits);
    if possible { Ok(()) } else { Err(TenantError::Name) }
}

impl Tenants {
    /// Opens the brokers of all tenants, for so many workers, and removes what is left of tenants
    /// that were being removed. Blocks: called before anything is served.
    ///
    /// # Errors
    ///
    /// [`OpenError`].
    pub fn open(
        engine: Arc<dyn Engine>,
        events: Arc<dyn TenantEventSender>,
        workers: u16,
        ports: TenantPorts,
        options: OptionsFactory,
    ) -> Result<Arc<Self>, OpenError> {
        let first =
            Broker::open(engine.clone(), Arc::new(TenantSender(events.clone(), 0)), options())?;
        first.set_workers(workers);
        let mut known = Vec::new();
        each_row(&*engine, table::TENANTS, |name, number| {
            let number = number[..].try_into().map(u32::from_be_bytes);
            let name = std::str::from_utf8(&name).map(Arc::<str>::from);
            let (Ok(name), Ok(number)) = (name, number) else { return false };
            if !name.is_empty() {
                known.push((name, number));
            }
            true
        })?;
        let (others, change_lock) = (RwLock::default(), Mutex::default());
        let tenants = Self { first, engine, events, options, workers, ports, others, change_lock };
        for (name, number) in known {
            if number & DELETING == 0 {
                tenants.open_tenant(name, number)?;
            } else {
                let removed =
                    RemovedTenant { name, number: number & !DELETING, broker: Weak::new() };
                tenants.write_others().removed.push(removed);
            }
        }
        tenants.clear_removed()?;
        Ok(Arc::new(tenants))
    }

    pub(crate) fn read_others(&self) -> RwLockReadGuard<'_, OtherTenants> {
        self.others.read().expect("no panic under this lock")
    }

    fn write_others(&self) -> RwLockWriteGuard<'_, OtherTenants> {
        self.others.write().expect("no panic under this lock")
    }

    /// The broker of the first tenant, which also keeps users and roles.
    pub fn first(&self) -> &Arc<Broker> {
        &self.first
    }

    /// The broker of a tenant; the empty name is the first one's.
    pub fn broker(&self, name: &str) -> Option<Arc<Broker>> {
        if name.is_empty() {
            return Some(self.first.clone());
        }
        let others = self.read_others();
        others.brokers.get(others.names.get(name)?).cloned()
    }

    /// The names behind this one, in order, at most so many; the first tenant has none.
    pub fn names(&self, after: &str, limit: usize) -> Vec<Arc<str>> {
        use std::ops::Bound::{Excluded, Unbounded};
        let others = self.read_others();
        let behind = others.names.range::<str, _>((Excluded(after), Unbounded));
        behind.take(limit).map(|(name, _)| name.clone()).collect()
    }

    /// The tenant of an identity; `None`: there is no such tenant.
    fn tenant_of(&self, identity: &Identity) -> Option<TenantId> {
        match self.first.policy().tenant(identity) {
            "" => Some(0),
            name => self.read_others().names.get(name).copied(),
        }
    }

    /// Makes a tenant. Blocks for writes.
    ///
    /// # Errors
    ///
    /// [`TenantError`]; there is no such tenant then.
    ///
    /// # Panics
    ///
    /// When another change has panicked.
    pub fn create(&self, name: &str) -> Result<(), TenantError> {
        check_name(name)?;
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        {
            let others = self.read_others();
            // One that is being removed keeps its name until it is.
            if self.engine.get(table::TENANTS, name.as_bytes()).is_some() {
                return Err(TenantError::Exists(name.to_owned()));
            }
            if others.names.len() >= TENANTS_MAX {
                return Err(TenantError::TooMany);
            }
        }
        let next = self.engine.get(table::TENANTS, NEXT);
        let number = next.and_then(|next| next[..].try_into().ok()).map_or(1, u32::from_be_bytes);
        if number > TenantEngine::MAX {
            return Err(TenantError::TooMany);
        }
        write_blocking(
            &*self.engine,
            vec![tenant_row(NEXT, Some(number + 1)), tenant_row(name.as_bytes(), Some(number))],
        )?;
        Ok(self.open_tenant(name.into(), number)?)
    }

    /// Opens a tenant's broker.
    fn open_tenant(&self, name: Arc<str>, number: TenantId) -> Result<(), OpenError> {
        let engine = Arc::new(TenantEngine::new(self.engine.clone(), number));
        let events = Arc::new(TenantSender(self.events.clone(), number));
        // What the configuration declares is the first tenant's.
        let options =
            BrokerOptions { streams: Vec::new(), tenant: name.clone(), ..(self.options)() };
        let broker = Broker::open(engine, events, options)?;
        broker.set_workers(self.workers);
        self.first.share_policy_with(&broker);
        let mut others = self.write_others();
        others.names.insert(name, number);
        others.brokers.insert(number, broker);
        drop(others);
        // Its timers are kept by the first worker, which does not know it yet.
        self.events.post(0, number, BrokerEvent(EventKind::Tick));
        Ok(())
    }

    /// Removes a tenant: it is not there any more and its clients are sent away. What it has goes
    /// with [`Tenants::clear_removed`]. Blocks for a write.
    ///
    /// # Errors
    ///
    /// [`TenantError`]; it is as it was.
    ///
    /// # Panics
    ///
    /// When another change has panicked.
    pub fn remove(&self, name: &str) -> Result<(), TenantError> {
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        if let Some(user) = self.first.policy().user_of_tenant(name) {
            return Err(TenantError::HasUsers(name.to_owned(), user.name.clone()));
        }
        let known = self.read_others().names.get_key_value(name).map(|(n, id)| (n.clone(), *id));
        let Some((name, number)) = known else {
            return Err(TenantError::NotFound(name.to_owned()));
        };
        write_blocking(&*self.engine, vec![tenant_row(name.as_bytes(), Some(number | DELETING))])?;
        let mut others = self.write_others();
        others.names.remove(&name);
        if let Some(broker) = others.brokers.remove(&number) {
            others.removed.push(RemovedTenant { name, number, broker: Arc::downgrade(&broker) });
        }
        drop(others);
        // Behind the workers' desks is that of callers without a socket.
        for worker in 0..=self.workers {
            self.events.post(worker, number, BrokerEvent(EventKind::Tick));
        }
        Ok(())
    }

    /// Removes the data of removed tenants whose last client has gone; whether none is left. What is
    /// left when the server ends is removed by the next start. Blocks for writes.
    ///
    /// # Errors
    ///
    /// [`OpenError`].
    pub fn clear_removed(&self) -> Result<bool, OpenError> {
        loop {
            let unused = |removed: &RemovedTenant| removed.broker.strong_count() == 0;
            let mut others = self.write_others();
            let Some(index) = others.removed.iter().position(unused) else {
                return Ok(others.removed.is_empty());
            };
            let RemovedTenant { name, number, .. } = others.removed.swap_remove(index);
            drop(others);
            self.clear(&name, number)?;
        }
    }

    /// Removes all data of a tenant, then its name.
    fn clear(&self, name: &str, number: TenantId) -> Result<(), OpenError> {
        let engine = TenantEngine::new(self.engine.clone(), number);
        let logs = crate::names::next_log(&engine)?;
        loop {
            let (sender, receiver) = std::sync::mpsc::channel();
            // The receiver waits below until this has been sent.
            let whole =
                engine.clear(logs, CLEAR_BATCH, Box::new(move |result| drop(sender.send(result))));
            receiver.recv().expect("an engine completes each write")?;
            if whole {
                return write_blocking(&*self.engine, vec![tenant_row(name.as_bytes(), None)]);
            }
        }
    }

    /// Writes what was acknowledged last, which waits for others to be written with. For the end: nobody
    /// asks any more.
    pub fn flush(&self, now: Now) {
        let others = self.read_others();
        for broker in std::iter::once(&self.first).chain(others.brokers.values()) {
            broker.flush(now);
        }
    }

    /// What a worker asks.
    pub fn dispatcher(self: &Arc<Self>, worker: u16) -> TenantDispatcher {
        self.new_dispatcher(worker, Broker::handle)
    }

    /// The same for callers without a socket; see [`Broker::side_desk`].
    pub fn admin_dispatcher(self: &Arc<Self>, worker: u16) -> TenantDispatcher {
        self.new_dispatcher(worker, Broker::admin_handle)
    }

    fn new_dispatcher(self: &Arc<Self>, worker: u16, open: HandleFactory) -> TenantDispatcher {
        TenantDispatcher {
            first: open(&self.first, worker),
            tenants: self.clone(),
            worker,
            open,
            others: HashMap::new(),
            tenant_by_conn: HashMap::new(),
            due: BTreeSet::new(),
        }
    }
}

type HandleFactory = fn(&Arc<Broker>, u16) -> BrokerHandle;

/// All tenants as one worker sees them.
#[derive(Debug)]
pub struct TenantDispatcher {
    tenants: Arc<Tenants>,
    worker: u16,
    open: HandleFactory,
    first: BrokerHandle,
    others: HashMap<TenantId, TenantHandle>,
    /// The connections that stand at another desk than the first.
    tenant_by_conn: HashMap<ConnId, TenantId>,
    /// When the others' timers are due.
    due: BTreeSet<(Instant, TenantId)>,
}

#[derive(Debug)]
struct TenantHandle {
    handle: BrokerHandle,
    connections: usize,
    /// Its entry in `due`.
    due: Option<Instant>,
}

impl TenantDispatcher {
    /// Has the desk of a connection's tenant do something.
    fn with_connection<R>(&mut self, conn: ConnId, act: impl FnOnce(&mut BrokerHandle) -> R) -> R {
        match self.tenant_by_conn.get(&conn) {
            // What stands somewhere has a desk there.
            Some(&tenant) if self.others.contains_key(&tenant) => {
                self.with_tenant(tenant, act).expect("a desk that is there")
            }
            Some(_) | None => act(&mut self.first),
        }
    }

    /// The desk of a connection's tenant.
    fn handle(&self, conn: ConnId) -> &BrokerHandle {
        let tenant = self.tenant_by_conn.get(&conn).and_then(|tenant| self.others.get(tenant));
        tenant.map_or(&self.first, |other| &other.handle)
    }

    /// The connections of this worker that stand at the desk of a tenant.
    fn clients(&self, tenant: TenantId, sink: &mut dyn ConnectionSink) -> Vec<ConnId> {
        if tenant == 0 {
            let all = sink.connections_from(&|_| true).into_iter();
            return all.filter(|conn| !self.tenant_by_conn.contains_key(conn)).collect();
        }
        self.tenant_by_conn.iter().filter(|(_, of)| **of == tenant).map(|(conn, _)| *conn).collect()
    }

    /// Has the desk of another tenant than the first do something; `None`: there is no such tenant.
    fn with_tenant<R>(
        &mut self,
        tenant: TenantId,
        act: impl FnOnce(&mut BrokerHandle) -> R,
    ) -> Option<R> {
        if !self.others.contains_key(&tenant) {
            let others = self.tenants.read_others();
            let handle = (self.open)(others.brokers.get(&tenant)?, self.worker);
            self.others.insert(tenant, TenantHandle { handle, connections: 0, due: None });
        }
        let other = self.others.get_mut(&tenant)?;
        let result = act(&mut other.handle);
        let due = other.handle.deadline();
        if due != other.due {
            self.due.extend(due.map(|due| (due, tenant)));
            if let Some(before) = std::mem::replace(&mut other.due, due) {
                self.due.remove(&(before, tenant));
            }
        }
        Some(result)
    }

    /// See [`Desk::request`].
    pub fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        request_id: Option<RequestId>,
        request: Request,
        sink: &mut dyn ConnectionSink,
    ) {
        if let Request::SelectTenant(name) = &request {
            let reply = match self.select_tenant(now, conn, name, sink) {
                Ok(()) => Reply::Done,
                Err(error) => Reply::Error(error),
            };
            if let Some(request_id) = request_id {
                sink.reply(conn, request_id, reply);
            }
            return;
        }
        if self.tenant_by_conn.is_empty() {
            return self.first.request(now, conn, request_id, request, sink);
        }
        let administers = matches!(request, Request::DescribePolicy | Request::ChangePolicy(_));
        if administers && self.tenant_by_conn.contains_key(&conn) {
            if let Some(request_id) = request_id {
                sink.reply(conn, request_id, Reply::Error(RequestError::PermissionDenied));
            }
            return;
        }
        self.with_connection(conn, |handle| handle.request(now, conn, request_id, request, sink));
    }

    /// A client chooses its tenant: its own, or if it is the first one's user and may look at
    /// `admin tenants.NAME`, that one.
    fn select_tenant(
        &mut self,
        now: Now,
        conn: ConnId,
        name: &[u8],
        sink: &mut dyn ConnectionSink,
    ) -> Result<(), RequestError> {
        let name = std::str::from_utf8(name).map_err(|_| RequestError::NotFound)?;
        let there = self.tenants.read_others().names.get(name).copied();
        let tenant = there.ok_or(RequestError::NotFound)?;
        match self.tenant_by_conn.get(&conn) {
            Some(own) if *own == tenant => return Ok(()),
            Some(_) => return Err(RequestError::PermissionDenied),
            None => {}
        }
        let area = format!("tenants.{name}");
        self.first.authorize_admin(now, conn, (Action::Describe, &area), sink)?;
        let principal = self
            .tenants
            .first
            .shared
            .authorizer
            .principal(conn)
            .ok_or(RequestError::PermissionDenied)?;
        self.on_disconnect(now, conn, sink);
        let (identity, client) = (Identity::clone(&principal.identity), principal.client.clone());
        let entered = self
            .assign(conn, tenant, |handle| handle.set_authenticated(now, conn, identity, client));
        self.notify_publishing_blocked(conn, sink);
        if entered == Some(true) { Ok(()) } else { Err(RequestError::PermissionDenied) }
    }

    /// See [`Desk::complete`].
    pub fn on_event(
        &mut self,
        now: Now,
        (tenant, event): (TenantId, BrokerEvent),
        sink: &mut dyn ConnectionSink,
    ) {
        if let Some((conn, identity)) = event.authenticated_identity() {
            let own = self.tenants.tenant_of(identity);
            // Who is known elsewhere, and to no tenant, is of the port it came to.
            let destination = if own == Some(0) && !identity.builtin { Some(tenant) } else { own };
            // Who has entered another tenant and proves again who they are stays there.
            if destination != Some(tenant)
                && !self.with_connection(conn, |handle| {
                    handle.is_authenticated_as(conn, &identity.user)
                })
            {
                return self.switch_tenant(now, (conn, tenant, destination), event, sink);
            }
        }
        if matches!(event.0, EventKind::PublishingBlocked) {
            for conn in self.clients(tenant, sink) {
                self.notify_publishing_blocked(conn, sink);
            }
            return;
        }
        if tenant == 0 {
            return self.first.on_event(now, event, sink);
        }
        let ticks = matches!(event.0, EventKind::Tick);
        self.with_tenant(tenant, |handle| handle.on_event(now, event, sink));
        if ticks {
            self.kick_removed_tenant(tenant, sink);
        }
    }

    /// A client turned out to belong to another tenant than the one whose desk it stands at.
    fn switch_tenant(
        &mut self,
        now: Now,
        (conn, from, to): (ConnId, TenantId, Option<TenantId>),
        login: BrokerEvent,
        sink: &mut dyn ConnectionSink,
    ) {
        // It may have gone meanwhile.
        if !self.with_connection(conn, |handle| handle.is_authenticating(conn)) {
            return;
        }
        let Some(to) = to else {
            let failure = login.into_auth_failure();
            return self.on_event(now, (from, failure), sink);
        };
        self.on_disconnect(now, conn, sink);
        self.assign(conn, to, |handle| {
            handle.mark_authenticating(conn);
            handle.on_event(now, login, sink);
        });
        self.notify_publishing_blocked(conn, sink);
    }

    /// Puts a connection that stands nowhere at the desk of a tenant; `None`: there is none.
    fn assign<R>(
        &mut self,
        conn: ConnId,
        tenant: TenantId,
        enter: impl FnOnce(&mut BrokerHandle) -> R,
    ) -> Option<R> {
        if tenant == 0 {
            return Some(enter(&mut self.first));
        }
        let entered = self.with_tenant(tenant, enter)?;
        self.others.get_mut(&tenant)?.connections += 1;
        self.tenant_by_conn.insert(conn, tenant);
        Some(entered)
    }

    /// See [`Desk::let_in`]; the connection is a new one.
    pub fn set_authenticated(
        &mut self,
        now: Now,
        conn: ConnId,
        identity: Identity,
        client: Bytes,
    ) -> bool {
        let Some(tenant) = self.tenants.tenant_of(&identity) else { return false };
        let entered = self
            .assign(conn, tenant, |handle| handle.set_authenticated(now, conn, identity, client));
        if entered != Some(true) {
            self.remove_connection(conn);
        }
        entered == Some(true)
    }

    /// See [`Desk::may_administer`]. The server is administered by the first tenant's users alone.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotAllowed`].
    pub fn authorize_admin(
        &mut self,
        now: Now,
        conn: ConnId,
        required: (Action, &str),
        sink: &mut dyn ConnectionSink,
    ) -> Result<(), RequestError> {
        if self.tenant_by_conn.contains_key(&conn) {
            return Err(RequestError::PermissionDenied);
        }
        self.first.authorize_admin(now, conn, required, sink)
    }

    /// Sends the clients of a tenant away that was removed, and forgets it after the last one.
    fn kick_removed_tenant(&mut self, tenant: TenantId, sink: &mut dyn ConnectionSink) {
        let there = self.tenants.read_others();
        if there.brokers.contains_key(&tenant) {
            return;
        }
        drop(there);
        for conn in self.clients(tenant, sink) {
            sink.notice(conn, Notice::Kicked);
        }
        self.drop_removed_tenant(tenant);
    }

    /// Forgets a tenant that was removed once nobody stands at its desk.
    fn drop_removed_tenant(&mut self, tenant: TenantId) {
        let there = self.tenants.read_others();
        let unused = self.others.get(&tenant).is_some_and(|other| other.connections == 0);
        if unused
            && !there.brokers.contains_key(&tenant)
            && let Some(TenantHandle { due: Some(due), .. }) = self.others.remove(&tenant)
        {
            self.due.remove(&(due, tenant));
        }
    }

    /// See [`Desk::gone`].
    pub fn on_disconnect(&mut self, now: Now, conn: ConnId, sink: &mut dyn ConnectionSink) {
        self.with_connection(conn, |handle| handle.on_disconnect(now, conn, sink));
        self.remove_connection(conn);
    }

    /// A connection stands nowhere any more.
    fn remove_connection(&mut self, conn: ConnId) {
        if let Some(tenant) = self.tenant_by_conn.remove(&conn) {
            if let Some(other) = self.others.get_mut(&tenant) {
                other.connections -= 1;
            }
            self.drop_removed_tenant(tenant);
        }
    }

    /// See [`Desk::flow`].
    pub fn set_paused(
        &mut self,
        now: Now,
        conn: ConnId,
        paused: bool,
        sink: &mut dyn ConnectionSink,
    ) {
        self.with_connection(conn, |handle| handle.set_paused(now, conn, paused, sink));
    }

    /// A new connection came to this port of ours, where nobody is served without having been let in
    /// if it is to `login`. `false`: the tenant of the port is not there.
    pub fn on_connect(&mut self, conn: ConnId, sink: u16, login: bool) -> bool {
        let tenant = match self.tenants.ports.iter().find(|(own, _)| *own == sink) {
            None => Some(0),
            Some((_, name)) => self.tenants.read_others().names.get(&**name).copied(),
        };
        let register = |handle: &mut BrokerHandle| {
            if login {
                handle.require_authentication(conn);
            }
        };
        tenant.and_then(|tenant| self.assign(conn, tenant, register)).is_some()
    }

    /// See [`Desk::turns_away`].
    pub fn mark_over_limit(&mut self, conn: ConnId) {
        self.with_connection(conn, |handle| handle.mark_over_limit(conn));
    }

    /// Looks at what there is, at the desk where a connection stands.
    pub fn with_handle<R>(
        &mut self,
        conn: ConnId,
        query: impl FnOnce(&mut BrokerHandle) -> R,
    ) -> R {
        self.with_connection(conn, query)
    }

    /// See [`Desk::could_administer`].
    pub fn can_administer(&mut self, conn: ConnId, action: Action, area: &str) -> bool {
        !self.tenant_by_conn.contains_key(&conn) && self.first.can_administer(conn, action, area)
    }

    /// See [`Desk::dismiss`]; a session of the tenant at whose desk `conn` stands.
    pub fn delete_session(
        &mut self,
        now: Now,
        conn: ConnId,
        session: u64,
        sink: &mut dyn ConnectionSink,
    ) -> bool {
        self.with_connection(conn, |handle| handle.delete_session(now, session, sink))
    }

    /// See [`Desk::end_subscription`]; one of the tenant at whose desk `conn` stands.
    pub fn delete_subscription(
        &mut self,
        now: Now,
        conn: ConnId,
        subscription: (u64, u32),
        sink: &mut dyn ConnectionSink,
    ) -> bool {
        self.with_connection(conn, |handle| handle.delete_subscription(now, subscription, sink))
    }

    /// At whose desk a connection stands.
    pub fn tenant_of(&self, conn: ConnId) -> TenantId {
        self.tenant_by_conn.get(&conn).copied().unwrap_or_default()
    }

    /// See [`Desk::name_of`]; a stream of the tenant at whose desk `conn` stands.
    pub fn stream_name(&self, conn: ConnId, stream: &StreamRef) -> Option<Bytes> {
        self.handle(conn).stream_name(stream)
    }

    /// See [`Desk::admits`]; bans hold for all tenants.
    pub fn is_address_allowed(&self, address: IpAddr, unix_ms: i64) -> bool {
        self.first.is_address_allowed(address, unix_ms)
    }

    /// See [`Desk::quota`].
    pub fn quota(&self, conn: ConnId) -> Quota {
        self.handle(conn).quota(conn)
    }

    /// See [`Desk::is_congested`]; there is one engine.
    pub fn is_congested(&self) -> bool {
        self.first.is_congested()
    }

    /// See [`Desk::falls_behind`].
    pub fn set_overloaded(&self, behind: bool) {
        self.first.set_overloaded(behind);
        self.others.values().for_each(|other| other.handle.set_overloaded(behind));
    }

    /// See [`Desk::is_pressed`].
    pub fn is_publishing_blocked(&self, conn: ConnId) -> bool {
        self.handle(conn).is_publishing_blocked()
    }

    /// Tells a client whether publishing is refused for want of room where it stands.
    fn notify_publishing_blocked(&self, conn: ConnId, sink: &mut dyn ConnectionSink) {
        sink.notice(conn, Notice::PublishingBlocked(self.is_publishing_blocked(conn)));
    }

    /// See [`Desk::deadline`].
    pub fn deadline(&self) -> Option<Instant> {
        let other = self.due.first().map(|(due, _)| *due);
        [self.first.deadline(), other].into_iter().flatten().min()
    }

    /// See [`Desk::timeout`].
    pub fn on_timeout(&mut self, now: Now, sink: &mut dyn ConnectionSink) {
        self.first.on_timeout(now, sink);
        while let Some((due, tenant)) = self.due.first().copied()
            && due <= now.instant
        {
            self.with_tenant(tenant, |handle| handle.on_timeout(now, sink));
        }
    }
}
