//! The limits that apply to every request, whichever handler serves it (ADR 107).
//!
//! The listener replaces the body of each request with one that enforces them. A handler can read only
//! a small body until the caller is authenticated and authorized for a larger one. Each part is then
//! charged at its parsed size before the handler gets it.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use admin_api::Code;
use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt as _;
use http_body::{Frame, SizeHint};
use model::budget::MemoryBudget;
use model::json_memory::{HANDLER_COPIES, JsonEstimator, KeyChecker};
use tower_service::Service as _;

use super::fair_pool::{FairPool, UserCharge};
use super::{ApiResult, HttpError};
use crate::connections::Connection;

/// Maximum size of a request body in bytes. A message of 1 MiB fits as base64.
const BODY_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a request body in bytes, unless the caller is authorized for a larger one.
const SMALL_BODY_BYTES_MAX: usize = 16 << 10;
/// The memory for the requests in progress, relative to the budget and at least.
const REQUESTS_PERCENT: u64 = 25;
const REQUESTS_BYTES_MIN: usize = 8 << 20;
/// The memory of a handler and of its broker client.
const HANDLER_BYTES: usize = 16 << 10;
/// The overhead of one part of a body, which can be a single byte.
const PART_BYTES: usize = 80;
/// The response header with which a leader tells the forwarding node that it knows the caller.
const AUTHENTICATED: HeaderName = HeaderName::from_static("robust-authenticated");

/// The body that a caller may send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum BodyLimit {
    /// The route takes no large body.
    #[default]
    Small,
    /// The caller has no grant that the route needs. A small body is still parsed, so that the error
    /// and the audit event can name the resource.
    Unauthorized,
    /// The body can have the maximum size.
    Large,
    /// The body has a value that can be as large as a message of this many bytes.
    Message(usize),
}

impl BodyLimit {
    /// Returns the error for a caller who has no grant that the route needs.
    pub(super) fn denial() -> HttpError {
        let text = "permission denied: the user has no grant for the resources of this request";
        HttpError::new(Code::PermissionDenied, text)
    }
}

#[derive(Debug, Default)]
struct Progress {
    is_authenticated: bool,
    charge: Option<UserCharge>,
    body: BodyLimit,
    /// The handler passes each part of the body on, and builds no large response.
    is_streamed: bool,
    /// The body is a payload, which the handler does not parse.
    is_raw: bool,
    /// The reason why the body was cut off.
    rejection: Option<HttpError>,
}

#[derive(Debug)]
struct RequestState {
    connection: Arc<Connection>,
    pool: Arc<FairPool>,
    requests_max: usize,
    progress: Mutex<Progress>,
}

impl Drop for RequestState {
    fn drop(&mut self) {
        let progress = self.progress.get_mut().unwrap_or_else(PoisonError::into_inner);
        self.connection.end_request(progress.is_authenticated);
    }
}

/// The limits of a request, as an extension of it. The request is in progress while a clone exists.
#[derive(Clone, Debug)]
pub(crate) struct RequestLimits(Arc<RequestState>);

impl RequestLimits {
    /// Creates the pool that all requests share.
    pub(crate) fn pool(budget: &Arc<MemoryBudget>) -> Arc<FairPool> {
        FairPool::new(budget, budget.share(REQUESTS_PERCENT, usize::MAX).max(REQUESTS_BYTES_MIN))
    }

