//! Reserves the ids of staged objects, replaces those objects with packs, and releases them
//! (ADR 176).
//!
//! A *pass* uploads the logs of the closed staged objects up to their last placeholder, from the WAL
//! or from data files. The row of an object names these offsets, so the rule for its release needs no
//! other state: no live record up to them may be outside the packs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::batch::Placeholder;
use storage::state::Extent;
use storage::{LogId, Offset, Op, ranges};

use super::object::read_stored;
use super::{UploadError, Uploader, WRITE_EXTENTS_MAX};
use crate::format::tier_rows::{self, ObjectRow, ObjectSource, TierEpoch};
use crate::objects::PendingRequest;
use crate::read_state::{ReadState, object_extents, tier_bounds};
use crate::tier::{ClosedObject, ObjectTier, PendingRange};

/// The number of ids that one write reserves. They last for minutes, so a long step needs no more.
const RESERVED_IDS: u32 = 4_096;
/// The size of the staged objects that starts a pass, unless their limit is below four times this. It
/// gives about a hundred busy logs extents that need no merge.
const PASS_BYTES: u64 = 512 << 20;
/// The longest time for which a staged object waits for a pass, unless the tier has shorter limits.
const PASS_DELAY: Duration = Duration::from_secs(60);

/// Decides when a pass starts.
#[derive(Debug, Default)]
pub(super) struct Passes {
    /// The objects of the last pass. Those that it could not replace do not start another at once.
    attempted: BTreeSet<u64>,
    /// The engine time since which an object has waited for a pass.
    waiting_since_ms: Option<i64>,
}

impl Passes {
    /// Returns `true` if a pass over the closed objects starts now.
    fn start_if_due(&mut self, tier: &ObjectTier, closed: &[ClosedObject], now_ms: i64) -> bool {
        if closed.is_empty() {
            self.waiting_since_ms = None;
            return false;
        }

        let options = &tier.options;
        let upload_delay = Duration::from_millis(options.upload_within_ms / 2);
        let erasure_delay = Duration::from_millis(options.erase_within_ms.unwrap_or(u64::MAX) / 8);
        // The cache on the disk drops an object that nobody has read for the deletion delay. The pass
        // would then download each batch separately.
        let cache_delay = options.delete_delay / 2;
        let delay = PASS_DELAY.min(upload_delay).min(erasure_delay).min(cache_delay);
        let waited_ms = now_ms.abs_diff(*self.waiting_since_ms.get_or_insert(now_ms));

        let new = closed.iter().filter(|object| !self.attempted.contains(&object.id));
        let new_bytes: u64 = new.map(|object| object.length).sum();
        let is_due = new_bytes >= PASS_BYTES.min(options.staging.backlog_bytes_max / 4)
            || Duration::from_millis(waited_ms) >= delay;
        if is_due {
            self.attempted = closed.iter().map(|object| object.id).collect();
            self.waiting_since_ms = None;
        }
        is_due
    }
}

/// Finds the records that are in no pack. Logs are uploaded in order.
struct UploadedEnds<'a> {
    read_state: &'a ReadState,
    ends: BTreeMap<LogId, Offset>,
}

impl<'a> UploadedEnds<'a> {
    fn new(read_state: &'a ReadState) -> Self {
        Self { read_state, ends: BTreeMap::new() }
    }

    /// Returns the offsets up to `last` that follow the packs of a log, if any of them is live.
    fn unpacked(&mut self, log: LogId, last: Offset) -> Option<Range<Offset>> {
        let state = self.read_state.state();
        if matches!(object_extents(&state, log, last).next(), Some(Ok(_))) {
            return None;
        }
        let end = *self.ends.entry(log).or_insert_with(|| tier_bounds(&state, log).uploaded_end);
        Some(end..last + 1)
            .filter(|offsets| !offsets.is_empty() && state.needs_repair(log, offsets))
    }
}

