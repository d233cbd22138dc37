//! The `mirror` and the `sources` of a stream: their configuration and their progress.
//!
//! An *origin* is the stream from which a mirror or a source copies its messages.

use broker_api::{
    CONSUMER_FILTERS_MAX, Call, ConsumerStart, FIND_MIRROR, REFRESH_SOURCES, RequestError,
    SOURCES_MAX, SOURCES_SERVICE, ServiceCall, StreamDetails, StreamSource, StreamSources,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Record;
use model::render;
use model::subject::Subject;
use model::transform::{SubjectTransform, TransformError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::{ApiError, ErrorCode};
use crate::json::{Timestamp, is_default, parse_filter};
use crate::name::{StreamName, offset};

const MIRROR_WITH_SOURCES: ErrorCode =
    ErrorCode::new(400, 10031, "stream mirrors can not also contain other sources");
const MIRROR_WITH_START: ErrorCode = ErrorCode::new(
    400,
    10032,
    "stream mirrors can not have both start seq and start time configured",
);
const MIRROR_WITH_SUBJECTS: ErrorCode =
    ErrorCode::new(400, 10034, "stream mirrors can not contain subjects");
const MIRROR_WITH_FIRST_SEQUENCE: ErrorCode =
    ErrorCode::new(400, 10143, "stream mirrors can not have first sequence configured");
const MIRROR_NOT_UPDATABLE: ErrorCode =
    ErrorCode::new(400, 10055, "stream mirror configuration can not be updated");
const DUPLICATE_SOURCE: ErrorCode =
    ErrorCode::new(400, 10140, "duplicate source configuration detected");
const API_OVERLAP: ErrorCode =
    ErrorCode::new(400, 10021, "stream external api prefix must not overlap with $JS.API");

/// The errors of a mirror, or those of a source.
struct Errors {
    /// The origin has an error while it is being read.
    failed: ErrorCode,
    name: ErrorCode,
    filter_and_transforms: ErrorCode,
    filter: ErrorCode,
    destination: ErrorCode,
    overlap: ErrorCode,
}

const OF_MIRROR: Errors = Errors {
    failed: ErrorCode::new(500, 10029, "mirror consumer setup failed"),
    name: ErrorCode::new(400, 10142, "mirrored stream name is invalid"),
    filter_and_transforms: ErrorCode::new(
        400,
        10150,
        "mirror with multiple subject transforms cannot also have a single subject filter",
    ),
    filter: ErrorCode::new(400, 10151, "mirror transform source is invalid"),
    destination: ErrorCode::new(400, 10154, "mirror transform destination is invalid"),
    overlap: ErrorCode::new(400, 10152, "mirror subject filters can not overlap"),
};

const OF_SOURCE: Errors = Errors {
    failed: ErrorCode::new(500, 10045, "source consumer setup failed"),
    name: ErrorCode::new(400, 10141, "sourced stream name is invalid"),
    filter_and_transforms: ErrorCode::new(
        400,
        10144,
        "source with multiple subject transforms cannot also have a single subject filter",
    ),
    filter: ErrorCode::new(400, 10145, "source transform source is invalid"),
    destination: ErrorCode::new(400, 10146, "source transform destination is invalid"),
    overlap: ErrorCode::new(400, 10147, "source filters can not overlap"),
};

/// The configuration of a mirror or of one source.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SourceConfig {
    name: String,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    opt_start_time: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    subject_transforms: Vec<TransformConfig>,
    #[serde(skip_serializing_if = "is_default")]
    external: Option<External>,
    #[serde(skip_serializing_if = "is_default")]
    consumer: Option<PushConsumer>,
}

/// A filter, and optionally the subject under which its messages are stored.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct TransformConfig {
    src: String,
    dest: String,
}

/// The subjects through which a stream of another server is reached.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct External {
    api: String,
    deliver: String,
}

/// An existing consumer of the origin.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct PushConsumer {
    name: String,
    deliver_subject: String,
}

