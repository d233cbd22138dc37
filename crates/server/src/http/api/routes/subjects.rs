//! `/subjects` and `/retained`: subjects with stored records, and retained messages.

use std::sync::Arc;

use admin_api::{Message, Page, PageQuery, Subject, SubjectFilter};
use axum::Json;
use broker::{Page as BrokerPage, PartitionLogs};
use bytes::Bytes;
use driver::read_clocks;
use model::filter::{Filter, WildcardScope};
use storage::{LogId, SubjectSpan};

use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::http::api::encoding::{filter, message, spelled, subject, text};
use crate::http::api::extract::ListQuery;
use crate::http::api::pagination::Paginator;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(subjects)).routes(routes!(retained))
}

/// Returns the requested filter, which matches everything by default.
fn requested_filter(request: &SubjectFilter) -> ApiResult<Filter> {
    match &request.filter {
        Some(text) => filter(text),
        None => Ok(Filter::everything(WildcardScope::All)),
    }
}

/// Parses the subject in a page cursor.
fn named(text: &str) -> ApiResult<model::subject::Subject> {
    let parsed = model::subject::Subject::from_canonical(Bytes::copy_from_slice(text.as_bytes()));
    parsed.map_err(|error| {
        HttpError::invalid(format!("after does not contain a valid subject: {error}"))
    })
}

/// A subject in one partition. A page can end between two partitions of a subject, so the cursor is
/// `LOG:SUBJECT`.
struct Row {
    name: model::subject::Subject,
    stream: Bytes,
    partition: u32,
    log: LogId,
    span: SubjectSpan,
}

/// The key of the row after which a page starts.
type PageCursor = (model::subject::Subject, LogId);

fn parse_cursor(after: &str) -> ApiResult<Option<PageCursor>> {
    if after.is_empty() {
        return Ok(None);
    }
    let parts = after.split_once(':').and_then(|(log, name)| Some((log.parse().ok()?, name)));
    let (log, name) = parts.ok_or_else(|| {
        HttpError::invalid("after is invalid; pass the `next` value of the previous page")
    })?;
    Ok(Some((named(name)?, LogId(log))))
}

/// Returns up to `limit` rows after a cursor, in key order.
fn rows(
    (engine, logs): &PartitionLogs,
    filter: &Filter,
    after: Option<&PageCursor>,
    limit: usize,
) -> Vec<Row> {
    let mut found = Vec::new();
    for (stream, partition, log) in logs {
        let row = |(name, span)| {
            let (stream, partition, log) = (stream.clone(), *partition, *log);
            Row { name, stream, partition, log, span }
        };
        // A log that was deleted meanwhile has no subjects.
        let look = |filter: &Filter, after| {
            engine.subjects(*log, filter, after, limit).unwrap_or_default().into_iter().map(row)
        };
        // The previous page may have ended at this subject in an earlier log.
        if let Some((name, _)) = after.filter(|(_, last)| log > last) {
            found.extend(look(&Filter::literal(name), None));
        }
        found.extend(look(filter, after.map(|(name, _)| name)));
    }
    found.sort_unstable_by(|one, other| (&one.name, one.log).cmp(&(&other.name, other.log)));
    found.truncate(limit);
    found
}

/// Lists the subjects that have visible records, in order, with one item per partition.
#[utoipa::path(
    get,
    path = "/subjects",
    tag = "streams",
    params(PageQuery, SubjectFilter),
    responses((status = 200, body = Page<Subject>))
)]
async fn subjects(
    cx: ApiContext,
    request: ListQuery<SubjectFilter>,
) -> ApiResult<Json<Page<Subject>>> {
    let paginator = Paginator::of(request.page)?;
    let (filter, mut after) = (requested_filter(&request.filter)?, parse_cursor(&paginator.after)?);
    let logs = cx.with_handle(|handle, _| handle.logs_of(&filter));
    let logs = Arc::new(
        logs.map_err(|error| HttpError::from(error).for_resource("filter", &spelled(&filter)))?,
    );
    let mut items = Vec::new();
    // A selective pattern can require several scans.
    for _ in 0..Paginator::ROUNDS {
        let (logs, filter) = (logs.clone(), filter.clone());
        let (behind, limit) = (after.clone(), paginator.limit);
        let round =
            tokio::task::spawn_blocking(move || rows(&logs, &filter, behind.as_ref(), limit));
        let found = round.await.map_err(|_| HttpError::unexpected_reply())?;
        let is_end = found.len() < paginator.limit;
        for Row { name, stream, partition, log, span } in found {
            let shown = spelled(&name);
            if paginator.matches(&shown)
                && cx.with_handle(|handle, conn| handle.can_receive(conn, &name))
            {
                let (stream, first, last) = (text(&stream), span.first, span.last);
                items.push(Subject { name: shown, stream, partition, first, last });
            }
            after = Some((name, log));
            if items.len() == paginator.limit {
                break;
            }
        }
        if is_end && items.len() < paginator.limit {
            return Ok(Json(Page { items, next: None }));
        }
        if items.len() == paginator.limit {
            break;
        }
    }
    let next = after.map(|(name, log)| format!("{}:{}", log.0, text(name.as_bytes())));
    Ok(Json(Page { items, next }))
}

/// Lists the retained messages, ordered by subject.
#[utoipa::path(
    get,
    path = "/retained",
    tag = "messages",
    params(PageQuery, SubjectFilter),
    responses((status = 200, body = Page<Message>))
)]
async fn retained(
    cx: ApiContext,
    request: ListQuery<SubjectFilter>,
) -> ApiResult<Json<Page<Message>>> {
    let paginator = Paginator::of(request.page)?;
    let filter = requested_filter(&request.filter)?;
    if !paginator.after.is_empty() {
        subject(&paginator.after)?;
    }
    let look = |after: &[u8], limit| {
        let after = subject(&text(after)).ok();
        let now = read_clocks();
        let part = cx.with_handle(|handle, conn| {
            handle.retained_after(now, conn, &filter, after.as_ref(), limit)
        });
        BrokerPage { items: part.items, next: part.next.map(|next| spelled(&next).into()) }
    };
    let key = |found: &Arc<protocol::Message>| found.subject().map(spelled).unwrap_or_default();
    let page = paginator.collect_with_size(look, key, |found| found.record.size()).await;
    Ok(Json(page.map(|found| message(&found, true))))
}
