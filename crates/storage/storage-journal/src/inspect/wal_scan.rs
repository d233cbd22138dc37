//! Scans the WAL group by group.
//!
//! The rules are those of [`recovery`](crate::wal::recovery), but the scan continues after a
//! corrupt region so that one pass reports all corruption.
//!
//! A group is the unit of a commit, and its LSN is its sequence number. A gap is a place where an
//! expected group is missing or invalid. A torn tail is a gap that a crash has left after the last
//! durable group, which is no corruption.

use std::sync::Arc;

use super::{Corruption, FileRole};
use crate::format::frame::Frame;
use crate::format::group::{ALIGN, GroupHeader};
use crate::fs::vfs::{self, Vfs};
use crate::manifest::ManifestState;
use crate::wal::recovery::{self, GroupRead, OpenError, RecoveredGroup};
use crate::wal::segment::{self, FIRST_GROUP, HeaderError, Segment, SegmentHeader};
use crate::wal::{Segments, durable_mark};

/// A summary of one WAL segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentSummary {
    /// The file name.
    pub file: String,
    /// The sequence number.
    pub sequence: u64,
    /// The LSN of the first group.
    pub first_lsn: u64,
    /// The number of valid groups.
    pub groups: u64,
    /// The byte position after the last valid group.
    pub end: u64,
    /// The file length in bytes.
    pub file_bytes: u64,
    /// The engine clock when the segment was created.
    pub clock_ms: i64,
    /// The wall clock when the segment was created.
    pub wall_ms: i64,
}

/// The result of scanning the WAL.
#[derive(Debug, Default)]
pub(super) struct WalScan {
    pub(super) segments: Vec<SegmentSummary>,
    /// The open segments, for reading records.
    pub(super) open: Segments,
    /// The highest LSN that is known to be durable.
    pub(super) durable_lsn: u64,
    /// The LSN of the last group that recovery would keep.
    pub(super) last_lsn: u64,
    /// The engine clock of the last group.
    pub(super) clock_ms: i64,
    pub(super) corruptions: Vec<Corruption>,
    /// Segments that are no longer needed.
    pub(super) leftovers: Vec<String>,
}

/// The constraints that the manifest places on the WAL.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ManifestBounds {
    /// The sequence number of the oldest segment that is still needed.
    pub(super) oldest: u64,
    /// All groups up to this LSN are durable.
    pub(super) lsn: u64,
    /// `true` if the manifest is unreadable, so the oldest needed segment is unknown.
    pub(super) unreadable: bool,
}

impl ManifestBounds {
    /// Derives the bounds from the result of reading the manifest. `Ok(None)` means that no
    /// manifest exists yet.
    pub(super) fn of<E>(manifest: &Result<Option<ManifestState>, E>) -> Self {
        match manifest {
            Ok(None) => Self::default(),
            Ok(Some(content)) => {
                Self { oldest: content.wal_oldest, lsn: content.lsn, unreadable: false }
            }
            Err(_) => Self { unreadable: true, ..Self::default() },
        }
    }
}

/// A callback that receives the groups that recovery would replay, in order, up to the first
/// corruption. It returns a reason if a group is invalid.
pub(super) type Visit<'a> = &'a mut dyn FnMut(&RecoveredGroup) -> Result<(), String>;

/// Passes groups to a [`Visit`] callback until the first corruption.
struct Replay<'a> {
    visit: Visit<'a>,
    is_stopped: bool,
}

/// A position at which a valid group was expected but not found.
struct Gap {
    position: u64,
    lsn: u64,
    reason: String,
}

/// Scans the WAL segments among the files in `names`, and passes each group to `visit` until a gap,
/// a corruption or an error of `visit` stops the replay.
pub(super) fn scan(
    vfs: &dyn Vfs,
    names: &[String],
    bounds: ManifestBounds,
    visit: Visit<'_>,
) -> WalScan {
    let durable_lsn = bounds.lsn.max(durable_mark::lsn(names));
    let mut scan = WalScan { durable_lsn, ..WalScan::default() };
    let chain = open_chain(vfs, names, bounds, &mut scan);
    for segment in &chain {
        scan.open.insert(segment.clone());
        scan.durable_lsn = scan.durable_lsn.max(segment.header.durable_lsn);
        scan.clock_ms = scan.clock_ms.max(segment.header.clock_ms);
    }

    // One bad copy of a header does not stop the replay, because the other copy replaces it.
    let is_stopped =
        scan.corruptions.iter().any(|corruption| corruption.part != FileRole::HeaderCopy);
    let mut replay = Replay { visit, is_stopped };
    for (index, segment) in chain.iter().enumerate() {
        let next = chain.get(index + 1).map(|next| &next.header);
        let gaps = scan_segment(segment, next, &mut scan, &mut replay);

        // A gap in the newest segment can be a torn tail. In any other segment it is corruption.
        let is_newest = next.is_none();
        if !is_newest && !gaps.is_empty() {
            replay.is_stopped = true;
        }
        report_gaps(segment, is_newest, gaps, &mut scan);
    }

    // An empty WAL is corrupt if it should have a segment or a durable group.
    let manifest_needs_segment = bounds.oldest > 0;
    if chain.is_empty() && manifest_needs_segment {
        let reason = "the segment is referenced by the manifest but missing";
        scan.corruptions.push(missing(bounds.oldest, reason));
    } else if chain.is_empty() && durable_lsn > 0 && scan.corruptions.is_empty() {
        scan.corruptions.push(missing(1, "all segments are missing"));
    }
    scan
}

