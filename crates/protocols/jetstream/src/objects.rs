//! The layout of an object store (NATS ADR-20), for the HTTP API.
//!
//! NATS clients implement the object store themselves, so the server must use the same layout:
//!
//! ```text
//! OBJ_<bucket>                       the stream
//! $O.<bucket>.C.<nuid>               the chunks of one version of an object, in order
//! $O.<bucket>.M.<name in base64url>  the metadata, which replaces the previous one
//! ```

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use broker_api::{
    AckLevel, BoxedExtras, Publish, Rollup, StreamDeclaration, StreamRef, StreamWrite,
};
use bytes::Bytes;
use model::fields::SourceProtocol;
use model::filter::Filter;
use model::record::{Address, Exchange, Header, RawProperties, Record};
use model::render;
use model::subject::Subject;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::ApiError;
use crate::json::{Timestamp, is_default, parse};
use crate::name::StreamName;
use crate::streams::StreamConfig;

/// The prefix of the streams that are buckets.
pub const STREAM_PREFIX: &str = "OBJ_";
/// The default size of a chunk in bytes.
pub const CHUNK_BYTES: usize = 128 << 10;
/// Maximum length of an object name in bytes.
pub const NAME_BYTES_MAX: usize = 2_048;
/// Maximum length of a bucket name and of a nuid.
const TOKEN_BYTES_MAX: usize = 245;
/// The exchange of the subjects that start with `$`.
pub(crate) const PRIVATE_EXCHANGE: &str = "nats";

/// The metadata of an object. Fields that the server does not use are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ObjectMeta {
    /// The name.
    pub name: String,
    /// The description.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// The chunk size, or the target of a link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub options: Option<ObjectOptions>,
    /// The bucket.
    pub bucket: String,
    /// The id of this version, which is the last token of its chunks' subject.
    pub nuid: String,
    /// The size in bytes.
    pub size: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The result of [`digest`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// `true` if the object was deleted.
    #[serde(skip_serializing_if = "is_default")]
    pub deleted: bool,
}

/// The options in the metadata of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ObjectOptions {
    /// The object that this one stands for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<ObjectLink>,
    /// The size in bytes that no chunk exceeds. Any chunk can be smaller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_chunk_size: Option<u64>,
}

/// The target of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ObjectLink {
    /// The bucket.
    pub bucket: String,
    /// The object. A link to a whole bucket has none.
    pub name: Option<String>,
}

impl ObjectMeta {
    /// Parses a metadata record. Returns `None` if it is malformed.
    pub fn parse(record: &Record) -> Option<Self> {
        parse(record.value.as_deref().filter(|value| !value.is_empty())?).ok()
    }

    /// Returns the target, if the object is a link.
    pub fn link(&self) -> Option<&ObjectLink> {
        self.options.as_ref()?.link.as_ref()
    }
}

/// Formats the SHA-256 hash of an object for [`ObjectMeta::digest`].
pub fn digest(sha256: &[u8]) -> String {
    format!("SHA-256={}", URL_SAFE.encode(sha256))
}

