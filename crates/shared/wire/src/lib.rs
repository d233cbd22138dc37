//! The encoding of the broker API for links between nodes and for stored declarations (ADR 45).
//!
//! A type gets it with one line, and its fields and variants need nothing:
//!
//! ```text
//! #[derive(wire::Wire)]
//! ```
//!
//! The encoding is a subset of CBOR (RFC 8949), without tags, floats and indefinite lengths:
//!
//! ```text
//! struct with named fields   {"name": value, ..}, without the fields that have their absent value
//! struct with one field      the value of the field
//! tuple, Vec                 [value, ..]
//! Option                     [] or [value]
//! variant without fields     "Name"
//! variant with fields        {"Name": the fields, encoded like a struct}
//! ```
//!
//! A decoder skips unknown fields, and a missing field gets its [absent](Wire::absent) value. Fields
//! and variants can therefore be added and reordered, but not renamed.
//!
//! A type that is sent with every message also has `wire(inline)`. Its encoding is the same, but its
//! code is faster and takes longer to compile.

mod decoder;
mod encoder;
mod primitives;

use bytes::Bytes;

pub use decoder::{DecodeError, Decoder, Field, or_absent};
pub use encoder::Encoder;
pub use wire_derive::Wire;

/// The result of decoding.
pub type Result<T> = std::result::Result<T, DecodeError>;

/// The major types of CBOR (RFC 8949 §3.1) that the encoding uses.
mod major {
    pub(crate) const UNSIGNED: u8 = 0;
    pub(crate) const NEGATIVE: u8 = 1;
    pub(crate) const BYTES: u8 = 2;
    pub(crate) const TEXT: u8 = 3;
    pub(crate) const ARRAY: u8 = 4;
    pub(crate) const MAP: u8 = 5;
    pub(crate) const SIMPLE: u8 = 7;
}

/// A value that can be sent to another node. Derive it, unless the type has invariants: then
/// implement it with the validating constructor.
pub trait Wire {
    /// Appends the value as one CBOR item.
    fn encode(&self, out: &mut Encoder);

    /// Decodes one item.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the item is malformed or violates an invariant of the type.
    fn decode(input: &mut Decoder<'_>) -> Result<Self>
    where
        Self: Sized;

    /// Returns the value of a field that the sender has left out: zero, `false`, `None` or empty.
    /// If the type has no such value, the field is required.
    fn absent() -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Returns `true` if the value equals [`Wire::absent`].
    fn is_absent(&self) -> bool {
        false
    }
}

/// Encodes a value.
pub fn encode(value: &dyn Wire) -> Bytes {
    let mut out = Encoder::default();
    value.encode(&mut out);
    out.finish()
}

/// Appends the encoding of a value to `buffer`.
pub fn encode_into(value: &dyn Wire, buffer: &mut Vec<u8>) {
    let mut out = Encoder(std::mem::take(buffer));
    value.encode(&mut out);
    *buffer = out.0;
}

/// Decodes a value that fills `frame`. Its byte strings are slices of the frame.
///
/// Lists and boxes take at most 64 bytes of memory for each byte of the frame, plus 4 KiB.
///
/// # Errors
///
/// Returns [`DecodeError`] if the frame is malformed or the value is invalid.
pub fn decode<T: Wire>(frame: &Bytes) -> Result<T> {
    let mut input = Decoder::new(frame);
    let value = T::decode(&mut input)?;
    input.finish().map(|()| value)
}
