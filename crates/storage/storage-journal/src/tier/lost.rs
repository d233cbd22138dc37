//! Tracks the objects that are missing or unreadable, and tests objects before an eviction.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use storage::{LogId, Offset};

use super::lock;
use crate::objects::{ObjectError, ObjectInfo, ObjectStore};

/// The time for which an upload or a test shows that an object exists.
const SEEN_DURATION: Duration = Duration::from_secs(300);
/// The maximum number of tests that run at the same time.
const TESTS_MAX: usize = 32;

/// An object that the store does not return, although a row refers to it.
#[derive(Clone, Debug)]
pub(crate) struct LostObject {
    /// The error of the last request for it, unless an earlier one has found a wrong key.
    pub(crate) error: ObjectError,
    /// The offsets with live records that have no readable copy. Only an uploader determines them.
    records: Vec<(LogId, Range<Offset>)>,
    /// The time of the last attempt to read or to replace it.
    examined: Option<Instant>,
    /// The time of the test that has found the loss, unless a read has failed too.
    only_tested: Option<Instant>,
}

impl LostObject {
    /// Returns `true` if a read has failed, or if a row still names the object `delay` after its test.
    ///
    /// A replica that returns after a long absence tests objects that the leader has deleted meanwhile.
    pub(crate) fn is_certain(&self, delay: Duration) -> bool {
        self.only_tested.is_none_or(|at| at.elapsed() >= delay)
    }

    fn has_wrong_key(&self) -> bool {
        matches!(self.error, ObjectError::WrongKey { .. })
    }
}

/// The result of the last request for an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectTest {
    /// There has been none recently.
    Pending,
    Readable,
    Lost,
    /// The store has not answered, which says nothing about the object.
    Unreachable,
}

#[derive(Debug, Default)]
struct Objects {
    lost: BTreeMap<u64, LostObject>,
    /// The time at which each object was last uploaded or tested, and whether that has succeeded.
    seen: HashMap<u64, (Instant, bool)>,
    testing: Vec<u64>,
}

/// What one node knows about the condition of the objects.
#[derive(Clone, Debug, Default)]
pub(crate) struct LostObjects(Arc<Mutex<Objects>>);

impl LostObjects {
    /// Records the result of a request for an object. An outage says nothing about the object.
    pub(crate) fn note(&self, id: u64, error: Option<&ObjectError>) {
        self.note_result(id, error, None);
    }

    /// Like [`Self::note`]. `tested` is the current time if the request was only a test.
    fn note_result(&self, id: u64, error: Option<&ObjectError>, tested: Option<Instant>) {
        let mut objects = lock(&self.0);
        match error {
            Some(error) if error.is_permanent() => {
                if tested.is_none() && objects.lost.values().all(|lost| lost.only_tested.is_some())
                {
                    tracing::error!("the object tier is damaged: {error}");
                }

                let lost = objects.lost.entry(id).or_insert_with(|| LostObject {
                    error: error.clone(),
                    records: Vec::new(),
                    examined: None,
                    only_tested: tested,
                });
                lost.only_tested = tested.and(lost.only_tested);
                if !lost.has_wrong_key() {
                    lost.error = error.clone();
                }
            }
            Some(_) => {}
            None => drop(objects.lost.remove(&id)),
        }

        objects.seen.insert(id, (Instant::now(), error.is_none()));
    }

    /// Stops counting an object as lost, because it exists or is no longer needed.
    pub(crate) fn mark_not_lost(&self, id: u64) {
        self.note(id, None);
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        lock(&self.0).lost.contains_key(&id)
    }

    /// Returns the number of lost objects and the oldest one. A wrong key has priority, because the
    /// operator must not give up records that a setting makes readable.
    pub(crate) fn first(&self) -> Option<(usize, LostObject)> {
        let objects = lock(&self.0);
        let first = objects.lost.values().min_by_key(|lost| !lost.has_wrong_key())?;
        Some((objects.lost.len(), first.clone()))
    }

    /// Forgets the outdated tests, and the oldest lost objects that are no longer needed.
    pub(crate) fn prune(&self, is_needed: impl Fn(u64) -> bool) {
        let mut objects = lock(&self.0);
        objects.seen.retain(|_, (at, _)| at.elapsed() < SEEN_DURATION);
        while objects.lost.first_key_value().is_some_and(|(id, _)| !is_needed(*id)) {
            objects.lost.pop_first();
        }
    }

