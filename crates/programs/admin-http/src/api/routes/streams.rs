//! `/streams`: creates, changes, purges and deletes streams. Reading is in `records`.

use std::ops::RangeInclusive;

use admin_api::{
    Cleanup, Discard, Durability, Partition, Purged, Retention, RetentionPolicy, SortQuery,
    SortedPage, Stream, StreamPurge, StreamSpec, ViewSpec,
};
use broker::{Fields, LogOwner, Page as BrokerPage, StreamSummary};
use broker_api::{
    Alter, Compaction, PER_SUBJECT_MAX, PurgeSelector, PurgeStream, RecordRules, Reply, Request,
    StreamDeclaration, StreamRef, StreamRequest, ViewDeclaration, WriteRequest,
};
use bytes::Bytes;
use model::limits::PARTITIONS_MAX;
use serde_json::{Map, Value};

use super::prelude::*;
use crate::api::encoding::{Spelling, filter, text};

define_routes!(list, show, put, patch, remove, purge, put_view);

/// Returns a reference to a stream by name.
pub(super) fn named(name: &str) -> StreamRef {
    StreamRef::Name(Bytes::copy_from_slice(name.as_bytes()))
}

/// Lists the streams and views that the caller can see, ordered by name.
#[route(get, "/streams")]
async fn list(
    cx: ApiContext,
    request: ListQuery<NoFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Stream>>> {
    page(&cx, &Paginator::sortable(request.page, request.order)?).await.map(Json)
}

/// Returns one page of the streams and views.
pub(in crate::api) async fn page(
    cx: &ApiContext,
    paginator: &Paginator,
) -> ApiResult<SortedPage<Stream>> {
    let look = |after: &[u8], limit| {
        let BrokerPage { items, next } =
            cx.with_handle(|handle, conn| handle.streams_after(conn, after, limit));
        BrokerPage { items: items.iter().map(|stream| view(stream, false)).collect(), next }
    };
    paginator.scan(FIELDS, look).await
}

const FIELDS: Fields<Stream> = Fields {
    name: |stream| stream.name.as_str().into(),
    figure: |stream, field| match field {
        "partitions" => Some(stream.partitions.into()),
        "records" => Some(stream.records.unwrap_or(0)),
        "bytes" => Some(stream.bytes.unwrap_or(0)),
        "pinned_bytes" => Some(stream.pinned_bytes.unwrap_or(0)),
        _ => None,
    },
    bytes: |_| 0,
};

/// Returns a stream or view with its partitions.
#[route(get, "/streams/{name}")]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Stream>> {
    find(&cx, &name).map(|stream| Json(view(&stream, true)))
}

pub(super) fn find(cx: &ApiContext, name: &str) -> ApiResult<StreamSummary> {
    let bytes = Bytes::copy_from_slice(name.as_bytes());
    let found = cx.with_handle(|handle, conn| handle.stream(conn, &bytes));
    found.ok_or_else(|| HttpError::not_found("stream", name))
}

/// Names the stream in the error of a request for one of its partitions. The broker reports a
/// missing partition like a missing stream, so this function tells them apart.
pub(super) fn partition_error(
    cx: &ApiContext,
    name: &str,
    partition: u32,
    error: HttpError,
) -> HttpError {
    if error.is(Code::NotFound)
        && let Ok(stream) = find(cx, name)
        && let Some(last) = stream.partitions.len().checked_sub(1)
        && partition as usize > last
    {
        let message = format!("partition {partition} of stream {name:?} not found");
        return HttpError::new(Code::NotFound, message)
            .hint(format!("the last partition is {last}"));
    }
    error.for_resource("stream", name)
}

/// Checks a numeric setting of a stream. The broker checks it too, but does not name the field.
fn check_range(
    name: &str,
    field: &str,
    value: Option<u32>,
    range: RangeInclusive<u32>,
) -> ApiResult<()> {
    let Some(value) = value.filter(|value| !range.contains(value)) else { return Ok(()) };
    let (min, max) = range.into_inner();
    let message = format!("{field} must be between {min} and {max}, found {value}");
    Err(HttpError::invalid(message).for_resource("stream", name))
}

