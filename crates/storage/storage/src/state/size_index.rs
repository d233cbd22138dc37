//! The sizes of the visible records of a log that has a byte limit (ADR 100).
//!
//! The index consists of pages of encoded runs, and each page is a checkpoint row. It does not
//! depend on the files that hold the records, so flushes and merges do not change it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::log::Log;
use super::memory_usage::EntryKind;
use super::{Location, RowKey, State};
use crate::engine::{LogId, Offset};
use crate::ranges;
use crate::sizes::{self, SizeRun};

/// Maximum number of runs per page.
const PAGE_RUNS: usize = 64;
/// The memory of a page in addition to its runs, and that of an index without pages.
const PAGE_OVERHEAD: usize = 64;
const INDEX_OVERHEAD: usize = 768;
/// The memory of one index from which new records are joined into runs with an average size.
const MEMORY_MAX: usize = 4 << 20;
/// The same limit while all indexes together exceed [`TOTAL_MEMORY_MAX`].
const MEMORY_MAX_OVER_BUDGET: usize = 64 << 10;
/// The memory of all indexes together from which the lower limit per index applies.
const TOTAL_MEMORY_MAX: u64 = 64 << 20;
/// The number of joined runs that fill the byte limit of a log.
const JOINED_RUNS: u64 = 16_384;

/// The operation that removes records from a [`SizeIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Removal {
    Trim,
    Delete,
}

/// The sizes of a log's visible records.
#[derive(Debug, Default)]
pub(super) struct SizeIndex {
    /// The key of a page is above all offsets of the previous page, and not above its own.
    pages: BTreeMap<Offset, Box<[u8]>>,
    pub(super) records: u64,
    pub(super) bytes: u64,
    page_memory: usize,
    /// The first offset with an [unknown](SizeRun::to_unknown) size in each page that has one.
    unknown: BTreeSet<Offset>,
    /// The keys of the pages that the current operation has changed.
    changed: Vec<Offset>,
}

/// The index of a log without sizes.
pub(super) static NO_SIZES: SizeIndex = SizeIndex {
    pages: BTreeMap::new(),
    records: 0,
    bytes: 0,
    page_memory: 0,
    unknown: BTreeSet::new(),
    changed: Vec::new(),
};

