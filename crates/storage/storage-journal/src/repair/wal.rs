//! Replays every readable frame of a damaged WAL.
//!
//! A torn tail is dropped as in ordinary recovery. After an invalid group that was durable, the
//! replay continues with the next valid group header.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::batch_header;
use storage::batch::BatchHeader;
use storage::state::State;

use super::checkpoint::Loaded;
use super::losses::Losses;
use super::{Findings, Layout, RepairError};
use crate::format::entry;
use crate::format::frame::{self, Frame, FrameError, FrameKind, u32_at};
use crate::format::group::{self, ALIGN, GROUP_BYTES_MAX, GroupHeader};
use crate::fs::vfs::{self, Vfs};
use crate::options::Options;
use crate::wal::recovery::RecoveredGroup;
use crate::wal::segment::{self, FIRST_GROUP, HeaderError, Segment, SegmentHeader};
use crate::wal::{BatchLocation, Clocks, Segments, durable_mark};
use crate::writer;

/// The number of bytes per read when searching for group headers.
const CHUNK_BYTES: u64 = 1 << 20;
/// The bytes that a checkpoint with lost rows counts as. It makes logs skip 2^32 offsets, because
/// records that were appended and expired since an outdated row have left no trace.
const LOST_CHECKPOINT_BYTES: u64 = 1 << 31;
/// The size that is assumed for a lost segment even if a smaller one is configured, because a
/// segment can exceed that size by one group.
const SEGMENT_BYTES_MIN: u64 = 64 << 20;

/// What a replay has determined about the WAL.
#[derive(Debug)]
pub(super) struct Replayed {
    /// The readable segments.
    pub(super) segments: Segments,
    /// From the oldest needed segment to the first unused sequence number.
    pub(super) sequences: Range<u64>,
    /// The highest LSN that was durable or has been replayed.
    pub(super) last_lsn: u64,
    /// The last stored clocks.
    pub(super) clocks: Clocks,
    /// `true` if table rows can be lost or outdated.
    pub(super) has_lost_rows: bool,
}

/// Applies the readable parts of the WAL to the loaded checkpoint.
pub(super) fn replay(
    vfs: &dyn Vfs,
    options: &Options,
    layout: &Layout,
    loaded: Loaded,
    findings: &mut Findings,
) -> Result<(State<BatchLocation>, Replayed), RepairError> {
    let chain = Chain::read(vfs, layout, findings)?;
    let mut replay = Replay {
        losses: Losses::new(&loaded.state),
        state: loaded.state,
        findings,
        segment_bytes: options.segment_bytes.max(SEGMENT_BYTES_MIN),
        lsn: 0,
        clock_ms: None,
    };
    // Count lost checkpoint rows as a large loss, so that the logs reuse no offsets.
    if let Some(table) = &loaded.file_with_lost_rows {
        replay.losses.add(table, LOST_CHECKPOINT_BYTES);
    }

    let known_durable_lsn = layout.content.lsn.max(durable_mark::lsn(&layout.names));
    let ReplayedChain { segments, next_sequence, durable_lsn } =
        replay.replay_chain(&chain, known_durable_lsn)?;

    let Replay { mut state, losses, findings, lsn, clock_ms, .. } = replay;
    let has_lost_rows = losses.can_include_rows();
    losses.finish(&mut state, findings);

    // The engine clock must not be behind any record, even if the newest groups are lost.
    let wall_ms = (options.wall_clock)();
    let extents = state.logs().into_iter().flat_map(|log| state.extents(log));
    let appended_ms = extents.map(|extent| extent.appended_ms).max();
    let engine_ms = clock_ms.max(appended_ms).unwrap_or(wall_ms);
    let clocks = match chain.newest_valid_header {
        Some(header) => header.clocks_at(engine_ms),
        None => Clocks { engine_ms, wall_ms },
    };

    // The repair creates the segment `sequences.end`. Skip `next_sequence`, because a loss at the
    // end of the WAL is reported under that number.
    let sequences = chain.oldest..chain.newest.max(next_sequence) + 1;
    let last_lsn = lsn.max(durable_lsn);
    Ok((state, Replayed { segments, sequences, last_lsn, clocks, has_lost_rows }))
}

