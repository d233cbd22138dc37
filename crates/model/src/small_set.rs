//! The set of items stored under one filter.
//!
//! Most filters have a single subscriber, which is stored inline. Some have very many, so removal
//! takes constant time: otherwise a mass disconnect would take quadratic time. Insertion order is
//! not preserved.

use std::hash::{BuildHasher, Hash};

use foldhash::fast::FixedState;
use hashbrown::HashTable;

/// Maximum number of items that are searched linearly. Larger sets use a hash index.
const LINEAR_ITEMS_MAX: usize = 16;

/// A set whose representation depends on its size.
#[derive(Debug)]
pub(crate) enum SmallSet<T> {
    None,
    One(T),
    Few(Vec<T>),
    Many(Box<IndexedSet<T>>),
}

/// A vector of items with a hash index of their positions.
#[derive(Debug)]
pub(crate) struct IndexedSet<T> {
    items: Vec<T>,
    indices: HashTable<u32>,
}

impl<T: Eq + Hash> SmallSet<T> {
    /// Inserts an item. Returns `false` if it is already present.
    pub(crate) fn insert(&mut self, item: T, hasher: &FixedState) -> bool {
        if let Self::Many(indexed) = self {
            return indexed.insert(item, hasher);
        }
        if self.as_slice().contains(&item) {
            return false;
        }
        *self = match std::mem::replace(self, Self::None) {
            Self::None => Self::One(item),
            Self::One(one) => Self::Few(vec![one, item]),
            Self::Few(mut items) if items.len() < LINEAR_ITEMS_MAX => {
                items.push(item);
                Self::Few(items)
            }
            Self::Few(items) => {
                let mut indexed = IndexedSet { items: Vec::new(), indices: HashTable::new() };
                for item in items.into_iter().chain([item]) {
                    indexed.insert(item, hasher);
                }
                Self::Many(Box::new(indexed))
            }
            Self::Many(indexed) => Self::Many(indexed),
        };
        true
    }

    /// Removes an item. Returns `false` if it is not present.
    pub(crate) fn remove(&mut self, item: &T, hasher: &FixedState) -> bool {
        match self {
            Self::None => false,
            Self::One(one) => {
                let found = one == item;
                if found {
                    *self = Self::None;
                }
                found
            }
            Self::Few(items) => {
                let Some(at) = items.iter().position(|other| other == item) else { return false };
                items.swap_remove(at);
                if items.len() == 1
                    && let Some(last) = items.pop()
                {
                    *self = Self::One(last);
                } else if items.len() <= items.capacity() / 4 {
                    items.shrink_to_fit();
                }
                true
            }
            Self::Many(indexed) => {
                let found = indexed.remove(item, hasher);
                if found && indexed.items.len() <= LINEAR_ITEMS_MAX / 2 {
                    *self = Self::Few(std::mem::take(&mut indexed.items));
                }
                found
            }
        }
    }
}

impl<T> SmallSet<T> {
    /// Returns `true` if the set is empty.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Returns the items in unspecified order.
    pub(crate) fn as_slice(&self) -> &[T] {
        match self {
            Self::None => &[],
            Self::One(one) => std::slice::from_ref(one),
            Self::Few(items) => items,
            Self::Many(indexed) => &indexed.items,
        }
    }
}

impl<T: Eq + Hash> IndexedSet<T> {
    fn insert(&mut self, item: T, hasher: &FixedState) -> bool {
        let Self { items, indices } = self;
        let hash = hasher.hash_one(&item);
        if indices.find(hash, |&at| items.get(at as usize) == Some(&item)).is_some() {
            return false;
        }
        let index = u32::try_from(items.len()).expect("four billion items do not fit in memory");
        items.push(item);
        indices.insert_unique(hash, index, |&at| hasher.hash_one(&items[at as usize]));
        true
    }

    fn remove(&mut self, item: &T, hasher: &FixedState) -> bool {
        let Self { items, indices } = self;
        let hash = hasher.hash_one(item);
        let Ok(entry) = indices.find_entry(hash, |&at| items.get(at as usize) == Some(item)) else {
            return false;
        };
        let (index, _) = entry.remove();
        items.swap_remove(index as usize);
        // The last item has moved into the gap.
        if let Some(moved) = items.get(index as usize) {
            let old = items.len();
            let hash = hasher.hash_one(moved);
            if let Some(at) = indices.find_mut(hash, |&at| at as usize == old) {
                *at = index;
            }
        }
        if items.len() < items.capacity() / 4 {
            items.shrink_to(items.len() * 2);
            indices.shrink_to(items.len() * 2, |&at| hasher.hash_one(&items[at as usize]));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn small_set_matches_reference_set_at_every_size(
            steps in prop::collection::vec((any::<bool>(), 0_u8..40), 0..400),
        ) {
            let hasher = FixedState::with_seed(7);
            let (mut members, mut model) = (SmallSet::None, BTreeSet::new());
            for (add, item) in steps {
                if add {
                    prop_assert_eq!(members.insert(item, &hasher), model.insert(item));
                } else {
                    prop_assert_eq!(members.remove(&item, &hasher), model.remove(&item));
                }
                prop_assert_eq!(members.is_empty(), model.is_empty());
                let items: BTreeSet<_> = members.as_slice().iter().copied().collect();
                prop_assert_eq!(items.len(), members.as_slice().len());
                prop_assert_eq!(&items, &model);
            }
        }
    }

    #[test]
    fn small_set_grows_and_shrinks_in_constant_time_per_item() {
        let hasher = FixedState::with_seed(7);
        let mut members = SmallSet::None;
        for item in 0..100_000_u32 {
            assert!(members.insert(item, &hasher));
        }
        for item in 0..100_000_u32 {
            assert!(members.remove(&item, &hasher));
        }
        assert!(members.is_empty());
    }
}
