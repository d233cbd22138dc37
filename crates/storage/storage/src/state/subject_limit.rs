//! Applies the limit per subject while a commit group is planned, and keeps the histories of the
//! subjects current (ADR 100). A *history* lists the offsets of a subject that count toward the
//! limit.
//!
//! A new or lower limit first counts only later records. Each [`Op::CountSubjects`] then adds the
//! records before those, until the start of the log is reached.
//!
//! [`Op::CountSubjects`]: crate::Op::CountSubjects

use std::borrow::Cow;
use std::ops::Range;

use hashbrown::HashMap;
use model::subject::Subject;

use super::log::Log;
use super::memory_usage::EntryKind;
use super::mutation::Mutation;
use super::planner::Planner;
use super::retention::OffsetBounds;
use super::{Location, RowKey, State};
use crate::engine::{LogId, Offset, SubjectOffsets};
use crate::ranges;
use crate::removals::RemovalReason;

/// The changes of one commit group to the records that count toward the limit per subject.
#[derive(Debug, Default)]
pub(super) struct PlannedHistories {
    /// Records from this offset on count after the group.
    pub(super) counted_from: Offset,
    /// The histories from before the group are valid from this offset on.
    valid_from: Offset,
    subjects: HashMap<Subject, PlannedHistory>,
}

impl PlannedHistories {
    pub(super) fn new(counted_from: Offset) -> Self {
        Self { counted_from, valid_from: counted_from, subjects: HashMap::new() }
    }
}

/// The changes of one commit group to the history of a subject.
#[derive(Debug, Default)]
struct PlannedHistory {
    /// The existing records that start to count.
    older: Vec<Offset>,
    appended: Vec<Offset>,
    /// The records below this offset are superseded.
    superseded_below: Offset,
}

/// The ascending offsets of a subject that count toward its limit. They are borrowed, so the cost of
/// an append does not depend on the limit.
#[derive(Debug, Default)]
pub(super) struct CountedOffsets<'a> {
    parts: Vec<Cow<'a, [Offset]>>,
    /// Further parts are used from this offset on.
    from: Offset,
    /// The ranges that each pending group deletes.
    deleted: [&'a [Range<Offset>]; 2],
}

impl<'a> CountedOffsets<'a> {
    pub(super) fn len(&self) -> usize {
        self.parts.iter().map(|part| part.len()).sum()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Offset> {
        self.parts.iter().flat_map(|part| part.iter().copied())
    }

    /// Makes later additions skip the offsets below `offset`. Those already added stay.
    fn skip_additions_below(&mut self, offset: Offset) {
        self.from = self.from.max(offset);
    }

    /// Returns the first deleted range that ends above `offset`.
    fn next_deleted(&self, offset: Offset) -> Range<Offset> {
        let next = self.deleted.map(|all| all.get(all.partition_point(|one| one.end <= offset)));
        let first = next.into_iter().flatten().min_by_key(|range| range.start);
        first.cloned().unwrap_or(Offset::MAX..Offset::MAX)
    }

    /// Appends ascending offsets, except those that are below `from` or are deleted.
    fn extend(&mut self, mut offsets: &'a [Offset]) {
        offsets = &offsets[offsets.partition_point(|at| *at < self.from)..];
        while let Some(first) = offsets.first() {
            let deleted = self.next_deleted(*first);
            let kept = &offsets[..offsets.partition_point(|at| *at < deleted.start)];
            if !kept.is_empty() {
                self.parts.push(kept.into());
            }
            offsets = &offsets[offsets.partition_point(|at| *at < deleted.end)..];
        }
    }

    fn push(&mut self, offset: Offset) {
        if (self.from..self.next_deleted(offset).start).contains(&offset) {
            self.parts.push(vec![offset].into());
        }
    }
}

impl<P: Location> Planner<'_, P> {
    /// Returns the limit per subject of a log, and the offset from which records count toward it.
    pub(super) fn subject_limit(&self, log: LogId) -> Option<(u32, Offset)> {
        let limit = self.policy(log)?.max_per_subject?;
        match self.limits(log).next() {
            Some(limits) => Some((limit, limits.histories.counted_from)),
            None => Some((limit, self.state.existing(log)?.extra().counted_from)),
        }
    }

