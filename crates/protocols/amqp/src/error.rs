//! Channel and connection exceptions, with RabbitMQ's reply codes and texts.
//!
//! A soft error closes the channel, and a hard error closes the connection. Some clients match on
//! the reply text, so RabbitMQ's text is used wherever it has one.

use amqp_codec::{DecodeError, ReplyCode, ShortStr, basic, exchange, queue};
use broker_api::RequestError;

/// The default virtual host, which refers to the user's own tenant. Error texts are built with
/// this name, and [`AmqpError::in_vhost`] replaces it.
pub(crate) const VHOST: &str = "/";

/// A channel or connection exception.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AmqpError {
    /// The reply code.
    pub code: ReplyCode,
    /// The reply text, without the name of the code.
    pub text: String,
    /// The class ID and method ID of the failed method, or `(0, 0)`.
    pub(crate) method: (u16, u16),
    /// Whether this is a permission error whose text so far names only the resource.
    denied: bool,
}

/// The methods that need RabbitMQ's `configure` and `read` permissions. All others need `write`.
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
    /// Creates an error that names no method.
    pub fn new(code: ReplyCode, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), method: (0, 0), denied: false }
    }

    /// Returns `true` for a missing permission, until [`Self::with_user`] has completed the text.
    pub fn is_denied(&self) -> bool {
        self.denied
    }

    /// Sets the failed method, unless it is already set.
    pub fn with_method(self, method: (u16, u16)) -> Self {
        if self.method == (0, 0) { Self { method, ..self } } else { self }
    }

    /// Names the connection's virtual host in the text, if it is not the default one.
    pub fn in_vhost(self, vhost: Option<&[u8]>) -> Self {
        let Some(vhost) = vhost.map(String::from_utf8_lossy) else { return self };
        let [default, actual] = [VHOST, &*vhost].map(|name| format!("' in vhost '{name}'"));
        Self { text: self.text.replacen(&default, &actual, 1), ..self }
    }

    /// Completes the text of a permission error with the permission and the user. Other errors are
    /// unchanged.
    pub fn with_user(self, user: &[u8]) -> Self {
        if !self.denied {
            return self;
        }
        let needs = |(_, methods): &(&str, &[(u16, u16)])| methods.contains(&self.method);
        let permission = PERMISSIONS.into_iter().find(needs).map_or("write", |(name, _)| name);
        let resource = self.text;
        let user = String::from_utf8_lossy(user);
        let text = format!("{permission} access to {resource} refused for user '{user}'");
        Self { text, denied: false, ..self }
    }

    /// Adds the source and the key of a binding to a permission error, because the broker does not
    /// say which end was refused. Other errors are unchanged.
    pub(crate) fn or_read_access(self, source: &[u8], key: &[u8]) -> Self {
        if !self.denied {
            return self;
        }
        let [source, key] = [source, key].map(String::from_utf8_lossy);
        let text = format!("{} or read access to exchange '{source}' with key '{key}'", self.text);
        Self { text, ..self }
    }

    /// Returns the reply text for channel.close or connection.close.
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

