//! Selects the first items of a list in any order, with memory for only those items.

use std::collections::BTreeMap;

/// The items with the lowest keys among those that were offered. Keys must be unique.
#[derive(Debug)]
pub struct Ranking<K, T> {
    best: BTreeMap<K, T>,
    capacity: usize,
}

impl<K: Ord, T> Ranking<K, T> {
    /// Creates a ranking that keeps at most `capacity` items.
    pub fn new(capacity: usize) -> Self {
        Self { best: BTreeMap::new(), capacity }
    }

    /// Returns `true` if an item with this key would be kept for now.
    pub fn admits(&self, key: &K) -> bool {
        self.best.len() < self.capacity
            || self.best.last_key_value().is_some_and(|(last, _)| key < last)
    }

    /// Adds an item, and drops the last one if there are too many.
    pub fn offer(&mut self, key: K, item: T) {
        if self.admits(&key) {
            self.best.insert(key, item);
        }
        if self.best.len() > self.capacity {
            self.best.pop_last();
        }
    }

    /// Returns the items in the order of their keys.
    pub fn into_items(self) -> Vec<T> {
        self.best.into_values().collect()
    }
}
