//! Begins an epoch when a log first grows after a start of the engine (ADR 111), and notes its losses.

use std::ops::Range;

use bytes::Bytes;

use super::Planner;
use crate::engine::{LogId, WriteMode};
use crate::removals::{self, RemovalReason};
use crate::state::Location;
use crate::unknown_gaps::GapRow;
use crate::{epochs, repair_losses, unknown_gaps};

impl<P: Location> Planner<'_, P> {
    /// Makes the planner record epochs. The seed must be random, and the same for all groups until
    /// the engine closes.
    #[must_use]
    pub fn with_epochs(self, epoch_seed: Option<u64>) -> Self {
        Self { epoch_seed, ..self }
    }

    /// Begins an epoch at the end of a log, unless this engine has begun the last one.
    pub(super) fn enter_epoch(&mut self, log: LogId) {
        let pending = self.pending_log_mut(log);
        let was_entered = std::mem::replace(&mut pending.is_in_epoch, true);
        let first = pending.row.next;
        if was_entered {
            return;
        }
        // An engine that has no seed records no epochs.
        let Some(seed) = self.epoch_seed else { return };

        if self.state.logs.get(log).is_none_or(|log| log.row.epoch_tag != epochs::tag(seed)) {
            let row = self.stored_epochs(log).unwrap_or_default();
            self.set_row(epochs::TABLE, log, Some(epochs::begin(&row, seed, first)));
        }
    }

    /// Removes the epochs and the losses of a dropped log.
    pub(super) fn remove_epochs(&mut self, log: LogId) {
        let is_planned = self.epoch_seed.is_some() && self.pending_log_mut(log).is_in_epoch;
        if is_planned || self.stored_epochs(log).is_some() {
            self.set_row(epochs::TABLE, log, None);
        }
        for table in [repair_losses::TABLE, unknown_gaps::TABLE] {
            if self.state.get(table, &log.0.to_be_bytes()).is_some() {
                self.set_row(table, log, None);
            }
        }
        if self.purged_end(log) > 0 {
            self.set_row(removals::TABLE, log, None);
        }
    }

    /// Notes a removal that ends at `end`, if it is a purge or an expiry.
    pub(super) fn note_purge(&mut self, log: LogId, end: u64, reason: Option<RemovalReason>) {
        let Some(reason) = reason else { return };
        let row = &self.pending_log_mut(log).row;
        // An expiry in memory must not write to the disk.
        let is_expiry = matches!(reason, RemovalReason::MaxAge | RemovalReason::Ttl)
            && row.mode != WriteMode::Memory;
        let is_purge = reason == RemovalReason::Purge;
        let end = end.min(row.next);
        if (is_purge || is_expiry) && end > self.purged_end(log) {
            self.pending_log_mut(log).purged_end = end;
            self.set_row(removals::TABLE, log, Some(Bytes::copy_from_slice(&end.to_be_bytes())));
        }
    }

    fn purged_end(&self, log: LogId) -> u64 {
        let stored = removals::decode_end(self.state.get(removals::TABLE, &log.0.to_be_bytes()));
        let groups = self.before.into_iter().chain([&self.pending]);
        groups.filter_map(|group| Some(group.logs.get(&log)?.purged_end)).fold(stored, u64::max)
    }

    /// Plans [`Op::NoteSkipped`](crate::Op::NoteSkipped). A log has one mirror, which waits for each write,
    /// so the stored row is the latest one.
    pub(super) fn note_skipped(&mut self, log: LogId, ranges: Vec<Range<u64>>) {
        let mut row = GapRow::decode(self.state.get(unknown_gaps::TABLE, &log.0.to_be_bytes()));
        for offsets in ranges {
            row.skip(offsets);
        }
        self.set_row(unknown_gaps::TABLE, log, Some(row.encode()));
    }

    fn stored_epochs(&self, log: LogId) -> Option<Bytes> {
        self.state.get(epochs::TABLE, &log.0.to_be_bytes())
    }

    fn set_row(&mut self, table: &'static str, log: LogId, value: Option<Bytes>) {
        let key = Bytes::copy_from_slice(&log.0.to_be_bytes());
        self.push_row(table, key, value);
    }
}
