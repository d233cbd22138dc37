//! The errors of connections, sessions, links and rejected messages (AMQP 1.0 §2.8.14).

use amqp::rules::AmqpError;
use amqp_codec::ReplyCode;
use amqp10_codec::types::definitions::ErrorCondition;
pub(crate) use amqp10_codec::types::definitions::{AmqpError as Condition, Error};

/// The longest description in bytes. It lets an error fit into the smallest frame.
const DESCRIPTION_MAX: usize = 400;

pub(crate) fn error(condition: impl Into<ErrorCondition>, description: impl Into<String>) -> Error {
    let mut description: String = description.into();
    description.truncate(description.floor_char_boundary(DESCRIPTION_MAX));
    Error { condition: condition.into(), description: Some(description), info: None }
}

/// Converts an error of the rules that both versions of AMQP share.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other codes concern the frames of 0-9-1")]
pub(crate) fn from_shared(shared: AmqpError) -> Error {
    let condition = match shared.code {
        ReplyCode::NotFound => Condition::NotFound,
        ReplyCode::AccessRefused => Condition::UnauthorizedAccess,
        ReplyCode::ResourceLocked => Condition::ResourceLocked,
        ReplyCode::PreconditionFailed => Condition::PreconditionFailed,
        ReplyCode::SyntaxError => Condition::InvalidField,
        ReplyCode::ResourceError => Condition::ResourceLimitExceeded,
        ReplyCode::NotAllowed => Condition::NotAllowed,
        ReplyCode::NotImplemented => Condition::NotImplemented,
        _ => Condition::InternalError,
    };
    error(condition, shared.text)
}

pub(crate) fn invalid_field(text: impl Into<String>) -> AmqpError {
    AmqpError::new(ReplyCode::SyntaxError, text)
}

pub(crate) fn not_implemented(text: impl Into<String>) -> AmqpError {
    AmqpError::new(ReplyCode::NotImplemented, text)
}
