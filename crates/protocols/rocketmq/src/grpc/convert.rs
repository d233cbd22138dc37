//! Converts messages, names and errors to and from their gRPC forms.

use md5::{Digest as _, Md5};
use rocketmq_codec::grpc::{
    self, DeadLetterQueue, Digest, Duration, Property, Resource, Status, SystemProperties,
};

use super::checks;
use crate::client::Client;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::message::{Message, StoredMessage, SystemFields};
use crate::produce;
use crate::topic::{DEAD_LETTER_PREFIX, RETRY_PREFIX};

/// The values of `MessageType`.
pub(super) const NORMAL: i32 = 1;
pub(super) const FIFO: i32 = 2;
pub(super) const DELAY: i32 = 3;
pub(super) const TRANSACTION: i32 = 4;
/// The values of `Encoding`.
const IDENTITY: i32 = 1;
const GZIP: i32 = 2;
/// The `DigestType` that Apache RocketMQ sends, and that all clients therefore spell alike.
const MD5: i32 = 2;
/// The values of `Code` that are not errors of the core.
pub(super) const OK: i32 = 20_000;
pub(super) const MULTIPLE_RESULTS: i32 = 30_000;
pub(super) const MESSAGE_NOT_FOUND: i32 = 40_401;

pub(super) fn status(code: i32) -> Option<Status> {
    Some(Status { code, message: String::new() })
}

/// Converts an error. The numbers are the values of `Code` in the protocol definition.
pub(super) fn failure(error: Error) -> Status {
    let code = match error.kind {
        ErrorKind::Invalid(Argument::Topic) => 40_002,
        ErrorKind::Invalid(Argument::Group) => 40_003,
        ErrorKind::Invalid(Argument::Tag) => 40_004,
        ErrorKind::Invalid(Argument::Key) => 40_005,
        ErrorKind::Invalid(Argument::MessageGroup) => 40_006,
        ErrorKind::Invalid(Argument::Property) => 40_007,
        ErrorKind::Invalid(Argument::Transaction) => 40_008,
        ErrorKind::Invalid(Argument::MessageId) => 40_009,
        ErrorKind::Invalid(Argument::DeliveryTime) => 40_012,
        ErrorKind::Invalid(Argument::EmptyBody) => 41_302,
        ErrorKind::Invalid(Argument::PropertiesSize) => 43_101,
        ErrorKind::Invalid(Argument::Filter) => 40_010,
        ErrorKind::Invalid(Argument::InvisibleTime) => 40_011,
        ErrorKind::Invalid(Argument::Receipt) => 40_013,
        ErrorKind::Invalid(Argument::Message | Argument::Other) | ErrorKind::Conflict => 40_000,
        ErrorKind::Unauthenticated => 40_100,
        ErrorKind::Denied => 40_300,
        ErrorKind::NotFound => 40_400,
        ErrorKind::TopicNotFound => 40_402,
        ErrorKind::TooLarge => 41_301,
        ErrorKind::Busy => 42_900,
        ErrorKind::Unavailable => 50_001,
        ErrorKind::Unsupported => 50_500,
    };
    Status { code, message: error.message }
}

/// Returns the status of a response from those of its entries.
pub(super) fn overall<'a>(mut statuses: impl Iterator<Item = &'a Status>) -> Option<Status> {
    let Some(first) = statuses.next() else { return status(OK) };
    if statuses.all(|other| other.code == first.code) {
        Some(first.clone())
    } else {
        status(MULTIPLE_RESULTS)
    }
}

/// Returns the name of a topic or group. A namespace is a prefix, as in the remoting protocol.
pub(super) fn name_of(resource: Option<&Resource>) -> String {
    let Some(Resource { resource_namespace: namespace, name }) = resource else {
        return String::new();
    };
    if namespace.is_empty() {
        return name.clone();
    }
    let prefix = [RETRY_PREFIX, DEAD_LETTER_PREFIX]
        .into_iter()
        .find(|prefix| name.starts_with(prefix))
        .unwrap_or_default();
    format!("{prefix}{namespace}%{}", &name[prefix.len()..])
}

/// Converts and checks the message of a producer.
pub(super) fn from_producer(client: &Client, sent: grpc::Message) -> Result<Message> {
    let system = sent.system_properties.unwrap_or_default();
    if system.message_type > TRANSACTION {
        return Err(Error::new(
            ErrorKind::Unsupported,
            "lite and priority messages are not supported",
        ));
    }
    produce::check_body(client, sent.body.len())?;
    checks::check(&system, &sent.user_properties, &sent.body)?;

    let body = match system.body_encoding {
        GZIP => produce::decompress(client, &sent.body)?,
        _ => sent.body,
    };
    let message = Message {
        id: system.message_id,
        tag: system.tag.filter(|tag| !tag.is_empty()),
        keys: (!system.keys.is_empty()).then(|| system.keys.join(" ")),
        group: system.message_group.filter(|group| !group.is_empty()),
        properties: sent
            .user_properties
            .into_iter()
            .map(|entry| (entry.name, entry.value))
            .collect(),
        body,
        system: SystemFields {
            born_ms: system.born_timestamp.map_or(0, Duration::ms),
            born_host: system.born_host,
            deliver_at_ms: system.delivery_timestamp.map(Duration::ms),
            // A producer group marks a message as transactional. That of gRPC has no name.
            producer_group: (system.message_type == TRANSACTION).then(String::new),
            trace_context: system.trace_context,
            ..SystemFields::default()
        },
    };

    produce::check(client, &message, client.shared.settings().max_grpc_delay_ms)?;
    Ok(message)
}

/// Converts a message for a client that knows its topic as `topic`. `delivery` has the fields of
/// the delivery.
pub(super) fn for_client(
    topic: Resource,
    stored: StoredMessage,
    delivery: SystemProperties,
) -> grpc::Message {
    let Message { id, tag, keys, group, properties, body, system } = stored.message;
    let message_type = match (&system.producer_group, system.deliver_at_ms, &group) {
        (Some(_), ..) => TRANSACTION,
        (None, Some(_), _) => DELAY,
        (None, None, Some(_)) => FIFO,
        (None, None, None) => NORMAL,
    };

    let checksum = format!("{:032X}", u128::from_be_bytes(Md5::digest(&body).into()));
    let system = SystemProperties {
        tag,
        keys: keys.iter().flat_map(|keys| keys.split_whitespace()).map(str::to_owned).collect(),
        dead_letter_queue: system
            .original_topic
            .map(|topic| DeadLetterQueue { topic, message_id: id.clone() }),
        message_id: id,
        body_digest: Some(Digest { kind: MD5, checksum }),
        body_encoding: IDENTITY,
        message_type,
        born_timestamp: Some(Duration::from_ms(system.born_ms)),
        born_host: system.born_host,
        store_timestamp: Some(Duration::from_ms(stored.stored_ms)),
        delivery_timestamp: system.deliver_at_ms.map(Duration::from_ms),
        queue_id: stored.queue.cast_signed(),
        queue_offset: Some(stored.offset),
        message_group: group,
        trace_context: system.trace_context,
        ..delivery
    };

    let user_properties =
        properties.into_iter().map(|(name, value)| Property { name, value }).collect();
    grpc::Message { topic: Some(topic), user_properties, system_properties: Some(system), body }
}
