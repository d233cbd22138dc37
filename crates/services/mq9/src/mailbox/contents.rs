//! The index of one mailbox: its messages, groups and delayed messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use admin_api::MailboxPriority as Priority;
use model::budget::heap_bytes;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use super::holds::Holds;
use super::operations::{Cursors, Message, NEVER, Query, Start};
use super::records::{Definition, GroupState, Options, message_bytes};

/// The offset of a record whose write is in flight.
pub(super) const PENDING: u64 = u64::MAX;
/// The bit in the offset of a delayed message whose write is in flight.
pub(super) const RESERVED: u64 = 1 << 63;
/// The approximate maximum size of the messages in one response, in bytes.
pub(super) const RESPONSE_BYTES: usize = 512 << 10;
/// The shortest time between two searches of a mailbox for expired messages, in milliseconds.
const SWEEP_INTERVAL_MS: i64 = 1_000;

/// The approximate memory of the entries for a mailbox in the tenant's maps, in bytes.
const MAP_BYTES: usize = 128;
/// The approximate memory of a group in bytes.
const GROUP_BYTES: usize = 512;
/// The approximate additional memory of a group that leases, in bytes.
const LEASE_BYTES: usize = 4096;
const DELAYED_BYTES: usize = 64;
const GAP_BYTES: usize = 16;

/// Hashes a key or a tag. The hash has a secret seed, so a sender cannot cause a collision.
fn hash(text: impl Hash) -> u64 {
    static SEED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    SEED.hash_one(text).max(1)
}

/// The bits of a key's hash that do not depend on the sender.
const KEY_BITS: u64 = u64::MAX << 32;

/// Hashes a key with its sender, because a message replaces only one of the same sender.
fn hash_key(key: &str, sender: &str) -> u64 {
    ((hash(key) & KEY_BITS) | (hash((key, sender)) & !KEY_BITS)).max(1)
}

/// Returns a Bloom filter of tags.
fn tag_bits(tags: &[String]) -> u16 {
    tags.iter().fold(0, |bits, tag| bits | 1 << (hash(tag) % u64::from(u16::BITS)))
}

/// A message in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) id: u64,
    /// The offset in the mail stream, or [`PENDING`].
    pub(super) offset: u64,
    pub(super) created_ms: i64,
    pub(super) expires_ms: i64,
    /// The hash of the key and the sender, or 0.
    pub(super) key: u64,
    pub(super) bytes: u32,
    pub(super) tags: u16,
    pub(super) priority: Priority,
}

impl Entry {
    pub(super) fn pending(message: &Message) -> Self {
        Self {
            id: message.id,
            offset: PENDING,
            created_ms: message.created_ms,
            expires_ms: message.expires_ms.unwrap_or(NEVER),
            key: message.key.as_deref().map_or(0, |key| hash_key(key, &message.sender)),
            bytes: message_bytes(message),
            tags: tag_bits(&message.tags),
            priority: message.priority,
        }
    }

    fn is_stored(&self) -> bool {
        self.offset != PENDING
    }

    pub(super) fn is_expired(&self, now_ms: i64) -> bool {
        self.expires_ms <= now_ms
    }
}

/// Returns the first entries that fit into one response.
pub(super) fn batch<'a>(entries: impl Iterator<Item = &'a Entry>, limit: usize) -> Vec<Entry> {
    let mut bytes = 0;
    let fits = |(index, entry): &(usize, &Entry)| {
        bytes += entry.bytes as usize;
        *index == 0 || bytes <= RESPONSE_BYTES
    };
    entries.take(limit).enumerate().take_while(fits).map(|(_, entry)| *entry).collect()
}

/// A group of readers.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) state: GroupState,
    /// The offset of the latest durable state.
    pub(super) offset: Option<u64>,
    /// For each priority, the lease time that its shared consumer is known to have.
    pub(super) lease_times: [Option<Duration>; Priority::ALL.len()],
    /// The Unix times in milliseconds at which a lease can end, so that a waiting fetch pulls again.
    pub(super) wakeups: BTreeSet<i64>,
    pub(super) holds: Holds,
}