    /// Returns the visible offsets of a subject that count toward its limit, as they will be after
    /// the pending groups: the commit group being planned and, if still uncommitted, the previous
    /// one.
    pub(super) fn counted_offsets(&self, log: LogId, subject: &Subject) -> CountedOffsets<'_> {
        let OffsetBounds { first, applied, .. } = self.offset_bounds(log);
        let mut counted = CountedOffsets { from: first, ..CountedOffsets::default() };

        // Collect the offsets in ascending order from three sources. First come the records from
        // before the limit was set, which the pending groups start to count. They count backward
        // through the log, so those of this group (index 0) precede those of the previous one.
        let mut appended: [&[Offset]; 2] = Default::default();
        for (index, group) in self.pending_logs(log).enumerate() {
            counted.deleted[index] = &group.changes.deleted;
            // Skip a group in which the log has no retention policy.
            let Some(limits) = &group.limits else { continue };
            if let Some(history) = limits.histories.subjects.get(subject) {
                counted.skip_additions_below(history.superseded_below);
                counted.extend(&history.older);
                appended[index] = &history.appended;
            }
            counted.skip_additions_below(limits.histories.valid_from);
        }

        self.add_committed_offsets(log, subject, &mut counted);

        // The newest offsets are the appends of the previous group, and then of this one.
        counted.skip_additions_below(applied);
        let [newer_appends, older_appends] = appended;
        counted.extend(older_appends);
        counted.extend(newer_appends);
        counted
    }

    /// Adds the committed offsets of a subject that count toward its limit.
    #[inline]
    fn add_committed_offsets<'s>(
        &'s self,
        log: LogId,
        subject: &Subject,
        counted: &mut CountedOffsets<'s>,
    ) {
        // A new log or subject has no committed records.
        let Some(stored) = self.state.existing(log) else { return };
        let slot = stored.subjects.find(subject).and_then(|index| stored.subjects.get(index));
        let Some(slot) = slot else { return };

        if let Some(history) = slot.history {
            let (front, back) = history.as_slices();
            counted.extend(front);
            counted.extend(back);
        } else if let Some(last) = slot.last.filter(|last| !stored.uncounted().hides(*last)) {
            // Without a history, at most the last record counts.
            counted.push(last);
        }
    }

    /// Counts appended records, and expires the oldest ones of their subject beyond `limit`.
    pub(super) fn count_appended(
        &mut self,
        log: LogId,
        subject: &Subject,
        offsets: Range<Offset>,
        limit: u32,
    ) {
        self.history_mut(log, subject).appended.extend(offsets);
        self.keep_newest(log, subject, limit as usize, RemovalReason::MaxPerSubject);
    }

    /// Expires the counted records of a subject, except the `kept` newest ones.
    pub(super) fn keep_newest(
        &mut self,
        log: LogId,
        subject: &Subject,
        kept: usize,
        reason: RemovalReason,
    ) {
        let counted = self.counted_offsets(log, subject);
        let excess: Vec<_> = counted.iter().take(counted.len().saturating_sub(kept)).collect();
        if let Some(last) = excess.last() {
            self.history_mut(log, subject).superseded_below = last + 1;
            self.expire_with_group(log, excess.into_iter(), reason);
        }
    }

    /// Plans [`Op::CountSubjects`](crate::Op::CountSubjects): applies the limit per subject to the
    /// `older` records, which were appended before the limit was set. Those within the limit join
    /// the history of their subject, and the rest are deleted.
    pub(super) fn apply_limit_to_older(&mut self, log: LogId, mut older: SubjectOffsets) {
        // The offsets were read before this write. They are obsolete if the log or its limit is
        // gone, or if they no longer end where the counted records begin.
        let Some((limit, counted_from)) = self.subject_limit(log) else { return };
        let Some(stored) = self.state.existing(log) else { return };
        if counted_from != older.range.end {
            return;
        }
        // Plan the deletes that this group has collected, so that `planned_removals` has them.
        self.delete_expired(log);

        let committed_removals = stored.hidden();
        let mut planned_removals = self.deleted(log);
        ranges::add(&mut planned_removals, 0..self.offset_bounds(log).first);

        let mut excess = Vec::new();
        for (subject, offsets) in &mut older.subjects {
            offsets.retain(|offset| {
                !committed_removals.hides(*offset) && !ranges::contains(&planned_removals, *offset)
            });

            // The subject keeps as many of the newest ones as its limit has room for. But if this
            // group has already dropped a newer record of the subject, no older one stays.
            let room = (limit as usize).saturating_sub(self.counted_offsets(log, subject).len());
            let history = self.history_mut(log, subject);
            let has_dropped_newer = history.superseded_below > 0;
            let keep_count = if has_dropped_newer { 0 } else { room };
            excess.extend(offsets.drain(..offsets.len().saturating_sub(keep_count)));
            history.older.splice(..0, offsets.iter().copied());
        }

        excess.sort_unstable();
        self.delete(log, ranges::of(excess), Some(RemovalReason::MaxPerSubject));

        // `older` now has only the kept records. The rest of this group counts them at once, and
        // the state does when the mutation is applied.
        older.subjects.retain(|(_, offsets)| !offsets.is_empty());
        self.limits_mut(log).histories.counted_from = older.range.start;
        self.push_mutation(Mutation::CountSubjects { log, older });
    }

    fn history_mut(&mut self, log: LogId, subject: &Subject) -> &mut PlannedHistory {
        self.limits_mut(log).histories.subjects.entry(subject.clone()).or_default()
    }
}

