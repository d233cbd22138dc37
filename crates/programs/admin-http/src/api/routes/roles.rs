//! `/roles`: named sets of grants.

use admin_api::{Role, RoleSpec};
use broker::Change;

use super::access_policy::{change, grants_of, texts_of};
use super::prelude::*;

/// The area of `admin` grants.
const AREA: &str = "roles";

define_routes!(list, show, put, remove);

fn view(role: &security::Role) -> Role {
    Role { name: role.name.clone(), grants: texts_of(&role.grants) }
}

/// Lists the roles, ordered by name.
#[route(get, "/roles", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Role>>> {
    let roles = cx.describe_policy(AREA)?.roles();
    let page = Paginator::of(request.page)?.page(roles.iter(), |role| &role.name);
    Ok(Json(page.map(|role| view(role))))
}

/// Returns a role.
#[route(get, "/roles/{name}", AnsweredBy::Meta)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Role>> {
    let policy = cx.describe_policy(AREA)?;
    let role = policy.role(&name).ok_or_else(|| HttpError::not_found("role", &name))?;
    Ok(Json(view(&role)))
}

/// Creates or replaces a role. The change also applies to connected clients.
#[route(put, "/roles/{name}", AnsweredBy::Meta)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(to): Body<RoleSpec>,
) -> ApiResult<Json<Role>> {
    cx.require_alter(AREA)?;
    let role = security::Role { name: name.clone(), grants: grants_of(&cx, &to.grants)? };
    change(&cx, Change::PutRole(role)).await?;
    let role =
        cx.broker().policy().role(&name).ok_or_else(|| HttpError::not_found("role", &name))?;
    Ok(Json(view(&role)))
}

/// Deletes a role that no user has. Deleting `anonymous` restores its default grants.
#[route(delete, "/roles/{name}", AnsweredBy::Meta)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let policy = cx.visible_policy();
    if policy.role(&name).is_some() && policy.stored_role(&name).is_none() {
        let message = format!("role {name:?} is built in and cannot be deleted");
        return Err(HttpError::conflict(message));
    }
    change(&cx, Change::RemoveRole(name)).await?;
    Ok(StatusCode::NO_CONTENT)
}
