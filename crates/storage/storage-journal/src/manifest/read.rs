//! Reads and recovers the manifest. The parent module describes the recovery rules.

use std::io;
use std::sync::Arc;

use crate::fs::vfs::{self, ROOT_DIR, Vfs, VfsFile};
use crate::manifest::content::{Edit, ManifestState};
use crate::manifest::layout::{
    self, BLOCK_BYTES, CURRENT, CURRENT_BYTES, CURRENT_NEW, Current, EDITS_AT, EditKind,
    FILE_BYTES_MAX, Header, HeaderError,
};

/// The reason why the manifest cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O operation failed.
    #[error("failed to read or write manifest file {name}")]
    Io {
        /// The file name, or an empty string for the directory.
        name: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Manifests exist, but `CURRENT` is missing.
    #[error("CURRENT is missing, but manifest {newest} exists")]
    CurrentMissing {
        /// The highest manifest number.
        newest: u64,
    },
    /// The manifest that `CURRENT` references is missing.
    #[error("manifest {number} is referenced by CURRENT but missing")]
    ManifestMissing {
        /// The manifest number.
        number: u64,
    },
    /// `CURRENT` references a manifest that has been superseded.
    #[error("CURRENT references manifest {current}, but manifest {newer} has replaced it")]
    CurrentOld {
        /// The manifest that `CURRENT` references.
        current: u64,
        /// The manifest that replaced it.
        newer: u64,
    },
    /// A file is corrupt.
    #[error("{name} is corrupt at byte {position}: {reason}")]
    Corrupt {
        /// The file name.
        name: String,
        /// The byte position in the file.
        position: u64,
        /// The kind of corruption.
        reason: ManifestCorruption,
    },
    /// An edit has a valid checksum, but contains a field that this version does not know.
    #[error(
        "{name} requires a newer server version (unknown field in the edit at byte {position})"
    )]
    UnknownEdit {
        /// The file name.
        name: String,
        /// The byte position of the edit.
        position: u64,
    },
    /// The file has a format or features that this version does not support.
    #[error(
        "{name} was written by another server version (format {format}, features {features:#x}); \
         start that version, or use a new data directory"
    )]
    OtherVersion {
        /// The file name.
        name: String,
        /// Format number found.
        format: u16,
        /// Unknown feature bits.
        features: u32,
    },
}

impl OpenError {
    /// Returns the name of the file that is corrupt, missing or has a bad sector. Returns `None`
    /// for other I/O errors and for a file of another version.
    pub(crate) fn damaged_file(&self) -> Option<String> {
        match self {
            Self::Io { name, source } => vfs::is_media_error(source).then(|| name.clone()),
            Self::CurrentMissing { .. } | Self::CurrentOld { .. } => Some(CURRENT.to_owned()),
            Self::ManifestMissing { number } => Some(layout::name(*number)),
            Self::Corrupt { name, .. } => Some(name.clone()),
            Self::UnknownEdit { .. } | Self::OtherVersion { .. } => None,
        }
    }
}

/// The kind of corruption in a manifest or in `CURRENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestCorruption {
    /// The file exceeds the maximum size.
    #[error("the file is too long")]
    Length,
    /// No valid header.
    #[error("no valid header")]
    Header,
    /// The header belongs to another file name or data directory.
    #[error("the header belongs to another file or data directory")]
    Identity,
    /// Neither commit marker is valid.
    #[error("no valid commit marker")]
    CommitMarker,
    /// An invalid edit cannot be explained by a torn write.
    #[error("an acknowledged edit is corrupt or missing")]
    Edit,
    /// An edit does not follow the one before it.
    #[error("an edit does not link to the previous edit")]
    Chain,
    /// An edit contradicts the earlier edits.
    #[error("an edit is invalid")]
    Body,
}