/// Returns `true` if a text can be one token of an API subject.
fn is_name(text: &str) -> bool {
    let is_reserved = |c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c);
    (1..=255).contains(&text.len()) && !text.contains(is_reserved)
}

/// Parses a subject without wildcards, which is `None` if it is empty.
fn optional_subject(text: &str) -> Result<Option<Subject>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    render::nats::parse(text.as_bytes()).map(Some).map_err(|error| {
        ErrorCode::STREAM_INVALID_CONFIG.with(format_args!("invalid subject {text:?}: {error}"))
    })
}

impl SourceConfig {
    /// Validates a mirror or a source, and converts it to the broker's definition. `errors` has the
    /// codes that differ between the two.
    fn to_source(&self, errors: &Errors) -> Result<StreamSource, ApiError> {
        if !is_name(&self.name) {
            return Err(errors.name.into());
        }
        let name = StreamName::parse(&self.name);

        let invalid = || ErrorCode::INVALID_JSON.with("opt_start_time is not an RFC 3339 time");
        let time =
            self.opt_start_time.as_ref().map(|text| Timestamp::parse(text).ok_or_else(invalid));
        let start = match (offset(self.opt_start_seq), time.transpose()?) {
            (Some(_), Some(_)) => return Err(MIRROR_WITH_START.into()),
            (Some(offset), None) => ConsumerStart::Offset(offset),
            // Go's zero time means that the field is not set.
            (None, Some(time)) if time != Timestamp::ZERO => ConsumerStart::Time(time.0),
            (None, _) => ConsumerStart::First,
        };
        let (filters, transforms) = self.selection(errors)?;

        let External { api, deliver } = self.external.clone().unwrap_or_default();
        if api == "$JS.API" || api.starts_with("$JS.API.") {
            return Err(API_OVERLAP.into());
        }
        let api_prefix = optional_subject(&api)?;
        let deliver_prefix = optional_subject(&deliver)?;

        Ok(StreamSource {
            stream: name.stream,
            partition: name.suffix,
            start,
            filters,
            transforms,
            deliver_prefix,
            api_prefix,
            consumer: self.push_consumer()?,
            creator: Bytes::new(),
        })
    }

    /// Returns the filters that select the origin's messages, and the transforms of their subjects.
    fn selection(&self, errors: &Errors) -> Result<(Vec<Filter>, Vec<SubjectTransform>), ApiError> {
        // A `filter_subject` is treated as one transform without a destination, which only filters.
        let single = [TransformConfig { src: self.filter_subject.clone(), dest: String::new() }];
        let rules = if self.filter_subject.is_empty() {
            &self.subject_transforms[..]
        } else if self.subject_transforms.is_empty() {
            &single[..]
        } else {
            return Err(errors.filter_and_transforms.into());
        };
        if rules.len() > CONSUMER_FILTERS_MAX {
            return Err(errors.filter.with("a source has at most 256 subject transforms"));
        }

        let mut filters = Vec::<Filter>::new();
        let mut transforms = Vec::new();
        for TransformConfig { src, dest } in rules {
            let filter =
                parse_filter(if src.is_empty() { ">" } else { src }).ok_or(errors.filter)?;
            if filters.iter().any(|other| other.overlaps(&filter)) {
                return Err(errors.overlap.into());
            }
            filters.push(filter);

            if !dest.is_empty() {
                let transform =
                    SubjectTransform::parse(src, dest).map_err(|error| match error {
                        TransformError::Source(_) => errors.filter.with(error),
                        TransformError::Destination(_) => errors.destination.with(error),
                    })?;
                transforms.push(transform);
            }
        }
        Ok((filters, transforms))
    }

