//! The contents of a simulated file, as copy-on-write blocks.
//!
//! The durable and volatile contents of a file differ in few blocks, and copying a disk costs one
//! pointer per block. Tests can therefore fork a history cheaply at any point.

use std::sync::Arc;

/// The block size, which is also the unit of allocation.
pub(super) const BLOCK: usize = 4096;

pub(super) type Block = Arc<[u8; BLOCK]>;

#[derive(Clone, Debug)]
enum Slot {
    /// Reads as zeros and takes no space.
    Hole,
    /// Reads as zeros and takes space.
    Reserved,
    Bytes(Block),
}

/// A sparse byte array whose blocks are shared between clones.
#[derive(Clone, Debug, Default)]
pub(super) struct Chunks {
    slots: Vec<Slot>,
    length: usize,
    /// The number of allocated blocks.
    taken: usize,
}

impl Chunks {
    pub(super) fn length(&self) -> usize {
        self.length
    }

    /// Returns the allocated size in bytes.
    pub(super) fn used_bytes(&self) -> usize {
        self.taken * BLOCK
    }

    /// Returns how many of `length` bytes at `position` can be written if `free` bytes are
    /// available.
    pub(super) fn fitting(&self, position: usize, length: usize, free: usize) -> usize {
        let mut free = free / BLOCK;
        let end = position + length;
        for index in position / BLOCK..end.div_ceil(BLOCK) {
            if matches!(self.slots.get(index), None | Some(Slot::Hole)) {
                if free == 0 {
                    return (index * BLOCK).saturating_sub(position);
                }
                free -= 1;
            }
        }
        length
    }

    pub(super) fn write(&mut self, position: usize, bytes: &[u8]) {
        let end = position + bytes.len();
        self.grow(end);

        let mut at = position;
        while at < end {
            let index = at / BLOCK;
            let start = at % BLOCK;
            let count = (BLOCK - start).min(end - at);
            let from = &bytes[at - position..at - position + count];

            // Replacing a whole block avoids a copy of the old one, which a clone can share.
            if count == BLOCK
                && let Ok(whole) = <[u8; BLOCK]>::try_from(from)
            {
                self.set(index, Slot::Bytes(Arc::new(whole)));
            } else {
                let block = self.block_mut(index);
                block[start..start + count].copy_from_slice(from);
            }
            at += count;
        }
    }

    /// Allocates a range without writing it. The range reads as zeros.
    pub(super) fn reserve(&mut self, position: usize, end: usize) {
        self.grow(end);
        for index in position / BLOCK..end.div_ceil(BLOCK) {
            if matches!(self.slots[index], Slot::Hole) {
                self.set(index, Slot::Reserved);
            }
        }
    }

