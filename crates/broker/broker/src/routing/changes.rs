//! Tells which cached routes a change of the subscriptions can have affected (ADR 123).
//!
//! Every subject that a filter matches begins with the filter's literal prefix. A change therefore
//! stores its epoch in the slot that the hash of this prefix selects, and a route is unaffected if the
//! slots of all prefixes of its subject are older than the route. A collision only costs a computation.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use model::filter::Filter;
use model::subject::Subject;

/// The number of slots at the start, and after [`CHANGES_BEFORE_GROWTH`] changes.
const FIRST_SLOTS: usize = 32;
const SLOTS: usize = 32_768;
/// The number of changes after which a tenant gets the large table.
const CHANGES_BEFORE_GROWTH: u64 = 4_096;

/// The epochs in which the routes of a tenant have changed.
#[derive(Debug, Default)]
pub(super) struct RouteChanges {
    /// The epoch of the latest change. It is stored after the other epochs of that change.
    latest: AtomicU64,
    /// The epoch of the latest change that concerns all routes.
    general: AtomicU64,
    first_slots: [AtomicU64; FIRST_SLOTS],
    slots: OnceLock<Box<[AtomicU64]>>,
    recording: Mutex<()>,
}

/// The state of the FNV-1a hash before the first byte.
const HASH_START: u64 = 0xcbf2_9ce4_8422_2325;

fn extend_hash(hash: u64, byte: u8) -> u64 {
    (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
}

fn slot(slots: &[AtomicU64], hash: u64) -> &AtomicU64 {
    // The last bytes reach the high bits only through this multiplication.
    &slots[(hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize & (slots.len() - 1)]
}

impl RouteChanges {
    pub(super) fn latest(&self) -> u64 {
        self.latest.load(Ordering::Acquire)
    }

    pub(super) fn general(&self) -> u64 {
        self.general.load(Ordering::Acquire)
    }

    /// Records a change that can affect every route.
    pub(super) fn record_general(&self) {
        self.record(|epoch| self.general.store(epoch, Ordering::Release));
    }

    /// Records a change that affects only the subjects of these filters.
    pub(super) fn record_filters<'a>(&self, filters: impl IntoIterator<Item = &'a Filter>) {
        self.record(|epoch| {
            if epoch >= CHANGES_BEFORE_GROWTH && self.slots.get().is_none() {
                // The new table lacks the earlier changes.
                self.general.store(epoch, Ordering::Release);
                self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
            }
            for filter in filters {
                let hash = filter.literal_prefix().into_iter().fold(HASH_START, extend_hash);
                slot(self.slots(), hash).store(epoch, Ordering::Relaxed);
            }
        });
    }

    fn record(&self, mark: impl FnOnce(u64)) {
        let _recording = self.recording.lock().unwrap_or_else(PoisonError::into_inner);
        let epoch = self.latest() + 1;
        mark(epoch);
        self.latest.store(epoch, Ordering::Release);
    }

    fn slots(&self) -> &[AtomicU64] {
        self.slots.get().map_or(&self.first_slots, |slots| slots)
    }

    /// Returns `true` if no change after the epoch `since` can have affected the route of a subject.
    /// That covers the changes up to an epoch that the caller has read before.
    pub(super) fn is_unaffected(&self, subject: &Subject, since: u64) -> bool {
        // The table is read first, because its growth is a general change.
        let slots = self.slots();
        let is_older = |hash| slot(slots, hash).load(Ordering::Relaxed) <= since;
        // A subscription also claims the other subjects of its inbox (ADR 38).
        if self.general() > since || subject.is_inbox() || !is_older(HASH_START) {
            return false;
        }

        // Each separator ends a prefix, and the whole subject is the last one.
        let mut hash = HASH_START;
        for &byte in subject.as_bytes() {
            if byte == b'/' && !is_older(hash) {
                return false;
            }
            hash = extend_hash(hash, byte);
        }
        is_older(hash)
    }

    /// Returns the memory of the large table in bytes.
    pub(super) fn memory(&self) -> usize {
        self.slots.get().map_or(0, |slots| size_of_val(&**slots))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> Filter {
        Filter::mqtt(&text.to_owned().into()).unwrap()
    }

    fn subject(text: &str) -> Subject {
        Subject::from_canonical(text.to_owned().into()).unwrap()
    }

    /// Returns all texts of one to three of these levels.
    fn texts(levels: &[&str]) -> Vec<String> {
        let mut all: Vec<String> = levels.iter().map(|level| (*level).to_owned()).collect();
        for _ in 0..2 {
            let longer =
                all.iter().flat_map(|text| levels.iter().map(move |it| format!("{text}/{it}")));
            all.extend(longer.collect::<Vec<_>>());
        }
        all.retain(|text| !text.is_empty() && !text.contains("#/"));
        all
    }

    #[test]
    fn change_affects_every_subject_of_its_filter_before_and_after_the_growth() {
        let changes = RouteChanges::default();
        let subjects: Vec<_> = texts(&["a", "b", ""]).iter().map(|text| subject(text)).collect();
        let filters: Vec<_> = texts(&["a", "", "+", "#"]).iter().map(|text| filter(text)).collect();
        for filter in filters.iter().cycle().take(2 * CHANGES_BEFORE_GROWTH as usize) {
            let before = changes.latest();
            changes.record_filters([filter]);
            for subject in &subjects {
                assert!(!filter.matches(subject) || !changes.is_unaffected(subject, before));
                assert!(changes.is_unaffected(subject, changes.latest()));
            }
        }
    }

    #[test]
    fn changes_of_other_devices_leave_most_routes_current() {
        let changes = RouteChanges::default();
        let churn = |devices: std::ops::Range<u64>| {
            devices.for_each(|id| changes.record_filters([&filter(&format!("fleet/{id}/cmd/#"))]));
        };
        churn(0..CHANGES_BEFORE_GROWTH);
        let before = changes.latest();
        churn(0..1_000);
        let is_current =
            |id: &u32| changes.is_unaffected(&subject(&format!("fleet/{id}/up")), before);
        assert!((0..1_000).filter(is_current).count() > 900);
        assert!(!changes.is_unaffected(&subject("_INBOX/a"), before));
        changes.record_general();
        assert_eq!((0..1_000).filter(is_current).count(), 0);
    }
}
