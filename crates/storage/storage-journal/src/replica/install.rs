//! Replaces the files of a data directory with those of a snapshot, atomically across crashes.
//!
//! ```text
//!  write and sync the files as <name>.<id>.import
//!  create install.<id>.clear     the commit point; the old files are removed
//!  create install.<id>.move      the new files get their names
//!  remove the markers
//! ```
//!
//! The directory is synced between all steps. Every start completes an installation that has a
//! marker, and removes the staged files of any other.
//!
//! A directory that is too damaged to open is emptied by the same steps, without new files. Its old
//! files are renamed, and stay until a snapshot has been installed.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use storage::replica::Entry;

use super::kept_files;
use crate::files::{FileId, data_file};
use crate::format::group::GroupBuilder;
use crate::format::raft::{self, Control};
use crate::fs::vfs::{self, ROOT_DIR, Vfs, VfsFile};
use crate::open::{self, OpenError};
use crate::quarantine;
use crate::raft_log::{DecodedEntry, Position};
use crate::random::Uuid;
use crate::wal::durable_mark;
use crate::wal::segment::{self, FIRST_GROUP, INSTALL_PREFIX, SegmentHeader};

const STAGED: &str = ".import";
const CLEAR: &str = ".clear";
const MOVE: &str = ".move";
/// The id of the installation of [`set_aside`].
const SET_ASIDE: &str = "empty";

/// The position of a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyHeader {
    pub(super) position: Position,
    /// The last group in its WAL.
    pub(super) last_lsn: u64,
    /// The engine clock of the sender at its last group.
    pub(super) clock_ms: i64,
}

/// The received files of a snapshot. Dropping it before [`Self::commit`] removes them.
#[derive(Debug)]
pub(super) struct StagedCopy {
    pub(super) header: CopyHeader,
    vfs: Arc<dyn Vfs>,
    id: String,
    /// The final names of the files.
    names: Vec<String>,
    /// The final and the present name of each file that stays if this is dropped ([`kept_files`]).
    kept: Vec<(String, String)>,
    /// The sequence number and the length of the newest segment.
    newest_segment: Option<(u64, u64)>,
    /// Whether the wait for disk space has been logged.
    has_warned: bool,
}

impl StagedCopy {
    pub(super) fn new(vfs: Arc<dyn Vfs>, id: u128, header: CopyHeader) -> Self {
        let id = format!("{id:032x}");
        Self {
            header,
            vfs,
            id,
            names: Vec::new(),
            kept: Vec::new(),
            newest_segment: None,
            has_warned: false,
        }
    }

    fn staged_name(&self, name: &str) -> String {
        format!("{name}.{}{STAGED}", self.id)
    }

    /// Creates a file that will have `length` bytes. The caller writes and syncs it.
    pub(super) fn create(&mut self, name: &str, length: u64) -> io::Result<Arc<dyn VfsFile>> {
        if !is_content(name) {
            return Err(io::Error::other(format!("{name:?} is not a file of a data directory")));
        }
        let file = self.vfs.create(&self.staged_name(name))?;
        self.names.push(name.to_owned());
        let segment = segment::parse_name(name).map(|sequence| (sequence, length));
        self.newest_segment = self.newest_segment.max(segment);
        Ok(file)
    }

    /// Keeps a complete and synced file of [`Self::create`] under another name.
    pub(super) fn keep(&mut self, name: &str, kept_name: &str) -> io::Result<()> {
        self.vfs.rename(&self.staged_name(name), kept_name)?;
        self.kept.push((name.to_owned(), kept_name.to_owned()));
        self.vfs.fsync_dir("")
    }

    /// Adds a file that an earlier copy has kept.
    pub(super) fn reuse(&mut self, name: &str, kept_name: &str) {
        self.names.push(name.to_owned());
        self.kept.push((name.to_owned(), kept_name.to_owned()));
    }

