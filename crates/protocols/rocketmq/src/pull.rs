//! Reads messages at offsets that the client chooses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use broker_api::{
    Call, GetRecords, PartitionOffset, Read, RecordSelector, Request, RequestError, SessionRequest,
    StartPosition, Tail, TailBatch,
};
use model::filter::{Filter, WildcardScope};

use crate::client::Client;
use crate::commands::{self, Command, GroupSettings};
use crate::connection::{BrokerConnection, Connection, lock};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::MessageFilter;
use crate::message::StoredMessage;
use crate::shared::Counter;
use crate::topic::Topic;

/// The memory of a connection in bytes above which it keeps no messages for its next pulls.
const READ_AHEAD_BYTES_MAX: usize = 4 << 20;

/// Messages that were read from an offset on. A read returns more than a client asks for.
#[derive(Default)]
pub(crate) struct ReadAhead {
    from: u64,
    messages: VecDeque<(PartitionOffset, Arc<broker_api::Message>)>,
    /// The offset after the read.
    end: u64,
}

/// A request for the messages of one queue.
pub(crate) struct Pull<'a> {
    pub(crate) group: &'a str,
    pub(crate) topic: &'a Topic,
    pub(crate) queue: u32,
    pub(crate) offset: u64,
    pub(crate) filter: &'a MessageFilter,
    pub(crate) messages_max: usize,
    /// The time until which the request waits for a message.
    pub(crate) deadline: Instant,
}

/// Checks that the client can consume as a group.
pub(crate) async fn authorize(client: &Client, group: &str) -> Result<()> {
    if lock(&client.cache).groups.get(client.now(), group).is_none() {
        commands::for_group::<GroupSettings>(
            client.broker(),
            group,
            &Command::Open { stream: None },
        )
        .await?;
        lock(&client.cache).groups.insert(client, group.to_owned(), (), 0);
    }
    Ok(())
}

/// Checks that the client can consume all messages of a topic. Only such a client can move a group,
/// because a pull omits the denied messages, and the other members would lose them.
pub(crate) async fn authorize_all_messages(
    client: &impl BrokerConnection,
    topic: &Topic,
) -> Result<()> {
    let read = Call::read(Read::permission_check([topic.stream_ref()]));
    let outcomes = client.call(read).await;
    let checked = outcomes.and_then(|all| all.into_iter().try_for_each(|it| it.authorization()));
    checked.map_err(|error| {
        Error::rejected(format_args!("read all messages of topic {}", topic.name), &error)
    })
}

fn failed(topic: &Topic, error: &RequestError) -> Error {
    Error::rejected(format_args!("read topic {}", topic.name), error)
}

/// Resolves a start position, or waits for the messages at offsets. Dropping the future cancels it.
pub(crate) async fn tail(
    connection: &Connection,
    topic: &Topic,
    from: StartPosition,
) -> Result<TailBatch> {
    /// Cancels the request if the future is dropped before the reply.
    struct CancelOnDrop<'a> {
        connection: &'a Connection,
        subscription: Option<u32>,
    }
    impl Drop for CancelOnDrop<'_> {
        fn drop(&mut self) {
            if let Some(number) = self.subscription {
                self.connection.send_oneway(Request::Session(SessionRequest::Unsubscribe(number)));
            }
        }
    }

    let number = connection.next_subscription();
    let filter = Filter::everything(WildcardScope::All);
    let request = Tail { number, stream: topic.stream_ref(), filter, from, known_partitions: None };

    let mut pending = CancelOnDrop { connection, subscription: Some(number) };
    let reply = connection.call(Call::tail(request)).await;
    // The request has ended, so the guard has nothing to cancel.
    pending.subscription.take();
    reply.map_err(|error| failed(topic, &error))
}

/// Returns the next matching messages, and the offset at which the next pull continues. The result
/// is empty at the deadline.
pub(crate) async fn pull(client: &Client, pull: &Pull<'_>) -> Result<(Vec<StoredMessage>, u64)> {
    let Pull { group, topic, queue, mut offset, .. } = *pull;
    let key = (group.to_owned(), topic.name.clone(), queue);
    // A read can return more messages than a pull takes, and the rest is cached. Use it if this
    // pull continues where the last one ended.
    let read_ahead = lock(&client.cache).read_ahead.remove(client.now(), &key);
    let mut read_ahead =
        read_ahead.filter(|read_ahead| read_ahead.from == offset).unwrap_or_default();

    let mut found = Vec::new();
    while found.is_empty() {
        if read_ahead.messages.is_empty() {
            let from = StartPosition::Offsets(vec![PartitionOffset { partition: queue, offset }]);
            let Some(batch) =
                client.until(pull.deadline, tail(client, topic, from)).await.transpose()?
            else {
                break;
            };
            read_ahead.end = batch.next_offsets.first().ok_or_else(Error::internal)?.offset;
            read_ahead.messages = batch.messages.into();
        }

        while found.len() < pull.messages_max
            && let Some((position, message)) = read_ahead.messages.pop_front()
        {
            let stored = StoredMessage::of(&topic.stream, queue, position.offset, &message.record);
            match pull.filter.matches(&stored.message) {
                true => found.push(stored),
                false => client.shared.count(Counter::Filtered),
            }
        }
        offset =
            read_ahead.messages.front().map_or(read_ahead.end, |(position, _)| position.offset);
    }

    if !read_ahead.messages.is_empty() && client.memory() < READ_AHEAD_BYTES_MAX {
        let bytes = read_ahead.messages.iter().map(|(_, message)| message.memory()).sum();
        read_ahead.from = offset;
        lock(&client.cache).read_ahead.insert(client, key, read_ahead, bytes);
    }
    Ok((found, offset))
}

/// Returns the message at an offset.
pub(crate) async fn get(
    client: &Client,
    topic: &Topic,
    queue: u32,
    offset: u64,
) -> Result<StoredMessage> {
    let stream = topic.stream_ref();
    let selector = RecordSelector::Offset(offset);
    let get =
        GetRecords { stream, partition: queue, selector, batch: None, max_bytes: 1, direct: false };
    let found = match client.call(Call::get_records(get)).await {
        Ok(found) => found.records.into_iter().next(),
        Err(RequestError::NotFound | RequestError::OutOfRange) => None,
        Err(error) => return Err(failed(topic, &error)),
    };

    let Some(found) = found else {
        let message =
            format!("queue {queue} of topic {} has no message at offset {offset}", topic.name);
        return Err(Error::new(ErrorKind::NotFound, message));
    };
    Ok(StoredMessage::of(&topic.stream, queue, offset, &found.record))
}