impl Group {
    pub(super) fn new(state: GroupState) -> Self {
        Self {
            state,
            offset: None,
            lease_times: Default::default(),
            wakeups: BTreeSet::new(),
            holds: Holds::default(),
        }
    }

    fn memory(&self) -> usize {
        let lanes = self.state.gaps.iter().flat_map(|gaps| &gaps.unacknowledged);
        GROUP_BYTES
            + self.state.lease_id.map_or(0, |_| LEASE_BYTES)
            + self.holds.memory()
            + lanes.map(BTreeSet::len).sum::<usize>() * GAP_BYTES
    }
}

/// The state that an idle mailbox does not have.
#[derive(Debug)]
struct Activity {
    groups: Vec<Group>,
    /// The size of each delayed message, by its due time and its offset in the state stream.
    delayed: BTreeMap<(i64, u64), u32>,
    /// The total size of the delayed messages in bytes.
    delayed_bytes: u64,
    /// The offset of the stored counter.
    counter: Option<u64>,
    /// The time of the next search for expired messages.
    sweep_ms: i64,
    changed: Arc<Notify>,
}

impl Default for Activity {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            delayed: BTreeMap::new(),
            delayed_bytes: 0,
            counter: None,
            sweep_ms: NEVER,
            changed: Arc::default(),
        }
    }
}

/// The obsolete objects that must still be deleted from the broker.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    /// Offsets in the mail stream.
    pub(super) mail: Vec<u64>,
    /// Offsets in the state stream.
    pub(super) state: Vec<u64>,
    /// The lease ids of groups.
    pub(super) leases: Vec<u64>,
    /// The mailboxes whose counter must be stored before `mail` is deleted.
    pub(super) counters: BTreeSet<Arc<str>>,
}

impl Garbage {
    pub(super) fn is_empty(&self) -> bool {
        self.mail.is_empty()
            && self.state.is_empty()
            && self.leases.is_empty()
            && self.counters.is_empty()
    }

    pub(super) fn add_group(&mut self, group: &Group) {
        self.state.extend(group.offset);
        self.leases.extend(group.state.lease_id);
    }

    /// Stores the newer of two offsets of an object's state in `latest`, and adds the other.
    pub(super) fn supersede(&mut self, latest: &mut Option<u64>, offset: u64) {
        if let Some(known) = *latest {
            self.state.push(known.min(offset));
        }
        *latest = Some(offset).max(*latest);
    }
}

/// The resources that mailboxes use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) mailboxes: u64,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) memory: u64,
}

impl Usage {
    /// Replaces a part of this sum.
    pub(super) fn adjust(&mut self, before: Self, now: Self) {
        self.mailboxes = self.mailboxes + now.mailboxes - before.mailboxes;
        self.messages = self.messages + now.messages - before.messages;
        self.bytes = self.bytes + now.bytes - before.bytes;
        self.memory = self.memory + now.memory - before.memory;
    }
}

/// The start of a generated address.
pub(super) const GENERATED_PREFIX: &str = "m-";

/// The contents of a mailbox that has no groups, delayed messages or waiting requests.
pub(super) struct IdleContents<'a> {
    pub(super) entries: &'a VecDeque<Entry>,
    /// The offset of the stored counter.
    pub(super) counter: Option<u64>,
    /// The time of the next search for expired messages.
    pub(super) sweep_ms: i64,
}

/// The index of one mailbox.
#[derive(Debug)]
pub(super) struct Mailbox {
    pub(super) address: Arc<str>,
    pub(super) definition: Definition,
    /// The offset of the definition in the state stream, or [`PENDING`].
    pub(super) offset: u64,
    pub(super) next_id: u64,
    /// The size of the largest message so far, in bytes.
    pub(super) largest: u32,
    bytes: u64,
    /// The messages, ordered by priority and id.
    entries: VecDeque<Entry>,
    activity: Option<Box<Activity>>,
}