/// The result of replaying all readable segments.
struct ReplayedChain {
    segments: Segments,
    /// The sequence number after that of the last readable segment.
    next_sequence: u64,
    /// The last group that is known to have been durable.
    durable_lsn: u64,
}

/// The segments that recovery would need.
struct Chain {
    /// The segments whose UUID is known, in order.
    segments: Vec<Arc<Segment>>,
    /// The sequence number of the oldest needed segment.
    oldest: u64,
    /// The highest sequence number of any file.
    newest: u64,
    /// The newest valid header.
    newest_valid_header: Option<SegmentHeader>,
}

impl Chain {
    /// Opens the segments that recovery needs, except those whose header cannot be recovered.
    fn read(vfs: &dyn Vfs, layout: &Layout, findings: &mut Findings) -> Result<Self, RepairError> {
        let oldest = layout.content.wal_oldest.max(1);
        let mut chain = Self { segments: Vec::new(), oldest, newest: 0, newest_valid_header: None };
        let mut first_existing = None;
        // The names are sorted, so the segments come in order.
        for name in &layout.names {
            let sequence = match segment::parse_name(name) {
                Some(sequence) if sequence >= oldest => sequence,
                Some(_) | None => continue,
            };
            first_existing.get_or_insert(sequence);
            chain.newest = sequence;

            let file = vfs.open(name)?;
            let bytes = vfs::read_damaged(file.as_ref(), 0, FIRST_GROUP + ALIGN)?;
            let header = chain.recover_header(name, sequence, &bytes, findings)?;

            let length = file.length()?;
            if let Some(header) = header {
                chain.segments.push(Arc::new(Segment::new(header, file, length, length)));
            }
        }

        if !layout.has_manifest {
            // The lost manifest may have released more segments than the headers record.
            chain.oldest = chain.oldest.max(first_existing.unwrap_or_default());
        }
        // `recover_header` has also raised `chain.oldest`, if a header records released segments.
        chain.segments.retain(|segment| segment.header.sequence >= chain.oldest);
        Ok(chain)
    }

    /// Decodes a segment's header, or rebuilds a corrupt one from the first group. Returns `None`
    /// if both fail. An intact header also updates `oldest` and `newest_valid_header`.
    fn recover_header(
        &mut self,
        name: &str,
        sequence: u64,
        bytes: &[u8],
        findings: &mut Findings,
    ) -> Result<Option<SegmentHeader>, RepairError> {
        let header = match SegmentHeader::decode(bytes) {
            Ok(header) if header.sequence == sequence => {
                if SegmentHeader::bad_copies(bytes).next().is_some() {
                    findings.note(name, "one copy of the segment header is corrupt");
                }
                self.oldest = self.oldest.max(header.oldest);
                self.newest_valid_header = Some(header);
                Some(header)
            }
            Err(error @ HeaderError::OtherVersion { .. }) => {
                return Err(RepairError::OtherVersion(format!("{name}: {error}")));
            }
            Ok(_) | Err(HeaderError::Invalid | HeaderError::Ambiguous) => {
                findings.note(name, "the segment header is corrupt");
                header_from_first_group(bytes, sequence)
            }
        };
        Ok(header)
    }
}

/// Reconstructs the header of a segment from its first group, which repeats the UUID.
fn header_from_first_group(bytes: &[u8], sequence: u64) -> Option<SegmentHeader> {
    let first = bytes.get(FIRST_GROUP as usize..)?;
    let uuid = first.get(8..24)?.try_into().ok()?;
    let group = GroupHeader::decode(first, &uuid)?;
    Some(SegmentHeader {
        uuid,
        sequence,
        previous_uuid: [0; 16],
        previous_end: 0,
        first_lsn: group.lsn,
        durable_lsn: group.durable_lsn,
        clock_ms: group.clock_ms,
        wall_ms: 0,
        oldest: 0,
        is_replicated: false,
    })
}

