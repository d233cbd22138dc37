//! The layout of a key-value bucket (NATS ADR-8), for the HTTP API.
//!
//! NATS clients implement the key-value store themselves, so the server must use the same layout:
//!
//! ```text
//! KV_<bucket>          the stream, whose sequence numbers are the revisions
//! $KV.<bucket>.<key>   the revisions of a key; a deletion is an empty one with `KV-Operation`
//! ```

use broker_api::{Publish, Rollup, StreamDetails, StreamWrite};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Record;
use model::render;
use model::subject::Subject;

use crate::monitoring::stream_config;
use crate::objects::{captured_publish, is_token, with_headers};

/// The prefix of the streams that are buckets.
pub const STREAM_PREFIX: &str = "KV_";
/// Maximum number of revisions per key that NATS clients accept.
pub const HISTORY_MAX: u32 = 64;

const OPERATION_HEADER: &str = "KV-Operation";
/// The header of the markers that the server writes when the last revision of a key expires.
const MARKER_HEADER: &str = "Nats-Marker-Reason";

/// What a revision does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It sets the value.
    Put,
    /// It deletes the value, and the earlier revisions stay.
    Delete,
    /// It deletes the value with all earlier revisions.
    Purge,
}

impl Operation {
    /// Returns the operation of a stored record.
    pub fn of(record: &Record) -> Self {
        let value =
            |name: &str| record.headers.iter().find(|header| header.name == name)?.value.as_deref();
        match value(OPERATION_HEADER).or_else(|| value(MARKER_HEADER)) {
            Some(b"DEL" | b"Remove") => Self::Delete,
            Some(b"PURGE" | b"Purge" | b"MaxAge") => Self::Purge,
            Some(_) | None => Self::Put,
        }
    }
}

/// The settings of a new bucket.
#[derive(Clone, Copy, Debug)]
pub struct BucketSettings {
    /// The number of revisions that each key keeps.
    pub history: u32,
    /// The age in milliseconds at which a revision expires.
    pub max_age_ms: Option<u64>,
    /// The size of the bucket in bytes beyond which writes are rejected.
    pub max_bytes: Option<u64>,
    /// Maximum size of a value in bytes.
    pub max_value_bytes: Option<u64>,
    /// `true` if the bucket is kept only in memory.
    pub is_in_memory: bool,
}

/// The names of a bucket's stream and subjects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    name: String,
    /// The name in the subjects, which is that of the origin if the bucket is a mirror.
    subject_token: String,
}

/// Returns `true` if NATS clients can use a key.
pub fn is_valid_key(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-/_=".contains(&byte);
    key.split('.').all(|token| !token.is_empty() && token.bytes().all(is_allowed))
}

impl Bucket {
    /// Returns `None` unless the name has 1 to 245 letters, digits, `_` and `-`.
    pub fn parse(name: &str) -> Option<Self> {
        is_token(name).then(|| Self { name: name.to_owned(), subject_token: name.to_owned() })
    }

    /// Returns the bucket with the subjects that its stream has.
    #[must_use]
    pub fn stored_in(self, details: &StreamDetails) -> Self {
        let config = stream_config(details);
        let origin =
            config["mirror"]["name"].as_str().and_then(|it| it.strip_prefix(STREAM_PREFIX));
        Self { subject_token: origin.map_or(self.subject_token, str::to_owned), name: self.name }
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the name of the stream.
    pub fn stream(&self) -> String {
        format!("{STREAM_PREFIX}{}", self.name)
    }

    pub(crate) fn subject_name(&self, key: &str) -> String {
        format!("$KV.{}.{key}", self.subject_token)
    }

    /// Returns the subject of a key, or `None` if the key has an empty token or a wildcard.
    pub fn subject(&self, key: &str) -> Option<Subject> {
        render::nats::parse(self.subject_name(key).as_bytes()).ok()
    }

    /// Returns the filter for a key that can have the wildcards `*` and `>`.
    pub fn filter(&self, keys: &str) -> Option<Filter> {
        Filter::nats(self.subject_name(keys).as_bytes()).ok()
    }

    /// Returns the key of one of the bucket's subjects.
    pub fn key(subject: &Subject) -> String {
        let name = render::nats::to_bytes(subject);
        String::from_utf8_lossy(&name).splitn(3, '.').nth(2).unwrap_or_default().to_owned()
    }

    /// Returns the publish of a revision at the Unix time `now_ms`. With `expected`, it fails with
    /// `WrongEnd` unless that is the last revision of the key, or 0 for a key without any.
    pub fn publish(
        &self,
        subject: &Subject,
        operation: Operation,
        value: Bytes,
        expected: Option<u64>,
        now_ms: i64,
    ) -> Publish {
        let record = Record { value: Some(value), timestamp_ms: now_ms, ..Record::default() };
        let record = match operation {
            Operation::Put => record,
            Operation::Delete => with_headers(record, &[(OPERATION_HEADER, "DEL")]),
            Operation::Purge => {
                with_headers(record, &[(OPERATION_HEADER, "PURGE"), ("Nats-Rollup", "sub")])
            }
        };

        let write = StreamWrite {
            rollup: (operation == Operation::Purge).then_some(Rollup::Subject),
            // The offset after a record is that record's sequence number.
            expected_subject_end: expected.map(|revision| (Filter::literal(subject), revision)),
            ..StreamWrite::default()
        };
        captured_publish(self.stream().into(), subject, record, write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_through_its_subject() {
        let bucket = Bucket::parse("b").unwrap();
        for key in ["a", "a.b", "a/b.c=d", "/"] {
            assert!(is_valid_key(key), "{key}");
            assert_eq!(Bucket::key(&bucket.subject(key).unwrap()), key);
        }
        for key in ["", ".a", "a..b", "a.*", ">", "a b"] {
            assert!(!is_valid_key(key) && bucket.subject(key).is_none(), "{key}");
        }
    }
}
