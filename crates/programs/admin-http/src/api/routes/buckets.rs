//! `/buckets`: the buckets of the object store and their objects.
//!
//! The scan budget limits the work for one page. `spend` returns `true` once it is used up.

use std::sync::Arc;

use admin_api::{Bucket, BucketSpec, StoredObject, UploadQuery};
use axum::http::HeaderMap;
use axum::{Extension, Router};
use broker::{Fields, Page as BrokerPage, StreamSummary};
use broker_api::{RecordBound, RecordSelector, Request, StreamRequest};
use serde::Deserialize;

use super::prelude::*;
use crate::ServerStatus;
use crate::api::RequestLimits;
use crate::api::encoding::text;
use crate::api::objects::download;
use crate::api::objects::store::{ObjectStore, bucket_name};
use crate::api::objects::upload::Upload;
use crate::api::{ROOT, RouteGroup};
use crate::erased_handler::erased;
use node::registry::protocols::objects::{BucketName, STREAM_PREFIX};

/// The number of metadata records per read.
const LIST_BATCH: u32 = 256;

define_routes!(list, show, create, remove, list_objects, get_object, put_object, remove_object);

/// Returns the route for object names with unescaped slashes, which OpenAPI cannot describe.
pub(in crate::api) fn nested_names() -> RouteGroup {
    let methods = axum::routing::get(erased!(get_object))
        .put(erased!(put_object))
        .delete(erased!(remove_object));
    let path = format!("{ROOT}/buckets/{{bucket}}/objects/{{name}}/{{*rest}}");
    (AnsweredBy::Home, Router::new().route(&path, methods))
}

/// The path of an object.
#[derive(Debug, Deserialize)]
struct ObjectPath {
    bucket: String,
    name: String,
    /// The part of the name after its first unescaped slash.
    rest: Option<String>,
}

impl ObjectPath {
    fn open(self, cx: ApiContext) -> ApiResult<(ObjectStore, String)> {
        let name = match self.rest {
            Some(rest) => format!("{}/{rest}", self.name),
            None => self.name,
        };
        Ok((ObjectStore::new(cx, &self.bucket)?, name))
    }
}

/// Describes a stream as a bucket, if it has the name of one.
fn view(summary: &StreamSummary) -> Option<Bucket> {
    let stream = text(&summary.name);
    let name = BucketName::parse(stream.strip_prefix(STREAM_PREFIX)?)?.as_str().to_owned();
    let is_view = summary.durability.is_none();
    if is_view {
        return None;
    }

    let bounds = summary.partitions.first()?;
    Some(Bucket {
        name,
        stream,
        bytes: if bounds.records == 0 { 0 } else { bounds.bytes },
        max_bytes: summary.retention.max_bytes,
        max_age_ms: summary.retention.max_age_ms,
    })
}

fn find(cx: &ApiContext, bucket: &BucketName) -> ApiResult<Bucket> {
    let summary = cx.with_handle(|handle, conn| handle.stream(conn, &bucket.stream()));
    summary.as_ref().and_then(view).ok_or_else(|| HttpError::not_found("bucket", bucket.as_str()))
}

/// Lists the buckets that the caller can see, ordered by name.
#[route(get, "/buckets", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Bucket>>> {
    let paginator = Paginator::of(request.page)?;
    let prefix = STREAM_PREFIX.as_bytes();
    let scan = |after: &[u8], limit| {
        let after = [prefix, after].concat();
        let page = cx.with_handle(|handle, conn| handle.streams_after(conn, &after, limit));
        let next = page.next.filter(|next| next.starts_with(prefix));
        let items = page.items.iter().filter_map(view).collect();
        BrokerPage { items, next: next.map(|next| next.slice(prefix.len()..)) }
    };
    let fields = Fields::<Bucket>::named(|bucket| bucket.name.as_str().into());
    let page = paginator.scan(fields, scan).await?;
    Ok(Json(Page { items: page.items, next: page.next }))
}

/// Returns a bucket.
#[route(get, "/buckets/{bucket}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(bucket): Path<String>) -> ApiResult<Json<Bucket>> {
    find(&cx, &bucket_name(&bucket)?).map(Json)
}