/// Returns the segments that have a valid header in order, each with its file name.
fn open_all<'a>(
    vfs: &dyn Vfs,
    names: &'a [String],
    bounds: ManifestBounds,
    scan: &mut WalScan,
) -> Vec<(Arc<Segment>, &'a String)> {
    let mut opened: Vec<(Arc<Segment>, &String)> = Vec::new();
    for name in names.iter().filter(|name| name.ends_with(".seg")) {
        let mut corruptions = Vec::new();
        match open(vfs, name, &mut corruptions) {
            Some(segment) => opened.push((segment, name)),
            // The manifest has released this segment, so recovery ignores its contents too.
            None if segment::parse_name(name).is_some_and(|sequence| sequence < bounds.oldest) => {
                scan.leftovers.push(name.clone());
                continue;
            }
            None => {}
        }
        scan.corruptions.append(&mut corruptions);
    }

    opened.sort_by_key(|(segment, _)| segment.header.sequence);
    opened
}

/// Returns the readable segments in order, and reports broken links between them.
fn open_chain(
    vfs: &dyn Vfs,
    names: &[String],
    bounds: ManifestBounds,
    scan: &mut WalScan,
) -> Vec<Arc<Segment>> {
    let opened = open_all(vfs, names, bounds, scan);
    let newest = opened.last().map(|(segment, _)| segment.header);

    // Both the newest header and the manifest record the oldest segment that is still needed.
    let mut oldest = newest.map_or(0, |header| header.oldest).max(bounds.oldest);
    if bounds.unreadable
        && let Some((first, _)) = opened.first()
    {
        // Start at the oldest segment that exists, because the unreadable manifest may have
        // released more segments than the headers record.
        oldest = oldest.max(first.header.sequence);
    }

    let mut chain: Vec<Arc<Segment>> = Vec::new();
    for (segment, name) in opened {
        let header = segment.header;
        if header.sequence < oldest {
            // Skip a released segment. It is a leftover only on a single node, because a replica
            // keeps flushed segments for the other replicas.
            if !newest.is_some_and(|newest| newest.is_replicated) {
                scan.leftovers.push(name.clone());
            }
            continue;
        }

        check_link(chain.last().map(Arc::as_ref), &header, name, oldest, scan);
        chain.push(segment);
    }
    chain
}

/// Reports a segment that does not follow `previous`. The first one must have the number `oldest`.
fn check_link(
    previous: Option<&Segment>,
    header: &SegmentHeader,
    name: &str,
    oldest: u64,
    scan: &mut WalScan,
) {
    let expected = previous.map_or(oldest, |previous| previous.header.sequence + 1);
    let link = previous.map(|previous| previous.header.uuid);
    if header.sequence != expected {
        scan.corruptions.push(missing(expected, "the segment is missing"));
    } else if link.is_some_and(|uuid| uuid != header.previous_uuid) {
        let reason = "the header does not link to the previous segment";
        scan.corruptions.push(Corruption::of_file(name, reason, FileRole::Wal));
    }
}

fn missing(sequence: u64, reason: &str) -> Corruption {
    Corruption::of_file(segment::name(sequence), reason, FileRole::Wal)
}

/// Opens a segment if at least one copy of its header is valid.
fn open(vfs: &dyn Vfs, name: &str, corruptions: &mut Vec<Corruption>) -> Option<Arc<Segment>> {
    let corruption =
        |position, reason, part| Corruption { file: name.to_owned(), position, reason, part };

    let mut bytes = vec![0; FIRST_GROUP as usize];
    let opened = vfs.open(name).and_then(|file| {
        let count = vfs::read_full(file.as_ref(), &mut bytes, 0)?;
        bytes.truncate(count);
        Ok((file.length()?, file))
    });
    let (length, file) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            corruptions.push(corruption(0, format!("read failed: {error}"), FileRole::Wal));
            return None;
        }
    };

    match SegmentHeader::decode(&bytes) {
        Ok(header) => {
            for at in SegmentHeader::bad_copies(&bytes) {
                let reason = "this copy of the segment header is corrupt".to_owned();
                corruptions.push(corruption(at, reason, FileRole::HeaderCopy));
            }
            Some(Arc::new(Segment::new(header, file, length, length)))
        }
        Err(bad) => {
            let part = match bad {
                HeaderError::OtherVersion { .. } => FileRole::OtherVersion,
                HeaderError::Invalid | HeaderError::Ambiguous => FileRole::Wal,
            };
            corruptions.push(corruption(0, bad.to_string(), part));
            None
        }
    }
}

