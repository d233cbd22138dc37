//! The entries of a replica between their append and their application (ADR 65).
//!
//! The running replica and recovery change the state through the same [`RaftLog`], so both reach the
//! same result. The position of the log is stored in rows of the state. Every checkpoint therefore
//! contains the position that belongs to it, and the frames in released segments are not needed.
//!
//! An *epoch* is the period in which one leader plans *groups* of writes, each on top of the one
//! before. A *placement* is the position of an entry in this node's WAL.

pub(crate) mod replay;
pub(crate) mod rows;
pub(crate) mod spans;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use storage::WriteMode;
use storage::batch::BatchHeader;
use storage::replica::{Entry, EntryId, EntryPayload};
use storage::state::State;
use storage::state::mutation::{BatchMeta, LogRow, Mutation, Payload};
use storage::state::planner::PlanStep;

use crate::format::codec::EntryError;
use crate::format::entry;
use crate::format::frame::{self, FrameKind};
use crate::format::group::HEADER_BYTES;
use crate::format::raft::ContentHeader;
use crate::wal::BatchLocation;
use crate::writer::encode::EncodedStep;

/// The number of leaders whose first entry is remembered.
const LEADERS_KEPT: usize = 4_096;

/// The epoch and the sequence number that the next group must have to take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NextGroup {
    pub(crate) epoch: u64,
    pub(crate) sequence: u64,
}

/// The last applied entry, and what follows from the entries up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) applied: Option<EntryId>,
    /// The WAL group that contains the applied entry.
    pub(crate) lsn: u64,
    /// `None` before the first epoch.
    pub(crate) next_group: Option<NextGroup>,
    /// The clock of the shard in the last group.
    pub(crate) clock_ms: i64,
    /// The engine clock of this node when it appended that group.
    pub(crate) local_clock_ms: i64,
}

impl Position {
    /// Returns the time since the last group on the engine clock of this node, which is now `local_ms`.
    pub(crate) fn elapsed_ms(&self, local_ms: i64) -> i64 {
        local_ms.saturating_sub(self.local_clock_ms).max(0)
    }

    /// Returns `true` unless the clocks are still unset, because no group has been applied.
    pub(crate) fn has_clock(&self) -> bool {
        self.clock_ms != 0
    }

    /// Takes over the clocks of the next group, which was appended at `appended_ms`.
    ///
    /// A group that `can_be_late` may have been planned before a downtime and delivered after it. It is
    /// dated by its distance from the previous group, so that the downtime still counts. That distance
    /// is real time only within one epoch.
    fn advance_clocks(&mut self, clock_ms: i64, appended_ms: i64, can_be_late: bool) {
        let continues_epoch = self.next_group.is_some_and(|next| next.sequence > 0);
        self.local_clock_ms = if can_be_late && continues_epoch {
            let distance_ms = clock_ms.saturating_sub(self.clock_ms);
            self.local_clock_ms.saturating_add(distance_ms).min(appended_ms)
        } else {
            appended_ms
        };
        self.clock_ms = clock_ms;
    }
}

/// An entry with its decoded content.
#[derive(Debug)]
pub(crate) struct DecodedEntry {
    pub(crate) entry: Entry,
    /// `false` for a group that was planned on a state that does not exist.
    pub(crate) is_effective: bool,
    /// The header of a group's content.
    pub(crate) header: Option<ContentHeader>,
    /// The steps of a group, with their positions in the content.
    pub(crate) steps: Vec<EncodedStep>,
}

impl DecodedEntry {
    /// Validates and decodes an entry. The leader passes the steps that it has planned.
    pub(crate) fn new(
        entry: Entry,
        is_effective: bool,
        planned: Option<Vec<EncodedStep>>,
    ) -> Result<Self, String> {
        let EntryPayload::Group(group) = &entry.payload else {
            return Ok(Self { entry, is_effective: true, header: None, steps: Vec::new() });
        };

        let invalid = |error: EntryError| {
            let index = entry.id.index;
            format!("entry {index} is invalid or requires a newer server version: {error}")
        };
        let header = ContentHeader::decode(&group.content).map_err(invalid)?;
        let steps = match planned {
            Some(steps) => steps,
            None => decode_steps(&group.content, header.clock_ms).map_err(invalid)?,
        };
        Ok(Self { entry, is_effective, header: Some(header), steps })
    }

    /// Decides whether an entry takes effect, advances `next` past it, and decodes it.
    pub(crate) fn after(
        next: &mut Option<NextGroup>,
        entry: Entry,
        planned: Option<Vec<EncodedStep>>,
    ) -> Result<Self, String> {
        let is_effective = match &entry.payload {
            EntryPayload::Group(group) => {
                *next == Some(NextGroup { epoch: group.epoch, sequence: group.sequence })
            }
            EntryPayload::Blank | EntryPayload::Membership(_) | EntryPayload::Epoch => true,
        };

        let decoded = Self::new(entry, is_effective, planned)?;
        *next = decoded.next_group().or(*next);
        Ok(decoded)
    }

