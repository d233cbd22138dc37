//! Keeps the connection of a slow response alive.
//!
//! The server closes a connection that is silent for 30 seconds, and common HTTP clients give up
//! after 5. An agent can take much longer, so a response starts early with bytes that clients skip.

use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::timeout;

/// The longest silence in a response.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

const EVENT_STREAM: &str = "text/event-stream";

/// The format of a response with heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Server-sent events, between which comments can stand.
    Events,
    /// One JSON value, before which white space can stand.
    Json,
}

/// Encodes JSON as a server-sent event. Its line breaks can only be white space, and become spaces.
pub(crate) fn event(json: &[u8]) -> Bytes {
    let mut event = [b"data: ", json, b"\n\n"].concat();
    let end = event.len() - 2;
    event[..end].iter_mut().filter(|byte| b"\r\n".contains(byte)).for_each(|byte| *byte = b' ');
    event.into()
}

/// Responds with the parts of a body, and with a heartbeat whenever the next one is late. Each part
/// must be a whole event or the whole JSON value.
pub(crate) fn respond(
    framing: Framing,
    parts: impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static,
) -> Response {
    let (content_type, heartbeat) = match framing {
        Framing::Events => (EVENT_STREAM, Bytes::from_static(b":\n\n")),
        Framing::Json => ("application/json", Bytes::from_static(b"\n")),
    };

    let body = stream::unfold(Box::pin(parts), move |mut parts| {
        let heartbeat = heartbeat.clone();
        async move {
            let part = match timeout(INTERVAL, parts.next()).await {
                Ok(next) => next?,
                Err(_) => Ok(heartbeat),
            };
            Some((part, parts))
        }
    });
    ([(header::CONTENT_TYPE, content_type)], Body::from_stream(body)).into_response()
}

/// Returns a JSON-RPC response as it is if it is ready in time. Otherwise it starts a response with
/// heartbeats and the status 200, which continues with the body of the late one.
pub(crate) async fn bridge(
    framing: Framing,
    response: impl Future<Output = Response> + Send + 'static,
) -> Response {
    let mut response = Box::pin(response);
    if let Ok(response) = timeout(INTERVAL, &mut response).await {
        return response;
    }

    let parts = stream::once(response).flat_map(move |late| {
        let kind = late.headers().get(header::CONTENT_TYPE);
        let has_events =
            kind.is_some_and(|kind| kind.as_bytes().starts_with(EVENT_STREAM.as_bytes()));
        if has_events || framing == Framing::Json {
            return late.into_body().into_data_stream().boxed();
        }
        // The client has been told to expect events, so a plain JSON body becomes one.
        let json = axum::body::to_bytes(late.into_body(), usize::MAX);
        stream::once(json).map(|json| json.map(|json| event(&json))).boxed()
    });
    respond(framing, parts)
}
