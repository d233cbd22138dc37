//! Output sinks for encoding.
//!
//! The remaining length precedes the body, so every body is first written to a [`SizeCounter`].
//! Counting and writing use the same code and cannot disagree.

use bytes::BytesMut;

use crate::{Binary, EncodeError, MqttString, PacketId};

/// The largest value of a Variable Byte Integer.
pub(crate) const VAR_INT_MAX: usize = 268_435_455;

/// The size of the first byte and the longest remaining length.
const FIXED_HEADER_BYTES_MAX: usize = 5;

pub(crate) trait Sink {
    fn put(&mut self, bytes: &[u8]);

    #[inline(always)]
    fn u8(&mut self, value: u8) {
        self.put(&[value]);
    }

    #[inline(always)]
    fn u16(&mut self, value: u16) {
        self.put(&value.to_be_bytes());
    }

    fn u32(&mut self, value: u32) {
        self.put(&value.to_be_bytes());
    }

    #[inline(always)]
    fn packet_id(&mut self, id: PacketId) {
        self.u16(id.get());
    }

    fn text(&mut self, text: &MqttString) {
        self.field(text.as_bytes());
    }

    fn binary(&mut self, binary: &Binary) {
        self.field(binary.as_bytes());
    }

    /// Writes a two-byte length and the bytes. Callers guarantee that the length fits.
    #[inline(always)]
    fn field(&mut self, bytes: &[u8]) {
        debug_assert!(
            bytes.len() <= crate::text::FIELD_BYTES_MAX,
            "strings and binary data fit a two-byte length"
        );
        let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
        self.u16(len);
        self.put(bytes.get(..usize::from(len)).unwrap_or(bytes));
    }

    /// A Variable Byte Integer of at most [`VAR_INT_MAX`].
    #[inline]
    fn var_int(&mut self, mut value: usize) {
        debug_assert!(value <= VAR_INT_MAX, "the caller checked the range");
        loop {
            let low = (value & 0x7F) as u8;
            value >>= 7;
            if value == 0 {
                self.u8(low);
                return;
            }
            self.u8(low | 0x80);
        }
    }
}

/// A sink that only counts bytes.
#[derive(Debug, Default)]
pub(crate) struct SizeCounter(pub(crate) usize);

impl Sink for SizeCounter {
    fn put(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

impl Sink for BytesMut {
    // Unlike `put_slice`, this is inlined, so that a field of fixed size needs no call of `memcpy`.
    #[inline(always)]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// A value that is encoded after its own length.
pub(crate) trait Body {
    fn write<S: Sink>(&self, sink: &mut S);

    fn size(&self) -> usize {
        let mut count = SizeCounter::default();
        self.write(&mut count);
        count.0
    }
}

/// Writes `[first byte][remaining length][body]`, or nothing.
pub(crate) fn write_packet(
    first: u8,
    body: &impl Body,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let size = body.size();
    write_header(first, size, size, out)?;
    body.write(out);
    Ok(())
}

/// Writes `[first byte][remaining length]` and reserves `reserve` more bytes.
#[inline(always)]
pub(crate) fn write_header(
    first: u8,
    remaining: usize,
    reserve: usize,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    if remaining > VAR_INT_MAX {
        return Err(EncodeError::TooLarge(remaining));
    }

    out.reserve(reserve.saturating_add(FIXED_HEADER_BYTES_MAX));
    // The usual lengths, of one and two bytes, take a single write.
    match remaining {
        0..0x80 => out.put(&[first, remaining as u8]),
        0x80..0x4000 => out.put(&[first, remaining as u8 | 0x80, (remaining >> 7) as u8]),
        _ => {
            out.u8(first);
            out.var_int(remaining);
        }
    }
    Ok(())
}
