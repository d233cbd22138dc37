//! `/sessions`: client sessions, connected or offline.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use admin_api::{Page, PageQuery, Session, SessionFilter, SortQuery, SortedPage};
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use broker::{Broker, Lag, SessionStatus};
use broker_api::{Expiry, ShardId};

use super::connections::id_on;
use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::extract::ListQuery;
use crate::api::pagination::Paginator;
use crate::api::sorting::{Listed, Sorter};
use crate::api::subject_scan::run_blocking;

/// The area of `admin` grants, which sessions share with connections.
const AREA: &str = "connections";
/// The time after which the sorting of sessions gets no further budget to count their lag.
const COUNTING_TIME: Duration = Duration::from_secs(10);

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list)).routes(routes!(remove))
}

/// Lists the sessions, ordered by id. `match` applies to the client id.
#[utoipa::path(
    get,
    path = "/sessions",
    tag = "connections",
    params(PageQuery, SortQuery, SessionFilter),
    responses((status = 200, body = SortedPage<Session>))
)]
async fn list(
    cx: ApiContext,
    request: ListQuery<SessionFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Session>>> {
    cx.require_describe(AREA)?;
    let paginator = Paginator::of(request.page)?;
    // Counting the lag can read the logs.
    let (filter, order) = (request.filter, request.order);
    let build = move |cx: &ApiContext| match Sorter::of(&paginator, &order)? {
        Some(sorter) => sorted(cx.broker(), sorter, &filter, &order),
        None => page(cx.broker(), &paginator, &filter).map(SortedPage::from),
    };
    run_blocking(cx, build).await.map(Json)
}

impl Listed for (SessionStatus, Lag) {
    fn name(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.0.name)
    }

    fn figure(&self, field: &str) -> Option<u64> {
        Some(match field {
            "lag" => self.1.records,
            "unacked" => self.0.unacked.into(),
            "subscriptions" => self.0.subscriptions as u64,
            _ => return None,
        })
    }
}

fn is_selected(filter: &SessionFilter, session: &SessionStatus) -> bool {
    let SessionFilter { user, connected, min_lag: _, min_unacked } = filter;
    user.as_ref().is_none_or(|user| user == session.user.as_deref().unwrap_or_default())
        && connected.is_none_or(|connected| connected == session.owner.is_some())
        && u64::from(session.unacked) >= min_unacked.unwrap_or(0)
}

/// Counts the lag only of the sessions that would reach the page with the most favorable result.
fn sorted(
    broker: &Broker,
    mut sorter: Sorter<'_, (SessionStatus, Lag)>,
    filter: &SessionFilter,
    order: &SortQuery,
) -> ApiResult<SortedPage<Session>> {
    let (started, mut counter) = (Instant::now(), broker.lag_counter());
    let wants_highest = order.sort.as_deref() == Some("-lag");
    for batch in broker.session_batches() {
        if started.elapsed() < COUNTING_TIME {
            counter = broker.lag_counter();
        }
        for session in batch.into_iter().filter(|session| is_selected(filter, session)) {
            let mut item = (session, Lag::default());
            if !sorter.count(&item) {
                continue;
            } else if wants_highest {
                item.1.records = counter.session_bound(&item.0);
            }
            if sorter.admits(&item)? {
                item.1 = counter.session(&item.0);
                if item.1.records >= filter.min_lag.unwrap_or(0) {
                    sorter.add(item)?;
                }
            }
        }
    }
    Ok(sorter.finish(|(session, lag)| view(broker.home(), session, *lag)))
}

fn page(
    broker: &Broker,
    paginator: &Paginator,
    filter: &SessionFilter,
) -> ApiResult<Page<Session>> {
    let min_lag = filter.min_lag.unwrap_or(0);
    let is_match = |session: &SessionStatus| {
        is_selected(filter, session) && paginator.matches(&String::from_utf8_lossy(&session.name))
    };
    let mut after = paginator.number_after()?;
    let (mut items, mut budget, mut counter) =
        (Vec::new(), paginator.budget(), broker.lag_counter());
    loop {
        let (found, next) = broker.sessions(after);
        for session in found.iter().filter(|session| is_match(session)) {
            let lag = counter.session(session);
            if lag.records >= min_lag {
                items.push(view(broker.home(), session, lag));
            }
            if items.len() > paginator.limit {
                return Ok(paginator.cut(items, |session| session.id.to_string()));
            }
        }
        let Some(next) = next else { return Ok(Page { items, next: None }) };
        if budget.spend(ids_scanned(after, next)) {
            return Ok(Page { items, next: Some(next.to_string()) });
        }
        after = next;
    }
}

/// Deletes a session and its pending messages, and disconnects its client.
#[utoipa::path(
    delete,
    path = "/sessions/{id}",
    tag = "connections",
    params(("id" = u64, Path, description = "The session's id.")),
    responses((status = 204, description = "The session was deleted, or is deleted when its connection has closed."))
)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let none = || HttpError::not_found("session", &id);
    let number: u64 = id.parse().map_err(|_| none())?;
    let (found, _) = cx.broker().sessions(number.saturating_sub(1));
    let session = found.first().filter(|session| session.id == number).ok_or_else(none)?;
    let client = String::from_utf8_lossy(&session.name);
    cx.audit(broker::AuditKind::Change, format!("delete session {number} of client {client:?}"));
    if cx.delete_session(number) { Ok(StatusCode::NO_CONTENT) } else { Err(none()) }
}

/// Returns the number of session ids that a batch has examined.
pub(super) fn ids_scanned(after: u64, next: u64) -> usize {
    usize::try_from(next - after).unwrap_or(0)
}

fn view(shard: ShardId, session: &SessionStatus, lag: Lag) -> Session {
    Session {
        id: session.id,
        client: String::from_utf8_lossy(&session.name).into_owned(),
        user: session.user.as_deref().unwrap_or_default().to_owned(),
        connection: session.owner.map(|conn| id_on(shard, conn)),
        expiry_ms: match session.expiry {
            Expiry::After(ms) => Some(ms),
            Expiry::Never => None,
        },
        subscriptions: session.subscriptions as u64,
        unacked: u64::from(session.unacked),
        lag: lag.records,
        lag_is_upper_bound: lag.is_upper_bound,
    }
}
