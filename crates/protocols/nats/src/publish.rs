//! Converts the arguments of PUB and HPUB to addresses and records.

use broker_api::{Now, Publish};
use bytes::Bytes;
use model::limits::Limits;
use model::record::{Address, Exchange, Record};
use model::render;
use model::subject::Subject;

use crate::field_map;

/// Parses subjects and caches the last one, because most publishers repeat their subject.
#[derive(Debug, Default)]
pub(crate) struct SubjectReader {
    name: Vec<u8>,
    /// The subject of `name`. Sharing it needs an allocation, so it is set only when the name repeats.
    subject: Option<Subject>,
}

impl SubjectReader {
    /// Parses a subject. Returns `None` if it is not valid for publishing.
    #[inline(always)]
    pub(crate) fn read(&mut self, name: &[u8]) -> Option<Subject> {
        if self.name != name {
            name.clone_into(&mut self.name);
            self.subject = None;
            return render::nats::parse(name).ok();
        }
        if self.subject.is_none() {
            self.subject = render::nats::parse(name).ok();
        }
        self.subject.clone()
    }
}

/// The wildcard tokens and their escaped forms.
const WILDCARDS: [(&[u8], &[u8]); 2] = [(b"*", b"%2A"), (b">", b"%3E")];

/// Escapes the tokens `*` and `>`, so that the name is a literal subject.
pub(crate) fn escape_wildcards(name: &[u8]) -> Vec<u8> {
    replace_tokens(name, WILDCARDS)
}

/// Reverses [`escape_wildcards`].
pub(crate) fn unescape_wildcards(name: &[u8]) -> Vec<u8> {
    replace_tokens(name, WILDCARDS.map(|(plain, escaped)| (escaped, plain)))
}

fn replace_tokens(name: &[u8], pairs: [(&[u8], &[u8]); 2]) -> Vec<u8> {
    let tokens = name.split(|byte| *byte == b'.');
    let tokens = tokens
        .map(|token| pairs.iter().find(|(from, _)| *from == token).map_or(token, |&(_, to)| to));
    tokens.collect::<Vec<_>>().join(&b'.')
}

/// Returns the exchange for a subject: the private NATS exchange or the shared exchange.
pub(crate) fn exchange_of(subject: &Subject, private: &Exchange) -> Exchange {
    if subject.is_private() { private.clone() } else { Exchange::SHARED }
}

/// Parses a reply subject into an address.
pub(crate) fn reply_address(name: &[u8], private: &Exchange) -> Option<Address> {
    let subject = render::nats::parse(name).ok()?;
    Some(Address::Subject(exchange_of(&subject, private), subject))
}

#[inline(always)]
pub(crate) fn request(to: Address, record: Record, is_response: bool) -> Publish {
    let mut publish = Publish::new(to, record);
    publish.is_response = is_response;
    publish
}

/// Builds the record of a published message.
#[inline(always)]
pub(crate) fn record(
    headers: Option<&Bytes>,
    payload: Bytes,
    reply: Option<Address>,
    limits: &Limits,
    now: Now,
) -> Record {
    let mut record =
        Record { value: Some(payload), timestamp_ms: now.unix_ms, ..Record::default() };
    if let Some(block) = headers.filter(|block| !block.is_empty()) {
        field_map::read(&mut record, block, limits.max_headers, now.unix_ms);
    }
    if let Some(reply) = reply {
        record.properties_mut().reply_to = Some(reply);
    }
    record
}

#[cfg(test)]
mod tests {
    use super::{SubjectReader, render};

    #[test]
    fn cached_subject_equals_the_parsed_subject() {
        let names =
            ["a.b", "a.b", "a/b", "a.b", "a%2Fb", "a%2Fb", "%00", "*", "a..b", "a.b.", "", "x"];
        let mut reader = SubjectReader::default();
        for name in names {
            let fresh = render::nats::parse(name.as_bytes()).ok();
            assert_eq!(reader.read(name.as_bytes()), fresh, "{name:?}");
        }
    }
}
