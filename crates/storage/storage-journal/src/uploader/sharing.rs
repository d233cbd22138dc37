//! Shares the objects of a moving partition between shards (ADR 148).
//!
//! ```text
//!  holders/<object>/<namespace>-<id>   a marker for each row that refers to a shared object
//!
//!  export  put the own marker -> check that the row is still in use
//!  adopt   commit a link -> put its marker -> check that the exporter's marker still exists
//!  leave   delete the own marker -> delete the object if it has no other
//! ```
//!
//! Each side writes before it reads, so either an adoption fails or the deletion sees its marker.
//!
//! - A *part* is the unit in which the *exporter* sends a log to the *importer*.
//! - An *object row* describes an object, and an *extent row* a range of one log in it.
//! - The *epoch* row names a shard's directory in the store and its current uploader.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use storage::state::State;
use storage::{Engine, EvictedRecords, LogId, LogPart, Offset, Op, PartRequest};

use super::object::failed;
use super::{UploadError, commit};
use crate::format::tier_rows::{
    self, Link, ObjectExtent, ObjectRow, ObjectSource, TierEpoch, TierRowError,
};
use crate::objects::{ObjectError, ObjectInfo, ObjectStore, PendingRequest, request_each};
use crate::read_state::{ReadState, object_extents};
use crate::tier::lock;
use crate::wal::BatchLocation;

const HOLDERS: &str = "holders/";
/// The maximum number of objects in one part.
const PART_OBJECTS: usize = 64;
/// The number of names that one request of a listing returns on S3.
const LISTING_PAGE_NAMES: usize = 1_000;

fn marker(epoch: TierEpoch, row: &ObjectRow) -> String {
    format!("{HOLDERS}{}/{:032x}-{:016x}", row.object(epoch).name, epoch.namespace, row.id)
}

pub(super) fn put_holders<'a>(
    store: &dyn ObjectStore,
    epoch: TierEpoch,
    rows: impl IntoIterator<Item = &'a ObjectRow>,
) -> Result<(), ObjectError> {
    request_each(rows, |row, done| store.put(&marker(epoch, row), "-".into(), done)).map(drop)
}

/// Finds the objects that have markers, with few listings.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// The number of markers in the last listing of the namespace.
    markers: usize,
}

impl Holders {
    /// Returns the names of the objects of a namespace that have a marker.
    pub(super) fn held_in(
        &mut self,
        store: &dyn ObjectStore,
        epoch: TierEpoch,
    ) -> Result<BTreeSet<String>, ObjectError> {
        let directory = format!("{HOLDERS}{}", epoch.directory());
        let markers = PendingRequest::start(|done| store.list(&directory, done)).wait()?;
        self.markers = markers.len();

        let held = markers.iter().filter_map(|it| it.name.strip_prefix(HOLDERS)?.rsplit_once('/'));
        Ok(held.map(|(object, _)| object.to_owned()).collect())
    }

    /// Gives up the objects of released rows, and returns those that nobody else holds. Only the
    /// store can tell that, because a shard can have been rolled back to before an export.
    pub(super) fn leave(
        &mut self,
        store: &dyn ObjectStore,
        epoch: TierEpoch,
        rows: &[ObjectRow],
    ) -> Result<Vec<String>, ObjectError> {
        // A listing costs as much as an upload. That of the namespace replaces one for each pack.
        let is_pack = |row: &ObjectRow| row.source != ObjectSource::Staging;
        let own_packs = rows.iter().filter(|row| is_pack(row) && row.link.is_none()).count();
        let is_cheaper = self.markers / LISTING_PAGE_NAMES + 1 < own_packs;
        let held = is_cheaper.then(|| self.held_in(store, epoch)).transpose()?;

        let name = |row: &ObjectRow| row.object(epoch).name;
        let can_have_marker = |row: &ObjectRow| {
            row.link.is_some() || held.as_ref().is_none_or(|held| held.contains(&name(row)))
        };
        // Staged objects are never shared.
        let (shared, unshared): (Vec<_>, Vec<_>) =
            rows.iter().cloned().partition(|row| is_pack(row) && can_have_marker(row));

        let mut names = leave_each(store, epoch, &shared)?;
        names.extend(unshared.iter().map(name));
        Ok(names)
    }
}

/// Like [`Holders::leave`], with a listing of each object's markers.
fn leave_each(
    store: &dyn ObjectStore,
    epoch: TierEpoch,
    rows: &[ObjectRow],
) -> Result<Vec<String>, ObjectError> {
    let names = rows.iter().map(|row| row.object(epoch).name);
    let list =
        || request_each(names.clone(), |name, done| store.list(&format!("{HOLDERS}{name}"), done));
    let mut markers = list()?;
    if markers.iter().any(|holders| !holders.is_empty()) {
        request_each(rows, |row, done| store.delete(&marker(epoch, row), done))?;
        markers = list()?;
    }

    let unheld = names.zip(markers).filter(|(_, holders)| holders.is_empty());
    Ok(unheld.map(|(name, _)| name).collect())
}

