//! Moves the position of a source, and counts the records that it passes without a copy.
//!
//! A drop is a wanted record that was certainly missed. A gap is a place where an unknown number of
//! them can be missing. A former source is one that a buffer had before its filters changed.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broker_api::{CopyOrigin, NewRecord, PartitionRef, StreamSource};
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use service::task::{
    CopyPosition, GapAlarm, Gaps, Missed, RemovalRules, SeenOffsets, Span, count_removals,
    log_lost_position, log_origin_gap,
};
use service::{LocalClient, calls, now_ms};
use tokio::time::Instant;

use super::plan::{MISSING_ORIGIN, Plan, Position};
use super::reader::{Origin, OriginRecord};
use crate::error::CopyError;
use crate::ledger::DropCounts;
use crate::priority::Priority;
use crate::requests::{Stored, abandoned_filters, find_partition, former_filters, lock};

const READ: &str = "read the origin";
/// Maximum number of ranges of aborted records and markers that a source remembers. Further ones count as
/// drops if they are removed from the start of the origin.
const EXCLUDED_RANGES_MAX: usize = 4_096;

static WARNINGS: LogThrottle = LogThrottle::new(10);

/// The state of a source that stream info shows.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The number of records that the origin has reported and that are not copied yet.
    pub(super) lag: u64,
    /// The time of the last message from the origin.
    pub(super) active: Option<Instant>,
    pub(super) error: Option<CopyError>,
}

/// The counters of all copiers.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) copied: AtomicU64,
    pub(super) skipped: AtomicU64,
    pub(super) missed: AtomicU64,
    pub(super) gaps: AtomicU64,
    pub(super) gap_alarm: Arc<GapAlarm>,
}

impl Counters {
    /// Counts gaps of unknown size, and raises their alarm. A site has its own metric and alarm.
    fn count_gaps(&self, plan: &Plan, gaps: u64) {
        if gaps > 0 && !plan.is_upload() {
            self.gaps.fetch_add(gaps, Ordering::Relaxed);
            self.gap_alarm.raise(&plan.tenant, plan);
        }
    }
}

/// The state of a source that outlives an attempt.
#[derive(Debug, Default)]
pub(super) struct SourceState {
    pub(super) progress: Mutex<Progress>,
    /// The stored [`Position::dropped`].
    dropped: AtomicU64,
    /// The stored [`Position::gaps`].
    gaps: AtomicU64,
    pub(super) counters: Arc<Counters>,
    pub(super) seen: SeenOffsets,
    /// See [`RemovalRules::excluded`].
    excluded: Mutex<Vec<Range<u64>>>,
    /// The first offset and the holes of the origin at the last [`Writer::count_ahead`].
    examined: Mutex<(u64, u64)>,
}

impl SourceState {
    pub(super) fn new(counters: Arc<Counters>) -> Self {
        Self { counters, ..Self::default() }
    }

    /// Returns the number of records that the source has missed.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Returns the number of other possible losses.
    pub(super) fn gaps(&self) -> u64 {
        self.gaps.load(Ordering::Relaxed)
    }
}

/// The position of a source in the receiving stream.
pub(super) struct Writer<'a> {
    pub(super) plan: &'a Plan,
    pub(super) state: &'a SourceState,
    client: LocalClient,
    pub(super) stored: Stored<Position>,
    pub(super) gaps: Gaps,
    /// The former filters of a site, each with the offset below which the buffer has got its records.
    former: Vec<(Filter, u64)>,
    /// The gaps of the origin that the sources with these filters have counted.
    former_gaps: Option<u64>,
    /// The names of the stored consumers that the sources with these filters can have left.
    pub(super) former_consumers: Vec<String>,
}

