//! Parses the records of a batch. Their fields are slices of the batch, or of the
//! decompressed block.
//!
//! ```text
//! [length: varint][attributes: i8][timestamp delta: varlong][offset delta: varint]
//! [key length: varint][key][value length: varint][value][headers: varint]
//! ([name length: varint][name][value length: varint][value])*     -1 = null (not for names)
//! ```
//!
//! The parsers are always inlined, because a call would cost more than most of them do.

use bytes::{BufMut, Bytes};

use super::{BatchError, BatchHeader, HEADER_BYTES, length};
use crate::format::compression::{self, Codec, DecodeLimits};
use crate::read_memory::Reservation;

/// One record of a batch; its fields are slices of the batch's bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordView {
    /// The offset.
    pub offset: u64,
    /// Unix time in milliseconds.
    pub timestamp_ms: i64,
    /// The key, `None` for null.
    pub key: Option<Bytes>,
    /// The value, `None` for null.
    pub value: Option<Bytes>,
    /// Headers in order; `None` for a null value.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// One record of a batch whose key, value and headers are in their stored form.
#[derive(Clone, Debug)]
pub struct EncodedRecord<T = Bytes> {
    /// The offset.
    pub offset: u64,
    /// Unix time in milliseconds.
    pub timestamp_ms: i64,
    /// The encoded key, value and headers.
    pub tail: T,
}

/// Decodes all records of a stored batch with the default decompression limits.
///
/// # Errors
///
/// Returns [`BatchError`] if the batch is malformed or exceeds the limits.
pub fn records(batch: &Bytes) -> Result<Vec<RecordView>, BatchError> {
    records_within(batch, DecodeLimits::default())
}

/// Decodes all records of a batch with the given decompression limits.
///
/// # Errors
///
/// See [`records`].
pub fn records_within(batch: &Bytes, limits: DecodeLimits) -> Result<Vec<RecordView>, BatchError> {
    let header = BatchHeader::decode(batch)?;
    let block = block(batch, &header, limits)?;
    let mut rest = &block[..];
    let mut records = Vec::new();
    for _ in 0..header.count {
        let RawRecord { offset, timestamp_ms, tail } = RawRecord::read(&mut rest, &header)?;
        records.push(RawTail::read(tail)?.view(offset, timestamp_ms, &block)?);
    }
    if rest.is_empty() { Ok(records) } else { Err(BatchError::Count) }
}

/// Returns the offset, the timestamp and the tail of each record, as [`build`](super::build())
/// takes them.
///
/// # Errors
///
/// See [`records`].
pub fn tails(batch: &Bytes) -> Result<Vec<EncodedRecord>, BatchError> {
    tails_within(batch, DecodeLimits::default())
}

/// Like [`tails`], with the given decompression limits.
///
/// # Errors
///
/// See [`records`].
pub fn tails_within(batch: &Bytes, limits: DecodeLimits) -> Result<Vec<EncodedRecord>, BatchError> {
    let header = BatchHeader::decode(batch)?;
    let block = block(batch, &header, limits)?;
    let mut rest = &block[..];
    let next = |_| {
        let RawRecord { offset, timestamp_ms, tail } = RawRecord::read(&mut rest, &header)?;
        Ok(EncodedRecord { offset, timestamp_ms, tail: block.slice_ref(tail) })
    };
    let tails = (0..header.count).map(next).collect::<Result<_, BatchError>>()?;
    if rest.is_empty() { Ok(tails) } else { Err(BatchError::Count) }
}

/// Returns `true` if the header of a batch is valid and names a compression codec.
pub fn is_compressed(batch: &[u8]) -> bool {
    BatchHeader::decode(batch).is_ok_and(|header| header.codec().is_ok_and(|c| c != Codec::None))
}

/// Number of records per entry in the index of [`IndexedRecords`].
const INDEX_INTERVAL: usize = 64;

/// The decompressed records of a batch, with a sparse index for decoding from any offset.
#[derive(Debug)]
pub struct IndexedRecords {
    header: BatchHeader,
    block: Bytes,
    /// The offset and byte position of the first record of each interval after the first.
    index: Vec<(u64, usize)>,
}

impl IndexedRecords {
    /// Decompresses and indexes a stored batch with the default decompression limits.
    ///
    /// # Errors
    ///
    /// Returns [`BatchError`] if the batch is malformed or exceeds the limits.
    pub fn new(batch: &Bytes) -> Result<Self, BatchError> {
        let header = BatchHeader::decode(batch)?;
        let block = block(batch, &header, DecodeLimits::default())?;

        let mut rest = &block[..];
        let mut index = Vec::new();
        for number in 0..header.count as usize {
            let position = block.len() - rest.len();
            let record = RawRecord::read(&mut rest, &header)?;
            if number > 0 && number.is_multiple_of(INDEX_INTERVAL) {
                index.push((record.offset, position));
            }
        }
        if rest.is_empty() { Ok(Self { header, block, index }) } else { Err(BatchError::Count) }
    }

