//! Transactional messages (ADR 84).
//!
//! A half message is a bookmark on disk, so no consumer sees it. The commit appends the message
//! and deletes the bookmark in one write, so a repeated commit has no effect. The coordinator only
//! keeps the index from which it asks producers for missing outcomes.
//!
//! A *half message* is one whose transaction is still open. A *bookmark* is a versioned key and
//! value that can be written atomically with a partition's records. A *check* asks a producer for
//! the outcome.

use std::sync::Arc;

use broker_api::{
    Bookmark, Call, PartitionRef, ReadBookmark, RequestError, StreamViolation, log_client,
};
use bytes::Bytes;
use model::limits::{STREAM_SIZE_SETTING, SizeLimit};
use prost::Message as _;

use crate::client::Client;
use crate::commands::{self, Command, Queue, Transaction};
use crate::connection::BrokerConnection;
use crate::error::{Argument, Error, Result};
use crate::message::{Message, StoredMessage};
use crate::produce;
use crate::shared::Counter;
use crate::topic::{self, Topic};

/// The time after which a transaction is first checked, in milliseconds, as in Apache RocketMQ.
const FIRST_CHECK_MS: i64 = 6_000;
/// The earliest first check that a producer can ask for, in milliseconds.
const FIRST_CHECK_MS_MIN: i64 = 1_000;
/// The latest first check that a producer can ask for, in milliseconds.
const FIRST_CHECK_MS_MAX: i64 = 24 * 3_600_000;
/// The number of checks without an outcome after which a half message is discarded.
const CHECKS_MAX: u32 = 15;

/// An open transaction with its half message.
pub(crate) struct HalfMessage {
    pub(crate) id: u64,
    pub(crate) topic: Arc<Topic>,
    pub(crate) stored: StoredMessage,
}

/// Returns the name of the producers that can be asked for the outcome of a transaction. `scope` is
/// a producer group or a topic. The name includes the user, so that no other user gets the checks.
pub(crate) fn owner(client: &Client, scope: &str) -> String {
    format!("{scope} {}", client.user())
}

fn bookmark_key(id: u64) -> Bytes {
    format!("rocketmq/transaction/{id:016x}").into()
}

/// Stores a half message and returns the id of its transaction. The first check follows after
/// `check_after_ms`. Without a `queue`, the message group selects one.
pub(crate) async fn begin(
    client: &Client,
    topic: &Topic,
    queue: Option<u32>,
    owner: String,
    check_after_ms: Option<i64>,
    message: Message,
) -> Result<u64> {
    if produce::delay_ms(client, &message) > 0 {
        return Err(Error::invalid(Argument::Message, "a transactional message cannot be delayed"));
    }
    if check_after_ms.is_some_and(|ms| ms > FIRST_CHECK_MS_MAX) {
        let message = "the first check of a transaction must be within 24 hours";
        return Err(Error::invalid(Argument::Message, message));
    }
    if let Some(bytes) = topic.max_message_bytes.filter(|max| message.body.len() > *max) {
        // Drop the topic from the cache, so that the next attempt sees a raised limit.
        topic::forget(client, &topic.name);
        return Err(produce::oversized(client, SizeLimit { bytes, setting: STREAM_SIZE_SETTING }));
    }

    // This request checks the permission that the commit needs, so a given queue does not skip it.
    let chosen_queue = produce::find_queue(client, topic, &message).await?;
    let queue = queue.unwrap_or(chosen_queue);

    // Clients read the id as a positive 64-bit number.
    let id = u64::try_from(client.random() >> 65).unwrap_or_default();
    let check_after_ms = check_after_ms.unwrap_or(FIRST_CHECK_MS).max(FIRST_CHECK_MS_MIN);
    let due_ms = client.now().unix_ms.saturating_add(check_after_ms);
    let open = Transaction {
        topic: topic.name.clone(),
        queue: Queue::new(&topic.stream, queue),
        owner,
        due_ms,
        is_committed: false,
    };
    let begin = Command::Begin(id, open);

    // Register the transaction with the coordinator first, so that every stored half message gets
    // checked.
    commands::for_connection::<()>(client.broker(), &begin).await.inspect_err(|error| {
        client.shared.count(Counter::Refused);
        client.warn(format_args!("failed to begin a transaction: {error}"));
    })?;

    let value = Some(message.encode_to_vec().into());
    let bookmark = Bookmark {
        key: bookmark_key(id),
        value,
        // The bookmark must not exist yet.
        expected_version: Some(0),
        is_on_disk: true,
        entries: Vec::new(),
    };
    let write = produce::write_request(topic, queue, Vec::new(), Some(bookmark))?;
    if let Err(error) = client.call(write).await {
        forget(client, id).await;
        return Err(produce::failed(client, topic, &error));
    }
    Ok(id)
}

