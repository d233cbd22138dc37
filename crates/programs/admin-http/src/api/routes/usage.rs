//! `/usage`: the traffic and the stored bytes of each tenant.

use admin_api::TenantUsage;
#[cfg(feature = "standard")]
use node::cluster::messages::{AdminRequest, receive};

use super::prelude::*;
use crate::blocking::spawn_blocking;
use crate::usage;

define_routes!(list);

/// Lists the traffic and the stored bytes of each tenant, ordered by name. The default tenant has
/// an empty name. With a `Tenant` header, only that tenant is listed.
#[route(get, "/usage", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<TenantUsage>>> {
    cx.require_describe("usage")?;
    let paginator = Paginator::of(request.page)?;
    let all = of_all_tenants(&cx).await?;
    // The prefix keeps the position of the default tenant apart from the start of the list.
    let position = |tenant: &str| format!("/{tenant}");
    let items = all.into_iter().filter(|TenantUsage { tenant, .. }| {
        cx.includes_tenant(tenant)
            && position(tenant) > paginator.after
            && paginator.matches(tenant)
    });
    Ok(Json(paginator.first(items, |usage| position(&usage.tenant))))
}

/// Returns the usage of each tenant on all shards.
pub(super) async fn of_all_tenants(cx: &ApiContext) -> ApiResult<Vec<TenantUsage>> {
    let tenants = cx.services()?.tenants.clone();
    let own = spawn_blocking(move || usage::of_kernel(&tenants)).await?;
    #[cfg(feature = "standard")]
    let own = [own, ask_data_shards(cx.status(), &AdminRequest::Usage).await?].concat();
    Ok(usage::totals(own))
}

/// Asks the leaders of all data shards. It fails if one does not answer.
#[cfg(feature = "standard")]
pub(super) async fn ask_data_shards<T: serde::de::DeserializeOwned>(
    status: &crate::ServerStatus,
    request: &AdminRequest,
) -> ApiResult<Vec<T>> {
    let Some(front) = status.cluster.get() else { return Ok(Vec::new()) };
    let view = front.node.view().borrow().clone();

    let mut all = Vec::new();
    for id in view.shards.iter().filter(|shard| shard.is_active).map(|shard| shard.id) {
        let ask = async {
            let mut stream = front.connect_patiently(id, request).await?;
            let limit = crate::front::ATTEMPT_TIMEOUT;
            tokio::time::timeout(limit, receive::<Vec<T>>(&mut stream)).await?
        };
        all.extend(ask.await.map_err(|error| {
            let text = format!("failed to read the usage of shard {id}: {error}");
            HttpError::new(Code::Unavailable, text)
        })?);
    }
    Ok(all)
}