/// The result of looking for the manifest.
#[derive(Debug)]
pub(super) enum FoundManifest {
    Absent,
    /// The first manifest exists, but a crash prevented `CURRENT` from being written.
    Unnamed(ManifestLog),
    /// The manifest that `CURRENT` names.
    Named(ManifestLog),
}

/// A manifest file that has been read into memory.
#[derive(Debug)]
pub(super) struct ManifestLog {
    pub(super) file: Arc<dyn VfsFile>,
    pub(super) header: Header,
    pub(super) content: ManifestState,
    /// Number of the next edit.
    pub(super) next: u64,
    /// Checksum of the last edit.
    pub(super) previous: u32,
    pub(super) log_start: usize,
    /// The position of the next edit.
    pub(super) end: usize,
    /// The index of the commit marker to write next.
    pub(super) slot: usize,
    /// Edits up to this number were acknowledged.
    pub(super) last_acknowledged: u64,
    /// The position of the first edit that no commit marker covers.
    proven_end: usize,
    bytes: Vec<u8>,
}

/// Reads the manifest without changing any file. Returns `None` if there is no manifest.
///
/// Edits left by a crash are treated as in [`Manifest::open`](super::Manifest::open).
///
/// # Errors
///
/// Returns the same [`OpenError`] as opening would.
pub fn read(vfs: &dyn Vfs) -> Result<Option<ManifestState>, OpenError> {
    match find(vfs)? {
        FoundManifest::Absent => Ok(None),
        FoundManifest::Unnamed(log) | FoundManifest::Named(log) => Ok(Some(log.content)),
    }
}

/// Corruption in the block of one commit marker.
#[derive(Debug)]
pub(crate) struct MarkerCorruption {
    pub(crate) file: String,
    pub(crate) position: u64,
    pub(crate) reason: &'static str,
}

/// Returns any corruption that does not prevent opening the manifest.
pub(crate) fn benign_corruptions(vfs: &dyn Vfs) -> Result<Vec<MarkerCorruption>, OpenError> {
    let log = match find(vfs)? {
        FoundManifest::Absent => return Ok(Vec::new()),
        FoundManifest::Unnamed(log) | FoundManifest::Named(log) => log,
    };

    let mut corruptions = Vec::new();
    for slot in [0, 1] {
        let position = layout::marker_position(slot);
        let start = usize::try_from(position).unwrap_or(usize::MAX);
        let padding = start + layout::MARKER_BYTES..start + BLOCK_BYTES;
        let reason = if layout::read_commit_marker(&log.bytes, log.header.seed(), slot).is_none() {
            "this commit marker is corrupt"
        } else if !log.bytes.get(padding).is_some_and(layout::is_zero) {
            "the padding after this commit marker is not zero"
        } else {
            continue;
        };
        corruptions.push(MarkerCorruption {
            file: layout::name(log.header.number),
            position,
            reason,
        });
    }
    Ok(corruptions)
}

/// Returns `true` if the directory contains `CURRENT` or a manifest.
pub(super) fn exists(vfs: &dyn Vfs) -> io::Result<bool> {
    let names = vfs.list(ROOT_DIR)?;
    Ok(names.iter().any(|name| name == CURRENT || layout::number(name).is_some()))
}

/// Removes all manifests except `valid`, and returns the next unused manifest number.
pub(super) fn remove_others(vfs: &dyn Vfs, valid: Option<u64>) -> io::Result<u64> {
    let mut highest = valid.unwrap_or_default();
    for name in vfs.list(ROOT_DIR)? {
        let number = layout::number(&name);
        highest = highest.max(number.unwrap_or_default());
        let unfinished = name == CURRENT_NEW || name.ends_with(".manifest.new");
        if unfinished || number.is_some_and(|number| Some(number) != valid) {
            vfs.remove(&name)?;
        }
    }
    Ok(highest + 1)
}