impl SizeIndex {
    /// Estimates the memory in bytes.
    pub(super) fn memory(&self) -> usize {
        if self.pages.is_empty() { 0 } else { INDEX_OVERHEAD + self.page_memory }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Offset> {
        self.pages.keys().copied()
    }

    /// Returns the encoded runs of a page.
    pub(super) fn page(&self, key: Offset) -> Option<&[u8]> {
        self.pages.get(&key).map(|page| &**page)
    }

    /// Iterates over the pages that can have offsets in `range`.
    fn pages_in(&self, range: Range<Offset>) -> impl Iterator<Item = (Offset, &[u8])> {
        let first = self.pages.range(..=range.start).next_back().map_or(0, |(key, _)| *key);
        self.pages.range(first..range.end.max(first)).map(|(key, page)| (*key, &**page))
    }

    /// Iterates over the sizes of the records in `range`.
    pub(super) fn within(&self, range: Range<Offset>) -> impl Iterator<Item = SizeRun> {
        let runs = self.pages_in(range.clone()).flat_map(|(_, page)| sizes::iter(page));
        let start = range.start;
        runs.skip_while(move |run| run.end() <= start).map_while(move |run| run.within(&range))
    }

    /// Adds the runs that follow the last one. See [`sizes::push`] for `joined_bytes`.
    pub(super) fn extend(&mut self, new: impl IntoIterator<Item = SizeRun>, joined_bytes: u64) {
        let key = self.pages.last_key_value().map_or(0, |(key, _)| *key);
        let mut runs = self.take_page(key);
        let unknown = runs.last().map_or(0, SizeRun::end)..Offset::MAX;
        for run in new.into_iter().filter_map(|run| run.within(&unknown)) {
            sizes::push(&mut runs, run, joined_bytes);
        }
        self.put_pages(key, &runs, PAGE_RUNS);
    }

    /// See [`Bounds::unmeasured_from`](crate::Bounds::unmeasured_from).
    pub(super) fn first_unknown(&self) -> Option<Offset> {
        self.unknown.first().copied()
    }

    /// Replaces the unknown sizes that `measured` has.
    fn resolve(&mut self, measured: &[SizeRun]) {
        let (Some(first), Some(last)) = (measured.first(), measured.last()) else { return };
        let covered: Vec<_> = measured.iter().map(SizeRun::offsets).collect();
        for key in self.pages_in(first.base..last.end()).map(|(key, _)| key).collect::<Vec<_>>() {
            let mut runs = self.take_page(key);
            for run in runs.extract_if(.., |run| run.is_unknown()).collect::<Vec<_>>() {
                runs.extend(sizes::within(measured, run.offsets()));
                let gaps = ranges::gaps(&run.offsets(), &covered);
                runs.extend(gaps.iter().filter_map(|gap| run.within(gap)));
            }
            runs.sort_by_key(|run| run.base);
            self.put_pages(key, &runs, PAGE_RUNS);
        }
    }

    /// Removes the records in `range`, and rewrites the pages that had them.
    fn remove(&mut self, range: &Range<Offset>, removal: Removal) {
        let keys: Vec<_> = self.pages_in(range.clone()).map(|(key, _)| key).collect();
        if keys.is_empty() || range.is_empty() {
            return;
        }

        let mut first_key = keys[0];
        let mut kept = Vec::with_capacity(PAGE_RUNS + 1);
        for key in keys {
            let mut runs = self.take_page(key);
            // Some runs store only an average size. Deletes could take the largest records of each,
            // so the size of the rest becomes unknown. A trim cuts only one run, and keeps its
            // average.
            for run in &mut runs {
                if removal == Removal::Delete && run.is_average && run.within(range).is_some() {
                    *run = run.to_unknown();
                }
            }
            kept.extend(sizes::within(&runs, 0..range.start));
            kept.extend(sizes::within(&runs, range.end..Offset::MAX));
        }

        // A short page joins the previous one, so that scattered records do not cost a page each.
        if (1..PAGE_RUNS / 4).contains(&kept.len())
            && let Some((previous, _)) = self.pages.range(..first_key).next_back()
        {
            first_key = *previous;
            kept.splice(..0, self.take_page(first_key));
        }

        if !kept.is_empty() {
            let page_count = kept.len().div_ceil(PAGE_RUNS);
            let runs_per_page = kept.len().div_ceil(page_count);
            self.put_pages(first_key, &kept, runs_per_page);
        }
    }

    /// Removes a page from the index and its totals. Returns its runs, or none if it is absent.
    fn take_page(&mut self, key: Offset) -> Vec<SizeRun> {
        let mut runs = Vec::with_capacity(PAGE_RUNS + 1);
        let Some(page) = self.pages.remove(&key) else { return runs };
        for run in sizes::iter(&page) {
            self.records -= run.count;
            self.bytes -= run.bytes;
            runs.push(run);
        }
        if let Some(run) = runs.iter().find(|run| run.is_unknown()) {
            self.unknown.remove(&run.base);
        }
        self.page_memory -= PAGE_OVERHEAD + page.len();
        self.changed.push(key);
        runs
    }

    /// Stores runs in pages of `page_runs` runs, of which the first has the key `first`.
    fn put_pages(&mut self, first: Offset, runs: &[SizeRun], page_runs: usize) {
        let mut page = Vec::with_capacity(4 * PAGE_RUNS);
        for (index, runs) in runs.chunks(page_runs).enumerate() {
            let key = if index == 0 { first } else { runs[0].base };
            page.clear();
            sizes::encode(&mut page, runs);

            for run in runs {
                self.records += run.count;
                self.bytes += run.bytes;
            }
            if let Some(run) = runs.iter().find(|run| run.is_unknown()) {
                self.unknown.insert(run.base);
            }
            self.page_memory += PAGE_OVERHEAD + page.len();
            self.pages.insert(key, page[..].into());
            self.changed.push(key);
        }
    }
}

/// Returns a run with an average size for each extent and batch. If some of its records were
/// removed, the size of the others is unknown.
fn estimated_sizes<P: Location>(log: &Log<P>) -> Vec<SizeRun> {
    let whole = |base: Offset, last: Offset, bytes: u64| {
        let run =
            SizeRun { base, count: last + 1 - base, bytes, is_batch: false, is_average: true };
        let is_intact = base >= log.row.first && log.extra().deleted.count(base, last) == 0;
        if is_intact { run } else { run.to_unknown() }
    };
    let extents = log.extents().map(|extent| whole(extent.base, extent.last, extent.bytes.into()));
    let wal = log.index.from(0).map(|batch| whole(batch.base, batch.last, batch.location.bytes()));
    extents.chain(wal).collect()
}

/// Returns the sizes of all visible records of a log. Those that its index lacks are taken from
/// `measured`, or else get an equal share of their extent or batch if all of it is visible.
pub(super) fn completed_sizes<P: Location>(log: &Log<P>, measured: &[SizeRun]) -> Vec<SizeRun> {
    let estimated = estimated_sizes(log);
    let known: Vec<_> = log.sizes().within(0..Offset::MAX).collect();
    let offsets = |runs: &[SizeRun]| runs.iter().map(SizeRun::offsets).collect::<Vec<_>>();

    let deleted = &log.extra().deleted;
    let blocks = deleted.blocks(Offset::MAX).into_iter();
    let deleted_ranges: Vec<_> = blocks.flat_map(|block| deleted.block(block)).collect();
    let untrimmed = ranges::from(&offsets(&estimated), log.row.first);
    let mut missing = ranges::subtract(&untrimmed, &deleted_ranges);

    // Each record gets its size from the first source that has it.
    let mut runs = Vec::new();
    for source in [&known[..], measured, &estimated[..]] {
        runs.extend(missing.iter().flat_map(|range| sizes::within(source, range.clone())));
        missing = ranges::subtract(&missing, &offsets(source));
    }
    runs.sort_by_key(|run| run.base);
    runs
}

impl<P: Location> State<P> {
    /// Adds the sizes of new records, if the log has a byte limit.
    pub(super) fn add_sizes(&mut self, id: LogId, runs: &[SizeRun]) {
        if runs.is_empty() {
            return;
        }
        // A dropped log keeps no sizes.
        let Some(log) = self.existing(id) else { return };
        let Some(max_bytes) = log.extra().policy.max_bytes else { return };

        let is_over_budget = self.usage.total(EntryKind::Size) >= TOTAL_MEMORY_MAX;
        let memory_max = if is_over_budget { MEMORY_MAX_OVER_BUDGET } else { MEMORY_MAX };
        // An index that is too large joins new records into runs of this size. The byte limit can
        // be far above the size that the log ever reaches, so the current size also bounds them.
        let joined_bytes = match log.sizes().memory() < memory_max {
            true => 0,
            false => max_bytes.min(log.sizes().bytes.saturating_mul(16)) / JOINED_RUNS,
        };

        let visible = sizes::within(runs, log.row.first..Offset::MAX);
        self.change_sizes(id, |index| index.extend(visible, joined_bytes));
    }

