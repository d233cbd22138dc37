//! Decompression of record batches, with limits on the output size and the compression ratio.
//!
//! The input is untrusted, so the output grows as it is produced and decoding stops at the limit.
//! The four codecs are behind the `compression` feature, because only Kafka clients send compressed
//! batches.
//!
//! Every build has [`block`] and [`transit`], with which the server compresses its own data.

pub mod block;
#[cfg(feature = "compression")]
mod codecs;
pub mod transit;

#[cfg(feature = "compression")]
pub use codecs::encode;

use crate::read_memory::Reservation;

/// `true` if this build has the codecs.
pub const IS_AVAILABLE: bool = cfg!(feature = "compression");

/// The compression codec of a batch (attribute bits 0 to 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Codec {
    /// No compression.
    None = 0,
    /// RFC 1952.
    Gzip = 1,
    /// Raw, or in the block framing of Xerial's Java library.
    Snappy = 2,
    /// LZ4 frame format.
    Lz4 = 3,
    /// RFC 8878.
    Zstd = 4,
}

impl Codec {
    /// Returns the codec in a batch's attributes, or `None` if it is unknown.
    pub fn from_attributes(attributes: i16) -> Option<Self> {
        [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd]
            .into_iter()
            .find(|codec| *codec as i16 == attributes & 7)
    }
}

/// Limits on the decompressed size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct DecodeLimits {
    /// Maximum output size in bytes.
    #[default(64 << 20)]
    pub bytes: usize,
    /// Maximum ratio of output to input size. It does not apply to the first MiB of output.
    #[default(1024)]
    pub ratio: usize,
}

impl DecodeLimits {
    pub(super) fn for_input(&self, input: usize) -> usize {
        self.bytes.min(input.saturating_mul(self.ratio).max(1 << 20))
    }
}

/// The reason why decompression failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is malformed.
    #[error("failed to decompress records")]
    Invalid,
    /// The output exceeds the limit, which is given in bytes.
    #[error("decompressed records exceed {0} bytes")]
    TooLarge(usize),
    /// This build was compiled without the `compression` feature.
    #[error("this build does not support compressed records")]
    Unsupported,
}

/// Decompresses `input`. The output never grows beyond the limits, regardless of the input.
///
/// # Errors
///
/// Returns [`DecodeError`] if the input is malformed or too large, or the codec is not compiled in.
pub fn decode(codec: Codec, input: &[u8], limits: DecodeLimits) -> Result<Vec<u8>, DecodeError> {
    decode_reserved(codec, input, limits, &mut Reservation::default())
}

/// Like [`decode`], but adds the output to `reservation` before it is produced.
#[cfg_attr(not(feature = "compression"), expect(unused_variables, reason = "there is no codec"))]
pub(super) fn decode_reserved(
    codec: Codec,
    input: &[u8],
    limits: DecodeLimits,
    reservation: &mut Reservation,
) -> Result<Vec<u8>, DecodeError> {
    let cap = limits.for_input(input.len());
    match codec {
        Codec::None if input.len() <= cap => Ok(input.to_vec()),
        Codec::None => Err(DecodeError::TooLarge(cap)),
        #[cfg(feature = "compression")]
        Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => {
            codecs::decode(codec, input, cap, reservation)
        }
        #[cfg(not(feature = "compression"))]
        Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => Err(DecodeError::Unsupported),
    }
}
