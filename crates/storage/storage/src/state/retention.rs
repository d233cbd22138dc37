//! Enforces the retention policy of each log while a commit group is planned.
//!
//! A log that discards new records is checked before each write, including the appends of earlier
//! uncommitted writes. The other limits are enforced once at the end of the group, with one trim
//! and one delete per log, so that single records can still be combined into batches.

use std::ops::Range;

use hashbrown::HashMap;
use model::subject::Subject;

use super::mutation::{LogRow, Mutation};
use super::planner::{PendingLog, Planner};
use super::size_index::SizeIndex;
use super::subject_limit::PlannedHistories;
use super::{Location, State};
use crate::engine::{LogId, Offset, RetentionPolicy};
use crate::ranges;
use crate::removals::RemovalReason;
use crate::sizes::{self, SizeRun};

/// The start and the ends of a log, as the planner sees them.
#[derive(Clone, Copy, Debug)]
pub(super) struct OffsetBounds {
    /// The log start offset after the pending groups.
    pub(super) first: Offset,
    /// The end of the committed records.
    pub(super) applied: Offset,
    /// The end after the pending groups.
    pub(super) next: Offset,
}

/// The uncommitted retention state of a log that has a policy.
#[derive(Debug)]
pub(super) struct RetentionState {
    policy: RetentionPolicy,
    pub(super) histories: PlannedHistories,
    /// The records that the appends of this group replace, and those that are unwanted.
    expired: Vec<Offset>,
    /// The deduplication ids that this group appends.
    dedup_ids: HashMap<u128, Offset>,
}

impl RetentionState {
    /// Returns the initial state for a committed log, or `None` if it has no policy.
    pub(super) fn of<P: Location>(state: &State<P>, log: LogId) -> Option<Box<Self>> {
        let extra = state.existing(log)?.extra();
        let limits = || Self::new(extra.policy.clone(), extra.counted_from);
        (extra.policy != RetentionPolicy::default()).then(|| Box::new(limits()))
    }

    /// Returns the state with which the next group starts.
    pub(super) fn for_next_group(&self) -> Box<Self> {
        Box::new(Self::new(self.policy.clone(), self.histories.counted_from))
    }

    fn new(policy: RetentionPolicy, counted_from: Offset) -> Self {
        Self {
            policy,
            histories: PlannedHistories::new(counted_from),
            expired: Vec::new(),
            dedup_ids: HashMap::new(),
        }
    }
}

/// The records that a group appends to and deletes from a log.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The deleted ranges, ascending and not adjacent.
    pub(super) deleted: Vec<Range<Offset>>,
    /// The first and last offset of each appended range.
    pub(super) appended: Vec<(Offset, Offset)>,
    /// The sizes of the records that were appended under a byte limit.
    pub(super) sizes: Vec<SizeRun>,
    /// The sizes of all committed records, if the group completes them.
    pub(super) measured: Option<Box<SizeIndex>>,
}

impl Changes {
    #[inline]
    fn note_appended(&mut self, base: Offset, last: Offset) {
        match self.appended.last_mut() {
            Some((_, end)) if *end + 1 == base => *end = last,
            Some(_) | None => self.appended.push((base, last)),
        }
    }
}

