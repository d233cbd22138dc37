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
use model::budget::{Account, Class};
use model::filter::Filter;
use model::record::{Address, Record, Space};
use model::subject::Subject;
use model::tree::SubjectTree;
use protocol::{ConnId, Message};

use crate::author::By;
use crate::desk::Desk;

/// The part of the memory budget that they may take, in percent.
const BUDGET_SHARE: u64 = 25;
/// Subjects that a page looks at, at most: its reader holds the broker's lock, and few may match.
const LOOKS_MAX: usize = 1024;
/// Values that are removed at a time because their time is over.
const ENDED_MAX: usize = 10_000;
/// The place among all last values of one without a row: nothing that is published replaces it.
const WITHOUT_ROW: u64 = u64::MAX;

/// What last values may take; beyond it new ones are not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastValueBounds {
    /// How many, at most.
    pub count: usize,
    /// Bytes of them with their subjects, at most; a quarter of the memory budget besides.
    pub bytes: usize,
    /// How long those are kept that do not say so themselves.
    pub age_ms: Option<u64>,
}

impl Default for LastValueBounds {
    fn default() -> Self {
        Self { count: 10_000_000, bytes: 4 << 30, age_ms: None }
    }
}

#[derive(Debug)]
pub(crate) struct LastValues {
    bounds: LastValueBounds,
    budget: Arc<Account>,
    next_order: AtomicU64,
    values: RwLock<Values>,
    /// Values that are on their way, by a hash of their place. Locked before `values`.
    coming: Mutex<HashMap<u64, Coming>>,
}

/// Values of one subject that are on their way.
#[derive(Debug, Default)]
struct Coming {
    count: u32,
    /// How many of them nobody sees before they are stored, and the worker that shows them then.
    hidden: u32,
    worker: u16,
}

#[derive(Debug, Default)]
struct Values {
    sequence: u64,
    count: usize,
    bytes: usize,
    spaces: HashMap<Space, SubjectTree<Value>>,
    /// Those that end: when, and their sequence.
    ends: BTreeMap<(i64, u64), (Space, Subject)>,
    /// Cleared since the last two sweeps.
    cleared: [Vec<(Space, Subject)>; 2],
}

impl Values {
    /// The value of the latest sequence counts from now on, until its `end`.
    fn count(&mut self, end: Option<i64>, space: &Space, subject: &Subject, record: &Record) {
        self.bytes += size_of(subject, record);
        self.count += 1;
        if let Some(end) = end {
            self.ends.insert((end, self.sequence), (space.clone(), subject.detached()));
        }
    }
}

/// A value, or the trace of one that was cleared a moment ago.
#[derive(Debug)]
struct Value {
    /// When it was published, among all last values.
    order: u64,
    /// When it became visible.
    sequence: u64,
    message: Option<Arc<Message>>,
    /// Who published it.
    by: By,
}

impl Value {
    /// The message, if it takes some of the room that there is for last values.
    fn counted(&self) -> Option<&Arc<Message>> {
        self.message.as_ref().filter(|_| self.order != WITHOUT_ROW)
    }
}

/// The key of the row of a subject: `[space] 0 [subject]`.
pub(crate) fn key_of(space: &Space, subject: &Subject) -> Bytes {
    let mut key = BytesMut::new();
    key.put_slice(space.name().unwrap_or_default().as_bytes());
    key.put_u8(0);
    key.put_slice(subject.as_bytes());
    key.freeze()
}

fn hash_of(space: &Space, subject: &Subject) -> u64 {
    crate::home::hash(space.name().unwrap_or_default().as_bytes())
        ^ crate::home::hash(subject.as_bytes())
}

fn size_of(subject: &Subject, record: &Record) -> usize {
    record.size() + subject.as_bytes().len()
}

/// Some last values in order.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) messages: Vec<(Arc<Message>, By)>,
    /// Where the next page begins, if there is one.
    pub(crate) more_after: Option<Subject>,
}

