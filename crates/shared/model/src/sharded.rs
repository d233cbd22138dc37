//! Hash tables whose growth takes bounded time (ADR 49).
//!
//! An ordinary table moves all entries when it doubles, which takes over 100 ms for a million of
//! them. These tables consist of shards, and grow by splitting one shard at a time (linear hashing,
//! Litwin 1980). A table with up to [`SHARD_ENTRIES`] entries is a single ordinary table.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};

use hashbrown::{DefaultHashBuilder, HashTable};

/// The average number of entries per shard. A shard that has yet to be split has up to twice that.
pub const SHARD_ENTRIES: usize = 1_024;

/// A table whose caller supplies the hashes, like [`HashTable`].
#[derive(Debug, smart_default::SmartDefault)]
pub struct ShardedTable<T> {
    shards: Vec<HashTable<T>>,
    len: usize,
}

impl<T> ShardedTable<T> {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if the table has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the entry with this hash for which `is_match` holds.
    #[inline]
    pub fn find(&self, hash: u64, is_match: impl FnMut(&T) -> bool) -> Option<&T> {
        self.shards.get(self.shard_of(hash))?.find(hash, is_match)
    }

    /// Like [`Self::find`], for changes that keep the hash.
    #[inline]
    pub fn find_mut(&mut self, hash: u64, is_match: impl FnMut(&T) -> bool) -> Option<&mut T> {
        let shard = self.shard_of(hash);
        self.shards.get_mut(shard)?.find_mut(hash, is_match)
    }

    /// Returns the matching entry, which `create` supplies if there is none. `hasher` returns the
    /// hash of any entry.
    pub fn find_or_insert(
        &mut self,
        hash: u64,
        is_match: impl FnMut(&T) -> bool,
        hasher: impl Fn(&T) -> u64,
        create: impl FnOnce() -> T,
    ) -> &mut T {
        if self.len >= self.shards.len() * SHARD_ENTRIES {
            self.add_shard(&hasher);
        }

        let shard = self.shard_of(hash);
        let entry = self.shards[shard].entry(hash, is_match, hasher).or_insert_with(|| {
            self.len += 1;
            create()
        });
        entry.into_mut()
    }

    /// Removes the matching entry, and shrinks its shard if that is mostly empty.
    pub fn remove(
        &mut self,
        hash: u64,
        is_match: impl FnMut(&T) -> bool,
        hasher: impl Fn(&T) -> u64,
    ) -> Option<T> {
        let shard = self.shard_of(hash);
        let shard = self.shards.get_mut(shard)?;
        let (entry, _) = shard.find_entry(hash, is_match).ok()?.remove();
        self.len -= 1;

        if self.len == 0 {
            self.shards = Vec::new();
        } else if shard.capacity() > 16 && shard.len() < shard.capacity() / 4 {
            shard.shrink_to(shard.len() * 2, hasher);
        }
        Some(entry)
    }

    /// Removes all entries and returns them.
    pub fn take_all(&mut self) -> Vec<T> {
        std::mem::take(self).shards.into_iter().flatten().collect()
    }

    /// Iterates over the entries in unspecified order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.shards.iter().flatten()
    }

    /// Selects a shard by bits of the hash that the shards themselves do not use.
    #[inline]
    fn shard_of(&self, hash: u64) -> usize {
        let mask = self.shards.len().next_power_of_two() - 1;
        let shard = (hash >> 32) as usize & mask;
        // The entries of a shard that does not exist yet are in the one that it will split from.
        if shard < self.shards.len() { shard } else { shard & (mask >> 1) }
    }

    /// Appends a shard, which takes about half of the entries of one other shard.
    #[cold]
    fn add_shard(&mut self, hasher: &impl Fn(&T) -> u64) {
        let new = self.shards.len();
        if new == 0 {
            self.shards = vec![HashTable::new()];
            return;
        }

        // The index of the shard to split is the new index without its highest bit.
        let source = new - (1 << new.ilog2());
        let half = self.shards[source].len() / 2;
        let entries = std::mem::replace(&mut self.shards[source], HashTable::with_capacity(half));
        self.shards.push(HashTable::with_capacity(half));

        for entry in entries {
            let hash = hasher(&entry);
            let shard = self.shard_of(hash);
            self.shards[shard].insert_unique(hash, entry, hasher);
        }
    }
}

/// A map with the most common methods of a `HashMap`.
#[derive(Debug)]
pub struct ShardedMap<K, V, S = DefaultHashBuilder> {
    table: ShardedTable<(K, V)>,
    hasher: S,
}

impl<K, V, S: Default> Default for ShardedMap<K, V, S> {
    fn default() -> Self {
        Self::with_hasher(S::default())
    }
}

