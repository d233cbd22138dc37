//! Reads the next step of a relay from a log.
//!
//! A relay copies the records of a partition between two shards, which are its ends. A step is the
//! records that it sends at once. It skips those that came from the other end.

use std::ops::Range;

use bytes::Bytes;
use model::subject::Subject;
use storage::batch::{self, BatchHeader, BuiltBy, EncodedRecord};
use storage::{Engine, Isolation, LogId, ReadError, ReadLimits, StoredBatch, ranges};

use crate::context::metrics::{Counters, add};
use crate::sharding::shards::relay_message::{RelayEntry, RelayStep};

/// The approximate maximum size of a step in bytes. A step has at least one record.
pub(crate) const STEP_BYTES: usize = 1 << 20;
/// The number of records at which a step ends. A client's batch is never divided.
pub(crate) const STEP_RECORDS: usize = 4_096;

/// The records that a step can contain.
#[derive(Debug)]
pub(crate) struct StepRead {
    pub(crate) log: LogId,
    /// Offsets without a record of an open transaction.
    pub(crate) offsets: Range<u64>,
    /// `false` if they follow such a record, which is possible only in a relay log.
    pub(crate) is_stable: bool,
    /// The offsets among them that the other end has sent.
    pub(crate) skipped: Vec<Range<u64>>,
    pub(crate) records_max: usize,
}

/// The records and bytes that a step has so far.
#[derive(Default)]
struct StepSize {
    records: usize,
    bytes: usize,
}

impl StepRead {
    /// Reads records from the start of `offsets` until the step is full. The step has no entry if
    /// all records that were read are skipped.
    pub(crate) fn read(
        &self,
        engine: &dyn Engine,
        counters: &Counters,
    ) -> Result<RelayStep, ReadError> {
        let Range { start, end } = self.offsets;
        let mut batches = if self.is_stable {
            let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: true };
            engine.read(self.log, start, limits)?
        } else {
            engine.read_isolated(self.log, start, STEP_BYTES, Isolation::Uncommitted)?
        };
        // The following step starts after these batches, unless this one fills up earlier.
        let next = batches.last().map_or(end, |last| end.min(last.last + 1));
        let mut step = RelayStep { log: self.log.0, entries: Vec::new(), next };
        if !self.is_stable {
            // This read also returns markers, of which the partition has its own.
            batches.retain(|stored| !is_marker(stored));
        }

        let mut size = StepSize::default();
        for stored in batches.iter().filter(|stored| stored.last >= start && stored.base < end) {
            let wanted = stored.base.max(start)..end.min(stored.last + 1);
            let is_all_skipped = ranges::gaps(&wanted, &self.skipped).is_empty();
            if is_all_skipped {
                continue;
            }
            if self.is_full(&size) {
                step.next = wanted.start;
                break;
            }

            // A client's batch is sent as a whole, and any other batch record by record.
            if let Some((entry, count)) = client_batch(stored) {
                size.records += count;
                size.bytes += stored.bytes.len();
                step.entries.push(entry);
                continue;
            }
            let first_left = self.add_records(counters, stored, &wanted, &mut step, &mut size);
            if let Some(offset) = first_left {
                step.next = offset;
                break;
            }
        }
        Ok(step)
    }

    /// Adds the `wanted` records of a batch to a step, except the skipped ones. Returns the offset
    /// of the first that does not fit, if any.
    #[inline]
    fn add_records(
        &self,
        counters: &Counters,
        stored: &StoredBatch,
        wanted: &Range<u64>,
        step: &mut RelayStep,
        size: &mut StepSize,
    ) -> Option<u64> {
        let Ok(records) = batch::tails(&stored.bytes) else {
            add(&counters.undecodable, 1);
            return None;
        };

        for EncodedRecord { offset, timestamp_ms, tail } in records {
            if !wanted.contains(&offset) || ranges::contains(&self.skipped, offset) {
                continue;
            }
            if self.is_full(size) {
                return Some(offset);
            }

            let index = usize::try_from(offset - stored.base).unwrap_or(usize::MAX);
            // A record cannot be relayed without its subject.
            let Some(subject) = stored.subjects.of(index) else { continue };
            size.records += 1;
            size.bytes += tail.len() + subject.as_bytes().len();
            push_record(&mut step.entries, subject, offset, timestamp_ms, tail);
        }
        None
    }

    #[inline]
    fn is_full(&self, size: &StepSize) -> bool {
        size.records >= self.records_max || size.bytes >= STEP_BYTES
    }
}

fn is_marker(stored: &StoredBatch) -> bool {
    BatchHeader::decode(&stored.bytes).is_ok_and(|header| header.is_control())
}

/// Returns the entry of a batch that a client has built, and its number of records.
fn client_batch(stored: &StoredBatch) -> Option<(RelayEntry, usize)> {
    let header = BatchHeader::decode(&stored.bytes).ok()?;
    let subject = stored.subjects.of(0)?;
    if batch::is_broker_built(&stored.bytes) {
        return None;
    }
    Some((RelayEntry::Batch(subject.clone(), stored.bytes.clone()), header.count as usize))
}

/// Adds a record to the last entry if that has the same subject, and otherwise to a new one.
fn push_record(
    entries: &mut Vec<RelayEntry>,
    subject: &Subject,
    offset: u64,
    timestamp_ms: i64,
    tail: Bytes,
) {
    let record = (offset, timestamp_ms, tail);
    match entries.last_mut() {
        Some(RelayEntry::Records(last, records)) if last == subject => records.push(record),
        Some(RelayEntry::Records(..) | RelayEntry::Batch(..)) | None => {
            entries.push(RelayEntry::Records(subject.clone(), vec![record]));
        }
    }
}

/// The records of a client's batch that a receiver takes.
#[derive(Debug)]
pub(crate) struct BatchPart {
    /// A batch with one record per offset.
    pub(crate) batch: Bytes,
    pub(crate) count: u32,
    /// The sender's offset of the first record that is left for a later step.
    pub(crate) rest: Option<u64>,
}

/// Returns up to `limit` records of a client's batch from the offset `from` on, if it has any.
pub(crate) fn part_of(bytes: &Bytes, from: u64, limit: usize) -> Option<BatchPart> {
    let header = BatchHeader::decode(bytes).ok().filter(|header| header.last() >= from)?;
    let is_dense = header.count.checked_sub(1) == Some(header.last_delta);
    if is_dense && header.base >= from && header.count as usize <= limit {
        return Some(BatchPart { batch: bytes.clone(), count: header.count, rest: None });
    }

    let mut records = batch::tails(bytes).ok()?;
    records.retain(|record| record.offset >= from);
    let rest = records.get(limit).map(|record| record.offset);
    records.truncate(limit);
    let count = u32::try_from(records.len()).ok().filter(|count| *count > 0)?;

    let renumbered = (0..).zip(records).map(|(offset, record)| EncodedRecord { offset, ..record });
    Some(BatchPart { batch: batch::build(renumbered, BuiltBy::Client), count, rest })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_of_sparse_batch_is_renumbered_and_stays_untrusted() {
        let tail = [1, 2, b'v', 0];
        let sparse = batch::build(
            [10, 12, 13, 17].map(|offset| EncodedRecord { offset, timestamp_ms: 5, tail }),
            BuiltBy::Client,
        );
        let part = part_of(&sparse, 11, 2).unwrap();
        assert_eq!((part.count, part.rest), (2, Some(17)));
        assert!(batch::records(&part.batch).unwrap().iter().map(|record| record.offset).eq(0..2));
        assert!(!batch::is_broker_built(&part.batch));
        assert!(part_of(&sparse, 18, 2).is_none());
    }
}
