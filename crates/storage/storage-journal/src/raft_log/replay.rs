//! Replays the WAL of a replica. An entry is applied only when a later record or the checkpoint
//! shows that it is committed, because a truncation can still replace it until then.

use storage::state::State;

use super::spans::SpanIndex;
use super::{DecodedEntry, Placement, RaftLog, rows};
use crate::format::frame::{self, FrameKind};
use crate::format::group::ALIGN;
use crate::format::raft::{self, Control, Record};
use crate::wal::BatchLocation;
use crate::wal::recovery::RecoveredGroup;
use crate::writer::replay::replay;

/// The log that the groups so far describe.
#[derive(Debug, Default)]
pub(crate) struct LogReplay {
    pub(crate) log: RaftLog,
    pub(crate) spans: SpanIndex,
    /// The segment and the position of each group that has a flipped bit.
    pub(crate) corrected: Vec<(u64, u64)>,
}

impl LogReplay {
    /// Starts from a loaded checkpoint, for a replay from the segment `wal_oldest` on.
    pub(crate) fn new(state: &State<BatchLocation>, wal_oldest: u64) -> Result<Self, String> {
        let log = rows::load(state).map_err(|error| error.to_string())?;
        let spans = rows::spans(state, wal_oldest).map_err(|error| error.to_string())?;
        Ok(Self { log, spans: SpanIndex::new(spans), corrected: Vec::new() })
    }

    /// Replays one group of a replica, or of the single node that the replica was before.
    pub(crate) fn replay(
        &mut self,
        state: &mut State<BatchLocation>,
        group: &RecoveredGroup,
    ) -> Result<(), String> {
        if group.is_corrected {
            self.corrected.push((group.segment, group.position));
        }

        if self.log.replaced_lsn.is_some_and(|lsn| group.lsn <= lsn) {
            return Ok(());
        }

        let (Some(first), Some(last)) = (group.frames.first(), group.frames.last()) else {
            return Ok(());
        };
        if first.kind != FrameKind::Raft {
            // The node wrote this group before it became a replica.
            return replay(state, group);
        }

        let frames_end = last.at + frame::padded(last.length);
        let length = (frames_end as u64).next_multiple_of(ALIGN);
        for record in raft::records(&group.frames).map_err(|error| error.to_string())? {
            match record {
                Record::Entry { entry, is_effective, frames_at } => {
                    let placement = Placement {
                        segment: group.segment,
                        group: group.position..group.position + length,
                        lsn: group.lsn,
                        frames_at,
                        local_clock_ms: group.clock_ms,
                    };
                    let decoded = DecodedEntry::new(entry, is_effective, None)?;
                    self.log.unapplied.push_back((decoded, placement));
                }
                Record::Control(Control::Metadata(bytes)) => self.log.set_metadata(state, bytes),
                Record::Control(Control::Truncate(index)) => self.log.truncate(index),
                Record::Control(Control::Purge(id)) => self.log.purge(state, id),
                Record::Control(Control::Commit(index)) => self.commit(state, index)?,
            }
        }
        Ok(())
    }

    fn commit(&mut self, state: &mut State<BatchLocation>, index: u64) -> Result<(), String> {
        while let Some((decoded, placement)) = self.log.take_committed(index) {
            self.log.apply(state, &decoded, &placement)?;
            self.spans.push(decoded.entry.id.index, &placement);
        }
        Ok(())
    }

    /// Completes the replay after the last group.
    pub(crate) fn finish(&mut self, state: &mut State<BatchLocation>) -> Result<(), String> {
        if let Some(applied) = self.log.position.applied {
            self.commit(state, applied.index)?;
        }
        if let Some(purged) = self.log.purged {
            self.spans.purge(purged.index);
        }
        Ok(())
    }
}