/// Adds the row that an [`Op::Put`] stores to the rows of a part.
fn push_row(evicted: &mut EvictedRecords, put: Op) {
    let Op::Put { table, key, value } = put else {
        debug_assert!(false, "a row of the tier is stored with `Op::Put`");
        return;
    };
    evicted.rows.push((table.to_owned(), key, value));
}

/// Returns the extents in objects that cover the start of `range`, cut to that range. The result
/// ends where a visible record is in no object, or where an extent starts on the local disk.
fn evicted_prefix(
    state: &State<BatchLocation>,
    log: LogId,
    mut range: Range<Offset>,
) -> Vec<ObjectExtent> {
    let mut prefix = Vec::new();
    for stored in object_extents(state, log, range.start).flatten() {
        if state.live_in(log, stored.extent.base, stored.extent.last) == 0 {
            continue;
        }
        let Some(extent) = stored.extent.part(&range) else { break };
        let skips_records = state.visible_in(log, range.start..extent.base) > 0;
        let is_evicted =
            state.extent_from(log, extent.base).is_some_and(|local| local.is_evicted());
        if skips_records || !is_evicted {
            break;
        }

        range.start = extent.last + 1;
        prefix.push(ObjectExtent { extent, ..stored });
        if prefix.len() == PART_OBJECTS {
            break;
        }
    }
    prefix
}

/// Exports the next part of a moving log as references to objects, which saves copying the records.
/// Returns `None` unless the records are evicted (only in the object store) and can be shared.
///
/// The part has an object row and an extent row for each extent, and then the row of the epoch.
pub(crate) fn export(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    request: &PartRequest,
) -> Result<Option<LogPart>, UploadError> {
    // Share nothing while a restored server still copies objects from its old namespace (the
    // origin). After the move, no shard would copy the remaining ones.
    let has_all_objects = TierEpoch::origin(engine)?.is_none();
    let Some(epoch) = TierEpoch::of(engine)? else { return Ok(None) };
    let Some(tier) = read_state.tier() else { return Ok(None) };
    if !request.shares_objects || !has_all_objects {
        return Ok(None);
    }

    let state = read_state.state();
    let local_extents = state.extents(log);
    let hidden = state.hidden_offsets(log);
    let Range { start, end } = request.offsets;
    let flushed_end = local_extents.last().map_or(0, |extent| extent.last + 1);
    let flushed = start..end.min(flushed_end);
    let shared_extents = evicted_prefix(&state, log, flushed);
    drop(state);

    let object_reader = read_state.reader(log).evicted.for_copy();
    for stored in &shared_extents {
        object_reader.prefetch_index(stored);
    }

    // Add extents to the part until it exceeds the size limit.
    let mut evicted = EvictedRecords::default();
    let mut rows = Vec::new();
    let mut offsets = start..start;
    for stored in &shared_extents {
        let queries = object_reader.open(stored).map_err(failed)?;
        // The importer does not read the records, so send the last offset of each subject.
        let subjects_before = evicted.subjects.len();
        let subjects = queries.subjects(&stored.extent, &hidden.within(stored.offsets()));
        evicted.subjects.extend(subjects.map_err(failed)?);
        if evicted.bytes() > request.max_bytes {
            evicted.subjects.truncate(subjects_before);
            break;
        }

        rows.push(push_extent_rows(engine, &mut evicted, stored)?);
        offsets.end = stored.extent.last + 1;
    }
    if rows.is_empty() {
        return Ok(None);
    }

    // A marker in the store tells the other shards that this one still needs the object.
    hold_objects(&*tier.store, engine, epoch, &rows)?;

    push_row(&mut evicted, epoch.put());
    let exported_extents = local_extents.iter().filter_map(|extent| extent.part(&offsets));
    evicted.extents.extend(exported_extents);
    evicted.subjects.sort_unstable_by_key(|(_, last)| *last);
    evicted.clock_ms = engine.clock_ms();
    Ok(Some(hidden.evicted_part(offsets, evicted)))
}

/// Adds the object row and the extent row of an extent to a part, and returns the object row.
fn push_extent_rows(
    engine: &dyn Engine,
    evicted: &mut EvictedRecords,
    stored: &ObjectExtent,
) -> Result<ObjectRow, UploadError> {
    let mut row = ObjectRow::get(engine, stored.extent.file).ok_or(UploadError::NotShared)?;
    // Send at most two extent keys, because `link_to` only asks whether there is more than one.
    row.extents.truncate(2);
    push_row(evicted, row.put());
    push_row(evicted, stored.put());
    Ok(row)
}

/// Stores this shard's holder markers for the objects. Fails if one was released in the meantime.
fn hold_objects(
    store: &dyn ObjectStore,
    engine: &dyn Engine,
    epoch: TierEpoch,
    rows: &[ObjectRow],
) -> Result<(), UploadError> {
    storage::begin_remote_wait();
    put_holders(store, epoch, rows)?;
    // Confirm the leadership with a write that changes nothing. If it commits, the local rows are
    // current, and the check below sees whether an object was released before its marker was put.
    commit(engine, vec![Op::Remove { table: tier_rows::EPOCH, key: Bytes::new() }])?;
    if rows.iter().any(|row| ObjectRow::get(engine, row.id).is_none()) {
        return Err(UploadError::NotShared);
    }
    Ok(())
}

