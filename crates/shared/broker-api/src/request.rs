//! The arguments of the requests of the broker API. They are the same for all protocols.

use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, Exchange, Record};

use crate::{DeliveryTag, Durability, Handover, Retention};
use crate::{StreamOptions, StreamWrite};

/// The point at which a publish is acknowledged. It never lowers the durability of the stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub enum AckLevel {
    /// After routing. The reply reports the number of matches.
    #[default]
    Routed,
    /// After the record is stored with the stream's durability.
    Stored,
    /// Like `Stored` if a stream captures the message, and the reply is then
    /// [`crate::Reply::Stored`]. Such a message is persistent, unless the stream does not
    /// acknowledge. Otherwise like `Routed`.
    Captured,
}

/// How the broker counts a message that reaches no queue, subscriber or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Unroutable {
    /// The message is not counted, because a subject without subscribers is normal in its protocol.
    Ignored,
    /// The publisher is not told.
    Dropped,
    /// The session returns the message to its publisher.
    Returned,
}

/// A request to publish one message to an exchange or a queue.
#[derive(Clone, Debug, wire::Wire)]
#[wire(inline)]
pub struct Publish {
    /// The destination.
    pub to: Address,
    /// The message. `timestamp_ms` 0 is replaced by the time of arrival.
    pub record: Record,
    /// The point at which the reply is sent.
    pub ack_level: AckLevel,
    /// If `true`, the message is neither stored nor published unless it matches a subscriber or
    /// queue.
    pub mandatory: bool,
    /// How the message is counted if nothing receives it.
    pub unroutable: Unroutable,
    /// Set when the protocol cannot report an error to the publisher. While disk or memory is
    /// exhausted, the publish and its reply wait instead of failing, up to the connection's limit
    /// for blocked publishes.
    pub block_when_full: bool,
    /// If `true`, the publish fails when any matching queue is full or has no memory. Otherwise
    /// it fails only if nothing else received the message.
    pub report_queue_drops: bool,
    /// If `true`, the message only sets or clears the retained message of its subject: no subscriber,
    /// queue or stream gets it. It needs the retain flag, and can be neither delayed nor blocked.
    pub retain_only: bool,
    /// Set by a session whose client answers a request that it has received, within its
    /// [`security::ResponsePermission`]. A session must never take it from a client's input.
    pub is_response: bool,
    /// The options that few messages have.
    pub extras: BoxedExtras,
}

impl Publish {
    /// Creates a publish with default options.
    #[inline]
    pub fn new(to: Address, record: Record) -> Self {
        Self {
            to,
            record,
            ack_level: AckLevel::Routed,
            mandatory: false,
            unroutable: Unroutable::Ignored,
            block_when_full: false,
            report_queue_drops: false,
            retain_only: false,
            is_response: false,
            extras: BoxedExtras(None),
        }
    }

    /// Returns `true` if two publishes of one client have the same route and need the same
    /// permissions.
    #[inline]
    pub fn has_same_destination(&self, other: &Self) -> bool {
        self.depends_only_on_address() && other.depends_only_on_address() && self.to == other.to
    }

    /// Returns `true` if `to` alone determines the route and the permissions of this publish.
    #[inline(always)]
    fn depends_only_on_address(&self) -> bool {
        // The pattern names every option, so that a new one cannot be ignored by mistake.
        let Self {
            to: _,
            record,
            ack_level: _,
            mandatory: _,
            unroutable: _,
            block_when_full: _,
            report_queue_drops: _,
            retain_only,
            is_response,
            extras,
        } = self;

        // Accept only an inbox as the reply address, because any other one is checked against the
        // client's deny grants.
        let reply_to =
            record.properties.as_ref().and_then(|properties| properties.reply_to.as_ref());
        let is_inbox = |to: &Address| match to {
            Address::Subject(exchange, subject) => exchange.is_shared() && subject.is_inbox(),
            Address::Queue(_) => false,
        };
        extras.is_empty() && !retain_only && !is_response && reply_to.is_none_or(is_inbox)
    }

    /// Returns the publish with a [`PublishExtras::delay_ms`].
    #[must_use]
    pub fn with_delay(mut self, delay_ms: u64) -> Self {
        if delay_ms != self.extras.delay_ms {
            self.extras.to_mut().delay_ms = delay_ms;
        }
        self
    }
}

