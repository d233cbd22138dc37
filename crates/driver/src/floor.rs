//! All connections of a worker: what the broker gives goes to their inboxes from here, and what is
//! for connections of other workers is gathered for their mailboxes.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use broker::{ConnectionSink, Quota};
use model::budget::{MemoryClass, PressureLevel};
use protocol::{ConnId, Delivery, Notice, PeerInfo, Reply, RequestId, SlowReceiver};

use super::Shared;
use super::connection::{Connection, Inbox, InboxEvent};
use super::deadlines::ConnectionTimers;
use super::mailbox::{MESSAGE_OVERHEAD, Mailboxes, WorkerMessage};
use super::meter::{RateLimiter, RateLimiters};
use super::slab::Slab;
use super::tap::ClientTraces;

/// What a delivery counts in an inbox besides its record.
const DELIVERY_BYTES: usize = 64;

/// Last values come all at once after a subscription: so many times the limit may wait.
const RETAINED_FACTOR: usize = 8;

/// Deliveries in inboxes above which they are fed before more is read.
const MAX_INBOX_DELIVERIES: usize = 32 * 1024;

/// Bytes in one inbox above which it is fed before more is read.
const INBOX_BYTES: usize = 256 * 1024;

/// Bytes for other workers above which they are handed over before the end of the turn.
const MAX_OUTGOING_BYTES: usize = 1024 * 1024;

/// Under overload a receiver has this part of its usual limit.
const OVERLOAD_DIVISOR: usize = 8;

/// Empty inboxes kept.
const POOL: usize = 256;

/// A pooled inbox keeps the memory of so many deliveries.
const POOLED_DELIVERIES: usize = 1024;

/// Empty inboxes.
type Pool = Vec<Box<Inbox>>;

/// The connections of one worker and their inboxes.
#[derive(Debug)]
pub(super) struct ConnectionTable<C> {
    pub(super) worker: u16,
    pub(super) slab: Slab,
    pub(super) timers: ConnectionTimers,
    /// Connections whose socket or deadline wants something.
    pub(super) ready: VecDeque<u32>,
    /// Connections with an inbox.
    pub(super) with_inbox: Vec<u32>,
    pub(super) shared: Arc<Shared>,
    mailboxes: Arc<Mailboxes<C>>,
    policies: Vec<SlowReceiver>,
    pool: Pool,
    /// Deliveries in all inboxes.
    pending: usize,
    /// Rates of connections.
    pub(super) rate_limiters: RateLimiters,
    /// An inbox is over [`INBOX_BYTES`].
    full: bool,
    outgoing: Vec<(Vec<WorkerMessage<C>>, usize)>,
    outgoing_bytes: usize,
    /// Slow receivers have less room.
    pub(super) is_overloaded: bool,
}

impl<C> ConnectionTable<C> {
    pub(super) fn new(worker: u16, shared: Arc<Shared>, mailboxes: Arc<Mailboxes<C>>) -> Self {
        let policies = shared.settings.protocols.iter().map(|p| p.slow_receiver()).collect();
        let outgoing = (0..mailboxes.len()).map(|_| (Vec::new(), 0)).collect();
        Self {
            worker,
            slab: Slab::default(),
            timers: ConnectionTimers::new(Instant::now()),
            ready: VecDeque::new(),
            with_inbox: Vec::new(),
            shared,
            mailboxes,
            policies,
            pool: Vec::new(),
            pending: 0,
            rate_limiters: RateLimiters::default(),
            full: false,
            outgoing,
            outgoing_bytes: 0,
            is_overloaded: false,
        }
    }

    /// Puts a connection on the list of those with something to do.
    pub(super) fn queue(&mut self, slot: u32) {
        if let Some(connection) = self.slab.get(slot)
            && !connection.queued
        {
            connection.queued = true;
            self.ready.push_back(slot);
        }
    }

    /// Whether inboxes should be fed before more is read.
    pub(super) fn should_drain(&self) -> bool {
        self.full || self.pending > MAX_INBOX_DELIVERIES || self.outgoing_bytes > MAX_OUTGOING_BYTES
    }

    /// The connections with an inbox; the pressure is off when they are through.
    pub(super) fn take_ready(&mut self) -> Vec<u32> {
        self.full = false;
        std::mem::take(&mut self.with_inbox)
    }

    /// Brings what a connection counts for in the budget up to date.
    pub(super) fn account(&mut self, slot: u32) {
        let Some(connection) = self.slab.get(slot) else { return };
        let (before, now) = (connection.accounted_bytes, connection.memory());
        if before == now {
            return;
        }
        connection.accounted_bytes = now;
        let budget = &self.shared.settings.budget;
        match now.checked_sub(before) {
            Some(more) => budget.add(MemoryClass::Connections, more as usize),
            None => budget.release(MemoryClass::Connections, (before - now) as usize),
        }
    }

