//! The interface between the management API and the server.

use std::pin::Pin;
use std::sync::Arc;

use broker_api::{BlockedReason, Node, RequestExecutor};
use bytes::Bytes;
use serde_json::{Value, json};

/// The protocol whose data this API serves. If it has its own tenant, that is the virtual host `/`.
pub const PROTOCOL: &str = "amqp";

/// A future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

pub(crate) type ApiResult<T> = Result<T, ApiError>;

/// The server, as the authenticated caller of one request sees it.
pub trait Backend: Sync {
    /// Calls the admin API in a virtual host and returns the response body. `path` follows `/api/v1/`.
    fn call<'a>(
        &'a self,
        method: &'static str,
        vhost: &'a str,
        path: String,
        body: Option<Value>,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>>;

    /// Reads one page of a list, of which the request keeps only text. It counts less against the
    /// caller's memory than the result of [`Self::call`].
    fn read_page<'a>(
        &'a self,
        vhost: &'a str,
        path: String,
    ) -> BoxFuture<'a, Result<Bytes, ApiError>>;

    /// Connects to the broker of a virtual host.
    fn connect<'a>(
        &'a self,
        vhost: &'a str,
    ) -> BoxFuture<'a, Result<Box<dyn RequestExecutor>, ApiError>>;

    /// Returns the facts that every authenticated caller can see.
    fn state(&self) -> ServerState;
}

/// Facts about the server.
#[derive(Debug)]
pub struct ServerState {
    /// The settings of the node, and the other nodes of its cluster.
    pub node: Arc<Node>,
    /// `false` if an external service has authenticated the caller.
    pub is_builtin_user: bool,
    /// The protocol and the address of each unencrypted listener.
    pub listeners: Vec<(&'static str, std::net::SocketAddr)>,
    /// The reason why the server does not accept publishes, if there is one.
    pub not_ready: Option<BlockedReason>,
}

/// An HTTP request.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The method.
    pub method: &'a str,
    /// The path after `/api/`, still percent-encoded.
    pub path: &'a str,
    /// The query string.
    pub query: &'a str,
    /// The body.
    pub body: &'a [u8],
}

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The JSON body.
    pub body: Option<String>,
    /// The `Location` header.
    pub location: Option<String>,
}

impl Response {
    /// Returns 201 for a new resource, and 204 otherwise.
    pub(crate) fn stored(is_new: bool) -> Self {
        Self { status: if is_new { 201 } else { 204 }, body: None, location: None }
    }

    pub(crate) fn with_status(status: u16, body: Value) -> Self {
        Self { status, body: Some(body.to_string()), location: None }
    }
}

impl From<Value> for Response {
    fn from(body: Value) -> Self {
        Self::with_status(200, body)
    }
}

impl From<()> for Response {
    fn from((): ()) -> Self {
        Self::stored(false)
    }
}

/// A failed request.
#[derive(Debug)]
pub struct ApiError {
    /// The HTTP status code.
    pub status: u16,
    /// The message.
    pub reason: String,
}

impl ApiError {
    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Self { status: 400, reason: reason.to_string() }
    }

    pub(crate) fn not_found() -> Self {
        Self { status: 404, reason: "Not Found".to_owned() }
    }
}

impl From<amqp::admin::Error> for ApiError {
    fn from(amqp::admin::Error { status, reason }: amqp::admin::Error) -> Self {
        Self { status, reason }
    }
}

impl From<ApiError> for Response {
    /// As in RabbitMQ, a missing permission is 401 and a conflict is 400.
    fn from(ApiError { status, reason }: ApiError) -> Self {
        let (status, error) = match status {
            401 | 403 => (401, "not_authorised"),
            404 => (404, "Object Not Found"),
            405 => (405, "method_not_allowed"),
            ..500 => (400, "bad_request"),
            _ => (status, "internal_server_error"),
        };
        Self::with_status(status, json!({ "error": error, "reason": reason }))
    }
}
