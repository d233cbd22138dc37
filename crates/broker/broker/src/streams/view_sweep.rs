//! Creates, updates and removes the [histories](super::view_history) of views.
//!
//! ```text
//! tick -> take a page of rows -> update the outdated ones (reader thread) -> write them -> trim by age
//! ```
//!
//! Publishes do no work for a history. The engine watches the records that a history does not list.

use std::collections::BTreeMap;

use bytes::Bytes;
use catalog::{Catalog, Stream};
use hashbrown::HashSet;
use model::filter::Filter;
use model::render;
use storage::{Engine, LogId, Op, WriteMode};

use super::StreamEvent;
use super::retention::{AgeTrim, submit_trims};
use super::source::{OPTIONAL_READ_WAIT, PartitionSource};
use super::view_history::{HISTORY_BYTES, ViewPart, has_histories, parts_with_history};
use crate::context::tables::{TableScanner, table};
use crate::context::write_scope::split_by_scope;
use crate::context::{Context, EventContext};

/// Maximum number of histories that one tick checks.
const PAGE_ROWS: usize = 512;

/// The progress of a round over all histories.
#[derive(Debug, Default)]
pub(crate) struct ViewSweep {
    /// The key at which the next page starts. It is empty at the start of a round.
    next_key: Bytes,
    /// The offset below which all histories of each log are complete, as far as the round has come.
    examined_ends: BTreeMap<LogId, u64>,
}

impl ViewSweep {
    /// Makes the engine watch the records that the stored histories lack. It must run before
    /// retention, which can remove all of them after a long downtime.
    pub(crate) fn restore_watches(engine: &dyn Engine) {
        for (key, _) in TableScanner::new(engine, table::VIEW_HISTORIES).flatten() {
            if let Some(part) = ViewPart::from_key(&key)
                && let Some(history) = part.stored(engine)
            {
                engine.watch_removals(part.log, history.examined_end);
            }
        }
    }

    /// Checks the next page. Returns the sweep, unless [`StreamEvent::ViewsSwept`] will return it.
    ///
    /// It also submits the trims, each after the views of its log have noted their last expired record.
    pub(crate) fn step(
        mut self,
        cx: &impl EventContext<StreamEvent>,
        catalog: &Catalog,
        trims: Vec<AgeTrim>,
    ) -> Option<Self> {
        let mut rows = cx.engine().scan(table::VIEW_HISTORIES, &self.next_key, PAGE_ROWS + 1);
        if rows.is_empty() {
            submit_trims(cx, trims);
            return Some(Self::default());
        }
        self.next_key = rows.get(PAGE_ROWS).map(|(key, _)| key.clone()).unwrap_or_default();
        rows.truncate(PAGE_ROWS);

        let (trims, immediate): (Vec<_>, Vec<_>) = trims
            .into_iter()
            .partition(|trim| cx.serves(trim.log) && has_histories(cx.engine(), trim.log));
        submit_trims(cx, immediate);

        let view_filters: HashSet<&Filter> =
            catalog.filter_views().flat_map(|view| &view.filters).collect();
        let mut parts = Vec::new();
        let mut removals = Vec::new();
        for part in rows.iter().filter_map(|(key, _)| ViewPart::from_key(key)) {
            // A move copies and removes the rows of its partition itself.
            if !cx.serves(part.log) {
                continue;
            }
            let has_topic =
                view_filters.contains(&part.filter) || has_subject_topic(catalog, &part);
            if has_topic && cx.engine().bounds(part.log).is_some() {
                parts.push(part);
            } else {
                removals.push(Op::Remove { table: table::VIEW_HISTORIES, key: part.key() });
            }
        }

        cx.load(rows.len() * HISTORY_BYTES, move |engine, _| {
            // Of several writes to one row, the last applies.
            let mut ops = Vec::new();
            for trim in &trims {
                let trimmed = parts_with_history(engine, trim.log);
                ops.extend(note_last_records(engine, &trimmed, trim.first));
            }
            ops.extend(self.update_outdated(engine, &parts, &trims));
            ops.extend(removals);
            StreamEvent::ViewsSwept(Box::new((self, trims)), ops)
        });
        None
    }