    /// Returns the name and the deliver subject of the existing consumer to use, if there is one.
    fn push_consumer(&self) -> Result<Option<(Bytes, Subject)>, ApiError> {
        let Some(PushConsumer { name, deliver_subject }) = &self.consumer else { return Ok(None) };
        let invalid = |reason| Err(ErrorCode::STREAM_INVALID_CONFIG.with(reason));
        let selects = self.opt_start_seq > 0
            || self.opt_start_time.is_some()
            || !self.filter_subject.is_empty();
        match optional_subject(deliver_subject)? {
            _ if selects => invalid("the consumer of a source determines its start and its filter"),
            Some(subject) if is_name(name) => Ok(Some((name.clone().into(), subject))),
            Some(_) | None => {
                invalid("the consumer of a source needs a name and a deliver subject")
            }
        }
    }
}

/// The settings of a stream that determine its origins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origins<'a> {
    pub(super) mirror: Option<&'a SourceConfig>,
    pub(super) sources: &'a [SourceConfig],
    pub(super) mirror_direct: bool,
}

impl Origins<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.mirror.is_none() && self.sources.is_empty()
    }

    /// Checks the origins and the settings that a mirror cannot have.
    pub(super) fn check(&self, has_subjects: bool, first_seq: u64) -> Result<(), ApiError> {
        match self.mirror {
            Some(_) if !self.sources.is_empty() => Err(MIRROR_WITH_SOURCES.into()),
            Some(_) if has_subjects => Err(MIRROR_WITH_SUBJECTS.into()),
            Some(_) if first_seq > 0 => Err(MIRROR_WITH_FIRST_SEQUENCE.into()),
            Some(_) | None => self.to_sources().map(drop),
        }
    }

    /// Checks an update. A mirror can only be removed, which promotes it to an ordinary stream.
    pub(super) fn check_update(&self, old: &Self) -> Result<(), ApiError> {
        // Clients spell the same start time in different ways.
        let source = |mirror: &SourceConfig| mirror.to_source(&OF_MIRROR).ok();
        match self.mirror {
            Some(mirror) if source(mirror) != old.mirror.and_then(source) => {
                Err(MIRROR_NOT_UPDATABLE.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Validates the mirror and the sources, and converts them to the broker's definition. Returns
    /// `None` if the stream has neither.
    pub(super) fn to_sources(self) -> Result<Option<Box<StreamSources>>, ApiError> {
        if self.sources.len() > SOURCES_MAX {
            return Err(ErrorCode::STREAM_INVALID_CONFIG.with("a stream has at most 1,024 sources"));
        }

        let mirror = self.mirror.map(|mirror| mirror.to_source(&OF_MIRROR));
        let sources = self.sources.iter().map(|source| source.to_source(&OF_SOURCE));
        let sources: Vec<_> = mirror.into_iter().chain(sources).collect::<Result<_, _>>()?;
        let keys: std::collections::BTreeSet<_> = sources.iter().map(StreamSource::key).collect();
        if keys.len() < sources.len() {
            return Err(DUPLICATE_SOURCE.into());
        }
        if sources.is_empty() {
            return Ok(None);
        }

        let is_mirror = self.mirror.is_some();
        let serves_origin = is_mirror && self.mirror_direct;
        Ok(Some(Box::new(StreamSources {
            sources,
            is_mirror,
            serves_origin,
            ..Default::default()
        })))
    }
}

/// Returns the configuration of sources that were not created through JetStream.
pub(super) fn derived_configs(sources: &StreamSources) -> Vec<SourceConfig> {
    let text =
        |filter: &Filter| Some(String::from_utf8_lossy(&filter.to_nats().ok()?).into_owned());
    let config = |source: &StreamSource| {
        let name = StreamName { stream: source.stream.clone(), suffix: source.partition };
        let mut config = SourceConfig { name: name.to_string(), ..SourceConfig::default() };
        if let [filter] = &source.filters[..] {
            config.filter_subject = text(filter).unwrap_or_default();
        } else {
            // JetStream lists several filters as transforms without a destination.
            let unchanged = |src| TransformConfig { src, dest: String::new() };
            config.subject_transforms =
                source.filters.iter().filter_map(text).map(unchanged).collect();
        }
        config
    };
    sources.sources.iter().map(config).collect()
}

/// Returns `true` if a stream has a mirror or sources.
pub(super) fn has_origins(details: &StreamDetails) -> bool {
    details.declaration.options.sources.as_ref().is_some_and(|sources| !sources.sources.is_empty())
}

fn call(operation: &'static str, value: Bytes) -> Call<Record> {
    let service = SOURCES_SERVICE.into();
    let operation = operation.into();
    let record = Record { value: Some(value), ..Record::default() };
    Call::service(ServiceCall { service, operation, record })
}

/// Returns the request that applies the definitions of streams and reports their progress.
pub(crate) fn refresh<'a>(streams: impl IntoIterator<Item = &'a Bytes>) -> Call<Record> {
    let names: Value = streams.into_iter().map(|name| String::from_utf8_lossy(name)).collect();
    call(REFRESH_SOURCES, names.to_string().into())
}

/// Returns the request for the name of a mirror that answers direct gets for a stream.
pub(crate) fn find_mirror(origin: &StreamName) -> Call<Record> {
    call(FIND_MIRROR, origin.stream.clone())
}

/// Adds `mirror` or `sources` to a stream info or to a page of them, from the reply to [`refresh`]
/// for the streams that have origins.
pub(super) fn with_progress(mut body: Value, reply: &Result<Record, RequestError>) -> Value {
    match body.get_mut("streams").and_then(Value::as_array_mut) {
        Some(page) => add_progress(page, reply),
        None => add_progress(std::slice::from_mut(&mut body), reply),
    }
    body
}

/// Adds the field `mirror` or `sources` to each stream description that has such origins. `reply`
/// comes from the service that copies their messages.
fn add_progress(infos: &mut [Value], reply: &Result<Record, RequestError>) {
    // The reply has an array for each stream with origins, with one entry per origin.
    let progress_by_stream: Value = match reply {
        Ok(record) => serde_json::from_slice(&record.payload()).unwrap_or_default(),
        Err(_) => Value::Null,
    };
    let failure = reply.as_ref().err();

    let has_origins = |info: &&mut Value| {
        ["mirror", "sources"].iter().any(|field| !info["config"][field].is_null())
    };
    for (index, info) in infos.iter_mut().filter(has_origins).enumerate() {
        let progress = &progress_by_stream[index];
        if let Some(configs) = info["config"]["sources"].as_array() {
            let sources: Value = configs
                .iter()
                .enumerate()
                .map(|(number, config)| source_info(config, &progress[number], failure, &OF_SOURCE))
                .collect();
            info["sources"] = sources;
        } else {
            let mirror = source_info(&info["config"]["mirror"], &progress[0], failure, &OF_MIRROR);
            info["mirror"] = mirror;
        }
    }
}

/// Describes one origin. `failure` is the error of the request for the progress.
fn source_info(
    config: &Value,
    progress: &Value,
    failure: Option<&RequestError>,
    errors: &Errors,
) -> Value {
    let active = progress["idle_ms"].as_i64().map_or(-1, |ms| ms.saturating_mul(1_000_000));
    let mut info = json!({ "lag": progress["lag"].as_u64().unwrap_or(0), "active": active });

    for field in ["name", "external", "filter_subject", "subject_transforms"] {
        if let Some(value) = config.get(field) {
            info[field] = value.clone();
        }
    }
    for field in ["dropped", "gaps"] {
        if let Some(count @ 1..) = progress[field].as_u64() {
            info[field] = count.into();
        }
    }

    if let Some(error) = failure {
        let text = format!("the service that copies the messages failed: {error}");
        info["error"] = json!(errors.failed.with(text));
    } else if let Some(text) = progress["error"]["text"].as_str() {
        let is_missing = progress["error"]["not_found"] == true;
        let code = if is_missing { ErrorCode::STREAM_NOT_FOUND } else { errors.failed };
        info["error"] = json!(code.with(text));
    }
    info
}
