//! Loads the recovery image that was uploaded to the object tier.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use storage::state::{Extent, RowKey, RowValue, State};
use storage::{LogId, Offset};

use super::{Findings, RepairError};
use crate::files::data_file::{self, DataFile, DataFileKind};
use crate::format::codec::FieldReader;
use crate::format::rows;
use crate::fs::vfs::{self, Vfs};
use crate::maintenance::flush;
use crate::maintenance::tail::{self, TAIL_PREFIX};
use crate::manifest::{DataFileMeta, ManifestState};
use crate::read_state::object_extents;
use crate::wal::BatchLocation;

/// The name under which the list of damage has the records that were not uploaded.
const SOURCE: &str = "the lost data directory";

fn other_version(error: impl ToString) -> RepairError {
    RepairError::OtherVersion(error.to_string())
}

/// Writes the records of a recovery image to a data file, and returns its extents.
pub(super) fn write_tails(
    vfs: &Arc<dyn Vfs>,
    parts: &[Bytes],
    content: &mut ManifestState,
) -> io::Result<BTreeMap<LogId, Extent>> {
    let pieces: Vec<_> = parts.iter().filter_map(|part| part.strip_prefix(TAIL_PREFIX)).collect();
    if pieces.is_empty() {
        return Ok(BTreeMap::new());
    }

    let pack = pieces.concat();
    let kind = DataFileKind::Pack;
    let file = vfs.create(&data_file::data_name(tail::FILE, kind))?;
    vfs::write_all(&*file, &pack, 0)?;
    file.fdatasync()?;
    content.data_files.insert(tail::FILE, DataFileMeta::new(kind, pack.len() as u64));

    let directory = DataFile::open(vfs, tail::FILE, kind)
        .and_then(|file| file.directory())
        .map_err(io::Error::other)?;
    Ok(directory.iter().map(|meta| (meta.log, flush::extent_of(tail::FILE, meta))).collect())
}

/// Loads the rows of a recovery image. A tail is the image's copy of the records of a log that were
/// not uploaded yet. The records that are in no object or tail are removed and reported.
pub(super) fn load(
    parts: Vec<Bytes>,
    tails: &BTreeMap<LogId, Extent>,
    findings: &mut Findings,
) -> Result<State<BatchLocation>, RepairError> {
    let mut state = State::new();
    let mut logs = Vec::new();
    for row_part in parts.into_iter().filter(|part| !part.starts_with(TAIL_PREFIX)) {
        let mut fields = FieldReader { rest: row_part, field: "catalog" };
        while !fields.rest.is_empty() {
            let key = fields.bytes().map_err(other_version)?;
            let value = fields.bytes().map_err(other_version)?;
            let (key, value) = rows::row(&key, value).map_err(other_version)?;
            // A lost message must not count as a duplicate when it is published again.
            if is_id_of_lost_message(&state, tails, &key, &value) {
                continue;
            }
            if let RowKey::Log(log) = key {
                logs.push(log);
            }
            state.load(key, value);
        }
    }

    let checkpoint_lsn = 0;
    state.loaded(checkpoint_lsn);
    for log in logs {
        keep_uploaded(&mut state, log, tails.get(&log), findings)?;
    }
    state.reconcile();
    state.finish_replay();
    Ok(state)
}

/// Returns `true` if a row is the deduplication id of a message that is in no tail or object.
fn is_id_of_lost_message(
    state: &State<BatchLocation>,
    tails: &BTreeMap<LogId, Extent>,
    key: &RowKey,
    value: &RowValue,
) -> bool {
    let (RowKey::DedupId(log, _), RowValue::DedupId(offset, _)) = (key, value) else {
        return false;
    };
    !tails.contains_key(log) && object_extents(state, *log, *offset).next().is_none()
}

/// Makes a log refer only to what has survived the loss of the directory: the objects, and `tail`,
/// which is the image's copy of the records that were not uploaded. Without a tail, those records
/// are removed and reported as lost.
fn keep_uploaded(
    state: &mut State<BatchLocation>,
    log: LogId,
    tail: Option<&Extent>,
    findings: &mut Findings,
) -> Result<(), RepairError> {
    let uploaded = object_extents(state, log, 0).map(|found| found.map(|found| found.extent));
    let uploaded = uploaded.collect::<Result<Vec<_>, _>>().map_err(other_version)?;
    let uploaded_end = uploaded.last().map_or(0, |extent| extent.last + 1);
    let flushed_end = state.extents(log).last().map_or(0, |extent| extent.last + 1);
    let log_end = state.unflushed_offsets(log).end;

    // Find the first offset that existed only in the data files or the WAL of the lost directory.
    let mut local = state.extents(log);
    local.retain(|extent| !extent.is_evicted());
    let not_uploaded_from = match local.iter().find(|extent| extent.last >= uploaded_end) {
        Some(extent) => Some(extent.base.max(uploaded_end)),
        // Only the WAL had such records. Do not clamp this to the start of the log, because a queue
        // can pin records below it.
        None if state.has_missing_batches(log) => Some(flushed_end.max(uploaded_end)),
        // Everything was uploaded.
        None => None,
    };

    add_unflushed_uploads(state, log, uploaded, flushed_end);
    evict_local(state, log, local, uploaded_end);

    if let Some(tail) = tail {
        state.add_extent(log, *tail);
        return Ok(());
    }

    let Some(not_uploaded_from) = not_uploaded_from else { return Ok(()) };
    let lost = first_needed(state, log, not_uploaded_from, log_end)..log_end;
    if !lost.is_empty() {
        discard_unindexed(state, log, &lost);
        findings.lose(SOURCE, log, lost);
    }
    Ok(())
}

/// Adds extents for the records that were uploaded but not flushed here, as a new leader can have
/// in its WAL.
fn add_unflushed_uploads(
    state: &mut State<BatchLocation>,
    log: LogId,
    uploaded: Vec<Extent>,
    flushed_end: Offset,
) {
    for extent in uploaded.into_iter().filter(|extent| extent.last >= flushed_end) {
        state.add_extent(log, Extent { base: extent.base.max(flushed_end), ..extent.evicted() });
    }
}

/// Replaces each local extent by an evicted one for its uploaded part.
fn evict_local(
    state: &mut State<BatchLocation>,
    log: LogId,
    local: Vec<Extent>,
    uploaded_end: Offset,
) {
    for extent in local {
        state.remove_extent(log, &extent);
        if extent.base < uploaded_end {
            let last = extent.last.min(uploaded_end - 1);
            state.add_extent(log, Extent { last, ..extent.evicted() });
        }
    }
}

/// Deletes records that are in no extent.
fn discard_unindexed(state: &mut State<BatchLocation>, log: LogId, lost: &Range<Offset>) {
    // Only offsets in the index can be deleted, which also updates their subjects.
    let placeholder = Extent {
        base: lost.start,
        last: lost.end - 1,
        file: Extent::EVICTED,
        section: (0, 0),
        bytes: 0,
        compressed_bytes: 0,
        max_timestamp_ms: 0,
        appended_ms: 0,
    };
    state.add_extent(log, placeholder);
    state.discard(log, lost);
    state.remove_extent(log, &placeholder);
}

/// Returns the first visible or pinned offset in `from..end`, or an offset from `end` on.
fn first_needed(state: &State<BatchLocation>, log: LogId, mut from: Offset, end: Offset) -> Offset {
    let mut found = state.unflushed_offsets(log).start.min(end);
    // Only references pin records below that offset.
    while from < found {
        let middle = from + (found - from) / 2;
        if state.live_in(log, from, middle) > 0 { found = middle } else { from = middle + 1 }
    }
    from
}
