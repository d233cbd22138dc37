//! Subject transforms, in the syntax of nats-server's subject mappings.
//!
//! The source is a NATS filter. In the destination, a token is a literal, a final `>` for the tokens
//! that the source's `>` has matched, or a function. `i` is the number of a `*` of the source, from 1.
//!
//! | Function | Result |
//! |---|---|
//! | `$i`, `{{wildcard(i)}}` | The token |
//! | `{{partition(n, i, ..)}}` | The FNV-1a hash of the tokens, or of the subject, modulo `n` |
//! | `{{split(i, text)}}` | The non-empty parts of the token between occurrences of `text` |
//! | `{{splitFromLeft(i, n)}}`, `{{splitFromRight(i, n)}}` | Two tokens, divided after or before `n` bytes |
//! | `{{sliceFromLeft(i, n)}}`, `{{sliceFromRight(i, n)}}` | Tokens of `n` bytes each |
//! | `{{left(i, n)}}`, `{{right(i, n)}}` | The first or last `n` bytes |

use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;

use thiserror::Error;

use crate::filter::{Filter, WildcardScope};
use crate::render;
use crate::subject::{SUBJECT_BYTES_MAX, Subject, SubjectError};

/// Maximum length of the destination of a transform in bytes.
pub const DESTINATION_BYTES_MAX: usize = 4_096;

/// The reason why a transform is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransformError {
    /// The source is not a filter.
    #[error("the source of the transform is not a valid subject: {0}")]
    Source(SubjectError),
    /// The destination is malformed or does not fit the source. Contains the reason.
    #[error("the destination of the transform is invalid: {0}")]
    Destination(String),
}

/// A rule that maps the subjects that match a filter to other subjects. Clones share it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectTransform(Arc<Rule>);

#[derive(Debug, PartialEq, Eq)]
struct Rule {
    source_text: String,
    destination_text: String,
    source: Filter,
    destination: Filter,
    parts: Vec<Part>,
}

/// One token of the destination. The numbers are positions of tokens in the subject.
#[derive(Debug, PartialEq, Eq)]
enum Part {
    Literal(String),
    /// The tokens from this one on.
    Rest(usize),
    Token(usize),
    Partition(NonZeroU32, Vec<usize>),
    Split(usize, String),
    Cut(usize, Cut, NonZeroUsize),
}

/// The functions that divide a token at byte positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    SplitFromLeft,
    SplitFromRight,
    SliceFromLeft,
    SliceFromRight,
    Left,
    Right,
}

impl SubjectTransform {
    /// Parses a transform. An empty source means `>`. Unlike in a subscription, a leading wildcard
    /// also matches subjects that start with `$`.
    ///
    /// # Errors
    ///
    /// Returns [`TransformError`] if either text is malformed, a function refers to a wildcard that
    /// the source does not have, or only one of the two ends with `>`.
    pub fn parse(source: &str, destination: &str) -> Result<Self, TransformError> {
        let pattern = if source.is_empty() { ">" } else { source };
        let filter = Filter::nats(pattern.as_bytes()).map_err(TransformError::Source)?;

        let parts = parse_destination(pattern, destination)?;
        let output_filter = filter_of_results(&parts)?;
        for (index, part) in parts.iter().enumerate() {
            if let Part::Literal(text) = part {
                render::nats::parse(text.as_bytes())
                    .map_err(|error| invalid(&error.to_string()))?;
            } else if matches!(part, Part::Rest(_)) && index + 1 < parts.len() {
                return Err(invalid("'>' must be its last token"));
            }
        }

        Ok(Self(Arc::new(Rule {
            source_text: source.to_owned(),
            destination_text: destination.to_owned(),
            source: filter.with_scope(WildcardScope::All),
            destination: output_filter.with_scope(WildcardScope::All),
            parts,
        })))
    }

    /// Returns the transformed subject. The result is `None` if the source does not match, or if
    /// the functions produce no valid subject.
    ///
    /// It is also `None` if the subject or the result is that of a reply that waits for the link of a
    /// site, because only its subject protects such a reply (ADR 161).
    pub fn apply(&self, subject: &Subject) -> Option<Subject> {
        if subject.is_site_reply() || !self.0.source.matches(subject) {
            return None;
        }

        let name = render::nats::to_bytes(subject);
        let tokens: Vec<&[u8]> = name.split(|byte| *byte == b'.').collect();
        let mut out = Vec::with_capacity(name.len() + self.0.destination_text.len());
        for part in &self.0.parts {
            part.write(&name, &tokens, &mut out)?;
            if out.len() > SUBJECT_BYTES_MAX {
                return None;
            }
        }

        // Each token is followed by a dot.
        out.pop();
        render::nats::parse(&out).ok().filter(|result| !result.is_site_reply())
    }

    /// Returns the filter of the subjects that are transformed.
    pub fn source(&self) -> &Filter {
        &self.0.source
    }

