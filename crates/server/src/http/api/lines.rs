//! Answers that go on until the caller hangs up: a line of JSON for each thing that happens. Empty lines
//! say that the connection lives.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use serde::Serialize;

/// How often there is an empty line while nothing happens.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The empty line.
pub(super) const HEARTBEAT: Bytes = Bytes::from_static(b"\n");

/// Something that happened, as a line.
pub(super) fn line(value: &impl Serialize) -> Option<Bytes> {
    let mut line = serde_json::to_vec(value).ok()?;
    line.push(b'\n');
    Some(line.into())
}

/// The answer.
pub(super) fn response(lines: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/x-ndjson")];
    (kind, Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response()
}
