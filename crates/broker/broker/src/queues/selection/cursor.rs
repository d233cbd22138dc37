//! Remembers which ready messages were examined and left in the queue, so that none is examined twice.

use std::collections::BTreeSet;

use model::budget::slot_bytes;

use crate::queues::backlog::{Backlog, Change};
use crate::queues::entry::QueueEntry;

/// Maximum number of positions that the cursor of a consumer keeps in `inserted`.
const INSERTED_MAX: usize = 2_048;

#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The ready messages before this position were skipped, except those in `inserted`.
    next: u64,
    /// The messages that have become ready before `next`, by a requeue or with a higher priority.
    inserted: BTreeSet<u64>,
    /// The number of skipped messages that are still ready.
    skipped: usize,
    /// The number of such messages at which the cursor stops.
    limit: Option<usize>,
    /// The earliest expiry of the skipped messages in engine time. That message can be gone.
    first_expiry_ms: Option<i64>,
}

impl Cursor {
    pub(super) fn with_limit(limit: usize) -> Self {
        Self { limit: Some(limit), ..Self::default() }
    }

    /// Returns a position such that the first ready message from there on must be examined next.
    pub(super) fn start(&self) -> u64 {
        self.inserted.first().copied().unwrap_or(self.next)
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.inserted.is_empty() && self.limit.is_some_and(|limit| self.skipped >= limit)
    }

    pub(super) fn has_unexamined(&self, backlog: &Backlog) -> bool {
        self.skipped < backlog.ready()
    }

    /// Returns copies of at most `count` entries that must be examined next.
    pub(super) fn unexamined(&self, backlog: &Backlog, count: usize) -> Vec<QueueEntry> {
        if self.inserted.is_empty() {
            return backlog.starting_at(self.next, count);
        }
        let positions = self.inserted.iter().take(count);
        positions.filter_map(|position| backlog.first_from(*position)).collect()
    }

    /// Passes the message that had to be examined next.
    pub(super) fn skip(&mut self, position: u64) {
        if !self.inserted.remove(&position) {
            debug_assert!(position >= self.next, "no message is examined twice");
            self.next = position + 1;
        }
        self.skipped += 1;
    }

    /// Notes the expiry of a skipped message.
    pub(super) fn note_expiry(&mut self, expires_ms: Option<i64>) {
        self.first_expiry_ms = self.first_expiry_ms.into_iter().chain(expires_ms).min();
    }

    /// Returns `true` if the cursor has stopped, and a message that it has skipped has expired.
    pub(super) fn is_blocked_by_expired(&self, clock_ms: i64) -> bool {
        self.is_at_limit() && self.first_expiry_ms.is_some_and(|expiry| expiry <= clock_ms)
    }

    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Ready(position) if position < self.next => {
                self.inserted.insert(position);
            }
            Change::Taken(position) if position < self.next => {
                let was_skipped = !self.inserted.remove(&position);
                self.skipped -= usize::from(was_skipped);
            }
            Change::Ready(_) | Change::Taken(_) => {}
            Change::Cleared => self.restart(),
        }
    }

    /// Returns to the head of the queue.
    pub(super) fn restart(&mut self) {
        *self = Self { limit: self.limit, ..Self::default() };
    }

    /// Limits the memory for a consumer that takes no messages.
    pub(super) fn restart_if_far_behind(&mut self) {
        if self.inserted.len() > INSERTED_MAX {
            self.restart();
        }
    }

    /// Returns the heap memory in bytes.
    pub(super) fn memory(&self) -> usize {
        self.inserted.len() * slot_bytes::<u64>()
    }
}
