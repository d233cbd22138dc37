//! Gives up the records of lost objects (ADR 113), and those that no replica can read (ADR 116).
//!
//! One write deletes the records, and removes their extent from the index of the tier or lets the
//! repair leave them out. Queues and sessions then find a gap, which they skip.

use std::sync::atomic::Ordering;

use storage::{Engine, LogId, Offset, SubmitError};

use super::commit;
use super::salvage::DamagedObject;
use crate::format::tier_rows::{ObjectRow, TierEpoch};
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

fn purge_unrepaired(
    read_state: &ReadState,
    engine: &dyn Engine,
    log: LogId,
    below: Offset,
) -> Result<u64, SubmitError> {
    let lost = read_state.repairs().into_iter().flat_map(|repairs| repairs.lost());
    let ranges: Vec<_> = lost
        .filter(|(other, offsets)| *other == log && offsets.end <= below)
        .map(|it| it.1)
        .collect();
    if ranges.is_empty() {
        return Ok(0);
    }
    let state = read_state.state();
    let records = ranges.iter().map(|it| state.live_in(log, it.start, it.end - 1)).sum();
    let ops = state.give_up_ops(log, ranges.clone());
    drop(state);
    commit(engine, ops)?;
    tracing::warn!(log = log.0, ?ranges, "purged {records} records that no replica can read");
    read_state.maintenance_signal.notify();
    Ok(records)
}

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
        let found = object_extents(&read_state.state(), log, offsets.start).flatten().next();
        let Some(found) = found.filter(|it| it.extent.file == id && it.extent.last < below) else {
            continue;
        };
        let Some(row) = ObjectRow::get(engine, id) else { continue };
        let object = DamagedObject::new(tier, epoch, &row);
        let salvaged = object.salvage(read_state, &found).map_err(|error| {
            tracing::warn!(log = log.0, "failed to test lost records before their purge: {error}");
            SubmitError::Busy
        })?;
        if salvaged.is_none_or(|salvaged| !salvaged.runs.is_empty()) {
            tier.lost().remove_records(id, &(log, offsets));
            continue;
        }
        let state = read_state.state();
        let first = found.extent.base;
        let last = found.extent.last;
        let records = state.live_in(log, first, last);
        let mut ops = state.give_up_ops(log, Vec::from_iter(Some(first..last + 1)));
        ops.push(found.remove());
        drop(state);
        commit(engine, ops)?;
        tracing::warn!(log = log.0, "purged {records} lost records at offsets {first} to {last}");
        tier.lost().remove_records(id, &(log, offsets));
        tier.purged_records.fetch_add(records, Ordering::Relaxed);
        purged += records;
    }
    Ok(purged)
}
