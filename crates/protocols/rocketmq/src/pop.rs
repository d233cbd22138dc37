//! Consumption with an invisibility time and individual acknowledgements, which RocketMQ calls POP.
//! A group has one shared consumer in each queue of a topic.
//!
//! A *shared consumer* is the broker's record of the delivered and acknowledged messages. It
//! delivers a message again after its *acknowledgement wait*, which acts as the invisibility time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    AckOutcome, Call, ConsumerConfig, ConsumerError, ConsumerName, ConsumerOperation,
    ConsumerOutput, ConsumerStart, DeliveryMode, PullConfig, PullEnd, PullRequest, PutMode,
    RequestError, StartPosition, WAITING_PULLS_MAX,
};
use futures_util::future::try_join_all;

use crate::client::Client;
use crate::commands::{self, Command, GroupSettings};
use crate::connection::{BrokerConnection, Charge, lock};
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::filter::MessageFilter;
use crate::groups::{INVISIBLE_MS_MAX, consumer_request};
use crate::leases::{LEASE_MS, settle_oneway, settle_request};
use crate::message::StoredMessage;
use crate::positions::{GroupQueue, METADATA, consumer};
use crate::shared::Counter;
use crate::topic::{self, Topic};
use crate::{deliveries, produce, pull, waits};

/// Maximum number of messages that one request receives.
pub(crate) const BATCH_MAX: u32 = 32;
/// Maximum size of these messages in bytes. Remoting clients accept frames of 16 MiB.
pub(crate) const BYTES_MAX: u64 = 8 << 20;
/// Maximum number of messages in a queue of a FIFO group that are unacknowledged, or that wait for
/// an earlier message of their message group.
const FIFO_PENDING_MAX: u32 = 4_096;
/// The time after its deadline for which a request continues while it skips messages.
const SKIP_GRACE: Duration = Duration::from_millis(20);
/// The time after which a request ends although the broker has not reported its end.
const END_GRACE: Duration = Duration::from_secs(2);

/// The shared consumers of a group in a topic.
pub(crate) struct PopGroup {
    name: String,
    topic: Arc<Topic>,
    settings: GroupSettings,
    /// The invisibility time that each queue's consumer applies by itself, in milliseconds.
    ack_wait_ms: Vec<u64>,
}

/// Identifies a delivery. It grants nothing, because the broker authorizes each acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{queue}-{offset}-{expires_ms}")]
pub(crate) struct Receipt {
    pub(crate) queue: u32,
    pub(crate) offset: u64,
    /// The Unix time in milliseconds at which the message is visible again, or 0 if it is renewed.
    pub(crate) expires_ms: i64,
}

impl Receipt {
    /// Parses and checks a receipt handle.
    pub(crate) fn parse(handle: &str, unix_ms: i64) -> Result<Self> {
        let parse = || {
            let mut parts = handle.splitn(3, '-');
            let queue = parts.next()?.parse().ok()?;
            let offset = parts.next()?.parse().ok()?;
            Some(Self { queue, offset, expires_ms: parts.next()?.parse().ok()? })
        };
        Self::check(parse(), unix_ms)
    }

    /// Rejects a missing receipt, and an expired one, because another consumer can have its message.
    pub(crate) fn check(receipt: Option<Self>, unix_ms: i64) -> Result<Self> {
        let receipt =
            receipt.filter(|receipt| receipt.expires_ms == 0 || unix_ms < receipt.expires_ms);
        receipt.ok_or_else(|| {
            Error::invalid(
                Argument::Receipt,
                "the receipt handle is invalid, or its invisibility time has ended",
            )
        })
    }
}

/// A delivered message.
pub(crate) struct Popped {
    pub(crate) stored: StoredMessage,
    /// The number of this delivery, from 1.
    pub(crate) attempt: u32,
    pub(crate) receipt: Receipt,
    _charge: Charge,
}

/// The result of an attempt to take messages.
#[derive(Default)]
struct Taken {
    messages: Vec<Popped>,
    /// `true` if other messages were filtered or dead-lettered.
    has_skipped: bool,
}

