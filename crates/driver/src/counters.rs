//! What the workers count, for the metrics page.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use model::filter::Filter;
use model::record::Assurance;
use protocol::{Delivery, Refusal, Reply, Request, Settlement, Token};
use storage::batch::BatchHeader;

use super::topics::Topic;

macro_rules! totals {
    ($($(#[$doc:meta])* $name:ident: $help:literal,)*) => {
        /// Counters of one protocol.
        #[derive(Debug, Default)]
        pub struct ProtocolTotals {
            $($(#[$doc])* pub $name: AtomicU64,)*
            endings: [AtomicU64; Ending::ALL.len()],
            published: [AtomicU64; Promise::ALL.len()],
            settled: [AtomicU64; Fate::ALL.len()],
            refused: [AtomicU64; Ground::ALL.len()],
            logins: [AtomicU64; Login::ALL.len()],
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
    deliveries_to_settle: "Deliveries that their receiver must acknowledge, among them.",
    /// Those among them that were handed out before.
    redeliveries: "Deliveries of messages that had been delivered before, among them.",
    /// Deliveries that a peer was not sent: it is too slow for them, or takes none so large.
    dropped_deliveries: "Deliveries dropped because their receiver is too slow, or takes none so large.",
    /// Messages taken out of queues one by one, settled as they were sent.
    pulled: "Messages pulled from queues one by one and settled at once.",
    /// The same, to be settled by the peer.
    pulled_to_settle: "Messages pulled from queues one by one that the peer must acknowledge.",
    /// Queues found empty.
    empty_pulls: "Pulls that found their queue empty.",
    /// Publishes that were answered.
    answered_publishes: "Publishes whose publisher was told that they are taken.",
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
    Ending {
        /// The session was done.
        Done = "done",
        /// The peer broke the protocol.
        Violation = "violation",
        /// The peer was silent.
        Timeout = "timeout",
        /// Another connection took the session.
        Displaced = "displaced",
        /// The peer was refused.
        Refused = "refused",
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
        Insecure = "tls",
    }
}

labels! {
    /// What a publisher was promised.
    Promise {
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
    Fate {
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
    Ground {
        /// The right is missing.
        NotAllowed = "not_allowed",
        /// There is no such thing.
        NotFound = "not_found",
        /// What is there is different, or in use.
        Conflict = "conflict",
        /// It makes no sense.
        Invalid = "invalid",
        /// It is beyond a limit.
        Limit = "limit",
        /// There is no room on the disk or in memory.
        NoRoom = "no_room",
        /// Storage takes nothing.
        Unavailable = "unavailable",
        /// Nobody was matched.
        Unmatched = "unmatched",
    }
}

labels! {
    /// How a login ended.
    Login {
        /// The client is who it said.
        Accepted = "accepted",
        /// It is not let in.
        Refused = "refused",
        /// Nobody could tell in time.
        Unavailable = "unavailable",
    }
}

/// A family of counters that a label tells apart: name, label, help, and what it reads.
type Labelled =
    (&'static str, &'static str, &'static str, fn(&ProtocolTotals) -> Vec<(&'static str, u64)>);

/// The families of a protocol that have a label of their own.
pub const LABELLED_COUNTERS: &[Labelled] = &[
    ("connections_ended", "reason", "Connections that ended, by reason.", |totals| {
        read(&totals.endings, Ending::ALL)
    }),
    (
        "published_messages",
        "assurance",
        "Messages and records published, by assurance.",
        |totals| read(&totals.published, Promise::ALL),
    ),
    ("settled_deliveries", "how", "Deliveries that their receivers settled.", |totals| {
        read(&totals.settled, Fate::ALL)
    }),
    ("refused_requests", "reason", "Requests that were answered with a refusal.", |totals| {
        read(&totals.refused, Ground::ALL)
    }),
    ("logins", "result", "Clients that said who they are, by what came of it.", |totals| {
        read(&totals.logins, Login::ALL)
    }),
];

fn read<K>(counters: &[AtomicU64], labels: &[(K, &'static str)]) -> Vec<(&'static str, u64)> {
    let values = counters.iter().map(|counter| counter.load(Ordering::Relaxed));
    labels.iter().map(|(_, label)| *label).zip(values).collect()
}

impl ProtocolTotals {
    /// Connections that are open.
    pub fn open(&self) -> u64 {
        let ended: u64 = self.endings.iter().map(|count| count.load(Ordering::Relaxed)).sum();
        self.connections_accepted.load(Ordering::Relaxed).saturating_sub(ended)
    }

    /// Connections that ended so.
    pub fn ended(&self, ending: Ending) -> u64 {
        self.endings[ending as usize].load(Ordering::Relaxed)
    }

    /// What was published, by what was promised.
    pub fn published(&self, promise: Promise) -> u64 {
        self.published[promise as usize].load(Ordering::Relaxed)
    }

    /// What was settled so.
    pub fn settled(&self, fate: Fate) -> u64 {
        self.settled[fate as usize].load(Ordering::Relaxed)
    }

    /// What was refused for this.
    pub fn refused(&self, ground: Ground) -> u64 {
        self.refused[ground as usize].load(Ordering::Relaxed)
    }

    /// Logins that ended so.
    pub fn logins(&self, login: Login) -> u64 {
        self.logins[login as usize].load(Ordering::Relaxed)
    }

    pub(super) fn end(&self, ending: Ending) {
        add(&self.endings[ending as usize], 1);
    }

    /// Counts requests; whether a login is among them.
    pub(super) fn asked(&self, requests: &[(Option<Token>, Request)]) -> bool {
        add(&self.requests, requests.len());
        let mut logs_in = false;
        let mut published = [0; Promise::ALL.len()];
        for (_, request) in requests {
            if let Request::Publish(publish) = request {
                published[promise(publish.record.assurance) as usize] += 1;
            } else if let Request::Append(append) = request {
                published[Promise::AtLeastOnce as usize] += records(&append.batch);
            } else if let Request::Settle(settle) = request {
                add(&self.settled[fate(settle.how) as usize], settle.tags.len());
            } else if let Request::Subscribe(_) | Request::Consume(_) | Request::OpenCursor(_) =
                request
            {
                add(&self.subscribes, 1);
            } else if let Request::Unsubscribe(_) | Request::Cancel(_) | Request::CloseCursor(_) =
                request
            {
                add(&self.unsubscribes, 1);
            } else if let Request::Authenticate(_) = request {
                logs_in = true;
            }
        }
        for (counter, count) in self.published.iter().zip(published).filter(|(_, n)| *n > 0) {
            add(counter, count);
        }
        logs_in
    }

    /// Counts an answer; `logs_in` while a login waits for one. Whether it still does.
    pub(super) fn answered(&self, reply: &Reply, logs_in: bool) -> bool {
        if let Reply::Refused(refusal) = reply {
            let ground = ground(refusal);
            if logs_in {
                let login = match ground {
                    Ground::Unavailable => Login::Unavailable,
                    Ground::NotAllowed
                    | Ground::NotFound
                    | Ground::Conflict
                    | Ground::Invalid
                    | Ground::Limit
                    | Ground::NoRoom
                    | Ground::Unmatched => Login::Refused,
                };
                add(&self.logins[login as usize], 1);
            } else {
                add(&self.refused[ground as usize], 1);
            }
            return false;
        }
        if let Reply::Authenticated(_) = reply {
            add(&self.logins[Login::Accepted as usize], 1);
            return false;
        }
        if let Reply::Published(_) | Reply::Appended(_) = reply {
            add(&self.answered_publishes, 1);
        } else if let Reply::Read(outcomes) = reply {
            let batches = outcomes.iter().flat_map(|outcome| &outcome.batches);
            add(&self.read_records, batches.map(|batch| records(batch)).sum());
        } else if let Reply::Followed(followed) = reply {
            add(&self.read_records, followed.messages.len());
        } else if let Reply::Pulled(pulled) = reply {
            let counter = match pulled {
                None => &self.empty_pulls,
                Some(pulled) if pulled.delivery.tag.is_some() => &self.pulled_to_settle,
                Some(_) => &self.pulled,
            };
            add(counter, 1);
        }
        logs_in
    }

    /// Counts deliveries.
    pub(super) fn delivered(&self, deliveries: &[Delivery]) {
        if deliveries.is_empty() {
            return;
        }
        add(&self.deliveries, deliveries.len());
        let to_settle = deliveries.iter().filter(|delivery| delivery.tag.is_some()).count();
        if to_settle > 0 {
            add(&self.deliveries_to_settle, to_settle);
            let again = deliveries.iter().filter(|delivery| delivery.redelivered).count();
            add(&self.redeliveries, again);
        }
    }
}

/// How many messages a request publishes.
pub(super) fn messages_of(request: &Request) -> usize {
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

fn promise(assurance: Assurance) -> Promise {
    match assurance {
        Assurance::AtMostOnce => Promise::AtMostOnce,
        Assurance::AtLeastOnce => Promise::AtLeastOnce,
        Assurance::ExactlyOnce => Promise::ExactlyOnce,
    }
}

fn fate(settlement: Settlement) -> Fate {
    match settlement {
        // Whoever asks for more time is neither done nor gives it back, and soon settles it again.
        Settlement::Ack | Settlement::Extend(_) => Fate::Acknowledged,
        Settlement::Requeue
        | Settlement::RequeueAfter(_)
        | Settlement::Unseen
        | Settlement::Unsubscribed => Fate::Returned,
        Settlement::Reject => Fate::Rejected,
    }
}

fn ground(refusal: &Refusal) -> Ground {
    match refusal {
        Refusal::NotAllowed => Ground::NotAllowed,
        Refusal::NotFound => Ground::NotFound,
        Refusal::Exists
        | Refusal::DifferentQueue(_)
        | Refusal::DifferentSpace(_)
        | Refusal::Overlap(_)
        | Refusal::Locked
        | Refusal::InUse
        | Refusal::NotEmpty
        | Refusal::Reserved
        | Refusal::Fenced => Ground::Conflict,
        Refusal::InvalidName
        | Refusal::OutOfRange
        | Refusal::Corrupt
        | Refusal::InvalidRecord(_)
        | Refusal::UnsupportedFormat
        | Refusal::OutOfOrder
        | Refusal::InvalidNumber => Ground::Invalid,
        Refusal::TooLarge(_) | Refusal::Limit(_) | Refusal::OverQuota => Ground::Limit,
        Refusal::NoRoom => Ground::NoRoom,
        Refusal::StorageUnavailable => Ground::Unavailable,
        Refusal::Unmatched => Ground::Unmatched,
    }
}

/// Counters of the driver.
#[derive(Debug)]
pub struct Counters {
    /// By the protocol's place in the settings.
    pub protocols: Vec<ProtocolTotals>,
    /// Connections refused because there were too many, or nobody from there is served.
    pub refused: AtomicU64,
    /// Turns in which a worker read nothing because another one was behind.
    pub congested: AtomicU64,
    /// Messages by topic.
    pub topics: Vec<Topic>,
    /// When each worker began the turn that it is in: milliseconds since `began`, 0 while it waits.
    turns: Vec<AtomicU64>,
    began: Instant,
}

impl Counters {
    pub(super) fn new(protocols: usize, workers: usize, topics: &[Filter]) -> Self {
        Self {
            protocols: (0..protocols).map(|_| ProtocolTotals::default()).collect(),
            refused: AtomicU64::new(0),
            congested: AtomicU64::new(0),
            topics: topics.iter().map(Topic::new).collect(),
            turns: (0..workers).map(|_| AtomicU64::new(0)).collect(),
            began: Instant::now(),
        }
    }

    /// The longest turn that a worker is in, at this moment.
    pub fn longest_turn(&self, now: Instant) -> Duration {
        let now = self.since_began(now);
        let turns = self.turns.iter().map(|turn| turn.load(Ordering::Relaxed));
        let longest = turns.filter(|began| *began > 0).map(|began| now.saturating_sub(began)).max();
        Duration::from_millis(longest.unwrap_or(0))
    }

    /// A worker begins a turn.
    pub(super) fn begin_turn(&self, worker: u16, now: Instant) {
        if let Some(turn) = self.turns.get(usize::from(worker)) {
            turn.store(self.since_began(now), Ordering::Relaxed);
        }
    }

    /// A worker has nothing to do until something happens.
    pub(super) fn end_turn(&self, worker: u16) {
        if let Some(turn) = self.turns.get(usize::from(worker)) {
            turn.store(0, Ordering::Relaxed);
        }
    }

    /// Never 0.
    fn since_began(&self, now: Instant) -> u64 {
        let since = now.saturating_duration_since(self.began).as_millis();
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
        let now = counters.began + Duration::from_secs(5);
        assert_eq!(counters.longest_turn(now), Duration::ZERO);
        counters.begin_turn(0, now);
        counters.begin_turn(1, now + Duration::from_secs(1));
        assert_eq!(counters.longest_turn(now + Duration::from_secs(3)), Duration::from_secs(3));
        counters.end_turn(0);
        assert_eq!(counters.longest_turn(now + Duration::from_secs(3)), Duration::from_secs(2));
    }

    #[test]
    fn the_answer_to_a_login_is_told_from_other_refusals() {
        let totals = ProtocolTotals::default();
        assert!(!totals.answered(&Reply::Refused(Refusal::NotAllowed), true));
        assert!(!totals.answered(&Reply::Refused(Refusal::NotAllowed), false));
        assert!(totals.answered(&Reply::Challenge(bytes::Bytes::new()), true));
        assert!(!totals.answered(&Reply::Authenticated(protocol::Authenticated::default()), true));
        assert_eq!((totals.logins(Login::Refused), totals.logins(Login::Accepted)), (1, 1));
        assert_eq!(totals.refused(Ground::NotAllowed), 1);
    }
}
