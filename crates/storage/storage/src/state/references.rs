//! The references of a queue, and the number of references to each record of a log (ADR 72).
//!
//! Both are kept in blocks of 256 offsets. A waiting reference takes three bytes, and a reference
//! count a few bits.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::engine::{LogId, Offset};

/// The base-2 logarithm of the number of offsets per block.
const BLOCK_SHIFT: u32 = 8;
/// The approximate memory of a block without its lists, and of a redelivery state, in bytes.
const BLOCK_BYTES: usize = 160;
const STATE_BYTES: usize = 48;
/// The state of most unacknowledged references: one delivery and no expiry time.
const DELIVERED_ONCE: (u32, i64) = (1, 0);

/// Returns the block that contains an offset.
pub(super) fn refs_block(offset: u64) -> u64 {
    offset >> BLOCK_SHIFT
}

fn index_in_block(offset: u64) -> usize {
    usize::from(offset.to_le_bytes()[0])
}

/// A queue's reference to a record, as stored in the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredRef {
    /// The log of the record.
    pub log: LogId,
    /// The offset of the record.
    pub offset: Offset,
    /// The priority level.
    pub priority: u8,
    /// The number of deliveries so far.
    pub deliveries: u32,
    /// The expiry time on the engine clock, or 0.
    pub expires_ms: i64,
}

/// The part of a reference that its neighbors usually share.
#[derive(Clone, Copy, Debug)]
struct Source {
    log: LogId,
    base: Offset,
    priority: u8,
}

/// The index of a [`Source`] and the distance from its base offset, in little-endian order.
type Slot = [u8; 3];
/// The slot without a reference. No reference has its distance.
const VACANT: Slot = [0xff; 3];

#[derive(Clone, Debug, Default)]
struct Block {
    /// The index in the block of the first slot.
    start: usize,
    occupied: usize,
    slots: Vec<Slot>,
    sources: Vec<Source>,
    /// The references with the state [`DELIVERED_ONCE`].
    delivered: Bits,
}

impl Block {
    fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>() + self.sources.capacity() * size_of::<Source>()
    }

    fn get(&self, index: usize) -> Option<StoredRef> {
        let slot = self.slots.get(index.checked_sub(self.start)?);
        let [source, low, high] = *slot.filter(|slot| **slot != VACANT)?;
        let Source { log, base, priority } = self.sources[usize::from(source)];
        let offset = base + u64::from(u16::from_le_bytes([low, high]));
        let (word, bit) = position(index as u64);
        let deliveries = u32::from(self.delivered[word] & bit != 0);
        Some(StoredRef { log, offset, priority, deliveries, expires_ms: 0 })
    }

    fn set_delivered(&mut self, index: usize, state: (u32, i64)) {
        let (word, bit) = position(index as u64);
        let word = &mut self.delivered[word];
        *word = if state == DELIVERED_ONCE { *word | bit } else { *word & !bit };
    }

    /// Stores a reference in a vacant slot. Its log, priority and a base offset are in a [`Source`]
    /// that several slots share. The slot has the number of that source and the distance from its
    /// base.
    fn insert(&mut self, index: usize, reference: &StoredRef) {
        let StoredRef { log, offset, priority, .. } = *reference;
        // Without a source that is close enough, the reference needs a new one, at distance 0.
        let existing = self.find_source(reference);
        let (number, distance) = existing.unwrap_or((self.sources.len(), 0));

        let Ok(source) = u8::try_from(number) else {
            // All 256 source numbers are taken. The block has fewer references than that, so some
            // sources are unused. Rebuild the block without them, and insert again.
            self.rebuild();
            self.insert(index, reference);
            return;
        };
        if existing.is_none() {
            self.sources.reserve_exact(1);
            self.sources.push(Source { log, base: offset, priority });
        }

        let slot = self.ensure_slot(index);
        let [low, high] = distance.to_le_bytes();
        debug_assert_eq!(self.slots[slot], VACANT, "a reference never replaces another");
        self.slots[slot] = [source, low, high];
        self.set_delivered(index, (reference.deliveries, reference.expires_ms));
        self.occupied += 1;
    }

    /// Returns the number of the newest source that fits a reference, and the distance from it. A
    /// slot stores its offset as this 16-bit distance.
    #[inline]
    fn find_source(&self, reference: &StoredRef) -> Option<(usize, u16)> {
        let StoredRef { log, offset, priority, .. } = *reference;
        self.sources.iter().enumerate().rev().find_map(|(number, source)| {
            let distance = u16::try_from(offset.checked_sub(source.base)?).ok()?;
            let fits = source.log == log && source.priority == priority && distance < u16::MAX;
            fits.then_some((number, distance))
        })
    }

    /// Inserts all references anew, which drops the unused sources.
    fn rebuild(&mut self) {
        let old = std::mem::take(self);
        for index in 0..1 << BLOCK_SHIFT {
            if let Some(kept) = old.get(index) {
                self.insert(index, &kept);
            }
        }
    }

    /// Extends `slots` to cover `index`, and returns its position there. `slots` spans only the
    /// lowest to the highest index filled.
    #[inline]
    fn ensure_slot(&mut self, index: usize) -> usize {
        if self.slots.is_empty() {
            self.start = index;
        } else if index < self.start {
            self.slots.splice(..0, std::iter::repeat_n(VACANT, self.start - index));
            self.start = index;
        }

        let slot = index - self.start;
        self.slots.resize(self.slots.len().max(slot + 1), VACANT);
        slot
    }
}

