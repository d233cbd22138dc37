//! Sorts any list by any figure of its items.
//!
//! The longest lists sort by their usual figures while they scan. If a handler rejects `sort`, this
//! layer requests all of its pages on behalf of the caller, and keeps the items of one sorted page.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::{Code, Page, SortQuery};
use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use broker::{Fields, UnknownField};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::extract::ListQuery;
use super::pagination::Paginator;
use super::{ApiResult, HttpError, ServerStatus};

/// Maximum size of all pages of a list in bytes, and time for reading them.
const LIST_BYTES_MAX: usize = 32 << 20;
const LIST_TIME: Duration = Duration::from_secs(8);
/// Limits the lists that are being sorted.
static SORTS: Semaphore = Semaphore::const_new(2);

/// An item is its figure and its JSON text.
const FIELDS: Fields<(u64, String)> =
    Fields { name: |_| "".into(), figure: |item, _| Some(item.0), bytes: |item| item.1.len() };

/// Passes a request to its handler, and sorts the list here if the handler rejects the order.
pub(super) async fn sort_list(
    State(status): State<Arc<ServerStatus>>,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    let query = request.uri().query().unwrap_or_default();
    let has_order = query.split('&').any(|pair| pair.starts_with("sort="));
    if request.method() != Method::GET || !has_order {
        return Ok(next.run(request).await);
    }

    let (mut parts, body) = request.into_parts();
    let response = next.clone().run(Request::from_parts(parts.clone(), body)).await;
    if response.status() != StatusCode::BAD_REQUEST {
        return Ok(response);
    }

    let query: ListQuery<BTreeMap<String, String>, SortQuery> =
        ListQuery::from_request_parts(&mut parts, &status).await?;
    let paginator = Paginator::sortable(query.page, query.order)?;
    let sorted = tokio::time::timeout(LIST_TIME, sort_pages(parts, next, &paginator)).await;
    sorted.map_err(|_| too_long())?
}

fn too_long() -> HttpError {
    HttpError::new(Code::Limit, "the list is too long to be sorted by this field")
        .hint("select fewer items with match")
}

/// Reads all pages of the unsorted list, and responds with the sorted page that was requested.
async fn sort_pages(mut parts: Parts, next: Next, paginator: &Paginator) -> ApiResult<Response> {
    let _permit = SORTS.acquire().await;
    let field = paginator.spec.order.as_ref().and_then(|order| order.field.clone());
    let field_pointer = format!("/{}", field.as_deref().unwrap_or_default().replace('.', "/"));

    let first_uri = first_page(&parts);
    let mut cursor_parameter = String::new();
    let mut pager = paginator.pager(FIELDS);
    let mut remaining_bytes = LIST_BYTES_MAX;
    let mut has_field = false;

    loop {
        parts.uri = format!("{first_uri}{cursor_parameter}").parse().map_err(|_| too_long())?;
        let response = next.clone().run(Request::from_parts(parts.clone(), Body::empty())).await;
        if response.status() != StatusCode::OK {
            return Ok(response);
        }
        let body = to_bytes(response.into_body(), remaining_bytes).await.map_err(|_| too_long())?;
        remaining_bytes -= body.len();
        let page: Page<Value> = serde_json::from_slice(&body)
            .map_err(|_| HttpError::invalid("this resource cannot be sorted"))?;

        for item in page.items {
            let sort_key = item.pointer(&field_pointer).and_then(rank);
            has_field |= sort_key.is_some();
            pager.matched += 1;
            pager.add((sort_key.unwrap_or(0), item.to_string()))?;
        }

        let Some(cursor) = page.next else { break };
        cursor_parameter = format!("&after={}", utf8_percent_encode(&cursor, NON_ALPHANUMERIC));
        tokio::task::yield_now().await;
    }

    if let Some(field) = field
        && pager.matched > 0
        && !has_field
    {
        return Err(UnknownField(field).into());
    }

    // A sorted page uses a count as its cursor, so the items need to supply none.
    let mut page = paginator.finish(pager, |_| String::new(), None);
    page.total = None;
    let page = page.map(|(_, json)| serde_json::from_str::<Value>(&json).unwrap_or_default());
    Ok(Json(page).into_response())
}

/// Returns the URI of the first unsorted page, with the filters of the request.
fn first_page(parts: &Parts) -> String {
    let pairs = parts.uri.query().unwrap_or_default().split('&');
    let filters =
        pairs.filter(|pair| !matches!(pair.split('=').next(), Some("sort" | "after" | "limit")));
    format!("{}?{}", parts.uri.path(), Vec::from_iter(filters.chain(["limit=1000"])).join("&"))
}

/// Returns a number that sorts like a value. The figure of a list is its length.
fn rank(value: &Value) -> Option<u64> {
    match value {
        Value::Null => Some(0),
        Value::Bool(value) => Some(u64::from(*value)),
        // The bits of a positive number have its order.
        Value::Number(number) => Some(number.as_f64()?.max(0.0).to_bits()),
        Value::Array(items) => Some(items.len() as u64),
        Value::String(_) | Value::Object(_) => None,
    }
}
