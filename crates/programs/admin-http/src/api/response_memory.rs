//! Limits the memory of responses.
//!
//! One page of messages is built at a time, and its size follows from the memory budget. A large
//! response is charged until the caller has read it, and it is rejected while the caller's share is in
//! use. The same applies to each large part of a streaming response.

use std::io;
use std::sync::Arc;

use admin_api::Code;
use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::{Request, State};
use axum::http::{Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use model::budget::MemoryBudget;
use serde::Serialize;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::fair_pool::{FairPool, UserCharge};
use super::{ApiResult, HttpError, OPENAPI_PATH, RequestLimits};

/// The limit for unsent responses, relative to the memory budget. A single one can exceed it.
const UNSENT_PERCENT: u64 = 12;
/// The total message size at which a page ends, relative to the budget and in bytes.
const PAGE_PERCENT: u64 = 3;
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The size of the parts in which a response is sent. A response of one part is never rejected.
const CHUNK_BYTES: usize = 64 << 10;

/// The state that all requests share.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    building: Arc<Mutex<()>>,
    page_bytes: usize,
    pub(crate) unsent: Arc<FairPool>,
}

impl ResponseMemory {
    pub(crate) fn new(budget: &Arc<MemoryBudget>) -> Arc<Self> {
        let page_bytes = budget.share(PAGE_PERCENT, PAGE_BYTES_MAX);
        let unsent = FairPool::new(budget, budget.share(UNSENT_PERCENT, usize::MAX));
        Arc::new(Self { building: Arc::default(), page_bytes, unsent })
    }

    /// Waits until no other page of messages is being built.
    pub(super) async fn page_permit(self: Arc<Self>, user: Arc<str>) -> PagePermit {
        PagePermit { _building: self.building.clone().lock_owned().await, memory: self, user }
    }

    /// Fails if a response of this length would exceed the limit for unsent responses.
    fn admit(&self, user: &str, length: usize) -> ApiResult<()> {
        if length <= CHUNK_BYTES || self.unsent.is_empty() || self.unsent.has_room(user, length) {
            return Ok(());
        }
        let text = "cannot send the response, because unread responses use too much memory";
        self.unsent.report(user, text);
        let hint = "retry later, or request fewer items with limit";
        Err(HttpError::new(Code::Unavailable, text).hint(hint))
    }

    /// Charges the bytes of a response, or fails like [`Self::admit`]. Small amounts count as a buffer
    /// of the connection instead.
    pub(super) fn reserve(&self, user: &Arc<str>, bytes: usize) -> ApiResult<Option<UserCharge>> {
        self.admit(user, bytes)?;
        Ok((bytes > CHUNK_BYTES).then(|| self.unsent.charge(user, bytes)))
    }
}

/// Sends bytes in parts, and holds their charge until the connection has taken the last one. The parts
/// are copies, so that they do not keep the whole allocation alive after that.
fn charged_parts(
    bytes: Bytes,
    charge: Option<UserCharge>,
) -> impl Stream<Item = io::Result<Bytes>> {
    let length = bytes.len();
    let part = move |at| {
        let _held = &charge;
        Ok(Bytes::copy_from_slice(&bytes[at..length.min(at + CHUNK_BYTES)]))
    };
    stream::iter((0..length).step_by(CHUNK_BYTES).map(part))
}

/// Counts a response against its user's memory until it is sent. Without room, a response of known
/// length is rejected only for a `GET`, because any other request has already taken effect. A
/// streaming one ends with an error at the part that does not fit.
pub(crate) async fn charge_response(
    State(memory): State<Arc<ResponseMemory>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let limits = request.extensions().get::<RequestLimits>().cloned();
    // The document is static and needs no login, so it must not take the memory of other responses.
    let is_document = request.uri().path() == OPENAPI_PATH;
    let is_get = request.method() == Method::GET;
    let response = next.run(request).await;

    let Some(limits) = limits else { return Ok(response) };
    // A forwarded response is charged where it is built.
    if is_document || limits.is_streamed() {
        return Ok(response);
    }

    let user = limits.user();
    let (mut head, body) = response.into_parts();
    let body = match body.size_hint().exact().and_then(|length| usize::try_from(length).ok()) {
        Some(length) if length <= CHUNK_BYTES => body,
        Some(length) => {
            if is_get {
                memory.admit(&user, length)?;
            } else if !memory.unsent.has_room(&user, length) {
                // Send it anyway, but charge it so that the user's further requests are rejected.
                limits.overdraw(length);
            }
            let bytes = to_bytes(body, length).await.map_err(|_| HttpError::internal())?;
            head.headers.insert(header::CONTENT_LENGTH, length.into());
            Body::from_stream(charged_parts(bytes, Some(memory.unsent.charge(&user, length))))
        }
        // A stream that announces its length is an object download, which has reserved its buffers.
        None if head.headers.contains_key(header::CONTENT_LENGTH) => body,
        None => {
            let parts = body.into_data_stream().map(move |part| {
                let part = part.map_err(io::Error::other)?;
                let charge = memory.reserve(&user, part.len());
                io::Result::Ok(charged_parts(part, charge.map_err(|_| io::ErrorKind::OutOfMemory)?))
            });
            Body::from_stream(parts.try_flatten())
        }
    };
    Ok(Response::from_parts(head, body))
}

/// The permit to read and encode one page of messages.
pub(super) struct PagePermit {
    _building: OwnedMutexGuard<()>,
    memory: Arc<ResponseMemory>,
    user: Arc<str>,
}

impl PagePermit {
    /// Returns the total message size in bytes at which the page ends.
    pub(super) fn max_bytes(&self) -> usize {
        self.memory.page_bytes
    }

    /// Encodes the page. Its length is computed first, so that a rejected page is not encoded and
    /// the buffer is allocated once.
    pub(super) fn respond(self, page: &impl Serialize) -> ApiResult<Response> {
        let mut length = LengthCounter(0);
        serde_json::to_writer(&mut length, page).map_err(|_| HttpError::internal())?;
        self.memory.admit(&self.user, length.0)?;
        let mut json = Vec::with_capacity(length.0);
        serde_json::to_writer(&mut json, page).map_err(|_| HttpError::internal())?;
        Ok(([(header::CONTENT_TYPE, "application/json")], json).into_response())
    }
}

/// A writer that only counts bytes.
struct LengthCounter(usize);

impl io::Write for LengthCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
