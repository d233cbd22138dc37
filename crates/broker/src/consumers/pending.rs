//! The acknowledgement state of a shared consumer: pending records, redeliveries and the next
//! offset.
//!
//! Below `next`, every record that is not pending is acknowledged. The acknowledged ranges of the
//! stored form are therefore just the gaps between pending records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use protocol::ConnId;
use storage::{CursorState, PendingRecord};

/// Identifies a member by its connection and the consumer number that the connection chose.
pub(super) type MemberId = (ConnId, u32);

/// A record that was delivered and is not yet settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UnackedRecord {
    deliveries: u32,
    /// The engine time at which the record is redelivered; 0 means never.
    until_ms: i64,
    member: Option<MemberId>,
}

/// The pending records of one shared consumer.
#[derive(Debug, Default)]
pub(super) struct PendingAcks {
    next: u64,
    pending: BTreeMap<u64, UnackedRecord>,
    /// Pending records that are ready for redelivery.
    redeliverable: BTreeSet<u64>,
    /// Pending records that have a deadline, ordered by time.
    due: BTreeSet<(i64, u64)>,
}

impl PendingAcks {
    /// Creates the state of a consumer that starts at `next`.
    pub(super) fn at(next: u64) -> Self {
        Self { next, ..Self::default() }
    }

    /// Restores a stored state. The members are gone, so their records are redelivered at their
    /// deadlines.
    pub(super) fn restored(state: &CursorState) -> Self {
        let done = state.acked.last().map_or(0, |range| range.end);
        let pending = state.pending.last().map_or(0, |pending| pending.offset + 1);
        let mut acks = Self::at(state.floor.max(done).max(pending));
        for PendingRecord { offset, deliveries, deadline_ms } in state.pending.iter().copied() {
            // A record without a deadline is due immediately.
            let until_ms = deadline_ms.max(1);
            acks.pending.insert(offset, UnackedRecord { deliveries, until_ms, member: None });
            acks.due.insert((until_ms, offset));
        }
        acks
    }

    /// Returns the state to store, with the record `without` treated as acknowledged.
    pub(super) fn state(&self, without: Option<u64>) -> CursorState {
        let pending: Vec<PendingRecord> = self
            .pending
            .iter()
            .filter(|(offset, _)| Some(**offset) != without)
            .map(|(offset, record)| PendingRecord {
                offset: *offset,
                deliveries: record.deliveries,
                deadline_ms: record.until_ms,
            })
            .collect();
        let floor = pending.first().map_or(self.next, |first| first.offset);
        let starts = pending.iter().map(|pending| pending.offset + 1);
        let ends = pending.iter().skip(1).map(|pending| pending.offset).chain([self.next]);
        let done: Vec<Range<u64>> = starts.zip(ends).map(|(a, b)| a..b).collect();
        CursorState { floor, acked: done.into_iter().filter(|r| !r.is_empty()).collect(), pending }
    }

    /// Returns the offset of the first record that was never delivered.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Returns the number of pending records.
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Returns the lowest offset that is ready for redelivery.
    pub(super) fn next_redeliverable(&self) -> Option<u64> {
        self.redeliverable.first().copied()
    }

    /// Returns the earliest deadline.
    pub(super) fn next_due(&self) -> Option<i64> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Skips the undelivered records below `to`.
    pub(super) fn skip(&mut self, to: u64) {
        self.next = self.next.max(to);
    }

    /// Records a delivery and returns the number of earlier deliveries.
    pub(super) fn assign(&mut self, offset: u64, member: MemberId, until_ms: i64) -> u32 {
        self.skip(offset + 1);
        self.redeliverable.remove(&offset);
        let record = UnackedRecord { deliveries: 0, until_ms, member: Some(member) };
        let record = self.pending.entry(offset).or_insert(record);
        let before = record.deliveries;
        *record =
            UnackedRecord { deliveries: before.saturating_add(1), until_ms, member: Some(member) };
        if until_ms > 0 {
            self.due.insert((until_ms, offset));
        }
        before
    }

