//! Enqueues messages, dispatches them to consumers, and serves pull requests.

use std::sync::Arc;

use broker_api::{
    ConnId, Delivery, Limit, Matched, Message, MessageEvent, Notice, Overflow, Pull, Pulled, Reply,
    RequestError,
};
use bytes::Bytes;
use model::budget::PressureLevel;
use model::record::DeadLetterReason;

use super::assignments::{ASSIGNED_BYTES, ASSIGNED_BYTES_MAX, Assignment};
use super::clients::UnackedDelivery;
use super::entry::QueueEntry;
use super::expiry::EXPIRE_MAX;
use super::room::Reservation;
use super::{Queue, QueueEvent, QueueTimer, Queues};
use crate::connections::ConnectionStates;
use crate::context::ids::QueueId;
use crate::context::random::next_random;
use crate::context::sink::ReplyTo;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};
use crate::drops::{DropKind, DropSite, count_drops};
use crate::routing::groups::is_shared_queue;

/// Maximum number and size of one queue's deliveries per event-loop iteration. Between iterations,
/// a connection with a full socket can be paused.
const DISPATCH_MAX: usize = 256;
const DISPATCH_BYTES: usize = 256 * 1024;

/// The memory of a durable queue's transient messages above which it stores further ones, in bytes.
const SPILL_BYTES: usize = 8 << 20;

/// A queue that accepts a message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueTarget {
    pub(crate) queue: QueueId,
    /// The message's priority level in that queue.
    pub(crate) priority: u8,
    /// The queue also stores non-persistent messages.
    pub(crate) store_all: bool,
    /// The queue offset of a published message, once its reference is stored.
    pub(crate) offset: Option<u64>,
}

/// The decisions of all target queues about a message that is being published.
#[derive(Debug, Default)]
pub(crate) struct QueueTargets {
    /// The queues that get the message. A full queue that dead-letters it is one of them, so that
    /// the message is stored until its dead letter is.
    pub(crate) accepted: Vec<QueueTarget>,
    /// At least one of these queues is full, and is going to dead-letter the message.
    pub(crate) overflows: bool,
    /// At least one full queue rejects the message.
    pub(crate) rejected: bool,
    /// One of these queues would accept the message if it were empty.
    pub(crate) can_fit_later: bool,
    /// The message or one of the queues has a TTL.
    pub(crate) has_ttl: bool,
    /// Earlier messages of the same publisher have not entered their queues yet.
    pub(crate) must_wait: bool,
    /// One of the accepting queues stores the message even if it is not persistent.
    pub(crate) must_store: bool,
    /// One of the accepting queues is a stream queue.
    pub(crate) has_streams: bool,
    /// The room of the message in the accepting queues, if they cannot reject it later.
    pub(crate) reservation: Option<Box<Reservation>>,
}

/// The result of enqueuing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushResult {
    Accepted,
    /// The queue's own length limit rejected the message.
    Rejected,
    /// The same, and the queue has dead-lettered the message.
    DeadLettered,
    /// The queue has used up its share of the memory for transient messages.
    NoMemory,
    /// The queue was deleted after the message was routed.
    NoQueue,
}

/// Whether the next message of a queue has waited there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Head {
    /// It has just entered an empty queue, so it is delivered even with a TTL of zero.
    JustArrived,
    Waited,
}

impl Queues {
    /// Determines which of the queues accept a message, and its priority level in each.
    pub(crate) fn select_targets(
        &self,
        queues: &[QueueId],
        message: &Message,
    ) -> Result<QueueTargets, RequestError> {
        if !self.has_capacity() {
            return Err(RequestError::Limit(Limit::MessagesInAllQueues));
        }

        let properties = message.record.properties.as_deref();
        let priority = properties.and_then(|p| p.priority);
        let bytes = message.record.value.as_ref().map_or(0, Bytes::len) as u64;
        let has_ttl = properties.is_some_and(|p| p.expires_at_ms.is_some());

        let accepted = Vec::with_capacity(queues.len());
        let mut targets = QueueTargets { accepted, has_ttl, ..QueueTargets::default() };
        for id in queues {
            // The queue can have been deleted since the message was routed.
            let Some(queue) = self.get(*id) else { continue };
            let options = queue.declaration.options();
            if queue.would_drop(bytes) {
                targets.rejected = true;
                let fits_when_empty = !queue.is_over(1, bytes);
                targets.can_fit_later |= fits_when_empty;
                continue;
            }

            targets.overflows |= queue.would_reject(bytes);
            targets.has_ttl |= options.message_ttl_ms.is_some();
            let priority = queue.priority_level(priority);
            let store_all = options.store_all && id.is_durable();
            targets.must_store |= store_all;
            targets.has_streams |= options.is_stream;
            targets.accepted.push(QueueTarget { queue: *id, priority, store_all, offset: None });
        }
        Ok(targets)
    }