impl<K, V, S> ShardedMap<K, V, S> {
    /// Creates an empty map.
    pub fn with_hasher(hasher: S) -> Self {
        Self { table: ShardedTable::default(), hasher }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns `true` if the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Iterates over the entries in unspecified order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.table.iter().map(|(key, value)| (key, value))
    }

    /// Iterates over the entries in unspecified order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.table.shards.iter_mut().flatten().map(|(key, value)| (&*key, value))
    }

    /// Iterates over the values in unspecified order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Iterates over the values in unspecified order.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    /// Iterates over one shard, or returns `None` after the last one.
    ///
    /// Entries move only to higher shards. A scan in ascending order therefore sees every entry
    /// that exists throughout, even if the map changes between shards. It can see one again.
    pub fn shard(&self, index: usize) -> Option<impl Iterator<Item = (&K, &V)>> {
        Some(self.table.shards.get(index)?.iter().map(|(key, value)| (key, value)))
    }
}

impl<K: Hash + Eq, V, S: BuildHasher> ShardedMap<K, V, S> {
    /// Returns the value of a key.
    #[inline]
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        if self.is_empty() {
            return None;
        }
        Some(&self.table.find(self.hasher.hash_one(key), |entry| entry.0.borrow() == key)?.1)
    }

    /// Returns the value of a key.
    #[inline]
    pub fn get_mut<Q: Hash + Eq + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let hash = self.hasher.hash_one(key);
        Some(&mut self.table.find_mut(hash, |entry| entry.0.borrow() == key)?.1)
    }

    /// Returns `true` if the key has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the value of a key. If there is none, `create` supplies the owned key and the value.
    pub fn get_or_insert_with<Q: Hash + Eq + ?Sized>(
        &mut self,
        key: &Q,
        create: impl FnOnce() -> (K, V),
    ) -> &mut V
    where
        K: Borrow<Q>,
    {
        let Self { table, hasher } = self;
        let is_match = |entry: &(K, V)| entry.0.borrow() == key;
        let rehash = |entry: &(K, V)| hasher.hash_one(&entry.0);
        &mut table.find_or_insert(hasher.hash_one(key), is_match, rehash, create).1
    }

    /// Sets the value of a key and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(before) = self.get_mut(&key) {
            return Some(std::mem::replace(before, value));
        }
        let Self { table, hasher } = self;
        let rehash = |entry: &(K, V)| hasher.hash_one(&entry.0);
        table.find_or_insert(hasher.hash_one(&key), |_| false, rehash, || (key, value));
        None
    }

    /// Removes a key and returns its value.
    pub fn remove<Q: Hash + Eq + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Self { table, hasher } = self;
        let rehash = |entry: &(K, V)| hasher.hash_one(&entry.0);
        Some(table.remove(hasher.hash_one(key), |entry| entry.0.borrow() == key, rehash)?.1)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use foldhash::fast::FixedState;

    use super::*;

    #[test]
    fn insert_and_remove_rehash_a_bounded_number_of_entries() {
        let state = FixedState::with_seed(7);
        let rehashed = Cell::new(0);
        let hasher = |entry: &u32| {
            rehashed.set(rehashed.get() + 1);
            state.hash_one(entry)
        };
        let mut table = ShardedTable::default();
        for key in 0..50_000_u32 {
            table.find_or_insert(state.hash_one(key), |entry| *entry == key, hasher, || key);
            assert!(rehashed.take() <= 5 * SHARD_ENTRIES, "insert {key}");
        }
        for key in 0..50_000_u32 {
            assert_eq!(table.remove(state.hash_one(key), |entry| *entry == key, hasher), Some(key));
            assert!(rehashed.take() <= SHARD_ENTRIES, "remove {key}");
        }
        assert!(table.is_empty());
    }

    #[test]
    fn scan_by_shard_sees_all_old_entries_while_the_map_grows() {
        let mut map = ShardedMap::<u32, u32>::default();
        (0..5_000).for_each(|key| assert_eq!(map.insert(key, key), None));
        let mut seen = vec![false; 5_000];
        let mut shard = 0;
        let mut new_keys = 5_000..20_000;
        while let Some(keys) = map.shard(shard).map(|all| all.map(|e| *e.0).collect::<Vec<_>>()) {
            keys.into_iter().filter(|key| *key < 5_000).for_each(|key| seen[key as usize] = true);
            new_keys.by_ref().take(3_000).for_each(|key| assert_eq!(map.insert(key, key), None));
            shard += 1;
        }
        assert!(seen.iter().all(|seen| *seen));
        assert!((0..20_000).all(|key| map.get(&key) == Some(&key)));
        assert_eq!((map.insert(7, 0), map.len()), (Some(7), 20_000));
    }
}
