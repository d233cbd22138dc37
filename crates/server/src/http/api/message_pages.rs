//! Limits the memory of responses that contain a page of messages.
//!
//! One page is built at a time. Its JSON counts against a limit until the caller has read
//! it, and a large page is rejected while other callers have too much left to read.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use admin_api::Code;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use model::budget::MemoryBudget;
use serde::Serialize;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::{ApiResult, HttpError};

/// The limit for unsent pages, relative to the memory budget. A single page can exceed it.
const UNSENT_PERCENT: u64 = 12;
/// The size of the parts in which a page is sent. A page of one part is never rejected.
const CHUNK_BYTES: usize = 64 << 10;

/// The state that the requests for pages share.
#[derive(Debug, Default)]
pub(in crate::http) struct MessagePages {
    building: Arc<Mutex<()>>,
    unsent_bytes: Arc<AtomicUsize>,
}

impl MessagePages {
    /// Waits until no other page is being built.
    pub(super) async fn permit(&self, budget: Arc<MemoryBudget>) -> PagePermit {
        let building = self.building.clone().lock_owned().await;
        PagePermit { _building: building, unsent_bytes: self.unsent_bytes.clone(), budget }
    }
}

/// The right to read and encode one page.
pub(super) struct PagePermit {
    _building: OwnedMutexGuard<()>,
    unsent_bytes: Arc<AtomicUsize>,
    budget: Arc<MemoryBudget>,
}

impl PagePermit {
    /// Encodes the page. Fails if the unsent pages would exceed their share of the budget.
    pub(super) fn respond(self, page: &impl Serialize) -> ApiResult<Response> {
        let mut json = serde_json::to_vec(page).map_err(|_| HttpError::unexpected_reply())?;
        json.shrink_to_fit();
        let (length, unsent) = (json.len(), self.unsent_bytes.load(Ordering::Relaxed));
        let unsent_max = self.budget.share(UNSENT_PERCENT, usize::MAX);
        if length > CHUNK_BYTES && unsent > CHUNK_BYTES && unsent + length > unsent_max {
            let text = "cannot send the page, because unread responses use too much memory";
            let hint = "retry later, or request fewer messages with limit";
            return Err(HttpError::new(Code::Unavailable, text).hint(hint));
        }
        self.unsent_bytes.fetch_add(length, Ordering::Relaxed);
        let page = UnsentPage { json, unsent_bytes: self.unsent_bytes };
        let json = Bytes::from_owner(page);
        // The HTTP library can copy a part into its own buffer, which would end the charge early if
        // the page were one part.
        let chunk = move |at| Ok::<_, Infallible>(json.slice(at..length.min(at + CHUNK_BYTES)));
        let chunks = futures_util::stream::iter((0..length).step_by(CHUNK_BYTES).map(chunk));
        let headers = [
            (header::CONTENT_TYPE, "application/json".to_owned()),
            (header::CONTENT_LENGTH, length.to_string()),
        ];
        Ok((headers, Body::from_stream(chunks)).into_response())
    }
}

/// An encoded page, which counts as unsent until it is dropped.
struct UnsentPage {
    json: Vec<u8>,
    unsent_bytes: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for UnsentPage {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl Drop for UnsentPage {
    fn drop(&mut self) {
        self.unsent_bytes.fetch_sub(self.json.len(), Ordering::Relaxed);
    }
}
