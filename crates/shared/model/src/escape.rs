//! The reversible escaping used by every protocol's rendering of a subject.
//!
//! A byte that a protocol cannot carry inside a token is written as an escape sequence (a *mark*):
//! an introducer and two uppercase hexadecimal digits. Text that already looks like a mark would be
//! ambiguous, so it is *stuffed*: the code of the introducer's first character is inserted once
//! more.
//!
//! ```text
//! mark  = intro *stuffing HH        HH = code of an escaped byte; never the stuffing itself
//!
//! raw   a/b     a%2Fb     a%252Fb     a%20b
//! text  a%2Fb   a%252Fb   a%25252Fb   a%20b      (a mark of an unescaped byte is plain text)
//! ```
//!
//! Encoding is total and injective. Decoding is its exact inverse for every text that contains no
//! byte that should have been escaped, so such a text round-trips unchanged.

use std::borrow::Cow;

use bytes::BytesMut;

/// An escaping scheme: the bytes that a protocol escapes and the syntax it uses.
#[derive(Debug)]
pub(crate) struct Escape {
    /// The prefix of a mark. It must not contain hexadecimal digits.
    intro: &'static [u8],
    /// Two hexadecimal digits: the code of an unescaped character of the introducer.
    stuffing: &'static [u8; 2],
    /// Returns `true` for the bytes that are written as marks.
    escapes: fn(u8) -> bool,
}

/// A mark parsed from the start of a text.
struct EscapeSequence {
    /// The number of stuffing repetitions.
    stuffed: usize,
    /// The byte encoded by the last two digits.
    byte: u8,
    /// The length of the mark in bytes.
    len: usize,
}

impl Escape {
    /// Creates a scheme that escapes the bytes selected by `escapes`.
    pub(crate) const fn new(
        intro: &'static [u8],
        stuffing: &'static [u8; 2],
        escapes: fn(u8) -> bool,
    ) -> Self {
        Self { intro, stuffing, escapes }
    }

    /// Appends the escaped form of `raw`.
    pub(crate) fn encode(&self, raw: &[u8], out: &mut BytesMut) {
        let mut rest = raw;
        while let Some((&byte, after)) = rest.split_first() {
            if (self.escapes)(byte) {
                self.push_mark(byte, out);
                rest = after;
            } else if let Some(mark) = self.mark(rest) {
                let (text, after) = rest.split_at(mark.len);
                self.push_stuffed(text, out);
                rest = after;
            } else {
                out.extend_from_slice(&[byte]);
                rest = after;
            }
        }
    }

