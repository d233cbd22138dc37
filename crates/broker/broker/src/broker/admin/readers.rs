//! Checks the health of the readers of a tenant: groups, shared consumers, queues and sessions.
//!
//! ```text
//! positions of groups and consumers --> the shard of each log --> risks --+--> lasting risks --+
//! oldest messages of queues and sessions -------------------------------- +                    +--> statuses
//! removed unread records, and the drops of queues and sessions --> stored counts --------------+
//! ```
//!
//! The home runs the check on a thread that may block, and holds the broker's lock only for a page of
//! readers at a time. Publishes and deliveries do no work for it.

mod holders;
mod losses;
mod positions;

use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use model::budget::slot_bytes;
use storage::{Engine, LogId};

use self::holders::ArrivalTimes;
use self::losses::Losses;
use self::positions::PositionStates;
use super::backlogs::ConsumerKey;
use crate::broker::TenantBroker;
use crate::broker::state::TenantState;
use crate::risk::Risk;
use crate::sharding::shards::reader_message::LostRecords;

/// The number of readers or streams that are examined while the broker's lock is held.
const PAGE_ITEMS: usize = 256;
/// A risk is reported once its reader has not advanced for this many milliseconds.
const STANDSTILL_MS: i64 = 10_000;
/// The risk of a reader that advances must last this long, so that a replay can pass the old records.
const LASTING_MS: i64 = 60_000;
/// The estimated size of the names in an entry, in bytes.
const NAME_BYTES: usize = 96;

/// What the last check has found out about a reader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReaderStatus {
    /// The most urgent risk, and the Unix time in milliseconds since which the reader is at risk.
    pub risk: Option<(Risk, i64)>,
    /// The stream or view in which a group or a shared consumer has that risk.
    pub risk_stream: Option<Bytes>,
    /// The messages that were removed before the reader got them.
    pub lost: LostRecords,
    /// The Unix time in milliseconds of the last loss that no publisher has asked for.
    pub last_loss_ms: Option<i64>,
    /// The stream or view in which a group or a shared consumer has had that loss.
    pub loss_stream: Option<Bytes>,
}

/// A reader with unread messages, as one check sees it.
#[derive(Debug, Default)]
struct Observation {
    /// A number that changes when the reader advances.
    progress: u64,
    risk: Option<Risk>,
    /// See [`ReaderStatus::risk_stream`].
    stream: Option<Bytes>,
}

/// The readers with unread messages.
#[derive(Debug, Default)]
struct Observations(HashMap<ConsumerKey, Observation>);

impl Observations {
    /// Adds one position of a queue or a session.
    fn add(&mut self, key: ConsumerKey, progress: u64, risk: Option<Risk>) {
        self.merge(key, Observation { progress, risk, stream: None });
    }

    /// Adds one position of a reader. Among equal risks, the choice does not depend on their order.
    fn merge(&mut self, key: ConsumerKey, new: Observation) {
        let known = self.0.entry(key).or_default();
        known.progress = known.progress.wrapping_add(new.progress);
        if (&new.risk, &new.stream) > (&known.risk, &known.stream) {
            known.risk = new.risk;
            known.stream = new.stream;
        }
    }
}

/// The recent past of a reader with unread messages. The times are Unix milliseconds.
#[derive(Debug)]
struct Trend {
    progress: u64,
    advanced_ms: i64,
    risk: Option<(Risk, i64)>,
    stream: Option<Bytes>,
    is_reported: bool,
}

impl Trend {
    fn new(progress: u64, unix_ms: i64) -> Self {
        Self { progress, advanced_ms: unix_ms, risk: None, stream: None, is_reported: false }
    }

    fn update(&mut self, Observation { progress, risk, stream }: Observation, unix_ms: i64) {
        if progress != self.progress {
            self.progress = progress;
            self.advanced_ms = unix_ms;
        }

        let since_ms = self.risk.as_ref().map_or(unix_ms, |(_, since_ms)| *since_ms);
        let is_due =
            unix_ms - self.advanced_ms >= STANDSTILL_MS || unix_ms - since_ms >= LASTING_MS;
        self.is_reported = risk.is_some() && (self.is_reported || is_due);
        self.risk = risk.map(|risk| (risk, since_ms));
        self.stream = stream;
    }
}

/// The state that one check leaves to the next.
#[derive(Debug, Default)]
struct CheckState {
    positions: PositionStates,
    arrivals: ArrivalTimes,
    trends: HashMap<ConsumerKey, Trend>,
}

