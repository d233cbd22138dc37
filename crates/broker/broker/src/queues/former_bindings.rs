//! The queues that were unbound while an open transaction withheld records for them (ADR 103).
//!
//! These records are routed after the transaction has ended, but the queues still get them.
//!
//! ```text
//! key = [log id: u64][queue id: u64]    row = [end offset: u64]    all numbers are big-endian
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use storage::{Engine, LogId, Op};

use super::Queues;
use crate::context::ids::QueueId;
use crate::context::tables::{OpenError, each_row, table};

/// The estimated memory of an entry in bytes.
const ENTRY_BYTES: usize = 64;

/// For each log and queue, the offset below which the queue gets the withheld records.
#[derive(Debug, Default)]
pub(super) struct FormerBindings(BTreeMap<(LogId, QueueId), u64>);

impl FormerBindings {
    pub(super) fn memory(&self) -> usize {
        self.0.len() * ENTRY_BYTES
    }
}

fn key(log: LogId, queue: QueueId) -> Bytes {
    Bytes::copy_from_slice([log.0, queue.0].map(u64::to_be_bytes).as_flattened())
}

impl Queues {
    /// Restores the former bindings, and returns their logs and end offsets.
    pub(crate) fn restore_former_bindings(
        &mut self,
        engine: &dyn Engine,
    ) -> Result<Vec<(LogId, u64)>, OpenError> {
        each_row(engine, table::FORMER_BINDINGS, |key, row| {
            let (([log, queue], []), ([end], [])) = (key.as_chunks(), row.as_chunks()) else {
                return false;
            };
            let [log, queue, end] = [log, queue, end].map(|bytes| u64::from_be_bytes(*bytes));
            self.former_bindings.0.insert((LogId(log), QueueId(queue)), end);
            true
        })?;
        Ok(self.former_bindings.0.iter().map(|((log, _), end)| (*log, *end)).collect())
    }

    /// Keeps a queue bound to the records of a log below `end`. A durable queue needs the returned
    /// operation in the write that removes its binding.
    pub(crate) fn keep_bound(&mut self, queue: QueueId, log: LogId, end: u64) -> Option<Op> {
        self.former_bindings.0.insert((log, queue), end);
        let value = Bytes::copy_from_slice(&end.to_be_bytes());
        queue.is_durable().then(|| Op::Put {
            table: table::FORMER_BINDINGS,
            key: key(log, queue),
            value,
        })
    }

    /// Returns `true` if a queue is still bound to records of this log.
    pub(crate) fn has_former_bindings(&self, log: LogId) -> bool {
        self.former_bindings.0.range((log, QueueId(0))..=(log, QueueId(u64::MAX))).next().is_some()
    }

    /// Returns `bound` together with the unbound queues that get the record at `offset`, in
    /// ascending order. The result is `None` if there are no such queues.
    pub(crate) fn with_formerly_bound(
        &self,
        bound: &[QueueId],
        log: LogId,
        offset: u64,
    ) -> Option<Vec<QueueId>> {
        let of_log = self.former_bindings.0.range((log, QueueId(0))..=(log, QueueId(u64::MAX)));
        let former = of_log.filter(|((_, id), end)| offset < **end && self.get(*id).is_some());
        let mut queues: Vec<QueueId> = former.map(|((_, id), _)| *id).collect();
        if queues.is_empty() {
            return None;
        }

        queues.extend(bound);
        queues.sort_unstable();
        queues.dedup();
        Some(queues)
    }

    /// Removes the entries whose records are all routed or whose queue is gone, and returns the
    /// removal of their rows. `first_unrouted` is `None` for a log that withholds nothing.
    pub(crate) fn sweep_former_bindings(
        &mut self,
        first_unrouted: impl Fn(LogId) -> Option<u64>,
    ) -> Vec<Op> {
        let mut ops = Vec::new();
        self.former_bindings.0.retain(|&(log, queue), end| {
            let is_needed = self.map.contains_key(&queue)
                && first_unrouted(log).is_some_and(|first| first < *end);
            if !is_needed && queue.is_durable() {
                ops.push(Op::Remove { table: table::FORMER_BINDINGS, key: key(log, queue) });
            }
            is_needed
        });
        ops
    }
}
