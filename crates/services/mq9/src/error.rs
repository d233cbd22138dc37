//! The errors of all operations.

use broker_api::RequestError;
use security::TenantName;
use service::{CallError, OutOfMemory};

/// The result of an operation.
pub type Result<T> = std::result::Result<T, Error>;

/// The class of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is malformed or has an invalid value.
    Invalid,
    /// The caller lacks a permission.
    Denied,
    /// The object does not exist.
    NotFound,
    /// The operation did not finish in time.
    Timeout,
    /// The object exists or is in the wrong state.
    Conflict,
    /// A limit is reached.
    Limit,
    /// The server cannot execute the request now, or does not know its outcome.
    Unavailable,
}

impl ErrorKind {
    /// Returns the HTTP status code, which responses have as `code`.
    pub const fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Denied => 403,
            Self::NotFound => 404,
            Self::Timeout => 408,
            Self::Conflict => 409,
            Self::Limit => 429,
            Self::Unavailable => 503,
        }
    }
}

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The class.
    pub kind: ErrorKind,
    /// The description for people.
    pub message: String,
}

impl Error {
    /// Creates an error.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Reports that the limit with this name was reached, and returns its error.
    pub(crate) fn limit(limit: &'static str, message: impl Into<String>) -> Self {
        model::reached_limits::report(limit);
        Self::new(ErrorKind::Limit, message)
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn internal() -> Self {
        Self::new(ErrorKind::Unavailable, "internal error: unexpected result")
    }

    pub(crate) fn no_tenant(name: &TenantName) -> Self {
        Self::new(ErrorKind::Unavailable, format!("tenant {name:?} is not available"))
    }
}

impl From<RequestError> for Error {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the caller cannot correct other errors")]
    fn from(error: RequestError) -> Self {
        let kind = match error {
            RequestError::NotFound => ErrorKind::NotFound,
            RequestError::PermissionDenied => ErrorKind::Denied,
            RequestError::Limit(_) | RequestError::OverQuota | RequestError::TooLarge(_) => {
                ErrorKind::Limit
            }
            _ => ErrorKind::Unavailable,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(error) => error.into(),
            CallError::Timeout => Self::new(ErrorKind::Unavailable, error.to_string()),
        }
    }
}

impl From<OutOfMemory> for Error {
    fn from(error: OutOfMemory) -> Self {
        Self::new(ErrorKind::Unavailable, error.to_string())
    }
}