/// The options of a [`Publish`] that few messages have.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct PublishExtras {
    /// The names and values that header bindings are matched against, in a normalized form defined
    /// by the publishing protocol.
    pub routing_headers: Vec<(Bytes, Bytes)>,
    /// A key and value of the attached session's state that is persisted atomically with the
    /// message, such as a QoS 2 receipt.
    pub session_state: Option<(Bytes, Bytes)>,
    /// The delay before publishing, in milliseconds. It survives restarts. If the delayed publish
    /// is rejected later, the publisher is not notified.
    pub delay_ms: u64,
    /// The partition that stores a delayed message, if its stream captures a single subject and has
    /// this partition when the message is due.
    pub delayed_partition: Option<u32>,
    /// The conditions and effects of the write, if a stream captures the message.
    pub stream_write: Option<Box<StreamWrite>>,
    /// Further addresses whose queues get the message, each queue once: other queues, or other
    /// subjects of the same exchange. There are at most [`crate::EXTRA_ADDRESSES_MAX`].
    ///
    /// If they are queues and `to` is a subject, only these queues get the message, and their
    /// consumers see `to` as its address. A dead letter returns to its queue in this way.
    pub extra_addresses: Vec<Address>,
}

static NO_EXTRAS: PublishExtras = PublishExtras {
    routing_headers: Vec::new(),
    session_state: None,
    delay_ms: 0,
    delayed_partition: None,
    stream_write: None,
    extra_addresses: Vec::new(),
};

impl PublishExtras {
    /// Returns `true` if the message has a [`StreamWrite::message_id`].
    ///
    /// Only the partition that has stored an id recognizes it. The partition of such a message must
    /// therefore not depend on its publisher, whose connection changes with every failover (ADR 3).
    #[inline]
    pub fn has_message_id(&self) -> bool {
        self.stream_write.as_ref().is_some_and(|write| write.message_id.is_some())
    }
}

/// A pointer to [`PublishExtras`], which needs no allocation for the defaults.
#[derive(Clone, Debug, Default, wire::Wire)]
pub struct BoxedExtras(Option<Box<PublishExtras>>);

impl BoxedExtras {
    /// Returns the extras that consist of a [`PublishExtras::stream_write`].
    #[inline]
    pub fn of_write(write: Option<Box<StreamWrite>>) -> Self {
        let extras =
            |write| PublishExtras { stream_write: Some(write), ..PublishExtras::default() };
        Self(write.map(|write| Box::new(extras(write))))
    }

    /// Returns `true` if no option has been set.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the approximate heap memory in bytes.
    #[inline]
    pub fn memory(&self) -> usize {
        let Some(extras) = &self.0 else { return 0 };
        let headers =
            extras.routing_headers.iter().map(|(name, value)| 96 + name.len() + value.len());
        let addresses = extras.extra_addresses.iter().map(|to| size_of_val(to) + to.memory());
        size_of::<PublishExtras>() + headers.chain(addresses).sum::<usize>()
    }

    /// Returns the options for a change, and allocates them if necessary.
    pub fn to_mut(&mut self) -> &mut PublishExtras {
        self.0.get_or_insert_default()
    }
}

impl From<PublishExtras> for BoxedExtras {
    #[inline]
    fn from(extras: PublishExtras) -> Self {
        Self((extras != NO_EXTRAS).then(|| Box::new(extras)))
    }
}

impl std::ops::Deref for BoxedExtras {
    type Target = PublishExtras;

    #[inline]
    fn deref(&self) -> &PublishExtras {
        self.0.as_deref().unwrap_or(&NO_EXTRAS)
    }
}

/// A stream or view, by name or by id.
#[derive(Clone, Debug, PartialEq, Eq, Hash, wire::Wire)]
pub enum StreamRef {
    /// The name in dotted form.
    Name(Bytes),
    /// The random id assigned at creation.
    Id([u8; 16]),
}

/// A request to append a record batch (format v2) exactly as its producer built it.
#[derive(Debug, wire::Wire)]
pub struct Append {
    /// The stream.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
    /// The encoded batch.
    pub batch: Bytes,
    /// The transaction, which a transactional batch needs.
    pub transaction: Option<crate::AppendTransaction>,
    /// The point at which the reply is sent.
    pub ack_level: AckLevel,
}