impl<'a> Writer<'a> {
    /// Reads the position.
    pub(super) async fn open(
        plan: &'a Plan,
        state: &'a SourceState,
        client: LocalClient,
    ) -> Result<Self, CopyError> {
        let mut stored = Position::read(&client, &plan.target, &plan.source).await?;
        if plan.is_mirror && !stored.exists() {
            // Continue at the mirror's own end, because a mirror that was restored from a snapshot
            // has records but no position.
            let target = find_partition(&client, plan.target.stream.clone(), 0).await?;
            let contents = target.ok_or(CopyError::TargetDeleted)?.contents;
            stored.value.copied.next = if contents.records > 0 { contents.end } else { 0 };
        }

        let writer = Self {
            plan,
            state,
            client,
            stored,
            gaps: Gaps::default(),
            former: Vec::new(),
            former_gaps: None,
            former_consumers: Vec::new(),
        };
        writer.report_position(0);
        Ok(writer)
    }

    /// Fails if the receiving stream no longer exists.
    pub(super) async fn check_target(&self) -> Result<(), CopyError> {
        let stream = self.stored.slot.partition().stream.clone();
        find_partition(&self.client, stream, 0).await?.map(drop).ok_or(CopyError::TargetDeleted)
    }

    /// Returns `false` if the origin can remove records that the source never wanted, because other
    /// consumers have acknowledged them or because a user has chosen the filters of the consumer.
    pub(super) fn can_count_gaps(&self, origin: &Origin) -> bool {
        self.plan.source.consumer.is_none() && (origin.is_selected_whole || !origin.needs_acks)
    }

    /// Runs [`Gaps::watch`] on a local origin, if there is a pause for it.
    pub(super) async fn watch(&mut self, pause: Option<Duration>) -> Result<(), CopyError> {
        let Some(pause) = pause else { return Ok(()) };
        let plan = self.plan;
        let from = self.stored.value.copied.next;
        let watch = self.gaps.watch(&self.client, plan.origin(), &plan.source.filters, from, pause);
        watch.await.map_err(CopyError::of(READ))
    }

    /// Prepares the position for the stream that may take the place of a missing origin.
    pub(super) async fn on_missing_origin(&mut self) -> Result<(), CopyError> {
        let mut position = self.stored.value.clone();
        if position.origin.is_empty() && position.copied.next == 0 {
            MISSING_ORIGIN.clone_into(&mut position.origin);
        }
        self.save(position, 0).await?;
        self.drop_backlog().await
    }

    /// Counts the records that were deleted with the origin before the buffer of a site copied them.
    async fn drop_backlog(&mut self) -> Result<(), CopyError> {
        let plan = self.plan;
        let progress = &self.state.progress;
        if plan.is_upload() {
            let mut position = self.stored.value.clone();
            let lag = lock(progress).lag;
            position.count_drops(plan, None, lag);
            self.save(position, lag).await?;
            lock(progress).lag = 0;
        }
        Ok(())
    }

    /// Loads the positions that a site's buffer has reached with former filters into `self.former`,
    /// `self.former_gaps` and `self.former_consumers`. Adds their drops, which the hub may not know
    /// yet, to `drops`. Returns the offset from which the origin's records were wanted before this
    /// source existed, if they were.
    async fn load_former_sources(
        &mut self,
        origin: &Origin,
        drops: &mut DropCounts,
    ) -> Result<Option<u64>, CopyError> {
        let Plan { source, target, .. } = self.plan;
        let Some(other_priority) = Priority::opposite_of(&self.plan.target_name) else {
            // The target is not the buffer of a site.
            return Ok(None);
        };
        if source.filters.is_empty() {
            return Ok(None);
        }

        // Search the buffer of the other priority too, because the subjects can have moved from
        // there. Its drops are not taken over, because it reports them itself.
        let other_buffer = PartitionRef { stream: other_priority.buffer(), partition: 0 };
        let mut predecessors = Vec::new();
        for filters in former_filters(&self.client, target, &source.filters).await? {
            predecessors.push((target, filters));
        }
        for filters in abandoned_filters(&self.client, &other_buffer, &source.filters).await? {
            predecessors.push((&other_buffer, filters));
        }

        for (buffer, filters) in predecessors {
            let former = StreamSource { filters, ..source.clone() };
            let position = Position::read(&self.client, buffer, &former).await?.value;
            if buffer == target {
                drops.merge(&position.drops);
            }
            if position.origin == origin.identity {
                let end = position.copied.common_end(&origin.history);
                self.former_gaps = self.former_gaps.max(Some(position.copied.origin_gaps));
                if buffer == target {
                    self.former_consumers.push(self.plan.stored_consumer(&former));
                }
                self.former.extend(former.filters.into_iter().map(|filter| (filter, end)));
            }
        }

        let former_ends = source.filters.iter().filter_map(|filter| self.former_end(filter));
        let lowest_end = former_ends.min();
        let is_added_partition = self.is_added_partition().await?;
        if lowest_end.is_none() && is_added_partition {
            // All records of such a partition are wanted.
            return Ok(Some(origin.start));
        }
        Ok(lowest_end)
    }

