//! The settings and counters that all sessions of a server share.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// An event that is counted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Counter {
    Filtered,
    Retried,
    DeadLettered,
    Committed,
    RolledBack,
    Checked,
    Abandoned,
    Refused,
}

/// The name and the description of each [`Counter`], in the same order.
const COUNTERS: [(&str, &str); 8] = [
    ("rocketmq_messages_filtered_total", "Messages that a tag or SQL filter has skipped."),
    ("rocketmq_messages_retried_total", "Messages that RocketMQ consumers got again or sent back."),
    ("rocketmq_messages_dead_lettered_total", "Messages that were copied to a dead-letter topic."),
    ("rocketmq_transactions_committed_total", "Transactional messages that were committed."),
    ("rocketmq_transactions_rolled_back_total", "Transactional messages that were rolled back."),
    ("rocketmq_transaction_checks_total", "Requests to a producer for the state of a transaction."),
    (
        "rocketmq_transactions_abandoned_total",
        "Transactional messages that were discarded because no check had an answer.",
    ),
    (
        "rocketmq_transactions_refused_total",
        "Transactions that could not begin, usually for lack of memory.",
    ),
];

/// The settings of both protocols. The defaults are those of Apache RocketMQ.
#[derive(Debug, smart_default::SmartDefault)]
pub struct Settings {
    /// The `host:port` that the name server returns, unless it is empty.
    pub advertised_address: String,
    /// The VIP ports, each with the port that it belongs to.
    pub vip_ports: Vec<(u16, u16)>,
    /// Maximum size of a body in bytes, as its producer has sent it.
    #[default(4 << 20)]
    pub max_body_bytes: usize,
    /// The longest delay that a gRPC producer can ask for, in milliseconds.
    #[default(86_400_000)]
    pub max_grpc_delay_ms: u64,
    /// The longest delay that a classic producer can ask for, in milliseconds.
    #[default(3 * 86_400_000)]
    pub max_remoting_delay_ms: u64,
}

/// The settings and counters that all sessions of a process share.
#[derive(Debug, Default)]
pub struct Shared {
    settings: OnceLock<Settings>,
    counters: [AtomicU64; COUNTERS.len()],
}

impl Shared {
    /// Sets the settings. Only a call before the first session has an effect.
    pub fn configure(&self, settings: Settings) {
        self.settings.get_or_init(|| settings);
    }

    /// Returns the name, the description and the value of each counter.
    pub fn counters(&self) -> impl Iterator<Item = broker_api::ProtocolCounter> {
        let values = self.counters.iter().map(|value| value.load(Ordering::Relaxed));
        let readings = COUNTERS.into_iter().zip(values);
        readings.map(|((name, help), value)| broker_api::ProtocolCounter { name, help, value })
    }

    pub(crate) fn settings(&self) -> &Settings {
        self.settings.get_or_init(Settings::default)
    }

    pub(crate) fn count(&self, counter: Counter) {
        self.counters[counter as usize].fetch_add(1, Ordering::Relaxed);
    }
}
