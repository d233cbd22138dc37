//! The gzip, Snappy, LZ4 and Zstandard implementations.

use std::io::{self, Read, Write};

use super::{Codec, DecodeError};
use crate::read_memory::Reservation;

const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;
/// The default compression level of Zstandard.
const ZSTD_LEVEL: i32 = 3;
/// The output that is reserved at a time, for the codecs that do not declare its size.
const STEP_BYTES: usize = 128 << 10;

/// Decompresses `input` to at most `cap` bytes.
pub(super) fn decode(
    codec: Codec,
    input: &[u8],
    cap: usize,
    reservation: &mut Reservation,
) -> Result<Vec<u8>, DecodeError> {
    match codec {
        Codec::None => Ok(input.to_vec()),
        Codec::Gzip => read_capped(flate2::read::MultiGzDecoder::new(input), cap, reservation),
        Codec::Snappy => decode_snappy(input, cap, reservation),
        Codec::Lz4 => read_capped(lz4_flex::frame::FrameDecoder::new(input), cap, reservation),
        Codec::Zstd => {
            // The library limits the window to 2^27 bytes, the size used by level 22. Its pages are
            // touched only as output is produced, so the cap also bounds resident memory.
            let decoder = zstd::stream::read::Decoder::with_buffer(input);
            read_capped(decoder.map_err(|_| DecodeError::Invalid)?, cap, reservation)
        }
    }
}

fn read_capped(
    reader: impl Read,
    cap: usize,
    reservation: &mut Reservation,
) -> Result<Vec<u8>, DecodeError> {
    let mut output = Vec::new();
    let mut limited = reader.take(cap as u64 + 1);
    loop {
        reservation.grow(STEP_BYTES);
        let step = limited.by_ref().take(STEP_BYTES as u64).read_to_end(&mut output);
        if step.map_err(|_| DecodeError::Invalid)? < STEP_BYTES {
            break;
        }
    }
    if output.len() > cap { Err(DecodeError::TooLarge(cap)) } else { Ok(output) }
}

fn decode_snappy(
    input: &[u8],
    cap: usize,
    reservation: &mut Reservation,
) -> Result<Vec<u8>, DecodeError> {
    let mut output = Vec::new();
    if !input.starts_with(XERIAL_MAGIC) {
        decode_snappy_block(input, cap, &mut output, reservation)?;
        return Ok(output);
    }

    // In Xerial's framing, each block follows its length.
    let mut rest = input.get(XERIAL_HEADER_BYTES..).ok_or(DecodeError::Invalid)?;
    while !rest.is_empty() {
        let (length, after) = rest.split_first_chunk::<4>().ok_or(DecodeError::Invalid)?;
        let length = usize::try_from(i32::from_be_bytes(*length));
        let length = length.map_err(|_| DecodeError::Invalid)?;
        let block = after.get(..length).ok_or(DecodeError::Invalid)?;
        decode_snappy_block(block, cap, &mut output, reservation)?;
        rest = after.get(length..).unwrap_or_default();
    }
    Ok(output)
}

fn decode_snappy_block(
    block: &[u8],
    cap: usize,
    output: &mut Vec<u8>,
    reservation: &mut Reservation,
) -> Result<(), DecodeError> {
    let length = snap::raw::decompress_len(block).map_err(|_| DecodeError::Invalid)?;
    // Snappy cannot expand a block more than 64-fold, so a larger declared length is invalid.
    if length > block.len().saturating_mul(64) {
        return Err(DecodeError::Invalid);
    }
    if output.len() + length > cap {
        return Err(DecodeError::TooLarge(cap));
    }

    reservation.grow(length);
    let start = output.len();
    output.resize(start + length, 0);
    let target = output.get_mut(start..).unwrap_or_default();
    snap::raw::Decoder::new().decompress(block, target).map_err(|_| DecodeError::Invalid)?;
    Ok(())
}