    /// How full the budget is, at the start of a turn; what is kept for later shrinks with it.
    pub(super) fn check_memory(&mut self) -> PressureLevel {
        let level = self.shared.settings.budget.level();
        if level >= PressureLevel::ShrinkCaches {
            self.pool = Vec::new();
        }
        level
    }

    /// Takes what the broker has for a connection.
    pub(super) fn take_inbox(&mut self, slot: u32) -> Option<Box<Inbox>> {
        let inbox = self.slab.get(slot)?.inbox.take()?;
        self.pending -= inbox.deliveries.len();
        Some(inbox)
    }

    /// Keeps an inbox for the next connection that needs one.
    pub(super) fn recycle_inbox(&mut self, mut inbox: Box<Inbox>) {
        inbox.clear();
        if self.pool.len() < POOL && inbox.deliveries.capacity() <= POOLED_DELIVERIES {
            self.pool.push(inbox);
        }
    }

    /// The connection that has this place now.
    pub(super) fn id(&self, slot: u32) -> ConnId {
        ConnId { worker: self.worker, slot, generation: self.slab.generation(slot) }
    }

    /// Counts what a connection does against its rates, if it has any.
    pub(super) fn charge(&mut self, slot: u32, count: impl FnOnce(&mut RateLimiter)) {
        let Some((reads, writes)) = self.rate_limiters.charge(slot, count) else { return };
        let Some(connection) = self.slab.get(slot) else { return };
        let begins = !reads && !connection.throttled;
        connection.throttled = !reads;
        connection.blocked |= !writes;
        if begins && let Some(at) = self.rate_limiters.read_resumes_at(slot) {
            let time = at.saturating_duration_since(Instant::now());
            self.push_event(self.id(slot), InboxEvent::Notice(Notice::Throttled(time)));
        }
    }

    /// A connection may be read again, or written to.
    pub(super) fn resume(&mut self, slot: u32, (reads, writes): (bool, bool)) {
        let Some(connection) = self.slab.get(slot) else { return };
        if (connection.throttled && reads) || (connection.blocked && writes) {
            connection.throttled = !reads;
            connection.blocked = !writes;
            self.queue(slot);
        }
    }

    /// Takes an ended connection's inbox, deadline and rates away.
    pub(super) fn clear_state(&mut self, slot: u32) {
        self.rate_limiters.remove(slot);
        if let Some(inbox) = self.take_inbox(slot) {
            self.recycle_inbox(inbox);
        }
        if let Some(connection) = self.slab.get(slot) {
            let armed = connection.armed.take();
            self.timers.set(slot, armed, None);
        }
    }

    /// Arms a connection's deadline if it is nearer than the one that is armed.
    pub(super) fn arm(&mut self, slot: u32, deadline: Option<Instant>) {
        let Some(connection) = self.slab.get(slot) else { return };
        let (Some(deadline), armed) = (deadline, connection.armed) else { return };
        let tick = self.timers.tick(deadline);
        if armed.is_none_or(|armed| tick < armed) {
            connection.armed = Some(tick);
            self.timers.set(slot, armed, Some(tick));
        }
    }

    /// Hands other workers what was gathered for them.
    pub(super) fn flush_to_mailboxes(&mut self) {
        if self.outgoing_bytes == 0 {
            return;
        }
        for (worker, (messages, bytes)) in self.outgoing.iter_mut().enumerate() {
            if !messages.is_empty() {
                self.mailboxes.send(worker, messages, std::mem::take(bytes));
            }
        }
        self.outgoing_bytes = 0;
    }

    /// Gathers something for another worker.
    pub(super) fn post(&mut self, worker: usize, message: WorkerMessage<C>, bytes: usize) {
        if let Some((messages, gathered)) = self.outgoing.get_mut(worker) {
            messages.push(message);
            *gathered += bytes;
            self.outgoing_bytes += bytes;
        }
    }

    /// Whether callers want to know of connections that come and go.
    pub(super) fn is_watched(&self) -> bool {
        self.mailboxes.is_watched()
    }

    /// Whether callers want to see what connections do.
    pub(super) fn is_traced(&self) -> bool {
        self.mailboxes.is_traced()
    }

    /// What they want to see.
    pub(super) fn traces(&self) -> ClientTraces {
        self.mailboxes.traces()
    }

    /// Gathers something for callers without a socket.
    pub(super) fn post_to_local_clients(&mut self, message: WorkerMessage<C>) {
        self.post(self.mailboxes.local_index(), message, MESSAGE_OVERHEAD);
    }

    fn push_event(&mut self, conn: ConnId, event: InboxEvent) {
        let Some(connection) = self.slab.find(conn) else { return };
        if connection.session.is_some() {
            inbox(connection, &mut self.pool, &mut self.with_inbox, conn.slot).push_event(event);
        }
    }

