//! The planner's view of the open transactions, including those of uncommitted groups.

use super::Location;
use super::planner::Planner;
use crate::conditions::FailedCondition;
use crate::engine::{LogId, Offset, Producer, SubmitError};
use crate::transaction::BatchKind;

/// Maximum number of separate offset ranges of one open transaction in one log.
const RANGES_MAX: usize = 1 << 18;

impl<P: Location> Planner<'_, P> {
    /// Returns the first offset of a producer's open transaction after the pending groups.
    fn transaction_start(&self, log: LogId, producer: i64) -> Option<Offset> {
        match self.pending_logs(log).find_map(|pending| pending.transactions.get(&producer)) {
            Some(planned) => *planned,
            None => self.state.transactions(log)?.start_of(producer),
        }
    }

    /// Returns the last stable offset after the pending groups, if a transaction is open.
    pub(super) fn stable_limit(&self, log: LogId) -> Option<Offset> {
        let is_open = |(start, producer): &(Offset, i64)| {
            self.transaction_start(log, *producer) == Some(*start)
        };
        let stored = self.state.transactions(log);
        let stored = stored.and_then(|all| all.starts.iter().copied().find(is_open));
        let planned = self.pending_logs(log).flat_map(|pending| &pending.transactions);
        let planned = planned.filter_map(|(producer, start)| Some(((*start)?, *producer)));
        planned.filter(is_open).chain(stored).map(|(start, _)| start).min()
    }

    /// Returns `true` if a marker would neither end a transaction nor fence an epoch.
    pub(super) fn is_repeated_marker(&self, log: LogId, marker: &Producer) -> bool {
        self.transaction_start(log, marker.id).is_none()
            && self.window(log, marker.id).is_some_and(|window| window.epoch >= marker.epoch)
    }

    /// Checks that a transactional batch with the sequence numbers of the one at `base` can be its
    /// retry. After an abort, a client can reuse the numbers of a batch whose response it has missed.
    /// Acknowledging the new records as a duplicate would lose them.
    pub(super) fn check_duplicate(
        &self,
        log: LogId,
        producer: &Producer,
        base: Offset,
    ) -> Result<(), SubmitError> {
        let has_ended = producer.kind == BatchKind::Transactional
            && self.transaction_start(log, producer.id).is_none_or(|start| base < start);
        if has_ended { Err(SubmitError::OutOfOrder) } else { Ok(()) }
    }

    /// Checks that a batch belongs to the open transaction of its producer, if there is one, and that
    /// the transaction can get another batch.
    pub(super) fn check_transaction(
        &self,
        log: LogId,
        producer: &Producer,
    ) -> Result<(), SubmitError> {
        if producer.kind == BatchKind::Idempotent
            && self.transaction_start(log, producer.id).is_some()
        {
            return Err(SubmitError::Condition(FailedCondition::OpenTransaction));
        }

        let ranges = self.state.transactions(log).and_then(|all| all.open.get(&producer.id));
        match ranges.is_some_and(|ranges| ranges.len() >= RANGES_MAX) {
            true => Err(SubmitError::Bound("the transaction has too many batches in one log")),
            false => Ok(()),
        }
    }

    /// Records the effect of a planned batch at `base` on its producer's transaction.
    pub(super) fn note_transaction(&mut self, log: LogId, producer: &Producer, base: Offset) {
        let start = match producer.kind {
            BatchKind::Idempotent => return,
            BatchKind::Transactional => self.transaction_start(log, producer.id).or(Some(base)),
            BatchKind::Commit | BatchKind::Abort => None,
        };
        self.pending_log_mut(log).transactions.insert(producer.id, start);
    }
}
