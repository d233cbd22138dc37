//! Decodes the frames of a Snappy stream and of S2, its extension, which nats-server writes.
//!
//! ```text
//! frame  = [type: u8][length: u24][body]
//! type 0 = [masked CRC-32C of the content: u32][content length: varint][compressed content]
//! type 1 = [masked CRC-32C of the content: u32][content]
//! ```
//!
//! About 20 bytes of S2 can expand to a megabyte. Frames therefore stay compressed until they complete
//! the entry that the reader waits for, so that a client cannot occupy memory that it has not sent.

use bytes::{Buf, BytesMut};
use nats_codec::s2;

/// Maximum size of the content of a frame in bytes. nats-server writes at most 1 MiB.
pub(super) const CONTENT_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the body of a frame in bytes. Content that does not shrink is not compressed.
const BODY_BYTES_MAX: usize = CONTENT_BYTES_MAX + 64;
const HEAD_BYTES: usize = 4;
const COMPRESSED: u8 = 0;
const PLAIN: u8 = 1;
const STREAM_IDENTIFIER: u8 = 0xff;

/// A frame that breaks the format.
#[derive(Debug)]
pub(super) struct MalformedFrame;

/// A complete frame.
#[derive(Debug, Default)]
struct Frame<'a> {
    /// The size of the whole frame in bytes.
    bytes: usize,
    content_bytes: usize,
    /// The checksum of a frame with content.
    checksum: Option<u32>,
    is_compressed: bool,
    data: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Returns the first frame of the input, or `None` if it is incomplete.
    fn parse(input: &'a [u8]) -> Result<Option<Self>, MalformedFrame> {
        let Some(&[kind, a, b, c]) = input.first_chunk() else { return Ok(None) };
        let length = u32::from_le_bytes([a, b, c, 0]) as usize;
        if length > BODY_BYTES_MAX {
            return Err(MalformedFrame);
        }

        let bytes = HEAD_BYTES + length;
        let Some(mut data) = input.get(HEAD_BYTES..bytes) else { return Ok(None) };
        match kind {
            COMPRESSED | PLAIN => {
                let checksum = Some(data.try_get_u32_le().map_err(|_| MalformedFrame)?);
                let is_compressed = kind == COMPRESSED;
                let size = if is_compressed { s2::take_size(&mut data) } else { Some(data.len()) };
                let content_bytes =
                    size.filter(|size| *size <= CONTENT_BYTES_MAX).ok_or(MalformedFrame)?;
                Ok(Some(Self { bytes, content_bytes, checksum, is_compressed, data }))
            }
            STREAM_IDENTIFIER if data != b"sNaPpY" && data != b"S2sTwO" => Err(MalformedFrame),
            // These are the stream identifier, padding, and optional data such as an index.
            0x80.. => Ok(Some(Self { bytes, ..Self::default() })),
            _ => Err(MalformedFrame),
        }
    }

    /// Appends the content to `plain`.
    fn decode(&self, plain: &mut BytesMut) -> Result<(), MalformedFrame> {
        let Some(checksum) = self.checksum else { return Ok(()) };
        let start = plain.len();
        if self.is_compressed {
            plain.resize(start + self.content_bytes, 0);
            s2::decode(self.data, &mut plain[start..]).ok_or(MalformedFrame)?;
        } else {
            plain.extend_from_slice(self.data);
        }
        // The Snappy framing format defines this mask.
        let actual = crc32c::crc32c(&plain[start..]).rotate_right(15).wrapping_add(0xa282_ead8);
        if actual == checksum { Ok(()) } else { Err(MalformedFrame) }
    }
}

/// The received frames that have not been decoded yet.
#[derive(Debug, Default)]
pub(super) struct FrameBuffer {
    compressed: BytesMut,
    /// The size of the frames at the start of `compressed` that are known to be complete, in bytes.
    complete_bytes: usize,
    /// The size of their content in bytes.
    content_bytes: usize,
    /// The size of the frames that have been decoded since the last allocation, in bytes.
    decoded_bytes: usize,
}

impl FrameBuffer {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.compressed.extend_from_slice(bytes);
    }

    pub(super) fn len(&self) -> usize {
        self.compressed.len()
    }

    /// Returns the approximate heap memory in bytes.
    pub(super) fn memory(&self) -> usize {
        self.compressed.capacity() + self.decoded_bytes
    }

    /// Frees the memory of the decoded frames, if they are larger than the others.
    pub(super) fn shrink(&mut self) {
        if self.decoded_bytes > self.compressed.len() {
            self.compressed = BytesMut::from(&self.compressed[..]);
            self.decoded_bytes = 0;
        }
    }

    /// Decompresses the first frame into `plain`, where the next archive entry still lacks
    /// `missing_bytes` bytes. Returns `false` if more input is needed first.
    pub(super) fn decode(
        &mut self,
        plain: &mut BytesMut,
        missing_bytes: usize,
    ) -> Result<bool, MalformedFrame> {
        // Add up the complete frames: `complete_bytes` is their size as received, and
        // `content_bytes` their size after decompression.
        self.measure_frames(missing_bytes)?;

        // Keep an incomplete entry compressed while that saves memory. Otherwise decode at once,
        // which also keeps padding from piling up.
        let is_smaller_compressed = self.content_bytes > self.complete_bytes;
        let has_whole_entry = self.content_bytes >= missing_bytes;
        if !has_whole_entry && is_smaller_compressed {
            return Ok(false);
        }

        let Some(frame) = Frame::parse(&self.compressed)? else { return Ok(false) };
        let is_large_entry = missing_bytes >= CONTENT_BYTES_MAX;
        if is_large_entry && has_whole_entry {
            // Reserve the space at once, because growth by doubling could take twice the size of
            // the entry.
            plain.reserve(missing_bytes + CONTENT_BYTES_MAX);
        }
        frame.decode(plain)?;

        let Frame { bytes, content_bytes, .. } = frame;
        self.compressed.advance(bytes);
        self.complete_bytes -= bytes;
        self.content_bytes -= content_bytes;
        self.decoded_bytes += bytes;
        Ok(true)
    }

    /// Reads the headers of the frames that have arrived completely, until their content exceeds
    /// `wanted_bytes`. Adds their sizes as received to `complete_bytes`, and their sizes after
    /// decompression to `content_bytes`.
    fn measure_frames(&mut self, wanted_bytes: usize) -> Result<(), MalformedFrame> {
        while self.content_bytes <= wanted_bytes
            && let Some(frame) = Frame::parse(&self.compressed[self.complete_bytes..])?
        {
            self.complete_bytes += frame.bytes;
            self.content_bytes += frame.content_bytes;
        }
        Ok(())
    }
}

/// Reads a number in groups of seven bits. Returns `None` if it is incomplete or too long.
pub(super) fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = input.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
