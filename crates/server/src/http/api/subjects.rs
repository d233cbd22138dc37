//! Subjects that have records, and last values.

use std::sync::Arc;

use admin_api::{Message, Page, PageQuery, Subject, SubjectFilter};
use axum::Json;
use broker::{Page as BrokerPage, PartitionLogs};
use bytes::Bytes;
use driver::read_clocks;
use model::filter::{Filter, WildcardScope};
use storage::{LogId, SubjectSpan};

use super::body::ListQuery;
use super::content::{filter, message, text};
use super::list::Paginator;
use super::{ApiContext, ApiResult, HttpError, Routes, routes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(subjects)).routes(routes!(retained))
}

/// What is asked for; everything if nothing is.
fn requested_filter(request: &SubjectFilter) -> ApiResult<Filter> {
    match &request.filter {
        Some(text) => filter(text),
        None => Ok(Filter::everything(WildcardScope::All)),
    }
}

/// The subject that is named by (a part of) the key of a page.
fn named(text: &str) -> ApiResult<model::subject::Subject> {
    let parsed = model::subject::Subject::from_canonical(Bytes::copy_from_slice(text.as_bytes()));
    parsed.map_err(|error| HttpError::invalid(format!("after is no subject: {error}")))
}

/// A subject in one partition. A page may end between two partitions of the same subject, so both
/// are its key: `LOG:SUBJECT`.
struct Row {
    name: model::subject::Subject,
    stream: Bytes,
    partition: u32,
    log: LogId,
    span: SubjectSpan,
}

/// The row that a page begins behind.
type PageCursor = (model::subject::Subject, LogId);

fn parse_cursor(after: &str) -> ApiResult<Option<PageCursor>> {
    if after.is_empty() {
        return Ok(None);
    }
    let parts = after.split_once(':').and_then(|(log, name)| Some((log.parse().ok()?, name)));
    let (log, name) = parts.ok_or_else(|| HttpError::invalid("after is `next` of a page"))?;
    Ok(Some((named(name)?, LogId(log))))
}

/// The first rows behind a place, in the order of their keys.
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
        // A log that is gone meanwhile has no subjects.
        let look = |filter: &Filter, after| {
            engine.subjects(*log, filter, after, limit).unwrap_or_default().into_iter().map(row)
        };
        // The page before may have ended at this subject in another log.
        if let Some((name, _)) = after.filter(|(_, last)| log > last) {
            found.extend(look(&Filter::literal(name), None));
        }
        found.extend(look(filter, after.map(|(name, _)| name)));
    }
    found.sort_unstable_by(|one, other| (&one.name, one.log).cmp(&(&other.name, other.log)));
    found.truncate(limit);
    found
}

/// Subjects with records in sight, in their order, and where these are: one item for each partition.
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
    let logs = Arc::new(cx.with_handle(|handle, _| handle.logs_of(&filter))?);
    let mut items = Vec::new();
    // A pattern may match few: then there is more than one round.
    for _ in 0..Paginator::ROUNDS {
        let (logs, filter) = (logs.clone(), filter.clone());
        let (behind, limit) = (after.clone(), paginator.limit);
        let round =
            tokio::task::spawn_blocking(move || rows(&logs, &filter, behind.as_ref(), limit));
        let found = round.await.map_err(|_| HttpError::unexpected_reply())?;
        let is_end = found.len() < paginator.limit;
        for Row { name, stream, partition, log, span } in found {
            let shown = text(name.as_bytes());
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

/// Last values of subjects (MQTT retained messages), in the order of these.
#[utoipa::path(
    get,
    path = "/last-values",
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
    named(&paginator.after)?;
    let look = |after: &[u8], limit| {
        let after = model::subject::Subject::from_canonical(Bytes::copy_from_slice(after));
        let after = after.ok().filter(|after| !after.is_none());
        let now = read_clocks();
        let part = cx.with_handle(|handle, conn| {
            handle.retained_after(now, conn, &filter, after.as_ref(), limit)
        });
        BrokerPage { items: part.items, next: part.next.map(|next| next.bytes().clone()) }
    };
    let key = |found: &Arc<protocol::Message>| {
        found.subject().map(|subject| text(subject.as_bytes())).unwrap_or_default()
    };
    let page = paginator.collect_with_size(look, key, |found| found.record.size()).await;
    Ok(Json(page.map(|found| message(&found, true))))
}
