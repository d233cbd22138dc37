//! The admin API under `/api/v1`. The request and response types are in the crate `admin-api`.
//!
//! ```text
//! routes      the handlers, one module per resource
//! context     authenticates a request and gives access to the broker
//! extract     extractors for bodies and query strings
//! pagination  pages of lists
//! ndjson      streaming responses
//! encoding    bytes, subjects and headers in JSON
//! audit_hook  records changes in the audit log
//! error       error responses
//! openapi     the OpenAPI document, generated from the routes; small builds omit it
//! ```
//!
//! A handler sends broker requests on behalf of the caller with `ApiContext::request`, so that the
//! broker authorizes them. For an operation that is not a broker request, the handler first calls
//! `ApiContext::require_describe` or `ApiContext::require_alter`.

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

/// The prefix of all paths.
const ROOT: &str = "/api/v1";

/// Returns the routes of all resources.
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

/// Returns the router of the admin API.
pub(super) fn router() -> Router<Arc<ServerStatus>> {
    serve(resources())
}

/// Returns a 400 response with this message.
pub(super) fn invalid(text: String) -> Response {
    HttpError::invalid(text).into_response()
}

/// Authorizes a request for the metrics. Wherever a protocol client would have to authenticate, the
/// caller needs the permission to describe `metrics`. During startup, the metrics contain nothing
/// sensitive and are open.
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

/// Responds to an unknown path.
pub(super) async fn not_found(uri: Uri) -> HttpError {
    HttpError::new(Code::NotFound, format!("path {} not found", uri.path()))
}

/// Responds to a known path with an unsupported method.
pub(super) async fn method_not_allowed(uri: Uri) -> HttpError {
    let text = format!("{} does not support this method", uri.path());
    HttpError::new(Code::MethodNotAllowed, text)
        .hint("GET /api/v1/openapi.json lists all paths and methods")
}
