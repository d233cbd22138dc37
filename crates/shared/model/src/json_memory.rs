//! Estimates the memory of parsed JSON from its text, so that it can be charged before it is parsed.
//! The parsed form can be a hundred times as large as the text (ADR 107).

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

#[cfg(test)]
mod tests {
    use super::*;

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
