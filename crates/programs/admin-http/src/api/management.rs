//! Mounts RabbitMQ's management API under `/api`. It calls the routes of the admin API in-process,
//! with the identity that this module has authenticated once (ADR 83).

use std::sync::Arc;

use admin_api::{Code, ErrorResponse, ImportReport};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{ConnectInfo, FromRequestParts as _, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use broker_api::{Node, RequestExecutor};
use bytes::Bytes;
use node::os::user_semaphore::UserSemaphore;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rabbitmq_management::{ApiError, Backend, BoxFuture, PROTOCOL, ServerState};
use security::{DEFAULT_TENANT, Grant, Identity, LoginMethods};
use serde_json::Value;
use tokio::sync::Semaphore;
use tower_service::Service as _;

use super::context::{Delegated, TENANT};
use super::executor::Executor;
use super::{ApiContext, ApiResult, HttpError, ROOT, RequestLimits, not_found};
use crate::{Peer, ServerStatus};

const PREFIX: &str = "/api/";
/// The `Authorization` header of `guest:guest`, which is the default of RabbitMQ's tools.
const GUEST: &str = "Basic Z3Vlc3Q6Z3Vlc3Q=";
/// The areas that this user can change until the first user exists. The same local caller could
/// create the first administrator.
const GUEST_AREAS: [&str; 4] = ["connections", "policies.**", "quotas", "tenants"];
/// Limits the requests that hold whole lists in memory.
static RUNNING: Semaphore = Semaphore::const_new(4);
/// Keeps the queued requests of one user from delaying those of the others.
static RUNNING_PER_USER: UserSemaphore = UserSemaphore::new(2);

pub(super) fn router(admin: Router<Arc<ServerStatus>>) -> Router<Arc<ServerStatus>> {
    let handler = move |State(status): State<Arc<ServerStatus>>, request: Request| async move {
        let (parts, body) = request.into_parts();
        if !parts.uri.path().strip_prefix(PREFIX).is_some_and(rabbitmq_management::serves) {
            return not_found(parts.uri).await.into_response();
        }
        let outcome = execute(admin, status.clone(), parts, body).await;
        let response = outcome.unwrap_or_else(|error| convert(error).into());
        status.management.count(response.status);
        respond(response)
    };
    Router::new().route("/api/{*path}", any(handler))
}

/// Authenticates the caller, waits for the permits to run, and handles the request.
async fn execute(
    admin: Router<Arc<ServerStatus>>,
    status: Arc<ServerStatus>,
    mut parts: Parts,
    body: Body,
) -> ApiResult<rabbitmq_management::Response> {
    let services = status.services().ok_or_else(HttpError::not_ready)?;

    // RabbitMQ's tools send `guest:guest` by default. Until the first user exists, that counts as
    // an anonymous login with a few more grants.
    let authorization = parts.headers.get(header::AUTHORIZATION);
    let is_guest = authorization.is_some_and(|value| value == GUEST) && !services.requires_login();
    if is_guest {
        parts.headers.remove(header::AUTHORIZATION);
    }
    let cx = ApiContext::from_request_parts(&mut parts, &status).await?;
    let protocol_tenant = cx.tenant_of_protocol(PROTOCOL)?;
    let (peer, mut identity) = cx.caller();
    drop(cx);
    if is_guest {
        let grants = GUEST_AREAS.map(|area| format!("allow alter admin {area}").parse::<Grant>());
        identity.grants =
            identity.grants.iter().cloned().chain(grants.into_iter().flatten()).collect();
    }

    let limits = parts.extensions.get::<RequestLimits>().ok_or_else(HttpError::internal)?;
    // The body enforces the limits itself.
    let body = to_bytes(body, usize::MAX).await;
    let body = body.map_err(|_| HttpError::new(Code::TooLarge, "the request body is too large"))?;
    let request = rabbitmq_management::Request {
        method: parts.method.as_str(),
        path: parts.uri.path().strip_prefix(PREFIX).unwrap_or_default(),
        query: parts.uri.query().unwrap_or_default(),
        body: &body,
    };

    let user = format!("{}/{}", identity.tenant.api_name(), identity.user);
    let _permits = match (request.method, request.path.split('/').next()) {
        (_, Some("health")) => (None, None),
        // An import takes no shared permit, because it can take long and holds no list in memory.
        ("POST", Some("definitions")) => (RUNNING_PER_USER.acquire(&user).await, None),
        _ => (RUNNING_PER_USER.acquire(&user).await, RUNNING.acquire().await.ok()),
    };
    // Reserving 0 bytes checks that the caller still has memory. The unread responses of its
    // earlier requests can have taken it during the wait for the permits.
    limits.reserve(0)?;

    let read_limits = parts.method.is_safe().then(|| limits.clone());
    let node = services.config.node();
    let admin = admin.with_state(status.clone());
    let backend = Caller {
        admin,
        status: status.clone(),
        node,
        peer,
        identity,
        protocol_tenant,
        read_limits,
    };
    Ok(rabbitmq_management::handle(&backend, request).await)
}

/// Imports definitions as an administrator, without the limits of a request.
pub(crate) async fn import(
    status: &Arc<ServerStatus>,
    file: &Value,
) -> Result<ImportReport, ApiError> {
    let services = status.services().ok_or_else(|| convert(HttpError::not_ready()))?;
    let roles = [security::ADMIN.to_owned()].into();
    let address = (std::net::Ipv4Addr::LOCALHOST, 0).into();

    let backend = Caller {
        admin: super::router(status).with_state(status.clone()),
        status: status.clone(),
        node: services.config.node(),
        peer: Peer {
            address,
            encrypted: true,
            login_methods: LoginMethods::default(),
            has_cluster_secret: false,
        },
        identity: Identity { roles, ..service::privileged_identity("definitions") },
        protocol_tenant: services
            .config
            .node()
            .tenant_of_protocol(PROTOCOL)
            .map(|tenant| tenant.grant_name().to_owned()),
        read_limits: None,
    };
    rabbitmq_management::import(&backend, file).await
}

fn respond(
    rabbitmq_management::Response { status, body, location }: rabbitmq_management::Response,
) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let body = body.map(|json| ([(header::CONTENT_TYPE, "application/json")], json));
    let mut response = (status, body.ok_or(())).into_response();

    if let Some(Ok(location)) = location.map(HeaderValue::try_from) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    if status == StatusCode::UNAUTHORIZED {
        let how = HeaderValue::from_static("Basic realm=\"RobustMQ\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, how);
    }
    response
}

fn convert(error: HttpError) -> ApiError {
    ApiError { status: error.status(), reason: error.into_message() }
}

/// The authenticated caller of one request.
struct Caller {
    admin: Router,
    status: Arc<ServerStatus>,
    node: Arc<Node>,
    peer: Peer,
    identity: Identity,
    /// The tenant of the virtual host `/`, unless that is the caller's own one.
    protocol_tenant: Option<String>,
    /// The limits of a request that keeps what it reads, to build its response from it.
    read_limits: Option<RequestLimits>,
}

impl Caller {
    /// Returns the tenant that replaces a virtual host, if there is one.
    fn replacement_of(&self, vhost: &str) -> Option<&str> {
        if vhost == DEFAULT_TENANT { self.protocol_tenant.as_deref() } else { None }
    }

    /// Returns the caller's context in a virtual host. Fails unless the caller can use it.
    async fn enter(&self, vhost: &str) -> ApiResult<ApiContext> {
        let mut cx = ApiContext::connect(&self.status, self.peer, self.identity.clone())?;
        if let Some(tenant) = self.replacement_of(vhost) {
            cx.select_tenant(tenant).await?;
        }
        // Selecting `/` keeps the current tenant, and checks the caller's permissions there.
        cx.select_tenant(vhost).await?;
        Ok(cx)
    }

    /// Calls the admin API in the tenant of `vhost`, and returns the body of a successful response.
    /// A reading request also reserves memory for the part that it keeps, as `kept_bytes`
    /// estimates.
    async fn send(
        &self,
        method: &'static str,
        vhost: &str,
        path: String,
        body: Option<Value>,
        kept_bytes: fn(&[u8]) -> usize,
    ) -> Result<Bytes, ApiError> {
        // Most routes never wait, and other requests share this thread.
        tokio::task::yield_now().await;

        let mut tenant = vhost;
        if let Some(replacement) = self.replacement_of(vhost) {
            // The route sees only the replacement, so it cannot check the access to `/`.
            self.enter(vhost).await.map_err(convert)?;
            tenant = replacement;
        }

        let internal = || convert(HttpError::internal());
        let request = Request::builder()
            .method(method)
            .uri(format!("{ROOT}/{path}"))
            .header(header::CONTENT_TYPE, "application/json")
            .header(TENANT, utf8_percent_encode(tenant, NON_ALPHANUMERIC).to_string())
            .extension(ConnectInfo(self.peer))
            .extension(Delegated(self.identity.clone()))
            .body(Body::from(body.map(|body| body.to_string()).unwrap_or_default()));
        let request = request.map_err(|error| convert(HttpError::invalid(error.to_string())))?;

        let Ok(response) = self.admin.clone().call(request).await;
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), usize::MAX).await.map_err(|_| internal())?;
        if status < 300 {
            if let Some(limits) = &self.read_limits {
                limits.reserve(kept_bytes(&body)).map_err(convert)?;
            }
            return Ok(body);
        }

        let reason = match serde_json::from_slice::<ErrorResponse>(&body) {
            Ok(ErrorResponse { error }) => match error.hint {
                Some(hint) => format!("{}; {hint}", error.message),
                None => error.message,
            },
            Err(_) => "Not Found".to_owned(),
        };
        Err(ApiError { status, reason })
    }
}

