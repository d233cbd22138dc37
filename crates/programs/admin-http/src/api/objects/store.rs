//! The broker requests for one bucket.

use admin_api::StoredObject;
use broker_api::{
    Call, FoundRecord, FoundRecords, GetRecords, Publish, PurgeSelector, PurgeStream,
    RecordSelector, Request, RequestError, StreamViolation, WriteRequest,
};
use driver::read_clocks;
use model::filter::Filter;
use model::subject::Subject;

use crate::api::{ApiContext, ApiResult, HttpError};
use node::registry::protocols::objects::{BucketName, NAME_BYTES_MAX, ObjectMeta};

/// Maximum number of attempts to replace metadata that other clients replace at the same time.
const REPLACE_ATTEMPTS: usize = 64;

/// A bucket, as one caller can access it.
#[derive(Debug)]
pub(in crate::api) struct ObjectStore {
    pub(in crate::api) cx: ApiContext,
    pub(in crate::api) bucket: BucketName,
}

/// A metadata record.
#[derive(Debug)]
pub(in crate::api) struct Version {
    pub(in crate::api) offset: u64,
    modified_ms: i64,
    /// `None` if the object was deleted or the record is malformed.
    pub(in crate::api) meta: Option<ObjectMeta>,
}

impl Version {
    fn of(found: &FoundRecord) -> Self {
        let meta = ObjectMeta::parse(&found.record).filter(|meta| !meta.deleted);
        Self { offset: found.offset, modified_ms: found.record.timestamp_ms, meta }
    }

    /// Returns the object, unless it was deleted.
    pub(in crate::api) fn into_view(self) -> Option<StoredObject> {
        Some(view(self.meta?, self.modified_ms))
    }
}

fn view(meta: ObjectMeta, modified_ms: i64) -> StoredObject {
    let link = meta
        .link()
        .map(|link| format!("{}/{}", link.bucket, link.name.as_deref().unwrap_or_default()));
    StoredObject {
        name: meta.name,
        bytes: meta.size,
        digest: meta.digest.unwrap_or_default(),
        modified_ms,
        description: meta.description.unwrap_or_default(),
        link,
    }
}

/// Checks the name of a bucket.
pub(in crate::api) fn bucket_name(name: &str) -> ApiResult<BucketName> {
    BucketName::parse(name).ok_or_else(|| {
        HttpError::invalid(format!("invalid bucket name {name:?}"))
            .hint("use at most 245 letters, digits, '_' and '-'")
    })
}

impl ObjectStore {
    pub(in crate::api) fn new(cx: ApiContext, bucket: &str) -> ApiResult<Self> {
        Ok(Self { cx, bucket: bucket_name(bucket)? })
    }

    fn name_bucket(&self, error: HttpError) -> HttpError {
        error.for_resource("bucket", self.bucket.as_str())
    }

    /// Reads one record, or with `batch` several and the number of the remaining ones.
    pub(in crate::api) async fn records(
        &self,
        selector: RecordSelector,
        batch: Option<u32>,
    ) -> ApiResult<FoundRecords> {
        let stream = self.bucket.stream_ref();
        let max_bytes = 256 << 10;
        let get = GetRecords { stream, partition: 0, selector, batch, max_bytes, direct: false };
        let reply = self.cx.request(Call::get_records(get)).await;
        reply.map_err(|error| self.name_bucket(error))
    }

    /// Returns the subject of an object's metadata.
    pub(in crate::api) fn meta_subject(&self, name: &str) -> ApiResult<Subject> {
        self.bucket.meta_subject(name).ok_or_else(|| {
            HttpError::invalid(format!("an object name must have 1 to {NAME_BYTES_MAX} bytes"))
        })
    }

    /// Returns the last metadata record of a subject.
    pub(in crate::api) async fn latest(&self, subject: &Subject) -> ApiResult<Option<Version>> {
        let found = self.records(RecordSelector::Last(Filter::literal(subject)), None).await?;
        Ok(found.records.first().map(Version::of))
    }

