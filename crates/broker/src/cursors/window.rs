//! What a group cursor knows of its log: what was handed out, what came back, what comes next.
//!
//! Below `next`, whatever is not pending is done with. So the cursor's durable form needs no more
//! than the pending records: the ranges that are done are the gaps between them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use protocol::ConnId;
use storage::{CursorState, PendingRecord};

/// A member of a group: its connection, and the number that the connection gave.
pub(super) type MemberId = (ConnId, u32);

/// A record that was handed out and not settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UnackedRecord {
    deliveries: u32,
    /// When it comes back by itself, on the engine's clock; 0 = it does not.
    until_ms: i64,
    member: Option<MemberId>,
}

/// The records of one cursor.
#[derive(Debug, Default)]
pub(super) struct PendingAcks {
    next: u64,
    pending: BTreeMap<u64, UnackedRecord>,
    /// Pending ones that may be handed out.
    redeliverable: BTreeSet<u64>,
    /// Pending ones that come back by themselves.
    due: BTreeSet<(i64, u64)>,
}

impl PendingAcks {
    /// A cursor that begins at `next`.
    pub(super) fn at(next: u64) -> Self {
        Self { next, ..Self::default() }
    }

    /// A cursor as it was kept. Its members are gone: what they had comes back at its deadline.
    pub(super) fn restored(state: &CursorState) -> Self {
        let done = state.acked.last().map_or(0, |range| range.end);
        let pending = state.pending.last().map_or(0, |pending| pending.offset + 1);
        let mut acks = Self::at(state.floor.max(done).max(pending));
        for PendingRecord { offset, deliveries, deadline_ms } in state.pending.iter().copied() {
            // Without one it is due at once.
            let until_ms = deadline_ms.max(1);
            acks.pending.insert(offset, UnackedRecord { deliveries, until_ms, member: None });
            acks.due.insert((until_ms, offset));
        }
        acks
    }

    /// The after-image that is kept.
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

    /// The first record that was not handed out yet.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Records that are not settled.
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// The first one that came back.
    pub(super) fn next_redeliverable(&self) -> Option<u64> {
        self.redeliverable.first().copied()
    }

    /// When the first one comes back by itself.
    pub(super) fn next_due(&self) -> Option<i64> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Records below `to` that were not handed out are not wanted.
    pub(super) fn skip(&mut self, to: u64) {
        self.next = self.next.max(to);
    }

    /// A record is handed out, new or again; how often it was before.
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

    /// Whether a connection may say what becomes of a record: it has it, or nobody has and it only
    /// says that it is done with.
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

    /// How often a record was handed out.
    pub(super) fn deliveries(&self, offset: u64) -> u32 {
        self.pending.get(&offset).map_or(0, |record| record.deliveries)
    }

    /// A record is done with.
    pub(super) fn complete(&mut self, offset: u64) {
        if let Some(record) = self.pending.remove(&offset) {
            self.due.remove(&(record.until_ms, offset));
            self.redeliverable.remove(&offset);
        }
    }

    /// One that was handed out counts as if it had not been.
    pub(super) fn uncount_delivery(&mut self, offset: u64) {
        if let Some(record) = self.pending.get_mut(&offset) {
            record.deliveries = record.deliveries.saturating_sub(1);
        }
    }

    /// The holder of a record keeps it until then.
    pub(super) fn extend(&mut self, offset: u64, until_ms: i64) {
        let Some(record) = self.pending.get_mut(&offset).filter(|record| record.member.is_some())
        else {
            return;
        };
        self.due.remove(&(record.until_ms, offset));
        record.until_ms = until_ms;
        self.due.insert((until_ms, offset));
    }

    /// Nobody has a record any more; it comes back at that time.
    pub(super) fn release(&mut self, offset: u64, until_ms: i64) {
        let Some(record) = self.pending.get_mut(&offset) else { return };
        self.due.remove(&(record.until_ms, offset));
        (record.member, record.until_ms) = (None, until_ms);
        self.redeliverable.remove(&offset);
        self.due.insert((until_ms, offset));
    }

    /// A record stays pending, but nobody has it and it does not come back.
    pub(super) fn suspend(&mut self, offset: u64) {
        let Some(record) = self.pending.get_mut(&offset) else { return };
        self.due.remove(&(record.until_ms, offset));
        record.member = None;
        self.redeliverable.remove(&offset);
    }

    /// A record may be handed out again, at its place.
    pub(super) fn mark_redeliverable(&mut self, offset: u64) {
        if self.pending.contains_key(&offset) {
            self.redeliverable.insert(offset);
        }
    }

    /// The next one whose time has come; nobody has it any more.
    pub(super) fn take_due(&mut self, clock_ms: i64) -> Option<u64> {
        let (at, offset) = self.due.first().copied().filter(|(at, _)| *at <= clock_ms)?;
        self.due.remove(&(at, offset));
        if let Some(record) = self.pending.get_mut(&offset) {
            record.member = None;
        }
        Some(offset)
    }

    /// What a member has.
    pub(super) fn assigned_to(&self, gone: impl Fn(MemberId) -> bool) -> Vec<u64> {
        let assigned = self.pending.iter().filter(|(_, record)| record.member.is_some_and(&gone));
        assigned.map(|(offset, _)| *offset).collect()
    }

    /// Records below `first` are out of sight: they are not waited for. Whether any was.
    pub(super) fn trim(&mut self, first: u64) -> bool {
        let gone: Vec<u64> = self.pending.range(..first).map(|(offset, _)| *offset).collect();
        let moved = !gone.is_empty() || self.next < first;
        for offset in gone {
            self.complete(offset);
        }
        self.skip(first);
        moved
    }
}
