//! `/bans`: users, clients and addresses that cannot connect, regardless of their grants.

use admin_api::{Ban, NewBan};
use broker::BanTarget;
use driver::read_clocks;

use super::access_policy::commit_change;
use super::prelude::*;

/// The area of `admin` grants.
const AREA: &str = "bans";

define_routes!(list, put, remove);

fn view(ban: &broker::Ban) -> Ban {
    Ban { id: ban.who.to_string(), until_ms: ban.until_ms, reason: ban.reason.clone() }
}

fn read(id: &str) -> ApiResult<BanTarget> {
    id.parse().map_err(|error: security::BanError| HttpError::invalid(error.to_string()))
}

/// Lists the active bans, ordered by id.
#[route(get, "/bans", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Ban>>> {
    let bans = cx.require_describe(AREA)?.broker.bans();
    let now = read_clocks().unix_ms;
    let mut all: Vec<Ban> = bans.iter().filter(|ban| ban.is_active(now)).map(view).collect();
    all.sort_unstable_by(|one, other| one.id.cmp(&other.id));
    Ok(Json(Paginator::of(request.page)?.page(all.into_iter(), |ban| &ban.id)))
}

/// Creates or replaces a ban, and disconnects the matching clients.
#[route(
    put,
    "/bans/{id}",
    AnsweredBy::Meta,
    id = "`user:NAME`, `client:NAME` or `address:ADDRESS`."
)]
async fn put(
    cx: ApiContext,
    Path(id): Path<String>,
    Body(request): Body<NewBan>,
) -> ApiResult<Json<Ban>> {
    cx.require_alter(AREA)?;
    let now = read_clocks().unix_ms;
    let span = request.expires_in.map(|seconds| i64::try_from(seconds.saturating_mul(1000)));
    let until_ms = span.map(|ms| now.saturating_add(ms.unwrap_or(i64::MAX)));

    let who = read(&id)?;
    if cx.is_banned_by(&who) {
        return Err(HttpError::conflict(format!("ban {id} would also ban the caller"))
            .hint("send the request as another user or from another address"));
    }

    let ban = broker::Ban { who, until_ms, reason: request.reason };
    let shown = view(&ban);
    commit_change(&cx, move |broker, actor, now| broker.ban(ban, actor, now)).await?;
    Ok(Json(shown))
}

/// Deletes a ban.
#[route(delete, "/bans/{id}", AnsweredBy::Meta)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let who = read(&id)?;
    commit_change(&cx, move |broker, actor, now| broker.unban(&who, actor, now)).await?;
    Ok(StatusCode::NO_CONTENT)
}