/// Finds the valid manifest.
pub(super) fn find(vfs: &dyn Vfs) -> Result<FoundManifest, OpenError> {
    let names =
        vfs.list(ROOT_DIR).map_err(|source| OpenError::Io { name: String::new(), source })?;
    let numbers: Vec<u64> = names.iter().filter_map(|name| layout::number(name)).collect();
    let newest = numbers.iter().max().copied();

    if !names.iter().any(|name| name == CURRENT) {
        let Some(newest) = newest else { return Ok(FoundManifest::Absent) };
        let log = ManifestLog::read(vfs, newest)?;
        // Only a crash during the creation of the first manifest explains a missing `CURRENT`.
        let unfinished = numbers == [1] && log.holds_only_its_snapshot();
        return if unfinished {
            Ok(FoundManifest::Unnamed(log))
        } else {
            Err(OpenError::CurrentMissing { newest })
        };
    }

    let current = read_current(vfs)?;
    if !numbers.contains(&current.number) {
        return Err(OpenError::ManifestMissing { number: current.number });
    }
    let log = ManifestLog::read(vfs, current.number)?;
    if log.header.seed() != current.seed || log.header.dir_id != current.dir_id {
        return Err(corrupt(&layout::name(current.number), 0, ManifestCorruption::Identity));
    }

    for newer in numbers.into_iter().filter(|number| *number > current.number) {
        // Ignore a newer manifest with only its snapshot, which a crash before the switch of
        // `CURRENT` leaves. If it has edits, it has been in use, so `CURRENT` is outdated.
        if !ManifestLog::read(vfs, newer)?.holds_only_its_snapshot() {
            return Err(OpenError::CurrentOld { current: current.number, newer });
        }
    }
    Ok(FoundManifest::Named(log))
}

fn read_current(vfs: &dyn Vfs) -> Result<Current, OpenError> {
    let (_, bytes) = read_file(vfs, CURRENT, CURRENT_BYTES as u64)?;
    Current::decode(&bytes).map_err(|bad| bad_header(CURRENT, bad))
}

fn read_file(
    vfs: &dyn Vfs,
    name: &str,
    length_max: u64,
) -> Result<(Arc<dyn VfsFile>, Vec<u8>), OpenError> {
    let failed = |source| OpenError::Io { name: name.to_owned(), source };
    let file = vfs.open(name).map_err(failed)?;
    let length = file.length().map_err(failed)?;
    let length = match usize::try_from(length) {
        Ok(bytes) if length <= length_max => bytes,
        Ok(_) | Err(_) => return Err(corrupt(name, length_max, ManifestCorruption::Length)),
    };

    let mut bytes = vec![0; length];
    let read = vfs::read_full(file.as_ref(), &mut bytes, 0).map_err(failed)?;
    bytes.truncate(read);
    Ok((file, bytes))
}

fn corrupt(name: &str, position: u64, reason: ManifestCorruption) -> OpenError {
    OpenError::Corrupt { name: name.to_owned(), position, reason }
}

fn bad_header(name: &str, bad: HeaderError) -> OpenError {
    match bad {
        HeaderError::Invalid => corrupt(name, 0, ManifestCorruption::Header),
        HeaderError::OtherVersion { format, features } => {
            OpenError::OtherVersion { name: name.to_owned(), format, features }
        }
    }
}

