//! The record of a clean shutdown, which decides whether restored messages are marked as
//! redelivered (ADR 39).
//!
//! Delivery counts are written lazily, so after a crash every stored message may have been
//! delivered. A clean shutdown stops all deliveries, and writes all counts and then a row, which the
//! next start removes. The row lists the queues that still have messages from before an earlier crash.
//!
//! ```text
//! row: ([queue id: u64][queue offset below which counts may be lost: u64])*
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use broker_api::ConnId;
use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;
use storage::{Engine, Op};

use super::Queues;
use crate::context::ids::QueueId;
use crate::context::tables::{table, write_blocking};
use crate::routing::groups::is_shared_queue;

/// The key of the row in the node table.
const KEY: Bytes = Bytes::from_static(b"clean-shutdown");
/// Maximum size of the row in bytes. Beyond it, the shutdown counts as a crash.
const ROW_BYTES_MAX: usize = 1 << 20;

/// The state of the queues at a clean shutdown.
#[derive(Debug)]
pub(crate) struct CleanShutdown(HashMap<QueueId, u64>);

impl CleanShutdown {
    /// Reads and removes the row. Returns `None` unless the last shutdown was clean.
    pub(crate) fn take(engine: &dyn Engine) -> Option<Self> {
        let row = engine.get(table::NODE, &KEY)?;
        if let Err(error) =
            write_blocking(engine, vec![Op::Remove { table: table::NODE, key: KEY }])
        {
            tracing::warn!(
                "failed to remove the record of the last clean shutdown: {error}; the redelivered \
                 flag of queue messages is unreliable until the next clean shutdown"
            );
            return None;
        }
        let (numbers, _) = row.as_chunks::<8>();
        let (pairs, _) = numbers.as_chunks::<2>();
        let entry = |[id, below]: &[[u8; 8]; 2]| {
            (QueueId(u64::from_be_bytes(*id)), u64::from_be_bytes(*below))
        };
        Some(Self(pairs.iter().map(entry).collect()))
    }

    /// Waits for the last flush, and stores the row if `is_flushed` confirms that all delivery counts
    /// are on disk.
    pub(crate) fn store(engine: &dyn Engine, row: Bytes, is_flushed: impl FnOnce() -> bool) {
        let fits = row.len() <= ROW_BYTES_MAX;
        let put = Op::Put { table: table::NODE, key: KEY, value: row };
        let is_recorded = fits
            && write_blocking(engine, Vec::new()).is_ok()
            && is_flushed()
            && write_blocking(engine, vec![put]).is_ok();
        if !is_recorded {
            tracing::warn!(
                "failed to store the delivery counts of queues at shutdown; all of their messages \
                 will be marked as redelivered"
            );
        }
    }

    /// Returns the queue offset below which an earlier crash may have lost delivery counts.
    pub(super) fn uncounted_below(&self, queue: QueueId) -> u64 {
        self.0.get(&queue).copied().unwrap_or(0)
    }
}

impl Queues {
    /// Returns the number of failed flushes whose changes have not been restored. The storage
    /// engine's thread increments it, because no worker handles the failure during a shutdown.
    pub(crate) fn failed_flushes(&self) -> &Arc<AtomicUsize> {
        &self.failed_flushes
    }

    /// Returns the number of non-persistent messages that wait for a consumer.
    pub(crate) fn transient_messages(&self) -> usize {
        self.iter().map(|queue| queue.backlog.transient()).sum()
    }

    /// Returns the connections of a worker that consume a queue which is not stored, or in which
    /// non-persistent messages wait. Those of a shared subscription are delivered at most once anyway.
    pub(crate) fn consumers_of_transient_state(&self, worker: u16) -> Vec<ConnId> {
        let affected = self.map.iter().filter(|(id, queue)| {
            (!id.is_durable() || queue.backlog.transient() > 0)
                && !is_shared_queue(&queue.declaration.name)
        });
        let consumers = affected.flat_map(|(id, _)| self.members_of(*id));
        consumers.map(|(conn, _)| conn).filter(|conn| conn.worker == worker).collect()
    }

    /// Returns `true` if no settlement or delivery count awaits a flush or has failed in one.
    pub(crate) fn is_flushed(&self) -> bool {
        self.failed_flushes.load(Ordering::Acquire) == 0
            && self.released.values().all(HashMap::is_empty)
            && self.settled.is_empty()
    }

    /// Returns the row of a clean shutdown, or `None` if no queue has stored messages.
    pub(crate) fn clean_shutdown_row(&self, engine: &dyn Engine) -> Option<Bytes> {
        let mut row = BytesMut::new();
        let mut has_messages = false;
        for (id, queue) in self.map.iter().filter(|(id, _)| id.is_durable()) {
            let Some(first) = engine.refs(id.log(), 0, 1).pop() else { continue };
            has_messages = true;
            if first.queue_offset < queue.uncounted_below {
                row.put_u64(id.0);
                row.put_u64(queue.uncounted_below);
            }
        }
        has_messages.then(|| row.freeze())
    }
}
