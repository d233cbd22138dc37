//! Limits what a store can make the server read. The `object_store` crate has no such limits: it
//! allocates any announced length, and collects any body, also that of an error or of credentials.

use std::pin::Pin;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};

use crate::counters::{BucketCounters, add};

/// The maximum size of a response other than a range, such as one page of a listing.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// The size at which the body of an error is cut off.
const ERROR_BYTES_MAX: u64 = 64 << 10;
/// The longest time in which a listing returns only empty pages.
const EMPTY_PAGES_TIMEOUT: Duration = Duration::from_secs(300);
/// The lowest limit for a listing or a manifest, in bytes.
pub(crate) const METADATA_BYTES_MIN: usize = 32 << 20;

const PARTIAL_CONTENT: u16 = 206;

/// A limit that a store has exceeded.
#[derive(Debug, thiserror::Error)]
enum Exceeded {
    #[error("the response is longer than the {0} bytes that its request allows; check the store")]
    Response(u64),
    #[error(
        "the listing needs more than {0} bytes of memory; check the store, or raise memory.budget"
    )]
    Listing(usize),
    #[error("the listing has returned only empty pages for five minutes; check the store")]
    EmptyPages,
}

impl From<Exceeded> for HttpError {
    fn from(limit: Exceeded) -> Self {
        Self::new(HttpErrorKind::Decode, limit)
    }
}

impl From<Exceeded> for object_store::Error {
    fn from(limit: Exceeded) -> Self {
        Self::Generic { store: "Listing", source: Box::new(limit) }
    }
}

/// An HTTP client that counts its requests, and reads each response up to the size that its request
/// allows.
#[derive(Debug)]
pub(crate) struct LimitedClient {
    pub(crate) inner: HttpClient,
    pub(crate) bucket: BucketCounters,
}

impl LimitedClient {
    async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let range_bytes = range_bytes(&request);
        // The length in the response to this method describes the object, and not a body.
        let is_head = request.method() == "HEAD";
        let sent_bytes = request.body().content_length();

        let counters = &self.bucket.counters;
        let kind = self.bucket.classify(&request);
        if let Some(kind) = kind {
            add(counters.requests(kind), 1);
        }
        let (head, body) = self.inner.execute(request).await?.into_parts();
        if kind.is_some() {
            add(&counters.sent_bytes, sent_bytes);
        }

        let limit = match range_bytes {
            Some(bytes) if head.status == PARTIAL_CONTENT => bytes,
            None if head.status.is_success() => RESPONSE_BYTES_MAX,
            // The library rejects these responses, and needs their status to tell the cause.
            Some(_) | None => {
                let mut content = read_beyond(body, ERROR_BYTES_MAX, 0).await?;
                content.truncate(ERROR_BYTES_MAX as usize);
                // The cut must not split a character, which would replace the error.
                let text = String::from_utf8_lossy(&content).into_owned();
                return Ok(HttpResponse::from_parts(head, text.into()));
            }
        };

        let announced = head.headers.get("content-length").and_then(|value| value.to_str().ok());
        let announced = if is_head { None } else { announced.and_then(|text| text.parse().ok()) };
        if announced.is_some_and(|length| length > limit) {
            return Err(Exceeded::Response(limit).into());
        }
        let content = read_beyond(body, limit, announced.unwrap_or(0)).await?;
        if kind.is_some() {
            add(&counters.received_bytes, content.len());
        }
        if content.len() as u64 > limit {
            return Err(Exceeded::Response(limit).into());
        }
        Ok(HttpResponse::from_parts(head, content.into()))
    }
}

impl HttpService for LimitedClient {
    // The trait is declared with `async_trait`, and this is the signature that it expands to.
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'future>>
    where
        'a: 'future,
    {
        Box::pin(self.execute(request))
    }
}

/// Returns the length of the range that a request asks for (RFC 9110 §14.1.2).
fn range_bytes(request: &HttpRequest) -> Option<u64> {
    let range = request.headers().get("range")?.to_str().ok()?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    last.parse::<u64>().ok()?.checked_sub(first.parse().ok()?)?.checked_add(1)
}

/// Reads a body until it ends or exceeds `limit`, which it can do by one frame.
async fn read_beyond(
    body: HttpResponseBody,
    limit: u64,
    expected_bytes: u64,
) -> Result<Vec<u8>, HttpError> {
    let mut frames = body.bytes_stream();
    let mut content = Vec::with_capacity(expected_bytes as usize);
    while content.len() as u64 <= limit
        && let Some(frame) = frames.try_next().await?
    {
        content.extend_from_slice(&frame);
    }
    Ok(content)
}

/// Returns the name and the stored size of each object below a prefix.
///
/// # Errors
///
/// Fails if a request fails, if the list needs more than `max_bytes`, or if it does not advance.
pub(crate) async fn list(
    store: &dyn ObjectStore,
    prefix: &Path,
    max_bytes: usize,
) -> object_store::Result<Vec<(Path, u64)>> {
    let mut listing = store.list(Some(prefix));
    let mut objects = Vec::new();
    let mut bytes = 0;
    loop {
        let next = tokio::time::timeout(EMPTY_PAGES_TIMEOUT, listing.try_next()).await;
        let Some(ObjectMeta { location, size, .. }) = next.map_err(|_| Exceeded::EmptyPages)??
        else {
            return Ok(objects);
        };

        bytes += 2 * size_of::<(Path, u64)>() + location.as_ref().len();
        if bytes > max_bytes {
            return Err(Exceeded::Listing(max_bytes).into());
        }
        objects.push((location, size));
    }
}
