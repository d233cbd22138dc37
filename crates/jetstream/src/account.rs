//! `$JS.API.INFO`: the usage and limits of the account, which is the tenant of the connection.

use protocol::{Reply, Request};
use serde_json::json;

use crate::API_LEVEL;
use crate::call::{ApiRequest, Next};
use crate::error::{ApiError, ErrorCode};
use crate::json::parse;

/// Starts the call.
pub(crate) fn start(request: &ApiRequest<'_>) -> Result<Next<()>, ApiError> {
    parse::<serde_json::Value>(request.payload)?;
    Ok(Next::Request(Request::DescribeStreams { streams: None, create: false }, ()))
}

/// Builds the response.
pub(crate) fn resume(reply: Reply) -> Result<Next<()>, ApiError> {
    let Reply::Streams(streams) = reply else { return Err(ErrorCode::BAD_REQUEST.into()) };
    Ok(Next::Json(json!({
        "memory": 0,
        "storage": 0,
        "reserved_memory": 0,
        "reserved_storage": 0,
        "streams": streams.iter().filter(|stream| !stream.internal).count(),
        "consumers": 0,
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
