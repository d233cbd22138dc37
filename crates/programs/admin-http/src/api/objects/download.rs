//! Streams the chunks of an object, or of one byte range of it (RFC 9110 §14).
//!
//! A chunk is read only when the previous one has been handed to the connection, so the memory of a
//! download does not depend on the size of the object.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use broker_api::{FoundRecord, RecordBound, RecordSelector};
use bytes::Bytes;
use model::filter::Filter;

use super::store::{ObjectStore, bucket_name};
use crate::ServerStatus;
use crate::api::fair_pool::UserCharge;
use crate::api::{ApiResult, HttpError};
use node::registry::protocols::objects::ObjectMeta;

/// The memory of a download: one chunk, and the write buffer of the HTTP library.
const BUFFER_BYTES: u64 = 640 << 10;

/// The meaning of a `Range` header.
#[derive(Debug, PartialEq, Eq)]
enum Selection {
    /// The header is ignored, because it is malformed or has several ranges.
    Whole,
    Part(Range<u64>),
    Unsatisfiable,
}

fn parse_range(header: &str, size: u64) -> Selection {
    let Some((first, last)) = header.strip_prefix("bytes=").and_then(|text| text.split_once('-'))
    else {
        return Selection::Whole;
    };
    let range = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => first..size.min(last.saturating_add(1)),
        (Ok(first), _) if last.is_empty() => first..size,
        (_, Ok(length)) if first.is_empty() => size.saturating_sub(length)..size,
        _ => return Selection::Whole,
    };
    if range.is_empty() { Selection::Unsatisfiable } else { Selection::Part(range) }
}

/// Reads the chunks of one version of an object in order.
struct Download {
    store: ObjectStore,
    meta: ObjectMeta,
    chunks: Filter,
    /// The offset from which the next chunk is searched.
    offset: u64,
    /// The position of that chunk in the object, in bytes.
    position: u64,
    /// The bytes of the object that remain to be sent.
    wanted: Range<u64>,
    status: Arc<ServerStatus>,
    _charge: Option<UserCharge>,
}

fn length(chunk: &FoundRecord) -> u64 {
    chunk.record.value.as_ref().map_or(0, |value| value.len() as u64)
}

impl Download {
    fn incomplete(&self) -> HttpError {
        let text = format!(
            "object {:?} is incomplete: it was replaced or deleted, or its chunks have expired",
            self.meta.name
        );
        HttpError::conflict(text).hint("repeat the request, or upload the object again")
    }

    /// Returns the first chunk at or after an offset, and the number of chunks after it.
    async fn chunk_and_count_after(&self, offset: u64) -> ApiResult<(FoundRecord, u64)> {
        let selector = RecordSelector::From(self.chunks.clone(), RecordBound::Offset(offset));
        let mut found = self.store.records(selector, Some(1)).await?;
        Ok((found.records.pop().ok_or_else(|| self.incomplete())?, found.remaining))
    }

    /// Checks that no chunk is missing, and returns the offset of the first one.
    async fn check_complete(&self) -> ApiResult<u64> {
        let (first, remaining) = self.chunk_and_count_after(0).await?;
        if remaining + 1 == self.meta.chunks { Ok(first.offset) } else { Err(self.incomplete()) }
    }

    /// Moves to the chunk with the first wanted byte. If the chunks differ in size, its position is
    /// unknown, and the download starts at the first chunk.
    async fn seek(&mut self) -> ApiResult<()> {
        // `offset` counts records in the stream, and `position` counts bytes in the object.
        let first_offset = self.check_complete().await?;
        self.offset = first_offset;
        let chunk_bytes = self.meta.options.as_ref().and_then(|options| options.max_chunk_size);
        let Some(chunk_bytes) = chunk_bytes else { return Ok(()) };
        if chunk_bytes == 0 || self.wanted.start < chunk_bytes {
            return Ok(());
        }

        // The sizes add up only if every chunk before the last one is full.
        let last = self.store.records(RecordSelector::Last(self.chunks.clone()), None).await?;
        let last = last.records.first().ok_or_else(|| self.incomplete())?;
        let before_last = (self.meta.chunks - 1).saturating_mul(chunk_bytes);
        if before_last.saturating_add(length(last)) != self.meta.size {
            return Ok(());
        }

        let index = (self.wanted.start / chunk_bytes).min(self.meta.chunks - 1);
        self.offset = self.offset_of_chunk(index, first_offset, last.offset).await?;
        self.position = index * chunk_bytes;
        Ok(())
    }

