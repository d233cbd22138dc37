//! Builds batches from encoded records, and rewrites batches without their deleted records.

use bytes::{BufMut, Bytes, BytesMut};

use super::iter::{EncodedRecord, RecordView, put_varint, put_varlong, records, varlong_bytes};
use super::{
    BROKER_BUILT, BatchError, BatchHeader, BuiltBy, CONTROL, HEADER_BYTES, LENGTH_FROM, MAGIC,
    reseal,
};
use crate::engine::{BuiltRecords, StoredRecord, Subjects};
use crate::sizes::{SizeRun, record_size};

/// Builds an uncompressed batch from records in ascending offset order.
///
/// Offsets can have gaps. The result is empty if there are no records.
pub fn build<T: AsRef<[u8]>>(
    records: impl IntoIterator<Item = EncodedRecord<T>>,
    built_by: BuiltBy,
) -> Bytes {
    let mut out = BytesMut::new();
    build_into(&mut out, records, built_by);
    out.freeze()
}

/// Like [`build`], but appends the batch to `out`.
pub fn build_into<T: AsRef<[u8]>>(
    out: &mut (impl BufMut + AsMut<[u8]>),
    records: impl IntoIterator<Item = EncodedRecord<T>>,
    built_by: BuiltBy,
) {
    let attributes = if built_by == BuiltBy::Broker { BROKER_BUILT } else { 0 };
    put_batch(out, records, |header| header.attributes = attributes);
}

/// Encodes a list of records as one batch.
///
/// # Panics
///
/// Panics if the list is empty, or if the batch would reach 2 GiB.
pub fn build_records(records: Vec<StoredRecord>) -> BuiltRecords {
    let mut runs = Vec::new();
    let mut count = 0;
    let is_alike = |one: &StoredRecord, next: &StoredRecord| {
        one.tail.len() == next.tail.len() && one.subject == next.subject
    };
    for alike in records.chunk_by(is_alike) {
        let length = alike.len() as u64;
        let first = SizeRun::record(count, &alike[0].tail);
        runs.push(SizeRun { count: length, bytes: length * first.bytes, ..first });
        count += length;
    }

    let expected_bytes: u64 = records.iter().map(|record| record_size(&record.tail)).sum();
    let mut batch = Vec::with_capacity(HEADER_BYTES + expected_bytes as usize);
    let encoded = (0..).zip(&records).map(|(offset, record)| EncodedRecord {
        offset,
        timestamp_ms: record.timestamp_ms,
        tail: &record.tail,
    });
    build_into(&mut batch, encoded, BuiltBy::Broker);

    let header = BatchHeader::decode(&batch).expect("the list is not empty");
    BuiltRecords {
        batch: batch.into_boxed_slice().into(),
        count: header.count,
        max_timestamp_ms: header.max_timestamp_ms,
        subjects: Subjects::from_each(records.into_iter().map(|record| record.subject).collect()),
        runs,
    }
}

/// Builds a control batch with a single record at offset `last`.
pub(super) fn build_control(base: u64, last: u64, tail: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    // A longer gap takes several batches, because the offset delta is an `i32`.
    let delta = last.saturating_sub(base).min(u64::from(u32::MAX >> 1));
    out.put_bytes(0, HEADER_BYTES);
    put_record(&mut out, 0, i32::try_from(delta).unwrap_or(i32::MAX), tail);
    let header = BatchHeader {
        attributes: CONTROL,
        last_delta: u32::try_from(delta).unwrap_or(u32::MAX >> 1),
        ..empty(base)
    };
    seal(&mut out, &BatchHeader { count: 1, ..header });
    out.freeze()
}

/// The way a transaction ends. The discriminant is the type of Kafka's control record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// The records are discarded.
    Abort = 0,
    /// The records become visible.
    Commit = 1,
}

/// Builds the marker that commits or aborts a producer's transaction (KIP-98).
pub fn marker(
    producer_id: i64,
    producer_epoch: i16,
    outcome: TransactionOutcome,
    timestamp_ms: i64,
) -> Bytes {
    // The key is [version: i16][type: i16], and the value [version: i16][coordinator epoch: i32].
    let tail = [8, 0, 0, 0, outcome as u8, 12, 0, 0, 0, 0, 0, 0, 0];
    let mut out = BytesMut::new();
    put_batch(&mut out, [EncodedRecord { offset: 0, timestamp_ms, tail }], |header| {
        let attributes = CONTROL | super::TRANSACTIONAL;
        *header = BatchHeader { attributes, producer_id, producer_epoch, ..*header };
    });
    out.freeze()
}

