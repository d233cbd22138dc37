//! Stores normal, FIFO and delayed messages, and dead letters.

use broker_api::{
    Bookmark, Call, FindPartition, InheritDenies, NewRecord, Original, PartitionRef, Publish,
    PublishExtras, Request, RequestError, StreamRequest, StreamViolation, WriteRecords,
    WriteTarget, Written,
};
use bytes::Bytes;
use model::limits::SizeLimit;
use model::record::Address;
use rocketmq_codec::stored::PROPERTIES_BYTES_MAX;
use rocketmq_codec::{DecodeError, compression};

use crate::client::Client;
use crate::connection::BrokerConnection;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::message::Message;
use crate::shared::Counter;
use crate::topic::{self, DEAD_LETTER_PREFIX, Topic};

/// Maximum number of messages in one request.
pub(crate) const BATCH_MESSAGES_MAX: usize = broker_api::WRITE_RECORDS_MAX;

/// Counts a message that exceeds a limit, and returns the error.
pub(crate) fn oversized(client: &Client, limit: SizeLimit) -> Error {
    client.buffers().oversized = Some(limit);
    Error::new(ErrorKind::TooLarge, format!("the message exceeds {limit}"))
}

/// Removes the compression that a client has applied to a body. The caller must charge the result.
pub(crate) fn decompress(client: &Client, body: &[u8]) -> Result<Bytes> {
    let limits = &client.peer.node.limits;
    if client.memory() > limits.max_request_bytes {
        return Err(Error::new(ErrorKind::Busy, "the connection has too many bytes in flight"));
    }
    compression::decompress(body, limits.max_message_bytes).map_err(|error| match error {
        DecodeError::TooLarge(_) => oversized(client, limits.message_limit()),
        DecodeError::Malformed(_) => error.into(),
    })
}

/// Checks the size of a body or a batch in bytes, as its producer has sent it.
pub(crate) fn check_body(client: &Client, size: usize) -> Result<()> {
    let bytes = client.shared.settings().max_body_bytes;
    match size <= bytes {
        true => Ok(()),
        false => Err(oversized(client, SizeLimit { bytes, setting: "rocketmq.max_body_bytes" })),
    }
}

/// Checks a message from a producer, which can ask for a delay of up to `max_delay_ms`.
pub(crate) fn check(client: &Client, message: &Message, max_delay_ms: u64) -> Result<()> {
    if delay_ms(client, message) > max_delay_ms {
        let message = format!(
            "the delivery time is more than {max_delay_ms} ms from now; raise rocketmq.max_delay"
        );
        return Err(Error::invalid(Argument::DeliveryTime, message));
    }

    let limits = &client.peer.node.limits;
    if message.body.len() > limits.max_message_bytes {
        return Err(oversized(client, limits.message_limit()));
    }

    let properties_bytes = prost::Message::encoded_len(message) - message.body.len();
    if properties_bytes > PROPERTIES_BYTES_MAX || message.properties.len() > limits.max_headers {
        let message =
            format!("the properties exceed {PROPERTIES_BYTES_MAX} bytes or limits.max_headers");
        return Err(Error::invalid(Argument::PropertiesSize, message));
    }
    Ok(())
}

/// Returns the address that producers of a topic publish to.
pub(crate) fn address(topic: &Topic) -> Result<Address> {
    if !topic.is_writable {
        let message = format!(
            "cannot send to topic {}: its stream captures other subjects than its name",
            topic.name
        );
        return Err(Error::invalid(Argument::Topic, message));
    }
    if topic.settings.denies_writes {
        let message = format!("cannot send to topic {}: it lacks the write permission", topic.name);
        return Err(Error::new(ErrorKind::Denied, message));
    }
    Ok(Address::shared(topic.subject.clone()))
}

pub(crate) fn failed(client: &Client, topic: &Topic, error: &RequestError) -> Error {
    if matches!(error, RequestError::NotFound | RequestError::Stream(StreamViolation::WrongStream))
    {
        topic::forget(client, &topic.name);
    }
    Error::rejected(format_args!("send to topic {}", topic.name), error)
}

/// Returns the milliseconds until a message is due.
pub(crate) fn delay_ms(client: &Client, message: &Message) -> u64 {
    let at_ms = message.system.deliver_at_ms.unwrap_or_default();
    at_ms.saturating_sub(client.now().unix_ms).max(0).unsigned_abs()
}

/// Returns the queue that the broker chooses for a message. Fails if the topic no longer exists or
/// the client cannot send to it.
pub(crate) async fn find_queue(client: &Client, topic: &Topic, message: &Message) -> Result<u32> {
    let find = FindPartition { to: address(topic)?, key: message.group.clone().map(Bytes::from) };
    match client.call(Call::find_partition(find)).await {
        Ok(found) if found.name == topic.stream => Ok(topic
            .settings
            .write_queues
            .map_or(found.partition, |count| found.partition % count.max(1))),
        Ok(_) => Err(failed(client, topic, &RequestError::NotFound)),
        Err(error) => Err(failed(client, topic, &error)),
    }
}