/// A request for messages.
pub(crate) struct Pop<'a> {
    pub(crate) group: &'a str,
    pub(crate) topic: &'a str,
    /// The queue that is read first.
    pub(crate) queue: u32,
    pub(crate) reads_other_queues: bool,
    pub(crate) filter: &'a MessageFilter,
    pub(crate) messages_max: u32,
    /// Maximum size of the messages in bytes, unless there is only one.
    pub(crate) bytes_max: Option<u64>,
    /// The invisibility time in milliseconds. With `None`, the messages stay invisible
    /// while the connection is open.
    pub(crate) invisible_ms: Option<u64>,
    pub(crate) deadline: Instant,
}

/// Checks an invisibility time in milliseconds.
pub(crate) fn invisible_ms(ms: i64, min: u64) -> Result<u64> {
    u64::try_from(ms).ok().filter(|ms| (min..=INVISIBLE_MS_MAX).contains(ms)).ok_or_else(|| {
        Error::invalid(
            Argument::InvisibleTime,
            format!("the invisibility time must be from {min} ms to 12 hours"),
        )
    })
}

fn failed(client: &Client, group: &str, topic: &Topic, error: &RequestError) -> Error {
    // The topic or the consumer may have been deleted.
    topic::forget(client, &topic.name);
    lock(&client.cache).pop_groups.remove(client.now(), &(group.to_owned(), topic.name.clone()));
    Error::rejected(format_args!("consume topic {} as group {group}", topic.name), error)
}

/// Returns the consumers of a group, which are created or updated if necessary.
async fn open(client: &Client, pop: &Pop<'_>) -> Result<Arc<PopGroup>> {
    let key = (pop.group.to_owned(), pop.topic.to_owned());
    let known = lock(&client.cache).pop_groups.get(client.now(), &key).cloned();
    if let Some(group) = known {
        return Ok(group);
    }

    let topic = topic::open(client, pop.topic, None).await?;
    topic.check_readable()?;
    // This read only checks the permission, because a client must be able to read the topic to add
    // it to the group.
    pull::tail(client, &topic, StartPosition::Next).await?;

    let stream = Some(topic.stream_name());
    let settings: GroupSettings =
        commands::for_group(client.broker(), pop.group, &Command::Open { stream }).await?;
    let puts =
        (0..topic.queues).map(|queue| put_consumer(client, pop, &topic, queue, settings.fifo));
    let ack_wait_ms = try_join_all(puts).await?;

    let group = Arc::new(PopGroup { name: pop.group.to_owned(), topic, settings, ack_wait_ms });
    let bytes = size_of::<u64>() * group.ack_wait_ms.len() + group.settings.stored.len();
    lock(&client.cache).pop_groups.insert(client, key, group.clone(), bytes);
    Ok(group)
}

/// Makes sure that a queue has the group's consumer, at the group's position. Returns its
/// acknowledgement wait.
async fn put_consumer(
    client: &Client,
    pop: &Pop<'_>,
    topic: &Topic,
    queue: u32,
    is_fifo: bool,
) -> Result<u64> {
    let name = consumer(pop.group, topic, queue);
    let mut last_error = RequestError::Exists;

    // Try twice, because another client can create the consumer between the lookup and the
    // creation.
    for _ in 0..2 {
        let status = find_consumer(client, pop, topic, &name).await?;
        let group_queue = GroupQueue { client, group: pop.group, topic, queue };
        let committed = group_queue.committed().await?;
        // Members that pull commit offsets instead. If theirs is ahead, move the consumer there.
        if let Some(status) = &status
            && let Some(committed) = committed
        {
            group_queue.reconcile(status, committed).await?;
        }

        // An existing consumer keeps its start and its acknowledgement wait.
        let existing = status.map(|status| status.config);
        let start = match (&existing, committed) {
            (Some(existing), _) => existing.start,
            (None, Some(offset)) => ConsumerStart::Offset(offset),
            (None, None) => ConsumerStart::First,
        };
        let existing_wait_ms =
            existing.as_ref().and_then(|existing| existing.ack_wait_ms.first().copied());
        let wait_ms = existing_wait_ms.or(pop.invisible_ms).unwrap_or(LEASE_MS);
        let config = consumer_config(start, wait_ms, is_fifo);

        // Only a change of the group's FIFO setting, which `max_pending` shows, needs an update.
        let mode = match existing {
            Some(existing) if existing.max_pending == config.max_pending => return Ok(wait_ms),
            Some(_) => PutMode::Update,
            None => PutMode::Create,
        };
        match client.call(Call::put_consumer(name.clone(), config, mode)).await {
            Ok(_) => return Ok(wait_ms),
            Err(error) => last_error = error,
        }
    }
    Err(failed(client, pop.group, topic, &last_error))
}