impl ManifestLog {
    /// Reads and verifies the manifest file with this number, and applies all its edits.
    pub(super) fn read(vfs: &dyn Vfs, number: u64) -> Result<Self, OpenError> {
        let name = layout::name(number);
        let (file, bytes) = read_file(vfs, &name, FILE_BYTES_MAX)?;
        let header = Header::decode(&bytes).map_err(|bad| bad_header(&name, bad))?;
        let corrupt_at = |at: usize, reason| corrupt(&name, at as u64, reason);
        if header.number != number {
            return Err(corrupt_at(0, ManifestCorruption::Identity));
        }

        // The file has two commit markers, which are written in turns. Each holds the number of an
        // acknowledged edit, or is `None` if it is corrupt. `seed` initializes all checksums.
        let seed = header.seed();
        let first_marker = layout::read_commit_marker(&bytes, seed, 0);
        let second_marker = layout::read_commit_marker(&bytes, seed, 1);
        let Some(last_acknowledged) = first_marker.max(second_marker) else {
            return Err(corrupt_at(BLOCK_BYTES, ManifestCorruption::CommitMarker));
        };
        // The next marker overwrites the one that is older or invalid.
        let slot = if first_marker > second_marker { 1 } else { 0 };

        // Start with an empty state before the first edit. `read_edits` advances from there.
        let mut log = Self {
            file,
            header,
            content: ManifestState::new(header.dir_id),
            next: header.first,
            previous: seed,
            log_start: EDITS_AT,
            end: EDITS_AT,
            slot,
            last_acknowledged,
            proven_end: EDITS_AT,
            bytes,
        };
        log.read_edits(&name, seed)?;
        Ok(log)
    }

    /// Reads the edits up to the first that is not valid.
    fn read_edits(&mut self, name: &str, seed: u32) -> Result<(), OpenError> {
        while let Some(record) = layout::read_record(&self.bytes, self.end, seed) {
            let at = self.end as u64;
            let kind =
                if self.next == self.header.first { EditKind::Snapshot } else { EditKind::Edit };
            let continues_chain = record.number == self.next
                && record.previous == self.previous
                && record.kind == kind
                && record.number < u64::MAX;
            if !continues_chain {
                return Err(corrupt(name, at, ManifestCorruption::Chain));
            }

            let edit = self.bytes.get(record.body).and_then(Edit::decode);
            let edit =
                edit.ok_or_else(|| OpenError::UnknownEdit { name: name.to_owned(), position: at })?;
            self.content.apply(&edit).map_err(|_| corrupt(name, at, ManifestCorruption::Body))?;

            self.next += 1;
            self.previous = record.crc;
            self.end = record.end;
            if kind == EditKind::Snapshot {
                self.log_start = record.end;
            }
            // A commit marker proves that the edits up to its number are durable.
            if record.number <= self.last_acknowledged {
                self.proven_end = record.end;
            }
        }

        if self.has_lost_edit(seed) {
            return Err(corrupt(name, self.end as u64, ManifestCorruption::Edit));
        }
        Ok(())
    }

    /// Returns `true` if the first invalid edit was durable, so that it cannot be a torn write.
    fn has_lost_edit(&self, seed: u32) -> bool {
        // The snapshot was synced before the file got its name.
        let is_snapshot = self.next == self.header.first;
        if is_snapshot || self.last_acknowledged >= self.next {
            return true;
        }

        let mut later_blocks = (self.end..self.bytes.len()).step_by(BLOCK_BYTES).skip(1);
        later_blocks.any(|position| layout::read_record(&self.bytes, position, seed).is_some())
    }

    /// Returns `true` if no edit was ever acknowledged in this file.
    fn holds_only_its_snapshot(&self) -> bool {
        self.last_acknowledged < self.header.first && self.next == self.header.first + 1
    }

    /// Makes exactly the recovered edits durable.
    ///
    /// Edits without a commit marker are rewritten, because a failed fsync leaves pages readable
    /// but marked clean. The remains of a torn edit are zeroed. Returns `true` if nothing had to be
    /// written. Otherwise the caller must also sync the directory.
    pub(super) fn make_durable(&self) -> io::Result<bool> {
        let tail = self.bytes.get(self.end..).unwrap_or_default();
        let dirty = tail.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if self.proven_end == self.end && dirty == 0 {
            return Ok(true);
        }
        let mut bytes = self.bytes.get(self.proven_end..self.end).unwrap_or_default().to_vec();
        bytes.resize(bytes.len() + dirty, 0);
        vfs::write_all(self.file.as_ref(), &bytes, self.proven_end as u64)?;
        self.file.fdatasync()?;
        Ok(false)
    }
}
