//! `/exports` and `/imports`: the subjects that cross between tenants (ADR 130).

use admin_api::{TenantExport, TenantImport};

use super::prelude::*;

/// The area of `admin` grants.
const AREA: &str = "tenants";

define_routes!(list_exports, list_imports);

/// Lists the subjects that tenants export, ordered by tenant. `match` applies to the subject.
#[route(get, "/exports", AnsweredBy::Meta)]
async fn list_exports(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<TenantExport>>> {
    let services = cx.require_describe(AREA)?;
    let after = request.page.query.after.clone().unwrap_or_default();
    let paginator = Paginator::of(request.page)?;
    // A tenant can export the same subject several times.
    let numbered = services.state.imports.describe_exports().into_iter().enumerate();
    let mut all: Vec<_> =
        numbered.map(|(index, export)| (format!("{} {index:08}", export.tenant), export)).collect();
    all.retain(|(key, export)| {
        *key > after && paginator.matches(&export.subject) && cx.includes_tenant(&export.tenant)
    });
    all.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let page = paginator.first(all.into_iter(), |(key, _)| key.clone());
    Ok(Json(page.map(|(_, export)| export)))
}

/// Lists the subjects that tenants import, ordered by tenant and name. `match` applies to the name.
#[route(get, "/imports", AnsweredBy::Meta)]
async fn list_imports(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<TenantImport>>> {
    let services = cx.require_describe(AREA)?;
    let after = request.page.query.after.clone().unwrap_or_default();
    let paginator = Paginator::of(request.page)?;
    let key = |import: &TenantImport| format!("{} {}", import.tenant, import.name);
    let mut all = services.state.imports.describe_imports();
    all.retain(|import| {
        key(import) > after
            && paginator.matches(&import.name)
            && (cx.includes_tenant(&import.tenant) || cx.includes_tenant(&import.from))
    });
    all.sort_by_cached_key(key);
    Ok(Json(paginator.first(all.into_iter(), key)))
}
