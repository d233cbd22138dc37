//! Subjects: the addresses that messages are published to.
//!
//! A subject is a list of tokens, and a token is any UTF-8 text without NUL. Subjects are stored in
//! canonical form, which is the MQTT rendering: tokens are separated by `/`, and `/`, `+` and `#`
//! are escaped inside a token (see [`render`](crate::render)). An MQTT topic name therefore needs
//! only validation, and two subjects are equal exactly when their bytes are equal.
//!
//! ```text
//! tokens     factory | line1 | temp      a/b | c      (none)
//! canonical  factory/line1/temp          a%2Fb/c      (no bytes)
//! ```
//!
//! The empty list is a valid subject: AMQP's empty routing key. A list of one empty token is
//! invalid, because no protocol can distinguish it from the empty list.

use std::borrow::Cow;
use std::fmt;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::escape::Escape;

/// Maximum length of the canonical form in bytes, the same as for an MQTT topic name (MQTT 5.0
/// §1.5.4).
pub const SUBJECT_BYTES_MAX: usize = 65_535;

/// Maximum number of tokens in a subject. It bounds the depth of every index over subjects.
pub const SUBJECT_LEVELS_MAX: usize = 128;

/// The first token of reply inboxes. Their messages are not stored, and only NATS wildcards match
/// them.
pub const INBOX: &[u8] = b"_INBOX";

/// The first token of the subjects on which replies wait to cross the link of a site (ADR 161). Only
/// edge sync reads them, and the wildcards of clients do not match them.
pub const SITE_REPLIES: &[u8] = b"_sync";

/// The escaping of the canonical form.
pub(crate) const CANONICAL: Escape =
    Escape::new(b"%", b"25", |byte| matches!(byte, b'/' | b'+' | b'#'));

/// Returns `true` if all bytes are ASCII characters above `+`, which excludes NUL and `#` too.
#[inline]
fn is_ordinary(text: &[u8]) -> bool {
    let Some(last) = text.last_chunk() else {
        return text.iter().all(|byte| (b','..0x80).contains(byte));
    };

    // Any other byte has its high bit set before or after the subtraction.
    let is_ordinary = |bytes: &[u8; 8]| {
        let word = u64::from_ne_bytes(*bytes);
        (word | word.wrapping_sub(u64::from_ne_bytes([b','; 8]))) & u64::from_ne_bytes([0x80; 8])
            == 0
    };
    // The last eight bytes include those that do not fill a chunk.
    is_ordinary(last) && text.as_chunks().0.iter().all(is_ordinary)
}

/// A set of bytes as a lookup table.
#[derive(Debug)]
pub(crate) struct ByteSet([bool; 256]);

impl ByteSet {
    pub(crate) const fn of(mut bytes: &[u8]) -> Self {
        let mut set = [false; 256];
        while let [first, rest @ ..] = bytes {
            set[*first as usize] = true;
            bytes = rest;
        }
        Self(set)
    }

    #[inline]
    pub(crate) fn contains(&self, byte: u8) -> bool {
        self.0[usize::from(byte)]
    }
}

/// The reason why a text is not a valid subject or filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SubjectError {
    /// The text is empty, which the protocol does not allow.
    #[error("empty")]
    Empty,
    /// The text is not UTF-8.
    #[error("not valid UTF-8")]
    NotUtf8,
    /// The text contains NUL, which MQTT cannot carry [MQTT-1.5.4-2].
    #[error("contains a NUL character")]
    Nul,
    /// The text exceeds [`SUBJECT_BYTES_MAX`] or the protocol's own limit.
    #[error("longer than {0} bytes")]
    TooLong(usize),
    /// The text has more than [`SUBJECT_LEVELS_MAX`] tokens.
    #[error("more than {SUBJECT_LEVELS_MAX} levels")]
    TooManyLevels,
    /// A wildcard occurs where it is not allowed.
    #[error("misplaced wildcard")]
    Wildcard,
    /// A token is empty, which the protocol does not allow.
    #[error("empty token")]
    EmptyToken,
    /// The text contains a byte that the protocol does not allow.
    #[error("contains the invalid byte 0x{0:02X}")]
    Byte(u8),
    /// The text is not the rendering of any subject or filter.
    #[error("not in canonical form")]
    NotCanonical,
}

/// An address within an exchange: a list of tokens in canonical form. Clones share the bytes.
///
/// Equality, ordering and hashing use the canonical bytes.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("Subject({:?})", String::from_utf8_lossy(_0))]
pub struct Subject(Bytes);

impl Subject {
    /// The subject without tokens: AMQP's empty routing key.
    pub const NONE: Self = Self(Bytes::from_static(b""));