    /// Returns the writes for the outdated histories of a page. It can wait for the disk.
    fn update_outdated(
        &mut self,
        engine: &dyn Engine,
        parts: &[ViewPart],
        trims: &[AgeTrim],
    ) -> Vec<Op> {
        let mut ops = Vec::new();
        for part in parts {
            // The log can have been deleted or moved meanwhile.
            let Some(history) = part.stored(engine) else { continue };
            // Only the stored history counts, because the write of the new one can fail.
            let lowest = self.examined_ends.entry(part.log).or_insert(history.examined_end);
            *lowest = history.examined_end.min(*lowest);

            // If the log cannot be read, the next round tries again.
            if part.is_outdated(engine, &history) {
                let trim = trims.iter().find(|trim| trim.log == part.log);
                let next_log_start = trim.map(|trim| trim.first);
                ops.extend(part.update(engine, history, next_log_start).ok());
            }
        }

        let is_round_complete = self.next_key.is_empty();
        if is_round_complete {
            for (log, examined_end) in std::mem::take(&mut self.examined_ends) {
                engine.watch_removals(log, examined_end);
                engine.forget_removals(log, examined_end);
            }
        }
        ops
    }
}

/// Returns `true` if a view of one subject, or a stream that was promoted from it, reads the part.
fn has_subject_topic(catalog: &Catalog, part: &ViewPart) -> bool {
    let Some(subject) = part.filter.as_literal() else { return false };
    let has_view =
        render::stream_name::to_bytes(&subject).is_ok_and(|name| catalog.view(&name).is_some());
    let is_promoted = |stream: &Stream| {
        stream.single_subject().is_some()
            && stream.predecessor.is_some_and(|older| older.log == part.log.0)
    };
    has_view || catalog.streams_overlapping(&part.filter).into_iter().any(is_promoted)
}

/// Returns the writes that keep the start offsets of views exact when their records below `limit`
/// are removed. It can wait for the disk.
pub(crate) fn note_last_records(engine: &dyn Engine, parts: &[ViewPart], limit: u64) -> Vec<Op> {
    // Unreadable records must be removable too, so an error only ends the search.
    storage::limit_remote_wait(OPTIONAL_READ_WAIT, || {
        parts.iter().map_while(|part| part.before_removal(engine, limit).ok()).flatten().collect()
    })
}

/// Creates the histories that a partition lacks, as far as they fit into `free_bytes` of memory.
/// After a failure, the next request for the partition tries again.
pub(crate) fn create_histories(
    cx: &impl Context,
    source: &PartitionSource,
    free_bytes: &mut usize,
) {
    for part in source.view_parts() {
        let has_history = cx.engine().get(table::VIEW_HISTORIES, &part.key()).is_some();
        // A filter view keeps the partitions of a deleted stream, which have no log.
        if has_history || cx.engine().bounds(part.log).is_none() {
            continue;
        }
        let Some(rest) = free_bytes.checked_sub(HISTORY_BYTES + part.filter.memory()) else {
            model::reached_limits::report("memory for the start offsets of views");
            return;
        };
        *free_bytes = rest;

        let history = part.history(cx.engine());
        cx.engine().watch_removals(part.log, history.examined_end);
        write_histories(cx, vec![part.store_op(&history)]);
    }
}

/// Submits changes of histories. A write that fails leaves an older history, which is still valid.
pub(crate) fn write_histories(cx: &impl Context, ops: Vec<Op>) {
    for ops in split_by_scope(ops) {
        for page in ops.chunks(PAGE_ROWS) {
            cx.submit_detached(page.to_vec(), WriteMode::Async);
        }
    }
}
