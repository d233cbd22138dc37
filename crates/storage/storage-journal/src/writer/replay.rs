//! Applies recovered WAL groups to the state.

use std::sync::Arc;

use storage::state::State;
use storage::state::mutation::{BatchMeta, Mutation};

use crate::format::frame::{Frame, FrameKind, padded};
use crate::format::{entry, raft};
use crate::fs::vfs::Vfs;
use crate::wal::recovery::{self, OpenError, RecoveredGroup, RecoveryOptions};
use crate::wal::{BatchLocation, Clocks, Wal};

/// Recovers the WAL and replays it on top of the checkpointed state.
pub(crate) type RecoverWal<'a> = &'a mut dyn FnMut(
    Arc<dyn Vfs>,
    RecoveryOptions,
    &mut State<BatchLocation>,
) -> Result<(Wal, Clocks), OpenError>;

/// The [`RecoverWal`] of a single node.
pub(crate) fn recover(
    vfs: Arc<dyn Vfs>,
    start: RecoveryOptions,
    state: &mut State<BatchLocation>,
) -> Result<(Wal, Clocks), OpenError> {
    let recovered = recovery::open(vfs, start, &mut |group| replay(state, &group))?;
    state.finish_replay();
    Ok(recovered)
}

/// Applies one recovered group.
pub(crate) fn replay(
    state: &mut State<BatchLocation>,
    group: &RecoveredGroup,
) -> Result<(), String> {
    // If the checkpoint covers this group, restore only the WAL locations of its batches. The
    // checkpoint has all its other effects.
    let is_checkpointed = state.is_checkpointed(group.lsn);
    state.begin(group.lsn);

    for frame in &group.frames {
        match frame.kind {
            FrameKind::Data => {
                let meta: BatchMeta =
                    entry::batch(frame, group.clock_ms).map_err(|e| e.to_string())?;
                let location = locate(&meta, group, frame)?;
                if is_checkpointed {
                    state.restore_batch_location(&meta, location);
                } else {
                    state.apply_batch(&meta, location);
                }
            }
            FrameKind::Meta if is_checkpointed => {}
            FrameKind::Meta => {
                let mutations: Vec<Mutation> =
                    entry::mutations(frame).map_err(|error| error.to_string())?;
                mutations.iter().for_each(|mutation| state.apply(mutation));
            }
            // Ignore the Raft metadata of a node that was configured for a cluster, but has never
            // received an entry.
            FrameKind::Raft if raft::is_metadata(frame) => {}
            FrameKind::Raft | FrameKind::Checkpoint | FrameKind::Seal => {
                return Err(format!(
                    "frames of kind {:?} require a newer server version",
                    frame.kind
                ));
            }
        }
    }
    Ok(())
}

/// Returns the WAL location of a frame of a group.
fn locate(
    meta: &BatchMeta,
    group: &RecoveredGroup,
    frame: &Frame,
) -> Result<BatchLocation, String> {
    let position = group.position + frame.at as u64;
    let numbers = 1..=u64::from(u32::MAX);
    if !numbers.contains(&group.segment) || !numbers.contains(&position) {
        return Err(format!("segment {} cannot have a frame at byte {position}", group.segment));
    }
    // Include the padding, as the writer did when it recorded the location.
    Ok(BatchLocation::of_frame(meta, group.segment, position, padded(frame.length)))
}
