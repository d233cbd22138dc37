//! The ready messages of one priority. Only the next ones are ordinary entries; the others are
//! packed into a few bytes each (ADR 72).
//!
//! ```text
//! pop <- front: entries <- chunks: packed <- back: entries <- push
//! packed entry  [mask: u8]([difference: zigzag varint])*
//! ```
//!
//! The mask has a bit for each field that differs from its predicted value.

use std::collections::VecDeque;
use std::sync::Arc;

use broker_api::Message;
use model::packed::{put_varint, take_varint};

use super::entry::{EntryFields, QueueEntry};

/// The minimum number of entries in the front while others are packed.
pub(super) const WINDOW_ENTRIES: usize = 1024;
/// The number of entries that are packed together.
const CHUNK_ENTRIES: usize = 256;
/// The usual increase of each field from one entry to the next.
const STEPS: EntryFields = [1, 1, 0, 1, 0, 0, 0, 0];

/// Maps a wrapping difference to a number that is small if the difference is near zero.
#[inline]
fn encode_zigzag(difference: u64) -> u64 {
    let sign = (difference.cast_signed() >> 63).cast_unsigned();
    difference << 1 ^ sign
}

/// Reverses [`encode_zigzag`].
#[inline]
fn decode_zigzag(zigzag: u64) -> u64 {
    zigzag >> 1 ^ (zigzag & 1).wrapping_neg()
}

#[derive(Clone, Debug)]
struct Chunk {
    bytes: Box<[u8]>,
    /// The messages that are in memory, with the indexes of their entries.
    messages: Vec<(usize, Arc<Message>)>,
    /// The lowest and the highest offset of the stored records, in any log.
    offsets: (u64, u64),
    /// The order of the last entry.
    last_order: u64,
}

impl Chunk {
    /// Packs entries in the format that the module describes. Messages that are in memory are kept
    /// separately, each with the index of its entry.
    fn pack(entries: impl Iterator<Item = QueueEntry>) -> Self {
        let mut bytes = Vec::new();
        let mut messages = Vec::new();
        let mut previous = EntryFields::default();
        let mut lowest_offset = u64::MAX;
        let mut highest_offset = 0;
        for (index, entry) in entries.enumerate() {
            if let Some((_, offset)) = entry.stored_at() {
                lowest_offset = offset.min(lowest_offset);
                highest_offset = offset.max(highest_offset);
            }
            let (fields, message) = entry.into_parts();
            if let Some(message) = message {
                messages.push((index, message));
            }

            put_differences(&mut bytes, &previous, &fields);
            previous = fields;
        }

        let [last_order, ..] = previous;
        let offsets = (lowest_offset, highest_offset);
        Self { bytes: bytes.as_slice().into(), messages, offsets, last_order }
    }

    fn entries(&self) -> VecDeque<QueueEntry> {
        let mut entries = VecDeque::with_capacity(CHUNK_ENTRIES);
        self.clone().unpack(&mut entries);
        entries
    }

    fn unpack(self, entries: &mut VecDeque<QueueEntry>) {
        let mut bytes = &self.bytes[..];
        let mut messages = self.messages.into_iter().peekable();
        let mut fields = EntryFields::default();
        let mut index = 0;
        while let Some(mask) = bytes.split_off_first() {
            for (bit, field) in fields.iter_mut().enumerate() {
                let zigzag = if mask >> bit & 1 == 1 { take_varint(&mut bytes) } else { 0 };
                let difference = decode_zigzag(zigzag);
                *field = field.wrapping_add(STEPS[bit]).wrapping_add(difference);
            }
            let message = messages.next_if(|(at, _)| *at == index).map(|(_, message)| message);
            entries.push_back(QueueEntry::from_parts(fields, message));
            index += 1;
        }
    }

    /// Returns the bytes that the chunk saves over ordinary entries.
    fn saved_bytes(&self) -> usize {
        let own = 2 * size_of::<Self>() + self.bytes.len() + size_of_val(&self.messages[..]);
        (CHUNK_ENTRIES * size_of::<QueueEntry>()).saturating_sub(own)
    }
}

