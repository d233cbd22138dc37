//! A sorted set whose clones take constant time, for the subscribers of one filter (ADR 49).
//!
//! The items are stored in chunks that clones share. The first change after a clone copies the
//! list of chunks, and each change copies at most two chunks.

use std::sync::Arc;

/// Maximum number of items per chunk.
const CHUNK_ITEMS: usize = 512;

/// A sorted set. A clone is a snapshot, which later changes do not affect.
#[derive(Debug)]
pub struct SortedSet<T> {
    /// No chunk is empty.
    chunks: Arc<Vec<Arc<Vec<T>>>>,
    len: usize,
}

impl<T> Clone for SortedSet<T> {
    fn clone(&self) -> Self {
        Self { chunks: self.chunks.clone(), len: self.len }
    }
}

impl<T> SortedSet<T> {
    /// Returns the number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the items in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// Iterates over the items that follow those for which `is_skipped` holds, which must be the
    /// lowest ones. The start is found in logarithmic time.
    pub fn iter_from<F: Fn(&T) -> bool>(
        &self,
        is_skipped: F,
    ) -> impl Iterator<Item = &T> + use<'_, T, F> {
        let skipped_chunks =
            self.chunks.partition_point(|chunk| chunk.last().is_some_and(&is_skipped));
        let mut chunks = self.chunks[skipped_chunks..].iter();
        let first: &[T] = match chunks.next() {
            Some(chunk) => &chunk[chunk.partition_point(&is_skipped)..],
            None => &[],
        };
        first.iter().chain(chunks.flat_map(|chunk| chunk.iter()))
    }
}

impl<T: Ord + Clone> SortedSet<T> {
    /// Inserts an item. Returns `false` if it is already present.
    pub(crate) fn insert(&mut self, item: T) -> bool {
        let (chunk_index, Err(index)) = self.search(&item) else { return false };
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunks.is_empty() {
            chunks.push(Arc::default());
        }

        let chunk = Arc::make_mut(&mut chunks[chunk_index]);
        chunk.insert(index, item);
        if chunk.len() >= CHUNK_ITEMS {
            let upper = chunk.split_off(CHUNK_ITEMS / 2);
            chunk.shrink_to_fit();
            chunks.insert(chunk_index + 1, Arc::new(upper));
        }
        self.len += 1;
        true
    }

    /// Removes an item. Returns `false` if it is not present.
    pub(crate) fn remove(&mut self, item: &T) -> bool {
        let (chunk_index, Ok(index)) = self.search(item) else { return false };
        let chunks = Arc::make_mut(&mut self.chunks);
        Arc::make_mut(&mut chunks[chunk_index]).remove(index);
        self.len -= 1;

        // Sparse chunks are merged or shrunk, so that the memory falls with the number of items.
        let len = chunks[chunk_index].len();
        let next_index = chunk_index + 1;
        if len == 0 {
            chunks.remove(chunk_index);
        } else if chunks.get(next_index).is_some_and(|next| len + next.len() <= CHUNK_ITEMS / 2) {
            let next = Arc::unwrap_or_clone(chunks.remove(next_index));
            Arc::make_mut(&mut chunks[chunk_index]).extend(next);
        } else if len < chunks[chunk_index].capacity() / 4 {
            Arc::make_mut(&mut chunks[chunk_index]).shrink_to(2 * len);
        }
        true
    }

    /// Returns the chunk to which an item belongs, and the result of a binary search in it.
    fn search(&self, item: &T) -> (usize, Result<usize, usize>) {
        let at = self.chunks.partition_point(|chunk| chunk[0] <= *item).saturating_sub(1);
        (at, self.chunks.get(at).map_or(Err(0), |chunk| chunk.binary_search(item)))
    }
}

impl<T: Ord + Clone> FromIterator<T> for SortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut items = Vec::from_iter(items);
        items.sort_unstable();
        items.dedup();
        let chunks = items.chunks(CHUNK_ITEMS / 2).map(|chunk| Arc::new(chunk.to_vec())).collect();
        Self { chunks: Arc::new(chunks), len: items.len() }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn sorted_set_matches_reference_set_while_it_grows_and_shrinks() {
        let mut set = SortedSet::from_iter([]);
        let mut model = BTreeSet::new();
        for step in 0..30_000_u32 {
            let item = step.wrapping_mul(2_654_435_761) % 4_001;
            if step < 10_000 && step % 5 != 0 {
                assert_eq!(set.insert(item), model.insert(item));
            } else {
                assert_eq!(set.remove(&item), model.remove(&item));
            }
            if step % 500 == 0 {
                assert!(set.iter().eq(&model) && set.len() == model.len());
                assert!(set.iter_from(|other| *other < item).eq(model.range(item..)));
            }
        }
    }

    #[test]
    fn change_after_snapshot_copies_one_chunk() {
        let mut set = SortedSet::from_iter(0..20_000);
        let snapshot = set.clone();
        set.remove(&777);
        assert!(snapshot.iter().copied().eq(0..20_000));
        assert_eq!(set.chunks.iter().filter(|chunk| Arc::strong_count(chunk) == 1).count(), 1);
    }
}