/// A read over several partitions.
#[derive(Clone, Debug, wire::Wire)]
pub struct Read {
    /// The partitions to read. Earlier items take precedence when `max_bytes` is reached.
    pub items: Vec<ReadItem>,
    /// The reply is delayed until this many bytes are available.
    pub min_bytes: usize,
    /// The approximate size limit of the reply. The first batch is always returned in full.
    pub max_bytes: usize,
    /// Maximum time to wait for `min_bytes`, in milliseconds.
    pub wait_ms: u64,
    /// The shards whose records come from a replica in the client's zone.
    pub replicas: Option<Box<crate::ReplicaChoice>>,
}

impl Read {
    /// Returns a read that does not wait for records, and gets them from the leader.
    pub fn immediate(items: Vec<ReadItem>, max_bytes: usize) -> Self {
        Self { items, min_bytes: 0, max_bytes, wait_ms: 0, replicas: None }
    }

    /// Returns a read that only checks the permission to consume the whole of each stream, which a
    /// change of a group's offsets needs. [`crate::ReadOutcome::authorization`] gives the results.
    pub fn permission_check(streams: impl IntoIterator<Item = StreamRef>) -> Self {
        // The broker authorizes a read before it finds that the partition does not exist.
        let partition = u32::MAX;
        let isolation = crate::Isolation::Committed;
        let item = |stream| ReadItem { stream, partition, offset: 0, isolation, max_bytes: 0 };
        Self::immediate(streams.into_iter().map(item).collect(), 0)
    }
}

/// One partition to read.
#[derive(Clone, Debug, wire::Wire)]
pub struct ReadItem {
    /// The stream or view.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
    /// The first offset to read.
    pub offset: u64,
    /// The treatment of transactions.
    pub isolation: crate::Isolation,
    /// The approximate size limit for this partition, in bytes.
    pub max_bytes: usize,
}

/// A logical position in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Position {
    /// The first offset.
    Earliest,
    /// The offset after the last, or the first offset of the oldest open transaction.
    Latest,
    /// The first record at or after this Unix time in milliseconds.
    Time(i64),
    /// The record with the highest timestamp.
    MaxTimestamp,
    /// The offset after the last, including open transactions.
    HighWatermark,
    /// Like `Time`, for a reader with [`crate::Isolation::Uncommitted`].
    UncommittedTime(i64),
    /// Like `MaxTimestamp`, for a reader with [`crate::Isolation::Uncommitted`].
    UncommittedMaxTimestamp,
    /// Like `HighWatermark`, but always after the offsets that a forced promotion has skipped.
    LogEnd,
    /// This committed offset, on the same side of the offsets that a forced promotion has skipped as
    /// `Latest`. It never passes a committed record, so a consumer can continue at the result.
    Resume(u64),
    /// This offset plus the number of offsets that forced promotions have skipped between it and
    /// `Latest`. The result serves only to compute a lag, because it can be after unread records.
    LagOrigin(u64),
    /// The offset from which the leader has all records on its disk (KIP-405).
    EarliestLocal,
    /// The last offset in the object tier, if any (KIP-1005).
    LatestTiered,
    /// The first offset that awaits its upload, if there is an object tier (KIP-1023).
    EarliestPendingUpload,
}

impl Position {
    /// The number of offsets that a partition skips in a forced promotion (ADR 149). A consumer that
    /// has read lost records would otherwise pass over the new records with their offsets. Until
    /// the next write, all positions but `LogEnd` stay before them, so they do not look like lag.
    pub const SKIPPED_IN_PROMOTION: u64 = 1_000_000_000;
}

/// A request to subscribe to the subjects that match a filter.
#[derive(Debug, wire::Wire)]
pub struct Subscribe {
    /// The subscription number, chosen by the session. It replaces any subscription with the same
    /// number.
    pub number: u32,
    /// The exchange.
    pub exchange: Exchange,
    /// The subject filter.
    pub filter: Filter,
    /// The group of a shared subscription. Each message goes to one member of the group.
    pub group: Option<SubscriptionGroup>,
    /// `true` if the subscriber acknowledges the deliveries that have a tag.
    pub manual_ack: bool,
    /// `true` if the subscription belongs to the attached session, so stored messages are kept
    /// while the client is offline.
    pub durable: bool,
    /// `true` to exclude messages published by this connection (MQTT No Local).
    pub no_local: bool,
    /// If `true`, the request fails with `InUse` while another client has an exclusive subscription
    /// to the filter.
    pub exclusive: bool,
    /// Selects whether retained messages are sent.
    pub send_retained: SendRetained,
    /// Opaque options that are stored with a durable subscription and returned when the session is
    /// attached again.
    pub options_blob: Bytes,
}