/// Removes a transaction from the index. After a failure, a later check finds no half message and
/// tries again.
async fn forget(client: &Client, id: u64) {
    let _ = commands::for_connection::<()>(client.broker(), &Command::Forget(id)).await;
}

/// Reads a half message. Returns `None` if its transaction has ended.
async fn read(client: &Client, id: u64, open: &Transaction) -> Result<Option<HalfMessage>> {
    let topic = topic::open(client, &open.topic, None).await?;
    let queue = open.queue.queue;
    let partition = PartitionRef { stream: topic.stream_ref(), partition: queue };
    let reply = client
        .call(Call::read_bookmark(ReadBookmark {
            partition,
            key: bookmark_key(id),
            entries_from: None,
        }))
        .await;
    let found = reply.map_err(|error| produce::failed(client, &topic, &error))?;
    let Some(found) = found else { return Ok(None) };

    let message = Message::decode(found.value).map_err(|_| Error::internal())?;
    let stored = StoredMessage { stored_ms: message.system.born_ms, message, queue, offset: 0 };
    Ok(Some(HalfMessage { id, topic, stored }))
}

/// Commits or discards a half message, and counts that as `outcome`.
async fn resolve(
    client: &Client,
    HalfMessage { id, topic, stored }: HalfMessage,
    outcome: Counter,
) -> Result<()> {
    let messages =
        if matches!(outcome, Counter::Committed) { vec![stored.message] } else { Vec::new() };
    // The write also deletes the half message. `begin` has stored it once, as version 1 of a
    // bookmark, so the write fails if another request has already deleted it.
    let bookmark = Bookmark {
        key: bookmark_key(id),
        value: None,
        expected_version: Some(1),
        is_on_disk: true,
        entries: Vec::new(),
    };

    let write = produce::write_request(&topic, stored.queue, messages, Some(bookmark))?;
    match client.call(write).await {
        Ok(_) => client.shared.count(outcome),
        Err(RequestError::Stream(StreamViolation::WrongBookmark)) => {
            return Err(Error::invalid(
                Argument::Transaction,
                "another request is ending the transaction",
            ));
        }
        Err(error) => return Err(produce::failed(client, &topic, &error)),
    }

    forget(client, id).await;
    Ok(())
}

/// Ends a transaction. It is not an error if it has already ended.
pub(crate) async fn end(client: &Client, id: u64, commits: bool) -> Result<()> {
    let open: Option<Transaction> =
        commands::for_connection(client.broker(), &Command::Find(id)).await?;
    let Some(open) = open else { return Ok(()) };
    let Some(half) = read(client, id, &open).await? else { return Ok(()) };
    if !commits && !open.is_committed {
        return resolve(client, half, Counter::RolledBack).await;
    }

    let committed = resolve(client, half, Counter::Committed).await;
    if committed.is_err() && !open.is_committed {
        // A classic producer gets no response, so the outcome must not be forgotten.
        let update = Command::Begin(id, Transaction { is_committed: true, ..open });
        commands::for_connection::<()>(client.broker(), &update).await?;
    }
    committed
}

/// Handles a transaction whose check is due. Returns its half message if a producer must be asked
/// for the outcome. Otherwise it completes a decided commit, discards a message that has had all
/// its checks, or forgets a transaction that has no message.
pub(crate) async fn check(
    client: &Client,
    id: u64,
    transaction: &Transaction,
    check_number: u32,
) -> Option<HalfMessage> {
    let result = match read(client, id, transaction).await {
        Ok(Some(half)) if transaction.is_committed => {
            resolve(client, half, Counter::Committed).await
        }
        Ok(Some(half)) if check_number <= CHECKS_MAX => {
            client.shared.count(Counter::Checked);
            return Some(half);
        }
        Ok(Some(half)) => {
            let message = &half.stored.message.id;
            let topic = &transaction.topic;
            log_client!(
                WARN,
                client.logged_client(),
                "discarding transactional message {message:?} of topic {topic} after {CHECKS_MAX} checks without an outcome"
            );
            resolve(client, half, Counter::Abandoned).await
        }
        // No half message is stored. Keep the transaction at the first check, because the write can
        // still be in flight. Forget it at a later one.
        Ok(None) if check_number == 1 => Ok(()),
        Ok(None) => commands::for_connection(client.broker(), &Command::Forget(id)).await,
        Err(error) => Err(error),
    };

    if let Err(error) = result {
        client.warn(format_args!("failed to check a transaction: {error}"));
    }
    None
}
