//! Messages in and out of queues: pushed, handed to consumers, pulled.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::budget::PressureLevel;
use model::record::DeadLetterReason;
use protocol::{
    ConnId, Delivery, DeliveryTag, Matched, Message, Pull, Pulled, Reply, RequestError, RequestId,
};
use storage::{LogId, ReadError, ReadLimits};

use super::backlog::Backlog;
use super::{QueueEntry, is_durable};
use crate::completion::{BrokerEvent, EventKind};
use crate::conns::{ConnectionStates, UnackedDelivery};
use crate::home::hash;
use crate::sessions::Sessions;
use crate::state::BrokerState;
use crate::stats::add;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// Deliveries of one queue in one turn, and bytes of them: a connection that has more to write than
/// its socket takes can tell so in between.
const DISPATCH_MAX: usize = 256;
const DISPATCH_BYTES: usize = 256 * 1024;
/// When a log is read again that could not be read.
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The message of an item.
pub(crate) enum LoadResult {
    /// It, and what else its batch holds if that was read for it.
    Found(Arc<Message>, Vec<(u64, Arc<Message>)>),
    /// There is none, or none that can be read by anyone.
    Missing,
    /// Storage cannot say now.
    Unreadable,
}

/// The message of an item, read from its log if it is not in memory.
pub(crate) fn load_entry(cx: &RequestContext<'_>, entry: &QueueEntry) -> LoadResult {
    if let Some(message) = entry.message() {
        return LoadResult::Found(message.clone(), Vec::new());
    }
    let Some((log, offset)) = entry.stored_at() else { return LoadResult::Missing };
    load_at(cx, log, offset, true)
}

/// The message of a record; one that is out of sight too if it is `held`.
pub(crate) fn load_at(
    cx: &RequestContext<'_>,
    log: LogId,
    offset: u64,
    include_pinned: bool,
) -> LoadResult {
    let limits = ReadLimits { max_bytes: 1, include_pinned };
    let batches = match cx.shared.engine.read(log, offset, limits) {
        Ok(batches) => batches,
        Err(ReadError::NoLog | ReadError::OutOfRange { .. }) => return LoadResult::Missing,
        Err(ReadError::Unreadable(_)) => return LoadResult::Unreadable,
    };
    let batch = batches.iter().find(|batch| batch.base <= offset && offset <= batch.last);
    let batch =
        batch.map(|batch| crate::message::messages_of_batch(batch, offset)).unwrap_or_default();
    match batch.first() {
        Some((at, message)) if *at == offset => LoadResult::Found(message.clone(), batch),
        Some(_) | None => LoadResult::Missing,
    }
}

impl Backlog {
    /// The message of an item that was taken out. What comes right after it in its batch is kept
    /// for its turn.
    fn load(&mut self, cx: &RequestContext<'_>, entry: &QueueEntry) -> LoadResult {
        let loaded = load_entry(cx, entry);
        if let (LoadResult::Found(_, batch), Some((log, _))) = (&loaded, entry.stored_at()) {
            self.fill(entry.priority, log, batch);
        }
        loaded
    }
}

/// A queue that takes a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueTarget {
    pub(crate) queue: u64,
    /// The message's priority in it.
    pub(crate) priority: u8,
}

/// Where queues stand to a message that is about to be published.
#[derive(Debug, Default)]
pub(crate) struct QueueTargets {
    pub(crate) accepted: Vec<QueueTarget>,
    /// Queues that are full and give up what they refuse.
    pub(crate) dead_lettered: Vec<u64>,
    /// A queue is full and refuses it.
    pub(crate) rejected: bool,
    /// Its time in queues is limited.
    pub(crate) has_ttl: bool,
    /// Others of its publisher are on their way to queues and come before it.
    pub(crate) must_wait: bool,
}

/// What a queue did with a message that was on its way to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushResult {
    Accepted,
    /// By its own limits.
    Rejected,
    /// What nobody reads there already takes its part of the memory.
    NoMemory,
}

