//! Updates the [watches](crate::removal_watch) of a log when its records are removed (ADR 156).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use hashbrown::HashMap;
use model::filter::Filter;
use model::index::FilterIndex;
use model::subject::Subject;

use super::log::Log;
use super::memory_usage::EntryKind;
use super::subjects::Column;
use super::{Location, State};
use crate::engine::{LogId, Offset};
use crate::namespace::{ROWS, key_in_table, tenant_of_log};
use crate::removal_watch::{RemovalWatch, SEEN_FROM_TABLE, TABLE};

/// The watches of one log.
#[derive(Debug, Default)]
pub(super) struct LogWatches {
    /// The keys of their rows in the shared engine, by filter.
    keys: FilterIndex<Bytes>,
    key_bytes: usize,
}

impl LogWatches {
    /// Estimates the memory without the rows, in bytes.
    pub(super) fn memory(&self) -> usize {
        if self.keys.is_empty() {
            return 0;
        }
        size_of::<Self>() + self.keys.memory() + self.key_bytes
    }
}

/// The mutation that removes records.
#[derive(Clone, Copy)]
pub(super) enum Removal {
    Trim,
    Delete,
}

/// The part of a removal that is known without a read of the disk.
#[derive(Default)]
struct RemovedRecords {
    /// The last removed record of each subject, by its slot in the subject table.
    last_by_slot: HashMap<u32, Offset>,
    /// The end of the removed offsets that are in data files, if there are any.
    flushed_end: Option<Offset>,
}

impl RemovedRecords {
    /// Adds the records in `range`, which are about to be removed.
    fn add_range<P: Location>(&mut self, log: &Log<P>, range: &Range<Offset>) {
        let start = range.start.max(log.row.first);
        // The records of an open transaction can still be aborted.
        let end = range.end.min(log.stable_limit().unwrap_or(Offset::MAX));
        if start >= end {
            return;
        }

        // Outside the WAL, only the newest record of each subject is known.
        if let Some(extent) = log.index.extent_below(end)
            && extent.last >= start
        {
            self.flushed_end = self.flushed_end.max(Some(end.min(extent.last + 1)));
        }
        for (slot, subject) in log.subjects.ending_in(start..end) {
            if let Some(last) = subject.last
                && !log.is_removed(last)
            {
                self.add(slot, last);
            }
        }

        for batch in log.index.from(start).take_while(|batch| batch.base < end) {
            let offsets = batch.base.max(start)..end.min(batch.last + 1);
            for offset in offsets.rev().filter(|offset| !log.is_removed(*offset)) {
                self.add(batch.column.of(batch.index(offset)), offset);
                if matches!(*batch.column, Column::One(_)) {
                    // The earlier records have the same subject.
                    break;
                }
            }
        }
    }

    fn add(&mut self, slot: u32, offset: Offset) {
        let last = self.last_by_slot.entry(slot).or_insert(offset);
        *last = offset.max(*last);
    }
}

/// Returns `true` if a row of the shared engine is a [`RemovalWatch`].
#[inline]
pub(super) fn is_watch(table: &str, key: &[u8]) -> bool {
    key_in_table(TABLE, table, key).is_some()
}

/// Returns the log and the filter of a watch, or `None` if its row is malformed.
fn parse_watch(table: &str, key: &[u8], value: &Bytes) -> Option<(LogId, Filter)> {
    let filter = key_in_table(TABLE, table, key)?.get(size_of::<u64>()..)?;
    let filter = Filter::from_bytes(&Bytes::copy_from_slice(filter)).ok()?;
    let watch: RemovalWatch = wire::decode(value).ok()?;
    Some((watch.log, filter))
}

impl<P: Location> State<P> {
    /// Applies a caller's put or removal of a watch.
    #[cold]
    pub(super) fn apply_watch(&mut self, table: &str, key: &[u8], value: Option<&Bytes>) {
        match (self.get(table, key), value) {
            (None, Some(new)) => self.index_watch(table, key, new),
            (Some(old), None) => self.unindex_watch(table, key, &old),
            // A second put must not discard the removals since the first one.
            (Some(_), Some(_)) | (None, None) => return,
        }
        self.apply_row(table, key, value);
    }

