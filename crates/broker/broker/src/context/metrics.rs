//! The broker's counters and gauges.

use std::sync::atomic::{AtomicU64, Ordering};

use broker_api::{Message, ReadOutcome};
use model::counter::Counter;

macro_rules! kind_or_atomic {
    () => {
        AtomicU64
    };
    ($kind:ty) => {
        $kind
    };
}

macro_rules! counters {
    ($($(#[doc = $help:literal])+ $name:ident $(: $kind:ty)?),* $(,)?) => {
        /// A snapshot of the gauges, and of the counters since the server started.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct BrokerStats {
            $($(#[doc = $help])+ pub $name: u64,)*
        }

        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: kind_or_atomic!($($kind)?),)*
        }

        impl Counters {
            pub(crate) fn read(&self) -> BrokerStats {
                BrokerStats { $($name: self.$name.value(),)* }
            }
        }

        impl BrokerStats {
            /// Returns the field-wise sum of two snapshots.
            #[must_use]
            pub fn plus(self, other: Self) -> Self {
                Self { $($name: self.$name + other.$name,)* }
            }

            /// Creates a snapshot with the value that `read` returns for each metric.
            pub fn from_fn(read: impl Fn(&StatEntry) -> u64) -> Self {
                Self { $($name: read(&StatEntry::new(stringify!($name), concat!($($help),+), 0)),)* }
            }

            /// Returns the name, help text and value of every metric.
            pub fn entries(&self) -> Vec<StatEntry> {
                vec![$(StatEntry::new(stringify!($name), concat!($($help),+), self.$name),)*]
            }
        }
    };
}

/// One metric of the broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatEntry {
    /// The metric name, without a prefix.
    pub name: &'static str,
    /// The help text.
    pub help: String,
    /// The metric is a gauge and not a counter.
    pub is_gauge: bool,
    /// The current value.
    pub value: u64,
}

impl StatEntry {
    fn new(name: &'static str, help: &str, value: u64) -> Self {
        let help = help.trim().trim_end_matches('.');
        let (description, is_gauge) = match help.strip_suffix(", gauge") {
            Some(description) => (description, true),
            None => (help, false),
        };
        Self { name, help: format!("{description}."), is_gauge, value }
    }
}

