//! The connections of one worker. The table is the broker's sink: it puts output for its own
//! connections into their inboxes, and batches output for other workers' queues.

mod backpressure;
mod memory;
mod query;
#[cfg(feature = "cluster")]
mod shard_connections;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use broker::{ConnectionSink, RateLimit, TenantId};
use broker_api::{
    ConnId, Delivery, LoggedClient, Matched, Notice, Now, PeerInfo, Published, Reply, RequestId,
    SlowReceiver,
};
use model::budget::{MemoryAccount, PressureLevel};
use model::log_throttle::LogThrottle;
use model::record::{Address, Properties, Record};

use crate::client_trace::ClientTraces;
use crate::clock::read_clocks;
use crate::connection::deferred::DeferredRequests;
use crate::connection::slab::Slab;
use crate::connection::timers::ConnectionTimers;
use crate::connection::{Connection, Inbox, InboxEvent};
use crate::connection_table::backpressure::PublisherBacklog;
use crate::connection_table::memory::MemoryLedger;
use crate::limits::rate::{AllowedIo, RateLimiter, RateLimiters};
use crate::round_trip::RoundTrip;
use crate::shared::Shared;
use crate::worker_queue::{MESSAGE_OVERHEAD, WorkerMessage, WorkerQueues};

/// Bytes charged per delivery in an inbox, in addition to the record.
const DELIVERY_BYTES: usize = 64;

/// The bytes that each subscription adds to a message that is sent once for all of them.
const SUBSCRIPTION_BYTES: usize = 8;

/// Total deliveries in all inboxes above which they are drained before more input is read.
const MAX_INBOX_DELIVERIES: usize = 32 * 1024;

/// Bytes in one inbox above which it is drained before more input is read.
const INBOX_BYTES: usize = 256 * 1024;

/// Bytes batched for other workers above which they are sent before the iteration ends.
const MAX_OUTGOING_BYTES: usize = 1024 * 1024;

/// The number of deliveries after which a run of publishes ends.
const RUN_DELIVERIES: usize = 256;
/// Maximum number of pooled inboxes.
const POOL: usize = 256;

/// Maximum delivery capacity of a pooled inbox.
const POOLED_DELIVERIES: usize = 1024;

/// Empty inboxes.
type Pool = Vec<Box<Inbox>>;

/// The connections of one worker and their inboxes.
#[derive(Debug)]
pub(crate) struct ConnectionTable<C> {
    pub(crate) worker: u16,
    pub(crate) slab: Slab,
    pub(crate) timers: ConnectionTimers,
    /// Connections with a socket event or an expired timer, until they are sorted by tenant.
    pub(crate) ready: VecDeque<u32>,
    /// Connections that have got an inbox, until they are drained or sorted by tenant.
    pub(crate) with_inbox: Vec<u32>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) worker_queues: Arc<WorkerQueues<C>>,
    policies: Vec<SlowReceiver>,
    pool: Pool,
    /// Number of deliveries in all inboxes.
    pending: usize,
    /// The rate limiters of the connections.
    pub(crate) rate_limiters: RateLimiters,
    /// An inbox is over [`INBOX_BYTES`].
    full: bool,
    /// The size of the replies since the inboxes were last drained.
    reply_bytes: usize,
    /// The batched messages for each worker queue, and their size in bytes.
    outgoing: Vec<(Vec<WorkerMessage<C>>, usize)>,
    outgoing_bytes: usize,
    /// Whether the pending-bytes limit is reduced because of overload.
    pub(crate) is_overloaded: bool,
    /// The requests that wait for their connection's next time slice, by slot.
    pub(crate) deferred: HashMap<u32, DeferredRequests>,
    /// The slots of the connections whose requests the broker has suspended.
    suspended: HashSet<u32>,
    memory: MemoryLedger,
    /// The start of the current iteration.
    now: Now,
    /// The number of deliveries since the last request or run of publishes began.
    pub(crate) delivered: usize,
    /// The publisher that was last paced in this iteration.
    last_paced: Option<ConnId>,
    backlog: PublisherBacklog,
    /// Limits the log lines about dropped messages.
    drop_log: LogThrottle,
    pub(crate) round_trip: RoundTrip,
    /// `None` on a single node.
    #[cfg(feature = "cluster")]
    pub(crate) shard_conns: Option<Box<shard_connections::TableShardConnections>>,
}

