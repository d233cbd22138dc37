//! Receives the chunks of a snapshot, whose encoding is described in [`super::export`].

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use storage::replica::{ReplicaCallback, ReplicaError, SnapshotSink};

use super::export::VERSION;
use super::install::{CopyHeader, StagedCopy};
use super::kept_files;
use super::shared::{Background, Operation, Shared};
use super::worker::Executor;
use crate::files::data_file;
use crate::format::codec::FieldReader;
use crate::fs::vfs::{self, SYNC_BYTES, Vfs, VfsFile};
use crate::raft_log::rows;

/// The [`SnapshotSink`] of the journal.
#[derive(Debug)]
pub(super) struct Sink {
    executor: Arc<Executor>,
    import: Background<Import>,
}

impl Sink {
    pub(super) fn new(shared: Arc<Shared>, executor: Arc<Executor>) -> Self {
        let vfs = shared.lock().parts.vfs.clone();
        let id = u128::from_le_bytes(shared.uuid());
        let import =
            Import { vfs, id, copy: None, missing_files: 0, file: None, crc: 0, resumable: None };
        Self { executor, import: Background::new(shared, import) }
    }
}

impl SnapshotSink for Sink {
    fn resume(&mut self, done: ReplicaCallback<Vec<String>>) {
        let failed = |error| format!("failed to list the files of an earlier snapshot: {error}");
        self.import.run(move |import| import.resume().map_err(failed), done);
    }

    fn write_chunk(&mut self, chunk: Bytes, done: ReplicaCallback) {
        let failed = |error| format!("failed to receive the snapshot: {error}");
        self.import.run(move |import| import.write(chunk).map_err(failed), done);
    }

    fn install(self: Box<Self>, done: ReplicaCallback) {
        let complete = self.import.take().filter(|import| import.missing_files == 0);
        let Some(copy) = complete.and_then(|import| import.copy) else {
            done(Err(ReplicaError("the snapshot is incomplete".to_owned())));
            return;
        };
        self.executor.submit(done, |view| {
            let entries = view.restart_at(copy.header.position.applied);
            Ok(|done| Operation::Install(copy, entries, done))
        });
    }
}

#[derive(Debug)]
struct Import {
    vfs: Arc<dyn Vfs>,
    id: u128,
    /// `None` before the first chunk.
    copy: Option<StagedCopy>,
    missing_files: u32,
    /// The file that is being received, and its length so far.
    file: Option<(Arc<dyn VfsFile>, u64)>,
    crc: u32,
    resumable: Option<Resumable>,
}

/// The state of an import that keeps its data files ([`kept_files`]).
#[derive(Debug)]
struct Resumable {
    /// The kept files of earlier imports that the sender has not named.
    unused: BTreeSet<String>,
    /// The hash of the data file that is being received.
    content: Sha256,
}

impl Import {
    fn resume(&mut self) -> io::Result<Vec<String>> {
        let kept = kept_files::list(self.vfs.as_ref())?;
        let unused = kept.iter().cloned().collect();
        self.resumable = Some(Resumable { unused, content: Sha256::new() });
        Ok(kept)
    }

    /// Verifies and stores a chunk. The first one describes the snapshot, and each of the others
    /// has a part of a file.
    fn write(&mut self, chunk: Bytes) -> Result<(), Box<dyn std::error::Error>> {
        let mut fields = FieldReader { rest: chunk, field: "snapshot chunk" };
        let expected = fields.u32()?;
        self.crc = crc32c::crc32c_append(self.crc, &fields.rest);
        if self.crc != expected {
            return Err("a chunk is corrupt or out of order".into());
        }

        let Some(copy) = &mut self.copy else {
            // No copy has been started, so this is the first chunk.
            return self.start_copy(fields);
        };

        let name = fields.bytes()?;
        let name = str::from_utf8(&name)?;
        let length = fields.u64()?;
        if self.missing_files == 0 {
            return Err("it has too many chunks".into());
        }

        if let Some(Resumable { unused, .. }) = &mut self.resumable {
            if let Some(original_name) = kept_files::original_name(name)
                && unused.remove(name)
            {
                copy.reuse(original_name, name);
                self.missing_files -= 1;
                return Ok(());
            }
            // The sender names the kept files first, so the rest only takes disk space.
            for outdated in std::mem::take(unused) {
                vfs::remove_if_there(self.vfs.as_ref(), &outdated)?;
            }
        }

        // Continue the unfinished file, or create the next one.
        let (file, position) = match self.file.take() {
            Some(file) => file,
            None => (copy.create(name, length)?, 0),
        };
        let end = position + fields.rest.len() as u64;
        if end > length {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }

        vfs::write_all(file.as_ref(), &fields.rest, position)?;
        let crosses_sync_boundary = end / SYNC_BYTES > position / SYNC_BYTES;
        if end == length || crosses_sync_boundary {
            file.fdatasync()?;
        }

        if let Some(Resumable { content, .. }) = &mut self.resumable
            && data_file::parse_name(name).is_some()
        {
            content.update(&fields.rest);
            if end == length {
                copy.keep(name, &kept_files::kept_name(name, std::mem::take(content)))?;
            }
        }

        if end < length {
            self.file = Some((file, end));
        } else {
            self.missing_files -= 1;
        }
        Ok(())
    }

    /// Starts the copy that the first chunk describes.
    fn start_copy(&mut self, mut fields: FieldReader) -> Result<(), Box<dyn std::error::Error>> {
        if fields.u8()? != VERSION {
            return Err("it requires a newer server version".into());
        }
        let position = rows::decode_position(&mut fields)?;
        let header = CopyHeader { position, last_lsn: fields.u64()?, clock_ms: fields.i64()? };
        self.missing_files = fields.u32()?;
        self.copy = Some(StagedCopy::new(self.vfs.clone(), self.id, header));
        Ok(())
    }
}