/// The references of a queue, by queue offset.
#[derive(Clone, Debug, Default)]
pub struct References {
    blocks: BTreeMap<u64, Block>,
    /// The delivery count and the expiry time of the references whose block cannot express them.
    states: BTreeMap<u64, (u32, i64)>,
    /// The memory of the lists of all blocks in bytes.
    list_bytes: usize,
}

impl References {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Estimates the memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.list_bytes + self.blocks.len() * BLOCK_BYTES + self.states.len() * STATE_BYTES
    }

    /// Adds a reference. Returns `false`, and changes nothing, if the queue offset has one.
    pub(super) fn insert(&mut self, queue_offset: u64, reference: &StoredRef) -> bool {
        let block = self.blocks.entry(refs_block(queue_offset)).or_default();
        let index = index_in_block(queue_offset);
        if block.get(index).is_some() {
            return false;
        }
        self.list_bytes -= block.bytes();
        block.insert(index, reference);
        self.list_bytes += block.bytes();
        if !matches!((reference.deliveries, reference.expires_ms), (0, 0) | DELIVERED_ONCE) {
            self.states.insert(queue_offset, (reference.deliveries, reference.expires_ms));
        }
        true
    }

    /// Removes a reference, and returns the log and the offset of its record.
    pub(super) fn remove(&mut self, queue_offset: u64) -> Option<(LogId, Offset)> {
        let block = self.blocks.get_mut(&refs_block(queue_offset))?;
        let index = index_in_block(queue_offset);
        let reference = block.get(index)?;
        block.slots[index - block.start] = VACANT;
        block.occupied -= 1;
        if block.occupied == 0 {
            self.list_bytes -= block.bytes();
            self.blocks.remove(&refs_block(queue_offset));
        }
        self.states.remove(&queue_offset);
        Some((reference.log, reference.offset))
    }

    /// Sets the delivery count and the expiry time. Returns `false` if the reference does not exist.
    pub(super) fn set_state(&mut self, queue_offset: u64, state: (u32, i64)) -> bool {
        let block = self.blocks.get_mut(&refs_block(queue_offset));
        let index = index_in_block(queue_offset);
        let Some(block) = block.filter(|block| block.get(index).is_some()) else { return false };
        block.set_delivered(index, state);
        match state {
            (0, 0) | DELIVERED_ONCE => self.states.remove(&queue_offset),
            _ => self.states.insert(queue_offset, state),
        };
        true
    }

    /// Iterates in order over the references from a queue offset on.
    pub fn iter_from(&self, from: u64) -> impl Iterator<Item = (u64, StoredRef)> {
        let all = self.blocks.range(refs_block(from)..).flat_map(|(number, block)| {
            let indexes = block.start..block.start + block.slots.len();
            indexes.filter_map(move |at| Some((number << BLOCK_SHIFT | at as u64, block.get(at)?)))
        });
        all.skip_while(move |(at, _)| *at < from).map(|(at, reference)| {
            let (deliveries, expires_ms) =
                self.states.get(&at).copied().unwrap_or((reference.deliveries, 0));
            (at, StoredRef { deliveries, expires_ms, ..reference })
        })
    }

    /// Iterates over the numbers of the blocks that have references.
    pub(super) fn blocks(&self) -> impl Iterator<Item = u64> {
        self.blocks.keys().copied()
    }

    /// Returns a copy of the references of one block, if it has any.
    pub(super) fn block(&self, number: u64) -> Option<Self> {
        let block = self.blocks.get(&number)?.clone();
        let states = self.states.range(number << BLOCK_SHIFT..(number + 1) << BLOCK_SHIFT);
        let states = states.map(|(at, state)| (*at, *state)).collect();
        Some(Self { list_bytes: block.bytes(), blocks: [(number, block)].into(), states })
    }
}

