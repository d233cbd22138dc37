//! The encoding of table rows: a version byte followed by length-prefixed fields in a fixed order.
//!
//! ```text
//! row   = [version: u8 = 1] field*
//! field = [length: u32 LE][bytes]     numbers are 8 bytes LE, flags one byte
//! ```
//!
//! A declaration or a configuration is one field in the encoding of [`wire`] (ADR 45). The names of
//! its fields and variants are therefore part of the stored format.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;
use wire::Wire;

const VERSION: u8 = 1;

/// A row is malformed or has an unknown version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("failed to decode a stored row: it is corrupt or was written by a newer version")]
pub struct DecodeError;

/// Encodes a row whose only field is `value`.
pub fn encode(value: &dyn Wire) -> Bytes {
    Writer::default().value(value).finish()
}

/// Reverses [`encode`].
///
/// # Errors
///
/// Returns [`DecodeError`] if the row is malformed or has another version.
pub fn decode<T: Wire>(row: Bytes) -> Result<T, DecodeError> {
    Reader::new(row)?.value()
}

/// Encodes one row.
#[derive(Debug)]
pub struct Writer(BytesMut);

impl Default for Writer {
    fn default() -> Self {
        let mut out = BytesMut::with_capacity(64);
        out.put_u8(VERSION);
        Self(out)
    }
}

impl Writer {
    /// Appends a field of bytes.
    ///
    /// # Panics
    ///
    /// Panics if the field has 4 GiB or more. The limits on names and arguments are far lower.
    #[must_use]
    pub fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.put_u32_le(u32::try_from(bytes.len()).expect("a field is shorter than 4 GiB"));
        self.0.put_slice(bytes);
        self
    }

    /// Appends a structured value.
    #[must_use]
    pub fn value(self, value: &dyn Wire) -> Self {
        self.bytes(&wire::encode(value))
    }

    /// Appends a number.
    #[must_use]
    pub fn number(self, number: u64) -> Self {
        self.bytes(&number.to_le_bytes())
    }

    /// Appends an optional number. `None` is an empty field.
    #[must_use]
    pub fn optional_number(self, number: Option<u64>) -> Self {
        match number {
            Some(number) => self.number(number),
            None => self.bytes(&[]),
        }
    }

    /// Appends up to eight flags as one byte, with the first flag in the lowest bit.
    #[must_use]
    pub fn flags(self, flags: &[bool]) -> Self {
        let byte =
            flags.iter().enumerate().fold(0u8, |acc, (bit, &on)| acc | (u8::from(on) << bit));
        self.bytes(&[byte])
    }

    /// Returns the encoded row. It has no spare capacity, because the engine keeps it in memory.
    pub fn finish(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

/// Decodes the fields of one row in order.
#[derive(Debug)]
pub struct Reader(Bytes);

impl Reader {
    /// Creates a reader and checks the row's version.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the row is empty or has another version.
    pub fn new(mut row: Bytes) -> Result<Self, DecodeError> {
        if row.is_empty() || row.get_u8() != VERSION {
            return Err(DecodeError);
        }
        Ok(Self(row))
    }

    /// Returns `true` if all fields have been read.
    pub fn is_done(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the next field as bytes.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the row ends before the field does.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        if self.0.len() < 4 {
            return Err(DecodeError);
        }
        let length = self.0.get_u32_le() as usize;
        if self.0.len() < length {
            return Err(DecodeError);
        }
        Ok(self.0.split_to(length))
    }

    /// Reads the next field as a structured value.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the field is missing or is not a valid value of the type.
    pub fn value<T: Wire>(&mut self) -> Result<T, DecodeError> {
        wire::decode(&self.bytes()?).map_err(|_| DecodeError)
    }

    /// Reads the next field as a number.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the field is missing or does not have eight bytes.
    pub fn number(&mut self) -> Result<u64, DecodeError> {
        self.optional_number()?.ok_or(DecodeError)
    }

    /// Reads the next field as an optional number.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the field is missing, or is neither empty nor eight bytes long.
    pub fn optional_number(&mut self) -> Result<Option<u64>, DecodeError> {
        let field = self.bytes()?;
        if field.is_empty() {
            return Ok(None);
        }
        let bytes: [u8; 8] = field[..].try_into().map_err(|_| DecodeError)?;
        Ok(Some(u64::from_le_bytes(bytes)))
    }

    /// Reads the next field as `N` flags.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the field is missing or empty.
    pub fn flags<const N: usize>(&mut self) -> Result<[bool; N], DecodeError> {
        let field = self.bytes()?;
        let byte = *field.first().ok_or(DecodeError)?;
        Ok(std::array::from_fn(|bit| byte & (1 << bit) != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_fields_round_trip_in_order() {
        let row = Writer::default()
            .bytes(b"name")
            .number(7)
            .optional_number(None)
            .flags(&[true, false, true])
            .finish();
        let mut reader = Reader::new(row).expect("same version");
        assert_eq!(reader.bytes().expect("there"), "name");
        assert_eq!(reader.number(), Ok(7));
        assert_eq!(reader.optional_number(), Ok(None));
        assert_eq!(reader.flags::<3>(), Ok([true, false, true]));
        assert!(reader.is_done());
        assert_eq!(reader.bytes(), Err(DecodeError));
    }

    #[test]
    fn row_with_bad_length_or_version_fails_to_decode() {
        let mut reader =
            Reader::new(Bytes::from_static(&[1, 255, 255, 255, 255, 0])).expect("version");
        assert_eq!(reader.bytes(), Err(DecodeError));
        assert!(Reader::new(Bytes::from_static(&[9])).is_err());
    }
}
