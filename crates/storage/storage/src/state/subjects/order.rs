//! The slots of a log's subjects in the order of their tokens, in about four bytes each.

use model::filter::Filter;
use model::subject::Subject;
use model::tree::{ScanAction, compare, first_reachable, scan_action};

use super::entries::Entries;

/// The number of slots above which a run is split.
const RUN_SLOTS_MAX: usize = 512;
/// The number of slots by which the capacity of a run grows at most.
const GROWTH_SLOTS: usize = 32;

/// A sorted list of slots, divided into runs that are not empty.
#[derive(Debug, Default)]
pub(super) struct SlotOrder {
    runs: Vec<Vec<u32>>,
}

/// The number of a run and an index in it, which can be the end of the run.
type Position = (usize, usize);

impl SlotOrder {
    /// Returns the position of the first subject at or after `name`.
    fn seek(&self, entries: &Entries, name: &[u8]) -> Position {
        let is_below = |slot: &u32| compare(entries.name(*slot), name).is_lt();
        let run = self.runs.partition_point(|run| run.last().is_some_and(is_below));
        match (self.runs.get(run), self.runs.last()) {
            (Some(slots), _) => (run, slots.partition_point(is_below)),
            (None, Some(last)) => (run - 1, last.len()),
            (None, None) => (0, 0),
        }
    }

    pub(super) fn insert(&mut self, entries: &Entries, slot: u32) {
        let (run, index) = self.seek(entries, entries.name(slot));
        let Some(slots) = self.runs.get_mut(run) else {
            // This is the first slot.
            self.runs = vec![vec![slot]];
            return;
        };

        if slots.len() == slots.capacity() {
            slots.reserve_exact(slots.len().min(GROWTH_SLOTS));
        }
        slots.insert(index, slot);

        if slots.len() >= RUN_SLOTS_MAX {
            let upper = slots.split_off(RUN_SLOTS_MAX / 2);
            // Release the spare capacity of the lower half: a clone allocates only its length.
            *slots = slots.clone();
            self.runs.insert(run + 1, upper);
        }
    }

    /// Removes a slot that is in the list and still has its name.
    pub(super) fn remove(&mut self, entries: &Entries, slot: u32) {
        let (run, index) = self.seek(entries, entries.name(slot));
        let slots = &mut self.runs[run];
        slots.remove(index);
        if slots.is_empty() {
            self.runs.remove(run);
        } else if slots.len() < slots.capacity() / 4 {
            slots.shrink_to_fit();
        }
    }

    /// Keeps only the slots for which `keep` returns `true`.
    pub(super) fn retain(&mut self, keep: impl Fn(&u32) -> bool) {
        self.runs.retain_mut(|slots| {
            slots.retain(&keep);
            slots.shrink_to(2 * slots.len());
            !slots.is_empty()
        });
    }

    /// Iterates over the first and the last slot.
    pub(super) fn outermost(&self) -> impl Iterator<Item = u32> {
        let mut all = self.runs.iter().flatten().copied();
        all.next().into_iter().chain(all.next_back())
    }

    /// Iterates in order over the slots that match `filter`, starting after `after`. Every other
    /// slot that is examined gives `None`, so that the caller can limit the cost.
    pub(super) fn scan<'a>(
        &'a self,
        entries: &'a Entries,
        filter: &'a Filter,
        after: Option<&Subject>,
    ) -> impl Iterator<Item = Option<u32>> + use<'a> {
        let mut position = self.seek(entries, first_reachable(filter).as_bytes());
        if let Some(after) = after {
            // Skip `after` itself by seeking to `after/`. That is the next possible name, because
            // the separator sorts first.
            position = position.max(self.seek(entries, &[after.as_bytes(), b"/"].concat()));
        }

        std::iter::from_fn(move || {
            loop {
                let (run, index) = position;
                let Some(slot) = self.runs.get(run)?.get(index).copied() else {
                    position = (run + 1, 0);
                    continue;
                };
                position = (run, index + 1);

                match scan_action(filter, entries.name(slot)) {
                    ScanAction::Match => return Some(Some(slot)),
                    ScanAction::Next => {}
                    ScanAction::Seek(to) => {
                        position = position.max(self.seek(entries, to.as_bytes()));
                    }
                    ScanAction::End => position = (self.runs.len(), 0),
                }
                return Some(None);
            }
        })
    }
}
