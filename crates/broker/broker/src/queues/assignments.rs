//! Passes the messages of queues to the workers of their consumers (ADR 96).
//!
//! Any worker can choose the consumer of a message, but only the consumer's own worker delivers it,
//! because two paths could reorder deliveries. In between, the message is *assigned*: it has left
//! the backlog and occupies the consumer's prefetch windows.
//!
//! ```text
//! worker A: assign, assign, assign ... end of the iteration: wake B once
//! worker B:                                                  deliver, deliver, deliver
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_api::{ConnId, Message, MessageEvent};

use super::entry::QueueEntry;
use super::{QueueEvent, QueueTimer, Queues};
use crate::connections::ConnectionStates;
use crate::context::ids::QueueId;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};
use crate::routing::balance::BalanceStrategy;

/// The bytes assigned to one worker at which queues wait for it. Between two such batches, the
/// worker can pause a connection with a full socket.
pub(super) const ASSIGNED_BYTES: usize = 256 * 1024;
/// The same limit for a new message that would count against its queue's TTL or length limit if it
/// had to wait. A consumer is ready for it, so a short delay of a worker must not drop it.
pub(super) const ASSIGNED_BYTES_MAX: usize = 16 << 20;

/// A message and the consumer that was chosen for it.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) queue: QueueId,
    pub(super) entry: QueueEntry,
    pub(super) message: Arc<Message>,
    pub(super) conn: ConnId,
    /// The consumer's number on its connection.
    pub(super) number: u32,
    /// The prefetch windows that the message occupies, or `None` if it needs no acknowledgement.
    pub(super) windows: Option<Arc<[u32]>>,
    /// The message has taken one unit of the consumer's credit.
    pub(super) uses_credit: bool,
}

impl Assignment {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.message.record.size()
    }
}

/// The messages that one worker has yet to deliver.
#[derive(Debug, Default)]
pub(super) struct WorkerAssignments {
    /// The messages, in the order of their assignment.
    messages: Vec<Assignment>,
    bytes: usize,
    /// A [`QueueEvent::DeliverAssigned`] is on its way to the worker.
    is_wake_pending: bool,
    /// The queues whose dispatch continues after the worker has delivered the messages.
    waiting: Vec<QueueId>,
}

impl WorkerAssignments {
    /// Returns the list of a worker, which is created on its first use.
    #[inline]
    fn of(all: &mut Vec<Self>, worker: u16) -> &mut Self {
        if all.len() <= usize::from(worker) {
            all.resize_with(usize::from(worker) + 1, Self::default);
        }
        &mut all[usize::from(worker)]
    }

    /// Adds a message, and has its worker woken unless that is the current one.
    #[inline]
    fn push(&mut self, cx: &impl EventContext<QueueEvent>, assignment: Assignment) {
        let worker = assignment.conn.worker;
        self.bytes += assignment.bytes();
        self.messages.push(assignment);

        if !self.is_wake_pending && worker != cx.worker() {
            self.is_wake_pending = true;
            // Post the event to this worker, not to the consumer's. That delays the wake-up until
            // this iteration ends, so a burst of messages needs only one.
            cx.post(cx.worker(), QueueEvent::WakeWorker(worker));
        }
    }
}

impl Queues {
    /// Returns the messages that workers have yet to deliver.
    pub(super) fn assignments(&self) -> impl Iterator<Item = &Assignment> {
        self.assigned.iter().flat_map(|worker| &worker.messages)
    }

    /// Returns `true` if a queue must wait, because another worker has at least `limit` bytes to
    /// deliver. That worker then continues the queue's dispatch.
    pub(super) fn wait_for_worker(&mut self, id: QueueId, worker: u16, limit: usize) -> bool {
        let assigned = self.assigned.get_mut(usize::from(worker));
        let Some(assigned) = assigned.filter(|assigned| assigned.bytes >= limit) else {
            return false;
        };

        if let Some(queue) = self.map.get_mut(&id)
            && !queue.is_dispatch_scheduled
        {
            queue.is_dispatch_scheduled = true;
            assigned.waiting.push(id);
        }
        true
    }