impl<P: Location> Planner<'_, P> {
    /// Plans a change of the retention policy.
    pub(super) fn set_policy(&mut self, log: LogId, policy: RetentionPolicy) {
        self.close_batch(log);
        self.delete_expired(log);
        self.usage.get_mut().remove(&log);
        let next = self.pending_log_mut(log).row.next;
        let limits = self.limits_mut(log);
        if limits.policy.restarts_counting(&policy) {
            limits.histories = PlannedHistories::new(next);
        }
        limits.policy = policy.clone();
        self.push_mutation(Mutation::SetRetention { log, policy });
    }

    /// Adds appended records to the pending changes of their log, and applies the limit per
    /// subject. Each run has the offsets and the size of consecutive records with one subject.
    pub(super) fn note_append<'s>(
        &mut self,
        log: LogId,
        runs: impl Iterator<Item = (SizeRun, &'s Subject)> + Clone,
    ) {
        let pending = self.pending_log_mut(log);
        let changes = &mut pending.changes;
        let limits = &pending.limits;
        let keeps_sizes = limits.as_ref().is_some_and(|limits| limits.policy.max_bytes.is_some());
        let max_per_subject = limits.as_ref().and_then(|limits| limits.policy.max_per_subject);

        let mut records = 0;
        let mut bytes = 0;
        for (run, _) in runs.clone() {
            records += run.count;
            bytes += run.bytes;
            changes.note_appended(run.base, run.end() - 1);
            if keeps_sizes {
                // With a threshold of 0 bytes, runs are joined only if all sizes stay the same.
                sizes::push(&mut changes.sizes, run, 0);
            }
        }

        // Only a log that discards new records has a cached usage.
        if let Some(usage) = self.usage.get_mut().get_mut(&log) {
            usage.records += records;
            usage.bytes += bytes;
        }

        if let Some(limit) = max_per_subject {
            for (run, subject) in runs {
                self.count_appended(log, subject, run.offsets(), limit);
            }
        }
    }

    /// Returns `true` if an append with this id would be a duplicate.
    pub(super) fn is_duplicate(&self, log: LogId, id: u128) -> bool {
        self.policy(log).is_some_and(|policy| policy.dedup_window_ms > 0)
            && self.find_duplicate(log, id).is_some()
    }

    pub(super) fn note_delete(&mut self, log: LogId, ranges: &[Range<Offset>]) {
        self.usage.get_mut().remove(&log);
        let pending = self.pending_log_mut(log);
        let next = pending.row.next;
        for range in ranges {
            let range = range.start..range.end.min(next);
            if !range.is_empty() {
                ranges::add(&mut pending.changes.deleted, range);
            }
        }
    }

    pub(super) fn note_dedup_id(&mut self, log: LogId, id: u128, offset: Offset) {
        if let Some(limits) = &mut self.pending_log_mut(log).limits {
            limits.dedup_ids.insert(id, offset);
        }
    }

    /// Returns `true` if the log deduplicates by message id.
    pub(super) fn deduplicates(&mut self, log: LogId) -> bool {
        self.pending_log_mut(log)
            .limits
            .as_ref()
            .is_some_and(|limits| limits.policy.dedup_window_ms > 0)
    }

    /// Returns the offset of an earlier message with this id within the deduplication window.
    pub(super) fn find_duplicate(&self, log: LogId, id: u128) -> Option<Offset> {
        if let Some(offset) = self.limits(log).find_map(|limits| limits.dedup_ids.get(&id)) {
            return Some(*offset);
        }
        let extra = self.state.existing(log)?.extra();
        let oldest = self.clock_ms().saturating_sub_unsigned(extra.policy.dedup_window_ms);
        let (offset, at_ms) = extra.dedup.seen.get(&id)?;
        (*at_ms >= oldest).then_some(*offset)
    }

    /// Returns the policy of a log after the pending groups.
    pub(super) fn policy(&self, log: LogId) -> Option<&RetentionPolicy> {
        match self.pending_log(log) {
            Some(pending) => pending.limits.as_ref().map(|limits| &limits.policy),
            None => self.state.existing(log).map(|log| &log.extra().policy),
        }
    }

    pub(super) fn limits_mut(&mut self, log: LogId) -> &mut RetentionState {
        let none = || Box::new(RetentionState::new(RetentionPolicy::default(), 0));
        self.pending_log_mut(log).limits.get_or_insert_with(none)
    }

    /// Iterates over the retention state of a log in this group and then in the previous one.
    pub(super) fn limits(&self, log: LogId) -> impl Iterator<Item = &RetentionState> {
        self.pending_logs(log).filter_map(|pending| pending.limits.as_deref())
    }

    /// Iterates over the pending state of a log in this group and then in the previous one.
    pub(super) fn pending_logs(&self, log: LogId) -> impl Iterator<Item = &PendingLog> {
        let both = [Some(&self.pending), self.before].into_iter().flatten();
        both.filter_map(move |pending_state| pending_state.logs.get(&log))
    }

    /// Returns the log start offset, the committed end offset and the planned end offset.
    pub(super) fn offset_bounds(&self, log: LogId) -> OffsetBounds {
        let applied = self.state.row(log).unwrap_or(LogRow::none(log));
        let row = self.pending_log(log).map_or(applied, |pending| pending.row);
        // A delete in an earlier group can have advanced the committed log start.
        OffsetBounds { first: row.first.max(applied.first), applied: applied.next, next: row.next }
    }

    /// Plans the expiry of the records that exceed the limits of the logs changed by this group.
    pub(super) fn enforce_limits(&mut self) {
        let limited = self.pending.logs.iter().filter(|(_, pending)| pending.limits.is_some());
        let mut logs: Vec<_> = limited.map(|(log, _)| *log).collect();
        logs.sort_unstable();
        for log in logs {
            self.delete_expired(log);
            if !self.pending_log_mut(log).row.dropped {
                self.discard_oldest(log);
            }
        }
    }

    /// Expires visible records without closing the open batch: the group ends with their delete.
    pub(super) fn expire_with_group(
        &mut self,
        log: LogId,
        offsets: impl Iterator<Item = Offset>,
        reason: RemovalReason,
    ) {
        for offset in offsets {
            if self.release_capacity(log, offset) {
                self.limits_mut(log).expired.push(offset);
                self.plan.removals.add(reason, 1);
            }
        }
    }

    /// Plans the delete of the records that [`Self::expire_with_group`] has collected.
    pub(super) fn delete_expired(&mut self, log: LogId) {
        let mut expired = std::mem::take(&mut self.limits_mut(log).expired);
        expired.sort_unstable();
        if !expired.is_empty() {
            self.delete(log, ranges::of(expired), None);
        }
    }
}
