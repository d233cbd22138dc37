//! `/lag`: the consumers of all protocols, ranked by their lag (ADR 139).

use std::cmp::Reverse;
use std::ops::ControlFlow;

use admin_api::{ConsumerKind, ConsumerLag, ConsumerLags, ConsumerRef, LIMIT_MAX, LagFilter};
use broker::{Backlog, BacklogScope, ConsumerKey, Ranking};
use bytes::Bytes;

use super::prelude::*;
use crate::api::encoding::text;
use crate::api::subject_scan::run_blocking;

define_routes!(list);

/// Converts the identity of a consumer in the API to that in the broker.
pub(in crate::api) fn key_of(consumer: &ConsumerRef) -> ConsumerKey {
    let ConsumerRef { kind, name, stream, partition } = consumer.clone();
    let partition = (Bytes::from(stream.unwrap_or_default()), partition.unwrap_or(0));
    let partition = (kind == ConsumerKind::Consumer).then_some(partition);
    ConsumerKey { kind: kind.as_str(), name: name.into(), partition }
}

/// Reverses [`key_of`]. Returns `None` for a kind that the API does not know.
pub(in crate::api) fn ref_of(key: &ConsumerKey) -> Option<ConsumerRef> {
    let kind = ConsumerKind::ALL.into_iter().find(|kind| kind.as_str() == key.kind)?;
    let (stream, partition) =
        key.partition.as_ref().map(|(stream, partition)| (text(stream), *partition)).unzip();
    Some(ConsumerRef { kind, name: text(&key.name), stream, partition })
}

/// Lists the groups, JetStream consumers, queues, shared subscriptions and sessions that the caller can
/// see, highest lag first. `match` applies to the name.
#[route(get, "/lag", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery<LagFilter>) -> ApiResult<Json<ConsumerLags>> {
    let paginator = Paginator::of(request.page)?;
    if request.filter.kind == Some(ConsumerKind::Session) {
        cx.require_describe("connections")?;
    }
    run_blocking(cx, move |cx| rank(cx, &paginator, request.filter)).await.map(Json)
}

fn rank(cx: &ApiContext, paginator: &Paginator, filter: LagFilter) -> ApiResult<ConsumerLags> {
    let LagFilter { kind, name, stream, min_lag } = filter;
    // The cursor is the number of consumers that rank before the page.
    let skipped = usize::try_from(paginator.number_after()?).unwrap_or(usize::MAX);
    if skipped >= LIMIT_MAX as usize {
        return Err(HttpError::invalid(format!("the ranking ends after {LIMIT_MAX} consumers")));
    }
    let end = (skipped + paginator.limit).min(LIMIT_MAX as usize);

    let has_sessions = stream.is_none() && cx.can_describe("connections");
    // Preselect the sessions with the highest lag, so that `backlogs` visits only those.
    let ranks_sessions =
        has_sessions && name.is_none() && kind.is_none_or(|kind| kind == ConsumerKind::Session);
    let sessions = if ranks_sessions {
        Some(super::sessions::slowest(cx.broker(), paginator, end + 1)?)
    } else {
        None
    };
    let scope = BacklogScope {
        viewer: Some(cx.with_handle(|_, conn| conn)),
        has_sessions,
        sessions,
        kind: kind.map(ConsumerKind::as_str),
        name: name.map(Bytes::from),
    };

    // One more entry than the page needs shows whether another page follows.
    let mut ranking = Ranking::new(end + 1);
    let mut tie_breaker = 0_usize;
    let is_complete = cx.broker().backlogs(scope, &mut |backlog| {
        let reads_stream =
            |wanted: &String| backlog.streams.iter().any(|name| name == wanted.as_bytes());
        if backlog.lag.records >= min_lag.unwrap_or(0)
            && stream.as_ref().is_none_or(reads_stream)
            && paginator.matches(&text(&backlog.key.name))
        {
            tie_breaker += 1;
            ranking.offer((Reverse(backlog.lag.records), backlog.key.kind, tie_breaker), backlog);
        }
        ControlFlow::Continue(())
    });

    let ranked = ranking.into_items();
    let has_more = ranked.len() > end;
    let is_at_limit = end == LIMIT_MAX as usize;
    Ok(ConsumerLags {
        items: ranked.iter().take(end).skip(skipped).filter_map(view).collect(),
        next: (has_more && !is_at_limit).then(|| end.to_string()),
        is_partial: !is_complete || (has_more && is_at_limit),
    })
}

fn view(backlog: &Backlog) -> Option<ConsumerLag> {
    Some(ConsumerLag {
        consumer: ref_of(&backlog.key)?,
        lag: backlog.lag.records,
        lag_is_upper_bound: backlog.lag.is_upper_bound,
        unacked: backlog.unacked,
        members: backlog.members as u64,
        streams: backlog.streams.iter().map(|stream| text(stream)).collect(),
    })
}
