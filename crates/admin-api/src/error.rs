//! Every answer that is not what was asked for.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The answer where something is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErrorResponse {
    /// What is wrong.
    pub error: ApiError,
}

/// What is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApiError {
    /// For programs.
    pub code: Code,
    /// For people: one line.
    pub message: String,
    /// What to do about it, where there is something.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// Kinds of faults. Each has one status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// 400: the request cannot be understood, or asks for what cannot be.
    Invalid,
    /// 401: log in first, or the credentials are not taken.
    Unauthenticated,
    /// 403: the right is missing.
    PermissionDenied,
    /// 404: there is no such thing.
    NotFound,
    /// 405: this cannot be done to it.
    MethodNotAllowed,
    /// 409: it exists already, is in use, or is not as expected.
    Conflict,
    /// 413: the request or a message is too large.
    TooLarge,
    /// 429: a limit is reached.
    Limit,
    /// 500: the server made a mistake.
    Internal,
    /// 503: the server cannot do it now; later it may.
    Unavailable,
}

impl Code {
    /// The HTTP status that goes with it.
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
            Self::Internal => 500,
            Self::Unavailable => 503,
        }
    }
}
