//! The store of retained messages, which new subscriptions receive first.
//!
//! Each retained message has a row that is written together with the message. Expiry can therefore
//! remove a row only when no other write for the same subject is in flight, which the store tracks.
//! Retained messages that the server publishes about itself have no row.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryClass, heap_bytes, slot_bytes};
use model::filter::Filter;
use model::record::{Exchange, Record};
use model::subject::Subject;
use model::tree::SubjectTree;
use protocol::Message;
use storage::Op;

use crate::auth::authorizer::Authorizer;
use crate::auth::principal::Principal;
use crate::context::tables::table;
use crate::limits::memory::{Priority, available};
use crate::routing::target::hash;

/// Maximum share of the memory budget for retained messages, in percent.
const BUDGET_SHARE: u64 = 25;
/// Maximum number of subjects examined per page. The reader holds the broker lock, and few subjects
/// may match.
const SCAN_MAX: usize = 1024;
/// The bytes by which a retained message can grow while there is no memory for new ones.
const GROWTH_BYTES: usize = 256;
/// Maximum number of expired messages removed per tick.
const EXPIRE_MAX: usize = 10_000;
/// The order of a message that has no row. It is the highest, so no client publish replaces it.
pub(crate) const WITHOUT_ROW: u64 = u64::MAX;

/// Limits on retained messages. Beyond them, new messages are not retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedLimits {
    /// Maximum number of retained messages.
    pub max_messages: usize,
    /// Maximum total size in bytes, including subjects. A quarter of the memory budget is a second
    /// limit.
    pub max_bytes: usize,
    /// Maximum age in milliseconds of messages that have no expiry of their own.
    pub max_age_ms: Option<u64>,
}

impl Default for RetainedLimits {
    fn default() -> Self {
        Self { max_messages: 10_000_000, max_bytes: 4 << 30, max_age_ms: None }
    }
}