    /// Completes the received files, whose WAL still holds the sender's Raft log, with one more
    /// segment. Its replay removes the sender's entries, and adds this node's `metadata` and
    /// `entries`.
    ///
    /// Returns `false` if the disk is full. The call can then be repeated.
    pub(super) fn finish(
        &mut self,
        uuid: Uuid,
        wall_ms: i64,
        metadata: Bytes,
        entries: Vec<Entry>,
    ) -> io::Result<bool> {
        for (name, kept_name) in std::mem::take(&mut self.kept) {
            self.vfs.rename(&kept_name, &self.staged_name(&name))?;
        }

        let CopyHeader { position, last_lsn, clock_ms } = self.header;
        let Some((sequence, previous_end)) = self.newest_segment else {
            return Err(io::Error::other("it has no WAL segment"));
        };
        let file = self.vfs.open(&self.staged_name(&segment::name(sequence)))?;
        let bytes = vfs::read_bytes(file.as_ref(), 0, FIRST_GROUP as usize)?;
        let previous = SegmentHeader::decode(&bytes).map_err(io::Error::other)?;

        let header = SegmentHeader {
            uuid,
            sequence: sequence + 1,
            previous_uuid: previous.uuid,
            previous_end,
            first_lsn: last_lsn + 1,
            durable_lsn: last_lsn + 1,
            clock_ms,
            wall_ms,
            oldest: previous.oldest,
            is_replicated: true,
        };
        let mut group = first_group(&position, metadata, entries).map_err(io::Error::other)?;
        let group = group.seal(&uuid, last_lsn + 1, last_lsn, clock_ms);

        let name = segment::name(header.sequence);
        let staged = self.staged_name(&name);
        let file = self.vfs.create(&staged);
        let written = file.and_then(|file| segment::begin(file.as_ref(), &header, group));
        let Err(error) = written else {
            self.names.push(name);
            return Ok(true);
        };

        // The write has failed. Remove the partial file, so that the next attempt can create it.
        vfs::remove_if_there(self.vfs.as_ref(), &staged)?;
        if !vfs::is_full(&error) {
            return Err(error);
        }
        if !self.has_warned {
            self.has_warned = true;
            tracing::error!(%error, "a received snapshot cannot be installed; free disk space");
        }
        Ok(false)
    }

    /// Makes the finished copy the content of the directory, which [`complete`] then rearranges.
    ///
    /// Returns `false` if the disk is full. The call can then be repeated.
    pub(super) fn commit(&mut self) -> io::Result<bool> {
        self.vfs.fsync_dir(ROOT_DIR)?;
        let marker = marker_name(&self.id, CLEAR);
        // The marker can exist even if its creation fails, and then the files are needed.
        let names = std::mem::take(&mut self.names);
        match self.vfs.create(&marker) {
            Err(error) if !vfs::is_full(&error) => Err(error),
            Err(_) if !self.vfs.exists(&marker)? => {
                self.names = names;
                Ok(false)
            }
            Ok(_) | Err(_) => Ok(true),
        }
    }
}

impl Drop for StagedCopy {
    fn drop(&mut self) {
        for name in &self.names {
            if let Err(error) = vfs::remove_if_there(self.vfs.as_ref(), &self.staged_name(name)) {
                tracing::warn!(%error, name, "failed to remove a file of a discarded snapshot");
            }
        }
    }
}

/// Builds the only group of the segment that [`StagedCopy::finish`] adds.
fn first_group(
    position: &Position,
    metadata: Bytes,
    entries: Vec<Entry>,
) -> Result<GroupBuilder, String> {
    let mut group = GroupBuilder::new();
    if let Some(applied) = position.applied {
        raft::push_control(&mut group, &Control::Commit(applied.index));
        raft::push_control(&mut group, &Control::Purge(applied));
    }
    let next_index = position.applied.map_or(0, |applied| applied.index + 1);
    raft::push_control(&mut group, &Control::Truncate(next_index));
    raft::push_control(&mut group, &Control::Metadata(metadata));

    let mut next_group = position.next_group;
    for entry in entries {
        let DecodedEntry { entry, is_effective, .. } =
            DecodedEntry::after(&mut next_group, entry, None)?;
        raft::push_entry(&mut group, &entry, is_effective).map_err(|error| error.to_string())?;
    }
    Ok(group)
}

/// Returns `true` for the name of a file that a snapshot can contain or replaces.
fn is_content(name: &str) -> bool {
    let is_numbered = |suffix: &&str| name.strip_suffix(*suffix).and_then(FileId::parse).is_some();
    name == "CURRENT"
        || data_file::parse_name(name).is_some()
        || [".seg", ".state", ".state.copy", ".manifest"].iter().any(is_numbered)
}

