//! The broker requests for one key-value bucket. They read and write the same records as NATS clients
//! do, with the caller's permissions.

use admin_api::{KvEntry, KvOperation};
use broker_api::{
    Call, FoundRecord, FoundRecords, GetRecords, InspectStreams, Isolation, Read, ReadItem,
    RecordSelector, RequestError, StreamDetail, StreamRef, StreamSelector, StreamViolation,
};
use bytes::Bytes;
use driver::read_clocks;
use model::filter::Filter;
use model::subject::Subject;

use super::encoding::to_content;
use super::{ApiContext, ApiResult, HttpError};
use node::registry::protocols::key_value::{Bucket, Operation};

/// Checks the name of a bucket.
pub(super) fn bucket_named(name: &str) -> ApiResult<Bucket> {
    Bucket::parse(name).ok_or_else(|| {
        HttpError::invalid(format!("invalid bucket name {name:?}"))
            .hint("use at most 245 letters, digits, '_' and '-'")
    })
}

/// Returns the error for a key that cannot be used.
pub(super) fn invalid_key(key: &str) -> HttpError {
    HttpError::invalid(format!("invalid key {key:?}"))
        .hint("use letters, digits, '-', '/', '_' and '=', with single dots between them")
}

/// Converts a stored revision. A value above `value_bytes_max` is left out.
pub(super) fn entry(found: &FoundRecord, value_bytes_max: usize) -> KvEntry {
    let operation = match Operation::of(&found.record) {
        Operation::Put => KvOperation::Put,
        Operation::Delete => KvOperation::Delete,
        Operation::Purge => KvOperation::Purge,
    };
    let value = found.record.value.clone().unwrap_or_default();
    let is_shown = operation == KvOperation::Put && value.len() <= value_bytes_max;
    KvEntry {
        key: Bucket::key(&found.subject),
        revision: found.offset + 1,
        operation,
        time_ms: found.record.timestamp_ms,
        bytes: value.len() as u64,
        value: is_shown.then(|| to_content(&value)),
    }
}

/// A bucket that exists, as one caller can access it.
#[derive(Debug)]
pub(super) struct KeyValueStore {
    pub(super) cx: ApiContext,
    pub(super) bucket: Bucket,
    is_mirror: bool,
}

impl KeyValueStore {
    /// Looks the bucket up, as a NATS client does before it uses one.
    pub(super) async fn open(cx: ApiContext, name: &str) -> ApiResult<Self> {
        let mut store = Self { cx, bucket: bucket_named(name)?, is_mirror: false };
        let selector = StreamSelector::One(store.stream(), 0);
        let inspect = InspectStreams { selector, detail: StreamDetail::Bounds };
        let mut page = store.read(Call::inspect_streams(inspect)).await?;
        let details = page.partitions.pop().filter(|it| it.declaration.partitions == 1);
        let details = details.ok_or_else(|| HttpError::not_found("bucket", name))?;
        let bucket = store.bucket.clone().stored_in(&details);
        store.is_mirror = bucket != store.bucket;
        store.bucket = bucket;
        Ok(store)
    }

    fn stream(&self) -> StreamRef {
        StreamRef::Name(self.bucket.stream().into())
    }

    /// Adds the name of the bucket to an error.
    pub(super) fn failed(&self, error: HttpError) -> HttpError {
        self.cx.explain(error.for_resource("bucket", self.bucket.name()))
    }

    async fn read<T>(&self, call: Call<T>) -> ApiResult<T> {
        self.cx.request(call).await.map_err(|error| self.failed(error))
    }

    /// Returns the subject of a key.
    pub(super) fn subject(&self, key: &str) -> ApiResult<Subject> {
        self.bucket.subject(key).ok_or_else(|| invalid_key(key))
    }

    /// Reads one record, or with `batch` several of about `max_bytes` in total.
    pub(super) async fn records(
        &self,
        selector: RecordSelector,
        batch: Option<u32>,
        max_bytes: usize,
    ) -> ApiResult<FoundRecords> {
        let stream = self.stream();
        let max_bytes = max_bytes as u64;
        let get = GetRecords { stream, partition: 0, selector, batch, max_bytes, direct: false };
        self.read(Call::get_records(get)).await
    }

