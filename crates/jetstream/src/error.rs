//! The errors of the JetStream API. Clients branch on the numeric codes, which are nats-server's.

use std::fmt::Display;

use protocol::RequestError;
use serde::Serialize;

/// A kind of error, with its HTTP-like status and its default description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorCode {
    status: u16,
    code: u16,
    description: &'static str,
}

#[expect(missing_docs, reason = "the description documents each constant")]
impl ErrorCode {
    pub const BAD_REQUEST: Self = Self::new(400, 10003, "bad request");
    pub const INSUFFICIENT_RESOURCES: Self = Self::new(503, 10023, "insufficient resources");
    pub const INVALID_JSON: Self = Self::new(400, 10025, "invalid JSON");
    pub const STREAM_NOT_FOUND: Self = Self::new(404, 10059, "stream not found");
    pub const REQUIRED_API_LEVEL: Self =
        Self::new(412, 10185, "JetStream minimum api level required");
}

impl ErrorCode {
    /// Defines a kind of error.
    pub const fn new(status: u16, code: u16, description: &'static str) -> Self {
        Self { status, code, description }
    }

    /// Returns an error of this kind with another description.
    pub fn with(self, description: impl Display) -> ApiError {
        ApiError { code: self.status, err_code: self.code, description: description.to_string() }
    }

    /// Returns an error of this kind that says that a feature is not implemented.
    pub fn unsupported(self, feature: impl Display) -> ApiError {
        self.with(format_args!("{feature} is not supported by RobustMQ yet"))
    }
}

/// The `error` object of a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ApiError {
    /// The HTTP-like status.
    pub code: u16,
    /// The code that identifies the error.
    pub err_code: u16,
    /// The text for the user.
    pub description: String,
}

impl ApiError {
    /// Converts a broker error that has no more specific code. `general` is the code of the failed
    /// operation, and `object` names the stream or consumer.
    pub fn from_broker(error: &RequestError, general: ErrorCode, object: impl Display) -> Self {
        if *error == RequestError::NotFound {
            ErrorCode::STREAM_NOT_FOUND.into()
        } else if *error == RequestError::PermissionDenied {
            // nats-server has no code for this, because it authorizes the API subject instead.
            let text = format!("permission denied for {object}; ask an administrator for a grant");
            Self { code: 403, ..general.with(text) }
        } else if matches!(error, RequestError::ResourceExhausted | RequestError::OverQuota) {
            ErrorCode::INSUFFICIENT_RESOURCES.with(format_args!("{object}: {error}"))
        } else {
            general.with(format_args!("{object}: {error}"))
        }
    }
}

impl From<ErrorCode> for ApiError {
    fn from(code: ErrorCode) -> Self {
        code.with(code.description)
    }
}