/// Creates a bucket. To change its limits later, change those of its stream.
#[route(put, "/buckets/{bucket}", AnsweredBy::Home, status = 201)]
async fn create(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(spec): Body<BucketSpec>,
) -> ApiResult<(StatusCode, Json<Bucket>)> {
    let bucket = bucket_name(&name)?;
    let declaration = bucket.declaration(spec.max_bytes, spec.max_age_ms).map_err(|error| {
        HttpError::invalid(format!("invalid limits for bucket {name:?}: {}", error.description))
    })?;
    let declared = cx.request(Request::Stream(StreamRequest::Declare(Box::new(declaration)))).await;
    declared.map_err(|error| error.for_resource("bucket", &name))?;
    Ok((StatusCode::CREATED, Json(find(&cx, &bucket)?)))
}

/// Deletes a bucket with all its objects.
#[route(delete, "/buckets/{bucket}", AnsweredBy::Home)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let delete = Request::Stream(StreamRequest::Delete(bucket_name(&name)?.stream_ref()));
    cx.request(delete).await.map_err(|error| error.for_resource("bucket", &name))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the objects of a bucket, ordered by the time of their last change.
#[route(get, "/buckets/{bucket}/objects", AnsweredBy::Home, body = Page<StoredObject>)]
async fn list_objects(
    cx: ApiContext,
    Path(bucket): Path<String>,
    request: ListQuery,
) -> ApiResult<Response> {
    let paginator = Paginator::of(request.page)?;
    let store = ObjectStore::new(cx, &bucket)?;
    let filter = store.bucket.meta_filter().ok_or_else(HttpError::internal)?;
    let permit = store.cx.page_permit().await;

    let mut offset = paginator.number_after()?;
    let mut budget = paginator.budget();
    let mut items = Vec::new();
    let mut bytes = 0;
    loop {
        let from = RecordSelector::From(filter.clone(), RecordBound::Offset(offset));
        let found = store.records(from, Some(LIST_BATCH)).await?;
        for record in &found.records {
            let is_full = items.len() == paginator.limit || bytes >= permit.max_bytes();
            budget.spend(1);
            if is_full || budget.is_spent() {
                return permit.respond(&Page { items, next: Some(offset.to_string()) });
            }
            offset = record.offset + 1;

            // A replaced record can still be stored for a moment, or after a crash.
            if let Some(latest) = store.latest(&record.subject).await?
                && latest.offset == record.offset
                && let Some(object) = latest.into_view()
                && paginator.matches(&object.name)
            {
                bytes += record.record.value.as_ref().map_or(0, |value| value.len());
                items.push(object);
            }
        }

        if found.remaining == 0 || found.records.is_empty() {
            return permit.respond(&Page { items, next: None });
        }
    }
}

/// Downloads an object, or the object that it links to. The headers `Range` (one range of bytes)
/// and `If-Range` select a part.
#[route(
    get,
    "/buckets/{bucket}/objects/{name}",
    AnsweredBy::Home,
    responses(
        (status = 200, description = "The object.", content_type = "application/octet-stream"),
        (status = 206, description = "The range.", content_type = "application/octet-stream")
    )
)]
async fn get_object(
    cx: ApiContext,
    State(status): State<Arc<ServerStatus>>,
    Path(path): Path<ObjectPath>,
    headers: HeaderMap,
) -> ApiResult<Response> {
    let (store, name) = path.open(cx)?;
    download::respond(status, store, &name, &headers).await
}

/// Uploads an object of any size, and replaces an object of the same name. The response is sent
/// once the object is stored with the durability of its bucket.
#[route(
    put,
    "/buckets/{bucket}/objects/{name}",
    AnsweredBy::Home,
    request_body(content_type = "application/octet-stream")
)]
async fn put_object(
    cx: ApiContext,
    State(status): State<Arc<ServerStatus>>,
    Extension(limits): Extension<RequestLimits>,
    Path(path): Path<ObjectPath>,
    PlainQuery(query): PlainQuery<UploadQuery>,
    body: axum::body::Body,
) -> ApiResult<Json<StoredObject>> {
    let (store, name) = path.open(cx)?;
    let upload = Upload { store, name, description: query.description, limits, status };
    upload.run(body).await.map(Json)
}

/// Deletes an object.
#[route(delete, "/buckets/{bucket}/objects/{name}", AnsweredBy::Home)]
async fn remove_object(cx: ApiContext, Path(path): Path<ObjectPath>) -> ApiResult<StatusCode> {
    let (store, name) = path.open(cx)?;
    store.delete(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}