/// Returns `false` if the live offsets in a range have no batch. A new cursor also pins the offsets of
/// records that were freed before it, and no pack will ever have those.
fn may_store_live_batch(read_state: &ReadState, log: LogId, mut offsets: Range<Offset>) -> bool {
    let state = read_state.state();
    if state.visible_in(log, offsets.clone()) > 0
        || state.extents(log).iter().any(Extent::is_missing)
    {
        return true;
    }
    drop(state);

    loop {
        // A pass reports the error.
        let Ok(read) = read_stored(read_state, log, &mut offsets) else { return true };
        let Some(batches) = read else { return false };
        offsets.start = batches.last().map_or(offsets.end, |batch| batch.last + 1);

        let state = read_state.state();
        if batches.iter().any(|batch| state.needs_repair(log, &(batch.base..batch.last + 1))) {
            return true;
        }
    }
}

impl Uploader {
    /// Gives the stager ids for its objects, if it needs some.
    pub(super) fn reserve_staged_ids(&mut self, epoch: TierEpoch) -> Result<(), UploadError> {
        let staged = &self.tier.staged;
        if !staged.is_wanted() || staged.remaining_ids() >= u64::from(RESERVED_IDS / 2) {
            return Ok(());
        }

        let first = epoch.object_id(self.number + 1);
        self.number += RESERVED_IDS;
        let last = epoch.object_id(self.number);
        self.commit(vec![tier_rows::reserve(last)])?;
        staged.set_ids(epoch.namespace, first..last + 1);
        Ok(())
    }

    /// Takes over the staged objects of earlier leaders. Returns `true` if the shard has any.
    pub(super) fn adopt_staged(&self, rows: &[ObjectRow]) -> bool {
        let staged = rows.iter().filter(|row| row.source == ObjectSource::Staging);
        for row in staged.clone().filter(|row| row.delete_at_ms.is_none()) {
            self.tier.staged.add_closed(ClosedObject { id: row.id, length: row.length });
        }
        staged.count() > 0
    }

    /// Returns the backlog of the data files together with the records of a pass, if one is due.
    pub(super) fn add_staged_pass(&mut self, backlog: Vec<PendingRange>) -> Vec<PendingRange> {
        let closed = self.tier.staged.closed(Instant::now());
        if !self.passes.start_if_due(self.tier, &closed, self.engine.clock_ms()) {
            return backlog;
        }

        let mut last_offsets = BTreeMap::<LogId, Offset>::new();
        for row in closed.iter().filter_map(|object| ObjectRow::get(&*self.engine, object.id)) {
            for (log, last) in row.extents {
                last_offsets.entry(log).and_modify(|old| *old = last.max(*old)).or_insert(last);
            }
        }

        let mut by_log: BTreeMap<_, _> =
            backlog.into_iter().map(|it| (it.log, it.offsets)).collect();
        let mut uploaded = UploadedEnds::new(&self.read_state);
        for (log, last) in last_offsets {
            let Some(unpacked) = uploaded.unpacked(log, last) else { continue };
            let offsets = by_log.entry(log).or_insert(unpacked.clone());
            *offsets = offsets.start.min(unpacked.start)..offsets.end.max(unpacked.end);
        }
        by_log.into_iter().map(|(log, offsets)| PendingRange { log, offsets }).collect()
    }

