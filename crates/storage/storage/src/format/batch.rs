//! Kafka's record batch v2, the only stored record format (ADR 5): parsing, validation and
//! building.
//!
//! [`model::batch_header`] has the layout. The log patches the base offset and the leader epoch,
//! which the checksum does not cover.
//!
//! Attribute bits 0 to 2 are the codec, 3 is log append time, 4 transactional, 5 control and 6 delete
//! horizon. Bit 7 is a RobustMQ extension: it marks a batch that the broker built, whose `robust.`
//! headers can be trusted. Bit 8 marks a [`Placeholder`]. Clients must not set bit 3 or bits 5 to 15.

use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use model::batch_header::{
    BASE_OFFSET_AT, CRC_AT, CRC_FROM, LEADER_EPOCH_AT, LENGTH_AT, LENGTH_FROM, MAGIC_AT,
    MAX_TIMESTAMP_AT,
};

use crate::engine::Producer;
use crate::format::compression::{Codec, DecodeError, DecodeLimits};
use crate::transaction::BatchKind;

mod build;
mod iter;
mod placeholder;

pub(crate) use build::as_broker_built;
pub use build::{
    TransactionOutcome, build, build_into, build_records, compressed, marker, rewritten,
    with_append_time, with_codec, without, without_producer,
};
pub(crate) use iter::varint_length;
pub use iter::{
    EncodedRecord, IndexedRecords, RecordView, is_compressed, put_varint, record, records,
    records_within, tails, tails_within,
};
pub use model::batch_header::HEADER_BYTES;
pub use placeholder::{Placeholder, is_placeholder, staged_bytes};

/// The attribute bit that marks a batch built by the broker.
pub const BROKER_BUILT: i16 = 0x80;

/// The format version.
const MAGIC: i8 = 2;
const CODEC_BITS: i16 = 0x07;
const LOG_APPEND_TIME: i16 = 0x08;
const CONTROL: i16 = 0x20;
const TRANSACTIONAL: i16 = 0x10;

/// The space for the key and the headers of a record whose value has the maximum size.
const RECORD_METADATA_BYTES: usize = 64 << 10;
/// The estimated memory of a decoded record and of a decoded header, without their contents.
const DECODED_RECORD_BYTES: usize = 400;
const DECODED_HEADER_BYTES: usize = 128;

/// The header of a record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// Offset of the first record.
    pub base: u64,
    /// Leader epoch.
    pub leader_epoch: i32,
    /// Checksum as written.
    pub crc: u32,
    /// The codec and flag bits.
    pub attributes: i16,
    /// Offset of the last record minus `base`.
    pub last_delta: u32,
    /// The timestamp that the records' deltas are relative to.
    pub base_timestamp_ms: i64,
    /// The highest timestamp, as declared by the producer.
    pub max_timestamp_ms: i64,
    /// Producer id, -1 for none.
    pub producer_id: i64,
    /// Producer epoch, -1 for none.
    pub producer_epoch: i16,
    /// Sequence number of the first record, -1 for none.
    pub base_sequence: i32,
    /// Number of records.
    pub count: u32,
}

/// The reason why a batch is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch is truncated, or its length field is wrong.
    #[error("batch length does not match its length field")]
    Length,
    /// The format version is not 2.
    #[error("message format {0} is not supported")]
    Magic(i8),
    /// The checksum does not match.
    #[error("batch checksum mismatch")]
    Checksum,
    /// The compression codec is unknown.
    #[error("unknown compression codec")]
    Codec,
    /// The batch has an attribute that clients must not set.
    #[error("batch attributes {0:#06x} cannot be set by a client")]
    Attributes(i16),
    /// The record count is zero or inconsistent.
    #[error("record count does not match the batch header")]
    Count,
    /// A record is malformed.
    #[error("malformed record")]
    Record,
    /// The producer fields are inconsistent.
    #[error("malformed producer fields")]
    Producer,
    /// The records cannot be decompressed.
    #[error("{0}")]
    Compression(#[from] DecodeError),
    /// The batch or one of its records is larger than the limit.
    #[error("batch or record larger than {0} bytes")]
    TooLarge(usize),
    /// A record has more headers than the limit.
    #[error("record with more than {0} headers")]
    TooManyHeaders(usize),
}