    /// Returns `true` if the source's partition was added after the first read of its stream.
    async fn is_added_partition(&self) -> Result<bool, CopyError> {
        let Plan { source, target, .. } = self.plan;
        let first_partition = StreamSource { partition: None, ..source.clone() };
        let initial_partitions =
            Position::read(&self.client, target, &first_partition).await?.value.initial_partitions;
        Ok(initial_partitions.is_some_and(|count| source.partition >= Some(count)))
    }

    /// Returns the highest offset that was reached with a former filter that overlaps this one.
    fn former_end(&self, filter: &Filter) -> Option<u64> {
        self.former.iter().filter(|(former, _)| former.overlaps(filter)).map(|(_, end)| *end).max()
    }

    /// Returns the offset below which former sources have copied or counted the records of all filters.
    fn inherited_end(&self, origin: &Origin) -> u64 {
        // On such an origin, the position of a quiet filter stays behind the records of the others.
        if origin.needs_acks {
            return self.former.iter().map(|(_, end)| *end).max().unwrap_or(0);
        }
        let end_of = |own: &Filter| {
            let same = self.former.iter().filter(|(filter, _)| filter == own);
            same.map(|(_, end)| *end).max().unwrap_or(0)
        };
        self.plan.source.filters.iter().map(end_of).min().unwrap_or(0)
    }

    /// Moves the position to the first record of the origin that is not copied yet.
    /// `may_have_lost_position` is `true` if the source has no position, but a repair of the
    /// storage can have removed one.
    pub(super) async fn resume(
        &mut self,
        origin: &Origin,
        may_have_lost_position: bool,
    ) -> Result<(), CopyError> {
        let plan = self.plan;
        let history = &origin.history;
        let mut former_drops = DropCounts::default();
        let former_start = self.load_former_sources(origin, &mut former_drops).await?;
        let is_same_origin = self.stored.value.origin == origin.identity;
        let has_read_before = !self.stored.value.origin.is_empty();
        let is_replaced = has_read_before && !is_same_origin;

        // For an origin that is new to this source, find the offset from which its records were
        // wanted even before this first read, if any were.
        let wanted_from = if is_same_origin {
            None
        } else if is_replaced {
            self.drop_backlog().await?;
            Some(origin.start)
        } else {
            former_start
        };

        let mut position = self.stored.value.clone();
        position.drops.merge(&former_drops);
        position.drops.shorten();

        // Start again if the origin was replaced or restored. Without known epochs, the only sign
        // of a restore is that the origin ends before the position.
        let ends_before_position =
            !(is_same_origin && origin.has_epochs) && position.copied.next > history.end;
        if is_replaced || ends_before_position {
            self.restart(&mut position);
        }

        self.inherit_record_ends(&mut position);
        position.origin.clone_from(&origin.identity);
        position.copied.origin_gaps = self.counted_gaps(origin);
        let new_gaps = position.copied.rewind(history, plan);

        // Exclude from the losses the removed records that were never wanted, and the records that
        // former sources have already copied or counted.
        let was_wanted = wanted_from.is_some() || (is_same_origin && !ends_before_position);
        let unwanted_end = if was_wanted { wanted_from.unwrap_or(0) } else { u64::MAX };
        let excluded_end = unwanted_end.min(history.first).max(self.inherited_end(origin));
        self.gaps.exclude(0..excluded_end);

        // Count one more gap if a repair can have lost a position among the removed records.
        let can_have_skipped =
            may_have_lost_position && !was_wanted && history.first > origin.start;
        let all_gaps = if can_have_skipped { new_gaps.saturating_add(1) } else { new_gaps };
        position.gaps = position.gaps.saturating_add(all_gaps);

        // Move past the records that the origin no longer has, and store the position.
        position.initial_end.get_or_insert(wanted_from.unwrap_or(history.end));
        let counts_gaps = was_wanted && self.can_count_gaps(origin);
        let missed = self.skip(&mut position, origin, history.first, counts_gaps).await?;
        if plan.is_upload() {
            position.initial_partitions.get_or_insert(origin.partitions);
            if !was_wanted {
                position.initial_holes.get_or_insert(origin.holes);
            }
        }
        self.save(position, missed).await?;

        if new_gaps > 0 {
            log_origin_gap(plan);
        }
        if can_have_skipped {
            log_lost_position(plan);
        }
        self.state.counters.count_gaps(plan, all_gaps);
        Ok(())
    }