    /// Validates a canonical form, as returned by [`Subject::as_bytes`], without copying.
    ///
    /// # Errors
    ///
    /// Returns [`SubjectError`] if the bytes are not UTF-8, contain NUL or an unescaped `+` or `#`,
    /// or exceed the limits.
    #[inline]
    pub fn from_canonical(bytes: Bytes) -> Result<Self, SubjectError> {
        // A short text cannot exceed the limits, so one pass accepts the usual subject.
        if bytes.len() >= SUBJECT_LEVELS_MAX || !is_ordinary(&bytes) {
            check_literal(&bytes)?;
        }
        Ok(Self(bytes))
    }

    /// Builds a subject from unescaped tokens.
    ///
    /// # Errors
    ///
    /// Returns [`SubjectError`] if a token contains NUL, the only token is empty, or the subject
    /// exceeds the limits.
    pub fn from_tokens<'a>(
        tokens: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, SubjectError> {
        let mut out = BytesMut::new();
        let mut count = 0_usize;
        for token in tokens {
            if count > 0 {
                out.extend_from_slice(b"/");
            }
            CANONICAL.encode(token.as_bytes(), &mut out);
            count += 1;
            check_length(&out)?;
        }

        if count == 1 && out.is_empty() {
            // The canonical form would equal that of the subject without tokens.
            return Err(SubjectError::EmptyToken);
        }
        Self::from_canonical(out.freeze())
    }

    /// Wraps bytes that the caller has already validated: UTF-8 without NUL, `+` and `#`.
    pub(crate) fn from_checked(bytes: Bytes) -> Self {
        debug_assert_eq!(Self::from_canonical(bytes.clone()), Ok(Self(bytes.clone())));
        Self(bytes)
    }

    /// Wraps a seek position in the subject order. The bytes need not be a valid subject.
    pub(crate) fn from_seek_key(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the canonical form, which is the form that is stored, hashed and compared.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the canonical form as shared bytes.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns a copy that owns its bytes. Use it for long-lived subjects, because a parsed subject
    /// keeps its whole read buffer alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    /// Returns the tokens in canonical (escaped) form. Two tokens are equal if these bytes are
    /// equal.
    #[must_use]
    pub fn tokens(&self) -> Tokens<'_> {
        Tokens::of(&self.0)
    }

    /// Returns the unescaped tokens.
    pub fn plain_tokens(&self) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.tokens().map(|token| CANONICAL.decode(token))
    }

    /// Returns `true` if the subject has no tokens.
    #[must_use]
    #[inline]
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if the first token begins with `$`. Such subjects are private to their
    /// protocol.
    #[must_use]
    #[inline]
    pub fn is_private(&self) -> bool {
        is_private(&self.0)
    }

    /// Returns `true` if the first token is [`INBOX`], which marks a reply address.
    #[must_use]
    pub fn is_inbox(&self) -> bool {
        is_inbox(&self.0)
    }

    /// Returns `true` if the first token is [`SITE_REPLIES`].
    #[must_use]
    #[inline]
    pub fn is_site_reply(&self) -> bool {
        is_site_reply(&self.0)
    }
}

/// See [`Subject::is_private`].
#[inline]
pub(crate) fn is_private(canonical: &[u8]) -> bool {
    canonical.first() == Some(&b'$')
}

/// See [`Subject::is_inbox`].
pub(crate) fn is_inbox(canonical: &[u8]) -> bool {
    canonical.strip_prefix(INBOX).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// Like [`Subject::is_site_reply`], for the canonical form.
#[must_use]
#[inline]
pub fn is_site_reply(canonical: &[u8]) -> bool {
    let rest = canonical.strip_prefix(SITE_REPLIES);
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// Writes the canonical form.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

/// The tokens of a subject, canonical and in order.
#[derive(Clone, Debug)]
pub struct Tokens<'a> {
    /// The remaining text, or `None` after the last token.
    rest: Option<&'a [u8]>,
}

impl<'a> Tokens<'a> {
    /// Splits a canonical text into tokens.
    pub(crate) fn of(text: &'a [u8]) -> Self {
        Self { rest: (!text.is_empty()).then_some(text) }
    }

    /// Returns the remaining text, or `None` after the last token.
    pub(crate) fn rest(&self) -> Option<&'a [u8]> {
        self.rest
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let text = self.rest?;
        match text.iter().position(|&byte| byte == b'/') {
            Some(at) => {
                let (token, rest) = text.split_at(at);
                self.rest = rest.get(1..);
                Some(token)
            }
            None => {
                self.rest = None;
                Some(text)
            }
        }
    }
}

impl std::iter::FusedIterator for Tokens<'_> {}

