//! Remembers the subjects of removed records until the broker has accounted for them (ADR 156).
//!
//! The broker examines the records of views in the background, normally long before they expire. A
//! purge or a small limit can remove them earlier. A watch exists only in the memory of one replica,
//! and costs nothing for the records below its start.

use std::ops::Range;

use hashbrown::HashMap;
use model::filter::Filter;
use model::subject::Subject;

use super::log::Log;
use super::{Location, State};
use crate::engine::{LogId, Offset};

/// Maximum memory of the subjects of all watches in bytes. Beyond it, the largest watch ends.
const BYTES_MAX: usize = 2 << 20;
/// The memory of a subject without its name, in bytes.
const SUBJECT_BYTES: usize = 64;
/// The number of records and subjects that a watch visits before it ends, unless it is renewed.
const STEPS_MAX: usize = 1 << 20;

/// The way in which records are removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    Trim,
    Delete,
}

/// The watches of all logs.
#[derive(Debug, Default)]
pub(super) struct RemovalWatches {
    logs: HashMap<LogId, Watch>,
    /// The sum of [`Watch::bytes`].
    bytes: usize,
}

#[derive(Debug, Default)]
struct Watch {
    /// The watch has seen every trim of a record from this offset on.
    from: Offset,
    /// The range from the first to the last removed record of each subject.
    subjects: HashMap<Box<[u8]>, Range<Offset>>,
    bytes: usize,
    /// The steps since the last renewal.
    steps: usize,
}

/// A watch has reached [`BYTES_MAX`] or [`STEPS_MAX`].
struct Exhausted;