/// Compresses `input` as a client would.
///
/// # Errors
///
/// Returns the codec's error, which for in-memory buffers means a failed allocation.
pub fn encode(codec: Codec, input: &[u8]) -> io::Result<Vec<u8>> {
    match codec {
        Codec::None => Ok(input.to_vec()),
        Codec::Gzip => {
            let mut encoder =
                flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(input)?;
            encoder.finish()
        }
        Codec::Snappy => {
            let block = snap::raw::Encoder::new().compress_vec(input).map_err(io::Error::other)?;
            let length = i32::try_from(block.len()).map_err(io::Error::other)?;
            let mut output = XERIAL_MAGIC.to_vec();
            // The version of the framing and the oldest compatible version are both 1.
            output.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 1]);
            output.extend_from_slice(&length.to_be_bytes());
            output.extend_from_slice(&block);
            Ok(output)
        }
        Codec::Lz4 => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
            encoder.write_all(input)?;
            encoder.finish().map_err(io::Error::other)
        }
        Codec::Zstd => zstd::stream::encode_all(input, ZSTD_LEVEL),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DecodeLimits, decode};
    use super::*;

    const CODECS: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

    #[test]
    fn every_codec_reserves_its_output() {
        let input = vec![7; 1 << 20];
        for codec in &CODECS[1..] {
            let encoded = encode(*codec, &input).expect("memory");
            let account = std::sync::Arc::<model::budget::MemoryAccount>::default();
            let charge = crate::ReadAccount::new(Default::default(), account.clone()).begin(0);
            let mut reservation = Reservation::default();
            let read = || super::decode(*codec, &encoded, input.len(), &mut reservation);
            charge.scope().run(read).expect("valid");
            assert!(account.usage() >= input.len() as u64, "{codec:?}");
        }
    }

    #[test]
    fn every_codec_round_trips() {
        let input: Vec<u8> = (0..100_000_u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
        for codec in CODECS {
            let encoded = encode(codec, &input).expect("memory");
            assert_eq!(
                decode(codec, &encoded, DecodeLimits::default()).as_ref(),
                Ok(&input),
                "{codec:?}"
            );
            assert_eq!(Codec::from_attributes(codec as i16 | 0x70), Some(codec));
        }
        assert_eq!(Codec::from_attributes(5), None);
    }

    #[test]
    fn snappy_decodes_raw_blocks() {
        let raw = snap::raw::Encoder::new().compress_vec(b"hello hello hello").expect("memory");
        let decoded = decode(Codec::Snappy, &raw, DecodeLimits::default());
        assert_eq!(decoded, Ok(b"hello hello hello".to_vec()));
    }

    #[test]
    fn decode_stops_decompression_bombs_at_limit() {
        let zeros = vec![0; 8 << 20];
        for codec in CODECS {
            let bomb = encode(codec, &zeros).expect("memory");
            let limits = DecodeLimits { bytes: 2 << 20, ratio: 10_000 };
            assert_eq!(
                decode(codec, &bomb, limits),
                Err(DecodeError::TooLarge(2 << 20)),
                "{codec:?}"
            );
        }
        let bomb = encode(Codec::Zstd, &zeros).expect("memory");
        let limits = DecodeLimits { bytes: 64 << 20, ratio: 100 };
        assert_eq!(decode(Codec::Zstd, &bomb, limits), Err(DecodeError::TooLarge(1 << 20)));
    }

    #[test]
    fn decode_rejects_garbage_and_truncated_input() {
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            assert!(
                decode(codec, b"no such thing at all", DecodeLimits::default()).is_err(),
                "{codec:?}"
            );
            let whole = encode(codec, &[7; 1000]).expect("memory");
            let cut = whole.get(..whole.len() / 2).expect("longer");
            assert!(decode(codec, cut, DecodeLimits::default()).is_err(), "{codec:?}");
        }
        let huge_claim = [0xff, 0xff, 0xff, 0xff, 0x0f, 0];
        assert_eq!(
            decode(Codec::Snappy, &huge_claim, DecodeLimits::default()),
            Err(DecodeError::Invalid)
        );
    }
}