impl<C> ConnectionTable<C> {
    /// Creates an empty table. New connections are charged to `account`.
    pub(crate) fn new(
        worker: u16,
        shared: Arc<Shared>,
        worker_queues: Arc<WorkerQueues<C>>,
        account: Arc<MemoryAccount>,
    ) -> Self {
        let policies = shared.settings.protocols.iter().map(|p| p.slow_receiver()).collect();
        let outgoing = (0..worker_queues.len()).map(|_| (Vec::new(), 0)).collect();

        Self {
            worker,
            slab: Slab::default(),
            timers: ConnectionTimers::new(Instant::now()),
            ready: VecDeque::new(),
            with_inbox: Vec::new(),
            shared,
            worker_queues,
            policies,
            pool: Vec::new(),
            pending: 0,
            rate_limiters: RateLimiters::default(),
            full: false,
            reply_bytes: 0,
            outgoing,
            outgoing_bytes: 0,
            is_overloaded: false,
            deferred: HashMap::new(),
            suspended: HashSet::new(),
            memory: MemoryLedger::new(account),
            now: read_clocks(),
            delivered: 0,
            last_paced: None,
            backlog: PublisherBacklog::default(),
            drop_log: LogThrottle::new(1),
            round_trip: RoundTrip::new(),
            #[cfg(feature = "cluster")]
            shard_conns: None,
        }
    }

    /// Adds a connection to the ready queue.
    pub(crate) fn queue(&mut self, slot: u32) {
        if let Some(connection) = self.slab.get(slot)
            && !connection.queued
        {
            connection.queued = true;
            self.ready.push_back(slot);
        }
    }

    /// Returns `true` if a connection gets no time slice, because the broker has suspended it.
    #[inline]
    pub(crate) fn is_suspended(&self, slot: u32) -> bool {
        !self.suspended.is_empty() && self.suspended.contains(&slot)
    }

    /// Returns `true` if the inboxes should be drained before more input is read.
    pub(crate) fn should_drain(&self) -> bool {
        self.full || self.pending > MAX_INBOX_DELIVERIES || self.outgoing_bytes > MAX_OUTGOING_BYTES
    }

    /// Takes the list of connections that have an inbox. The caller must process all of them.
    pub(crate) fn take_ready(&mut self) -> Vec<u32> {
        self.full = false;
        self.reply_bytes = 0;
        std::mem::take(&mut self.with_inbox)
    }

    /// Returns the protocol name and the client of a connection, for the log.
    pub(crate) fn describe(&mut self, slot: u32) -> (&'static str, LoggedClient) {
        let Some(connection) = self.slab.get(slot) else { return Default::default() };
        let protocol = self.shared.settings.protocols.get(usize::from(connection.protocol));
        (protocol.map_or("", |protocol| protocol.name()), connection.logged_client())
    }

    /// Starts an event-loop iteration.
    pub(crate) fn begin_iteration(&mut self, now: Now) {
        self.now = now;
        self.last_paced = None;
        self.backlog.reset();
    }

    /// Returns the memory pressure level, and frees the inbox pool under pressure. Called at the
    /// start of each iteration.
    pub(crate) fn check_memory(&mut self) -> PressureLevel {
        let level = self.shared.settings.budget.level();
        if level >= PressureLevel::ShrinkCaches {
            self.pool = Vec::new();
        }
        level
    }

    /// Takes a connection's inbox.
    pub(crate) fn take_inbox(&mut self, slot: u32) -> Option<Box<Inbox>> {
        let inbox = self.slab.get(slot)?.inbox.take()?;
        self.pending -= inbox.deliveries.len();
        Some(inbox)
    }

    /// Returns an inbox to the pool.
    pub(crate) fn recycle_inbox(&mut self, mut inbox: Box<Inbox>) {
        inbox.clear();
        if self.pool.len() < POOL && inbox.deliveries.capacity() <= POOLED_DELIVERIES {
            self.pool.push(inbox);
        }
    }

    /// Returns the id of the connection that currently occupies the slot.
    pub(crate) fn id(&self, slot: u32) -> ConnId {
        ConnId { worker: self.worker, slot, generation: self.slab.generation(slot) }
    }

