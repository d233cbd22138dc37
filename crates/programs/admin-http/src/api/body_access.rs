//! Authorizes a request by its path, before its body is read. A route that is not listed here can
//! read only a small body. The handler still authorizes the resources that the body names.

use axum::http::Method;
use axum::http::request::Parts;
use security::ResourceKind::{self, Exchange, Group, Queue, Schema, Stream, Subject};
use security::{Action, Actions, Effect, Grant};

use super::request_limits::BodyLimit;
use super::{ApiContext, ApiResult, ROOT};

/// Returns the size of the body that the caller may send: `Small` if the route takes no large body,
/// and `Large` if the caller could be authorized for it. Otherwise `Unauthorized` still admits a
/// small body, so that the handler's denial can name the resource. A larger one is then denied
/// instead of being reported as too large.
///
/// Fails at once if the path alone shows that the caller lacks the permission.
pub(super) fn authorize(cx: &ApiContext, parts: &Parts) -> ApiResult<BodyLimit> {
    if !matches!(parts.method, Method::POST | Method::PUT | Method::PATCH) {
        return Ok(BodyLimit::Small);
    }

    let path = parts.uri.path();
    let segments: Vec<_> =
        path.strip_prefix(ROOT).unwrap_or(path).split('/').skip(1).take(3).collect();

    // The path decides the access to an admin area, so those arms either fail or yield `true`.
    let is_authorized = match segments[..] {
        [area @ ("backups" | "config" | "users")]
        | [area @ ("bans" | "config" | "quotas" | "roles" | "users"), _]
        | [area @ "users", _, "grants" | "password-hash"]
        | [area @ "pipelines", _] => cx.require_alter(area).map(|_| true)?,
        ["pipelines", _, "test"] => super::routes::pipelines::authorize_test(cx).map(|()| true)?,
        #[cfg(feature = "standard")]
        ["connectors", _] | ["connectors", _, "test"] => {
            cx.require_alter("connector-definitions").map(|_| true)?
        }
        ["site-groups", _] | ["site-groups", _, "preview"] => {
            cx.require_alter("sites").map(|_| true)?
        }
        ["access-checks"] => cx.require_describe("users").map(|_| true)?,
        ["messages"] if has_grant(cx, &[Subject, Stream, Queue]) => {
            return Ok(BodyLimit::Message(cx.services()?.config.node().limits.max_message_bytes));
        }
        ["bindings" | "groups" | "messages" | "queues" | "streams" | "views", ..] => {
            has_grant(cx, &[Subject, Stream, Queue, Exchange, Group])
        }
        ["consumers" | "exchanges" | "kv", ..] => {
            has_grant(cx, &[Subject, Stream, Exchange, Group])
        }
        ["schema-registry" | "schemas", ..] => {
            // Looking a schema up is a POST request, for which describing is enough.
            cx.with_handle(|handle, conn| handle.caller(conn)).permissions.has_any_allow(Schema)
        }
        // A grant in another tenant can be enough, and RabbitMQ's API names tenants in the body.
        ["api" | "policies", ..] => {
            let can_change = may_change_anything(cx);
            // Even a small import has a thousand objects, each of which would be denied separately.
            if !can_change && segments.starts_with(&["api", "definitions"]) {
                return Err(BodyLimit::denial());
            }
            can_change
        }
        // The owner of a mailbox or an agent, and a sender to a public mailbox, need no grant.
        ["a2a" | "agent-runs" | "agent-tasks" | "mcp", ..] | ["agent-workflows", _, "runs"] => {
            return Ok(BodyLimit::Message(cx.services()?.config.node().limits.max_message_bytes));
        }
        ["agent-tools" | "agent-workflows" | "agents" | "mailboxes", ..] => true,
        _ => return Ok(BodyLimit::Small),
    };
    Ok(if is_authorized { BodyLimit::Large } else { BodyLimit::Unauthorized })
}

/// Returns `true` if the caller is allowed more than describing some resource of these kinds.
fn has_grant(cx: &ApiContext, kinds: &[ResourceKind]) -> bool {
    let permissions = cx.with_handle(|handle, conn| handle.caller(conn)).permissions;
    kinds.iter().any(|kind| permissions.has_allow_beyond_describe(*kind))
}

/// Returns `true` if the caller has a role, or a grant in any tenant for more than describing.
fn may_change_anything(cx: &ApiContext) -> bool {
    let caller = cx.describe();
    let describe = Actions::of([Action::Describe]);
    let mut grants = caller.grants.iter().filter_map(|text| text.parse::<Grant>().ok());
    has_grant(cx, &ResourceKind::ALL)
        || !caller.roles.is_empty()
        || grants.any(|grant| grant.effect == Effect::Allow && grant.actions != describe)
}
