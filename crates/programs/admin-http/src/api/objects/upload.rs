//! Splits a request body into chunks and stores them as an object.
//!
//! The body is read only while fewer than [`WINDOW`] chunks wait for their commit, so the memory of
//! an upload does not depend on the size of the object.

use std::sync::Arc;

use admin_api::{Code, StoredObject};
use axum::body::{Body, BodyDataStream};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use model::subject::Subject;
use sha2::{Digest as _, Sha256};

use super::store::ObjectStore;
use crate::ServerStatus;
use crate::api::RequestLimits;
use crate::api::{ApiResult, HttpError};
use node::registry::protocols::objects::{self, CHUNK_BYTES, ObjectMeta, ObjectOptions};

/// The number of chunks that share a commit while there is enough memory.
const WINDOW: usize = 8;
/// Maximum length of a description in bytes.
const DESCRIPTION_BYTES_MAX: usize = 4_096;

/// An upload whose body has not been read yet.
#[derive(Debug)]
pub(in crate::api) struct Upload {
    pub(in crate::api) store: ObjectStore,
    pub(in crate::api) name: String,
    pub(in crate::api) description: Option<String>,
    pub(in crate::api) limits: RequestLimits,
    pub(in crate::api) status: Arc<ServerStatus>,
}

/// Reads a body in chunks of one size.
struct ChunkReader {
    body: BodyDataStream,
    /// The unused part of the last frame.
    rest: Bytes,
    is_ended: bool,
    chunk_bytes: usize,
}

impl ChunkReader {
    /// Returns the next chunk, or `None` at the end of the body.
    async fn next(&mut self) -> ApiResult<Option<Bytes>> {
        let mut chunk = BytesMut::with_capacity(self.chunk_bytes);
        while chunk.len() < self.chunk_bytes && !self.is_ended {
            if self.rest.is_empty() {
                let frame = self.body.next().await.transpose().map_err(|error| {
                    HttpError::invalid(format!("failed to read the object: {error}"))
                })?;
                self.is_ended = frame.is_none();
                self.rest = frame.unwrap_or_default();
            }
            let length = self.rest.len().min(self.chunk_bytes - chunk.len());
            chunk.extend_from_slice(&self.rest.split_to(length));
        }
        Ok((!chunk.is_empty()).then(|| chunk.freeze()))
    }
}

impl Upload {
    /// Stores the object. The previous version stays readable until the new one is complete.
    ///
    /// The work runs in a task of its own, so that it removes its chunks if the caller disconnects.
    pub(in crate::api) async fn run(self, body: Body) -> ApiResult<StoredObject> {
        let task = tokio::spawn(async move {
            let result = self.store_object(body).await;
            self.status.objects.count_upload(result.is_ok());
            result
        });
        task.await.map_err(|_| HttpError::internal())?
    }

    /// Stores the chunks under a new random id, the `nuid`, and then the metadata that names them.
    /// After a failure, removes the chunks unless the metadata may have been stored.
    async fn store_object(&self, body: Body) -> ApiResult<StoredObject> {
        let store = &self.store;
        if self.description.as_ref().is_some_and(|text| text.len() > DESCRIPTION_BYTES_MAX) {
            let text = format!("description must not exceed {DESCRIPTION_BYTES_MAX} bytes");
            return Err(HttpError::invalid(text));
        }
        let meta_subject = store.meta_subject(&self.name)?;
        // To replace an object, the caller must be able to remove the chunks of the old version.
        if store.latest(&meta_subject).await?.is_some_and(|version| version.meta.is_some()) {
            store.check_purge(&meta_subject).await?;
        }

        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|_| HttpError::internal())?;
        let nuid = format!("{:032X}", u128::from_be_bytes(random));
        let subject = store.bucket.chunk_subject(&nuid).ok_or_else(HttpError::internal)?;
        let chunk_bytes = self.chunk_bytes()?;
        let mut meta = ObjectMeta {
            name: self.name.clone(),
            description: self.description.clone(),
            options: Some(ObjectOptions { link: None, max_chunk_size: Some(chunk_bytes as u64) }),
            bucket: store.bucket.as_str().to_owned(),
            nuid: nuid.clone(),
            ..ObjectMeta::default()
        };

        self.limits.reserve(chunk_bytes)?;
        self.limits.stream_body();
        let body = body.into_data_stream();
        let reader = ChunkReader { body, rest: Bytes::new(), is_ended: false, chunk_bytes };
        if let Err(error) = self.store_chunks(reader, &subject, &mut meta).await {
            // After `Unavailable`, even the first chunk may have been stored.
            if meta.chunks > 0 || error.is(Code::Unavailable) {
                store.remove_chunks(&nuid).await;
            }
            return Err(error);
        }

        let result = store.replace(meta).await;
        // After a timeout or a failed fsync, the metadata may have been stored with its chunks.
        let is_rejected =
            |error: &HttpError| !error.is(Code::UnknownOutcome) && !error.is(Code::Unavailable);
        if result.as_ref().is_err_and(is_rejected) {
            store.remove_chunks(&nuid).await;
        }
        result
    }

    /// Returns the chunk size, which the size limits of the bucket and of NATS clients can lower.
    fn chunk_bytes(&self) -> ApiResult<usize> {
        let cx = &self.store.cx;
        let stream = self.store.bucket.stream();
        let of_clients = cx.services()?.config.node().limits.payload_limit().bytes;
        let summary = cx.with_handle(|handle, conn| handle.stream(conn, &stream));
        let of_bucket = summary.and_then(|summary| summary.retention.max_message_bytes);
        let of_bucket = of_bucket.and_then(|bytes| usize::try_from(bytes).ok());
        Ok(CHUNK_BYTES.min(of_clients).min(of_bucket.unwrap_or(usize::MAX)).max(1))
    }

    /// Stores the chunks, and sets the size, the chunk count and the digest in `meta`.
    async fn store_chunks(
        &self,
        mut reader: ChunkReader,
        subject: &Subject,
        meta: &mut ObjectMeta,
    ) -> ApiResult<()> {
        let requests = &self.status.requests;
        let user = self.limits.user();
        let mut hash = Sha256::new();
        while !reader.is_ended {
            // Several chunks are written concurrently if the user has memory to spare. The first
            // one goes alone, so that a caller without permission fails before it sends more.
            let can_use_full_window =
                meta.chunks > 0 && requests.has_room(&user, 4 * WINDOW * CHUNK_BYTES);
            let window = if can_use_full_window { WINDOW } else { 1 };
            let _charge =
                can_use_full_window.then(|| requests.charge(&user, WINDOW * reader.chunk_bytes));

            let mut chunks = Vec::with_capacity(window);
            while chunks.len() < window
                && let Some(chunk) = reader.next().await?
            {
                hash.update(&chunk);
                chunks.push(chunk);
            }

            let bytes: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
            let appends = chunks.into_iter().map(|chunk| self.store.append_chunk(subject, chunk));
            let offsets = join_all(appends).await.into_iter().collect::<ApiResult<Vec<_>>>()?;
            // A download joins the chunks in the order of their offsets.
            if !offsets.is_sorted() {
                return Err(HttpError::internal());
            }

            meta.chunks += offsets.len() as u64;
            meta.size += bytes;
            self.status.objects.uploaded_bytes.add(bytes);
        }

        meta.digest = Some(objects::digest(&hash.finalize()));
        Ok(())
    }
}
