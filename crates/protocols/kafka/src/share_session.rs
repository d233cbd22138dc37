//! The share sessions of a connection (KIP-932): their partitions and the records that they hold.
//!
//! A share group has one shared consumer of the broker in each partition, named after the group. The
//! consumer decides whether a delivery is still current. A session remembers only which deliveries
//! it has received, because acknowledgements name offsets alone.
//!
//! A record is *held* from its delivery to the client until the client acknowledges it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker_api::{
    AckOutcome, AcquiredRange, ConsumerConfig, ConsumerName, ConsumerOperation, ConsumerRequest,
    ConsumerStart, ConsumerStatus, Isolation, Outbox, RangeOutcome, Request, RequestError,
};
use bytes::Bytes;
use kafka_codec::{ErrorCode, Text, Uuid};

use crate::internal::ShareState;

/// Maximum number of sessions per connection, and of partitions per session.
const SESSIONS_MAX: usize = 8;
pub(crate) const PARTITIONS_MAX: usize = 10_000;
/// Maximum number of held ranges per session. Beyond it, the oldest ones can only expire.
const HELD_MAX: usize = 100_000;
/// The estimated memory of a partition and of a held range.
const PARTITION_BYTES: usize = 400;
const RANGE_BYTES: usize = 64;
/// The epochs of the requests that open and close a session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
pub(crate) const FINAL_EPOCH: i32 = -1;
/// Maximum length of a group ID, which is the name of its consumers, and of a member ID.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// A topic ID and a partition.
pub(crate) type PartitionKey = (Uuid, i32);

/// Identifies a session within its connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionKey {
    pub(crate) group: Text,
    pub(crate) member: Text,
}

/// The access of a connection and its requests to its share sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShareSessionsHandle(Arc<Mutex<ShareSessions>>);

impl ShareSessionsHandle {
    /// Locks the sessions. One thread runs all requests of a connection, so this never waits.
    pub(crate) fn lock(&self) -> MutexGuard<'_, ShareSessions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The share sessions of one connection.
#[derive(Debug, Default)]
pub(crate) struct ShareSessions(BTreeMap<SessionKey, ShareSession>);

#[derive(Debug, Default)]
pub(crate) struct ShareSession {
    /// The epoch of the next request.
    epoch: i32,
    pub(crate) partitions: BTreeMap<PartitionKey, SharePartition>,
    /// The ranges that the client holds, by partition and first offset.
    held: BTreeMap<(PartitionKey, u64), AcquiredRange>,
    pub(crate) lock_duration_ms: i32,
    pub(crate) allows_renewal: bool,
    /// The configuration of the group's consumers, without their start.
    config: Option<ConsumerConfig>,
    /// The number of fetches, by which the partitions take turns.
    pub(crate) fetches: usize,
}

#[derive(Debug, Default)]
pub(crate) struct SharePartition {
    /// The consumer, once it is known to exist.
    pub(crate) consumer: Option<ConsumerName>,
    /// `true` if the group's settings have changed since the consumer got them.
    pub(crate) is_outdated: bool,
    /// `false` if the client has removed the partition. It can still acknowledge its records.
    pub(crate) is_fetched: bool,
}

impl ShareSessions {
    /// Checks the epoch of a request and returns its session.
    pub(crate) fn enter(
        &mut self,
        key: &SessionKey,
        epoch: i32,
    ) -> Result<&mut ShareSession, ErrorCode> {
        if epoch == INITIAL_EPOCH {
            if self.0.len() >= SESSIONS_MAX && !self.0.contains_key(key) {
                model::reached_limits::report("share sessions per connection");
                return Err(ErrorCode::ShareSessionLimitReached);
            }
            // A session that is opened again keeps its records, but starts without partitions.
            let key = SessionKey { group: key.group.detached(), member: key.member.detached() };
            let session = self.0.entry(key).or_default();
            session.partitions.values_mut().for_each(|partition| partition.is_fetched = false);
            session.epoch = INITIAL_EPOCH;
        }

        let session = self.0.get_mut(key).ok_or(ErrorCode::ShareSessionNotFound)?;
        if epoch != session.epoch && epoch != FINAL_EPOCH {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        session.epoch = session.epoch.checked_add(1).unwrap_or(1);
        Ok(session)
    }

    pub(crate) fn get_mut(&mut self, key: &SessionKey) -> Option<&mut ShareSession> {
        self.0.get_mut(key)
    }

    /// Removes a session, and returns the requests that release its records.
    pub(crate) fn close(&mut self, key: &SessionKey) -> Vec<Request> {
        let Some(session) = self.0.remove(key) else { return Vec::new() };
        let mut releases = Vec::new();
        for (key, partition) in &session.partitions {
            let held = session.held.range((*key, 0)..=(*key, u64::MAX));
            let outcomes: Vec<_> = held
                .map(|(_, &range)| RangeOutcome { range, outcome: AckOutcome::Retry(0) })
                .collect();
            if let Some(consumer) = &partition.consumer
                && !outcomes.is_empty()
            {
                releases.push(operate(consumer, ConsumerOperation::SettleRanges(outcomes)));
            }
        }
        releases
    }

    /// Releases the records of a connection that has closed.
    pub(crate) fn close_all(&mut self, out: &mut Outbox) {
        while let Some(key) = self.0.keys().next().cloned() {
            self.close(&key).into_iter().for_each(|request| out.send_oneway(request));
        }
    }

    /// Estimates the memory of all sessions in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.0
            .values()
            .map(|session| {
                session.partitions.len() * PARTITION_BYTES + session.held.len() * RANGE_BYTES
            })
            .sum()
    }
}

impl ShareSession {
    /// Takes over the current settings of the group.
    pub(crate) fn apply_settings(&mut self, state: &ShareState) {
        self.lock_duration_ms = state.lock_duration_ms;
        self.allows_renewal = state.allows_renewal;
        let config = Some(consumer_config(state, ConsumerStart::First));
        if self.config != config {
            self.config = config;
            self.partitions.values_mut().for_each(|partition| partition.is_outdated = true);
        }
    }

