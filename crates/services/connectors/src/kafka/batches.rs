//! Reads the record batches of a fetch response: it skips transaction markers, aborted transactions
//! (KIP-98) and the offsets that compaction has removed.

use std::collections::HashSet;

use bytes::Bytes;
use kafka_codec::messages::fetch_response::AbortedTransaction;
use serde::{Deserialize, Serialize};
use storage::batch::{self, BatchError, BatchHeader, BuiltBy, EncodedRecord, RecordView};
use storage::compression::DecodeLimits;

use super::murmur2;

/// Maximum number of records in a remote batch.
const BATCH_RECORDS_MAX: u32 = 1 << 20;
/// Maximum size of the records of a remote batch. Kafka accepts any compression ratio.
const DECODE_LIMITS: DecodeLimits = DecodeLimits { bytes: 64 << 20, ratio: usize::MAX };
/// The estimated memory of a decoded record and of a decoded header, without their contents.
const RECORD_BYTES: usize = 400;
const HEADER_BYTES: usize = 128;
/// A budget with which [`Cursor::read_batches`] returns no more batches than one write can have.
pub(super) const COPIED_BYTES_MAX: usize = broker_api::WRITE_RECORDS_MAX * RECORD_BYTES;
/// The uncompressed size at which a copied batch is split. Up to 1 MiB, the broker accepts any
/// compression ratio.
const RUN_BYTES_MAX: usize = 768 << 10;

/// The position in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// The next offset.
    pub(super) offset: u64,
    /// The offset and the [`fingerprint`] of the last record or marker.
    pub(super) last: Option<(u64, u32)>,
    /// The leader epoch of the batch that has the offset before the next one.
    pub(super) epoch: Option<i32>,
}

/// Returns a hash that tells a record from another one at the same offset. Bookmarks contain it.
pub(super) fn fingerprint(record: &RecordView) -> u32 {
    let hash = |bytes: &Option<Bytes>| murmur2(bytes.as_deref().unwrap_or_default());
    hash(&record.key).rotate_left(1) ^ hash(&record.value) ^ record.timestamp_ms as u32
}

/// Removes the first batch from `bytes`. A response can end with a part of a batch, which is ignored.
fn next_batch(bytes: &mut Bytes) -> Result<Option<(BatchHeader, Bytes)>, BatchError> {
    if bytes.len() < batch::HEADER_BYTES {
        return Ok(None);
    }
    let length = batch::length(bytes).ok_or(BatchError::Length)?;
    if length > bytes.len() {
        return Ok(None);
    }

    let batch = bytes.split_to(length);
    let header = BatchHeader::decode(&batch)?;
    if header.count > BATCH_RECORDS_MAX || header.last() >= i64::MAX.unsigned_abs() {
        return Err(BatchError::Count);
    }

    // Resealing computes the checksum again, so it changes only a damaged batch.
    let mut resealed = batch.to_vec();
    batch::reseal(&mut resealed);
    if resealed == batch { Ok(Some((header, batch))) } else { Err(BatchError::Checksum) }
}

/// Returns `false` for a batch that only covers offsets. Kafka's compaction leaves an empty batch, and
/// RobustMQ sends a control batch without a producer.
fn has_records(header: &BatchHeader) -> bool {
    header.count > 0 && (!header.is_control() || header.producer_id >= 0)
}

/// Returns the record or marker at `offset`.
pub(super) fn record_at(mut bytes: Bytes, offset: u64) -> Result<Option<RecordView>, BatchError> {
    while let Some((header, batch)) = next_batch(&mut bytes)? {
        if has_records(&header) && (header.base..=header.last()).contains(&offset) {
            let found = batch::tails_within(&batch, DECODE_LIMITS)?
                .into_iter()
                .find(|record| record.offset == offset);
            let Some(EncodedRecord { timestamp_ms, tail, .. }) = found else { break };
            return Ok(Some(batch::record(offset, timestamp_ms, tail)?));
        }
    }
    Ok(None)
}

/// Records of one remote batch that have consecutive offsets.
struct Run {
    batch: Bytes,
    /// There is at least one record.
    records: Vec<EncodedRecord>,
    bytes: usize,
}

impl Run {
    fn can_take(&self, batch: &Bytes, offset: u64, bytes: usize) -> bool {
        self.batch.as_ptr() == batch.as_ptr()
            && self.records.last().is_some_and(|last| last.offset + 1 == offset)
            && self.bytes + bytes <= RUN_BYTES_MAX
    }