    /// Returns the metadata of an object that exists.
    pub(in crate::api) async fn find(&self, name: &str) -> ApiResult<ObjectMeta> {
        let latest = self.latest(&self.meta_subject(name)?).await?;
        latest.and_then(|version| version.meta).ok_or_else(|| HttpError::not_found("object", name))
    }

    /// Stores a record and returns its offset.
    async fn append(&self, publish: Publish) -> ApiResult<u64> {
        let Some(stored) = self.cx.request(Call::publish_captured(publish)).await? else {
            let text = "its stream does not capture the subjects of an object store";
            return Err(HttpError::conflict(text));
        };
        Ok(stored.offset)
    }

    /// Stores a chunk and returns its offset.
    pub(super) async fn append_chunk(&self, to: &Subject, chunk: bytes::Bytes) -> ApiResult<u64> {
        let appended = self.append(self.bucket.publish_chunk(to, chunk)).await;
        appended.map_err(|error| self.name_bucket(error))
    }

    async fn purge(&self, subject: &Subject, below: Option<u64>) -> ApiResult<()> {
        let selector = PurgeSelector::Matching { filter: Filter::literal(subject), below, keep: 0 };
        let purge = PurgeStream { stream: self.bucket.stream_ref(), partition: 0, selector };
        let reply = self.cx.request(Request::Write(WriteRequest::Purge(purge))).await;
        reply.map(drop).map_err(|error| self.name_bucket(error))
    }

    /// Fails unless the caller can remove chunks. It removes nothing.
    pub(super) async fn check_purge(&self, subject: &Subject) -> ApiResult<()> {
        self.purge(subject, Some(0)).await
    }

    /// Removes the chunks of a version that no metadata refers to. A failure only leaves them in
    /// the bucket, so it is logged and not returned.
    pub(super) async fn remove_chunks(&self, nuid: &str) {
        let Some(subject) = self.bucket.chunk_subject(nuid) else { return };
        if let Err(error) = self.purge(&subject, None).await {
            let bucket = self.bucket.as_str();
            tracing::warn!(bucket, %subject, ?error, "failed to remove unused chunks of an object");
        }
    }

    /// Replaces the metadata of an object and removes the chunks of the replaced version.
    ///
    /// The write names the record that it replaces, so that concurrent uploads leave no chunks.
    pub(super) async fn replace(&self, meta: ObjectMeta) -> ApiResult<StoredObject> {
        let subject = self.meta_subject(&meta.name)?;
        for _ in 0..REPLACE_ATTEMPTS {
            let previous = self.latest(&subject).await?;
            let offset = previous.as_ref().map(|version| version.offset);
            let now_ms = read_clocks().unix_ms;
            match self.append(self.bucket.publish_meta(&subject, &meta, offset, now_ms)).await {
                Ok(_) => {
                    if let Some(replaced) = previous.and_then(|version| version.meta) {
                        self.remove_chunks(&replaced.nuid).await;
                    }
                    return Ok(view(meta, now_ms));
                }
                Err(error) => {
                    let is_race = matches!(
                        error.cause(),
                        Some(RequestError::Stream(StreamViolation::WrongEnd(_)))
                    );
                    if !is_race {
                        return Err(self.name_bucket(error));
                    }
                }
            }
        }

        let text = format!("other clients keep replacing object {:?}; retry later", meta.name);
        Err(HttpError::conflict(text))
    }

    /// Marks an object as deleted and removes its chunks.
    pub(in crate::api) async fn delete(&self, name: &str) -> ApiResult<()> {
        let ObjectMeta { bucket, nuid, .. } = self.find(name).await?;
        self.check_purge(&self.meta_subject(name)?).await?;
        let name = name.to_owned();
        let marker = ObjectMeta { name, bucket, nuid, deleted: true, ..ObjectMeta::default() };
        self.replace(marker).await.map(drop)
    }
}
