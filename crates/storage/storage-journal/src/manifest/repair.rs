//! Reads a manifest whose `CURRENT` is damaged, and replaces a damaged manifest.

use std::io;

use super::layout::{self, CURRENT, Header};
use super::read::{self, ManifestLog, OpenError};
use super::{LOG_BYTES, ManifestState, replace};
use crate::fs::vfs::{ROOT_DIR, Vfs};

/// The result of reading a manifest that may be damaged.
#[derive(Debug)]
pub(crate) struct Salvaged {
    /// The state, or `None` if there is no readable manifest.
    pub(crate) content: Option<ManifestState>,
    /// The name and the problem of each damaged file.
    pub(crate) damage: Vec<(String, String)>,
}

/// Reads the manifest, or the newest one if `CURRENT` is damaged.
///
/// # Errors
///
/// Returns [`OpenError`] if any manifest is too new, or for an I/O error that is not damage.
pub(crate) fn salvage(vfs: &dyn Vfs, names: &[String]) -> Result<Salvaged, OpenError> {
    let (file, problem) = match read::read(vfs) {
        Ok(content) => return Ok(Salvaged { content, damage: Vec::new() }),
        Err(error) => describe_damage(error)?,
    };
    let is_current_damaged = file == CURRENT;
    let mut damage = vec![(file, problem)];

    let mut newest = None;
    // Read every manifest, so that one of a newer version fails the repair instead of being
    // replaced. The names are sorted, so the last result is that of the newest manifest.
    for number in names.iter().filter_map(|name| layout::number(name)) {
        newest = match ManifestLog::read(vfs, number) {
            Ok(log) => Some(log.content),
            Err(error) => {
                damage.push(describe_damage(error)?);
                None
            }
        };
    }

    // Use the newest manifest only in place of a damaged `CURRENT`. If the manifest itself is
    // damaged, the caller must rebuild the state.
    let content = if is_current_damaged { newest } else { None };
    Ok(Salvaged { content, damage })
}

/// Returns the name and the problem of the damaged file, or the error itself if it is not damage.
fn describe_damage(error: OpenError) -> Result<(String, String), OpenError> {
    match error.damaged_file() {
        Some(file) => Ok((file, error.to_string())),
        None => Err(error),
    }
}

/// Durably replaces all manifests with a new one, and returns the names of the files that it wrote.
pub(crate) fn rewrite(vfs: &dyn Vfs, content: &ManifestState) -> io::Result<[String; 2]> {
    let highest = vfs.list(ROOT_DIR)?.iter().filter_map(|name| layout::number(name)).max();
    let number = highest.unwrap_or_default() + 1;
    let header = Header { dir_id: content.dir_id, number, first: 1, log_bytes: LOG_BYTES };
    replace::replace(vfs, header, content)?;
    Ok([layout::name(number), CURRENT.to_owned()])
}
