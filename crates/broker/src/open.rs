//! The broker's start: everything that lasts is taken back from the engine.

use std::fmt;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, Weak};

use bytes::Bytes;
use hashbrown::HashSet;
use meta::{Catalog, Stream};
use model::budget::{MemoryAccount, MemoryBudget};
use protocol::{
    Coordinator, CurrentNode, Declare, Durability, ExchangeDeclaration, Now, Protocol, Retention,
    StreamDeclaration,
};
use security::Quota;
use storage::{Engine, LogId, Op, WriteBatch, WriteMode};
use thiserror::Error;

use crate::alias::ReplyAliases;
use crate::audit::{AuditLog, AuditRetention};
use crate::conns::PausedConnections;
use crate::desk::{BrokerHandle, RouteCache};
use crate::guard::{Authorizer, PermissionCache};
use crate::holders::DroppedRecords;
use crate::home::TargetStream;
use crate::last_values::{RetainedLimits, RetainedStore};
use crate::makers::ResourceOwners;
use crate::modules::Coordinators;
use crate::port::{Authenticator, ConnectionSink, EventSender};
use crate::pressure::ResourceMonitor;
use crate::queues::Queues;
use crate::retention::{SWEEP_INTERVAL, log_policy};
use crate::router::Router;
use crate::shares::{SharedSubscriptionConfig, is_deleted_when_unused};
use crate::state::{BrokerState, catalog_ops, table};
use crate::stats::{BrokerStats, Counters, set};
use crate::streams::{PRODUCER_KEY, ProducerIds, durability_of, target_stream_of};
use crate::timers::TimerEvent;
use crate::turn::{Opaque, RequestContext, SharedState};

/// The stream of what must last and has no other home.
pub(crate) const DEFAULT_STREAM: &[u8] = b"_default";
/// Records that only queues refer to.
pub(crate) const SPOOL: &[u8] = b"_spool";
const SPOOL_LOGS: u32 = 4;
/// Rows that the start reads at a time.
pub(crate) const SCAN_PAGE_ROWS: usize = 10_000;

/// How the default stream is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultStream {
    /// Partitions; fixed once it is made.
    pub partitions: u32,
    /// Age at which records go out of sight, in milliseconds.
    pub max_age_ms: Option<u64>,
    /// Bytes, over all partitions, above which the oldest go out of sight.
    pub max_bytes: Option<u64>,
    /// When its records are acknowledged; fixed once it is made.
    pub durability: Durability,
}

impl DefaultStream {
    fn retention(self) -> Retention {
        let partitions = u64::from(self.partitions.max(1));
        let max_bytes = self.max_bytes.map(|bytes| bytes / partitions);
        Retention { max_age_ms: self.max_age_ms, max_bytes, ..Retention::default() }
    }
}

/// The protocols that messages come through.
#[derive(Clone, Default)]
pub struct Protocols(pub Arc<[Box<dyn Protocol>]>);

impl fmt::Debug for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|protocol| protocol.name())).finish()
    }
}

/// What the broker is started with.
pub struct BrokerOptions {
    /// The server.
    pub node: CurrentNode,
    /// Randomness.
    pub seed: u64,
    /// The default stream.
    pub default_stream: DefaultStream,
    /// Streams that the configuration declares.
    pub streams: Vec<StreamDeclaration>,
    /// Objects that exist from the start.
    pub builtins: Vec<Declare>,
    /// The protocols: what they know of messages that queues give up, and of rows of sessions.
    pub protocols: Protocols,
    /// Protocols' shared state machines.
    pub coordinators: Vec<Box<dyn Coordinator>>,
    /// Who knows who clients are; `None`: whoever comes is let in as who it says, with the rights
    /// of those who did not log in.
    pub authenticator: Option<Arc<dyn Authenticator>>,
    /// What everyone may take at most, unless a tenant, role or user says otherwise.
    pub quota: Quota,
    /// The tenant's name; empty = the first one.
    pub tenant: Arc<str>,
    /// How much of the audit log is kept.
    pub audit: AuditRetention,
    /// What last values may take.
    pub retained: RetainedLimits,
    /// What holds for shared subscriptions.
    pub shared_subscriptions: SharedSubscriptionConfig,
    /// What memory is accounted into.
    pub budget: Arc<MemoryBudget>,
    /// The time of the start.
    pub now: Now,
}

