//! `/groups/{name}/reset-offsets`: moves a group of any kind to other offsets.
//!
//! The new offsets are computed in the same way for all kinds. Each kind then stores them as its own
//! protocol does, with the same permissions.

use std::collections::BTreeSet;

use admin_api::{ConsumerKind, OffsetChange, OffsetSpec, ResetOffsets, ResetOffsetsResult};
use broker_api::{
    Call, ConsumerName, ConsumerOperation, ConsumerState, GroupPosition, Position, Read, StreamRef,
};
use bytes::Bytes;

use super::consumers::operate;
use super::groups::{BoundsCache, call_coordinator, describe, group_admin, is_hidden};
use super::prelude::*;
use super::records::locate;
use crate::api::encoding::text;
use crate::api::jetstream::JetStreamConsumer;

define_routes!(reset_offsets);

/// The place where a group keeps its positions.
enum OffsetStore {
    /// The committed offsets of the group coordinator.
    Committed,
    /// The shared consumers of a share group that has this many members.
    ShareGroup { members: u32 },
    /// One JetStream consumer for each position, in a stream that has this many partitions.
    Consumers { partitions: u32 },
    #[cfg(feature = "standard")]
    RocketMq,
}

/// Resets the offsets of a group, or previews the reset. The members of a Kafka group must be stopped.
/// Those of a RocketMQ group and of a JetStream consumer continue at the new offsets.
#[route(
    post,
    "/groups/{name}/reset-offsets",
    AnsweredBy::Home,
    name = "The name of the group or consumer."
)]
async fn reset_offsets(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(request): Body<ResetOffsets>,
) -> ApiResult<Json<ResetOffsetsResult>> {
    let (store, mut positions) = read_positions(&cx, &name, &request).await?;
    positions.retain(|position| {
        request.stream.as_ref().is_none_or(|stream| stream.as_bytes() == position.stream)
            && request.partition.is_none_or(|partition| partition == position.partition)
    });
    if positions.is_empty() {
        let message = format!(
            "group {name:?} has no committed offsets for the selected stream and partition"
        );
        let error = HttpError::new(Code::NotFound, message);
        let hint = "a JetStream consumer needs the kind consumer, and a RocketMQ group the kind \
                    rocketmq_group";
        return Err(if request.kind.is_none() { error.hint(hint) } else { error });
    }

    let mut cache = BoundsCache::default();
    let mut items = Vec::new();
    for position in &mut positions {
        let stream = text(&position.stream);
        let bounds =
            cache.of(&cx, position).ok_or_else(|| HttpError::not_found("stream", &stream))?;
        let offset = match request.to {
            OffsetSpec::Earliest => bounds.first,
            OffsetSpec::Latest => bounds.end,
            OffsetSpec::Offset(offset) => offset,
            OffsetSpec::By(records) => position.offset.saturating_add_signed(records),
            OffsetSpec::Time(ms) => {
                locate(&cx, &stream, position.partition, Position::Time(ms)).await?
            }
        };
        let mut offset = offset.clamp(bounds.first, bounds.end);
        // After a forced promotion, clients see an earlier end, and would compute a negative lag.
        if offset >= Position::SKIPPED_IN_PROMOTION {
            offset = offset.min(locate(&cx, &stream, position.partition, Position::Latest).await?);
        }
        items.push(OffsetChange {
            stream,
            partition: position.partition,
            from: position.offset,
            to: offset,
        });
        position.offset = offset;
    }

    if !request.dry_run {
        store.write(&cx, &name, positions).await?;
    }
    Ok(Json(ResetOffsetsResult { done: !request.dry_run, items }))
}

/// Returns the first offset that a group has not consumed in each partition.
async fn read_positions(
    cx: &ApiContext,
    name: &str,
    to: &ResetOffsets,
) -> ApiResult<(OffsetStore, Vec<GroupPosition>)> {
    match to.kind.unwrap_or(ConsumerKind::Group) {
        ConsumerKind::Group | ConsumerKind::ShareGroup => coordinator_positions(cx, name).await,
        ConsumerKind::Consumer => consumer_positions(cx, name, to).await,
        #[cfg(feature = "standard")]
        ConsumerKind::RocketmqGroup => {
            let found = super::rocketmq_groups::offsets(cx, name, to.stream.as_deref()).await?;
            Ok((OffsetStore::RocketMq, found))
        }
        #[cfg(not(feature = "standard"))]
        ConsumerKind::RocketmqGroup => Err(HttpError::not_found("group", name)),
        ConsumerKind::Queue | ConsumerKind::SharedSubscription | ConsumerKind::Session => {
            let message = "queues, shared subscriptions and sessions have no offsets to reset";
            Err(HttpError::invalid(message).hint("to skip the messages of a queue, purge it"))
        }
    }
}

