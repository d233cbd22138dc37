//! The subscription table of a client: maps filters to subscription numbers, and numbers to
//! options.
//!
//! The broker identifies subscriptions by numbers that the session chooses. A number combines a
//! slot and a generation, so that a late delivery for a removed subscription is not attributed to
//! the next subscription in that slot.

use std::ops::{Deref, DerefMut};

use broker_api::{Delivery, SubscriptionGroup};
use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashTable;
use model::filter::Filter;
use model::record::{Exchange, Record};
use mqtt_codec::{Qos, SubscriptionId};

use crate::fields;
use crate::stream_subscription;

const SLOT_BITS: u32 = 20;
const SLOT_MASK: u32 = (1 << SLOT_BITS) - 1;

/// Tables with up to this many slots are searched linearly.
const SCAN_MAX: usize = 16;

/// The granted options of one subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GrantedOptions {
    pub(crate) qos: Qos,
    /// Forward RETAIN as it was published.
    pub(crate) retain_as_published: bool,
    /// Skip the messages that the client itself published.
    pub(crate) no_local: bool,
    /// No other client may hold the same subscription.
    pub(crate) exclusive: bool,
    /// A stream subscription reads all partitions, including those that are added later.
    pub(crate) all_partitions: bool,
    pub(crate) id: Option<SubscriptionId>,
}

const RETAIN_AS_PUBLISHED: u8 = 0b0100;
const NO_LOCAL: u8 = 0b1000;
const EXCLUSIVE: u8 = 0b1_0000;
const ALL_PARTITIONS: u8 = 0b10_0000;

impl GrantedOptions {
    /// `[qos and flags: u8][subscription identifier: u32 BE, 0 = none]`
    pub(crate) fn write(self, out: &mut BytesMut) {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let flags = bit(self.retain_as_published, RETAIN_AS_PUBLISHED)
            | bit(self.no_local, NO_LOCAL)
            | bit(self.exclusive, EXCLUSIVE)
            | bit(self.all_partitions, ALL_PARTITIONS);
        out.put_u8(self.qos.as_u8() | flags);
        out.put_u32(self.id.map_or(0, SubscriptionId::get));
    }

    /// Decodes the output of [`Self::write`] and returns the remaining bytes.
    pub(crate) fn read(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (&flags, rest) = bytes.split_first()?;
        let (id, rest) = rest.split_first_chunk::<4>()?;
        let grant = Self {
            qos: Qos::from_u8(flags & 0b11)?,
            retain_as_published: flags & RETAIN_AS_PUBLISHED != 0,
            no_local: flags & NO_LOCAL != 0,
            exclusive: flags & EXCLUSIVE != 0,
            all_partitions: flags & ALL_PARTITIONS != 0,
            id: SubscriptionId::new(u32::from_be_bytes(*id)),
        };
        Some((grant, rest))
    }
}

/// A parsed topic filter.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ParsedFilter {
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    /// The group of a `$share/name/filter` or `$queue/filter` subscription.
    pub(crate) group: Option<SubscriptionGroup>,
    /// Whether the filter had the `$exclusive/` prefix.
    pub(crate) exclusive: bool,
}

const SHARE: &[u8] = b"$share/";
/// The prefix of a queue subscription.
const QUEUE: &[u8] = b"$queue/";
/// The prefix of an exclusive subscription, as in EMQX.
const EXCLUSIVE_PREFIX: &[u8] = b"$exclusive/";

/// Returns `true` if the filter has a shared subscription prefix, even if the rest is invalid.
pub(crate) fn is_shared(text: &[u8]) -> bool {
    text.starts_with(SHARE) || text.starts_with(QUEUE) || text == b"$share"
}

