//! Error responses of the admin API.

use admin_api::{ApiError, Code, ErrorResponse};
use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use driver::CallError;
use protocol::RequestError;

/// The result of a handler.
pub(super) type ApiResult<T> = Result<T, HttpError>;

/// A failed request. The response body is an [`ErrorResponse`].
#[derive(Debug)]
pub(in crate::http) struct HttpError(Box<ApiError>);

impl HttpError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self(Box::new(ApiError { code, message: message.into(), hint: None }))
    }

    /// Adds a hint on how to resolve the error.
    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.0.hint = Some(hint.into());
        self
    }

    /// Creates the error for an invalid request.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::Invalid, message)
    }

    /// Creates the error for a missing resource.
    pub(super) fn not_found(kind: &str, name: &str) -> Self {
        Self::new(Code::NotFound, format!("{kind} {name:?} not found"))
    }

    /// Creates the error for an internal failure, such as a reply of the wrong type from the
    /// broker.
    pub(super) fn unexpected_reply() -> Self {
        Self::new(
            Code::Internal,
            "internal error: unexpected result from the broker or a background task",
        )
    }

    /// Creates the error for a request that arrives during startup.
    pub(super) fn not_ready() -> Self {
        Self::new(Code::Unavailable, "the server is starting; retry later")
    }

    /// Returns `true` if the error has this code.
    pub(super) fn is(&self, code: Code) -> bool {
        self.0.code == code
    }

    /// Prefixes the message with the kind and name of the resource, which the broker's errors omit.
    pub(super) fn for_resource(mut self, kind: &str, name: &str) -> Self {
        self.0.message = format!("{kind} {name:?}: {}", self.0.message);
        self
    }

    /// Turns "permission denied" into "unauthenticated", for anonymous callers.
    pub(super) fn into_unauthenticated(mut self) -> Self {
        if self.0.code == Code::PermissionDenied {
            self.0.code = Code::Unauthenticated;
        }
        self
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let Self(error) = self;
        let code = error.code;
        let status =
            StatusCode::from_u16(code.status()).expect("each code has a valid HTTP status");
        let mut response = (status, Json(ErrorResponse { error: *error })).into_response();
        if code == Code::Unauthenticated {
            let how = HeaderValue::from_static("Basic realm=\"RobustMQ\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, how);
        }
        response
    }
}

impl From<CallError> for HttpError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(error) => error.into(),
            CallError::Timeout => {
                Self::new(Code::Unavailable, "timed out waiting for the broker; retry later")
            }
        }
    }
}

impl From<RequestError> for HttpError {
    fn from(error: RequestError) -> Self {
        let code = match error {
            RequestError::NotFound => Code::NotFound,
            RequestError::Exists
            | RequestError::DifferentQueue(_)
            | RequestError::DifferentExchange(_)
            | RequestError::Overlap(_)
            | RequestError::Locked
            | RequestError::InUse
            | RequestError::NotEmpty
            | RequestError::Reserved
            | RequestError::OutOfOrder
            | RequestError::Fenced
            | RequestError::Unmatched => Code::Conflict,
            RequestError::InvalidName
            | RequestError::OutOfRange
            | RequestError::Corrupt
            | RequestError::InvalidRecord(_)
            | RequestError::UnsupportedFormat
            | RequestError::InvalidNumber => Code::Invalid,
            RequestError::TooLarge(_) => Code::TooLarge,
            RequestError::Limit(_) | RequestError::OverQuota => Code::Limit,
            RequestError::ResourceExhausted | RequestError::StorageUnavailable => Code::Unavailable,
            RequestError::PermissionDenied => Code::PermissionDenied,
        };
        Self::new(code, error.to_string())
    }
}