/// Appends a mask of the fields that differ from their prediction, and then the differences. A
/// field is predicted to be that of the previous entry plus a fixed step.
#[inline]
fn put_differences(bytes: &mut Vec<u8>, previous: &EntryFields, fields: &EntryFields) {
    let mask_index = bytes.len();
    bytes.push(0);
    for (bit, field) in fields.iter().enumerate() {
        let predicted = previous[bit].wrapping_add(STEPS[bit]);
        let difference = field.wrapping_sub(predicted);
        if difference != 0 {
            bytes[mask_index] |= 1 << bit;
            put_varint(bytes, encode_zigzag(difference));
        }
    }
}

/// The entries behind the front.
#[derive(Debug, Default)]
struct Tail {
    chunks: VecDeque<Chunk>,
    back: Vec<QueueEntry>,
    saved_bytes: usize,
}

impl Tail {
    fn remove(&mut self, order: u64) -> Option<QueueEntry> {
        let has_order = |entry: &QueueEntry| entry.order == order;
        let index = self.chunks.partition_point(|chunk| chunk.last_order < order);
        let Some(mut entries) = self.chunks.get(index).map(Chunk::entries) else {
            return Some(self.back.remove(self.back.iter().position(has_order)?));
        };
        let entry = entries.remove(entries.iter().position(has_order)?);

        self.saved_bytes -= self.chunks[index].saved_bytes();
        if entries.is_empty() {
            self.chunks.remove(index);
        } else {
            self.chunks[index] = Chunk::pack(entries.into_iter());
            self.saved_bytes += self.chunks[index].saved_bytes();
        }
        entry
    }
}

/// A first-in, first-out list of entries.
#[derive(Debug, Default)]
pub(super) struct ReadyList {
    /// The next entries. It is empty only if the list is.
    pub(super) front: VecDeque<QueueEntry>,
    tail: Option<Box<Tail>>,
}

impl ReadyList {
    /// Returns the bytes that packing saves.
    pub(super) fn saved_bytes(&self) -> usize {
        self.tail.as_ref().map_or(0, |tail| tail.saved_bytes)
    }

    /// Returns `true` if the next new entry joins the front.
    pub(super) fn is_short(&self) -> bool {
        self.tail.is_none() && self.front.len() < 2 * WINDOW_ENTRIES
    }

    pub(super) fn push(&mut self, entry: QueueEntry) {
        if self.is_short() {
            self.front.push_back(entry);
            return;
        }

        let tail = self.tail.get_or_insert_default();
        tail.back.push(entry);
        if tail.back.len() == CHUNK_ENTRIES {
            let chunk = Chunk::pack(tail.back.drain(..));
            tail.saved_bytes += chunk.saved_bytes();
            tail.chunks.push_back(chunk);
        }
    }

    pub(super) fn pop(&mut self) -> Option<QueueEntry> {
        if self.front.len() <= WINDOW_ENTRIES
            && let Some(tail) = &mut self.tail
        {
            if let Some(chunk) = tail.chunks.pop_front() {
                tail.saved_bytes -= chunk.saved_bytes();
                chunk.unpack(&mut self.front);
            } else {
                self.front.extend(tail.back.drain(..));
                self.tail = None;
            }
        }
        self.front.pop_front()
    }

    /// Returns copies of the entries, without most of the packed ones that are stored at another
    /// offset than the given one.
    pub(super) fn near(&self, offset: Option<u64>) -> impl Iterator<Item = QueueEntry> {
        let can_have = move |chunk: &&Chunk| {
            let (lowest, highest) = chunk.offsets;
            !chunk.messages.is_empty() || offset.is_some_and(|at| (lowest..=highest).contains(&at))
        };
        let chunks = self.tail.iter().flat_map(|tail| &tail.chunks).filter(can_have);
        let back = self.tail.iter().flat_map(|tail| &tail.back);
        self.front.iter().chain(back).cloned().chain(chunks.flat_map(Chunk::entries))
    }

