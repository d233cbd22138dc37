//! Work that is left over from a deletion that was too large for one event-loop iteration.

use std::collections::VecDeque;

use broker_api::{Binding, Delete};
use bytes::Bytes;
use storage::{Engine, LogId, Op};

use crate::connections::ActiveSubscription;
use crate::context::EventContext;
use crate::context::ids::{QueueId, SessionId};
use crate::context::sink::ReplyTo;
use crate::context::tables::table;
use crate::sessions::subscription::StoredSubscription;

/// The steps that one request, event or disconnect can take. A step is about the work of removing
/// one subscription or binding.
const STEPS: usize = 2_048;
/// The steps of deleting a queue or creating a stream, which each submit a write.
pub(crate) const RESOURCE_STEPS: usize = 8;

/// The steps that the current request, event or disconnect can still take.
#[derive(Debug)]
pub(crate) struct WorkBudget(usize);

impl Default for WorkBudget {
    fn default() -> Self {
        Self(STEPS)
    }
}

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
    /// The named exchange with all of its bindings.
    Exchange(Bytes),
}

/// A durable queue that clients no longer see. Storage keeps it until its dead letters are written,
/// so a restart in between restores it.
#[derive(Debug)]
pub(crate) struct QueueDeletion {
    pub(crate) id: QueueId,
    pub(crate) name: Bytes,
    /// The sequence number of the queue's last dead letter.
    pub(crate) last_dead_letter: u64,
    /// The operations that remove the queue's rows and its log.
    pub(crate) ops: Vec<Op>,
    /// The request that waits for the deletion, and the number of messages in its reply.
    pub(crate) reply: (ReplyTo, u64),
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

fn log_key(id: QueueId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

/// Returns the operations that drop the logs of the deleted queues whose names were used again
/// before the server stopped.
pub(crate) fn drop_deleted_logs(engine: &dyn Engine) -> Vec<Op> {
    let mut ops = Vec::new();
    for (key, name) in engine.scan(table::DELETED_QUEUES, &[], usize::MAX) {
        tracing::warn!(
            "dropped the remaining dead letters of a deleted queue {}: the queue was declared \
             again, and the server stopped before it had written them",
            name.escape_ascii()
        );
        let log = key.first_chunk().map(|id| LogId(u64::from_be_bytes(*id)));
        ops.extend(log.filter(|log| engine.bounds(*log).is_some()).map(Op::DropLog));
        ops.push(Op::Remove { table: table::DELETED_QUEUES, key });
    }
    ops
}

impl CleanupQueue {
    pub(crate) fn push(&mut self, cx: &impl EventContext<CleanupEvent>, task: CleanupTask) {
        self.tasks.push_back(task);
        if !std::mem::replace(&mut self.scheduled, true) {
            cx.post(cx.worker(), CleanupEvent);
        }
    }

    /// Prepares the reuse of a queue's name. If storage still has a deleted queue of that name, `ops`
    /// remove its rows and record that its log remains.
    pub(crate) fn release_name(&mut self, name: &[u8], ops: &mut Vec<Op>) {
        let Some(deletion) = self.deletions.iter_mut().find(|it| it.name == name) else { return };
        let (table, key) = (table::DELETED_QUEUES, log_key(deletion.id));
        let rest = vec![Op::DropLog(deletion.id.log()), Op::Remove { table, key: key.clone() }];
        let all = std::mem::replace(&mut deletion.ops, rest);
        ops.extend(all.into_iter().filter(|op| !matches!(op, Op::DropLog(_))));
        ops.push(Op::Put { table, key, value: std::mem::take(&mut deletion.name) });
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