#[derive(Debug)]
pub(crate) struct RetainedStore {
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
    pub(crate) fn new(budget: Arc<MemoryAccount>, limits: RetainedLimits) -> Self {
        let max_bytes = budget.share(BUDGET_SHARE, limits.max_bytes);
        Self {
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

    /// Returns `true` if the limits allow retaining a message. Writes in flight are not counted.
    pub(crate) fn has_capacity(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        record: &Record,
    ) -> bool {
        let has_memory = |bytes| bytes <= available(&self.budget, Priority::Bulk);
        let is_clearing = record.payload().is_empty();
        if is_clearing && self.pending().contains_key(&subject_hash(exchange, subject)) {
            return true;
        }
        let values = self.values.read().expect("lock is not poisoned");
        let present = values.exchanges.get(exchange).and_then(|tree| tree.get(subject)?.counted());
        if is_clearing {
            return present.is_some() || has_memory(tombstone_memory(subject));
        }
        let replaced = present.map_or(0, |message| retained_size(subject, &message.record));
        let freed = present.map_or(0, |message| retained_memory(subject, &message.record));
        // The row is a second copy. A message can always be replaced by one of about its size.
        let grown = retained_memory(subject, record).saturating_sub(freed);
        (present.is_some() || values.count < self.limits.max_messages)
            && values.bytes - replaced + retained_size(subject, record) <= self.limits.max_bytes
            && (has_memory(2 * grown) || (present.is_some() && self.can_grow(grown)))
    }

    /// Returns `true` if an existing message can grow by `bytes` although new ones are rejected.
    fn can_grow(&self, bytes: usize) -> bool {
        bytes == 0 || (bytes <= GROWTH_BYTES && available(&self.budget, Priority::Essential) > 0)
    }

    /// Registers a write that sets or clears a retained message. `end` must follow.
    ///
    /// `delivering_worker` is the worker that makes the message visible on commit, or `None` if it
    /// could be visible immediately. Such a message must not overtake an earlier one that is
    /// waiting for its commit, so it then waits on the same worker. Returns the publish order and
    /// the effective `delivering_worker`.
    pub(crate) fn begin_write(
        &self,
        (exchange, subject): (&Exchange, &Subject),
        delivering_worker: Option<u16>,
    ) -> (u64, Option<u16>) {
        let mut pending = self.pending();
        let all = pending.entry(subject_hash(exchange, subject)).or_default();
        let delivering_worker =
            delivering_worker.or_else(|| (all.hidden > 0).then_some(all.worker));
        all.count += 1;
        if let Some(worker) = delivering_worker {
            all.hidden += 1;
            all.worker = worker;
        }
        (self.next_order.fetch_add(1, Ordering::Relaxed) + 1, delivering_worker)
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
        if let Some(all) = pending.get_mut(&key) {
            all.count -= 1;
            all.hidden -= u32::from(was_hidden);
            if all.count == 0 {
                pending.remove(&key);
            }
        }
    }

    /// Returns the expiry time of a message, if it has one.
    fn expiry_of(&self, record: &Record) -> Option<i64> {
        let own = record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        own.or_else(|| Some(record.timestamp_ms.saturating_add_unsigned(self.limits.max_age_ms?)))
    }

    /// Loads the stored messages of an exchange. It must be called before any message is set there.
    pub(crate) fn restore(
        &self,
        exchange: Exchange,
        stored: Vec<(Subject, Arc<Message>, Option<Arc<Principal>>)>,
    ) {
        let mut values = self.values.write().expect("lock is not poisoned");
        let values = &mut *values;
        let tree = stored.into_iter().map(|(subject, message, principal)| {
            values.sequence += 1;
            let sequence = values.sequence;
            values.count(self.expiry_of(&message.record), &exchange, &subject, &message.record);
            (subject, RetainedValue { order: 0, sequence, message: Some(message), principal })
        });
        let tree = tree.collect();
        values.exchanges.insert(exchange, tree);
        self.budget.set_long_lived(MemoryClass::Retained, values.memory as u64);
    }

    /// Sets a retained message, or clears it with `None`. A message that was published before the
    /// current one is ignored, because publishes that wait for the disk can be overtaken.
    pub(crate) fn set(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        order: u64,
        value: Option<(Arc<Message>, Option<Arc<Principal>>)>,
    ) {
        let (message, principal) = match value {
            Some((message, principal)) => (Some(message), principal),
            None => (None, None),
        };
        let mut values = self.values.write().expect("lock is not poisoned");
        let values = &mut *values;
        values.sequence += 1;
        let present = values.exchanges.get(exchange).and_then(|tree| tree.get(subject));
        if present.is_some_and(|value| value.order > order) {
            return;
        }
        match &message {
            Some(_) if order == WITHOUT_ROW => {}
            Some(message) => {
                values.count(self.expiry_of(&message.record), exchange, subject, &message.record);
            }
            None => {
                values.memory += tombstone_memory(subject);
                values.cleared[0].push((exchange.clone(), subject.detached()));
            }
        }
        let value = RetainedValue { order, sequence: values.sequence, message, principal };
        let tree = values.exchanges.entry_ref(exchange).or_default();
        if let Some(old) = tree.insert(subject, value) {
            self.uncount(values, subject, &old);
        }
        self.budget.set_long_lived(MemoryClass::Retained, values.memory as u64);
    }

    /// Removes a replaced or expired message from the accounting.
    fn uncount(&self, values: &mut RetainedIndex, subject: &Subject, old: &RetainedValue) {
        let Some(message) = old.counted() else { return };
        values.bytes -= retained_size(subject, &message.record);
        values.memory -= retained_memory(subject, &message.record);
        values.count -= 1;
        if let Some(end) = self.expiry_of(&message.record) {
            values.expiries.remove(&(end, old.sequence));
        }
    }

    /// Removes expired messages and passes their row keys to `remove`. No write for these subjects
    /// starts before `remove` returns.
    pub(crate) fn expire(&self, unix_ms: i64, remove: impl FnOnce(Vec<Bytes>)) {
        let pending = self.pending();
        let mut values = self.values.write().expect("lock is not poisoned");
        let values = &mut *values;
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
                self.uncount(values, subject, &old);
            }
        }
        self.budget.set_long_lived(MemoryClass::Retained, values.memory as u64);
        remove(expired.iter().map(|(exchange, subject)| retained_key(exchange, subject)).collect());
    }

    /// Removes the tombstones that are two sweeps old.
    pub(crate) fn sweep(&self) {
        let mut values = self.values.write().expect("lock is not poisoned");
        let values = &mut *values;
        let older = std::mem::take(&mut values.cleared[0]);
        for (exchange, subject) in std::mem::replace(&mut values.cleared[1], older) {
            values.memory -= tombstone_memory(&subject);
            let Some(tree) = values.exchanges.get_mut(&exchange) else { continue };
            if tree.get(&subject).is_some_and(|value| value.message.is_none()) {
                tree.remove(&subject);
            }
        }
        self.budget.set_long_lived(MemoryClass::Retained, values.memory as u64);
    }

    /// Returns the current sequence number. A subscription created now receives later messages
    /// live.
    pub(crate) fn mark(&self) -> u64 {
        self.values.read().expect("lock is not poisoned").sequence
    }

    /// Returns the matching messages after subject `after` whose sequence number is at most `mark`.
    /// The page ends at `count` messages, at `bytes` bytes, or when too many subjects were
    /// examined.
    pub(crate) fn page(
        &self,
        exchange: &Exchange,
        filter: &Filter,
        mark: u64,
        after: Option<&Subject>,
        (count, mut bytes): (usize, usize),
    ) -> RetainedPage {
        let values = self.values.read().expect("lock is not poisoned");
        let mut page = RetainedPage::default();
        let Some(tree) = values.exchanges.get(exchange) else { return page };
        let mut matching = tree.matching(filter, after).scan_limit(SCAN_MAX);
        let old = matching.by_ref().filter(|(_, value)| value.sequence <= mark);
        let old =
            old.filter_map(|(_, value)| Some((value.message.clone()?, value.principal.clone())));
        for (message, principal) in old.take(count) {
            bytes = bytes.saturating_sub(message.record.size());
            page.messages.push((message, principal));
            if bytes == 0 {
                break;
            }
        }
        page.more_after = matching.resume_after().cloned();
        page
    }

