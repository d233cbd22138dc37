//! Applies recovered WAL groups to the state.

use storage::state::State;
use storage::state::mutation::{BatchMeta, Mutation};

use crate::format::entry;
use crate::format::frame::{FrameKind, padded};
use crate::wal::BatchLocation;
use crate::wal::recovery::RecoveredGroup;

/// Applies one recovered group.
pub(crate) fn replay(
    state: &mut State<BatchLocation>,
    group: &RecoveredGroup,
) -> Result<(), String> {
    let segment = u32::try_from(group.segment).map_err(|error| error.to_string())?;
    let known = state.is_checkpointed(group.lsn);
    state.begin(group.lsn);
    for frame in &group.frames {
        match frame.kind {
            FrameKind::Data => {
                let mutation: BatchMeta =
                    entry::batch(frame, group.clock_ms).map_err(|e| e.to_string())?;
                let position = u32::try_from(group.position + frame.at as u64);
                let position = position.map_err(|error| error.to_string())?;
                // Include the padding, as the writer did when it recorded the location.
                let length = u32::try_from(padded(frame.length));
                let length = length.map_err(|error| error.to_string())?;
                let location = BatchLocation::Disk { segment, position, length };
                match known {
                    true => state.restore_batch_location(&mutation, location),
                    false => state.apply_batch(&mutation, location),
                }
            }
            FrameKind::Meta if known => {}
            FrameKind::Meta => {
                let mutations: Vec<Mutation> =
                    entry::mutations(frame).map_err(|error| error.to_string())?;
                mutations.iter().for_each(|mutation| state.apply(mutation));
            }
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
