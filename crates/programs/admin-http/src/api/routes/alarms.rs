//! `/alarms`: the active and the past alarms of all nodes.

use admin_api::{Alarm, AlarmFilter};

use super::prelude::*;

define_routes!(list);

/// Lists the active alarms of all nodes and those of the last seven days, newest first. `match`
/// applies to the kind.
#[route(get, "/alarms", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery<AlarmFilter>) -> ApiResult<Json<Page<Alarm>>> {
    cx.require_describe("alarms")?;
    let log = cx.status().alarms.get().ok_or_else(HttpError::not_ready)?.log.borrow();
    let paginator = Paginator::of(request.page)?;
    let after = paginator.number_after()?;
    let matching = log.alarms().filter(|alarm| {
        (after == 0 || alarm.number < after)
            && request.filter.raised.is_none_or(|raised| raised == alarm.cleared_ms.is_none())
            && paginator.matches(&alarm.kind)
    });
    let listed = matching.map(|alarm| log.listed_form(alarm));
    Ok(Json(paginator.first(listed, |alarm| alarm.number.to_string())))
}
