//! What the client is told when a method fails: RabbitMQ's codes and texts.
//!
//! A soft code closes the channel, any other the connection. Clients compare codes, and some of
//! them texts, so that the texts are RabbitMQ's own wherever it has one.

use amqp_codec::{DecodeError, ReplyCode, ShortStr, basic, exchange, queue};
use protocol::RequestError;

/// The only virtual host. Tenants come with users.
pub(crate) const VHOST: &str = "/";

/// A method that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AmqpError {
    pub(crate) code: ReplyCode,
    /// Without the name of the code.
    pub(crate) text: String,
    /// Class and method that failed, 0.0 if there was none.
    pub(crate) method: (u16, u16),
    /// A right is missing: the text names only to what.
    denied: bool,
}

/// RabbitMQ's permissions, and the methods that need each; `write` is what is left.
const PERMISSIONS: [(&str, &[(u16, u16)]); 2] = [
    (
        "configure",
        &[
            (exchange::CLASS_ID, exchange::Declare::METHOD_ID),
            (exchange::CLASS_ID, exchange::Delete::METHOD_ID),
            (queue::CLASS_ID, queue::Declare::METHOD_ID),
            (queue::CLASS_ID, queue::Delete::METHOD_ID),
        ],
    ),
    (
        "read",
        &[
            (basic::CLASS_ID, basic::Consume::METHOD_ID),
            (basic::CLASS_ID, basic::Get::METHOD_ID),
            (queue::CLASS_ID, queue::Purge::METHOD_ID),
        ],
    ),
];

impl AmqpError {
    pub(crate) fn new(code: ReplyCode, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), method: (0, 0), denied: false }
    }

    /// The same with the method that failed, unless it is known already.
    pub(crate) fn with_method(self, method: (u16, u16)) -> Self {
        if self.method == (0, 0) { Self { method, ..self } } else { self }
    }

    /// The same with whose right is missing, where one is.
    pub(crate) fn with_user(self, user: &[u8]) -> Self {
        if !self.denied {
            return self;
        }
        let needs = |(_, methods): &(&str, &[(u16, u16)])| methods.contains(&self.method);
        let permission = PERMISSIONS.into_iter().find(needs).map_or("write", |(name, _)| name);
        let (resource, user) = (self.text, String::from_utf8_lossy(user));
        let text = format!("{permission} access to {resource} refused for user '{user}'");
        Self { text, denied: false, ..self }
    }

    /// The text as it stands in channel.close and connection.close.
    pub(crate) fn reply_text(&self) -> ShortStr {
        ShortStr::truncated(&format!("{} - {}", self.code.name(), self.text))
    }
}

impl From<DecodeError> for AmqpError {
    fn from(error: DecodeError) -> Self {
        Self {
            code: error.code,
            text: error.text.to_owned(),
            method: (error.class_id, error.method_id),
            denied: false,
        }
    }
}

