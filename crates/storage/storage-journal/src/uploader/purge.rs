//! Gives up the records of lost objects (ADR 113).
//!
//! One write deletes the records and removes their extent from the index of the tier. Queues and
//! sessions then find a gap, which they skip like the records of a damaged file.

use std::sync::atomic::Ordering;

use storage::{Engine, LogId, Offset, Op, SubmitError};

use super::commit;
use super::salvage::DamagedObject;
use crate::format::tier_rows::TierEpoch;
use crate::read_state::{ReadState, object_extents};

/// See [`Engine::purge_lost`]. An extent is purged only as a whole, and only if another attempt
/// to read it finds no record.
pub(crate) fn purge_lost(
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
        let object = DamagedObject::new(tier, engine, id, epoch.object(id, found.object_length));
        let salvaged = object.and_then(|it| it.salvage(read_state, &found)).map_err(|error| {
            tracing::warn!(log = log.0, "failed to test lost records before their purge: {error}");
            SubmitError::Busy
        })?;
        if salvaged.is_none_or(|salvaged| !salvaged.runs.is_empty()) {
            tier.lost().remove_records(id, &(log, offsets));
            continue;
        }
        let state = read_state.state();
        let (first, last) = (found.extent.base, found.extent.last);
        let (records, mut ops) = (state.live_in(log, first, last), vec![found.remove()]);
        // Queues can pin the records of a deleted log.
        if state.row(log).is_some() {
            let ranges = Vec::from_iter(Some(first..last + 1));
            ops.extend([Op::Unpin { log, ranges: ranges.clone() }, Op::Delete { log, ranges }]);
        }
        drop(state);
        commit(engine, ops)?;
        tracing::warn!(log = log.0, "purged {records} lost records at offsets {first} to {last}");
        tier.lost().remove_records(id, &(log, offsets));
        tier.purged_records.fetch_add(records, Ordering::Relaxed);
        purged += records;
    }
    Ok(purged)
}
