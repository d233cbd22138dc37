//! The set of items stored under one filter.
//!
//! Most filters have a single subscriber, which is stored inline. Some have very many, which are
//! kept in a [`SortedSet`].

use crate::index::Items;
use crate::sorted_set::SortedSet;

/// Maximum number of items that are searched linearly.
const LINEAR_ITEMS_MAX: usize = 16;

/// A set whose representation depends on its size.
#[derive(Debug)]
pub(crate) enum SmallSet<T> {
    None,
    One(T),
    Few(Vec<T>),
    Many(SortedSet<T>),
}

impl<T: Ord + Clone> SmallSet<T> {
    /// Inserts an item. Returns `false` if it is already present.
    pub(crate) fn insert(&mut self, item: T) -> bool {
        match self {
            Self::Many(set) => return set.insert(item),
            Self::One(one) if *one == item => return false,
            Self::Few(items) if items.contains(&item) => return false,
            Self::None | Self::One(_) | Self::Few(_) => {}
        }

        *self = match std::mem::replace(self, Self::None) {
            Self::None => Self::One(item),
            Self::One(one) => Self::Few(vec![one, item]),
            Self::Few(mut items) if items.len() < LINEAR_ITEMS_MAX => {
                items.push(item);
                Self::Few(items)
            }
            Self::Few(items) => Self::Many(items.into_iter().chain([item]).collect()),
            Self::Many(set) => Self::Many(set),
        };
        true
    }

    /// Removes an item. Returns `false` if it is not present.
    pub(crate) fn remove(&mut self, item: &T) -> bool {
        match self {
            Self::None => false,
            Self::One(only) => {
                if only != item {
                    return false;
                }
                *self = Self::None;
                true
            }
            Self::Few(items) => {
                let Some(index) = items.iter().position(|other| other == item) else {
                    return false;
                };
                items.swap_remove(index);

                if items.len() == 1
                    && let Some(last) = items.pop()
                {
                    *self = Self::One(last);
                } else if items.len() <= items.capacity() / 4 {
                    items.shrink_to_fit();
                }
                true
            }
            Self::Many(set) => {
                let is_removed = set.remove(item);
                // The threshold is lower than in `insert`, so the representations do not alternate.
                if set.len() <= LINEAR_ITEMS_MAX / 2 {
                    *self = Self::Few(set.iter().cloned().collect());
                }
                is_removed
            }
        }
    }
}

impl<T> SmallSet<T> {
    /// Returns `true` if the set is empty.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Passes the items to `report`, unless there are none.
    #[inline]
    pub(crate) fn report<'a>(&'a self, report: &mut impl FnMut(Items<'a, T>)) {
        match self {
            Self::None => {}
            Self::One(one) => report(Items::Few(std::slice::from_ref(one))),
            Self::Few(items) => report(Items::Few(items)),
            Self::Many(set) => report(Items::Many(set)),
        }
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
            let mut members = SmallSet::None;
            let mut model = BTreeSet::new();
            for (add, item) in steps {
                if add {
                    prop_assert_eq!(members.insert(item), model.insert(item));
                } else {
                    prop_assert_eq!(members.remove(&item), model.remove(&item));
                }
                prop_assert_eq!(members.is_empty(), model.is_empty());
                let mut items = Vec::new();
                members.report(&mut |all| all.for_each(|item| items.push(*item)));
                items.sort_unstable();
                prop_assert!(items.iter().eq(&model));
            }
        }
    }

    #[test]
    fn small_set_grows_and_shrinks_by_many_items() {
        let mut members = SmallSet::None;
        for item in 0..100_000_u32 {
            assert!(members.insert(item));
        }
        for item in 0..100_000_u32 {
            assert!(members.remove(&item));
        }
        assert!(members.is_empty());
    }
}