    /// Returns the remote batch if the run is all of it, so that it need not be compressed again.
    fn into_batch(self) -> Result<Bytes, BatchError> {
        let header = BatchHeader::decode(&self.batch)?;
        let is_whole =
            self.records.len() == header.count as usize && header.count - 1 == header.last_delta;
        // Compaction can replace the base timestamp with the time at which tombstones expire (KIP-534).
        let has_own_time = header.base_timestamp_ms <= header.max_timestamp_ms;
        if is_whole && has_own_time && self.bytes <= RUN_BYTES_MAX {
            return Ok(self.batch);
        }
        let built = batch::with_codec(batch::build(self.records, BuiltBy::Client), header.codec()?);
        Ok(match header.log_append_time() {
            true => batch::with_append_time(&built, header.max_timestamp_ms),
            false => built,
        })
    }
}

impl Cursor {
    /// Returns the committed records from the cursor on, and advances it. It deducts their memory from
    /// `budget`, and stops when that is used up.
    pub(super) fn read(
        &mut self,
        bytes: Bytes,
        aborted: Vec<AbortedTransaction>,
        budget: &mut usize,
    ) -> Result<Vec<RecordView>, BatchError> {
        let mut records = Vec::new();
        self.visit(bytes, aborted, budget, |_, record, _| records.push(record))?;
        Ok(records)
    }

    /// Like [`Self::read`], but returns the records as batches that have no gaps.
    pub(super) fn read_batches(
        &mut self,
        bytes: Bytes,
        aborted: Vec<AbortedTransaction>,
        budget: &mut usize,
    ) -> Result<Vec<Bytes>, BatchError> {
        let mut runs: Vec<Run> = Vec::new();
        self.visit(bytes, aborted, budget, |batch, record, tail| {
            let bytes = tail.len();
            let entry =
                EncodedRecord { offset: record.offset, timestamp_ms: record.timestamp_ms, tail };
            if let Some(run) = runs.last_mut()
                && run.can_take(batch, record.offset, bytes)
            {
                run.bytes += bytes;
                run.records.push(entry);
            } else {
                runs.push(Run { batch: batch.clone(), records: vec![entry], bytes });
            }
        })?;
        runs.into_iter().map(Run::into_batch).collect()
    }

    /// Calls `each` for every committed record from the cursor on, until `budget` bytes are used
    /// up. It gets the record's batch, the decoded record, and its encoded key, value and headers
    /// (the tail).
    fn visit(
        &mut self,
        mut bytes: Bytes,
        mut aborted: Vec<AbortedTransaction>,
        budget: &mut usize,
        mut each: impl FnMut(&Bytes, RecordView, Bytes),
    ) -> Result<(), BatchError> {
        aborted.sort_by_key(|transaction| transaction.first_offset);
        let mut aborted = aborted.into_iter().peekable();
        // The producers that are between the start of an aborted transaction and its marker.
        let mut aborted_producers = HashSet::new();

        while *budget > 0
            && let Some((header, batch)) = next_batch(&mut bytes)?
        {
            let last_offset = header.last();
            // Batches before the cursor can start and end such transactions too.
            while let Some(begun) =
                aborted.next_if(|next| next.first_offset <= last_offset.cast_signed())
            {
                aborted_producers.insert(begun.producer_id);
            }
            if header.is_control() {
                aborted_producers.remove(&header.producer_id);
            }
            if last_offset < self.offset {
                continue;
            }

            self.epoch = Some(header.leader_epoch).filter(|epoch| *epoch >= 0);
            let is_aborted =
                header.is_transactional() && aborted_producers.contains(&header.producer_id);
            let must_decode = has_records(&header) && !is_aborted;
            let tails =
                if must_decode { batch::tails_within(&batch, DECODE_LIMITS)? } else { Vec::new() };
            self.visit_records(&header, tails, budget, |record, tail| each(&batch, record, tail))?;
        }
        Ok(())
    }

