//! Selects the queues of a route that accept a message.

use broker_api::{Message, RequestError};

use crate::context::ids::QueueId;
use crate::publish::pending::PendingPublish;
use crate::publish::reorder::{Publisher, ReorderBuffers};
use crate::queues::Queues;
use crate::queues::dispatch::{QueueTargets, start_queue_ttl};
use crate::request_context::RequestContext;

/// Returns the queues among `routed` that accept a message, and starts its TTL if it has one.
pub(crate) fn select_queues(
    queues: &Queues,
    reorder: &ReorderBuffers<PendingPublish>,
    cx: &RequestContext<'_>,
    routed: &[QueueId],
    message: &mut Message,
) -> Result<QueueTargets, RequestError> {
    let budget = cx.shared.resources.budget();
    let publisher = message.publisher.map(Publisher::Client);
    let must_wait = publisher.is_some_and(|client| reorder.must_wait(client, budget));
    let targets = queues.select_targets(cx, routed, message)?;
    if targets.has_ttl {
        start_queue_ttl(cx, &mut message.record);
    }
    Ok(QueueTargets { must_wait, ..targets })
}

/// Like [`select_queues`]. With `can_spill`, the queues that are short of memory store the
/// message, unless the disk is full.
pub(crate) fn select_or_spill(
    queues: &Queues,
    reorder: &ReorderBuffers<PendingPublish>,
    cx: &RequestContext<'_>,
    routed: &[QueueId],
    message: &mut Message,
    can_spill: bool,
) -> Result<QueueTargets, RequestError> {
    let mut targets = select_queues(queues, reorder, cx, routed, message)?;
    if can_spill && cx.shared.resources.storage_error().is_none() {
        queues.spill(&mut targets);
    }
    Ok(targets)
}
