//! Counters that the workers maintain for the metrics endpoint.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use broker_api::{
    AccessRequest, Delivery, Message, QueueRequest, Reply, Request, RequestError, RequestId,
    SessionRequest, Settlement, WriteRequest,
};
use model::counter::Counter;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Record};
use storage::batch::BatchHeader;

use crate::telemetry::topic_metrics::{Direction, TopicCounters};

macro_rules! totals {
    ($($(#[$doc:meta])* $name:ident: $help:literal,)*) => {
        /// Counters of one protocol.
        #[derive(Debug, Default)]
        pub struct ProtocolTotals {
            $($(#[$doc])* pub $name: Counter,)*
            closed: [Counter; CloseLabel::ALL.len()],
            published: [Counter; GuaranteeLabel::ALL.len()],
            settled: [Counter; OutcomeLabel::ALL.len()],
            refused: [Counter; ReasonLabel::ALL.len()],
            logins: [Counter; LoginLabel::ALL.len()],
        }

        /// The name, help text and getter of each unlabeled per-protocol counter.
        pub const PROTOCOL_COUNTERS: &[(&str, &str, fn(&ProtocolTotals) -> u64)] =
            &[$((stringify!($name), $help, |totals| totals.$name.get()),)*];
    };
}

totals! {
    /// Connections accepted.
    connections_accepted: "Connections accepted.",
    /// Bytes read from sockets.
    received_bytes: "Bytes read from sockets.",
    /// Bytes written to sockets.
    sent_bytes: "Bytes written to sockets.",
    /// Requests sent to the broker.
    requests: "Requests sent to the broker.",
    /// Deliveries passed to sessions.
    deliveries: "Deliveries passed to sessions.",
    /// Deliveries directly from a publisher, and of retained messages.
    deliveries_live: "Deliveries directly from a publisher, and of retained messages.",
    /// Deliveries from streams to durable sessions and shared consumers.
    deliveries_from_streams: "Deliveries from streams to durable sessions and shared consumers.",
    /// Deliveries from queues.
    deliveries_from_queues: "Deliveries from queues.",
    /// Deliveries that the client must acknowledge.
    deliveries_manual_ack: "Deliveries that the client must acknowledge.",
    /// Deliveries of messages that were delivered before.
    redeliveries: "Deliveries of messages that were delivered before.",
    /// Deliveries dropped because the client is too slow or the message exceeds its size limit.
    dropped_deliveries: "Deliveries dropped because the client is too slow, or the message is too large or has expired.",
    /// Kafka records with `acks=0` and settled AMQP 1.0 messages that were refused.
    dropped_publishes: "Kafka records with acks=0 and settled AMQP 1.0 messages that were refused, or whose outcome a failover left unknown. A full queue counts its own drops.",
    /// Messages rejected by their announced size, before they reached the broker.
    oversized_messages: "Messages rejected by their announced size, before they reached the broker.",
    /// Times that a publisher was slowed down for a subscriber that does not keep up.
    publisher_stalls: "Times that a publisher was slowed down for a subscriber that does not keep up.",
    /// Messages pulled from queues with automatic acknowledgement.
    pulled: "Messages pulled from queues with automatic acknowledgement.",
    /// Messages pulled from queues that the client must acknowledge.
    pulls_manual_ack: "Messages pulled from queues that the client must acknowledge.",
    /// Pulls that found the queue empty.
    empty_pulls: "Pulls that found the queue empty.",
    /// Published messages that were routed to a stream.
    published_to_streams: "Published messages that were routed to a stream.",
    /// Published messages that were routed to at least one queue.
    published_to_queues: "Published messages that were routed to at least one queue.",
    /// Publishes acknowledged to the publisher.
    publishes_acked: "Publishes acknowledged to the publisher.",
    /// Records read from partitions.
    read_records: "Records read from partitions.",
    /// Requests to start a subscription or consumer.
    subscribes: "Requests to start a subscription or consumer.",
    /// Requests to cancel a subscription or consumer.
    unsubscribes: "Requests to cancel a subscription or consumer.",
}

/// Defines an enum of metric label values. Each variant indexes an array of counters.
macro_rules! labels {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $kind:ident = $label:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$each])* $kind,)*
        }

        impl $name {
            /// All variants with their label values, in index order.
            pub const ALL: &[(Self, &'static str)] = &[$((Self::$kind, $label),)*];
        }
    };
}

labels! {
    /// The `reason` label of a closed connection.
    CloseLabel {
        /// The session ended normally.
        Done = "done",
        /// The peer violated the protocol.
        Violation = "violation",
        /// The peer timed out.
        Timeout = "timeout",
        /// Another connection took over the session.
        SessionTakenOver = "session_taken_over",
        /// The server rejected or kicked the client.
        Rejected = "rejected",
        /// The server is shutting down.
        Draining = "draining",
        /// The peer closed the connection.
        PeerClosed = "peer_closed",
        /// A socket error occurred.
        Reset = "reset",
        /// The peer read too slowly.
        Slow = "slow",
        /// The connection held the most memory when the budget or its tenant's quota ran low.
        Memory = "memory",
        /// The session panicked.
        Panicked = "panicked",
        /// The TLS handshake or a TLS record failed.
        Tls = "tls",
    }
}

labels! {
    /// The `guarantee` label of a published message.
    GuaranteeLabel {
        /// The message may be lost.
        AtMostOnce = "at_most_once",
        /// The message is stored, possibly more than once.
        AtLeastOnce = "at_least_once",
        /// The message is stored exactly once.
        ExactlyOnce = "exactly_once",
    }
}

labels! {
    /// The `outcome` label of a settled delivery.
    OutcomeLabel {
        /// The client acknowledged the delivery.
        Acknowledged = "acknowledged",
        /// The client returned the delivery for redelivery.
        Returned = "returned",
        /// The client rejected the delivery.
        Rejected = "rejected",
    }
}

labels! {
    /// The `reason` label of a rejected request.
    ReasonLabel {
        /// Permission was denied.
        PermissionDenied = "permission_denied",
        /// The resource does not exist.
        NotFound = "not_found",
        /// The resource exists with different arguments, or is in use.
        Conflict = "conflict",
        /// The request is invalid.
        Invalid = "invalid",
        /// A limit or quota was exceeded.
        Limit = "limit",
        /// Disk space or memory is insufficient.
        ResourceExhausted = "resource_exhausted",
        /// Storage is unavailable.
        Unavailable = "unavailable",
        /// No subscriber matched.
        Unmatched = "unmatched",
    }
}

labels! {
    /// The `result` label of an authentication attempt.
    LoginLabel {
        /// Authentication succeeded.
        Accepted = "accepted",
        /// Authentication failed.
        Rejected = "rejected",
        /// The authentication backend did not respond in time.
        Unavailable = "unavailable",
    }
}

/// A family of per-protocol counters with one label.
#[derive(Debug)]
pub struct LabeledCounter {
    /// The name of the family.
    pub name: &'static str,
    /// The name of the label.
    pub label: &'static str,
    /// The help text.
    pub help: &'static str,
    /// Returns each value of the label with its count.
    pub read: fn(&ProtocolTotals) -> Vec<(&'static str, u64)>,
}

/// The labeled per-protocol counter families.
pub const LABELED_COUNTERS: &[LabeledCounter] = &[
    LabeledCounter {
        name: "connections_closed",
        label: "reason",
        help: "Closed connections, by reason.",
        read: |totals| read(&totals.closed, CloseLabel::ALL),
    },
    LabeledCounter {
        name: "published_messages",
        label: "guarantee",
        help: "Messages and records published, by delivery guarantee.",
        read: |totals| read(&totals.published, GuaranteeLabel::ALL),
    },
    LabeledCounter {
        name: "settled_deliveries",
        label: "outcome",
        help: "Deliveries settled by clients, by outcome.",
        read: |totals| read(&totals.settled, OutcomeLabel::ALL),
    },
    LabeledCounter {
        name: "requests_rejected",
        label: "reason",
        help: "Requests rejected, by reason.",
        read: |totals| read(&totals.refused, ReasonLabel::ALL),
    },
    LabeledCounter {
        name: "logins",
        label: "result",
        help: "Authentication attempts, by result.",
        read: |totals| read(&totals.logins, LoginLabel::ALL),
    },
];

fn read<K>(counters: &[Counter], labels: &[(K, &'static str)]) -> Vec<(&'static str, u64)> {
    let values = counters.iter().map(Counter::get);
    labels.iter().map(|(_, label)| *label).zip(values).collect()
}

impl ProtocolTotals {
    /// Returns the number of open connections.
    pub fn open(&self) -> u64 {
        let closed: u64 = self.closed.iter().map(Counter::get).sum();
        self.connections_accepted.get().saturating_sub(closed)
    }

    /// Returns the number of connections closed for this reason.
    pub fn closed(&self, reason: CloseLabel) -> u64 {
        self.closed[reason as usize].get()
    }

    /// Returns the number of messages published with this guarantee.
    pub fn published(&self, guarantee: GuaranteeLabel) -> u64 {
        self.published[guarantee as usize].get()
    }

    /// Returns the number of deliveries settled with this outcome.
    pub fn settled(&self, outcome: OutcomeLabel) -> u64 {
        self.settled[outcome as usize].get()
    }

    /// Returns the number of requests rejected for this reason.
    pub fn rejected(&self, reason: ReasonLabel) -> u64 {
        self.refused[reason as usize].get()
    }

    /// Returns the number of authentication attempts with this result.
    pub fn logins(&self, login: LoginLabel) -> u64 {
        self.logins[login as usize].get()
    }

    pub(crate) fn count_close(&self, reason: CloseLabel) {
        add(&self.closed[reason as usize], 1);
    }

    /// Counts requests.
    pub(crate) fn count_requests(
        &self,
        requests: &[(Option<RequestId>, Request)],
    ) -> CountedRequests {
        add(&self.requests, requests.len());

        let mut authenticating = false;
        // The publishes are summed first, which saves an atomic operation for each.
        let mut published = [0; GuaranteeLabel::ALL.len()];
        for (_, request) in requests {
            if let Request::Publish(publish) = request {
                published[guarantee_label(publish.record.guarantee) as usize] += 1;
            } else if let Request::Write(WriteRequest::Append(append)) = request {
                published[GuaranteeLabel::AtLeastOnce as usize] += records(&append.batch);
            } else if let Request::Write(WriteRequest::PublishAtomic(atomic)) = request {
                for publish in &atomic.publishes {
                    published[guarantee_label(publish.record.guarantee) as usize] += 1;
                }
                for settle in &atomic.settlements {
                    add(&self.settled[outcome_label(settle.outcome) as usize], settle.tags.len());
                }
            } else if let Request::Session(SessionRequest::Settle(settle)) = request {
                add(&self.settled[outcome_label(settle.outcome) as usize], settle.tags.len());
            } else if let Request::Session(SessionRequest::Subscribe(_))
            | Request::Queue(QueueRequest::Consume(_)) = request
            {
                add(&self.subscribes, 1);
            } else if let Request::Session(SessionRequest::Unsubscribe(_))
            | Request::Queue(QueueRequest::Cancel(_)) = request
            {
                add(&self.unsubscribes, 1);
            } else if let Request::Access(AccessRequest::Authenticate(_)) = request {
                authenticating = true;
            } else if let Request::Write(WriteRequest::Records(write)) = request {
                published[GuaranteeLabel::AtLeastOnce as usize] += write.records.len();
            }
        }

        for (counter, count) in self.published.iter().zip(published) {
            add_nonzero(counter, count);
        }
        CountedRequests { authenticating, published: published.iter().sum() }
    }

    /// Counts a reply. `authenticating` is `true` while an authentication request is in flight; the
    /// result is its new value.
    pub(crate) fn count_reply(&self, reply: &Reply, authenticating: bool) -> bool {
        if let Reply::Error(error) = reply {
            let reason = reason_label(error);
            if authenticating {
                add(&self.logins[failed_login_label(reason) as usize], 1);
            } else {
                add(&self.refused[reason as usize], 1);
            }
            return false;
        }
        if let Reply::Authenticated(_) = reply {
            add(&self.logins[LoginLabel::Accepted as usize], 1);
            return false;
        }

        if let Reply::Published(_) | Reply::Appended(_) = reply {
            add(&self.publishes_acked, 1);
        } else if let Reply::Read(_) | Reply::TailBatch(_) = reply {
            add(&self.read_records, fetched_count(reply));
        } else if let Reply::Pulled(pulled) = reply {
            let counter = match pulled {
                None => &self.empty_pulls,
                Some(pulled) if pulled.delivery.tag.is_some() => &self.pulls_manual_ack,
                Some(_) => &self.pulled,
            };
            add(counter, 1);
        }
        authenticating
    }

    /// Counts published messages by their destination.
    #[inline]
    pub(crate) fn count_routed(&self, to_streams: usize, to_queues: usize) {
        add_nonzero(&self.published_to_streams, to_streams);
        add_nonzero(&self.published_to_queues, to_queues);
    }

    /// Counts deliveries.
    pub(crate) fn count_deliveries(&self, deliveries: &[Delivery]) {
        if deliveries.is_empty() {
            return;
        }
        add(&self.deliveries, deliveries.len());

        let mut manual_ack = 0;
        let mut from_streams = 0;
        let mut from_queues = 0;
        for delivery in deliveries {
            let needs_ack = delivery.tag.is_some();
            // A delivery comes from a stream if it is a stream consumer's output, which has an
            // envelope, or if it needs an acknowledgement and does not come from a queue.
            let is_from_consumer = delivery.settled && delivery.message.envelope.is_some();
            let is_from_stream = is_from_consumer || (needs_ack && !delivery.queued);
            manual_ack += usize::from(needs_ack);
            from_streams += usize::from(is_from_stream);
            from_queues += usize::from(delivery.queued);
        }

        add_nonzero(&self.deliveries_live, deliveries.len() - from_streams - from_queues);
        add_nonzero(&self.deliveries_from_streams, from_streams);
        add_nonzero(&self.deliveries_from_queues, from_queues);
        if manual_ack > 0 {
            add(&self.deliveries_manual_ack, manual_ack);
            let redelivered = deliveries.iter().filter(|delivery| delivery.redelivered).count();
            add(&self.redeliveries, redelivered);
        }
    }
}

/// Returns the label of a login that has failed for `reason`.
fn failed_login_label(reason: ReasonLabel) -> LoginLabel {
    match reason {
        ReasonLabel::Unavailable => LoginLabel::Unavailable,
        ReasonLabel::PermissionDenied
        | ReasonLabel::NotFound
        | ReasonLabel::Conflict
        | ReasonLabel::Invalid
        | ReasonLabel::Limit
        | ReasonLabel::ResourceExhausted
        | ReasonLabel::Unmatched => LoginLabel::Rejected,
    }
}

/// What [`ProtocolTotals::count_requests`] has found.
#[derive(Default)]
pub(crate) struct CountedRequests {
    /// One of the requests is a login.
    pub(crate) authenticating: bool,
    /// The number of messages that they publish.
    pub(crate) published: usize,
}

/// Returns the number of messages that a request publishes.
pub(crate) fn published_count(request: &Request) -> usize {
    if let Request::Write(WriteRequest::Append(append)) = request {
        records(&append.batch)
    } else if let Request::Write(WriteRequest::Records(write)) = request {
        write.records.len()
    } else if let Request::Write(WriteRequest::PublishAtomic(atomic)) = request {
        atomic.publishes.len()
    } else if let Request::Service(broker_api::ServiceRequest::Call(call)) = request {
        usize::from(call.sends_message())
    } else {
        usize::from(matches!(request, Request::Publish(_)))
    }
}

/// Returns the number of messages that a reply carries.
#[inline]
pub(crate) fn fetched_count(reply: &Reply) -> usize {
    if let Reply::Read(outcomes) = reply {
        outcomes
            .iter()
            .flat_map(|outcome| &outcome.batches)
            .map(|batch| storage::batch::count(batch) as usize)
            .sum()
    } else if let Reply::TailBatch(batch) = reply {
        batch.messages.len()
    } else {
        usize::from(matches!(reply, Reply::Pulled(Some(_))))
    }
}

/// Returns the record count from a batch header.
fn records(batch: &[u8]) -> usize {
    BatchHeader::decode(batch).map_or(0, |header| header.count as usize)
}

fn guarantee_label(guarantee: DeliveryGuarantee) -> GuaranteeLabel {
    match guarantee {
        DeliveryGuarantee::AtMostOnce => GuaranteeLabel::AtMostOnce,
        DeliveryGuarantee::AtLeastOnce => GuaranteeLabel::AtLeastOnce,
        DeliveryGuarantee::ExactlyOnce => GuaranteeLabel::ExactlyOnce,
    }
}

fn outcome_label(settlement: Settlement) -> OutcomeLabel {
    match settlement {
        Settlement::Ack | Settlement::Discard => OutcomeLabel::Acknowledged,
        Settlement::Requeue
        | Settlement::Return
        | Settlement::Release
        | Settlement::Abandon
        | Settlement::RequeueSeen
        | Settlement::RequeueUndelivered
        | Settlement::Unsubscribed => OutcomeLabel::Returned,
        Settlement::Reject => OutcomeLabel::Rejected,
    }
}

fn reason_label(error: &RequestError) -> ReasonLabel {
    match error {
        RequestError::PermissionDenied => ReasonLabel::PermissionDenied,
        RequestError::NotFound => ReasonLabel::NotFound,
        RequestError::Exists
        | RequestError::DifferentQueue(_)
        | RequestError::DifferentExchange(_)
        | RequestError::Overlap(_)
        | RequestError::Locked
        | RequestError::InUse
        | RequestError::NotEmpty
        | RequestError::Reserved
        | RequestError::Stream(_)
        | RequestError::Consumer(_)
        | RequestError::Fenced => ReasonLabel::Conflict,
        RequestError::InvalidName
        | RequestError::OutOfRange
        | RequestError::Corrupt
        | RequestError::InvalidRecord(_)
        | RequestError::MissingKeys(_)
        | RequestError::UnsupportedFormat
        | RequestError::OutOfOrder
        | RequestError::InvalidNumber => ReasonLabel::Invalid,
        RequestError::TooLarge(_) | RequestError::Limit(_) | RequestError::OverQuota => {
            ReasonLabel::Limit
        }
        RequestError::ResourceExhausted => ReasonLabel::ResourceExhausted,
        RequestError::StorageUnavailable
        | RequestError::UnknownOutcome
        | RequestError::ShardUnavailable => ReasonLabel::Unavailable,
        RequestError::Unmatched => ReasonLabel::Unmatched,
    }
}

/// The start of one worker's iteration, on a cache line that no other worker writes.
#[derive(Debug, Default)]
#[repr(align(64))]
struct IterationStart(AtomicU64);

/// Counters of the driver.
#[derive(Debug)]
pub struct Counters {
    /// Indexed like the protocols in the settings.
    pub protocols: Vec<ProtocolTotals>,
    /// Connections rejected because of a connection limit, overload or a ban.
    pub rejected: AtomicU64,
    /// Event-loop iterations in which a worker skipped reading because another worker was
    /// congested.
    pub backpressure: AtomicU64,
    /// Times that a connection used up its time slice and had requests deferred.
    pub yields: AtomicU64,
    /// Message counters for the configured topic filters.
    pub topics: Vec<TopicCounters>,
    /// The start of each worker's current iteration in milliseconds since `epoch`, or 0 while it
    /// polls.
    iteration_starts: Vec<IterationStart>,
    epoch: Instant,
}

impl Counters {
    pub(crate) fn new(protocols: usize, workers: usize, topics: &[Filter]) -> Self {
        Self {
            protocols: (0..protocols).map(|_| ProtocolTotals::default()).collect(),
            rejected: AtomicU64::new(0),
            backpressure: AtomicU64::new(0),
            yields: AtomicU64::new(0),
            topics: topics.iter().map(TopicCounters::new).collect(),
            iteration_starts: (0..workers).map(|_| IterationStart::default()).collect(),
            epoch: Instant::now(),
        }
    }

    /// Returns the longest time that any worker has spent in its current event-loop iteration.
    pub fn longest_stall(&self, now: Instant) -> Duration {
        let now = self.millis_since_epoch(now);
        let starts = self.iteration_starts.iter().map(|start| start.0.load(Ordering::Relaxed));
        let longest =
            starts.filter(|began| *began > 0).map(|began| now.saturating_sub(began)).max();
        Duration::from_millis(longest.unwrap_or(0))
    }

    /// Records that a worker has started an iteration.
    pub(crate) fn begin_iteration(&self, worker: u16, now: Instant) {
        if let Some(start) = self.iteration_starts.get(usize::from(worker)) {
            start.0.store(self.millis_since_epoch(now), Ordering::Relaxed);
        }
    }

    /// Records that a worker is about to poll.
    pub(crate) fn end_iteration(&self, worker: u16) {
        if let Some(start) = self.iteration_starts.get(usize::from(worker)) {
            start.0.store(0, Ordering::Relaxed);
        }
    }

    /// Never returns 0, which marks a polling worker.
    fn millis_since_epoch(&self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.epoch).as_millis();
        u64::try_from(since).unwrap_or(u64::MAX).max(1)
    }
}

impl Counters {
    pub(crate) fn count_topic(&self, direction: Direction, address: &Address, record: &Record) {
        let Address::Subject(_, subject) = address else { return };
        let qos = match record.guarantee {
            DeliveryGuarantee::AtMostOnce => 0,
            DeliveryGuarantee::AtLeastOnce => 1,
            DeliveryGuarantee::ExactlyOnce => 2,
        };
        for topic in self.topics.iter().filter(|topic| topic.filter.matches(subject)) {
            topic.increment(direction, qos);
        }
    }

    /// Counts the messages that a client publishes.
    pub(crate) fn count_published(&self, requests: &[(Option<RequestId>, Request)]) {
        if self.topics.is_empty() {
            return;
        }
        for (_, request) in requests {
            if let Request::Publish(publish) = request {
                self.count_topic(Direction::In, &publish.to, &publish.record);
            }
        }
    }

    /// Counts a message that was dropped instead of being delivered to a client of this protocol.
    pub(crate) fn count_dropped(&self, protocol: u8, message: &Message) {
        if let Some(totals) = self.protocols.get(usize::from(protocol)) {
            add(&totals.dropped_deliveries, 1);
        }
        self.count_topic(Direction::Dropped, &message.address, &message.record);
    }

    /// Counts delivered messages.
    pub(crate) fn count_delivered(&self, deliveries: &[Delivery]) {
        if !self.topics.is_empty() {
            for Delivery { message, .. } in deliveries {
                self.count_topic(Direction::Out, &message.address, &message.record);
            }
        }
    }

    /// Counts the messages in a tail reply.
    pub(crate) fn count_tailed(&self, reply: &Reply) {
        if let Reply::TailBatch(batch) = reply
            && !self.topics.is_empty()
        {
            for (_, message) in &batch.messages {
                self.count_topic(Direction::Out, &message.address, &message.record);
            }
        }
    }
}

pub(crate) fn add(counter: &Counter, count: usize) {
    counter.add(count as u64);
}

/// Like [`add`], but avoids the atomic operation for a count that is often 0.
fn add_nonzero(counter: &Counter, count: usize) {
    if count > 0 {
        add(counter, count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_stall_ignores_polling_workers() {
        let counters = Counters::new(0, 2, &[]);
        let now = counters.epoch + Duration::from_secs(5);
        assert_eq!(counters.longest_stall(now), Duration::ZERO);
        counters.begin_iteration(0, now);
        counters.begin_iteration(1, now + Duration::from_secs(1));
        assert_eq!(counters.longest_stall(now + Duration::from_secs(3)), Duration::from_secs(3));
        counters.end_iteration(0);
        assert_eq!(counters.longest_stall(now + Duration::from_secs(3)), Duration::from_secs(2));
    }

    #[test]
    fn login_replies_are_counted_apart_from_other_errors() {
        let totals = ProtocolTotals::default();
        assert!(!totals.count_reply(&Reply::Error(RequestError::PermissionDenied), true));
        assert!(!totals.count_reply(&Reply::Error(RequestError::PermissionDenied), false));
        assert!(totals.count_reply(&Reply::Challenge(bytes::Bytes::new()), true));
        assert!(
            !totals.count_reply(&Reply::Authenticated(broker_api::Authenticated::default()), true)
        );
        assert_eq!(
            (totals.logins(LoginLabel::Rejected), totals.logins(LoginLabel::Accepted)),
            (1, 1)
        );
        assert_eq!(totals.rejected(ReasonLabel::PermissionDenied), 1);
    }
}
