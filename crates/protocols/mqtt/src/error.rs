//! Classifies broker errors for mapping to MQTT reason codes.

use broker_api::{Reply, RequestError};
use mqtt_codec::ReasonCode;

/// The classes of broker errors that MQTT distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// Permission was denied.
    Permission,
    /// A limit or quota was exceeded.
    Limit,
    /// Storage is unavailable.
    Storage,
    /// The name is invalid.
    Name,
    /// No subscriber matched.
    Unmatched,
    /// An error that MQTT requests are not expected to cause.
    Other,
}

impl ErrorClass {
    pub(crate) const fn of(error: &RequestError) -> Self {
        match error {
            RequestError::PermissionDenied => Self::Permission,
            RequestError::TooLarge(_)
            | RequestError::Limit(_)
            | RequestError::ResourceExhausted
            | RequestError::OverQuota => Self::Limit,
            RequestError::StorageUnavailable
            | RequestError::UnknownOutcome
            | RequestError::ShardUnavailable => Self::Storage,
            RequestError::InvalidName => Self::Name,
            RequestError::Unmatched => Self::Unmatched,
            RequestError::NotFound
            | RequestError::Exists
            | RequestError::DifferentQueue(_)
            | RequestError::DifferentExchange(_)
            | RequestError::Overlap(_)
            | RequestError::Locked
            | RequestError::InUse
            | RequestError::NotEmpty
            | RequestError::Reserved
            | RequestError::OutOfRange
            | RequestError::Corrupt
            | RequestError::InvalidRecord(_)
            | RequestError::MissingKeys(_)
            | RequestError::UnsupportedFormat
            | RequestError::OutOfOrder
            | RequestError::Fenced
            | RequestError::Stream(_)
            | RequestError::Consumer(_)
            | RequestError::InvalidNumber => Self::Other,
        }
    }
}

/// Returns the reason code and text for a failed authentication. `denied` is used for invalid
/// credentials.
pub(crate) fn auth_failure(
    reply: &Reply,
    denied: (ReasonCode, &'static str),
) -> (ReasonCode, &'static str) {
    if let Reply::Error(RequestError::PermissionDenied) = reply {
        denied
    } else if let Reply::Error(RequestError::Limit(limit)) = reply {
        (ReasonCode::QuotaExceeded, limit.name())
    } else {
        (ReasonCode::ServerBusy, "authentication is temporarily unavailable; retry later")
    }
}
