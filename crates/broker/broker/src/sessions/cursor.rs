//! A session's position in one log.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use broker_api::{Delivery, Matched, Message, RecordState};
use storage::{CursorState, ranges};

use crate::offset_pages::OffsetSet;

/// Maximum number of acknowledged ranges above the ack floor that the engine stores. Records in
/// further ranges are redelivered after a crash.
const DONE_RANGES_MAX: usize = 4096;
/// An upper bound of the records that a connection receives before it acknowledges one.
const BEGUN_MAX: u64 = 1024;

/// A session's position in one log.
///
/// Every record below `next` is acknowledged unless it is in flight, buffered or awaiting
/// redelivery. The cursor therefore does not grow when records are acknowledged after one that
/// never is.
#[derive(Debug, Default)]
pub(crate) struct SessionCursor {
    pub(super) next: u64,
    pub(super) caught_up: bool,
    /// The last read found few matching records, or there has been no read yet.
    pub(super) is_sparse: bool,
    pub(super) pending: VecDeque<BufferedRecord>,
    pub(super) pending_bytes: usize,
    /// The state that was last written.
    pub(super) persisted: Option<CursorState>,
    /// The number of the flush that is writing that state, or 0 if none is in flight.
    pub(super) flush: u64,
    pub(super) inflight: OffsetSet,
    /// Acknowledged ranges at or above `next`, which are skipped when the log is read again.
    pub(super) done: Vec<Range<u64>>,
    /// Records that were delivered earlier, are not acknowledged, and await redelivery.
    pub(super) returned: BTreeSet<u64>,
    /// Transient messages that wait behind the backlog.
    pub(super) waiting: Option<Box<WaitingMessages>>,
    /// The other workers that have sent transient messages, which may still be in transit.
    pub(super) senders: Vec<u16>,
    /// The number of those workers that were asked to flush their output and have not responded.
    pub(super) flushing: u16,
}

/// A matching record that waits in memory until the session can take it.
#[derive(Debug)]
pub(super) struct BufferedRecord {
    pub(super) offset: u64,
    pub(super) message: Arc<Message>,
    /// The matching subscriptions.
    pub(super) numbers: Matched,
}

/// A transient message that waits behind the backlog.
#[derive(Debug)]
pub(super) struct WaitingMessage {
    /// The offset of the record that it precedes.
    offset: u64,
    delivery: Delivery,
    bytes: usize,
}

/// Transient messages in delivery order.
#[derive(Debug)]
pub(super) struct WaitingMessages {
    pub(super) messages: VecDeque<WaitingMessage>,
    pub(super) bytes: usize,
    /// The bytes of all cursors.
    pub(super) total: Arc<AtomicUsize>,
}

impl WaitingMessages {
    pub(super) fn push(&mut self, offset: u64, delivery: Delivery, bytes: usize) {
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
        // A broadcast can arrive after messages with later positions.
        let index = self.messages.partition_point(|waiting| waiting.offset <= offset);
        self.messages.insert(index, WaitingMessage { offset, delivery, bytes });
    }

    /// Drops the messages that are not `allowed`.
    pub(super) fn retain(&mut self, allowed: impl Fn(&Message) -> bool) {
        self.messages.retain(|waiting| allowed(&waiting.delivery.message));
        let kept_bytes: usize = self.messages.iter().map(|waiting| waiting.bytes).sum();
        self.total.fetch_sub(self.bytes - kept_bytes, Ordering::Relaxed);
        self.bytes = kept_bytes;
    }

    /// Takes the first message if it precedes the record at `offset`.
    pub(super) fn pop_before(&mut self, offset: u64) -> Option<Delivery> {
        let WaitingMessage { delivery, bytes, .. } =
            self.messages.pop_front_if(|waiting| waiting.offset <= offset)?;
        self.bytes -= bytes;
        self.total.fetch_sub(bytes, Ordering::Relaxed);
        Some(delivery)
    }
}

impl Drop for WaitingMessages {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl SessionCursor {
    /// Returns `true` if a new message would overtake one that is not yet delivered.
    pub(super) fn has_backlog(&self) -> bool {
        !self.caught_up || !self.pending.is_empty() || self.waiting.is_some()
    }

    /// Returns `true` if the backlog could overtake a transient message from another worker.
    pub(super) fn has_messages_in_transit(&self) -> bool {
        self.flushing > 0 || !self.senders.is_empty()
    }