    /// Returns copies of the entries with at least this order.
    pub(super) fn starting_at(&self, order: u64) -> impl Iterator<Item = QueueEntry> {
        let front = self.front.range(self.front.partition_point(|entry| entry.order < order)..);
        let tail = self.tail.iter().flat_map(move |tail| {
            let first = tail.chunks.partition_point(|chunk| chunk.last_order < order);
            let packed = tail.chunks.range(first..).flat_map(Chunk::entries);
            packed.chain(tail.back.iter().cloned())
        });
        front.cloned().chain(tail.skip_while(move |entry| entry.order < order))
    }

    /// Takes the entry with this order.
    pub(super) fn remove(&mut self, order: u64) -> Option<QueueEntry> {
        if self.front.back()?.order < order {
            return self.tail.as_mut()?.remove(order);
        }
        let entry = self.front.remove(self.front.iter().position(|entry| entry.order == order)?)?;
        // Only `pop` refills the front.
        self.front.push_front(entry);
        self.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::random::next_random;

    #[test]
    fn ready_list_returns_entries_unchanged_and_in_order() {
        let mut list = ReadyList::default();
        let mut expected = VecDeque::new();
        let mut random = 1;
        for step in 0..40_000 {
            if next_random(&mut random) % 40_000 > step {
                let any = |_| next_random(&mut random) >> (next_random(&mut random) % 64);
                let entry = QueueEntry::from_parts(std::array::from_fn(any), None);
                expected.push_back(entry.clone().into_parts().0);
                list.push(entry);
            } else {
                assert_eq!(list.pop().map(|entry| entry.into_parts().0), expected.pop_front());
            }
        }
    }

    #[test]
    fn near_unpacks_only_the_chunk_of_the_offset() {
        let mut list = ReadyList::default();
        (0..100_000).for_each(|at| {
            list.push(QueueEntry::from_parts([at, at, 7, at, 0, 0, 0, 0], None));
        });
        let near: Vec<_> = list.near(Some(50_000)).filter_map(|entry| entry.stored_at()).collect();
        assert!(near.iter().any(|(_, offset)| *offset == 50_000));
        assert!(near.len() <= 2 * WINDOW_ENTRIES + 2 * CHUNK_ENTRIES);
    }

    #[test]
    fn entries_are_found_in_all_parts_of_the_list() {
        let mut list = ReadyList::default();
        (0..5_000)
            .for_each(|at| list.push(QueueEntry::from_parts([at, at, 7, at, 0, 0, 0, 0], None)));
        for from in [0, 99, 2_047, 2_048, 2_303, 3_100, 4_990, 5_000] {
            assert!(list.starting_at(from).map(|entry| entry.order).eq(from..5_000), "{from}");
        }
    }

    #[test]
    fn entries_are_removed_from_all_parts_of_the_list() {
        let mut list = ReadyList::default();
        (0..5_000)
            .for_each(|at| list.push(QueueEntry::from_parts([at, at, 7, at, 0, 0, 0, 0], None)));
        let is_removed = |at: &u64| at.is_multiple_of(7) || (3_000..3_600).contains(at);
        for order in (0..5_000).filter(is_removed) {
            assert_eq!(list.remove(order).map(|entry| entry.order), Some(order));
            assert!(list.remove(order).is_none());
        }
        let left = std::iter::from_fn(|| list.pop()).map(|entry| entry.order);
        assert!(left.eq((0..5_000).filter(|at| !is_removed(at))));
    }

    #[test]
    fn consecutive_entries_take_less_than_two_bytes_each() {
        let mut list = ReadyList::default();
        let packed = 100 * CHUNK_ENTRIES;
        for at in 0..(2 * WINDOW_ENTRIES + packed) as u64 {
            list.push(QueueEntry::from_parts([at, at, 7, at, 0, 100, 0, 0], None));
        }
        assert!(list.saved_bytes() > packed * (size_of::<QueueEntry>() - 2));
    }
}