/// The limits for validating a client's batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckLimits {
    /// Maximum size of the batch as sent, in bytes.
    pub batch_bytes: usize,
    /// Maximum size of one record's value, in bytes. Together with its key and headers, a record
    /// can be 64 KiB larger.
    pub message_bytes: usize,
    /// Maximum number of headers per record.
    pub headers: usize,
    /// Maximum memory in bytes that a reader needs to describe all records and headers, not
    /// counting their contents. An empty record has 7 bytes in a batch and hundreds when decoded.
    pub decoded_bytes: usize,
    /// The decompression limits.
    pub decode: DecodeLimits,
}

impl Default for CheckLimits {
    fn default() -> Self {
        let message_bytes = 1 << 20;
        // The message limit covers only the payload, so a batch needs extra space for keys, headers
        // and framing.
        Self {
            batch_bytes: 8 << 20,
            message_bytes,
            headers: 1024,
            decoded_bytes: 48 << 20,
            decode: DecodeLimits::default(),
        }
    }
}

/// A summary of a validated batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckedBatch {
    /// Number of records.
    pub count: u32,
    /// The lowest timestamp of its records.
    pub min_timestamp_ms: i64,
    /// The highest timestamp of its records.
    pub max_timestamp_ms: i64,
    /// The number of records without a key.
    pub keyless: u32,
    /// The producer id and sequence, if the producer is idempotent.
    pub producer: Option<Producer>,
    /// The compression codec.
    pub codec: Codec,
}

impl BatchHeader {
    /// Decodes the header and checks the length and the format version. `bytes` can extend past the
    /// batch.
    ///
    /// # Errors
    ///
    /// Returns [`BatchError`] if the length, the format version or a count is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, BatchError> {
        // The magic byte determines the layout of the other fields, so check it first.
        let magic = bytes.get(MAGIC_AT).ok_or(BatchError::Length)?.cast_signed();
        if magic != MAGIC {
            return Err(BatchError::Magic(magic));
        }

        let mut fields = Fields { rest: bytes };
        let base = fields.i64()?.cast_unsigned();
        let length = usize::try_from(fields.i32()?).map_err(|_| BatchError::Length)?;
        if length < HEADER_BYTES - LENGTH_FROM || length > bytes.len() - LENGTH_FROM {
            return Err(BatchError::Length);
        }

        let leader_epoch = fields.i32()?;
        // Skip the magic byte.
        fields.take::<1>()?;
        Ok(Self {
            base,
            leader_epoch,
            crc: fields.i32()?.cast_unsigned(),
            attributes: i16::from_be_bytes(fields.take()?),
            last_delta: u32::try_from(fields.i32()?).map_err(|_| BatchError::Count)?,
            base_timestamp_ms: fields.i64()?,
            max_timestamp_ms: fields.i64()?,
            producer_id: fields.i64()?,
            producer_epoch: i16::from_be_bytes(fields.take()?),
            base_sequence: fields.i32()?,
            count: u32::try_from(fields.i32()?).map_err(|_| BatchError::Count)?,
        })
    }

    /// Returns the offset of the last record.
    pub fn last(&self) -> u64 {
        self.base.saturating_add(u64::from(self.last_delta))
    }

    /// Returns the compression codec.
    ///
    /// # Errors
    ///
    /// Returns [`BatchError::Codec`] if the codec is unknown.
    pub fn codec(&self) -> Result<Codec, BatchError> {
        Codec::from_attributes(self.attributes).ok_or(BatchError::Codec)
    }

    /// Returns `true` for a control batch, which contains markers instead of application records.
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// Returns `true` for a batch or marker of a transaction.
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Returns `true` if all records use the batch's highest timestamp (Kafka's LogAppendTime).
    pub fn log_append_time(&self) -> bool {
        self.attributes & LOG_APPEND_TIME != 0
    }

    /// Validates the producer fields. Returns `None` if the producer is not idempotent.
    fn producer(&self) -> Result<Option<Producer>, BatchError> {
        if self.producer_id == -1 && !self.is_transactional() {
            return Ok(None);
        }

        let kind =
            if self.is_transactional() { BatchKind::Transactional } else { BatchKind::Idempotent };
        let count = i32::try_from(self.count).map_err(|_| BatchError::Count)?;
        if self.producer_id < 0 || self.producer_epoch < 0 || self.base_sequence < 0 {
            return Err(BatchError::Producer);
        }
        Ok(Some(Producer {
            id: self.producer_id,
            epoch: self.producer_epoch,
            first_sequence: self.base_sequence,
            count,
            kind,
        }))
    }
}