impl ParsedFilter {
    /// Parses a topic filter, copying its bytes. Returns `None` if it is invalid [MQTT-4.7.1-1]
    /// [MQTT-4.8.2-1] [MQTT-4.8.2-2].
    pub(crate) fn read(text: &[u8]) -> Option<Self> {
        let (group, filter) = if let Some(filter) = text.strip_prefix(QUEUE) {
            (Some(SubscriptionGroup::Queue), filter)
        } else if is_shared(text) {
            let rest = text.strip_prefix(SHARE)?;
            let slash = rest.iter().position(|&byte| byte == b'/')?;
            let (name, filter) = rest.split_at(slash);
            if name.is_empty() || name.iter().any(|byte| matches!(byte, b'+' | b'#')) {
                return None;
            }
            (Some(SubscriptionGroup::Share(Bytes::copy_from_slice(name))), filter.get(1..)?)
        } else {
            (None, text)
        };

        let exclusive = group.is_none() && filter.starts_with(EXCLUSIVE_PREFIX);
        let filter = if exclusive { &filter[EXCLUSIVE_PREFIX.len()..] } else { filter };
        if stream_subscription::is_stream(filter) {
            return None; // A stream subscription cannot be shared or exclusive.
        }

        let private = filter.first() == Some(&b'$');
        let exchange = if private { fields::PRIVATE.clone() } else { Exchange::SHARED };
        let filter = Filter::mqtt(&Bytes::copy_from_slice(filter)).ok()?;
        Some(Self { exchange, filter, group, exclusive })
    }

    /// Formats a filter; the inverse of [`Self::read`].
    pub(crate) fn text(
        filter: &Filter,
        group: Option<&SubscriptionGroup>,
        exclusive: bool,
    ) -> Option<Box<[u8]>> {
        let filter = filter.to_mqtt().ok()?;
        Some(match group {
            None if exclusive => [EXCLUSIVE_PREFIX, &filter].concat().into(),
            None => filter.as_ref().into(),
            Some(SubscriptionGroup::Queue) => [QUEUE, &filter].concat().into(),
            Some(SubscriptionGroup::Named(name) | SubscriptionGroup::Share(name)) => {
                [SHARE, name, b"/", &filter].concat().into()
            }
        })
    }
}

#[derive(Debug)]
struct Subscription {
    number: u32,
    grant: GrantedOptions,
    text: Box<[u8]>,
}

#[derive(Debug)]
enum Slot {
    Taken(Subscription),
    Free { generation: u32 },
}

/// The slots of the table. Most clients need only one, which is stored inline.
#[derive(Debug)]
enum Slots {
    One(Slot),
    More(Vec<Slot>),
}

impl Default for Slots {
    fn default() -> Self {
        Self::One(Slot::Free { generation: 0 })
    }
}

impl Deref for Slots {
    type Target = [Slot];

    fn deref(&self) -> &[Slot] {
        match self {
            Self::One(slot) => std::slice::from_ref(slot),
            Self::More(slots) => slots,
        }
    }
}

impl DerefMut for Slots {
    fn deref_mut(&mut self) -> &mut [Slot] {
        match self {
            Self::One(slot) => std::slice::from_mut(slot),
            Self::More(slots) => slots,
        }
    }
}

impl Slots {
    /// Appends a free slot.
    fn grow(&mut self) {
        let mut slots = match std::mem::take(self) {
            Self::One(slot) => vec![slot],
            Self::More(slots) => slots,
        };
        slots.push(Slot::Free { generation: 0 });
        *self = Self::More(slots);
    }
}

/// All subscriptions of one client.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    slots: Slots,
    /// Built once the table is too large for a linear search.
    index: Option<Box<Index>>,
}

#[derive(Debug)]
struct Index {
    /// Slots by filter.
    by_filter: HashTable<u32>,
    /// Free slots. Entries can be stale after a restore, so each is checked before use.
    free: Vec<u32>,
}

/// The options with which one delivery is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryOptions {
    pub(crate) qos: Qos,
    pub(crate) retain: bool,
    pub(crate) ids: Vec<SubscriptionId>,
    /// For a stream subscription, its number and the message's offset.
    pub(crate) stream_offset: Option<(u32, broker_api::PartitionOffset)>,
    /// Whether the message comes from a shared subscription, whose other members get it if this
    /// client leaves.
    pub(crate) shared: bool,
}

impl DeliveryOptions {
    /// Returns `true` for QoS 0.
    pub(crate) fn is_unacknowledged(&self) -> bool {
        self.qos == Qos::AtMostOnce
    }
}

