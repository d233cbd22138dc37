//! Gives up the records of lost objects (ADR 113), and those that no replica can read (ADR 116).
//!
//! One write deletes the records, and removes their extent from the index of the tier or lets the
//! repair leave them out. Queues and sessions then find a gap, which they skip.
//!
//! An object is *lost* if it is missing or unreadable. An *extent* is a range of one log in it.

use std::ops::Range;
use std::sync::atomic::Ordering;

use storage::{Engine, LogId, Offset, SubmitError};

use super::commit;
use super::salvage::DamagedObject;
use super::staged::unreadable_offsets;
use crate::format::tier_rows::{ObjectExtent, ObjectRow, ObjectSource, TierEpoch};
use crate::read_state::{ReadState, object_extents};

/// See [`Engine::purge_lost`].
pub(crate) fn purge_lost(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    below: Offset,
) -> Result<u64, SubmitError> {
    let unrepaired = purge_unrepaired(read_state, engine, log, below)?;
    Ok(unrepaired + purge_objects(read_state, engine, log, below)?)
}

/// Purges the records below an offset that no replica can read, and returns their number.
fn purge_unrepaired(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    below: Offset,
) -> Result<u64, SubmitError> {
    let ranges: Vec<_> = (read_state.lost_records().into_iter())
        .filter(|(other, offsets)| *other == log && offsets.end <= below)
        .map(|(_, offsets)| offsets)
        .collect();
    if ranges.is_empty() {
        return Ok(0);
    }

    let state = read_state.state();
    let records = ranges.iter().map(|range| state.live_in(log, range.start, range.end - 1)).sum();
    let ops = state.give_up_ops(log, ranges.clone());
    drop(state);
    commit(engine, ops)?;

    tracing::warn!(log = log.0, ?ranges, "purged {records} records that no replica can read");
    read_state.maintenance_signal.notify();
    Ok(records)
}

/// Purges the records below an offset that only lost objects have, and returns their number.
///
/// An extent is purged only as a whole, and only if another attempt to read it finds no record.
fn purge_objects(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    below: Offset,
) -> Result<u64, SubmitError> {
    let Some(tier) = read_state.tier() else { return Ok(0) };
    let Ok(Some(epoch)) = TierEpoch::of(engine) else { return Ok(0) };

    let mut purged = 0;
    for (id, offsets) in tier.lost().records_of(log) {
        let Some(row) = ObjectRow::get(engine, id) else { continue };
        if row.source == ObjectSource::Staging {
            if offsets.end <= below {
                let records = purge_staged(read_state, engine, epoch, &row, log, &offsets)?;
                tier.lost().remove_records(id, &(log, offsets));
                tier.purged_records.fetch_add(records, Ordering::Relaxed);
                purged += records;
            }
            continue;
        }

        // Skip the loss if the uploader has since removed or replaced the extent or its object, or
        // if the extent is not entirely below the limit.
        let stored = object_extents(&read_state.state(), log, offsets.start).flatten().next();
        let Some(stored) = stored else { continue };
        if stored.extent.file != id || stored.extent.last >= below {
            continue;
        }

        let object = DamagedObject::new(tier, epoch, &row);
        let salvaged = object.salvage(read_state, &stored).map_err(|it| test_failed(log, &it))?;
        // Do not purge an extent with readable records, and no longer report it as lost.
        if !salvaged.runs.is_empty() {
            tier.lost().remove_records(id, &(log, offsets));
            continue;
        }

        let records = purge_extent(read_state, engine, log, stored)?;
        tier.lost().remove_records(id, &(log, offsets));
        tier.purged_records.fetch_add(records, Ordering::Relaxed);
        purged += records;
    }
    Ok(purged)
}

fn test_failed(log: LogId, error: &std::io::Error) -> SubmitError {
    tracing::warn!(log = log.0, "failed to test lost records before their purge: {error}");
    SubmitError::Busy
}

/// Commits the removal of the records in `offsets` that a lost staged object still cannot provide.
/// Returns their number.
fn purge_staged(
    read_state: &ReadState,
    engine: &dyn Engine,
    epoch: TierEpoch,
    row: &ObjectRow,
    log: LogId,
    offsets: &Range<Offset>,
) -> Result<u64, SubmitError> {
    let unreadable = unreadable_offsets(read_state, epoch, row, log, offsets.end - 1);
    let unreadable = unreadable.map_err(|error| test_failed(log, &error))?;
    let ranges = storage::ranges::intersect(&unreadable, std::slice::from_ref(offsets));
    if ranges.is_empty() {
        return Ok(0);
    }

    let state = read_state.state();
    let records = ranges.iter().map(|range| state.live_in(log, range.start, range.end - 1)).sum();
    let ops = state.give_up_ops(log, ranges.clone());
    drop(state);
    commit(engine, ops)?;

    tracing::warn!(log = log.0, ?ranges, "purged {records} records of a lost staged object");
    Ok(records)
}

/// Commits the removal of a lost extent and its records. Returns the number of live ones.
fn purge_extent(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    stored: ObjectExtent,
) -> Result<u64, SubmitError> {
    let state = read_state.state();
    let first = stored.extent.base;
    let last = stored.extent.last;
    let records = state.live_in(log, first, last);
    let whole_extent = first..last + 1;
    let mut ops = state.give_up_ops(log, vec![whole_extent]);
    ops.push(stored.remove());
    drop(state);
    commit(engine, ops)?;

    tracing::warn!(log = log.0, "purged {records} lost records at offsets {first} to {last}");
    Ok(records)
}