/// Returns the settings of a group's shared consumer.
fn consumer_config(start: ConsumerStart, ack_wait_ms: u64, is_fifo: bool) -> ConsumerConfig {
    ConsumerConfig {
        start,
        ack_wait_ms: vec![ack_wait_ms],
        max_pending: is_fifo.then_some(FIFO_PENDING_MAX),
        is_ordered_by_key: is_fifo,
        mode: DeliveryMode::Pull(PullConfig {
            max_waiting: WAITING_PULLS_MAX,
            ..PullConfig::default()
        }),
        is_stored: true,
        metadata: METADATA.into(),
        ..ConsumerConfig::default()
    }
}

/// Returns the status of the group's consumer if it exists. Fails if another protocol owns it.
async fn find_consumer(
    client: &Client,
    pop: &Pop<'_>,
    topic: &Topic,
    name: &ConsumerName,
) -> Result<Option<broker_api::ConsumerStatus>> {
    let status = match client.call(Call::describe_consumer(name.clone())).await {
        Ok(status) => Some(status),
        Err(RequestError::Consumer(ConsumerError::NotFound)) => None,
        Err(error) => return Err(failed(client, pop.group, topic, &error)),
    };
    if status.as_ref().is_some_and(|status| status.config.metadata != METADATA) {
        let message = format!(
            "topic {} has a consumer {} of another protocol; use another group name",
            topic.name, pop.group
        );
        return Err(Error::new(ErrorKind::Conflict, message));
    }
    Ok(status)
}

/// Returns the next messages of a group. The result is empty at the deadline.
pub(crate) async fn pop(client: &Arc<Client>, pop: &Pop<'_>) -> Result<Vec<Popped>> {
    let group = Box::pin(open(client, pop)).await?;
    let queues = group.topic.queues.max(1);
    let remaining = || pop.deadline.saturating_duration_since(client.now().instant);
    let mut scan_start = pop.queue % queues;

    loop {
        let taken = if !pop.reads_other_queues {
            let queue = group.topic.queue(pop.queue.into())?;
            take(client, pop, &group, queue, remaining()).await?
        } else if queues == 1 {
            let only_queue = group.topic.queue(0)?;
            take(client, pop, &group, only_queue, remaining()).await?
        } else {
            // After a wait, the next scan starts at the queue that has messages.
            scan_or_wait(client, pop, &group, &mut scan_start).await?
        };

        if !taken.messages.is_empty() {
            deliveries::count(client, &group.name, &group.topic, taken.messages.len());
            return Ok(taken.messages);
        }

        // Continue a little past the deadline after skipped messages, because matching ones can
        // follow.
        let grace = if taken.has_skipped { SKIP_GRACE } else { Duration::ZERO };
        if client.now().instant >= pop.deadline + grace {
            return Ok(Vec::new());
        }
    }
}

/// Reads each queue from `first` on without waiting. If all are empty, it waits until one has
/// messages and sets `first` to it. A waiting pull cannot be withdrawn, so one in each queue would
/// take messages that this request cannot return.
#[inline]
async fn scan_or_wait(
    client: &Arc<Client>,
    pop: &Pop<'_>,
    group: &PopGroup,
    first: &mut u32,
) -> Result<Taken> {
    let taken = scan(client, pop, group, *first).await?;
    if taken.messages.is_empty() && !taken.has_skipped && client.now().instant < pop.deadline {
        let name = |queue| consumer(&group.name, &group.topic, queue);
        let wait = waits::any_available(client, (0..group.topic.queues).map(name).collect());
        if let Some(Some(ready_queue)) = client.until(pop.deadline, wait).await {
            *first = ready_queue;
        }
    }
    Ok(taken)
}