    /// Returns `true` if a connection can settle a record. It must hold the record, except that any
    /// member can acknowledge a record that is waiting for redelivery.
    pub(super) fn can_settle(&self, offset: u64, conn: ConnId, done: bool) -> bool {
        let Some(record) = self.pending.get(&offset) else { return false };
        let waits = || {
            self.redeliverable.contains(&offset) || self.due.contains(&(record.until_ms, offset))
        };
        match record.member {
            Some((member, _)) => member == conn,
            None => done && waits(),
        }
    }

    /// Returns how often a record has been delivered.
    pub(super) fn deliveries(&self, offset: u64) -> u32 {
        self.pending.get(&offset).map_or(0, |record| record.deliveries)
    }

    /// Acknowledges a record.
    pub(super) fn complete(&mut self, offset: u64) {
        if let Some(record) = self.pending.remove(&offset) {
            self.due.remove(&(record.until_ms, offset));
            self.redeliverable.remove(&offset);
        }
    }

    /// Removes one delivery from a record's delivery count.
    pub(super) fn uncount_delivery(&mut self, offset: u64) {
        if let Some(record) = self.pending.get_mut(&offset) {
            record.deliveries = record.deliveries.saturating_sub(1);
        }
    }

    /// Moves the deadline of a record that a member holds.
    pub(super) fn extend(&mut self, offset: u64, until_ms: i64) {
        let Some(record) = self.pending.get_mut(&offset).filter(|record| record.member.is_some())
        else {
            return;
        };
        self.due.remove(&(record.until_ms, offset));
        record.until_ms = until_ms;
        self.due.insert((until_ms, offset));
    }

    /// Takes a record from its member and schedules its redelivery at `until_ms`.
    pub(super) fn release(&mut self, offset: u64, until_ms: i64) {
        let Some(record) = self.pending.get_mut(&offset) else { return };
        self.due.remove(&(record.until_ms, offset));
        (record.member, record.until_ms) = (None, until_ms);
        self.redeliverable.remove(&offset);
        self.due.insert((until_ms, offset));
    }

    /// Keeps a record pending without a member and without a scheduled redelivery.
    pub(super) fn suspend(&mut self, offset: u64) {
        let Some(record) = self.pending.get_mut(&offset) else { return };
        self.due.remove(&(record.until_ms, offset));
        record.member = None;
        self.redeliverable.remove(&offset);
    }

    /// Makes a pending record ready for redelivery, in offset order.
    pub(super) fn mark_redeliverable(&mut self, offset: u64) {
        if self.pending.contains_key(&offset) {
            self.redeliverable.insert(offset);
        }
    }

    /// Takes the next record whose deadline has passed from its member, and returns its offset.
    pub(super) fn take_due(&mut self, clock_ms: i64) -> Option<u64> {
        let (at, offset) = self.due.first().copied().filter(|(at, _)| *at <= clock_ms)?;
        self.due.remove(&(at, offset));
        if let Some(record) = self.pending.get_mut(&offset) {
            record.member = None;
        }
        Some(offset)
    }

    /// Returns the offsets held by the members that the predicate selects.
    pub(super) fn assigned_to(&self, matches: impl Fn(MemberId) -> bool) -> Vec<u64> {
        let assigned =
            self.pending.iter().filter(|(_, record)| record.member.is_some_and(&matches));
        assigned.map(|(offset, _)| *offset).collect()
    }

    /// Drops the pending records below the log's start offset `first`. Returns `true` if the state
    /// changed.
    pub(super) fn trim(&mut self, first: u64) -> bool {
        let removed: Vec<u64> = self.pending.range(..first).map(|(offset, _)| *offset).collect();
        let moved = !removed.is_empty() || self.next < first;
        for offset in removed {
            self.complete(offset);
        }
        self.skip(first);
        moved
    }
}
