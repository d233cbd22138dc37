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

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;
use storage::{Engine, Op, WriteBatch, WriteMode};

use super::Queues;
use crate::context::ids::QueueId;
use crate::context::tables::{start_write, table};

/// The key of the row in the node table.
const KEY: Bytes = Bytes::from_static(b"clean-shutdown");
/// Maximum size of the row in bytes. Beyond it, the shutdown counts as a crash.
const ROW_BYTES_MAX: usize = 1 << 20;

/// The state of the queues at a clean shutdown.
#[derive(Debug)]
pub(crate) struct CleanShutdown(HashMap<QueueId, u64>);

impl CleanShutdown {
    /// Reads the row and submits its removal. Returns `None` unless the last shutdown was clean. No
    /// message may be delivered before that write has completed, which all tenants await together.
    pub(crate) fn take(engine: &dyn Engine) -> Option<Self> {
        let row = engine.get(table::NODE, &KEY)?;
        let ops = vec![Op::Remove { table: table::NODE, key: KEY }];
        engine.submit(
            WriteBatch { ops, mode: WriteMode::Durable },
            Box::new(|result| {
                if let Err(error) = result {
                    tracing::warn!(
                        "failed to remove the record of the last clean shutdown: {error}; the \
                         redelivered flag of queue messages is unreliable until the next clean shutdown"
                    );
                }
            }),
        );

        let (numbers, _) = row.as_chunks::<8>();
        let (pairs, _) = numbers.as_chunks::<2>();
        let decode_pair = |[id, below]: &[[u8; 8]; 2]| {
            (QueueId(u64::from_be_bytes(*id)), u64::from_be_bytes(*below))
        };
        Some(Self(pairs.iter().map(decode_pair).collect()))
    }

    /// Submits the row if all delivery counts are on disk. Returns a function that blocks until it is
    /// stored.
    pub(crate) fn store(
        engine: &dyn Engine,
        row: Bytes,
        is_flushed: bool,
    ) -> impl FnOnce() + use<> {
        let write = if is_flushed && row.len() <= ROW_BYTES_MAX {
            Some(start_write(engine, vec![Op::Put { table: table::NODE, key: KEY, value: row }]))
        } else {
            None
        };

        move || {
            let is_stored = write.is_some_and(|write| write.wait().is_ok());
            if !is_stored {
                tracing::warn!(
                    "failed to store the delivery counts of queues at shutdown; all of their \
                     messages will be marked as redelivered"
                );
            }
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

    /// Returns the number of non-persistent messages that wait for a consumer or an acknowledgement.
    pub(crate) fn transient_messages(&self) -> usize {
        self.transient_entries
    }

    /// Returns `true` if no settlement or delivery count awaits a flush or has failed in one.
    pub(crate) fn is_flushed(&self) -> bool {
        self.failed_flushes.load(Ordering::Acquire) == 0
            && self
                .unwritten_states
                .iter()
                .all(|(id, states)| states.is_empty() || self.get(*id).is_none())
            && self.settled.keys().all(|id| self.get(*id).is_none())
    }

    /// Returns the row of a clean shutdown, or `None` if no queue has stored messages.
    pub(crate) fn clean_shutdown_row(&self, engine: &dyn Engine) -> Option<Bytes> {
        let mut row = BytesMut::new();
        let mut has_messages = false;
        for (id, queue) in self.map.iter().filter(|(id, _)| id.is_durable()) {
            // A queue without stored messages needs no entry.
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