    pub(super) fn read(&self, position: usize, buffer: &mut [u8]) -> usize {
        let end = self.length.min(position.saturating_add(buffer.len()));
        let mut at = position;
        while at < end {
            let index = at / BLOCK;
            let start = at % BLOCK;
            let count = (BLOCK - start).min(end - at);
            let into = &mut buffer[at - position..at - position + count];
            match &self.slots[index] {
                Slot::Hole | Slot::Reserved => into.fill(0),
                Slot::Bytes(block) => into.copy_from_slice(&block[start..start + count]),
            }
            at += count;
        }
        end.saturating_sub(position)
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.length];
        self.read(0, &mut bytes);
        bytes
    }

    /// Copies the blocks of a range from `other`, growing if necessary.
    pub(super) fn copy_range(&mut self, other: &Self, position: usize, end: usize) {
        self.grow(end.min(other.length));
        for index in position / BLOCK..end.div_ceil(BLOCK) {
            if let Some(slot) = other.slots.get(index) {
                self.set(index, slot.clone());
            }
        }
    }

    /// Truncates or extends the contents. New bytes read as zeros.
    pub(super) fn resize(&mut self, length: usize) {
        if length < self.length {
            for index in length.div_ceil(BLOCK)..self.slots.len() {
                self.set(index, Slot::Hole);
            }
            self.slots.truncate(length.div_ceil(BLOCK));
            let rest = length % BLOCK;
            if rest > 0 && matches!(self.slots.last(), Some(Slot::Bytes(_))) {
                self.block_mut(length / BLOCK)[rest..].fill(0);
            }
            self.length = length;
        }
        self.grow(length);
    }

    /// Flips one bit. Returns `false` if the byte is out of range.
    pub(super) fn flip(&mut self, byte: usize, bit: u8) -> bool {
        if byte >= self.length {
            return false;
        }
        self.block_mut(byte / BLOCK)[byte % BLOCK] ^= 1 << (bit % 8);
        true
    }

    /// Returns the written blocks in a range.
    pub(super) fn blocks(&self, position: usize, end: usize) -> impl Iterator<Item = &Block> {
        let last = end.div_ceil(BLOCK).min(self.slots.len());
        let range = self.slots.get(position / BLOCK..last).unwrap_or_default();
        range.iter().filter_map(|slot| match slot {
            Slot::Bytes(block) => Some(block),
            Slot::Hole | Slot::Reserved => None,
        })
    }

    fn grow(&mut self, length: usize) {
        if length > self.length {
            self.length = length;
            self.slots.resize(length.div_ceil(BLOCK), Slot::Hole);
        }
    }

    fn set(&mut self, index: usize, slot: Slot) {
        let taken = |slot: &Slot| usize::from(!matches!(slot, Slot::Hole));
        self.taken += taken(&slot);
        let before = std::mem::replace(&mut self.slots[index], slot);
        self.taken -= taken(&before);
    }

    fn block_mut(&mut self, index: usize) -> &mut [u8; BLOCK] {
        if !matches!(self.slots[index], Slot::Bytes(_)) {
            self.set(index, Slot::Bytes(Arc::new([0; BLOCK])));
        }
        match &mut self.slots[index] {
            Slot::Bytes(block) => Arc::make_mut(block),
            Slot::Hole | Slot::Reserved => unreachable!("the block was just filled"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn chunks_behave_like_byte_vector() {
        for seed in 0..50 {
            let mut random = Random::new(seed);
            let mut chunks = Chunks::default();
            let mut plain = Vec::new();
            for _ in 0..40 {
                let position = random.below(20_000) as usize;
                let end = position + random.below(9_000) as usize;
                match random.below(5) {
                    0 => {
                        chunks.resize(position);
                        plain.resize(position, 0);
                    }
                    1 if position < plain.len() => {
                        assert!(chunks.flip(position, 3));
                        plain[position] ^= 8;
                    }
                    2 => {
                        chunks.reserve(position, end);
                        plain.resize(plain.len().max(end), 0);
                    }
                    _ => {
                        let byte = random.next_u64() as u8;
                        plain.resize(plain.len().max(end), 0);
                        plain[position..end].fill(byte);
                        chunks.write(position, &vec![byte; end - position]);
                    }
                }
                assert_eq!(chunks.to_vec(), plain, "seed {seed}");
            }
            let taken = chunks.slots.iter().filter(|slot| !matches!(slot, Slot::Hole));
            assert_eq!(chunks.used_bytes(), taken.count() * BLOCK);
        }
    }

    #[test]
    fn cloned_chunks_share_blocks_until_written() {
        let mut first = Chunks::default();
        first.write(0, &[1; 3 * BLOCK]);
        let mut second = first.clone();
        second.write(BLOCK, &[2; 10]);
        let same = |index| match (&first.slots[index], &second.slots[index]) {
            (Slot::Bytes(a), Slot::Bytes(b)) => Arc::ptr_eq(a, b),
            _ => false,
        };
        assert!(same(0) && !same(1) && same(2));
        assert_eq!(first.to_vec(), vec![1; 3 * BLOCK]);
    }

    #[test]
    fn fitting_is_limited_by_free_space() {
        let mut chunks = Chunks::default();
        assert_eq!(chunks.fitting(100, 3 * BLOCK, 2 * BLOCK), 2 * BLOCK - 100);
        assert_eq!(chunks.fitting(0, 10, 0), 0);
        chunks.reserve(0, 2 * BLOCK);
        assert_eq!(chunks.fitting(100, 3 * BLOCK, 0), 2 * BLOCK - 100);
        assert_eq!(chunks.used_bytes(), 2 * BLOCK);
    }
}