/// The hash of what the client of a connection calls itself, if it has a session.
fn client_hash(connections: &ConnectionStates, sessions: &Sessions, conn: ConnId) -> Option<u64> {
    sessions.name_of(connections.get(conn)?.session()?).map(hash)
}

impl BrokerState {
    /// The hash of what the client of a connection calls itself, if it has a session.
    pub(crate) fn client_hash(&self, conn: ConnId) -> Option<u64> {
        client_hash(&self.connections, &self.sessions, conn)
    }

    /// Which of these queues take a message, with its lane in each.
    pub(crate) fn select_queues(
        &self,
        queues: &[u64],
        message: &Message,
    ) -> Result<QueueTargets, RequestError> {
        if !self.queues.has_capacity() {
            return Err(RequestError::Limit("messages in queues"));
        }
        let properties = message.record.properties.as_deref();
        let priority = properties.and_then(|p| p.priority);
        let bytes = message.record.value.as_ref().map_or(0, Bytes::len) as u64;
        let has_ttl = properties.is_some_and(|p| p.expires_at_ms.is_some());
        let must_wait = message
            .publisher
            .is_some_and(|conn| self.queues.lines.must_wait(conn, &self.queues.budget));
        let mut targets = QueueTargets { has_ttl, must_wait, ..QueueTargets::default() };
        for id in queues {
            let Some(queue) = self.queues.get(*id) else { continue };
            let options = queue.declaration.options();
            if queue.would_reject(bytes) {
                targets.rejected = true;
                if options.overflow == protocol::Overflow::RejectPublishDlx {
                    targets.dead_lettered.push(*id);
                }
                continue;
            }
            targets.has_ttl |= options.message_ttl_ms.is_some();
            targets
                .accepted
                .push(QueueTarget { queue: *id, priority: queue.priority_level(priority) });
        }
        Ok(targets)
    }

    /// The durable queues among these that take a batch: full ones that refuse get no reference.
    pub(crate) fn durable_targets(&self, queues: &[u64]) -> Vec<u64> {
        let takes = |id: &u64| self.queues.get(*id).is_some_and(|queue| !queue.would_reject(0));
        queues.iter().copied().filter(|id| is_durable(*id) && takes(id)).collect()
    }

    /// A message for a queue, at its end.
    pub(crate) fn push(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        mut entry: QueueEntry,
    ) -> PushResult {
        let Some(queue) = self.queues.map.get(&id) else { return PushResult::Accepted };
        let options = queue.declaration.options();
        let rejected = queue.would_reject(entry.bytes());
        let dead_letters = rejected && options.overflow == protocol::Overflow::RejectPublishDlx;
        let ttl = options.message_ttl_ms;
        if !self.queues.reserve(id, &entry) {
            add(&cx.shared.counters.dropped, 1);
            return PushResult::NoMemory;
        }
        if rejected {
            // It was on its way when the queue became full.
            if dead_letters {
                self.dead_letter(cx, id, entry, DeadLetterReason::MaxLength);
            } else {
                self.queues.acknowledge(id, &entry);
                self.flush_soon(cx);
            }
            return PushResult::Rejected;
        }
        let random = self.random();
        let Some(queue) = self.queues.map.get_mut(&id) else { return PushResult::Accepted };
        if let Some(message) = entry.message().cloned() {
            let client = |conn| client_hash(&self.connections, &self.sessions, conn);
            entry.key = queue.strategy.key(random, &message, client);
            let clocked = ttl.is_some() || has_queue_ttl(&message);
            let clock = if clocked { cx.shared.engine.clock_ms() } else { 0 };
            entry.set_expiry(&message, ttl, clock);
        }
        if cx.shared.resources.budget.level() >= PressureLevel::ShrinkCaches {
            entry.evict();
        }
        let timed = entry.expires_ms().is_some();
        queue.timed |= timed;
        let alone = queue.backlog.ready() == 0;
        queue.backlog.push(entry);
        let elsewhere = self.dispatch_ready(cx, id, alone);
        // Another worker may have somebody who waits for it.
        if (timed || self.is_over(id)) && !(alone && elsewhere) {
            self.enforce_limits(cx, id);
        }
        PushResult::Accepted
    }