/// Hashes a topic name or filter with a fixed seed.
pub(crate) fn hash(text: &[u8]) -> u64 {
    use std::hash::{BuildHasher, Hasher};
    // A client can cause collisions only in its own table, whose size is limited.
    let mut hasher = foldhash::fast::FixedState::default().build_hasher();
    hasher.write(text);
    hasher.finish()
}

impl Subscriptions {
    /// Returns the number of subscriptions.
    pub(crate) fn len(&self) -> usize {
        match &self.index {
            Some(index) => index.by_filter.len(),
            None => self.slots.iter().filter(|slot| matches!(slot, Slot::Taken(_))).count(),
        }
    }

    fn at(&self, slot: u32) -> Option<&Subscription> {
        match self.slots.get(slot as usize)? {
            Slot::Taken(subscription) => Some(subscription),
            Slot::Free { .. } => None,
        }
    }

    fn get(&self, number: u32) -> Option<&Subscription> {
        self.at(number & SLOT_MASK).filter(|subscription| subscription.number == number)
    }

    /// Returns `true` if a subscription with this filter exists.
    pub(crate) fn contains(&self, text: &[u8]) -> bool {
        self.find(text).is_some()
    }

    fn find(&self, text: &[u8]) -> Option<u32> {
        let has_filter = |slot: u32| self.at(slot).is_some_and(|taken| *taken.text == *text);
        match &self.index {
            Some(index) => index.by_filter.find(hash(text), |&slot| has_filter(slot)).copied(),
            None => (0..self.slots.len() as u32).find(|&slot| has_filter(slot)),
        }
    }

    /// Adds a subscription or updates the one with this filter. Returns its number and whether it
    /// is new.
    pub(crate) fn insert(&mut self, text: &[u8], grant: GrantedOptions) -> (u32, bool) {
        if let Some(slot) = self.find(text)
            && let Some(Slot::Taken(found)) = self.slots.get_mut(slot as usize)
        {
            found.grant = grant;
            return (found.number, false);
        }
        let (slot, generation) = self.free_slot();
        let number = generation << SLOT_BITS | slot;
        self.put(slot, Subscription { number, grant, text: text.into() });
        (number, true)
    }

    /// Restores a subscription under its previous number. Returns `false` if the slot or the filter
    /// is already in use.
    pub(crate) fn restore(&mut self, number: u32, text: Box<[u8]>, grant: GrantedOptions) -> bool {
        let slot = number & SLOT_MASK;
        if self.at(slot).is_some() || self.find(&text).is_some() {
            return false;
        }
        while self.slots.len() <= slot as usize {
            if let Some(index) = &mut self.index {
                index.free.push(self.slots.len() as u32);
            }
            self.slots.grow();
        }
        self.put(slot, Subscription { number, grant, text });
        true
    }

    /// Returns a free slot and its generation. The table grows if it has none.
    fn free_slot(&mut self) -> (u32, u32) {
        let free = |slot: u32| match self.slots.get(slot as usize)? {
            Slot::Free { generation } => Some((slot, *generation)),
            Slot::Taken(_) => None,
        };
        let found = match &mut self.index {
            Some(index) => std::iter::from_fn(|| index.free.pop()).find_map(free),
            None => (0..self.slots.len() as u32).find_map(free),
        };
        if let Some(found) = found {
            return found;
        }
        self.slots.grow();
        (self.slots.len() as u32 - 1, 0)
    }

    /// Stores a subscription in a free slot, and updates the index, or builds it once it is needed.
    fn put(&mut self, slot: u32, subscription: Subscription) {
        let hashed = hash(&subscription.text);
        if let Some(target) = self.slots.get_mut(slot as usize) {
            *target = Slot::Taken(subscription);
        }

        let slots = &self.slots;
        if let Some(index) = &mut self.index {
            index.by_filter.insert_unique(hashed, slot, |&slot| Self::slot_hash(slots, slot));
        } else if slots.len() > SCAN_MAX {
            self.index = Some(Box::new(Self::build_index(slots)));
        }
    }