/// Returns all valid group headers of a segment with their positions.
fn group_headers(segment: &Segment) -> Result<Vec<(u64, GroupHeader)>, RepairError> {
    let mut headers = Vec::new();
    for start in (FIRST_GROUP..segment.length()).step_by(CHUNK_BYTES as usize) {
        let chunk = vfs::read_damaged(segment.file(), start, CHUNK_BYTES)?;
        let blocks = (start..).step_by(ALIGN as usize).zip(chunk.chunks(ALIGN as usize));
        for (position, block) in blocks {
            if let Some(header) = GroupHeader::decode(block, &segment.header.uuid) {
                headers.push((position, header));
            }
        }
    }
    Ok(headers)
}

/// The part of a segment in which a replay expects its next group.
struct GroupRegion {
    /// The header of that group, if it is valid.
    header: Option<GroupHeader>,
    /// The size of the group or, without a header, the distance to the next valid one.
    bytes: u64,
    /// The last group in the region. Without a header, the region can contain several.
    last_lsn: u64,
}

/// The state of a replay.
struct Replay<'a> {
    state: State<BatchLocation>,
    losses: Losses,
    findings: &'a mut Findings,
    /// An upper bound on the size of a segment.
    segment_bytes: u64,
    /// The last group that has been replayed or lost.
    lsn: u64,
    /// The highest engine clock so far.
    clock_ms: Option<i64>,
}

