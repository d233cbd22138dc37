//! `$JS.API.INFO`: the usage and limits of the account, which is the tenant of the connection.

use protocol::{InspectStreams, Reply, Request, StreamDetail, StreamSelector};
use serde_json::json;

use crate::API_LEVEL;
use crate::call::Next;
use crate::error::{ApiError, ErrorCode};

/// Starts the call.
pub(crate) fn start() -> Next<()> {
    let selector = StreamSelector::Page { overlapping: None, skip: 0, limit: 0 };
    let inspect = InspectStreams { selector, detail: StreamDetail::Usage };
    Next::Request(Request::InspectStreams(inspect), ())
}

/// Builds the response.
pub(crate) fn resume(reply: Reply) -> Result<Next<()>, ApiError> {
    let Reply::StreamDetails(page) = reply else {
        return Err(ErrorCode::INSUFFICIENT_RESOURCES.into());
    };
    Ok(Next::Json(json!({
        "memory": page.usage.memory_bytes,
        "storage": page.usage.disk_bytes,
        "reserved_memory": 0,
        "reserved_storage": 0,
        "streams": page.total,
        "consumers": page.usage.consumers,
        "limits": {
            "max_memory": -1,
            "max_storage": -1,
            "max_streams": -1,
            "max_consumers": -1,
            "max_ack_pending": -1,
            "memory_max_stream_bytes": -1,
            "storage_max_stream_bytes": -1,
            "max_bytes_required": false,
        },
        "api": { "level": API_LEVEL, "total": 0, "errors": 0 },
    })))
}
