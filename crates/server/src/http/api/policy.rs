//! Changes of users and roles, and the question what they amount to.

use admin_api::{AccessCheck, Code, Verdict};
use axum::Json;
use broker::{Actor, Broker, Change, ChangeError};
use driver::read_clocks;
use security::{Grant, Identity};

use super::body::Body;
use super::{ApiContext, ApiResult, HttpError, Routes, routes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(check))
}

/// Grants as they are written.
pub(super) fn texts_of(grants: &[Grant]) -> Vec<String> {
    grants.iter().map(Grant::to_string).collect()
}

/// Grants from their texts.
pub(super) fn grants_of(texts: &[String]) -> ApiResult<Vec<Grant>> {
    let parse = |text: &String| {
        text.parse().map_err(|error| HttpError::invalid(format!("grant {text:?}: {error}")))
    };
    texts.iter().map(parse).collect()
}

/// Changes users or roles in the caller's name, durably.
pub(super) async fn change(cx: &ApiContext, change: Change) -> ApiResult<()> {
    commit_change(cx, move |broker, actor, now| broker.change_policy(change, actor, now)).await
}

/// Makes a change in the caller's name. What waits for the disk does so on a thread of its own.
pub(super) async fn commit_change(
    cx: &ApiContext,
    change: impl FnOnce(&Broker, Actor, i64) -> Result<(), ChangeError> + Send + 'static,
) -> ApiResult<()> {
    let (broker, actor) = (cx.services()?.broker.clone(), cx.actor());
    let now = read_clocks().unix_ms;
    let changed = tokio::task::spawn_blocking(move || change(&broker, actor, now));
    changed.await.map_err(|_| HttpError::unexpected_reply())?.map_err(|error| {
        let code = match &error {
            ChangeError::NotFound(..) => Code::NotFound,
            ChangeError::Invalid(_) | ChangeError::Ban(_) => Code::Invalid,
            ChangeError::Policy(_) => Code::Conflict,
            ChangeError::Storage(_) => Code::Unavailable,
        };
        HttpError::new(code, error.to_string())
    })
}

/// May this user do that, and why?
#[utoipa::path(
    post,
    path = "/check",
    tag = "access",
    request_body = AccessCheck,
    responses((status = 200, body = admin_api::AccessCheckResult))
)]
async fn check(
    cx: ApiContext,
    Body(request): Body<AccessCheck>,
) -> ApiResult<Json<admin_api::AccessCheckResult>> {
    let broker = &cx.require_describe("users")?.broker;
    let wrong = |error: security::GrantError| HttpError::invalid(error.to_string());
    let (action, kind) =
        (request.action.parse().map_err(wrong)?, request.kind.parse().map_err(wrong)?);
    let identity = match &*request.user {
        "" => Identity::anonymous(),
        user if broker.policy().user(user).is_some() => Identity::builtin(user),
        user => return Err(HttpError::not_found("user", user)),
    };
    let explained =
        broker.explain(&identity, request.client.as_bytes(), (action, kind, &request.name));
    let verdict = match explained.decision {
        security::Decision::Allowed => Verdict::Allowed,
        security::Decision::Denied | security::Decision::NoMatch => Verdict::Denied,
    };
    Ok(Json(admin_api::AccessCheckResult { verdict, reason: explained.reason }))
}
