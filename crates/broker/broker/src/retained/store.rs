//! The store of retained messages, which new subscriptions receive first.
//!
//! Each retained message has a row that is written together with the message. Expiry can therefore
//! remove a row only when no other write for the same subject is in flight, which the store tracks.
//! Retained messages that the server publishes about itself have no row.
//!
//! The store keeps an index of the subjects and reads the messages from their rows. A message is
//! *resident* in the store only while its row can differ: from the start of a write for its subject
//! until the row is seen to store it (ADR 72).
//!
//! A tombstone is the index entry of a subject whose message was cleared.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use broker_api::Message;
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryClass, heap_bytes, slot_bytes};
use model::filter::Filter;
use model::record::{Exchange, Record};
use model::subject::Subject;
use storage::Engine;

use super::index::{IndexEntry, MessageSummary, SubjectIndex};
use super::row::{RetainedMessage, RowDecoder, parse_key, retained_key, stores};
use crate::context::tables::{OpenError, each_row, table};
use crate::limits::memory::{Priority, available};
use crate::routing::target::hash;

/// Maximum share of the memory budget for retained messages, in percent.
const BUDGET_SHARE: u64 = 33;
/// The approximate memory of an index entry without its subject, in bytes.
const ENTRY_BYTES: usize = 24;
/// The size of the index from which its measured memory counts instead of the estimate, in bytes.
const MEASURED_BYTES_MIN: usize = 4 << 20;
/// The bytes by which a retained message can grow while there is no memory for new ones.
const GROWTH_BYTES: usize = 256;
/// Maximum number of expired messages removed per tick.
const EXPIRE_MAX: usize = 10_000;
/// The order of a message that has no row. It is the highest, so no client publish replaces it.
pub(crate) const WITHOUT_ROW: u64 = u64::MAX;

/// Limits on retained messages. Beyond them, new messages are not retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct RetainedLimits {
    /// Maximum number of retained messages.
    #[default(10_000_000)]
    pub max_messages: usize,
    /// Maximum total size in bytes, including subjects. A third of the memory budget is a second
    /// limit.
    #[default(4 << 30)]
    pub max_bytes: usize,
    /// Maximum age in milliseconds of messages that have no expiry of their own.
    pub max_age_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct RetainedStore {
    engine: Arc<dyn Engine>,
    limits: RetainedLimits,
    budget: Arc<MemoryAccount>,
    next_order: AtomicU64,
    values: RwLock<RetainedIndex>,
    /// Writes in flight, keyed by a hash of exchange and subject. This lock is taken before
    /// `values`.
    pending: Mutex<HashMap<u64, PendingWrites>>,
}

