//! Reads the sizes and subjects that the limits of a log need and that its state lacks (ADR 100).

use std::collections::{BTreeMap, VecDeque};

use model::filter::{Filter, WildcardScope};
use model::subject::Subject;

use crate::engine::{Bounds, Engine, LogId, Offset, Op, ReadLimits, StoredBatch, SubjectOffsets};
use crate::format::batch::{self, BatchHeader};
use crate::ranges;
use crate::sizes::{self, SizeRun};

/// Maximum number of bytes that are read from one log.
const READ_BYTES_MAX: u64 = 256 << 20;
/// The number of runs at which the reading ends.
const RUNS_MAX: usize = 1 << 19;
/// With pinned records, a read returns each batch as it is stored.
const READ: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: true };
/// The records whose subjects one step reads: their number, their approximate size in bytes, and
/// the size of their subjects.
const STEP_RECORDS: u64 = 16_384;
const STEP_BYTES: u64 = 64 << 20;
const STEP_SUBJECT_BYTES: usize = 2 << 20;

/// Returns the next operation for a log that [needs one](Bounds::needs_measurement), or `None` if
/// there is none or a read has failed. The call waits for the disk.
pub fn measure(engine: &dyn Engine, log: LogId) -> Option<Op> {
    let bounds = engine.bounds(log)?;
    if let Some(end) = bounds.uncounted_end {
        Some(Op::CountSubjects { log, older: subjects_below(engine, log, &bounds, end)? })
    } else if bounds.lacks_sizes {
        Some(Op::SetSizes { log, runs: first_sizes(engine, log, &bounds) })
    } else {
        Some(Op::SetSizes { log, runs: sizes_from(engine, log, bounds.unmeasured_from?)? })
    }
}

/// Reads the subjects of the last records below `end`, unless an open transaction hides some.
fn subjects_below(
    engine: &dyn Engine,
    log: LogId,
    bounds: &Bounds,
    end: Offset,
) -> Option<SubjectOffsets> {
    if end > bounds.end {
        return None;
    }
    let all = Filter::everything(WildcardScope::All);
    let record_bytes = (bounds.stored_bytes / bounds.records.max(1)).max(1);
    let wanted = (STEP_BYTES / record_bytes).clamp(1, STEP_RECORDS);
    // Offsets can have large gaps, so the range grows until it has enough records.
    let mut start = end;
    let mut span = wanted;
    let mut found = 0;
    while start > 0 && 2 * found < wanted {
        let lower = start.saturating_sub(span);
        let total = found + engine.count(log, &all, lower..start).ok()?;
        if total > wanted {
            span /= 2;
        } else {
            start = lower;
            span = span.saturating_mul(2);
            found = total;
        }
    }
    let mut batches = Vec::<StoredBatch>::new();
    let mut records = VecDeque::new();
    let mut bytes = 0;
    for offset in engine.offsets(log, &all, start..end, STEP_RECORDS as usize).ok()? {
        if batches.last().is_none_or(|batch| batch.last < offset) {
            batches = engine.read(log, offset, READ).ok()?;
        }
        let Some(subject) = subject_at(&batches, offset) else { continue };
        bytes += subject.as_bytes().len();
        records.push_back((offset, subject.detached()));
        while bytes > STEP_SUBJECT_BYTES
            && let Some((oldest, subject)) = records.pop_front()
        {
            (start, bytes) = (oldest + 1, bytes - subject.as_bytes().len());
        }
    }
    let mut subjects = BTreeMap::<_, Vec<_>>::new();
    records.into_iter().for_each(|(at, subject)| subjects.entry(subject).or_default().push(at));
    Some(SubjectOffsets { range: start..end, subjects: subjects.into_iter().collect() })
}

fn subject_at(batches: &[StoredBatch], offset: Offset) -> Option<&Subject> {
    let batch = batches.get(batches.partition_point(|batch| batch.last < offset))?;
    batch.subjects.of(usize::try_from(offset.checked_sub(batch.base)?).ok()?)
}

/// Reads the sizes of the next records. An undecodable one gets no bytes, and is not read again.
fn sizes_from(engine: &dyn Engine, log: LogId, from: Offset) -> Option<Vec<SizeRun>> {
    let batches = engine.read(log, from, READ).ok()?;
    let mut runs = Vec::new();
    batches.iter().for_each(|batch| add_batch(&mut runs, batch));
    let covered: Vec<_> = runs.iter().map(SizeRun::offsets).collect();
    for gap in ranges::gaps(&(from..batches.last()?.last + 1), &covered) {
        let base = gap.start;
        let count = gap.end - gap.start;
        runs.push(SizeRun { base, count, bytes: 0, is_batch: false, is_average: false });
    }
    runs.sort_by_key(|run| run.base);
    Some(runs)
}

/// Reads the sizes of a log that has got a byte limit. The engine estimates the records that are
/// unreadable or beyond the first 256 MiB.
fn first_sizes(engine: &dyn Engine, log: LogId, bounds: &Bounds) -> Vec<SizeRun> {
    // Without deleted records, the estimates of a large log add up to its size.
    let is_estimated = bounds.bytes > READ_BYTES_MAX && bounds.contiguous_from <= bounds.first;
    let mut from = if is_estimated { bounds.end } else { bounds.first };
    let mut runs = Vec::new();
    let mut read_bytes = 0;
    while from < bounds.end && read_bytes < READ_BYTES_MAX && runs.len() < RUNS_MAX {
        let batches = engine.read(log, from, READ).unwrap_or_default();
        from = batches.last().map_or(bounds.end, |batch| batch.last + 1);
        for batch in &batches {
            read_bytes += batch.bytes.len() as u64;
            add_batch(&mut runs, batch);
        }
    }
    runs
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
