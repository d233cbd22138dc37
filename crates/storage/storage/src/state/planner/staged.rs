//! Plans placeholders for the appends that follow an [`Op::Staged`](crate::Op::Staged) (ADR 176).
//!
//! Such an append is validated and planned with its records, like any other. Only the payload of its
//! batch is replaced, so offsets, limits, conditions and duplicates do not depend on the staging.

use super::{OpenBatch, PlanStep, Planner};
use crate::engine::{Append, Appended, Body, LogId, Offset, WriteMode};
use crate::format::batch::{HEADER_BYTES, Placeholder};
use crate::sizes::record_size;
use crate::staging::StagedRecords;
use crate::state::Location;
use crate::state::mutation::Payload;

/// A placeholder in a plan.
#[derive(Clone, Copy, Debug)]
pub struct PlannedPlaceholder {
    /// The id of its staged object.
    pub object: u64,
    /// Its log.
    pub log: LogId,
    /// The offset of its last record.
    pub last: Offset,
}

/// The first records of an open batch, which are consecutive in a staged batch too.
#[derive(Clone, Copy, Debug)]
pub(super) struct StagedRun {
    place: StagedRecords,
    count: u32,
}

impl OpenBatch {
    /// Returns the run, if it has all records of the batch.
    fn whole_run(&self) -> Option<StagedRun> {
        self.staged.filter(|run| run.count as usize == self.records.len())
    }

    /// Returns the place of the records and the estimated size of their batch, if all are staged.
    pub(super) fn placeholder_parts(&self) -> Option<(StagedRecords, u32)> {
        let place = self.whole_run()?.place;
        let record_bytes: u64 = self.records.iter().map(|record| record_size(&record.tail)).sum();
        let estimate = u32::try_from(HEADER_BYTES as u64 + record_bytes).unwrap_or(u32::MAX);
        Some((place, estimate.min(place.batch.length)))
    }
}

impl<P: Location> Planner<'_, P> {
    /// Plans an append whose records have been uploaded to `place`.
    #[cold]
    pub(super) fn append_staged(
        &mut self,
        append: Append,
        mode: WriteMode,
        place: StagedRecords,
    ) -> Appended {
        let log = append.log;
        let is_own_batch = matches!(append.body, Body::Batch { .. } | Body::Built(_));
        let run = self.open_batches.get(&log).and_then(OpenBatch::whole_run);
        let continues_run = run.is_some_and(|StagedRun { place: first, count }| {
            first.batch == place.batch && first.first_record + count == place.first_record
        });
        if !continues_run {
            self.close_batch(log);
        }

        let appended = self.append(append, mode);
        if appended.duplicate {
            return appended;
        }

        if is_own_batch {
            self.replace_last_payload(place, place.batch.length);
        } else if let Some(open) = self.open_batches.get_mut(&log) {
            // A full batch has been closed, so the records can also have begun a new one.
            let run = open.staged.get_or_insert(StagedRun { place, count: 0 });
            run.count +=
                u32::try_from(appended.last - appended.base + 1).expect("a batch is small");
        }
        appended
    }

    /// Replaces the payload of the batch that was just planned with a placeholder.
    pub(super) fn replace_last_payload(&mut self, records: StagedRecords, batch_bytes: u32) {
        let Some(PlanStep::Batch { meta, payload, volatile }) = self.plan.steps.last_mut() else {
            unreachable!("the caller has just planned a batch");
        };
        // A log in memory keeps no state from which the object could be released.
        if *volatile {
            return;
        }

        let count = u32::try_from(meta.count()).expect("a batch has fewer than 2^31 records");
        let placeholder = Placeholder { base: meta.base, count, records, batch_bytes };
        *payload = Payload::Client(placeholder.encode(meta.max_timestamp_ms));
        meta.staged_bytes = batch_bytes;

        let object = records.batch.object;
        self.plan.placeholders.push(PlannedPlaceholder { object, log: meta.log, last: meta.last });
    }
}