    /// Returns the stream offset from which a read finds the object's chunk number `index`. Records
    /// of other objects can lie between the chunks, so this is a binary search for the chunk that
    /// has the right number of chunks after it.
    async fn offset_of_chunk(
        &self,
        index: u64,
        first_offset: u64,
        last_offset: u64,
    ) -> ApiResult<u64> {
        let chunks_after = self.meta.chunks - 1 - index;
        let mut low = first_offset + index;
        let mut high = last_offset.saturating_sub(chunks_after);
        while low < high {
            let middle = low + (high - low) / 2;
            let (chunk, remaining) = self.chunk_and_count_after(middle).await?;
            if remaining > chunks_after {
                low = chunk.offset + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Returns the next wanted bytes, or `None` after the last.
    async fn next(&mut self) -> ApiResult<Option<Bytes>> {
        while !self.wanted.is_empty() {
            // `offset` counts records in the stream. `position` and `wanted` count bytes in the
            // object.
            let from = RecordSelector::From(self.chunks.clone(), RecordBound::Offset(self.offset));
            let chunk = self.store.records(from, None).await?.records.pop();
            let chunk = chunk.ok_or_else(|| self.incomplete())?;
            let chunk_start = self.position;
            self.offset = chunk.offset + 1;
            self.position = chunk_start + length(&chunk);
            // The download can start before the wanted range if `seek` could not locate its chunk.
            if self.position <= self.wanted.start {
                continue;
            }

            let part = self.wanted.start..self.wanted.end.min(self.position);
            self.wanted.start = part.end;
            if self.wanted.is_empty() {
                // A chunk that was removed meanwhile would have shifted the later bytes.
                self.check_complete().await?;
            }

            self.status.objects.downloaded_bytes.add(part.end - part.start);
            let index_in_chunk = |at: u64| usize::try_from(at - chunk_start).unwrap_or(usize::MAX);
            let value = chunk.record.value.unwrap_or_default();
            return Ok(Some(value.slice(index_in_chunk(part.start)..index_in_chunk(part.end))));
        }
        Ok(None)
    }

    /// Returns the body. An error closes the connection before `Content-Length` is reached.
    fn into_body(self) -> Body {
        Body::from_stream(futures_util::stream::try_unfold(self, |mut download| async move {
            // A read from memory does not wait, and would keep other requests from running.
            tokio::task::yield_now().await;
            match download.next().await {
                Ok(bytes) => Ok(bytes.map(|bytes| (bytes, download))),
                Err(error) => {
                    download.status.objects.aborted_downloads.add(1);
                    let bucket = download.store.bucket.as_str();
                    let object = &download.meta.name;
                    tracing::warn!(bucket, ?object, ?error, "object download aborted");
                    Err(io::Error::other("the object cannot be read"))
                }
            }
        }))
    }
}

/// Returns the metadata of an object. For a link, it switches `store` to the target's bucket.
async fn resolve(store: &mut ObjectStore, name: &str) -> ApiResult<ObjectMeta> {
    let meta = store.find(name).await?;
    let Some(link) = meta.link() else { return Ok(meta) };
    let invalid = |target| HttpError::conflict(format!("{name:?} links to {target}"));
    let target = link.name.as_deref().filter(|name| !name.is_empty());
    let target = target.ok_or_else(|| invalid("a bucket"))?;
    store.bucket = bucket_name(&link.bucket)?;
    let meta = store.find(target).await?;
    if meta.link().is_some() { Err(invalid("another link")) } else { Ok(meta) }
}

/// Responds with an object, or with the part that the request's headers select.
pub(in crate::api) async fn respond(
    status: Arc<ServerStatus>,
    mut store: ObjectStore,
    name: &str,
    request: &HeaderMap,
) -> ApiResult<Response> {
    let meta = resolve(&mut store, name).await?;
    let malformed = || HttpError::conflict(format!("{name:?} has malformed metadata"));
    let chunks = Filter::literal(&store.bucket.chunk_subject(&meta.nuid).ok_or_else(malformed)?);
    let value = |text: String| HeaderValue::try_from(text).map_err(|_| malformed());
    let size = meta.size;
    let tag = value(format!("\"{}\"", meta.nuid))?;

    let is_current = request.get(header::IF_RANGE).is_none_or(|known| *known == tag);
    let range = request.get(header::RANGE).and_then(|range| range.to_str().ok());
    let selection = match range {
        Some(range) if is_current => parse_range(range, size),
        _ => Selection::Whole,
    };

    let mut headers = HeaderMap::new();
    let (code, wanted) = match selection {
        Selection::Whole => (StatusCode::OK, 0..size),
        Selection::Part(part) => {
            let text = format!("bytes {}-{}/{size}", part.start, part.end - 1);
            headers.insert(header::CONTENT_RANGE, value(text)?);
            (StatusCode::PARTIAL_CONTENT, part)
        }
        Selection::Unsatisfiable => {
            headers.insert(header::CONTENT_RANGE, value(format!("bytes */{size}"))?);
            let text = format!("the range is outside object {name:?}, which has {size} bytes");
            let code = StatusCode::RANGE_NOT_SATISFIABLE;
            return Ok((code, headers, HttpError::invalid(text)).into_response());
        }
    };
    let bytes = wanted.end - wanted.start;
    headers.insert(header::CONTENT_LENGTH, bytes.into());
    headers.insert(header::ETAG, tag);
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    // The console has the same origin, so a browser must never render an object.
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));

    let buffer = usize::try_from(bytes.min(BUFFER_BYTES)).unwrap_or(usize::MAX);
    let _charge = status.responses.reserve(&store.cx.user().into(), buffer)?;
    let mut download =
        Download { store, meta, chunks, offset: 0, position: 0, wanted, status, _charge };
    if bytes > 0 {
        download.seek().await?;
    }
    Ok((code, headers, download.into_body()).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_header_is_clamped_ignored_or_unsatisfiable() {
        let cases = [
            ("bytes=2-4", Selection::Part(2..5)),
            ("bytes=2-", Selection::Part(2..10)),
            ("bytes=-3", Selection::Part(7..10)),
            ("bytes=-30", Selection::Part(0..10)),
            ("bytes=9-18446744073709551615", Selection::Part(9..10)),
            ("bytes=10-", Selection::Unsatisfiable),
            ("bytes=-0", Selection::Unsatisfiable),
            ("bytes=4-2", Selection::Whole),
            ("bytes=0-1,4-5", Selection::Whole),
            ("lines=1-2", Selection::Whole),
        ];
        for (header, expected) in cases {
            assert_eq!(parse_range(header, 10), expected, "{header}");
        }
    }
}
