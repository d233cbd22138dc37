//! Exchanges records with other replicas, in the encoding of [`crate::patch`]. They replace damaged
//! ones (ADR 116), or missing extents (ADR 168).

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;

use storage::replica::{RecordFetch, RecordRange, RecordsReply, RecordsRequest};
use storage::state::query::FetchError;
use storage::state::{Extent, State};
use storage::{LogId, Offset};

use super::fetched::{self, DeadRecords, FetchWriter};
use crate::catch_up::{Request, refill_room};
use crate::engine::EngineParts;
use crate::files::data_file::FlushedBatch;
use crate::patch::{Chunk, Repairs};
use crate::raft_log::rows;
use crate::read_state::{LogReader, ReadState, StoredPart};
use crate::wal::BatchLocation;

/// The number of times that one chunk follows records which maintenance has moved.
const MOVES_MAX: u32 = 8;
/// The size of the extents that one pass downloads from the object tier. The replicas of a node share
/// its disk, so each must look at the free space often.
const REFILL_BYTES_MAX: u64 = 256 << 20;

/// See [`storage::replica::Replica::missing_records`].
pub(super) fn missing(read_state: &ReadState) -> RecordFetch {
    let damaged = read_state.repairs().map(Repairs::missing).unwrap_or_default();
    let is_due = read_state.state().absent_extents().missing > 0
        && (read_state.tier().is_none()
            || read_state.catch_up.has_examined.load(Ordering::Acquire));
    let extents =
        if is_due { read_state.state().extents_where(Extent::is_missing) } else { Vec::new() };
    fetched::plan(damaged, extents)
}

/// See [`storage::replica::Replica::records_to_refill`].
pub(super) fn to_refill(parts: &EngineParts) -> RecordFetch {
    let absent = parts.read_state.state().absent_extents();
    let mut extents = Vec::new();
    if let Some(tier) = parts.read_state.tier()
        && absent.awaiting_refill > 0
        && absent.missing == 0
    {
        let mut room = refill_room(tier, &*parts.vfs).min(REFILL_BYTES_MAX);
        let mut all = parts.read_state.state().extents_where(Extent::awaits_refill);
        all.sort_by_key(|(_, extent)| extent.appended_ms);
        while room > 0
            && let Some(newest) = all.pop()
        {
            room = room.saturating_sub(newest.1.bytes.into());
            extents.push(newest);
        }
    }

    // The extents of a pass become one group, so that they share their packs.
    let time_ms = extents.first().map_or(0, |(_, newest)| newest.appended_ms);
    extents.iter_mut().for_each(|(_, extent)| extent.appended_ms = time_ms);
    extents.sort_unstable_by_key(|(log, extent)| (*log, extent.base));
    fetched::plan(Vec::new(), extents)
}

/// See [`storage::replica::Replica::export_records`].
pub(super) fn export(
    parts: &EngineParts,
    request: &RecordsRequest,
) -> Result<RecordsReply, String> {
    let mut reply = RecordsReply::default();
    let mut room = request.max_bytes.clamp(1, RecordsRequest::BYTES_MAX);
    for RecordRange { log, offsets } in request.ranges.iter().take(RecordsRequest::RANGES_MAX) {
        // The records that this replica has not applied are left to other senders.
        let applied_end = parts.read_state.state().end_of(*log);
        let end = if request.is_applied { offsets.end } else { offsets.end.min(applied_end) };
        let mut next = offsets.start;
        while next < end && room > 0 {
            match read_chunk(&parts.read_state, *log, next..end, room) {
                Ok(ChunkRead::Records(chunk)) => {
                    next = chunk.range.offsets.end;
                    let encoded = chunk.encode();
                    room = room.saturating_sub(encoded.len());
                    reply.chunks.push(encoded);
                }
                Ok(ChunkRead::UnreadableUntil(offset)) => next = offset,
                Err(error) => {
                    tracing::debug!(
                        log = log.0,
                        next,
                        "failed to send records: {}",
                        describe(error)
                    );
                    // The failure can have taken as long as a timeout, so the reply ends here.
                    next = end;
                    room = 0;
                }
            }
        }

        if next < end {
            reply.continues_at = (next > offsets.start).then_some(next);
            break;
        }
        reply.finished_ranges += 1;
    }

    // The position must be read last, because the chunks lack the records that it has deleted.
    let position = rows::position(&parts.read_state.state()).map_err(|error| error.to_string())?;
    if parts.pins.is_replaced() {
        return Err("a snapshot has replaced the state".to_owned());
    }
    Ok(RecordsReply { applied: position.applied, ..reply })
}

/// The beginning of a range of offsets.
enum ChunkRead {
    Records(Chunk),
    /// The records before this offset are damaged, or missing on this replica too.
    UnreadableUntil(Offset),
}

