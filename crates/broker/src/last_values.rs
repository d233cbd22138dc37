//! Last values: what a new subscription begins with (retained messages).
//!
//! Each has a row, which is written with its message. So who removes the row of one whose time is over
//! must know that no other value of the subject is on its way ([`LastValues::begin`]).
//! What the server says of itself has none ([`Desk::begin_with`]).

pub(crate) mod restoring;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryClass};
use model::filter::Filter;
use model::record::{Address, Exchange, Record};
use model::subject::Subject;
use model::tree::SubjectTree;
use protocol::{ConnId, Message};

use crate::author::By;
use crate::desk::BrokerHandle;

/// The part of the memory budget that they may take, in percent.
const BUDGET_SHARE: u64 = 25;
/// Subjects that a page looks at, at most: its reader holds the broker's lock, and few may match.
const SCAN_MAX: usize = 1024;
/// Values that are removed at a time because their time is over.
const EXPIRE_MAX: usize = 10_000;
/// The place among all last values of one without a row: nothing that is published replaces it.
const WITHOUT_ROW: u64 = u64::MAX;

/// What last values may take; beyond it new ones are not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetainedLimits {
    /// How many, at most.
    pub max_messages: usize,
    /// Bytes of them with their subjects, at most; a quarter of the memory budget besides.
    pub max_bytes: usize,
    /// How long those are kept that do not say so themselves.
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
    /// Values that are on their way, by a hash of their place. Locked before `values`.
    pending: Mutex<HashMap<u64, PendingWrites>>,
}

/// Values of one subject that are on their way.
#[derive(Debug, Default)]
struct PendingWrites {
    count: u32,
    /// How many of them nobody sees before they are stored, and the worker that shows them then.
    hidden: u32,
    worker: u16,
}

#[derive(Debug, Default)]
struct RetainedIndex {
    sequence: u64,
    count: usize,
    bytes: usize,
    exchanges: HashMap<Exchange, SubjectTree<RetainedValue>>,
    /// Those that end: when, and their sequence.
    expiries: BTreeMap<(i64, u64), (Exchange, Subject)>,
    /// Cleared since the last two sweeps.
    cleared: [Vec<(Exchange, Subject)>; 2],
}

impl RetainedIndex {
    /// The value of the latest sequence counts from now on, until its `end`.
    fn count(&mut self, end: Option<i64>, exchange: &Exchange, subject: &Subject, record: &Record) {
        self.bytes += retained_size(subject, record);
        self.count += 1;
        if let Some(end) = end {
            self.expiries.insert((end, self.sequence), (exchange.clone(), subject.detached()));
        }
    }
}

/// A value, or the trace of one that was cleared a moment ago.
#[derive(Debug)]
struct RetainedValue {
    /// When it was published, among all last values.
    order: u64,
    /// When it became visible.
    sequence: u64,
    message: Option<Arc<Message>>,
    /// Who published it.
    principal: By,
}

impl RetainedValue {
    /// The message, if it takes some of the room that there is for last values.
    fn counted(&self) -> Option<&Arc<Message>> {
        self.message.as_ref().filter(|_| self.order != WITHOUT_ROW)
    }
}

/// The key of the row of a subject: `[space] 0 [subject]`.
pub(crate) fn retained_key(exchange: &Exchange, subject: &Subject) -> Bytes {
    let mut key = BytesMut::new();
    key.put_slice(exchange.name().unwrap_or_default().as_bytes());
    key.put_u8(0);
    key.put_slice(subject.as_bytes());
    key.freeze()
}

fn subject_hash(exchange: &Exchange, subject: &Subject) -> u64 {
    crate::home::hash(exchange.name().unwrap_or_default().as_bytes())
        ^ crate::home::hash(subject.as_bytes())
}

fn retained_size(subject: &Subject, record: &Record) -> usize {
    record.size() + subject.as_bytes().len()
}

/// Some last values in order.
#[derive(Debug, Default)]
pub(crate) struct RetainedPage {
    pub(crate) messages: Vec<(Arc<Message>, By)>,
    /// Where the next page begins, if there is one.
    pub(crate) more_after: Option<Subject>,
}