counters! {
    /// Messages received, including the records of produced batches.
    messages_in: Counter,
    /// Bytes of the keys, payloads and headers of received messages, and of produced batches.
    bytes_in: Counter,
    /// Messages delivered to connections.
    deliveries: Counter,
    /// Records that fetches and reads of single records have returned.
    fetched_records: Counter,
    /// Bytes of the keys, payloads and headers of sent messages, and of fetched batches.
    bytes_out: Counter,
    /// Messages written to storage.
    stored: Counter,
    /// Publishes rejected.
    publishes_rejected: Counter,
    /// Publishes not stored because their stream already has the message id.
    duplicates_discarded,
    /// Messages not retained because a limit on retained messages was reached.
    retained_messages_rejected,
    /// Requests rejected because they needed too much long-lived memory or matching work.
    state_requests_rejected,
    /// Delayed wills and in-memory session states discarded at a disconnect for lack of memory.
    session_states_discarded,
    /// Messages dropped because a queue or a session had no memory left.
    dropped,
    /// AMQP messages dropped because they reached no queue, subscriber or stream.
    unroutable_dropped,
    /// Mandatory AMQP messages returned because they reached no queue, subscriber or stream.
    unroutable_returned,
    /// Records deleted by purge requests.
    purged: Counter,
    /// Records deleted by compaction.
    compacted: Counter,
    /// Transactions committed.
    transactions_committed,
    /// Transactions aborted, including those that timed out.
    transactions_aborted,
    /// Transactions aborted because of their timeout.
    transactions_timed_out,
    /// Unconsumed records dropped because a session or queue exceeded the pin limit.
    pinned_records_dropped,
    /// Times that records expired before a tail reader reached them.
    tail_reader_resets: Counter,
    /// Stored batches and queue messages that could not be decoded.
    undecodable,
    /// Queues created.
    queues_created,
    /// Queues deleted.
    queues_deleted,
    /// Messages that expired in queues.
    queue_expired,
    /// Messages dropped or rejected because of a queue length limit.
    queue_length_dropped,
    /// Messages that exceeded a delivery limit.
    queue_delivery_limited,
    /// Messages that a queue has dropped after a rejection, at its delivery limit or with its last consumer.
    queue_discarded,
    /// JetStream consumers that have stopped because their stream got a second partition.
    consumers_stopped,
    /// JetStream API requests that were answered with JSON.
    stream_api_calls: Counter,
    /// JetStream API requests that were answered with an error.
    stream_api_errors: Counter,
    /// Messages that schedules have published, including rejected ones.
    scheduled_messages,
    /// Delayed messages rejected because `limits.max_delayed_bytes` was reached.
    delayed_messages_rejected,
    /// Times that a due delayed message or will found no space and was kept for another attempt.
    delayed_messages_retried,
    /// Due delayed messages and wills dropped because they were denied, invalid or unroutable.
    delayed_messages_dropped,
    /// Messages dead-lettered.
    dead_lettered,
    /// Dead letters dropped because they had no destination.
    dead_letters_lost,
    /// Messages that expired before a durable session could receive them.
    session_messages_expired,
    /// Offline sessions that expired.
    sessions_expired,
    /// Client events that were stored.
    client_events,
    /// Client events that were dropped because too many were waiting, or too many logins failed.
    client_events_dropped,
    /// Audit events that are only in the server's log, because too many were waiting for storage.
    audit_events_dropped,
    /// Changes of streams or permissions that were answered before a data shard had applied them.
    shard_changes_late,
    /// Live messages that have gone from broker to broker on direct routes.
    direct_messages,
    /// Records that the relay has moved from the home shards of tenants to partitions.
    relay_records_to_partitions,
    /// Records that the relay has moved from partitions to receivers in the home shards of tenants.
    relay_records_to_home,
    /// Records that partitions stored while their home was unreachable, which live subscribers may miss.
    relay_records_missed,
    /// Number of offsets in relay logs that are not yet forwarded to their partitions, gauge.
    relay_backlog_to_partitions,
    /// Number of offsets in partitions that the home shards of their tenants still need, gauge.
    relay_backlog_to_home,
    /// Number of partitions whose relay has not advanced for 15 seconds or is full, gauge.
    relays_stalled,
    /// Bytes that are stored only because a session or queue has not consumed them, gauge.
    pinned_bytes,
    /// Number of streams, gauge.
    streams,
    /// Number of queues, gauge.
    queues,
    /// Number of sessions, gauge.
    sessions,
    /// Number of subscriptions and bindings, gauge.
    subscriptions,
    /// Number of publishers that have a direct route, gauge.
    direct_routes,
    /// Number of retained messages, gauge.
    retained_messages,
    /// Number of delayed messages that wait on disk, gauge.
    delayed_messages,
    /// Bytes of the delayed messages that wait on disk, gauge.
    delayed_bytes,
    /// Number of in-memory timers, gauge.
    timers,
    /// Number of fetches waiting for data, gauge.
    delayed_fetches,
    /// Number of transactions that have written records and have not ended, gauge.
    transactions_open,
    /// Number of publishes waiting for disk space or memory, gauge.
    publishes_blocked,
}

impl BrokerStats {
    /// Clears the figures of a host shard that the tenant's home shard also counts, so that a sum
    /// has them once: [`Counters::of_traffic`], streams, subscriptions and transactions.
    pub(crate) fn of_host(self) -> Self {
        Self {
            messages_in: 0,
            bytes_in: 0,
            deliveries: 0,
            fetched_records: 0,
            bytes_out: 0,
            publishes_rejected: 0,
            purged: 0,
            compacted: 0,
            tail_reader_resets: 0,
            stream_api_calls: 0,
            stream_api_errors: 0,
            streams: 0,
            subscriptions: 0,
            transactions_committed: 0,
            transactions_aborted: 0,
            transactions_open: 0,
            ..self
        }
    }
}

