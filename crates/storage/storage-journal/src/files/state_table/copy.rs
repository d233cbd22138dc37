//! The second copy of a state table, from which a damaged table is restored (ADR 113).
//!
//! The manifest does not list copies, and snapshots and backups do not contain them. A copy gets its
//! name by a rename, so one that is invalid has been damaged.

use std::io;

use super::layout::{ReadError, name};
use super::read::Table;
use crate::files::FileId;
use crate::fs::vfs::{self, ROOT_DIR, Vfs};

/// The number of bytes per read.
const CHUNK_BYTES: usize = 256 << 10;

/// Returns the file name of the copy of a table.
pub(crate) fn copy_name(id: FileId) -> String {
    format!("{id}.state.copy")
}

/// Returns `true` for the name of a copy, which can be incomplete.
pub(crate) fn is_copy(name: &str) -> bool {
    name.ends_with(".state.copy") || name.ends_with(".state.new")
}

/// Returns the first error in a file that should contain a table.
fn first_error(vfs: &dyn Vfs, name: &str, id: FileId) -> Option<ReadError> {
    let file = vfs.open(name).map_err(|source| ReadError::Io { id, source });
    match file.and_then(|file| Table::load(file, id)) {
        Ok(table) => table.verify().into_iter().next(),
        Err(error) => Some(error),
    }
}

/// Returns the damage in the copy of a table. A copy that does not exist yet has none.
pub(crate) fn copy_damage(vfs: &dyn Vfs, id: FileId) -> Option<ReadError> {
    let name = copy_name(id);
    if !vfs.exists(&name).ok()? {
        return None;
    }
    first_error(vfs, &name, id).filter(ReadError::is_damage)
}

/// Writes the copy of a table, unless it has an intact one. Returns the damage of a replaced copy.
pub(crate) fn ensure_copy(vfs: &dyn Vfs, id: FileId) -> io::Result<Option<String>> {
    let damage = copy_damage(vfs, id);
    if damage.is_some() || !vfs.exists(&copy_name(id))? {
        duplicate(vfs, id, &name(id), &copy_name(id))?;
    }
    Ok(damage.map(|error| format!("{error}; this copy was written again, so nothing is lost")))
}

/// Replaces a damaged table with its copy, if that is intact. Returns the damage in that case.
pub(crate) fn restore_from_copy(vfs: &dyn Vfs, id: FileId) -> io::Result<Option<String>> {
    let damage = first_error(vfs, &name(id), id).filter(ReadError::is_damage);
    let Some(error) = damage else { return Ok(None) };
    if first_error(vfs, &copy_name(id), id).is_some() {
        return Ok(None);
    }

    duplicate(vfs, id, &copy_name(id), &name(id))?;
    Ok(Some(format!("{error}; the table was restored from its copy, so nothing is lost")))
}

/// Copies a file durably. The target gets its name only when it is complete.
fn duplicate(vfs: &dyn Vfs, id: FileId, from: &str, to: &str) -> io::Result<()> {
    let unfinished = format!("{id}.state.new");
    let write = || {
        vfs::remove_if_there(vfs, &unfinished)?;
        let source = vfs.open(from)?;
        let target = vfs.create(&unfinished)?;

        let length = source.length()?;
        let mut chunk = vec![0; length.min(CHUNK_BYTES as u64) as usize];
        for position in (0..length).step_by(CHUNK_BYTES) {
            let read = vfs::read_full(source.as_ref(), &mut chunk, position)?;
            vfs::write_all(target.as_ref(), &chunk[..read], position)?;
        }

        target.fdatasync()?;
        vfs.rename(&unfinished, to)?;
        vfs.fsync_dir(ROOT_DIR)
    };

    // If the removal fails too, the next startup removes the file.
    write().inspect_err(|_| _ = vfs::remove_if_there(vfs, &unfinished))
}
