//! Kafka topic names: tokens separated by dots, in the alphabet `A-Z a-z 0-9 . _ -`.
//!
//! Any other byte inside a token is escaped as `_xHH`. Kafka forbids the empty name, `.` and `..`,
//! so these get the suffix `_x00`. A name whose escapes do not decode to UTF-8 without NUL has no
//! corresponding subject.

use bytes::{Bytes, BytesMut};

use super::{RenderError, extend_replaced, finish, read_dotted, write_dotted};
use crate::escape::Escape;
use crate::subject::{CANONICAL, Subject, SubjectError};

/// Maximum length of a topic name in bytes.
pub const TOPIC_BYTES_MAX: usize = 249;

/// The suffix of a name that would otherwise be empty, `.` or `..`.
const ENDING: &[u8] = b"_x00";

const INSIDE: Escape = Escape::new(b"_x", b"5F", |byte| !is_in_alphabet(byte));

fn is_in_alphabet(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-'
}

fn is_forbidden(name: &[u8]) -> bool {
    matches!(name, b"" | b"." | b"..")
}

/// Parses a topic name.
///
/// # Errors
///
/// Returns [`SubjectError`] if Kafka does not allow the name or it has no corresponding subject.
pub fn parse(name: &[u8]) -> Result<Subject, SubjectError> {
    if name.len() > TOPIC_BYTES_MAX {
        return Err(SubjectError::TooLong(TOPIC_BYTES_MAX));
    }
    if is_forbidden(name) {
        return Err(SubjectError::Empty);
    }
    if let Some(&byte) = name.iter().find(|&&byte| byte != b'.' && !is_in_alphabet(byte)) {
        return Err(SubjectError::Byte(byte));
    }

    // `write` adds the suffix to a name that Kafka forbids. There it is not an escape.
    let forbidden_stem = name.strip_suffix(ENDING).filter(|stem| is_forbidden(stem));
    let has_escapes = name.windows(2).any(|pair| pair == b"_x");
    if has_escapes && forbidden_stem.is_none() {
        return read_dotted(name, read_token);
    }

    let tokens = forbidden_stem.unwrap_or(name);
    let mut canonical = BytesMut::with_capacity(tokens.len());
    extend_replaced(&mut canonical, tokens, b'.', b'/');
    finish(canonical)
}

/// Appends the topic name to `out`, which is unchanged on error.
///
/// # Errors
///
/// Returns [`RenderError::TooLong`] if the name exceeds [`TOPIC_BYTES_MAX`].
pub fn write(subject: &Subject, out: &mut BytesMut) -> Result<(), RenderError> {
    let canonical = subject.as_bytes();
    let start = out.len();
    let plain = canonical.iter().all(|&byte| byte == b'/' || is_in_alphabet(byte))
        && !canonical.windows(2).any(|pair| pair == b"_x");
    if plain {
        extend_replaced(out, canonical, b'/', b'.');
    } else {
        write_dotted(subject, out, write_token);
    }

    if out.get(start..).is_some_and(is_forbidden) {
        out.extend_from_slice(ENDING);
    }
    if out.len() - start > TOPIC_BYTES_MAX {
        out.truncate(start);
        return Err(RenderError::TooLong(TOPIC_BYTES_MAX));
    }
    Ok(())
}

/// Returns the topic name.
///
/// # Errors
///
/// See [`write()`].
pub fn to_bytes(subject: &Subject) -> Result<Bytes, RenderError> {
    let mut out = BytesMut::with_capacity(subject.as_bytes().len());
    write(subject, &mut out)?;
    Ok(out.freeze())
}

fn read_token(text: &[u8], canonical: &mut BytesMut) -> Result<(), SubjectError> {
    let raw = INSIDE.decode(text);
    let raw = std::str::from_utf8(&raw).map_err(|_| SubjectError::NotUtf8)?;
    if raw.contains('\0') {
        return Err(SubjectError::NotCanonical);
    }
    CANONICAL.encode(raw.as_bytes(), canonical);
    Ok(())
}

fn write_token(token: &[u8], out: &mut BytesMut) {
    INSIDE.encode(&CANONICAL.decode(token), out);
}
