//! The interest that a link of a cluster has announced, so that it can continue with another leader.
//!
//! *Interest* is the set of subjects for which a server asks its peer to send messages. A new leader
//! reports only the interest that it has, so the link itself must withdraw the rest.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use broker_api::Interest;
use bytes::Bytes;
use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;

/// The time in which subscribers can reach a new leader before their interest is withdrawn.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Maximum memory of the interest of one link in bytes.
const MEMORY_MAX: usize = 4 << 20;

/// A filter and the name of a queue group.
type InterestKey = (Filter, Option<Bytes>);

/// The interest that has been announced and not withdrawn.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedInterest {
    /// The interest that the current leader has reported.
    current: BTreeSet<InterestKey>,
    /// The interest that only an earlier leader has reported.
    stale: BTreeSet<InterestKey>,
    withdraw_at: Option<Instant>,
    memory: usize,
}

fn key_memory((filter, group): &InterestKey) -> usize {
    let group_bytes = group.as_ref().map_or(0, |name| heap_bytes(name.len()));
    slot_bytes::<InterestKey>() + filter.memory() + group_bytes
}

impl AnnouncedInterest {
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn is_too_large(&self) -> bool {
        self.memory > MEMORY_MAX
    }

    /// Records changes that the current leader has reported.
    pub(crate) fn apply(&mut self, changes: &[Interest]) {
        for Interest { filter, group, weight } in changes {
            // The copies do not keep a read buffer alive.
            let key = (filter.detached(), group.as_deref().map(Bytes::copy_from_slice));
            let was_known = self.current.remove(&key) || self.stale.remove(&key);
            if was_known {
                self.memory -= key_memory(&key);
            }
            if *weight > 0 {
                self.memory += key_memory(&key);
                self.current.insert(key);
            }
        }
    }

    /// Marks all interest as stale until the new leader reports it.
    pub(crate) fn on_new_leader(&mut self, now: Instant) {
        self.stale.append(&mut self.current);
        self.withdraw_at = Some(now + RETURN_TIME);
    }

    /// Returns the time at which [`Self::take_withdrawals`] must be called.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.withdraw_at
    }

    /// Returns the changes that end the stale interest, if they are due.
    pub(crate) fn take_withdrawals(&mut self, now: Instant) -> Vec<Interest> {
        if self.withdraw_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let stale = std::mem::take(&mut self.stale);
        self.memory -= stale.iter().map(key_memory).sum::<usize>();
        stale.into_iter().map(|(filter, group)| Interest { filter, group, weight: 0 }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interest(subject: &str, weight: u32) -> Interest {
        Interest { filter: Filter::nats(subject.as_bytes()).unwrap(), group: None, weight }
    }

    #[test]
    fn only_the_interest_that_the_latest_leader_has_not_reported_is_withdrawn() {
        let start = Instant::now();
        let mut announced = AnnouncedInterest::default();
        announced.apply(&[interest("returns", 1), interest("gone", 1), interest("ended", 1)]);
        announced.apply(&[interest("ended", 0)]);

        announced.on_new_leader(start);
        announced.on_new_leader(start + RETURN_TIME / 2);
        assert_eq!(announced.take_withdrawals(start + RETURN_TIME), []);

        announced.apply(&[interest("returns", 1)]);
        assert_eq!(announced.take_withdrawals(start + 2 * RETURN_TIME), [interest("gone", 0)]);
        announced.apply(&[interest("returns", 0)]);
        assert_eq!(announced.memory(), 0);
    }
}
