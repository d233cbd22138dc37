//! The state of one message in the queues that it is routed to (ADR 136).

use broker_api::{Message, RecordState, RecordStatus};
use hashbrown::{HashMap, HashSet};
use storage::{Engine, LogId};

use super::Queues;
use super::entry::QueueEntry;
use crate::context::ids::QueueId;

/// Maximum number of entries that one lookup examines under the broker lock.
const EXAMINED_MAX: usize = 250_000;

/// The message that is looked up.
pub(crate) struct WantedMessage<'a> {
    pub(crate) log: LogId,
    /// The offset in the log of this kernel, if that log has the record.
    pub(crate) offset: Option<u64>,
    /// The logs with the copies that queues get of a record of a transaction, a memory stream or a
    /// stream with a subject transform.
    pub(crate) spools: &'a [LogId],
    /// Recognizes the message in an entry that does not refer to the log of a stream.
    pub(crate) is_same: &'a dyn Fn(&Message) -> bool,
}

impl WantedMessage<'_> {
    fn is_spooled(&self, entry: &QueueEntry) -> bool {
        entry.stored_at().is_some_and(|(log, _)| self.spools.contains(&log))
    }

    /// Returns `true` if only a read from the disk could tell whether an entry has the message.
    fn may_be(&self, entry: &QueueEntry) -> bool {
        self.is_spooled(entry) && entry.message().is_none()
    }

    fn is(&self, entry: &QueueEntry) -> bool {
        match entry.stored_at().filter(|_| !self.is_spooled(entry)) {
            Some((log, offset)) => log == self.log && Some(offset) == self.offset,
            None => entry.message().is_some_and(|message| (self.is_same)(message)),
        }
    }
}

impl Queues {
    /// Returns the status of a message in each of the given queues.
    pub(crate) fn record_statuses(
        &self,
        engine: &dyn Engine,
        ids: &[QueueId],
        wanted: &WantedMessage<'_>,
    ) -> Vec<(QueueId, RecordStatus)> {
        let status =
            |state, entry: &QueueEntry| RecordStatus { state, deliveries: Some(entry.deliveries) };
        let unacked = self.clients.unsettled().chain(self.held.values().flatten().map(|it| &it.1));
        let mut taken = (unacked.map(|delivery| (delivery.queue, &delivery.entry)))
            .chain(self.assignments().map(|assignment| (assignment.queue, &assignment.entry)));
        let mut delivered = HashMap::new();
        let mut budget = EXAMINED_MAX;
        let mut in_doubt = HashSet::new();
        for (queue, entry) in taken.by_ref().take(EXAMINED_MAX / 2) {
            budget -= 1;
            if wanted.is(entry) {
                delivered.insert(queue, status(RecordState::Unacked, entry));
            } else if wanted.may_be(entry) {
                in_doubt.insert(queue);
            }
        }
        let has_seen_deliveries = taken.next().is_none();
        let mut status_in = |id: QueueId| {
            // A stream queue passes every message on to its stream.
            let queue = self.get(id).filter(|queue| !queue.declaration.options().is_stream)?;
            if let Some(status) = delivered.get(&id) {
                return Some(*status);
            }
            let mut has_spooled = false;
            let mut unexamined = queue.len();
            for entry in queue.backlog.near(wanted.offset) {
                let Some(left) = budget.checked_sub(1) else {
                    return Some(RecordState::Unknown.into());
                };
                budget = left;
                if wanted.is(&entry) {
                    return Some(status(RecordState::Pending, &entry));
                }
                has_spooled |= wanted.is_spooled(&entry);
                unexamined = unexamined.saturating_sub(usize::from(!wanted.may_be(&entry)));
            }
            let is_unknown = in_doubt.contains(&id)
                || (has_spooled && unexamined > 0)
                || (queue.unacked() > 0 && !has_seen_deliveries);
            let has_stored = || engine.bounds(id.log()).is_some_and(|bounds| bounds.end > 0);
            Some(RecordStatus::from(if is_unknown {
                RecordState::Unknown
            } else if queue.backlog.was_used() || (id.is_durable() && has_stored()) {
                RecordState::NotQueued
            } else {
                RecordState::Skipped
            }))
        };
        ids.iter().filter_map(|id| Some((*id, status_in(*id)?))).collect()
    }
}
