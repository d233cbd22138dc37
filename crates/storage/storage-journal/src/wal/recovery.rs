//! WAL recovery after a crash or a clean shutdown.
//!
//! The durable LSN is the highest LSN that any valid header or the checkpoint records as durable.
//! The rules are:
//!
//! - Segment headers form a chain. A missing or wrong link is corruption.
//! - In every segment but the newest, all groups must be valid up to the end position in the next
//!   segment's header.
//! - In the newest segment, the first invalid group is corruption if its LSN is at most the durable
//!   LSN. Otherwise it is a torn write, and is dropped with everything after it.
//! - Groups up to the durable LSN are *proven* and are replayed in place.
//! - Later groups are *unproven*: they may exist only in the page cache. They are copied to a new
//!   segment and synced before they are replayed.
//!
//! A replica also replays a proven group with one flipped bit, which it corrects in memory. It then
//! repairs the segment like one that was damaged while it ran (ADR 116).
//!
//! Free files of the pool are ignored, regardless of their contents.
//!
//! Recovery never appends to an existing segment. It creates a new one whose header records where
//! its predecessor ends. A crash during recovery leaves the old chain intact, so recovery can be
//! repeated any number of times.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::format::flipped_bit;
use crate::format::frame::{Frame, FrameError};
use crate::format::group::{self, ALIGN, GROUP_BYTES_MAX, GroupError, GroupHeader};
use crate::fs::vfs::{self, Vfs};
use crate::random::Random;
use crate::wal::pool::{AllocPriority, PoolOptions, RESERVE, SegmentPool};
use crate::wal::segment::{self, FIRST_GROUP, HeaderError, Segment, SegmentHeader};
use crate::wal::sizing::SegmentSizer;
use crate::wal::{self, Clocks, Segments, Wal, WalOptions, durable_mark};

/// A group that recovery has read from the WAL.
#[derive(Debug)]
pub struct RecoveredGroup {
    /// The log sequence number.
    pub lsn: u64,
    /// Engine clock when it was written.
    pub clock_ms: i64,
    /// The sequence number of the segment that holds the group after recovery.
    pub segment: u64,
    /// The position in that segment.
    pub position: u64,
    /// The frames. [`Frame::at`] is relative to `position`.
    pub frames: Vec<Frame>,
    /// `true` if the group on the disk has a flipped bit.
    pub is_corrected: bool,
}

/// The reason why the WAL cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O operation failed.
    #[error("{what} failed")]
    Io {
        /// The operation.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Durable data is missing or corrupt. No file was changed.
    #[error("the WAL is corrupt: segment {segment} at byte {position}: {reason}")]
    Corrupt {
        /// Sequence of the segment.
        segment: u64,
        /// The byte position in the segment.
        position: u64,
        /// A description of the problem.
        reason: String,
    },
    /// A segment header is invalid.
    #[error("failed to open the WAL: {file}: {reason}")]
    Header {
        /// Name of the file.
        file: String,
        /// A description of the problem.
        reason: HeaderError,
    },
    /// A single node has tried to open the log of a replica. No file was changed.
    #[error(
        "the data directory belongs to a cluster; start the server with its `[cluster]` \
         configuration, or use another directory"
    )]
    Replicated,
    /// The visitor rejected a group.
    #[error("failed to replay the WAL: group {lsn}: {reason}")]
    Replay {
        /// The LSN of the group.
        lsn: u64,
        /// A description of the problem.
        reason: String,
    },
}

/// A callback that receives every group in order. Returning an error aborts recovery.
pub type Visit<'a> = &'a mut dyn FnMut(RecoveredGroup) -> Result<(), String>;

/// The inputs of recovery other than the file system.
#[derive(Clone, Debug)]
pub struct RecoveryOptions {
    /// The WAL sizes, which are reduced on small disks.
    pub options: WalOptions,
    /// The source of segment UUIDs. Its seed must differ between startups.
    pub uuids: Random,
    /// Wall clock now.
    pub wall_ms: i64,
    /// The longest plausible downtime. A wall clock beyond it, or in the past, is not trusted.
    pub max_downtime_ms: i64,
    /// The oldest needed segment according to the manifest, or 0 to rely on the segment headers.
    pub oldest: u64,
    /// The LSN of the checkpoint, which is known to be durable, or 0 if there is none.
    pub checkpoint_lsn: u64,
}

