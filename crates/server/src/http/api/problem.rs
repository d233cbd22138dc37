//! What is answered where something is wrong.

use admin_api::{ApiError, Code, ErrorResponse};
use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use driver::CallError;
use protocol::RequestError;

/// What a handler gives.
pub(super) type ApiResult<T> = Result<T, HttpError>;

/// Something is wrong: it is answered as a [`Problem`].
#[derive(Debug)]
pub(in crate::http) struct HttpError(Box<ApiError>);

impl HttpError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self(Box::new(ApiError { code, message: message.into(), hint: None }))
    }

    /// With what to do about it.
    pub(super) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.0.hint = Some(hint.into());
        self
    }

    /// The request asks for what cannot be.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::Invalid, message)
    }

    /// There is no such thing: its kind and name.
    pub(super) fn not_found(kind: &str, name: &str) -> Self {
        Self::new(Code::NotFound, format!("there is no {kind} {name:?}"))
    }

    /// The server made a mistake: an answer of another kind than the question.
    pub(super) fn unexpected_reply() -> Self {
        Self::new(Code::Internal, "the server gave itself an answer that it does not understand")
    }

    /// Not yet, or not any more.
    pub(super) fn not_ready() -> Self {
        Self::new(Code::Unavailable, "the server is starting")
    }

    /// Whether it is of this kind.
    pub(super) fn is(&self, code: Code) -> bool {
        self.0.code == code
    }

    /// Says what it is about, where the broker does not: its kind and name.
    pub(super) fn for_resource(mut self, kind: &str, name: &str) -> Self {
        self.0.message = format!("{kind} {name:?}: {}", self.0.message);
        self
    }

    /// What is not allowed may be after a login.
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
        let status = StatusCode::from_u16(code.status()).expect("codes have real statuses");
        let mut response = (status, Json(ErrorResponse { error: *error })).into_response();
        if code == Code::Unauthenticated {
            let how = HeaderValue::from_static("Basic realm=\"RobustMQ\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, how);
        }
        response
    }
}

impl From<CallError> for HttpError {
    fn from(why: CallError) -> Self {
        match why {
            CallError::Rejected(error) => error.into(),
            CallError::Timeout => Self::new(Code::Unavailable, "the broker did not answer in time"),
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