impl Subscribe {
    /// Creates a subscription to live messages, without a group, acknowledgements or options.
    pub fn live(number: u32, exchange: Exchange, filter: Filter) -> Self {
        Self {
            number,
            exchange,
            filter,
            group: None,
            manual_ack: false,
            durable: false,
            no_local: false,
            exclusive: false,
            send_retained: SendRetained::Never,
            options_blob: Bytes::new(),
        }
    }
}

/// A group of subscriptions across which messages are load-balanced.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum SubscriptionGroup {
    /// All subscriptions with this name, regardless of their filters (a NATS queue group). No
    /// messages are stored for them.
    Named(Bytes),
    /// All subscriptions with this name and the same filter (an MQTT shared subscription). When a
    /// member leaves, its unacknowledged messages are redelivered to another member.
    Share(Bytes),
    /// Like `Share` but without a name, and messages are also kept while the group has no members.
    Queue,
}

/// Selects whether a new subscription receives retained messages (MQTT Retain Handling).
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum SendRetained {
    /// Do not send retained messages.
    Never,
    /// Send the matching retained messages first.
    Always,
    /// Like `Always`, but only if the connection has no subscription with this number yet.
    IfNew,
}

/// The expiry of a session that has no connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Expiry {
    /// The session expires this many milliseconds after detaching. With 0 it is not durable and
    /// ends with the connection.
    After(u64),
    /// The session never expires.
    Never,
}

impl Expiry {
    /// Returns `true` if the session outlives its connection.
    pub fn is_durable(self) -> bool {
        self != Self::After(0)
    }
}

/// A request to attach to a session. A previous connection receives `Notice::SessionTakenOver`.
#[derive(Debug, wire::Wire)]
pub struct AttachSession {
    /// The session name (a client id). A protocol with several kinds of sessions adds a prefix.
    pub name: Bytes,
    /// `true` to discard the existing session state (MQTT Clean Start).
    pub clean: bool,
    /// The expiry that applies after the connection detaches.
    pub expiry: Expiry,
    /// Maximum number of unsettled deliveries (MQTT Receive Maximum).
    pub window: u32,
    /// The will of this connection. It is stored before the reply, unless storage rejects writes.
    pub will: Option<Box<Will>>,
    /// Set by the node of a connection that can survive a failover. Sessions leave it `None`.
    pub claim: Option<SessionClaim>,
}

/// The stored right of one connection to keep its session across a failover (ADR 88).
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum SessionClaim {
    /// Asks for a claim, which arrives in [`crate::SessionAttached::claim`].
    New,
    /// Continues the connection that got this claim from an earlier leader, without publishing its
    /// will. It fails with `Locked` if another connection has the session, and with `NotFound` if
    /// the session has had another connection, has ended, or its will was published.
    Replay(u64),
}

/// A request to detach from the attached session.
#[derive(Debug, Default, wire::Wire)]
pub struct DetachSession {
    /// A new expiry, if it changed.
    pub expiry: Option<Expiry>,
    /// `true` to discard the connection's will. The reply is then sent when that is durable.
    pub discard_will: bool,
    /// `true` if the planned stop of a cluster node ends the connection. The will then waits as long
    /// as after a failover, and any attach of the session cancels it (ADR 118).
    pub is_node_stopping: bool,
    /// In-memory state for the next connection. It does not survive a restart.
    pub handover: Option<Handover>,
    /// Queue deliveries that the client may already have received and that must not go to another
    /// consumer. They are redelivered to the next connection, or discarded when the session ends.
    pub keep: Vec<DeliveryTag>,
}

/// A message that the broker publishes when a connection ends without discarding it, also if the
/// server has crashed (ADR 47). Attaching the session again within the delay cancels it.
#[derive(Debug, wire::Wire)]
pub struct Will {
    /// The will delay in milliseconds. The will is published earlier if the session expires first.
    pub delay_ms: u64,
    /// The message. Its own `delay_ms` starts after the will delay, and its `expires_at_ms` counts
    /// from the end of the will delay instead of from the Unix epoch.
    pub publish: Publish,
}