    /// Puts a delivery for a connection of this worker into its inbox, unless that is too much.
    fn push_delivery(&mut self, conn: ConnId, delivery: Delivery) {
        let Some(connection) = self.slab.find(conn) else { return };
        if connection.session.is_none() {
            return;
        }
        let bytes = DELIVERY_BYTES + delivery.message.record.size();
        if delivery.is_live() {
            let divisor = if self.is_overloaded { OVERLOAD_DIVISOR } else { 1 };
            let limit =
                self.shared.settings.limits.max_pending_bytes.load(Ordering::Relaxed) / divisor;
            let limit = if delivery.retained { limit * RETAINED_FACTOR } else { limit };
            let waiting =
                connection.pending_bytes() + connection.inbox.as_ref().map_or(0, |i| i.bytes);
            if connection.slow || waiting + bytes > limit {
                let protocol = connection.protocol;
                self.shared.counters.count_dropped(protocol, &delivery.message);
                let closes = self.policies.get(usize::from(protocol)) == Some(&SlowReceiver::Close);
                if closes && !connection.slow {
                    connection.slow = true;
                    self.push_event(conn, InboxEvent::Notice(Notice::SlowReceiver));
                }
                return;
            }
        }
        let inbox = inbox(connection, &mut self.pool, &mut self.with_inbox, conn.slot);
        inbox.deliveries.push(delivery);
        inbox.bytes += bytes;
        self.pending += 1;
        self.full |= inbox.bytes > INBOX_BYTES;
    }
}

/// The connection's inbox; a connection that gets one is on the list of the touched.
fn inbox<'a>(
    connection: &'a mut Connection,
    pool: &mut Pool,
    with_inbox: &mut Vec<u32>,
    slot: u32,
) -> &'a mut Inbox {
    connection.inbox.get_or_insert_with(|| {
        with_inbox.push(slot);
        pool.pop().unwrap_or_default()
    })
}

impl<C> ConnectionSink for ConnectionTable<C> {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        if conn.worker == self.worker {
            self.push_delivery(conn, delivery);
        } else {
            let bytes = MESSAGE_OVERHEAD + delivery.message.record.size();
            self.post(usize::from(conn.worker), WorkerMessage::Deliver(conn, delivery), bytes);
        }
    }

    fn reply(&mut self, conn: ConnId, token: RequestId, reply: Reply) {
        if conn.worker == self.worker {
            self.push_event(conn, InboxEvent::Reply(token, reply));
        } else {
            let message = WorkerMessage::Reply(conn, token, Box::new(reply));
            self.post(usize::from(conn.worker), message, MESSAGE_OVERHEAD);
        }
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        if conn.worker == self.worker {
            self.push_event(conn, InboxEvent::Notice(notice));
        } else {
            self.post(
                usize::from(conn.worker),
                WorkerMessage::Notice(conn, notice),
                MESSAGE_OVERHEAD,
            );
        }
    }

    fn peer_info(&mut self, conn: ConnId) -> PeerInfo {
        let Some(connection) = self.slab.find(conn) else { return PeerInfo::default() };
        PeerInfo {
            remote: connection.remote(),
            encrypted: connection.is_encrypted(),
            certificate: connection.certificate(),
        }
    }

    fn set_rate_limit(&mut self, conn: ConnId, quota: &Quota) {
        let Some(connection) = self.slab.find(conn) else { return };
        let limits = &self.shared.settings.limits;
        let quota = limits.effective_quota(connection.admission.port, *quota);
        self.rate_limiters.set(conn.slot, &quota, Instant::now());
        // What waits for its old rate is looked at again.
        self.resume(conn.slot, (true, true));
    }

    fn connections_from(&mut self, matches: &dyn Fn(IpAddr) -> bool) -> Vec<ConnId> {
        let mut found = Vec::new();
        for slot in self.slab.slots() {
            let Some(connection) = self.slab.get(slot) else { continue };
            let remote = connection.remote();
            if connection.session.is_some() && remote.is_some_and(|remote| matches(remote.ip())) {
                let generation = self.slab.generation(slot);
                found.push(ConnId { worker: self.worker, slot, generation });
            }
        }
        found
    }
}

impl<C> ConnectionTable<C> {
    /// Whether this worker should leave sockets unread because another one is behind.
    pub(super) fn is_congested(&self) -> bool {
        let behind = self.mailboxes.others_congested(usize::from(self.worker));
        if behind {
            self.shared.counters.backpressure.fetch_add(1, Ordering::Relaxed);
        }
        behind
    }

    /// Takes everything out of this worker's own mailbox.
    pub(super) fn receive(&self, into: &mut Vec<WorkerMessage<C>>) {
        self.mailboxes.receive(usize::from(self.worker), into);
    }
}
