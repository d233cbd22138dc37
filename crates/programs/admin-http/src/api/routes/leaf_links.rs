//! `/links`: the links to leaf nodes and hubs.

use admin_api::Link;

use super::prelude::*;
use node::registry::leaf_links::describe;

define_routes!(list);

/// Lists the leaf node links and the configured hubs that are not connected, ordered by name.
/// `match` applies to the name.
#[route(get, "/links", AnsweredBy::DefaultHome)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Link>>> {
    let services = cx.require_describe("connections")?;
    let after = request.page.query.after.clone().unwrap_or_default();
    let paginator = Paginator::of(request.page)?;
    let mut all = describe(&services.state.leaf_links);
    all.retain(|link| {
        link.id > after && paginator.matches(&link.name) && cx.includes_tenant(&link.tenant)
    });
    all.sort_unstable_by(|one, other| one.id.cmp(&other.id));
    Ok(Json(paginator.first(all.into_iter(), |link| link.id.clone())))
}