/// Takes the available messages of the first queue that has any, starting at queue `first`.
async fn scan(client: &Arc<Client>, pop: &Pop<'_>, group: &PopGroup, first: u32) -> Result<Taken> {
    let mut has_skipped = false;
    for queue in (first..group.topic.queues).chain(0..first) {
        let taken = take(client, pop, group, queue, Duration::ZERO).await?;
        has_skipped |= taken.has_skipped;
        if !taken.messages.is_empty() {
            return Ok(Taken { has_skipped, ..taken });
        }
    }
    Ok(Taken { messages: Vec::new(), has_skipped })
}

/// Takes messages from one queue, and waits up to `wait` for the first one.
///
/// Messages that fail the filter are acknowledged, and those without retries left become dead
/// letters. Both count as skipped. The others are returned, and become invisible to the group.
async fn take(
    client: &Arc<Client>,
    pop: &Pop<'_>,
    group: &PopGroup,
    queue: u32,
    wait: Duration,
) -> Result<Taken> {
    let topic = &*group.topic;
    let name = consumer(&group.name, &group.topic, queue);
    let deliveries_max = group.settings.max_retries + 1;

    // The reply only accepts the pull. The records arrive separately, in the connection's inbox.
    let mut inbox = client.inbox.open(client).await?;
    let request = pull_request(pop, inbox.to.clone(), wait, deliveries_max);
    let accepted =
        client.call(consumer_request(name.clone(), ConsumerOperation::Pull(request))).await;
    accepted.map_err(|error| failed(client, &group.name, topic, &error))?;
    inbox.set_accepted();

    let mut receive_deadline = client.now().instant + wait + END_GRACE;
    let mut taken = Taken::default();
    let mut out_of_retries = Vec::new();
    let mut is_next_too_large = false;
    for _ in 0..pop.messages_max {
        let received = client.until(receive_deadline, inbox.messages.recv()).await;
        let Some(message) = received.flatten() else { break };
        let event = message.envelope.as_ref().map(|envelope| &envelope.output);
        let Some(ConsumerOutput::Record(record)) = event else {
            // The pull has ended before the batch is full.
            is_next_too_large =
                matches!(event, Some(ConsumerOutput::PullEnded { reason: PullEnd::TooLarge, .. }));
            break;
        };

        let now = client.now();
        let offset = record.offset;
        // Shorten the timeout, because the rest of the batch follows the first record at once.
        receive_deadline = receive_deadline.min(now.instant + END_GRACE);

        let stored = StoredMessage::of(&topic.stream, queue, offset, &message.record);
        if !pop.filter.matches(&stored.message) {
            client.shared.count(Counter::Filtered);
            settle_oneway(client, name.clone(), offset, AckOutcome::Skipped);
            taken.has_skipped = true;
        } else if record.deliveries > deliveries_max {
            out_of_retries.push(stored);
            taken.has_skipped = true;
        } else {
            let expires_ms = start_invisibility(client, pop, group, &name, offset, now.unix_ms);
            if record.deliveries > 1 {
                client.shared.count(Counter::Retried);
            }
            let receipt = Receipt { queue, offset, expires_ms };
            let _charge = client.charge(message.memory());
            taken.messages.push(Popped { stored, attempt: record.deliveries, receipt, _charge });
        }
    }
    drop(inbox);

    // A message above the size limit would block the queue, so it is taken alone.
    if is_next_too_large && taken.messages.is_empty() && !taken.has_skipped {
        let single = Pop { messages_max: 1, bytes_max: None, ..*pop };
        return Box::pin(take(client, &single, group, queue, Duration::ZERO)).await;
    }

    move_to_dead_letters(client, group, &name, out_of_retries).await;

    // A request without an invisibility time hides its messages while the client is connected.
    if pop.invisible_ms.is_none() {
        keep_invisible(client, &name, &taken.messages);
    }
    Ok(taken)
}