    /// Charges traffic to a connection's rate limiter, if it has one, and throttles the connection
    /// if needed.
    pub(crate) fn charge(&mut self, slot: u32, count: impl FnOnce(&mut RateLimiter)) {
        let Some(AllowedIo { reads, writes }) = self.rate_limiters.charge(slot, count) else {
            return;
        };
        let Some(connection) = self.slab.get(slot) else { return };
        let begins = !reads && !connection.throttled;
        connection.throttled = !reads;
        connection.blocked |= !writes;
        if begins && let Some(at) = self.rate_limiters.read_resumes_at(slot) {
            let time = at.saturating_duration_since(Instant::now());
            self.push_event(self.id(slot), InboxEvent::Notice(Notice::Throttled(time)));
        }
    }

    /// Lifts the throttling of reads or writes.
    pub(crate) fn resume(&mut self, slot: u32, AllowedIo { reads, writes }: AllowedIo) {
        let Some(connection) = self.slab.get(slot) else { return };
        if (connection.throttled && reads) || (connection.blocked && writes) {
            connection.throttled = !reads;
            connection.blocked = !writes;
            self.queue(slot);
        }
    }

    /// Removes the inbox, timer and rate limiter of a closed connection.
    pub(crate) fn clear_state(&mut self, slot: u32) {
        self.rate_limiters.remove(slot);
        self.suspended.remove(&slot);
        if let Some(inbox) = self.take_inbox(slot) {
            self.recycle_inbox(inbox);
        }
        if let Some(connection) = self.slab.get(slot) {
            let armed = connection.armed.take();
            self.timers.set(slot, armed, None);
        }
    }

    /// Arms a connection's timer, unless it is already armed for an earlier time.
    pub(crate) fn arm(&mut self, slot: u32, deadline: Option<Instant>) {
        let Some(connection) = self.slab.get(slot) else { return };
        let Some(deadline) = deadline else { return };
        let armed = connection.armed;
        let tick = self.timers.tick(deadline);
        if armed.is_none_or(|armed| tick < armed) {
            connection.armed = Some(tick);
            self.timers.set(slot, armed, Some(tick));
        }
    }

    /// Sends the batched messages to the other workers' queues.
    pub(crate) fn flush_to_worker_queues(&mut self) {
        if self.outgoing_bytes == 0 {
            return;
        }
        for (worker, (messages, bytes)) in self.outgoing.iter_mut().enumerate() {
            if !messages.is_empty() {
                self.worker_queues.send(worker, messages, std::mem::take(bytes));
            }
        }
        self.outgoing_bytes = 0;
    }

    /// Batches a message for another worker.
    pub(crate) fn post(&mut self, worker: usize, message: WorkerMessage<C>, bytes: usize) {
        if let Some((messages, gathered)) = self.outgoing.get_mut(worker) {
            messages.push(message);
            *gathered += bytes;
            self.outgoing_bytes += bytes;
        }
    }

    /// Returns `true` if a local client watches connects and disconnects.
    pub(crate) fn is_watched(&self) -> bool {
        self.worker_queues.is_watched()
    }

    /// Returns `true` if a client trace is active.
    pub(crate) fn is_traced(&self) -> bool {
        self.worker_queues.is_traced()
    }

    /// Returns the active client traces.
    pub(crate) fn traces(&self) -> ClientTraces {
        self.worker_queues.traces()
    }

    /// Batches a message for the local clients.
    pub(crate) fn post_to_local_clients(&mut self, message: WorkerMessage<C>) {
        self.post(self.worker_queues.local_index(), message, MESSAGE_OVERHEAD);
    }

    /// Returns the inbox of a connection of this worker, unless its session has ended.
    #[inline]
    fn inbox(&mut self, conn: ConnId) -> Option<&mut Inbox> {
        let connection = self.slab.find(conn).filter(|connection| connection.session.is_some())?;
        Some(inbox(connection, &mut self.pool, &mut self.with_inbox, conn.slot))
    }

    fn push_event(&mut self, conn: ConnId, event: InboxEvent) {
        if let Some(inbox) = self.inbox(conn) {
            inbox.push_event(event);
        }
    }

