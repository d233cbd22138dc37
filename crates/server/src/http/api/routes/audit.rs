//! `/audit`: the audit log.

use admin_api::{AuditEvent, AuditFilter, Page, PageQuery};
use axum::Json;

use super::{ApiContext, ApiResult, Routes, routes};
use crate::http::api::extract::ListQuery;
use crate::http::api::pagination::Paginator;

/// Number of events that are read at a time.
const STEP: usize = 1000;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list))
}

/// Lists denied requests and administrative actions, oldest first. `match` applies to the action.
#[utoipa::path(
    get,
    path = "/audit",
    tag = "access",
    params(PageQuery, AuditFilter),
    responses((status = 200, body = Page<AuditEvent>))
)]
async fn list(
    cx: ApiContext,
    request: ListQuery<AuditFilter>,
) -> ApiResult<Json<Page<AuditEvent>>> {
    let broker = &cx.require_describe("audit")?.broker;
    let paginator = Paginator::of(request.page)?;
    let mut after = paginator.number_after()?;
    let AuditFilter { user, result } = request.filter;
    let mut items = Vec::new();
    loop {
        let events = broker.audit(after, STEP);
        let more = events.len() == STEP;
        for event in events {
            after = event.number;
            let is_match = user.as_ref().is_none_or(|user| *user == event.user)
                && result.as_ref().is_none_or(|result| result == event.result)
                && paginator.matches(&event.action);
            if is_match {
                items.push(view(event));
            }
            if items.len() > paginator.limit {
                return Ok(Json(paginator.cut(items, |event| event.number.to_string())));
            }
        }
        if !more {
            return Ok(Json(Page { items, next: None }));
        }
        tokio::task::yield_now().await;
    }
}

fn view(event: broker::AuditEvent) -> AuditEvent {
    AuditEvent {
        number: event.number,
        time_ms: event.unix_ms,
        until_ms: event.until_ms,
        count: event.count,
        user: event.user,
        client: event.client,
        address: event.address.map(|address| address.to_string()),
        action: event.action,
        result: event.result.to_owned(),
    }
}
