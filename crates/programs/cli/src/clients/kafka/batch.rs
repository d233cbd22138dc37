//! Record batches (version 2), written and read without the server's own code.
//!
//! ```text
//! [base offset: i64][length: i32][leader epoch: i32][magic: u8 = 2][crc32c: u32 of the rest]
//! [attributes: i16][last offset delta: i32][first and max timestamp: i64 each]
//! [producer id: i64][epoch: i16][base sequence: i32][records: i32]([length: varint][record])*
//! record: [attributes: u8][time delta][offset delta][key length][key][value length][value][headers]
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::batch_header::{
    BASE_TIMESTAMP_AT, CRC_FROM, HEADER_BYTES, LENGTH_FROM, RECORD_COUNT_AT,
};

use crate::clients::error::ClientError;

/// Attribute bits that hold the compression codec.
const CODEC: i16 = 0b111;
/// Attribute bit that marks a control batch.
const CONTROL: i16 = 1 << 5;
/// Size of the leader epoch, the magic byte and the checksum, which the checksum does not cover.
const UNCHECKED_BYTES: usize = CRC_FROM - LENGTH_FROM;
/// Size of the rest of the header, from the attributes to the number of records.
const CHECKED_HEADER_BYTES: usize = HEADER_BYTES - CRC_FROM;

/// A record batch that is being filled.
#[derive(Debug, Default)]
pub(super) struct Batch {
    records: BytesMut,
    record: BytesMut,
    count: i32,
}

impl Batch {
    pub(super) fn count(&self) -> usize {
        usize::try_from(self.count).unwrap_or(0)
    }

    pub(super) fn push(&mut self, value: &[u8]) {
        self.record.clear();
        self.record.put_u8(0); // Attributes
        put_varint(&mut self.record, 0); // Time delta
        put_varint(&mut self.record, i64::from(self.count)); // Offset delta
        put_varint(&mut self.record, -1); // Null key
        put_varint(&mut self.record, value.len() as i64);
        self.record.put_slice(value);
        put_varint(&mut self.record, 0); // Number of headers

        put_varint(&mut self.records, self.record.len() as i64);
        self.records.put_slice(&self.record);
        self.count += 1;
    }

    /// Returns the encoded batch, and starts an empty one.
    pub(super) fn take(&mut self) -> Bytes {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let now_ms = now.map_or(0, |now| i64::try_from(now.as_millis()).unwrap_or(0));

        // The part after the checksum is written first, because the checksum covers it.
        let mut tail = BytesMut::with_capacity(CHECKED_HEADER_BYTES + self.records.len());
        tail.put_i16(0); // Attributes
        tail.put_i32(self.count - 1); // Last offset delta
        tail.put_i64(now_ms); // First timestamp
        tail.put_i64(now_ms); // Maximum timestamp
        tail.put_i64(-1); // No producer id
        tail.put_i16(-1); // No producer epoch
        tail.put_i32(-1); // No base sequence
        tail.put_i32(self.count);
        tail.put_slice(&self.records);

        let length = UNCHECKED_BYTES + tail.len();
        let mut batch = BytesMut::with_capacity(LENGTH_FROM + length);
        batch.put_i64(0); // Base offset
        batch.put_i32(i32::try_from(length).unwrap_or(i32::MAX));
        batch.put_i32(-1); // No leader epoch
        batch.put_u8(2); // Magic byte
        batch.put_u32(crc32c::crc32c(&tail));
        batch.put_slice(&tail);

        self.records.clear();
        self.count = 0;
        batch.freeze()
    }
}

/// Writes a zigzag-encoded varint.
fn put_varint(out: &mut BytesMut, value: i64) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.put_u8((rest as u8 & 0x7f) | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest as u8);
}

/// Passes the value of each record at or after offset `from` to `sink`, and returns the next fetch
/// offset. A truncated last batch is left for the next fetch.
pub(super) fn read(
    mut bytes: &[u8],
    from: i64,
    sink: &mut dyn FnMut(&[u8]),
) -> Result<i64, ClientError> {
    let mut next = from;
    loop {
        let mut head = bytes;
        let Ok(base) = head.try_get_i64() else { return Ok(next) };
        let Ok(length) = head.try_get_i32() else { return Ok(next) };
        let Some(batch) = usize::try_from(length).ok().and_then(|length| head.get(..length)) else {
            return Ok(next);
        };

        bytes = head.get(batch.len()..).unwrap_or_default();
        let end = records(batch, base, from, sink)?;
        next = next.max(end.ok_or_else(|| ClientError::peer("corrupt record batch"))?);
    }
}