/// Returns `true` if a file belongs to one copy of the data, and not to the directory.
fn is_of_copy(name: &str) -> bool {
    is_content(name.strip_suffix(".new").unwrap_or(name))
        || kept_files::original_name(name).is_some()
        || durable_mark::parse_name(name).is_some()
        || [quarantine::REPORT, quarantine::REPAIR_REPORT].contains(&name)
}

/// Returns `true` if a file must follow the journal of a single node to another directory.
pub fn is_journal_file(name: &str) -> bool {
    is_of_copy(name.strip_suffix(quarantine::SUFFIX).unwrap_or(name))
        || name.strip_suffix(".free").and_then(FileId::parse).is_some()
        || name == crate::wal::reserve::NAME
}

/// Returns `true` if a directory has a journal that belongs to no cluster.
///
/// # Errors
///
/// Returns the error of the file system.
pub fn is_standalone(vfs: &dyn Vfs) -> io::Result<bool> {
    Ok(vfs.list(ROOT_DIR)?.iter().any(|name| is_content(name)) && !segment::is_replicated(vfs)?)
}

/// Renames all files of a stopped replica to `<name>.damaged`, so that it opens as a new replica.
/// They are removed when that replica installs a snapshot.
///
/// # Errors
///
/// Returns [`OpenError`] if the directory is in use or cannot be written.
pub fn set_aside(vfs: &dyn Vfs) -> Result<(), OpenError> {
    let _lock = open::lock(vfs)?;
    let marked = complete(vfs).and_then(|()| vfs.create(&marker_name(SET_ASIDE, CLEAR)));
    marked.and_then(|_| complete(vfs)).map_err(OpenError::NotWritable)
}

/// Completes a committed installation, and removes the staged files of all others.
pub(super) fn complete(vfs: &dyn Vfs) -> io::Result<()> {
    let names = vfs.list(ROOT_DIR)?;
    let marked = |step: &str| {
        names.iter().find_map(|name| name.strip_prefix(INSTALL_PREFIX)?.strip_suffix(step))
    };
    if let Some(id) = marked(MOVE) {
        vfs.fsync_dir(ROOT_DIR)?;
        move_new_files(vfs, &names, id)?;
    } else if let Some(id) = marked(CLEAR) {
        vfs.fsync_dir(ROOT_DIR)?;
        clear_old_files(vfs, &names, id)?;
        move_new_files(vfs, &names, id)?;
    }

    let mut staged = names.iter().filter(|name| name.ends_with(STAGED));
    staged.try_for_each(|name| vfs::remove_if_there(vfs, name))
}

fn marker_name(id: &str, step: &str) -> String {
    format!("{INSTALL_PREFIX}{id}{step}")
}

/// Removes or renames the files that an installation replaces, and marks its next step.
fn clear_old_files(vfs: &dyn Vfs, names: &[String], id: &str) -> io::Result<()> {
    for name in names {
        if id == SET_ASIDE {
            if is_of_copy(name) {
                vfs.rename(name, &format!("{name}{}", quarantine::SUFFIX))?;
            }
        } else if is_of_copy(name) || name.ends_with(quarantine::SUFFIX) {
            vfs.remove(name)?;
        }
    }
    vfs.fsync_dir(ROOT_DIR)?;

    vfs.create(&marker_name(id, MOVE))?;
    vfs.fsync_dir(ROOT_DIR)
}

/// Gives the staged files of an installation their names, and removes its markers.
fn move_new_files(vfs: &dyn Vfs, names: &[String], id: &str) -> io::Result<()> {
    vfs::remove_if_there(vfs, &marker_name(id, CLEAR))?;
    let suffix = format!(".{id}{STAGED}");
    for staged in names {
        if let Some(name) = staged.strip_suffix(&suffix) {
            vfs.rename(staged, name)?;
        }
    }
    vfs.fsync_dir(ROOT_DIR)?;

    vfs.remove(&marker_name(id, MOVE))?;
    vfs.fsync_dir(ROOT_DIR)
}
