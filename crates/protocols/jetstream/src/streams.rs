//! The stream API: `$JS.API.STREAM`.
//!
//! For streams that have or had a mirror or sources, a call ends with a service call. It applies their
//! definitions and reports their progress.

pub(crate) mod config;
mod consumer_limits;
mod info;
pub(crate) mod mapping;
pub(crate) mod sources;

use broker_api::{
    Action, Alter, ApiCall, Call, InspectStreams, LISTED_MAX, Limit, Node, PurgeSelector,
    PurgeStream, ReadRequest, Reply, RequestError, StreamDetail, StreamDetails, StreamPage,
    StreamPurged, StreamRequest, StreamSelector, StreamViolation,
};
use model::filter::{Filter, WildcardScope};
use serde::Deserialize;
use serde_json::{Value, json};

use self::config::ConsumerLimits;
pub(crate) use self::config::StreamConfig;
pub(crate) use self::info::stream_info;
use crate::advisory::{StreamAction, stream_action};
use crate::error::{ApiError, ErrorCode};
use crate::json::{parse, parse_filter};
use crate::name::{StreamName, offset};
use crate::task::{ApiResult, TaskContext};

/// The page sizes of `NAMES` and `LIST`.
const NAMES_PAGE: u32 = 1_024;
const LIST_PAGE: u32 = 256;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct InfoRequest {
    offset: u64,
    deleted_details: bool,
    subjects_filter: String,
    /// See [`crate::EPOCHS_HEADER`].
    #[serde(skip)]
    with_epochs: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PageRequest {
    offset: u64,
    subject: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PurgeRequest {
    seq: u64,
    filter: String,
    keep: u64,
}

/// Returns the request for the settings and bounds of a stream. [`described`] reads its reply.
pub(crate) fn describe(name: &StreamName) -> Call<StreamPage> {
    inspect(name, StreamDetail::Bounds)
}

/// Returns the stream that the broker has described.
pub(crate) fn described(
    name: &StreamName,
    reply: Result<StreamPage, RequestError>,
) -> Result<(StreamConfig, StreamDetails), ApiError> {
    let mut page = reply.map_err(|error| failure(name, &error, ErrorCode::STREAM_GENERAL))?;
    let details = page.partitions.pop().ok_or(ErrorCode::STREAM_NOT_FOUND)?;
    check_name(name, details.declaration.partitions)?;
    Ok((StreamConfig::of(&details), details))
}

/// Like [`described`], for a state machine that has sent the request itself.
pub(crate) fn described_in(
    name: &StreamName,
    reply: Reply,
) -> Result<(StreamConfig, StreamDetails), ApiError> {
    let (_, reader) = describe(name).into_parts();
    described(name, reader.read(reply))
}

/// Looks up a stream that the client wants to change.
pub(crate) async fn describe_for(
    cx: &mut TaskContext,
    action: Action,
    name: &StreamName,
) -> Result<(StreamConfig, StreamDetails), ApiError> {
    let reply = cx.call(describe(name)).await;
    if matches!(reply, Err(RequestError::PermissionDenied)) {
        cx.send_oneway(ReadRequest::ApiCall(ApiCall::Attempt(action, name.stream_ref())));
    }
    described(name, reply)
}

/// Checks that a name has a partition if its stream has several, and only then.
pub(crate) fn check_name(name: &StreamName, partitions: u32) -> Result<(), ApiError> {
    match (name.suffix, partitions) {
        (None, 1) | (Some(_), 2..) => Ok(()),
        (Some(_), _) => Err(ErrorCode::STREAM_NOT_FOUND.into()),
        (None, count) => Err(ErrorCode::STREAM_NOT_FOUND.with(format_args!(
            "stream not found: {name} has {count} partitions, which are the streams {name}:0 to \
             {name}:{}",
            count.saturating_sub(1)
        ))),
    }
}

/// Converts an error of the broker. `general` is the code of the failed operation.
pub(crate) fn failure(name: &StreamName, error: &RequestError, general: ErrorCode) -> ApiError {
    if let RequestError::Overlap(other) = error {
        let topic = String::from_utf8_lossy(other);
        let stream = StreamName { stream: other.clone(), suffix: None }.to_string();
        let mut text = format!("subjects overlap with an existing stream: {stream}");
        // JetStream spells a name with dots differently than the protocol that has created it.
        if stream != topic {
            text += &format!(" (the topic {topic})");
        }
        ErrorCode::SUBJECT_OVERLAP.with(format_args!("{text}"))
    } else if *error == RequestError::Stream(StreamViolation::Sealed) {
        ErrorCode::STREAM_SEALED.into()
    } else if *error == RequestError::Stream(StreamViolation::PurgeDenied) {
        general.with("stream purge not permitted")
    } else if *error == RequestError::Stream(StreamViolation::DeleteDenied) {
        general.with("message delete not permitted")
    } else if *error == RequestError::Stream(StreamViolation::SourceCycle) {
        ErrorCode::STREAM_INVALID_CONFIG.with("detected cycle")
    } else if *error == RequestError::InvalidName {
        ErrorCode::STREAM_INVALID_CONFIG.with(format_args!("stream {name}: {error}"))
    } else if let RequestError::Limit(Limit::StreamsPerTenant | Limit::StreamsPerUser) = error {
        ErrorCode::MAX_STREAMS.into()
    } else {
        ApiError::from_broker(error, general, format_args!("stream {name}"))
    }
}

/// Parses an optional subject of a request.
pub(crate) fn optional_filter(subject: &str) -> Result<Option<Filter>, ApiError> {
    let invalid = || ErrorCode::BAD_REQUEST.with(format_args!("invalid subject {subject:?}"));
    if subject.is_empty() {
        return Ok(None);
    }
    parse_filter(subject).map(Some).ok_or_else(invalid)
}

pub(crate) fn inspect(name: &StreamName, detail: StreamDetail) -> Call<StreamPage> {
    let selector = StreamSelector::One(name.stream_ref(), name.partition());
    Call::inspect_streams(InspectStreams { selector, detail })
}

pub(crate) const CONTENTS: StreamDetail = StreamDetail::Contents { subjects: None, deleted: false };

fn announce(cx: &TaskContext, name: &StreamName, action: StreamAction) {
    if let Some(advisory) = stream_action(&cx.peer, &cx.private, cx.unix_ms(), name, action) {
        cx.send_oneway(advisory);
    }
}

/// Adds the progress of their origins to the descriptions of streams.
async fn with_progress(cx: &mut TaskContext, body: Value, streams: &[StreamDetails]) -> Value {
    let copies = streams.iter().filter(|details| sources::has_origins(details));
    let names: Vec<_> = copies.map(|details| &details.declaration.name).collect();
    if names.is_empty() {
        return body;
    }
    let reply = cx.call(sources::refresh(names)).await;
    sources::with_progress(body, &reply)
}

pub(crate) async fn create(cx: &mut TaskContext, token: &str, body: &[u8]) -> ApiResult {
    let (name, config) = parse_config(&cx.peer.node, token, body)?;
    declare(cx, name, config).await
}

/// Creates a stream from the result of [`check_config`].
pub(crate) async fn declare(
    cx: &mut TaskContext,
    name: StreamName,
    config: Box<StreamConfig>,
) -> ApiResult {
    config.check_create()?;
    let (max_bytes, is_memory) = config.size_limit();
    crate::account::check_stream(&cx.peer.node, max_bytes, is_memory)?;

    let declaration = config.declaration(&name, &cx.private)?;
    let reply = cx.call(StreamRequest::Declare(Box::new(declaration))).await;
    match reply {
        Ok(_) => announce(cx, &name, StreamAction::Create),
        Err(RequestError::Exists) => {
            // A repeated request with the same configuration succeeds.
            match described(&name, cx.call(describe(&name)).await) {
                Ok((existing, _)) if existing == *config => {}
                Ok((_, details)) if details.declaration.options.private_exchange.is_some() => {
                    return Err(ErrorCode::STREAM_NAME_IN_USE.into());
                }
                // A topic with several partitions has no description under its plain name.
                Ok(_) | Err(_) => {
                    return Err(ErrorCode::STREAM_NAME_IN_USE.with(format_args!(
                        "stream name already in use with a different configuration: all \
                         protocols share the stream or topic {name}"
                    )));
                }
            }
        }
        Err(error) => return Err(failure(&name, &error, ErrorCode::STREAM_CREATE)),
    }

    let mut info = info_with(cx, &name, InfoRequest::default()).await?;
    info["did_create"] = true.into();
    Ok(info)
}

/// Validates and stores a new configuration, publishes the advisory, and describes the stream.
/// `token` is the stream's name in the request's subject.
pub(crate) async fn update(cx: &mut TaskContext, token: &str, body: &[u8]) -> ApiResult {
    let (name, config) = parse_config(&cx.peer.node, token, body)?;
    let (old, details) = describe_for(cx, Action::Alter, &name).await?;
    config.check_update(&old)?;
    if config.size_limit() != old.size_limit() {
        let (max_bytes, is_memory) = config.size_limit();
        crate::account::check_stream(&cx.peer.node, max_bytes, is_memory)?;
    }

    let filters = if config.subjects == old.subjects { None } else { Some(config.filters()?) };
    let alter = Alter {
        stream: name.stream_ref(),
        retention: config.retention(&details.declaration.retention),
        filters,
        options: Some(config.options(&cx.private)),
        dry_run: false,
    };
    if config.consumer_limits != old.consumer_limits {
        check_consumers(cx, &name, config.consumer_limits).await?;
    }

    let reply = cx.call(StreamRequest::Alter(Box::new(alter))).await;
    reply.map_err(|error| failure(&name, &error, ErrorCode::STREAM_UPDATE))?;
    announce(cx, &name, StreamAction::Update);
    if sources::has_origins(&details) {
        // The stream had a mirror or sources, so the service that copies their messages must read
        // the new definition. The update is stored even if that fails.
        let _ = cx.call(sources::refresh([&name.stream])).await;
    }
    info_with(cx, &name, InfoRequest::default()).await
}

/// Checks that all consumers of a stream keep to new limits.
async fn check_consumers(
    cx: &mut TaskContext,
    name: &StreamName,
    limits: ConsumerLimits,
) -> Result<(), ApiError> {
    let mut skip = 0;
    loop {
        let reply = cx.call(consumer_limits::list(name, skip)).await;
        let page = reply.map_err(|error| failure(name, &error, ErrorCode::STREAM_UPDATE))?;
        consumer_limits::check(limits, &page.consumers)?;
        skip += page.consumers.len();
        if skip >= page.total {
            return Ok(());
        }
    }
}

pub(crate) async fn info(
    cx: &mut TaskContext,
    token: &str,
    body: &[u8],
    with_epochs: bool,
) -> ApiResult {
    info_with(cx, &StreamName::parse(token), InfoRequest { with_epochs, ..parse(body)? }).await
}

fn replicated_info(cx: &TaskContext, details: &StreamDetails) -> Value {
    let mut info = stream_info(details, cx.unix_ms());
    info["config"]["num_replicas"] = cx.peer.node.replica_count().into();
    crate::cluster::with_replicas(info, &cx.peer.node, details.shard)
}

/// Describes a stream with its replicas, the progress of its mirror or sources, and the details
/// that `options` asks for.
async fn info_with(cx: &mut TaskContext, name: &StreamName, options: InfoRequest) -> ApiResult {
    let filter = optional_filter(&options.subjects_filter)?;
    let lists_subjects = filter.is_some();
    let subjects = filter.map(|filter| (filter, options.offset));
    let detail = StreamDetail::Contents { subjects, deleted: options.deleted_details };
    let (_, details) = described(name, cx.call(inspect(name, detail)).await)?;

    let mut info = replicated_info(cx, &details);
    // These fields extend the API of nats-server. A mirror or source on another server needs them
    // to notice restores and losses.
    if options.with_epochs {
        info["epochs"] = json!(details.contents.epochs);
        info["lost_offsets"] = json!(details.contents.lost);
        info["skipped_offsets"] = json!(details.contents.skipped);
        info["gap_mark"] = json!(details.contents.gap_mark);
    }
    if let Some(alternates) = crate::cluster::alternates(&cx.peer.node, &details) {
        info["alternates"] = alternates;
    }

    // These fields describe the page of subjects.
    info["total"] = details.contents.matching_subjects.into();
    info["offset"] = Value::from(if lists_subjects { options.offset } else { 0 });
    info["limit"] = Value::from(if lists_subjects { LISTED_MAX } else { 0 });
    Ok(with_progress(cx, info, &[details]).await)
}

/// Removes the buffers of sites from a page if another stream covers `subjects`. Clients expect one
/// stream for a subject, but the buffer of a site can overlap that stream.
fn hide_site_buffers(page: &mut StreamPage, subjects: &Filter) {
    let is_buffer = |details: &StreamDetails| broker_api::is_site_buffer(&details.declaration.name);
    let others = page.partitions.iter().filter(|details| !is_buffer(details));
    let is_covered = others
        .flat_map(|details| &details.declaration.filters)
        .any(|filter| filter.covers(subjects));

    if is_covered {
        let listed = page.partitions.len();
        page.partitions.retain(|details| !is_buffer(details));
        page.total -= (listed - page.partitions.len()) as u64;
    }
}

/// Returns a page of stream names or descriptions, optionally of the streams that overlap a
/// subject.
pub(crate) async fn list(cx: &mut TaskContext, names_only: bool, body: &[u8]) -> ApiResult {
    let PageRequest { offset, subject } = parse(body)?;
    let (limit, detail) =
        if names_only { (NAMES_PAGE, StreamDetail::Bounds) } else { (LIST_PAGE, CONTENTS) };
    let overlapping = optional_filter(&subject)?;
    let selector = StreamSelector::Page { overlapping: overlapping.clone(), skip: offset, limit };

    let reply = cx.call(Call::inspect_streams(InspectStreams { selector, detail })).await;
    let mut page = reply
        .map_err(|error| failure(&StreamName::parse("list"), &error, ErrorCode::STREAM_GENERAL))?;
    if let Some(subjects) = &overlapping {
        hide_site_buffers(&mut page, subjects);
    }

    let entry = |details| match names_only {
        true => StreamName::of(details).to_string().into(),
        false => replicated_info(cx, details),
    };
    let streams: Vec<Value> = page.partitions.iter().map(entry).collect();
    let total = page.total;
    let offset = offset.min(page.total);
    let body = json!({ "total": total, "offset": offset, "limit": limit, "streams": streams });
    Ok(if names_only { body } else { with_progress(cx, body, &page.partitions).await })
}

pub(crate) async fn delete(cx: &mut TaskContext, token: &str) -> ApiResult {
    let name = whole_stream(token)?;
    let (_, details) = describe_for(cx, Action::Delete, &name).await?;
    let reply = cx.call(StreamRequest::Delete(name.stream_ref())).await;
    reply.map_err(|error| failure(&name, &error, ErrorCode::STREAM_DELETE))?;
    if sources::has_origins(&details) {
        cx.send_oneway(sources::refresh([&name.stream]));
    }
    announce(cx, &name, StreamAction::Delete);
    Ok(json!({ "success": true }))
}

pub(crate) async fn purge(cx: &mut TaskContext, token: &str, body: &[u8]) -> ApiResult {
    let PurgeRequest { seq, filter, keep } = parse(body)?;
    if seq > 0 && keep > 0 {
        return Err(ErrorCode::BAD_REQUEST.into());
    }
    let name = StreamName::parse(token);
    let filter = optional_filter(&filter)?;

    // A removal must not apply to a view, or silently to the first of several partitions.
    describe_for(cx, Action::Purge, &name).await?;
    let mut reply = cx.call(purge_request(&name, filter.clone(), offset(seq), keep)).await;
    if matches!(reply, Err(RequestError::OutOfRange)) {
        // The sequence is beyond the last message.
        reply = cx.call(purge_request(&name, filter, None, 0)).await;
    }
    let purged = reply.map_err(|error| failure(&name, &error, ErrorCode::STREAM_PURGE))?;
    Ok(json!({ "success": true, "purged": purged.records }))
}

fn purge_request(
    name: &StreamName,
    filter: Option<Filter>,
    below: Option<u64>,
    keep: u64,
) -> Call<StreamPurged> {
    let selector = match filter {
        Some(filter) => PurgeSelector::Matching { filter, below, keep },
        None if keep > 0 => {
            PurgeSelector::Matching { filter: Filter::everything(WildcardScope::All), below, keep }
        }
        None => PurgeSelector::Below(below),
    };
    Call::purge_stream(PurgeStream {
        stream: name.stream_ref(),
        partition: name.partition(),
        selector,
    })
}

/// Parses a name for a call that applies to all partitions.
fn whole_stream(token: &str) -> Result<StreamName, ApiError> {
    let name = StreamName::parse(token);
    if name.suffix.is_some() {
        return Err(ErrorCode::STREAM_INVALID_CONFIG.with(format_args!(
            "{name} is the name of one partition; manage the stream through Kafka or the admin API"
        )));
    }
    Ok(name)
}

pub(crate) fn parse_config(
    node: &Node,
    token: &str,
    body: &[u8],
) -> Result<(StreamName, Box<StreamConfig>), ApiError> {
    let config: StreamConfig = parse(body)?;
    if config.name != token {
        return Err(ErrorCode::STREAM_MISMATCH.into());
    }
    check_config(node, config)
}

/// Checks a configuration against the node's limits, and fills in its defaults.
pub(crate) fn check_config(
    node: &Node,
    config: StreamConfig,
) -> Result<(StreamName, Box<StreamConfig>), ApiError> {
    crate::cluster::check_replicas(node, config.num_replicas)?;
    config.placement.check(node)?;

    // Applications use the largest number to ask for no limit.
    let size = config.max_msg_size;
    let limit = node.limits.message_limit();
    if size < i32::MAX && usize::try_from(size).is_ok_and(|size| size > limit.bytes) {
        let text = format!("max_msg_size exceeds {limit}; lower it, or raise that setting");
        return Err(ErrorCode::STREAM_INVALID_CONFIG.with(text));
    }
    Ok((whole_stream(&config.name)?, Box::new(config.normalized()?)))
}
