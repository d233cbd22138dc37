//! `/alarms`: active and recently cleared alarms.

use admin_api::{Alarm, AlarmFilter};

use super::prelude::*;

define_routes!(list);

/// Lists the active alarms and the last 256 cleared ones, newest first. `match` applies to the
/// kind.
#[route(get, "/alarms", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery<AlarmFilter>) -> ApiResult<Json<Page<Alarm>>> {
    let alarms = cx.require_describe("alarms")?.monitor.alarms.all();
    let paginator = Paginator::of(request.page)?;
    let after = paginator.number_after()?;
    let matching = alarms.into_iter().filter(|alarm| {
        (after == 0 || alarm.number < after)
            && request.filter.raised.is_none_or(|raised| raised == alarm.cleared_ms.is_none())
            && paginator.matches(alarm.kind.name())
    });
    let items = matching.map(|alarm| Alarm {
        number: alarm.number,
        kind: alarm.kind.name().to_owned(),
        message: alarm.message,
        raised_ms: alarm.raised_ms,
        cleared_ms: alarm.cleared_ms,
    });
    Ok(Json(paginator.first(items, |alarm| alarm.number.to_string())))
}
