//! `/quotas`: limits of a user, role or tenant that override the configured defaults.

use admin_api::{Quota, QuotaLimits};
use broker::Change;
use security::Grantee;

use super::access_policy::change;
use super::prelude::*;

/// The area of `admin` grants.
const AREA: &str = "quotas";

define_routes!(list, show, put, remove);

fn read(id: &str) -> ApiResult<Grantee> {
    let form = || HttpError::invalid("a quota id must be user:NAME, role:NAME or tenant:NAME");
    Grantee::parse(id).ok_or_else(form)
}

fn to_limits(quota: security::Quota) -> QuotaLimits {
    QuotaLimits {
        connections: quota.connections,
        sessions: quota.sessions,
        streams: quota.streams,
        queues: quota.queues,
        stored_bytes: quota.stored_bytes,
        memory_bytes: quota.memory_bytes,
        connects_per_minute: quota.connects,
        subscriptions: quota.subscriptions,
        messages_in_per_second: quota.messages_in,
        bytes_in_per_second: quota.bytes_in,
        messages_out_per_second: quota.messages_out,
        bytes_out_per_second: quota.bytes_out,
    }
}

fn to_quota(limits: &QuotaLimits) -> security::Quota {
    security::Quota {
        connections: limits.connections,
        sessions: limits.sessions,
        streams: limits.streams,
        queues: limits.queues,
        stored_bytes: limits.stored_bytes,
        memory_bytes: limits.memory_bytes,
        connects: limits.connects_per_minute,
        subscriptions: limits.subscriptions,
        messages_in: limits.messages_in_per_second,
        bytes_in: limits.bytes_in_per_second,
        messages_out: limits.messages_out_per_second,
        bytes_out: limits.bytes_out_per_second,
    }
}

fn view(grantee: &Grantee, quota: security::Quota) -> Quota {
    Quota { id: grantee.id(), limits: to_limits(quota) }
}

/// Lists the quotas that override the defaults, ordered by id.
#[route(get, "/quotas", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Quota>>> {
    let policy = cx.describe_policy(AREA)?;
    let quotas = policy.quotas().map(|(grantee, quota)| view(grantee, *quota));
    Ok(Json(Paginator::of(request.page)?.page(quotas, |quota| &quota.id)))
}

/// Returns a quota. Its limits are empty if none are set.
#[route(get, "/quotas/{id}", AnsweredBy::Meta, id = "`user:NAME`, `role:NAME` or `tenant:NAME`.")]
async fn show(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<Quota>> {
    let policy = cx.describe_policy(AREA)?;
    let grantee = read(&id)?;
    Ok(Json(view(&grantee, policy.quota_of(&grantee))))
}

/// Replaces all limits of a quota. The change also applies to connected clients.
#[route(put, "/quotas/{id}", AnsweredBy::Meta, id = "`user:NAME`, `role:NAME` or `tenant:NAME`.")]
async fn put(
    cx: ApiContext,
    Path(id): Path<String>,
    Body(limits): Body<QuotaLimits>,
) -> ApiResult<Json<Quota>> {
    let tenants = &cx.require_alter(AREA)?.tenants;
    let grantee = read(&id)?;
    if let Grantee::Tenant(name) = &grantee
        && tenants.broker(&name.as_str().into()).is_none()
    {
        return Err(HttpError::not_found("tenant", name));
    }
    if limits.memory_bytes.is_some() && !matches!(grantee, Grantee::Tenant(_)) {
        let text = "memory_bytes applies only to a tenant; set it in the quota tenant:NAME";
        return Err(HttpError::invalid(text));
    }

    let quota = to_quota(&limits);
    change(&cx, Change::PutQuota(grantee.clone(), quota)).await?;
    Ok(Json(view(&grantee, quota)))
}

/// Deletes a quota, so that the defaults apply.
#[route(
    delete,
    "/quotas/{id}",
    AnsweredBy::Meta,
    id = "`user:NAME`, `role:NAME` or `tenant:NAME`."
)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    change(&cx, Change::PutQuota(read(&id)?, security::Quota::default())).await?;
    Ok(StatusCode::NO_CONTENT)
}