/// The number of bytes per read when scanning a segment.
const CHUNK_BYTES: usize = 1 << 20;

/// The kind of server that opens a WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalOwner {
    SingleNode,
    Replica,
}

/// Recovers the WAL, passes every group to `visit` and starts a new segment.
///
/// Returns the WAL, the engine clock and the trusted wall clock.
///
/// # Errors
///
/// Returns [`OpenError`]. The groups of the existing segments are then unchanged.
pub fn open(
    vfs: Arc<dyn Vfs>,
    start: RecoveryOptions,
    visit: Visit<'_>,
) -> Result<(Wal, Clocks), OpenError> {
    open_as(vfs, start, WalOwner::SingleNode, visit)
}

/// Recovers the WAL, passes each group to `visit`, and starts a new segment for writing. A replica
/// also keeps the flushed segments that still exist, without reading them.
pub(crate) fn open_as(
    vfs: Arc<dyn Vfs>,
    start: RecoveryOptions,
    owner: WalOwner,
    visit: Visit<'_>,
) -> Result<(Wal, Clocks), OpenError> {
    let RecoveryOptions { options, mut uuids, wall_ms, max_downtime_ms, oldest, checkpoint_lsn } =
        start;
    let is_replica = owner == WalOwner::Replica;
    let space = vfs.space();
    let options = space.map_or(options, |space| options.on_disk_of(space.total));
    let mut chain = Chain::find(vfs.as_ref(), oldest, checkpoint_lsn, is_replica)?;
    let pool = open_pool(&vfs, options, space, &mut chain);

    let Some(newest) = chain.segments.last().cloned() else {
        // The data directory is new.
        let clocks = Clocks { engine_ms: wall_ms, wall_ms };
        return Ok((create_wal(vfs, pool, options, uuids, clocks)?, clocks));
    };

    // Replay the proven groups in place: the closed segments, and then the start of the newest.
    let mut clock_ms = newest.header.clock_ms;
    for (segment, next) in chain.segments.iter().zip(chain.segments.iter().skip(1)) {
        replay_closed(segment, &next.header, is_replica, visit)?;
    }
    let tail = Tail::scan(&newest, chain.durable_lsn, is_replica)?;
    replay_proven(&newest, tail.proven_end, is_replica, &mut clock_ms, visit)?;

    // Unproven groups may exist only in the page cache. They are copied to the new segment, and
    // replayed once that is durable.
    let last_lsn = tail.proven_lsn + tail.unproven.len() as u64;
    for (unproven, _) in &tail.unproven {
        clock_ms = clock_ms.max(unproven.clock_ms);
    }
    let clocks = after_downtime(newest.header.clocks_at(clock_ms), wall_ms, max_downtime_ms);
    let header = SegmentHeader {
        uuid: uuids.uuid(),
        sequence: newest.header.sequence + 1,
        previous_uuid: newest.header.uuid,
        previous_end: tail.proven_end,
        first_lsn: tail.proven_lsn + 1,
        durable_lsn: last_lsn,
        clock_ms: clocks.engine_ms,
        wall_ms: clocks.wall_ms,
        oldest: newest.header.oldest.max(oldest),
        is_replicated: newest.header.is_replicated,
    };
    let copied = CopiedGroups::build(&tail, &header)?;
    let end = FIRST_GROUP + copied.bytes.len() as u64;
    // On a full disk, the new segment first gets the space that the newest one has not used.
    if pool.len() < RESERVE {
        let unproven_bytes: u64 = tail.unproven.iter().map(|(group, _)| group.padded()).sum();
        truncate_unused(&newest, tail.proven_end + unproven_bytes);
    }
    let current = store_and_replay_unproven(vfs.as_ref(), &pool, header, copied, visit)?;

    for name in chain.leftovers {
        wal::pool::remove(vfs.as_ref(), &name);
    }
    truncate_closed(&chain.segments, &current);
    chain.segments.append(&mut chain.flushed);
    Ok((assemble_wal(vfs, pool, options, uuids, &chain.segments, current, end, last_lsn), clocks))
}

