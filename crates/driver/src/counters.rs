//! What the workers count, for the metrics page.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use model::filter::Filter;
use model::record::DeliveryGuarantee;
use protocol::{Delivery, Reply, Request, RequestError, RequestId, Settlement};
use storage::batch::BatchHeader;

use super::topics::TopicCounters;

macro_rules! totals {
    ($($(#[$doc:meta])* $name:ident: $help:literal,)*) => {
        /// Counters of one protocol.
        #[derive(Debug, Default)]
        pub struct ProtocolTotals {
            $($(#[$doc])* pub $name: AtomicU64,)*
            endings: [AtomicU64; CloseLabel::ALL.len()],
            published: [AtomicU64; GuaranteeLabel::ALL.len()],
            settled: [AtomicU64; OutcomeLabel::ALL.len()],
            refused: [AtomicU64; ReasonLabel::ALL.len()],
            logins: [AtomicU64; LoginLabel::ALL.len()],
        }

        /// Name, help and reader of each counter of a protocol.
        pub const PROTOCOL_COUNTERS: &[(&str, &str, fn(&ProtocolTotals) -> u64)] =
            &[$((stringify!($name), $help, |totals| totals.$name.load(Ordering::Relaxed)),)*];
    };
}

totals! {
    /// Connections taken in.
    connections_accepted: "Connections taken in.",
    /// Bytes read from sockets.
    received_bytes: "Bytes read from sockets.",
    /// Bytes written to sockets.
    sent_bytes: "Bytes written to sockets.",
    /// Requests handed to the broker.
    requests: "Requests handed to the broker.",
    /// Deliveries handed to sessions.
    deliveries: "Deliveries handed to sessions.",
    /// Those among them that the peer must settle.
    deliveries_manual_ack: "Deliveries that their receiver must acknowledge, among them.",
    /// Those among them that were handed out before.
    redeliveries: "Deliveries of messages that had been delivered before, among them.",
    /// Deliveries that a peer was not sent: it is too slow for them, or takes none so large.
    dropped_deliveries: "Deliveries dropped because their receiver is too slow, or takes none so large.",
    /// Messages taken out of queues one by one, settled as they were sent.
    pulled: "Messages pulled from queues one by one and settled at once.",
    /// The same, to be settled by the peer.
    pulls_manual_ack: "Messages pulled from queues one by one that the peer must acknowledge.",
    /// Queues found empty.
    empty_pulls: "Pulls that found their queue empty.",
    /// Publishes that were answered.
    publishes_acked: "Publishes whose publisher was told that they are taken.",
    /// Records read from partitions.
    read_records: "Records read from partitions.",
    /// Subscriptions and consumers asked for.
    subscribes: "Subscriptions and consumers asked for.",
    /// Subscriptions and consumers ended.
    unsubscribes: "Subscriptions and consumers ended on request.",
}

/// An enumeration whose variants are labels, each with a place of its own.
macro_rules! labels {
    ($(#[$doc:meta])* $name:ident { $($(#[$each:meta])* $kind:ident = $label:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$each])* $kind,)*
        }

        impl $name {
            /// All of them with their labels, each at its own place.
            pub const ALL: &[(Self, &'static str)] = &[$((Self::$kind, $label),)*];
        }
    };
}

labels! {
    /// Why a connection ended, as the metrics name it.
    CloseLabel {
        /// The session was done.
        Done = "done",
        /// The peer broke the protocol.
        Violation = "violation",
        /// The peer was silent.
        Timeout = "timeout",
        /// Another connection took the session.
        SessionTakenOver = "displaced",
        /// The peer was refused.
        Rejected = "refused",
        /// The server goes down.
        Draining = "draining",
        /// The peer closed the connection.
        PeerClosed = "peer_closed",
        /// The connection broke.
        Reset = "reset",
        /// The peer read too slowly.
        Slow = "slow",
        /// The session panicked.
        Panicked = "panicked",
        /// No encryption came about, or it was broken.
        Tls = "tls",
    }
}

labels! {
    /// What a publisher was promised.
    GuaranteeLabel {
        /// Nothing.
        AtMostOnce = "at_most_once",
        /// That it is stored.
        AtLeastOnce = "at_least_once",
        /// That it is stored once.
        ExactlyOnce = "exactly_once",
    }
}

labels! {
    /// What receivers did with deliveries.
    OutcomeLabel {
        /// They are done with them.
        Acknowledged = "acknowledged",
        /// They gave them back.
        Returned = "returned",
        /// They did not want them.
        Rejected = "rejected",
    }
}

labels! {
    /// Why a request was refused.
    ReasonLabel {
        /// The right is missing.
        PermissionDenied = "not_allowed",
        /// There is no such thing.
        NotFound = "not_found",
        /// What is there is different, or in use.
        Conflict = "conflict",
        /// It makes no sense.
        Invalid = "invalid",
        /// It is beyond a limit.
        Limit = "limit",
        /// There is no room on the disk or in memory.
        ResourceExhausted = "no_room",
        /// Storage takes nothing.
        Unavailable = "unavailable",
        /// Nobody was matched.
        Unmatched = "unmatched",
    }
}

labels! {
    /// How a login ended.
    LoginLabel {
        /// The client is who it said.
        Accepted = "accepted",
        /// It is not let in.
        Rejected = "refused",
        /// Nobody could tell in time.
        Unavailable = "unavailable",
    }
}

/// A family of counters that a label tells apart: name, label, help, and what it reads.
type LabeledCounter =
    (&'static str, &'static str, &'static str, fn(&ProtocolTotals) -> Vec<(&'static str, u64)>);

/// The families of a protocol that have a label of their own.
pub const LABELED_COUNTERS: &[LabeledCounter] = &[
    ("connections_ended", "reason", "Connections that ended, by reason.", |totals| {
        read(&totals.endings, CloseLabel::ALL)
    }),
    (
        "published_messages",
        "assurance",
        "Messages and records published, by assurance.",
        |totals| read(&totals.published, GuaranteeLabel::ALL),
    ),
    ("settled_deliveries", "how", "Deliveries that their receivers settled.", |totals| {
        read(&totals.settled, OutcomeLabel::ALL)
    }),
    ("refused_requests", "reason", "Requests that were answered with a refusal.", |totals| {
        read(&totals.refused, ReasonLabel::ALL)
    }),
    ("logins", "result", "Clients that said who they are, by what came of it.", |totals| {
        read(&totals.logins, LoginLabel::ALL)
    }),
];

fn read<K>(counters: &[AtomicU64], labels: &[(K, &'static str)]) -> Vec<(&'static str, u64)> {
    let values = counters.iter().map(|counter| counter.load(Ordering::Relaxed));
    labels.iter().map(|(_, label)| *label).zip(values).collect()
}

impl ProtocolTotals {
    /// Connections that are open.
    pub fn open(&self) -> u64 {
        let closed: u64 = self.endings.iter().map(|count| count.load(Ordering::Relaxed)).sum();
        self.connections_accepted.load(Ordering::Relaxed).saturating_sub(closed)
    }

    /// Connections that ended so.
    pub fn closed(&self, reason: CloseLabel) -> u64 {
        self.endings[reason as usize].load(Ordering::Relaxed)
    }

    /// What was published, by what was promised.
    pub fn published(&self, guarantee: GuaranteeLabel) -> u64 {
        self.published[guarantee as usize].load(Ordering::Relaxed)
    }

    /// What was settled so.
    pub fn settled(&self, outcome: OutcomeLabel) -> u64 {
        self.settled[outcome as usize].load(Ordering::Relaxed)
    }

    /// What was refused for this.
    pub fn rejected(&self, reason: ReasonLabel) -> u64 {
        self.refused[reason as usize].load(Ordering::Relaxed)
    }

    /// Logins that ended so.
    pub fn logins(&self, login: LoginLabel) -> u64 {
        self.logins[login as usize].load(Ordering::Relaxed)
    }

    pub(super) fn count_close(&self, reason: CloseLabel) {
        add(&self.endings[reason as usize], 1);
    }

    /// Counts requests; whether a login is among them.
    pub(super) fn count_requests(&self, requests: &[(Option<RequestId>, Request)]) -> bool {
        add(&self.requests, requests.len());
        let mut authenticating = false;
        let mut published = [0; GuaranteeLabel::ALL.len()];
        for (_, request) in requests {
            if let Request::Publish(publish) = request {
                published[guarantee_label(publish.record.guarantee) as usize] += 1;
            } else if let Request::Append(append) = request {
                published[GuaranteeLabel::AtLeastOnce as usize] += records(&append.batch);
            } else if let Request::Settle(settle) = request {
                add(&self.settled[outcome_label(settle.outcome) as usize], settle.tags.len());
            } else if let Request::Subscribe(_) | Request::Consume(_) | Request::OpenCursor(_) =
                request
            {
                add(&self.subscribes, 1);
            } else if let Request::Unsubscribe(_) | Request::Cancel(_) | Request::CloseCursor(_) =
                request
            {
                add(&self.unsubscribes, 1);
            } else if let Request::Authenticate(_) = request {
                authenticating = true;
            }
        }
        for (counter, count) in self.published.iter().zip(published).filter(|(_, n)| *n > 0) {
            add(counter, count);
        }
        authenticating
    }

    /// Counts an answer; `logs_in` while a login waits for one. Whether it still does.
    pub(super) fn count_reply(&self, reply: &Reply, authenticating: bool) -> bool {
        if let Reply::Error(error) = reply {
            let reason = reason_label(error);
            if authenticating {
                let login = match reason {
                    ReasonLabel::Unavailable => LoginLabel::Unavailable,
                    ReasonLabel::PermissionDenied
                    | ReasonLabel::NotFound
                    | ReasonLabel::Conflict
                    | ReasonLabel::Invalid
                    | ReasonLabel::Limit
                    | ReasonLabel::ResourceExhausted
                    | ReasonLabel::Unmatched => LoginLabel::Rejected,
                };
                add(&self.logins[login as usize], 1);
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
        } else if let Reply::Read(outcomes) = reply {
            let batches = outcomes.iter().flat_map(|outcome| &outcome.batches);
            add(&self.read_records, batches.map(|batch| records(batch)).sum());
        } else if let Reply::TailBatch(batch) = reply {
            add(&self.read_records, batch.messages.len());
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

    /// Counts deliveries.
    pub(super) fn count_deliveries(&self, deliveries: &[Delivery]) {
        if deliveries.is_empty() {
            return;
        }
        add(&self.deliveries, deliveries.len());
        let manual_ack = deliveries.iter().filter(|delivery| delivery.tag.is_some()).count();
        if manual_ack > 0 {
            add(&self.deliveries_manual_ack, manual_ack);
            let redelivered = deliveries.iter().filter(|delivery| delivery.redelivered).count();
            add(&self.redeliveries, redelivered);
        }
    }
}

/// How many messages a request publishes.
pub(super) fn published_count(request: &Request) -> usize {
    if let Request::Append(append) = request {
        records(&append.batch)
    } else {
        usize::from(matches!(request, Request::Publish(_)))
    }
}

/// Records of a batch, as its header says.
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
        // Whoever asks for more time is neither done nor gives it back, and soon settles it again.
        Settlement::Ack | Settlement::Extend(_) => OutcomeLabel::Acknowledged,
        Settlement::Requeue
        | Settlement::RequeueAfter(_)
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
        | RequestError::Fenced => ReasonLabel::Conflict,
        RequestError::InvalidName
        | RequestError::OutOfRange
        | RequestError::Corrupt
        | RequestError::InvalidRecord(_)
        | RequestError::UnsupportedFormat
        | RequestError::OutOfOrder
        | RequestError::InvalidNumber => ReasonLabel::Invalid,
        RequestError::TooLarge(_) | RequestError::Limit(_) | RequestError::OverQuota => {
            ReasonLabel::Limit
        }
        RequestError::ResourceExhausted => ReasonLabel::ResourceExhausted,
        RequestError::StorageUnavailable => ReasonLabel::Unavailable,
        RequestError::Unmatched => ReasonLabel::Unmatched,
    }
}

/// Counters of the driver.
#[derive(Debug)]
pub struct Counters {
    /// By the protocol's place in the settings.
    pub protocols: Vec<ProtocolTotals>,
    /// Connections refused because there were too many, or nobody from there is served.
    pub rejected: AtomicU64,
    /// Turns in which a worker read nothing because another one was behind.
    pub backpressure: AtomicU64,
    /// Messages by topic.
    pub topics: Vec<TopicCounters>,
    /// When each worker began the turn that it is in: milliseconds since `began`, 0 while it waits.
    iteration_starts: Vec<AtomicU64>,
    epoch: Instant,
}

impl Counters {
    pub(super) fn new(protocols: usize, workers: usize, topics: &[Filter]) -> Self {
        Self {
            protocols: (0..protocols).map(|_| ProtocolTotals::default()).collect(),
            rejected: AtomicU64::new(0),
            backpressure: AtomicU64::new(0),
            topics: topics.iter().map(TopicCounters::new).collect(),
            iteration_starts: (0..workers).map(|_| AtomicU64::new(0)).collect(),
            epoch: Instant::now(),
        }
    }

    /// The longest turn that a worker is in, at this moment.
    pub fn longest_stall(&self, now: Instant) -> Duration {
        let now = self.millis_since_epoch(now);
        let starts = self.iteration_starts.iter().map(|start| start.load(Ordering::Relaxed));
        let longest =
            starts.filter(|began| *began > 0).map(|began| now.saturating_sub(began)).max();
        Duration::from_millis(longest.unwrap_or(0))
    }

    /// A worker begins a turn.
    pub(super) fn begin_iteration(&self, worker: u16, now: Instant) {
        if let Some(start) = self.iteration_starts.get(usize::from(worker)) {
            start.store(self.millis_since_epoch(now), Ordering::Relaxed);
        }
    }

    /// A worker has nothing to do until something happens.
    pub(super) fn end_iteration(&self, worker: u16) {
        if let Some(start) = self.iteration_starts.get(usize::from(worker)) {
            start.store(0, Ordering::Relaxed);
        }
    }

    /// Never 0.
    fn millis_since_epoch(&self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.epoch).as_millis();
        u64::try_from(since).unwrap_or(u64::MAX).max(1)
    }
}

pub(super) fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_that_waits_is_in_no_turn_and_one_that_hangs_is_in_a_long_one() {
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
    fn the_answer_to_a_login_is_told_from_other_refusals() {
        let totals = ProtocolTotals::default();
        assert!(!totals.count_reply(&Reply::Error(RequestError::PermissionDenied), true));
        assert!(!totals.count_reply(&Reply::Error(RequestError::PermissionDenied), false));
        assert!(totals.count_reply(&Reply::Challenge(bytes::Bytes::new()), true));
        assert!(
            !totals.count_reply(&Reply::Authenticated(protocol::Authenticated::default()), true)
        );
        assert_eq!(
            (totals.logins(LoginLabel::Rejected), totals.logins(LoginLabel::Accepted)),
            (1, 1)
        );
        assert_eq!(totals.rejected(ReasonLabel::PermissionDenied), 1);
    }
}