pub(crate) fn is_token(text: &str) -> bool {
    (1..=TOKEN_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}

/// Gives a record the headers that a NATS client would send with it.
pub(crate) fn with_headers(mut record: Record, fields: &[(&'static str, &'static str)]) -> Record {
    let mut block = "NATS/1.0\r\n".to_owned();
    for &(name, value) in fields {
        block.extend([name, ": ", value, "\r\n"]);
        record.headers.push(Header { name: name.into(), value: Some(value.into()) });
    }
    let block = (block + "\r\n").into();
    record.properties_mut().raw = Some(RawProperties { protocol: SourceProtocol::Nats, block });
    record
}

/// Returns a publish to a subject that starts with `$`, which `stream` must store.
pub(crate) fn captured_publish(
    stream: Bytes,
    subject: &Subject,
    record: Record,
    write: StreamWrite,
) -> Publish {
    let to = Address::Subject(Exchange::named(PRIVATE_EXCHANGE), subject.clone());
    let write = StreamWrite { expected_stream: Some((stream, 0)), ..write };
    Publish {
        ack_level: AckLevel::Captured,
        extras: BoxedExtras::of_write(Some(Box::new(write))),
        ..Publish::new(to, record)
    }
}

/// A valid bucket name, from which the names of its stream and its subjects follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketName(String);

impl BucketName {
    /// Returns `None` unless the name has 1 to 245 letters, digits, `_` and `-`.
    pub fn parse(name: &str) -> Option<Self> {
        is_token(name).then(|| Self(name.to_owned()))
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of the stream.
    pub fn stream(&self) -> Bytes {
        format!("{STREAM_PREFIX}{}", self.0).into()
    }

    /// Returns the reference to the stream in broker requests.
    pub fn stream_ref(&self) -> StreamRef {
        StreamRef::Name(self.stream())
    }

    /// Returns the stream that a NATS client would create for these limits.
    ///
    /// # Errors
    ///
    /// Fails if a limit is out of range.
    pub fn declaration(
        &self,
        max_bytes: Option<u64>,
        max_age_ms: Option<u64>,
    ) -> Result<StreamDeclaration, ApiError> {
        let name = format!("{STREAM_PREFIX}{}", self.0);
        let config = json!({
            "name": name,
            "subjects": [format!("$O.{}.C.>", self.0), format!("$O.{}.M.>", self.0)],
            "max_bytes": max_bytes,
            "max_age": max_age_ms.map(|ms| ms.saturating_mul(1_000_000)),
            "discard": "new",
            "allow_rollup_hdrs": true,
            "allow_direct": true,
        });

        let config = parse::<StreamConfig>(config.to_string().as_bytes())?.normalized()?;
        config.declaration(&StreamName::parse(&name), &Exchange::named(PRIVATE_EXCHANGE))
    }

    /// Returns the filter for the metadata of all objects.
    pub fn meta_filter(&self) -> Option<Filter> {
        Filter::nats(format!("$O.{}.M.>", self.0).as_bytes()).ok()
    }

    /// Returns the subject of an object's metadata, or `None` if the name is empty or too long.
    pub fn meta_subject(&self, name: &str) -> Option<Subject> {
        let token = (1..=NAME_BYTES_MAX).contains(&name.len()).then(|| URL_SAFE.encode(name))?;
        render::nats::parse(format!("$O.{}.M.{token}", self.0).as_bytes()).ok()
    }

    /// Returns the subject of the chunks of one version, or `None` if the nuid is not a token.
    pub fn chunk_subject(&self, nuid: &str) -> Option<Subject> {
        let subject = is_token(nuid).then(|| format!("$O.{}.C.{nuid}", self.0))?;
        render::nats::parse(subject.as_bytes()).ok()
    }

    /// Returns the publish of a chunk.
    pub fn publish_chunk(&self, subject: &Subject, chunk: Bytes) -> Publish {
        let record = Record { value: Some(chunk), ..Record::default() };
        captured_publish(self.stream(), subject, record, StreamWrite::default())
    }

    /// Returns the publish of metadata at the Unix time `now_ms`. It fails with `WrongEnd` unless
    /// `previous` is the offset of the subject's last record.
    pub fn publish_meta(
        &self,
        subject: &Subject,
        meta: &ObjectMeta,
        previous: Option<u64>,
        now_ms: i64,
    ) -> Publish {
        let mut value = json!(meta);
        value["mtime"] = json!(Timestamp(now_ms));
        let value = Some(value.to_string().into());
        let record = Record { value, timestamp_ms: now_ms, ..Record::default() };
        let record = with_headers(record, &[("Nats-Rollup", "sub")]);

        let end = previous.map_or(0, |offset| offset + 1);
        let write = StreamWrite {
            rollup: Some(Rollup::Subject),
            expected_subject_end: Some((Filter::literal(subject), end)),
            ..StreamWrite::default()
        };
        captured_publish(self.stream(), subject, record, write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nuid_cannot_widen_the_chunk_subject() {
        let bucket = BucketName::parse("b").unwrap();
        assert!(bucket.chunk_subject("abc").is_some());
        for nuid in ["", ">", "*", "a.b"] {
            assert_eq!(bucket.chunk_subject(nuid), None, "{nuid}");
        }
    }
}
