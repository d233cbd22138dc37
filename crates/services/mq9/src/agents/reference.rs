//! The references that stand for the large strings, arrays and objects in the JSON of a task.
//!
//! ```text
//! "$mq9.text.IDS$"    ["$mq9.items.IDS$"]    {"$mq9.fields.IDS$":0}
//! ```
//!
//! The chunks with these ids have the JSON text between the outer quotes or brackets. A value keeps
//! its type and its place, so tool schemas, workflows and A2A parts need not know about references.

use std::fmt;
use std::ops::Range;

use super::idempotency::hash_96_bits;

const PREFIX: &str = "$mq9.";
/// The number of hexadecimal digits of an id or a receipt.
const ID_DIGITS: usize = 24;

fn parse_hash(digits: &[u8]) -> Option<u128> {
    let digits = str::from_utf8(digits).ok().filter(|digits| digits.len() == ID_DIGITS)?;
    u128::from_str_radix(digits, 16).ok()
}

/// The name of a chunk in references. It is the hash of the chunk's receipt, and is no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkId(u128);

impl ChunkId {
    pub(super) fn parse(digits: &[u8]) -> Option<Self> {
        parse_hash(digits).map(Self)
    }

    /// Parses ids that follow each other without a separator.
    fn parse_all(ids: &str) -> Option<Vec<Self>> {
        ids.as_bytes().chunks(ID_DIGITS).map(Self::parse).collect()
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:024x}", self.0)
    }
}

/// The proof that a client has the content of a chunk.
///
/// Only the reply to an upload contains it. It cannot be computed from the id, so a worker cannot
/// pass on a chunk whose id a caller has chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkReceipt(u128);

impl ChunkReceipt {
    /// Returns the receipt of an upload. `task` is the task for whose replies it is stored.
    pub(super) fn new(owner: &str, task: Option<&str>, data: &[u8]) -> Self {
        Self(hash_96_bits([owner.as_bytes(), task.unwrap_or_default().as_bytes(), data]))
    }

    /// Parses receipts that follow each other without a separator, and returns their chunks.
    pub(super) fn chunks_of(receipts: &str) -> Option<Vec<ChunkId>> {
        let receipts = receipts.as_bytes().chunks(ID_DIGITS);
        receipts.map(|digits| Some(Self(parse_hash(digits)?).id())).collect()
    }

    pub(super) fn id(self) -> ChunkId {
        ChunkId(hash_96_bits([&self.0.to_be_bytes()[..]]))
    }
}

impl fmt::Display for ChunkReceipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:024x}", self.0)
    }
}

/// The content for which a reference stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Characters of a string.
    Text,
    /// The items of an array.
    Items,
    /// The fields of an object.
    Fields,
}

/// The chunks of one string, array or object. It is displayed as the JSON that replaces the content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The type of the content.
    pub content: Content,
    /// The chunks in order.
    pub chunks: Vec<ChunkId>,
}

impl Reference {
    /// Returns the references in a text, each with the range from its first `$` to its last.
    pub fn find_all(json: &[u8]) -> impl Iterator<Item = (Range<usize>, Self)> {
        memchr::memmem::find_iter(json, PREFIX).filter_map(move |start| {
            let rest = &json[start + PREFIX.len()..];
            let inner = str::from_utf8(&rest[..memchr::memchr(b'$', rest)?]).ok()?;
            let (content, ids) = match inner.split_once('.').filter(|(_, ids)| !ids.is_empty())? {
                ("text", ids) => (Content::Text, ids),
                ("items", ids) => (Content::Items, ids),
                ("fields", ids) => (Content::Fields, ids),
                _ => return None,
            };
            let end = start + PREFIX.len() + inner.len() + 1;
            Some((start..end, Self { content, chunks: ChunkId::parse_all(ids)? }))
        })
    }

    /// Returns the chunks of all references in a JSON text, also of those that escapes hide.
    pub fn chunks_in(json: &str) -> Vec<ChunkId> {
        Self::find_all(unescape(json).as_bytes()).flat_map(|(_, found)| found.chunks).collect()
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: String = self.chunks.iter().map(ChunkId::to_string).collect();
        match self.content {
            Content::Text => write!(f, "{PREFIX}text.{ids}$"),
            Content::Items => write!(f, r#""{PREFIX}items.{ids}$""#),
            Content::Fields => write!(f, r#""{PREFIX}fields.{ids}$":0"#),
        }
    }
}

/// Returns `true` if a JSON value is an array or object that has a reference in place of its members.
pub(super) fn is_stored_container(json: &str) -> bool {
    let members = json.strip_prefix(['[', '{']).unwrap_or_default().trim_start();
    let first = Reference::find_all(members.as_bytes()).next();
    // Only its opening quote precedes such a reference.
    first.is_some_and(|(range, found)| range.start == 1 && found.content != Content::Text)
}

/// Decodes the escapes such as `\u0024` in JSON text, with which a reference could be hidden from
/// [`Reference::find_all`]. The result is only suitable for that search.
fn unescape(json: &str) -> String {
    let mut pieces = json.split("\\u00");
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let code = piece.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        text.push(code.map_or('\\', char::from));
        text.push_str(if code.is_some() { &piece[2..] } else { piece });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_hide_no_reference() {
        assert_eq!(unescape(r"\u0024\u006Dq9\u002e \\u00$mq9. \u00"), r"$mq9. \\$mq9. \");
    }

    #[test]
    fn reference_is_found_among_similar_texts() {
        let reference = Reference { content: Content::Items, chunks: vec![ChunkId(1), ChunkId(2)] };
        let json = format!(r#"[{reference},"$mq9.AI.x","$mq9.text.$","$mq9.text.12$","$mq9."]"#);
        assert_eq!(Reference::find_all(json.as_bytes()).collect::<Vec<_>>(), [(2..62, reference)]);
    }
}