    /// Returns the group that must follow, if this entry determines it.
    pub(crate) fn next_group(&self) -> Option<NextGroup> {
        match &self.entry.payload {
            EntryPayload::Epoch => Some(NextGroup { epoch: self.entry.id.index, sequence: 0 }),
            EntryPayload::Group(group) if self.is_effective => {
                Some(NextGroup { epoch: group.epoch, sequence: group.sequence + 1 })
            }
            EntryPayload::Blank | EntryPayload::Membership(_) | EntryPayload::Group(_) => None,
        }
    }
}

/// Decodes the frames in the content of a group: one step for each batch and for each mutation.
fn decode_steps(content: &Bytes, clock_ms: i64) -> Result<Vec<EncodedStep>, EntryError> {
    let mut steps = Vec::new();
    let mut start = HEADER_BYTES;
    while start < content.len() {
        let frame = frame::decode_unsealed(content, start).ok();
        let frame = frame.filter(|frame| frame.ext.is_empty()).ok_or(EntryError("frame"))?;
        let length = frame::padded(frame.length);

        let mut push = |step| steps.push(EncodedStep { step, start, length });
        match frame.kind {
            FrameKind::Data => {
                let payload = entry::payload(&frame)?;
                let header = BatchHeader::decode(&payload).map_err(|_| EntryError("batch"))?;
                let meta = entry::batch(&frame, clock_ms)?;
                if header.base != meta.base || header.last() != meta.last {
                    return Err(EntryError("offsets"));
                }
                push(PlanStep::Batch { meta, payload: Payload::Client(payload), volatile: false });
            }
            FrameKind::Meta => {
                for mutation in entry::mutations(&frame)? {
                    push(PlanStep::Mutation(mutation));
                }
            }
            FrameKind::Raft | FrameKind::Checkpoint | FrameKind::Seal => {
                return Err(EntryError("frame type"));
            }
        }
        start += length;
    }

    if start == content.len() { Ok(steps) } else { Err(EntryError("padding")) }
}

/// The place of an entry in the WAL.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    pub(crate) segment: u64,
    /// The bytes of the WAL group in the segment.
    pub(crate) group: Range<u64>,
    pub(crate) lsn: u64,
    /// The position of the entry's DATA and META frames in the WAL group.
    pub(crate) frames_at: usize,
    /// The engine clock of this node when the group was written.
    pub(crate) local_clock_ms: i64,
}

impl Placement {
    fn locate(&self, meta: &BatchMeta, step: &EncodedStep) -> BatchLocation {
        let position = self.group.start + (self.frames_at + step.start - HEADER_BYTES) as u64;
        BatchLocation::of_frame(meta, self.segment, position, step.length)
    }
}

/// The state of a replica's log, and the entries that are written but not applied.
#[derive(Debug, Default)]
pub(crate) struct RaftLog {
    pub(crate) position: Position,
    pub(crate) membership: Option<(EntryId, Bytes)>,
    /// See [`storage::replica::ReplicaState::leaders`].
    pub(crate) leaders: Arc<[EntryId]>,
    pub(crate) metadata: Bytes,
    pub(crate) purged: Option<EntryId>,
    /// The last group before the last installation of a snapshot. A replay skips the groups up to it.
    pub(crate) replaced_lsn: Option<u64>,
    pub(crate) unapplied: VecDeque<(DecodedEntry, Placement)>,
    /// `true` from a vote until the next epoch. The groups in between come from a later leader than the
    /// one that has planned them.
    pub(crate) has_voted: bool,
    /// `true` if entries were left out, so that no later group has the state that it needs.
    has_gap: bool,
}

impl RaftLog {
    /// Returns `true` if the entry with this index has been applied.
    pub(crate) fn is_applied(&self, index: u64) -> bool {
        self.position.applied.is_some_and(|applied| index <= applied.index)
    }

