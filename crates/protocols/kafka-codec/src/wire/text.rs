//! Zero-copy strings and UUIDs.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use thiserror::Error;

/// A UTF-8 string that shares the memory of the frame from which it was read. Cloning does not copy
/// the text.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{:?}", self.as_str())]
pub struct Text(Bytes);

/// The bytes are not valid UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("not UTF-8")]
pub struct NotUtf8;

impl Text {
    /// The bytes of the string, shared.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// The bytes of the string, shared.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Wraps a static string without copying it.
    pub const fn from_static(text: &'static str) -> Self {
        Self(Bytes::from_static(text.as_bytes()))
    }

    /// Returns a copy that does not keep the frame's memory alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// The string.
    pub fn as_str(&self) -> &str {
        // The bytes were validated at construction, so the fallback is unreachable.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Returns the length in bytes. Unlike `as_str().len()`, this does not validate the text again.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<Bytes> for Text {
    type Error = NotUtf8;

    fn try_from(bytes: Bytes) -> Result<Self, NotUtf8> {
        match std::str::from_utf8(&bytes) {
            Ok(_) => Ok(Self(bytes)),
            Err(_) => Err(NotUtf8),
        }
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        Self(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<String> for Text {
    fn from(text: String) -> Self {
        Self(Bytes::from(text))
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl PartialEq<str> for Text {
    fn eq(&self, other: &str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl PartialEq<&str> for Text {
    fn eq(&self, other: &&str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// A 16-byte ID, such as a topic ID. All zeros means no ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{:032x}", u128::from_be_bytes(self.0))]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// The null ID.
    pub const ZERO: Self = Self([0; 16]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_accepts_only_utf8() {
        assert_eq!(Text::try_from(Bytes::from_static(b"\xff")), Err(NotUtf8));
        let text = Text::try_from(Bytes::from_static("ä".as_bytes())).unwrap();
        assert_eq!((text.as_str(), text.len()), ("ä", 2));
    }
}