fn check_retention(name: &str, retention: &Retention) -> ApiResult<()> {
    check_range(name, "max_per_subject", retention.max_per_subject, 1..=PER_SUBJECT_MAX)?;
    check_range(name, "min_dirty_percent", retention.min_dirty_percent.map(u32::from), 0..=100)?;
    if retention
        .max_compaction_lag_ms
        .is_some_and(|max| Some(max) < retention.min_compaction_lag_ms)
    {
        let message = "max_compaction_lag_ms must not be less than min_compaction_lag_ms";
        return Err(HttpError::invalid(message).for_resource("stream", name));
    }
    let is_bounded = retention.max_bytes.is_some() || retention.max_records.is_some();
    if retention.discard == Discard::New && !is_bounded {
        let message = "discard \"new\" requires max_bytes or max_records";
        return Err(HttpError::invalid(message).for_resource("stream", name));
    }
    Ok(())
}

/// Refuses a maximum message size that the server's own limit would override.
pub(super) fn check_message_size(cx: &ApiContext, bytes: Option<u64>) -> ApiResult<()> {
    let limit = cx.services()?.config.node().limits.message_limit();
    let Some(bytes) = bytes.filter(|bytes| *bytes > limit.bytes as u64) else { return Ok(()) };
    Err(HttpError::invalid(format!(
        "a maximum size of {bytes} bytes exceeds {limit}; lower it, or raise that setting"
    )))
}

/// Creates a stream.
#[route(put, "/streams/{name}", status = 201)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(to): Body<StreamSpec>,
) -> ApiResult<(StatusCode, Json<Stream>)> {
    check_range(&name, "partitions", Some(to.partitions), 0..=PARTITIONS_MAX)?;
    check_retention(&name, &to.retention)?;
    check_message_size(&cx, to.retention.max_message_bytes.map(u64::from))?;
    let filters = to.filters.iter().map(|text| filter(text)).collect::<ApiResult<Vec<_>>>()?;
    let declaration = StreamDeclaration {
        name: Bytes::copy_from_slice(name.as_bytes()),
        filters,
        partitions: to.partitions,
        retention: to_broker_retention(&to.retention, None),
        durability: match to.durability {
            Durability::Durable => broker_api::Durability::Durable,
            Durability::Async => broker_api::Durability::Async,
            Durability::Memory => broker_api::Durability::Memory,
        },
        options: broker_api::StreamOptions::default(),
        dry_run: false,
    };
    let created = cx.request(Request::Stream(StreamRequest::Declare(Box::new(declaration)))).await;
    created.map_err(|error| error.for_resource("stream", &name))?;
    Ok((StatusCode::CREATED, Json(view(&find(&cx, &name)?, true))))
}

/// Creates a view that presents the stored records of the subjects of a filter as a stream. It is
/// listed, read and deleted like a stream.
#[route(put, "/views/{name}", status = 201)]
async fn put_view(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(to): Body<ViewSpec>,
) -> ApiResult<(StatusCode, Json<Stream>)> {
    let declaration = ViewDeclaration { name: name.clone().into(), filter: filter(&to.filter)? };
    let created = cx.request(Request::Stream(StreamRequest::DeclareView(declaration))).await;
    created.map_err(|error| error.for_resource("view", &name))?;
    Ok((StatusCode::CREATED, Json(view(&find(&cx, &name)?, true))))
}

/// Changes the retention settings of a stream. Omitted fields are unchanged, and `null` removes a
/// limit.
#[route(patch, "/streams/{name}", request_body = Retention)]
async fn patch(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(change): Body<Map<String, Value>>,
) -> ApiResult<Json<Stream>> {
    let stored = find(&cx, &name)?.retention;
    let current = retention(&stored);
    let Ok(Value::Object(mut fields)) = serde_json::to_value(current) else {
        return Err(HttpError::unexpected_reply());
    };
    fields.extend(change);
    let changed: Retention = serde_json::from_value(Value::Object(fields))
        .map_err(|error| HttpError::invalid(format!("invalid request body: {error}")))?;
    check_retention(&name, &changed)?;
    if changed.max_message_bytes != stored.max_message_bytes {
        check_message_size(&cx, changed.max_message_bytes.map(u64::from))?;
    }
    let alter = Alter {
        stream: named(&name),
        retention: to_broker_retention(&changed, stored.rules.as_deref()),
        filters: None,
        options: None,
        dry_run: false,
    };
    let done = cx.request(Request::Stream(StreamRequest::Alter(Box::new(alter)))).await;
    done.map_err(|error| error.for_resource("stream", &name))?;
    Ok(Json(view(&find(&cx, &name)?, true)))
}

