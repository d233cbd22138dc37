//! Server-sent events (WHATWG HTML §9.2), with which a page follows a subject or a task.
//!
//! A reader has only a position, and reads its next events when its connection has taken the previous
//! ones. The id of each event is that position, so the server keeps nothing between two connections.
//! All readers share the thread of the handlers, and wait in a [`ReaderQueue`] behind other requests.

use std::convert::Infallible;
use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use model::log_throttle::LogThrottle;
use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{ApiContext, ApiResult, HttpError, ROOT};

pub(crate) const EVENT_STREAM: &str = "text/event-stream";
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The size at which a part of a response ends, in bytes.
const PART_BYTES: usize = 32 << 10;
/// Maximum memory of the messages that a reader keeps while it waits for its turn, in bytes.
pub(super) const WAITING_BYTES_MAX: usize = 16 << 10;
/// The memory that is charged for a reader, in addition to its request and its connection.
pub(super) const READER_BYTES: usize = PART_BYTES + WAITING_BYTES_MAX;

/// The least time after which a browser reconnects. A random part of the same size is added, so that
/// the readers of a restarted server do not all return at once.
const RETRY_MS: u32 = 1_000;
/// The time for which readers can have their thread, and the pause that follows.
const TIME_SLICE: Duration = Duration::from_millis(2);
const PAUSE: Duration = Duration::from_millis(1);

/// The resource of a route that has events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventRoute<'a> {
    /// The messages of the filter in the query.
    Messages,
    /// The task with this percent-encoded id.
    Task(&'a str),
}

/// Returns the resource whose events a request asks for. Events must be the first type in `Accept`.
pub(super) fn followed<'a>(
    method: &Method,
    uri: &'a Uri,
    headers: &HeaderMap,
) -> Option<EventRoute<'a>> {
    let accepted = headers.get(header::ACCEPT)?.to_str().ok()?.split([',', ';']).next()?;
    if method != Method::GET || !accepted.trim().eq_ignore_ascii_case(EVENT_STREAM) {
        return None;
    }

    // The router removes the root before it calls a handler.
    match uri.path().strip_prefix(ROOT).unwrap_or(uri.path()) {
        "/messages" => Some(EventRoute::Messages),
        path => {
            path.strip_prefix("/agent-tasks/").filter(|id| !id.contains('/')).map(EventRoute::Task)
        }
    }
}

/// Returns `true` if a request asks for events.
pub(crate) fn is_requested(request: &Request) -> bool {
    request.uri().path().starts_with(ROOT)
        && followed(request.method(), request.uri(), request.headers()).is_some()
}

/// Moves the parameters `ticket` and `last_event_id` to the headers that `EventSource` cannot set.
/// The ticket thereby stays out of the audit log, which records queries.
pub(crate) fn move_parameters_to_headers(request: &mut Request) {
    let uri = request.uri().clone();
    let headers = request.headers_mut();
    let mut kept = Vec::new();
    for pair in uri.query().unwrap_or_default().split('&') {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = percent_decode_str(value).decode_utf8_lossy();
        // A value that no header can have is replaced by one that is rejected too.
        let header_value =
            |text: &str| HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static("?"));
        match name {
            "ticket" => {
                let credentials = format!("{}{value}", super::ticket::SCHEME);
                headers.insert(header::AUTHORIZATION, header_value(&credentials));
            }
            // A browser repeats its first URL when it reconnects, so its header is more recent.
            "last_event_id" => {
                headers.entry(LAST_EVENT_ID).or_insert(header_value(&value));
            }
            _ => kept.push(pair),
        }
    }

    // The parts of a valid target form a valid one.
    if let Ok(target) = format!("{}?{}", uri.path(), kept.join("&")).parse() {
        *request.uri_mut() = target;
    }
}

/// Parses the id of the last event that the reader has got, if it names one.
pub(super) fn last_event_id<T>(
    headers: &HeaderMap,
    parse: impl FnOnce(&str) -> Option<T>,
) -> ApiResult<Option<T>> {
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(None) };
    let invalid = || {
        HttpError::invalid("cannot resume the events, because Last-Event-ID is invalid")
            .hint("send the id of an event of this URL unchanged")
    };
    id.to_str().ok().and_then(parse).map(Some).ok_or_else(invalid)
}

