//! `/groups`: consumer groups and their lag.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use admin_api::{ConsumerKind, Group, GroupOffset};
use broker::{ConsumerKey, Lag};
use broker_api::{
    Call, ConsumerName, ConsumerOperation, CoordinatorCommand, GroupAdmin, GroupPosition,
    RequestError,
};
use bytes::Bytes;
use storage::{Bounds, NonBlocking};

use super::alarms::reader_health;
use super::consumers::{call_consumer, operate};
use super::prelude::*;
use super::{captures, members};
use crate::api::encoding::text;
use crate::blocking::spawn_blocking;
use node::registry::protocols;

define_routes!(list, show, remove);

/// Returns the group administration of the protocol that has consumer groups.
pub(super) fn group_admin() -> ApiResult<&'static dyn GroupAdmin> {
    static GROUP_ADMIN: LazyLock<Option<Box<dyn GroupAdmin>>> =
        LazyLock::new(|| protocols::all().iter().find_map(|protocol| protocol.group_admin()));
    GROUP_ADMIN.as_deref().ok_or_else(|| {
        HttpError::new(Code::NotFound, "this build has no protocol with consumer groups")
    })
}

/// Sends a command to the group coordinator and decodes the response with `read`.
pub(super) async fn call_coordinator<T>(
    cx: &ApiContext,
    command: CoordinatorCommand,
    read: impl FnOnce(Bytes) -> Result<T, RequestError>,
) -> ApiResult<T> {
    let name = text(&command.key);
    let response = cx.call_coordinator(command, read).await;
    response.map_err(|error| match error.is(Code::NotFound) {
        true => HttpError::not_found("group", &name),
        false => error.for_resource("group", &name),
    })
}

/// Lists the consumer groups, ordered by name.
#[route(get, "/groups", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Group>>> {
    page(&cx, &Paginator::of(request.page)?).await.map(Json)
}

