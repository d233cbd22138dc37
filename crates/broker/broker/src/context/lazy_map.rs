//! A map for the common case of zero or one entry, which then allocates no tree node.

use std::collections::BTreeMap;

/// An ordered map of the size of a pointer, which allocates a [`BTreeMap`] for its second entry.
///
/// Values are boxed, because a `BTreeMap` node reserves space for eleven entries.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct LazyMap<K, V>(Option<Box<Entries<K, V>>>);

#[derive(Debug)]
struct Entries<K, V> {
    /// The entry with the smallest key.
    first: (K, V),
    rest: Option<Box<Tree<K, V>>>,
}

type Tree<K, V> = BTreeMap<K, Box<V>>;
type Parts<'a, K, V> = (Option<(&'a K, &'a V)>, Option<&'a Tree<K, V>>);

impl<K, V> LazyMap<K, V> {
    /// Returns the first entry and the tree of the others.
    fn parts(&self) -> Parts<'_, K, V> {
        match self.0.as_deref() {
            None => (None, None),
            Some(Entries { first, rest }) => (Some((&first.0, &first.1)), rest.as_deref()),
        }
    }

    pub(crate) fn len(&self) -> usize {
        let (first, rest) = self.parts();
        usize::from(first.is_some()) + rest.map_or(0, BTreeMap::len)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Iterates over the entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (first, rest) = self.parts();
        let rest = rest.into_iter().flatten().map(|(key, value)| (key, value.as_ref()));
        first.into_iter().chain(rest)
    }

    /// Iterates mutably over the entries in key order.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let (first, rest) = match self.0.as_deref_mut() {
            None => (None, None),
            Some(Entries { first, rest }) => (Some((&first.0, &mut first.1)), rest.as_deref_mut()),
        };
        let rest = rest.into_iter().flatten().map(|(key, value)| (key, value.as_mut()));
        first.into_iter().chain(rest)
    }

    /// Removes all entries and returns them in key order.
    pub(crate) fn take_all(&mut self) -> Vec<(K, Box<V>)> {
        let Some(entries) = self.0.take() else { return Vec::new() };
        let Entries { first: (key, value), rest } = *entries;
        let mut all = vec![(key, Box::new(value))];
        if let Some(rest) = rest {
            all.extend(*rest);
        }
        all
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Copy + Ord, V> LazyMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(existing) = self.get_mut(&key) {
            return Some(std::mem::replace(existing, value));
        }
        let Some(Entries { first, rest }) = self.0.as_deref_mut() else {
            self.0 = Some(Box::new(Entries { first: (key, value), rest: None }));
            return None;
        };

        let mut entry = (key, value);
        if key < first.0 {
            std::mem::swap(first, &mut entry);
        }
        rest.get_or_insert_default().insert(entry.0, Box::new(entry.1));
        None
    }

    /// Returns the value of a key, inserting the closure's result if there is none.
    pub(crate) fn get_or_insert_with(&mut self, key: K, create: impl FnOnce() -> V) -> &mut V {
        if !self.contains_key(&key) {
            self.insert(key, create());
        }
        self.get_mut(&key).expect("the key was just inserted")
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let Entries { first, rest } = self.0.as_deref_mut()?;
        if first.0 == *key {
            return Some(&mut first.1);
        }
        rest.as_deref_mut()?.get_mut(key).map(Box::as_mut)
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let Entries { first, rest } = self.0.as_deref_mut()?;
        if first.0 != *key {
            return rest.as_deref_mut()?.remove(key).map(|value| *value);
        }

        let (_, removed) = match rest.as_deref_mut().and_then(BTreeMap::pop_first) {
            Some((next_key, next_value)) => std::mem::replace(first, (next_key, *next_value)),
            None => self.0.take()?.first,
        };
        Some(removed)
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let Entries { first, rest } = self.0.as_deref()?;
        if first.0 == *key {
            return Some(&first.1);
        }
        rest.as_deref()?.get(key).map(Box::as_ref)
    }

    /// Iterates over the entries from a key on, in key order.
    pub(crate) fn iter_from(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        let (first, rest) = self.parts();
        let rest = rest.map(|map| map.range(key..)).into_iter().flatten();
        let first = first.filter(|(own, _)| **own >= key).into_iter();
        first.chain(rest.map(|(key, value)| (key, value.as_ref())))
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lazy_map_allocates_a_tree_only_for_a_second_entry() {
        let mut map = LazyMap::default();
        assert_eq!((map.remove(&2), map.iter_mut().count()), (None, 0));
        map.get_or_insert_with(2, || 'a');
        assert_eq!((map.insert(2, 'b'), map.remove(&1)), (Some('a'), None));
        assert!(map.parts().1.is_none() && map.iter_from(3).next().is_none());
        map.insert(1, 'c');
        assert_eq!(map.values().collect::<String>(), "cb");
        assert_eq!((map.remove(&2), map.get(&1), map.len()), (Some('b'), Some(&'c'), 1));
    }

    #[test]
    fn lazy_map_stays_ordered_when_its_first_entry_changes() {
        let mut map = LazyMap::default();
        for (key, value) in [(2, 'b'), (3, 'c'), (1, 'a')] {
            map.insert(key, value);
        }
        for (key, value, left) in [(1, 'a', "bc"), (2, 'b', "c"), (3, 'c', "")] {
            assert_eq!(map.remove(&key), Some(value));
            assert_eq!(map.values().collect::<String>(), left);
        }
        assert!(map.is_empty());
    }
}
