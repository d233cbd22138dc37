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

/// Reads the subjects of the last records below `end`, as many as fit into one step. Returns `None`
/// if an open transaction hides some of them, or if a read fails.
fn subjects_below(
    engine: &dyn Engine,
    log: LogId,
    bounds: &Bounds,
    end: Offset,
) -> Option<SubjectOffsets> {
    if end > bounds.end {
        return None;
    }

    let everything = Filter::everything(WildcardScope::All);
    let record_bytes = (bounds.stored_bytes / bounds.records.max(1)).max(1);
    let wanted = (STEP_BYTES / record_bytes).clamp(1, STEP_RECORDS);
    let mut start = start_of_last_records(engine, log, &everything, end, wanted)?;

    let mut batches = Vec::<StoredBatch>::new();
    let mut records = VecDeque::new();
    let mut subject_bytes = 0;
    for offset in engine.offsets(log, &everything, start..end, STEP_RECORDS as usize).ok()? {
        if batches.last().is_none_or(|batch| batch.last < offset) {
            batches = engine.read(log, offset, READ).ok()?;
        }
        // The record can be damaged, or have been removed since the search.
        let Some(subject) = subject_at(&batches, offset) else { continue };
        subject_bytes += subject.as_bytes().len();
        records.push_back((offset, subject.detached()));

        // If the subjects exceed their size limit, drop the oldest records and leave them to the
        // next step. The newest must stay, because the returned range must reach `end`.
        while subject_bytes > STEP_SUBJECT_BYTES
            && let Some((oldest, subject)) = records.pop_front()
        {
            start = oldest + 1;
            subject_bytes -= subject.as_bytes().len();
        }
    }

    let mut subjects = BTreeMap::<_, Vec<_>>::new();
    for (offset, subject) in records {
        subjects.entry(subject).or_default().push(offset);
    }
    Some(SubjectOffsets { range: start..end, subjects: subjects.into_iter().collect() })
}

/// Returns the start of a range up to `end` that has at most `wanted` matching records, and at
/// least half as many unless it starts at 0. Returns `None` if a read fails.
fn start_of_last_records(
    engine: &dyn Engine,
    log: LogId,
    filter: &Filter,
    end: Offset,
    wanted: u64,
) -> Option<Offset> {
    let mut start = end;
    let mut span = wanted;
    let mut count = 0;

    // Extend the range backward by `span` offsets at a time. Offsets can have large gaps, so double
    // the span after each success, and halve it if it would add too many records.
    while start > 0 && 2 * count < wanted {
        let candidate = start.saturating_sub(span);
        let total = count + engine.count(log, filter, candidate..start).ok()?;
        if total > wanted {
            span /= 2;
        } else {
            start = candidate;
            span = span.saturating_mul(2);
            count = total;
        }
    }
    Some(start)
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

/// Adds the sizes of the records of a batch, unless it cannot be decoded.
fn add_batch(runs: &mut Vec<SizeRun>, StoredBatch { base, bytes, .. }: &StoredBatch) {
    let Ok(header) = BatchHeader::decode(bytes) else { return };
    let is_from_client = !batch::is_broker_built(bytes);
    let has_no_gaps = header.count == header.last_delta + 1;

    // Compressed records keep their stored size, with which the log was within its limit.
    if has_no_gaps && (is_from_client || batch::is_compressed(bytes)) {
        let run = SizeRun::batch(*base, header.count, bytes);
        sizes::push(runs, SizeRun { is_batch: run.is_batch && is_from_client, ..run }, 0);
        return;
    }

    for batch::EncodedRecord { offset, tail, .. } in batch::tails(bytes).unwrap_or_default() {
        sizes::push(runs, SizeRun::record(offset, &tail), 0);
    }
}
