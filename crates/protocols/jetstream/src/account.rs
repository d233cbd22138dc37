//! `$JS.API.INFO`: the usage and limits of the account, which is the tenant of the connection.

use broker_api::{Call, InspectStreams, Node, StreamDetail, StreamSelector};
use serde_json::{Value, json};

use crate::API_LEVEL;
use crate::error::{ApiError, ErrorCode};
use crate::task::{ApiResult, TaskContext};

const NO_MEMORY: ErrorCode = ErrorCode::new(500, 10028, "insufficient memory resources available");
const NO_STORAGE: ErrorCode =
    ErrorCode::new(500, 10047, "insufficient storage resources available");
const MAX_BYTES_REQUIRED: ErrorCode =
    ErrorCode::new(400, 10113, "account requires a stream config to have max bytes set");
const MAX_BYTES_EXCEEDED: ErrorCode =
    ErrorCode::new(400, 10122, "stream max bytes exceeds account limit max stream bytes");

/// Describes the account.
pub(crate) async fn info(cx: &mut TaskContext) -> ApiResult {
    // An empty page still has the totals.
    let selector = StreamSelector::Page { overlapping: None, skip: 0, limit: 0 };
    let inspect = InspectStreams { selector, detail: StreamDetail::Usage };
    let Ok(page) = cx.call(Call::inspect_streams(inspect)).await else {
        return Err(ErrorCode::INSUFFICIENT_RESOURCES.into());
    };

    let usage = page.usage;
    let limits = &cx.peer.node.stream_limits;
    // The API writes -1 for "unlimited".
    let limit = |limit: Option<u64>| limit.map_or_else(|| Value::from(-1), Value::from);
    Ok(json!({
        "memory": usage.memory_bytes,
        "storage": usage.disk_bytes,
        "reserved_memory": usage.reserved_memory_bytes,
        "reserved_storage": usage.reserved_disk_bytes,
        "streams": page.total,
        "consumers": usage.consumers,
        "limits": {
            "max_memory": limit(usage.account.max_memory_bytes),
            "max_storage": limit(usage.account.max_disk_bytes),
            "max_streams": limit(usage.account.max_streams),
            "max_consumers": limit(limits.consumers),
            "max_ack_pending": limit(limits.max_pending.map(u64::from)),
            "memory_max_stream_bytes": limit(limits.memory_stream_bytes),
            "storage_max_stream_bytes": limit(limits.disk_stream_bytes),
            "max_bytes_required": limits.requires_max_bytes,
        },
        "api": {
            "level": API_LEVEL,
            "total": usage.account.calls,
            "errors": usage.account.failed_calls,
        },
    }))
}

/// Checks the `max_bytes` of a stream against the limits of the account.
pub(crate) fn check_stream(
    node: &Node,
    max_bytes: Option<u64>,
    is_memory: bool,
) -> Result<(), ApiError> {
    let limits = &node.stream_limits;
    let (stream_limit, account_limit, exhausted) = match is_memory {
        true => (limits.memory_stream_bytes, limits.memory_bytes, NO_MEMORY),
        false => (limits.disk_stream_bytes, limits.disk_bytes, NO_STORAGE),
    };
    let exceeds = |limit: Option<u64>| match (max_bytes, limit) {
        (Some(bytes), Some(limit)) => bytes > limit,
        _ => false,
    };

    if limits.requires_max_bytes && max_bytes.is_none() {
        Err(MAX_BYTES_REQUIRED.into())
    } else if exceeds(stream_limit) {
        Err(MAX_BYTES_EXCEEDED.into())
    } else if exceeds(account_limit) || account_limit == Some(0) {
        Err(exhausted.into())
    } else {
        Ok(())
    }
}