impl RetainedStore {
    /// Creates an empty store that accounts its memory to `budget`.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        budget: Arc<MemoryAccount>,
        limits: RetainedLimits,
    ) -> Self {
        let max_bytes = budget.share(BUDGET_SHARE, limits.max_bytes);
        Self {
            engine,
            limits: RetainedLimits { max_bytes, ..limits },
            budget,
            next_order: AtomicU64::new(0),
            values: RwLock::default(),
            pending: Mutex::default(),
        }
    }

    fn pending(&self) -> MutexGuard<'_, HashMap<u64, PendingWrites>> {
        self.pending.lock().expect("lock is not poisoned")
    }

    fn read(&self) -> RwLockReadGuard<'_, RetainedIndex> {
        self.values.read().expect("lock is not poisoned")
    }

    fn write(&self) -> RwLockWriteGuard<'_, RetainedIndex> {
        self.values.write().expect("lock is not poisoned")
    }

    fn account(&self, values: &RetainedIndex) {
        // The estimate ignores that the subjects of a large index share their prefixes.
        let measured = values.exchanges.get(&Exchange::SHARED).map_or(0, SubjectIndex::memory);
        let saved = values.shared_bytes.saturating_sub(measured.max(MEASURED_BYTES_MIN));
        self.budget.set_long_lived(MemoryClass::Retained, (values.memory - saved) as u64);
    }

    /// Returns `true` if the limits allow setting or clearing a retained message. Writes in flight
    /// are not counted. It first updates the memory budget with the size of the engine's rows.
    ///
    /// The byte limit counts the subject and the record's `size`: its key, payload and headers. The
    /// budget counts the record's `memory`, which adds its properties and overhead. It counts the
    /// subject both in the index (`entry_memory`) and in the key of the row.
    pub(crate) fn has_capacity(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        record: &Record,
    ) -> bool {
        self.measure_engine_memory();
        let has_memory = |bytes| bytes <= available(&self.budget, Priority::Bulk);

        // An empty payload clears the subject. That is always allowed if the subject has a message
        // or a write in flight. Otherwise it needs memory for a new tombstone.
        if record.payload().is_empty() {
            if self.pending().contains_key(&subject_hash(exchange, subject)) {
                return true;
            }
            let values = self.read();
            let has_message = values.get(exchange, subject).and_then(counted_message).is_some();
            return has_message || has_memory(tombstone_memory(subject));
        }

        let values = self.read();
        let existing = values.get(exchange, subject).and_then(counted_message);
        let subject_bytes = subject.as_bytes().len();
        let new = self.summary(record);
        let replaced_bytes = existing.map_or(0, |old| subject_bytes + old.size);
        let fits_count = existing.is_some() || values.count < self.limits.max_messages;
        let fits_bytes =
            values.bytes - replaced_bytes + subject_bytes + new.size <= self.limits.max_bytes;
        if !fits_count || !fits_bytes {
            return false;
        }

        let memory_of = |message: MessageSummary| {
            entry_memory(subject, &message) + subject_bytes + message.memory
        };
        let growth = memory_of(new).saturating_sub(existing.map_or(0, memory_of));
        // Require twice the growth, because the write needs a second copy. Without that much
        // memory, still allow replacing a message by one of about its size.
        has_memory(2 * growth) || (existing.is_some() && self.can_grow(growth))
    }

    /// Updates the memory budget with the size of the engine's rows. They hold the messages, and
    /// can have grown by much since the last periodic measurement.
    #[inline]
    fn measure_engine_memory(&self) {
        let own_tenant = 0; // Each tenant is number 0 in its own view of the engine.
        let index = self.engine.index_memory(own_tenant);
        self.budget.set_long_lived(MemoryClass::State, index.rows + index.subjects);
    }

    /// Returns `true` if an existing message can grow by `bytes` although new ones are rejected.
    fn can_grow(&self, bytes: usize) -> bool {
        bytes == 0 || (bytes <= GROWTH_BYTES && available(&self.budget, Priority::Essential) > 0)
    }

    /// Registers a write that sets or clears a retained message. `end_write` must follow.
    ///
    /// `delivering_worker` is the worker that makes the message visible on commit, or `None` if it
    /// could be visible immediately. Such a message must not overtake an earlier one that is
    /// waiting for its commit, so it then waits on the same worker. Returns the publish order and
    /// the effective `delivering_worker`.
    pub(crate) fn begin_write(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        mut delivering_worker: Option<u16>,
    ) -> (u64, Option<u16>) {
        let mut pending = self.pending();
        self.keep_resident(exchange, subject);

        let writes = pending.entry(subject_hash(exchange, subject)).or_default();
        // `hidden` counts the earlier writes that become visible only on commit. If there are any,
        // wait behind them on their worker.
        if delivering_worker.is_none() && writes.hidden > 0 {
            delivering_worker = Some(writes.worker);
        }
        writes.count += 1;
        if let Some(worker) = delivering_worker {
            writes.hidden += 1;
            writes.worker = worker;
        }

        let order = self.next_order.fetch_add(1, Ordering::Relaxed) + 1;
        (order, delivering_worker)
    }

    /// Makes the visible message of a subject resident, before a write changes its row.
    fn keep_resident(&self, exchange: &Exchange, subject: &Subject) {
        let key = retained_key(exchange, subject);
        let mut values = self.write();
        if !values.resident.contains_key(&key)
            && values.get(exchange, subject).is_some_and(|entry| entry.message.is_some())
            && let Some(row) = self.engine.get(table::RETAINED, &key)
        {
            values.set_resident(key, Some(Resident::Row(row)));
        }
    }

    /// Drops the resident message of a subject if its row stores it. No write may be in flight.
    fn release_resident(&self, exchange: &Exchange, subject: &Subject) {
        let key = retained_key(exchange, subject);
        let mut values = self.write();
        let row = || self.engine.get(table::RETAINED, &key);
        let is_stored = match values.resident.get(&key) {
            Some(Resident::Row(kept)) => row().as_ref() == Some(kept),
            Some(Resident::Message((message, _))) => row().is_some_and(|row| stores(&row, message)),
            Some(Resident::WithoutRow(_)) | None => false,
        };
        if is_stored {
            values.set_resident(key, None);
        }
        self.account(&values);
    }

    /// Keeps a registered write in flight until its held message is visible. `end_write` must
    /// follow once more.
    pub(crate) fn extend_write(&self, exchange: &Exchange, subject: &Subject) {
        self.pending().entry(subject_hash(exchange, subject)).or_default().count += 1;
    }

    /// Unregisters a write that has completed or failed.
    pub(crate) fn end_write(&self, exchange: &Exchange, subject: &Subject, was_hidden: bool) {
        let mut pending = self.pending();
        let key = subject_hash(exchange, subject);
        if let Some(writes) = pending.get_mut(&key) {
            writes.count -= 1;
            if was_hidden {
                writes.hidden -= 1;
            }
            if writes.count == 0 {
                pending.remove(&key);
                self.release_resident(exchange, subject);
            }
        }
    }

    fn summary(&self, record: &Record) -> MessageSummary {
        let own = record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        let by_age = || Some(record.timestamp_ms.saturating_add_unsigned(self.limits.max_age_ms?));
        MessageSummary {
            size: record.size(),
            memory: record.memory(),
            expires_ms: own.or_else(by_age),
        }
    }

    /// Indexes the stored messages. It must be called before any message is set.
    pub(crate) fn restore(&self) -> Result<(), OpenError> {
        let mut values = self.write();
        let mut decoder = RowDecoder::default();
        each_row(&*self.engine, table::RETAINED, |key, row| {
            let Some((exchange, subject)) = parse_key(&key) else { return false };
            let Some((message, _)) = decoder.decode(&exchange, &subject, row) else {
                return false;
            };
            values.insert(&exchange, &subject, 0, Some(self.summary(&message.record)));
            true
        })?;
        self.account(&values);
        Ok(())
    }

    /// Sets a retained message, or clears it with `None`. A message that was published before the
    /// current one is ignored, because publishes that wait for the disk can be overtaken.
    pub(crate) fn set(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        order: u64,
        value: Option<RetainedMessage>,
    ) {
        let mut values = self.write();
        if let Some(old) = values.get(exchange, subject) {
            if old.order > order {
                return;
            }
            values.uncount(exchange, subject, old);
        }

        let summary = value.as_ref().map(|(message, _)| self.summary(&message.record));
        values.insert(exchange, subject, order, summary);
        let kind = if order == WITHOUT_ROW { Resident::WithoutRow } else { Resident::Message };
        values.set_resident(retained_key(exchange, subject), value.map(kind));
        self.account(&values);
    }

    /// Removes expired messages and passes their row keys to `remove`. No write for these subjects
    /// starts before `remove` returns.
    pub(crate) fn expire(&self, unix_ms: i64, remove: impl FnOnce(Vec<Bytes>)) {
        let pending = self.pending();
        let values = &mut *self.write();
        let expired = values.expiries.range(..=(unix_ms, u64::MAX)).map(|(_, key)| key);
        // Skip subjects with a write in flight, because the row may already hold the new message.
        let expired = expired
            .filter(|(exchange, subject)| !pending.contains_key(&subject_hash(exchange, subject)));
        let expired: Vec<_> = expired.take(EXPIRE_MAX).cloned().collect();
        if expired.is_empty() {
            return;
        }

        for (exchange, subject) in &expired {
            let old = values.exchanges.get_mut(exchange).and_then(|tree| tree.remove(subject));
            if let Some(old) = old {
                values.uncount(exchange, subject, old);
            }
            values.set_resident(retained_key(exchange, subject), None);
        }
        self.account(values);
        remove(expired.iter().map(|(exchange, subject)| retained_key(exchange, subject)).collect());
    }

    /// Removes the tombstones that are two sweeps old.
    pub(crate) fn sweep(&self) {
        let values = &mut *self.write();
        let [current, previous] = &mut values.cleared;
        let due = std::mem::replace(previous, std::mem::take(current));

        for (exchange, subject) in due {
            values.memory -= tombstone_memory(&subject);
            let Some(tree) = values.exchanges.get_mut(&exchange) else {
                debug_assert!(false, "the index of an exchange is never removed");
                continue;
            };
            // The subject can have got a new message since it was cleared.
            if tree.get(&subject).is_some_and(|value| value.message.is_none()) {
                tree.remove(&subject);
            }
        }
        self.account(values);
    }

    /// Returns the current sequence number. A subscription created now receives later messages
    /// live.
    pub(crate) fn mark(&self) -> u64 {
        self.read().sequence
    }

    /// Returns the matching messages after the subject `after`, without those that are newer than
    /// `max_sequence`. The page ends at either limit, or when too many subjects were examined.
    pub(crate) fn page(
        &self,
        exchange: &Exchange,
        filter: &Filter,
        max_sequence: u64,
        after: Option<&Subject>,
        max_messages: usize,
        mut byte_budget: usize,
    ) -> RetainedPage {
        let values = self.read();
        let mut page = RetainedPage::default();
        let Some(index) = values.exchanges.get(exchange) else { return page };

        let mut decoder = RowDecoder::default();
        page.more_after = index.scan(filter, after, |subject, entry| {
            // An entry without a message is a tombstone.
            let Some(summary) = entry.message else { return ControlFlow::Continue(()) };
            if entry.sequence > max_sequence {
                return ControlFlow::Continue(());
            }

            // Prefer the resident copy, because the engine's row can differ while there is one.
            let key = retained_key(exchange, subject);
            let message = match values.resident.get(&key) {
                Some(Resident::Message(kept) | Resident::WithoutRow(kept)) => Some(kept.clone()),
                Some(Resident::Row(row)) => decoder.decode(exchange, subject, row.clone()),
                None => {
                    let row = self.engine.get(table::RETAINED, &key);
                    row.and_then(|row| decoder.decode(exchange, subject, row))
                }
            };
            if let Some(message) = message {
                page.messages.push(message);
            }

            byte_budget = byte_budget.saturating_sub(summary.size);
            let is_full = byte_budget == 0 || page.messages.len() >= max_messages;
            if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        page
    }

    /// Returns the total size in bytes, including subjects.
    pub(crate) fn bytes(&self) -> usize {
        self.read().bytes
    }

    /// Returns the number of retained messages.
    pub(crate) fn len(&self) -> usize {
        self.read().count
    }
}

/// The writes in flight for one subject.
#[derive(Debug, Default)]
struct PendingWrites {
    count: u32,
    /// The number of writes that become visible only on commit, and the worker that handles their
    /// commits.
    hidden: u32,
    worker: u16,
}

#[derive(Debug, Default)]
struct RetainedIndex {
    sequence: u64,
    count: usize,
    bytes: usize,
    /// The estimated memory of the index and the resident messages in bytes.
    memory: usize,
    /// The part of `memory` that is the [`key_memory`] of the messages in the shared exchange.
    shared_bytes: usize,
    exchanges: HashMap<Exchange, SubjectIndex>,
    /// The visible messages that their rows might not store, by row key.
    resident: HashMap<Bytes, Resident>,
    /// Messages that expire, keyed by expiry time and sequence number.
    expiries: BTreeMap<(i64, u64), (Exchange, Subject)>,
    /// Subjects that were cleared in the current and in the previous sweep interval.
    cleared: [Vec<(Exchange, Subject)>; 2],
}

impl RetainedIndex {
    fn get(&self, exchange: &Exchange, subject: &Subject) -> Option<IndexEntry> {
        self.exchanges.get(exchange)?.get(subject)
    }

    /// Indexes a message or a tombstone under the next sequence number.
    fn insert(
        &mut self,
        exchange: &Exchange,
        subject: &Subject,
        order: u64,
        message: Option<MessageSummary>,
    ) {
        self.sequence += 1;
        let entry = IndexEntry { order, sequence: self.sequence, message };
        self.exchanges.entry_ref(exchange).or_default().insert(subject, &entry);

        // Account for the entry. A message without a row takes neither branch, because it does not
        // count towards the limits.
        if let Some(message) = counted_message(entry) {
            self.bytes += subject.as_bytes().len() + message.size;
            self.memory += entry_memory(subject, &message);
            self.shared_bytes += if exchange.is_shared() { key_memory(subject) } else { 0 };
            self.count += 1;
            if let Some(expires_ms) = message.expires_ms {
                self.expiries
                    .insert((expires_ms, self.sequence), (exchange.clone(), subject.detached()));
            }
        } else if message.is_none() {
            // List the tombstone for removal, which the second sweep from now carries out.
            self.memory += tombstone_memory(subject);
            self.cleared[0].push((exchange.clone(), subject.detached()));
        }
    }

    /// Removes a replaced or expired message from the accounting.
    fn uncount(&mut self, exchange: &Exchange, subject: &Subject, old: IndexEntry) {
        // Tombstones and the server's own messages do not count towards the limits.
        let Some(message) = counted_message(old) else { return };
        debug_assert!(self.count > 0, "the message was counted when it was indexed");
        self.bytes -= subject.as_bytes().len() + message.size;
        self.memory -= entry_memory(subject, &message);
        self.shared_bytes -= if exchange.is_shared() { key_memory(subject) } else { 0 };
        self.count -= 1;
        if let Some(end) = message.expires_ms {
            self.expiries.remove(&(end, old.sequence));
        }
    }

    fn set_resident(&mut self, key: Bytes, resident: Option<Resident>) {
        let key_bytes = key.len();
        let memory = |resident: &Option<Resident>| {
            resident.as_ref().map_or(0, |resident| resident.memory(key_bytes))
        };
        self.memory += memory(&resident);
        let old = match resident {
            Some(resident) => self.resident.insert(key, resident),
            None => self.resident.remove(&key),
        };
        self.memory -= memory(&old);
    }
}

/// Returns the message of an entry if it counts towards the limits.
fn counted_message(entry: IndexEntry) -> Option<MessageSummary> {
    if entry.order == WITHOUT_ROW { None } else { entry.message }
}

/// A visible message that the store keeps itself.
#[derive(Debug)]
enum Resident {
    /// The row as it was before the writes in flight.
    Row(Bytes),
    Message(RetainedMessage),
    /// A message of the server, which does not count towards the limits.
    WithoutRow(RetainedMessage),
}

impl Resident {
    /// Estimates the memory in bytes, with a row key of this length.
    fn memory(&self, key: usize) -> usize {
        let content = match self {
            Self::Row(row) => heap_bytes(row.len()),
            Self::Message((message, _)) => size_of::<Message>() + key + message.record.memory(),
            Self::WithoutRow(_) => return 0,
        };
        slot_bytes::<(Bytes, Self)>() + heap_bytes(key) + content
    }
}

/// One page of retained messages, in subject order.
#[derive(Debug, Default)]
pub(crate) struct RetainedPage {
    pub(crate) messages: Vec<RetainedMessage>,
    /// The subject after which the next page starts, or `None` on the last page.
    pub(crate) more_after: Option<Subject>,
}

fn subject_hash(exchange: &Exchange, subject: &Subject) -> u64 {
    hash(exchange.name().unwrap_or_default().as_bytes()) ^ hash(subject.as_bytes())
}

/// Estimates the memory of a message's entries in the index, in bytes.
fn entry_memory(subject: &Subject, message: &MessageSummary) -> usize {
    let name = subject.as_bytes().len();
    let by_expiry = slot_bytes::<((i64, u64), (Exchange, Subject))>() + heap_bytes(name);
    key_memory(subject) + if message.expires_ms.is_some() { by_expiry } else { 0 }
}

/// Estimates the memory of a subject in its [`SubjectIndex`] without compression, in bytes.
fn key_memory(subject: &Subject) -> usize {
    let name = subject.as_bytes().len();
    // A long subject can also be the key of its page.
    ENTRY_BYTES + if name > 512 { 2 * name } else { name }
}

/// Estimates the memory of the tombstone of a cleared message in bytes.
fn tombstone_memory(subject: &Subject) -> usize {
    ENTRY_BYTES + slot_bytes::<(Exchange, Subject)>() + 3 * heap_bytes(subject.as_bytes().len())
}
