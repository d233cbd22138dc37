//! The four codecs of a record batch, decoded with caps on size and ratio.
//!
//! A client chooses the bytes, so nothing is allocated for a length that they claim: output grows
//! as it is produced, and stops at the cap. The codecs themselves are a feature, `compression`: what
//! is compressed comes from Kafka's clients alone.

#[cfg(feature = "compression")]
mod codecs;

#[cfg(feature = "compression")]
pub use codecs::encode;

/// How the records of a batch are compressed (attribute bits 0 to 2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Codec {
    /// As they are.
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
    /// The codec of a batch's attributes.
    pub fn from_attributes(attributes: i16) -> Option<Self> {
        [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd]
            .into_iter()
            .find(|codec| *codec as i16 == attributes & 7)
    }
}

/// How far compressed bytes may expand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeLimits {
    /// Never more than this many bytes.
    pub bytes: usize,
    /// Never more than this many times the input; the first mebibyte is free.
    pub ratio: usize,
}

impl Default for DecodeLimits {
    fn default() -> Self {
        Self { bytes: 64 << 20, ratio: 1024 }
    }
}

impl DecodeLimits {
    fn for_input(&self, input: usize) -> usize {
        self.bytes.min(input.saturating_mul(self.ratio).max(1 << 20))
    }
}

/// Why bytes could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// They are not what the codec writes.
    #[error("compressed records cannot be decoded")]
    Invalid,
    /// They expand beyond the caps.
    #[error("compressed records expand beyond {0} bytes")]
    TooLarge(usize),
    /// This build leaves the codecs out.
    #[error("this build reads no compressed records")]
    Unsupported,
}

/// Decodes `input`.
///
/// # Errors
///
/// [`DecodeError`]; memory stays within the caps, whatever the input.
pub fn decode(codec: Codec, input: &[u8], limits: DecodeLimits) -> Result<Vec<u8>, DecodeError> {
    let cap = limits.for_input(input.len());
    match codec {
        Codec::None if input.len() <= cap => Ok(input.to_vec()),
        Codec::None => Err(DecodeError::TooLarge(cap)),
        #[cfg(feature = "compression")]
        Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => codecs::decode(codec, input, cap),
        #[cfg(not(feature = "compression"))]
        Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => Err(DecodeError::Unsupported),
    }
}