/// Turns a temporary error into a response with one event, after which a browser reconnects.
/// `EventSource` gives up after any status other than 200, such as that of a server that is starting.
pub(crate) async fn invite_retry(response: Response) -> Response {
    if response.status() != StatusCode::SERVICE_UNAVAILABLE {
        return response;
    }

    let error = to_bytes(response.into_body(), PART_BYTES).await.unwrap_or_default();
    let mut events = Events::opening();
    events.push_text("interrupted", &String::from_utf8_lossy(&error));
    with_headers(events.text.into())
}

fn with_headers(body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, EVENT_STREAM),
        (header::CACHE_CONTROL, "no-store"),
        // Without this header, nginx collects the events in its buffer.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, body).into_response()
}

/// One part of a response, which consists of whole events.
#[derive(Debug, Default)]
pub(super) struct Events {
    text: String,
    count: u64,
    gaps: u64,
}

impl Events {
    /// Starts the first part of a response.
    pub(super) fn opening() -> Self {
        let retry_ms = RETRY_MS + getrandom::u32().unwrap_or_default() % RETRY_MS;
        Self { text: format!("retry: {retry_ms}\n\n"), ..Self::default() }
    }

    /// Returns `true` if further events belong into the next part.
    pub(super) fn is_full(&self) -> bool {
        self.text.len() >= PART_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Sets the id of the next event.
    pub(super) fn set_id(&mut self, id: impl Display) {
        writeln!(self.text, "id: {id}").expect("a string accepts any text");
    }

    /// Adds an id without an event. The browser sends it when it reconnects.
    pub(super) fn push_id(&mut self, id: impl Display) {
        self.set_id(id);
        self.text.push('\n');
    }

    /// Adds a line that browsers ignore.
    pub(super) fn push_comment(&mut self, text: &str) {
        self.text.extend([": ", text, "\n\n"]);
    }

    /// Adds an event with a value as its data.
    pub(super) fn push(&mut self, name: &str, value: &impl Serialize) -> ApiResult<()> {
        let json = serde_json::to_string(value).map_err(|_| HttpError::internal())?;
        self.push_text(name, &json);
        Ok(())
    }

    /// Adds an event with JSON text as its data. Its line breaks can only be white space, and are
    /// removed, because they would end the field.
    pub(super) fn push_text(&mut self, name: &str, json: &str) {
        self.text.extend(["event: ", name, "\ndata: "]);
        self.text.extend(json.split(['\r', '\n']));
        self.text.push_str("\n\n");
        self.count += 1;
    }

    /// Tells the reader that it can have missed events, and moves it to the position `id`.
    pub(super) fn push_gap(&mut self, id: impl Display, reason: &str) {
        self.set_id(id);
        self.push_text("gap", &serde_json::json!({ "reason": reason }).to_string());
        self.gaps += 1;
    }
}

/// The origin of a reader's events.
pub(super) trait Source: Send + 'static {
    /// Waits for the next part, which is a heartbeat if nothing happens for some seconds. `None` ends
    /// the response.
    fn next(&mut self, cx: &ApiContext) -> impl Future<Output = ApiResult<Option<Events>>> + Send;
}

/// Responds with `opening` and then with the parts of a source, until the caller loses its access.
pub(super) fn respond(cx: ApiContext, opening: Events, source: impl Source) -> Response {
    let reader = Reader::new(cx);
    let opening = reader.count(opening);

    let parts = stream::unfold(Some((reader, source)), |state| async move {
        let (reader, mut source) = state?;
        let outcome = tokio::select! {
            biased;
            () = reader.cx.ended() => return None,
            outcome = source.next(&reader.cx) => outcome.transpose()?,
        };
        match outcome {
            Ok(events) => Some((reader.count(events), Some((reader, source)))),
            // The next request of the reader shows whether the error lasts.
            Err(error) => {
                let mut events = Events::default();
                events.push("interrupted", &error.into_response_body()).ok()?;
                Some((events.text.into(), None))
            }
        }
    });
    with_headers(Body::from_stream(stream::iter([opening]).chain(parts).map(Ok::<_, Infallible>)))
}

/// The metrics of all readers of a server.
#[derive(Debug)]
pub(crate) struct ReaderCounters {
    pub(crate) open: AtomicU64,
    pub(crate) events: AtomicU64,
    pub(crate) gaps: AtomicU64,
    log: LogThrottle,
}

impl Default for ReaderCounters {
    fn default() -> Self {
        Self { open: 0.into(), events: 0.into(), gaps: 0.into(), log: LogThrottle::new(1) }
    }
}