/// Checks the canonical form of a subject.
fn check_literal(text: &[u8]) -> Result<(), SubjectError> {
    check_text(text)?;
    let has_wildcard = text.iter().any(|byte| matches!(byte, b'+' | b'#'));
    if has_wildcard { Err(SubjectError::Wildcard) } else { Ok(()) }
}

/// Checks the rules common to subjects and filters: length, UTF-8, no NUL and number of levels.
pub(crate) fn check_text(text: &[u8]) -> Result<(), SubjectError> {
    check_length(text)?;
    check_utf8(text)?;
    check_levels(text)
}

/// Checks that `text` is UTF-8 without NUL.
pub(crate) fn check_utf8(text: &[u8]) -> Result<(), SubjectError> {
    std::str::from_utf8(text).map_err(|_| SubjectError::NotUtf8)?;
    if text.contains(&0) { Err(SubjectError::Nul) } else { Ok(()) }
}

/// Checks the length of a canonical form.
pub(crate) fn check_length(text: &[u8]) -> Result<(), SubjectError> {
    if text.len() > SUBJECT_BYTES_MAX {
        Err(SubjectError::TooLong(SUBJECT_BYTES_MAX))
    } else {
        Ok(())
    }
}

/// Checks the number of levels of a canonical form.
pub(crate) fn check_levels(text: &[u8]) -> Result<(), SubjectError> {
    let separators = text.iter().filter(|&&byte| byte == b'/').count();
    if separators < SUBJECT_LEVELS_MAX { Ok(()) } else { Err(SubjectError::TooManyLevels) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_canonical_checks_every_byte_at_every_position() {
        for (len, at) in (1..20).flat_map(|len| (0..len).map(move |at| (len, at))) {
            for byte in 0..=u8::MAX {
                let mut text = vec![b','; len];
                text[at] = byte;
                assert_eq!(check_literal(&text), Subject::from_canonical(text.into()).map(drop));
            }
        }
    }

    fn subject(text: &'static str) -> Subject {
        Subject::from_canonical(Bytes::from_static(text.as_bytes())).unwrap()
    }

    #[test]
    fn short_subject_is_checked_like_a_long_one() {
        for byte in 0..=u8::MAX {
            let check = |length| {
                let text = [&vec![b'a'; length][..], &[byte]].concat();
                Subject::from_canonical(text.into()).map(drop)
            };
            assert_eq!(check(1), check(SUBJECT_LEVELS_MAX), "{byte:#x}");
        }
        let separators = |count| Subject::from_canonical(vec![b'/'; count].into()).map(drop);
        assert_eq!(separators(SUBJECT_LEVELS_MAX - 1), Ok(()));
        assert_eq!(separators(SUBJECT_LEVELS_MAX), Err(SubjectError::TooManyLevels));
    }

    #[test]
    fn tokens_are_split_at_slashes() {
        assert_eq!(subject("a/b").tokens().collect::<Vec<_>>(), [b"a", b"b"]);
        assert_eq!(subject("/").tokens().collect::<Vec<_>>(), [b"", b""]);
        assert_eq!(subject("").tokens().count(), 0);
    }

    #[test]
    fn plain_tokens_are_unescaped() {
        let built = Subject::from_tokens(["a/b", "+", "50%2F"]).unwrap();
        assert_eq!(built.as_bytes(), b"a%2Fb/%2B/50%252F");
        let plain: Vec<_> = built.plain_tokens().collect();
        assert_eq!(plain, [&b"a/b"[..], b"+", b"50%2F"]);
    }

    #[test]
    fn private_and_inbox_subjects_are_identified_by_first_token() {
        assert!(subject("$SYS/x").is_private());
        assert!(!subject("a/$SYS").is_private());
        assert!(subject("_INBOX").is_inbox());
        assert!(subject("_INBOX/a/b").is_inbox());
        assert!(!subject("_INBOXES/a").is_inbox());
        assert!(!Subject::NONE.is_private());
    }

    #[test]
    fn from_canonical_rejects_invalid_text() {
        let parse = |bytes: &[u8]| Subject::from_canonical(Bytes::copy_from_slice(bytes));
        assert_eq!(parse(b"a/+"), Err(SubjectError::Wildcard));
        assert_eq!(parse(b"a\0"), Err(SubjectError::Nul));
        assert_eq!(parse(b"\xff"), Err(SubjectError::NotUtf8));
        assert_eq!(parse(&[b'a'; SUBJECT_BYTES_MAX + 1]), Err(SubjectError::TooLong(65_535)));
        assert_eq!(parse(&[b'/'; SUBJECT_LEVELS_MAX]), Err(SubjectError::TooManyLevels));
        assert!(parse(&[b'/'; SUBJECT_LEVELS_MAX - 1]).is_ok());
        assert_eq!(Subject::from_tokens([""]), Err(SubjectError::EmptyToken));
    }
}
