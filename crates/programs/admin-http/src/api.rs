//! The admin API under `/api/v1`. The request and response types are in the crate `admin-api`.
//!
//! ```text
//! routes           the handlers, one module per resource
//! context          authenticates a request and gives access to the broker
//! cluster_access   authorizes the requests that a cluster node answers without a kernel
//! answered_by      the shard that a route declares
//! home             forwards the requests about a tenant to its home shard
//! browser          the session cookie, CSRF protection and response headers
//! extract          extractors for bodies and query strings
//! pagination       pages of lists
//! sorting          sorts the lists whose handlers do not
//! cursors          opaque cursors that hide scanned keys
//! request_limits   limits and charges the body of every request
//! body_access      authorizes a request before its body is read
//! fair_pool        memory that the users share
//! response_memory  limits the memory of large responses
//! sandbox          the jobs that run in a child process with resource limits
//! search_expression  the CEL expression of a search, which is one such job
//! subject_scan     an ordered scan over stored and retained subjects
//! history          samples all resources, and keeps the samples of the last seven days
//! monitoring       /varz, /connz, /jsz, /healthz and the $SYS requests; small builds omit them
//! objects          uploads and downloads of objects; small builds omit them
//! key_value        the reads and writes of a key-value bucket; small builds omit them
//! executor         sends the requests of a protocol's functions as the caller
//! jetstream        manages JetStream consumers and key-value buckets
//! declarations     declares queues, exchanges and bindings; small builds omit it
//! schema_text      formats and compares schemas; small builds omit it
//! gateway          /mcp and /a2a; small builds omit them
//! schemas          /schema-registry; small builds omit it
//! management       RabbitMQ's management API under /api; small builds omit it
//! ndjson           streaming responses
//! sse              server-sent events, and the turns of their readers
//! ticket           signs and verifies the URLs with which pages read such events
//! encoding         bytes, subjects and headers in JSON
//! dead_letters     the history or the failure of a dead letter
//! audit_hook       records changes, reads and denials in the audit log
//! error            error responses
//! openapi          the OpenAPI document, which openapi_generator derives from the routes; small builds omit it
//! ```
//!
//! A handler reaches the broker in one of two ways (`docs/internals/broker.md`):
//!
//! 1. It sends requests through the caller's local client, so that the broker authorizes them. It
//!    uses `ApiContext::request`, or passes an `Executor` to a protocol that has rules of its own.
//! 2. It calls a typed method of `TenantHandle`, `TenantBroker` or `Tenants`. Unless that method
//!    takes the caller's connection, it first calls `ApiContext::require_describe` or
//!    `require_alter`.

mod answered_by;
mod audit_hook;
mod body_access;
mod browser;
#[cfg(feature = "standard")]
pub(super) mod cluster_access;
mod context;
mod cursors;
mod dead_letters;
#[cfg(feature = "standard")]
mod declarations;
mod encoding;
mod error;
mod executor;
mod extract;
mod fair_pool;
#[cfg(feature = "standard")]
mod gateway;
mod history;
#[cfg(feature = "standard")]
mod home;
mod jetstream;
#[cfg(feature = "standard")]
mod key_value;
#[cfg(feature = "standard")]
pub(super) mod management;
#[cfg(feature = "standard")]
mod monitoring;
mod ndjson;
#[cfg(feature = "standard")]
mod objects;
#[cfg(feature = "standard")]
mod openapi;
#[cfg(feature = "openapi-generator")]
mod openapi_generator;
mod pagination;
mod request_limits;
mod response_memory;
mod routes;
mod sandbox;
#[cfg(feature = "standard")]
mod schema_text;
#[cfg(feature = "standard")]
mod schemas;
mod search_expression;
mod sorting;
pub(super) mod sse;
mod subject_scan;
mod ticket;

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::Code;
use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};

