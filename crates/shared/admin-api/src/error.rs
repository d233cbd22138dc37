//! Error responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorResponse {
    /// The error.
    pub error: ApiError,
}

/// An API error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApiError {
    /// A machine-readable error code.
    pub code: Code,
    /// A one-line description for people.
    pub message: String,
    /// A suggested remedy, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// `true` if the request needs an administrator, but no user exists yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub setup_required: bool,
    /// The entry that an administrator must add, if a connector names a host or a location that is not
    /// allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_entry: Option<AllowListEntry>,
}

/// An entry of `security.allowed_hosts` or `security.allowed_stores`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AllowListEntry {
    /// The configuration key of the list.
    pub key: String,
    /// The host with its port, or the URL of the location.
    pub entry: String,
}

/// Error codes. Each maps to one HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// 400: the request is malformed or has an invalid value.
    Invalid,
    /// 401: credentials are missing or invalid.
    Unauthenticated,
    /// 403: the caller lacks the required permission.
    PermissionDenied,
    /// 404: the resource does not exist.
    NotFound,
    /// 405: the resource does not support the method.
    MethodNotAllowed,
    /// 409: the resource already exists, is in use, or is in the wrong state.
    Conflict,
    /// 413: the request or a message is too large.
    TooLarge,
    /// 429: a limit or quota was exceeded.
    Limit,
    /// 500: internal server error.
    Internal,
    /// 503: the server is temporarily unavailable; retry later.
    Unavailable,
    /// 503: the operation waits for a condition; repeat the request to continue.
    Pending,
    /// 500: the request may or may not have taken effect; check before repeating it.
    UnknownOutcome,
}

impl Code {
    /// Returns the HTTP status for this code.
    pub fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Unauthenticated => 401,
            Self::PermissionDenied => 403,
            Self::NotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::Conflict => 409,
            Self::TooLarge => 413,
            Self::Limit => 429,
            Self::Internal | Self::UnknownOutcome => 500,
            Self::Unavailable | Self::Pending => 503,
        }
    }
}