    /// Raises the record end of each filter to the offset that its former source has reached. The
    /// records of that source can still wait in a buffer, so no later range may include them.
    fn inherit_record_ends(&self, position: &mut Position) {
        for (filter, end) in &self.former {
            if let Some(record_end) = position.record_ends.get_mut(&self.plan.filter_key(filter)) {
                *record_end = (*end).max(*record_end);
            }
        }
    }

    /// Forgets the offsets of an origin that was replaced or restored. The counted losses stay.
    fn restart(&self, position: &mut Position) {
        let plan = self.plan;
        if position.copied.next > 0 {
            tracing::warn!("{plan} starts again, because its origin was replaced");
            position.is_replacement = true;
        }

        position.copied = CopyPosition::default();
        position.initial_end = None;
        position.initial_holes = None;
        position.origin_end = None;
        position.counted_ahead.clear();
        lock(&self.state.excluded).clear();
    }

    /// Returns the gap mark of the origin up to which its gaps are counted or are not losses.
    fn counted_gaps(&self, origin: &Origin) -> u64 {
        let stored = &self.stored.value;
        let own_gaps = if stored.origin == origin.identity {
            Some(stored.copied.origin_gaps)
        } else if stored.origin.is_empty() {
            None
        } else {
            // The origin was replaced, so all its gaps are new.
            Some(0)
        };

        // A former position is never stored again, so it can be from before a restore.
        let former_gaps = self.former_gaps.filter(|gaps| *gaps <= origin.history.gap_mark);
        // The gaps before the first read are not losses.
        own_gaps.max(former_gaps).unwrap_or(origin.history.gap_mark)
    }

    /// Counts the records that a local origin has removed after the position. A full buffer does not reach
    /// their offsets until the site is online, and the origin can be deleted before that.
    /// Stores the count with the position. A hole is a removed record after the oldest remaining
    /// one.
    pub(super) async fn count_ahead(&mut self, origin: &Origin) -> Result<(), CopyError> {
        let mut position = self.stored.value.clone();
        let history = &origin.history;
        let mut missed = 0;
        position.origin_end = origin.is_in_memory.then_some(history.end);

        // Count only if the origin has holes and has removed records since the last call. The count
        // works on a copy, because it uses up `initial_holes`, which the position still needs.
        let ahead = position.copied.next..history.end;
        let examined = (history.first, origin.holes);
        if origin.holes > 0 && *lock(&self.state.examined) != examined {
            self.note_excluded(ahead.clone()).await?;
            let mut scratch_position = position.clone();
            for span in history.spans(ahead).collect::<Vec<_>>() {
                let offsets = span.offsets.clone();
                let counts_gaps = self.can_count_gaps(origin);
                let removed =
                    self.count_removals(&mut scratch_position, origin, offsets, &[], counts_gaps);
                missed += position.count_ahead(self.plan, &span, removed.await?.dropped);
            }
        }

        self.save(position, missed).await?;
        *lock(&self.state.examined) = examined;
        Ok(())
    }

