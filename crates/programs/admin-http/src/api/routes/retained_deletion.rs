//! `/retained`: counts the retained messages of a filter, and deletes them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::{RetainedCount, RetainedDeleted, RetainedSelection};
use broker::AuditKind;
use broker_api::{AckLevel, Call, Message, Publish, RequestError};
use bytes::Bytes;
use futures_util::future::join_all;
use model::filter::Filter;
use model::record::{Address, Record};
use model::subject::Subject;

use super::prelude::*;
use super::search::ScanPermit;
use crate::api::encoding::{filter, spelled};

/// The number of messages that one step examines, and deletes concurrently.
const STEP_MESSAGES: usize = 256;
/// The time for which one request deletes messages, which is below the timeouts of its callers.
const DELETION_TIME: Duration = Duration::from_secs(2);

define_routes!(count, remove);

/// A scan of the selected retained messages that the caller can read.
struct RetainedScan {
    filter: Filter,
    until_ms: Option<i64>,
    after: Option<Subject>,
    is_complete: bool,
}

impl RetainedScan {
    fn new(cx: &ApiContext, selection: &RetainedSelection) -> ApiResult<Self> {
        let filter = filter(&selection.filter)?;
        if !cx.with_handle(|handle, conn| handle.can_subscribe(conn, &filter)) {
            let error = HttpError::from(RequestError::PermissionDenied);
            let hint = "selecting retained messages requires the permission to consume them";
            return Err(cx.explain(error.for_resource("filter", &selection.filter).hint(hint)));
        }
        Ok(Self { filter, until_ms: selection.until_ms, after: None, is_complete: false })
    }

    /// Returns the next messages. There can be none although the scan is not complete.
    async fn step(&mut self, cx: &ApiContext) -> Vec<Arc<Message>> {
        // Other requests and the services share this thread.
        tokio::task::yield_now().await;

        let now = driver::read_clocks();
        let mut page = cx.with_handle(|handle, conn| {
            handle.retained_after(now, conn, &self.filter, self.after.as_ref(), STEP_MESSAGES)
        });
        self.is_complete = page.next.is_none();
        self.after = page.next;

        if let Some(until_ms) = self.until_ms {
            page.items.retain(|message| message.record.timestamp_ms <= until_ms);
        }
        page.items
    }
}

/// Counts the retained messages that `DELETE /retained` would delete.
#[route(get, "/retained/count", AnsweredBy::Home)]
async fn count(
    cx: ApiContext,
    PlainQuery(selection): PlainQuery<RetainedSelection>,
) -> ApiResult<Json<RetainedCount>> {
    let mut scan = RetainedScan::new(&cx, &selection)?;
    let _permit = ScanPermit::acquire(&cx).await;

    let mut total = RetainedCount { count: 0, newest_ms: None };
    while !scan.is_complete {
        for message in scan.step(&cx).await {
            total.count += 1;
            total.newest_ms = total.newest_ms.max(Some(message.record.timestamp_ms));
        }
    }
    Ok(Json(total))
}

/// Deletes the retained messages that match a filter and that the caller can read. Each deletion needs
/// the permission to publish to its subject, and no subscriber, queue or stream gets a message for it.
/// Repeat the request while `more` is true.
#[route(delete, "/retained", AnsweredBy::Home)]
async fn remove(
    cx: ApiContext,
    PlainQuery(selection): PlainQuery<RetainedSelection>,
) -> ApiResult<Json<RetainedDeleted>> {
    let mut scan = RetainedScan::new(&cx, &selection)?;
    let deadline = Instant::now() + DELETION_TIME;
    let mut deleted = 0;

    // A repeated request starts from the beginning, so each one must delete something.
    while !scan.is_complete && (deleted == 0 || Instant::now() < deadline) {
        let messages = scan.step(&cx).await;
        let subjects = messages.iter().filter_map(|message| message.subject());
        let deletions: Vec<_> = subjects.map(|subject| delete_one(&cx, subject)).collect();
        let results = join_all(deletions).await;

        // The event is recorded early, because the caller can disconnect before the response.
        let succeeded = results.iter().flatten().count() as u64;
        if deleted == 0 && succeeded > 0 {
            cx.audit(
                AuditKind::Change,
                format!("delete retained messages of {}", selection.filter),
            );
        }
        deleted += succeeded;

        if let Some(error) = results.into_iter().find_map(Result::err) {
            return Err(error.hint(format!(
                "this request has deleted {deleted} other retained messages; each deletion is a publish \
                 to its subject, so remove the cause or narrow the filter, and repeat it"
            )));
        }
    }
    Ok(Json(RetainedDeleted { deleted, more: !scan.is_complete }))
}

/// Replaces a retained message with an empty one, which deletes it [MQTT-3.3.1-6].
async fn delete_one(cx: &ApiContext, subject: &Subject) -> ApiResult<()> {
    let mut record = Record { value: Some(Bytes::new()), retain: true, ..Record::default() };
    record.make_persistent();
    let mut publish = Publish::new(Address::shared(subject.clone()), record);
    publish.ack_level = AckLevel::Stored;
    publish.retain_only = true;

    let published = cx.request(Call::publish(publish)).await;
    published.map(drop).map_err(|error| error.for_resource("subject", &spelled(subject)))
}
