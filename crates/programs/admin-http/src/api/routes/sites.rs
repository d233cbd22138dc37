//! `/sites`: the sites that synchronize with this hub, and this server itself if it is a site.

use admin_api::{Code, Page, PageQuery, Site};
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use mirror::{CopyError, RemoveError};

use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::extract::{ListQuery, NoFilter};
use crate::api::pagination::Paginator;

/// The area of `admin` grants.
const AREA: &str = "sites";

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list)).routes(routes!(show, remove))
}

fn unavailable(error: &CopyError) -> HttpError {
    HttpError::new(Code::Unavailable, format!("the state of the sites is unavailable: {error}"))
}

/// Returns the sites of the caller's tenant, ordered by name.
async fn all(cx: &ApiContext) -> ApiResult<Vec<Site>> {
    let replication = &cx.require_describe(AREA)?.running.replication;
    let tenant = cx.broker().tenant();
    let mut sites = replication.hub.sites(tenant).await.map_err(|error| unavailable(&error))?;
    if let Some(own) = replication.own_site().filter(|_| tenant.is_empty()) {
        sites.insert(sites.partition_point(|site| site.name < own.name), own);
    }
    Ok(sites)
}

/// Lists the sites, ordered by name.
#[utoipa::path(
    get,
    path = "/sites",
    tag = "edge",
    params(PageQuery),
    responses((status = 200, body = Page<Site>))
)]
async fn list(cx: ApiContext, request: ListQuery<NoFilter>) -> ApiResult<Json<Page<Site>>> {
    let sites = all(&cx).await?;
    Ok(Json(Paginator::of(request.page)?.page(sites.into_iter(), |site| &site.name)))
}

/// Returns a site.
#[utoipa::path(
    get,
    path = "/sites/{name}",
    tag = "edge",
    params(("name" = String, Path, description = "The site's name.")),
    responses((status = 200, body = Site))
)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Site>> {
    find(&cx, &name).await.map(Json)
}

pub(super) async fn find(cx: &ApiContext, name: &str) -> ApiResult<Site> {
    let found = all(cx).await?.into_iter().find(|site| site.name == name);
    found.ok_or_else(|| HttpError::not_found("site", name))
}

/// Makes the hub forget an offline site and its position. The site's records stay.
#[utoipa::path(
    delete,
    path = "/sites/{name}",
    tag = "edge",
    params(("name" = String, Path, description = "The site's name.")),
    responses((status = 204, description = "The site was deleted."))
)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let hub = &cx.require_alter(AREA)?.running.replication.hub;
    hub.remove(cx.broker().tenant(), &name).await.map_err(|error| match error {
        RemoveError::NotFound => HttpError::not_found("site", &name),
        RemoveError::Online => HttpError::new(Code::Conflict, format!("site {name} is online"))
            .hint("stop the site, or disable its user, before you delete it"),
        RemoveError::Failed(error) => unavailable(&error),
    })?;
    cx.audit(broker::AuditKind::Change, format!("delete site {name}"));
    Ok(StatusCode::NO_CONTENT)
}