impl Watch {
    /// Adds the subjects of the records in `range`, which are about to be removed.
    fn add_records<P: Location>(
        &mut self,
        log: &Log<P>,
        range: &Range<Offset>,
        removal: Removal,
    ) -> Result<(), Exhausted> {
        let start = range.start.max(self.from).max(log.row.first);
        if start >= range.end {
            return Ok(());
        }

        // For records in data files, only the first and last offset of each subject are in memory.
        let flushed_end = log.index.last_extent().map_or(0, |extent| extent.last + 1);
        let flushed_end = flushed_end.min(range.end);
        // The log start also passes records that were deleted earlier, which removes nothing.
        if start < flushed_end && log.live_in(&(start..flushed_end)) > 0 {
            // A trim can also affect the subjects that continue after it. A delete names the
            // records of few subjects, so the same assumption would be wrong for most.
            let last_below = if removal == Removal::Trim { Offset::MAX } else { flushed_end };
            for (_, slot) in log.subjects.ending_in(start..last_below) {
                let end = slot.last.map_or(flushed_end, |last| flushed_end.min(last + 1));
                self.add(slot.name, slot.first.max(start)..end)?;
            }
        }

        for batch in log.index.from(start).take_while(|batch| batch.base < range.end) {
            for offset in batch.base.max(start)..range.end.min(batch.last + 1) {
                if !log.is_removed(offset)
                    && let Some(slot) = log.subjects.get(batch.column.of(batch.index(offset)))
                {
                    self.add(slot.name, offset..offset + 1)?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, subject: &[u8], offsets: Range<Offset>) -> Result<(), Exhausted> {
        self.steps += 1;
        if self.steps > STEPS_MAX || self.bytes > BYTES_MAX {
            return Err(Exhausted);
        }
        if offsets.is_empty() {
            return Ok(());
        }

        if let Some(known) = self.subjects.get_mut(subject) {
            *known = enclosing(known.clone(), offsets);
        } else {
            self.bytes += SUBJECT_BYTES + subject.len();
            self.subjects.insert(subject.into(), offsets);
        }
        Ok(())
    }

    /// Returns a range around the removed records from `from` on that match a filter.
    fn matching(&self, filter: &Filter, from: Offset) -> Option<Range<Offset>> {
        let later_part =
            |all: &Range<Offset>| (all.end > from).then(|| all.start.max(from)..all.end);
        if let Some(subject) = filter.as_literal() {
            return later_part(self.subjects.get(subject.as_bytes())?);
        }
        let matching = self.subjects.iter().filter(|(name, _)| filter.matches_canonical(name));
        matching.filter_map(|(_, offsets)| later_part(offsets)).reduce(enclosing)
    }
}

impl RemovalWatches {
    /// Ends the watch of a log, if it has one.
    pub(super) fn end(&mut self, log: LogId) {
        if let Some(watch) = self.logs.remove(&log) {
            self.bytes -= watch.bytes;
        }
    }

    #[cold]
    fn add_records<P: Location>(&mut self, log: &Log<P>, range: &Range<Offset>, removal: Removal) {
        let id = log.row.log;
        let Some(watch) = self.logs.get_mut(&id) else { return };
        let bytes_before = watch.bytes;
        let added = watch.add_records(log, range, removal);
        self.bytes += watch.bytes - bytes_before;

        if added.is_err() {
            self.end(id);
        }
        while self.bytes > BYTES_MAX {
            let largest = self.logs.iter().map(|(id, watch)| (watch.bytes, *id)).max();
            let (_, id) = largest.expect("the bytes belong to a watch");
            self.end(id);
        }
    }
}

impl<P: Location> State<P> {
    /// Shows the records in `range` to the watch of their log. It must precede their removal.
    #[inline]
    pub(super) fn before_removal(&mut self, id: LogId, range: &Range<Offset>, removal: Removal) {
        if !self.watches.logs.is_empty()
            && let Some(log) = self.logs.get(id)
        {
            self.watches.add_records(log, range, removal);
        }
    }

    /// See [`Engine::watch_removals`](crate::Engine::watch_removals).
    pub(super) fn watch_removals(&mut self, id: LogId, from: Offset) {
        let Some(log) = self.existing(id) else { return };
        let from = from.max(log.row.first);
        let watch = self.watches.logs.entry(id).or_insert(Watch { from, ..Watch::default() });
        watch.from = watch.from.min(from);
        watch.steps = 0;
    }

    /// See [`Engine::forget_removals`](crate::Engine::forget_removals).
    pub(super) fn forget_removals(&mut self, id: LogId, below: Offset) {
        let watch = self.watches.logs.get_mut(&id);
        let Some(watch) = watch.filter(|watch| watch.from < below) else { return };
        watch.from = below;

        let forgotten = watch.subjects.extract_if(|_, offsets| offsets.end <= below);
        let bytes: usize = forgotten.map(|(name, _)| SUBJECT_BYTES + name.len()).sum();
        watch.subjects.shrink_to_fit();
        watch.bytes -= bytes;
        self.watches.bytes -= bytes;
    }

    /// See [`Engine::removed_range`](crate::Engine::removed_range).
    pub fn removed_range(&self, id: LogId, filter: &Filter, from: Offset) -> Option<Range<Offset>> {
        let first = self.existing(id)?.row.first;
        let watch = self.watches.logs.get(&id);

        // Any record that was trimmed without a watch can have matched.
        let unwatched_end = watch.map_or(first, |watch| watch.from.min(first));
        let unwatched = (from < unwatched_end).then_some(from..unwatched_end);
        let watched = watch.and_then(|watch| watch.matching(filter, from));
        unwatched.into_iter().chain(watched).reduce(enclosing)
    }

    /// See [`Engine::is_partly_trimmed`](crate::Engine::is_partly_trimmed).
    pub fn is_partly_trimmed(&self, id: LogId, subject: &Subject) -> bool {
        let Some(log) = self.existing(id) else { return false };
        let slot = log.subjects.find(subject).and_then(|slot| log.subjects.get(slot));
        slot.is_some_and(|slot| slot.last.is_some() && slot.first < log.row.first)
    }
}

/// Returns the smallest range that contains both ranges.
fn enclosing(one: Range<Offset>, other: Range<Offset>) -> Range<Offset> {
    one.start.min(other.start)..one.end.max(other.end)
}