impl<P: Location> State<P> {
    /// Makes the limit per subject forget the existing records of a log.
    pub(super) fn restart_counting(&mut self, id: LogId) {
        let mut cleared = Vec::new();
        self.change_histories(id, |log| {
            log.extra_mut().counted_from = log.row.next;
            cleared = log.subjects.clear_histories();
        });
        self.dirty.extend(cleared.into_iter().map(|subject| RowKey::Subject(id, subject)));
        self.mark_log_dirty(id);
    }

    /// Applies [`Mutation::CountSubjects`].
    pub(super) fn count_subjects(&mut self, id: LogId, older: &SubjectOffsets) {
        if self.existing(id).is_none_or(|log| log.extra().counted_from != older.range.end) {
            return;
        }

        self.change_histories(id, |log| {
            let uncounted = log.uncounted();
            for (subject, offsets) in &older.subjects {
                log.subjects.add_older(subject, offsets, &uncounted);
            }
            log.extra_mut().counted_from = older.range.start;
        });

        for (subject, _) in &older.subjects {
            self.dirty.mark_subject(id, subject.as_bytes());
        }
        self.mark_log_dirty(id);
    }

    /// Removes expired records from the histories.
    pub(super) fn remove_from_histories(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        self.change_histories(id, |log| {
            if let Some(histories) = log.subjects.histories_mut() {
                ranges.iter().for_each(|range| histories.remove(range));
            }
        });
    }

    /// Changes the histories of a log, if it exists, and accounts for their memory and their
    /// changed pages.
    pub(super) fn change_histories(&mut self, id: LogId, change: impl FnOnce(&mut Log<P>)) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let before = log.subjects.heap_subjects();
        change(log);
        self.usage.adjust(id, EntryKind::Subject, before, log.subjects.heap_subjects());
        self.dirty.extend(log.subjects.take_changed_pages(id));
    }
}
