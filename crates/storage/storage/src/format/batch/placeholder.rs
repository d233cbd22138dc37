//! The stored form of a batch whose records are in a staged object (ADR 176).
//!
//! A placeholder has the header of a batch, so the WAL and the data files store it like any other.
//! Its codec is invalid, so that every attempt to decode its records fails.
//!
//! ```text
//!  [batch header, with the attributes 0x0107][object: u64][object length: u32]
//!  [position: u32][length: u32][crc: u32][first record: u32][batch bytes: u32]
//! ```
//!
//! All integers are big-endian.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use model::batch_header::ATTRIBUTES_AT;

use super::build::{build, empty, seal};
use super::iter::{EncodedRecord, tails};
use super::{BatchError, BatchHeader, BuiltBy, CODEC_BITS, HEADER_BYTES, length, patch};
use crate::staging::{StagedBatch, StagedRecords};

/// The attribute bit that marks a placeholder.
const PLACEHOLDER: i16 = 0x100;
const PLACEHOLDER_BYTES: usize = HEADER_BYTES + 32;

/// A reference to the records of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placeholder {
    /// The offset of the first record.
    pub base: u64,
    /// The number of records, at least 1.
    pub count: u32,
    /// Their place.
    pub records: StagedRecords,
    /// The size of the real batch in bytes. It is an estimate for a part of a staged batch.
    pub batch_bytes: u32,
}

/// Returns `true` if a stored batch is a placeholder.
#[inline]
pub fn is_placeholder(bytes: &[u8]) -> bool {
    let [high_bit, _] = PLACEHOLDER.to_be_bytes();
    bytes.get(ATTRIBUTES_AT).is_some_and(|high_byte| high_byte & high_bit != 0)
}

/// Returns the size of the batch for which a placeholder stands, or 0 for any other batch.
#[inline]
pub fn staged_bytes(bytes: &[u8]) -> u32 {
    Placeholder::decode(bytes).map_or(0, |placeholder| placeholder.batch_bytes)
}