impl Replay<'_> {
    /// Replays the segments in order, and records the missing ones as losses. `durable_lsn` is the
    /// last group that is known to have been synced, and the headers on the way can raise it.
    fn replay_chain(
        &mut self,
        chain: &Chain,
        mut durable_lsn: u64,
    ) -> Result<ReplayedChain, RepairError> {
        let segments = Segments::default();
        let mut expected_sequence = chain.oldest;
        for (index, segment) in chain.segments.iter().enumerate() {
            let header = segment.header;
            let follows_lost_segments =
                header.sequence > expected_sequence && header.first_lsn > self.lsn + 1;
            if follows_lost_segments {
                let bytes = (header.sequence - expected_sequence) * self.segment_bytes;
                self.lose(&segment::name(expected_sequence), header.first_lsn - 1, bytes);
            }

            let next = chain.segments.get(index + 1);
            let groups = group_headers(segment)?;
            durable_lsn = durable_lsn.max(header.durable_lsn);
            for (_, group) in &groups {
                durable_lsn = durable_lsn.max(group.durable_lsn);
            }
            // A segment is synced before its successor is created, so all its groups were durable.
            let durable_in_segment = match next {
                Some(next) => next.header.first_lsn.saturating_sub(1),
                None => durable_lsn,
            };
            let is_newest = next.is_none();
            self.replay_segment(segment, &groups, durable_in_segment, is_newest)?;
            segments.insert(segment.clone());
            expected_sequence = header.sequence + 1;
        }

        // Record a loss at the end if the newest segments are unreadable, or if none is left.
        if expected_sequence <= chain.newest || chain.segments.is_empty() {
            let bytes = (chain.newest.saturating_sub(expected_sequence) + 1) * self.segment_bytes;
            // The number of lost groups is unknown, so assume one beyond all that are known.
            let last_lost_lsn = durable_lsn.max(self.lsn) + 1;
            self.lose(&segment::name(expected_sequence), last_lost_lsn, bytes);
        }
        Ok(ReplayedChain { segments, next_sequence: expected_sequence, durable_lsn })
    }

    /// Replays a segment. An invalid group up to `last_durable_lsn` is damage, and its readable
    /// frames are salvaged. A later invalid group is a torn write, which ends the replay.
    ///
    /// Later valid groups are replayed only in the newest segment. In any other, an earlier
    /// recovery has copied them to the next segment.
    fn replay_segment(
        &mut self,
        segment: &Segment,
        groups: &[(u64, GroupHeader)],
        last_durable_lsn: u64,
        is_newest: bool,
    ) -> Result<(), RepairError> {
        let SegmentHeader { first_lsn, clock_ms, .. } = segment.header;
        self.lsn = self.lsn.max(first_lsn.saturating_sub(1));
        self.clock_ms = self.clock_ms.max(Some(clock_ms));

        let mut position = FIRST_GROUP;
        // Applying a group or recording its loss advances `self.lsn`.
        while self.lsn < last_durable_lsn {
            // A region is one group or, without a valid header, all bytes up to the next usable
            // group.
            let region = self.next_region(groups, position, last_durable_lsn);
            self.replay_durable_region(segment, position, &region)?;
            position += region.bytes;
        }
        if !is_newest {
            return Ok(());
        }

        // The remaining groups may never have been synced, so the first invalid one ends the WAL.
        while let Some(header) = self.next_region(groups, position, last_durable_lsn).header {
            let bytes = Bytes::from(vfs::read_damaged(segment.file(), position, header.padded())?);
            let Ok(frames) = group::decode_frames(&bytes, &header, &segment.header.uuid) else {
                break;
            };
            let group = self.next_group(segment, position, header.clock_ms, frames);
            self.apply(&group)?;
            position += header.padded();
        }
        Ok(())
    }

    /// Applies the group at the start of a region that was synced, or salvages it if it is invalid.
    fn replay_durable_region(
        &mut self,
        segment: &Segment,
        position: u64,
        region: &GroupRegion,
    ) -> Result<(), RepairError> {
        let SegmentHeader { uuid, sequence, .. } = segment.header;
        let (length, clock_ms) = match region.header {
            Some(header) => (region.bytes, header.clock_ms),
            // Read as much as one group can hold, and keep the last clock.
            None => (region.bytes.min(GROUP_BYTES_MAX as u64), self.clock_ms.unwrap_or_default()),
        };
        let bytes = Bytes::from(vfs::read_damaged(segment.file(), position, length)?);

        if let Some(header) = &region.header
            && let Ok(frames) = group::decode_frames(&bytes, header, &uuid)
        {
            let group = self.next_group(segment, position, clock_ms, frames);
            return self.apply(&group);
        }

        let (frames, is_complete) = salvage_frames(&bytes, region.header, frame::seed(&uuid))?;
        let group = self.next_group(segment, position, clock_ms, frames);
        self.apply_salvaged(&segment::name(sequence), &group, region, is_complete)
    }

    /// Returns `frames` as the group that follows the last replayed one.
    fn next_group(
        &self,
        segment: &Segment,
        position: u64,
        clock_ms: i64,
        frames: Vec<Frame>,
    ) -> RecoveredGroup {
        RecoveredGroup {
            lsn: self.lsn + 1,
            clock_ms,
            segment: segment.header.sequence,
            position,
            frames,
            is_corrected: false,
        }
    }

    /// Returns the region at `position`, given the valid headers of the segment and its last
    /// durable group.
    fn next_region(
        &self,
        groups: &[(u64, GroupHeader)],
        position: u64,
        last_lsn: u64,
    ) -> GroupRegion {
        let lsn = self.lsn + 1;
        let passed = groups.partition_point(|(start, _)| *start < position);
        let remaining = &groups[passed..];
        if let Some(&(start, header)) = remaining.first()
            && start == position
            && header.lsn == lsn
        {
            return GroupRegion { header: Some(header), bytes: header.padded(), last_lsn: lsn };
        }

        // The header is damaged, so the region extends to the next group that the replay can use.
        match remaining.iter().find(|(_, next)| next.lsn > lsn && next.lsn <= last_lsn + 1) {
            Some((start, next)) => {
                GroupRegion { header: None, bytes: start - position, last_lsn: next.lsn - 1 }
            }
            None => GroupRegion { header: None, bytes: self.segment_bytes, last_lsn },
        }
    }

    /// Applies the usable frames of a damaged group, and records the rest of its region as lost.
    /// `is_complete` says that no frame of this group is missing.
    fn apply_salvaged(
        &mut self,
        file: &str,
        group: &RecoveredGroup,
        region: &GroupRegion,
        is_complete: bool,
    ) -> Result<(), RepairError> {
        let RecoveredGroup { lsn, position, .. } = *group;
        if is_complete {
            self.findings.note(file, format!("group {lsn} at byte {position} is corrupt"));
        } else {
            // Record a loss before the usable frames too, because the missing ones can precede
            // them. Its size is 0, since `lose` below counts the bytes.
            self.losses.add(file, 0);
        }

        self.apply(group)?;
        if !is_complete || region.last_lsn > lsn {
            self.lose(file, region.last_lsn, region.bytes);
        }
        Ok(())
    }

    fn apply(&mut self, group: &RecoveredGroup) -> Result<(), RepairError> {
        writer::replay::replay(&mut self.state, group).map_err(RepairError::OtherVersion)?;
        self.losses.observe(group, self.findings);
        self.lsn = group.lsn;
        self.clock_ms = self.clock_ms.max(Some(group.clock_ms));
        Ok(())
    }

    /// Records that the groups up to `last_lsn`, of at most `bytes`, are lost in whole or in part.
    fn lose(&mut self, file: &str, last_lsn: u64, bytes: u64) {
        let mut reason = format!("this or a later segment lacks valid groups up to {last_lsn}");
        if self.state.is_checkpointed(last_lsn) {
            self.losses.add(file, 0);
        } else {
            self.losses.add(file, bytes);
            reason += ", so changes to streams, queues, sessions, users or permissions may be lost";
        }
        self.findings.note(file, reason);
        self.lsn = self.lsn.max(last_lsn);
    }
}

