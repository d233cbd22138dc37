//! The subject transform and the republish rule of a stream, and the headers of a republished
//! message.

use broker_api::{RecordOrigin, Republish};
use bytes::{BufMut, Bytes};
use model::fields::SourceProtocol;
use model::filter::Filter;
use model::record::{Header, Record};
use model::render;
use model::transform::{SubjectTransform, TransformError};
use serde::{Deserialize, Serialize};

use crate::error::{ApiError, ErrorCode};
use crate::json::{Timestamp, is_default};
use crate::name::{StreamName, sequence};
use crate::publish::without_headers;

const INVALID_SOURCE: ErrorCode = ErrorCode::new(400, 10155, "stream transform source");
const INVALID_DESTINATION: ErrorCode = ErrorCode::new(400, 10156, "stream transform");
/// The subjects of the server's own messages, which a stream must not imitate.
const RESERVED: [&str; 2] = ["$JS", "$SYS"];

/// The setting `subject_transform`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct TransformConfig {
    src: String,
    dest: String,
}

/// The setting `republish`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RepublishConfig {
    #[serde(skip_serializing_if = "is_default")]
    src: String,
    dest: String,
    #[serde(skip_serializing_if = "is_default")]
    headers_only: bool,
}

impl TransformConfig {
    pub(super) fn of(rule: &SubjectTransform) -> Self {
        Self { src: rule.source_text().to_owned(), dest: rule.destination_text().to_owned() }
    }

    /// Returns the transform. An empty destination changes no subject.
    pub(super) fn to_broker(&self) -> Result<Option<SubjectTransform>, ApiError> {
        if self.dest.is_empty() {
            return Ok(None);
        }
        SubjectTransform::parse(&self.src, &self.dest).map(Some).map_err(|error| match error {
            TransformError::Source(_) => INVALID_SOURCE.with(error),
            TransformError::Destination(_) => INVALID_DESTINATION.with(error),
        })
    }
}

impl RepublishConfig {
    pub(super) fn of(rule: &Republish) -> Self {
        let TransformConfig { src, dest } = TransformConfig::of(&rule.transform);
        Self { src, dest, headers_only: rule.headers_only }
    }

    /// Fills in the default source, and checks the rule against the stream's subjects.
    pub(super) fn normalize(
        &mut self,
        subjects: &[Filter],
        transform: Option<&SubjectTransform>,
    ) -> Result<(), ApiError> {
        if self.src.is_empty() {
            ">".clone_into(&mut self.src);
        }

        let rule = self.to_broker()?.transform;
        let mut stored = subjects.iter().chain(transform.map(SubjectTransform::destination));
        let problem = if subjects.iter().any(|filter| filter.overlaps(rule.destination())) {
            "destination forms a cycle"
        } else if !subjects.is_empty() && !stored.any(|filter| filter.overlaps(rule.source())) {
            "source is not valid subset of subjects"
        } else if self.dest.split('.').next().is_some_and(|first| RESERVED.contains(&first)) {
            "destination is reserved for the server"
        } else {
            return Ok(());
        };
        Err(invalid_republish(problem))
    }

    pub(super) fn to_broker(&self) -> Result<Box<Republish>, ApiError> {
        let transform = SubjectTransform::parse(&self.src, &self.dest)
            .map_err(|error| invalid_republish(format_args!("is not valid: {error}")))?;
        Ok(Box::new(Republish { transform, headers_only: self.headers_only }))
    }
}

fn invalid_republish(problem: impl std::fmt::Display) -> ApiError {
    let text = format!("stream configuration for republish {problem}");
    ErrorCode::STREAM_INVALID_CONFIG.with(text)
}

/// Returns a stored record with the headers that tell a subscriber where it is stored.
pub fn republished(origin: &RecordOrigin<'_>, stored: &Record) -> Record {
    let stream =
        StreamName::of_partition(origin.stream.clone(), origin.partition, origin.partitions);
    let mut added: Vec<(&'static str, Bytes)> = vec![
        ("Nats-Stream", stream.to_string().into()),
        ("Nats-Subject", render::nats::to_bytes(origin.subject)),
        ("Nats-Sequence", sequence(origin.offset).to_string().into()),
        ("Nats-Time-Stamp", Timestamp(stored.timestamp_ms).to_string().into()),
        ("Nats-Last-Sequence", origin.previous.map_or(0, sequence).to_string().into()),
    ];
    if origin.headers_only {
        added.push(("Nats-Msg-Size", stored.payload().len().to_string().into()));
    }
    let is_added = |name: &[u8]| added.iter().any(|(added_name, _)| added_name.as_bytes() == name);

    // A record from NATS has its headers twice: as the original block, and as a list.
    let mut record = stored.clone();
    let raw = record.properties.as_mut().and_then(|properties| properties.raw.as_mut());
    if let Some(raw) = raw.filter(|raw| raw.protocol == SourceProtocol::Nats) {
        let mut block = without_headers(&raw.block, is_added);
        for (name, value) in &added {
            block.put_slice(name.as_bytes());
            block.put_slice(b": ");
            block.put_slice(value);
            block.put_slice(b"\r\n");
        }
        block.put_slice(b"\r\n");
        raw.block = block.freeze();
    }

    record.headers.retain(|header| !is_added(&header.name));
    for (name, value) in added {
        record.headers.push(Header { name: name.into(), value: Some(value) });
    }
    record
}