    /// Indexes the taken slots by their filters, and lists the free ones.
    fn build_index(slots: &[Slot]) -> Index {
        let rehash = |&slot: &u32| Self::slot_hash(slots, slot);
        let mut by_filter = HashTable::with_capacity(slots.len());
        let mut free = Vec::new();
        for (slot, content) in (0..).zip(slots.iter()) {
            match content {
                Slot::Taken(_) => {
                    by_filter.insert_unique(rehash(&slot), slot, rehash);
                }
                Slot::Free { .. } => free.push(slot),
            }
        }
        Index { by_filter, free }
    }

    /// Returns the hash of the filter in a slot, or 0 for a free slot, which is never indexed.
    fn slot_hash(slots: &[Slot], slot: u32) -> u64 {
        match slots.get(slot as usize) {
            Some(Slot::Taken(found)) => hash(&found.text),
            Some(Slot::Free { .. }) | None => 0,
        }
    }

    /// Removes the subscription with this filter and returns its number and options.
    pub(crate) fn remove(&mut self, text: &[u8]) -> Option<(u32, GrantedOptions)> {
        let slot = self.find(text)?;
        self.take(slot)
    }

    /// Removes the subscription with this number.
    pub(crate) fn remove_number(&mut self, number: u32) {
        if self.get(number).is_some() {
            self.take(number & SLOT_MASK);
        }
    }

    /// Frees a slot for its next generation, and returns the number and options of its
    /// subscription.
    fn take(&mut self, slot: u32) -> Option<(u32, GrantedOptions)> {
        let found = self.at(slot)?;
        let number = found.number;
        let grant = found.grant;
        let hashed = hash(&found.text);

        if let Some(index) = &mut self.index {
            if let Ok(entry) = index.by_filter.find_entry(hashed, |&other| other == slot) {
                entry.remove();
            }
            index.free.push(slot);
        }

        let generation = (number >> SLOT_BITS).wrapping_add(1) & (u32::MAX >> SLOT_BITS);
        if let Some(target) = self.slots.get_mut(slot as usize) {
            *target = Slot::Free { generation };
        }
        Some((number, grant))
    }

    /// Returns the topic filter of a subscription.
    pub(crate) fn text(&self, number: u32) -> Option<&[u8]> {
        self.get(number).map(|found| &*found.text)
    }

    /// Returns the granted options of a subscription.
    pub(crate) fn grant(&self, number: u32) -> Option<GrantedOptions> {
        self.get(number).map(|found| found.grant)
    }

    /// Merges the options of all subscriptions that a delivery matches, because one packet is sent
    /// for all of them [MQTT-3.3.4-2] [MQTT-3.3.4-4]. Returns `None` if they have all been removed.
    pub(crate) fn delivery_options(&self, delivery: &Delivery) -> Option<DeliveryOptions> {
        self.delivery_options_with(delivery, |_| None)
    }

