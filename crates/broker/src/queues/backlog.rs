//! What waits in a queue: by priority, in the order in which it came, returned ones at their place.
//!
//! ```text
//! raised:  priority 9   returned | ready          taken from the top
//!          priority 4   returned | ready
//! base:    priority 0   returned | ready
//! delayed: not before a time, then returned
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use protocol::Message;
use storage::{LogId, RefState};

use super::item::QueueEntry;
use crate::turns::BalanceKey;

/// Messages that a queue keeps in memory besides their place in the log, in bytes.
const RESIDENT_BYTES: usize = 1 << 20;
/// Items that one batch read from a log is spread over.
const FILL_MAX: usize = 1024;

/// The messages of one priority.
#[derive(Debug, Default)]
struct PriorityLevel {
    ready: VecDeque<QueueEntry>,
    /// Before those that are ready.
    returned: BTreeMap<u64, QueueEntry>,
}

impl PriorityLevel {
    fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.returned.is_empty()
    }

    fn head(&self) -> Option<&QueueEntry> {
        self.returned.first_key_value().map(|(_, entry)| entry).or_else(|| self.ready.front())
    }

    fn head_mut(&mut self) -> Option<&mut QueueEntry> {
        match self.returned.first_entry() {
            Some(entry) => Some(entry.into_mut()),
            None => self.ready.front_mut(),
        }
    }

    fn take(&mut self) -> Option<QueueEntry> {
        match self.returned.pop_first() {
            Some((_, entry)) => Some(entry),
            None => self.ready.pop_front(),
        }
    }

    fn upcoming(&mut self) -> impl Iterator<Item = &mut QueueEntry> {
        self.returned.values_mut().chain(self.ready.iter_mut())
    }
}

/// The messages that wait in one queue.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Priority 0.
    base: PriorityLevel,
    /// Higher ones; none of these is empty.
    raised: BTreeMap<u8, PriorityLevel>,
    /// By time and order.
    delayed: BTreeMap<(i64, u64), QueueEntry>,
    next_order: u64,
    /// Ready and returned ones.
    count: usize,
    /// Their payload.
    bytes: u64,
    resident: usize,
}

impl Backlog {
    /// How many may be handed out.
    pub(crate) fn ready(&self) -> usize {
        self.count
    }

    /// Payload bytes of those.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes of messages that are in memory.
    pub(crate) fn resident(&self) -> usize {
        self.resident
    }

