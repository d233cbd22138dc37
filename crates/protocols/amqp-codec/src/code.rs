//! Reply codes (AMQP 0-9-1 §1.2, "Constants") and the names with which RabbitMQ prefixes reply
//! texts.

use strum::IntoStaticStr;

/// The reason why a message was returned or a channel or connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, IntoStaticStr)]
#[repr(u16)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum ReplyCode {
    /// The operation succeeded.
    #[strum(serialize = "OK")]
    Success = 200,
    /// A mandatory message could not be routed to any queue.
    NoRoute = 312,
    /// An operator closed the connection.
    ConnectionForced = 320,
    /// The client does not have permission to access the resource.
    AccessRefused = 403,
    /// The resource does not exist.
    NotFound = 404,
    /// Another connection has exclusive access to the resource.
    ResourceLocked = 405,
    /// A precondition of the method does not hold.
    PreconditionFailed = 406,
    /// The frame could not be decoded.
    FrameError = 501,
    /// A field holds an illegal value.
    SyntaxError = 502,
    /// An invalid sequence of methods.
    CommandInvalid = 503,
    /// A channel that is not open, or is open already.
    ChannelError = 504,
    /// A frame that was not expected at this point.
    UnexpectedFrame = 505,
    /// The server lacks the resources to complete the method.
    ResourceError = 506,
    /// The operation is prohibited by the server.
    NotAllowed = 530,
    /// The feature is not implemented.
    NotImplemented = 540,
    /// The server had an internal error.
    InternalError = 541,
}

impl ReplyCode {
    /// Returns the wire value.
    pub const fn number(self) -> u16 {
        self as u16
    }

    /// Returns the name that precedes the dash in a reply text.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns `true` if the code closes the connection, and `false` if it closes at most the
    /// channel.
    pub const fn is_hard(self) -> bool {
        match self {
            Self::Success
            | Self::NoRoute
            | Self::AccessRefused
            | Self::NotFound
            | Self::ResourceLocked
            | Self::PreconditionFailed => false,
            Self::ConnectionForced
            | Self::FrameError
            | Self::SyntaxError
            | Self::CommandInvalid
            | Self::ChannelError
            | Self::UnexpectedFrame
            | Self::ResourceError
            | Self::NotAllowed
            | Self::NotImplemented
            | Self::InternalError => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_errors_close_the_channel_and_hard_errors_the_connection() {
        assert!(!ReplyCode::NotFound.is_hard());
        assert!(!ReplyCode::PreconditionFailed.is_hard());
        assert!(ReplyCode::ConnectionForced.is_hard());
        assert!(ReplyCode::NotImplemented.is_hard());
        assert_eq!(ReplyCode::NotImplemented.number(), 540);
        assert_eq!(ReplyCode::AccessRefused.name(), "ACCESS_REFUSED");
    }
}