/// The queue or exchange to which an error refers.
#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    /// The name of a queue.
    Queue(&'a [u8]),
    /// The name of an exchange.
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
    pub fn description(&self) -> String {
        format!("{} '{}' in vhost '{VHOST}'", self.kind(), self.name())
    }

    /// Returns the error for a missing resource.
    pub fn not_found(&self) -> AmqpError {
        AmqpError::new(ReplyCode::NotFound, format!("no {}", self.description()))
    }

    pub(crate) fn reserved(&self) -> AmqpError {
        let name = self.name();
        let prefix = name.split_inclusive(['.', '/']).next().unwrap_or_default();
        let text = format!("{} name '{name}' contains reserved prefix '{prefix}*'", self.kind());
        AmqpError::new(ReplyCode::AccessRefused, text)
    }

    /// Returns the error for a publish to an internal exchange.
    pub fn internal(&self) -> AmqpError {
        let text = format!("cannot publish to internal {}", self.description());
        AmqpError::new(ReplyCode::AccessRefused, text)
    }

    /// Returns the error for an attempt to delete a system resource.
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

    /// Returns the error for a conflict with an exclusive consumer.
    pub fn in_exclusive_use(&self) -> AmqpError {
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

    /// Like [`Self::rejected`], for basic.get.
    pub(crate) fn get_rejected(&self, rejection: &RequestError) -> AmqpError {
        let error = if *rejection == RequestError::InUse {
            self.get_not_supported()
        } else if *rejection == RequestError::Reserved {
            self.not_for_streams("basic.get")
        } else {
            self.rejected(rejection)
        };
        error.with_method((basic::CLASS_ID, basic::Get::METHOD_ID))
    }

    /// Returns the error for basic.get on a quorum queue with a single active consumer.
    fn get_not_supported(&self) -> AmqpError {
        let text = format!(
            "cannot obtain access to locked {}. basic.get operations are not supported by quorum \
             queues with single active consumer",
            self.description()
        );
        AmqpError::new(ReplyCode::ResourceLocked, text)
    }

    /// Returns the error for an operation that stream queues do not have.
    pub(crate) fn not_for_streams(&self, operation: &str) -> AmqpError {
        not_implemented(format!(
            "{operation} not supported by stream queues {}",
            self.description()
        ))
    }

    /// Returns the error for a consumer of a stream queue without a prefetch count.
    pub(crate) fn needs_prefetch(&self) -> AmqpError {
        let text = format!("consumer prefetch count is not set for stream {}", self.description());
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    }

    /// Maps an error from the broker to an AMQP exception.
    pub fn rejected(&self, rejection: &RequestError) -> AmqpError {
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
            RequestError::Limit(_)
            | RequestError::OverQuota
            | RequestError::Exists
            | RequestError::Overlap(_)
            | RequestError::InvalidNumber
            | RequestError::Stream(_)
            | RequestError::Consumer(_) => {
                precondition(format!("{}: {rejection}", self.description()))
            }
            RequestError::TooLarge(limit) => too_large(None, *limit),
            // `with_user` completes this text.
            RequestError::PermissionDenied => AmqpError {
                denied: true,
                ..AmqpError::new(ReplyCode::AccessRefused, self.description())
            },

            // The remaining codes close the connection.
            RequestError::ResourceExhausted => AmqpError::new(
                ReplyCode::ResourceError,
                "insufficient disk space or memory; retry later",
            ),
            RequestError::StorageUnavailable => AmqpError::new(
                ReplyCode::ResourceError,
                "storage is unavailable; see the alarms of the server",
            ),
            RequestError::ShardUnavailable => {
                AmqpError::new(ReplyCode::ResourceError, rejection.to_string())
            }
            RequestError::UnknownOutcome => {
                AmqpError::new(ReplyCode::InternalError, rejection.to_string())
            }
            RequestError::DifferentQueue(_)
            | RequestError::DifferentExchange(_)
            | RequestError::OutOfRange
            | RequestError::Corrupt
            | RequestError::InvalidRecord(_)
            | RequestError::MissingKeys(_)
            | RequestError::UnsupportedFormat
            | RequestError::OutOfOrder
            | RequestError::Fenced
            | RequestError::Unmatched => AmqpError::new(
                ReplyCode::InternalError,
                format!("{}: {rejection:?}", self.description()),
            ),
        }
    }
}

/// Returns the error for a message that exceeds the size limit.
pub fn too_large(size: Option<u64>, limit: usize) -> AmqpError {
    let size = size.map_or_else(String::new, |size| format!(" {size}"));
    let text = format!("message size{size} is larger than configured max size {limit}");
    AmqpError::new(ReplyCode::PreconditionFailed, text)
}

/// Quotes a value for an `inequivalent arg` error.
pub(crate) fn quoted(value: impl std::fmt::Display) -> String {
    format!("'{value}'")
}

pub(crate) fn default_exchange() -> AmqpError {
    AmqpError::new(ReplyCode::AccessRefused, "operation not permitted on the default exchange")
}

/// Returns the error for a direct reply-to address that nobody consumes.
pub(crate) fn no_reply_consumer() -> AmqpError {
    AmqpError::new(ReplyCode::PreconditionFailed, "fast reply consumer does not exist")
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

/// Returns the error for a broker reply that does not fit the request.
pub fn unexpected_reply() -> AmqpError {
    AmqpError::new(ReplyCode::InternalError, "unexpected reply from the broker")
}