    /// Removes the stream queues from the accepting queues, and returns their names. Their ids are
    /// added to `taken`.
    pub(crate) fn take_stream_targets(
        &self,
        targets: &mut QueueTargets,
        taken: &mut Vec<QueueId>,
    ) -> Vec<Bytes> {
        let mut names = Vec::new();
        targets.accepted.retain(|target| {
            let queue =
                self.get(target.queue).filter(|queue| queue.declaration.options().is_stream);
            let Some(queue) = queue else { return true };
            taken.push(target.queue);
            names.push(queue.declaration.name.clone());
            false
        });
        names
    }

    /// Makes the durable queues that are short of memory store a transient message (ADR 72). The
    /// queues of shared subscriptions have limits of their own.
    pub(crate) fn spill(&self, targets: &mut QueueTargets) {
        // A queue can use the memory that is still free, so it spills well before that.
        let limit = SPILL_BYTES.min(self.transient_max().saturating_sub(self.transient_bytes) / 2);
        let is_short = |queue: &Queue| {
            // The messages in the reorder buffers can all enter this queue, and they then also
            // reduce the free memory.
            queue.transient_bytes + 2 * self.reorder_bytes >= limit
                && !is_shared_queue(&queue.declaration.name)
        };

        for target in targets.accepted.iter_mut().filter(|target| target.queue.is_durable()) {
            target.store_all |= self.get(target.queue).is_some_and(is_short);
            targets.must_store |= target.store_all;
        }
    }

    /// Returns the durable queues that accept a batch. Full queues that would drop its records are
    /// left out.
    pub(crate) fn durable_targets(&self, queues: &[QueueId]) -> Vec<QueueTarget> {
        let takes = |id: &QueueId| self.get(*id).is_some_and(|queue| !queue.would_drop(0));
        let accepting = queues.iter().copied().filter(|id| id.is_durable() && takes(id));
        accepting
            .map(|queue| QueueTarget { queue, priority: 0, store_all: false, offset: None })
            .collect()
    }

    /// Appends a message to a queue and dispatches it.
    pub(crate) fn push(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        id: QueueId,
        entry: QueueEntry,
        client_hash: impl FnOnce(ConnId) -> Option<u64>,
    ) -> PushResult {
        let Some(queue) = self.map.get(&id) else { return PushResult::NoQueue };
        let options = queue.declaration.options();
        let dead_letters_overflow = options.overflow == Overflow::RejectPublishDlx;
        // An admitted message exceeds the limit only if the alternative is to lose it.
        let can_reject =
            !entry.is_admitted || (dead_letters_overflow && options.dead_letter.is_some());
        let is_rejected = can_reject && queue.would_reject(entry.bytes());

        // A rejected message is charged too, because its settlement releases the memory.
        if !self.charge(id, &entry) {
            let reason = "the memory for its transient messages is used up; consume faster, use a \
                          durable queue, or raise memory.budget";
            count_drops(cx, DropKind::NoMemory, 1, DropSite::Queue(self.name_of(id)), reason);
            return PushResult::NoMemory;
        }

        if is_rejected {
            if dead_letters_overflow {
                self.dead_letter_overflow(cx, timers, id, entry);
                return PushResult::DeadLettered;
            }
            self.acknowledge(id, &entry);
            timers.flush_soon(cx);
            return PushResult::Rejected;
        }

        self.enqueue(cx, timers, connections, id, entry, client_hash)
    }