    /// Returns a filter that matches every result.
    pub fn destination(&self) -> &Filter {
        &self.0.destination
    }

    /// Returns the source as it was written.
    pub fn source_text(&self) -> &str {
        &self.0.source_text
    }

    /// Returns the destination as it was written.
    pub fn destination_text(&self) -> &str {
        &self.0.destination_text
    }

    /// Returns the approximate heap memory of the transform in bytes.
    pub fn memory(&self) -> usize {
        let rule = &*self.0;
        size_of::<Rule>()
            + 2 * rule.source_text.len()
            + 8 * rule.destination_text.len()
            + size_of_val(&rule.parts[..])
    }
}

fn invalid(reason: &str) -> TransformError {
    TransformError::Destination(reason.to_owned())
}

/// Parses the tokens of a destination, which refer to the wildcards of the NATS filter `source`.
fn parse_destination(source: &str, destination: &str) -> Result<Vec<Part>, TransformError> {
    if destination.len() > DESTINATION_BYTES_MAX {
        return Err(invalid("it is longer than 4,096 bytes"));
    }
    let rest_position = source.split('.').position(|token| token == ">");
    let ends_with_rest = destination.rsplit('.').next() == Some(">");
    if rest_position.is_some() != ends_with_rest {
        return Err(invalid("it must end with '>' exactly if the source does"));
    }

    let mut wildcards = Vec::new();
    for (position, token) in source.split('.').enumerate() {
        if token == "*" {
            wildcards.push(position);
        }
    }

    let parse_token = |token: &str| match (token, rest_position) {
        (">", Some(position)) => Ok(Part::Rest(position)),
        _ => Part::parse(token, &wildcards)
            .ok_or_else(|| invalid(&format!("the token {token:?} is not a valid function"))),
    };
    destination.split('.').map(parse_token).collect()
}

/// Returns a filter that matches every subject that the parts can produce.
fn filter_of_results(parts: &[Part]) -> Result<Filter, TransformError> {
    let mut tokens: Vec<&str> = parts.iter().map(Part::shape).collect();
    // The tokens after a part of unknown length have no fixed position.
    if let Some(index) = tokens.iter().position(|token| *token == ">") {
        tokens.truncate(index + 1);
    }
    Filter::nats(tokens.join(".").as_bytes()).map_err(|error| invalid(&error.to_string()))
}

/// Computes the 32-bit FNV-1a hash.
#[inline]
fn fnv1a<'a>(bytes: impl Iterator<Item = &'a u8>) -> u32 {
    const OFFSET_BASIS: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;
    bytes.fold(OFFSET_BASIS, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(PRIME))
}

impl Part {
    /// Parses a token. `wildcards` has the position of each `*` of the source. Returns `None` for
    /// an invalid function, or a reference to a wildcard that the source lacks.
    fn parse(token: &str, wildcards: &[usize]) -> Option<Self> {
        // The destination numbers the wildcards from 1.
        let position = |number: &str| {
            let index = number.parse::<usize>().ok()?.checked_sub(1)?;
            wildcards.get(index).copied()
        };

        if let Some(number) = token.strip_prefix('$')
            && number.parse::<usize>().is_ok()
        {
            return position(number).map(Self::Token);
        }
        let Some(call) = token.strip_prefix("{{").and_then(|rest| rest.strip_suffix("}}")) else {
            return Some(Self::Literal(token.to_owned()));
        };

        let (name, arguments) = call.trim().strip_suffix(')')?.split_once('(')?;
        let arguments: Vec<&str> = arguments.split(',').map(str::trim).collect();
        let cut = match (&name.trim().to_ascii_lowercase()[..], &arguments[..]) {
            ("wildcard", [index]) => return position(index).map(Self::Token),
            ("partition", [count, indexes @ ..]) => {
                let positions = indexes.iter().map(|index| position(index));
                let positions = positions.collect::<Option<_>>()?;
                return Some(Self::Partition(count.parse().ok()?, positions));
            }
            ("split", [index, text]) if !text.is_empty() && !text.contains(' ') => {
                return Some(Self::Split(position(index)?, (*text).to_owned()));
            }
            ("splitfromleft", _) => Cut::SplitFromLeft,
            ("splitfromright", _) => Cut::SplitFromRight,
            ("slicefromleft", _) => Cut::SliceFromLeft,
            ("slicefromright", _) => Cut::SliceFromRight,
            ("left", _) => Cut::Left,
            ("right", _) => Cut::Right,
            _ => return None,
        };

        let [index, size] = arguments[..] else { return None };
        Some(Self::Cut(position(index)?, cut, size.parse().ok()?))
    }

    /// Returns the filter token that matches the results.
    fn shape(&self) -> &str {
        match self {
            Self::Literal(text) => text,
            Self::Token(_) | Self::Partition(..) | Self::Cut(_, Cut::Left | Cut::Right, _) => "*",
            Self::Rest(_) | Self::Split(..) | Self::Cut(..) => ">",
        }
    }

