//! The arguments and results of the operations on mailboxes, their limits and their metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use admin_api::MailboxPriority as Priority;
use bytes::Bytes;
use model::log_throttle::KeyedLogThrottle;

/// A position in a mailbox: for each priority, the lowest id that has not been read.
pub(crate) type Cursors = [u64; Priority::ALL.len()];

/// The time of a deadline that never passes.
pub(super) const NEVER: i64 = i64::MAX;

/// Returns the Unix time in milliseconds that lies `duration` after `time_ms`.
pub(super) fn after(time_ms: i64, duration: Duration) -> i64 {
    time_ms.saturating_add(i64::try_from(duration.as_millis()).unwrap_or(NEVER))
}

/// Returns the Unix time at which something expires that is created at `time_ms`.
pub(super) fn expiry_after(time_ms: i64, ttl: Duration) -> i64 {
    after(time_ms, ttl).saturating_add(service::expiry_margin_ms())
}

/// The configurable limits. A message counts against the owner of its mailbox.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The lifetime of a mailbox that is created without one. Zero means unlimited.
    pub default_ttl: Duration,
    /// Maximum number of mailboxes per owner.
    pub mailboxes_per_user: u64,
    /// Maximum size of the messages in all mailboxes of an owner, in bytes.
    pub bytes_per_user: u64,
    /// Maximum number of messages in a mailbox.
    pub messages_per_mailbox: u64,
    /// Maximum size of the messages in a mailbox, in bytes.
    pub bytes_per_mailbox: u64,
    /// Maximum number of groups of a mailbox.
    pub groups_per_mailbox: usize,
    /// The time without a fetch or an acknowledgement after which the messages that a connection has
    /// fetched without a lease go to the other connections of its group.
    pub hold_timeout: Duration,
}

/// The statistics of the mailboxes of all tenants.
#[derive(Debug, Default)]
pub struct Metrics {
    /// The current number of mailboxes.
    pub mailboxes: AtomicU64,
    /// The current number of messages, including delayed ones.
    pub messages: AtomicU64,
    /// The current size of the messages in bytes.
    pub bytes: AtomicU64,
    /// The messages that have entered a mailbox.
    pub sent: AtomicU64,
    /// The messages that fetches and subscriptions have returned.
    pub fetched: AtomicU64,
    /// The messages that were not accepted.
    pub rejected: AtomicU64,
    /// The messages that were removed because they or their mailbox expired.
    pub expired: AtomicU64,
    /// The messages that were copied to a dead-letter mailbox.
    pub dead_lettered: AtomicU64,
    /// The messages that a group has given up on in a mailbox without a dead-letter mailbox.
    pub abandoned: AtomicU64,
}

/// Increases a counter.
pub(super) fn count(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Ordering::Relaxed);
}

/// Counts and logs messages that a mailbox drops.
pub(super) fn count_drops(counter: &AtomicU64, messages: usize, mailbox: &str, reason: &str) {
    static THROTTLE: KeyedLogThrottle = KeyedLogThrottle::new(10);
    count(counter, messages);
    if messages > 0
        && let Some(suppressed) = THROTTLE.admit((mailbox, reason), service::now_ms())
    {
        tracing::info!(messages, suppressed, "dropped a message of mailbox {mailbox}: {reason}");
    }
}

/// Counts and logs the messages that end with their expired mailbox.
pub(super) fn count_expired_mailbox(metrics: &Metrics, messages: u64, mailbox: &str) {
    let messages = usize::try_from(messages).unwrap_or(usize::MAX);
    count_drops(&metrics.expired, messages, mailbox, "the mailbox has expired");
}

/// The settings of a new mailbox.
#[derive(Clone, Debug, Default)]
pub struct NewMailbox {
    /// The address. Without one, an address is generated that cannot be guessed.
    pub name: Option<String>,
    /// The lifetime. `None` selects [`Limits::default_ttl`], and zero means unlimited.
    pub ttl: Option<Duration>,
    /// A description.
    pub description: String,
    /// `true` if every client can find the mailbox and send to it.
    pub public: bool,
    /// `true` to accept an existing mailbox, whose settings then stay as they are. It must belong to
    /// the caller or be public.
    pub idempotent: bool,
    /// Maximum number of leases of one message per group.
    pub max_deliveries: Option<u32>,
    /// A mailbox of the same owner for rejected messages and those beyond `max_deliveries`.
    pub dead_letter: Option<String>,
}

/// The result of creating a mailbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    /// The address.
    pub address: String,
    /// `false` if the mailbox already existed.
    pub is_new: bool,
}

/// Selects mailboxes.
#[derive(Clone, Debug, Default)]
pub struct MailboxQuery {
    /// The beginning of the addresses.
    pub prefix: String,
    /// The `next` value of the previous page.
    pub after: Option<String>,
    /// Maximum number of mailboxes. The default is 100.
    pub limit: Option<u32>,
    /// `true` to list the public mailboxes instead of those that the caller can describe. Only their
    /// addresses, descriptions and times are filled in.
    pub public_only: bool,
}

