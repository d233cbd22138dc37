//! What a refusal is called in Kafka: the code decides whether a client retries or gives up.

use kafka_codec::ErrorCode;
use protocol::{Reply, RequestError, StreamRef};

/// The code of a refusal to read, write or describe a stream.
///
/// Never `UNKNOWN_SERVER_ERROR`, which is fatal to many clients.
pub(crate) fn code(error: &RequestError, stream: &StreamRef) -> ErrorCode {
    match error {
        RequestError::NotFound | RequestError::InvalidNumber => unknown_topic(stream),
        RequestError::Exists => ErrorCode::TopicAlreadyExists,
        // In Metadata this ends the waiting of Java's clients; TOPIC_ALREADY_EXISTS does not.
        RequestError::InvalidName | RequestError::Overlap(_) => ErrorCode::InvalidTopicException,
        RequestError::TooLarge(_) => ErrorCode::MessageTooLarge,
        RequestError::OutOfRange => ErrorCode::OffsetOutOfRange,
        RequestError::Corrupt => ErrorCode::CorruptMessage,
        RequestError::InvalidRecord(_) => ErrorCode::InvalidRecord,
        RequestError::UnsupportedFormat => ErrorCode::UnsupportedForMessageFormat,
        RequestError::OutOfOrder => ErrorCode::OutOfOrderSequenceNumber,
        RequestError::Fenced => ErrorCode::InvalidProducerEpoch,
        RequestError::ResourceExhausted | RequestError::StorageUnavailable => {
            ErrorCode::KafkaStorageError
        }
        RequestError::PermissionDenied => ErrorCode::TopicAuthorizationFailed,
        RequestError::DifferentQueue(_)
        | RequestError::DifferentExchange(_)
        | RequestError::Locked
        | RequestError::InUse
        | RequestError::NotEmpty
        | RequestError::Reserved
        | RequestError::Limit(_)
        | RequestError::OverQuota
        | RequestError::Unmatched => ErrorCode::PolicyViolation,
    }
}

/// The code of a refusal to make a stream.
pub(crate) fn declare_code(error: &RequestError, stream: &StreamRef) -> ErrorCode {
    if *error == RequestError::InvalidNumber {
        ErrorCode::InvalidPartitions
    } else if matches!(error, RequestError::Overlap(_)) {
        ErrorCode::TopicAlreadyExists
    } else {
        code(error, stream)
    }
}

/// The code of a refusal to change what a stream keeps.
pub(crate) fn config_code(error: &RequestError, stream: &StreamRef) -> ErrorCode {
    if *error == RequestError::InvalidNumber {
        ErrorCode::InvalidConfig
    } else {
        code(error, stream)
    }
}

/// More than the code says, where there is more.
pub(crate) fn message(error: &RequestError) -> Option<String> {
    match error {
        RequestError::InvalidRecord(detail) => Some((*detail).to_owned()),
        RequestError::Limit(_) | RequestError::OverQuota => Some(error.to_string()),
        RequestError::Overlap(other) => {
            Some(format!("the topic {} holds this subject", String::from_utf8_lossy(other)))
        }
        RequestError::TooLarge(bytes) => Some(format!("larger than {bytes} bytes")),
        RequestError::ResourceExhausted => Some("no room is left for now".to_owned()),
        RequestError::NotFound
        | RequestError::Exists
        | RequestError::DifferentQueue(_)
        | RequestError::DifferentExchange(_)
        | RequestError::InvalidName
        | RequestError::Locked
        | RequestError::InUse
        | RequestError::NotEmpty
        | RequestError::Reserved
        | RequestError::OutOfRange
        | RequestError::Corrupt
        | RequestError::UnsupportedFormat
        | RequestError::OutOfOrder
        | RequestError::Fenced
        | RequestError::InvalidNumber
        | RequestError::StorageUnavailable
        | RequestError::PermissionDenied
        | RequestError::Unmatched => None,
    }
}

/// There is no such stream, by name or by id.
pub(crate) fn unknown_topic(stream: &StreamRef) -> ErrorCode {
    match stream {
        StreamRef::Name(_) => ErrorCode::UnknownTopicOrPartition,
        StreamRef::Id(_) => ErrorCode::UnknownTopicId,
    }
}

/// The refusal in a reply that is not what was asked for. Any other reply is a mistake of the
/// broker; the client is told something that it retries.
pub(crate) fn from_reply(reply: Reply) -> RequestError {
    if let Reply::Error(error) = reply {
        error
    } else {
        debug_assert!(false, "the wrong reply: {reply:?}");
        RequestError::StorageUnavailable
    }
}