impl FromIterator<(u64, StoredRef)> for References {
    fn from_iter<I: IntoIterator<Item = (u64, StoredRef)>>(references: I) -> Self {
        let mut all = Self::default();
        for (queue_offset, reference) in references {
            all.insert(queue_offset, &reference);
        }
        all
    }
}

impl PartialEq for References {
    fn eq(&self, other: &Self) -> bool {
        self.iter_from(0).eq(other.iter_from(0))
    }
}

impl Eq for References {}

/// One bit for each offset of a block.
type Bits = [u64; 4];

/// The number of references to each record of a log.
#[derive(Debug, Default)]
pub(super) struct ReferenceCounts {
    /// The counts of a block in binary: element `n` has bit `n` of each count. The last element of
    /// a block is not zero.
    blocks: BTreeMap<u64, Vec<Bits>>,
}

impl ReferenceCounts {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Estimates the memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    pub(super) fn add(&mut self, offset: Offset) {
        let (word, bit) = position(offset);
        let digits = self.blocks.entry(refs_block(offset)).or_default();
        // Binary increment: flip the bits up to and including the lowest that is 0.
        for digit in digits.iter_mut() {
            digit[word] ^= bit;
            if digit[word] & bit != 0 {
                return;
            }
        }
        digits.reserve_exact(1);
        digits.push(std::array::from_fn(|at| if at == word { bit } else { 0 }));
    }

    /// Subtracts a reference. Returns `true` if it was the last one of the record.
    pub(super) fn remove(&mut self, offset: Offset) -> bool {
        let (word, bit) = position(offset);
        let Some(digits) = self.blocks.get_mut(&refs_block(offset)) else { return false };
        let Some(lowest) = digits.iter().position(|digit| digit[word] & bit != 0) else {
            return false;
        };

        // Binary decrement: flip the bits up to and including the lowest that is 1.
        digits[..=lowest].iter_mut().for_each(|digit| digit[word] ^= bit);
        let was_last = digits.iter().all(|digit| digit[word] & bit == 0);
        while digits.pop_if(|digit| *digit == [0; 4]).is_some() {}
        if digits.is_empty() {
            self.blocks.remove(&refs_block(offset));
        }
        was_last
    }

    /// Iterates over words of 64 offsets, each with its first offset. A word has a bit for each
    /// offset in `base..=last` that has references.
    fn words(&self, base: Offset, last: Offset) -> impl Iterator<Item = (Offset, u64)> {
        let bits_from = |bit: u64| if bit < 64 { u64::MAX << bit } else { 0 };
        let blocks = self.blocks.range(refs_block(base)..=refs_block(last));
        blocks.flat_map(move |(number, digits)| {
            WORDS.map(move |word| {
                let start = number << BLOCK_SHIFT | (word as u64) << 6;
                let bits = digits.iter().fold(0, |bits, digit| bits | digit[word]);
                let beyond = bits_from(last.saturating_add(1).saturating_sub(start));
                (start, bits & bits_from(base.saturating_sub(start)) & !beyond)
            })
        })
    }