/// Deletes a stream and its records.
#[route(delete, "/streams/{name}")]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let deleted = cx.request(Request::Stream(StreamRequest::Delete(named(&name)))).await;
    deleted.map_err(|error| error.for_resource("stream", &name))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Permanently deletes records of a stream. Without `filter`, queues and sessions also give up the
/// records in lost objects, if the caller has the grant `allow alter admin storage`.
#[route(post, "/streams/{name}/purge")]
async fn purge(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(selector): Body<StreamPurge>,
) -> ApiResult<Json<Purged>> {
    if selector.below.is_some() && selector.partition.is_none() {
        return Err(HttpError::invalid(
            "below requires partition, because offsets are per partition",
        ));
    }
    if selector.keep > 0 && selector.filter.is_none() {
        return Err(
            HttpError::invalid("keep requires filter").hint("the filter # matches all subjects")
        );
    }
    if selector.lost && selector.filter.is_some() {
        return Err(HttpError::invalid("lost excludes filter, because lost subjects are unknown"));
    }
    // Lost records are also taken from the queues and sessions of other users.
    if selector.lost {
        cx.require_alter("storage")?;
    }
    let (below, found) = (selector.below, find(&cx, &name));
    let includes_lost =
        selector.lost || (selector.filter.is_none() && has_tier() && cx.can_alter("storage"));
    if includes_lost
        && found.as_ref().map_or(true, |stream| stream.internal && selector.lost)
        && cx.with_handle(|handle, conn| handle.can_purge_internal(conn, name.as_bytes()))
        && let Some(removed) = purge_lost_internal(&cx, &name, &selector).await?
    {
        return Ok(Json(Purged { removed }));
    }
    let mut selectors = Vec::from_iter(includes_lost.then_some(PurgeSelector::Lost(below)));
    match selector.filter.as_deref().map(filter).transpose()? {
        Some(filter) => {
            selectors.push(PurgeSelector::Matching { filter, below, keep: selector.keep })
        }
        None if selector.lost => {}
        None => selectors.push(PurgeSelector::Below(below)),
    }
    let count = u32::try_from(found?.partitions.len()).unwrap_or(u32::MAX);
    let mut removed = 0;
    for partition in selector.partition.map_or(0..count, |one| one..one.saturating_add(1)) {
        for selector in selectors.iter().cloned() {
            let purge = PurgeStream { stream: named(&name), partition, selector };
            removed += match cx.request(Request::Write(WriteRequest::Purge(purge))).await {
                Ok(Reply::StreamPurged(purged)) => purged.records,
                Ok(_) => return Err(HttpError::unexpected_reply()),
                Err(error) => return Err(partition_error(&cx, &name, partition, error)),
            };
        }
    }
    Ok(Json(Purged { removed }))
}

fn has_tier() -> bool {
    super::storage::tier().is_some()
}

/// Purges the lost records of the server's own logs, which no request to the broker can name.
/// Returns `None` if the name has no such log.
async fn purge_lost_internal(
    cx: &ApiContext,
    name: &str,
    selector: &StreamPurge,
) -> ApiResult<Option<u64>> {
    let engine = cx.services()?.engine.clone();
    let mut logs = cx.broker().lost_logs();
    logs.retain(|(_, owner)| {
        matches!(owner, LogOwner::Stream(stream, partition) if stream == name
            && selector.partition.is_none_or(|wanted| wanted as usize == *partition))
    });
    if logs.is_empty() {
        return Ok(None);
    }
    cx.audit(broker::AuditKind::Change, format!("purge the lost records of stream {name}"));
    let below = selector.below.unwrap_or(u64::MAX);
    let purge = move || logs.iter().map(|(log, _)| engine.purge_lost(*log, below)).sum();
    let purged: Result<u64, storage::SubmitError> = tokio::task::spawn_blocking(purge).await?;
    purged.map(Some).map_err(|error| {
        HttpError::new(Code::Unavailable, format!("failed to purge stream {name:?}: {error}"))
    })
}