/// Opens the pool with the free files of `chain`, and adds the unusable ones to its leftovers.
fn open_pool(
    vfs: &Arc<dyn Vfs>,
    options: WalOptions,
    space: Option<vfs::DiskSpace>,
    chain: &mut Chain,
) -> Arc<SegmentPool> {
    let sizes = PoolOptions {
        file_bytes: options.segment_bytes,
        spare: options.preallocated_segments,
        rewrites: space.is_none_or(|space| space.rewrites),
    };
    let (pool, unusable) = SegmentPool::open(vfs.clone(), sizes, std::mem::take(&mut chain.free));
    chain.leftovers.extend(unusable);
    Arc::new(pool)
}

/// Durably creates the new segment with the copies of the unproven groups, and then replays them.
fn store_and_replay_unproven(
    vfs: &dyn Vfs,
    pool: &SegmentPool,
    header: SegmentHeader,
    copied: CopiedGroups,
    visit: Visit<'_>,
) -> Result<Arc<Segment>, OpenError> {
    // The previous process may have crashed before it synced the directory. The newest segment's
    // name must be durable before the name of its successor.
    vfs.fsync_dir("")
        .map_err(|source| OpenError::Io { what: "syncing the data directory".into(), source })?;
    let segment = create(vfs, pool, header, &copied.bytes)?;

    for group in copied.groups {
        let lsn = group.lsn;
        visit(group).map_err(|reason| OpenError::Replay { lsn, reason })?;
    }
    Ok(segment)
}

/// Adds the downtime to the last stored clocks, unless the system clock is implausible.
pub(crate) fn after_downtime(stored: Clocks, wall_ms: i64, max_downtime_ms: i64) -> Clocks {
    let downtime = wall_ms.saturating_sub(stored.wall_ms);
    if !wal::is_plausible_step(downtime, max_downtime_ms) {
        return stored;
    }
    Clocks { engine_ms: stored.engine_ms.saturating_add(downtime.max(0)), wall_ms }
}

/// Frees the unused space after the end of each closed segment.
fn truncate_closed(closed: &[Arc<Segment>], current: &Arc<Segment>) {
    let next = closed.iter().skip(1).chain([current]);
    for (segment, next) in closed.iter().zip(next) {
        truncate_unused(segment, next.header.previous_end);
    }
}

/// Frees the space of a segment after `end`, where its last valid group ends.
fn truncate_unused(segment: &Segment, end: u64) {
    // The manifest records the length of a segment that has become a data file.
    if segment.length() > end
        && !segment.file().is_linked()
        && let Err(error) = segment.truncate(end)
    {
        tracing::debug!(%error, "failed to truncate a WAL segment");
    }
}

fn first_header(uuid: [u8; 16], clocks: Clocks) -> SegmentHeader {
    SegmentHeader {
        uuid,
        sequence: 1,
        previous_uuid: [0; 16],
        previous_end: 0,
        first_lsn: 1,
        durable_lsn: 0,
        clock_ms: clocks.engine_ms,
        wall_ms: clocks.wall_ms,
        oldest: 1,
        is_replicated: false,
    }
}

/// Creates a WAL whose only segment has no groups.
fn create_wal(
    vfs: Arc<dyn Vfs>,
    pool: Arc<SegmentPool>,
    options: WalOptions,
    mut uuids: Random,
    clocks: Clocks,
) -> Result<Wal, OpenError> {
    let header = first_header(uuids.uuid(), clocks);
    let no_groups = &[];
    let current = create(vfs.as_ref(), &pool, header, no_groups)?;

    let older_segments = &[];
    let durable_lsn = 0;
    Ok(assemble_wal(vfs, pool, options, uuids, older_segments, current, FIRST_GROUP, durable_lsn))
}

fn create(
    vfs: &dyn Vfs,
    pool: &SegmentPool,
    header: SegmentHeader,
    groups: &[u8],
) -> Result<Arc<Segment>, OpenError> {
    // Startup may use a reserved segment, because no space can be freed without starting.
    wal::next_segment(vfs, pool, header, groups, AllocPriority::Control)
        .map_err(|source| OpenError::Io { what: "creating a segment".into(), source })
}