impl Mailbox {
    /// Returns `true` if clients can send to the mailbox without a grant.
    pub(super) fn is_open(&self) -> bool {
        self.definition.public || self.address.starts_with(GENERATED_PREFIX)
    }

    pub(super) fn new(address: Arc<str>, definition: Definition, offset: u64) -> Self {
        let entries = VecDeque::new();
        Self {
            address,
            definition,
            offset,
            next_id: 0,
            largest: 0,
            bytes: 0,
            entries,
            activity: None,
        }
    }

    /// Returns the contents, or `None` if the mailbox is not idle.
    pub(super) fn idle_contents(&self) -> Option<IdleContents<'_>> {
        let entries = &self.entries;
        let Some(activity) = &self.activity else {
            return Some(IdleContents { entries, counter: None, sweep_ms: NEVER });
        };

        let Activity { groups, delayed, delayed_bytes: _, counter, sweep_ms, changed } =
            &**activity;
        let has_waiters = Arc::strong_count(changed) > 1;
        let is_idle = groups.is_empty() && delayed.is_empty() && !has_waiters;
        is_idle.then_some(IdleContents { entries, counter: *counter, sweep_ms: *sweep_ms })
    }

    /// Gives a new mailbox the result of [`Self::idle_contents`].
    pub(super) fn set_idle_contents(
        &mut self,
        entries: VecDeque<Entry>,
        counter: Option<u64>,
        sweep_ms: i64,
    ) {
        self.bytes = entries.iter().map(|entry| u64::from(entry.bytes)).sum();
        self.entries = entries;
        self.activity = (counter.is_some() || sweep_ms != NEVER)
            .then(|| Box::new(Activity { counter, sweep_ms, ..Activity::default() }));
    }

    pub(super) fn is_expired(&self, now_ms: i64) -> bool {
        self.definition.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }

    pub(super) fn options(&self) -> Options {
        self.definition.options.as_deref().cloned().unwrap_or_default()
    }

    /// Returns the total size of the delayed messages in bytes.
    pub(super) fn delayed_bytes(&self) -> u64 {
        self.activity.as_ref().map_or(0, |activity| activity.delayed_bytes)
    }

    pub(super) fn delayed_count(&self) -> usize {
        self.activity.as_ref().map_or(0, |activity| activity.delayed.len())
    }

    pub(super) fn usage(&self) -> Usage {
        let options = self.definition.options.as_deref().map_or(0, |options| {
            let dead_letter = options.dead_letter.as_ref().map_or(0, String::len);
            let author = options.author.as_ref().map_or(0, Vec::len);
            size_of::<Options>() + heap_bytes(options.description.len() + dead_letter + author)
        });
        let memory = size_of::<Self>()
            + MAP_BYTES
            + heap_bytes(self.address.len())
            + heap_bytes(self.definition.owner.len())
            + options
            + self.entries.capacity() * size_of::<Entry>()
            + self.activity.as_ref().map_or(0, |_| size_of::<Activity>() + size_of::<Notify>())
            + self.groups().iter().map(Group::memory).sum::<usize>()
            + self.delayed_count() * DELAYED_BYTES;

        let messages = (self.entries.len() + self.delayed_count()) as u64;
        Usage { mailboxes: 1, messages, bytes: self.bytes, memory: memory as u64 }
    }

    /// Returns the Unix time in milliseconds at which something expires or a delay ends.
    pub(super) fn due_ms(&self) -> i64 {
        let messages = self.activity.as_deref().map_or(NEVER, |activity| {
            let delayed = activity.delayed.first_key_value();
            activity.sweep_ms.min(delayed.map_or(NEVER, |((due_ms, _), _)| *due_ms))
        });
        messages.min(self.definition.expires_ms.unwrap_or(NEVER))
    }

    /// Returns a future that completes at the next call of [`Self::notify`].
    pub(super) fn changed(&mut self) -> OwnedNotified {
        self.activity.get_or_insert_default().changed.clone().notified_owned()
    }

    /// Wakes the requests that wait for this mailbox.
    pub(super) fn notify(&self) {
        if let Some(activity) = &self.activity {
            activity.changed.notify_waiters();
        }
    }

    fn position(&self, priority: Priority, id: u64) -> usize {
        self.entries.partition_point(|entry| (entry.priority, entry.id) < (priority, id))
    }

    /// Returns the positions of the messages of a priority from an id on.
    fn span(&self, priority: Priority, from_id: u64) -> Range<usize> {
        let end = self.entries.partition_point(|entry| entry.priority <= priority);
        self.position(priority, from_id)..end
    }

    /// Iterates over the stored messages of a priority from an id on. It stops at a write in flight,
    /// so that no cursor can pass that message.
    pub(super) fn lane(&self, priority: Priority, from_id: u64) -> impl Iterator<Item = &Entry> {
        self.entries.range(self.span(priority, from_id)).take_while(|entry| entry.is_stored())
    }

    fn position_of(&self, id: u64) -> Option<usize> {
        let mut candidates = Priority::ALL.into_iter().map(|priority| self.position(priority, id));
        candidates.find(|at| self.entries.get(*at).is_some_and(|entry| entry.id == id))
    }

    pub(super) fn entry(&self, id: u64) -> Option<Entry> {
        self.entries.get(self.position_of(id)?).copied()
    }

    /// Iterates over the stored messages that have not expired, in no particular order.
    pub(super) fn live(&self, now_ms: i64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.is_stored() && !entry.is_expired(now_ms))
    }

    /// Returns `true` if the definition or a message below an id is still being written.
    pub(super) fn is_writing(&self, below_id: u64) -> bool {
        // Writes complete in order, so the last message of each priority decides.
        let is_pending = |priority| {
            let last = self.position(priority, below_id).checked_sub(1);
            let last = last.and_then(|at| self.entries.get(at));
            last.is_some_and(|entry| entry.id < below_id && !entry.is_stored())
        };
        self.offset == PENDING || Priority::ALL.into_iter().any(is_pending)
    }

    /// Returns the position of the stored message that `entry` replaces.
    fn replaced_position(&self, entry: &Entry) -> Option<usize> {
        if entry.key == 0 {
            return None;
        }
        let is_replaced =
            |old: &Entry| old.key == entry.key && old.id < entry.id && old.is_stored();
        self.entries.iter().position(is_replaced)
    }

    /// Returns the stored message that `entry` replaces.
    pub(super) fn replaced_by(&self, entry: &Entry) -> Option<Entry> {
        self.entries.get(self.replaced_position(entry)?).copied()
    }

    /// Adds a message whose write has begun.
    pub(super) fn insert(&mut self, entry: Entry) {
        if self.entries.capacity() == 0 {
            self.entries.reserve_exact(1);
        }
        self.entries.insert(self.position(entry.priority, entry.id), entry);
        self.next_id = self.next_id.max(entry.id.saturating_add(1));
        self.bytes += u64::from(entry.bytes);
        self.largest = self.largest.max(entry.bytes);

        if entry.expires_ms != NEVER {
            let activity = self.activity.get_or_insert_default();
            let rounded_ms = entry.expires_ms / SWEEP_INTERVAL_MS * SWEEP_INTERVAL_MS;
            activity.sweep_ms = activity.sweep_ms.min(rounded_ms.saturating_add(SWEEP_INTERVAL_MS));
        }
    }

    /// Records the offset of a message, and removes the message that it replaces.
    pub(super) fn commit(&mut self, id: u64, offset: u64, garbage: &mut Garbage) {
        let Some(entry) = self.position_of(id).and_then(|at| self.entries.get_mut(at)) else {
            garbage.mail.push(offset);
            return;
        };

        entry.offset = offset;
        let entry = *entry;
        if let Some(old) = self.replaced_by(&entry) {
            self.remove(old.id, garbage);
        }
        self.notify();
    }

    /// Removes a message. Returns `false` if it does not exist.
    pub(super) fn remove(&mut self, id: u64, garbage: &mut Garbage) -> bool {
        let Some(entry) = self.position_of(id).and_then(|at| self.entries.remove(at)) else {
            return false;
        };
        self.discard(&[entry], garbage);
        true
    }

    /// Removes the stored messages that meet a condition, and returns their number.
    fn remove_where(&mut self, garbage: &mut Garbage, condition: impl Fn(&Entry) -> bool) -> usize {
        let is_removed = |entry: &Entry| entry.is_stored() && condition(entry);
        let removed: Vec<Entry> = self.entries.iter().copied().filter(is_removed).collect();
        self.entries.retain(|entry| !is_removed(entry));
        self.discard(&removed, garbage);
        removed.len()
    }

    /// Accounts for messages that have left `entries`, and adds their records to the garbage.
    fn discard(&mut self, removed: &[Entry], garbage: &mut Garbage) {
        self.bytes -= removed.iter().map(|entry| u64::from(entry.bytes)).sum::<u64>();
        let stored = removed.iter().filter(|entry| entry.is_stored());
        garbage.mail.extend(stored.clone().map(|entry| entry.offset));

        // Without the message with the highest id, a restart needs the counter to find the next id.
        if let Some(highest) = stored.map(|entry| entry.id).max()
            && Priority::ALL
                .into_iter()
                .all(|priority| self.lane(priority, highest).next().is_none())
        {
            garbage.counters.insert(self.address.clone());
        }

        if self.entries.len() * 4 <= self.entries.capacity() {
            self.entries.shrink_to(self.entries.len() * 2);
        }
    }

    /// Removes the expired messages if that is due, and returns their number.
    pub(super) fn remove_expired(&mut self, now_ms: i64, garbage: &mut Garbage) -> usize {
        if self.activity.as_ref().is_none_or(|activity| activity.sweep_ms > now_ms) {
            return 0;
        }
        let removed = self.remove_where(garbage, |entry| entry.is_expired(now_ms));
        let next_ms = self.entries.iter().map(|entry| entry.expires_ms).min().unwrap_or(NEVER);
        self.activity.get_or_insert_default().sweep_ms = next_ms.max(now_ms + SWEEP_INTERVAL_MS);
        removed
    }

    /// Removes the messages that every group has passed. Without a group, it removes none.
    pub(super) fn remove_acknowledged(&mut self, garbage: &mut Garbage) {
        let floors = Priority::ALL.map(|priority| {
            let cursors = self.groups().iter().map(|group| group.state.cursors[priority as usize]);
            cursors.min().unwrap_or(0)
        });
        let is_passed = |entry: &Entry| entry.id < floors[entry.priority as usize];
        let mut oldest =
            Priority::ALL.into_iter().filter_map(|priority| self.lane(priority, 0).next());
        if oldest.any(is_passed) {
            self.remove_where(garbage, is_passed);
        }
    }

    /// Adds all records of a deleted mailbox to the garbage.
    pub(super) fn discard_all(&self, garbage: &mut Garbage) {
        let stored = self.entries.iter().filter(|entry| entry.is_stored());
        garbage.mail.extend(stored.map(|entry| entry.offset));
        if self.offset != PENDING {
            garbage.state.push(self.offset);
        }

        let Some(activity) = &self.activity else { return };
        let delayed = activity.delayed.keys().map(|(_, offset)| *offset);
        garbage.state.extend(delayed.filter(|offset| offset & RESERVED == 0));
        if let Some(counter) = activity.counter {
            garbage.state.push(counter);
        }
        for group in &activity.groups {
            garbage.add_group(group);
        }
    }

    pub(super) fn cursors_at(&self, start: Start) -> Cursors {
        Priority::ALL.map(|priority| match start {
            Start::Latest => self.next_id,
            Start::Earliest => 0,
            Start::Id(id) => id,
            Start::Time(ms) => {
                let mut lane = self.entries.range(self.span(priority, 0));
                lane.find(|entry| entry.created_ms >= ms).map_or(self.next_id, |entry| entry.id)
            }
        })
    }

    /// Iterates over the stored messages that a group without leases has not acknowledged, highest
    /// priority first.
    pub(super) fn unacknowledged<'a>(
        &'a self,
        group: &'a GroupState,
    ) -> impl Iterator<Item = &'a Entry> {
        Priority::ALL.into_iter().flat_map(move |priority| {
            let lane = priority as usize;
            let gaps = group.gaps.as_deref();
            let cursor = group.cursors[lane];
            let ids =
                gaps.into_iter().flat_map(move |gaps| gaps.unacknowledged[lane].range(cursor..));
            let earlier = ids.filter_map(move |id| self.entries.get(self.position_of(*id)?));
            let frontier = gaps.map_or(cursor, |gaps| gaps.frontiers[lane].max(cursor));
            earlier.chain(self.lane(priority, frontier))
        })
    }

    /// Returns the next messages after a position, highest priority first.
    pub(super) fn select(&self, cursors: &Cursors, limit: usize, now_ms: i64) -> Vec<Entry> {
        let lanes = Priority::ALL
            .into_iter()
            .flat_map(|priority| self.lane(priority, cursors[priority as usize]));
        batch(lanes.filter(|entry| !entry.is_expired(now_ms)), limit)
    }

    /// Returns the oldest messages that can match a query. They must still be compared with it.
    pub(super) fn search(&self, query: &Query, limit: usize, now_ms: i64) -> Vec<Entry> {
        let key = query.key.as_deref().map(hash);
        let tags = tag_bits(&query.tags);
        let matches = |entry: &&Entry| {
            key.is_none_or(|key| entry.key & KEY_BITS == key & KEY_BITS)
                && entry.tags & tags == tags
                && query.since_ms.is_none_or(|since_ms| entry.created_ms >= since_ms)
                && !entry.is_expired(now_ms)
        };

        let lane =
            |priority| self.lane(priority, query.from_id.unwrap_or(0)).filter(matches).take(limit);
        let mut found: Vec<&Entry> = Priority::ALL.into_iter().flat_map(lane).collect();
        found.sort_unstable_by_key(|entry| entry.id);
        batch(found.into_iter(), limit)
    }

    pub(super) fn groups(&self) -> &[Group] {
        self.activity.as_ref().map_or(&[], |activity| &activity.groups)
    }

    pub(super) fn group(&self, name: &str) -> Option<&Group> {
        self.groups().iter().find(|group| group.state.name == name)
    }

    pub(super) fn group_mut(&mut self, name: &str) -> Option<&mut Group> {
        self.activity.as_mut()?.groups.iter_mut().find(|group| group.state.name == name)
    }

    pub(super) fn add_group(&mut self, group: Group) {
        let groups = &mut self.activity.get_or_insert_default().groups;
        groups.reserve_exact(1);
        groups.push(group);
    }

    pub(super) fn remove_group(&mut self, name: &str) -> Option<Group> {
        let groups = &mut self.activity.as_mut()?.groups;
        let at = groups.iter().position(|group| group.state.name == name)?;
        Some(groups.remove(at))
    }

    /// Records the offset of a stored counter.
    pub(super) fn set_counter(&mut self, offset: u64, garbage: &mut Garbage) {
        garbage.supersede(&mut self.activity.get_or_insert_default().counter, offset);
    }

    /// Adds a delayed message. Its key is its due time and its offset.
    pub(super) fn add_delayed(&mut self, key: (i64, u64), bytes: u32) {
        let activity = self.activity.get_or_insert_default();
        activity.delayed.insert(key, bytes);
        activity.delayed_bytes += u64::from(bytes);
        self.bytes += u64::from(bytes);
    }

    /// Removes a delayed message and returns its size.
    pub(super) fn remove_delayed(&mut self, key: (i64, u64)) -> Option<u32> {
        let activity = self.activity.as_mut()?;
        let bytes = activity.delayed.remove(&key)?;
        activity.delayed_bytes -= u64::from(bytes);
        self.bytes -= u64::from(bytes);
        Some(bytes)
    }

    /// Returns the key of the first delayed message, if it is due.
    pub(super) fn due_delayed(&self, now_ms: i64) -> Option<(i64, u64)> {
        let (key, _) = self.activity.as_ref()?.delayed.first_key_value()?;
        Some(*key).filter(|(due_ms, _)| *due_ms <= now_ms)
    }

    /// Describes the settings that every client can see of a public mailbox.
    pub(super) fn describe_public(&self) -> admin_api::Mailbox {
        admin_api::Mailbox {
            address: self.address.as_ref().to_owned(),
            owner: String::new(),
            description: self.options().description,
            public: self.definition.public,
            created_ms: self.definition.created_ms,
            expires_ms: self.definition.expires_ms,
            messages: 0,
            delayed: 0,
            bytes: 0,
            max_deliveries: None,
            dead_letter: None,
            groups: Vec::new(),
        }
    }

    fn describe_group(&self, group: &GroupState) -> admin_api::MailboxGroup {
        let leased = group.lease_id.is_some();
        let unacked = if leased {
            // The broker tracks the acknowledgements of such a group.
            None
        } else if group.gaps.is_some() {
            Some(self.unacknowledged(group).count() as u64)
        } else {
            let counts = Priority::ALL
                .map(|priority| self.span(priority, group.cursors[priority as usize]).len() as u64);
            Some(counts.iter().sum::<u64>())
        };
        admin_api::MailboxGroup { name: group.name.clone(), leased, unacked }
    }

    pub(super) fn describe(&self) -> admin_api::Mailbox {
        let Options { max_deliveries, dead_letter, .. } = self.options();
        admin_api::Mailbox {
            owner: self.definition.owner.clone(),
            messages: self.entries.len() as u64,
            delayed: self.delayed_count() as u64,
            bytes: self.bytes,
            max_deliveries,
            dead_letter,
            groups: self.groups().iter().map(|group| self.describe_group(&group.state)).collect(),
            ..self.describe_public()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mailbox(priorities: &[Priority]) -> Mailbox {
        let mut mailbox = Mailbox::new("inbox".into(), Definition::default(), 0);
        for (id, priority) in (0..).zip(priorities) {
            mailbox.insert(Entry::pending(&Message {
                id,
                priority: *priority,
                ..Message::default()
            }));
        }
        mailbox
    }

    fn ids(mailbox: &Mailbox) -> Vec<u64> {
        mailbox.select(&Cursors::default(), 10, 0).iter().map(|entry| entry.id).collect()
    }

    #[test]
    fn fetch_stops_at_a_write_in_flight() {
        let mut mailbox = mailbox(&[Priority::Normal, Priority::Normal, Priority::Critical]);
        let garbage = &mut Garbage::default();
        mailbox.commit(1, 11, garbage);
        assert_eq!(ids(&mailbox), [0_u64; 0]);
        mailbox.commit(0, 10, garbage);
        assert!(mailbox.is_writing(3) && !mailbox.is_writing(2));
        mailbox.commit(2, 12, garbage);
        assert_eq!(ids(&mailbox), [2, 0, 1]);
    }

    #[test]
    fn counter_is_stored_only_when_the_highest_id_is_deleted() {
        let mut mailbox = mailbox(&[Priority::Low; 2]);
        let mut garbage = Garbage::default();
        (0..2).for_each(|id| mailbox.commit(id, id, &mut garbage));
        assert!(mailbox.remove(0, &mut garbage) && garbage.counters.is_empty());
        assert!(mailbox.remove(1, &mut garbage) && !garbage.counters.is_empty());
        assert_eq!(garbage.mail, [0, 1]);
    }

    #[test]
    fn mailbox_with_one_message_is_small() {
        assert!(mailbox(&[Priority::Normal]).usage().memory < 450);
    }

    #[test]
    fn counter_that_is_not_stored_yet_keeps_the_collection_due() {
        let garbage = Garbage { counters: BTreeSet::from(["inbox".into()]), ..Garbage::default() };
        assert!(!garbage.is_empty());
    }
}