impl fmt::Debug for BrokerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("default_stream", &self.default_stream)
            .finish_non_exhaustive()
    }
}

/// Why the broker does not start.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The engine took no writes.
    #[error("the storage engine takes no writes: {0}")]
    Storage(#[from] storage::SubmitError),
    /// A kept row is of another version, or damaged.
    #[error("a row of table {0} cannot be read; was the data written by a newer version?")]
    Row(&'static str),
    /// A declared stream cannot be.
    #[error("stream {name:?} of the configuration: {reason}")]
    Stream {
        /// Its name.
        name: String,
        /// What is wrong.
        reason: String,
    },
}

/// The broker, shared by all workers.
pub struct Broker {
    pub(crate) shared: Arc<SharedState>,
    state: Mutex<BrokerState>,
    /// Held while users and roles change.
    pub(crate) change_lock: Mutex<()>,
    /// Brokers of other tenants, which go by the same users and roles.
    pub(crate) tenant_brokers: Mutex<Vec<Weak<Self>>>,
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Broker")
    }
}

impl Broker {
    /// Takes back what the engine keeps. Blocks: called before anything is served.
    ///
    /// # Errors
    ///
    /// [`OpenError`].
    pub fn open(
        engine: Arc<dyn Engine>,
        events: Arc<dyn EventSender>,
        options: BrokerOptions,
    ) -> Result<Arc<Self>, OpenError> {
        let mut catalog = Catalog::new();
        each_row(&*engine, table::CATALOG, |key, value| catalog.restore(&key, value).is_ok())?;
        let policy = crate::login::restore_policy(&*engine)?;
        let bans = crate::bans::restore_bans(&*engine)?;
        let audit = AuditLog::open(&*engine, options.audit)?;
        let mut random = options.seed;
        let budget = Arc::new(MemoryAccount::new(options.budget));
        let default = options.default_stream;
        let default_row = system_stream(
            &engine,
            &mut catalog,
            &mut random,
            SystemStream {
                name: DEFAULT_STREAM,
                partitions: default.partitions.max(1),
                retention: default.retention(),
                durability: default.durability,
            },
        )?;
        let spool_row = system_stream(
            &engine,
            &mut catalog,
            &mut random,
            SystemStream {
                name: SPOOL,
                partitions: SPOOL_LOGS,
                retention: Retention::default(),
                durability: Durability::Durable,
            },
        )?;
        let default_stream =
            Arc::new(TargetStream { single_subject: false, ..target_stream_of(&default_row) });
        let shared = Arc::new(SharedState {
            events: Arc::new(Opaque(events)),
            node: options.node,
            router: RwLock::new(Router::default()),
            epoch: AtomicU64::new(1),
            retained: RetainedStore::new(budget.clone(), options.retained),
            aliases: ReplyAliases::new(crate::state::next_random(&mut random)),
            counters: Counters::default(),
            resources: Arc::new(ResourceMonitor::new(budget.clone())),
            workers: AtomicU16::new(1),
            handles: AtomicU16::new(1),
            routes: AtomicU64::new(0),
            default_stream,
            protocols: options.protocols,
            shared_subscriptions: options.shared_subscriptions,
            paused: PausedConnections::default(),
            spools: spool_row.logs.iter().map(|log| LogId(*log)).collect(),
            authorizer: Authorizer::new(policy, bans, options.quota, &options.tenant),
            tenant: options.tenant,
            audit,
            authenticator: options.authenticator,
            engine,
        });
        let owners = ResourceOwners::restore(&*shared.engine)?;
        let coordinators = Coordinators::new(options.coordinators);
        let mut state =
            BrokerState::new(catalog, Queues::new(budget), coordinators, owners, random);
        state.restore(&shared, options.builtins, options.now)?;
        let mut sink = NullSink;
        let cx = RequestContext::new(options.now, &mut sink, &shared, 0);
        for declaration in &options.streams {
            state.configure_stream(&cx, declaration)?;
        }
        let mut ops = Vec::new();
        for stream in state.catalog.streams() {
            reconcile_log_policies(&*shared.engine, stream, &mut ops);
        }
        for ops in ops.chunks(SCAN_PAGE_ROWS) {
            write_blocking(&*shared.engine, ops.to_vec())?;
        }
        Ok(Arc::new(Self {
            shared,
            state: Mutex::new(state),
            change_lock: Mutex::default(),
            tenant_brokers: Mutex::default(),
        }))
    }

