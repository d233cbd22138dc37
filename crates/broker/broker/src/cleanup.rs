//! Work that is left over from a deletion that was too large for one event-loop iteration.

use std::collections::VecDeque;
use std::time::Instant;

use broker_api::{Binding, Delete};
use bytes::Bytes;

use crate::connections::ActiveSubscription;
use crate::context::EventContext;
use crate::context::ids::{QueueId, SessionId};
use crate::context::sink::ReplyTo;
use crate::sessions::subscription::StoredSubscription;

/// The steps that one request, event or disconnect can take. A step is about the work of removing
/// one subscription or binding.
const STEPS: usize = 2_048;
/// The steps of deleting a queue or creating a stream, which each submit a write.
pub(crate) const RESOURCE_STEPS: usize = 8;

/// The steps that the current request, event or disconnect can still take.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct WorkBudget(#[default(STEPS)] usize);

impl WorkBudget {
    /// Takes `steps` from the budget. Returns `false` if it was already used up.
    pub(crate) fn spend(&mut self, steps: usize) -> bool {
        let had_any = self.0 > 0;
        self.0 = self.0.saturating_sub(steps);
        had_any
    }
}

/// The remainder of a deletion.
#[derive(Debug)]
pub(crate) enum CleanupTask {
    /// The subject router's entries of a closed connection.
    Unroute(Vec<ActiveSubscription>),
    /// Subscriptions of a session that has ended.
    EndSubscriptions(SessionId, Vec<(u32, Box<StoredSubscription>)>),
    /// A queue that has lost its last consumer. It stays if it has a new one by now.
    ConsumerLeft(QueueId),
    /// A queue that is being deleted.
    RemoveQueue(QueueId),
    /// A request whose queue still has bindings.
    Delete(ReplyTo, Delete),
    /// A request whose exchange still has bindings.
    Unbind(ReplyTo, Unbinding),
}

/// A client's removal of a route to queues that continue to exist.
#[derive(Debug)]
pub(crate) enum Unbinding {
    Binding(Box<Binding>),
    /// An exchange with all of its bindings, or with `if_unused` only if it has none.
    Exchange {
        name: Bytes,
        if_unused: bool,
    },
}

/// A deleted durable queue whose log stays until its dead letters are written.
#[derive(Debug)]
pub(crate) struct QueueDeletion {
    pub(crate) id: QueueId,
    /// The sequence number of the queue's last dead letter.
    pub(crate) last_dead_letter: u64,
    /// The queue offset from which the log can still have other messages than dead letters.
    pub(crate) unsettled_from: Option<u64>,
    /// The time since which storage has been full.
    pub(crate) full_since: Option<Instant>,
}

impl QueueDeletion {
    pub(crate) fn new(id: QueueId, last_dead_letter: u64) -> Self {
        Self { id, last_dead_letter, unsettled_from: Some(0), full_since: None }
    }
}

/// Continues the waiting tasks.
#[derive(Debug)]
pub(crate) struct CleanupEvent;

/// The waiting tasks. One event at a time continues them, so their number does not affect the
/// duration of an iteration.
#[derive(Debug, Default)]
pub(crate) struct CleanupQueue {
    tasks: VecDeque<CleanupTask>,
    /// The deletions that wait for a timer, because their queues have dead letters to write.
    pub(crate) deletions: Vec<QueueDeletion>,
    /// An event is posted or is being handled.
    scheduled: bool,
}

impl CleanupQueue {
    pub(crate) fn push(&mut self, cx: &impl EventContext<CleanupEvent>, task: CleanupTask) {
        self.tasks.push_back(task);
        if !std::mem::replace(&mut self.scheduled, true) {
            cx.post(cx.worker(), CleanupEvent);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<CleanupTask> {
        self.tasks.pop_front()
    }

    /// Ends the handling of an event, and posts the next one if tasks remain.
    pub(crate) fn end_event(&mut self, cx: &impl EventContext<CleanupEvent>) {
        self.scheduled = !self.tasks.is_empty();
        if self.scheduled {
            cx.post(cx.worker(), CleanupEvent);
        } else {
            self.tasks = VecDeque::new();
        }
    }
}
