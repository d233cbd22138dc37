//! Creates, updates and removes the [histories](super::view_history) of views.
//!
//! ```text
//! tick -> take a page of rows -> update the outdated ones (reader thread) -> write them -> trim by age
//! ```
//!
//! Publishes do no work for a history.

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
use crate::context::tables::table;
use crate::context::write_scope::split_by_scope;
use crate::context::{Context, EventContext};
use crate::routing::shared_router::SharedRouter;

/// Maximum number of histories that one tick checks.
const PAGE_ROWS: usize = 512;

/// The progress of a round over all histories.
#[derive(Debug, Default)]
pub(crate) struct ViewSweep {
    /// The key at which the next page starts. It is empty at the start of a round.
    next_key: Bytes,
}

impl ViewSweep {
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
            // A filter view keeps the partitions of a deleted stream.
            let has_log = cx.engine().bounds(part.log).is_some();
            if view_filters.contains(&part.filter) || (has_log && has_subject_topic(catalog, &part))
            {
                parts.push(part);
            } else {
                removals.extend(part.remove_ops());
            }
        }

        cx.load(rows.len() * HISTORY_BYTES, move |engine, _| {
            // Of several writes to one row, the last applies.
            let mut ops = Vec::new();
            for trim in &trims {
                let trimmed = parts_with_history(engine, trim.log);
                ops.extend(note_last_records(engine, &trimmed, trim.first));
            }
            ops.extend(update_outdated(engine, &parts, &trims));
            ops.extend(removals);
            StreamEvent::ViewsSwept(Box::new((self, trims)), ops)
        });
        None
    }
}

/// Returns the writes for the outdated histories of a page. It can wait for the disk.
fn update_outdated(engine: &dyn Engine, parts: &[ViewPart], trims: &[AgeTrim]) -> Vec<Op> {
    let mut ops = Vec::new();
    for part in parts {
        // The log can have been deleted or moved meanwhile.
        let Some(history) = part.stored(engine) else { continue };
        if part.is_outdated(engine, &history) {
            let next_log_start =
                trims.iter().find(|trim| trim.log == part.log).map(|trim| trim.first);
            // If the log cannot be read, the next round tries again.
            ops.extend(part.update(engine, history, next_log_start).unwrap_or_default());
        }
    }
    ops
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
    // A filter view keeps the partitions of a deleted stream, which have no log.
    let parts = source.view_parts().filter(|part| cx.engine().bounds(part.log).is_some());
    start_tracking(cx, parts, free_bytes);
}

/// Makes the tracked views continue in the logs of a stream that has begun to store their records.
/// Their consumers can be offline, and must learn of a loss there too.
pub(crate) fn extend_histories(
    cx: &impl Context,
    catalog: &Catalog,
    router: &SharedRouter,
    stream: &Stream,
    free_bytes: &mut usize,
) {
    let is_tracked = |part: &ViewPart| part.is_tracked(cx.engine());
    let mut parts = Vec::new();
    for view in catalog.views_within(&stream.filters) {
        let source = PartitionSource::of_view(router, view.clone());
        if source.view_parts().any(|part| is_tracked(&part)) {
            parts.extend(source.view_parts());
        }
    }
    for view in catalog.filter_views().filter(|view| view.logs.contains(&stream.logs[0])) {
        let part_in = |log: &u64| ViewPart { log: LogId(*log), filter: view.filters[0].clone() };
        if view.logs.iter().any(|log| is_tracked(&part_in(log))) {
            parts.extend(view.logs.iter().map(part_in));
        }
    }

    parts.retain(|part| stream.logs.contains(&part.log.0) && cx.serves(part.log));
    start_tracking(cx, parts, free_bytes);
}

fn start_tracking(
    cx: &impl Context,
    parts: impl IntoIterator<Item = ViewPart>,
    free_bytes: &mut usize,
) {
    for part in parts.into_iter().filter(|part| !part.is_tracked(cx.engine())) {
        let Some(rest) = free_bytes.checked_sub(HISTORY_BYTES + part.filter.memory()) else {
            model::reached_limits::report("memory for the start offsets of views");
            return;
        };
        *free_bytes = rest;

        let history = part.history(cx.engine());
        write_histories(cx, part.store_ops(cx.engine(), &history));
    }
}

/// Returns the changes of the histories in the log of a deleted stream. A filter view keeps that
/// partition, and its end offset must not go back.
pub(crate) fn drop_log_ops(engine: &dyn Engine, catalog: &Catalog, log: LogId) -> Vec<Op> {
    let mut unused = parts_with_history(engine, log);
    unused.retain(|part| !has_filter_view(catalog, part));
    let mut ops: Vec<Op> = unused.iter().flat_map(ViewPart::remove_ops).collect();

    // This includes the views without a history, because its first write can still be in flight.
    for view in catalog.filter_views().filter(|view| view.logs.contains(&log.0)) {
        ops.extend(ViewPart { log, filter: view.filters[0].clone() }.before_drop(engine));
    }
    ops
}

/// Returns the removal of the histories of a deleted view, which can reappear at once as a new topic.
pub(crate) fn delete_view_ops(
    engine: &dyn Engine,
    catalog: &Catalog,
    source: &PartitionSource,
) -> Vec<Op> {
    let is_unused = |part: &ViewPart| part.is_tracked(engine) && !has_filter_view(catalog, part);
    source.view_parts().filter(is_unused).flat_map(|part| part.remove_ops()).collect()
}

fn has_filter_view(catalog: &Catalog, part: &ViewPart) -> bool {
    catalog.filter_views().any(|view| view.filters.contains(&part.filter))
}

/// Submits changes of histories. A write that fails leaves an older history, which is still valid.
pub(crate) fn write_histories(cx: &impl Context, ops: Vec<Op>) {
    for ops in split_by_scope(ops) {
        for page in ops.chunks(PAGE_ROWS) {
            cx.submit_detached(page.to_vec(), WriteMode::Async);
        }
    }
}
