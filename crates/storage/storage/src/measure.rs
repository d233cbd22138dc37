//! Reads the sizes of the records that a log had before it got a byte limit (ADR 100).

use crate::engine::{Engine, LogId, Op, ReadLimits, StoredBatch};
use crate::format::batch::{self, BatchHeader};
use crate::sizes::{self, SizeRun};

/// Maximum number of bytes that are read from one log.
const READ_BYTES_MAX: u64 = 256 << 20;
/// The number of runs at which the reading ends.
const RUNS_MAX: usize = 1 << 19;
/// With pinned records, a read returns each batch as it is stored.
const READ: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: true };

/// Returns the operation that completes the sizes of a log, if it
/// [lacks some](crate::Bounds::lacks_sizes). The call waits for the disk.
///
/// The engine estimates the records that are unreadable or beyond the first 256 MiB.
pub fn measure(engine: &dyn Engine, log: LogId) -> Option<Op> {
    let bounds = engine.bounds(log).filter(|bounds| bounds.lacks_sizes)?;
    // Without deleted records, the estimates of a large log add up to its size.
    let is_estimated = bounds.bytes > READ_BYTES_MAX && bounds.contiguous_from <= bounds.first;
    let mut from = if is_estimated { bounds.end } else { bounds.first };
    let (mut runs, mut read_bytes) = (Vec::new(), 0);
    while from < bounds.end && read_bytes < READ_BYTES_MAX && runs.len() < RUNS_MAX {
        let batches = engine.read(log, from, READ).unwrap_or_default();
        from = batches.last().map_or(bounds.end, |batch| batch.last + 1);
        for batch in &batches {
            read_bytes += batch.bytes.len() as u64;
            add_batch(&mut runs, batch);
        }
    }
    Some(Op::SetSizes { log, runs })
}

fn add_batch(runs: &mut Vec<SizeRun>, StoredBatch { base, bytes, .. }: &StoredBatch) {
    let Ok(header) = BatchHeader::decode(bytes) else { return };
    let is_from_client = !batch::is_broker_built(bytes);
    // Compressed records keep their stored size, with which the log was within its limit.
    if header.count == header.last_delta + 1 && (is_from_client || batch::is_compressed(bytes)) {
        let run = SizeRun::batch(*base, header.count, bytes);
        return sizes::push(runs, SizeRun { is_batch: run.is_batch && is_from_client, ..run }, 0);
    }
    for (offset, _, tail) in batch::tails(bytes).unwrap_or_default() {
        sizes::push(runs, SizeRun::record(offset, &tail), 0);
    }
}