    /// Returns the first offset that may have to be delivered, or `u64::MAX` if there is none.
    pub(super) fn first_undelivered(&self) -> u64 {
        let unread = if self.caught_up { u64::MAX } else { self.next };
        self.pending.front().map_or(unread, |record| record.offset)
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting.as_ref().map_or(0, |waiting| waiting.bytes)
    }

    pub(crate) fn at(next: u64) -> Self {
        Self { next, caught_up: true, ..Self::default() }
    }

    pub(crate) fn restored(state: &CursorState) -> Self {
        Self { next: state.floor, is_sparse: true, done: state.acked.clone(), ..Self::default() }
    }

    /// Returns the state to store.
    pub(crate) fn state(&mut self, processed: u64) -> CursorState {
        let next = self.next;
        self.done.retain(|range| range.end > next);
        let floor = self.floor(processed);
        let mut acked = self.settled(floor, processed);
        acked.truncate(DONE_RANGES_MAX);
        CursorState { floor, acked, pending: Vec::new() }
    }

    /// Returns the first offset that the session has not reached.
    fn position(&self, processed: u64) -> u64 {
        if self.caught_up { self.next.max(processed) } else { self.next }
    }

    /// Returns the state of a record that matches the session.
    pub(super) fn state_of(&self, offset: u64, processed: u64) -> RecordState {
        let is_buffered = || self.pending.iter().any(|record| record.offset == offset);
        let is_passed = offset < self.position(processed) || ranges::contains(&self.done, offset);
        if self.inflight.contains(offset) || self.returned.contains(&offset) {
            RecordState::Unacked
        } else if is_passed && !is_buffered() {
            RecordState::Consumed
        } else {
            RecordState::Pending
        }
    }

    /// Returns the ack floor: the first offset that the session pins.
    pub(crate) fn floor(&self, processed: u64) -> u64 {
        self.open().fold(self.position(processed), u64::min)
    }

    /// Returns the unacknowledged ranges that the session has already passed, and the first offset
    /// that it has yet to read.
    pub(crate) fn needed_ranges(&self, processed: u64) -> (Vec<Range<u64>>, u64) {
        let next = self.position(processed);
        let done = self.done.last().map_or(next, |last| last.end);
        let passed = next..self.open().fold(done.max(next), |end, offset| end.max(offset + 1));
        let gaps = ranges::gaps(&passed, &self.done);
        let begun: u64 = gaps.iter().map(|gap| gap.end - gap.start).sum();
        // Large gaps are not started deliveries. They arise when No Local skips the session's own
        // messages far ahead.
        if begun <= BEGUN_MAX { (gaps, passed.end) } else { (Vec::new(), next) }
    }

    /// Returns the number of unacknowledged records that the session has passed, and the offsets below
    /// `end` that it has yet to read.
    pub(super) fn outstanding(&self, end: u64) -> (u64, Vec<Range<u64>>) {
        let next = if self.caught_up { u64::MAX } else { self.next };
        let is_buffered = |offset: &u64| *offset < next && !self.returned.contains(offset);
        let buffered = self.pending.iter().map(|record| record.offset).filter(is_buffered);
        let in_flight = self.inflight.iter().take_while(|offset| *offset < next);
        let delivered = in_flight.chain(self.returned.range(..next).copied());
        let unread = if next < end { ranges::gaps(&(next..end), &self.done) } else { Vec::new() };
        ((delivered.count() + buffered.count()) as u64, unread)
    }

    /// Returns the offsets that are in flight, buffered or awaiting redelivery.
    pub(crate) fn open(&self) -> impl Iterator<Item = u64> {
        let pending = self.pending.iter().map(|record| record.offset);
        self.inflight.iter().chain(self.returned.iter().copied()).chain(pending)
    }

    /// Returns the acknowledged ranges at or above `from`.
    fn settled(&self, from: u64, processed: u64) -> Vec<Range<u64>> {
        let mut open: Vec<u64> = self.open().filter(|offset| *offset >= from).collect();
        open.sort_unstable();
        let open = open.into_iter().map(|offset| offset..offset + 1);
        let open: Vec<_> = std::iter::once(0..from).chain(open).collect();

        let mut done = self.done.clone();
        let position = self.position(processed);
        if from < position {
            ranges::add(&mut done, from..position);
        }
        ranges::subtract(&done, &open)
    }