impl Backend for Caller {
    fn call<'a>(
        &'a self,
        method: &'static str,
        vhost: &'a str,
        path: String,
        body: Option<Value>,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>> {
        let memory = |json: &[u8]| 2 * model::json_memory::parsed_bytes(json);
        Box::pin(self.send(method, vhost, path, body, memory))
    }

    fn read_page<'a>(
        &'a self,
        vhost: &'a str,
        path: String,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>> {
        Box::pin(self.send("GET", vhost, path, None, |json| 2 * json.len()))
    }

    fn connect<'a>(
        &'a self,
        vhost: &'a str,
    ) -> BoxFuture<'a, Result<Box<dyn RequestExecutor>, ApiError>> {
        Box::pin(async move {
            let cx = self.enter(vhost).await.map_err(convert)?;
            Ok(Box::new(Executor::new(cx)) as Box<dyn RequestExecutor>)
        })
    }

    fn state(&self) -> ServerState {
        let listeners = self
            .status
            .services()
            .into_iter()
            .flat_map(|services| services.protocols.iter().zip(&services.addresses));
        ServerState {
            node: self.node.clone(),
            is_builtin_user: self.identity.builtin || self.identity.is_anonymous(),
            listeners: listeners.filter_map(|(name, address)| Some((*name, (*address)?))).collect(),
            not_ready: self.status.services().and_then(|services| services.broker.blocked_reason()),
        }
    }
}
