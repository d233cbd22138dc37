//! Sends a snapshot: a pinned set of files, as a sequence of chunks.
//!
//! ```text
//! chunk   [crc: u32][body]     crc32c over the body, continued from the previous chunk
//! first   [version: u8][position][last lsn: u64][clock_ms: i64][files: u32]
//! others  [name: bytes][file length: u64][data]
//! ```
//!
//! The files follow each other, and every file has at least one chunk. `clock_ms` is the engine
//! clock of the sender at its last group, which the receiver continues.
//!
//! The files that the receiver already has ([`kept_files`]) come first. Each of them is one chunk
//! with its kept name and without data.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use sha2::{Digest, Sha256};
use storage::replica::{EntryId, ReplicaCallback, SnapshotSource};

use super::kept_files;
use super::shared::{Background, Shared};
use super::store::Store;
use crate::file_set::{FileSet, PinnedFile, PinnedReader};
use crate::format::codec::{put_bytes, put_length};
use crate::format::frame::put;
use crate::raft_log::{Position, rows};
use crate::read_state::ReadState;

/// The version of the encoding.
pub(super) const VERSION: u8 = 1;
/// The data in one chunk, which must not exceed 1 MiB with its header.
const DATA_BYTES: usize = (1 << 20) - 4096;
const CRC_BYTES: usize = 4;

/// The [`SnapshotSource`] of the journal.
#[derive(Debug)]
pub(super) struct Source {
    applied: Option<EntryId>,
    membership: Option<(EntryId, Bytes)>,
    export: Background<Export>,
}

impl Source {
    /// Pins the applied state. The caller is the only one that changes it.
    pub(super) fn new(shared: Arc<Shared>, store: &Store) -> Self {
        let export = Export {
            set: store.parts.pins.pin(),
            position: store.log.position,
            read_state: store.parts.read_state.clone(),
            files: None,
            reader: None,
            crc: 0,
            kept: BTreeMap::new(),
        };
        Self {
            applied: store.log.position.applied,
            membership: store.log.membership.clone(),
            export: Background::new(shared, export),
        }
    }
}

impl SnapshotSource for Source {
    fn applied(&self) -> Option<EntryId> {
        self.applied
    }

    fn membership(&self) -> Option<(EntryId, Bytes)> {
        self.membership.clone()
    }

    fn omit(&mut self, kept: Vec<String>, done: ReplicaCallback) {
        let entry = |name: String| Some((kept_files::original_name(&name)?.to_owned(), name));
        let omit = move |export: &mut Export| {
            export.kept = kept.into_iter().filter_map(entry).collect();
            Ok(())
        };
        self.export.run(omit, done);
    }

    fn next_chunk(&mut self, done: ReplicaCallback<Option<Bytes>>) {
        let next = |export: &mut Export| {
            export.next_chunk().map_err(|error| format!("failed to read the snapshot: {error}"))
        };
        self.export.run(next, done);
    }
}

#[derive(Debug)]
struct Export {
    set: FileSet,
    position: Position,
    read_state: Arc<ReadState>,
    /// The files that have not been sent completely, or `None` before the first chunk.
    files: Option<VecDeque<PinnedFile>>,
    /// The first of these files, and the position in it.
    reader: Option<(PinnedReader, u64)>,
    crc: u32,
    /// The kept names of the receiver's files, by their names in a snapshot.
    kept: BTreeMap<String, String>,
}

impl Export {
    /// Returns the next chunk, or `None` after the last one.
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = vec![0; CRC_BYTES];
        let Some(files) = &mut self.files else {
            // The first chunk describes the snapshot. `begin` also fills `self.files`.
            self.begin(&mut chunk)?;
            return Ok(Some(self.with_checksum(chunk)));
        };

        let Some(file) = files.front() else { return Ok(None) };
        if let Some(kept_name) = self.kept.remove(&file.name) {
            if kept_name == kept_files::kept_name(&file.name, hash(&self.set, file)?) {
                put_bytes(&mut chunk, kept_name.as_bytes());
                chunk.put_u64_le(file.length);
                files.pop_front();
                return Ok(Some(self.with_checksum(chunk)));
            }
            // The receiver has its files from another sender, and removes them at this chunk.
            self.kept.clear();
        }

        let (reader, position) = match self.reader.take() {
            Some(reader) => reader,
            // Verify each file before its first chunk, because the receiver gives up its own
            // state for this copy.
            None => {
                self.set.verify(file)?;
                (self.set.open(file)?, 0)
            }
        };

        let data = reader.read(position, DATA_BYTES)?;
        put_bytes(&mut chunk, file.name.as_bytes());
        chunk.put_u64_le(file.length);
        chunk.put_slice(&data);

        let end = position + data.len() as u64;
        if end < file.length {
            self.reader = Some((reader, end));
        } else {
            files.pop_front();
        }
        Ok(Some(self.with_checksum(chunk)))
    }

    /// Fills in the checksum of a chunk, which continues that of the previous chunk.
    fn with_checksum(&mut self, mut chunk: Vec<u8>) -> Bytes {
        self.crc = crc32c::crc32c_append(self.crc, chunk.get(CRC_BYTES..).unwrap_or_default());
        put(&mut chunk, 0, &self.crc.to_le_bytes());
        chunk.into()
    }

    /// Lists the files, and appends the body of the first chunk.
    fn begin(&mut self, chunk: &mut Vec<u8>) -> io::Result<()> {
        let mut files = self.set.files()?;
        files.sort_by_key(|file| !self.kept.contains_key(&file.name));
        let files = self.files.insert(files.into());

        chunk.put_u8(VERSION);
        rows::encode_position(chunk, &self.position);
        chunk.put_u64_le(self.set.lsn());
        // The downtime that this node has measured since its last group must not get a second vote.
        chunk.put_i64_le(match self.position.has_clock() {
            true => self.position.local_clock_ms,
            false => self.read_state.clocks().engine_ms,
        });
        put_length(chunk, files.len());
        Ok(())
    }
}

fn hash(set: &FileSet, file: &PinnedFile) -> io::Result<Sha256> {
    let reader = set.open(file)?;
    let mut content = Sha256::new();
    for position in (0..file.length).step_by(DATA_BYTES) {
        content.update(reader.read(position, DATA_BYTES)?);
    }
    Ok(content)
}