impl RetainedStore {
    /// None yet; what they take is accounted for here.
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
        self.pending.lock().expect("no panic under this lock")
    }

    /// Whether a message can be kept as the last value of its subject. What is on its way to the disk is
    /// not counted yet.
    pub(crate) fn has_capacity(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        record: &Record,
    ) -> bool {
        if record.payload().is_empty() {
            return true;
        }
        let values = self.values.read().expect("no panic under this lock");
        let present = values.exchanges.get(exchange).and_then(|tree| tree.get(subject)?.counted());
        let replaced = present.map_or(0, |message| retained_size(subject, &message.record));
        (present.is_some() || values.count < self.limits.max_messages)
            && values.bytes - replaced + retained_size(subject, record) <= self.limits.max_bytes
    }

    /// A value or its end is about to be stored; its place among all. `shown_by` is the worker that
    /// shows it once it is stored, if nobody is to see it before. One that could be seen at once
    /// does not overtake such a value, and the answer is whose worker shows it after that.
    /// [`LastValues::end`] follows.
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

    /// It was stored and set, or could not be stored.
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

    /// When a value ends, if it does.
    fn expiry_of(&self, record: &Record) -> Option<i64> {
        let own = record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        own.or_else(|| Some(record.timestamp_ms.saturating_add_unsigned(self.limits.max_age_ms?)))
    }

    /// Takes back what was kept of a space, before anything is set there.
    pub(crate) fn restore(&self, exchange: Exchange, stored: Vec<(Subject, Arc<Message>, By)>) {
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        let tree = stored.into_iter().map(|(subject, message, principal)| {
            values.sequence += 1;
            let sequence = values.sequence;
            values.count(self.expiry_of(&message.record), &exchange, &subject, &message.record);
            (subject, RetainedValue { order: 0, sequence, message: Some(message), principal })
        });
        let tree = tree.collect();
        values.exchanges.insert(exchange, tree);
        self.budget.set_usage(MemoryClass::Retained, values.bytes as u64);
    }

    /// Sets a value, or clears it with `None`. What was published before the present one is too
    /// late: publishes that wait for the disk are overtaken by those that do not.
    pub(crate) fn set(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        order: u64,
        value: Option<(Arc<Message>, By)>,
    ) {
        let (message, principal) = match value {
            Some((message, principal)) => (Some(message), principal),
            None => (None, None),
        };
        let mut values = self.values.write().expect("no panic under this lock");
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
            None => values.cleared[0].push((exchange.clone(), subject.detached())),
        }
        let value = RetainedValue { order, sequence: values.sequence, message, principal };
        let tree = values.exchanges.entry_ref(exchange).or_default();
        if let Some(old) = tree.insert(subject, value) {
            self.uncount(values, subject, &old);
        }
        self.budget.set_usage(MemoryClass::Retained, values.bytes as u64);
    }

    /// A value is not counted any more.
    fn uncount(&self, values: &mut RetainedIndex, subject: &Subject, old: &RetainedValue) {
        let Some(message) = old.counted() else { return };
        values.bytes -= retained_size(subject, &message.record);
        values.count -= 1;
        if let Some(end) = self.expiry_of(&message.record) {
            values.expiries.remove(&(end, old.sequence));
        }
    }

    /// Removes values whose time is over. `remove` gets the keys of their rows, and nothing is stored
    /// for these subjects before it returns.
    pub(crate) fn expire(&self, unix_ms: i64, remove: impl FnOnce(Vec<Bytes>)) {
        let pending = self.pending();
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        let expired = values.expiries.range(..=(unix_ms, u64::MAX)).map(|(_, place)| place);
        // The row of one that is being replaced may be the new one's by now.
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
        self.budget.set_usage(MemoryClass::Retained, values.bytes as u64);
        remove(expired.iter().map(|(exchange, subject)| retained_key(exchange, subject)).collect());
    }

    /// Forgets the traces of values that were cleared two sweeps ago.
    pub(crate) fn sweep(&self) {
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        let older = std::mem::take(&mut values.cleared[0]);
        for (exchange, subject) in std::mem::replace(&mut values.cleared[1], older) {
            let Some(tree) = values.exchanges.get_mut(&exchange) else { continue };
            if tree.get(&subject).is_some_and(|value| value.message.is_none()) {
                tree.remove(&subject);
            }
        }
    }

    /// The mark of a subscription: values set later come to it live.
    pub(crate) fn mark(&self) -> u64 {
        self.values.read().expect("no panic under this lock").sequence
    }

    /// Values that match, up to the mark, behind `after`, until they are `count` or have `bytes`; fewer if
    /// that takes long.
    pub(crate) fn page(
        &self,
        exchange: &Exchange,
        filter: &Filter,
        mark: u64,
        after: Option<&Subject>,
        (count, mut bytes): (usize, usize),
    ) -> RetainedPage {
        let values = self.values.read().expect("no panic under this lock");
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

    /// How many bytes they take, with their subjects.
    pub(crate) fn bytes(&self) -> usize {
        self.values.read().expect("no panic under this lock").bytes
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.values.read().expect("no panic under this lock").count
    }
}

impl BrokerHandle {
    /// New subscriptions begin with this message of a connection, as with a last value, until the next one or
    /// the next start. It is not stored, takes no room of those that are, and nobody is told of it now.
    pub fn set_volatile_retained(&self, conn: ConnId, message: Message) {
        let message = Arc::new(message);
        let Address::Subject(exchange, subject) = &message.address else { return };
        let shared = &self.broker.shared;
        let value = (message.clone(), shared.authorizer.principal(conn));
        shared.retained.set(exchange, subject, WITHOUT_ROW, Some(value));
    }
}