    /// Appends this part's result for the subject `name`, which consists of `tokens`. Each appended
    /// token is followed by a dot. Returns `None` if the part produces no token.
    fn write(&self, name: &[u8], tokens: &[&[u8]], out: &mut Vec<u8>) -> Option<()> {
        let start = out.len();
        let mut push = |token: &[u8]| {
            if !token.is_empty() {
                out.extend_from_slice(token);
                out.push(b'.');
            }
        };

        match self {
            Self::Literal(text) => push(text.as_bytes()),
            Self::Rest(from) => tokens.get(*from..)?.iter().copied().for_each(push),
            Self::Token(position) => push(tokens.get(*position)?),
            Self::Partition(count, positions) => {
                let hash = if positions.is_empty() {
                    fnv1a(name.iter())
                } else {
                    let chosen = positions.iter().filter_map(|index| tokens.get(*index).copied());
                    fnv1a(chosen.flatten())
                };
                push((hash % *count).to_string().as_bytes());
            }
            Self::Split(position, separator) => {
                let token = std::str::from_utf8(tokens.get(*position)?).ok()?;
                token.split(separator.as_str()).for_each(|piece| push(piece.as_bytes()));
            }
            Self::Cut(position, cut, size) => {
                let token = *tokens.get(*position)?;
                let (head, after_head) = token.split_at(size.get().min(token.len()));
                let (before_tail, tail) = token.split_at(token.len().saturating_sub(size.get()));
                match cut {
                    Cut::SplitFromLeft => {
                        push(head);
                        push(after_head);
                    }
                    Cut::SplitFromRight => {
                        push(before_tail);
                        push(tail);
                    }
                    Cut::SliceFromLeft => token.chunks(size.get()).for_each(push),
                    Cut::SliceFromRight => token.rchunks(size.get()).rev().for_each(push),
                    Cut::Left => push(head),
                    Cut::Right => push(tail),
                }
            }
        }

        if out.len() > start { Some(()) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(name: &str) -> Subject {
        render::nats::parse(name.as_bytes()).unwrap()
    }

    #[test]
    fn transform_neither_renames_nor_produces_the_reply_of_a_site() {
        for (source, destination, input) in [
            (">", "loot.>", "_sync.reply.s1.a"),
            ("a.>", "_sync.reply.>", "a.s1.a"),
            ("a.>", ">", "a._sync.reply.s1.a"),
        ] {
            let transform = SubjectTransform::parse(source, destination).unwrap();
            assert_eq!(transform.apply(&subject(input)), None, "{destination}");
        }
    }

    #[test]
    fn transform_applies_each_function() {
        for (source, destination, input, output) in [
            ("", "x.>", "$KV.b.k", "x.$KV.b.k"),
            ("a.*.*.>", "$2.{{ Wildcard(1) }}.>", "a.b.c.d.e", "c.b.d.e"),
            ("a", "$KV.b", "a", "$KV.b"),
            ("*", "{{partition(1000,1)}}.$1", "a", "220.a"),
            ("*", "{{partition(1000)}}", "a", "220"),
            ("*", "{{split(1,-)}}.z", "-a--b-", "a.b.z"),
            ("*", "{{splitFromLeft(1,2)}}", "12345", "12.345"),
            ("*", "{{splitFromRight(1,2)}}", "12345", "123.45"),
            ("*", "{{splitFromRight(1,9)}}", "12345", "12345"),
            ("*", "{{sliceFromLeft(1,2)}}", "12345", "12.34.5"),
            ("*", "{{sliceFromRight(1,2)}}", "12345", "1.23.45"),
            ("*", "{{left(1,2)}}.{{right(1,9)}}", "12345", "12.12345"),
        ] {
            let transform = SubjectTransform::parse(source, destination).unwrap();
            assert_eq!(transform.apply(&subject(input)), Some(subject(output)), "{destination}");
            assert!(transform.destination().matches(&subject(output)), "{destination}");
        }
    }

    #[test]
    fn transform_gives_nothing_without_a_match_or_a_valid_result() {
        let transform = SubjectTransform::parse("a.*", "{{split(1,-)}}.{{left(1,1)}}").unwrap();
        for input in ["b.c", "a.--", "a.é"] {
            assert_eq!(transform.apply(&subject(input)), None, "{input}");
        }
    }

    #[test]
    fn malformed_transform_is_rejected() {
        assert!(matches!(SubjectTransform::parse("a..b", "c"), Err(TransformError::Source(_))));
        let functions = ["$2", "$0", "{{left(1,0)}}", "{{partition(0,1)}}", "{{random(3)}}"];
        let pairs = [("a.>", "b"), ("a", "b.>"), (">", ">.a.>"), ("*", "*"), ("a", "")];
        for (source, destination) in functions.map(|text| ("*", text)).into_iter().chain(pairs) {
            let parsed = SubjectTransform::parse(source, destination);
            assert!(matches!(parsed, Err(TransformError::Destination(_))), "{destination}");
        }
    }
}
