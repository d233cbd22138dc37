//! Why the broker said no, in the few words that MQTT has for it.

use mqtt_codec::ReasonCode;
use protocol::{Reply, RequestError};

/// The kinds of refusal that MQTT tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// The right is missing.
    Permission,
    /// A limit is reached.
    Limit,
    /// Storage takes no writes.
    Storage,
    /// The name cannot be used.
    Name,
    /// Nobody was matched.
    Unmatched,
    /// Something that no MQTT request should meet.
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
            RequestError::StorageUnavailable => Self::Storage,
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
            | RequestError::UnsupportedFormat
            | RequestError::OutOfOrder
            | RequestError::Fenced
            | RequestError::InvalidNumber => Self::Other,
        }
    }
}

/// Why a client is not let in; `wrong` is for what it presented being wrong.
pub(crate) fn auth_failure(
    reply: &Reply,
    denied: (ReasonCode, &'static str),
) -> (ReasonCode, &'static str) {
    if let Reply::Error(RequestError::PermissionDenied) = reply {
        denied
    } else if let Reply::Error(RequestError::Limit(reason)) = reply {
        (ReasonCode::QuotaExceeded, reason)
    } else {
        (ReasonCode::ServerBusy, "nobody can be let in at present")
    }
}
