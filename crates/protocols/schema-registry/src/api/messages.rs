//! The request, the response and the error of the REST API.

use broker_api::CoordinatorCommand;
use model::limits::Limits;
use security::{Action, Denial, ResourceKind};

/// An HTTP request.
#[derive(Clone, Copy, Debug)]
pub struct ApiRequest<'a> {
    /// The method in capitals.
    pub method: &'a str,
    /// The path below the registry's prefix, percent-encoded.
    pub path: &'a str,
    /// The query string without `?`.
    pub query: &'a str,
    /// The body.
    pub body: &'a [u8],
    /// The current limits of the node.
    pub limits: &'a Limits,
}

/// A successful response.
#[derive(Debug)]
pub struct Outcome {
    /// The body.
    pub body: String,
    /// The command that must succeed before the body is sent.
    pub write: Option<CoordinatorCommand>,
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// Confluent's error code. Its first three digits are the HTTP status.
    pub code: u32,
    /// The explanation.
    pub message: String,
    /// The permission that the caller lacks, for the audit log.
    pub denial: Option<Denial>,
}

impl ApiError {
    /// Creates an error from Confluent's code and an explanation.
    pub fn new(code: u32, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), denial: None }
    }

    pub(super) fn denied(action: Action, name: &str) -> Self {
        let denial = Denial::lacks(action, ResourceKind::Schema, name);
        let message = format!("permission denied: cannot {denial}");
        Self { code: 40301, message, denial: Some(denial) }
    }

    /// Returns the error for a schema that is invalid or exceeds a limit.
    pub fn invalid_schema(reason: impl std::fmt::Display) -> Self {
        Self::new(42201, format!("Invalid schema: {reason}"))
    }
}