    /// Returns up to `limit` lost objects that were not examined within `interval`, starting with
    /// those that have waited longest, and counts them as examined.
    pub(crate) fn take_due(&self, interval: Duration, limit: usize) -> Vec<(u64, ObjectError)> {
        let mut objects = lock(&self.0);
        let mut due: Vec<_> = objects.lost.iter_mut().collect();
        due.retain(|(_, lost)| lost.examined.is_none_or(|at| at.elapsed() >= interval));
        due.sort_by_key(|(_, lost)| lost.examined);

        let take = |(id, lost): (&u64, &mut LostObject)| {
            lost.examined = Some(Instant::now());
            (*id, lost.error.clone())
        };
        due.into_iter().take(limit).map(take).collect()
    }

    pub(crate) fn records_in(&self, id: u64) -> HashSet<(LogId, Range<Offset>)> {
        lock(&self.0).lost.get(&id).into_iter().flat_map(|lost| lost.records.clone()).collect()
    }

    pub(crate) fn set_records(&self, id: u64, records: Vec<(LogId, Range<Offset>)>) {
        if let Some(lost) = lock(&self.0).lost.get_mut(&id) {
            lost.records = records;
        }
    }

    /// Returns the offsets that only lost objects have, sorted and joined.
    pub(crate) fn offsets(&self) -> Vec<(LogId, Range<Offset>)> {
        let mut ranges: Vec<_> =
            lock(&self.0).lost.values().flat_map(|lost| lost.records.clone()).collect();
        ranges.sort_unstable_by_key(|(log, offsets)| (*log, offsets.start));
        ranges.dedup_by(|(log, next), (previous_log, previous)| {
            let is_adjacent = log == previous_log && previous.end == next.start;
            if is_adjacent {
                previous.end = next.end;
            }
            is_adjacent
        });
        ranges
    }

    /// Returns the object and the offsets of each lost extent of a log.
    pub(crate) fn records_of(&self, log: LogId) -> Vec<(u64, Range<Offset>)> {
        let objects = lock(&self.0);
        let all = objects.lost.iter().flat_map(|(id, lost)| {
            let of_log = lost.records.iter().filter(|(other, _)| *other == log);
            of_log.map(|(_, offsets)| (*id, offsets.clone()))
        });
        all.collect()
    }

    /// Forgets purged or readable records. Without any, the object is due for its replacement.
    pub(crate) fn remove_records(&self, id: u64, purged: &(LogId, Range<Offset>)) {
        if let Some(lost) = lock(&self.0).lost.get_mut(&id) {
            lost.records.retain(|records| records != purged);
            if lost.records.is_empty() {
                lost.examined = None;
            }
        }
    }

    /// Returns `true` if no further test can start now.
    pub(crate) fn is_testing_at_limit(&self) -> bool {
        lock(&self.0).testing.len() >= TESTS_MAX
    }

    /// Makes the next [`Self::test`] of an object send a request.
    pub(crate) fn forget_test(&self, id: u64) {
        lock(&self.0).seen.remove(&id);
    }

    /// Returns the result of a recent upload or test of an object.
    ///
    /// Without one, it starts a test, which reads the last byte. It does not wait for the result, so
    /// the caller must ask again after `on_tested`.
    pub(crate) fn test(
        &self,
        store: &dyn ObjectStore,
        id: u64,
        object: &ObjectInfo,
        on_tested: impl FnOnce() + Send + 'static,
    ) -> ObjectTest {
        let mut objects = lock(&self.0);
        if !objects.seen.contains_key(&id)
            && !objects.testing.contains(&id)
            && objects.testing.len() < TESTS_MAX
        {
            objects.testing.push(id);
            // Unlock, because the callback takes the lock and can run before `get` returns.
            drop(objects);

            let tracker = self.clone();
            let done = move |result: Result<Bytes, ObjectError>| {
                tracker.note_result(id, result.as_ref().err(), Some(Instant::now()));
                lock(&tracker.0).testing.retain(|other| *other != id);
                on_tested();
            };
            let last_byte = object.length.saturating_sub(1)..object.length;
            store.get(object, last_byte, Box::new(done));
            objects = lock(&self.0);
        }

        match objects.seen.get(&id) {
            None => ObjectTest::Pending,
            Some(_) if objects.lost.contains_key(&id) => ObjectTest::Lost,
            Some((_, true)) => ObjectTest::Readable,
            Some((_, false)) => ObjectTest::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_that_only_a_test_has_found_is_certain_after_a_delay_or_a_failed_read() {
        const DELAY: Duration = Duration::from_secs(3_600);
        let objects = LostObjects::default();
        let error = ObjectError::NotFound("1.pack".to_owned());
        let is_certain = |delay| objects.first().expect("the object is lost").1.is_certain(delay);

        objects.note_result(1, Some(&error), Some(Instant::now()));
        assert!(objects.contains(1) && !is_certain(DELAY) && is_certain(Duration::ZERO));

        objects.note(1, Some(&error));
        objects.note_result(1, Some(&error), Some(Instant::now()));
        assert!(is_certain(DELAY));
    }
}