    /// Returns the size of the records and the index in bytes.
    pub fn memory(&self) -> usize {
        self.block.len() + size_of_val(&self.index[..])
    }

    /// Lazily decodes the records with offsets from `from` on, each with its number in the batch.
    /// A record whose key, value or headers are malformed is skipped.
    pub fn starting_at(&self, from: u64) -> impl Iterator<Item = (usize, RecordView)> {
        let intervals = self.index.partition_point(|(offset, _)| *offset <= from);
        let position = self.index[..intervals].last().map_or(0, |(_, position)| *position);
        let mut rest = &self.block[position..];

        (intervals * INDEX_INTERVAL..self.header.count as usize)
            .map_while(move |number| Some((number, RawRecord::read(&mut rest, &self.header).ok()?)))
            .filter(move |(_, record)| record.offset >= from)
            .filter_map(|(number, RawRecord { offset, timestamp_ms, tail })| {
                let view = RawTail::read(tail).ok()?.view(offset, timestamp_ms, &self.block);
                Some((number, view.ok()?))
            })
    }
}

/// Decodes a record from its tail (key, value and headers), as passed to [`build`](super::build()).
///
/// # Errors
///
/// Returns [`BatchError::Record`] if the tail is malformed.
pub fn record(offset: u64, timestamp_ms: i64, tail: Bytes) -> Result<RecordView, BatchError> {
    RawTail::read(&tail)?.view(offset, timestamp_ms, &tail)
}

/// Returns the encoded records of a batch, decompressed if necessary.
pub(super) fn block(
    batch: &Bytes,
    header: &BatchHeader,
    limits: DecodeLimits,
) -> Result<Bytes, BatchError> {
    let end = length(batch).ok_or(BatchError::Length)?;
    if !(HEADER_BYTES..=batch.len()).contains(&end) {
        return Err(BatchError::Length);
    }

    let body = batch.slice(HEADER_BYTES..end);
    let codec = header.codec()?;
    if codec == Codec::None {
        return Ok(body);
    }

    let mut reservation = Reservation::default();
    let records = compression::decode_reserved(codec, &body, limits, &mut reservation)?;
    Ok(reservation.attach(records.into()))
}

/// A record whose key, value and headers are not parsed yet.
pub(super) struct RawRecord<'a> {
    pub(super) offset: u64,
    pub(super) timestamp_ms: i64,
    pub(super) tail: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// Takes the next record from the front of `rest`.
    #[inline(always)]
    pub(super) fn read(rest: &mut &'a [u8], header: &BatchHeader) -> Result<Self, BatchError> {
        let length = natural(rest)?;
        let mut body = take(rest, length)?;
        // Skip the record attributes, which the format does not use.
        take(&mut body, 1)?;
        let timestamp_delta = varlong(&mut body)?;
        let offset_delta = natural(&mut body)? as u64;
        let timestamp_ms = if header.log_append_time() {
            header.max_timestamp_ms
        } else {
            header.base_timestamp_ms.wrapping_add(timestamp_delta)
        };
        Ok(Self { offset: header.base.wrapping_add(offset_delta), timestamp_ms, tail: body })
    }
}

/// Maximum number of headers of a decoded record, each of which grows from 2 bytes to 64. It is the
/// highest value of `limits.max_headers`, with room for the headers that the server adds.
const DECODED_HEADERS_MAX: usize = 66_560;

/// The key and value of a record, and its headers before they are parsed.
pub(super) struct RawTail<'a> {
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) header_count: usize,
    headers: &'a [u8],
}

impl<'a> RawTail<'a> {
    #[inline(always)]
    pub(super) fn read(mut tail: &'a [u8]) -> Result<Self, BatchError> {
        let key = nullable(&mut tail)?;
        let value = nullable(&mut tail)?;
        let header_count = natural(&mut tail)?;
        // A header takes at least two bytes. Reject a higher count before allocating for it.
        if header_count > tail.len() / 2 {
            return Err(BatchError::Record);
        }
        Ok(Self { key, value, header_count, headers: tail })
    }

