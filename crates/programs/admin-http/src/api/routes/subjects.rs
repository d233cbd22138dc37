//! `/subjects` and `/retained`: subjects with stored records, and retained messages.
//!
//! The scan budget limits the work for one page. `spend` returns `true` once it is used up.

use std::sync::Arc;

use admin_api::{Message, Subject, SubjectFilter};
use broker::{Fields, Page as BrokerPage};
use bytes::Bytes;
use driver::read_clocks;
use model::filter::{Filter, WildcardScope};
use storage::LogId;

use super::prelude::*;
use crate::api::encoding::{filter, retained_message, spelled, subject, text};
use crate::api::subject_scan::{ScanScope, SubjectData, SubjectScan, run_blocking};

define_routes!(subjects, retained);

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

/// The item after which a page starts. A page can end between two partitions of a subject, so the
/// cursor is `LOG:SUBJECT`.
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

/// Looks up one subject, and keeps only its partitions that come after `last_log`.
fn partitions_after(
    cx: &ApiContext,
    name: &model::subject::Subject,
    last_log: LogId,
) -> ApiResult<Option<(model::subject::Subject, SubjectData)>> {
    let mut scan = SubjectScan::new(cx, &Filter::literal(name), None, ScanScope::Logs)?;
    let Some((name, mut data)) = scan.next_subject()? else { return Ok(None) };
    data.stored.retain(|stored| stored.partition.log() > last_log);
    Ok(Some((name, data)))
}

/// The log id in a cursor that lies after all partitions of its subject.
const AFTER_ALL_LOGS: u64 = u64::MAX;

/// Scans for one page, which has an item for each partition that stores a matching subject.
fn scan_page(cx: &ApiContext, paginator: &Paginator, filter: &Filter) -> ApiResult<Page<Subject>> {
    let after = parse_cursor(&paginator.after)?;
    let mut items = Vec::new();
    let mut budget = paginator.budget();
    let mut scan =
        SubjectScan::new(cx, filter, after.as_ref().map(|(name, _)| name), ScanScope::Logs)?;

    // Resume the last subject of the previous page first, because it can have more partitions.
    let mut resumed = match &after {
        Some((name, last_log)) => partitions_after(cx, name, *last_log)?,
        None => None,
    };

    let cursor = |log: u64, name: &model::subject::Subject| Some(format!("{log}:{name}"));
    let mut last_cursor = None;
    loop {
        let found = if resumed.is_some() { resumed.take() } else { scan.next_subject()? };
        let Some((name, data)) = found else { return Ok(Page { items, next: None }) };
        if filter.matches(&name) && paginator.matches(&spelled(&name)) {
            for stored in &data.stored {
                if items.len() == paginator.limit {
                    return Ok(Page { items, next: last_cursor });
                }
                items.push(stored.view(&name));
                last_cursor = cursor(stored.partition.log().0, &name);
            }
        }

        budget.spend(1);
        if budget.is_spent() {
            // The budget is spent, so the next page starts after all partitions of this subject.
            // The cursor is opaque, because the caller may not be allowed to see the name.
            let next = cursor(AFTER_ALL_LOGS, &name).map(|key| paginator.opaque(key));
            return Ok(Page { items, next });
        }
    }
}

/// Lists the subjects that have visible records, in order, with one item per partition.
#[route(get, "/subjects", AnsweredBy::Home)]
async fn subjects(
    cx: ApiContext,
    request: ListQuery<SubjectFilter>,
) -> ApiResult<Json<Page<Subject>>> {
    let paginator = Paginator::of(request.page)?;
    let filter = requested_filter(&request.filter)?;
    run_blocking(cx, move |cx| scan_page(cx, &paginator, &filter)).await.map(Json)
}

/// Lists the retained messages, ordered by subject.
#[route(get, "/retained", AnsweredBy::Home, tag = "messages", body = Page<Message>)]
async fn retained(cx: ApiContext, request: ListQuery<SubjectFilter>) -> ApiResult<Response> {
    let mut paginator = Paginator::of(request.page)?;
    let filter = requested_filter(&request.filter)?;
    if !paginator.after.is_empty() {
        // The scan below cannot fail, so a malformed cursor is rejected here.
        subject(&paginator.after)?;
    }

    let next_batch = |after: &[u8], limit| {
        let after = subject(&text(after)).ok();
        let now = read_clocks();
        let part = cx.with_handle(|handle, conn| {
            handle.retained_after(now, conn, &filter, after.as_ref(), limit)
        });
        BrokerPage { items: part.items, next: part.next.map(|next| spelled(&next).into()) }
    };
    let fields: Fields<Arc<broker_api::Message>> = Fields {
        name: |found| found.subject().map(spelled).unwrap_or_default().into(),
        figure: |_, _| None,
        bytes: |found| found.record.size(),
    };

    let permit = cx.page_permit().await;
    paginator.spec.max_bytes = permit.max_bytes();
    let page =
        paginator.scan(fields, next_batch).await?.map::<Message>(|found| retained_message(&found));
    permit.respond(&page)
}