    /// Says how many workers there will be, before any of them has a desk.
    pub(crate) fn set_workers(&self, workers: u16) {
        self.shared.workers.fetch_max(workers, Ordering::Relaxed);
    }

    /// The desk of one worker.
    pub fn handle(self: &Arc<Self>, worker: u16) -> BrokerHandle {
        self.shared.workers.fetch_max(worker + 1, Ordering::Relaxed);
        self.shared.handles.fetch_max(worker + 1, Ordering::Relaxed);
        self.new_handle(worker)
    }

    pub(crate) fn new_handle(self: &Arc<Self>, worker: u16) -> BrokerHandle {
        let (routes, permissions) = (RouteCache::default(), PermissionCache::default());
        BrokerHandle {
            broker: self.clone(),
            worker,
            routes,
            permissions,
            authenticating: HashSet::new(),
        }
    }

    /// Writes at once what waits to be written with more: cursors, settles and the audit log.
    pub(crate) fn flush(&self, now: Now) {
        let mut sink = NullSink;
        let cx = RequestContext::new(now, &mut sink, &self.shared, 0);
        self.lock().flush(&cx);
        self.shared.audit.flush(&cx);
    }

    /// The name of the tenant whose it is; empty = the first one.
    pub fn tenant(&self) -> &Arc<str> {
        &self.shared.tenant
    }

    /// Counters and sizes.
    pub fn stats(&self) -> BrokerStats {
        let counters = &self.shared.counters;
        set(&counters.retained_messages, self.shared.retained.len());
        set(&counters.subscriptions, self.shared.subscriptions());
        let state = self.lock();
        set(&counters.streams, state.catalog.stream_count());
        set(&counters.queues, state.queues.len());
        set(&counters.sessions, state.sessions.len());
        set(&counters.timers, state.timers.len());
        set(&counters.delayed_fetches, state.fetches.len());
        counters.read()
    }

    /// What sessions and queues lost because they held too much, the most first.
    pub fn dropped_records(&self, limit: usize) -> Vec<DroppedRecords> {
        self.lock().dropped_records(limit)
    }

    /// Why publishing is refused at present, in words.
    pub fn blocked_reason(&self) -> Option<&'static str> {
        self.shared.resources.blocked_reason()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BrokerState> {
        self.state.lock().expect("a panic under the broker's lock ends the server")
    }
}

/// Sets the policies of a stream's logs that are not what it wants: they are new, or of a version
/// that had none.
fn reconcile_log_policies(engine: &dyn Engine, stream: &Stream, ops: &mut Vec<Op>) {
    let policy = log_policy(stream);
    for log in stream.logs.iter().map(|log| LogId(*log)) {
        let present = engine.retention(log).unwrap_or_default();
        if present != policy {
            ops.push(Op::SetRetention { log, policy: policy.clone() });
        }
    }
}

/// The cluster's id: read, or made from `fresh` and kept. Blocks.
///
/// # Errors
///
/// [`OpenError::Storage`].
pub fn cluster_id(engine: &dyn Engine, fresh: [u8; 16]) -> Result<String, OpenError> {
    const KEY: &[u8] = b"cluster-id";
    if let Some(id) = engine.get(table::NODE, KEY) {
        return String::from_utf8(id.to_vec()).map_err(|_| OpenError::Row(table::NODE));
    }
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let number = u128::from_be_bytes(fresh);
    let id: String = (0..22)
        .map(|i| char::from(ALPHABET[usize::try_from((number >> (6 * i)) & 63).unwrap_or(0)]))
        .collect();
    let key = Bytes::from_static(KEY);
    let op = Op::Put { table: table::NODE, key, value: Bytes::from(id.clone()) };
    write_blocking(engine, vec![op])?;
    Ok(id)
}

/// Writes and waits.
pub(crate) fn write_blocking(engine: &dyn Engine, ops: Vec<Op>) -> Result<(), OpenError> {
    let (sender, receiver) = std::sync::mpsc::channel();
    engine.submit(
        WriteBatch { ops, mode: WriteMode::Durable },
        Box::new(move |result| {
            // The receiver waits below until this has been sent.
            let _ = sender.send(result);
        }),
    );
    receiver.recv().expect("an engine completes each write")?;
    Ok(())
}

/// The rows of a table, page by page.
pub(crate) struct TableScanner<'a> {
    engine: &'a dyn Engine,
    table: storage::Table,
    from: Vec<u8>,
}