/// An update of the key-value state of a session.
#[derive(Clone, Debug, wire::Wire)]
pub struct PutSessionState {
    /// The keys and their new values. `None` removes a key.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Deliveries to settle in the same atomic write, so that a crash cannot separate a settlement
    /// from the removal of its row.
    pub settled: Vec<DeliveryTag>,
    /// Whether the rows can be written while the disk or the write queue is full. It is only for
    /// rows that a delivery waits for, whose number the send window limits.
    pub uses_reserve: bool,
}

impl PutSessionState {
    /// Creates an update that settles no deliveries.
    pub fn new(rows: Vec<(Bytes, Option<Bytes>)>) -> Self {
        Self { rows, settled: Vec::new(), uses_reserve: false }
    }
}

/// The outcome of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub enum Settlement {
    /// The message was processed.
    Ack,
    /// The client has failed to process the message, which returns to its original position. That
    /// uses up an attempt.
    Requeue,
    /// The client returns the message without naming a reason. That uses up an attempt too, unless
    /// it would bypass the delay of a queue with [`crate::RetryType::Failed`].
    Return,
    /// The client returns the message unprocessed, which uses up no attempt.
    Release,
    /// The consumer has ended without settling these deliveries. Acts as [`Self::Requeue`], except
    /// with [`QueueOptions::jms_attempts`].
    Abandon,
    /// Like [`Self::RequeueUndelivered`], but the message is marked as redelivered, because the
    /// client may have seen it.
    RequeueSeen,
    /// The client never received the message. It is requeued without counting a delivery.
    RequeueUndelivered,
    /// The subscription has ended. Acts as [`Self::RequeueUndelivered`] if other consumers can
    /// receive the message, and as [`Self::Discard`] for a session's own deliveries.
    Unsubscribed,
    /// The message is dead-lettered ([`QueueOptions::dead_letter`]).
    Reject,
    /// No acknowledgement will come, because the message was dropped or sent at most once. Acts as
    /// [`Self::Ack`], except that its record still waits for a first reader
    /// ([`crate::Retention::keep_unread`]).
    Discard,
}

/// Settles deliveries of this connection.
#[derive(Debug, wire::Wire)]
#[wire(inline)]
pub struct Settle {
    /// The deliveries to settle.
    pub tags: Vec<DeliveryTag>,
    /// The outcome for all of them.
    pub outcome: Settlement,
}

/// A resource to create.
#[derive(Clone, Debug, wire::Wire)]
pub enum Declare {
    /// An exchange.
    Exchange(ExchangeDeclaration),
    /// A queue.
    Queue(QueueDeclaration),
}

/// The declaration of a filter view, which presents the stored records of the matching subjects as a
/// stream (ADR 74). It has one partition for each log that can store such records.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ViewDeclaration {
    /// The name, which no stream or view may have.
    pub name: Bytes,
    /// The subjects.
    pub filter: Filter,
}

/// A request to raise the number of partitions of a stream that captures a single subject.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct AddPartitions {
    /// The stream.
    pub stream: StreamRef,
    /// The new number of partitions.
    pub total: u32,
    /// `true` to validate the request without applying it.
    pub dry_run: bool,
}

/// The declaration of a stream: a partitioned log that captures subjects.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire, Default)]
pub struct StreamDeclaration {
    /// The name in dotted form.
    pub name: Bytes,
    /// The subjects to capture. If empty, the stream captures the subject whose dotted form is its
    /// name.
    pub filters: Vec<Filter>,
    /// The number of partitions, or 0 for the node's default.
    pub partitions: u32,
    /// The retention settings.
    pub retention: Retention,
    /// The durability of appends. It cannot be changed later.
    pub durability: Durability,
    /// The other settings.
    pub options: StreamOptions,
    /// `true` to validate the request without creating the stream.
    pub dry_run: bool,
}

/// A request to change the settings of a stream.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Alter {
    /// The stream.
    pub stream: StreamRef,
    /// The new retention settings, which replace the old ones entirely.
    pub retention: Retention,
    /// The new subjects to capture, or `None` to keep them. Stored records are not affected.
    pub filters: Option<Vec<Filter>>,
    /// The new options, or `None` to keep them.
    pub options: Option<StreamOptions>,
    /// `true` to validate the request without applying it.
    pub dry_run: bool,
}

