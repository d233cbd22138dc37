//! Verifies the data directory of a stopped server and repairs all damage in it.

use std::io;
use std::sync::Arc;

use storage::Engine;

use crate::engine::JournalEngine;
use crate::fs::vfs::{ROOT_DIR, Vfs};
use crate::inspect::{Corruption, DataDir, FileRole, InspectError};
use crate::open::{self, OpenError};
use crate::options::{OnDamage, Options};
use crate::repair::{self, RepairError};
use crate::wal::segment;

/// Reads all data, quarantines what is damaged and rewrites the affected files.
///
/// Returns the closed engine, whose [`Engine::damage`] lists the losses, or `None` if the
/// directory is intact and was left unchanged.
///
/// # Errors
///
/// Returns [`OpenError`] if the directory is in use, cannot be written, or has a file of another
/// version.
pub fn repair(vfs: Arc<dyn Vfs>, options: Options) -> Result<Option<JournalEngine>, OpenError> {
    let corruptions = verify(&vfs)?;
    if corruptions.is_empty() {
        return Ok(None);
    }
    if let Some(other) = corruptions.iter().find(|region| region.part == FileRole::OtherVersion) {
        return Err(OpenError::Repair(RepairError::OtherVersion(other.to_string())));
    }
    if segment::is_replicated(vfs.as_ref()).map_err(OpenError::NotWritable)? {
        return Err(OpenError::Repair(RepairError::Replicated));
    }

    if corruptions.iter().any(|region| region.part != FileRole::DataFile) {
        let lock = open::lock(vfs.as_ref())?;
        repair::rebuild(&vfs, &options).map_err(OpenError::Repair)?;
        drop(lock);
        // Verify again, because a damaged manifest can have hidden the damage in data files.
        return rewrite_data_files(&vfs, options, &verify(&vfs)?).map(Some);
    }
    rewrite_data_files(&vfs, options, &corruptions).map(Some)
}

fn verify(vfs: &Arc<dyn Vfs>) -> Result<Vec<Corruption>, OpenError> {
    match DataDir::open(vfs.clone()).and_then(|dir| dir.verify()) {
        Ok(report) => Ok(report.corruptions),
        Err(InspectError::InUse) => Err(OpenError::InUse),
        Err(error) => Err(OpenError::Repair(io::Error::other(error).into())),
    }
}

/// Opens the engine and runs maintenance until it has replaced the damaged data files.
fn rewrite_data_files(
    vfs: &Arc<dyn Vfs>,
    options: Options,
    corruptions: &[Corruption],
) -> Result<JournalEngine, OpenError> {
    let options = Options { on_damage: OnDamage::Quarantine, flush_bytes_per_second: 0, ..options };
    let engine = JournalEngine::open_inline(vfs.clone(), options)?;

    let mut damaged: Vec<_> =
        corruptions.iter().filter(|region| region.part == FileRole::DataFile).collect();
    damaged.dedup_by(|one, other| one.file == other.file);
    for Corruption { file, position, reason, .. } in &damaged {
        engine.report_damage(file, &format!("{reason} at byte {position}"));
    }
    while engine.maintain() {}
    engine.close();

    // A file that has been replaced no longer exists under its name.
    let names = vfs.list(ROOT_DIR).map_err(OpenError::NotWritable)?;
    match damaged.iter().find(|region| names.contains(&region.file)) {
        Some(unrepaired) => {
            let error = io::Error::other(format!("failed to rewrite {}", unrepaired.file));
            Err(OpenError::Repair(error.into()))
        }
        None => Ok(engine),
    }
}
