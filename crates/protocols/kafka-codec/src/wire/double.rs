//! Floating-point numbers, which only the quota APIs use.

use super::{DecodeError, Field, Reader, Writer};

/// A 64-bit floating-point number, stored as its bits so that it can implement `Eq`.
#[derive(Clone, Copy, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("{:?}", f64::from(*self))]
pub struct Double(u64);

impl From<f64> for Double {
    fn from(number: f64) -> Self {
        Self(number.to_bits())
    }
}

impl From<Double> for f64 {
    fn from(Double(bits): Double) -> Self {
        Self::from_bits(bits)
    }
}

impl Field for Double {
    const MIN_BYTES: usize = 8;

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.take_array().map(|bytes| Self(u64::from_be_bytes(bytes)))
    }

    fn write(&self, writer: &mut Writer) {
        writer.put_slice(&self.0.to_be_bytes());
    }
}
