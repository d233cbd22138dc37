//! Turns the directory of a replica into that of a single node.

use std::sync::Arc;

use super::store::Store;
use crate::files::staged;
use crate::fs::vfs::Vfs;
use crate::open::{self, OpenError};
use crate::options::{OnDamage, Options};
use crate::raft_log::rows;
use crate::wal::segment;
use crate::writer::SegmentMode;

/// Removes a stopped replica, or a copy of its files, from its cluster. A single node can then open
/// the directory. The directory of a single node is left unchanged.
///
/// All entries in the log take effect, because any of them may have been acknowledged. The identity
/// and the vote of the node are removed. After a crash, the call must be repeated.
///
/// The records that the replica has not fetched stay unreadable, and are reported as lost.
///
/// # Errors
///
/// Returns [`OpenError`] if the directory is in use, is damaged or cannot be written.
pub fn detach(vfs: Arc<dyn Vfs>, options: Options) -> Result<(), OpenError> {
    detach_as(vfs, options, Downtime::Counted)
}

/// Like [`detach`], but the engine clock continues at the last group. A promotion uses one
/// copy of a shard, so no majority could correct the downtime that a wrong system clock has
/// measured.
///
/// # Errors
///
/// See [`detach`].
pub fn detach_without_downtime(vfs: Arc<dyn Vfs>, options: Options) -> Result<(), OpenError> {
    detach_as(vfs, options, Downtime::Ignored)
}

/// The effect of the time since the last group on the engine clock.
enum Downtime {
    Counted,
    Ignored,
}

/// Applies and flushes the whole Raft log, and then starts a WAL segment that a single node can
/// open. It does nothing if the directory is not that of a replica.
fn detach_as(vfs: Arc<dyn Vfs>, options: Options, downtime: Downtime) -> Result<(), OpenError> {
    let _lock = open::lock(vfs.as_ref())?;
    if !segment::is_replicated(vfs.as_ref()).map_err(OpenError::NotWritable)? {
        return Ok(());
    }

    let options = Options { on_damage: OnDamage::Fail, flush_bytes_per_second: 0, ..options };
    let (mut store, _) = Store::recover(vfs, &options)?;
    // Only after the recovery is it certain that the manifest lists no staged file.
    staged::discard_all(store.parts.vfs.as_ref()).map_err(OpenError::NotWritable)?;
    let read_state = store.parts.read_state.clone();
    let mut state = read_state.state_mut();
    // Apply all entries, as if they were committed.
    while let Some((entry, placement)) = store.log.take_committed(u64::MAX) {
        store.log.apply(&mut state, &entry, &placement).map_err(OpenError::DamagedReplica)?;
    }
    // These are only the rows in which the Raft log keeps its own state.
    rows::remove_all(&mut state);
    drop(state);

    // A single node cannot replay entries, so one checkpoint replaces all of them.
    let failed = |reason| OpenError::NotWritable(std::io::Error::other(reason));
    store.flush_all().map_err(failed)?;

    // The engine clock of the single node continues the clock of the shard.
    let position = store.log.position;
    let local_ms = read_state.clocks().engine_ms;
    let elapsed_ms = match downtime {
        Downtime::Ignored if position.has_clock() => 0,
        Downtime::Counted | Downtime::Ignored => position.elapsed_ms(local_ms),
    };
    let offset_ms = position.clock_ms.saturating_add(elapsed_ms).saturating_sub(local_ms);
    store
        .writer
        .roll_as(SegmentMode::Standalone, offset_ms)
        .map_err(|error| failed(error.to_string()))
}