    /// Parses the headers, and calls `each` with the name and value of each.
    #[inline(always)]
    pub(super) fn each_header(
        &self,
        mut each: impl FnMut(&'a [u8], Option<&'a [u8]>),
    ) -> Result<(), BatchError> {
        let mut rest = self.headers;
        for _ in 0..self.header_count {
            let name = nullable(&mut rest)?.ok_or(BatchError::Record)?;
            each(name, nullable(&mut rest)?);
        }
        if rest.is_empty() { Ok(()) } else { Err(BatchError::Record) }
    }

    /// Converts the fields to slices of `block`, which must contain them.
    fn view(
        &self,
        offset: u64,
        timestamp_ms: i64,
        block: &Bytes,
    ) -> Result<RecordView, BatchError> {
        if self.header_count > DECODED_HEADERS_MAX {
            return Err(BatchError::Record);
        }

        let slice = |part: &[u8]| block.slice_ref(part);
        let mut headers = Vec::with_capacity(self.header_count);
        self.each_header(|name, value| headers.push((slice(name), value.map(slice))))?;
        let key = self.key.map(slice);
        let value = self.value.map(slice);
        Ok(RecordView { offset, timestamp_ms, key, value, headers })
    }
}

#[inline(always)]
fn nullable<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>, BatchError> {
    match unsigned(rest, 5)? {
        // This is the zigzag form of -1.
        1 => Ok(None),
        zigzag => take(rest, to_natural(zigzag)?).map(Some),
    }
}

#[inline(always)]
fn take<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], BatchError> {
    rest.split_off(..length).ok_or(BatchError::Record)
}

/// Reads a zigzag number of at most 5 bytes that must not be negative.
#[inline(always)]
fn natural(rest: &mut &[u8]) -> Result<usize, BatchError> {
    to_natural(unsigned(rest, 5)?)
}

#[inline(always)]
fn to_natural(zigzag: u64) -> Result<usize, BatchError> {
    // The lowest bit is the sign, and the number has 32 bits.
    if zigzag & !0xffff_fffe == 0 { Ok((zigzag >> 1) as usize) } else { Err(BatchError::Record) }
}

/// Reads a zigzag number of at most 10 bytes.
#[inline(always)]
fn varlong(rest: &mut &[u8]) -> Result<i64, BatchError> {
    let number = unsigned(rest, 10)?;
    Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

#[inline(always)]
fn unsigned(rest: &mut &[u8], bytes_max: u32) -> Result<u64, BatchError> {
    // Most lengths and deltas of a record have one or two bytes.
    let (number, after) = match *rest {
        [low @ ..0x80, after @ ..] => (u64::from(*low), after),
        [low, high @ ..0x80, after @ ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, after),
        _ => long_unsigned(rest, bytes_max)?,
    };
    *rest = after;
    Ok(number)
}

/// Returns a number and the bytes after it.
#[cold]
fn long_unsigned(mut rest: &[u8], bytes_max: u32) -> Result<(u64, &[u8]), BatchError> {
    let mut number = 0_u64;
    for index in 0..bytes_max {
        let byte = *rest.split_off_first().ok_or(BatchError::Record)?;
        let bits = u64::from(byte & 0x7f);
        let shifted = bits << (7 * index);
        // The number must fit into 64 bits.
        if shifted >> (7 * index) != bits {
            return Err(BatchError::Record);
        }
        number |= shifted;
        if byte < 0x80 {
            return Ok((number, rest));
        }
    }
    Err(BatchError::Record)
}

/// Appends a zigzag number of at most 5 bytes.
pub fn put_varint(out: &mut impl BufMut, number: i32) {
    put_unsigned(out, u64::from(((number << 1) ^ (number >> 31)).cast_unsigned()));
}

/// Appends a zigzag number. The common ones, of one or two bytes, need no loop and no call.
#[inline(always)]
pub(super) fn put_varlong(out: &mut impl BufMut, number: i64) {
    match ((number << 1) ^ (number >> 63)).cast_unsigned() {
        zigzag @ 0..0x80 => out.put_slice(&[zigzag as u8]),
        zigzag @ 0x80..0x4000 => out.put_slice(&[zigzag as u8 | 0x80, (zigzag >> 7) as u8]),
        zigzag => put_unsigned(out, zigzag),
    }
}

fn put_unsigned(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// Returns the number of bytes that [`put_varint`] appends.
pub(crate) fn varint_length(number: i32) -> usize {
    varlong_bytes(number.into())
}

/// Returns the number of bytes that [`put_varlong`] appends.
pub(super) fn varlong_bytes(number: i64) -> usize {
    let unsigned = ((number << 1) ^ (number >> 63)).cast_unsigned();
    (64 - (unsigned | 1).leading_zeros() as usize).div_ceil(7)
}