/// Returns the total size of the batch at the start of `bytes`, according to its length field.
pub fn length(bytes: &[u8]) -> Option<usize> {
    let field = bytes.get(LENGTH_AT..LENGTH_FROM)?.try_into().ok()?;
    usize::try_from(i32::from_be_bytes(field)).ok()?.checked_add(LENGTH_FROM)
}

/// Returns the number of records of a valid batch, without decoding the rest of its header.
#[inline]
pub fn count(bytes: &[u8]) -> u32 {
    let field = bytes.get(..HEADER_BYTES).and_then(<[u8]>::last_chunk);
    field.map_or(0, |field| u32::from_be_bytes(*field))
}

/// Validates a batch from a client.
///
/// All records are decompressed and parsed, which guarantees that every stored batch can be
/// decoded. The only allocation is the decompressed block.
///
/// # Errors
///
/// Returns the first [`BatchError`] that is found.
pub fn check(bytes: &Bytes, limits: &CheckLimits) -> Result<CheckedBatch, BatchError> {
    let header = check_framing(bytes, limits)?;
    if header.attributes & !(CODEC_BITS | TRANSACTIONAL) != 0 {
        return Err(BatchError::Attributes(header.attributes));
    }
    let codec = header.codec()?;
    if header.count == 0 || header.count - 1 != header.last_delta {
        return Err(BatchError::Count);
    }
    let producer = header.producer()?;

    // The count alone can exceed the memory limit, so it is checked before the decompression.
    let too_large = BatchError::TooLarge(limits.decoded_bytes);
    let records_bytes = (header.count as usize).saturating_mul(DECODED_RECORD_BYTES);
    let mut memory_left = limits.decoded_bytes.checked_sub(records_bytes).ok_or(too_large)?;

    let block = iter::block(bytes, &header, limits.decode)?;
    let mut rest = &block[..];
    let mut checked = CheckedBatch {
        count: header.count,
        min_timestamp_ms: i64::MAX,
        max_timestamp_ms: i64::MIN,
        keyless: 0,
        producer,
        codec,
    };

    for index in 0..header.count {
        let record = iter::RawRecord::read(&mut rest, &header)?;
        let tail = iter::RawTail::read(record.tail)?;
        if record.offset != header.base.wrapping_add(index.into()) {
            return Err(BatchError::Record);
        }

        check_record_limits(&tail, record.tail.len(), limits)?;
        let headers_bytes = tail.header_count.saturating_mul(DECODED_HEADER_BYTES);
        memory_left = memory_left.checked_sub(headers_bytes).ok_or(too_large)?;
        // Parsing the headers validates them.
        tail.each_header(|_, _| {})?;

        if tail.key.is_none() {
            checked.keyless += 1;
        }
        checked.min_timestamp_ms = checked.min_timestamp_ms.min(record.timestamp_ms);
        checked.max_timestamp_ms = checked.max_timestamp_ms.max(record.timestamp_ms);
    }
    if rest.is_empty() { Ok(checked) } else { Err(BatchError::Count) }
}

/// Checks the size, the length field and the checksum of a batch, and returns its header.
#[inline]
fn check_framing(bytes: &Bytes, limits: &CheckLimits) -> Result<BatchHeader, BatchError> {
    if bytes.len() > limits.batch_bytes {
        return Err(BatchError::TooLarge(limits.batch_bytes));
    }
    let header = BatchHeader::decode(bytes)?;
    if length(bytes) != Some(bytes.len()) {
        return Err(BatchError::Length);
    }
    if crc(bytes) != Some(header.crc) {
        return Err(BatchError::Checksum);
    }
    Ok(header)
}

/// Checks the size of a record and the number of its headers.
#[inline]
fn check_record_limits(
    tail: &iter::RawTail<'_>,
    tail_bytes: usize,
    limits: &CheckLimits,
) -> Result<(), BatchError> {
    if tail.value.is_some_and(|value| value.len() > limits.message_bytes)
        || tail_bytes > limits.message_bytes.saturating_add(RECORD_METADATA_BYTES)
    {
        return Err(BatchError::TooLarge(limits.message_bytes));
    }
    if tail.header_count > limits.headers {
        return Err(BatchError::TooManyHeaders(limits.headers));
    }
    Ok(())
}

