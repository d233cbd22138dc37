//! Finds ready messages by their correlation ids, and consumers by the ids that they wait for.
//!
//! A reply therefore costs the same, however many requestors and unclaimed replies its queue has.
//! An id is represented by its hash. A message with one of a consumer's ids is its *candidate*, which
//! must still match the whole selector.

use std::collections::{BTreeMap, BTreeSet};

use model::budget::slot_bytes;

use super::cursor::Cursor;
use super::matching::SelectorInput;
use super::records::RecordBuffer;
use crate::context::Context;
use crate::queues::backlog::{Backlog, Change, LOAD_ENTRIES_MAX};
use crate::queues::consumers::Rank;
use crate::queues::entry::QueueEntry;
use crate::routing::target::hash;

/// The steps of one search in a tree.
pub(super) const LOOKUP_STEPS: usize = 64;

#[derive(Debug)]
struct IndexedConsumer {
    /// The ids in ascending order.
    ids: Vec<u64>,
    /// A position that is not after its next candidate, or `None` if it has none.
    start: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct CorrelationIndex {
    /// It has skipped the messages that are indexed.
    progress: Cursor,
    /// The id and the position of each indexed message that has an id.
    messages: BTreeSet<(u64, u64)>,
    id_by_position: BTreeMap<u64, u64>,
    consumers: BTreeMap<Rank, IndexedConsumer>,
    consumers_by_id: BTreeSet<(u64, Rank)>,
    /// The consumers that can have a candidate and are not suspended, ordered by their starts.
    pending: BTreeSet<(u64, Rank)>,
    idle_trims: u32,
}

impl CorrelationIndex {
    pub(super) fn add_consumer(&mut self, rank: Rank, ids: &BTreeSet<&str>) {
        let mut ids: Vec<_> = ids.iter().map(|id| hash(id.as_bytes())).collect();
        ids.sort_unstable();
        self.consumers_by_id.extend(ids.iter().map(|id| (*id, rank)));
        self.consumers.insert(rank, IndexedConsumer { ids, start: None });
        self.seek(rank, 0);
        self.idle_trims = 0;
    }

    /// Removes a consumer, if it uses the index.
    pub(super) fn remove_consumer(&mut self, rank: Rank) {
        self.suspend(rank);
        let Some(consumer) = self.consumers.remove(&rank) else { return };
        for id in consumer.ids {
            self.consumers_by_id.remove(&(id, rank));
        }
    }

    pub(super) fn consumers(&self) -> impl Iterator<Item = Rank> {
        self.consumers.keys().copied()
    }

    /// Returns the consumers that can have a candidate, each after its start. It leaves out those
    /// whose first candidate can be among the messages that are not indexed yet.
    pub(super) fn pending(&self) -> impl Iterator<Item = (u64, Rank)> {
        self.pending.range(..(self.progress.start(), Rank::FIRST)).copied()
    }

    fn start_of(&self, rank: Rank) -> Option<u64> {
        self.consumers.get(&rank)?.start
    }

    /// Leaves a consumer out of [`Self::pending`], so that it costs nothing while it has no credit.
    pub(super) fn suspend(&mut self, rank: Rank) {
        if let Some(start) = self.start_of(rank) {
            self.pending.remove(&(start, rank));
        }
    }

    /// Reverses [`Self::suspend`].
    pub(super) fn resume(&mut self, rank: Rank) {
        if let Some(start) = self.start_of(rank) {
            self.pending.insert((start, rank));
        }
    }

    fn set_start(&mut self, rank: Rank, start: Option<u64>) {
        self.suspend(rank);
        self.consumers.get_mut(&rank).expect("the consumer uses the index").start = start;
        self.resume(rank);
    }

    /// Moves the start of a consumer to its first candidate from a position on. Returns the steps.
    pub(super) fn seek(&mut self, rank: Rank, from: u64) -> usize {
        let ids = &self.consumers[&rank].ids;
        let first_of = |id: &u64| self.messages.range((*id, from)..=(*id, u64::MAX)).next();
        let start = ids.iter().filter_map(first_of).map(|(_, position)| *position).min();
        let steps = ids.len() * LOOKUP_STEPS;
        self.set_start(rank, start);
        steps
    }

    /// Makes all consumers examine their candidates again.
    pub(super) fn restart_consumers(&mut self) {
        self.consumers.values_mut().for_each(|consumer| consumer.start = Some(0));
        self.pending = self.consumers.keys().map(|rank| (0, *rank)).collect();
    }

    pub(super) fn is_candidate(&self, rank: Rank, position: u64) -> bool {
        let id = self.id_by_position.get(&position);
        id.is_some_and(|id| self.consumers[&rank].ids.binary_search(id).is_ok())
    }

    /// Returns `true` unless it is certain that a consumer has no candidate.
    pub(super) fn has_candidates(&self, rank: Rank, backlog: &Backlog) -> bool {
        let has_start = self.start_of(rank).is_some() && !self.messages.is_empty();
        has_start || self.is_incomplete(backlog)
    }

    /// Returns `true` if consumers wait for messages to be indexed.
    pub(super) fn is_incomplete(&self, backlog: &Backlog) -> bool {
        !self.consumers.is_empty() && self.progress.has_unexamined(backlog)
    }

    /// Indexes the next messages. The error has the entries that a load must read first.
    pub(super) fn extend(
        &mut self,
        cx: &mut impl Context,
        backlog: &Backlog,
        records: &mut RecordBuffer,
    ) -> Result<(), Vec<QueueEntry>> {
        let entries = self.progress.unexamined(backlog, LOAD_ENTRIES_MAX);
        for (number, mut entry) in entries.iter().cloned().enumerate() {
            records.supply(cx, &mut entry, || entries[number..].to_vec())?;
            self.progress.skip(entry.position());

            // An entry whose record is lost has no id.
            let Some(message) = entry.message() else { continue };
            let mut input = SelectorInput::new(message);
            if let Some(id) = input.correlation_hash(cx) {
                self.insert(cx, id, entry.position());
            }
            cx.add_turn_steps(input.take_steps());
            if cx.turn_steps().is_spent() {
                break;
            }
        }
        Ok(())
    }

    fn insert(&mut self, cx: &mut impl Context, id: u64, position: u64) {
        self.messages.insert((id, position));
        self.id_by_position.insert(position, id);

        let from_id = self.consumers_by_id.range((id, Rank::FIRST)..);
        let waiting: Vec<_> = from_id.take_while(|(other, _)| *other == id).copied().collect();
        cx.add_turn_steps(waiting.len() * LOOKUP_STEPS);
        for (_, rank) in waiting {
            if self.start_of(rank).is_none_or(|start| position < start) {
                self.set_start(rank, Some(position));
            }
        }
    }

    pub(super) fn apply(&mut self, change: Change) {
        self.progress.apply(change);
        match change {
            Change::Ready(_) => {}
            Change::Taken(position) => {
                if let Some(id) = self.id_by_position.remove(&position) {
                    self.messages.remove(&(id, position));
                }
            }
            Change::Cleared => {
                self.messages.clear();
                self.id_by_position.clear();
                self.restart_consumers();
            }
        }
    }

    /// Returns the number of trims since the last consumer has left, including this one.
    pub(super) fn count_idle_trim(&mut self) -> u32 {
        self.idle_trims += u32::from(self.consumers.is_empty());
        self.idle_trims
    }

    /// Returns the memory for the messages in bytes. That for a consumer counts with its selector.
    pub(super) fn memory(&self) -> usize {
        2 * self.messages.len() * slot_bytes::<(u64, u64)>() + self.progress.memory()
    }
}
