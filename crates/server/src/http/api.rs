//! The admin API under `/api/v1`: one module for each resource, whose `routes` are named here once.
//! The OpenAPI document comes from the same lines; small builds leave it out.
//!
//! ```text
//! caller   who asks: taken by a handler before anything else
//! body     bodies and queries, with what is wrong with them in the documented form
//! list     pages of lists
//! lines    answers that go on
//! content  bytes, subjects and headers as JSON shows them
//! deeds    what callers do to streams, queues and groups, for the audit log
//! problem  what is answered where something is wrong
//! ```
//!
//! A handler asks the broker in its caller's name ([`Caller::ask`]), so that the guard decides; what
//! has no word in the vocabulary it asks itself, after [`Caller::may_look`] or
//! [`Caller::may_change`]. The types are those of the crate `admin-api`.

mod alarms;
mod audit;
mod bans;
mod body;
mod caller;
mod config;
mod connections;
mod content;
mod deeds;
#[cfg(feature = "openapi")]
mod documented;
mod events;
mod groups;
mod lines;
mod list;
mod messages;
mod node;
mod policy;
mod problem;
#[cfg(feature = "profile")]
mod profile;
mod queues;
mod quotas;
mod records;
mod roles;
mod sessions;
mod spaces;
mod storage;
mod streams;
mod subjects;
mod subscriptions;
mod tenants;
mod tokens;
mod trace;
#[cfg(not(feature = "openapi"))]
mod undocumented;
mod users;

use std::sync::Arc;

use admin_api::Code;
use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};

use super::ServerStatus;
use caller::ApiContext;
#[cfg(feature = "openapi")]
pub use documented::openapi;
#[cfg(feature = "openapi")]
use documented::{Routes, routes, serve};
use problem::{ApiResult, HttpError};
#[cfg(not(feature = "openapi"))]
use undocumented::{Routes, routes, serve};

/// What all paths begin with.
const ROOT: &str = "/api/v1";

/// All resources.
fn resources() -> Routes {
    let routes = Routes::new();
    #[cfg(feature = "profile")]
    let routes = routes.merge(profile::routes());
    routes
        .merge(node::routes())
        .merge(alarms::routes())
        .merge(users::routes())
        .merge(bans::routes())
        .merge(quotas::routes())
        .merge(tokens::routes())
        .merge(roles::routes())
        .merge(policy::routes())
        .merge(audit::routes())
        .merge(connections::routes())
        .merge(sessions::routes())
        .merge(subscriptions::routes())
        .merge(streams::routes())
        .merge(events::routes())
        .merge(trace::routes())
        .merge(tenants::routes())
        .merge(config::routes())
        .merge(records::routes())
        .merge(messages::routes())
        .merge(subjects::routes())
        .merge(queues::routes())
        .merge(spaces::routes())
        .merge(groups::routes())
        .merge(storage::routes())
}

/// The API.
pub(super) fn router() -> Router<Arc<ServerStatus>> {
    serve(resources())
}

/// A request for what cannot be.
pub(super) fn invalid(text: String) -> Response {
    HttpError::invalid(text).into_response()
}

/// Refuses to show the metrics to whoever would have to log in as a client of a protocol, and has not
/// or may not look at them. While the server starts there is nothing in them to hide.
pub(super) async fn authorize_metrics(
    parts: &mut Parts,
    status: &Arc<ServerStatus>,
) -> ApiResult<()> {
    let Some(sources) = status.services.get() else { return Ok(()) };
    let is_local = caller::is_local_request(parts);
    let auth_required =
        if is_local { sources.local_auth_required } else { sources.remote_auth_required };
    if !auth_required {
        return Ok(());
    }
    ApiContext::from_request_parts(parts, status).await?.require_describe("metrics").map(|_| ())
}

/// Where nothing is.
pub(super) async fn not_found(uri: Uri) -> HttpError {
    HttpError::new(Code::NotFound, format!("there is nothing at {}", uri.path()))
}

/// Where something is, but cannot be asked so.
pub(super) async fn method_not_allowed(uri: Uri) -> HttpError {
    let text = format!("{} is not asked with this method", uri.path());
    HttpError::new(Code::MethodNotAllowed, text)
        .hint("GET /api/v1/openapi.json lists what there is")
}