/// The declaration of an exchange.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ExchangeDeclaration {
    /// The name.
    pub name: Bytes,
    /// The protocol's exchange type. The broker only compares it on redeclaration.
    pub kind: Bytes,
    /// `true` if the exchange survives a restart.
    pub durable: bool,
    /// `true` if the exchange is deleted when its last binding is removed.
    pub auto_delete: bool,
    /// `true` if only other exchanges can publish to it.
    pub internal: bool,
    /// The arguments in the protocol's encoding. The broker only compares them on redeclaration.
    pub arguments: Bytes,
    /// `true` if the exchange is predeclared and cannot be deleted.
    pub builtin: bool,
    /// The routing options. `None` means [`crate::ExchangeOptions::default`].
    pub options: Option<Box<crate::ExchangeOptions>>,
}

impl ExchangeDeclaration {
    /// Returns the options, or the defaults if none are set.
    pub fn options(&self) -> &crate::ExchangeOptions {
        static PLAIN: crate::ExchangeOptions =
            crate::ExchangeOptions { alternate: None, shared: None, selector: None };
        self.options.as_deref().unwrap_or(&PLAIN)
    }
}

/// The declaration of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct QueueDeclaration {
    /// The name.
    pub name: Bytes,
    /// `true` if the queue survives a restart.
    pub durable: bool,
    /// `true` if only the declaring connection can use the queue. It is deleted when that
    /// connection closes.
    pub exclusive: bool,
    /// `true` if the queue is deleted when its last consumer is cancelled.
    pub auto_delete: bool,
    /// The arguments in the protocol's encoding. The broker only compares them on redeclaration.
    pub arguments: Bytes,
    /// The limits and dead-letter settings. `None` means [`QueueOptions::default`].
    pub options: Option<Box<QueueOptions>>,
    /// Set in a request whose client has left the type to the tenant's default. It is the type that
    /// the other fields assume. If the default is another one, the request fails with
    /// [`crate::RequestError::DifferentQueue`], whose declaration has that default here (ADR 128).
    pub default_type: Option<crate::QueueType>,
}

impl QueueDeclaration {
    /// Returns the options, or the defaults if none are set.
    pub fn options(&self) -> &QueueOptions {
        static PLAIN: QueueOptions = QueueOptions {
            message_ttl_ms: None,
            unused_ms: None,
            dead_letter: None,
            max_messages: None,
            max_bytes: None,
            overflow: Overflow::DropHead,
            max_priority: None,
            single_active: false,
            no_pull: false,
            delivery_limit: None,
            report_delivery_count: false,
            store_all: false,
            keep_dead_letters: false,
            fair_priorities: false,
            consumer_timeout_ms: None,
            is_stream: false,
            max_age_ms: None,
            is_subscription: false,
            default_priority: 0,
            fallback_queue: None,
            selector: None,
            redelivery_delay: None,
            jms_attempts: false,
        };
        self.options.as_deref().unwrap_or(&PLAIN)
    }
}