    /// Whether nothing is left, delayed ones included.
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0 && self.delayed.is_empty()
    }

    /// A new one, at the end of its priority.
    pub(super) fn push(&mut self, mut entry: QueueEntry) {
        entry.order = self.next_order;
        self.next_order += 1;
        self.admit(&mut entry);
        self.level(entry.priority).ready.push_back(entry);
    }

    /// One that was taken out, at the place that it had.
    pub(super) fn put_back(&mut self, mut entry: QueueEntry) {
        self.admit(&mut entry);
        self.level(entry.priority).returned.insert(entry.order, entry);
    }

    /// One that was taken out and comes back at its place after `not_before_ms`.
    pub(super) fn delay(&mut self, mut entry: QueueEntry, not_before_ms: i64) {
        entry.evict();
        self.delayed.insert((not_before_ms, entry.order), entry);
    }

    /// A new one that may be handed out after `not_before_ms`.
    pub(super) fn push_delayed(&mut self, mut entry: QueueEntry, not_before_ms: i64) {
        entry.order = self.next_order;
        self.next_order += 1;
        self.delay(entry, not_before_ms);
    }

    fn admit(&mut self, entry: &mut QueueEntry) {
        if self.resident + entry.resident() > RESIDENT_BYTES {
            entry.evict();
        }
        self.resident += entry.resident();
        self.count += 1;
        self.bytes += entry.bytes();
    }

    fn level(&mut self, priority: u8) -> &mut PriorityLevel {
        match priority {
            0 => &mut self.base,
            raised => self.raised.entry(raised).or_default(),
        }
    }

    fn levels(&self) -> impl Iterator<Item = &PriorityLevel> {
        self.raised.values().rev().chain(std::iter::once(&self.base))
    }

    /// What a consumer is chosen by for the next one, if that is about its message.
    pub(super) fn key(&self) -> Option<BalanceKey> {
        self.levels().find_map(PriorityLevel::head)?.key
    }

    /// The next one of the highest priority.
    pub(super) fn take(&mut self) -> Option<QueueEntry> {
        let priority = self.raised.last_key_value().map_or(0, |(priority, _)| *priority);
        self.take_of(priority)
    }

    fn take_of(&mut self, priority: u8) -> Option<QueueEntry> {
        let level = self.level(priority);
        let entry = level.take()?;
        if level.is_empty() {
            self.raised.remove(&priority);
        }
        self.on_taken(&entry);
        Some(entry)
    }

    /// One that was ready is so no more.
    fn on_taken(&mut self, entry: &QueueEntry) {
        self.count -= 1;
        self.bytes -= entry.bytes();
        self.resident = self.resident.saturating_sub(entry.resident());
    }

    /// Everything, delayed ones too.
    pub(super) fn take_all(&mut self) -> Vec<QueueEntry> {
        let mut all: Vec<QueueEntry> = std::iter::from_fn(|| self.take()).collect();
        all.extend(std::mem::take(&mut self.delayed).into_values());
        all
    }

    /// Those that are meant, wherever they stand.
    pub(super) fn take_if(&mut self, matches: &dyn Fn(&QueueEntry) -> bool) -> Vec<QueueEntry> {
        let mut removed = Vec::new();
        for level in self.raised.values_mut().chain(std::iter::once(&mut self.base)) {
            let (out, stay) = std::mem::take(&mut level.ready).into_iter().partition(matches);
            level.ready = stay;
            removed.extend(Vec::from(out));
            let (out, stay) =
                std::mem::take(&mut level.returned).into_iter().partition(|(_, i)| matches(i));
            level.returned = stay;
            let out: BTreeMap<u64, QueueEntry> = out;
            removed.extend(out.into_values());
        }
        self.raised.retain(|_, level| !level.is_empty());
        removed.iter().for_each(|entry| self.on_taken(entry));
        let (out, stay) =
            std::mem::take(&mut self.delayed).into_iter().partition(|(_, entry)| matches(entry));
        self.delayed = stay;
        let out: BTreeMap<(i64, u64), QueueEntry> = out;
        removed.extend(out.into_values());
        removed
    }

    /// One that is the next of its priority and whose time is over.
    pub(super) fn take_expired(&mut self, clock_ms: i64) -> Option<QueueEntry> {
        let expired = |level: &PriorityLevel| {
            let expires = level.head().and_then(QueueEntry::expires_ms);
            expires.is_some_and(|at| at <= clock_ms)
        };
        let raised = self.raised.iter().rev().find(|(_, level)| expired(level));
        let priority = match raised.map(|(priority, _)| *priority) {
            Some(priority) => priority,
            None if expired(&self.base) => 0,
            None => return None,
        };
        self.take_of(priority)
    }

    /// When the first of those that are next of their priority expires, as far as that is known.
    pub(super) fn next_expiry(&self) -> Option<i64> {
        self.levels().filter_map(|level| level.head()?.expires_ms()).min()
    }

    /// Whether one that is next of its priority may expire, and when is not known.
    pub(super) fn has_unknown(&self) -> bool {
        self.levels().any(|level| level.head().is_some_and(|entry| !entry.is_expiry_known()))
    }

    /// Asks `know` about each of those.
    pub(super) fn each_unknown(&mut self, mut resolve: impl FnMut(&mut QueueEntry)) {
        let levels = self.raised.values_mut().chain(std::iter::once(&mut self.base));
        for entry in
            levels.filter_map(PriorityLevel::head_mut).filter(|entry| !entry.is_expiry_known())
        {
            let before = entry.resident();
            resolve(entry);
            self.resident = self.resident - before + entry.resident();
        }
    }

    /// Those that are delayed, by time and order.
    pub(super) fn delayed(&self) -> &BTreeMap<(i64, u64), QueueEntry> {
        &self.delayed
    }

    /// Takes out one of those.
    pub(super) fn take_delayed(&mut self, key: (i64, u64)) -> Option<QueueEntry> {
        self.delayed.remove(&key)
    }

    /// When the first delayed one comes back.
    pub(super) fn next_wake(&self) -> Option<i64> {
        self.delayed.first_key_value().map(|((at, _), _)| *at)
    }

    /// Brings delayed ones back whose time has come. The states of those that were put off until
    /// `near_ms` or later: their references are to say so.
    pub(super) fn wake(&mut self, clock_ms: i64, near_ms: i64) -> Vec<RefState> {
        let mut woken = Vec::new();
        while let Some(first) = self.delayed.first_entry()
            && first.key().0 <= clock_ms
        {
            let ((not_before_ms, _), entry) = first.remove_entry();
            if let Some(queue_offset) = entry.queue_offset().filter(|_| not_before_ms >= near_ms) {
                woken.push(RefState {
                    queue_offset,
                    deliveries: entry.deliveries,
                    not_before_ms: 0,
                });
            }
            self.put_back(entry);
        }
        woken
    }

    /// Keeps messages of a batch that was read for one item for those that come right after it.
    pub(super) fn fill(&mut self, priority: u8, log: LogId, batch: &[(u64, Arc<Message>)]) {
        let (Some((first, _)), Some((last, _))) = (batch.first(), batch.last()) else { return };
        let mut resident = self.resident;
        for entry in self.level(priority).upcoming().take(FILL_MAX) {
            let Some(offset) = entry.stored_at().filter(|at| at.0 == log).map(|at| at.1) else {
                break;
            };
            if offset < *first || offset > *last {
                break;
            }
            let Ok(at) = batch.binary_search_by_key(&offset, |(offset, _)| *offset) else {
                continue;
            };
            if entry.message().is_some() {
                continue;
            }
            let message = &batch[at].1;
            if resident + message.record.size() > RESIDENT_BYTES {
                break;
            }
            // A slice of the batch would keep all of it.
            entry.cache(crate::message::detached(message));
            resident += entry.resident();
        }
        self.resident = resident;
        if priority > 0 && self.level(priority).is_empty() {
            self.raised.remove(&priority);
        }
    }
}