/// Returns an uncompressed copy of the batch without the records for which `is_removed` returns
/// `true`, or `None` if no record remains.
///
/// The base offset, last offset and producer fields are preserved, as in Kafka's log compaction.
///
/// # Errors
///
/// Returns [`BatchError`] if the batch cannot be decoded.
pub fn without(
    batch: &Bytes,
    mut is_removed: impl FnMut(u64) -> bool,
) -> Result<Option<Bytes>, BatchError> {
    rewritten(batch, |record| !is_removed(record.offset))
}

/// Like [`without`], but keeps the records for which `keep` returns `true`. It can change their
/// keys, values and headers.
///
/// # Errors
///
/// Returns [`BatchError`] if the batch cannot be decoded.
pub fn rewritten(
    batch: &Bytes,
    keep: impl FnMut(&mut RecordView) -> bool,
) -> Result<Option<Bytes>, BatchError> {
    let original = BatchHeader::decode(batch)?;
    let mut kept = records(batch)?;
    kept.retain_mut(keep);
    if kept.is_empty() {
        return Ok(None);
    }

    let mut out = BytesMut::with_capacity(batch.len());
    out.put_bytes(0, HEADER_BYTES);
    let mut tail = BytesMut::new();
    for record in &kept {
        tail.clear();
        put_tail(&mut tail, record);
        let offset_delta = i32::try_from(record.offset.wrapping_sub(original.base))
            .map_err(|_| BatchError::Count)?;
        let timestamp_delta = record.timestamp_ms.wrapping_sub(original.base_timestamp_ms);
        put_record(&mut out, timestamp_delta, offset_delta, &tail);
    }

    let count = u32::try_from(kept.len()).map_err(|_| BatchError::Count)?;
    // Clear the codec, because the records were written uncompressed.
    let attributes = original.attributes & !super::CODEC_BITS;
    seal(&mut out, &BatchHeader { attributes, count, ..original });
    Ok(Some(out.freeze()))
}

/// Compresses an uncompressed batch with Snappy. The batch is returned unchanged if that does not
/// make it smaller, or if this build has no codecs.
pub fn compressed(batch: Bytes) -> Bytes {
    #[cfg(feature = "compression")]
    {
        use crate::format::compression::{Codec, encode};
        if let (Ok(header), Some(plain)) = (BatchHeader::decode(&batch), batch.get(HEADER_BYTES..))
            && let Ok(body) = encode(Codec::Snappy, plain)
            && body.len() < plain.len()
        {
            let mut out = [&[0; HEADER_BYTES][..], &body].concat();
            let attributes = header.attributes | Codec::Snappy as i16;
            seal(&mut out, &BatchHeader { attributes, ..header });
            return out.into();
        }
    }
    batch
}

/// Returns a batch in another codec. The batch is returned unchanged if this build has no codecs, or
/// if the result would exceed the compression ratio that readers accept.
pub fn with_codec(batch: Bytes, codec: crate::format::compression::Codec) -> Bytes {
    #[cfg(feature = "compression")]
    {
        use crate::format::compression::{DecodeLimits, encode};
        let limits = DecodeLimits::default();
        if let Ok(header) = BatchHeader::decode(&batch)
            && header.codec() != Ok(codec)
            && let Ok(plain) = super::iter::block(&batch, &header, limits)
            && let Ok(body) = encode(codec, &plain)
            && plain.len() <= limits.for_input(body.len())
        {
            let mut out = [&[0; HEADER_BYTES][..], &body].concat();
            let attributes = (header.attributes & !super::CODEC_BITS) | codec as i16;
            seal(&mut out, &BatchHeader { attributes, ..header });
            return out.into();
        }
    }
    #[cfg(not(feature = "compression"))]
    let _ = codec;
    batch
}

/// Returns a copy of a batch in which all records have this timestamp (Kafka's LogAppendTime).
pub fn with_append_time(batch: &Bytes, unix_ms: i64) -> Bytes {
    let Ok(header) = BatchHeader::decode(batch) else { return batch.clone() };
    let mut copy = batch.to_vec();
    let attributes = header.attributes | super::LOG_APPEND_TIME;
    seal(&mut copy, &BatchHeader { attributes, max_timestamp_ms: unix_ms, ..header });
    copy.into()
}

/// Returns a copy of a batch without its producer, and with no attribute but its codec.
pub fn without_producer(batch: &Bytes, header: &BatchHeader) -> Bytes {
    let mut copy = batch.to_vec();
    let attributes = header.attributes & super::CODEC_BITS;
    let header = BatchHeader {
        attributes,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        ..*header
    };
    seal(&mut copy, &header);
    copy.into()
}