impl<'a> TableScanner<'a> {
    pub(crate) fn new(engine: &'a dyn Engine, table: storage::Table) -> Self {
        Self { engine, table, from: Vec::new() }
    }
}

impl Iterator for TableScanner<'_> {
    type Item = Vec<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        let page = self.engine.scan(self.table, &self.from, SCAN_PAGE_ROWS);
        let (last, _) = page.last()?;
        self.from = last.to_vec();
        self.from.push(0);
        Some(page)
    }
}

pub(crate) fn each_row(
    engine: &dyn Engine,
    table: storage::Table,
    mut take: impl FnMut(Bytes, Bytes) -> bool,
) -> Result<(), OpenError> {
    let mut rows = TableScanner::new(engine, table).flatten();
    if rows.all(|(key, value)| take(key, value)) { Ok(()) } else { Err(OpenError::Row(table)) }
}

/// A stream's logs acknowledge as they were made to.
fn check_durability(stream: &Stream, wanted: Durability) -> Result<(), OpenError> {
    if stream.durability == wanted {
        return Ok(());
    }
    Err(OpenError::Stream {
        name: String::from_utf8_lossy(&stream.name).into_owned(),
        reason: format!(
            "it exists with durability {:?}, which cannot be changed to {:?}",
            stream.durability.as_str(),
            wanted.as_str()
        ),
    })
}

struct SystemStream {
    name: &'static [u8],
    partitions: u32,
    retention: Retention,
    durability: Durability,
}

/// A stream that the system itself keeps: as it is, or made.
fn system_stream(
    engine: &Arc<dyn Engine>,
    catalog: &mut Catalog,
    random: &mut u64,
    wanted: SystemStream,
) -> Result<Stream, OpenError> {
    let mut ops = Vec::new();
    let mut changes = Vec::new();
    let known = catalog.stream(wanted.name).cloned();
    let mut stream = known.clone().unwrap_or_else(|| {
        let logs = (0..wanted.partitions)
            .map(|_| {
                let (log, change) = catalog.allocate_log_id();
                changes.push(change);
                let mode = durability_of(wanted.durability);
                ops.push(Op::CreateLog { log: LogId(log), mode, first: 0 });
                log
            })
            .collect();
        let mut id = [0; 16];
        id[..8].copy_from_slice(&crate::state::next_random(random).to_be_bytes());
        id[8..].copy_from_slice(&crate::state::next_random(random).to_be_bytes());
        Stream {
            name: Bytes::from_static(wanted.name),
            id,
            filters: Vec::new(),
            logs,
            internal: true,
            retention: Retention::default(),
            durability: wanted.durability,
            predecessor: None,
        }
    });
    check_durability(&stream, wanted.durability)?;
    stream.retention = wanted.retention;
    if known.as_ref() != Some(&stream) {
        catalog.add_stream(stream.clone(), &mut changes);
        ops.extend(catalog_ops(changes));
    }
    reconcile_log_policies(&**engine, &stream, &mut ops);
    if !ops.is_empty() {
        write_blocking(&**engine, ops)?;
    }
    Ok(stream)
}

impl BrokerState {
    fn restore(
        &mut self,
        shared: &Arc<SharedState>,
        builtins: Vec<Declare>,
        now: Now,
    ) -> Result<(), OpenError> {
        let engine = &shared.engine;
        for builtin in builtins {
            if let Declare::Exchange(exchange) = builtin {
                self.catalog.add_exchange(
                    ExchangeDeclaration { builtin: true, ..exchange },
                    &mut Vec::new(),
                );
            }
        }
        let queues: Vec<_> =
            self.catalog.queues().map(|q| (q.log, q.declaration.clone())).collect();
        for (log, declaration) in queues {
            self.restore_queue(shared, now.instant, (log, declaration));
        }
        let mut router = shared.router.write().expect("no panic under this lock");
        for stream in self.catalog.streams().filter(|s| !s.internal) {
            router.set_capture(stream.logs[0], Arc::new(target_stream_of(stream)));
        }
        let bindings: Vec<_> = self.catalog.bindings().cloned().collect();
        for binding in bindings {
            self.route_binding(&mut router, &binding);
        }
        let mut orphans = Vec::new();
        self.restore_sessions(shared, &mut router, &mut orphans)?;
        drop(router);
        for ops in orphans.chunks(SCAN_PAGE_ROWS) {
            write_blocking(&**engine, ops.to_vec())?;
        }
        self.delete_unused_shared_queues(shared, now);
        self.restore_deadlines(&RequestContext::new(now, &mut NullSink, shared, 0));
        crate::last_values::restoring::restore_retained(shared)?;
        self.restore_coordinators(&**engine);
        if let Some(next) = engine.get(table::NODE, PRODUCER_KEY) {
            let next = next[..].try_into().map_err(|_| OpenError::Row(table::NODE))?;
            self.producers = ProducerIds::from(i64::from_be_bytes(next));
        }
        self.timers.add(now.instant + SWEEP_INTERVAL, TimerEvent::Sweep);
        Ok(())
    }