/// What a method was about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource<'a> {
    Queue(&'a [u8]),
    Exchange(&'a [u8]),
}

impl Resource<'_> {
    fn kind(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Queue(name) | Self::Exchange(name) => String::from_utf8_lossy(name).into_owned(),
        }
    }

    /// `queue 'q' in vhost '/'`
    fn description(&self) -> String {
        format!("{} '{}' in vhost '{VHOST}'", self.kind(), self.name())
    }

    pub(crate) fn not_found(&self) -> AmqpError {
        AmqpError::new(ReplyCode::NotFound, format!("no {}", self.description()))
    }

    pub(crate) fn reserved(&self) -> AmqpError {
        let text =
            format!("{} name '{}' contains reserved prefix 'amq.*'", self.kind(), self.name());
        AmqpError::new(ReplyCode::AccessRefused, text)
    }

    /// The server's own objects stay.
    pub(crate) fn undeletable(&self) -> AmqpError {
        let text = format!("deletion of system {} not allowed", self.description());
        AmqpError::new(ReplyCode::AccessRefused, text)
    }

    pub(crate) fn locked(&self) -> AmqpError {
        let text = format!(
            "cannot obtain exclusive access to locked {}. It could be originally declared on \
             another connection or the exclusive property value does not match that of the \
             original declaration.",
            self.description()
        );
        AmqpError::new(ReplyCode::ResourceLocked, text)
    }

    /// The queue has a consumer that keeps others out, or one that is to be kept out.
    pub(crate) fn in_exclusive_use(&self) -> AmqpError {
        AmqpError::new(ReplyCode::AccessRefused, format!("{} in exclusive use", self.description()))
    }

    pub(crate) fn inequivalent(&self, field: &str, received: &str, current: &str) -> AmqpError {
        let text = format!(
            "inequivalent arg '{field}' for {}: received {received} but current is {current}",
            self.description()
        );
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    }

    pub(crate) fn invalid_argument(&self, argument: &str, reason: &str) -> AmqpError {
        let text = format!("invalid arg '{argument}' for {}: {reason}", self.description());
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    }

    pub(crate) fn invalid_type(&self, argument: &str, kind: &str) -> AmqpError {
        let text = format!("invalid type '{kind}' for arg '{argument}' in {}", self.description());
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    }

    pub(crate) fn invalid_property(&self, property: &str) -> AmqpError {
        let text = format!("invalid property '{property}' for {}", self.description());
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    }

    /// The queue has consumers that take turns as a whole.
    pub(crate) fn get_not_supported(&self) -> AmqpError {
        let text = format!(
            "cannot obtain access to locked {}. basic.get operations are not supported by quorum \
             queues with single active consumer",
            self.description()
        );
        AmqpError::new(ReplyCode::ResourceLocked, text)
    }

    pub(crate) fn unsupported_argument(&self, argument: &str) -> AmqpError {
        let text = format!("arg '{argument}' for {} is not supported", self.description());
        AmqpError::new(ReplyCode::NotImplemented, text)
    }

    /// The answer to what the broker refused.
    pub(crate) fn rejected(&self, rejection: &RequestError) -> AmqpError {
        let precondition = |text: String| AmqpError::new(ReplyCode::PreconditionFailed, text);
        match rejection {
            RequestError::NotFound => self.not_found(),
            RequestError::Locked => self.locked(),
            RequestError::InUse => precondition(format!("{} in use", self.description())),
            RequestError::NotEmpty => precondition(format!("{} not empty", self.description())),
            RequestError::Reserved => self.reserved(),
            RequestError::InvalidName => {
                precondition(format!("invalid name of {}", self.description()))
            }
            RequestError::Limit(_) | RequestError::OverQuota => {
                precondition(format!("{}: {rejection}", self.description()))
            }
            RequestError::TooLarge(limit) => too_large(None, *limit),
            RequestError::PermissionDenied => AmqpError {
                denied: true,
                ..AmqpError::new(ReplyCode::AccessRefused, self.description())
            },
            RequestError::ResourceExhausted => {
                AmqpError::new(ReplyCode::ResourceError, "no room is left for now")
            }
            RequestError::StorageUnavailable => {
                AmqpError::new(ReplyCode::ResourceError, "storage takes no writes now")
            }
            RequestError::Exists
            | RequestError::DifferentQueue(_)
            | RequestError::DifferentExchange(_)
            | RequestError::Overlap(_)
            | RequestError::OutOfRange
            | RequestError::Corrupt
            | RequestError::InvalidRecord(_)
            | RequestError::UnsupportedFormat
            | RequestError::OutOfOrder
            | RequestError::Fenced
            | RequestError::InvalidNumber
            | RequestError::Unmatched => AmqpError::new(
                ReplyCode::InternalError,
                format!("{}: {rejection:?}", self.description()),
            ),
        }
    }
}

/// A message above the limit.
pub(crate) fn too_large(size: Option<u64>, limit: usize) -> AmqpError {
    let size = size.map_or_else(String::new, |size| format!(" {size}"));
    let text = format!("message size{size} is larger than configured max size {limit}");
    AmqpError::new(ReplyCode::PreconditionFailed, text)
}

/// `'true'`, as inequivalent arguments are shown.
pub(crate) fn quoted(value: impl std::fmt::Display) -> String {
    format!("'{value}'")
}

pub(crate) fn default_exchange() -> AmqpError {
    AmqpError::new(ReplyCode::AccessRefused, "operation not permitted on the default exchange")
}

pub(crate) fn not_implemented(text: impl Into<String>) -> AmqpError {
    AmqpError::new(ReplyCode::NotImplemented, text)
}

pub(crate) fn unexpected_frame(text: impl Into<String>) -> AmqpError {
    AmqpError::new(ReplyCode::UnexpectedFrame, text)
}

pub(crate) fn unknown_delivery_tag(tag: u64) -> AmqpError {
    AmqpError::new(ReplyCode::PreconditionFailed, format!("unknown delivery tag {tag}"))
}

/// The broker answered with what its contract does not allow here.
pub(crate) fn unexpected_reply() -> AmqpError {
    AmqpError::new(ReplyCode::InternalError, "unexpected answer")
}