    /// Returns the number of offsets in `base..=last` that have references.
    pub(super) fn count(&self, base: Offset, last: Offset) -> u64 {
        self.words(base, last).map(|(_, bits)| u64::from(bits.count_ones())).sum()
    }

    /// Iterates in order over the offsets in `base..=last` that have references.
    pub(super) fn offsets(&self, base: Offset, last: Offset) -> impl Iterator<Item = Offset> {
        self.words(base, last).flat_map(|(start, mut bits)| {
            std::iter::from_fn(move || {
                let lowest = (bits != 0).then(|| bits.trailing_zeros())?;
                bits &= bits - 1;
                Some(start + u64::from(lowest))
            })
        })
    }
}

/// The indexes of [`Bits`].
const WORDS: Range<usize> = 0..4;

/// Returns the word and the bit of an offset in [`Bits`].
fn position(offset: Offset) -> (usize, u64) {
    (index_in_block(offset) / 64, 1 << (offset % 64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::Generator;

    #[test]
    fn references_agree_with_btree_map() {
        let mut random = Generator::new(1);
        let mut refs = References::default();
        let mut expected = BTreeMap::new();
        for _ in 0..20_000 {
            let at = 200 + random.below(400);
            let state @ (deliveries, expires_ms) =
                [(0, 0), (1, 0), (2, 0), (1, 9)][index_in_block(random.below(4))];
            if random.below(2) == 0 {
                let log = LogId(random.below(300));
                let offset = random.below(3) * 65_535;
                let new = StoredRef { log, offset, priority: 1, deliveries, expires_ms };
                assert_eq!(refs.insert(at, &new), !expected.contains_key(&at));
                expected.entry(at).or_insert(new);
            } else if random.below(4) == 0 {
                assert_eq!(refs.set_state(at, state), expected.contains_key(&at));
                expected.entry(at).and_modify(|old| (old.deliveries, old.expires_ms) = state);
            } else {
                assert_eq!(refs.remove(at), expected.remove(&at).map(|old| (old.log, old.offset)));
            }
            let following = expected.range(at..).map(|(at, reference)| (*at, *reference));
            assert!(refs.iter_from(at).take(3).eq(following.take(3)));
        }
        expected.keys().for_each(|at| assert!(refs.remove(*at).is_some()));
        assert_eq!(refs.bytes(), 0);
    }

    #[test]
    fn waiting_reference_takes_less_than_five_bytes() {
        let mut refs = References::default();
        let mut counts = ReferenceCounts::default();
        for at in 0..25_600 {
            let log = LogId(1);
            let offset = at;
            refs.insert(at, &StoredRef { log, offset, priority: 0, deliveries: 0, expires_ms: 0 });
            counts.add(offset);
        }
        assert!(refs.bytes() + counts.bytes() < 5 * 25_600);
    }

    #[test]
    fn reference_counts_agree_with_a_list() {
        let mut random = Generator::new(2);
        let mut counts = ReferenceCounts::default();
        let mut expected = Vec::new();
        for step in 0..3_000 {
            let offset = 7 * random.below(90);
            if random.below(3_000) > step {
                counts.add(offset);
                expected.push(offset);
            } else {
                let found = expected.iter().position(|other| *other == offset);
                let existed = found.map(|at| expected.swap_remove(at)).is_some();
                assert_eq!(counts.remove(offset), existed && !expected.contains(&offset));
            }
            let base = offset;
            let last = offset + random.below(300);
            let within = (base..=last).filter(|at| at % 7 == 0 && expected.contains(at));
            assert_eq!(counts.count(base, last), within.clone().count() as u64);
            assert!(counts.offsets(base, last).eq(within));
        }
    }
}
