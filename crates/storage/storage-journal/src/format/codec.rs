//! Field codec for entries and rows: little-endian integers and length-prefixed bytes, with bounds
//! checks.

use bytes::{Buf, BufMut, Bytes};

/// A field cannot be decoded although its checksum is valid, probably because a newer version wrote
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to decode the {0} of a stored entry")]
pub(crate) struct EntryError(pub(crate) &'static str);

/// Reads fields from the front of a buffer.
pub(crate) struct FieldReader {
    pub(crate) rest: Bytes,
    /// The name of the current field, for error messages.
    pub(crate) field: &'static str,
}

impl FieldReader {
    pub(crate) fn take(&mut self, length: usize) -> Result<Bytes, EntryError> {
        if length > self.rest.len() {
            return Err(EntryError(self.field));
        }
        Ok(self.rest.split_to(length))
    }

    pub(crate) fn u8(&mut self) -> Result<u8, EntryError> {
        Ok(self.take(1)?.get_u8())
    }

    pub(crate) fn u16(&mut self) -> Result<u16, EntryError> {
        Ok(self.take(2)?.get_u16_le())
    }

    pub(crate) fn u32(&mut self) -> Result<u32, EntryError> {
        Ok(self.take(4)?.get_u32_le())
    }

    pub(crate) fn i64(&mut self) -> Result<i64, EntryError> {
        Ok(self.u64()?.cast_signed())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, EntryError> {
        Ok(self.take(8)?.get_u64_le())
    }

    pub(crate) fn u128(&mut self) -> Result<u128, EntryError> {
        Ok(self.take(16)?.get_u128_le())
    }

    pub(crate) fn bytes(&mut self) -> Result<Bytes, EntryError> {
        let length = usize::try_from(self.u32()?).map_err(|_| EntryError(self.field))?;
        self.take(length)
    }

    pub(crate) fn numbers(&mut self) -> Result<Vec<u64>, EntryError> {
        self.list(8, Self::u64)
    }

    /// Reads a counted list. `item_bytes` is the minimum item size, which bounds the allocation.
    pub(crate) fn list<T>(
        &mut self,
        item_bytes: usize,
        mut item: impl FnMut(&mut Self) -> Result<T, EntryError>,
    ) -> Result<Vec<T>, EntryError> {
        let count = usize::try_from(self.u32()?).map_err(|_| EntryError(self.field))?;
        if count > self.rest.len() / item_bytes {
            return Err(EntryError(self.field));
        }
        (0..count).map(|_| item(self)).collect()
    }
}

pub(crate) fn put_length(out: &mut Vec<u8>, length: usize) {
    out.put_u32_le(u32::try_from(length).expect("a frame is at most 264 MiB"));
}

#[inline]
pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.put_slice(bytes);
}

pub(crate) fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    put_length(out, numbers.len());
    for number in numbers {
        out.put_u64_le(*number);
    }
}