/// The limits and dead-letter settings of a queue. Times use the engine clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct QueueOptions {
    /// The message TTL. An expired message is removed when it reaches the head of its priority
    /// level.
    pub message_ttl_ms: Option<u64>,
    /// The queue is deleted after this long without a consumer, a pull or a redeclaration.
    pub unused_ms: Option<u64>,
    /// The destination of messages that are rejected, expired, or over the length or delivery
    /// limit. Without one, they are discarded.
    pub dead_letter: Option<DeadLetter>,
    /// Maximum number of ready messages.
    pub max_messages: Option<u64>,
    /// Maximum total payload size of the ready messages, in bytes.
    pub max_bytes: Option<u64>,
    /// The behavior when `max_messages` or `max_bytes` is exceeded.
    pub overflow: Overflow,
    /// The highest priority level. Higher priorities are delivered first, and larger values are
    /// capped at this one.
    pub max_priority: Option<u8>,
    /// `true` if only one consumer is active at a time while the others stand by.
    pub single_active: bool,
    /// `true` if [`crate::QueueRequest::Pull`] is not allowed.
    pub no_pull: bool,
    /// A message that is requeued after more than this many deliveries is dead-lettered.
    pub delivery_limit: Option<u32>,
    /// `true` if deliveries carry the number of previous deliveries.
    pub report_delivery_count: bool,
    /// `true` if a durable queue also stores non-persistent messages, and their publishers get the
    /// reply after the write.
    pub store_all: bool,
    /// `true` if a dead letter that no destination accepts is kept and retried instead of dropped.
    pub keep_dead_letters: bool,
    /// `true` if the queue has two priority levels instead of `max_priority`. Priorities above 4 are
    /// high, and at most two high messages in a row overtake a normal one.
    pub fair_priorities: bool,
    /// The time within which a consumer must settle a delivery. Sessions enforce it.
    pub consumer_timeout_ms: Option<u64>,
    /// `true` if the queue appends its messages to the stream of the same name, from which consumers
    /// read them (ADR 81). `max_bytes` and `max_age_ms` are then the retention of that stream.
    pub is_stream: bool,
    /// The maximum age of the messages of a stream queue.
    pub max_age_ms: Option<u64>,
    /// `true` if the queue holds the messages of a subscription, as in JMS. A consumer is then
    /// cancelled when it loses the permission for one of the queue's bindings.
    pub is_subscription: bool,
    /// The priority of a message that has none.
    pub default_priority: u8,
    /// The queue for the messages that are rejected or over the delivery limit, unless `dead_letter`
    /// is set. The broker creates it on demand. It needs no grant, so clients must not choose its name.
    pub fallback_queue: Option<Bytes>,
    /// The condition that a message must meet to enter the queue, as in [`Consume::selector`].
    pub selector: Option<String>,
    /// The time for which a returned message waits before its next attempt.
    pub redelivery_delay: Option<crate::RedeliveryDelay>,
    /// `true` if a lost consumer uses up an attempt only of its first unsettled delivery, and if
    /// every attempt that is used up counts as a failure.
    pub jms_attempts: bool,
}

impl QueueOptions {
    /// Returns the destination of the messages that are rejected or over the delivery limit.
    pub fn failure_destination(&self) -> Option<DeadLetter> {
        let fallback = || Some(DeadLetter::To(Address::Queue(self.fallback_queue.clone()?)));
        self.dead_letter.clone().or_else(fallback)
    }
}

/// The behavior of a queue at its length limit (RabbitMQ's `x-overflow`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum Overflow {
    /// The message at the head of the queue is dead-lettered.
    #[default]
    DropHead,
    /// The publish fails with [`crate::RequestError::Limit`]. Other matching queues still receive
    /// the message.
    RejectPublish,
    /// Like `RejectPublish`, and the message is also dead-lettered.
    RejectPublishDlx,
}

/// The destination of dead letters.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum DeadLetter {
    /// A fixed address.
    To(Address),
    /// The original subject of each message, in another exchange.
    Within {
        /// The exchange for ordinary subjects.
        exchange: Exchange,
        /// The exchange for private (`$...`) subjects.
        private: Exchange,
    },
    /// The queue whose name is the original subject of the message.
    ByName,
}

/// A request to remove records from a partition.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct PurgeStream {
    /// The stream or view.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
    /// The records to remove.
    pub selector: PurgeSelector,
}

/// Selects the records that a purge removes.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum PurgeSelector {
    /// All records below this offset, or all current records for `None`.
    Below(Option<u64>),
    /// The records that match a filter.
    Matching {
        /// The subject filter.
        filter: Filter,
        /// An exclusive upper bound on offsets, or `None` for all current records.
        below: Option<u64>,
        /// The number of newest matching records to keep.
        keep: u64,
    },
    /// Individual offsets, at most [`OFFSETS_MAX`].
    Offsets(Vec<u64>),
    /// The records in lost objects or in damaged files that no replica can repair, optionally only
    /// those below an offset.
    /// Queues and sessions lose them too (ADR 113).
    Lost(Option<u64>),
}

/// Maximum number of individual offsets in one purge.
pub const OFFSETS_MAX: usize = 10_000;

