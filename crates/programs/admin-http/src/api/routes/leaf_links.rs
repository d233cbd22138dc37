//! `/links`: the links to leaf nodes and hubs.

use admin_api::{Link, Page};
use admin_macros::route;
use axum::Json;

use super::{ApiContext, ApiResult, Routes, routes};
use crate::api::extract::{ListQuery, NoFilter};
use crate::api::pagination::Paginator;
use node::registry::leaf_links::describe;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list))
}

/// Lists the leaf node links and the configured hubs that are not connected, ordered by name.
/// `match` applies to the name.
#[route(get, "/links")]
async fn list(cx: ApiContext, request: ListQuery<NoFilter>) -> ApiResult<Json<Page<Link>>> {
    cx.require_describe("connections")?;
    let after = request.page.query.after.clone().unwrap_or_default();
    let paginator = Paginator::of(request.page)?;
    let mut all = describe();
    all.retain(|link| {
        link.id > after && paginator.matches(&link.name) && cx.includes_tenant(&link.tenant)
    });
    all.sort_unstable_by(|one, other| one.id.cmp(&other.id));
    Ok(Json(paginator.first(all.into_iter(), |link| link.id.clone())))
}