    pub(crate) fn new(
        connection: Arc<Connection>,
        pool: Arc<FairPool>,
        requests_max: usize,
    ) -> Self {
        connection.begin_request();
        Self(Arc::new(RequestState { connection, pool, requests_max, progress: Mutex::default() }))
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves a request within the limits. `is_forwarded` is `true` if a cluster node has sent it.
    pub(crate) async fn enforce(
        self,
        mut router: Router,
        mut request: Request,
        is_forwarded: bool,
    ) -> Response {
        request.extensions_mut().insert(self.clone());
        let limits = self.clone();
        let awaits_continue = request.headers().contains_key(header::EXPECT);
        let request = request.map(|body| {
            let json = JsonEstimator::default();
            let keys = KeyChecker::default();
            Body::new(LimitedBody { body, limits, bytes: 0, json, keys, awaits_continue })
        });

        let Ok(response) = router.call(request).await;
        // If the body was cut off, that reason replaces the handler's response.
        let rejection = self.lock().rejection.take();
        let mut response = rejection.map_or(response, IntoResponse::into_response);
        if is_forwarded && self.lock().is_authenticated {
            response.headers_mut().insert(AUTHENTICATED, HeaderValue::from_static("true"));
        }
        response.map(|body| Body::new(ResponseBody { body, _limits: self }))
    }

    /// Admits the request of an authenticated user, unless that user has too many in progress.
    pub(super) fn admit(&self, user: &Arc<str>, body: BodyLimit) -> ApiResult<()> {
        let RequestState { connection, pool, requests_max, .. } = &*self.0;
        if !pool.admits(user, *requests_max) {
            return Err(self.overloaded(user));
        }
        self.set_authenticated();
        // The connection cannot be evicted any more, so it counts against the user's share. The budget
        // already has its buffers, so there this charge covers the handler and its copy of the headers.
        let charge = pool.charge(user, connection.memory().max(HANDLER_BYTES));
        let mut progress = self.lock();
        progress.charge = Some(charge);
        progress.body = body;
        Ok(())
    }

    fn set_authenticated(&self) {
        if !std::mem::replace(&mut self.lock().is_authenticated, true) {
            self.0.connection.authenticate_request();
        }
    }

    /// Learns from the response to a forwarded request whether its caller is authenticated.
    #[cfg(feature = "standard")]
    pub(crate) fn on_forwarded(&self, headers: &mut axum::http::HeaderMap) {
        if headers.remove(AUTHENTICATED).is_some() {
            self.set_authenticated();
        }
    }

    /// Lifts the limits on the size and the duration of the body, for a handler that passes it on.
    #[cfg(feature = "standard")]
    pub(crate) fn stream_body(&self) {
        self.lock().is_streamed = true;
    }

    /// Ends [`Self::stream_body`], so that the response is charged.
    #[cfg(feature = "standard")]
    pub(super) fn end_streaming(&self) {
        self.lock().is_streamed = false;
    }

    /// Releases up to `bytes` of the charge for the body, which is freed or is charged elsewhere.
    #[cfg(feature = "standard")]
    pub(super) fn release_body(&self, bytes: usize) {
        let kept = self.0.connection.memory().max(HANDLER_BYTES);
        if let Some(charge) = &mut self.lock().charge {
            charge.release(charge.bytes().saturating_sub(kept).min(bytes));
        }
    }

    /// Declares that the body is not parsed, so that it is neither checked nor charged as JSON.
    pub(super) fn expect_raw_body(&self) {
        self.lock().is_raw = true;
    }

    /// Charges a reader of events. Readers stay for long, so they must leave their user both memory
    /// and connections for its other requests.
    pub(super) fn reserve_reader(&self, bytes: usize) -> ApiResult<()> {
        let user = self.user();
        if !self.0.pool.admits_reader(&user, bytes, self.0.requests_max) {
            return Err(self.overloaded(&user));
        }
        self.reserve(bytes)
    }

    pub(super) fn is_streamed(&self) -> bool {
        self.lock().is_streamed
    }

    /// Returns the name of the caller, which is empty unless the request was admitted.
    pub(super) fn user(&self) -> Arc<str> {
        self.lock().charge.as_ref().map(|charge| charge.user().clone()).unwrap_or_default()
    }

    /// Charges memory that an admitted request is about to use, until its end.
    pub(super) fn reserve(&self, bytes: usize) -> ApiResult<()> {
        let pool = &self.0.pool;
        let mut progress = self.lock();
        let charge = progress.charge.as_mut().ok_or_else(HttpError::internal)?;
        if charge.bytes().saturating_add(bytes) > pool.largest_share() {
            let text = "the request needs more memory than one user's share of memory.budget";
            pool.report(charge.user(), text);
            return Err(HttpError::new(Code::TooLarge, text).hint("split it, or raise the budget"));
        }
        if !pool.has_room(charge.user(), bytes) {
            return Err(self.overloaded(charge.user()));
        }
        charge.add(bytes);
        Ok(())
    }

    /// Charges memory that is already in use, so that the user's further requests are rejected.
    pub(super) fn overdraw(&self, bytes: usize) {
        if let Some(charge) = &mut self.lock().charge {
            charge.add(bytes);
        }
    }

    fn overloaded(&self, user: &str) -> HttpError {
        let text = "the user's requests in progress use its whole share of memory.budget or of \
                    http.max_connections";
        self.0.pool.report(user, text);
        HttpError::new(Code::Unavailable, text).hint("retry later")
    }

    /// Fails if the caller may not send a body of this length.
    pub(super) fn check_length(&self, bytes: usize) -> ApiResult<()> {
        let body = self.lock().body;
        let limit = match body {
            BodyLimit::Small | BodyLimit::Unauthorized => SMALL_BODY_BYTES_MAX,
            BodyLimit::Large => BODY_BYTES_MAX,
            BodyLimit::Message(bytes) => BODY_BYTES_MAX.max(bytes + SMALL_BODY_BYTES_MAX),
        };
        match body {
            _ if bytes <= limit => Ok(()),
            BodyLimit::Unauthorized => Err(BodyLimit::denial()),
            BodyLimit::Small | BodyLimit::Large | BodyLimit::Message(_) => Err(HttpError::new(
                Code::TooLarge,
                format!("the request body exceeds {limit} bytes"),
            )),
        }
    }
}

/// A request body that ends with an error at a limit.
struct LimitedBody {
    body: Body,
    limits: RequestLimits,
    /// The length so far.
    bytes: usize,
    json: JsonEstimator,
    keys: KeyChecker,
    /// The client sends the body only after `100 Continue`, which the first read causes.
    awaits_continue: bool,
}

impl LimitedBody {
    /// Checks the length, including the announced rest, and charges the next part.
    fn accept(&mut self, part: &[u8]) -> Result<(), axum::Error> {
        self.bytes += part.len();
        let rest = usize::try_from(self.body.size_hint().lower()).unwrap_or(usize::MAX);
        let is_raw = self.limits.lock().is_raw;
        let keys = if is_raw { Ok(()) } else { self.keys.check(part) };
        let keys = keys.map_err(|error| HttpError::invalid(error.to_string()));
        let mut outcome = self.limits.check_length(self.bytes.saturating_add(rest)).and(keys);

        let is_admitted = self.limits.lock().charge.is_some();
        if outcome.is_ok() && !part.is_empty() {
            if is_admitted {
                let one_copy = if is_raw { part.len() } else { self.json.add(part) };
                let parsed = one_copy.saturating_mul(HANDLER_COPIES);
                outcome = self.limits.reserve(parsed.saturating_add(PART_BYTES));
            } else {
                // The small body of an unknown caller counts as a buffer of its connection.
                self.limits.0.connection.grow(PART_BYTES);
            }
        }

        outcome.map_err(|error| {
            self.limits.lock().rejection = Some(error);
            axum::Error::new("the request body was rejected")
        })
    }
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let is_streamed = self.limits.is_streamed();
        if !is_streamed {
            // The announced length is checked before anything is read.
            self.accept(&[])?;
        }
        self.awaits_continue = false;

        let mut frame = ready!(Pin::new(&mut self.body).poll_frame(context)?);
        if is_streamed {
            self.limits.0.connection.renew();
        } else if let Some(part) = frame.as_mut().and_then(Frame::data_mut) {
            self.accept(part)?;
            // A small part would keep a whole read buffer allocated.
            *part = Bytes::copy_from_slice(part);
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LimitedBody {
    /// Discards the unread rest, because most clients read an error only after they have sent it all.
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.body.is_end_stream() || self.awaits_continue {
            return;
        }

        let mut rest = std::mem::take(&mut self.body).into_data_stream();
        let mut bytes = 0;
        runtime.spawn(async move {
            while bytes <= 2 * BODY_BYTES_MAX
                && let Some(Ok(part)) = rest.next().await
            {
                bytes += part.len();
            }
        });
    }
}

/// A response body that keeps its request in progress.
struct ResponseBody {
    body: Body,
    _limits: RequestLimits,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