/// An exchange or queues to delete.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum Delete {
    /// An exchange and its bindings.
    Exchange {
        /// The name.
        name: Bytes,
        /// `true` to fail with `InUse` if the exchange has bindings.
        if_unused: bool,
    },
    /// A queue and its messages.
    Queue {
        /// The name.
        name: Bytes,
        /// `true` to fail with `InUse` if the queue has consumers.
        if_unused: bool,
        /// `true` to fail with `NotEmpty` if the queue has messages.
        if_empty: bool,
    },
    /// All exclusive queues of the connection.
    ExclusiveQueues,
}

/// The destination of a binding.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
pub enum BindTarget {
    /// A queue.
    Queue(Bytes),
    /// Another exchange.
    Exchange(Bytes),
}

/// A binding from an exchange to a queue or to another exchange.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Binding {
    /// The source exchange.
    pub source: Exchange,
    /// The destination.
    pub target: BindTarget,
    /// The subject filter.
    pub filter: Filter,
    /// An additional condition on headers.
    pub headers: Option<HeaderMatch>,
    /// The original binding key and arguments, which determine whether two bindings are the same.
    pub identity: Bytes,
    /// `true` if the binding survives a restart, provided that both ends do.
    pub durable: bool,
    /// The share of the messages that the binding gets if its source has a [`crate::Selector`].
    /// Otherwise it is 1.
    pub weight: u32,
}

/// A condition on [`PublishExtras::routing_headers`].
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct HeaderMatch {
    /// Selects whether all headers or any header must match.
    pub mode: HeaderMatchMode,
    /// The header names and their required values. `None` matches any value.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// The number of headers that must match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum HeaderMatchMode {
    /// All of them.
    All,
    /// At least one.
    Any,
}

/// A consumer of a queue.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Consume {
    /// The consumer number, chosen by the session.
    pub number: u32,
    /// The queue.
    pub queue: Bytes,
    /// `true` if deliveries are settled automatically when they are sent.
    pub no_ack: bool,
    /// `true` if this must be the only consumer of the queue.
    pub exclusive: bool,
    /// The consumer priority. Higher values are served first.
    pub priority: i32,
    /// The prefetch limits of this connection that each delivery counts against.
    pub prefetch_ids: Vec<u32>,
    /// `true` if each delivery uses one unit of credit, of which the consumer has none at first or
    /// after a failover. Every queue reports [`crate::Delivery::deliveries`] to such a consumer.
    pub needs_credit: bool,
    /// The text of a [`selector::Selector`]. The messages that do not match it stay in the queue.
    pub selector: Option<String>,
}

/// A change of a consumer's credit, which is the number of messages that it can still get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum CreditChange {
    /// Adds to the credit.
    Add(u32),
    /// Removes all credit. The reply follows every delivery that has used some.
    Revoke,
    /// Delivers the ready messages that the credit covers, and then acts like `Revoke`.
    Drain,
}

/// A request to take one message from a queue.
#[derive(Debug, wire::Wire)]
pub struct Pull {
    /// The queue.
    pub queue: Bytes,
    /// `true` if the delivery is settled automatically when it is sent.
    pub no_ack: bool,
}

/// A command for a [`crate::Coordinator`].
#[derive(Debug, wire::Wire)]
pub struct CoordinatorCommand {
    /// The name of the coordinator.
    pub coordinator: Bytes,
    /// The object that the command applies to, such as a group name.
    pub key: Bytes,
    /// The kind of access, which the broker uses for authorization.
    pub operation: Operation,
    /// The encoded command, opaque to the broker.
    pub command: Bytes,
}

/// The kind of access that a coordinator command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Operation {
    /// Participates in the object, for example by joining a group.
    Use,
    /// Describes the object, or all objects if the key is empty.
    Describe,
    /// Deletes the object.
    Delete,
    /// Reads settings that every client can know.
    ReadSettings,
    /// Reads settings that only administrators can know.
    InspectSettings,
    /// Changes settings of the tenant.
    Configure,
    /// Adds to or configures a subject of the schema registry, or all subjects if the key is empty.
    AlterSchema,
    /// Deletes schemas of a subject of the schema registry.
    DeleteSchema,
    /// Writes with the transactional id that the key names, or with any if the key is empty.
    Transact,
    /// Describes the transactional id that the key names, or all if the key is empty.
    DescribeTransaction,
    /// Changes the settings of the object. This needs the permission to delete it.
    Alter,
    /// Commits the transaction of the id that the key names. This also needs the permissions for
    /// everything that the transaction has written.
    Commit,
}
