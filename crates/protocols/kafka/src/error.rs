//! Maps broker errors to Kafka error codes. The code determines whether a client retries.

use broker_api::{RequestError, StreamRef, StreamViolation};
use kafka_codec::ErrorCode;

/// Returns the code for a rejected read, write or lookup of a stream.
///
/// The result is never `UNKNOWN_SERVER_ERROR`, which many clients treat as fatal.
pub(crate) fn code(error: &RequestError, stream: &StreamRef) -> ErrorCode {
    match error {
        RequestError::NotFound | RequestError::InvalidNumber => unknown_topic(stream),
        RequestError::Exists => ErrorCode::TopicAlreadyExists,
        // Kafka has this code for names that collide. Frameworks would take TOPIC_ALREADY_EXISTS
        // for success, and Java clients would keep waiting for the topic's metadata.
        RequestError::InvalidName
        | RequestError::Overlap(_)
        | RequestError::Stream(StreamViolation::NameOfOtherProtocol) => {
            ErrorCode::InvalidTopicException
        }
        RequestError::TooLarge(_) => ErrorCode::MessageTooLarge,
        RequestError::OutOfRange => ErrorCode::OffsetOutOfRange,
        RequestError::Corrupt => ErrorCode::CorruptMessage,
        RequestError::InvalidRecord(_) | RequestError::MissingKeys(_) => ErrorCode::InvalidRecord,
        RequestError::UnsupportedFormat => ErrorCode::UnsupportedForMessageFormat,
        RequestError::OutOfOrder => ErrorCode::OutOfOrderSequenceNumber,
        RequestError::Fenced => ErrorCode::InvalidProducerEpoch,
        RequestError::ResourceExhausted | RequestError::StorageUnavailable => {
            ErrorCode::KafkaStorageError
        }
        RequestError::ShardUnavailable => ErrorCode::NotLeaderOrFollower,
        RequestError::UnknownOutcome => ErrorCode::RequestTimedOut,
        RequestError::Stream(StreamViolation::Timestamp) => ErrorCode::InvalidTimestamp,
        RequestError::Stream(StreamViolation::TooFewReplicas) => ErrorCode::NotEnoughReplicas,
        RequestError::Stream(StreamViolation::OpenTransaction) => ErrorCode::InvalidTxnState,
        RequestError::PermissionDenied => ErrorCode::TopicAuthorizationFailed,
        RequestError::DifferentQueue(_)
        | RequestError::DifferentExchange(_)
        | RequestError::Locked
        | RequestError::InUse
        | RequestError::NotEmpty
        | RequestError::Reserved
        | RequestError::Limit(_)
        | RequestError::OverQuota
        | RequestError::Stream(_)
        | RequestError::Consumer(_)
        | RequestError::Unmatched => ErrorCode::PolicyViolation,
    }
}

/// Returns the code for a rejected stream creation.
pub(crate) fn declare_code(error: &RequestError, stream: &StreamRef) -> ErrorCode {
    if *error == RequestError::InvalidNumber {
        ErrorCode::InvalidPartitions
    } else {
        config_code(error, stream)
    }
}

/// Returns the code for a rejected change of a stream's settings.
pub(crate) fn config_code(error: &RequestError, stream: &StreamRef) -> ErrorCode {
    if matches!(error, RequestError::InvalidNumber | RequestError::InvalidRecord(_)) {
        ErrorCode::InvalidConfig
    } else {
        code(error, stream)
    }
}

/// Returns an error message if the error has details that the code does not convey.
pub(crate) fn message(error: &RequestError) -> Option<String> {
    match error {
        RequestError::InvalidRecord(detail) => Some((*detail).to_owned()),
        RequestError::Limit(_)
        | RequestError::OverQuota
        | RequestError::MissingKeys(_)
        | RequestError::Stream(_)
        | RequestError::ShardUnavailable
        | RequestError::UnknownOutcome => Some(error.to_string()),
        RequestError::Overlap(other) => Some(format!(
            "the topic collides with stream {}, which already stores its subject; read that \
             stream, choose another name, or set security.separate_protocols",
            String::from_utf8_lossy(other)
        )),
        RequestError::TooLarge(bytes) => {
            Some(format!("the message exceeds the limit of {bytes} bytes"))
        }
        RequestError::ResourceExhausted => {
            Some("insufficient disk space or memory; retry later".to_owned())
        }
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
        | RequestError::Consumer(_)
        | RequestError::Unmatched => None,
    }
}

/// Returns the code for a topic that does not exist, depending on whether it was requested by name
/// or by ID.
pub(crate) fn unknown_topic(stream: &StreamRef) -> ErrorCode {
    match stream {
        StreamRef::Name(_) => ErrorCode::UnknownTopicOrPartition,
        StreamRef::Id(_) => ErrorCode::UnknownTopicId,
    }
}