/// Returns one page of the groups.
pub(in crate::api) async fn page(cx: &ApiContext, paginator: &Paginator) -> ApiResult<Page<Group>> {
    let admin = group_admin()?;
    let mut names =
        call_coordinator(cx, admin.list(), |response| admin.decode_list(response)).await?;
    names.sort_unstable();
    let Page { items: names, next } = paginator.page(names.into_iter(), |name| name);

    let mut items = Vec::with_capacity(names.len());
    for name in names {
        match describe(cx, admin, &name).await {
            Ok(group) => items.push(Group { offsets: Vec::new(), ..group }),
            // The group was deleted meanwhile, or the caller cannot see it.
            Err(error) if is_hidden(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Page { items, next })
}

pub(super) fn is_hidden(error: &HttpError) -> bool {
    [Code::NotFound, Code::PermissionDenied, Code::Unauthenticated]
        .iter()
        .any(|code| error.is(*code))
}

/// Returns a consumer group and its committed offsets.
#[route(get, "/groups/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Group>> {
    let group = describe(&cx, group_admin()?, &name).await?;
    let kind = kind_of(&group.kind);
    let clients = members::of_group(&cx, kind, &name).await?;
    let captures = captures::of_group(&cx, &name).await?;
    Ok(Json(Group { clients, captures, ..group }))
}

/// Returns the kind of consumer for the type of a Kafka group.
fn kind_of(group_type: &str) -> ConsumerKind {
    if group_type == "share" { ConsumerKind::ShareGroup } else { ConsumerKind::Group }
}

/// Describes a group with its lag, from its committed offsets and from the positions of its shared
/// consumers. `clients` and `captures` stay empty.
pub(super) async fn describe(
    cx: &ApiContext,
    admin: &dyn GroupAdmin,
    name: &str,
) -> ApiResult<Group> {
    let status =
        call_coordinator(cx, admin.describe(name), |response| admin.decode_describe(response))
            .await?;
    let committed = call_coordinator(cx, admin.fetch_offsets(name), |response| {
        admin.decode_fetch_offsets(response)
    })
    .await?;

    let mut cache = BoundsCache::default();
    let lags = count_lags(cx, &committed).await?;
    let mut offsets = Vec::new();
    for (position, lag) in committed.iter().zip(lags) {
        let end_offset = cache.of(cx, position).map(|bounds| bounds.end);
        // Report a lag only if the caller can see records after the position. For a stream whose
        // figures are hidden from it, the end offset is `None` or 0.
        let lag = if end_offset > Some(position.offset) { lag } else { Lag::default() };
        offsets.push(GroupOffset {
            stream: text(&position.stream),
            partition: position.partition,
            offset: position.offset,
            end_offset,
            lag: lag.records,
            lag_is_upper_bound: lag.is_upper_bound,
        });
    }
    for consumer in status.consumers {
        if let Some(offset) = shared_offset(cx, &mut cache, consumer).await? {
            offsets.push(offset);
        }
    }

    let key = ConsumerKey::new(kind_of(&status.kind).as_str(), name.as_bytes());
    Ok(Group {
        condition: reader_health(cx, &key),
        name: status.name,
        kind: status.kind,
        state: status.state,
        members: status.members,
        clients: Vec::new(),
        captures: Vec::new(),
        lag_is_upper_bound: offsets.iter().any(|position| position.lag_is_upper_bound),
        lag: offsets.iter().map(|position| position.lag).sum(),
        offsets,
    })
}

/// Returns the lag at each position. Only a count in a view can need a thread that waits for the disk.
async fn count_lags(cx: &ApiContext, positions: &[GroupPosition]) -> ApiResult<Vec<Lag>> {
    let lags = {
        let _scope = NonBlocking::enter();
        cx.broker().lags_at(positions)
    };
    if !lags.iter().any(|lag| lag.is_upper_bound) {
        return Ok(lags);
    }
    let broker = cx.broker().clone();
    let positions = positions.to_vec();
    Ok(spawn_blocking(move || broker.lags_at(&positions)).await?)
}

/// Returns the position of one of a group's shared consumers, if it exists and the caller can see it.
async fn shared_offset(
    cx: &ApiContext,
    cache: &mut BoundsCache,
    consumer: ConsumerName,
) -> ApiResult<Option<GroupOffset>> {
    let stream = consumer.stream.clone();
    let partition = consumer.partition;
    let status = match call_consumer(cx, consumer, Call::describe_consumer).await {
        Ok(status) => status,
        Err(error) if is_hidden(&error) => return Ok(None),
        Err(error) => return Err(error),
    };
    // The consumers of a share group have no metadata. One with metadata belongs to another
    // protocol, and has the group's name by coincidence.
    if !status.config.metadata.is_empty() {
        return Ok(None);
    }

    // The counterpart of a committed offset is the point below which all deliveries are settled.
    let unacked = status.pending;
    let offset = if unacked == 0 { status.delivered.offset } else { status.ack_floor.offset };
    let position = GroupPosition { stream, partition, offset };
    let end_offset = cache.of(cx, &position).map(|bounds| bounds.end);
    // A consumer of a view also passes the records of other subjects after the view's end.
    let offset = match end_offset {
        Some(end_offset) if status.has_sparse_offsets => offset.min(end_offset),
        Some(_) | None => offset,
    };
    Ok(Some(GroupOffset {
        stream: text(&position.stream),
        partition,
        offset,
        end_offset,
        lag: status.backlog + unacked,
        lag_is_upper_bound: false,
    }))
}

/// Caches the partition bounds of each stream for one request.
#[derive(Default)]
pub(super) struct BoundsCache(BTreeMap<Bytes, Vec<Bounds>>);

impl BoundsCache {
    pub(super) fn of(&mut self, cx: &ApiContext, position: &GroupPosition) -> Option<Bounds> {
        let partitions = self.0.entry(position.stream.clone()).or_insert_with(|| {
            let found = cx.with_handle(|handle, conn| handle.stream(conn, &position.stream));
            found.map(|stream| stream.partitions).unwrap_or_default()
        });
        partitions.get(position.partition as usize).copied()
    }
}

/// Deletes a group that has no members, with its committed offsets.
#[route(delete, "/groups/{name}", AnsweredBy::Home)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let admin = group_admin()?;
    let deleted =
        call_coordinator(&cx, admin.delete(&name), |response| admin.decode_delete(response));
    for consumer in deleted.await? {
        match operate(&cx, consumer, ConsumerOperation::DeleteOwned(Bytes::new())).await {
            Err(error) if !error.is(Code::NotFound) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(StatusCode::NO_CONTENT)
}