    /// Returns the group that takes effect after the last entry.
    pub(crate) fn next_group(&self) -> Option<NextGroup> {
        let unapplied = self.unapplied.iter().rev().find_map(|(entry, _)| entry.next_group());
        unapplied.or(self.position.next_group)
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate(&mut self, index: u64) {
        let kept = self.unapplied.partition_point(|(kept, _)| kept.entry.id.index < index);
        self.unapplied.truncate(kept);
    }

    /// Takes the oldest unapplied entry, unless it is after `committed`.
    pub(crate) fn take_committed(&mut self, committed: u64) -> Option<(DecodedEntry, Placement)> {
        let (next, _) = self.unapplied.front()?;
        if next.entry.id.index <= committed { self.unapplied.pop_front() } else { None }
    }

    /// Applies an entry of [`Self::take_committed`]. If the checkpoint already contains the entry,
    /// this only restores the locations of its batches.
    pub(crate) fn apply(
        &mut self,
        state: &mut State<BatchLocation>,
        decoded: &DecodedEntry,
        placement: &Placement,
    ) -> Result<(), String> {
        let id = decoded.entry.id;
        let is_checkpointed = self.is_applied(id.index);
        match self.position.applied {
            // This is the first entry, so convert any logs from the time as a single node.
            None => make_durable(state),
            Some(applied) => self.has_gap |= id.index > applied.index + 1,
        }
        // A gap leaves the state incomplete, so no entry that builds on the state may follow one.
        let begins_or_continues_epoch = decoded.next_group().is_some();
        if self.has_gap && begins_or_continues_epoch {
            return Err(format!("entries before entry {} are missing", id.index));
        }

        // Skip a group that is not effective: it was planned on a state that does not exist.
        if decoded.is_effective {
            for step in &decoded.steps {
                match &step.step {
                    PlanStep::Mutation(_) if is_checkpointed => {}
                    PlanStep::Mutation(mutation) => state.apply(mutation),
                    PlanStep::Batch { meta, .. } if is_checkpointed => {
                        state.restore_batch_location(meta, placement.locate(meta, step));
                    }
                    PlanStep::Batch { meta, .. } => {
                        state.apply_batch(meta, placement.locate(meta, step))
                    }
                }
            }
        }

        if !is_checkpointed {
            self.advance(state, decoded, placement);
        }
        Ok(())
    }

    /// Makes an entry the last applied one, both here and in the rows of the state.
    #[inline]
    fn advance(
        &mut self,
        state: &mut State<BatchLocation>,
        decoded: &DecodedEntry,
        placement: &Placement,
    ) {
        let id = decoded.entry.id;
        debug_assert!(!self.is_applied(id.index), "the applied index only grows");
        if let EntryPayload::Membership(members) = &decoded.entry.payload {
            rows::put_membership(state, id, members);
            self.membership = Some((id, members.clone()));
        }

        let is_new_leader =
            self.leaders.last().is_none_or(|last| (last.term, last.leader) != (id.term, id.leader));
        if is_new_leader {
            let excess = (self.leaders.len() + 1).saturating_sub(LEADERS_KEPT);
            self.leaders = self.leaders.iter().skip(excess).copied().chain([id]).collect();
            rows::put_leaders(state, &self.leaders);
        }

        let position = &mut self.position;
        if decoded.is_effective
            && let Some(header) = decoded.header
        {
            // If this node has voted since the epoch began, the group can come from a new leader,
            // long after the old one planned it. The time in its header is then outdated.
            let can_be_late = self.has_voted;
            position.advance_clocks(header.clock_ms, placement.local_clock_ms, can_be_late);
        }
        // `has_voted` holds only from a vote until the next epoch begins.
        if matches!(decoded.entry.payload, EntryPayload::Epoch) {
            self.has_voted = false;
        }
        position.next_group = decoded.next_group().or(position.next_group);
        position.applied = Some(id);
        position.lsn = placement.lsn;
        rows::put_position(state, position);
    }

    pub(crate) fn set_metadata(&mut self, state: &mut State<BatchLocation>, metadata: Bytes) {
        rows::put_metadata(state, &metadata);
        self.metadata = metadata;
    }

    /// Records that the applied entries up to `id` are no longer readable.
    pub(crate) fn purge(&mut self, state: &mut State<BatchLocation>, id: EntryId) {
        if self.purged.is_none_or(|purged| purged.index < id.index) {
            rows::put_purged(state, id);
            self.purged = Some(id);
        }
    }
}

/// Converts the state of a single node before the first entry is applied. The node has restarted
/// since its last write, and from now on all logs are durable and need no offset lease.
fn make_durable(state: &mut State<BatchLocation>) {
    state.finish_replay();
    for log in state.logs() {
        if let Some(row) = state.row(log)
            && (row.mode != WriteMode::Durable || row.lease > 0)
        {
            state.apply(&Mutation::Log(LogRow { mode: WriteMode::Durable, lease: 0, ..row }));
        }
    }
}

/// Decodes arbitrary bytes as the content of a replicated entry, for the fuzz target.
pub fn fuzz_entry(content: &Bytes) {
    // The fuzzer looks for panics, so errors are expected.
    let _ = ContentHeader::decode(content);
    let _ = decode_steps(content, 0);
}
