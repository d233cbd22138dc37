//! Tests lost objects again, and moves their readable records to new ones (ADR 113).

use std::collections::BTreeMap;
use std::ops::Range;

use storage::{LogId, Offset, Op};

use super::object::ObjectBuilder;
use super::salvage::DamagedObject;
use super::{RETRY_INTERVALS_MAX, UploadError, Uploader, inherit};
use crate::format::tier_rows::{self, ObjectExtent, ObjectRow, ObjectSource, TierEpoch};
use crate::objects::ObjectError;

/// The number of lost objects that one step tests.
const LOST_TESTS_MAX: usize = 4;

/// The changes that save the readable records of a lost object.
#[derive(Default)]
struct SalvagePlan {
    /// The new objects for the readable records.
    builders: Vec<ObjectBuilder>,
    /// The operations that reduce the extents of the lost object to `lost_records`.
    ops: Vec<Op>,
    /// The offsets without any readable copy.
    lost_records: Vec<(LogId, Range<Offset>)>,
}

impl SalvagePlan {
    /// Replaces an extent by one extent for each of its lost ranges, and adds their keys to `row`.
    fn reduce_to_lost(
        &mut self,
        stored: ObjectExtent,
        lost: &[Range<Offset>],
        row: &mut ObjectRow,
    ) {
        self.ops.push(stored.remove());
        for part in lost.iter().filter_map(|lost| stored.extent.part(lost)) {
            // Each part keeps the `live_records` of the whole extent. It then looks partly
            // deleted, so the garbage scan rewrites the object if that comes back.
            self.ops.push(ObjectExtent { extent: part, ..stored }.put());
            row.extents.push((stored.log, part.last));
        }
    }
}

impl Uploader {
    /// Tests some lost objects again, and uploads their readable records to new objects.
    /// Returns `true` if it has changed any.
    pub(super) fn replace_lost(
        &mut self,
        epoch: TierEpoch,
        now_ms: i64,
    ) -> Result<bool, UploadError> {
        let lost = self.tier.lost();
        let mut has_replaced = false;
        let interval = self.tier.options.retry_interval * RETRY_INTERVALS_MAX;
        for (id, error) in lost.take_due(interval, LOST_TESTS_MAX) {
            let Some(row) = ObjectRow::get(&*self.engine, id) else {
                // The object has been released since, so it no longer counts as lost.
                lost.mark_not_lost(id);
                continue;
            };

            self.retest_lost(epoch, &row, &error)?;
            match row.source {
                _ if !lost.contains(id) => {}
                ObjectSource::Staging => self.note_lost_staged(epoch, &row)?,
                ObjectSource::DataFiles | ObjectSource::Rewrite => {
                    has_replaced |= self.salvage(epoch, row, now_ms)?;
                }
            }
        }
        Ok(has_replaced)
    }

    /// Reads an object again that was lost with `error`, and records whether it is still lost.
    fn retest_lost(
        &self,
        epoch: TierEpoch,
        row: &ObjectRow,
        error: &ObjectError,
    ) -> Result<(), UploadError> {
        // A restored server reads missing objects from its origin, so a successful read would not
        // show that this namespace has the object. Copy it instead, which records the result too.
        let may_be_in_origin = self.copy.is_some() || matches!(error, ObjectError::NotFound(_));
        if may_be_in_origin {
            inherit::copy_objects(self.tier, epoch, std::slice::from_ref(row))?;
            return Ok(());
        }

        let lost = self.tier.lost();
        // Corruption can be anywhere in the object. One byte disproves the other errors.
        let is_corrupt = matches!(error, ObjectError::Corrupt { .. });
        let test_bytes = if is_corrupt { row.length } else { 1 };
        match self.test(epoch, row, test_bytes) {
            Ok(()) => lost.mark_not_lost(row.id),
            Err(error) if error.is_permanent() => lost.note(row.id, Some(&error)),
            Err(outage) => return Err(outage.into()),
        }
        Ok(())
    }

