//! MQTT strings and binary data. Both hold at most 65,535 bytes, and strings are valid UTF-8
//! without U+0000 [MQTT-1.5.4-1] [MQTT-1.5.4-2].
//!
//! Both are shared slices, so decoding and cloning copy no bytes.

use std::fmt;

use bytes::Bytes;

/// The longest string or binary field that a two-byte length can announce.
pub const FIELD_BYTES_MAX: usize = u16::MAX as usize;

/// A UTF-8 Encoded String (MQTT 5.0 §1.5.4).
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{:?}", self.as_str())]
pub struct MqttString(Bytes);

/// Binary Data (MQTT 5.0 §1.5.6).
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{_0:?}")]
pub struct Binary(Bytes);

/// The bytes are not a valid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidField {
    /// Above 65,535 bytes.
    #[error("longer than 65,535 bytes")]
    TooLong,
    /// Not valid UTF-8, or contains U+0000.
    #[error("not valid UTF-8, or contains U+0000")]
    NotUtf8,
}

impl MqttString {
    /// Wraps bytes after validating them.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidField`] if they are not a valid MQTT string.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, InvalidField> {
        let bytes = bytes.into();
        if bytes.len() > FIELD_BYTES_MAX {
            return Err(InvalidField::TooLong);
        }
        Self::checked(bytes)
    }

    /// As [`Self::new`] for bytes whose length came from a two-byte field.
    pub(crate) fn checked(bytes: Bytes) -> Result<Self, InvalidField> {
        // Nearly every string on the wire is ASCII; this loop is vectorised.
        let mut high = 0u8;
        let mut nul = false;
        for &byte in bytes.iter() {
            high |= byte;
            nul |= byte == 0;
        }
        if nul || (high >= 0x80 && std::str::from_utf8(&bytes).is_err()) {
            return Err(InvalidField::NotUtf8);
        }
        Ok(Self(bytes))
    }

    /// Wraps bytes that are all ASCII characters above `+`, so that they have no wildcard. Other
    /// bytes are returned.
    #[inline(always)]
    pub(crate) fn ordinary(bytes: Bytes) -> Result<Self, Bytes> {
        // Any other byte has its high bit set before or after the subtraction.
        let is_ordinary = |bytes: &[u8; 8]| {
            let word = u64::from_ne_bytes(*bytes);
            (word | word.wrapping_sub(u64::from_ne_bytes([b','; 8])))
                & u64::from_ne_bytes([0x80; 8])
                == 0
        };
        let is_valid = match bytes.last_chunk() {
            Some(last) => is_ordinary(last) && bytes.as_chunks().0.iter().all(is_ordinary),
            None => bytes.iter().all(|byte| (b','..0x80).contains(byte)),
        };
        if is_valid { Ok(Self(bytes)) } else { Err(bytes) }
    }

    /// A string known at compile time.
    ///
    /// # Panics
    ///
    /// When it is not a valid field.
    pub fn from_static(text: &'static str) -> Self {
        match Self::new(Bytes::from_static(text.as_bytes())) {
            Ok(text) => text,
            Err(why) => panic!("invalid static MQTT string: {why}"),
        }
    }

    /// The string. Checks the bytes again, so prefer [`Self::as_bytes`] where bytes will do.
    #[expect(
        clippy::missing_panics_doc,
        reason = "cannot panic: the bytes were validated at construction"
    )]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("checked at construction")
    }

    /// The bytes, which are valid UTF-8.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes as a shared slice.
    #[inline]
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Returns a deep copy for long-term storage. A decoded field keeps its whole read buffer
    /// alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// Returns `true` if the string is empty.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if the string contains `+` or `#`, which a topic name must not
    /// [MQTT-3.3.2-2].
    pub fn has_wildcard(&self) -> bool {
        let mut found = false;
        for &byte in self.0.iter() {
            found |= byte == b'+' || byte == b'#';
        }
        found
    }
}

impl Binary {
    /// Wraps at most 65,535 bytes.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidField::TooLong`] if there are more.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, InvalidField> {
        let bytes = bytes.into();
        if bytes.len() > FIELD_BYTES_MAX {
            return Err(InvalidField::TooLong);
        }
        Ok(Self(bytes))
    }

    /// As [`Self::new`] for bytes whose length came from a two-byte field.
    pub(crate) fn checked(bytes: Bytes) -> Self {
        debug_assert!(bytes.len() <= FIELD_BYTES_MAX, "came from a two-byte length");
        Self(bytes)
    }

    /// Returns a deep copy that does not keep the read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The bytes as a shared slice.
    pub fn into_bytes(self) -> Bytes {
        self.0
    }

    /// Returns `true` if the data is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for MqttString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl TryFrom<&str> for MqttString {
    type Error = InvalidField;

    fn try_from(text: &str) -> Result<Self, InvalidField> {
        Self::new(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl PartialEq<str> for MqttString {
    fn eq(&self, other: &str) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl PartialEq<&str> for MqttString {
    fn eq(&self, other: &&str) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}
