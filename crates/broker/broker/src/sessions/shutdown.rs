//! Carries the unacknowledged deliveries of sessions across a clean shutdown, so that their
//! repetitions are marked as redelivered (ADR 118).
//!
//! A cursor stores only what was acknowledged. The shutdown adds one row, which the next start removes.
//!
//! ```text
//! row: ([session id: u64][log id: u64][offset: u64])*
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use storage::{Engine, LogId, Op};

use super::Sessions;
use crate::context::ids::SessionId;
use crate::context::tables::{StartedWrite, start_write, table};

/// The key of the row in the node table.
const KEY: Bytes = Bytes::from_static(b"unacknowledged-deliveries");
/// The size of one delivery in the row.
const ENTRY_BYTES: usize = 24;
/// Maximum number of a tenant's unacknowledged session deliveries that a clean shutdown records.
/// Further ones are repeated without the mark of a redelivery.
const UNACKNOWLEDGED_MAX: usize = 100_000;

/// Submits the result of [`Sessions::unacknowledged_row`], unless it is empty. Returns a function that
/// blocks until it is stored.
pub(crate) fn store_unacknowledged(engine: &dyn Engine, value: Bytes) -> impl FnOnce() + use<> {
    let write = (!value.is_empty())
        .then(|| start_write(engine, vec![Op::Put { table: table::NODE, key: KEY, value }]));
    move || {
        if let Some(Err(error)) = write.map(StartedWrite::wait) {
            tracing::warn!(
                "failed to store the unacknowledged deliveries of sessions at shutdown: {error}; \
                 they will be repeated without the DUP flag"
            );
        }
    }
}

impl Sessions {
    /// Encodes the deliveries that clients have received and not acknowledged.
    pub(crate) fn unacknowledged_row(&self) -> Bytes {
        let mut deliveries = Vec::new();
        for (id, slot) in self.map.slots().iter() {
            slot.for_each_cursor(|log, cursor| {
                let offsets = cursor.inflight.iter().chain(cursor.returned.iter().copied());
                deliveries.extend(offsets.map(|offset| [id.0, log.0, offset]));
            });
        }

        if deliveries.len() > UNACKNOWLEDGED_MAX {
            tracing::warn!(
                "sessions have {} unacknowledged deliveries at shutdown; those beyond \
                 {UNACKNOWLEDGED_MAX} will be repeated without the DUP flag",
                deliveries.len()
            );
        }
        deliveries.sort_unstable();
        deliveries.truncate(UNACKNOWLEDGED_MAX);

        let mut row = BytesMut::with_capacity(deliveries.len() * ENTRY_BYTES);
        for number in deliveries.into_iter().flatten() {
            row.put_u64(number);
        }
        row.freeze()
    }

    /// Marks the deliveries in the row as awaiting redelivery, after the cursors were restored. The
    /// operation that removes the row is added to `orphan_ops`.
    pub(super) fn restore_unacknowledged(&mut self, engine: &dyn Engine, orphan_ops: &mut Vec<Op>) {
        // There is no row after a crash, or if every delivery was acknowledged.
        let Some(row) = engine.get(table::NODE, &KEY) else { return };
        orphan_ops.push(Op::Remove { table: table::NODE, key: KEY });

        let (numbers, _) = row.as_chunks::<8>();
        let (entries, _) = numbers.as_chunks::<3>();
        for [id, log, offset] in entries.iter().map(|entry| entry.map(u64::from_be_bytes)) {
            let session = self.map.restoring(SessionId(id));
            // A delivery can have been acknowledged after the row was written.
            if let Some(cursor) = session.and_then(|session| session.cursors.get_mut(&LogId(log)))
                && offset >= cursor.next
                && !cursor.done.iter().any(|range| range.contains(&offset))
            {
                cursor.returned.insert(offset);
            }
        }
    }
}
