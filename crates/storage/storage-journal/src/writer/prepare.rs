//! The work on a write that needs no offsets. The thread that submits the write does it, because a
//! node has many of those and only one WAL writer.

use bytes::Bytes;
use storage::{Append, Body, Op, StoredRecord, WriteBatch, WriteMode, batch};

use crate::read_state::ReadState;

/// A list with this many records or bytes becomes a batch of its own. Smaller ones share a batch with
/// the other writes of their group, because each batch costs a frame and an entry in the index.
const BUILT_RECORDS_MIN: usize = 16;
const BUILT_BYTES_MIN: usize = 8 << 10;
/// A larger list is left to the planner, which first checks it against the size limits.
const BUILT_BYTES_MAX: usize = 1 << 20;

/// Encodes the long lists of records in a write, and makes the copies that the tail cache will keep.
pub(super) fn prepare(write: &mut WriteBatch, read_state: &ReadState) {
    // The planner joins staged records as the object has them, and the cache gets a placeholder.
    let mut is_staged = false;
    for op in &mut write.ops {
        if let Op::Append(append) = op
            && !is_staged
        {
            prepare_append(append, read_state);
        }
        is_staged = matches!(op, Op::Staged(_));
    }
}

fn prepare_append(Append { log, body, rules, .. }: &mut Append, read_state: &ReadState) {
    match body {
        Body::Records(records) if is_worth_a_batch(records) => {
            // The planner makes small batches for a log in memory, and large ones for compression.
            let row = read_state.state().row(*log);
            let is_on_disk = row.is_some_and(|row| row.mode != WriteMode::Memory);
            let is_compressed = rules.as_ref().is_some_and(|rules| rules.compress);
            if is_on_disk && !is_compressed {
                *body = Body::Built(Box::new(batch::build_records(std::mem::take(records))));
            }
        }
        // A client's batch is part of a read buffer, which the cache must not keep in memory.
        Body::Batch { bytes, .. }
            if bytes.len() >= BUILT_BYTES_MIN && read_state.would_cache(*log, bytes.len()) =>
        {
            *bytes = Bytes::copy_from_slice(bytes);
        }
        Body::Record(_) | Body::Records(_) | Body::Built(_) | Body::Batch { .. } => {}
    }
}

fn is_worth_a_batch(records: &[StoredRecord]) -> bool {
    let size = |record: &StoredRecord| record.tail.len() + record.subject.as_bytes().len();
    let bytes: usize = records.iter().map(size).sum();
    (records.len() >= BUILT_RECORDS_MIN || bytes >= BUILT_BYTES_MIN) && bytes <= BUILT_BYTES_MAX
}
