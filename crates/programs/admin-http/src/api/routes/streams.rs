//! `/streams`: creates, changes, purges and deletes streams. Reading is in `records`.
//!
//! *Lost* records were moved to the object store (the *tier*), which has lost their objects.
//! *Internal* logs are the server's own. Only their lost records can be purged.

use std::collections::BTreeMap;

use admin_api::{
    Durability, Partition, Purged, SortQuery, SortedPage, Stream, StreamFilter, StreamPurge,
    StreamSettings, StreamSpec, ViewSpec,
};
use broker::{Fields, LogOwner, Page as BrokerPage, StreamSummary};
use broker_api::{
    Alter, Call, PurgeSelector, PurgeStream, Request, StreamDeclaration, StreamRef, StreamRequest,
    ViewDeclaration,
};
use bytes::Bytes;
use config::stream_settings::{self, InvalidSetting};
use model::limits::PARTITIONS_MAX;
use serde_json::{Map, Value};
use storage::{PayloadRoute, RoutedBytes};

use super::prelude::*;
use crate::api::encoding::{Spelling, filter, text};
use crate::blocking::spawn_blocking;

define_routes!(list, show, put, patch, remove, purge, put_view);

/// Returns a reference to a stream by name.
pub(super) fn named(name: &str) -> StreamRef {
    StreamRef::Name(Bytes::copy_from_slice(name.as_bytes()))
}

