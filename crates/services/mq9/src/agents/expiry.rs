//! The order in which the results of tasks and runs are deleted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Beyond this number or total size in bytes of the results, some expire early.
const RESULTS_MAX: usize = 100_000;
const RESULT_BYTES_MAX: usize = 1 << 30;

/// A stored result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expiring {
    /// The Unix time in milliseconds at which it expires.
    pub(super) at_ms: i64,
    /// Its approximate memory in bytes. The order removes a run before the outputs that it needs.
    pub(super) memory: Reverse<usize>,
    pub(super) key: String,
    /// The user who has started the task or run.
    pub(super) user: String,
}

#[derive(Debug, Default)]
struct UserResults {
    results: BTreeSet<Expiring>,
    bytes: usize,
    memory: usize,
}

/// The results of a tenant. If they are too many, the user who has the most loses the oldest.
#[derive(Debug, Default)]
pub(super) struct ExpiryQueue {
    /// The size of each result in bytes.
    sizes: BTreeMap<Expiring, usize>,
    bytes: usize,
    memory: usize,
    users: HashMap<String, UserResults>,
}

impl ExpiryQueue {
    pub(super) fn insert(&mut self, result: Expiring, bytes: usize) {
        if self.sizes.contains_key(&result) {
            return;
        }
        let own = self.users.entry(result.user.clone()).or_default();
        own.results.insert(result.clone());
        own.bytes += bytes;
        own.memory += result.memory.0;
        self.bytes += bytes;
        self.memory += result.memory.0;
        self.sizes.insert(result, bytes);
    }

    pub(super) fn len(&self) -> usize {
        self.sizes.len()
    }

    fn is_full(&self, memory_max: usize) -> bool {
        self.sizes.len() > RESULTS_MAX || self.bytes > RESULT_BYTES_MAX || self.memory > memory_max
    }

    /// Returns the time at which the next result expires.
    pub(super) fn next_ms(&self, memory_max: usize) -> Option<i64> {
        self.sizes.keys().next().map(|first| if self.is_full(memory_max) { 0 } else { first.at_ms })
    }

    /// Removes and returns the next result to delete: an expired one or, while a limit is exceeded,
    /// the first to expire of the user with the largest share. Returns `None` if all can stay.
    pub(super) fn pop(&mut self, now_ms: i64, memory_max: usize) -> Option<Expiring> {
        let oldest = self.sizes.keys().next()?;
        let result = if oldest.at_ms <= now_ms {
            oldest.clone()
        } else if self.is_full(memory_max) {
            self.largest_user(memory_max)?.results.first()?.clone()
        } else {
            return None;
        };

        let bytes = self.sizes.remove(&result)?;
        let Reverse(memory) = result.memory;
        let user = self.users.get_mut(&result.user)?;
        self.bytes -= bytes;
        self.memory -= memory;
        user.bytes -= bytes;
        user.memory -= memory;
        user.results.remove(&result);
        if user.results.is_empty() {
            self.users.remove(&result.user);
        }
        Some(result)
    }

    /// Returns the results of the user who contributes most to the limit that is exceeded.
    fn largest_user(&self, memory_max: usize) -> Option<&UserResults> {
        self.users.values().max_by_key(|user| {
            if self.bytes > RESULT_BYTES_MAX {
                user.bytes
            } else if self.memory > memory_max {
                user.memory
            } else {
                user.results.len()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(at_ms: i64, user: &str) -> Expiring {
        Expiring { at_ms, memory: Reverse(1), key: at_ms.to_string(), user: user.into() }
    }

    #[test]
    fn memory_limit_evicts_a_run_before_its_outputs() {
        let run = Expiring { memory: Reverse(100), key: "run".into(), ..result(20, "eve") };
        let mut queue = ExpiryQueue::default();
        for kept in [result(10, "ada"), result(20, "eve"), run.clone()] {
            queue.insert(kept, 1);
        }
        assert_eq!((queue.next_ms(102), queue.next_ms(101)), (Some(10), Some(0)));
        assert_eq!((queue.pop(0, 101), queue.pop(0, 101)), (Some(run), None));
    }

    #[test]
    fn expired_result_no_longer_counts_against_its_user() {
        let expired = Expiring { memory: Reverse(100), ..result(10, "ada") };
        let large = Expiring { memory: Reverse(50), ..result(30, "eve") };
        let mut queue = ExpiryQueue::default();
        for kept in [expired.clone(), result(20, "ada"), large.clone()] {
            queue.insert(kept, 1);
        }
        assert_eq!(queue.pop(10, usize::MAX), Some(expired));

        assert_eq!(queue.pop(10, 50), Some(large));
    }

    #[test]
    fn full_queue_evicts_from_the_largest_user() {
        let mut queue = ExpiryQueue::default();
        queue.insert(result(10, "ada"), 1);
        queue.insert(result(20, "eve"), RESULT_BYTES_MAX / 2);
        queue.insert(result(30, "eve"), RESULT_BYTES_MAX / 2);
        assert_eq!(queue.next_ms(3), Some(0));
        assert_eq!((queue.pop(0, 3), queue.pop(0, 3)), (Some(result(20, "eve")), None));
        assert_eq!((queue.pop(10, 3), queue.next_ms(3)), (Some(result(10, "ada")), Some(30)));
    }
}