/// Assembles a WAL that continues at `position` in `current`, after the durable group `lsn`.
fn assemble_wal(
    vfs: Arc<dyn Vfs>,
    pool: Arc<SegmentPool>,
    options: WalOptions,
    uuids: Random,
    older: &[Arc<Segment>],
    current: Arc<Segment>,
    position: u64,
    lsn: u64,
) -> Wal {
    let segments = Segments::default();
    for segment in older {
        segments.insert(segment.clone());
    }
    segments.insert(current.clone());

    let segment_bytes = pool.segment_bytes();
    Wal {
        segment_bytes,
        sizer: SegmentSizer::new(segment_bytes, options.segment_bytes, current.header.clock_ms),
        vfs,
        options,
        uuids,
        segments,
        pool,
        is_replicated: current.header.is_replicated,
        retained_from: u64::MAX,
        current,
        oldest: 0,
        position,
        written_lsn: lsn,
        durable_lsn: lsn,
        poisoned: false,
        skips_zeros: false,
    }
}

/// The needed segments in order, with their links validated.
struct Chain {
    segments: Vec<Arc<Segment>>,
    /// The older segments of a replica.
    flushed: Vec<Arc<Segment>>,
    durable_lsn: u64,
    /// The files that are removed after a successful recovery.
    leftovers: Vec<String>,
    /// Files of the pool.
    free: Vec<String>,
}

impl Chain {
    /// Reads the segment headers and validates their links. `needed_from` is the oldest needed
    /// segment according to the manifest.
    fn find(
        vfs: &dyn Vfs,
        needed_from: u64,
        checkpoint_lsn: u64,
        is_replica: bool,
    ) -> Result<Self, OpenError> {
        let names = vfs.list("").map_err(|source| OpenError::Io {
            what: "listing the data directory".into(),
            source,
        })?;
        let proven_lsn = checkpoint_lsn.max(durable_mark::lsn(&names));
        let mut leftovers: Vec<_> =
            names.iter().filter(|name| name.ends_with(".new")).cloned().collect();
        let on_disk = open_segments(vfs, &names, needed_from, &mut leftovers)?;

        let newest = on_disk.last().map(|(segment, _)| segment.header);
        let is_being_set_aside = names.iter().any(|name| name == segment::SET_ASIDE_MARKER);
        if !is_replica && (is_being_set_aside || newest.is_some_and(|header| header.is_replicated))
        {
            return Err(OpenError::Replicated);
        }
        let is_end_missing = match newest {
            Some(header) => needed_from > header.sequence,
            None => needed_from > 0 || proven_lsn > 0,
        };
        if is_end_missing {
            let reason = "the newest segments are missing".into();
            return Err(OpenError::Corrupt { segment: needed_from, position: 0, reason });
        }

        // The segments from `oldest` on must form a chain. Older ones are already flushed: a
        // replica keeps them, and otherwise they are leftovers to delete.
        let oldest = newest.map_or(0, |header| header.oldest).max(needed_from);
        let mut segments: Vec<Arc<Segment>> = Vec::new();
        let mut flushed = Vec::new();
        for (segment, name) in on_disk {
            if segment.header.sequence < oldest {
                if is_replica && *name == segment::name(segment.header.sequence) {
                    flushed.push(segment);
                } else {
                    leftovers.push(name.clone());
                }
                continue;
            }

            Self::check_link(&segments, &segment.header, name, oldest)?;
            segments.push(segment);
        }

        let durable_lsn = segments.iter().map(|segment| segment.header.durable_lsn).max();
        let durable_lsn = durable_lsn.unwrap_or_default().max(proven_lsn);
        let free = names.into_iter().filter(|name| name.ends_with(".free")).collect();
        Ok(Self { segments, flushed, durable_lsn, leftovers, free })
    }

    /// Checks that a segment follows the last of `segments`. The first one must be number `oldest`.
    fn check_link(
        segments: &[Arc<Segment>],
        header: &SegmentHeader,
        name: &str,
        oldest: u64,
    ) -> Result<(), OpenError> {
        let linked = match segments.last().map(|previous| &previous.header) {
            None => header.sequence == oldest,
            Some(previous) => {
                header.sequence == previous.sequence + 1 && header.previous_uuid == previous.uuid
            }
        };
        if !linked {
            return Err(OpenError::Corrupt {
                segment: header.sequence,
                position: 0,
                reason: format!("the segment before {name} is missing"),
            });
        }
        Ok(())
    }
}