    /// Adds an accepted message to the backlog, dispatches the queue, and enforces its limits.
    #[inline]
    fn enqueue(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        id: QueueId,
        mut entry: QueueEntry,
        client_hash: impl FnOnce(ConnId) -> Option<u64>,
    ) -> PushResult {
        let random = next_random(&mut self.random);
        let Some(queue) = self.map.get_mut(&id) else {
            debug_assert!(false, "the queue has just accepted the message");
            return PushResult::NoQueue;
        };
        queue.meter.add(cx.now().unix_ms, MessageEvent::Publish, 1);

        let is_stamped = entry.message().is_some_and(|message| has_queue_ttl(message));
        if let Some(message) = entry.message().cloned() {
            entry.key = queue.strategy.key(random, &message, client_hash);
            let ttl_ms = queue.declaration.options().message_ttl_ms;
            let needs_clock = ttl_ms.is_some() || is_stamped;
            let clock_ms = if needs_clock { cx.engine().clock_ms() } else { 0 };
            entry.set_expiry(&message, ttl_ms, clock_ms);
        }

        // A stored message stays in memory only if it is delivered next, or if the cache has room.
        let was_empty = queue.backlog.ready() == 0;
        let has_consumers = queue.consumers() > 0;
        let is_next = was_empty && has_consumers && !self.cache.is_full();
        let stays_cached = is_next
            || (self.cache.admits(has_consumers)
                && cx.budget().level() < PressureLevel::ShrinkCaches);
        if !stays_cached {
            entry.evict();
        }

        let expires = entry.expires_ms().is_some();
        queue.timed |= expires;
        // A client's batch is stored unchanged, so the reference must keep the expiry time.
        let unstamped = if expires && !is_stamped { Some(entry.clone()) } else { None };
        queue.backlog.push(entry);
        let was_over_limit = queue.must_drop_head();
        if let Some(entry) = unstamped {
            self.record_state(id, &entry);
            timers.flush_soon(cx);
        }

        let head = if was_empty { Head::JustArrived } else { Head::Waited };
        self.dispatch_ready(cx, timers, connections, id, head);
        // The dispatch can have brought the queue back within its limits.
        if expires || (was_over_limit && self.is_over(id)) {
            self.enforce_limits(cx, timers, id);
        }
        PushResult::Accepted
    }

    fn is_over(&self, id: QueueId) -> bool {
        self.get(id).is_some_and(Queue::must_drop_head)
    }

    /// Assigns ready messages to the consumers that have capacity.
    pub(crate) fn dispatch(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        id: QueueId,
    ) {
        self.dispatch_ready(cx, timers, connections, id, Head::Waited);
        self.finish_drains(cx, id);
    }

    /// Makes a queue dispatch in a later iteration. A queue has at most one such event at a time.
    pub(crate) fn schedule_dispatch(&mut self, cx: &impl EventContext<QueueEvent>, id: QueueId) {
        if let Some(queue) = self.get_mut(id)
            && !queue.is_dispatch_scheduled
        {
            queue.is_dispatch_scheduled = true;
            cx.post(cx.worker(), QueueEvent::Dispatch(id));
        }
    }

    /// Handles [`QueueEvent::Dispatch`].
    pub(crate) fn continue_dispatch(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        id: QueueId,
    ) {
        // The queue can have been deleted since the event was posted.
        let Some(queue) = self.get_mut(id) else { return };
        queue.is_dispatch_scheduled = false;
        self.after_requeue(cx, timers, connections, id);
    }

    /// Assigns ready messages to consumers on any worker, until no message or no consumer with
    /// capacity is left. It does nothing if the queue has been deleted.
    fn dispatch_ready(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        id: QueueId,
        mut next_head: Head,
    ) {
        let mut bytes = 0;
        for _ in 0..DISPATCH_MAX {
            if bytes >= DISPATCH_BYTES {
                break;
            }
            let head = next_head;
            next_head = Head::Waited;

            let Some(queue) = self.map.get_mut(&id) else { return };
            let Some(index) = queue.next_consumer(connections, &self.clients) else { return };
            let consumer = queue.consumers.get(index);
            let conn = consumer.conn;
            let number = consumer.number;
            let windows = if consumer.no_ack { None } else { Some(consumer.windows.clone()) };
            let uses_credit = consumer.credit.is_some();

            // A worker that has too much to deliver continues this dispatch once it has caught up.
            let is_urgent = head == Head::JustArrived && queue.has_limits();
            let limit = if is_urgent { ASSIGNED_BYTES_MAX } else { ASSIGNED_BYTES };
            if conn.worker != cx.worker() && self.wait_for_worker(id, conn.worker, limit) {
                return;
            }

            // If a message remains, its load or the queue's timer continues the dispatch.
            let Some((entry, message)) = self.next_entry(cx, timers, id, head) else { return };
            let Some(queue) = self.map.get_mut(&id) else {
                debug_assert!(false, "taking a message does not delete its queue");
                return;
            };
            queue.consumers.advance(index);
            let is_last = queue.backlog.ready() == 0;
            if !cx.authorize_queued(conn, &message) {
                // The consumer is cancelled, and the entry stays for the other consumers.
                self.put_back(id, entry);
                self.remove_consumer(cx, conn, number);
                cx.sink().notice(conn, Notice::ConsumerCancelled(number));
                continue;
            }

            bytes += message.record.size();
            self.assign(
                cx,
                timers,
                Assignment { queue: id, entry, message, conn, number, windows, uses_credit },
            );

            if is_last {
                return;
            }
            if cx.turn_steps().is_spent() {
                break;
            }
        }
        // Continue in the next iteration, after slow connections have been paused.
        self.schedule_dispatch(cx, id);
    }