/// Passes the values of one batch's records to `sink`. Returns the offset after the batch, or
/// `None` if the batch is malformed.
/// Control batches and the records before `first_wanted_offset` are skipped.
fn records(
    mut batch: &[u8],
    base_offset: i64,
    first_wanted_offset: i64,
    sink: &mut dyn FnMut(&[u8]),
) -> Result<Option<i64>, ClientError> {
    if batch.len() < UNCHECKED_BYTES + CHECKED_HEADER_BYTES {
        return Ok(None);
    }

    batch.advance(UNCHECKED_BYTES);
    let attributes = batch.get_i16();
    let last_offset_delta = batch.get_i32();
    let end = base_offset + i64::from(last_offset_delta) + 1;
    // Skip both timestamps and the producer id, epoch and base sequence.
    batch.advance(RECORD_COUNT_AT - BASE_TIMESTAMP_AT);
    let count = batch.get_i32();

    if attributes & CONTROL != 0 {
        return Ok(Some(end));
    }
    if attributes & CODEC != 0 {
        return Err(ClientError::peer(
            "received a compressed record batch, which this client does not support",
        ));
    }

    for _ in 0..count {
        let Some((delta, value)) = take_record(&mut batch) else { return Ok(None) };
        if base_offset + delta >= first_wanted_offset {
            sink(value);
        }
    }
    Ok(Some(end))
}

/// Reads one record and returns its offset delta and value.
fn take_record<'a>(batch: &mut &'a [u8]) -> Option<(i64, &'a [u8])> {
    let mut record = take_bytes(batch)?;
    let _attributes = record.try_get_u8().ok()?;
    let _time_delta = take_varint(&mut record)?;
    let delta = take_varint(&mut record)?;
    let _key = take_bytes(&mut record)?;
    Some((delta, take_bytes(&mut record)?))
}

/// Reads length-prefixed bytes; null is returned as an empty slice.
fn take_bytes<'a>(from: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(from)?.max(0)).ok()?;
    let (bytes, rest) = from.split_at_checked(length)?;
    *from = rest;
    Some(bytes)
}

/// Reads a zigzag-encoded varint.
fn take_varint(from: &mut &[u8]) -> Option<i64> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = from.try_get_u8().ok()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((value >> 1).cast_signed() ^ -(value & 1).cast_signed());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{Batch, BytesMut, put_varint, read, take_varint};

    #[test]
    fn varint_uses_zigzag_encoding() {
        let cases: [(i64, &[u8]); 6] =
            [(0, &[0]), (-1, &[1]), (1, &[2]), (63, &[126]), (64, &[128, 1]), (-65, &[129, 1])];
        for (value, want) in cases {
            let mut out = BytesMut::new();
            put_varint(&mut out, value);
            assert_eq!(&out[..], want, "{value}");
            assert_eq!(take_varint(&mut &out[..]), Some(value));
        }
    }

    #[test]
    fn batch_header_has_length_count_and_checksum() {
        let mut batch = Batch::default();
        batch.push(b"one");
        batch.push(b"three");
        let bytes = batch.take();
        assert_eq!(bytes[8..12], u32::try_from(bytes.len() - 12).expect("small").to_be_bytes());
        assert_eq!(bytes[23..27], 1_u32.to_be_bytes(), "last offset delta");
        assert_eq!(bytes[57..61], 2_u32.to_be_bytes(), "records");
        assert_eq!(bytes[17..21], crc32c::crc32c(&bytes[21..]).to_be_bytes());
        assert_eq!(batch.count(), 0);
    }

    #[test]
    fn read_starts_at_offset_and_skips_truncated_batch() {
        let mut batch = Batch::default();
        let mut bytes = BytesMut::new();
        for values in [["a", "b"], ["c", "d"]] {
            values.iter().for_each(|value| batch.push(value.as_bytes()));
            let mut taken = BytesMut::from(&batch.take()[..]);
            let base = if values[0] == "a" { 10_i64 } else { 12 };
            taken[..8].copy_from_slice(&base.to_be_bytes());
            bytes.extend_from_slice(&taken);
        }
        let mut got = Vec::new();
        let whole = read(&bytes, 11, &mut |value| got.push(value.to_vec())).expect("good batches");
        assert_eq!((whole, got), (14, vec![b"b".to_vec(), b"c".to_vec(), b"d".to_vec()]));
        let cut = read(&bytes[..bytes.len() - 1], 10, &mut |_| {}).expect("one good batch");
        assert_eq!(cut, 12, "the truncated batch is left for the next fetch");
        bytes[57..61].copy_from_slice(&9_i32.to_be_bytes());
        read(&bytes, 10, &mut |_| {}).expect_err("the record count is wrong");
    }
}