    /// Returns the total size in bytes, including subjects.
    pub(crate) fn bytes(&self) -> usize {
        self.values.read().expect("lock is not poisoned").bytes
    }

    /// Returns the number of retained messages.
    pub(crate) fn len(&self) -> usize {
        self.values.read().expect("lock is not poisoned").count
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
    /// The estimated memory of the messages and tombstones in bytes, without their rows.
    memory: usize,
    exchanges: HashMap<Exchange, SubjectTree<RetainedValue>>,
    /// Messages that expire, keyed by expiry time and sequence number.
    expiries: BTreeMap<(i64, u64), (Exchange, Subject)>,
    /// Subjects that were cleared in the current and in the previous sweep interval.
    cleared: [Vec<(Exchange, Subject)>; 2],
}

impl RetainedIndex {
    /// Accounts for the message with the latest sequence number, which expires at `end`.
    fn count(&mut self, end: Option<i64>, exchange: &Exchange, subject: &Subject, record: &Record) {
        self.bytes += retained_size(subject, record);
        self.memory += retained_memory(subject, record);
        self.count += 1;
        if let Some(end) = end {
            self.expiries.insert((end, self.sequence), (exchange.clone(), subject.detached()));
        }
    }
}

/// A retained message, or the tombstone of a recently cleared one.
#[derive(Debug)]
struct RetainedValue {
    /// The position in publish order among all retained messages.
    order: u64,
    /// The position in the order in which messages became visible.
    sequence: u64,
    message: Option<Arc<Message>>,
    /// The publisher.
    principal: Option<Arc<Principal>>,
}

impl RetainedValue {
    /// Returns the message if it counts towards the limits.
    fn counted(&self) -> Option<&Arc<Message>> {
        self.message.as_ref().filter(|_| self.order != WITHOUT_ROW)
    }
}

/// One page of retained messages, in subject order.
#[derive(Debug, Default)]
pub(crate) struct RetainedPage {
    pub(crate) messages: Vec<(Arc<Message>, Option<Arc<Principal>>)>,
    /// The subject after which the next page starts, or `None` on the last page.
    pub(crate) more_after: Option<Subject>,
}

/// Returns the row key of a subject: `[exchange] 0 [subject]`.
pub(crate) fn retained_key(exchange: &Exchange, subject: &Subject) -> Bytes {
    let mut key = BytesMut::new();
    key.put_slice(exchange.name().unwrap_or_default().as_bytes());
    key.put_u8(0);
    key.put_slice(subject.as_bytes());
    key.freeze()
}

fn subject_hash(exchange: &Exchange, subject: &Subject) -> u64 {
    hash(exchange.name().unwrap_or_default().as_bytes()) ^ hash(subject.as_bytes())
}

fn retained_size(subject: &Subject, record: &Record) -> usize {
    record.size() + subject.as_bytes().len()
}

/// Estimates the memory of a retained message in bytes, without its row.
fn retained_memory(subject: &Subject, record: &Record) -> usize {
    /// The largest payload that a cached frame contains.
    const FRAME_PAYLOAD: usize = 1024;
    let (name, content) = (heap_bytes(subject.as_bytes().len()), record.memory());
    // Receivers cache a frame in the message if it has more than a payload. A message that can
    // expire is also listed by its expiry time.
    let payload = record.value.as_ref().map_or(0, Bytes::len);
    let has_frame = record.properties.is_some() || !record.headers.is_empty();
    let frame = content - payload.saturating_sub(FRAME_PAYLOAD) + 2 * name;
    slot_bytes::<(Subject, RetainedValue)>()
        + heap_bytes(size_of::<Message>())
        + 2 * name
        + content
        + if has_frame { frame } else { 0 }
}

/// Estimates the memory of the tombstone of a cleared message in bytes.
fn tombstone_memory(subject: &Subject) -> usize {
    2 * (slot_bytes::<(Subject, RetainedValue)>() + heap_bytes(subject.as_bytes().len()))
}

/// Returns the operation that stores a retained message, or removes it if the payload is empty.
///
/// ```text
/// row = [timestamp: i64 BE][principal length: u32 BE][principal][record]
/// ```
pub(crate) fn retained_op(
    authorizer: &Authorizer,
    at: (&Exchange, &Subject),
    message: &Message,
    principal: &Option<Arc<Principal>>,
) -> Op {
    let (exchange, subject) = at;
    let key = retained_key(exchange, subject);
    if message.record.payload().is_empty() {
        return Op::Remove { table: table::RETAINED, key };
    }
    let mut value = BytesMut::new();
    value.put_i64(message.record.timestamp_ms);
    let encoded = authorizer.encode_principal(principal);
    value.put_u32(u32::try_from(encoded.len()).expect("the size of a principal is limited"));
    value.put_slice(&encoded);
    value.put_slice(&storage::record::encode(&message.address, &message.record));
    Op::Put { table: table::RETAINED, key, value: value.freeze() }
}
