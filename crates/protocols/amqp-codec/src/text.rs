//! Short and long strings. Both are arbitrary bytes on the wire, and their encoding is not
//! validated.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;

/// A string of at most 255 bytes that shares the read buffer's memory.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{_0:?}")]
pub struct ShortStr(Bytes);

impl ShortStr {
    /// The maximum length in bytes.
    pub const LEN_MAX: usize = 255;

    /// Wraps `bytes`, or returns `None` if they exceed the maximum length.
    pub fn new(bytes: impl Into<Bytes>) -> Option<Self> {
        let bytes = bytes.into();
        (bytes.len() <= Self::LEN_MAX).then_some(Self(bytes))
    }

    /// Truncates `text` to the maximum length at a character boundary.
    pub fn truncated(text: &str) -> Self {
        let mut end = text.len().min(Self::LEN_MAX);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        Self(Bytes::copy_from_slice(text.get(..end).unwrap_or_default().as_bytes()))
    }

    /// Wraps a static string.
    ///
    /// # Panics
    ///
    /// Panics if `text` is longer than 255 bytes.
    pub const fn from_static(text: &'static str) -> Self {
        assert!(text.len() <= Self::LEN_MAX, "a short string has at most 255 bytes");
        Self(Bytes::from_static(text.as_bytes()))
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes, shared.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// The number of bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the string is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the text, replacing invalid UTF-8.
    pub fn to_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.0)
    }

    pub(crate) const fn trusted(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for ShortStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text())
    }
}

impl PartialEq<str> for ShortStr {
    fn eq(&self, other: &str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl PartialEq<&str> for ShortStr {
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}

/// A string with a 32-bit length, used for credentials, mechanisms and challenges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LongStr(pub Bytes);

impl LongStr {
    /// Wraps a static string.
    pub const fn from_static(text: &'static str) -> Self {
        Self(Bytes::from_static(text.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_string_is_limited_to_255_bytes() {
        assert!(ShortStr::new(vec![b'a'; 255]).is_some());
        assert!(ShortStr::new(vec![b'a'; 256]).is_none());
        let cut = ShortStr::truncated(&"ä".repeat(200));
        assert_eq!(cut.len(), 254, "truncated at a character boundary");
    }
}
