//! The locks of ordered consumers on their queues.
//!
//! A lock outlives its connection and its leader, because its client can still be processing messages.
//! The locks in memory apply even if their rows cannot be written, so that consumers work on a full disk.

use std::collections::BTreeMap;

use broker_api::Effects;
use bytes::Bytes;

use super::rows::{LOCK, queue_key};
use crate::commands::Queue;

/// The time after which a lock expires, in milliseconds. Clients renew it every 20 seconds and trust
/// it for 30.
const LOCK_TIME_MS: u64 = 60_000;

struct Lock {
    client: String,
    /// The Unix time of the last renewal in milliseconds.
    renewed_ms: i64,
}

/// Returns `true` if two Unix times are [`LOCK_TIME_MS`] apart. Either can be the later one, so a clock
/// that is set back does not keep a queue locked.
fn has_expired(since_ms: i64, now_ms: i64) -> bool {
    since_ms.abs_diff(now_ms) >= LOCK_TIME_MS
}

#[derive(Default)]
pub(super) struct Locks {
    /// The locks by the keys of their rows.
    map: BTreeMap<Bytes, Lock>,
    /// The Unix time at which the expired locks were last removed, in milliseconds.
    swept_ms: i64,
}

impl Locks {
    pub(super) fn len(&self) -> usize {
        self.map.len()
    }

    pub(super) fn restore(&mut self, key: &[u8], row: &[u8]) {
        if let Some((renewed, client)) = row.split_first_chunk() {
            let client = String::from_utf8_lossy(client).into_owned();
            let lock = Lock { client, renewed_ms: i64::from_be_bytes(*renewed) };
            self.map.insert(Bytes::copy_from_slice(key), lock);
        }
    }

    /// Locks the queues that no other client holds, and returns them. The client's own locks are
    /// renewed, and the expired locks of all groups are removed occasionally.
    pub(super) fn lock(
        &mut self,
        now_ms: i64,
        group: &str,
        client: &str,
        mut queues: Vec<Queue>,
        out: &mut Effects,
    ) -> Vec<Queue> {
        // The removal of expired locks visits all locks, so it runs only once per lock time.
        if has_expired(self.swept_ms, now_ms) {
            let expired = self.map.extract_if(.., |_, lock| has_expired(lock.renewed_ms, now_ms));
            out.best_effort_rows.extend(expired.map(|(key, _)| (key, None)));
            self.swept_ms = now_ms;
        }

        let row = Bytes::from([&now_ms.to_be_bytes()[..], client.as_bytes()].concat());
        queues.retain(|queue| {
            let key = queue_key(LOCK, group, queue);
            let is_granted = self
                .map
                .get(&key)
                .is_none_or(|lock| lock.client == client || has_expired(lock.renewed_ms, now_ms));
            if is_granted {
                let lock = Lock { client: client.to_owned(), renewed_ms: now_ms };
                self.map.insert(key.clone(), lock);
                out.best_effort_rows.push((key, Some(row.clone())));
            }
            is_granted
        });
        queues
    }

    /// Returns the number of these queues that have no lock yet.
    pub(super) fn unlocked(&self, group: &str, queues: &[Queue]) -> usize {
        queues.iter().filter(|queue| !self.map.contains_key(&queue_key(LOCK, group, queue))).count()
    }

    pub(super) fn unlock(
        &mut self,
        group: &str,
        client: &str,
        queues: &[Queue],
        out: &mut Effects,
    ) {
        for key in queues.iter().map(|queue| queue_key(LOCK, group, queue)) {
            if self.map.get(&key).is_some_and(|lock| lock.client == client) {
                self.map.remove(&key);
                out.best_effort_rows.push((key, None));
            }
        }
    }
}