/// Opens the segments among `names`, and returns them in order, each with its file name. Invalid
/// ones below `needed_from` are added to `leftovers`.
fn open_segments<'a>(
    vfs: &dyn Vfs,
    names: &'a [String],
    needed_from: u64,
    leftovers: &mut Vec<String>,
) -> Result<Vec<(Arc<Segment>, &'a String)>, OpenError> {
    let mut segments = Vec::new();
    for name in names.iter().filter(|name| name.ends_with(".seg")) {
        let is_released = segment::parse_name(name).is_some_and(|sequence| sequence < needed_from);
        match read_header(vfs, name) {
            Ok(segment) => segments.push((segment, name)),
            // A released segment may be partly recycled, so its contents are irrelevant.
            Err(OpenError::Header { .. }) if is_released => leftovers.push(name.clone()),
            Err(error) => return Err(error),
        }
    }

    segments.sort_by_key(|(segment, _)| segment.header.sequence);
    Ok(segments)
}

fn read_header(vfs: &dyn Vfs, name: &str) -> Result<Arc<Segment>, OpenError> {
    let io = |source| OpenError::Io { what: format!("reading {name}"), source };
    let file = vfs.open(name).map_err(io)?;
    let mut bytes = vec![0; FIRST_GROUP as usize];
    let read = vfs::read_full(file.as_ref(), &mut bytes, 0).map_err(io)?;
    bytes.truncate(read);
    let header = SegmentHeader::decode(&bytes)
        .map_err(|reason| OpenError::Header { file: name.into(), reason })?;
    let length = file.length().map_err(io)?;
    Ok(Arc::new(Segment::new(header, file, length, length)))
}

/// The result of reading a group.
pub(crate) enum GroupRead {
    Group(GroupHeader, Vec<Frame>, Bytes),
    Invalid(String),
}

/// Reads the group that is expected at `position` with the given LSN. A missing, torn or corrupt
/// group is `Invalid` and not an error, because it can be the end of the WAL.
pub(crate) fn read_group(
    segment: &Segment,
    position: u64,
    lsn: u64,
) -> Result<GroupRead, OpenError> {
    let Some(header) = probe(segment, position)? else {
        return Ok(GroupRead::Invalid("no valid group header".into()));
    };
    if header.lsn != lsn {
        return Ok(GroupRead::Invalid(format!(
            "found group {} instead of group {lsn}",
            header.lsn
        )));
    }

    let length = usize::try_from(header.padded()).unwrap_or(GROUP_BYTES_MAX);
    let mut bytes = vec![0; length];
    let read = vfs::read_full(segment.file(), &mut bytes, position).map_err(|e| io(segment, e))?;
    bytes.truncate(read);
    let bytes = Bytes::from(bytes);

    match group::decode_frames(&bytes, &header, &segment.header.uuid) {
        Ok(frames) => Ok(GroupRead::Group(header, frames, bytes)),
        // An unknown kind with a valid checksum comes from a newer version. Fail, so that the group
        // is not dropped as a torn write.
        Err(GroupError::Frame(FrameError::Kind(kind))) => {
            let reason = format!("frames of kind {kind} require a newer server version");
            Err(OpenError::Replay { lsn, reason })
        }
        Err(reason) => Ok(GroupRead::Invalid(reason.to_string())),
    }
}

/// Like [`read_group`], for a group with one flipped bit. Returns `None` for any other damage.
fn read_corrected(segment: &Segment, position: u64, lsn: u64) -> Option<GroupRead> {
    let file = segment.file();
    let uuid = &segment.header.uuid;
    let head = vfs::read_bytes(file, position, group::HEADER_BYTES).ok()?;
    let header = flipped_bit::correct_header(&head, uuid).filter(|header| header.lsn == lsn)?;
    let bytes = vfs::read_bytes(file, position, usize::try_from(header.padded()).ok()?).ok()?;
    let bytes = flipped_bit::correct_frames(&bytes, &header, uuid)?;
    Some(GroupRead::Group(header, group::decode_frames(&bytes, &header, uuid).ok()?, bytes))
}

