//! Offline inspection of a data directory: lists its files, verifies their checksums and reads
//! their contents.
//!
//! ```text
//!  wal_scan   reads the WAL group by group, and continues past corruption
//!  verify     checks every byte that is known to be durable, and that the files agree
//!  contents   loads the state that the next startup would recover
//!  inventory  lists the files and their sizes
//! ```
//!
//! This module never writes or repairs anything. It holds the directory lock, so no server can run
//! at the same time.
//!
//! # Limits
//!
//! Corruption can only be detected in bytes that are covered by a checksum and known to be durable.
//! The following regions are not verified, and recovery does not rely on them either:
//!
//! - Groups after the durable LSN in the newest segment, where corruption looks like a torn write.
//!   This includes the last group until another group, a commit marker or a checkpoint follows it.
//! - Bytes past the end of a segment, free segments in the pool, and the reserve file.
//! - Preallocated space after the last manifest edit, and that edit itself if power was lost before
//!   its commit marker reached the disk.
//! - Unreferenced files left by a crash or a merge.

mod contents;
mod inventory;
mod verify;
mod wal_scan;

use std::io;
use std::sync::Arc;

pub use contents::{Contents, LogSummary, SkippedOffsets};
pub use inventory::{DataFileSummary, Inventory, ManifestSummary, TableSummary};
pub use verify::VerifyReport;
pub use wal_scan::SegmentSummary;

use crate::fs::vfs::{Lock, ROOT_DIR, Vfs};
use crate::manifest;
use crate::open::LOCK_FILE;

/// A data directory that is open for inspection. No server can start in it until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    vfs: Arc<dyn Vfs>,
    /// `None` if the directory is a copy without a lock file.
    _lock: Option<Box<dyn Lock>>,
}

/// The reason why a data directory cannot be inspected. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// A server holds the directory lock.
    #[error("in use by a running server; stop the server first")]
    InUse,
    /// The directory contains no journal files.
    #[error("no journal found (no .seg files and no CURRENT file); check the path")]
    NotADataDir,
    /// An I/O operation failed.
    #[error("failed to read {target}: {source}")]
    Io {
        /// The file or directory that was being read.
        target: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Corruption prevents reading the requested data.
    #[error("{0}; run `robust-server storage verify` to list all corruption")]
    Corrupt(Corruption),
}

/// A corrupt region of a file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} at {position}: {reason}")]
pub struct Corruption {
    /// The file name within the data directory.
    pub file: String,
    /// The byte position at which the corrupt region starts.
    pub position: u64,
    /// A description of the problem.
    pub reason: String,
    /// The role of the corrupt region.
    pub part: FileRole,
}

impl Corruption {
    /// Describes a problem that has no position within its file.
    fn of_file(file: impl Into<String>, reason: impl Into<String>, part: FileRole) -> Self {
        Self { file: file.into(), position: 0, reason: reason.into(), part }
    }
}

/// The role of a corrupt region, which determines the consequences and the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRole {
    /// One of the two copies of a segment header. The other copy is intact.
    HeaderCopy,
    /// The write-ahead log.
    Wal,
    /// The manifest or `CURRENT`.
    Manifest,
    /// One of the manifest's two commit markers. The other one is intact. A crash or an I/O error
    /// while the marker was being written has the same effect.
    CommitMarker,
    /// A state table.
    State,
    /// A pack file, or a dedicated file with its index.
    DataFile,
    /// An intact file that another version of the server has written. It is not corrupt.
    OtherVersion,
}

impl FileRole {
    /// Returns advice for the operator, as complete sentences.
    pub fn advice(self) -> &'static str {
        match self {
            Self::HeaderCopy | Self::CommitMarker => {
                "The second copy is intact, so the server can start. Back up the data \
                     directory to another disk and check this disk for faults."
            }
            Self::Wal | Self::Manifest | Self::State => {
                "The server cannot start. Restore the data directory from a backup onto a \
                 healthy disk, or run `robust-server storage repair` to continue without the \
                 damaged data."
            }
            Self::DataFile => {
                "Readers replace a corrupt index with its copy, and skip corrupt records. Restore \
                 the data directory from a backup onto a healthy disk, or run `robust-server \
                 storage repair` to continue with all records that are intact."
            }
            Self::OtherVersion => {
                "The file is not corrupt. Use the server version that wrote the data directory."
            }
        }
    }
}

impl DataDir {
    /// Opens a data directory and takes its lock.
    ///
    /// # Errors
    ///
    /// Returns [`InspectError`] if the directory is in use, is unreadable or contains no journal.
    pub fn open(vfs: Arc<dyn Vfs>) -> Result<Self, InspectError> {
        let target = || "the data directory".to_owned();
        let names =
            vfs.list(ROOT_DIR).map_err(|source| InspectError::Io { target: target(), source })?;
        if !names.iter().any(|name| is_journal_file(name)) {
            return Err(InspectError::NotADataDir);
        }

        let lock = match vfs.lock(LOCK_FILE) {
            Ok(lock) => Some(lock),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(InspectError::InUse);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(InspectError::Io { target: LOCK_FILE.to_owned(), source }),
        };
        Ok(Self { vfs, _lock: lock })
    }

    fn names(&self) -> Result<Vec<String>, InspectError> {
        let failed = |source| InspectError::Io { target: "the data directory".to_owned(), source };
        self.vfs.list(ROOT_DIR).map_err(failed)
    }
}

fn is_journal_file(name: &str) -> bool {
    name == "CURRENT"
        || crate::wal::durable_mark::parse_name(name).is_some()
        || [".seg", ".manifest"].iter().any(|end| name.ends_with(end))
}

/// Converts a manifest error to a [`Corruption`].
fn manifest_corruption(error: &manifest::OpenError) -> Corruption {
    let part = FileRole::Manifest;
    match error {
        manifest::OpenError::Io { name, source } => {
            Corruption::of_file(name, format!("read failed: {source}"), part)
        }
        manifest::OpenError::Corrupt { name, position, reason } => {
            Corruption { file: name.clone(), position: *position, reason: reason.to_string(), part }
        }
        manifest::OpenError::CurrentMissing { .. } | manifest::OpenError::CurrentOld { .. } => {
            Corruption::of_file("CURRENT", error.to_string(), part)
        }
        manifest::OpenError::ManifestMissing { number } => {
            let reason = "the file is referenced by CURRENT but missing";
            Corruption::of_file(manifest::file_name(*number), reason, part)
        }
        manifest::OpenError::OtherVersion { name, .. }
        | manifest::OpenError::UnknownEdit { name, .. } => {
            Corruption::of_file(name, error.to_string(), FileRole::OtherVersion)
        }
    }
}
