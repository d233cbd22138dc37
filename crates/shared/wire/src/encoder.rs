//! Writes CBOR items.

use bytes::Bytes;

use crate::{Wire, major};

/// The output of [`Wire::encode`].
#[derive(Debug, Default)]
pub struct Encoder(pub(crate) Vec<u8>);

impl Encoder {
    /// Writes the head of an item in its shortest form (RFC 8949 §3).
    #[inline]
    pub(crate) fn head(&mut self, major: u8, argument: u64) {
        match u8::try_from(argument) {
            Ok(small @ 0..24) => self.0.push(major << 5 | small),
            Ok(_) | Err(_) => self.long_head(major << 5, argument),
        }
    }

    /// Writes a head whose argument follows in 1, 2, 4 or 8 bytes.
    fn long_head(&mut self, first: u8, argument: u64) {
        let (additional, unused) = match argument {
            0..0x100 => (24, 7),
            0x100..0x1_0000 => (25, 6),
            0x1_0000..0x1_0000_0000 => (26, 4),
            _ => (27, 0),
        };
        self.0.push(first | additional);
        // A copy of a constant length needs no call.
        self.0.extend_from_slice(&(argument << (8 * unused)).to_be_bytes());
        self.0.truncate(self.0.len() - unused);
    }

    /// Writes the head of a map with `count` entries.
    #[inline]
    pub fn map(&mut self, count: u64) {
        self.head(major::MAP, count);
    }

    /// Writes a name that the derive macro has encoded.
    #[inline(always)]
    pub fn encoded_name(&mut self, name: &[u8]) {
        self.0.extend_from_slice(name);
    }

    /// Writes a byte string.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.head(major::BYTES, bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// Writes a text string.
    pub fn text(&mut self, text: &str) {
        self.head(major::TEXT, text.len() as u64);
        self.0.extend_from_slice(text.as_bytes());
    }

    /// Writes values of one type as an array.
    pub fn list<T: Wire>(&mut self, values: &[T]) {
        self.head(major::ARRAY, values.len() as u64);
        values.iter().for_each(|value| value.encode(self));
    }

    /// Writes values of any types as an array.
    pub fn tuple(&mut self, values: &[&dyn Wire]) {
        self.head(major::ARRAY, values.len() as u64);
        values.iter().for_each(|value| value.encode(self));
    }

    /// Writes named fields as a map, without those that have their absent value.
    pub fn fields(&mut self, fields: &[(&str, &dyn Wire)]) {
        let present = fields.iter().filter(|(_, value)| !value.is_absent());
        self.map(present.clone().count() as u64);
        for (name, value) in present {
            self.text(name);
            value.encode(self);
        }
    }

    /// Writes the name of a variant. If `has_content` is `true`, one item must follow.
    pub fn variant(&mut self, name: &str, has_content: bool) {
        if has_content {
            self.map(1);
        }
        self.text(name);
    }

    pub(crate) fn finish(self) -> Bytes {
        // Slices of the frame can live long, so it must not have spare capacity.
        self.0.into_boxed_slice().into()
    }
}