    /// Returns the last revision of a key, which can be a deletion.
    pub(super) async fn latest(&self, subject: &Subject) -> ApiResult<Option<FoundRecord>> {
        let last = RecordSelector::Last(Filter::literal(subject));
        Ok(self.records(last, None, 1).await?.records.pop())
    }

    /// Fails unless the caller can read the whole bucket.
    pub(super) async fn require_readable(&self) -> ApiResult<()> {
        self.read_batches(Read::permission_check([self.stream()])).await
    }

    /// Waits for up to `wait_ms` until the bucket has a record at `offset` or after it.
    pub(super) async fn await_offset(&self, offset: u64, wait_ms: u64) -> ApiResult<()> {
        let stream = self.stream();
        let isolation = Isolation::Committed;
        let item = ReadItem { stream, partition: 0, offset, isolation, max_bytes: 1 };
        self.read_batches(Read {
            items: vec![item],
            min_bytes: 1,
            max_bytes: 1,
            wait_ms,
            replicas: None,
        })
        .await
    }

    async fn read_batches(&self, read: Read) -> ApiResult<()> {
        let outcomes = self.read(Call::read(read)).await?;
        // The read of the records that follows finds out what the bucket has.
        match outcomes.into_iter().find_map(|outcome| outcome.error) {
            None | Some(RequestError::OutOfRange | RequestError::NotFound) => Ok(()),
            Some(error) => Err(self.failed(error.into())),
        }
    }

    /// Revisions start at 1, so this one stands for a key without a value.
    const NO_REVISION: u64 = 0;

    /// Stores a revision and returns its number, which is the offset of its record plus 1. With
    /// `expected`, the key must have that revision, or no value for [`Self::NO_REVISION`].
    pub(super) async fn write(
        &self,
        key: &str,
        operation: Operation,
        value: Bytes,
        expected: Option<u64>,
    ) -> ApiResult<u64> {
        let subject = self.subject(key)?;
        let name = self.bucket.name();
        if self.is_mirror {
            let error = HttpError::conflict(format!("bucket {name:?} is a mirror"));
            return Err(error.hint("write to the bucket that it copies"));
        }

        let append = |expected: Option<u64>| {
            let now_ms = read_clocks().unix_ms;
            let publish = self.bucket.publish(&subject, operation, value.clone(), expected, now_ms);
            self.cx.request(Call::publish_captured(publish))
        };
        let mut result = append(expected).await;
        // A deleted key has no value, but its delete marker is a revision, so creating the key
        // again conflicts. In that case, retry and expect the revision of the marker.
        if expected == Some(Self::NO_REVISION)
            && result.as_ref().is_err_and(|error| current_revision(error).is_some())
            && let Some(last) = self.latest(&subject).await?
            && Operation::of(&last.record) != Operation::Put
        {
            result = append(Some(last.offset + 1)).await;
        }

        let reply = result.map_err(|error| {
            let message = match (current_revision(&error), expected.unwrap_or(Self::NO_REVISION)) {
                (None, _) => return error.for_resource("key", key),
                (Some(Self::NO_REVISION), _) => format!("key {key:?} has no revision"),
                (Some(current), Self::NO_REVISION) => {
                    format!("key {key:?} already exists, with revision {current}")
                }
                (Some(current), read) => format!("key {key:?} has revision {current}, not {read}"),
            };
            HttpError::conflict(message).hint("read the key again before you change it")
        })?;
        let Some(stored) = reply else {
            let message = format!("the stream of bucket {name:?} does not capture key {key:?}");
            return Err(HttpError::conflict(message));
        };
        Ok(stored.offset + 1)
    }
}

/// Returns the revision of the key, if a write has failed because it expected another one.
fn current_revision(error: &HttpError) -> Option<u64> {
    let Some(RequestError::Stream(StreamViolation::WrongEnd(revision))) = error.cause() else {
        return None;
    };
    Some(*revision)
}