    /// Returns an entry that was taken but not delivered to its position.
    pub(super) fn put_back(&mut self, id: QueueId, entry: QueueEntry) {
        if let Some(queue) = self.get_mut(id) {
            queue.backlog.put_back(entry);
        }
    }

    /// Counts a message as delivered, and returns its delivery. Without prefetch windows, it needs
    /// no acknowledgement and leaves the queue.
    pub(super) fn record_delivery(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<QueueTimer>>,
        assignment: Assignment,
        event: MessageEvent,
    ) -> Delivery {
        let Assignment { queue: id, mut entry, message, conn, number, windows, uses_credit } =
            assignment;
        let tag = entry.tag(id);
        let needs_ack = windows.is_some();

        let mut reported_deliveries = None;
        if let Some(queue) = self.count(cx, id, event, 1) {
            if needs_ack {
                queue.unacked += 1;
            }
            if uses_credit || queue.declaration.options().report_delivery_count {
                reported_deliveries = Some(entry.deliveries);
            }
        }
        cx.counters().add_deliveries(&message, 1);

        let redelivered = entry.redelivered;
        if redelivered {
            self.count(cx, id, MessageEvent::Redeliver, 1);
            if let Some(queue_offset) = entry.queue_offset() {
                self.stop_awaiting(cx, timers, id, queue_offset);
            }
        }

        // The flush stores the new delivery count or the settlement.
        if entry.queue_offset().is_some() || !needs_ack {
            timers.flush_soon(cx);
        }
        if let Some(windows) = windows {
            entry.count_delivery();
            entry.evict();
            self.record_state(id, &entry);
            let unacked = UnackedDelivery { queue: id, entry, windows };
            self.clients.entry(conn).unsettled.insert(tag, unacked);
        } else {
            self.acknowledge(id, &entry);
        }

        Delivery {
            message,
            matched: Matched::One(number),
            tag: needs_ack.then_some(tag),
            redelivered,
            deliveries: reported_deliveries,
            retained: false,
            settled: !needs_ack,
            queued: true,
        }
    }

    /// Takes the next deliverable message. Messages that have expired or exceeded the delivery
    /// limit are dead-lettered on the way. Returns `None` if there is none, if it is being loaded,
    /// or if the search continues when the queue's timer fires.
    fn next_entry(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        id: QueueId,
        mut head: Head,
    ) -> Option<(QueueEntry, Arc<Message>)> {
        for _ in 0..EXPIRE_MAX {
            let queue = self.map.get_mut(&id)?;
            let options = queue.declaration.options();
            let delivery_limit = options.delivery_limit;
            let mut entry = match options.fair_priorities {
                true => queue.backlog.take_fairly()?,
                false => queue.backlog.take()?,
            };

            // A resident record is read at once. Any other one needs a load on a reader thread.
            if let Some(record) = entry.unloaded()
                && !self.loads.contains(id)
            {
                entry.supply_from(&queue.backlog.read_ahead(cx, record));
                queue.backlog.evict_if_full();
            }
            if let Some(record) = entry.unloaded() {
                self.loads.start(cx, id, &queue.backlog, record, entry.bytes());
                queue.backlog.put_back(entry);
                return None;
            }
            let Some(message) = entry.message().cloned() else {
                self.acknowledge(id, &entry);
                timers.flush_soon(cx);
                let site = DropSite::Queue(self.name_of(id));
                let reason = "its record is damaged or no longer stored";
                count_drops(cx, DropKind::Undecodable, 1, site, reason);
                continue;
            };

            // A restored entry may have no size yet, and it can be requeued.
            entry.set_bytes(message.record.value.as_ref().map_or(0, Bytes::len));
            if !entry.is_expiry_known() {
                queue.restore_expiry(&mut entry, &message);
            }

            let has_waited = head == Head::Waited;
            head = Head::Waited;
            // No limit applies to a message that a client held at a handover.
            if entry.queue_offset().is_some_and(|offset| queue.awaited.contains(offset)) {
                return Some((entry, message));
            }
            let is_expired = has_waited
                && entry.expires_ms().is_some_and(|expiry| expiry <= cx.engine().clock_ms());
            if is_expired {
                self.dead_letter(cx, timers, id, entry, DeadLetterReason::Expired);
            } else if delivery_limit.is_some_and(|limit| entry.deliveries > limit) {
                self.dead_letter(cx, timers, id, entry, DeadLetterReason::DeliveryLimit);
            } else {
                return Some((entry, message));
            }
        }

        self.continue_expiry(cx, timers, id);
        None
    }