/// Returns a copy of a batch whose reserved headers are trusted.
pub(crate) fn as_broker_built(batch: &Bytes, header: &BatchHeader) -> Bytes {
    let mut copy = batch.to_vec();
    seal(&mut copy, &BatchHeader { attributes: header.attributes | BROKER_BUILT, ..*header });
    copy.into()
}

pub(super) fn empty(base: u64) -> BatchHeader {
    BatchHeader {
        base,
        leader_epoch: 0,
        crc: 0,
        attributes: 0,
        last_delta: 0,
        base_timestamp_ms: 0,
        max_timestamp_ms: 0,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        count: 0,
    }
}

/// Appends a batch of records, or nothing if there are none. `finish`
/// can change the header before it is written.
fn put_batch<T: AsRef<[u8]>>(
    out: &mut (impl BufMut + AsMut<[u8]>),
    records: impl IntoIterator<Item = EncodedRecord<T>>,
    finish: impl FnOnce(&mut BatchHeader),
) {
    let start = out.as_mut().len();
    let mut header: Option<BatchHeader> = None;
    for EncodedRecord { offset, timestamp_ms, tail } in records {
        // The first record reserves the space of the header, and sets the base of the deltas.
        let header = header.get_or_insert_with(|| {
            out.put_bytes(0, HEADER_BYTES);
            let mut header = empty(offset);
            header.base_timestamp_ms = timestamp_ms;
            header.max_timestamp_ms = timestamp_ms;
            header
        });

        header.last_delta = u32::try_from(offset.wrapping_sub(header.base))
            .expect("a batch spans fewer than 2^31 offsets");
        header.count += 1;
        header.max_timestamp_ms = header.max_timestamp_ms.max(timestamp_ms);

        let offset_delta = i32::try_from(header.last_delta).expect("fewer than 2^31 offsets");
        let timestamp_delta = timestamp_ms.wrapping_sub(header.base_timestamp_ms);
        put_record(out, timestamp_delta, offset_delta, tail.as_ref());
    }

    if let Some(mut header) = header {
        finish(&mut header);
        seal(out.as_mut().get_mut(start..).unwrap_or_default(), &header);
    }
}

fn put_record(out: &mut impl BufMut, timestamp_delta: i64, offset_delta: i32, tail: &[u8]) {
    let length =
        1 + varlong_bytes(timestamp_delta) + varlong_bytes(offset_delta.into()) + tail.len();
    let length = i32::try_from(length).expect("a record is bounded far below 2 GiB");
    put_varlong(out, length.into());
    // A record has no attributes.
    out.put_slice(&[0]);
    put_varlong(out, timestamp_delta);
    put_varlong(out, offset_delta.into());
    out.put_slice(tail);
}

fn put_tail(out: &mut BytesMut, record: &RecordView) {
    put_nullable(out, record.key.as_ref());
    put_nullable(out, record.value.as_ref());
    put_varint(
        out,
        i32::try_from(record.headers.len()).expect("the count was decoded from an i32"),
    );
    for (name, value) in &record.headers {
        put_nullable(out, Some(name));
        put_nullable(out, value.as_ref());
    }
}

fn put_nullable(out: &mut BytesMut, bytes: Option<&Bytes>) {
    match bytes {
        None => put_varint(out, -1),
        Some(bytes) => {
            put_varint(
                out,
                i32::try_from(bytes.len()).expect("the length was decoded from an i32"),
            );
            out.put_slice(bytes);
        }
    }
}

/// Writes the header and checksum at the start of `batch`, which must end with the last record.
pub(super) fn seal(batch: &mut [u8], header: &BatchHeader) {
    let length = i32::try_from(batch.len().saturating_sub(LENGTH_FROM));
    let length = length.expect("a batch is bounded far below 2 GiB");
    let mut out = batch.get_mut(..HEADER_BYTES).unwrap_or_default();
    if out.len() < HEADER_BYTES {
        return;
    }

    out.put_u64(header.base);
    out.put_i32(length);
    out.put_i32(header.leader_epoch);
    out.put_i8(MAGIC);
    // The checksum covers the following fields, so it is filled in last.
    out.put_u32(0);
    out.put_i16(header.attributes);
    out.put_u32(header.last_delta);
    out.put_i64(header.base_timestamp_ms);
    out.put_i64(header.max_timestamp_ms);
    out.put_i64(header.producer_id);
    out.put_i16(header.producer_epoch);
    out.put_i32(header.base_sequence);
    out.put_u32(header.count);

    reseal(batch);
}
