//! Record batches as opaque bytes in one or more pieces.

use bytes::{Bytes, BytesMut};

use super::{DecodeError, Field, Nullable, Reader, Writer};

/// A sequence of record batches that are not parsed.
///
/// A decoded value has one piece. A broker can assemble a value from several pieces, which are not
/// concatenated for encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records(Vec<Bytes>);

impl Records {
    /// Creates a sequence from its pieces.
    pub fn new(pieces: Vec<Bytes>) -> Self {
        Self(pieces)
    }

    /// Returns the pieces.
    pub fn pieces(&self) -> &[Bytes] {
        &self.0
    }

    /// Returns the total length in bytes.
    pub fn len(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(Bytes::is_empty)
    }

    /// Concatenates the pieces. The bytes are copied only if there is more than one piece.
    pub fn into_bytes(mut self) -> Bytes {
        if self.0.len() > 1 {
            let mut whole = BytesMut::with_capacity(self.len());
            for piece in &self.0 {
                whole.extend_from_slice(piece);
            }
            return whole.freeze();
        }
        self.0.pop().unwrap_or_default()
    }
}

impl From<Bytes> for Records {
    fn from(bytes: Bytes) -> Self {
        if bytes.is_empty() { Self::default() } else { Self(vec![bytes]) }
    }
}

impl Field for Records {
    const MIN_BYTES: usize = 1;

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Bytes::read(reader).map(Self::from)
    }

    fn write(&self, writer: &mut Writer) {
        Self::write_nullable(Some(self), writer);
    }
}

impl Nullable for Records {
    fn read_nullable(reader: &mut Reader) -> Result<Option<Self>, DecodeError> {
        Ok(Bytes::read_nullable(reader)?.map(Self::from))
    }

    fn write_nullable(value: Option<&Self>, writer: &mut Writer) {
        writer.put_length(value.map(Self::len));
        writer.put_pieces(value.map(Self::pieces).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Limits;

    #[test]
    fn records_are_written_under_one_length_prefix() {
        let records = Records::new(vec![Bytes::from_static(b"ab"), Bytes::from_static(b"c")]);
        let mut writer = Writer::new(0, false);
        writer.put(&records);
        let bytes = writer.into_bytes();
        assert_eq!(&bytes[..], b"\0\0\0\x03abc");
        let mut reader = Reader::new(bytes, 0, false, &Limits::default());
        assert_eq!(reader.read::<Records>().map(Records::into_bytes), Ok("abc".into()));
    }
}
