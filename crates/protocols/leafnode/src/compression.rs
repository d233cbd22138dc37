//! The S2 stream format, which is the Snappy framing format with S2 blocks.
//!
//! ```text
//! chunk   [type: u8][length: u24 little-endian][body]
//! 0xff    the stream identifier
//! 0x00    [checksum: u32][compressed block]
//! 0x01    [checksum: u32][plain bytes]
//! 0x02    [raw DEFLATE stream], only on a metered link
//! 0x80..  skipped
//! ```
//!
//! S2 blocks are independent. Every Snappy block is a valid S2 block, so a Snappy encoder writes them.
//! A DEFLATE block has the end of the previous ones as its dictionary. A link keeps only these bytes,
//! because an encoder for each site would take hundreds of kilobytes at the hub.

use bytes::{Buf, BufMut, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use nats_codec::s2;

/// The first chunk of a stream.
pub(crate) const STREAM_IDENTIFIER: &[u8] = b"\xff\x06\x00\x00S2sTwO";
/// A chunk without content, which a reader skips.
pub(crate) const PADDING: &[u8] = b"\xfe\x00\x00\x00";
/// The size of the blocks that are written.
pub(crate) const BLOCK_BYTES: usize = 64 * 1024;
/// The largest block of the format.
pub(crate) const BLOCK_BYTES_MAX: usize = 4 << 20;

const COMPRESSED: u8 = 0x00;
const PLAIN: u8 = 0x01;
const DEFLATED: u8 = 0x02;
const FIRST_SKIPPED: u8 = 0x80;
const HEADER_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;
/// The blocks are raw DEFLATE streams.
const HAS_ZLIB_HEADER: bool = false;

/// The size of a full [`Dictionary`].
pub(crate) const DICTIONARY_BYTES: usize = 4 * 1024;

/// The last bytes of the DEFLATE blocks in one direction of a link.
#[derive(Debug, Default)]
pub(crate) struct Dictionary(Vec<u8>);

impl Dictionary {
    /// Appends bytes to a stream as DEFLATE blocks.
    pub(crate) fn write(&mut self, plain: &[u8], out: &mut BytesMut) {
        for block in plain.chunks(BLOCK_BYTES) {
            let Some(body) = self.deflate(block) else {
                write(block, out);
                continue;
            };
            out.put_u8(DEFLATED);
            out.put_uint_le(body.len() as u64, HEADER_BYTES - 1);
            out.put_slice(&body);
            self.extend(block);
        }
    }

    /// Returns `None` if a plain chunk would be shorter.
    fn deflate(&self, block: &[u8]) -> Option<Vec<u8>> {
        // A large block must not occupy the I/O worker for long.
        let level = if block.len() > DICTIONARY_BYTES { 2 } else { 9 };
        let mut encoder = Compress::new(Compression::new(level), HAS_ZLIB_HEADER);
        encoder.set_dictionary(&self.0).ok()?;
        let mut body = Vec::with_capacity(block.len() + CHECKSUM_BYTES);
        let status = encoder.compress_vec(block, &mut body, FlushCompress::Finish).ok()?;
        (status == Status::StreamEnd).then_some(body)
    }

    /// Returns `None` if the block is malformed or exceeds `block_max` bytes.
    fn inflate(&mut self, body: &[u8], block_max: usize) -> Option<Vec<u8>> {
        let mut decoder = Decompress::new(HAS_ZLIB_HEADER);
        decoder.set_dictionary(&self.0).ok()?;
        let mut block = Vec::with_capacity(block_max.min(BLOCK_BYTES));
        let status = decoder.decompress_vec(body, &mut block, FlushDecompress::Finish).ok()?;
        self.extend(&block);
        (status == Status::StreamEnd).then_some(block)
    }

    fn extend(&mut self, block: &[u8]) {
        let new = &block[block.len().saturating_sub(DICTIONARY_BYTES)..];
        self.0.drain(..(self.0.len() + new.len()).saturating_sub(DICTIONARY_BYTES));
        self.0.reserve_exact(new.len());
        self.0.extend_from_slice(new);
    }
}

/// Returns the checksum of a chunk (Snappy framing format, section 3).
fn masked_crc(plain: &[u8]) -> u32 {
    crc32c::crc32c(plain).rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Appends bytes to a stream.
pub(crate) fn write(plain: &[u8], out: &mut BytesMut) {
    let mut encoder = snap::raw::Encoder::new();
    for block in plain.chunks(BLOCK_BYTES) {
        let encoded = encoder.compress_vec(block).ok().filter(|bytes| bytes.len() < block.len());
        let (kind, body) = encoded.as_deref().map_or((PLAIN, block), |bytes| (COMPRESSED, bytes));
        out.put_u8(kind);
        out.put_uint_le((CHECKSUM_BYTES + body.len()) as u64, HEADER_BYTES - 1);
        out.put_u32_le(masked_crc(block));
        out.put_slice(body);
    }
}

/// Decodes one chunk from `wire` into `plain`, or returns `None` if it is incomplete. The result
/// measures the work in bytes: the decoded size, plus the size of the dictionary for DEFLATE. Only
/// a metered link has a `dictionary`.
///
/// # Errors
///
/// Returns a description if the chunk is malformed or its block exceeds `block_max` bytes.
pub(crate) fn read_chunk(
    wire: &mut BytesMut,
    plain: &mut BytesMut,
    block_max: usize,
    dictionary: Option<&mut Dictionary>,
) -> Result<Option<usize>, &'static str> {
    const TOO_LARGE: &str = "an S2 block is too large";
    const MALFORMED: &str = "an S2 block is malformed";

    let Some(&[kind, low, middle, high]) = wire.first_chunk() else { return Ok(None) };
    let length = u32::from_le_bytes([low, middle, high, 0]) as usize;
    if length > block_max + CHECKSUM_BYTES {
        return Err(TOO_LARGE);
    }
    let Some(body) = wire.get(HEADER_BYTES..HEADER_BYTES + length) else { return Ok(None) };

    if let (DEFLATED, Some(dictionary)) = (kind, dictionary) {
        let block = dictionary.inflate(body, block_max).ok_or("a DEFLATE block is malformed")?;
        plain.extend_from_slice(&block);
        wire.advance(HEADER_BYTES + length);
        // Loading the dictionary counts as work too, however small the block is.
        return Ok(Some(DICTIONARY_BYTES + block.len()));
    }

    let start = plain.len();
    if kind < FIRST_SKIPPED {
        let (checksum, mut block) = body.split_first_chunk::<CHECKSUM_BYTES>().ok_or(MALFORMED)?;
        match kind {
            PLAIN => plain.extend_from_slice(block),
            COMPRESSED => {
                let size = s2::take_size(&mut block).ok_or(MALFORMED)?;
                if size > block_max {
                    return Err(TOO_LARGE);
                }
                plain.resize(start + size, 0);
                s2::decode(block, &mut plain[start..]).ok_or(MALFORMED)?;
            }
            _ => return Err(MALFORMED),
        }
        if masked_crc(&plain[start..]) != u32::from_le_bytes(*checksum) {
            return Err("an S2 block has a wrong checksum");
        }
    }

    wire.advance(HEADER_BYTES + length);
    Ok(Some(plain.len() - start))
}

/// Reads arbitrary bytes as a stream, for the fuzz target.
pub fn fuzz_compression(stream: &[u8]) {
    let mut input = BytesMut::from(stream);
    let mut known = Dictionary::default();
    while let Ok(Some(_)) = read_chunk(&mut input, &mut BytesMut::new(), 1 << 20, Some(&mut known))
    {
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_round_trips() {
        let text = "LMSG a 5\r\nhello\r\n".repeat(10_000) + "PING\r\n";
        let mut wire = BytesMut::from(STREAM_IDENTIFIER);
        let mut plain = BytesMut::new();
        write(text.as_bytes(), &mut wire);
        assert!(wire.len() < text.len() / 10);
        while read_chunk(&mut wire, &mut plain, BLOCK_BYTES, None).unwrap().is_some() {}
        assert_eq!(plain, text);
    }

    #[test]
    fn deflate_blocks_refer_to_earlier_ones() {
        let noise: Vec<u8> =
            (0..999_u32).flat_map(|n| masked_crc(&n.to_le_bytes()).to_le_bytes()).collect();
        let large = vec![7; 2 * BLOCK_BYTES + 1];
        let line = b"a reading with no repetition in itself";
        let mut writer = Dictionary::default();
        let mut reader = Dictionary::default();
        let sizes = [&large[..], &noise[..], &line[..], &line[..]].map(|text| {
            let mut wire = BytesMut::new();
            let mut plain = BytesMut::new();
            writer.write(text, &mut wire);
            let size = wire.len();
            while !wire.is_empty() {
                read_chunk(&mut wire, &mut plain, BLOCK_BYTES, Some(&mut reader)).unwrap().unwrap();
            }
            assert_eq!(plain, text);
            size
        });
        assert!(sizes[3] < 12 && sizes[2] > 30, "{sizes:?}");
    }

    #[test]
    fn deflate_block_above_the_limit_is_rejected() {
        let body = Dictionary::default().deflate(&[0; 4096]).unwrap();
        assert_eq!(Dictionary::default().inflate(&body, 1024), None);
    }

    #[test]
    fn block_above_the_limit_is_rejected_before_it_is_decoded() {
        let mut wire = BytesMut::new();
        let mut plain = BytesMut::new();
        write(&[0; 4096], &mut wire);
        assert!(read_chunk(&mut wire, &mut plain, 1024, None).is_err());
        assert!(plain.is_empty());
    }
}
