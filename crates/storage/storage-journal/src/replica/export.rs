//! Sends a snapshot: the rows of the state, as a sequence of chunks.
//!
//! ```text
//! chunk   [crc: u32][body]     crc32c over the body, continued from the previous chunk
//! first   [version: u8][elapsed_ms: i64][rows: u32]([key: bytes][value: bytes])*
//! others  [is last: u8]([key: bytes][value: bytes])*
//! ```
//!
//! The first chunk has the rows with the position of the log. The others have the replicated rows in
//! the order of a state table. The row of a log also describes its batches in the WAL, as extents.

use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use storage::replica::{EntryId, ReplicaCallback, SnapshotSource};
use storage::state::{RowKey, RowValue};

use super::shared::{Background, Shared};
use crate::catch_up::StateCopy;
use crate::files::state_table::{self, ReadError, Tombstones};
use crate::format::codec::{EntryError, FieldReader, put_bytes, put_length};
use crate::format::frame::put;
use crate::format::rows as state_rows;
use crate::raft_log::rows::{self, LogHead};
use crate::read_state::ReadState;

/// The version of the encoding.
const VERSION: u8 = 2;
/// The size beyond which a chunk takes no further row.
const CHUNK_BYTES: usize = 256 << 10;
const CRC_BYTES: usize = 4;
/// The smallest encoded size of a row.
const ROW_BYTES_MIN: usize = 8;

/// The content of the first chunk.
#[derive(Clone, Debug)]
pub(super) struct Header {
    pub(super) head: LogHead,
    /// The time that the receiver adds to the clock of the shard in the last group.
    pub(super) elapsed_ms: i64,
}

impl Header {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(VERSION);
        out.put_i64_le(self.elapsed_ms);
        let rows = self.head.rows();
        put_length(out, rows.len());
        for (key, value) in rows {
            put_bytes(out, &key);
            put_bytes(out, &value);
        }
    }

    pub(super) fn decode(fields: &mut FieldReader) -> Result<Self, EntryError> {
        if fields.u8()? != VERSION {
            return Err(EntryError("version of the snapshot"));
        }
        let elapsed_ms = fields.i64()?;
        let rows = fields.list(ROW_BYTES_MIN, |fields| Ok((fields.bytes()?, fields.bytes()?)))?;
        Ok(Self { head: LogHead::from_rows(&rows)?, elapsed_ms })
    }
}

/// The [`SnapshotSource`] of the journal.
#[derive(Debug)]
pub(super) struct Source {
    head: LogHead,
    export: Background<Export>,
}

impl Source {
    pub(super) fn new(shared: Arc<Shared>, copy: StateCopy) -> Result<Self, EntryError> {
        let read_state = shared.read_state();
        let head = LogHead::from_rows(&copy.replica_rows)?;
        // The downtime that this node has measured since its last group must not get a second vote.
        // Before the first group, the shard continues the engine clock of its founder.
        let elapsed_ms = match head.position.has_clock() {
            true => 0,
            false => head.position.elapsed_ms(read_state.clocks().engine_ms),
        };

        let progress = Progress::Header(Header { head: head.clone(), elapsed_ms });
        let export = Export { copy, read_state, progress, crc: 0 };
        Ok(Self { head, export: Background::new(shared, export) })
    }
}

impl SnapshotSource for Source {
    fn applied(&self) -> Option<EntryId> {
        self.head.position.applied
    }

    fn membership(&self) -> Option<(EntryId, Bytes)> {
        self.head.membership.clone()
    }

    fn next_chunk(&mut self, done: ReplicaCallback<Option<Bytes>>) {
        let next = |export: &mut Export| {
            export.next_chunk().map_err(|error| format!("failed to read the snapshot: {error}"))
        };
        self.export.run(next, done);
    }
}

/// The next chunk of a snapshot.
#[derive(Debug)]
enum Progress {
    Header(Header),
    /// The rows from this key on.
    Rows(Bytes),
    End,
}

#[derive(Debug)]
struct Export {
    copy: StateCopy,
    read_state: Arc<ReadState>,
    progress: Progress,
    crc: u32,
}

impl Export {
    /// Returns the next chunk, or `None` after the last one.
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = vec![0; CRC_BYTES];
        self.progress = match &self.progress {
            Progress::Header(header) => {
                header.encode(&mut chunk);
                Progress::Rows(Bytes::new())
            }
            Progress::Rows(from) => {
                chunk.put_u8(0);
                let next = self.put_rows(&mut chunk, from)?;
                put(&mut chunk, CRC_BYTES, &[u8::from(next.is_none())]);
                next.map_or(Progress::End, Progress::Rows)
            }
            Progress::End => return Ok(None),
        };

        self.crc = crc32c::crc32c_append(self.crc, &chunk[CRC_BYTES..]);
        put(&mut chunk, 0, &self.crc.to_le_bytes());
        Ok(Some(chunk.into()))
    }

    /// Fills a chunk with the rows from a key on. Returns the key of the next row, if there is one.
    fn put_rows(&self, chunk: &mut Vec<u8>, from: &[u8]) -> io::Result<Option<Bytes>> {
        let entries = state_table::merged_from(&self.copy.tables, Tombstones::Drop, from);
        for entry in entries.map_err(|error| self.report(error))? {
            let (key, value) = entry.map_err(|error| self.report(error))?;
            if chunk.len() >= CHUNK_BYTES {
                return Ok(Some(key));
            }

            let value = value.expect("tombstones are dropped");
            if let Some(value) = self.value_to_send(&key, value).map_err(io::Error::other)? {
                put_bytes(chunk, &key);
                put_bytes(chunk, &value);
            }
        }
        Ok(None)
    }

    /// Returns the value of a row for the receiver, or `None` if the row belongs to this node.
    fn value_to_send(&self, key: &Bytes, value: Bytes) -> Result<Option<Bytes>, EntryError> {
        Ok(match state_rows::row(key, value.clone())? {
            (RowKey::Row(table, _), _) if rows::is_local(&table) => None,
            (RowKey::Log(id), RowValue::Log(mut log)) => {
                log.extents.extend(self.copy.unflushed.get(&id).into_iter().flatten());
                Some(state_rows::put_value(&RowValue::Log(log)).into())
            }
            (_, _) => Some(value),
        })
    }

    /// Has maintenance replace a damaged state table, so that the next snapshot succeeds.
    fn report(&self, error: ReadError) -> io::Error {
        if let ReadError::Corrupt { id, .. } | ReadError::Io { id, .. } = &error
            && error.is_damage()
        {
            self.read_state.report_damage(&state_table::name(*id), &error.to_string(), None);
        }
        error.into()
    }
}
