//! `/audit`: the audit log.
//!
//! The scan budget limits the work for one page. `spend` returns `true` once it is used up.

use admin_api::{AuditEvent, AuditFilter};

use super::prelude::*;

/// Number of events that are read at a time.
const STEP: usize = 1000;

define_routes!(list);

/// Lists changes, reads of messages, logins and denials, oldest first unless `reverse` is set. `match`
/// applies to the action. A request in a named tenant gets only the events of that tenant.
#[route(get, "/audit", AnsweredBy::Meta)]
async fn list(
    cx: ApiContext,
    request: ListQuery<AuditFilter>,
) -> ApiResult<Json<Page<AuditEvent>>> {
    let broker = &cx.require_describe("audit")?.broker;
    let paginator = Paginator::of(request.page)?;
    let AuditFilter { user, result, kind, reverse } = request.filter;
    let is_reverse = reverse == Some(true);

    // The number of the last event that was examined.
    let mut cursor = match paginator.number_after()? {
        0 if is_reverse => u64::MAX,
        after => after,
    };
    let tenant_id = cx.broker().tenant_id();
    let is_match = |event: &broker::AuditEvent| {
        // The default tenant has the id 0, and sees the events of all tenants.
        (tenant_id == 0 || tenant_id == event.tenant_id)
            && user.as_ref().is_none_or(|user| *user == event.user)
            && result.as_ref().is_none_or(|result| result == event.kind.result())
            && kind.as_ref().is_none_or(|kind| kind == event.kind.as_str())
            && paginator.matches(&event.action)
    };

    let mut items = Vec::new();
    let mut budget = paginator.budget();
    loop {
        let events =
            if is_reverse { broker.audit_before(cursor, STEP) } else { broker.audit(cursor, STEP) };
        // Only a full batch can be followed by more events.
        let next = events.get(STEP - 1).map(|event| event.number);
        items.extend(events.into_iter().filter(is_match).map(view));

        if items.len() > paginator.limit {
            return Ok(Json(paginator.first(items.into_iter(), |event| event.number.to_string())));
        }
        let Some(next) = next else { return Ok(Json(Page { items, next: None })) };
        budget.spend(STEP);
        if budget.is_spent() {
            return Ok(Json(Page { items, next: Some(next.to_string()) }));
        }
        cursor = next;
        tokio::task::yield_now().await;
    }
}

fn view(event: broker::AuditEvent) -> AuditEvent {
    AuditEvent {
        number: event.number,
        time_ms: event.unix_ms,
        until_ms: event.until_ms,
        count: event.count,
        kind: event.kind.as_str().to_owned(),
        tenant: event.tenant.api_name().to_owned(),
        user: event.user,
        client: event.client,
        address: event.address.map(|address| address.to_string()),
        action: event.action,
        details: event.details,
        result: event.kind.result().to_owned(),
    }
}