use super::ServerStatus;
use answered_by::AnsweredBy;
use context::ApiContext;
pub(super) use cursors::CursorTable;
use error::{ApiResult, HttpError};
pub(super) use fair_pool::FairPool;
pub(super) use history::HistoryStore;
pub use history::persistence::flush_history;
pub use history::sampler::start_history;
#[cfg(feature = "standard")]
use home::with_forwarding;
#[cfg(feature = "standard")]
pub use monitoring::system_service;
#[cfg(feature = "openapi-generator")]
pub use openapi_generator::generate_openapi;
pub(super) use request_limits::RequestLimits;
pub(super) use response_memory::{ResponseMemory, charge_response};
#[cfg(feature = "standard")]
pub(super) use routes::connections::home::{
    find as find_connections, find_by_id as find_connections_by_id,
};
#[cfg(feature = "standard")]
pub(crate) use routes::daily_usage::daily_usage_of;
use routes::resources;
#[cfg(feature = "standard")]
pub(crate) use routes::storage::damage_of;
pub use sandbox::serve_sandbox_job;

/// The prefix of all paths.
const ROOT: &str = "/api/v1";
const OPENAPI_PATH: &str = "/api/v1/openapi.json";

/// Routes that the same shard answers.
type RouteGroup = (AnsweredBy, Router<Arc<ServerStatus>>);

fn route_groups(status: &Arc<ServerStatus>) -> Vec<RouteGroup> {
    let mut by_shard = BTreeMap::<_, Router<_>>::new();
    for route in resources() {
        let group = by_shard.remove(&route.answered_by).unwrap_or_default();
        by_shard.insert(route.answered_by, group.route(&route.path, route.methods));
    }

    let mut groups = Vec::new();
    for (answered_by, group) in by_shard {
        let sort = from_fn_with_state(status.clone(), sorting::sort_list);
        groups.push((answered_by, Router::new().nest(ROOT, group).layer(sort)));
    }

    #[cfg(feature = "standard")]
    {
        groups.extend([openapi::routes(), routes::nested_names()]);
        groups.extend(monitoring::routes());
    }
    groups
}

/// Returns the routes that serve the data of one protocol, each with that protocol.
#[cfg(feature = "standard")]
fn protocol_route_groups(status: &Arc<ServerStatus>) -> Vec<(&'static str, RouteGroup)> {
    use node::registry::protocols::{MONITORED, OF_AGENTS, OF_SCHEMA_REGISTRY};

    let mut groups =
        vec![(OF_SCHEMA_REGISTRY, schemas::routes()), (MONITORED, monitoring::stream_routes())];
    groups.extend(gateway::routes(status).map(|group| (OF_AGENTS, group)));
    groups
}

/// Returns the router of the admin API.
pub(super) fn router(status: &Arc<ServerStatus>) -> Router<Arc<ServerStatus>> {
    let audit = || from_fn_with_state(status.clone(), audit_hook::observe);
    let mut router = Router::new();
    for (answered_by, group) in route_groups(status) {
        // Forwarding is the outer layer, so that only the shard that answers audits and sorts.
        router = router.merge(with_forwarding(group.layer(audit()), status, answered_by));
    }
    #[cfg(feature = "standard")]
    for (protocol, (answered_by, group)) in protocol_route_groups(status) {
        let group = with_forwarding(group.layer(audit()), status, answered_by);
        router = router.merge(group.route_layer(axum::Extension(context::RouteProtocol(protocol))));
    }

    // RabbitMQ's API runs on shard 0, and each route that it calls finds its own shard.
    #[cfg(feature = "standard")]
    let router = router.clone().merge(management::router(router).layer(audit()));
    // `RequestLimits` bounds every body, and allows some to exceed the default of axum.
    let router = router.layer(axum::extract::DefaultBodyLimit::disable());
    router.layer(from_fn(browser::response_headers))
}

/// Returns the routes unchanged, because this build has no cluster.
#[cfg(not(feature = "standard"))]
fn with_forwarding(
    routes: Router<Arc<ServerStatus>>,
    _: &Arc<ServerStatus>,
    _: AnsweredBy,
) -> Router<Arc<ServerStatus>> {
    routes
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
    #[cfg(feature = "standard")]
    if let (Some(front), None) = (status.cluster.get(), status.services.get()) {
        return cluster_access::authorize_read(front, parts, "metrics").await;
    }
    let Some(services) = status.services.get() else { return Ok(()) };
    if !context::needs_credentials(services, parts) {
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