/// Returns the batch with the highest timestamp of its records in its header, which searches by
/// time rely on. Some producers leave the field at -1, and Kafka corrects it too.
///
/// The batch is copied only if the field is wrong.
pub fn with_max_timestamp(bytes: Bytes, max_timestamp_ms: i64) -> Bytes {
    let field = MAX_TIMESTAMP_AT..MAX_TIMESTAMP_AT + 8;
    let wanted = max_timestamp_ms.to_be_bytes();
    if bytes.get(field.clone()).is_none_or(|declared| declared == wanted) {
        return bytes;
    }
    let mut copy = BytesMut::from(&bytes[..]);
    copy.get_mut(field).unwrap_or_default().copy_from_slice(&wanted);
    reseal(&mut copy);
    copy.freeze()
}

/// The origin of a batch, which decides whether its `robust.` headers are trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BuiltBy {
    /// The broker encoded the records, and the reserved headers hold their properties.
    Broker,
    /// The batch is a client's, or is treated as one. No header is reserved.
    Client,
}

impl BuiltBy {
    /// Reads the origin from the header of a batch.
    #[inline]
    pub fn of(batch: &[u8]) -> Self {
        if is_broker_built(batch) { Self::Broker } else { Self::Client }
    }
}

/// Returns `true` if the broker built the batch, so that its `robust.` headers can be trusted.
pub fn is_broker_built(bytes: &[u8]) -> bool {
    BatchHeader::decode(bytes).is_ok_and(|header| header.attributes & BROKER_BUILT != 0)
}

/// The leader epoch of every batch. Offsets are never reused, even after a crash, so readers never
/// need a new epoch to detect truncation.
const LEADER_EPOCH: i32 = 0;

/// Sets the base offset and leader epoch, which the checksum does not cover.
///
/// Fields that do not fit in `bytes` are skipped.
pub fn patch(bytes: &mut [u8], base: u64) {
    if let Some(field) = bytes.get_mut(BASE_OFFSET_AT..LENGTH_AT) {
        field.copy_from_slice(&base.to_be_bytes());
    }
    if let Some(field) = bytes.get_mut(LEADER_EPOCH_AT..MAGIC_AT) {
        field.copy_from_slice(&LEADER_EPOCH.to_be_bytes());
    }
}

/// Recomputes the checksum after the records were modified in place.
///
/// A slice that is too short to contain the checksum is left unchanged.
pub fn reseal(bytes: &mut [u8]) {
    if let Some(crc) = crc(bytes)
        && let Some(field) = bytes.get_mut(CRC_AT..CRC_FROM)
    {
        field.copy_from_slice(&crc.to_be_bytes());
    }
}

/// Returns a copy with the base offset and leader epoch set. See [`patch`].
pub fn patched(bytes: &[u8], base: u64) -> Bytes {
    let mut copy = BytesMut::from(bytes);
    patch(&mut copy, base);
    copy.freeze()
}

/// Builds a batch that advances a Kafka consumer of a sparse view past `range`, which has no
/// matching records.
///
/// It is a control batch with one abort marker and no producer, which clients skip. An empty batch
/// would make some clients jump to the end of the log.
pub fn control_filler(range: RangeInclusive<u64>) -> Bytes {
    // [version: i16][type: i16 = abort] and [version: i16][coordinator epoch: i32], no headers.
    let mut tail = BytesMut::new();
    put_varint(&mut tail, 4);
    tail.extend_from_slice(&[0; 4]);
    put_varint(&mut tail, 6);
    tail.extend_from_slice(&[0; 6]);
    put_varint(&mut tail, 0);
    build::build_control(*range.start(), *range.end(), &tail)
}

/// Computes the checksum of a whole batch.
fn crc(bytes: &[u8]) -> Option<u32> {
    Some(crc32c::crc32c(bytes.get(CRC_FROM..)?))
}

/// Reads big-endian fields from the front of a slice.
struct Fields<'a> {
    rest: &'a [u8],
}

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], BatchError> {
        let (field, rest) = self.rest.split_first_chunk().ok_or(BatchError::Length)?;
        self.rest = rest;
        Ok(*field)
    }

    fn i32(&mut self) -> Result<i32, BatchError> {
        self.take().map(i32::from_be_bytes)
    }

    fn i64(&mut self) -> Result<i64, BatchError> {
        self.take().map(i64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests;
