//! The state of each partition: the readers that its commits wake (ADR 47).
//!
//! This state is outside the broker lock, so a commit finds its readers without touching the state
//! of the tenant or of another partition. A fetch or tail request can cover several partitions. The
//! request stays with its component, and each of its partitions has an entry for it here.
//!
//! A reader registers first and reads afterwards, so it cannot miss a commit.

pub(crate) mod interest;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use broker_api::ConnId;
use hashbrown::HashMap;
use storage::{LogId, Op};

use self::interest::SharedIndex;

/// The number of locks that the partitions are divided among.
const LOCKS: usize = 16;

/// Identifies a tail reader by its connection and the number that the connection chose.
pub(crate) type TailKey = (ConnId, u32);

/// The bytes that must still be appended before a delayed fetch is retried. All partitions of the
/// fetch share the value.
#[derive(Clone, Debug)]
pub(crate) struct MissingBytes(Arc<AtomicUsize>);

impl MissingBytes {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    pub(crate) fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::SeqCst);
    }

    /// Subtracts `bytes`, and returns `true` if none are missing any more.
    pub(crate) fn subtract(&self, bytes: usize) -> bool {
        let less = |missing: usize| Some(missing.saturating_sub(bytes));
        self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok_and(|old| old <= bytes)
    }
}

/// The state of one partition.
#[derive(Debug, Default)]
pub(crate) struct PartitionState {
    /// The delayed fetches, by id.
    pub(crate) fetches: BTreeMap<u64, MissingBytes>,
    pub(crate) tail_readers: BTreeSet<TailKey>,
    /// A shared consumer waits for a record, or the stream has interest retention.
    pub(crate) has_consumers: bool,
    /// The next record can have a deadline for which no timer is set.
    pub(crate) awaits_deadline: bool,
    /// The consumers, if the stream has interest retention and a limit.
    pub(crate) interest: Option<SharedIndex>,
}

impl PartitionState {
    fn is_empty(&self) -> bool {
        self.fetches.is_empty()
            && self.tail_readers.is_empty()
            && !self.has_consumers
            && !self.awaits_deadline
            && self.interest.is_none()
    }
}

/// The readers that may have new records after a commit.
#[derive(Debug, Default)]
pub(crate) struct WokenReaders {
    pub(crate) fetches: Vec<u64>,
    pub(crate) tail_readers: Vec<TailKey>,
    pub(crate) has_consumers: bool,
    pub(crate) awaits_deadline: bool,
}

/// The state of all partitions of a tenant. A partition without readers takes no memory.
#[derive(Debug, Default)]
pub(crate) struct Partitions {
    states: [Mutex<HashMap<LogId, PartitionState>>; LOCKS],
    /// A partition has had a [`PartitionState::interest`]. Until then, writes take no lock here.
    has_interest: AtomicBool,
}

impl Partitions {
    /// Changes the state of a partition. The closure must not take a lock.
    pub(crate) fn update<T>(&self, log: LogId, change: impl FnOnce(&mut PartitionState) -> T) {
        let mut partitions = self.lock(log);
        let partition = partitions.entry(log).or_default();
        change(partition);
        if partition.interest.is_some() {
            self.has_interest.store(true, Ordering::Relaxed);
        }
        if partition.is_empty() {
            partitions.remove(&log);
        }
    }

    /// Marks the records of a write that must not count toward the limits of their partition.
    pub(crate) fn mark_unwanted(&self, ops: &mut [Op]) {
        if !self.has_interest.load(Ordering::Relaxed) {
            return;
        }
        for op in ops {
            if let Op::Append(append) = op
                && let Some(interest) = self.read(append.log, |state| state.interest.clone())
            {
                interest.mark_unwanted(append);
            }
        }
    }

    /// Accounts for a commit of `bytes` bytes, and returns the readers to wake.
    pub(crate) fn on_commit(&self, log: LogId, bytes: usize) -> WokenReaders {
        self.read(log, |partition| {
            let due = partition.fetches.iter().filter(|(_, missing)| missing.subtract(bytes));
            WokenReaders {
                fetches: due.map(|(id, _)| *id).collect(),
                tail_readers: partition.tail_readers.iter().copied().collect(),
                has_consumers: partition.has_consumers,
                awaits_deadline: partition.awaits_deadline,
            }
        })
    }

    /// Returns the tail readers that wait on a partition.
    pub(crate) fn tail_readers(&self, log: LogId) -> Vec<TailKey> {
        self.read(log, |partition| partition.tail_readers.iter().copied().collect())
    }

    fn read<T: Default>(&self, log: LogId, read: impl FnOnce(&PartitionState) -> T) -> T {
        self.lock(log).get(&log).map(read).unwrap_or_default()
    }

    fn lock(&self, log: LogId) -> MutexGuard<'_, HashMap<LogId, PartitionState>> {
        let index = usize::from(log.0.to_le_bytes()[0]) % LOCKS;
        self.states[index].lock().expect("a partition lock is poisoned by an earlier panic")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_wakes_only_readers_of_its_partition() {
        let partitions = Partitions::default();
        // These logs share a lock.
        let read = LogId(1);
        let other = LogId(1 + LOCKS as u64);
        partitions.update(read, |state| state.fetches.insert(7, MissingBytes::new(1)));
        partitions.update(read, |state| state.has_consumers = true);
        let woken = partitions.on_commit(other, 10);
        assert!(woken.fetches.is_empty() && !woken.has_consumers);
        let woken = partitions.on_commit(read, 10);
        assert!(woken.fetches == [7] && woken.has_consumers);
    }

    #[test]
    fn partition_is_removed_with_its_last_reader() {
        let partitions = Partitions::default();
        partitions.update(LogId(1), |state| state.has_consumers = true);
        partitions.update(LogId(1), |state| state.has_consumers = false);
        assert!(partitions.lock(LogId(1)).is_empty());
    }
}