    /// Returns the unescaped form of `text`, borrowed if it contains no introducer.
    pub(crate) fn decode<'a>(&self, text: &'a [u8]) -> Cow<'a, [u8]> {
        let first = self.intro.first().copied();
        if !text.iter().any(|&byte| Some(byte) == first) {
            return Cow::Borrowed(text);
        }

        let mut raw = Vec::with_capacity(text.len());
        let mut rest = text;
        while let Some((&byte, after)) = rest.split_first() {
            if let Some(mark) = self.mark(rest) {
                let (mark_text, after) = rest.split_at(mark.len);
                if mark.stuffed == 0 {
                    raw.push(mark.byte);
                } else {
                    // The raw text only looked like a mark, so `encode` has stuffed it.
                    self.push_unstuffed(mark_text, &mut raw);
                }
                rest = after;
            } else {
                raw.push(byte);
                rest = after;
            }
        }
        Cow::Owned(raw)
    }

    /// Encodes a token that is escaped only as a whole. `plain` is the byte that represents the
    /// token, if it needs escaping. A token that merely looks like a mark is stuffed.
    ///
    /// Returns `false` and writes nothing for any other token, which the caller must encode.
    pub(crate) fn encode_whole(&self, raw: &[u8], plain: Option<u8>, out: &mut BytesMut) -> bool {
        if let Some(byte) = plain {
            self.push_mark(byte, out);
            true
        } else if self.whole(raw).is_some() {
            self.push_stuffed(raw, out);
            true
        } else {
            false
        }
    }

    /// Decodes a token that consists of exactly one mark. Returns `None` for any other token.
    pub(crate) fn decode_whole(&self, text: &[u8]) -> Option<WholeToken> {
        let mark = self.whole(text)?;
        Some(if mark.stuffed == 0 {
            WholeToken::Byte(mark.byte)
        } else {
            let mut raw = Vec::with_capacity(text.len());
            self.push_unstuffed(text, &mut raw);
            WholeToken::Text(raw)
        })
    }

    /// Parses a text that is exactly one mark.
    fn whole(&self, text: &[u8]) -> Option<EscapeSequence> {
        self.mark(text).filter(|mark| mark.len == text.len())
    }

    /// Parses the mark at the start of a text, if it stands for a byte that this scheme escapes.
    fn mark(&self, text: &[u8]) -> Option<EscapeSequence> {
        let mut digits = text.strip_prefix(self.intro)?;
        let mut stuffed = 0;
        while let Some(after) = digits.strip_prefix(self.stuffing.as_slice()) {
            digits = after;
            stuffed += 1;
        }

        let (&[high, low], after) = digits.split_first_chunk::<2>()?;
        let byte = nibble(high)? << 4 | nibble(low)?;
        (self.escapes)(byte).then(|| EscapeSequence {
            stuffed,
            byte,
            len: text.len() - after.len(),
        })
    }

    fn push_mark(&self, byte: u8, out: &mut BytesMut) {
        out.extend_from_slice(self.intro);
        out.extend_from_slice(&[digit(byte >> 4), digit(byte & 0x0F)]);
    }

    /// Appends `mark` with one more repetition of the stuffing.
    fn push_stuffed(&self, mark: &[u8], out: &mut BytesMut) {
        let (intro, digits) = mark.split_at(self.intro.len());
        out.extend_from_slice(intro);
        out.extend_from_slice(self.stuffing);
        out.extend_from_slice(digits);
    }

    /// Appends the stuffed `mark` with one repetition of the stuffing removed.
    fn push_unstuffed(&self, mark: &[u8], raw: &mut Vec<u8>) {
        let (intro, digits) = mark.split_at(self.intro.len());
        raw.extend_from_slice(intro);
        raw.extend_from_slice(digits.strip_prefix(self.stuffing.as_slice()).unwrap_or(digits));
    }
}

/// The decoded form of a token that consists of exactly one mark.
#[derive(Debug)]
pub(crate) enum WholeToken {
    /// The byte that the mark encodes.
    Byte(u8),
    /// A literal text that looks like a mark.
    Text(Vec<u8>),
}

fn nibble(digit: u8) -> Option<u8> {
    match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'A'..=b'F' => Some(digit - b'A' + 10),
        _ => None,
    }
}

fn digit(nibble: u8) -> u8 {
    match nibble {
        0..=9 => b'0' + nibble,
        _ => b'A' + (nibble - 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLASH: Escape = Escape::new(b"%", b"25", |byte| byte == b'/');

    #[track_caller]
    fn check(raw: &str, text: &str) {
        let mut out = BytesMut::new();
        SLASH.encode(raw.as_bytes(), &mut out);
        assert_eq!(out, text.as_bytes());
        assert_eq!(SLASH.decode(text.as_bytes()), raw.as_bytes());
    }

    #[test]
    fn encode_stuffs_text_that_looks_escaped() {
        check("a/b", "a%2Fb");
        check("a%2Fb", "a%252Fb");
        check("a%252Fb", "a%25252Fb");
    }

    #[test]
    fn encode_keeps_incomplete_marks_unchanged() {
        for text in ["%", "%%", "%2", "%2f", "%20", "%25", "%2525", "100%", "%252", "%25%20"] {
            check(text, text);
        }
    }

    #[test]
    fn adjacent_marks_stay_separate() {
        check("%/", "%%2F");
        check("%25/", "%25%2F");
        check("/2F", "%2F2F");
        check("//", "%2F%2F");
    }
}