/// Reads about `max_bytes` from the start of a range. The chunk ends before unreadable records.
fn read_chunk(
    read_state: &ReadState,
    log: LogId,
    offsets: Range<Offset>,
    max_bytes: usize,
) -> Result<ChunkRead, FetchError> {
    let mut next = offsets.start;
    let mut batches = Vec::new();
    let mut bytes = 0;
    let mut moves = 0;
    while next < offsets.end && bytes < max_bytes {
        let earlier_batches = batches.len();
        let reader = read_state.reader(log);
        match read(read_state, &reader, log, next..offsets.end, max_bytes - bytes, &mut batches) {
            Ok(read_end) => next = read_end.min(offsets.end),
            // A flush or merge has moved the records, so they are looked up again.
            Err(FetchError::Moved) if moves < MOVES_MAX => moves += 1,
            // Some records have been read, so end the chunk before the failure.
            Err(_) if next > offsets.start => break,
            Err(error) => {
                let extent = read_state.state().extent_from(log, next);
                let missing = extent.filter(|extent| extent.is_missing() && extent.base <= next);
                let damage_ends = reader.into_skipped().map(|(_, offsets)| offsets.end);
                let end = damage_ends.chain(missing.map(|extent| extent.last + 1)).max();
                return end.filter(|end| *end > next).map(ChunkRead::UnreadableUntil).ok_or(error);
            }
        }
        bytes += batches.iter().skip(earlier_batches).map(|batch| batch.bytes.len()).sum::<usize>();
    }

    let offsets = offsets.start..next;
    batches.retain(|batch| offsets.contains(&batch.base));
    Ok(ChunkRead::Records(Chunk { range: RecordRange { log, offsets }, batches }))
}

fn describe(error: FetchError) -> String {
    match error {
        FetchError::Failed(error) => error.to_string(),
        FetchError::Moved | FetchError::Lost => {
            "the records were moved while they were read".to_owned()
        }
    }
}

/// Appends the first batches in `offsets` to `batches`, from a data file or else from the WAL.
/// Returns the offset at which the next read continues.
fn read(
    read_state: &ReadState,
    reader: &LogReader<'_>,
    log: LogId,
    offsets: Range<Offset>,
    max_bytes: usize,
    batches: &mut Vec<FlushedBatch>,
) -> Result<Offset, FetchError> {
    let (read, end) = match read_state.locate(log, offsets.clone()) {
        StoredPart::Extent(extent) if extent.base > offsets.start => return Ok(extent.base),
        StoredPart::Extent(extent) => {
            let read = |bytes| read_extent(reader, &extent, offsets.start, bytes);
            (read_state.io_budget.read(max_bytes, read)?, extent.last + 1)
        }
        StoredPart::Wal(located) => (reader.read_unflushed(located, max_bytes)?, offsets.end),
    };

    let next = read.last().map_or(end, |batch| batch.last + 1);
    batches.extend(read);
    Ok(next)
}

/// Reads batches of an extent from its data file. It uses the object tier instead if the extent is
/// evicted, or if objects hold records that are damaged in the file.
fn read_extent(
    reader: &LogReader<'_>,
    extent: &Extent,
    from: Offset,
    max_bytes: usize,
) -> Result<Vec<FlushedBatch>, FetchError> {
    let local = reader.local(extent, |file| file.read_batches(extent, from, max_bytes))?;
    local.map_or_else(|| reader.evicted.read_batches(extent, from, max_bytes), Ok)
}

/// Passes the chunks of a reply to the repairs that have requested them, or else writes them to packs.
pub(super) fn import(writer: &mut FetchWriter, records: &RecordsReply) -> io::Result<()> {
    let read_state = writer.parts.read_state.clone();
    let applied = rows::position(&read_state.state()).map_err(io::Error::other)?.applied;
    if applied.map(|id| id.index) < records.applied.map(|id| id.index) {
        return Err(io::Error::other("the sender has applied entries that this replica has not"));
    }

    let mut replacing = Vec::new();
    for encoded in &records.chunks {
        let chunk = Chunk::decode(encoded.clone()).map_err(io::Error::other)?;
        if let Some(repairs) = read_state.repairs()
            && repairs.import(&chunk.range, encoded)?
        {
            read_state.maintenance_signal.notify();
        }
        if replaces_absent(&read_state.state(), &chunk) {
            replacing.push(chunk);
        }
    }

    for (number, chunk) in replacing.iter().enumerate() {
        if number == 0 {
            writer.check_room(records)?;
        }
        let finished = writer.push(chunk, records.applied, DeadRecords::Omit)?;
        read_state.catch_up.on_records_arrived();
        if !finished.ranges.is_empty() {
            // `commit_records` reports a failure, because its checkpoint includes these records.
            read_state.request(Request::Commit(finished, None));
        }
    }
    Ok(())
}

/// Returns `true` if a chunk has all visible records of a range that is missing or evicted.
fn replaces_absent(state: &State<BatchLocation>, chunk: &Chunk) -> bool {
    let RecordRange { log, offsets } = &chunk.range;
    let first = state.extent_from(*log, offsets.start);
    if first.is_none_or(|extent| extent.is_local() || extent.base >= offsets.end) {
        return false;
    }

    let starts = chunk.batches.iter().map(|batch| batch.last + 1);
    let ends = chunk.batches.iter().map(|batch| batch.base).chain([offsets.end]);
    let mut gaps = [offsets.start].into_iter().chain(starts).zip(ends);
    let omitted = gaps.find(|(start, end)| start > end || state.visible_in(*log, *start..*end) > 0);
    if let Some((start, end)) = omitted {
        tracing::error!(
            log = log.0,
            "refusing the records of another replica, because they lack offsets {start} to {end}; \
             check it with `robust-server storage verify`"
        );
    }
    omitted.is_none()
}
