//! Starts and lists the moves of partitions between shards.

use admin_api::{PartitionMove, StreamMove};
use broker_api::{Call, MovePartition, MoveStatus, Request, ShardId, StreamRequest};

use super::prelude::*;
use super::streams::partition_error;
use crate::api::encoding::text;

define_routes!(list_moves, move_partition);

/// Lists the moving partitions of the streams that the caller can see.
#[route(get, "/moves", AnsweredBy::Home)]
async fn list_moves(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<PartitionMove>>> {
    cx.require_describe("cluster")?;
    let moves = cx.request(Call::list_moves()).await?;
    let view = |MoveStatus { stream, partition, from, to, remaining, problem }| PartitionMove {
        stream: text(&stream),
        partition,
        from: from.0,
        to: to.0,
        remaining,
        problem,
    };

    let paginator = Paginator::of(request.page)?;
    let cursor = |moving: &PartitionMove| format!("{}/{:010}", moving.stream, moving.partition);
    let mut moves: Vec<_> = moves.into_iter().map(view).collect();
    moves.retain(|moving| cursor(moving) > paginator.after && paginator.matches(&moving.stream));
    moves.sort_by_key(cursor);
    Ok(Json(paginator.first(moves.into_iter(), cursor)))
}

/// Starts to move a partition to another shard, while its clients keep working.
#[route(post, "/streams/{name}/move", AnsweredBy::Home)]
async fn move_partition(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(StreamMove { partition, shard }): Body<StreamMove>,
) -> ApiResult<StatusCode> {
    cx.require_alter("cluster")?;
    let request =
        MovePartition { stream: name.clone().into(), partition, to: Some(ShardId(shard)) };
    let started = cx.request(Request::Stream(StreamRequest::Move(request))).await;
    started.map_err(|error| partition_error(&cx, &name, partition, error))?;
    Ok(StatusCode::NO_CONTENT)
}