    /// Removes the sizes of expired records.
    pub(super) fn remove_sizes(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        if self.logs.get(id).is_some_and(|log| log.extra().sizes.is_some()) {
            self.change_sizes(id, |index| {
                for range in ranges {
                    index.remove(range, Removal::Delete);
                }
            });
        }
    }

    /// Removes the sizes of all records of a log.
    pub(super) fn clear_sizes(&mut self, id: LogId) {
        self.trim_sizes(id, Offset::MAX);
    }

    /// Removes the sizes of the records below `end`.
    pub(super) fn trim_sizes(&mut self, id: LogId, end: Offset) {
        if self.logs.get(id).is_some_and(|log| log.extra().sizes.is_some()) {
            self.change_sizes(id, |index| index.remove(&(0..end), Removal::Trim));
        }
    }

    /// Gives a size to each visible record that has none.
    pub(super) fn complete_sizes(&mut self, id: LogId, measured: &[SizeRun]) {
        let Some(log) = self.existing(id).filter(|log| log.lacks_sizes()) else {
            self.change_sizes(id, |index| index.resolve(measured));
            return;
        };
        let all = completed_sizes(log, measured);
        self.clear_sizes(id);
        all.chunks(16 * PAGE_RUNS).for_each(|runs| self.add_sizes(id, runs));
    }