    fn is_over(&self, id: u64) -> bool {
        self.queues.get(id).is_some_and(super::Queue::must_drop_head)
    }

    /// Hands ready messages to consumers that have room.
    pub(crate) fn dispatch(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        self.dispatch_ready(cx, id, false);
    }

    /// A message has just come: whoever waits for it gets it, else the queue's limits hold.
    pub(crate) fn dispatch_new(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        if !self.dispatch_ready(cx, id, true) {
            self.enforce_limits(cx, id);
        }
    }

    /// `fresh`: there is one message and it has just come, so that it is handed out even if its
    /// time is zero. Whether another worker goes on.
    fn dispatch_ready(&mut self, cx: &mut RequestContext<'_>, id: u64, fresh: bool) -> bool {
        let mut bytes = 0;
        for round in 0..DISPATCH_MAX {
            if bytes >= DISPATCH_BYTES {
                break;
            }
            let Some(queue) = self.queues.map.get_mut(&id) else { return false };
            if queue.consumers.len() == 0 || queue.backlog.ready() == 0 {
                return false;
            }
            let options = queue.declaration.options();
            let (single_active, report_count) =
                (options.single_active, options.report_delivery_count);
            let next = match single_active {
                true => queue.consumers.next_active(&self.connections),
                false => {
                    queue.consumers.next(queue.strategy, queue.backlog.key(), &self.connections)
                }
            };
            let Some(at) = next else { return false };
            let consumer = queue.consumers.get(at);
            let is_fresh = fresh && round == 0;
            let worker = consumer.conn.worker;
            if worker != cx.worker {
                // Two ways to one connection would overtake each other.
                let event =
                    if is_fresh { EventKind::DispatchNew(id) } else { EventKind::Dispatch(id) };
                cx.shared.events.post(worker, BrokerEvent(event));
                return true;
            }
            let (conn, number, no_ack) = (consumer.conn, consumer.number, consumer.no_ack);
            let windows = consumer.windows.clone();
            queue.consumers.advance(at);
            let Some((entry, message)) = self.next_entry(cx, id, is_fresh) else { return false };
            bytes += message.record.size();
            let tag = entry.tag(id);
            cx.sink.deliver(
                conn,
                Delivery {
                    message,
                    matched: Matched::One(number),
                    tag: (!no_ack).then_some(tag),
                    redelivered: entry.redelivered,
                    deliveries: report_count.then_some(entry.deliveries),
                    retained: false,
                    settled: no_ack,
                },
            );
            add(&cx.shared.counters.deliveries, 1);
            if no_ack {
                self.queues.acknowledge(id, &entry);
                self.flush_soon(cx);
            } else {
                let rare = self.connections.rare(conn);
                for window in &windows {
                    rare.windows.entry(*window).or_default().used += 1;
                }
                self.track_unacked(cx, conn, tag, entry, windows);
            }
        }
        // The rest in the next turn, when the connections have told whether they keep up.
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::Dispatch(id)));
        false
    }

    /// A delivery that is to be settled.
    fn track_unacked(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        tag: DeliveryTag,
        mut entry: QueueEntry,
        windows: Vec<u32>,
    ) {
        entry.deliveries = entry.deliveries.saturating_add(1);
        entry.evict();
        if entry.queue_offset().is_some() {
            self.queues.record_state(tag.source, &entry, 0);
            self.flush_soon(cx);
        }
        if let Some(queue) = self.queues.get_mut(tag.source) {
            queue.unacked += 1;
        }
        let unacked = UnackedDelivery { queue: tag.source, entry, windows };
        self.connections.rare(conn).unsettled.insert(tag, unacked);
    }

    /// Takes out the next message that may be handed out. Those that expired or were handed out too
    /// often leave on the way.
    fn next_entry(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        fresh: bool,
    ) -> Option<(QueueEntry, Arc<Message>)> {
        let mut fresh = fresh;
        loop {
            let queue = self.queues.map.get_mut(&id)?;
            let options = queue.declaration.options();
            let (ttl, limit) = (options.message_ttl_ms, options.delivery_limit);
            let mut entry = queue.backlog.take()?;
            let message = match queue.backlog.load(cx, &entry) {
                LoadResult::Found(message, _) => message,
                LoadResult::Missing => {
                    self.queues.acknowledge(id, &entry);
                    self.flush_soon(cx);
                    add(&cx.shared.counters.undecodable, 1);
                    continue;
                }
                LoadResult::Unreadable => {
                    queue.backlog.put_back(entry);
                    self.timer(cx, cx.now.instant + READ_RETRY_INTERVAL, TimerEvent::Queue(id));
                    return None;
                }
            };
            if !entry.is_expiry_known() {
                entry.set_expiry(&message, ttl, cx.shared.engine.clock_ms());
            }
            let is_fresh = std::mem::take(&mut fresh);
            let expired = entry.expires_ms().filter(|_| !is_fresh);
            if expired.is_some_and(|at| at <= cx.shared.engine.clock_ms()) {
                self.dead_letter(cx, id, entry, DeadLetterReason::Expired);
                continue;
            }
            if limit.is_some_and(|limit| entry.deliveries > limit) {
                self.dead_letter(cx, id, entry, DeadLetterReason::DeliveryLimit);
                continue;
            }
            return Some((entry, message));
        }
    }

    pub(crate) fn pull(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        pull: &Pull,
    ) {
        let Some(id) = self.queues.id(&pull.queue) else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        let queue = self.queues.get_mut(id).expect("an id of the index");
        if queue.owner.is_some_and(|owner| owner != conn) {
            return cx.reject(conn, request_id, RequestError::Locked);
        }
        let options = queue.declaration.options();
        if options.no_pull {
            return cx.reject(conn, request_id, RequestError::InUse);
        }
        let report_count = options.report_delivery_count;
        self.mark_used(cx, id);
        let Some((entry, message)) = self.next_entry(cx, id, false) else {
            return cx.reply(conn, request_id, Reply::Pulled(None));
        };
        self.enforce_limits(cx, id);
        let remaining = self.queues.get(id).map_or(0, |queue| queue.len() as u64);
        let tag = entry.tag(id);
        let delivery = Delivery {
            message,
            matched: Matched::Many(Box::default()),
            tag: (!pull.no_ack).then_some(tag),
            redelivered: entry.redelivered,
            deliveries: report_count.then_some(entry.deliveries),
            retained: false,
            settled: pull.no_ack,
        };
        if pull.no_ack {
            self.queues.acknowledge(id, &entry);
            self.flush_soon(cx);
        } else {
            self.track_unacked(cx, conn, tag, entry, Vec::new());
        }
        let pulled = Pulled { delivery, remaining };
        cx.reply(conn, request_id, Reply::Pulled(Some(Box::new(pulled))));
    }
}

fn has_queue_ttl(message: &Message) -> bool {
    message.record.properties.as_ref().is_some_and(|p| p.queue_ttl.is_some())
}

/// Sets when queues took a message in, so that its time there runs on the engine's clock.
pub(crate) fn start_queue_ttl(cx: &RequestContext<'_>, record: &mut model::record::Record) {
    let properties = record.properties_mut();
    let left = properties.expires_at_ms.map(|at| at.saturating_sub(cx.now.unix_ms));
    properties.queue_ttl = Some(model::record::QueueTtl {
        since_ms: cx.shared.engine.clock_ms(),
        ttl_ms: left.map(|left| u64::try_from(left).unwrap_or(0)),
    });
}
