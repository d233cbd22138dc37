//! NATS subjects: non-empty tokens without white space, separated by dots.
//!
//! `*` and `>` are wildcards only as whole tokens, so they are escaped only in that case. `%00` is
//! the empty token; on its own it is the subject without tokens. Rendering never fails, because
//! NATS limits only the length of the control line, which the session checks.

use bytes::{BufMut, Bytes, BytesMut};

use super::{read_dotted, write_dotted};
use crate::escape::{Escape, WholeToken};
use crate::subject::{ByteSet, CANONICAL, SUBJECT_LEVELS_MAX, Subject, SubjectError, check_utf8};

/// The bytes that are escaped anywhere in a token.
const INSIDE: Escape = Escape::new(b"%", b"25", |byte| byte == b'.' || is_blank(byte));

/// The bytes that are escaped only when they form a whole token.
const WHOLE: Escape = Escape::new(b"%", b"25", |byte| matches!(byte, b'*' | b'>' | 0));

fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Parses a literal subject.
///
/// # Errors
///
/// Returns [`SubjectError`] if a token is empty, is a wildcard or contains white space, or if the
/// name is not UTF-8, contains NUL or exceeds the subject limits.
pub fn parse(name: &[u8]) -> Result<Subject, SubjectError> {
    if name.is_empty() {
        return Err(SubjectError::Empty);
    }

    // A short name cannot exceed the limits.
    if name.len() < 2 * SUBJECT_LEVELS_MAX {
        let mut canonical = Box::<[u8]>::from(name);
        let needs_no_escapes = is_plain(name, b'.', |separator| canonical[separator] = b'/');
        if needs_no_escapes && (name.is_ascii() || check_utf8(name).is_ok()) {
            return Ok(Subject::from_checked(canonical.into()));
        }
    }

    check_utf8(name)?;
    read_dotted(name, read_token)
}

/// Appends the subject's name.
pub fn write(subject: &Subject, out: &mut BytesMut) {
    let canonical = subject.as_bytes();
    let start = out.len();
    // Most names need no escapes, so the separators are first replaced in a plain copy.
    out.extend_from_slice(canonical);
    let name = &mut out[start..];
    if is_plain(canonical, b'/', |at| name[at] = b'.') {
        return;
    }

    out.truncate(start);
    if canonical.is_empty() {
        out.put_slice(b"%00");
    } else {
        write_dotted(subject, out, write_token);
    }
}

/// Returns the length of the NATS name in bytes.
#[must_use]
pub fn length(subject: &Subject) -> usize {
    let canonical = subject.as_bytes();
    if is_plain(canonical, b'/', drop) { canonical.len() } else { to_bytes(subject).len() }
}

/// Returns the NATS name.
#[must_use]
pub fn to_bytes(subject: &Subject) -> Bytes {
    let mut out = BytesMut::with_capacity(subject.as_bytes().len());
    write(subject, &mut out);
    out.freeze()
}

/// Returns `true` if the NATS name and the canonical form of `text` differ only in their separators.
/// `on_separator` gets the position of each.
#[inline]
fn is_plain(text: &[u8], separator: u8, mut on_separator: impl FnMut(usize)) -> bool {
    static SPECIAL: ByteSet = ByteSet::of(b"./%*>+# \t\r\n\0");
    let mut token_start = 0;
    for (at, &byte) in text.iter().enumerate() {
        if SPECIAL.contains(byte) {
            if byte != separator || at == token_start {
                return false;
            }
            on_separator(at);
            token_start = at + 1;
        }
    }
    token_start < text.len()
}

/// Appends the canonical form of one literal token, which must be UTF-8 without NUL.
pub(crate) fn read_token(text: &[u8], canonical: &mut BytesMut) -> Result<(), SubjectError> {
    match text {
        b"" => return Err(SubjectError::EmptyToken),
        b"*" | b">" => return Err(SubjectError::Wildcard),
        _ => {}
    }
    if let Some(&blank) = text.iter().find(|&&byte| is_blank(byte)) {
        return Err(SubjectError::Byte(blank));
    }

    match WHOLE.decode_whole(text) {
        // `%00` is the empty token.
        Some(WholeToken::Byte(0)) => {}
        Some(WholeToken::Byte(byte)) => CANONICAL.encode(&[byte], canonical),
        Some(WholeToken::Text(raw)) => CANONICAL.encode(&raw, canonical),
        None => CANONICAL.encode(&INSIDE.decode(text), canonical),
    }
    Ok(())
}

/// Appends one token, given in canonical form.
pub(crate) fn write_token(token: &[u8], out: &mut BytesMut) {
    let raw = CANONICAL.decode(token);
    let whole = match &*raw {
        b"" => Some(0),
        b"*" => Some(b'*'),
        b">" => Some(b'>'),
        _ => None,
    };
    if !WHOLE.encode_whole(&raw, whole, out) {
        INSIDE.encode(&raw, out);
    }
}