/// A page of mailboxes.
#[derive(Clone, Debug, Default)]
pub struct MailboxPage {
    /// The mailboxes, ordered by address.
    pub mailboxes: Vec<admin_api::Mailbox>,
    /// The `after` value for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A message to send.
#[derive(Clone, Debug, Default)]
pub struct NewMessage {
    /// The payload.
    pub payload: Bytes,
    /// The priority.
    pub priority: Priority,
    /// The message replaces the mailbox's message with the same key.
    pub key: Option<String>,
    /// The tags by which queries can select the message.
    pub tags: Vec<String>,
    /// The time before the message enters the mailbox.
    pub delay: Option<Duration>,
    /// The time after sending at which the message is removed. Zero means never.
    pub ttl: Option<Duration>,
    /// The headers. Those that the stored format uses are dropped.
    pub headers: Vec<(String, String)>,
}

/// A message in a mailbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The id. The ids of a mailbox start at 0 and are not reused.
    pub id: u64,
    /// The priority.
    pub priority: Priority,
    /// The payload.
    pub payload: Bytes,
    /// The key.
    pub key: Option<String>,
    /// The tags.
    pub tags: Vec<String>,
    /// The sender's headers.
    pub headers: Vec<(String, String)>,
    /// The user who sent the message, or empty for an anonymous client.
    pub sender: String,
    /// The Unix time in milliseconds at which the message entered the mailbox.
    pub created_ms: i64,
    /// The Unix time in milliseconds at which the message expires.
    pub expires_ms: Option<i64>,
    /// The number of leases including this one, if the message was leased.
    pub deliveries: Option<u32>,
}

/// The header of a dead letter that has the address and the id of the original.
pub(super) const SOURCE_HEADER: &str = "mq9-dead-letter-source";

impl Message {
    /// Returns the mailbox and the id of the original, if this is a dead letter.
    pub fn source(&self) -> Option<(&str, u64)> {
        let (_, value) = self.headers.iter().rfind(|(name, _)| name == SOURCE_HEADER)?;
        let (address, id) = value.split_once(' ')?;
        Some((address, id.parse().ok()?))
    }

    /// Returns the message with which a dead letter is sent again.
    pub fn into_retry(self) -> NewMessage {
        let Self { payload, priority, tags, mut headers, .. } = self;
        headers.retain(|(name, _)| name != SOURCE_HEADER);
        NewMessage { payload, priority, tags, headers, ..NewMessage::default() }
    }
}

/// The position of a new group, or of a fetch without a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// The next message that arrives.
    #[default]
    Latest,
    /// The oldest message.
    Earliest,
    /// The first message at or after this Unix time in milliseconds.
    Time(i64),
    /// The first message with this id or a higher one.
    Id(u64),
}

/// A request for messages.
#[derive(Clone, Debug, Default)]
pub struct Fetch {
    /// The group whose position is used. It is created at `start` if it does not exist.
    pub group: Option<String>,
    /// The position, unless the group has one.
    pub start: Start,
    /// `true` to move an existing group to `start`. A group that leases cannot be moved.
    pub reset: bool,
    /// Maximum number of messages. The default is 100, and at most 1,000 are returned.
    pub limit: Option<u32>,
    /// Maximum time to wait for the first message. The wait ends after 60 seconds in any case.
    pub wait: Duration,
    /// The time for which the group's other members do not get the returned messages.
    pub lease: Option<Duration>,
}

/// The result of processing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The message was processed. Without a lease, this covers the earlier messages of its priority,
    /// except for those that other workers of the group have fetched.
    Processed,
    /// The message can be leased again after this time.
    Retry(Duration),
    /// The lease starts again.
    InProgress,
    /// The message cannot be processed. It goes to the dead-letter mailbox, if there is one.
    Reject,
}

/// Selects messages without affecting any group. A message must meet all conditions.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The key.
    pub key: Option<String>,
    /// The user who has sent the message.
    pub sender: Option<String>,
    /// Tags, all of which the message must have.
    pub tags: Vec<String>,
    /// The earliest arrival as Unix time in milliseconds.
    pub since_ms: Option<i64>,
    /// The lowest id.
    pub from_id: Option<u64>,
    /// Maximum number of messages. The default is 100, and at most 1,000 are returned.
    pub limit: Option<u32>,
}

impl Query {
    /// Checks the conditions for which the index has only hashes or no data.
    pub(super) fn matches(&self, message: &Message) -> bool {
        (self.key.is_none() || self.key == message.key)
            && self.sender.as_ref().is_none_or(|sender| *sender == message.sender)
            && self.tags.iter().all(|tag| message.tags.contains(tag))
    }
}
