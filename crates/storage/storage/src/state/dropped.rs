//! Releases the state of a dropped log. The log stays in the table while queues pin its records.

use super::log::Log;
use super::memory_usage::EntryKind;
use super::{Location, RowKey, State};
use crate::engine::{LogId, Offset};
use crate::removal_watch::SEEN_FROM_TABLE;

impl<P: Location> State<P> {
    /// Releases all data of a dropped log except the records that queues pin.
    pub(super) fn drop_log(&mut self, id: LogId) {
        self.remove_all_cursors(id);
        if self.get(SEEN_FROM_TABLE, &id.0.to_be_bytes()).is_some() {
            self.apply_row(SEEN_FROM_TABLE, &id.0.to_be_bytes(), None);
        }
        self.clear_sizes(id);
        self.change_histories(id, |log| drop(log.subjects.clear_histories()));
        self.clear_deleted_rows(id, Offset::MAX);

        let Some(log) = self.logs.get_mut(id) else {
            debug_assert!(false, "only the last step removes the log");
            return;
        };
        log.clear_floors();
        // The next checkpoint removes only the rows that are marked as changed.
        self.dirty.extend(subject_and_writer_rows(id, log));

        // The checks avoid `extra_mut`, which allocates for a log that has no such state.
        if !log.extra().producers.is_empty() {
            self.usage.adjust(id, EntryKind::Producer, log.extra().producers.len(), 0);
            log.extra_mut().producers.clear();
        }
        if log.extra().transactions.is_some() {
            log.extra_mut().transactions = None;
        }

        // If the log is a queue, its references stop pinning the records of other logs.
        let queue_offsets: Vec<_> =
            log.extra().refs.iter_from(0).map(|(offset, _)| offset).collect();
        self.apply_settle(id, &queue_offsets);

        self.free(id, 0, Offset::MAX);
        self.remove_if_dropped(id);
    }

    fn remove_all_cursors(&mut self, id: LogId) {
        // Avoid a needless scan, because all logs together can have a million cursors.
        let has_cursors = self.logs.get(id).is_some_and(|log| log.floor().is_some());
        if has_cursors {
            let names: Vec<_> = self.readers(id).map(|(_, name)| name).collect();
            for name in names {
                self.apply_cursor(&name, id, None);
            }
        }
    }
}

/// Returns the checkpoint keys of a log's subjects, transactions, producers and message ids.
fn subject_and_writer_rows<P: Location>(id: LogId, log: &Log<P>) -> Vec<RowKey> {
    let extra = log.extra();
    let mut keys: Vec<_> =
        log.subjects.all().map(|slot| RowKey::Subject(id, slot.subject())).collect();
    if let Some(transactions) = &extra.transactions {
        keys.extend(transactions.row_keys(id));
    }
    keys.extend(extra.producers.keys().map(|producer| RowKey::Producer(id, *producer)));
    keys.extend(extra.dedup.seen.keys().map(|dedup| RowKey::DedupId(id, *dedup)));
    keys
}
