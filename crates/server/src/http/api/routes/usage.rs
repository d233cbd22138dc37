//! `/usage`: the traffic and the stored bytes of each tenant.

use admin_api::{Page, PageQuery, TenantUsage};
use axum::Json;

use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::http::api::extract::{ListQuery, NoFilter};
use crate::http::api::pagination::Paginator;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list))
}

/// Lists the traffic and the stored bytes of each tenant, ordered by name. The default tenant has
/// an empty name. With a `Tenant` header, only that tenant is listed.
#[utoipa::path(
    get,
    path = "/usage",
    tag = "node",
    params(PageQuery),
    responses((status = 200, body = Page<TenantUsage>))
)]
async fn list(cx: ApiContext, request: ListQuery<NoFilter>) -> ApiResult<Json<Page<TenantUsage>>> {
    let tenants = cx.require_describe("tenants")?.tenants.clone();
    let paginator = Paginator::of(request.page)?;
    let all = tokio::task::spawn_blocking(move || tenants.usage()).await;
    // The prefix keeps the position of the default tenant apart from the start of the list.
    let position = |tenant: &str| format!("/{tenant}");
    let all = all.map_err(|_| HttpError::unexpected_reply())?.into_iter().filter(|(tenant, _)| {
        cx.includes_tenant(tenant)
            && position(tenant) > paginator.after
            && paginator.matches(tenant)
    });
    let items = all.map(|(tenant, usage)| TenantUsage {
        tenant: tenant.to_string(),
        messages_in: usage.messages_in,
        bytes_in: usage.bytes_in,
        messages_out: usage.messages_out,
        bytes_out: usage.bytes_out,
        local_bytes: usage.stored.local,
        object_bytes: usage.stored.object,
    });
    Ok(Json(paginator.first(items, |usage| position(&usage.tenant))))
}
