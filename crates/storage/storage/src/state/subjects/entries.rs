//! The names and offsets of a log's subjects, by slot. A subject takes 25 bytes and its name. A
//! *slot* is the number of a subject, and is reused after the subject is removed.

use model::packed::{put_varint, take_varint};

use crate::engine::Offset;

/// The number of slots that share a buffer of names. It bounds the time of growing or compacting
/// one, and keeps positions below 2^28.
const CHUNK_SLOTS: usize = 1024;
/// The bit of [`Entry::name`] that is set if the row has changed since the last checkpoint.
const DIRTY: u32 = 1 << 31;
/// The value of [`Entry::name`] in a free slot.
const FREE: u32 = u32::MAX;

/// The state of one subject.
#[derive(Debug, Default)]
pub(in crate::state) struct Entry {
    /// See [`Slot::first`](super::Slot::first).
    pub(super) first: Offset,
    /// The offset after the last record, or 0 if there is none.
    pub(super) end: Offset,
    /// The number of records in WAL batches that refer to this slot.
    pub(super) wal_records: u32,
    /// The position of the name in its chunk, and [`DIRTY`].
    name: u32,
}

impl Entry {
    /// Sets whether the row has changed since the last checkpoint, and returns the previous value.
    pub(super) fn set_dirty(&mut self, is_dirty: bool) -> bool {
        let was_dirty = self.name & DIRTY != 0;
        self.name = self.name & !DIRTY | if is_dirty { DIRTY } else { 0 };
        was_dirty
    }

    /// Returns `true` if no WAL batch refers to the subject and it has no visible record.
    pub(super) fn is_idle(&self) -> bool {
        self.wal_records == 0 && self.end == 0
    }
}

#[derive(Debug, Default)]
struct Chunk {
    entries: Vec<Entry>,
    /// Each name follows its length.
    names: Vec<u8>,
    /// The approximate bytes of `names` that belong to freed slots.
    unused: usize,
    /// The free slots among `entries`.
    free: Vec<u32>,
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.free.is_empty() && self.entries.len() == CHUNK_SLOTS
    }

    fn compact(&mut self) {
        let mut names = Vec::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.name != FREE) {
            entry.name = entry.name & DIRTY | push_name(&mut names, name_of(&self.names, entry));
        }
        names.shrink_to_fit();
        self.names = names;
        self.unused = 0;
    }
}

fn push_name(names: &mut Vec<u8>, name: &[u8]) -> u32 {
    let position = u32::try_from(names.len()).expect("a chunk has less than 256 MiB of names");
    put_varint(names, name.len() as u64);
    names.extend_from_slice(name);
    position
}

#[inline]
fn name_of<'a>(names: &'a [u8], entry: &Entry) -> &'a [u8] {
    let mut rest = &names[(entry.name & !DIRTY) as usize..];
    let length = usize::try_from(take_varint(&mut rest)).expect("a name is at most 64 KiB");
    &rest[..length]
}

/// Subjects in reusable slots.
#[derive(Debug, Default)]
pub(super) struct Entries {
    chunks: Vec<Chunk>,
    /// The numbers of the chunks that are not full.
    chunks_with_space: Vec<usize>,
}

impl Entries {
    /// Returns the last offset of the subject in a slot.
    pub(super) fn last(&self, slot: u32) -> Option<Offset> {
        let chunk = self.chunks.get(slot as usize / CHUNK_SLOTS)?;
        chunk.entries.get(slot as usize % CHUNK_SLOTS)?.end.checked_sub(1)
    }

    /// Returns the name and the state of the subject in a slot.
    pub(super) fn get(&self, slot: u32) -> Option<(&[u8], &Entry)> {
        let chunk = self.chunks.get(slot as usize / CHUNK_SLOTS)?;
        let entry = chunk.entries.get(slot as usize % CHUNK_SLOTS)?;
        (entry.name != FREE).then(|| (name_of(&chunk.names, entry), entry))
    }

    /// Returns the name in a slot, which is empty if the slot is free.
    pub(super) fn name(&self, slot: u32) -> &[u8] {
        self.get(slot).map_or(&[], |(name, _)| name)
    }

    pub(super) fn get_mut(&mut self, slot: u32) -> Option<&mut Entry> {
        let chunk = self.chunks.get_mut(slot as usize / CHUNK_SLOTS)?;
        chunk.entries.get_mut(slot as usize % CHUNK_SLOTS).filter(|entry| entry.name != FREE)
    }

    /// Adds a subject without records, and returns its slot.
    pub(super) fn insert(&mut self, name: &[u8]) -> u32 {
        let chunk_index = self.chunks_with_space.pop().unwrap_or_else(|| self.add_chunk());
        let chunk = &mut self.chunks[chunk_index];
        let entry = Entry { name: push_name(&mut chunk.names, name), ..Entry::default() };

        let slot = if let Some(free_slot) = chunk.free.pop() {
            chunk.entries[free_slot as usize % CHUNK_SLOTS] = entry;
            free_slot
        } else {
            let new_slot = chunk_index * CHUNK_SLOTS + chunk.entries.len();
            chunk.entries.push(entry);
            if chunk.is_full() {
                // Release the spare capacity of the names: a clone allocates only their length.
                chunk.names = chunk.names.clone();
            }
            u32::try_from(new_slot).expect("fewer subjects than 2^32")
        };

        if !chunk.is_full() {
            self.chunks_with_space.push(chunk_index);
        }
        slot
    }

    /// Adds an empty chunk, and returns its number.
    fn add_chunk(&mut self) -> usize {
        // Allocate room for only one chunk at first, because most logs never need a second.
        if self.chunks.is_empty() {
            self.chunks.reserve_exact(1);
        }
        self.chunks.push(Chunk::default());
        self.chunks.len() - 1
    }

    /// Frees an occupied slot whose subject is idle.
    pub(super) fn remove(&mut self, slot: u32) {
        let unused = 1 + self.name(slot).len();
        let number = slot as usize / CHUNK_SLOTS;
        let chunk = &mut self.chunks[number];
        if chunk.is_full() {
            self.chunks_with_space.push(number);
        }

        chunk.entries[slot as usize % CHUNK_SLOTS].name = FREE;
        chunk.unused += unused;
        chunk.free.push(slot);

        if chunk.free.len() == chunk.entries.len() {
            *chunk = Chunk::default();
        } else if chunk.unused > chunk.names.len() / 2 {
            chunk.compact();
        }
    }

    /// Iterates over the occupied slots.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &Entry)> {
        let chunks = (0_u32..).step_by(CHUNK_SLOTS).zip(&self.chunks);
        let all = chunks.flat_map(|(first, chunk)| (first..).zip(&chunk.entries));
        all.filter(|(_, entry)| entry.name != FREE)
    }
}