    /// Marks a record as acknowledged.
    pub(super) fn settle(&mut self, offset: u64) {
        if offset >= self.next {
            ranges::add(&mut self.done, offset..offset + 1);
        }
    }

    /// Ends the delivery of records as they commit. The session reads the log from `offset` on.
    #[inline]
    pub(super) fn start_catch_up(&mut self, offset: u64) {
        self.caught_up = false;
        self.next = offset;
    }

    /// Moves the cursor back to the first record that is neither in flight nor acknowledged.
    pub(super) fn rewind_to_unsettled(&mut self, processed: u64) {
        let returned = self.returned.first().copied();
        let pending = self.pending.front().map(|record| record.offset);
        let waits = returned.into_iter().chain(pending);
        let first = waits.fold(self.position(processed), u64::min);
        self.done = self.settled(first, processed);
        self.clear_pending();
        self.start_catch_up(first);
    }

    /// Skips all records below `to`. Returns the offsets that were unacknowledged, and how many of
    /// those were in flight.
    pub(super) fn drop_below(&mut self, to: u64, processed: u64) -> (Vec<Range<u64>>, u32) {
        let floor = self.floor(processed);
        if to <= floor {
            return (Vec::new(), 0);
        }
        let lost = ranges::gaps(&(floor..to), &self.settled(floor, processed));

        let lost_in_flight = u32::try_from(self.inflight.remove_below(to)).unwrap_or(u32::MAX);
        self.returned = self.returned.split_off(&to);
        self.pending.retain(|record| record.offset >= to);
        self.pending_bytes =
            self.pending.iter().map(|buffered| buffered.message.record.size()).sum();
        self.next = self.next.max(to);
        (lost, lost_in_flight)
    }

    /// Returns `true` if the session has yet to read this offset.
    pub(super) fn is_ahead(&self, offset: u64) -> bool {
        !self.caught_up && self.next <= offset
    }

    /// Returns `true` if the session must read the log to continue.
    pub(super) fn is_behind(&self) -> bool {
        !self.caught_up && self.pending.is_empty() && !self.has_messages_in_transit()
    }

    pub(super) fn clear_pending(&mut self) {
        self.pending.clear();
        self.pending_bytes = 0;
    }

    /// Acknowledges a buffered record that an earlier broker has delivered. Returns `false` if the
    /// record is not buffered.
    pub(super) fn remove_pending(&mut self, offset: u64) -> bool {
        let index = self.pending.iter().position(|record| record.offset == offset);
        let Some(BufferedRecord { message, .. }) =
            index.and_then(|index| self.pending.remove(index))
        else {
            return false;
        };
        let bytes = message.record.size();
        debug_assert!(bytes <= self.pending_bytes, "every buffered record is counted");
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
        self.returned.remove(&offset);
        true
    }

    /// Buffers a record, and moves the cursor past it.
    #[inline]
    pub(super) fn push_pending(&mut self, buffered: BufferedRecord) {
        debug_assert!(buffered.offset >= self.next, "records are buffered in offset order");
        self.next = buffered.offset + 1;
        self.pending_bytes += buffered.message.record.size();
        self.pending.push_back(buffered);
    }

    pub(super) fn take_pending(&mut self) -> Option<BufferedRecord> {
        let first = self.pending.pop_front()?;
        let bytes = first.message.record.size();
        debug_assert!(bytes <= self.pending_bytes, "every buffered record is counted");
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
        Some(first)
    }

    /// Rewinds to the oldest unacknowledged record after the connection detaches.
    pub(super) fn rewind(&mut self, processed: u64) {
        self.waiting = None;
        self.returned.extend(std::mem::take(&mut self.inflight).iter());
        self.rewind_to_unsettled(processed);
        self.is_sparse = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_reports_unacked_ranges_and_first_unread_offset() {
        let needed_ranges = |next, done: &[Range<u64>]| {
            let cursor = SessionCursor { next, done: done.to_vec(), ..SessionCursor::default() };
            cursor.needed_ranges(0)
        };
        assert_eq!(needed_ranges(5, &[]), (vec![], 5));
        assert_eq!(needed_ranges(5, &[6..8, 9..100]), (vec![5..6, 8..9], 100));
        assert_eq!(
            needed_ranges(5, &[90_000..90_001, 90_002..90_003]),
            (vec![], 5),
            "own messages far ahead are ignored"
        );
    }
}
