//! Looking at a data folder that no server uses: what is there, whether it is as it was written,
//! and what it says.
//!
//! ```text
//!  walk       the chain of segments, group by group, past what is damaged
//!  verify     every byte that was proven to be durable, and how the files agree
//!  contents   the state as the next start would find it, and reading from it
//!  inventory  the files: what they are for and what they hold
//! ```
//!
//! Nothing here writes, and nothing is repaired. The folder's lock is taken, so no server starts
//! meanwhile and none is running.
//!
//! # What cannot be found
//!
//! A bit is known to be wrong only where a checksum or a rule says what it was. These places have
//! none, and a start does not believe them either:
//!
//! - the groups behind the proven point of the newest segment: a torn tail looks the same. So does
//!   the very last group until another group, a witness or a checkpoint has followed it;
//! - what stands behind the end of a segment, free files of the pool, and the reserve;
//! - the reserved space behind the last edit of the manifest, and that edit itself after a power
//!   cut that came before its witness was on the disk;
//! - files that no start needs any more: leftovers of a crash or of a merge.

mod contents;
mod inventory;
mod verify;
mod wal_scan;

use std::io;
use std::sync::Arc;

pub use contents::{Contents, LogSummary};
pub use inventory::{DataFileSummary, Inventory, ManifestSummary, TableSummary};
pub use verify::VerifyReport;
pub use wal_scan::SegmentSummary;

use crate::journal::LOCK_FILE;
use crate::manifest;
use crate::vfs::{Lock, Vfs};

/// A data folder that is looked at. No server can start in it as long as this lives.
#[derive(Debug)]
pub struct DataDir {
    vfs: Arc<dyn Vfs>,
    /// None in a copy of a folder that was made without its lock file.
    _lock: Option<Box<dyn Lock>>,
}

/// Why a folder cannot be looked at: one line.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// A server has it open.
    #[error("a server uses it: stop the server first")]
    InUse,
    /// There is nothing of ours in it.
    #[error("there is no journal in it, neither segments (.seg) nor CURRENT: is it the right one?")]
    NotADataDir,
    /// The disk failed.
    #[error("{target} cannot be read: {source}")]
    Io {
        /// What was looked at.
        target: String,
        /// What the disk said.
        source: io::Error,
    },
    /// What is damaged hides what was asked for.
    #[error("{0}; storage verify tells all that is wrong")]
    Corrupt(Corruption),
}

/// A place that is not as it was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} at {position}: {reason}")]
pub struct Corruption {
    /// The file's name in the folder.
    pub file: String,
    /// Where in it the part begins that is wrong.
    pub position: u64,
    /// What is wrong with it.
    pub reason: String,
    /// What the file is for.
    pub part: FileRole,
}

/// What a damaged place was for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileRole {
    /// One of the two copies of a segment's header; the other one is good.
    HeaderCopy,
    /// The shared log.
    Wal,
    /// The manifest or `CURRENT`.
    Manifest,
    /// One of the manifest's two witnesses; the other one is good. A process that has ended, or a disk
    /// that has failed, while it wrote this one leaves the same.
    CommitMarker,
    /// A state table.
    State,
    /// A pack, or the segment file of a hot log with its index.
    DataFile,
}

impl FileRole {
    /// What to do about it: sentences.
    pub fn advice(self) -> &'static str {
        match self {
            Self::HeaderCopy | Self::CommitMarker => {
                "Its second copy is good and the server starts. Save the folder to another disk \
                 and check this one."
            }
            Self::Wal => {
                "The server does not start on it. Put the folder back from a backup on a good \
                 disk; storage dump prints the records before the damage."
            }
            Self::Manifest | Self::State => {
                "The server does not start on it. Put the folder back from a backup on a good disk."
            }
            Self::DataFile => {
                "The server starts and answers everything but the records in it. To have them \
                 back, put the folder back from a backup on a good disk."
            }
        }
    }
}

impl DataDir {
    /// Takes the lock of a folder.
    ///
    /// # Errors
    ///
    /// [`Refused`].
    pub fn open(vfs: Arc<dyn Vfs>) -> Result<Self, InspectError> {
        let target = || "the folder".to_owned();
        let names = vfs.list("").map_err(|source| InspectError::Io { target: target(), source })?;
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
        let failed = |source| InspectError::Io { target: "the folder".to_owned(), source };
        self.vfs.list("").map_err(failed)
    }
}

fn is_journal_file(name: &str) -> bool {
    name == "CURRENT" || [".seg", ".manifest"].iter().any(|end| name.ends_with(end))
}

/// What is wrong with the manifest, as a damaged place.
fn manifest_corruption(error: &manifest::OpenError) -> Corruption {
    let (file, position, reason) = match error {
        manifest::OpenError::Io { name, source } => {
            (name.clone(), 0, format!("cannot be read: {source}"))
        }
        manifest::OpenError::Corrupt { name, position, reason } => {
            (name.clone(), *position, reason.to_string())
        }
        manifest::OpenError::CurrentMissing { .. } | manifest::OpenError::CurrentOld { .. } => {
            ("CURRENT".to_owned(), 0, error.to_string())
        }
        manifest::OpenError::ManifestMissing { number } => {
            (manifest::file_name(*number), 0, "the file is missing; CURRENT names it".to_owned())
        }
        manifest::OpenError::TooNew { name, .. } => (name.clone(), 0, error.to_string()),
    };
    Corruption { file, position, reason, part: FileRole::Manifest }
}