    /// Moves the readable records of a lost object to new objects, and reduces its extents to the
    /// other records, which the alarm then names. Returns `true` if it has changed any row.
    fn salvage(
        &mut self,
        epoch: TierEpoch,
        mut row: ObjectRow,
        now_ms: i64,
    ) -> Result<bool, UploadError> {
        let SalvagePlan { builders, mut ops, lost_records } = self.plan_salvage(epoch, &mut row)?;

        if lost_records.is_empty() {
            // The release removes all extents, so the `ops` that reduce them are not needed.
            let release = self.release(&row, now_ms)?;
            let has_changed = self.commit_salvage(epoch, &row, builders, release)?;
            self.tier.lost().mark_not_lost(row.id);
            return Ok(has_changed);
        }

        if !ops.is_empty() {
            // `plan_salvage` has added the keys of the reduced extents to the row.
            row.extents.sort_unstable();
            row.extents.dedup();
            ops.push(row.put());
        }
        let has_changed = self.commit_salvage(epoch, &row, builders, ops)?;
        self.tier.lost().set_records(row.id, lost_records);
        Ok(has_changed)
    }

    /// Uploads the replacements of a lost object, and commits their rows in one write with `ops`.
    /// Returns `true` if it has changed any row.
    fn commit_salvage(
        &mut self,
        epoch: TierEpoch,
        lost: &ObjectRow,
        builders: Vec<ObjectBuilder>,
        mut ops: Vec<Op>,
    ) -> Result<bool, UploadError> {
        let has_readable_records = !builders.is_empty();
        for builder in builders {
            // The upload returns `ops` with its own rows added.
            let replacement = self.start_replacement(epoch, builder, ops)?;
            ops = self.await_upload(replacement)?;
        }
        let has_changed = !ops.is_empty();
        self.commit(ops)?;

        if has_readable_records {
            tracing::warn!(
                "object {} is lost; its readable records were uploaded again",
                lost.object(epoch).name
            );
        }
        Ok(has_changed)
    }

    /// Copies the readable records of a lost object to builders, and adds the keys of its reduced
    /// extents to `row`.
    fn plan_salvage(
        &mut self,
        epoch: TierEpoch,
        row: &mut ObjectRow,
    ) -> Result<SalvagePlan, UploadError> {
        let object = DamagedObject::new(self.tier, epoch, row);
        let known_lost = self.tier.lost().records_in(row.id);
        let mut plan = SalvagePlan::default();
        // For each log, the index of the first builder that has no extent of it yet.
        let mut next_builders = BTreeMap::<LogId, usize>::new();

        for stored in row.current_extents(|key| self.engine.get(tier_rows::EXTENTS, key))? {
            let log = stored.log;
            let extent = stored.extent;
            // Do not read an extent again in which an earlier attempt found nothing readable. It
            // stays lost as long as it has live records.
            if known_lost.contains(&(log, stored.offsets()))
                && self.read_state.state().live_in(log, extent.base, extent.last) > 0
            {
                plan.lost_records.push((log, stored.offsets()));
                continue;
            }

            let salvaged = object.salvage(&self.read_state, &stored)?;
            plan.lost_records.extend(salvaged.lost.iter().map(|offsets| (log, offsets.clone())));
            let is_entirely_lost = salvaged.lost == [stored.offsets()];
            if is_entirely_lost {
                continue;
            }

            plan.reduce_to_lost(stored, &salvaged.lost, row);

            // A run is a series of readable batches between losses, and becomes one extent. An
            // object can have only one extent of each log, so each run goes to another builder.
            let next_builder = next_builders.entry(log).or_default();
            for run in salvaged.runs {
                if *next_builder == plan.builders.len() {
                    plan.builders.push(self.builder(epoch));
                }
                for batch in &run {
                    plan.builders[*next_builder].push(log, batch)?;
                }
                *next_builder += 1;
            }
        }
        Ok(plan)
    }
}