    /// Shares whose last members were live went with the run.
    fn delete_unused_shared_queues(&mut self, shared: &Arc<SharedState>, now: Now) {
        let unused: Vec<Bytes> = self
            .catalog
            .queues()
            .map(|queue| queue.declaration.name.clone())
            .filter(|name| is_deleted_when_unused(name) && !self.sessions.is_shared(name))
            .collect();
        let mut sink = NullSink;
        let mut cx = RequestContext::new(now, &mut sink, shared, 0);
        for name in unused {
            self.remove_queue(&mut cx, &name);
        }
    }

    /// Sessions whose owners were there when the server stopped are without one from now on.
    fn restore_deadlines(&mut self, cx: &RequestContext<'_>) {
        let clock = cx.shared.engine.clock_ms();
        let mut rows = Vec::new();
        let mut deadlines = self.deadlines.take_missing();
        for (id, session) in self.sessions.iter_mut().filter(|(_, s)| s.needs_expiry()) {
            session.start_expiry(clock);
            rows.push(session.row(id));
            deadlines.extend(session.deadlines(id));
        }
        while !rows.is_empty() || !deadlines.is_empty() {
            let rest = rows.split_off(rows.len().min(SCAN_PAGE_ROWS));
            let page = std::mem::replace(&mut rows, rest);
            let rest = deadlines.split_off(deadlines.len().min(SCAN_PAGE_ROWS));
            let due = std::mem::replace(&mut deadlines, rest);
            self.store_deadlines(cx, page, due);
        }
        self.arm_deadline_timer(cx, clock);
        self.arm_cursor_timers(cx);
    }

    /// A stream of the configuration: made, or its retention brought up to date.
    fn configure_stream(
        &mut self,
        cx: &RequestContext<'_>,
        declaration: &StreamDeclaration,
    ) -> Result<(), OpenError> {
        let fail = |reason: String| OpenError::Stream {
            name: String::from_utf8_lossy(&declaration.name).into_owned(),
            reason,
        };
        let mut ops = Vec::new();
        if let Some(mut stream) = self.catalog.stream(&declaration.name).cloned() {
            if !declaration.filters.is_empty() && stream.filters != declaration.filters {
                return Err(fail(
                    "it exists with other filters, which cannot be changed".to_owned(),
                ));
            }
            if !declaration.retention.is_valid() {
                return Err(fail("its limits are out of range".to_owned()));
            }
            check_durability(&stream, declaration.durability)?;
            if stream.retention != declaration.retention {
                stream.retention = declaration.retention.clone();
                self.store_stream(&stream, &mut ops);
                Self::register_capture(cx, &stream);
            }
        } else {
            self.create_stream(cx, declaration, &mut ops)
                .map_err(|reason| fail(reason.to_string()))?;
        }
        if ops.is_empty() { Ok(()) } else { write_blocking(&*cx.shared.engine, ops) }
    }
}

/// Nobody is connected yet, or any more.
struct NullSink;

impl ConnectionSink for NullSink {
    fn deliver(&mut self, _: protocol::ConnId, _: protocol::Delivery) {}
    fn reply(&mut self, _: protocol::ConnId, _: protocol::RequestId, _: protocol::Reply) {}
    fn notice(&mut self, _: protocol::ConnId, _: protocol::Notice) {}
    fn peer_info(&mut self, _: protocol::ConnId) -> protocol::PeerInfo {
        protocol::PeerInfo::default()
    }
    fn set_rate_limit(&mut self, _: protocol::ConnId, _: &Quota) {}
    fn connections_from(&mut self, _: &dyn Fn(std::net::IpAddr) -> bool) -> Vec<protocol::ConnId> {
        Vec::new()
    }
}