/// The health of a tenant's readers. Its locks precede the broker's, in the order of the fields.
#[derive(Debug)]
pub(crate) struct ReaderHealth {
    check: Mutex<CheckState>,
    losses: Mutex<Losses>,
    /// The readers that are at risk or have lost messages.
    statuses: Mutex<HashMap<ConsumerKey, ReaderStatus>>,
}

impl ReaderHealth {
    /// Reads the stored losses, so that a new leader reports them before its first check.
    pub(crate) fn restore(engine: &dyn Engine, state: &TenantState) -> Self {
        let losses = Losses::restore(engine, state);
        let statuses = Mutex::new(losses.statuses());
        Self { check: Mutex::default(), losses: Mutex::new(losses), statuses }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TenantBroker {
    /// Checks all readers, if this is the tenant's home. It can wait for the disk and for other shards.
    pub fn check_readers(&self, unix_ms: i64) {
        if !self.is_home() || self.is_closed() {
            return;
        }
        let check = &mut *lock(&self.readers.check);

        let mut seen = Observations::default();
        self.observe_positions(&mut check.positions, &mut seen, unix_ms);
        self.observe_holders(&mut check.arrivals, &mut seen);
        self.store_losses_if_due(unix_ms);

        check.trends.retain(|key, _| seen.0.contains_key(key));
        for (key, observation) in seen.0 {
            let new = || Trend::new(observation.progress, unix_ms);
            check.trends.entry(key).or_insert_with(new).update(observation, unix_ms);
        }
        self.publish_statuses(check);
    }

    fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::Relaxed)
    }

    /// Makes the results of a check visible, and charges them to the memory budget.
    fn publish_statuses(&self, check: &CheckState) {
        let mut statuses = lock(&self.readers.losses).statuses();
        for (key, trend) in check.trends.iter().filter(|(_, trend)| trend.is_reported) {
            let status = statuses.entry(key.clone()).or_default();
            status.risk.clone_from(&trend.risk);
            status.risk_stream.clone_from(&trend.stream);
        }

        // A reader with a status can also have a stored count, which is about as large.
        let memory = check.positions.memory()
            + check.arrivals.memory()
            + check.trends.len() * (slot_bytes::<(ConsumerKey, Trend)>() + NAME_BYTES)
            + statuses.len() * 2 * (slot_bytes::<(ConsumerKey, ReaderStatus)>() + NAME_BYTES);
        self.shared.reader_health_bytes.store(memory, Ordering::Relaxed);
        *lock(&self.readers.statuses) = statuses;
    }

    /// Returns what the last check has found out about a reader.
    pub fn reader_status(&self, key: &ConsumerKey) -> ReaderStatus {
        lock(&self.readers.statuses).get(key).cloned().unwrap_or_default()
    }

    /// Returns the readers that were at risk in the last check, or that have lost messages.
    pub fn reader_statuses(&self) -> Vec<(ConsumerKey, ReaderStatus)> {
        let statuses = lock(&self.readers.statuses);
        statuses.iter().map(|(key, status)| (key.clone(), status.clone())).collect()
    }

    /// Returns a value for each of these logs, which `of_stream` derives from its stream.
    fn by_stream<T: Clone>(
        &self,
        logs: &HashSet<LogId>,
        of_stream: impl Fn(&catalog::Stream) -> T,
    ) -> HashMap<LogId, T> {
        let mut found = HashMap::new();
        let mut after: Option<Vec<u8>> = None;
        while found.len() < logs.len() {
            let state = self.lock();
            let mut last = None;
            for stream in state.catalog.streams_after(after.as_deref()).take(PAGE_ITEMS) {
                let wanted = stream.logs.iter().map(|log| LogId(*log));
                let wanted = wanted.filter(|log| logs.contains(log));
                found.extend(wanted.map(|log| (log, of_stream(stream))));
                last = Some(&stream.name);
            }

            // A filter view keeps the logs of a deleted stream, so some can stay unknown.
            let Some(last) = last else { break };
            after = Some(last.to_vec());
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which an overdue reader is reported, if it advances by `step` each second.
    fn reported_at(step: u64) -> Option<u64> {
        let mut trend = Trend::new(0, 0);
        (0..100).find(|second| {
            let observation =
                Observation { progress: second * step, risk: Some(Risk::Overdue), stream: None };
            trend.update(observation, (second * 1_000).cast_signed());
            trend.is_reported
        })
    }

    #[test]
    fn risk_is_reported_later_when_its_reader_advances() {
        assert_eq!(reported_at(0), Some(10));
        assert_eq!(reported_at(1), Some(60));
    }
}