/// Returns the pull that sends the messages for a request to an inbox.
#[inline]
fn pull_request(
    pop: &Pop<'_>,
    inbox: broker_api::Inbox,
    wait: Duration,
    deliveries_max: u32,
) -> PullRequest {
    PullRequest {
        wait_ms: u64::try_from(wait.as_micros().div_ceil(1000)).ok().filter(|ms| *ms > 0),
        bytes: pop.bytes_max,
        // The pull waits only for its first record, and not for a full batch.
        no_wait: true,
        delivery_limit: Some(deliveries_max),
        ..PullRequest::new(inbox, pop.messages_max.into())
    }
}

/// Applies the requested invisibility time to a delivered message. Returns the Unix time in
/// milliseconds at which it ends, or 0 if it lasts while the connection is open.
#[inline]
fn start_invisibility(
    client: &Arc<Client>,
    pop: &Pop<'_>,
    group: &PopGroup,
    name: &ConsumerName,
    offset: u64,
    now_ms: i64,
) -> i64 {
    // The consumer hides a message for its acknowledgement wait. For any other time, schedule a
    // retry after that time.
    let invisible_ms = pop.invisible_ms.unwrap_or(LEASE_MS);
    if group.ack_wait_ms.get(name.partition as usize) != Some(&invisible_ms) {
        settle_oneway(client, name.clone(), offset, AckOutcome::Retry(invisible_ms));
    }
    pop.invisible_ms.map_or(0, |ms| now_ms.saturating_add_unsigned(ms))
}

/// Stores the messages that have used up their retries as dead letters, and acknowledges them.
async fn move_to_dead_letters(
    client: &Arc<Client>,
    group: &PopGroup,
    name: &ConsumerName,
    exhausted: Vec<StoredMessage>,
) {
    let topic = &group.topic;
    for StoredMessage { message, offset, .. } in exhausted {
        // After a failure, the message returns at the end of its invisibility time.
        match Box::pin(produce::dead_letter(client, &group.name, &topic.name, message)).await {
            Ok(()) => settle_oneway(client, name.clone(), offset, AckOutcome::Processed),
            Err(error) => client.warn(format_args!(
                "failed to store a dead letter of group {}: {error}",
                group.name
            )),
        }
    }
}

/// Renews the invisibility time of messages while the connection is open.
fn keep_invisible(client: &Arc<Client>, consumer: &ConsumerName, messages: &[Popped]) {
    for popped in messages {
        let must_start_renewal =
            client.leases.hold(client, consumer.clone(), popped.receipt.offset);
        if must_start_renewal {
            let holder = client.clone();
            client.spawn(async move { holder.leases.renew(&holder).await });
        }
    }
}

/// Settles a delivery, and waits until that is durable.
async fn settle(
    client: &Client,
    group: &str,
    topic: &Topic,
    receipt: Receipt,
    outcome: AckOutcome,
) -> Result<()> {
    let name = consumer(group, topic, receipt.queue);
    client.leases.remove(name.clone(), receipt.offset);
    let settled = client.call(settle_request(name, receipt.offset, outcome)).await;
    settled.map(drop).map_err(|error| failed(client, group, topic, &error))
}

pub(crate) async fn acknowledge(
    client: &Client,
    group: &str,
    topic: &Topic,
    receipt: Receipt,
) -> Result<()> {
    settle(client, group, topic, receipt, AckOutcome::Processed).await
}

/// Makes a message visible again after `ms` milliseconds, and returns its new receipt.
pub(crate) async fn postpone(
    client: &Client,
    group: &str,
    topic: &Topic,
    receipt: Receipt,
    ms: u64,
) -> Result<Receipt> {
    let expires_ms = client.now().unix_ms.saturating_add_unsigned(ms);
    settle(client, group, topic, receipt, AckOutcome::Retry(ms)).await?;
    Ok(Receipt { expires_ms, ..receipt })
}

/// Moves a delivered message to the group's dead-letter topic.
pub(crate) async fn dead_letter(
    client: &Client,
    group: &str,
    topic: &Topic,
    receipt: Receipt,
) -> Result<()> {
    pull::authorize(client, group).await?;
    let stored = pull::get(client, topic, receipt.queue, receipt.offset).await?;
    produce::dead_letter(client, group, &topic.name, stored.message).await?;
    acknowledge(client, group, topic, receipt).await
}
