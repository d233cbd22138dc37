//! `/kv`: the buckets of the key-value store, their keys and their revisions.
//!
//! The scan budget limits the work for one page. `spend` returns `true` once it is used up.

use admin_api::{
    KvBucket, KvBucketSpec, KvDeleteQuery, KvEntry, KvOperation, KvPut, KvRevisionQuery,
    KvRevisions, KvWritten, LIMIT, LIMIT_MAX,
};
use broker::{Fields, Page as BrokerPage, StreamSummary};
use broker_api::{Durability, RecordBound, RecordSelector};
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

use super::prelude::*;
use crate::api::encoding::{from_content, text};
use crate::api::jetstream;
use crate::api::key_value::{KeyValueStore, bucket_named, entry, invalid_key};
use crate::blocking::spawn_blocking;
use node::registry::protocols::key_value::{
    Bucket, BucketSettings, HISTORY_MAX, Operation, STREAM_PREFIX, is_valid_key,
};

/// The number of keys per search of the stream's subjects.
const KEY_BATCH: usize = 256;
/// The size in bytes above which the list of keys leaves a value out.
const LISTED_VALUE_BYTES_MAX: usize = 1 << 10;
/// The share of a scan's budget that the read of one key takes, in addition to one for each KiB.
const READ_COST: usize = 8;
/// Maximum long-poll time in milliseconds, slightly less than the timeout of broker requests.
const WAIT_MS_MAX: u64 = 18_000;

define_routes!(list, show, create, remove, list_keys, get_key, put_key, remove_key, list_revisions);

/// Describes a stream as a bucket, if it has the name of one.
fn view(summary: &StreamSummary) -> Option<KvBucket> {
    let stream = text(&summary.name);
    let retention = &summary.retention;
    let name = Bucket::parse(stream.strip_prefix(STREAM_PREFIX)?)?.name().to_owned();
    let [bounds] = &summary.partitions[..] else { return None };
    Some(KvBucket {
        name,
        stream,
        revision: bounds.end,
        revisions: bounds.records,
        bytes: if bounds.records == 0 { 0 } else { bounds.bytes },
        history: retention.max_per_subject,
        max_age_ms: retention.max_age_ms,
        max_bytes: retention.max_bytes,
        max_value_bytes: retention.max_message_bytes.map(u64::from),
        memory: summary.durability? == Durability::Memory,
    })
}

fn find(cx: &ApiContext, bucket: &Bucket) -> ApiResult<KvBucket> {
    let summary = cx.with_handle(|handle, conn| handle.stream(conn, &bucket.stream().into()));
    summary.as_ref().and_then(view).ok_or_else(|| HttpError::not_found("bucket", bucket.name()))
}

/// Lists the key-value buckets that the caller can see, ordered by name.
#[route(get, "/kv", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<KvBucket>>> {
    let paginator = Paginator::of(request.page)?;
    let prefix = STREAM_PREFIX.as_bytes();
    let scan = |after: &[u8], limit| {
        let after = [prefix, after].concat();
        let page = cx.with_handle(|handle, conn| handle.streams_after(conn, &after, limit));
        let next = page.next.filter(|next| next.starts_with(prefix));
        let items = page.items.iter().filter_map(view).collect();
        BrokerPage { items, next: next.map(|next| next.slice(prefix.len()..)) }
    };
    let fields = Fields::<KvBucket>::named(|bucket| bucket.name.as_str().into());
    let page = paginator.scan(fields, scan).await?;
    Ok(Json(Page { items: page.items, next: page.next }))
}

/// Returns a key-value bucket.
#[route(get, "/kv/{bucket}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<KvBucket>> {
    find(&cx, &bucket_named(&name)?).map(Json)
}

/// Creates a key-value bucket. An existing one is left unchanged if its settings are equal, and is a
/// conflict otherwise. To change its limits later, change those of its stream.
#[route(put, "/kv/{bucket}", AnsweredBy::Home)]
async fn create(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(spec): Body<KvBucketSpec>,
) -> ApiResult<Json<KvBucket>> {
    let KvBucketSpec { history, max_age_ms, max_bytes, max_value_bytes, memory } = spec;
    let bucket = bucket_named(&name)?;
    let history = history.unwrap_or(1);
    up_to("history", history, HISTORY_MAX)?;
    super::streams::check_message_size(&cx, max_value_bytes)?;
    let settings =
        BucketSettings { history, max_age_ms, max_bytes, max_value_bytes, is_in_memory: memory };
    jetstream::create_bucket(&cx, &bucket, &settings).await?;
    find(&cx, &bucket).map(Json)
}

/// Deletes a key-value bucket with all its keys.
#[route(delete, "/kv/{bucket}", AnsweredBy::Home, description = "The bucket was deleted.")]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let bucket = bucket_named(&name)?;
    jetstream::delete_bucket(&cx, &bucket).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the next subjects of a bucket in order, including those of deleted keys.
async fn subjects_after(
    store: &KeyValueStore,
    all: &Filter,
    after: Option<Subject>,
) -> ApiResult<Vec<Subject>> {
    let logs = store.cx.with_handle(|handle, conn| handle.logs_of(conn, all));
    let (index, logs) = logs.map_err(|error| store.failed(error.into()))?;
    let stream = store.bucket.stream();
    let all = all.clone();
    let Some(log) = logs.into_iter().find(|log| log.stream == stream) else {
        return Ok(Vec::new());
    };

    let search = move || index.subjects(&log, &all, after.as_ref(), KEY_BATCH);
    let found = spawn_blocking(search).await?;
    let found = found.map_err(|error| store.failed(error.into()))?;
    Ok(found.into_iter().map(|(subject, _)| subject).collect())
}

