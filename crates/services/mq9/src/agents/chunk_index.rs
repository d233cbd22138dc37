//! The chunks of large values, with the stored tasks and runs that refer to each.

use std::collections::{BTreeMap, BTreeSet};

use service::{MemoryCharge, now_ms};

use super::reference::{ChunkId, Reference};

/// The approximate memory of a chunk in this index and in that of its stream, and of a holder.
const CHUNK_MEMORY: usize = 768;
const HOLDER_MEMORY: usize = 128;
/// The prefixes of the keys in the store that continue with the id of a task or run.
const HOLDER_PREFIXES: [&str; 4] = ["task/", "saved/", "run/", "output/"];

#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// The hash of the name of the user who has stored it.
    pub(super) owner: String,
    /// The id of the task for whose replies a worker has stored it.
    pub(super) task: Option<String>,
    pub(super) bytes: u64,
    /// `false` while its write is in flight or has an unknown outcome.
    pub(super) is_stored: bool,
    /// The Unix time in milliseconds at which a request has last stored it or passed it on.
    pub(super) used_ms: i64,
    /// The keys in the store whose values refer to it.
    pub(super) holders: BTreeSet<String>,
}

/// The size of a user's chunks, and their memory, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ChunkUsage {
    pub(super) bytes: u64,
    pub(super) memory: usize,
}

#[derive(Debug)]
pub(super) struct ChunkIndex {
    pub(super) chunks: BTreeMap<ChunkId, Chunk>,
    pub(super) usage: BTreeMap<String, ChunkUsage>,
    charge: MemoryCharge,
}

/// The ids of the task and the run to which a key in the store can belong. They differ only for a
/// step of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HolderIds<'a> {
    pub(super) task: &'a str,
    pub(super) run: &'a str,
}

impl<'a> HolderIds<'a> {
    fn of_key(key: &'a str) -> Option<Self> {
        let rest = HOLDER_PREFIXES.iter().find_map(|prefix| key.strip_prefix(*prefix))?;
        let task = rest.split('/').next()?;
        Some(Self { task, run: task.split('-').next()? })
    }
}

impl Chunk {
    /// Returns the tasks and runs that refer to it.
    pub(super) fn holder_ids(&self) -> impl Iterator<Item = HolderIds<'_>> {
        self.holders.iter().filter_map(|key| HolderIds::of_key(key))
    }

    /// Returns `true` if a task or one of its saved steps refers to it, or if it is stored for a
    /// reply to that task.
    pub(super) fn belongs_to(&self, task: &str) -> bool {
        self.task.as_deref() == Some(task) || self.holder_ids().any(|holder| holder.task == task)
    }
}

impl ChunkIndex {
    pub(super) fn new(charge: MemoryCharge) -> Self {
        Self { chunks: BTreeMap::new(), usage: BTreeMap::new(), charge }
    }

    /// Adds a chunk unless it is known, and marks it as used.
    pub(super) fn add(
        &mut self,
        id: ChunkId,
        owner: &str,
        task: Option<&str>,
        bytes: u64,
    ) -> &mut Chunk {
        let chunk = self.chunks.entry(id).or_insert_with(|| {
            let usage = self.usage.entry(owner.to_owned()).or_default();
            usage.bytes += bytes;
            usage.memory += CHUNK_MEMORY;
            self.charge.set(self.charge.bytes() + CHUNK_MEMORY);
            Chunk {
                owner: owner.to_owned(),
                task: task.map(str::to_owned),
                bytes,
                ..Chunk::default()
            }
        });
        chunk.used_ms = now_ms();
        chunk
    }

    /// Keeps the chunks to which a value in the store refers, for as long as its key exists.
    pub(super) fn hold(&mut self, key: &str, json: &[u8]) {
        if self.chunks.is_empty() || HolderIds::of_key(key).is_none() {
            return;
        }
        for id in Reference::find_all(json).flat_map(|(_, found)| found.chunks) {
            if let Some(chunk) = self.chunks.get_mut(&id)
                && chunk.holders.insert(key.to_owned())
            {
                self.usage.entry(chunk.owner.clone()).or_default().memory += HOLDER_MEMORY;
                self.charge.set(self.charge.bytes() + HOLDER_MEMORY);
            }
        }
    }

    /// Forgets the holders that no longer exist, and counts the usage again.
    pub(super) fn release(&mut self, exists: impl Fn(&str) -> bool) {
        self.usage.clear();
        for chunk in self.chunks.values_mut() {
            chunk.holders.retain(|key| exists(key));
            let usage = self.usage.entry(chunk.owner.clone()).or_default();
            usage.bytes += chunk.bytes;
            usage.memory += CHUNK_MEMORY + chunk.holders.len() * HOLDER_MEMORY;
        }
        self.charge.set(self.usage.values().map(|usage| usage.memory).sum());
    }
}