/// Returns `true` if no replica has batches of a log in its WAL, which no extent may follow.
fn can_adopt(state: &State<BatchLocation>, log: LogId) -> bool {
    let Some(row) = state.row(log) else { return true };
    if state.log_bytes(log) == 0 {
        return true;
    }
    object_extents(state, log, row.next - 1).flatten().any(|found| found.link.is_some())
}

/// Makes this shard a holder of the objects of an exported part, and turns the part's rows into
/// links: rows with local ids that refer to objects in another shard's directory. Returns `false`
/// if the log needs the records themselves. See [`Engine::adopt`].
pub(crate) fn adopt(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    part: &mut LogPart,
) -> Result<bool, UploadError> {
    let Some(tier) = read_state.tier() else { return Ok(false) };
    if !can_adopt(&read_state.state(), log) {
        return Ok(false);
    }
    let Some(evicted) = part.evicted.as_mut() else { return Ok(false) };

    // An adoption needs an epoch of the uploader. If there is none yet, this attempt fails, and the
    // flag makes the uploader begin one for the next attempt.
    tier.is_adopting.store(true, Ordering::Release);
    let epoch = TierEpoch::of(engine)?.filter(|row| row.epoch > 0).ok_or(UploadError::NotShared)?;

    // Pairs of an object row and an extent row are followed by the exporter's epoch.
    let mut exported =
        std::mem::take(&mut evicted.rows).into_iter().map(|(_, key, row)| (key, row));
    let (_, exporter_row) = exported.next_back().ok_or(TierRowError)?;
    let exporter = TierEpoch::decode(exporter_row)?;

    // The rest waits for the object store, so let another reader thread replace this one.
    storage::begin_remote_wait();
    // Hold the lock until the id counter is committed, so that no other adoption gets these ids.
    let link_ids_guard = lock(&tier.link_ids);
    let (ids, save_id_counter) = tier_rows::link_ids(engine, exported.len() as u32 / 2)?;
    let now_ms = engine.clock_ms();
    // Each shard has its own engine clock, so all times are converted.
    let shift_ms = now_ms - evicted.clock_ms;

    let mut provisional_rows = Vec::new();
    let mut exporter_markers = Vec::new();
    for id in ids {
        let mut row = ObjectRow::decode(exported.next().ok_or(TierRowError)?)?;
        let mut stored = ObjectExtent::decode(exported.next().ok_or(TierRowError)?)?;
        exporter_markers.push(ObjectInfo { name: marker(exporter, &row), length: 1 });

        row.link = Some(link_to(&row, exporter, epoch, shift_ms));
        convert_rows(&mut row, &mut stored, id, log, shift_ms);
        push_row(evicted, row.put());
        push_row(evicted, stored.put());

        // Until the import stores the full row, commit one without extents. If the import never
        // comes, the garbage scan releases that row and its marker is removed.
        provisional_rows.push(ObjectRow {
            extents: Vec::new(),
            stale_since_ms: Some(now_ms),
            ..row
        });
    }

    commit(engine, provisional_rows.iter().map(ObjectRow::put).chain([save_id_counter]).collect())?;
    drop(link_ids_guard);

    put_holders(&*tier.store, epoch, &provisional_rows)?;
    // Check that the exporter's markers still exist. Without one, the object may be deleted.
    request_each(&exporter_markers, |marker, done| tier.store.get(marker, 0..1, done))?;

    evicted.extents.iter_mut().for_each(|extent| extent.appended_ms += shift_ms);
    evicted.clock_ms = now_ms;
    evicted.is_adopted = true;
    Ok(true)
}

/// Converts a linked object row and its extent row to the importer's object id, log id and clock.
fn convert_rows(
    row: &mut ObjectRow,
    stored: &mut ObjectExtent,
    id: u64,
    log: LogId,
    shift_ms: i64,
) {
    row.id = id;
    row.extents = vec![(log, stored.extent.last)];
    row.stale_since_ms = row.stale_since_ms.map(|since_ms| since_ms + shift_ms);

    stored.log = log;
    stored.link = row.link;
    stored.extent.file = id;
    stored.extent.appended_ms += shift_ms;
    stored.oldest_appended_ms += shift_ms;
}

/// Returns the link through which `importer` finds the object of one of the exporter's rows.
/// `shift_ms` is the importer's engine clock minus the exporter's.
fn link_to(row: &ObjectRow, exporter: TierEpoch, importer: TierEpoch, shift_ms: i64) -> Link {
    // The exporter's row is already a link if the log has moved before.
    let (owner, pack) = exporter.locate(row.id, row.link);
    let earlier_link = row.link.unwrap_or_default();
    Link {
        // This is stored relative to the importer's namespace. `locate` reverses the XOR.
        directory: owner.namespace ^ importer.namespace,
        pack,
        clock_shift_ms: earlier_link.clock_shift_ms + shift_ms,
        is_mixed: earlier_link.is_mixed || row.extents.len() > 1,
    }
}