/// Scans the groups of one segment, adds its summary to `scan`, and returns its gaps. `next` is the
/// header of the following segment.
fn scan_segment(
    segment: &Segment,
    next: Option<&SegmentHeader>,
    scan: &mut WalScan,
    replay: &mut Replay<'_>,
) -> Vec<Gap> {
    // The successor records where this segment ends. The newest segment has no recorded end.
    let end = next.map_or(u64::MAX, |next| next.previous_end.max(FIRST_GROUP));
    let mut gaps = Vec::new();
    let mut position = FIRST_GROUP;
    let mut lsn = segment.header.first_lsn;
    let mut groups = 0;
    let mut valid_end = position;

    while position < end {
        match group_at(segment, position, lsn) {
            Ok((header, frames)) => {
                scan.durable_lsn = scan.durable_lsn.max(header.durable_lsn);
                // Use only the groups before the first gap, because recovery discards the later
                // ones.
                if gaps.is_empty() {
                    scan.last_lsn = lsn;
                    scan.clock_ms = scan.clock_ms.max(header.clock_ms);
                    if !replay.is_stopped {
                        let is_accepted =
                            visit_group(segment, position, lsn, header, frames, scan, replay.visit);
                        replay.is_stopped = !is_accepted;
                    }
                }
                position += header.padded();
                lsn += 1;
                groups += 1;
                valid_end = position;
            }
            Err(reason) => {
                gaps.push(Gap { position, lsn, reason });
                let resumed = next_group(segment, position + ALIGN, lsn, end);
                let Some((next_position, next_lsn)) = resumed else { break };
                position = next_position;
                lsn = next_lsn;
            }
        }
    }

    if let Some(next) = next
        && gaps.is_empty()
        && (position != end || lsn != next.first_lsn)
    {
        let reason = "the segment does not end where its successor begins".to_owned();
        gaps.push(Gap { position, lsn, reason });
    }

    scan.segments.push(SegmentSummary {
        file: segment::name(segment.header.sequence),
        sequence: segment.header.sequence,
        first_lsn: segment.header.first_lsn,
        groups,
        end: valid_end,
        file_bytes: segment.length(),
        clock_ms: segment.header.clock_ms,
        wall_ms: segment.header.wall_ms,
    });
    gaps
}

fn group_at(
    segment: &Segment,
    position: u64,
    lsn: u64,
) -> Result<(GroupHeader, Vec<Frame>), String> {
    match recovery::read_group(segment, position, lsn) {
        Ok(GroupRead::Group(header, frames, _)) => Ok((header, frames)),
        Ok(GroupRead::Invalid(reason)) => Err(reason),
        Err(OpenError::Io { source, .. }) => Err(format!("read failed: {source}")),
        Err(error) => Err(error.to_string()),
    }
}

/// Passes a group to the visitor. Returns `false` if the visitor rejects it.
fn visit_group(
    segment: &Segment,
    position: u64,
    lsn: u64,
    header: GroupHeader,
    frames: Vec<Frame>,
    scan: &mut WalScan,
    visit: Visit<'_>,
) -> bool {
    let sequence = segment.header.sequence;
    let clock_ms = header.clock_ms;
    let group =
        RecoveredGroup { lsn, clock_ms, segment: sequence, position, frames, is_corrected: false };
    let Err(reason) = visit(&group) else { return true };

    let reason = format!("group {lsn} cannot be replayed: {reason}");
    let file = segment::name(sequence);
    scan.corruptions.push(Corruption { file, position, reason, part: FileRole::Wal });
    false
}

/// Returns the position and LSN of the next valid group header whose LSN exceeds `lsn`.
fn next_group(segment: &Segment, mut position: u64, lsn: u64, end: u64) -> Option<(u64, u64)> {
    let end = end.min(segment.length());
    while position < end {
        if let Ok(Some(header)) = recovery::probe(segment, position)
            && header.lsn > lsn
        {
            return Some((position, header.lsn));
        }
        position += ALIGN;
    }
    None
}

/// Reports gaps as corruption, except for a torn tail: a gap in the newest segment after the
/// durable LSN.
fn report_gaps(segment: &Segment, newest: bool, gaps: Vec<Gap>, scan: &mut WalScan) {
    let durable = scan.durable_lsn;
    for Gap { position, lsn, reason } in gaps {
        if !newest || lsn <= durable {
            let reason = format!(
                "group {lsn} is invalid, but the WAL was durable up to group {durable}: {reason}"
            );
            let file = segment::name(segment.header.sequence);
            scan.corruptions.push(Corruption { file, position, reason, part: FileRole::Wal });
        }
    }
}