    /// Records that the client holds a range, which replaces earlier deliveries of its offsets.
    pub(crate) fn hold(&mut self, partition: PartitionKey, range: AcquiredRange) {
        self.take(partition, range.first, range.last);
        if self.held.len() >= HELD_MAX {
            let own = self.held.range((partition, 0)..).next().map(|(key, _)| *key);
            match own {
                Some(key) => drop(self.held.remove(&key)),
                None => drop(self.held.pop_first()),
            }
        }
        self.held.insert((partition, range.first), range);
    }

    /// Removes the held offsets in `first..=last` and returns them in descending order.
    pub(crate) fn take(
        &mut self,
        partition: PartitionKey,
        first: u64,
        last: u64,
    ) -> Vec<AcquiredRange> {
        let mut taken = Vec::new();
        while let Some((&key, &range)) =
            self.held.range((partition, 0)..=(partition, last)).next_back()
            && range.last >= first
        {
            // The parts of the range before `first` and after `last` stay held.
            self.held.remove(&key);
            if range.first < first {
                self.held.insert(key, AcquiredRange { last: first - 1, ..range });
            }
            if range.last > last {
                self.held.insert((partition, last + 1), AcquiredRange { first: last + 1, ..range });
            }

            taken.push(AcquiredRange {
                first: range.first.max(first),
                last: range.last.min(last),
                ..range
            });
        }
        taken
    }

    /// Removes the partitions that are not fetched and have no held records.
    pub(crate) fn prune(&mut self) {
        let has_held =
            |key: &PartitionKey| self.held.range((*key, 0)..=(*key, u64::MAX)).next().is_some();
        self.partitions.retain(|key, partition| partition.is_fetched || has_held(key));
    }
}

/// Returns the name of a group's consumer in a partition.
pub(crate) fn consumer_name(group: &Text, topic: &Text, partition: i32) -> ConsumerName {
    let copy = |text: &Text| Bytes::copy_from_slice(text.as_bytes());
    ConsumerName { stream: copy(topic), partition: partition.cast_unsigned(), name: copy(group) }
}

/// Returns the first record of a new consumer. The group's setting applies only to the partitions
/// that the topic had when the group began to read it.
pub(crate) fn start_of(state: &ShareState, consumer: &ConsumerName) -> ConsumerStart {
    let at = state.topics.binary_search_by(|topic| topic.name.as_bytes().cmp(&consumer.stream[..]));
    let initial = at.ok().and_then(|at| state.initial_partitions.get(at));
    match state.start {
        _ if initial.is_some_and(|count| consumer.partition >= count.unsigned_abs()) => {
            ConsumerStart::First
        }
        // As in ListOffsets, -1 is the end of the partition and -2 its start.
        -1 => ConsumerStart::New,
        ..-1 => ConsumerStart::First,
        time_ms => ConsumerStart::Time(time_ms),
    }
}

/// Returns the configuration of a group's consumers.
pub(crate) fn consumer_config(state: &ShareState, start: ConsumerStart) -> ConsumerConfig {
    ConsumerConfig {
        start,
        ack_wait_ms: vec![state.lock_duration_ms.unsigned_abs().into()],
        max_deliveries: Some(state.delivery_limit.unsigned_abs()),
        max_pending: Some(state.locks_max.unsigned_abs()),
        isolation: Some(match state.reads_uncommitted {
            true => Isolation::Uncommitted,
            false => Isolation::Committed,
        }),
        is_stored: true,
        ..ConsumerConfig::default()
    }
}

/// The error for a partition in which another protocol has a consumer with the group's name.
pub(crate) const FOREIGN_CODE: ErrorCode = ErrorCode::PolicyViolation;
pub(crate) const FOREIGN_MESSAGE: &str = "the topic has a consumer of another protocol with the name of this group; use another group ID";

/// Returns `true` if a reply describes a consumer of another protocol. Only those have metadata.
pub(crate) fn is_foreign(reply: &Result<ConsumerStatus, RequestError>) -> bool {
    reply.as_ref().is_ok_and(|status| !status.config.metadata.is_empty())
}

pub(crate) fn operate(consumer: &ConsumerName, operation: ConsumerOperation) -> Request {
    Request::Consumer(Box::new(ConsumerRequest { consumer: consumer.clone(), operation }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_splits_held_ranges() {
        let mut session = ShareSession::default();
        let key = (Uuid::ZERO, 0);
        let range = |first, last, deliveries| AcquiredRange { first, last, deliveries };
        session.hold(key, range(0, 9, 1));
        session.hold(key, range(4, 5, 2));
        assert_eq!(session.take(key, 3, 6), [range(6, 6, 1), range(4, 5, 2), range(3, 3, 1)]);
        assert_eq!(session.take(key, 0, 20), [range(7, 9, 1), range(0, 2, 1)]);
    }
}