    /// Notes the offsets in a range that have no record to copy. The origin forgets them later.
    async fn note_excluded(&self, offsets: Range<u64>) -> Result<(), CopyError> {
        let details = calls::inspect_deleted(&self.client, self.plan.origin(), offsets).await;
        let found = details.map_err(CopyError::of(READ))?.contents.excluded;
        let mut excluded = lock(&self.state.excluded);
        let known = excluded.last().map_or(0, |last| last.end);
        let new = found.iter().map(|range| range.start.max(known)..range.end);
        excluded.extend(new.filter(|range| !range.is_empty()));
        excluded.truncate(EXCLUDED_RANGES_MAX);
        Ok(())
    }

    /// Runs [`count_removals`], which updates [`Position::initial_holes`].
    async fn count_removals(
        &self,
        position: &mut Position,
        origin: &Origin,
        offsets: Range<u64>,
        received: &[u64],
        counts_gaps: bool,
    ) -> Result<Missed, CopyError> {
        let partition = self.plan.origin();
        let excluded = lock(&self.state.excluded).clone();
        let mut rules = RemovalRules {
            gaps: &self.gaps,
            excluded: &excluded,
            seen_end: position.origin_end.unwrap_or(0),
            seen: (!origin.is_selected_whole).then_some(&self.state.seen),
            can_be_overtaken: counts_gaps,
            initial_end: position.initial_end.unwrap_or(0),
            initial_holes: &mut position.initial_holes,
        };

        let missed = count_removals(&self.client, &partition, offsets, received, &mut rules).await;
        missed.map_err(CopyError::of(READ))
    }

    /// Advances a position to at least `end` without records, and stores it if it has changed.
    pub(super) async fn skip_to(
        &mut self,
        origin: &Origin,
        end: u64,
        counts_gaps: bool,
    ) -> Result<(), CopyError> {
        let mut position = self.stored.value.clone();
        let missed = self.skip(&mut position, origin, end, counts_gaps).await?;
        self.save(position, missed).await
    }

    /// Counts the removed records at the end of a local origin, unless there are records to copy. No
    /// delivery would reveal them.
    /// If it finds losses, it moves the stored position past them.
    pub(super) async fn count_last_removals(&mut self, origin: &Origin) -> Result<(), CopyError> {
        let mut position = self.stored.value.clone();
        let PartitionRef { stream, partition } = self.plan.origin();
        let next = position.copied.next;
        let end = origin.history.end;
        if next >= end {
            return Ok(());
        }

        for filter in &self.plan.source.filters {
            let has_record =
                calls::has_record(&self.client, stream.clone(), partition, filter, next);
            if has_record.await.map_err(CopyError::of(READ))? {
                return Ok(());
            }
        }

        let missed = self.skip(&mut position, origin, end, self.can_count_gaps(origin)).await?;
        // Store the position only if it has new losses, to save a write for other subjects alone.
        if missed == 0 && position.gaps == self.stored.value.gaps {
            return Ok(());
        }
        self.save(position, missed).await
    }

    /// Advances a started position to at least `end`, and returns the number of missed records.
    async fn skip(
        &self,
        position: &mut Position,
        origin: &Origin,
        end: u64,
        counts_gaps: bool,
    ) -> Result<u64, CopyError> {
        if !position.has_started(&self.plan.source) {
            return Ok(0);
        }
        let end = end.max(position.copied.next);
        self.pass(position, origin, end, &[], counts_gaps).await
    }