impl Counters {
    /// Returns the counters that a host reports to the home of its tenant. The order is part of the
    /// messages between shards. [`BrokerStats::of_host`] omits them.
    pub(crate) fn of_traffic(&self) -> [&Counter; 11] {
        [
            &self.messages_in,
            &self.bytes_in,
            &self.deliveries,
            &self.fetched_records,
            &self.bytes_out,
            &self.publishes_rejected,
            &self.purged,
            &self.compacted,
            &self.tail_reader_resets,
            &self.stream_api_calls,
            &self.stream_api_errors,
        ]
    }

    /// Counts the deliveries of one message.
    pub(crate) fn add_deliveries(&self, message: &Message, receivers: usize) {
        if receivers > 0 {
            add(&self.deliveries, receivers);
            add(&self.bytes_out, message.record.size() * receivers);
        }
    }

    /// Counts the records that a client has read individually.
    pub(crate) fn add_found(&self, records: &[broker_api::FoundRecord]) {
        add(&self.fetched_records, records.len());
        add(&self.bytes_out, records.iter().map(|found| found.record.size()).sum());
    }

    /// Counts the records that a client has fetched from a replica.
    pub(crate) fn add_fetched_elsewhere(&self, records: u64, bytes: u64) {
        self.fetched_records.increase(records);
        self.bytes_out.increase(bytes);
    }

    /// Counts the batches of a fetch's reply.
    pub(crate) fn add_fetched(&self, outcomes: &[ReadOutcome]) {
        let batches = outcomes.iter().flat_map(|outcome| &outcome.batches);
        add(
            &self.fetched_records,
            batches.clone().map(|batch| storage::batch::count(batch) as usize).sum(),
        );
        add(&self.bytes_out, batches.map(bytes::Bytes::len).sum());
    }
}

/// A plain number, or a [`Counter`] for the traffic of all workers.
pub(crate) trait Metric {
    fn increase(&self, n: u64);
    fn value(&self) -> u64;
}

impl Metric for AtomicU64 {
    fn increase(&self, n: u64) {
        self.fetch_add(n, Ordering::Relaxed);
    }

    fn value(&self) -> u64 {
        self.load(Ordering::Relaxed)
    }
}

impl Metric for Counter {
    fn increase(&self, n: u64) {
        self.add(n);
    }

    fn value(&self) -> u64 {
        self.get()
    }
}

pub(crate) fn add(counter: &impl Metric, n: usize) {
    counter.increase(n as u64);
}

pub(crate) fn set(counter: &AtomicU64, n: usize) {
    counter.store(n as u64, Ordering::Relaxed);
}

/// The traffic of one run of publishes or one event. It is added to the counters when it is dropped.
pub(crate) struct TrafficTally<'a> {
    counters: &'a Counters,
    messages_in: usize,
    bytes_in: usize,
    deliveries: usize,
    bytes_out: usize,
}

impl<'a> TrafficTally<'a> {
    pub(crate) fn new(counters: &'a Counters) -> Self {
        Self { counters, messages_in: 0, bytes_in: 0, deliveries: 0, bytes_out: 0 }
    }

    /// Counts a published message of this size.
    pub(crate) fn add_publish(&mut self, bytes: usize) {
        self.messages_in += 1;
        self.bytes_in += bytes;
    }

    /// Counts the deliveries of one message.
    #[inline]
    pub(crate) fn add_deliveries(&mut self, message: &Message, receivers: usize) {
        self.deliveries += receivers;
        self.bytes_out += message.record.size() * receivers;
    }
}

impl Drop for TrafficTally<'_> {
    fn drop(&mut self) {
        if self.messages_in > 0 {
            add(&self.counters.messages_in, self.messages_in);
            add(&self.counters.bytes_in, self.bytes_in);
        }
        if self.deliveries > 0 {
            add(&self.counters.deliveries, self.deliveries);
            add(&self.counters.bytes_out, self.bytes_out);
        }
    }
}
