//! Reads CBOR items, within limits on memory and nesting.

use std::fmt::Display;

use bytes::Bytes;
use thiserror::Error;

use crate::{Result, Wire, major};

/// The memory that decoding can allocate for each byte of the frame, and in addition, in bytes.
const MEMORY_PER_BYTE: usize = 64;
const MEMORY_BASE: usize = 4096;
/// Maximum number of nested lists and boxes.
const DEPTH_MAX: u8 = 32;
/// Maximum number of bytes of an unknown name that an error repeats.
const NAME_MAX: usize = 64;

/// The reason why a frame cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The frame is not a valid encoding of the type. Contains the defect.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
    /// A field without an absent value is missing.
    #[error("the required field {0} is missing")]
    MissingField(&'static str),
    /// The sender knows a variant that this version does not. Contains the enum and the variant.
    #[error("unknown variant {1:?} of {0}; upgrade this node")]
    UnknownVariant(&'static str, String),
    /// A value violates an invariant. Contains its type and the reason.
    #[error("invalid {0}: {1}")]
    Invalid(&'static str, String),
    /// The value needs too much memory for the size of its frame, or is nested too deeply.
    #[error("the value exceeds the limit on memory or nesting")]
    TooLarge,
}

impl DecodeError {
    /// Creates the error for an unknown variant of an enum.
    pub fn unknown_variant(enum_name: &'static str, name: &[u8]) -> Self {
        let start = &name[..name.len().min(NAME_MAX)];
        Self::UnknownVariant(enum_name, String::from_utf8_lossy(start).into_owned())
    }

    /// Creates the error for a value that the constructor of its type has rejected.
    pub fn invalid(what: &'static str, reason: impl Display) -> Self {
        Self::Invalid(what, reason.to_string())
    }
}

/// The destination of one field in [`Decoder::fields`].
pub trait Field {
    /// Decodes the value of the field.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the value is invalid or the field already has one.
    fn fill(&mut self, input: &mut Decoder<'_>) -> Result<()>;
}

impl<T: Wire> Field for Option<T> {
    fn fill(&mut self, input: &mut Decoder<'_>) -> Result<()> {
        match self.replace(T::decode(input)?) {
            Some(_) => Err(DecodeError::Malformed("a field occurs twice")),
            None => Ok(()),
        }
    }
}

/// Returns the decoded value of a field, or else the absent value of its type.
///
/// # Errors
///
/// Returns [`DecodeError::MissingField`] if there is neither.
pub fn or_absent<T: Wire>(field: Option<T>, name: &'static str) -> Result<T> {
    match field.or_else(T::absent) {
        Some(value) => Ok(value),
        None => Err(DecodeError::MissingField(name)),
    }
}

/// The input of [`Wire::decode`].
#[derive(Debug)]
pub struct Decoder<'a> {
    frame: &'a Bytes,
    rest: &'a [u8],
    /// The bytes that can still be allocated.
    memory: usize,
    depth: u8,
}

#[expect(clippy::missing_errors_doc, reason = "every method fails if the next item is malformed")]
impl<'a> Decoder<'a> {
    pub(crate) fn new(frame: &'a Bytes) -> Self {
        let memory = frame.len().saturating_mul(MEMORY_PER_BYTE).saturating_add(MEMORY_BASE);
        Self { frame, rest: frame, memory, depth: 0 }
    }

    pub(crate) fn finish(self) -> Result<()> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Malformed("trailing bytes")) }
    }

    #[inline]
    fn take(&mut self, length: u64) -> Result<&'a [u8]> {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        match self.rest.split_off(..length) {
            Some(bytes) => Ok(bytes),
            None => Err(DecodeError::Malformed("truncated")),
        }
    }

    /// Reads the major type and the argument of the next item.
    #[inline(always)]
    pub(crate) fn head(&mut self) -> Result<(u8, u64)> {
        let first = self.take(1)?[0];
        // The low five bits are the argument, or announce one of 1, 2, 4 or 8 bytes (RFC 8949 §3).
        let argument = match first & 31 {
            small @ 0..24 => u64::from(small),
            size @ 24..28 => {
                let bytes = self.take(1 << (size - 24))?;
                bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
            }
            _ => return Err(DecodeError::Malformed("indefinite length")),
        };
        Ok((first >> 5, argument))
    }

    /// Reads the argument of an item that must have this major type.
    pub(crate) fn argument(&mut self, major: u8) -> Result<u64> {
        let (found, argument) = self.head()?;
        if found == major { Ok(argument) } else { Err(DecodeError::Malformed("unexpected type")) }
    }

    /// Reads a byte string without copying it.
    pub fn bytes(&mut self) -> Result<Bytes> {
        let length = self.argument(major::BYTES)?;
        Ok(self.frame.slice_ref(self.take(length)?))
    }

    /// Reads a text string.
    pub fn text(&mut self) -> Result<&'a str> {
        let length = self.argument(major::TEXT)?;
        str::from_utf8(self.take(length)?).map_err(|_| DecodeError::Malformed("not valid UTF-8"))
    }

    /// Reads an array of values of one type.
    pub fn list<T: Wire>(&mut self) -> Result<Vec<T>> {
        let count = usize::try_from(self.argument(major::ARRAY)?).unwrap_or(usize::MAX);
        // Each item takes at least one byte.
        if count > self.rest.len() {
            return Err(DecodeError::Malformed("truncated"));
        }
        self.allocate(count.saturating_mul(size_of::<T>()), |input| {
            let mut values = Vec::with_capacity(count);
            for _ in 0..count {
                values.push(T::decode(input)?);
            }
            Ok(values)
        })
    }

    /// Charges `bytes` to the memory limit, and decodes what is stored in them.
    pub(crate) fn allocate<T>(
        &mut self,
        bytes: usize,
        decode: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        self.memory = self.memory.checked_sub(bytes).ok_or(DecodeError::TooLarge)?;
        if self.depth == DEPTH_MAX {
            return Err(DecodeError::TooLarge);
        }
        self.depth += 1;
        let value = decode(self);
        self.depth -= 1;
        value
    }

    /// Reads the head of an array of exactly `count` items.
    pub fn tuple(&mut self, count: usize) -> Result<()> {
        let is_same = self.argument(major::ARRAY)? == count as u64;
        if is_same { Ok(()) } else { Err(DecodeError::Malformed("unexpected tuple length")) }
    }

    /// Reads the head of a map, and returns the number of its entries.
    pub fn map(&mut self) -> Result<u64> {
        self.argument(major::MAP)
    }

    /// Reads a name that the derive macro has encoded. Returns `false` if something else follows.
    #[inline(always)]
    pub fn encoded_name(&mut self, name: &[u8]) -> bool {
        let Some(rest) = self.rest.strip_prefix(name) else { return false };
        self.rest = rest;
        true
    }

    /// Reads a name. It is only compared with known names, so it need not be valid UTF-8.
    fn name(&mut self) -> Result<&'a [u8]> {
        let length = self.argument(major::TEXT)?;
        self.take(length)
    }

    /// Reads a map into named fields, and skips the entries with other names.
    pub fn fields(&mut self, fields: &mut [(&str, &mut dyn Field)]) -> Result<()> {
        let count = self.map()?;
        self.entries(count, fields)
    }

    /// Like [`Self::fields`], for the last `count` entries of a map.
    pub fn entries(&mut self, count: u64, fields: &mut [(&str, &mut dyn Field)]) -> Result<()> {
        for _ in 0..count {
            let name = self.name()?;
            match fields.iter_mut().find(|(known, _)| known.as_bytes() == name) {
                Some((_, field)) => field.fill(self)?,
                None => self.skip()?,
            }
        }
        Ok(())
    }

    /// Reads the name of a variant, and whether an item with its content follows.
    pub fn variant(&mut self) -> Result<(&'a [u8], bool)> {
        // Content is wrapped in a map with one entry, whose head is a single byte.
        let has_content = self.rest.first() == Some(&(major::MAP << 5 | 1));
        if has_content {
            self.take(1)?;
        }
        Ok((self.name()?, has_content))
    }

    /// Skips one item of any type, without recursion.
    pub fn skip(&mut self) -> Result<()> {
        let mut items = 1_u64;
        while items > 0 {
            let inner = match self.head()? {
                (major::UNSIGNED | major::NEGATIVE | major::SIMPLE, _) => 0,
                (major::BYTES | major::TEXT, length) => self.take(length).map(|_| 0)?,
                (major::ARRAY, count) => count,
                (major::MAP, count) => count.saturating_mul(2),
                _ => return Err(DecodeError::Malformed("unexpected type")),
            };
            items = (items - 1).saturating_add(inner);
        }
        Ok(())
    }
}