    /// Returns the id of the requested queue, if the connection can pull from it.
    fn check_pull(&self, conn: ConnId, pull: &Pull) -> Result<QueueId, RequestError> {
        let id = self.id(&pull.queue).ok_or(RequestError::NotFound)?;
        let queue = self.get(id).expect("the name index has only live ids");
        let options = queue.declaration.options();
        if queue.owner.is_some_and(|owner| owner != conn) {
            Err(RequestError::Locked)
        } else if options.no_pull {
            Err(RequestError::InUse)
        } else if options.is_stream {
            Err(RequestError::Reserved)
        } else {
            Ok(id)
        }
    }

    /// Replies with the next message of a queue, or with none if the queue is empty.
    pub(crate) fn pull(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        reply_to: ReplyTo,
        pull: &Pull,
    ) {
        let conn = reply_to.conn;
        let id = match self.check_pull(conn, pull) {
            Ok(id) => id,
            Err(error) => {
                cx.reject(reply_to, error);
                return;
            }
        };

        // The pulled message must not overtake those that are already assigned to this connection.
        self.deliver_assigned(cx, timers);
        self.mark_used(cx, timers, id);
        let Some((entry, message)) = self.next_entry(cx, timers, id, Head::Waited) else {
            if self.get(id).is_some_and(|queue| queue.backlog.ready() > 0) {
                // The next message is being loaded, or expired messages are still being removed.
                self.loads.delay_pull(cx, id, reply_to, pull);
            } else {
                self.count(cx, id, MessageEvent::GetEmpty, 1);
                cx.reply(reply_to, Reply::Pulled(None));
            }
            return;
        };
        if !cx.authorize_queued(conn, &message) {
            self.put_back(id, entry);
            cx.reject(reply_to, RequestError::PermissionDenied);
            return;
        }

        self.enforce_limits(cx, timers, id);
        let remaining = self.get(id).map_or(0, |queue| queue.len() as u64);

        // A pull has no consumer, so it occupies no prefetch window and matches no number.
        let windows = if pull.no_ack { None } else { Some(Arc::default()) };
        let assignment =
            Assignment { queue: id, entry, message, conn, number: 0, windows, uses_credit: false };
        let mut delivery =
            self.record_delivery(cx, timers, assignment, MessageEvent::get(!pull.no_ack));
        delivery.matched = Matched::Many(Box::default());
        let pulled = Pulled { delivery, remaining };
        cx.reply(reply_to, Reply::Pulled(Some(Box::new(pulled))));
    }
}

/// Returns `true` if [`start_queue_ttl`] has stamped the message.
pub(super) fn has_queue_ttl(message: &Message) -> bool {
    message.record.properties.as_ref().is_some_and(|p| p.queue_ttl.is_some())
}

/// Stamps a record with its enqueue time and TTL, so that expiry uses the engine's clock instead of
/// the wall clock.
pub(crate) fn start_queue_ttl(cx: &impl Context, record: &mut model::record::Record) {
    let properties = record.properties_mut();
    let remaining_ms =
        properties.expires_at_ms.map(|expiry| expiry.saturating_sub(cx.now().unix_ms));
    properties.queue_ttl = Some(model::record::QueueTtl {
        since_ms: cx.engine().clock_ms(),
        ttl_ms: remaining_ms.map(|remaining| u64::try_from(remaining).unwrap_or(0)),
    });
}