/// Returns the group header at `position`, if there is a valid one.
pub(crate) fn probe(segment: &Segment, position: u64) -> Result<Option<GroupHeader>, OpenError> {
    let mut head = [0; group::HEADER_BYTES];
    let read = vfs::read_full(segment.file(), &mut head, position).map_err(|e| io(segment, e))?;
    Ok(head.get(..read).and_then(|head| GroupHeader::decode(head, &segment.header.uuid)))
}

fn io(segment: &Segment, source: io::Error) -> OpenError {
    OpenError::Io { what: format!("reading {}", segment::name(segment.header.sequence)), source }
}

fn corrupt(segment: &Segment, position: u64, reason: impl Into<String>) -> OpenError {
    OpenError::Corrupt { segment: segment.header.sequence, position, reason: reason.into() }
}

/// Replays a closed segment, all of whose groups must be valid.
fn replay_closed(
    segment: &Segment,
    next: &SegmentHeader,
    may_correct: bool,
    visit: Visit<'_>,
) -> Result<(), OpenError> {
    let mut position = FIRST_GROUP;
    let mut lsn = segment.header.first_lsn;
    // The result is unused, because the newest segment has a later time.
    let mut clock_ms = i64::MIN;
    while position < next.previous_end {
        position = replay_group(segment, position, lsn, may_correct, &mut clock_ms, visit)?;
        lsn += 1;
    }

    if position != next.previous_end.max(FIRST_GROUP) || lsn != next.first_lsn {
        return Err(corrupt(
            segment,
            position,
            "the segment does not end where its successor begins",
        ));
    }
    Ok(())
}

/// Replays the newest segment up to `end`, and advances `clock_ms` to the time of its groups.
fn replay_proven(
    segment: &Segment,
    end: u64,
    may_correct: bool,
    clock_ms: &mut i64,
    visit: Visit<'_>,
) -> Result<(), OpenError> {
    let mut position = FIRST_GROUP;
    let mut lsn = segment.header.first_lsn;
    while position < end {
        position = replay_group(segment, position, lsn, may_correct, clock_ms, visit)?;
        lsn += 1;
    }
    Ok(())
}

/// Replays the group at `position`, raises `clock_ms` to the group's time, and returns the position
/// of the next group. With `may_correct`, one flipped bit is corrected in memory.
fn replay_group(
    segment: &Segment,
    position: u64,
    lsn: u64,
    may_correct: bool,
    clock_ms: &mut i64,
    visit: Visit<'_>,
) -> Result<u64, OpenError> {
    let mut read = read_group(segment, position, lsn)?;
    let mut is_corrected = false;
    if may_correct
        && matches!(read, GroupRead::Invalid(_))
        && let Some(corrected) = read_corrected(segment, position, lsn)
    {
        read = corrected;
        is_corrected = true;
    }

    match read {
        GroupRead::Invalid(reason) => Err(corrupt(segment, position, reason)),
        GroupRead::Group(header, frames, _) => {
            *clock_ms = header.clock_ms.max(*clock_ms);
            visit(RecoveredGroup {
                lsn,
                clock_ms: header.clock_ms,
                segment: segment.header.sequence,
                position,
                frames,
                is_corrected,
            })
            .map_err(|reason| OpenError::Replay { lsn, reason })?;
            Ok(position + header.padded())
        }
    }
}

/// The newest segment, split into proven and unproven groups. A torn tail is omitted.
struct Tail {
    proven_end: u64,
    proven_lsn: u64,
    unproven: Vec<(GroupHeader, Bytes)>,
    durable_lsn: u64,
}