impl LastValues {
    /// None yet; what they take is accounted for here.
    pub(crate) fn new(budget: Arc<Account>, bounds: LastValueBounds) -> Self {
        let bytes = budget.share(BUDGET_SHARE, bounds.bytes);
        Self {
            bounds: LastValueBounds { bytes, ..bounds },
            budget,
            next_order: AtomicU64::new(0),
            values: RwLock::default(),
            coming: Mutex::default(),
        }
    }

    fn coming(&self) -> MutexGuard<'_, HashMap<u64, Coming>> {
        self.coming.lock().expect("no panic under this lock")
    }

    /// Whether a message can be kept as the last value of its subject. What is on its way to the disk is
    /// not counted yet.
    pub(crate) fn have_room(&self, space: &Space, subject: &Subject, record: &Record) -> bool {
        if record.payload().is_empty() {
            return true;
        }
        let values = self.values.read().expect("no panic under this lock");
        let present = values.spaces.get(space).and_then(|tree| tree.get(subject)?.counted());
        let replaced = present.map_or(0, |message| size_of(subject, &message.record));
        (present.is_some() || values.count < self.bounds.count)
            && values.bytes - replaced + size_of(subject, record) <= self.bounds.bytes
    }

    /// A value or its end is about to be stored; its place among all. `shown_by` is the worker that
    /// shows it once it is stored, if nobody is to see it before. One that could be seen at once
    /// does not overtake such a value, and the answer is whose worker shows it after that.
    /// [`LastValues::end`] follows.
    pub(crate) fn begin(
        &self,
        (space, subject): (&Space, &Subject),
        shown_by: Option<u16>,
    ) -> (u64, Option<u16>) {
        let mut coming = self.coming();
        let all = coming.entry(hash_of(space, subject)).or_default();
        let shown_by = shown_by.or_else(|| (all.hidden > 0).then_some(all.worker));
        all.count += 1;
        if let Some(worker) = shown_by {
            all.hidden += 1;
            all.worker = worker;
        }
        (self.next_order.fetch_add(1, Ordering::Relaxed) + 1, shown_by)
    }

    /// It was stored and set, or could not be stored.
    pub(crate) fn end(&self, space: &Space, subject: &Subject, was_hidden: bool) {
        let mut coming = self.coming();
        let key = hash_of(space, subject);
        if let Some(all) = coming.get_mut(&key) {
            all.count -= 1;
            all.hidden -= u32::from(was_hidden);
            if all.count == 0 {
                coming.remove(&key);
            }
        }
    }

    /// When a value ends, if it does.
    fn end_of(&self, record: &Record) -> Option<i64> {
        let own = record.properties.as_ref().and_then(|properties| properties.expires_at_ms);
        own.or_else(|| Some(record.timestamp_ms.saturating_add_unsigned(self.bounds.age_ms?)))
    }

    /// Takes back what was kept of a space, before anything is set there.
    pub(crate) fn restore(&self, space: Space, kept: Vec<(Subject, Arc<Message>, By)>) {
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        let tree = kept.into_iter().map(|(subject, message, by)| {
            values.sequence += 1;
            let sequence = values.sequence;
            values.count(self.end_of(&message.record), &space, &subject, &message.record);
            (subject, Value { order: 0, sequence, message: Some(message), by })
        });
        let tree = tree.collect();
        values.spaces.insert(space, tree);
        self.budget.hold(Class::LastValues, values.bytes as u64);
    }

    /// Sets a value, or clears it with `None`. What was published before the present one is too
    /// late: publishes that wait for the disk are overtaken by those that do not.
    pub(crate) fn set(
        &self,
        space: &Space,
        subject: &Subject,
        order: u64,
        value: Option<(Arc<Message>, By)>,
    ) {
        let (message, by) = match value {
            Some((message, by)) => (Some(message), by),
            None => (None, None),
        };
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        values.sequence += 1;
        let present = values.spaces.get(space).and_then(|tree| tree.get(subject));
        if present.is_some_and(|value| value.order > order) {
            return;
        }
        match &message {
            Some(_) if order == WITHOUT_ROW => {}
            Some(message) => {
                values.count(self.end_of(&message.record), space, subject, &message.record);
            }
            None => values.cleared[0].push((space.clone(), subject.detached())),
        }
        let value = Value { order, sequence: values.sequence, message, by };
        let tree = values.spaces.entry_ref(space).or_default();
        if let Some(old) = tree.insert(subject, value) {
            self.forget(values, subject, &old);
        }
        self.budget.hold(Class::LastValues, values.bytes as u64);
    }

    /// A value is not counted any more.
    fn forget(&self, values: &mut Values, subject: &Subject, old: &Value) {
        let Some(message) = old.counted() else { return };
        values.bytes -= size_of(subject, &message.record);
        values.count -= 1;
        if let Some(end) = self.end_of(&message.record) {
            values.ends.remove(&(end, old.sequence));
        }
    }

    /// Removes values whose time is over. `remove` gets the keys of their rows, and nothing is stored
    /// for these subjects before it returns.
    pub(crate) fn expire(&self, unix_ms: i64, remove: impl FnOnce(Vec<Bytes>)) {
        let coming = self.coming();
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        let ended = values.ends.range(..=(unix_ms, u64::MAX)).map(|(_, place)| place);
        // The row of one that is being replaced may be the new one's by now.
        let ended = ended.filter(|(space, subject)| !coming.contains_key(&hash_of(space, subject)));
        let ended: Vec<_> = ended.take(ENDED_MAX).cloned().collect();
        if ended.is_empty() {
            return;
        }
        for (space, subject) in &ended {
            let old = values.spaces.get_mut(space).and_then(|tree| tree.remove(subject));
            if let Some(old) = old {
                self.forget(values, subject, &old);
            }
        }
        self.budget.hold(Class::LastValues, values.bytes as u64);
        remove(ended.iter().map(|(space, subject)| key_of(space, subject)).collect());
    }

    /// Forgets the traces of values that were cleared two sweeps ago.
    pub(crate) fn sweep(&self) {
        let mut values = self.values.write().expect("no panic under this lock");
        let values = &mut *values;
        let older = std::mem::take(&mut values.cleared[0]);
        for (space, subject) in std::mem::replace(&mut values.cleared[1], older) {
            let Some(tree) = values.spaces.get_mut(&space) else { continue };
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
        space: &Space,
        filter: &Filter,
        mark: u64,
        after: Option<&Subject>,
        (count, mut bytes): (usize, usize),
    ) -> Page {
        let values = self.values.read().expect("no panic under this lock");
        let mut page = Page::default();
        let Some(tree) = values.spaces.get(space) else { return page };
        let mut matching = tree.matching(filter, after).within(LOOKS_MAX);
        let old = matching.by_ref().filter(|(_, value)| value.sequence <= mark);
        let old = old.filter_map(|(_, value)| Some((value.message.clone()?, value.by.clone())));
        for (message, by) in old.take(count) {
            bytes = bytes.saturating_sub(message.record.size());
            page.messages.push((message, by));
            if bytes == 0 {
                break;
            }
        }
        page.more_after = matching.reached().cloned();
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

impl Desk {
    /// New subscriptions begin with this message of a connection, as with a last value, until the next one or
    /// the next start. It is not stored, takes no room of those that are, and nobody is told of it now.
    pub fn begin_with(&self, conn: ConnId, message: Message) {
        let message = Arc::new(message);
        let Address::Subject(space, subject) = &message.address else { return };
        let shared = &self.broker.shared;
        let value = (message.clone(), shared.guard.author(conn));
        shared.last_values.set(space, subject, WITHOUT_ROW, Some(value));
    }
}