    /// Restores a page from a checkpoint.
    pub(super) fn load_sizes(&mut self, id: LogId, key: Offset, page: &[u8]) {
        let runs: Vec<_> = sizes::iter(page).collect();
        self.change_sizes(id, |index| {
            index.put_pages(key, &runs, usize::MAX);
            index.changed.clear();
        });
    }

    /// Changes the index of a log, if that exists, and accounts for its memory and its changed
    /// pages.
    fn change_sizes(&mut self, id: LogId, change: impl FnOnce(&mut SizeIndex)) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let slot = &mut log.extra_mut().sizes;
        let index = slot.get_or_insert_default();
        let before = index.memory();
        change(index);

        self.usage.adjust(id, EntryKind::Size, before, index.memory());
        let changed = std::mem::take(&mut index.changed);
        self.dirty.extend(changed.into_iter().map(|key| RowKey::Sizes(id, key)));
        slot.take_if(|index| index.pages.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::RetentionPolicy;
    use crate::state::mutation::{LogRow, Mutation};
    use crate::suite::Generator;

    fn record(base: Offset, bytes: u64) -> SizeRun {
        SizeRun { base, count: 1, bytes, is_batch: false, is_average: false }
    }

    #[test]
    fn index_and_its_changed_pages_agree_with_a_map() {
        let mut index = SizeIndex::default();
        let mut random = Generator::new(1);
        let mut expected = BTreeMap::new();
        let mut rows = BTreeMap::new();
        for end in (20..8_000).step_by(20) {
            let new: Vec<_> = (end - 20..end).map(|at| record(at, 63 + random.below(3))).collect();
            expected.extend(new.iter().map(|run| (run.base, run.bytes)));
            index.extend(new, 0);
            let mut any_range = || {
                let start = random.below(end);
                start..start + random.below(15) * random.below(15)
            };
            let removed = any_range();
            let read = any_range();
            index.remove(&removed, Removal::Delete);
            expected.retain(|offset, _| !removed.contains(offset));
            let found: u64 = index.within(read.clone()).map(|run| run.bytes).sum();
            assert_eq!(found, expected.range(read).map(|(_, bytes)| bytes).sum::<u64>());
            assert_eq!(index.bytes, expected.values().sum::<u64>());
            for key in std::mem::take(&mut index.changed) {
                rows.remove(&key);
                rows.extend(index.pages.get(&key).map(|page| (key, page.clone())));
            }
            assert_eq!(rows, index.pages);
        }
    }

    #[test]
    fn deleted_records_do_not_count_through_an_average() {
        let mut index = SizeIndex::default();
        let all: Vec<_> =
            (0..1_000).map(|at| record(at, if at % 10 == 0 { 9_000 } else { 10 })).collect();
        index.extend(all.clone(), 100_000);
        (0..1_000).step_by(10).for_each(|at| index.remove(&(at..at + 1), Removal::Delete));
        assert_eq!((index.bytes, index.first_unknown()), (0, Some(1)));
        index.resolve(&all[..505]);
        assert_eq!((index.bytes, index.first_unknown()), (4_540, Some(505)));
        index.resolve(&all[500..]);
        assert_eq!((index.bytes, index.records, index.first_unknown()), (9_000, 900, None));
    }

    #[test]
    fn large_index_stops_growing_and_keeps_its_total() {
        let mut state = State::<Bytes>::new();
        let log = LogId(1);
        let policy = RetentionPolicy { max_bytes: Some(10 << 30), ..RetentionPolicy::default() };
        state.apply(&Mutation::Log(LogRow::none(log)));
        state.apply(&Mutation::SetRetention { log, policy });
        for base in (0..2_000_000).step_by(1_000) {
            let runs: Vec<_> = (base..base + 1_000).map(|at| record(at, 99 + at % 2 * 2)).collect();
            state.add_sizes(log, &runs);
        }
        assert_eq!(state.bounds(log).unwrap().bytes, 200_000_000);
        assert!((4 << 20..(4 << 20) + (32 << 10)).contains(&state.memory_bytes()));
    }
}