    /// Advances a position to `next` over some records, and returns the number of missed ones.
    /// `counts_gaps` is `true` if the source can have wanted the oldest records that were removed.
    pub(super) async fn pass(
        &self,
        position: &mut Position,
        origin: &Origin,
        next: u64,
        records: &[OriginRecord],
        counts_gaps: bool,
    ) -> Result<u64, CopyError> {
        let plan = self.plan;
        let history = &origin.history;
        let dropped_before = position.dropped;
        let received: Vec<u64> = records.iter().map(|record| record.offset).collect();

        // A source that has not reached its configured start has missed nothing, so its range is
        // empty.
        let start = if position.has_started(&plan.source) { position.copied.next } else { next };
        let spans: Vec<Span> = history.spans(start..next).collect();
        for span in spans {
            let epoch = span.epoch;
            let offsets = span.offsets.clone();
            let mut dropped = 0;
            if plan.counts_removals() {
                let missed =
                    self.count_removals(position, origin, offsets, &received, counts_gaps).await?;
                let missed = position.without_counted(&span, missed);
                if missed.uncertain > 0 {
                    position.gaps += 1;
                }
                dropped = missed.dropped;
            } else {
                // Add the offsets that the origin has lost, unless some are expected.
                // `Gaps::missed` counts every expected offset without a record, which includes the
                // lost ones.
                if self.gaps.expected.is_empty() {
                    dropped += history.lost_in(offsets.clone());
                }
                if counts_gaps {
                    dropped += self.gaps.missed(history, offsets, received.iter().copied());
                }
            }
            position.count_drops(plan, epoch, dropped);
        }

        position.copied.advance(history, next, 1);
        Ok(position.dropped - dropped_before)
    }

    /// Builds the copies of some records, without those that a former filter has copied.
    pub(super) fn copies_of(
        &self,
        records: &[OriginRecord],
        origin: &Origin,
        position: &mut Position,
    ) -> Vec<NewRecord> {
        let mut copies = Vec::new();
        let mut previous_offset = 0;
        for record in records {
            if !self.plan.selects(&record.subject) || self.was_copied_before(record) {
                continue;
            }
            let mut copy = self.plan.copy_of(record, origin, position);

            // For a mirror, attach the ranges that the origin has skipped before this record. A
            // mirror keeps the offsets of its origin, so its own copiers must know those ranges.
            let passed = previous_offset..=record.offset;
            let shifted = |offset: u64| offset.saturating_add(position.shift);
            copy.skipped = origin
                .history
                .skipped
                .iter()
                .filter(|range| self.plan.is_mirror && passed.contains(&range.end))
                .map(|range| shifted(range.start)..shifted(range.end))
                .collect();

            previous_offset = record.offset;
            copies.push(copy);
        }
        copies
    }

    /// Returns `true` if the buffer has got a record through a former filter.
    fn was_copied_before(&self, record: &OriginRecord) -> bool {
        self.former
            .iter()
            .any(|(filter, end)| record.offset < *end && filter.matches(&record.subject))
    }

    /// Stores a position that has passed `missed` removed records, if it has changed.
    async fn save(&mut self, position: Position, missed: u64) -> Result<(), CopyError> {
        if position != self.stored.value {
            self.stored.save_as(&self.client, Some(CopyOrigin::LocalSource), position).await?;
            self.report_position(missed);
        }
        Ok(())
    }

    /// Reports the stored position, which has passed `missed` removed records.
    pub(super) fn report_position(&self, missed: u64) {
        let plan = self.plan;
        let position = &self.stored.value;
        let SourceState { dropped, gaps, counters, seen, excluded, .. } = self.state;
        seen.forget_below(position.copied.next);
        lock(excluded).retain(|range| range.end > position.copied.next);
        dropped.store(position.dropped, Ordering::Relaxed);
        gaps.store(position.gaps, Ordering::Relaxed);
        counters.missed.fetch_add(missed, Ordering::Relaxed);

        if missed > 0 && WARNINGS.admit(now_ms()).is_some() {
            tracing::warn!(
                "{plan} missed up to {missed} records that were removed before it read them; \
                 raise the retention of its origin"
            );
        }
    }
}
