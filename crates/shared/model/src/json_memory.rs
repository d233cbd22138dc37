//! Estimates the memory of parsed JSON from its text, so that it can be charged before it is parsed.
//! The parsed form can be a hundred times as large as the text (ADR 107).
//!
//! The estimate does not hold for a text with a [`ReservedKey`], which must not be parsed.

/// The first node of an object's B-tree, which has room for eleven fields.
const OBJECT_BYTES: usize = 640;
/// The first allocation of an array, which has room for four items.
const ARRAY_BYTES: usize = 128;
/// An item, a key or a value in a container that is half full.
const SLOT_BYTES: usize = 64;

/// The number of copies of a parsed request that its handler can have at the same time.
pub const HANDLER_COPIES: usize = 4;

/// Estimates a text that arrives in parts.
#[derive(Clone, Copy, Debug, Default)]
pub struct JsonEstimator {
    in_string: bool,
    is_escaped: bool,
}

impl JsonEstimator {
    /// Returns the bytes that the next part of the text adds to the parsed form.
    pub fn add(&mut self, part: &[u8]) -> usize {
        let mut bytes = part.len();
        for byte in part {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => self.is_escaped = *byte == b'\\',
                b'{' => bytes = bytes.saturating_add(OBJECT_BYTES),
                b'[' => bytes = bytes.saturating_add(ARRAY_BYTES),
                b',' | b':' => bytes = bytes.saturating_add(SLOT_BYTES),
                _ => {}
            }
        }
        bytes
    }
}

/// Returns the approximate memory of a text when it is parsed, in bytes.
pub fn parsed_bytes(json: &[u8]) -> usize {
    JsonEstimator::default().add(json)
}

/// The key of [`ReservedKey`].
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// A text has the key whose string `serde_json::Value` parses as JSON again, with a new limit on the
/// nesting. Such strings can contain each other, so a small text could overflow the stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the JSON key {RESERVED_KEY} is reserved; rename it")]
pub struct ReservedKey;

#[derive(Clone, Copy, Debug, Default)]
enum Position {
    #[default]
    OutsideString,
    InString,
    AfterBackslash,
    /// In an escape of the form `\u0024`, after this many digits.
    InCode {
        digits: u8,
        code: u32,
    },
}

/// Looks for the [`ReservedKey`] in a text that arrives in parts.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyChecker {
    position: Position,
    /// The length of the last string, as long as it is a prefix of the key.
    matched_len: Option<usize>,
}

impl KeyChecker {
    /// Checks the next part of the text.
    ///
    /// # Errors
    ///
    /// Fails if an object has the reserved key, with or without escapes.
    pub fn check(&mut self, part: &[u8]) -> Result<(), ReservedKey> {
        for &byte in part {
            self.position = match (self.position, byte) {
                (Position::OutsideString, b':') if self.matched_len == Some(RESERVED_KEY.len()) => {
                    return Err(ReservedKey);
                }
                (Position::OutsideString, b'"') => {
                    self.matched_len = Some(0);
                    Position::InString
                }
                (Position::OutsideString, _) | (Position::InString, b'"') => {
                    Position::OutsideString
                }

                (Position::InString, b'\\') => Position::AfterBackslash,
                (Position::InString, _) => self.match_char(byte.into()),
                (Position::AfterBackslash, b'u') => Position::InCode { digits: 0, code: 0 },
                // A short escape such as `\n` never stands for a character of the reserved key.
                // Neither does a backslash occur in the key, so it can represent all of them.
                (Position::AfterBackslash, _) => self.match_char(b'\\'.into()),

                (Position::InCode { digits, code }, _) => {
                    let code = code * 16 + char::from(byte).to_digit(16).unwrap_or(0);
                    let digits = digits + 1;
                    if digits == 4 {
                        self.match_char(code)
                    } else {
                        Position::InCode { digits, code }
                    }
                }
            };
        }
        Ok(())
    }

    /// Compares the next character of the current string with the key. Returns the next position.
    fn match_char(&mut self, code: u32) -> Position {
        let expected = |index: usize| RESERVED_KEY.as_bytes().get(index).copied().map(u32::from);
        self.matched_len = match self.matched_len {
            Some(length) if expected(length) == Some(code) => Some(length + 1),
            Some(_) | None => None,
        };
        Position::InString
    }
}

/// Checks a client's text before it is parsed into a `serde_json::Value`.
///
/// # Errors
///
/// Fails if an object has the reserved key, with or without escapes.
pub fn check_keys(json: &[u8]) -> Result<(), ReservedKey> {
    let can_have_key = json.contains(&b'$') || json.contains(&b'\\');
    if can_have_key { KeyChecker::default().check(json) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_key_is_found_with_escapes_however_the_text_is_split() {
        let json = br#"{"a\"":"\\","\u0024serde_json\u003A:private::RawValue" :"1"}"#;
        for at in 0..json.len() {
            let mut checker = KeyChecker::default();
            let found = checker.check(&json[..at]).and_then(|()| checker.check(&json[at..]));
            assert_eq!(found, Err(ReservedKey));
        }
        assert_eq!(check_keys(json), Err(ReservedKey));
    }

    #[test]
    fn reserved_key_is_allowed_in_values_and_in_longer_keys() {
        let key = RESERVED_KEY;
        let json = format!(r#"{{"a":"{key}","{key}s":"{{\"{key}\":1}}","_{key}":1}}"#);
        assert_eq!(check_keys(json.as_bytes()), Ok(()));
    }

    #[test]
    fn only_structure_outside_strings_counts_however_the_text_is_split() {
        let json = br#"{"a\"{,":["\\",1]}"#;
        let expected = json.len() + OBJECT_BYTES + ARRAY_BYTES + 2 * SLOT_BYTES;
        for at in 0..json.len() {
            let mut estimator = JsonEstimator::default();
            assert_eq!(estimator.add(&json[..at]) + estimator.add(&json[at..]), expected);
        }
    }
}
