//! Converts between routing keys, which are arbitrary bytes, and subjects, which are UTF-8 text
//! without NUL.
//!
//! Each byte that a subject cannot contain becomes the private-use character U+10FF00 plus its value.
//! In a word that has such a byte, `%` and these characters themselves are converted in the same way,
//! so that every key has its own subject.

use std::borrow::Cow;

use bytes::Bytes;
use model::render;
use model::subject::{Subject, SubjectError};

/// The character that stands for the byte 0.
const FIRST: u32 = 0x10_FF00;

/// Returns the byte that a character stands for.
fn byte_of(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).checked_sub(FIRST)?).ok()
}

/// Returns the bytes as text, unless they contain a byte or character that must be converted.
fn as_unconverted_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    if bytes.contains(&0) {
        return None;
    }
    let is_plain = text.is_ascii() || text.chars().all(|character| byte_of(character).is_none());
    is_plain.then_some(text)
}

/// Returns a routing key or a binding key as text that a subject or a filter can contain.
pub(crate) fn to_text(key: &[u8]) -> Cow<'_, [u8]> {
    if as_unconverted_text(key).is_some() {
        return Cow::Borrowed(key);
    }
    let convert = |byte: &u8| match byte {
        b'%' | 0 | 0x80.. => char::from_u32(FIRST + u32::from(*byte)).unwrap_or_default(),
        _ => char::from(*byte),
    };
    let words = key.split(|byte| *byte == b'.').map(|word| match as_unconverted_text(word) {
        Some(text) => text.to_owned(),
        None => word.iter().map(convert).collect(),
    });
    Cow::Owned(words.collect::<Vec<_>>().join(".").into_bytes())
}

/// Returns the subject of a routing key.
///
/// # Errors
///
/// Fails if the key has more words than a subject can have.
pub(crate) fn parse(key: &[u8]) -> Result<Subject, SubjectError> {
    render::amqp::parse(&to_text(key))
}

/// Returns the routing key of a subject. It is empty if it would exceed 255 bytes.
pub(crate) fn of_subject(subject: &Subject) -> Bytes {
    if subject.as_bytes().is_ascii() || as_unconverted_text(subject.as_bytes()).is_some() {
        return render::amqp::to_bytes(subject).unwrap_or_default();
    }

    // The key had bytes that a subject cannot hold, and special characters stand for them. Restore
    // those bytes word by word. A word without such characters is rendered as usual.
    let mut key = Vec::new();
    for (token, unescaped) in subject.tokens().zip(subject.plain_tokens()) {
        if as_unconverted_text(token).is_some() {
            let word = Subject::from_canonical(Bytes::copy_from_slice(token)).unwrap_or_default();
            key.extend(render::amqp::to_bytes(&word).unwrap_or_default());
        } else {
            for character in String::from_utf8_lossy(&unescaped).chars() {
                match byte_of(character) {
                    Some(byte) => key.push(byte),
                    None => key.extend(character.encode_utf8(&mut [0; 4]).bytes()),
                }
            }
        }
        key.push(b'.');
    }

    // The last word needs no separator.
    key.pop();
    if key.len() > render::amqp::ROUTING_KEY_BYTES_MAX { Bytes::new() } else { key.into() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn routing_key_round_trips(parts in proptest::collection::vec(0_usize..10, 0..50)) {
            let all: [&[u8]; 10] = [
                b".", b"\0", b"\xff", b"%2E", b"%2F", b"a/", b"#", b"%", "é".as_bytes(),
                "\u{10FF41}".as_bytes(),
            ];
            let key: Vec<u8> = parts.iter().flat_map(|at| all[*at]).copied().collect();
            prop_assert_eq!(&of_subject(&parse(&key).expect("few words"))[..], &key[..]);
        }
    }
}