    /// Makes the removals in a log update the row of a watch.
    pub(super) fn index_watch(&mut self, table: &str, key: &[u8], value: &Bytes) {
        let Some((log, filter)) = parse_watch(table, key, value) else { return };
        self.change_watches(log, |watches| {
            if watches.keys.insert(&filter, Bytes::copy_from_slice(key)) {
                watches.key_bytes += key.len();
            }
        });
    }

    fn unindex_watch(&mut self, table: &str, key: &[u8], value: &Bytes) {
        let Some((log, filter)) = parse_watch(table, key, value) else { return };
        self.change_watches(log, |watches| {
            if watches.keys.remove(&filter, &Bytes::copy_from_slice(key)) {
                watches.key_bytes -= key.len();
            }
        });
    }

    fn change_watches(&mut self, log: LogId, change: impl FnOnce(&mut LogWatches)) {
        let watches = self.watches.entry(log).or_default();
        let before = watches.memory();
        change(watches);
        self.usage.adjust(log, EntryKind::Watch, before, watches.memory());

        if watches.keys.is_empty() {
            self.watches.remove(&log);
        }
    }

    /// Shows the records in `ranges` to the watches of their log. It must precede their removal.
    #[inline]
    pub(super) fn before_removal(&mut self, id: LogId, ranges: &[Range<Offset>], by: Removal) {
        if !self.watches.is_empty() {
            self.update_watches(id, ranges, by);
        }
    }

    #[cold]
    fn update_watches(&mut self, id: LogId, ranges: &[Range<Offset>], by: Removal) {
        let Some(watches) = self.watches.get(&id) else { return };
        // The watches of a dropped log remain until the caller removes them.
        let Some(log) = self.existing(id) else { return };
        let mut removed = RemovedRecords::default();
        for range in ranges {
            removed.add_range(log, range);
        }

        let mut last_by_key = BTreeMap::new();
        for (slot, offset) in removed.last_by_slot {
            // A batch can have lost the subject of a dead record.
            let Some(slot) = log.subjects.get(slot) else { continue };
            watches.keys.matches(&slot.subject(), |key| {
                let last = last_by_key.entry(key.clone()).or_insert(offset);
                *last = offset.max(*last);
            });
        }

        for (key, offset) in last_by_key {
            self.update_watch(id, &key, offset, by);
        }
        if let Some(end) = removed.flushed_end
            && end > self.seen_from(id)
        {
            self.apply_row(SEEN_FROM_TABLE, &id.0.to_be_bytes(), Some(&wire::encode(&end)));
        }
    }

    fn update_watch(&mut self, id: LogId, key: &[u8], offset: Offset, by: Removal) {
        let table = if tenant_of_log(id) == 0 { TABLE } else { ROWS };
        let stored = self.get(table, key).and_then(|row| wire::decode::<RemovalWatch>(&row).ok());
        let Some(mut watch) = stored else {
            debug_assert!(false, "an indexed watch has a valid row in the tenant of its log");
            return;
        };

        let last = match by {
            Removal::Trim => &mut watch.last_trimmed,
            Removal::Delete => &mut watch.last_deleted,
        };
        if *last < Some(offset) {
            *last = Some(offset);
            self.apply_row(table, key, Some(&wire::encode(&watch)));
        }
    }

    /// Returns the offset from which the watches of a log have seen all removed records.
    fn seen_from(&self, id: LogId) -> Offset {
        let row = self.get(SEEN_FROM_TABLE, &id.0.to_be_bytes());
        row.and_then(|row| wire::decode(&row).ok()).unwrap_or(0)
    }

    /// Returns the part of `range` in which a watch of `filter` can have missed its last trimmed
    /// record, if there is one.
    pub(super) fn unseen_offsets(
        &self,
        id: LogId,
        filter: &Filter,
        range: Range<Offset>,
    ) -> Option<Range<Offset>> {
        let log = self.existing(id)?;
        let unseen = range.start..range.end.min(log.row.first).min(self.seen_from(id));
        if unseen.is_empty() {
            return None;
        }

        // A watch sees the newest record of every subject. It can therefore have missed only that of
        // a subject which began before the end of the range, and still has a record.
        let mut subjects = log.subjects.matching(filter, None);
        subjects.any(|(_, slot)| slot.last.is_some() && slot.first < unseen.end).then_some(unseen)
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
