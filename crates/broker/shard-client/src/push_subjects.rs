//! Matches the subjects of push consumers against subscriptions, in both directions (ADR 94).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use broker_api::{ConnId, ShardId, partition_hash};
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

/// The number of subjects per shard that a new subscription is compared with. If more of them begin
/// like its filter, it counts as matching, which only costs an unused copy of the subscription.
const COMPARED_MAX: usize = 64;

/// The approximate memory of a subject in its set, without its bytes.
const ENTRY_BYTES: usize = 2 * size_of::<Bytes>();

/// The subjects of the push consumers outside their tenant's home.
#[derive(Debug, Default)]
pub(crate) struct PushSubjects {
    /// The canonical subjects by tenant and shard. No set is empty.
    subjects: BTreeMap<(u32, ShardId), BTreeSet<Bytes>>,
    bytes: usize,
}

impl PushSubjects {
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }

    /// Records that the push consumers of a tenant on a shard begin or cease to use a subject.
    pub(crate) fn set(&mut self, owner: (u32, ShardId), subject: &Subject, is_used: bool) {
        let subject = subject.as_bytes();
        let subjects = self.subjects.entry(owner).or_default();
        if is_used && subjects.insert(Bytes::copy_from_slice(subject)) {
            self.bytes += ENTRY_BYTES + subject.len();
        } else if !is_used && subjects.remove(subject) {
            self.bytes -= ENTRY_BYTES + subject.len();
        }
        if subjects.is_empty() {
            self.subjects.remove(&owner);
        }
    }

    /// Forgets the subjects of a shard.
    pub(crate) fn clear(&mut self, shard: ShardId) {
        for (_, subjects) in self.subjects.extract_if(.., |(_, owner), _| *owner == shard) {
            self.bytes -= subjects.iter().map(|subject| ENTRY_BYTES + subject.len()).sum::<usize>();
        }
    }

    /// Returns the shards whose push consumers can deliver to a filter.
    pub(crate) fn shards_for(&self, tenant: u32, filter: &Filter) -> Vec<ShardId> {
        let of_tenant = self.subjects.range((tenant, ShardId::META)..=(tenant, ShardId(u16::MAX)));
        let prefix = filter.literal_prefix();
        let has_match = |subjects: &BTreeSet<Bytes>| {
            let rest = subjects.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded));
            let mut candidates =
                rest.take_while(|subject| subject.starts_with(&prefix)).enumerate();
            candidates.any(|(at, subject)| at >= COMPARED_MAX || filter.matches_canonical(subject))
        };
        of_tenant.filter(|(_, all)| has_match(all)).map(|((_, shard), _)| *shard).collect()
    }
}

/// The subscriptions of a worker's connections, by the hash of their tokens before the first wildcard.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionIndex(BTreeSet<(u64, ConnId, u32)>);

impl SubscriptionIndex {
    pub(crate) fn insert(&mut self, filter: &Filter, conn: ConnId, number: u32) {
        self.0.insert((partition_hash(&filter.literal_prefix()), conn, number));
    }

    pub(crate) fn remove(&mut self, filter: &Filter, conn: ConnId, number: u32) {
        self.0.remove(&(partition_hash(&filter.literal_prefix()), conn, number));
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the subscriptions that can match a subject. The caller must compare their filters.
    pub(crate) fn candidates(&self, subject: &Subject) -> impl Iterator<Item = (ConnId, u32)> {
        let text = subject.as_bytes();
        let ends = (0..=text.len())
            .filter(move |at| *at == 0 || matches!(text.get(*at), None | Some(b'/')));
        ends.flat_map(move |end| {
            let hash = partition_hash(&text[..end]);
            let first = (hash, ConnId { worker: 0, slot: 0, generation: 0 }, 0);
            let entries = self.0.range(first..).take_while(move |(owner, ..)| *owner == hash);
            entries.map(|(_, conn, number)| (*conn, *number))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_and_subject_find_each_other() {
        let subject = Filter::nats(b"_INBOX.a.b").unwrap().as_literal().unwrap();
        let conn = ConnId { worker: 0, slot: 1, generation: 0 };
        let shard = ShardId(2);
        let mut subjects = PushSubjects::default();
        subjects.set((7, shard), &subject, true);
        for name in ["_INBOX.a.b", "_INBOX.a.*", "_INBOX.>", ">", "*.a.b", "_INBOX.c.*", "a"] {
            let filter = Filter::nats(name.as_bytes()).unwrap();
            let mut index = SubscriptionIndex::default();
            index.insert(&filter, conn, 1);
            let is_match = filter.matches(&subject);
            assert_eq!(
                index.candidates(&subject).any(|owner| owner == (conn, 1)),
                is_match,
                "{name}"
            );
            assert_eq!(subjects.shards_for(7, &filter) == [shard], is_match, "{name}");
            assert!(subjects.shards_for(8, &filter).is_empty());
        }
        subjects.clear(shard);
        assert_eq!(subjects.memory(), 0);
    }
}