/// The caller of a response in progress, which counts as open until it is dropped.
struct Reader {
    cx: ApiContext,
    counters: Arc<ReaderCounters>,
}

impl Reader {
    fn new(cx: ApiContext) -> Self {
        let counters = cx.status().readers.clone();
        counters.open.fetch_add(1, Ordering::Relaxed);
        Self { cx, counters }
    }

    /// Counts the events of a part, and returns its bytes.
    fn count(&self, events: Events) -> Bytes {
        let counters = &self.counters;
        counters.events.fetch_add(events.count, Ordering::Relaxed);
        counters.gaps.fetch_add(events.gaps, Ordering::Relaxed);
        if events.gaps > 0
            && let Some(suppressed) = counters.log.admit(service::now_ms())
        {
            let user = self.cx.user();
            tracing::info!(user, suppressed, "an HTTP reader continues after a gap in its events");
        }
        events.text.into()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.counters.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Lets the readers of one thread work one after the other, and after all other tasks.
///
/// One message can wake thousands of readers, and the runtime would run them all before the next
/// request. Here, a request waits for one reader. Busy readers get their turns less often, and then
/// send more events in each, which costs less.
#[derive(Debug, Default)]
pub(crate) struct ReaderQueue(Mutex<Option<TimeSlice>>);

#[derive(Clone, Copy, Debug)]
struct TimeSlice {
    began: Instant,
    last_turn: Instant,
}

impl ReaderQueue {
    /// Waits for a turn, which lasts until the caller waits for something else.
    pub(super) async fn take_turn(&self) {
        let asked = Instant::now();
        let mut slice = self.0.lock().await;
        tokio::task::yield_now().await;

        // The slice continues unless the readers have been idle for as long as a pause.
        let current = slice.filter(|slice| asked < slice.last_turn + PAUSE);
        let mut began = current.map_or_else(Instant::now, |slice| slice.began);
        if began.elapsed() >= TIME_SLICE {
            tokio::time::sleep(PAUSE).await;
            began = Instant::now();
        }
        *slice = Some(TimeSlice { began, last_turn: Instant::now() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(target: &str, accept: &str) -> Request {
        Request::get(target).header(header::ACCEPT, accept).body(Body::empty()).unwrap()
    }

    #[test]
    fn events_are_requested_only_as_the_first_type_of_their_routes() {
        assert!(is_requested(&request("/api/v1/messages?filter=a", EVENT_STREAM)));
        assert!(is_requested(&request("/api/v1/agent-tasks/1", "text/event-stream, */*")));
        assert!(!is_requested(&request("/api/v1/messages", "application/json, text/event-stream")));
        assert!(!is_requested(&request("/api/v1/agent-tasks/1/steps", EVENT_STREAM)));
        assert!(!is_requested(&request("/api/v1/users", EVENT_STREAM)));
    }

    #[test]
    fn header_of_a_reconnect_overrides_the_id_in_the_url() {
        let mut request = request("/a?ticket=t&filter=a%2Fb&last_event_id=1", EVENT_STREAM);
        request.headers_mut().insert(LAST_EVENT_ID, HeaderValue::from_static("2"));
        move_parameters_to_headers(&mut request);
        assert_eq!(request.uri(), "/a?filter=a%2Fb");
        assert_eq!(request.headers()[LAST_EVENT_ID], "2");
        assert_eq!(request.headers()[header::AUTHORIZATION], "Ticket t");
    }

    #[test]
    fn line_breaks_in_json_cannot_start_another_field() {
        let mut events = Events::default();
        events.push_text("partial", "[1,\r\n\n2]");
        assert_eq!(events.text, "event: partial\ndata: [1,2]\n\n");
    }

    #[tokio::test]
    async fn other_task_runs_before_the_waiting_readers() {
        let queue = Arc::new(ReaderQueue::default());
        let served = Arc::new(AtomicU64::new(0));
        for _ in 0..100 {
            let queue = queue.clone();
            let served = served.clone();
            tokio::spawn(async move {
                queue.take_turn().await;
                served.fetch_add(1, Ordering::Relaxed);
            });
        }

        let count = served.clone();
        let served_before = tokio::spawn(async move { count.load(Ordering::Relaxed) }).await;
        assert!(served_before.unwrap() <= 1);
        queue.take_turn().await;
        assert_eq!(served.load(Ordering::Relaxed), 100);
    }
}