/// Lists the streams and views that the caller can see, ordered by name. The internal streams
/// are left out by default.
#[route(get, "/streams", AnsweredBy::Home)]
async fn list(
    cx: ApiContext,
    request: ListQuery<StreamFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Stream>>> {
    page(&cx, &Paginator::sortable(request.page, request.order)?, request.filter).await.map(Json)
}

/// Returns one page of the streams and views.
pub(in crate::api) async fn page(
    cx: &ApiContext,
    paginator: &Paginator,
    filter: StreamFilter,
) -> ApiResult<SortedPage<Stream>> {
    let is_listed =
        |stream: &&StreamSummary| !stream.has_server_data || filter.internal == Some(true);
    let next_batch = |after: &[u8], limit| {
        let BrokerPage { items, next } =
            cx.with_handle(|handle, conn| handle.streams_after(conn, after, limit));
        let items = items.iter().filter(is_listed).map(|stream| view(cx, stream)).collect();
        BrokerPage { items, next }
    };
    paginator.scan(FIELDS, next_batch).await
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
#[route(get, "/streams/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Stream>> {
    find(&cx, &name).map(|stream| Json(detailed_view(&cx, &stream)))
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

fn invalid_setting(name: &str, error: &InvalidSetting) -> HttpError {
    HttpError::invalid(error.to_string()).for_resource("stream", name)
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
#[route(put, "/streams/{name}", AnsweredBy::Home, status = 201)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(to): Body<StreamSpec>,
) -> ApiResult<(StatusCode, Json<Stream>)> {
    // The broker checks this too, but does not name the field.
    if to.partitions > PARTITIONS_MAX {
        let problem = format!("must be between 0 and {PARTITIONS_MAX}, found {}", to.partitions);
        return Err(invalid_setting(&name, &InvalidSetting { field: "partitions", problem }));
    }
    check_message_size(&cx, to.settings.max_message_bytes)?;

    let filters = to.filters.iter().map(|text| filter(text)).collect::<ApiResult<Vec<_>>>()?;
    let mut declaration = StreamDeclaration {
        name: Bytes::copy_from_slice(name.as_bytes()),
        filters,
        partitions: to.partitions,
        durability: match to.durability {
            Durability::Durable => broker_api::Durability::Durable,
            Durability::Async => broker_api::Durability::Async,
            Durability::Memory => broker_api::Durability::Memory,
        },
        ..StreamDeclaration::default()
    };
    stream_settings::apply(&to.settings, &mut declaration)
        .map_err(|error| invalid_setting(&name, &error))?;

    let created = cx.request(Request::Stream(StreamRequest::Declare(Box::new(declaration)))).await;
    created.map_err(|error| error.for_resource("stream", &name))?;
    Ok((StatusCode::CREATED, Json(detailed_view(&cx, &find(&cx, &name)?))))
}

/// Creates a view that presents the stored records of the subjects of a filter as a stream. It is
/// listed, read and deleted like a stream.
#[route(put, "/views/{name}", AnsweredBy::Home, status = 201)]
async fn put_view(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(to): Body<ViewSpec>,
) -> ApiResult<(StatusCode, Json<Stream>)> {
    let declaration = ViewDeclaration { name: name.clone().into(), filter: filter(&to.filter)? };
    let created = cx.request(Request::Stream(StreamRequest::DeclareView(declaration))).await;
    created.map_err(|error| error.for_resource("view", &name))?;
    Ok((StatusCode::CREATED, Json(detailed_view(&cx, &find(&cx, &name)?))))
}

/// Changes the settings of a stream. Omitted fields are unchanged, and `null` removes a limit.
#[route(patch, "/streams/{name}", AnsweredBy::Home, request_body = StreamSettings)]
async fn patch(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(patch): Body<Map<String, Value>>,
) -> ApiResult<Json<Stream>> {
    let stream_before = find(&cx, &name)?;
    let old_settings = stream_settings::of(&stream_before.retention, &stream_before.options);
    let mut fields = serde_json::json!(old_settings);
    for (field, value) in patch {
        fields[field] = value;
    }
    let new_settings: StreamSettings = serde_json::from_value(fields)
        .map_err(|error| HttpError::invalid(format!("invalid request body: {error}")))?;

    if new_settings.max_message_bytes != old_settings.max_message_bytes {
        check_message_size(&cx, new_settings.max_message_bytes)?;
    }
    let mut stream = StreamDeclaration {
        partitions: u32::try_from(stream_before.partitions.len()).unwrap_or(u32::MAX),
        filters: stream_before.filters,
        retention: stream_before.retention,
        options: (*stream_before.options).clone(),
        ..StreamDeclaration::default()
    };
    let invalid = |error| invalid_setting(&name, &error);
    stream_settings::check_change(&old_settings, &new_settings).map_err(invalid)?;
    stream_settings::apply(&new_settings, &mut stream).map_err(invalid)?;

    let alter = Alter {
        stream: named(&name),
        retention: stream.retention,
        filters: None,
        // The default stream accepts only a request without options.
        options: (stream.options != *stream_before.options).then_some(stream.options),
        dry_run: false,
    };
    let done = cx.request(Request::Stream(StreamRequest::Alter(Box::new(alter)))).await;
    done.map_err(|error| error.for_resource("stream", &name))?;
    Ok(Json(detailed_view(&cx, &find(&cx, &name)?)))
}

/// Deletes a stream and its records.
#[route(delete, "/streams/{name}", AnsweredBy::Home)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let deleted = cx.request(Request::Stream(StreamRequest::Delete(named(&name)))).await;
    deleted.map_err(|error| error.for_resource("stream", &name))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Permanently deletes records of a stream. Without `filter`, queues and sessions also give up the
/// records in lost objects, if the caller has the grant `allow alter admin storage`.
#[route(post, "/streams/{name}/purge", AnsweredBy::Home)]
async fn purge(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(selector): Body<StreamPurge>,
) -> ApiResult<Json<Purged>> {
    check_purge(&selector)?;
    // Purging lost records also takes them from the queues and sessions of other users.
    if selector.lost {
        cx.require_alter("storage")?;
    }

    let stream = find(&cx, &name);
    let includes_lost = includes_lost(&cx, &selector);
    let may_be_internal = match &stream {
        Ok(stream) => stream.internal && selector.lost,
        // The lookup does not find every internal log, so its error must wait.
        Err(_) => true,
    };
    if includes_lost
        && may_be_internal
        && let Some(removed) = purge_lost_internal(&cx, &name, &selector).await?
    {
        return Ok(Json(Purged { removed }));
    }

    let selectors = purge_selectors(&selector, includes_lost)?;
    let stream = stream?;
    let partitions = match selector.partition {
        Some(partition) => partition..partition.saturating_add(1),
        None => 0..u32::try_from(stream.partitions.len()).unwrap_or(u32::MAX),
    };
    let mut removed = 0;
    for partition in partitions {
        removed += purge_partition(&cx, &name, partition, &selectors).await?;
    }
    Ok(Json(Purged { removed }))
}

/// Returns `true` if a purge asks for the lost records, or covers them implicitly. A filter cannot
/// cover them, because their subjects are unknown.
fn includes_lost(cx: &ApiContext, selector: &StreamPurge) -> bool {
    selector.lost || (selector.filter.is_none() && has_tier(cx) && cx.can_alter("storage"))
}

/// Runs one purge for each selector, and returns the number of removed records.
async fn purge_partition(
    cx: &ApiContext,
    name: &str,
    partition: u32,
    selectors: &[PurgeSelector],
) -> ApiResult<u64> {
    let mut removed = 0;
    for selector in selectors {
        let purge = PurgeStream { stream: named(name), partition, selector: selector.clone() };
        let purged = cx.request(Call::purge_stream(purge)).await;
        removed += purged.map_err(|error| partition_error(cx, name, partition, error))?.records;
    }
    Ok(removed)
}

/// Returns the purges to run on each partition, starting with that of the lost records.
fn purge_selectors(selector: &StreamPurge, includes_lost: bool) -> ApiResult<Vec<PurgeSelector>> {
    let below = selector.below;
    let mut selectors = Vec::new();
    if includes_lost {
        selectors.push(PurgeSelector::Lost(below));
    }
    match selector.filter.as_deref().map(filter).transpose()? {
        Some(filter) => {
            selectors.push(PurgeSelector::Matching { filter, below, keep: selector.keep })
        }
        // The caller wants to purge only the lost records.
        None if selector.lost => {}
        None => selectors.push(PurgeSelector::Below(below)),
    }

    Ok(selectors)
}

/// Rejects the combinations of fields that have no meaning.
fn check_purge(selector: &StreamPurge) -> ApiResult<()> {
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
    Ok(())
}

fn has_tier(cx: &ApiContext) -> bool {
    cx.status().state.tier().is_some()
}

/// Purges the lost records of the server's own logs, which no request to the broker can name.
/// Returns `None` if the name has no such log, or if the caller may not purge it.
async fn purge_lost_internal(
    cx: &ApiContext,
    name: &str,
    selector: &StreamPurge,
) -> ApiResult<Option<u64>> {
    if !cx.with_handle(|handle, conn| handle.can_purge_internal(conn, name.as_bytes())) {
        return Ok(None);
    }

    let tenants = cx.services()?.tenants.clone();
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
    let purge = move || logs.iter().map(|(log, _)| tenants.purge_lost(*log, below)).sum();
    let purged: Result<u64, storage::SubmitError> = spawn_blocking(purge).await?;
    purged.map(Some).map_err(|error| {
        HttpError::new(Code::Unavailable, format!("failed to purge stream {name:?}: {error}"))
    })
}

/// Describes a stream with each of its partitions.
fn detailed_view(cx: &ApiContext, stream: &StreamSummary) -> Stream {
    let partitions = stream.partitions.iter().zip(0_u32..).map(|(log, partition)| {
        let shard = stream.shards.get(partition as usize).map(|shard| shard.0);
        Partition {
            partition,
            start_offset: log.first,
            shard: shard.filter(|shard| *shard != 0),
            end_offset: log.end,
            records: log.records,
            bytes: log.bytes,
            pinned_bytes: log.pinned_bytes,
        }
    });
    let configured = is_configured(cx, &stream.name);
    let conn = cx.with_handle(|_, conn| conn);
    let storing = cx.broker().streams_of_view(conn, &stream.name);
    let stored_in = storing.iter().map(|name| text(name)).collect();
    let partition_details = partitions.collect();
    let details = Stream { configured, stored_in, partition_details, ..view(cx, stream) };

    // The figures remain after the setting has been switched off.
    let has_routes = details.settings.bucket || stream.routed_bytes != RoutedBytes::default();
    if has_routes && !details.view { with_routes(details, &stream.routed_bytes) } else { details }
}

/// Adds the share of a bucket stream that has gone to the bucket, and the reasons for the rest.
fn with_routes(mut stream: Stream, routed: &RoutedBytes) -> Stream {
    for route in PayloadRoute::ALL {
        let bytes = routed.of(route);
        stream.bucket_bytes.insert(route.label().to_owned(), bytes);
        if bytes > 0
            && let Some(advice) = advice_for(route)
        {
            stream.bucket_advice.insert(route.label().to_owned(), advice.to_owned());
        }
    }

    let total = stream.bucket_bytes.values().sum();
    stream.bucket_percent = routed.of(PayloadRoute::Staged).saturating_mul(100).checked_div(total);
    stream
}

fn advice_for(route: PayloadRoute) -> Option<&'static str> {
    Some(match route {
        PayloadRoute::Staged => return None,
        PayloadRoute::Quiet => "Nothing needs to change: at this rate, replication costs less.",
        PayloadRoute::SmallBatch => "Let the producers send batches of at least 1 KiB.",
        PayloadRoute::Conflict => {
            "Keep these messages apart from other streams and data shards in queues and transactions."
        }
        PayloadRoute::SlowStore => "Check the object store, which has failed or was too slow.",
        PayloadRoute::Backlog => "Raise tier.disk_cache_bytes, and check the alarm object_tier.",
        PayloadRoute::Memory => "Raise storage.max_pending_bytes, or add data shards.",
    })
}

/// Returns `true` if the configuration file declares a stream of the caller's tenant.
fn is_configured(cx: &ApiContext, name: &[u8]) -> bool {
    let Ok(services) = cx.services() else { return false };
    // The file declares only streams of the default tenant.
    if cx.broker().tenant() != services.broker.tenant() {
        return false;
    }

    let loaded = services.config.current();
    let mut declared = loaded.config.streams.iter().map(|table| table.values.name.as_bytes());
    declared.any(|declared| declared == name)
}

/// Describes a stream with only the sums of its partitions.
fn view(cx: &ApiContext, stream: &StreamSummary) -> Stream {
    let is_view = stream.durability.is_none();
    let sum = |read: fn(&storage::Bounds) -> u64| {
        (!is_view).then(|| stream.partitions.iter().map(read).sum())
    };

    Stream {
        name: text(&stream.name),
        #[cfg(feature = "standard")]
        rocketmq_topic: node::registry::protocols::renamed_topic(&stream.name),
        #[cfg(not(feature = "standard"))]
        rocketmq_topic: None,
        view: is_view,
        stored_in: Vec::new(),
        internal: stream.has_server_data,
        configured: false,
        filters: stream
            .filters
            .iter()
            .map(|filter| Spelling::of_stream(stream).filter(filter))
            .collect(),
        durability: match stream.durability.unwrap_or_default() {
            broker_api::Durability::Durable => Durability::Durable,
            broker_api::Durability::Async => Durability::Async,
            broker_api::Durability::Memory => Durability::Memory,
        },
        settings: stream_settings::of(&stream.retention, &stream.options),
        partitions: u32::try_from(stream.partitions.len()).unwrap_or(u32::MAX),
        records: sum(|log| log.records),
        bytes: sum(|log| log.bytes),
        pinned_bytes: sum(|log| log.pinned_bytes),
        bucket_bytes: BTreeMap::new(),
        bucket_percent: None,
        bucket_advice: BTreeMap::new(),
        health: cx.services().ok().and_then(|services| {
            services.running.replication.sources.health(cx.broker().tenant(), &stream.name)
        }),
        partition_details: Vec::new(),
    }
}