    /// Delivers a message now if its consumer is on this worker, and otherwise leaves it to the
    /// consumer's worker.
    pub(super) fn assign(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        assignment: Assignment,
    ) {
        if let Some(windows) = &assignment.windows {
            self.clients.entry(assignment.conn).occupy(windows);
        }

        let worker = assignment.conn.worker;
        if worker == cx.worker() {
            // First deliver what other workers have assigned to this one, so that the new message
            // does not overtake it.
            self.deliver_assigned(cx, timers);
            self.deliver(cx, timers, assignment);
            return;
        }

        if let Some(queue) = self.get_mut(assignment.queue) {
            queue.assigned += 1;
        }
        WorkerAssignments::of(&mut self.assigned, worker).push(cx, assignment);
    }

    /// Passes new stored messages without a TTL straight to the consumers of an empty queue without
    /// rules, until one has to wait. Returns their number. The caller must push the others.
    pub(crate) fn assign_run(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        id: QueueId,
        mut entries: impl ExactSizeIterator<Item = QueueEntry>,
    ) -> usize {
        let Some(queue) = self.map.get_mut(&id) else { return 0 };
        let takes_turns =
            queue.strategy == BalanceStrategy::RoundRobin && queue.selection.is_none();
        let must_wait = queue.backlog.ready() > 0 || queue.awaits_clients;
        if must_wait || !takes_turns || !queue.is_unconditional() {
            return 0;
        }

        let mut count = 0;
        let mut denied = None;
        while let Some(mut entry) = entries.next()
            && let Some(message) = entry.take_cached()
            && let Some(index) = queue.choose_consumer(None, connections, &self.clients)
        {
            let consumer = queue.consumers.get(index);
            let conn = consumer.conn;
            let number = consumer.number;
            let uses_credit = consumer.credit.is_some();
            let windows = if consumer.no_ack { None } else { Some(consumer.windows.clone()) };

            let assigned = WorkerAssignments::of(&mut self.assigned, conn.worker);
            let needs_selection = uses_credit && cx.message_group(&message).is_some();
            if assigned.bytes >= ASSIGNED_BYTES || needs_selection {
                break;
            }
            queue.consumers.advance(index);
            if !cx.authorize_queued(conn, &message) {
                denied = Some((conn, number));
                break;
            }

            if let Some(windows) = &windows {
                self.clients.entry(conn).occupy(windows);
            }
            entry.order = queue.backlog.pass_through();
            queue.assigned += 1;
            count += 1;
            assigned.messages.reserve(entries.len() + 1);
            assigned.push(
                cx,
                Assignment { queue: id, entry, message, conn, number, windows, uses_credit },
            );
        }

        if count > 0 {
            queue.meter.add(cx.now().unix_ms, MessageEvent::Publish, count);
            self.entries += count;
            self.account();
            self.deliver_assigned(cx, timers);
        }
        if let Some((conn, number)) = denied
            && let Some(notice) = self.revoke_consumer(cx, conn, number)
        {
            cx.sink().notice(conn, notice);
        }
        count
    }

    /// Handles [`QueueEvent::DeliverAssigned`].
    pub(crate) fn on_woken(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
    ) {
        // A worker has no list until another worker has assigned a message to it.
        let Some(assigned) = self.assigned.get_mut(usize::from(cx.worker())) else { return };
        assigned.is_wake_pending = false;
        for id in std::mem::take(&mut assigned.waiting) {
            cx.post(cx.worker(), QueueEvent::Dispatch(id));
        }
        self.deliver_assigned(cx, timers);
    }

    /// Delivers the messages that were assigned to the consumers of this worker.
    pub(crate) fn deliver_assigned(
        &mut self,
        cx: &mut impl Context,
        timers: &mut Timers<impl From<QueueTimer>>,
    ) {
        // A worker has no list until another worker has assigned a message to it.
        let Some(assigned) = self.assigned.get_mut(usize::from(cx.worker())) else { return };
        assigned.bytes = 0;
        for assignment in std::mem::take(&mut assigned.messages) {
            if let Some(queue) = self.get_mut(assignment.queue) {
                debug_assert!(queue.assigned > 0, "a queue counts each of its assigned messages");
                queue.assigned -= 1;
            }
            self.deliver(cx, timers, assignment);
        }
    }