impl Placeholder {
    /// Decodes a stored batch. Returns `None` unless it is a placeholder.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if is_placeholder(bytes) { Self::decode_fields(bytes) } else { None }
    }

    fn decode_fields(bytes: &[u8]) -> Option<Self> {
        let header = BatchHeader::decode(bytes).ok().filter(|header| header.count > 0)?;
        let mut fields = bytes.get(HEADER_BYTES..PLACEHOLDER_BYTES)?;
        let batch = StagedBatch {
            object: fields.get_u64(),
            object_length: fields.get_u32(),
            position: fields.get_u32(),
            length: fields.get_u32(),
            crc: fields.get_u32(),
        };
        let records = StagedRecords { batch, first_record: fields.get_u32() };
        // The offsets of the records must not overflow.
        header.base.checked_add(header.count.into())?;
        Some(Self {
            base: header.base,
            count: header.count,
            records,
            batch_bytes: fields.get_u32(),
        })
    }

    /// Returns the stored form. `max_timestamp_ms` is the highest timestamp of the records.
    pub fn encode(&self, max_timestamp_ms: i64) -> Bytes {
        let StagedRecords { batch, first_record } = self.records;
        let mut out = Vec::with_capacity(PLACEHOLDER_BYTES);
        out.put_bytes(0, HEADER_BYTES);
        out.put_u64(batch.object);
        for number in [batch.object_length, batch.position, batch.length, batch.crc] {
            out.put_u32(number);
        }
        out.put_u32(first_record);
        out.put_u32(self.batch_bytes);

        let header = BatchHeader {
            attributes: PLACEHOLDER | CODEC_BITS,
            last_delta: self.count - 1,
            base_timestamp_ms: max_timestamp_ms,
            max_timestamp_ms,
            count: self.count,
            ..empty(self.base)
        };
        seal(&mut out, &header);
        out.into()
    }

    /// Returns the offsets of the records.
    pub fn offsets(&self) -> Range<u64> {
        self.base..self.base + u64::from(self.count)
    }

    /// Returns the positions of the staged batch in its object.
    pub fn range_in_object(&self) -> Range<u64> {
        let StagedBatch { position, length, .. } = self.records.batch;
        u64::from(position)..u64::from(position) + u64::from(length)
    }

    /// Builds the real batch from the bytes in [`Self::range_in_object`].
    ///
    /// # Errors
    ///
    /// Returns [`BatchError`] if these bytes are not the batch that was staged.
    pub fn restore(&self, mut staged: Vec<u8>) -> Result<Bytes, BatchError> {
        let header = BatchHeader::decode(&staged)?;
        if length(&staged) != Some(staged.len()) {
            return Err(BatchError::Length);
        }
        if header.crc != self.records.batch.crc {
            return Err(BatchError::Checksum);
        }

        let first = self.records.first_record as usize;
        if first == 0 && header.count == self.count {
            patch(&mut staged, self.base);
            return Ok(staged.into());
        }

        // The other records were rejected, or have gone to another commit group.
        let staged = Bytes::from(staged);
        let all = tails(&staged)?;
        let own = all.get(first..).and_then(|rest| rest.get(..self.count as usize));
        let own = own.ok_or(BatchError::Count)?;
        let renumbered = self.offsets().zip(own).map(|(offset, record)| EncodedRecord {
            offset,
            timestamp_ms: record.timestamp_ms,
            tail: &record.tail,
        });
        Ok(build(renumbered, BuiltBy::of(&staged)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{CheckLimits, check, records};

    /// Builds a batch whose records have one-byte values.
    fn batch_of(base: u64, values: &[u8]) -> Bytes {
        let records = (base..).zip(values).map(|(offset, value)| EncodedRecord {
            offset,
            timestamp_ms: i64::from(*value),
            tail: [1, 2, *value, 0],
        });
        build(records, BuiltBy::Broker)
    }

    fn placeholder(staged: &[u8], first_record: u32, count: u32) -> Placeholder {
        let length = staged.len() as u32;
        let crc = BatchHeader::decode(staged).expect("the batch is valid").crc;
        let batch = StagedBatch { object: 7, object_length: 900, position: 100, length, crc };
        let records = StagedRecords { batch, first_record };
        Placeholder { base: 50, count, records, batch_bytes: length }
    }

    #[test]
    fn placeholder_survives_its_encoding() {
        let staged = batch_of(0, &[1, 2, 3]);
        let placeholder = placeholder(&staged, 1, 2);

        assert_eq!(Placeholder::decode(&placeholder.encode(3)), Some(placeholder));
        assert_eq!(Placeholder::decode(&staged), None);
    }

    #[test]
    fn placeholder_is_neither_decoded_as_records_nor_accepted_from_a_client() {
        let stored = placeholder(&batch_of(0, &[1]), 0, 1).encode(1);

        assert_eq!(records(&stored).map(drop), Err(BatchError::Codec));
        assert!(matches!(check(&stored, &CheckLimits::default()), Err(BatchError::Attributes(_))));
    }

    #[test]
    fn restored_records_have_the_offsets_of_the_placeholder() {
        let staged = batch_of(0, &[1, 2, 3]);
        let restore = |first, count| placeholder(&staged, first, count).restore(staged.to_vec());

        assert_eq!(restore(0, 3), Ok(batch_of(50, &[1, 2, 3])));
        assert_eq!(restore(1, 2), Ok(batch_of(50, &[2, 3])));
        assert_eq!(restore(2, 2), Err(BatchError::Count));
    }

    #[test]
    fn damaged_placeholder_or_batch_causes_no_panic() {
        let staged = batch_of(0, &[1, 2, 3]);
        let intact = Placeholder { base: u64::MAX - 2, ..placeholder(&staged, 1, 2) };
        let stored = intact.encode(3);
        let damaged = |bytes: &Bytes, at: usize| {
            let with = |byte| [&bytes[..at], &[byte], &bytes[at + 1..]].concat();
            [bytes[..at].to_vec(), with(0), with(0x7f), with(0xff)]
        };

        for bytes in (0..stored.len()).flat_map(|at| damaged(&stored, at)) {
            let Some(decoded) = Placeholder::decode(&bytes) else { continue };
            assert!(bytes.len() == stored.len() && !decoded.offsets().is_empty());
            drop(decoded.restore(staged.to_vec()));
        }
        for bytes in (0..staged.len()).flat_map(|at| damaged(&staged, at)) {
            let is_truncated = bytes.len() < staged.len();
            assert!(intact.restore(bytes).is_err() || !is_truncated);
        }
    }

    #[test]
    fn another_batch_at_the_position_is_an_error() {
        let placeholder = placeholder(&batch_of(0, &[1]), 0, 1);

        assert_eq!(placeholder.restore(batch_of(0, &[2]).to_vec()), Err(BatchError::Checksum));
    }
}