/// Returns the usable frames of an invalid group, and `true` if those are all of its frames.
/// `header` is `None` if the group has no valid one, and `seed` initializes the checksums.
fn salvage_frames(
    bytes: &Bytes,
    header: Option<GroupHeader>,
    seed: u32,
) -> Result<(Vec<Frame>, bool), RepairError> {
    let end = header.map_or(bytes.len(), |header| header.length);
    let mut frames = Vec::new();
    let mut position = group::HEADER_BYTES;
    let mut is_complete = true;
    // Follow the length fields while they are plausible, which also steps over damaged frames.
    while let Some(length) = u32_at(bytes, position).map(|length| length as usize)
        && (frame::HEADER_BYTES..=frame::FRAME_BYTES_MAX).contains(&length)
        && position < end
    {
        match frame::decode(bytes, position, seed) {
            Ok(frame) => frames.push(frame),
            Err(error @ FrameError::Kind(_)) => {
                return Err(RepairError::OtherVersion(error.to_string()));
            }
            Err(_) => match with_damaged_records(bytes, position..position + length, seed) {
                Some(frame) => frames.push(frame),
                None => is_complete = false,
            },
        }
        position += frame::padded(length);
    }

    is_complete &= match header {
        Some(header) => frames.len() == header.frames as usize,
        None => {
            // The number of frames is unknown, so only the padding of the group may follow them.
            let padding = bytes.get(position..).unwrap_or_default();
            !frames.is_empty()
                && padding.len() < ALIGN as usize
                && padding.iter().all(|byte| *byte == 0)
        }
    };
    Ok((frames, is_complete))
}

/// Decodes a frame whose checksum is wrong, if the damage is within the records of its batch.
///
/// The offsets, queue references and producer sequence of the batch then remain known. Its records
/// are never returned: the flush reads the frame again, and quarantines it.
fn with_damaged_records(bytes: &Bytes, range: Range<usize>, seed: u32) -> Option<Frame> {
    let mut copy = bytes.get(range.clone())?.to_vec();
    frame::seal(&mut copy, 0, seed)?;
    let frame = frame::decode(&copy.into(), 0, seed).ok()?;
    if frame.kind != FrameKind::Data {
        return None;
    }

    let meta = entry::batch(&frame, 0).ok()?;
    let payload = entry::payload(&frame).ok()?;
    let header = BatchHeader::decode(&payload).ok()?;
    let is_same_batch =
        header.base == meta.base && u64::from(header.last_delta) == meta.last - meta.base;
    let is_damaged = crc32c::crc32c(payload.get(batch_header::CRC_FROM..)?) != header.crc;
    (is_same_batch && is_damaged).then_some(Frame { at: range.start, ..frame })
}
