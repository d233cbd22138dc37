//! A map for the common case of zero or one entry, which then allocates no tree node.

use std::collections::BTreeMap;

/// An ordered map that becomes a [`BTreeMap`] with its second entry.
///
/// Values are boxed, because a `BTreeMap` node reserves space for eleven entries.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct LazyMap<K, V>(#[default(Entries::None)] Entries<K, V>);

#[derive(Debug)]
enum Entries<K, V> {
    None,
    One(Box<(K, V)>),
    Many(Box<Tree<K, V>>),
}

type Tree<K, V> = BTreeMap<K, Box<V>>;
type Parts<'a, K, V> = (Option<(&'a K, &'a V)>, Option<&'a Tree<K, V>>);

impl<K, V> LazyMap<K, V> {
    /// Returns the single entry, or the tree.
    fn parts(&self) -> Parts<'_, K, V> {
        match &self.0 {
            Entries::None => (None, None),
            Entries::One(one) => (Some((&one.0, &one.1)), None),
            Entries::Many(many) => (None, Some(many)),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Entries::None => 0,
            Entries::One(_) => 1,
            Entries::Many(many) => many.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (one, many) = self.parts();
        one.into_iter().chain(many.into_iter().flatten().map(|(key, value)| (key, value.as_ref())))
    }

    /// Iterates mutably over the entries in key order.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let (one, many) = match &mut self.0 {
            Entries::None => (None, None),
            Entries::One(one) => (Some((&one.0, &mut one.1)), None),
            Entries::Many(many) => (None, Some(many.iter_mut())),
        };
        one.into_iter().chain(many.into_iter().flatten().map(|(key, value)| (key, value.as_mut())))
    }

    /// Removes all entries and returns them in key order.
    pub(crate) fn take_all(&mut self) -> Vec<(K, Box<V>)> {
        match std::mem::replace(&mut self.0, Entries::None) {
            Entries::None => Vec::new(),
            Entries::One(one) => vec![(one.0, Box::new(one.1))],
            Entries::Many(many) => many.into_iter().collect(),
        }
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
        match &mut self.0 {
            Entries::None => self.0 = Entries::One(Box::new((key, value))),
            Entries::One(_) => {
                let both = self.take_all().into_iter().chain([(key, Box::new(value))]);
                self.0 = Entries::Many(Box::new(both.collect()));
            }
            Entries::Many(many) => drop(many.insert(key, Box::new(value))),
        }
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
        match &mut self.0 {
            Entries::None => None,
            Entries::One(one) => (one.0 == *key).then_some(&mut one.1),
            Entries::Many(many) => many.get_mut(key).map(Box::as_mut),
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        match &mut self.0 {
            Entries::Many(many) => many.remove(key).map(|value| *value),
            Entries::One(one) if one.0 == *key => self.take_all().pop().map(|(_, value)| *value),
            Entries::None | Entries::One(_) => None,
        }
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        match self.parts() {
            (Some((own, value)), _) => (own == key).then_some(value),
            (None, many) => many?.get(key).map(Box::as_ref),
        }
    }

    /// Iterates over the entries from a key on, in key order.
    pub(crate) fn iter_from(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        let (one, many) = self.parts();
        let many = many.map(|map| map.range(key..)).into_iter().flatten();
        let one = one.filter(|(own, _)| **own >= key).into_iter();
        one.chain(many.map(|(key, value)| (key, value.as_ref())))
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
        assert!(matches!(map.0, Entries::One(_)) && map.iter_from(3).next().is_none());
        map.insert(1, 'c');
        assert_eq!(map.values().collect::<String>(), "cb");
        assert_eq!((map.remove(&2), map.get(&1), map.len()), (Some('b'), Some(&'c'), 1));
    }
}