/// Stores a message in the queue that the broker chooses, which is the same for one message group.
/// Returns its offset, or 0 for a delayed message, which gets one when it is due.
pub(crate) async fn send(client: &Client, topic: &Topic, message: Message) -> Result<u64> {
    match topic.settings.write_queues {
        None => publish(client, topic, None, message).await,
        Some(_) => Box::pin(send_to_write_queue(client, topic, message)).await,
    }
}

/// Does the same for a topic whose producers use only some of its queues.
async fn send_to_write_queue(client: &Client, topic: &Topic, message: Message) -> Result<u64> {
    let queue = find_queue(client, topic, &message).await?;
    if delay_ms(client, &message) > 0 {
        return publish(client, topic, Some(queue), message).await;
    }
    let offsets = send_to_queue(client, topic, queue, vec![message]).await?;
    offsets.first().copied().ok_or_else(Error::internal)
}

/// Stores a message that enters the given queue when it is due.
pub(crate) async fn send_delayed(
    client: &Client,
    topic: &Topic,
    queue: u32,
    message: Message,
) -> Result<()> {
    publish(client, topic, Some(queue), message).await.map(drop)
}

/// Publishes a message to the subject of a topic. Returns its offset, or 0 if it is delayed.
async fn publish(
    client: &Client,
    topic: &Topic,
    delayed_partition: Option<u32>,
    message: Message,
) -> Result<u64> {
    let delay_ms = delay_ms(client, &message);
    if delay_ms > 0 {
        // Check that the topic still exists, because `topic` comes from a cache and the broker
        // accepts a delayed message for any subject.
        find_queue(client, topic, &message).await?;
    }

    let publish = Publish::new(address(topic)?, message.into_record());
    let extras = PublishExtras { delay_ms, delayed_partition, ..PublishExtras::default() }.into();
    let publish = Publish { extras, ..publish };

    match client.call(Call::publish_captured(publish)).await {
        Ok(Some(stored)) => Ok(stored.offset),
        Ok(None) if delay_ms > 0 => Ok(0),
        // No stream has captured the message, so the topic was deleted.
        Ok(None) => Err(failed(client, topic, &RequestError::NotFound)),
        Err(error) => Err(failed(client, topic, &error)),
    }
}

/// Returns the request that stores messages in one queue and changes a bookmark, atomically.
pub(crate) fn write_request(
    topic: &Topic,
    queue: u32,
    messages: Vec<Message>,
    bookmark: Option<Bookmark>,
) -> Result<Call<Written>> {
    let to = address(topic)?;
    let partition = PartitionRef { stream: topic.stream_ref(), partition: queue };
    let records =
        messages.into_iter().map(|message| NewRecord::new(to.clone(), message.into_record()));
    let target = WriteTarget::Publish(Some(partition));
    Ok(Call::write_records(WriteRecords { target, records: records.collect(), bookmark }))
}

/// Stores messages in one queue, atomically. Returns their offsets.
pub(crate) async fn send_to_queue(
    client: &Client,
    topic: &Topic,
    queue: u32,
    messages: Vec<Message>,
) -> Result<Vec<u64>> {
    match client.call(write_request(topic, queue, messages, None)?).await {
        Ok(written) => Ok(written.records.iter().map(|at| at.offset).collect()),
        Err(error) => Err(failed(client, topic, &error)),
    }
}

/// Makes the denies of the topics `from` cover a retry or dead-letter topic (ADR 161). It must precede
/// each copy, because a group can begin to consume a topic at any time.
pub(crate) async fn inherit_denies(client: &Client, to: &Topic, from: &[&str]) -> Result<()> {
    // A client can claim any original topic, but a name that is not valid has no messages.
    let streams = from.iter().filter_map(|name| topic::stream_of(name).ok());
    let others = streams.filter(|(stream, _)| *stream != to.stream);
    let originals = others.map(|(stream, _)| Original::Stream(stream, Vec::new())).collect();

    let request = InheritDenies { subject: to.subject.clone(), originals };
    let request = Request::Stream(StreamRequest::InheritDenies(Box::new(request)));
    client.call(request).await.map(drop).map_err(|error| failed(client, to, &error))
}

/// Copies a message of topic `from` to the dead-letter topic of a group.
pub(crate) async fn dead_letter(
    client: &Client,
    group: &str,
    from: &str,
    mut message: Message,
) -> Result<()> {
    let topic = topic::open(client, &[DEAD_LETTER_PREFIX, group].concat(), Some(1)).await?;
    let original = message.system.original_topic.get_or_insert_with(|| from.to_owned());
    inherit_denies(client, &topic, &[from, original]).await?;
    message.system.deliver_at_ms = None;
    message.system.delay_level = None;

    let id = message.id.clone();
    send(client, &topic, message).await?;
    client.shared.count(Counter::DeadLettered);
    client.warn(format_args!(
        "moved message {id:?} of topic {from} to {} after its last retry",
        topic.name
    ));
    Ok(())
}