    /// Puts a delivery into the inbox of one of this worker's connections. A transient message is
    /// dropped if the connection is over its pending-bytes limit.
    fn push_delivery(&mut self, conn: ConnId, delivery: Delivery) {
        let Some(connection) = self.slab.find(conn) else { return };
        if connection.session.is_none() {
            return;
        }

        let message = &*delivery.message;
        let subject_bytes = message.subject().map_or(0, |subject| subject.as_bytes().len());
        let mut bytes = DELIVERY_BYTES + subject_bytes + record_bytes(&message.record);
        if let Matched::Many(numbers) = &delivery.matched {
            bytes = match self.policies.get(usize::from(connection.protocol)) {
                // A protocol that closes slow receivers also sends a separate copy of the message
                // for each matching subscription. The others send one copy.
                Some(SlowReceiver::Close) => bytes.saturating_mul(numbers.len()),
                Some(SlowReceiver::Drop) | None => bytes + SUBSCRIPTION_BYTES * numbers.len(),
            };
        }

        let mut inbox = inbox(connection, &mut self.pool, &mut self.with_inbox, conn.slot);
        // Only transient (live) messages can be dropped. Skip their limit check while the inbox
        // stays within `admitted_bytes`, a size that an earlier check has found to be safe.
        if inbox.bytes + bytes > inbox.admitted_bytes && delivery.is_live() {
            if !self.admit_transient(conn, &delivery, bytes) {
                return;
            }
            // The check has borrowed the whole table, so the inbox must be looked up again.
            let Some(Connection { inbox: Some(same), .. }) = self.slab.get(conn.slot) else {
                return;
            };
            inbox = same;
        }

        inbox.deliveries.push(delivery);
        inbox.bytes += bytes;
        self.pending += 1;
        // A full inbox tells the worker to drain the inboxes before it has finished its reads.
        self.full |= inbox.bytes > INBOX_BYTES;
    }
}

/// Estimates the encoded size of a record, with the properties that a publisher can make large.
#[inline]
fn record_bytes(record: &Record) -> usize {
    let Some(properties) = record.properties.as_deref() else { return record.size() };
    let Properties { content_type, correlation, message_id, reply_to, raw, .. } = properties;
    let length = |text: &Option<bytes::Bytes>| text.as_ref().map_or(0, bytes::Bytes::len);
    let fields = record.size() + length(content_type) + length(correlation) + length(message_id);
    // The raw block repeats the headers, and can have more.
    fields.max(raw.as_ref().map_or(0, |raw| raw.block.len()))
        + reply_to.as_ref().map_or(0, Address::memory)
}

/// Returns the size of a reply of which one connection can await many, or many connections one.
fn reply_bytes(reply: &Reply) -> usize {
    if let Reply::Read(outcomes) = reply {
        outcomes.iter().flat_map(|outcome| &outcome.batches).map(|batch| batch.len()).sum()
    } else if let Reply::TailBatch(batch) = reply {
        batch.memory()
    } else if let Reply::Browsed(page) = reply {
        page.messages.iter().map(|(message, _)| message.memory()).sum()
    } else if let Reply::Service(record) = reply {
        record.size()
    } else if let Reply::Coordinator(body) = reply {
        body.len()
    } else {
        0
    }
}

/// Returns the connection's inbox. A new inbox is taken from the pool and recorded in `with_inbox`.
#[inline(always)]
fn inbox<'a>(
    connection: &'a mut Connection,
    pool: &mut Pool,
    with_inbox: &mut Vec<u32>,
    slot: u32,
) -> &'a mut Inbox {
    match &mut connection.inbox {
        Some(inbox) => inbox,
        none => {
            with_inbox.push(slot);
            none.insert(pool.pop().unwrap_or_default())
        }
    }
}

