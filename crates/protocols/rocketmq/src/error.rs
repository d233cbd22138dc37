//! The errors of the shared core. Each front end converts them to its own codes.

use broker_api::RequestError;
use rocketmq_codec::DecodeError;

/// The result of an operation.
pub(crate) type Result<T> = std::result::Result<T, Error>;

/// The argument that makes a request invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Argument {
    /// The name of a topic.
    Topic,
    /// The name of a consumer group.
    Group,
    /// A filter expression.
    Filter,
    /// The content of a message.
    Message,
    /// The body of a message is empty.
    EmptyBody,
    /// The id of a message.
    MessageId,
    /// The tag of a message.
    Tag,
    /// A key of a message.
    Key,
    /// The message group.
    MessageGroup,
    /// The name or the value of a property.
    Property,
    /// The number or the total size of the properties.
    PropertiesSize,
    /// The delivery time of a delayed message.
    DeliveryTime,
    /// A receipt handle.
    Receipt,
    /// The invisibility time.
    InvisibleTime,
    /// The id of a transaction.
    Transaction,
    /// Any other argument.
    Other,
}

/// The class of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// An argument is invalid.
    Invalid(Argument),
    /// A message exceeds a size limit.
    TooLarge,
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// A permission is missing.
    Denied,
    /// The topic does not exist.
    TopicNotFound,
    /// Another object does not exist.
    NotFound,
    /// The state of an object does not allow the request.
    Conflict,
    /// A limit is reached. A later attempt can succeed.
    Busy,
    /// The server cannot serve the request now.
    Unavailable,
    /// The server does not implement the request.
    Unsupported,
}

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The class.
    pub kind: ErrorKind,
    /// The text for the client.
    pub message: String,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub(crate) fn invalid(argument: Argument, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid(argument), message)
    }

    pub(crate) fn internal() -> Self {
        Self::new(ErrorKind::Unavailable, "internal error: unexpected result")
    }

    /// Converts the broker's rejection of an action, such as `send to topic orders`.
    pub(crate) fn rejected(action: std::fmt::Arguments<'_>, error: &RequestError) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the others describe the request")]
        let kind = match error {
            RequestError::NotFound => ErrorKind::TopicNotFound,
            RequestError::PermissionDenied | RequestError::Reserved => ErrorKind::Denied,
            RequestError::TooLarge(_) => ErrorKind::TooLarge,
            RequestError::Limit(_) | RequestError::ResourceExhausted | RequestError::OverQuota => {
                ErrorKind::Busy
            }
            RequestError::StorageUnavailable
            | RequestError::ShardUnavailable
            | RequestError::UnknownOutcome
            | RequestError::Consumer(_) => ErrorKind::Unavailable,
            _ => ErrorKind::Invalid(Argument::Other),
        };
        Self::new(kind, format!("failed to {action}: {error}"))
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        let kind = match error {
            DecodeError::Malformed(_) => ErrorKind::Invalid(Argument::Other),
            DecodeError::TooLarge(_) => ErrorKind::TooLarge,
        };
        Self::new(kind, format!("failed to decode the request: {error}"))
    }
}
