//! The settings and counters that all sessions of a process share.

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

/// The settings and counters that all sessions of a process share.
#[derive(Debug, Default)]
pub struct Shared {
    advertised: OnceLock<String>,
    counters: [AtomicU64; COUNTERS.len()],
}

impl Shared {
    /// Sets the `host:port` that the name server returns, unless it is empty. Only the first call
    /// has an effect.
    pub fn advertise(&self, address: &str) {
        self.advertised.get_or_init(|| address.to_owned());
    }

    /// Returns the name, the description and the value of each counter.
    pub fn counters(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        let values = self.counters.iter().map(|value| value.load(Ordering::Relaxed));
        COUNTERS.into_iter().zip(values).map(|((name, help), value)| (name, help, value))
    }

    pub(crate) fn advertised(&self) -> Option<&str> {
        self.advertised.get().map(String::as_str).filter(|address| !address.is_empty())
    }

    pub(crate) fn count(&self, counter: Counter) {
        self.counters[counter as usize].fetch_add(1, Ordering::Relaxed);
    }
}