/// Lists the keys that have a value, ordered by key.
#[route(get, "/kv/{bucket}/keys", AnsweredBy::Home, body = Page<KvEntry>)]
async fn list_keys(
    cx: ApiContext,
    Path(bucket): Path<String>,
    request: ListQuery,
) -> ApiResult<Response> {
    let paginator = Paginator::of(request.page)?;
    let store = KeyValueStore::open(cx, &bucket).await?;
    store.require_readable().await?;
    let all_keys = store.bucket.filter(">").ok_or_else(HttpError::internal)?;
    let mut after =
        if paginator.after.is_empty() { None } else { Some(store.subject(&paginator.after)?) };

    let permit = store.cx.page_permit().await;
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut budget = paginator.budget();
    let mut is_full = false;
    loop {
        let subjects = subjects_after(&store, &all_keys, after.clone()).await?;
        let is_last = subjects.len() < KEY_BATCH;
        for subject in subjects {
            // A full page gets a cursor only once another subject is known to follow.
            if is_full {
                return permit.respond(&Page { items, next: after.as_ref().map(Bucket::key) });
            }

            let mut scan_cost = 1;
            if paginator.matches(&Bucket::key(&subject))
                && let Some(found) = store.latest(&subject).await?
            {
                let latest = entry(&found, LISTED_VALUE_BYTES_MAX);
                let value_bytes = found.record.value.map_or(0, |value| value.len());
                scan_cost = READ_COST + value_bytes / 1024;
                if latest.operation == KvOperation::Put {
                    bytes += latest.key.len() + value_bytes.min(LISTED_VALUE_BYTES_MAX);
                    items.push(latest);
                }
            }

            budget.spend(scan_cost);
            is_full =
                items.len() == paginator.limit || bytes >= permit.max_bytes() || budget.is_spent();
            after = Some(subject);
        }
        if is_last {
            return permit.respond(&Page { items, next: None });
        }
    }
}

/// Returns the current value of a key with its revision.
#[route(get, "/kv/{bucket}/keys/{key}", AnsweredBy::Home, key = "The key.")]
async fn get_key(
    cx: ApiContext,
    Path((bucket, key)): Path<(String, String)>,
) -> ApiResult<Json<KvEntry>> {
    let store = KeyValueStore::open(cx, &bucket).await?;
    let latest = store.latest(&store.subject(&key)?).await?.map(|found| entry(&found, usize::MAX));
    let current = latest.filter(|latest| latest.operation == KvOperation::Put);
    current.map(Json).ok_or_else(|| HttpError::not_found("key", &key))
}

/// Sets the value of a key. With `revision`, a change by another client in the meantime is a conflict.
#[route(put, "/kv/{bucket}/keys/{key}", AnsweredBy::Home, key = "The key.")]
async fn put_key(
    cx: ApiContext,
    Path((bucket, key)): Path<(String, String)>,
    Body(put): Body<KvPut>,
) -> ApiResult<Json<KvWritten>> {
    if !is_valid_key(&key) {
        return Err(invalid_key(&key));
    }
    let store = KeyValueStore::open(cx, &bucket).await?;
    let revision =
        store.write(&key, Operation::Put, from_content(put.value)?, put.revision).await?;
    Ok(Json(KvWritten { revision }))
}

/// Deletes a key. The deletion is a revision of its own, which watchers receive.
#[route(delete, "/kv/{bucket}/keys/{key}", AnsweredBy::Home, key = "The key.")]
async fn remove_key(
    cx: ApiContext,
    Path((bucket, key)): Path<(String, String)>,
    PlainQuery(query): PlainQuery<KvDeleteQuery>,
) -> ApiResult<Json<KvWritten>> {
    let operation = if query.purge { Operation::Purge } else { Operation::Delete };
    let store = KeyValueStore::open(cx, &bucket).await?;
    let revision = store.write(&key, operation, Bytes::new(), query.revision).await?;
    Ok(Json(KvWritten { revision }))
}

/// Lists the stored revisions of keys, oldest first. With one `key`, this is its history. To watch
/// for changes, repeat the request with `wait`, and with `next` as `from`.
#[route(get, "/kv/{bucket}/revisions", AnsweredBy::Home, body = KvRevisions)]
async fn list_revisions(
    cx: ApiContext,
    Path(bucket): Path<String>,
    PlainQuery(query): PlainQuery<KvRevisionQuery>,
) -> ApiResult<Response> {
    let keys = query.key.as_deref().unwrap_or(">");
    let limit = query.limit.unwrap_or(LIMIT);
    up_to("limit", limit, LIMIT_MAX)?;
    let store = KeyValueStore::open(cx, &bucket).await?;
    let filter = store.bucket.filter(keys).ok_or_else(|| invalid_key(keys))?;

    // A revision is the offset plus one.
    let offset = query.from.unwrap_or(0).saturating_sub(1);
    if let Some(wait_ms) = query.wait.filter(|wait_ms| *wait_ms > 0) {
        store.await_offset(offset, wait_ms.min(WAIT_MS_MAX)).await?;
    }

    let permit = store.cx.page_permit().await;
    let from = RecordSelector::From(filter, RecordBound::Offset(offset));
    let found = store.records(from, Some(limit), permit.max_bytes()).await?;
    let items: Vec<_> = found.records.iter().map(|found| entry(found, usize::MAX)).collect();

    let last = items.last().map_or(0, |last| last.revision);
    let searched = if found.remaining == 0 { found.end.max(last) } else { last };
    permit.respond(&KvRevisions { items, next: searched + 1, remaining: found.remaining })
}
