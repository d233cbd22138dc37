//! Remembers the subjects of removed records until the broker has accounted for them (ADR 156).
//!
//! The broker examines the records of views in the background, normally long before they expire. A
//! purge or a small limit can remove them earlier. A watch exists only in the memory of one replica,
//! and costs nothing for the records below its start. It can miss a removed record, but never
//! reports another offset.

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

/// The watches of all logs.
#[derive(Debug, Default)]
pub(super) struct RemovalWatches {
    logs: HashMap<LogId, Watch>,
    /// The sum of [`Watch::bytes`].
    bytes: usize,
}

#[derive(Debug, Default)]
struct Watch {
    /// The watch ignores the records below this offset.
    from: Offset,
    /// The last removed record of each subject.
    subjects: HashMap<Box<[u8]>, Offset>,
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
    ) -> Result<(), Exhausted> {
        let start = range.start.max(self.from).max(log.row.first);
        // The records of an open transaction can still be aborted.
        let end = range.end.min(log.stable_limit().unwrap_or(Offset::MAX));
        if start >= end {
            return Ok(());
        }

        // Of the records in data files, only the last one of each subject is known in memory.
        let flushed_end = log.index.last_extent().map_or(0, |extent| extent.last + 1);
        if start < flushed_end {
            for (_, slot) in log.subjects.ending_in(start..flushed_end.min(end)) {
                if let Some(last) = slot.last
                    && !log.is_removed(last)
                {
                    self.add(slot.name, last)?;
                }
            }
        }

        for batch in log.index.from(start).take_while(|batch| batch.base < end) {
            for offset in batch.base.max(start)..end.min(batch.last + 1) {
                if !log.is_removed(offset)
                    && let Some(slot) = log.subjects.get(batch.column.of(batch.index(offset)))
                {
                    self.add(slot.name, offset)?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, subject: &[u8], offset: Offset) -> Result<(), Exhausted> {
        self.steps += 1;
        if self.steps > STEPS_MAX || self.bytes > BYTES_MAX {
            return Err(Exhausted);
        }

        if let Some(last) = self.subjects.get_mut(subject) {
            *last = offset.max(*last);
        } else {
            self.bytes += SUBJECT_BYTES + subject.len();
            self.subjects.insert(subject.into(), offset);
        }
        Ok(())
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
    fn add_records<P: Location>(&mut self, log: &Log<P>, range: &Range<Offset>) {
        let id = log.row.log;
        let Some(watch) = self.logs.get_mut(&id) else { return };
        let bytes_before = watch.bytes;
        let added = watch.add_records(log, range);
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
    pub(super) fn before_removal(&mut self, id: LogId, range: &Range<Offset>) {
        if !self.watches.logs.is_empty()
            && let Some(log) = self.logs.get(id)
        {
            self.watches.add_records(log, range);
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

        let forgotten = watch.subjects.extract_if(|_, last| *last < below);
        let bytes: usize = forgotten.map(|(name, _)| SUBJECT_BYTES + name.len()).sum();
        watch.subjects.shrink_to_fit();
        watch.bytes -= bytes;
        self.watches.bytes -= bytes;
    }

    /// See [`Engine::last_removed`](crate::Engine::last_removed).
    pub fn last_removed(&self, id: LogId, filter: &Filter, range: Range<Offset>) -> Option<Offset> {
        let subjects = &self.watches.logs.get(&id)?.subjects;
        if let Some(subject) = filter.as_literal() {
            return subjects.get(subject.as_bytes()).copied().filter(|last| range.contains(last));
        }

        let in_range = subjects.iter().filter(|(_, last)| range.contains(*last));
        in_range.filter(|(name, _)| filter.matches_canonical(name)).map(|(_, last)| *last).max()
    }

    /// See [`Engine::is_partly_trimmed`](crate::Engine::is_partly_trimmed).
    pub fn is_partly_trimmed(&self, id: LogId, subject: &Subject) -> bool {
        let Some(log) = self.existing(id) else { return false };
        // The first offset of a subject can be an aborted record, or the start of imported objects.
        let starts_in_objects = log.extents().next().is_some_and(|extent| extent.is_evicted());
        if starts_in_objects || log.extra().transactions.is_some() {
            return false;
        }

        let slot = log.subjects.find(subject).and_then(|slot| log.subjects.get(slot));
        slot.is_some_and(|slot| slot.last.is_some() && slot.first < log.row.first)
    }
}