async fn coordinator_positions(
    cx: &ApiContext,
    name: &str,
) -> ApiResult<(OffsetStore, Vec<GroupPosition>)> {
    let admin = group_admin()?;
    let fetch = admin.fetch_offsets(name);
    let committed = call_coordinator(cx, fetch, |reply| admin.decode_fetch_offsets(reply)).await?;
    if !committed.is_empty() {
        return Ok((OffsetStore::Committed, committed));
    }

    // A group without committed offsets can have its positions in shared consumers.
    let group = match describe(cx, admin, name).await {
        Err(error) if is_hidden(&error) => return Ok((OffsetStore::Committed, committed)),
        group => group?,
    };
    let positions = group.offsets.into_iter().map(|position| GroupPosition {
        stream: position.stream.into(),
        partition: position.partition,
        offset: position.offset,
    });
    Ok((OffsetStore::ShareGroup { members: group.members }, positions.collect()))
}

/// Returns the positions of the JetStream consumers of one name in the partitions of a stream.
async fn consumer_positions(
    cx: &ApiContext,
    name: &str,
    request: &ResetOffsets,
) -> ApiResult<(OffsetStore, Vec<GroupPosition>)> {
    let unnamed = || HttpError::invalid("specify the stream of the consumer");
    let stream = Bytes::from(request.stream.clone().ok_or_else(unnamed)?);
    let summary = cx.with_handle(|handle, conn| handle.stream(conn, &stream));
    let summary = summary.ok_or_else(|| HttpError::not_found("stream", &text(&stream)))?;
    let partitions = u32::try_from(summary.partitions.len()).unwrap_or(u32::MAX);

    let mut positions = Vec::new();
    for partition in 0..partitions {
        if request.partition.is_some_and(|selected| selected != partition) {
            continue;
        }
        let consumer = consumer_at(&stream, partition, name);
        let (_, status) = match JetStreamConsumer::find(cx, consumer).await {
            Err(error) if error.is(Code::NotFound) => continue,
            found => found?,
        };
        let is_all_acked = status.pending == 0;
        let offset = if is_all_acked { status.delivered.offset } else { status.ack_floor.offset };
        positions.push(GroupPosition { stream: stream.clone(), partition, offset });
    }

    if positions.is_empty() {
        return Err(HttpError::not_found("consumer", &format!("{}/{name}", text(&stream))));
    }
    Ok((OffsetStore::Consumers { partitions }, positions))
}

fn consumer_at(stream: &Bytes, partition: u32, name: &str) -> ConsumerName {
    ConsumerName { stream: stream.clone(), partition, name: name.to_owned().into() }
}

impl OffsetStore {
    /// Stores the new positions of the group `name` in the way that its kind requires.
    async fn write(
        self,
        cx: &ApiContext,
        name: &str,
        positions: Vec<GroupPosition>,
    ) -> ApiResult<()> {
        let with_hint = |error: HttpError| match error.is(Code::Conflict) {
            true => {
                error.hint("stop the group's consumers first; they would overwrite the new offsets")
            }
            false => error,
        };

        match self {
            Self::Committed => {
                require_readable(cx, &positions).await?;
                let admin = group_admin()?;
                let command = admin.reset_offsets(name, &positions);
                let stored =
                    call_coordinator(cx, command, |reply| admin.decode_reset_offsets(reply));
                stored.await.map_err(with_hint)
            }
            Self::ShareGroup { members: 0 } => move_consumers(cx, name, positions).await,
            Self::ShareGroup { .. } => {
                let message = format!("group {name:?} has members");
                Err(with_hint(HttpError::conflict(message)))
            }
            Self::Consumers { partitions } => {
                for GroupPosition { stream, partition, offset } in positions {
                    let consumer = consumer_at(&stream, partition, name);
                    let consumer = JetStreamConsumer::new(&consumer, partitions)?;
                    consumer.reset(cx, offset).await?;
                }
                Ok(())
            }
            #[cfg(feature = "standard")]
            Self::RocketMq => super::rocketmq_groups::reset(cx, name, &positions).await,
        }
    }
}

/// Checks that the caller can consume the streams in which it moves a group.
async fn require_readable(cx: &ApiContext, positions: &[GroupPosition]) -> ApiResult<()> {
    let streams: BTreeSet<_> = positions.iter().map(|position| position.stream.clone()).collect();
    let read = Read::permission_check(streams.into_iter().map(StreamRef::Name));
    let outcomes = cx.request(Call::read(read)).await?;
    Ok(outcomes.into_iter().try_for_each(|outcome| outcome.authorization())?)
}

/// Moves the shared consumers of a group, which forget their unacknowledged records.
async fn move_consumers(cx: &ApiContext, group: &str, to: Vec<GroupPosition>) -> ApiResult<()> {
    for GroupPosition { stream, partition, offset } in to {
        let state = ConsumerState { next: offset, floor_offset: offset, ..Default::default() };
        let import = ConsumerOperation::Import(Box::new(state));
        operate(cx, consumer_at(&stream, partition, group), import).await?;
    }
    Ok(())
}