impl<C> ConnectionSink for ConnectionTable<C> {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.delivered = self.delivered.wrapping_add(1);
        if conn.worker == self.worker {
            let delivery = self.round_trip.delivery(delivery);
            self.push_delivery(conn, delivery);
        } else if let Some(queue) = self.diversion(broker_api::ShardId::META, conn) {
            self.push_diverted(&*queue, delivery);
        } else {
            let bytes = MESSAGE_OVERHEAD + delivery.message.record.size();
            self.post(usize::from(conn.worker), WorkerMessage::Deliver(conn, delivery), bytes);
        }
    }

    fn reply(&mut self, conn: ConnId, token: RequestId, reply: Reply) {
        if conn.worker == self.worker {
            if let Reply::Published(published) = reply {
                self.published(conn, token, published);
                return;
            }
            // Many waiting requests can complete at once, and an inbox is not charged.
            self.reply_bytes += reply_bytes(&reply);
            self.full |= self.reply_bytes > INBOX_BYTES;
            self.push_event(conn, InboxEvent::Reply(token, self.round_trip.reply(reply)));
        } else {
            let message = WorkerMessage::Reply(conn, token, Box::new(reply));
            self.post(usize::from(conn.worker), message, MESSAGE_OVERHEAD);
        }
    }

    fn published(&mut self, conn: ConnId, token: RequestId, published: Published) {
        if conn.worker != self.worker {
            self.reply(conn, token, Reply::Published(published));
        } else if let Some(inbox) = self.inbox(conn) {
            inbox.push_published(token, published);
        }
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        if conn.worker == self.worker {
            self.push_event(conn, InboxEvent::Notice(self.round_trip.notice(notice)));
        } else {
            self.post(
                usize::from(conn.worker),
                WorkerMessage::Notice(conn, notice),
                MESSAGE_OVERHEAD,
            );
        }
    }

    fn flush(&mut self) {
        self.flush_to_worker_queues();
    }

    fn set_rate_limit(&mut self, conn: ConnId, limits: &[RateLimit]) {
        let Some(connection) = self.slab.find(conn) else { return };
        let limits = self.shared.settings.limits.with_port_rates(connection.admission.port, limits);
        // Lift any throttling that the old rate caused.
        self.resume(conn.slot, AllowedIo::BOTH);
        if limits.is_empty() {
            self.rate_limiters.remove(conn.slot);
            return;
        }

        let now = Instant::now();
        let buckets = self.worker_queues.rates.buckets(&limits, now);
        self.rate_limiters.insert(conn.slot);
        self.charge(conn.slot, |limiter| limiter.set_buckets(buckets, now));
    }

    fn suspend_requests(&mut self, conn: ConnId, is_suspended: bool) {
        // The last requests of a closed session are not suspended.
        if self.slab.find(conn).is_none_or(|connection| connection.session.is_none()) {
            return;
        }
        if is_suspended {
            self.suspended.insert(conn.slot);
        } else if self.suspended.remove(&conn.slot) {
            self.queue(conn.slot);
        }
    }

    fn should_yield(&self, conn: ConnId) -> bool {
        self.delivered >= RUN_DELIVERIES || self.should_drain() || self.is_suspended(conn.slot)
    }

    fn on_slow_work(&mut self) {
        self.delivered = self.delivered.wrapping_add(RUN_DELIVERIES);
    }

    fn count_routed(&mut self, conn: ConnId, to_streams: usize, to_queues: usize) {
        if conn.worker == self.worker
            && let Some(connection) = self.slab.find(conn)
            && let Some(totals) =
                self.shared.counters.protocols.get(usize::from(connection.protocol))
        {
            totals.count_routed(to_streams, to_queues);
        }
    }
}

impl<C> ConnectionTable<C> {
    /// Returns `true` if this worker should stop reading the sockets of a tenant, because another
    /// worker has too many waiting messages.
    pub(crate) fn is_congested(&self, tenant: TenantId) -> bool {
        let behind = self.worker_queues.others_congested(usize::from(self.worker), tenant);
        if behind {
            self.shared.counters.backpressure.fetch_add(1, Ordering::Relaxed);
        }
        behind
    }

    /// Returns the peer address and TLS details of a connection.
    pub(crate) fn peer_info(&mut self, conn: ConnId) -> PeerInfo {
        let Some(connection) = self.slab.find(conn) else { return PeerInfo::default() };
        let listener = self.shared.settings.node.get().listener(connection.admission.port);
        PeerInfo {
            remote: connection.remote(),
            encrypted: connection.is_encrypted(),
            certificate: connection.certificate(),
            login_methods: listener.login_methods,
        }
    }

    /// Takes all messages from this worker's queue.
    pub(crate) fn receive(&self, into: &mut Vec<WorkerMessage<C>>) {
        self.worker_queues.receive(usize::from(self.worker), into);
    }
}
