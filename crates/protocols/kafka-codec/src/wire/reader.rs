//! Reads primitive values from a frame without copying.

use bytes::Bytes;
use thiserror::Error;

use super::{Field, NotUtf8, Nullable};

/// Limits on the memory that a peer can consume with one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct Limits {
    /// The maximum frame size, excluding the length prefix (Kafka's `socket.request.max.bytes`).
    #[default(100 * 1024 * 1024)]
    pub frame_bytes: usize,
    /// The maximum memory for the decoded array elements of one message. The frame size alone is
    /// not a sufficient bound, because one byte on the wire can decode to an element of a hundred
    /// bytes.
    #[default(32 * 1024 * 1024)]
    pub element_bytes: usize,
}

/// The input violates the protocol, and the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// A value extends past the end of the frame.
    #[error("truncated value: it extends past the end of the frame")]
    Truncated,
    /// A length below -1.
    #[error("negative length {0}")]
    NegativeLength(i32),
    /// A null in a field that is not nullable in this version.
    #[error("null in a field that is not nullable")]
    UnexpectedNull,
    /// A variable-length number of more than 32 bits.
    #[error("varint exceeds 32 bits")]
    LongVarint,
    /// A string that is not UTF-8.
    #[error("string is not valid UTF-8")]
    NotUtf8,
    /// More array elements than [`Limits::element_bytes`] allows.
    #[error("too many array elements in one message")]
    TooManyElements,
    /// A frame longer than [`Limits::frame_bytes`] or of negative length.
    #[error("invalid frame length {0}: it is negative or exceeds the maximum request size")]
    FrameLength(i32),
    /// An unsupported API version.
    #[error("unsupported version {version} of API key {key}")]
    UnsupportedVersion {
        /// The API key.
        key: i16,
        /// The requested version.
        version: i16,
    },
}

impl From<NotUtf8> for DecodeError {
    fn from(_: NotUtf8) -> Self {
        Self::NotUtf8
    }
}

/// The unread part of a frame, with its message version and encoding.
#[derive(Debug)]
pub struct Reader {
    bytes: Bytes,
    version: i16,
    flexible: bool,
    element_bytes_left: usize,
}

impl Reader {
    /// Creates a reader for one message version and encoding.
    pub fn new(bytes: Bytes, version: i16, flexible: bool, limits: &Limits) -> Self {
        Self { bytes, version, flexible, element_bytes_left: limits.element_bytes }
    }

    /// Returns the message version.
    pub const fn version(&self) -> i16 {
        self.version
    }

    /// Whether lengths are compact and structs end with tagged fields.
    pub const fn flexible(&self) -> bool {
        self.flexible
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the unread bytes.
    pub fn into_rest(self) -> Bytes {
        self.bytes
    }

    /// Reads a value.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the value is truncated or malformed.
    pub fn read<T: Field>(&mut self) -> Result<T, DecodeError> {
        T::read(self)
    }

    /// Reads a value or null.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the value is truncated or malformed.
    pub fn read_nullable<T: Nullable>(&mut self) -> Result<Option<T>, DecodeError> {
        T::read_nullable(self)
    }

    /// Takes the next `count` bytes, shared and not copied.
    ///
    /// # Errors
    /// [`DecodeError::Truncated`] when fewer are left.
    pub fn take(&mut self, count: usize) -> Result<Bytes, DecodeError> {
        if count > self.bytes.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(self.bytes.split_to(count))
    }

    pub(super) fn take_array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let array = *self.bytes.first_chunk::<N>().ok_or(DecodeError::Truncated)?;
        self.bytes = self.bytes.slice(N..);
        Ok(array)
    }

    /// An unsigned variable-length number of at most 32 bits.
    ///
    /// # Errors
    /// [`DecodeError::LongVarint`] or [`DecodeError::Truncated`].
    pub fn unsigned_varint(&mut self) -> Result<u32, DecodeError> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.take_array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return u32::try_from(value).map_err(|_| DecodeError::LongVarint);
            }
        }
        Err(DecodeError::LongVarint)
    }

    pub(super) fn compact_length(&mut self) -> Result<Option<usize>, DecodeError> {
        let length = self.unsigned_varint()?;
        Ok(length.checked_sub(1).map(|length| length as usize))
    }

    pub(super) fn short_length(&mut self) -> Result<Option<usize>, DecodeError> {
        plain_length(i32::from(self.read::<i16>()?))
    }

    /// Reads the length of a byte string or array. Returns `None` for null.
    pub(super) fn length(&mut self) -> Result<Option<usize>, DecodeError> {
        if self.flexible { self.compact_length() } else { plain_length(self.read::<i32>()?) }
    }

    /// Checks a count against the bytes left and the memory allowed, before anything is allocated.
    pub(super) fn admit<T: Field>(&mut self, count: usize) -> Result<(), DecodeError> {
        if count > self.bytes.len() / T::MIN_BYTES.max(1) {
            return Err(DecodeError::Truncated);
        }
        let bytes = count.saturating_mul(size_of::<T>());
        self.element_bytes_left =
            self.element_bytes_left.checked_sub(bytes).ok_or(DecodeError::TooManyElements)?;
        Ok(())
    }

    /// Reads the tagged fields of a struct, calling `each` with the tag and this reader limited to
    /// the field's value.
    ///
    /// Bytes that `each` does not read are skipped, so unknown tags are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if a field's length is invalid or `each` fails.
    pub fn read_tagged(
        &mut self,
        mut each: impl FnMut(u32, &mut Self) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        if !self.flexible {
            return Ok(());
        }

        for _ in 0..self.unsigned_varint()? {
            let tag = self.unsigned_varint()?;
            let size = self.unsigned_varint()? as usize;
            if size > self.bytes.len() {
                return Err(DecodeError::Truncated);
            }

            let rest = self.bytes.split_off(size);
            each(tag, self)?;
            self.bytes = rest;
        }
        Ok(())
    }

    /// Skips the tagged fields of a struct that defines none.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if a field's length is invalid.
    pub fn skip_tagged(&mut self) -> Result<(), DecodeError> {
        self.read_tagged(|_, _| Ok(()))
    }
}

