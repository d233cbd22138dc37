//! `/captures`: the views whose QoS 0 messages are stored for consumer groups.

use admin_api::{Capture, CaptureFilter, CaptureState, EndCaptures};
use broker::{CaptureQuery, CaptureStatus};
use bytes::Bytes;
use driver::read_clocks;
use security::{Action, Denial, ResourceKind};

use super::prelude::*;
use super::resource_policies::denied;
use crate::api::encoding::text;
use crate::blocking::spawn_blocking;

/// The area of `admin` grants that shows the users of clients.
const AREA: &str = "connections";

define_routes!(list_captures, end_captures);

async fn find(cx: &ApiContext, query: CaptureQuery) -> ApiResult<Vec<CaptureStatus>> {
    let broker = cx.broker().clone();
    let conn = cx.with_handle(|_, conn| conn);
    Ok(spawn_blocking(move || broker.group_captures(conn, &query)).await?)
}

fn view(status: &CaptureStatus, shows_user: bool) -> Capture {
    let (state, reason) = match status.state {
        broker::CaptureState::Kept => (CaptureState::Kept, None),
        broker::CaptureState::OverLimit => (
            CaptureState::OverLimit,
            Some("its user has reached limits.max_captured_subjects; raise it, or create a stream"),
        ),
        broker::CaptureState::Denied => {
            (CaptureState::Denied, Some("its user can no longer consume the view or the group"))
        }
        broker::CaptureState::Ended => (
            CaptureState::Ended,
            Some("an operator has ended the capture, until the group reads the view again"),
        ),
    };

    Capture {
        group: text(&status.group),
        stream: text(&status.view),
        user: (shows_user && !status.user.is_empty()).then(|| status.user.to_string()),
        state,
        problem: reason.map(|why| format!("QoS 0 is not kept while the group is stopped: {why}")),
    }
}

/// Returns the captures of one group.
pub(super) async fn of_group(cx: &ApiContext, name: &str) -> ApiResult<Vec<Capture>> {
    let query = CaptureQuery { group: Some(name.to_owned().into()), view: None };
    let shows_user = cx.can_describe(AREA);
    Ok(find(cx, query).await?.iter().map(|status| view(status, shows_user)).collect())
}

/// Lists the views whose QoS 0 messages groups need, ordered by view and group.
#[route(get, "/captures", AnsweredBy::Home)]
async fn list_captures(
    cx: ApiContext,
    request: ListQuery<CaptureFilter>,
) -> ApiResult<Json<Page<Capture>>> {
    cx.require_describe(AREA)?;
    let paginator = Paginator::of(request.page)?;
    let query = CaptureQuery { group: None, view: request.filter.stream.map(Bytes::from) };

    let shows_user = true;
    let found = find(&cx, query).await?;
    let mut captures: Vec<_> = found.iter().map(|status| view(status, shows_user)).collect();
    let cursor = |capture: &Capture| format!("{} {}", capture.stream, capture.group);
    captures
        .retain(|capture| cursor(capture) > paginator.after && paginator.matches(&capture.stream));
    captures.sort_by_cached_key(cursor);
    Ok(Json(paginator.first(captures.into_iter(), cursor)))
}

/// Stops storing QoS 0 messages for a group, until it commits or is assigned again.
#[route(post, "/groups/{name}/end-captures", AnsweredBy::Home)]
async fn end_captures(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(EndCaptures { stream }): Body<EndCaptures>,
) -> ApiResult<StatusCode> {
    // This loses messages like the deletion of the group's offsets, and so needs the same grant.
    let caller = cx.with_handle(|handle, conn| handle.caller(conn));
    if !caller.permissions.allows(Action::Delete, ResourceKind::Group, name.as_bytes()) {
        let required = Denial::lacks(Action::Delete, ResourceKind::Group, &name);
        let hint = format!("this requires the grant `allow {required}`");
        return Err(denied(&cx, &caller, required, hint));
    }

    let home = cx.broker().clone();
    let group = Bytes::from(name.clone());
    let selected = stream.clone().map(Bytes::from);
    let found = spawn_blocking(move || home.captures_to_end(&group, selected)).await?;
    let captures = found.ok_or_else(|| HttpError::not_found("group", &name))?;
    if let Some(stream) = &stream
        && captures.is_empty()
    {
        return Err(HttpError::not_found("capture", &format!("{stream} of group {name}")));
    }

    let broker = cx.broker().clone();
    let views = stream.as_deref().unwrap_or("all views");
    let action = format!("end capture of {views} for group {name}");
    broker.audit_change(&caller, action, read_clocks().unix_ms);
    spawn_blocking(move || broker.end_group_captures(&captures)).await??;
    Ok(StatusCode::NO_CONTENT)
}