    /// Schedules the deletion of the closed objects whose live records are all in packs, or that no
    /// placeholder names. Returns `true` if there were any.
    pub(super) fn release_staged(&self, now_ms: i64) -> Result<bool, UploadError> {
        let delete_at_ms = self.deletion_time(now_ms);
        let mut uploaded = UploadedEnds::new(&self.read_state);
        let mut released = Vec::new();
        let mut ops: Vec<Op> = Vec::new();
        let mut blocked_logs = BTreeSet::new();

        for ClosedObject { id, .. } in self.tier.staged.closed(Instant::now()) {
            let key = Bytes::copy_from_slice(&id.to_be_bytes());
            let row = match self.engine.get(tier_rows::OBJECTS, &key) {
                Some(value) => ObjectRow::decode((key, value))?,
                // No placeholder was committed, but even a failed upload can have taken effect.
                None => ObjectRow { id, source: ObjectSource::Staging, ..ObjectRow::default() },
            };
            // Another leader can have released the object as an orphan, whose source is unknown.
            assert!(
                row.source == ObjectSource::Staging || row.delete_at_ms.is_some(),
                "a pack never gets the id of a staged object"
            );
            let has_had_pass = self.pending.is_empty() && self.passes.attempted.contains(&id);
            let is_needed = |&(log, last): &(LogId, Offset)| {
                let Some(offsets) = uploaded.unpacked(log, last) else { return false };
                !has_had_pass || may_store_live_batch(&self.read_state, log, offsets)
            };
            if row.extents.iter().any(is_needed) {
                blocked_logs
                    .extend(self.tier.lost().records_in(id).into_iter().map(|(log, _)| log));
                continue;
            }

            released.push(id);
            if row.delete_at_ms.is_none() {
                let delete_at_ms = Some(delete_at_ms);
                ops.push(ObjectRow { delete_at_ms, extents: Vec::new(), ..row }.put());
            }
            if ops.len() >= WRITE_EXTENTS_MAX {
                break;
            }
        }
        self.tier.staged.set_blocked(blocked_logs);

        self.commit(ops)?;
        for id in &released {
            self.tier.staged.forget(*id);
            self.tier.lost().mark_not_lost(*id);
        }
        Ok(!released.is_empty())
    }

    /// Determines the records that only a lost staged object has, which the alarm then names.
    pub(super) fn note_lost_staged(
        &self,
        epoch: TierEpoch,
        row: &ObjectRow,
    ) -> Result<(), UploadError> {
        // Maintenance locks the lost objects before the state.
        let mut known: Vec<_> = self.tier.lost().records_in(row.id).into_iter().collect();
        let state = self.read_state.state();
        known.retain(|(log, offsets)| state.needs_repair(*log, offsets));
        drop(state);

        if known.is_empty() {
            for (log, last) in &row.extents {
                let lost = unreadable_offsets(&self.read_state, epoch, row, *log, *last)?;
                known.extend(lost.into_iter().map(|offsets| (*log, offsets)));
            }
        }
        self.tier.lost().set_records(row.id, known);
        Ok(())
    }
}

/// Returns the live offsets of a log up to `last` that no pack has, and that neither a staged object
/// nor the cache on the disk can provide. Fails during an outage of the store.
pub(super) fn unreadable_offsets(
    read_state: &ReadState,
    epoch: TierEpoch,
    row: &ObjectRow,
    log: LogId,
    last: Offset,
) -> io::Result<Vec<Range<Offset>>> {
    let tier = read_state.tier().expect("the engine has a staged object");
    let object = row.object(epoch);
    let mut unreadable = Vec::new();
    let mut offsets = UploadedEnds::new(read_state).unpacked(log, last).unwrap_or_default();

    while let Some(batches) = read_stored(read_state, log, &mut offsets)? {
        offsets.start = batches.last().map_or(offsets.end, |batch| batch.last + 1);
        let placeholders = batches.iter().filter_map(|batch| Placeholder::decode(&batch.bytes));
        for placeholder in placeholders.filter(|it| it.records.batch.object == row.id) {
            if !read_state.state().needs_repair(log, &placeholder.offsets()) {
                continue;
            }
            let range = placeholder.range_in_object();
            match PendingRequest::start(|done| tier.store.get_cached(&object, range, done)).wait() {
                Ok(read) if placeholder.restore(read.content.to_vec()).is_ok() => {}
                Err(outage) if !outage.is_permanent() => return Err(io::Error::other(outage)),
                Ok(_) | Err(_) => ranges::add(&mut unreadable, placeholder.offsets()),
            }
        }
    }
    Ok(unreadable)
}