fn view(stream: &StreamSummary, with_logs: bool) -> Stream {
    let is_view = stream.durability.is_none();
    let sum = |read: fn(&storage::Bounds) -> u64| {
        (!is_view).then(|| stream.partitions.iter().map(read).sum())
    };
    let logs =
        stream.partitions.iter().filter(|_| with_logs).zip(0_u32..).map(|(log, partition)| {
            Partition {
                partition,
                start_offset: log.first,
                shard: stream
                    .shards
                    .get(partition as usize)
                    .map(|shard| shard.0)
                    .filter(|shard| *shard != 0),
                end_offset: log.end,
                records: log.records,
                bytes: log.bytes,
                pinned_bytes: log.pinned_bytes,
            }
        });
    Stream {
        name: text(&stream.name),
        #[cfg(feature = "standard")]
        rocketmq_topic: node::registry::protocols::renamed_topic(&stream.name),
        #[cfg(not(feature = "standard"))]
        rocketmq_topic: None,
        view: is_view,
        internal: stream.internal,
        filters: stream.filters.iter().map(|own| Spelling::of_stream(stream).filter(own)).collect(),
        durability: match stream.durability.unwrap_or_default() {
            broker_api::Durability::Durable => Durability::Durable,
            broker_api::Durability::Async => Durability::Async,
            broker_api::Durability::Memory => Durability::Memory,
        },
        retention: retention(&stream.retention),
        partitions: u32::try_from(stream.partitions.len()).unwrap_or(u32::MAX),
        records: sum(|log| log.records),
        bytes: sum(|log| log.bytes),
        pinned_bytes: sum(|log| log.pinned_bytes),
        partition_details: logs.collect(),
    }
}

fn retention(retention: &broker_api::Retention) -> Retention {
    Retention {
        max_age_ms: retention.max_age_ms,
        max_bytes: retention.max_bytes,
        max_records: retention.max_records,
        max_per_subject: retention.max_per_subject,
        discard: if retention.discard_new { Discard::New } else { Discard::Old },
        retention_policy: if retention.interest_based {
            RetentionPolicy::Interest
        } else {
            RetentionPolicy::Limits
        },
        cleanup: match retention.cleanup {
            broker_api::Cleanup::Delete => Cleanup::Delete,
            broker_api::Cleanup::Compact => Cleanup::Compact,
            broker_api::Cleanup::Both => Cleanup::Both,
        },
        delete_retention_ms: retention.compaction.delete_retention_ms,
        min_compaction_lag_ms: retention.compaction.min_lag_ms,
        max_compaction_lag_ms: retention.compaction.max_lag_ms,
        min_dirty_percent: retention.compaction.min_dirty_percent,
        max_message_bytes: retention.max_message_bytes,
        max_pinned_bytes: retention.max_pinned_bytes,
        max_pinned_age_ms: retention.max_pinned_age_ms,
        local_max_age_ms: retention.local_max_age_ms,
        local_max_bytes: retention.local_max_bytes,
        schema: retention.rules.as_ref().and_then(|rules| rules.schema.clone()),
    }
}

/// Converts the settings. `rules` are the stream's current rules, of which only the schema changes.
fn to_broker_retention(
    retention: &Retention,
    rules: Option<&RecordRules>,
) -> broker_api::Retention {
    let schema = retention.schema.clone();
    let rules = rules.cloned().or_else(|| schema.as_ref().map(|_| RecordRules::default()));
    broker_api::Retention {
        max_age_ms: retention.max_age_ms,
        max_bytes: retention.max_bytes,
        max_records: retention.max_records,
        max_per_subject: retention.max_per_subject,
        discard_new: retention.discard == Discard::New,
        interest_based: retention.retention_policy == RetentionPolicy::Interest,
        cleanup: match retention.cleanup {
            Cleanup::Delete => broker_api::Cleanup::Delete,
            Cleanup::Compact => broker_api::Cleanup::Compact,
            Cleanup::Both => broker_api::Cleanup::Both,
        },
        compaction: Compaction {
            delete_retention_ms: retention.delete_retention_ms,
            min_lag_ms: retention.min_compaction_lag_ms,
            max_lag_ms: retention.max_compaction_lag_ms,
            min_dirty_percent: retention.min_dirty_percent,
        },
        max_message_bytes: retention.max_message_bytes,
        max_pinned_bytes: retention.max_pinned_bytes,
        max_pinned_age_ms: retention.max_pinned_age_ms,
        local_max_age_ms: retention.local_max_age_ms,
        local_max_bytes: retention.local_max_bytes,
        rules: rules.map(|rules| RecordRules { schema, ..rules }.into()),
    }
}
