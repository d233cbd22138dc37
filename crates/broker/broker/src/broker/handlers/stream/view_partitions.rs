//! Lets the groups of a view start at the beginning of the partitions that it gains (ADR 170).
//!
//! Without an offset there, a Kafka consumer starts at the end by default. It would skip records
//! that it would have got if the view had kept its partitions.

use bytes::Bytes;
use catalog::Stream;
use storage::{LogId, Op};

use crate::broker::borrow::StreamHandler;
use crate::context::Context;
use crate::limits::memory::{Priority, available};
use crate::request_context::RequestContext;
use crate::streams::registry::store_stream;

impl StreamHandler<'_> {
    /// Stores a stream, and the offsets of groups in the partitions that views gain through it.
    /// `first_offset` is the start of its logs if they are new, and otherwise 0.
    pub(super) fn store_stream_with_offsets(
        &mut self,
        cx: &RequestContext<'_>,
        stream: &Stream,
        first_offset: u64,
        ops: &mut Vec<Op>,
    ) {
        let is_promotion = self.catalog.view(&stream.name).is_some();
        let overlapping = self
            .catalog
            .filter_views()
            .filter(|view| view.filters.iter().any(|filter| stream.captures_some(filter)));
        let mut counts_before: Vec<(Bytes, usize)> =
            overlapping.map(|view| (view.name.clone(), view.logs.len())).collect();
        counts_before.extend(is_promotion.then(|| (stream.name.clone(), 1)));

        store_stream(self.catalog, &cx.shared.shards, &cx.shared.bucket_streams, stream, ops);

        let start_of = |log: u64| {
            let bounds = cx.shared.shards.bounds(&*cx.shared.engine, LogId(log));
            bounds.map_or(0, |bounds| bounds.first).max(first_offset)
        };
        let mut free_bytes = available(cx.budget(), Priority::Bulk);
        for (name, count) in counts_before {
            let logs = &self.catalog.filter_view(&name).unwrap_or(stream).logs;
            let added = (0_u32..).zip(logs).skip(count);
            let starts: Vec<_> = added.map(|(index, log)| (index, start_of(*log))).collect();
            if starts.is_empty() {
                continue;
            }

            let memory_before = self.coordinators.memory();
            self.coordinators.set_available_memory(free_bytes);
            self.coordinators.on_view_extended(cx, self.timers, &name, &starts, ops);
            let grown = self.coordinators.memory().saturating_sub(memory_before);
            free_bytes = free_bytes.saturating_sub(grown);
        }
    }
}