fn plain_length(length: i32) -> Result<Option<usize>, DecodeError> {
    match length {
        -1 => Ok(None),
        length => {
            usize::try_from(length).map(Some).map_err(|_| DecodeError::NegativeLength(length))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Text;

    fn reader(bytes: &'static [u8], flexible: bool) -> Reader {
        Reader::new(Bytes::from_static(bytes), 0, flexible, &Limits::default())
    }

    #[test]
    fn array_longer_than_frame_is_rejected_before_allocation() {
        let mut plain = reader(&[0x7f, 0xff, 0xff, 0xff, 0, 0], false);
        assert_eq!(plain.read::<Vec<i32>>(), Err(DecodeError::Truncated));
        let mut compact = reader(&[0xff, 0xff, 0xff, 0xff, 0x0f, 0], true);
        assert_eq!(compact.read::<Vec<Text>>(), Err(DecodeError::Truncated));
    }

    #[test]
    fn array_elements_are_limited_by_decoded_size() {
        let limits = Limits { element_bytes: 10 * size_of::<Text>(), ..Limits::default() };
        let mut bytes = vec![12];
        bytes.extend([1; 11]);
        let mut eleven = Reader::new(bytes.into(), 0, true, &limits);
        assert_eq!(eleven.read::<Vec<Text>>(), Err(DecodeError::TooManyElements));
        let mut bytes = vec![11];
        bytes.extend([1; 10]);
        let mut ten = Reader::new(bytes.into(), 0, true, &limits);
        assert_eq!(ten.read::<Vec<Text>>().map(|texts| texts.len()), Ok(10));
    }

    #[test]
    fn string_with_invalid_length_or_encoding_is_rejected() {
        assert_eq!(
            reader(&[0xff, 0xfe], false).read::<Text>(),
            Err(DecodeError::NegativeLength(-2))
        );
        assert_eq!(reader(&[0xff, 0xff], false).read::<Text>(), Err(DecodeError::UnexpectedNull));
        assert_eq!(reader(&[0, 3, b'a', b'b'], false).read::<Text>(), Err(DecodeError::Truncated));
        assert_eq!(reader(&[4, b'a', b'b'], true).read::<Text>(), Err(DecodeError::Truncated));
        assert_eq!(reader(&[0, 1, 0xff], false).read::<Text>(), Err(DecodeError::NotUtf8));
    }

    #[test]
    fn varint_is_limited_to_32_bits() {
        assert_eq!(reader(&[0xff, 0xff, 0xff, 0xff, 0x0f], true).unsigned_varint(), Ok(u32::MAX));
        let long = reader(&[0xff, 0xff, 0xff, 0xff, 0x1f], true).unsigned_varint();
        assert_eq!(long, Err(DecodeError::LongVarint));
        let endless = reader(&[0x80, 0x80, 0x80, 0x80, 0x80, 0], true).unsigned_varint();
        assert_eq!(endless, Err(DecodeError::LongVarint));
        assert_eq!(reader(&[0x80], true).unsigned_varint(), Err(DecodeError::Truncated));
    }

    #[test]
    fn tagged_fields_skip_unknown_tags_and_unread_bytes() {
        let mut it = reader(&[2, 7, 2, 9, 9, 0, 3, 0, 5, 9, 42], true);
        let mut seen = None;
        it.read_tagged(|tag, field| {
            if tag == 0 {
                seen = Some(field.read::<i16>()?);
            }
            Ok(())
        })
        .unwrap();
        assert_eq!(seen, Some(5));
        assert_eq!(it.read::<i8>(), Ok(42));
    }

    #[test]
    fn tagged_field_cannot_exceed_its_size_or_the_frame() {
        let short = reader(&[1, 0, 1, 0, 5], true).read_tagged(|_, f| f.read::<i16>().map(drop));
        assert_eq!(short, Err(DecodeError::Truncated));
        assert_eq!(reader(&[1, 0, 9, 0], true).skip_tagged(), Err(DecodeError::Truncated));
        let endless = reader(&[0xff, 0xff, 0xff, 0xff, 0x0f], true).skip_tagged();
        assert_eq!(endless, Err(DecodeError::Truncated));
    }
}