    /// Delivers the assigned messages of a queue that is about to be deleted. Any worker can do
    /// that, because no later delivery of the queue can overtake them.
    pub(super) fn deliver_before_deletion(
        &mut self,
        cx: &mut impl Context,
        timers: &mut Timers<impl From<QueueTimer>>,
        id: QueueId,
    ) {
        for assignment in self.take_assigned(id, &|_, _| true) {
            self.deliver(cx, timers, assignment);
        }
    }

    /// Returns the assigned messages of the consumers that leave a queue to their positions. They
    /// do not count as delivered. Returns the connections whose prefetch windows they have freed.
    pub(super) fn withdraw_assigned(
        &mut self,
        id: QueueId,
        is_leaving: &dyn Fn(ConnId, u32) -> bool,
    ) -> BTreeSet<ConnId> {
        let mut freed = BTreeSet::new();
        for Assignment { entry, conn, number, windows, uses_credit, .. } in
            self.take_assigned(id, is_leaving)
        {
            if uses_credit && let Some((_, credit)) = self.credit_of(conn, number) {
                *credit = credit.saturating_add(1);
            }
            if let Some(client) = self.clients.get_mut(conn)
                && let Some(windows) = windows
            {
                client.vacate(&windows);
                freed.insert(conn);
            }
            self.put_back(id, entry);
        }
        freed
    }

    /// Returns all assigned messages to their positions.
    pub(crate) fn withdraw_all_assigned(&mut self) {
        let queues: BTreeSet<_> = self.assignments().map(|assignment| assignment.queue).collect();
        for id in queues {
            self.withdraw_assigned(id, &|_, _| true);
        }
    }

    /// Like [`Self::withdraw_assigned`], for connections that stay open. Their other consumers can
    /// share the freed windows, so their queues dispatch again.
    pub(super) fn withdraw_and_resume(
        &mut self,
        cx: &impl EventContext<QueueEvent>,
        id: QueueId,
        selects: &dyn Fn(ConnId, u32) -> bool,
    ) {
        for conn in self.withdraw_assigned(id, selects) {
            let consumers: Vec<_> = self.consumers_of(conn).collect();
            for (_, queue) in consumers {
                self.schedule_dispatch(cx, queue);
            }
        }
    }

    /// Takes a queue's assigned messages whose consumer is selected, by connection and number.
    fn take_assigned(
        &mut self,
        id: QueueId,
        selects: &dyn Fn(ConnId, u32) -> bool,
    ) -> Vec<Assignment> {
        let mut taken = Vec::new();
        let Some(queue) = self.map.get_mut(&id).filter(|queue| queue.assigned > 0) else {
            return taken;
        };

        let is_taken = |assignment: &mut Assignment| {
            assignment.queue == id && selects(assignment.conn, assignment.number)
        };
        for assigned in &mut self.assigned {
            for assignment in assigned.messages.extract_if(.., is_taken) {
                assigned.bytes -= assignment.bytes();
                queue.assigned -= 1;
                taken.push(assignment);
            }
        }
        taken
    }

    /// Sends a message to its consumer.
    fn deliver(
        &mut self,
        cx: &mut impl Context,
        timers: &mut Timers<impl From<QueueTimer>>,
        assignment: Assignment,
    ) {
        let conn = assignment.conn;
        let event = MessageEvent::deliver(assignment.windows.is_some());
        let delivery = self.record_delivery(cx, timers, assignment, event);
        cx.sink().deliver(conn, delivery);
    }

    /// Returns the memory of all assigned messages in bytes.
    pub(super) fn assigned_bytes(&self) -> usize {
        self.assigned.iter().map(|assigned| assigned.bytes).sum()
    }
}