    /// Visits the records of one batch from the cursor on. Moves the cursor past the batch, unless
    /// the budget reaches 0 before its last record.
    #[inline]
    fn visit_records(
        &mut self,
        header: &BatchHeader,
        records: Vec<EncodedRecord>,
        budget: &mut usize,
        mut each: impl FnMut(RecordView, Bytes),
    ) -> Result<(), BatchError> {
        let last_offset = header.last();
        let mut skipped_bytes = 0;
        for EncodedRecord { offset, timestamp_ms, tail } in records {
            let size = RECORD_BYTES + tail.len();
            if offset < self.offset {
                skipped_bytes += size;
                continue;
            } else if offset > last_offset {
                return Err(BatchError::Record);
            } else if *budget == 0 {
                return Ok(());
            }

            let record = batch::record(offset, timestamp_ms, tail.clone())?;
            *budget = budget.saturating_sub(size + record.headers.len() * HEADER_BYTES);
            self.offset = offset + 1;
            // The source compares this record when it connects again, to notice a restored log.
            self.last = Some((offset, fingerprint(&record)));
            if !header.is_control() {
                each(record, tail);
            }
        }

        // Skipped records are deducted last, so that they cannot keep the cursor from
        // advancing.
        *budget = budget.saturating_sub(skipped_bytes);
        self.offset = last_offset + 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use storage::batch::TransactionOutcome;

    use super::*;

    /// Builds a batch with a record at each offset. It is transactional if it has a producer.
    fn data(offsets: &[u64], producer_id: Option<i64>) -> Vec<u8> {
        let tail = [1, 2, b'v', 0];
        let mut bytes = batch::build(
            offsets.iter().map(|at| EncodedRecord { offset: *at, timestamp_ms: 7, tail }),
            BuiltBy::Client,
        )
        .to_vec();
        if let Some(id) = producer_id {
            bytes[22] |= 0x10;
            bytes[43..51].copy_from_slice(&id.to_be_bytes());
            batch::reseal(&mut bytes);
        }
        bytes
    }

    fn marker(offset: u64, producer_id: i64, outcome: TransactionOutcome) -> Vec<u8> {
        batch::patched(&batch::marker(producer_id, 0, outcome, 7), offset).to_vec()
    }

    fn offsets(records: &[RecordView]) -> Vec<u64> {
        records.iter().map(|record| record.offset).collect()
    }

    #[test]
    fn cursor_skips_markers_and_aborted_transactions() {
        let batches = [
            data(&[0], Some(1)),
            marker(1, 1, TransactionOutcome::Commit),
            data(&[2, 3], Some(1)),
            data(&[4], Some(2)),
            data(&[5], None),
            marker(6, 1, TransactionOutcome::Abort),
            data(&[7], Some(1)),
            marker(8, 1, TransactionOutcome::Commit),
            marker(9, 2, TransactionOutcome::Commit),
        ];
        let aborted = vec![AbortedTransaction { producer_id: 1, first_offset: 2 }];
        let mut cursor = Cursor::default();
        let records = cursor.read(batches.concat().into(), aborted, &mut (1 << 20)).unwrap();
        assert_eq!((offsets(&records), cursor.offset), (vec![0, 4, 5, 7], 10));
    }

    #[test]
    fn cursor_passes_the_offsets_that_compaction_has_removed() {
        let compacted = batch::without(&data(&[0, 1, 2], None).into(), |offset| offset > 0);
        let mut emptied = data(&[5, 6], Some(1))[..batch::HEADER_BYTES].to_vec();
        emptied[8..12].copy_from_slice(&49_i32.to_be_bytes());
        emptied[57..].fill(0);
        batch::reseal(&mut emptied);
        let mut cursor = Cursor { offset: 1, ..Cursor::default() };
        for (bytes, next) in [(compacted.unwrap().unwrap(), 3), (emptied.into(), 7)] {
            assert_eq!(cursor.read(bytes, Vec::new(), &mut (1 << 20)), Ok(Vec::new()));
            assert_eq!(cursor.offset, next);
        }
    }

    #[test]
    fn cursor_splits_batches_at_their_gaps_and_keeps_whole_ones() {
        let whole = data(&[7, 8], Some(1));
        let bytes =
            [data(&[0, 1, 2, 5, 6], None), whole.clone(), marker(9, 1, TransactionOutcome::Commit)]
                .concat();
        let mut cursor = Cursor { offset: 1, ..Cursor::default() };
        let batches = cursor.read_batches(bytes.into(), Vec::new(), &mut (1 << 20)).unwrap();
        assert_eq!(batches, [data(&[1, 2], None), data(&[5, 6], None), whole]);
        assert_eq!(cursor.offset, 10);
    }

    #[test]
    fn cursor_continues_inside_a_batch_when_the_budget_is_used_up() {
        let bytes = Bytes::from([data(&[0, 1], None), data(&[2], None)].concat());
        let mut cursor = Cursor::default();
        for offset in 0..3 {
            assert_eq!(offsets(&cursor.read(bytes.clone(), Vec::new(), &mut 1).unwrap()), [offset]);
        }
    }

    #[test]
    fn cursor_ignores_a_partial_batch_and_rejects_a_damaged_one() {
        let mut bytes = data(&[0], None);
        let read = |bytes: &[u8]| Cursor::default().read(bytes.to_vec().into(), Vec::new(), &mut 1);
        assert_eq!(read(&bytes[..bytes.len() - 1]), Ok(Vec::new()));
        bytes[30] ^= 1;
        assert_eq!(read(&bytes), Err(BatchError::Checksum));
        bytes[8] = 0xff;
        assert_eq!(read(&bytes), Err(BatchError::Length));
    }

    #[test]
    fn cursor_rejects_padding_that_its_budget_would_not_count() {
        let mut bytes = data(&[0, 1], None);
        bytes[57..61].copy_from_slice(&1_i32.to_be_bytes());
        batch::reseal(&mut bytes);
        assert_eq!(
            Cursor::default().read(bytes.into(), Vec::new(), &mut 1),
            Err(BatchError::Count)
        );
    }
}