    /// Merges the options of all subscriptions that match a delivery. For one that a pending
    /// UNSUBSCRIBE has removed from the table, `find_unsubscribed` returns its options and whether
    /// it is shared.
    #[inline(always)]
    pub(crate) fn delivery_options_with(
        &self,
        delivery: &Delivery,
        find_unsubscribed: impl Fn(u32) -> Option<(GrantedOptions, bool)>,
    ) -> Option<DeliveryOptions> {
        let record: &Record = &delivery.message.record;
        let mut highest_qos = None;
        let mut retain = delivery.retained;
        let mut ids = Vec::new();
        // `shared` means that the message can be returned to the group of a shared subscription.
        // That needs a tag, by which the broker identifies an unsettled delivery.
        let has_tag = delivery.tag.is_some();
        let mut shared = false;

        for &number in delivery.matched.as_slice() {
            let grant = if let Some(subscription) = self.get(number) {
                shared |= has_tag && is_shared(&subscription.text);
                subscription.grant
            } else if let Some((grant, was_shared)) = find_unsubscribed(number) {
                shared |= has_tag && was_shared;
                grant
            } else {
                continue;
            };

            highest_qos = highest_qos.max(Some(grant.qos));
            retain |= grant.retain_as_published && record.retain;
            if let Some(id) = grant.id {
                ids.push(id);
            }
        }

        // `highest_qos` is `None` if all matched subscriptions are gone.
        let qos = highest_qos?.min(fields::qos(record.guarantee));
        Some(DeliveryOptions { qos, retain, ids, stream_offset: None, shared })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRANT: GrantedOptions = GrantedOptions {
        qos: Qos::AtLeastOnce,
        retain_as_published: true,
        no_local: false,
        exclusive: false,
        all_partitions: false,
        id: None,
    };

    #[test]
    fn reused_slot_gets_a_new_number() {
        let mut table = Subscriptions::default();
        let (first, new) = table.insert(b"a", GRANT);
        assert!(new);
        assert_eq!(table.insert(b"a", GRANT), (first, false));
        assert_eq!(table.remove(b"a"), Some((first, GRANT)));
        assert_eq!(table.remove(b"a"), None);
        let (second, _) = table.insert(b"b", GRANT);
        assert_ne!(first, second);
        assert_eq!(first & SLOT_MASK, second & SLOT_MASK);
        assert!(table.grant(first).is_none());
        table.remove_number(first);
        assert_eq!(table.len(), 1, "a stale number removes nothing");
    }

    #[test]
    fn large_table_uses_index_and_keeps_restored_numbers() {
        let mut table = Subscriptions::default();
        assert!(table.restore(7 << SLOT_BITS | 3, b"old".as_slice().into(), GRANT));
        assert!(!table.restore(3, b"other".as_slice().into(), GRANT), "the slot is in use");
        let numbers: Vec<_> =
            (0..100u32).map(|i| table.insert(&i.to_be_bytes(), GRANT).0).collect();
        assert_eq!(table.len(), 101);
        for (i, number) in (0..100u32).zip(&numbers) {
            assert_eq!(table.insert(&i.to_be_bytes(), GRANT), (*number, false));
        }
        for (i, number) in (0..100u32).zip(&numbers) {
            assert_eq!(table.remove(&i.to_be_bytes()), Some((*number, GRANT)));
        }
        assert_eq!(table.remove(b"old"), Some((7 << SLOT_BITS | 3, GRANT)));
        assert_eq!(table.len(), 0);
    }

    // covers: [MQTT-4.7.1-1] [MQTT-4.7.1-2] [MQTT-4.8.2-1] [MQTT-4.8.2-2]
    #[test]
    fn topic_filter_parses_and_formats() {
        for text in [
            "a/+/#",
            "#",
            "$share/g/a/#",
            "$share/g//",
            "$queue/a/+",
            "$SYS/#",
            "+",
            "/",
            "$exclusive/a/+",
        ] {
            let parsed = ParsedFilter::read(text.as_bytes()).unwrap();
            let again = ParsedFilter::text(&parsed.filter, parsed.group.as_ref(), parsed.exclusive);
            let again = again.unwrap();
            assert_eq!(&*again, text.as_bytes());
            assert_eq!(parsed.exchange.is_shared(), text != "$SYS/#", "{text}");
            assert_eq!(parsed.group.is_some(), is_shared(text.as_bytes()), "{text}");
        }
        for text in [
            "a#",
            "#/a",
            "a+",
            "$share",
            "$share/",
            "$share/g",
            "$share/g/",
            "$share//a",
            "$share/+/a",
            "$share/#",
            "$queue/",
            "$share/g/$stream/s",
            "$exclusive/$stream/s",
        ] {
            assert_eq!(ParsedFilter::read(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn granted_options_round_trip() {
        let id = SubscriptionId::new(268_435_455);
        for grant in [GRANT, GrantedOptions { qos: Qos::ExactlyOnce, no_local: true, id, ..GRANT }]
        {
            let mut bytes = BytesMut::new();
            grant.write(&mut bytes);
            bytes.put_u8(9);
            assert_eq!(GrantedOptions::read(&bytes), Some((grant, &[9u8][..])));
        }
        assert_eq!(GrantedOptions::read(&[0, 0, 0, 0]), None);
    }
}