impl Tail {
    /// Reads groups up to the first invalid one, which must not have been durable, and divides them
    /// into proven and unproven ones. With `may_correct`, a durable group can have one flipped bit.
    fn scan(segment: &Segment, mut durable_lsn: u64, may_correct: bool) -> Result<Self, OpenError> {
        let mut position = FIRST_GROUP;
        let mut lsn = segment.header.first_lsn;
        // The positions of the valid groups. Unproven ones are read again once the durable LSN is
        // known.
        let mut starts = Vec::new();
        let reason = loop {
            let mut read = read_group(segment, position, lsn)?;
            if let GroupRead::Invalid(_) = read {
                // A later header can prove that this group was durable, and so is no torn write.
                durable_lsn = durable_lsn.max(durable_beyond(segment, position)?);
                if may_correct && lsn <= durable_lsn {
                    read = read_corrected(segment, position, lsn).unwrap_or(read);
                }
            }
            match read {
                GroupRead::Invalid(reason) => break reason,
                GroupRead::Group(header, ..) => {
                    durable_lsn = durable_lsn.max(header.durable_lsn);
                    starts.push(position);
                    position += header.padded();
                    lsn += 1;
                }
            }
        };

        if lsn <= durable_lsn {
            let reason = format!(
                "group {lsn} is invalid, but the WAL was durable up to group {durable_lsn}: \
                 {reason}"
            );
            return Err(corrupt(segment, position, reason));
        }

        Self::split(segment, &starts, position, durable_lsn)
    }

    /// Splits the valid groups, which begin at `starts` and extend to `end`. Those up to the
    /// durable LSN are proven. The rest are not, and are read into memory.
    fn split(
        segment: &Segment,
        starts: &[u64],
        end: u64,
        durable_lsn: u64,
    ) -> Result<Self, OpenError> {
        let base_lsn = segment.header.first_lsn - 1;
        let proven_count = usize::try_from(durable_lsn.saturating_sub(base_lsn))
            .unwrap_or(usize::MAX)
            .min(starts.len());
        let proven_end = starts.get(proven_count).copied().unwrap_or(end);
        let proven_lsn = base_lsn + proven_count as u64;

        let mut unproven = Vec::new();
        for (start, lsn) in starts.iter().skip(proven_count).zip(proven_lsn + 1..) {
            match read_group(segment, *start, lsn)? {
                GroupRead::Group(header, _, bytes) => unproven.push((header, bytes)),
                GroupRead::Invalid(reason) => return Err(corrupt(segment, *start, reason)),
            }
        }
        Ok(Self { proven_end, proven_lsn, unproven, durable_lsn })
    }
}

/// Returns the highest durable LSN in any group header at or after `position`.
fn durable_beyond(segment: &Segment, mut position: u64) -> Result<u64, OpenError> {
    let mut durable_lsn = 0;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = vfs::read_full(segment.file(), &mut chunk, position);
        let read = read.map_err(|error| io(segment, error))?;
        for block in chunk.get(..read).unwrap_or_default().chunks(ALIGN as usize) {
            if let Some(header) = GroupHeader::decode(block, &segment.header.uuid) {
                durable_lsn = durable_lsn.max(header.durable_lsn);
            }
        }
        if read < CHUNK_BYTES {
            return Ok(durable_lsn);
        }
        position += CHUNK_BYTES as u64;
    }
}

/// The unproven groups, re-encoded for the new segment.
struct CopiedGroups {
    bytes: Vec<u8>,
    groups: Vec<RecoveredGroup>,
}

impl CopiedGroups {
    /// Copies the unproven groups of `tail` for the new segment whose header is `fresh`.
    fn build(tail: &Tail, fresh: &SegmentHeader) -> Result<Self, OpenError> {
        let mut copied = Self { bytes: Vec::new(), groups: Vec::new() };
        for (header, bytes) in &tail.unproven {
            let failed = |reason: GroupError| OpenError::Replay {
                lsn: header.lsn,
                reason: reason.to_string(),
            };

            // The UUID of a segment seeds all its checksums, so they must be computed again.
            let mut sealed = bytes.to_vec();
            group::reseal(&mut sealed, header, &fresh.uuid, tail.durable_lsn)
                .ok_or_else(|| failed(GroupError::Short))?;
            let sealed = Bytes::from(sealed);
            let new_header = GroupHeader::decode(&sealed, &fresh.uuid)
                .ok_or_else(|| failed(GroupError::Frames))?;
            let frames = group::decode_frames(&sealed, &new_header, &fresh.uuid).map_err(failed)?;

            copied.groups.push(RecoveredGroup {
                lsn: header.lsn,
                clock_ms: header.clock_ms,
                segment: fresh.sequence,
                position: FIRST_GROUP + copied.bytes.len() as u64,
                frames,
                is_corrected: false,
            });
            copied.bytes.extend_from_slice(&sealed);
        }
        Ok(copied)
    }
}
