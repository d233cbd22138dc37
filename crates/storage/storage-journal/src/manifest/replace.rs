//! Writes a complete new manifest and switches `CURRENT` to it.

use std::io;
use std::sync::Arc;

use crate::fs::vfs::{self, Vfs, VfsFile};
use crate::manifest::content::ManifestState;
use crate::manifest::layout::{
    self, BLOCK_BYTES, CURRENT, CURRENT_NEW, Current, EDITS_AT, EditHeader, EditKind, Header,
};

/// A failure to replace the manifest.
#[derive(Debug)]
pub(super) enum ReplaceError {
    /// The previous manifest is still valid, also on disk.
    Write(io::Error),
    /// It is unknown which manifest will be valid after a restart.
    Sync(io::Error),
}

impl From<ReplaceError> for io::Error {
    fn from(failed: ReplaceError) -> Self {
        match failed {
            ReplaceError::Write(error) | ReplaceError::Sync(error) => error,
        }
    }
}

/// A newly written manifest that contains only its snapshot.
#[derive(Debug)]
pub(super) struct NewManifest {
    pub(super) file: Arc<dyn VfsFile>,
    pub(super) header: Header,
    /// Checksum of its snapshot.
    pub(super) previous: u32,
    /// The position of the next edit.
    pub(super) end: u64,
    /// Length of the file.
    pub(super) length: u64,
}

/// Writes a new manifest and makes it current. After [`ReplaceError::Write`] its files are removed.
pub(super) fn replace(
    vfs: &dyn Vfs,
    header: Header,
    content: &ManifestState,
) -> Result<NewManifest, ReplaceError> {
    let done = write(vfs, header, content).and_then(|fresh| point_to(vfs, &header).map(|()| fresh));
    if let Err(ReplaceError::Write(_)) = done {
        for name in [layout::name_new(header.number), layout::name(header.number)] {
            if let Err(error) = vfs::remove_if_there(vfs, &name) {
                tracing::warn!(%name, %error, "failed to remove an incomplete manifest; the next startup removes it");
            }
        }
    }
    done
}

/// Writes and syncs a manifest under a temporary name, renames it and syncs the directory.
fn write(
    vfs: &dyn Vfs,
    header: Header,
    content: &ManifestState,
) -> Result<NewManifest, ReplaceError> {
    let (bytes, previous) = encode(&header, content);
    let end = bytes.len() as u64;
    let length = end + u64::from(header.log_bytes);

    let unfinished = layout::name_new(header.number);
    let file = write_unfinished(vfs, &unfinished, &bytes, length)?;
    vfs.rename(&unfinished, &layout::name(header.number)).map_err(ReplaceError::Write)?;
    vfs.fsync_dir("").map_err(ReplaceError::Sync)?;
    Ok(NewManifest { file, header, previous, end, length })
}

/// Returns the names and contents of a manifest and of `CURRENT`, for a copy of the directory.
pub(crate) fn image(content: &ManifestState) -> [(String, Vec<u8>); 2] {
    let dir_id = content.dir_id;
    let header = Header { dir_id, number: 1, first: 1, log_bytes: super::LOG_BYTES };
    let (bytes, _) = encode(&header, content);
    let current = Current { dir_id, number: header.number, seed: header.seed() };
    [(layout::name(header.number), bytes), (CURRENT.to_owned(), current.encode().to_vec())]
}

/// Encodes a manifest that contains only its snapshot. Also returns the checksum of the snapshot.
fn encode(header: &Header, content: &ManifestState) -> (Vec<u8>, u32) {
    let seed = header.seed();
    let mut bytes = header.encode();
    for _ in 0..2 {
        bytes.extend_from_slice(&layout::commit_marker(seed, header.first - 1));
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    }
    debug_assert_eq!(bytes.len(), EDITS_AT);

    let body = content.snapshot().encode();
    let edit = EditHeader { number: header.first, previous: seed, kind: EditKind::Snapshot };
    let (snapshot, previous) = layout::record(seed, edit, &body);
    bytes.extend_from_slice(&snapshot);
    (bytes, previous)
}

/// Switches `CURRENT` to a manifest.
pub(super) fn point_to(vfs: &dyn Vfs, header: &Header) -> Result<(), ReplaceError> {
    let current =
        Current { dir_id: header.dir_id, number: header.number, seed: header.seed() }.encode();
    write_unfinished(vfs, CURRENT_NEW, &current, current.len() as u64)?;
    vfs.rename(CURRENT_NEW, CURRENT).map_err(ReplaceError::Sync)?;
    vfs.fsync_dir("").map_err(ReplaceError::Sync)
}

/// Writes and syncs a file that nothing refers to yet.
fn write_unfinished(
    vfs: &dyn Vfs,
    name: &str,
    bytes: &[u8],
    length: u64,
) -> Result<Arc<dyn VfsFile>, ReplaceError> {
    vfs::remove_if_there(vfs, name).map_err(ReplaceError::Write)?;
    let file = vfs.create(name).map_err(ReplaceError::Write)?;
    let written = file
        .allocate(length)
        .and_then(|()| vfs::write_all(file.as_ref(), bytes, 0))
        .map_err(ReplaceError::Write)
        .and_then(|()| file.fdatasync().map_err(classify_sync_error));

    if let Err(ReplaceError::Write(_)) = written
        && let Err(error) = vfs.remove(name)
    {
        tracing::warn!(%name, %error, "failed to remove an incomplete file; the next startup removes it");
    }
    written.map(|()| file)
}

/// An fsync can be the first call to report a full disk. That is harmless here, because the file is
/// discarded.
fn classify_sync_error(error: io::Error) -> ReplaceError {
    if vfs::is_full(&error) { ReplaceError::Write(error) } else { ReplaceError::Sync(error) }
}
