//! The partitions in which transactions are open, and the records that they withhold (ADR 76).
//!
//! The records of a transaction reach subscribers and queues when the last stable offset has passed
//! them. They are then *released*: read from the log and delivered in offset order. A cursor stores
//! the progress and pins the records, so a crash neither loses nor repeats a delivery to a queue.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use hashbrown::HashMap;
use model::subject::Subject;
use storage::batch::BatchHeader;
use storage::{CursorState, Engine, LogId, Op, ReadError, ReadLimits, StoredBatch};

use crate::context::cursors::cursor_floors;
use crate::coordinators::PendingEnd;

/// The name of the cursor. It sorts after the names of all other cursors.
const CURSOR: &[u8] = b"\xfftransactions";
/// Bytes that one step of a release reads.
pub(crate) const STEP_BYTES: usize = 256 << 10;

/// A log with transactional records that are not yet released.
#[derive(Debug)]
pub(crate) struct WithheldLog {
    /// The subject of the transactional records.
    pub(crate) subject: Subject,
    /// From the first offset that is not released, to the end of the last transactional batch.
    pub(crate) offsets: Range<u64>,
    /// The number of transactional batches whose writes have not completed.
    pub(crate) in_flight: usize,
    /// A write has stored the cursor.
    pub(crate) has_cursor: bool,
    /// A step of the release is in progress.
    pub(crate) is_releasing: bool,
}

/// The open transactions of a tenant. It is empty while there are none.
#[derive(Debug, Default)]
pub(crate) struct OpenTransactions {
    pub(crate) logs: HashMap<LogId, WithheldLog>,
    /// The logs that need a marker of each producer, with the subject for it.
    pub(crate) producers: HashMap<i64, BTreeMap<LogId, Subject>>,
    /// The transactions whose markers are being written, with the number of writes in flight.
    pub(crate) ending: HashMap<i64, (PendingEnd, usize)>,
    /// The transactions whose end is tried again at the next sweep.
    pub(crate) failed: Vec<PendingEnd>,
}

/// The committed transactional batches that one step has read.
#[derive(Debug)]
pub(crate) struct ReleaseStep {
    pub(crate) batches: Vec<StoredBatch>,
    /// The offset at which this step begins. It lies inside a batch that is partly released.
    pub(crate) first: u64,
    /// The offset at which the next step begins.
    pub(crate) next: u64,
}

/// Reads the first committed transactional batches in a range below the last stable offset.
pub(crate) fn read_step(
    engine: &dyn Engine,
    log: LogId,
    offsets: &Range<u64>,
) -> Result<ReleaseStep, ReadError> {
    let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: true };
    let mut batches = engine.read(log, offsets.start, limits)?;
    let next = batches.last().map_or(offsets.end, |last| offsets.end.min(last.last + 1));
    batches.retain(|batch| {
        batch.last >= offsets.start
            && batch.base < offsets.end
            && BatchHeader::decode(&batch.bytes).is_ok_and(|header| header.is_transactional())
    });
    Ok(ReleaseStep { batches, first: offsets.start, next })
}

/// Returns the operation that stores the first offset that is not released, or removes it.
pub(crate) fn cursor_op(log: LogId, floor: Option<u64>) -> Op {
    let state = floor.map(|floor| CursorState { floor, ..CursorState::default() });
    Op::Cursor { name: Bytes::from_static(CURSOR), log, state }
}

/// Returns the logs with withheld records, each with the first offset that is not released.
pub(crate) fn stored_cursors(engine: &dyn Engine) -> BTreeMap<LogId, u64> {
    cursor_floors(engine, CURSOR)
}
