//! A map for the common case of zero or one entry. It takes one word until the first insert.

use std::collections::BTreeMap;

/// A [`BTreeMap`] that is allocated on the first insert. Lookups and removals never allocate it.
///
/// Values are boxed, because a `BTreeMap` node reserves space for eleven entries.
#[derive(Debug)]
#[expect(clippy::box_collection, reason = "an unboxed map takes three words even when it is empty")]
pub(crate) struct LazyMap<K, V>(Option<Box<BTreeMap<K, Box<V>>>>);

impl<K, V> LazyMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |map| map.len())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().flat_map(|map| map.iter()).map(|(key, value)| (key, value.as_ref()))
    }

    /// Iterates mutably over the entries in key order.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.0.iter_mut().flat_map(|map| map.iter_mut()).map(|(key, value)| (key, value.as_mut()))
    }

    /// Removes all entries and returns them in key order.
    pub(crate) fn take_all(&mut self) -> Vec<(K, Box<V>)> {
        self.0.take().into_iter().flat_map(|map| *map).collect()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Ord, V> LazyMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let old = self.0.get_or_insert_default().insert(key, Box::new(value));
        old.map(|old| *old)
    }

    /// Returns the value of a key, inserting the closure's result if there is none.
    pub(crate) fn get_or_insert_with(&mut self, key: K, create: impl FnOnce() -> V) -> &mut V {
        self.0.get_or_insert_default().entry(key).or_insert_with(|| Box::new(create()))
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.as_mut()?.get_mut(key).map(Box::as_mut)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.0.as_mut()?.remove(key).map(|value| *value)
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.0.as_ref()?.get(key).map(Box::as_ref)
    }

    /// Iterates over the entries from a key on, in key order.
    pub(crate) fn iter_from(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        let entries = self.0.as_ref().map(|map| map.range(key..)).into_iter().flatten();
        entries.map(|(key, value)| (key, value.as_ref()))
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }
}

impl<K, V> Default for LazyMap<K, V> {
    fn default() -> Self {
        Self(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lazy_map_allocates_only_on_insert() {
        let mut map = LazyMap::default();
        assert_eq!(map.remove(&1), None);
        assert_eq!(map.get_mut(&1), None);
        assert_eq!(map.iter_mut().count(), 0);
        assert!(map.0.is_none() && map.is_empty());
        map.get_or_insert_with(1, || 'a');
        assert_eq!((map.insert(1, 'b'), map.get(&1)), (Some('a'), Some(&'b')));
        assert_eq!(map.remove(&1), Some('b'));
    }
}
