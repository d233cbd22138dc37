//! Plans [`Op::Import`](crate::Op::Import), which stores a part of another engine's log (ADR 148).

use std::borrow::Cow;

use bytes::Bytes;

use super::{OFFSET_MAX, PlanStep, Planner};
use crate::conditions::FailedCondition;
use crate::engine::{LogId, Offset, SubjectOffsets, Subjects, SubmitError, WriteMode};
use crate::format::batch::{BatchHeader, is_placeholder};
use crate::log_part::{CopiedBatch, EvictedRecords, LogPart};
use crate::state::mutation::{BatchMeta, Mutation, Payload};
use crate::state::offset_set::OffsetSet;
use crate::state::{LOG_TABLES, Location};

const MALFORMED: SubmitError = SubmitError::Bound("the part of a log is malformed");

impl<P: Location> Planner<'_, P> {
    /// Checks that a part starts at or after the end of the log, and that its contents ascend.
    pub(super) fn check_import(&self, log: LogId, part: &LogPart) -> Result<(), SubmitError> {
        let end = self.offset_bounds(log).next;
        if end > part.offsets.start {
            return Err(SubmitError::Condition(FailedCondition::End(end)));
        }

        // Evicted records stay in the exporter's objects. `Engine::adopt` must have registered this
        // engine as a user of those objects, and that registration expires without an import.
        if let Some(evicted) = &part.evicted {
            let age_ms = self.clock_ms.saturating_sub(evicted.clock_ms);
            if !evicted.is_adopted || age_ms > EvictedRecords::IMPORT_WITHIN_MS {
                return Err(SubmitError::Bound("the objects of the part must be adopted again"));
            }
        }
        Self::check_well_formed(part)
    }

    /// Checks that the extents and then the batches of a part ascend within its offsets, and that
    /// its batch headers and offset sets can be decoded.
    fn check_well_formed(part: &LogPart) -> Result<(), SubmitError> {
        // The lowest offset that the next extent or batch can have.
        let mut next = part.offsets.start;
        if let Some(evicted) = &part.evicted {
            for extent in &evicted.extents {
                if extent.base < next || extent.base > extent.last {
                    return Err(MALFORMED);
                }
                next = extent.last.saturating_add(1);
            }
        }

        for batch in &part.batches {
            let header = BatchHeader::decode(&batch.bytes).map_err(|_| MALFORMED)?;
            let is_dense = header.count.checked_sub(1) == Some(header.last_delta);
            // A batch has one subject for all its records, or one for each.
            let has_subjects = [1, header.count as usize].contains(&batch.subjects.len());
            if !is_dense || !has_subjects || is_placeholder(&batch.bytes) || header.base < next {
                return Err(MALFORMED);
            }
            next = header.base.saturating_add(header.count.into());
        }

        OffsetSet::decode(&part.deleted).ok_or(MALFORMED)?;
        OffsetSet::decode(&part.excluded).ok_or(MALFORMED)?;
        if (next..=OFFSET_MAX).contains(&part.offsets.end) { Ok(()) } else { Err(MALFORMED) }
    }

    /// Plans the import of a part that [`Self::check_import`] has accepted.
    pub(super) fn import(&mut self, log: LogId, part: LogPart) {
        self.plan.sync = true;
        if let Some(evicted) = part.evicted {
            self.import_evicted(log, part.offsets.start, evicted);
        }
        for batch in part.batches {
            self.import_batch(log, batch);
        }
        self.advance(log, part.offsets.end);

        // The last part repeats the deleted and the excluded offsets (transaction markers and
        // aborted records) of the whole log, so store only those that are new.
        let known =
            self.state.existing(log).map(|log| log.hidden_from_search()).unwrap_or_default();
        let new_ranges = |encoded: &[u8], known: &OffsetSet| {
            OffsetSet::decode(encoded).unwrap_or_default().without(known).ranges()
        };
        let ranges = new_ranges(&part.excluded, &known.excluded);
        if !ranges.is_empty() {
            self.push_mutation(Mutation::Exclude { log, ranges });
        }
        self.delete(log, new_ranges(&part.deleted, known.deleted()), None);
        self.change(log, |row| row.first = row.first.max(part.first.min(row.next)));

        // Only the last part has the table rows of the log and the state of its writers: producers,
        // open transactions and message ids.
        let Some(state) = part.state else { return };
        self.push_mutation(Mutation::SetWriters {
            log,
            clock_ms: self.clock_ms,
            encoded: state.writers,
        });

        let key = Bytes::copy_from_slice(&log.0.to_be_bytes());
        for (table, value) in LOG_TABLES.map(Cow::Borrowed).into_iter().zip(state.rows) {
            self.push_mutation(Mutation::Row { table, key: key.clone(), value });
        }
        // The first append must begin an epoch after the copied ones.
        self.pending_log_mut(log).is_in_epoch = false;
    }

    fn import_evicted(&mut self, log: LogId, start: Offset, evicted: EvictedRecords) {
        for (table, key, value) in evicted.rows {
            self.push_mutation(Mutation::Row { table: table.into(), key, value: Some(value) });
        }

        let mut remaining = evicted.subjects.into_iter().peekable();
        for extent in evicted.extents {
            let extent = extent.evicted();
            let ending_here =
                std::iter::from_fn(|| remaining.next_if(|(_, last)| *last <= extent.last));
            let subjects = ending_here.map(|(subject, last)| (subject, vec![last])).collect();
            let subjects = SubjectOffsets { range: start..extent.last + 1, subjects };
            self.advance(log, extent.base);
            self.assign(log, extent.last - extent.base + 1, WriteMode::Durable);
            self.push_mutation(Mutation::Adopt { log, extent, subjects });
        }
    }

    fn import_batch(&mut self, log: LogId, CopiedBatch { bytes, subjects, age_ms }: CopiedBatch) {
        let header = BatchHeader::decode(&bytes).expect("the part was validated before planning");
        // The batch keeps its offsets, so any gap before it is skipped.
        self.advance(log, header.base);
        let base = self.assign(log, header.count.into(), WriteMode::Durable);

        let meta = BatchMeta {
            log,
            base,
            last: header.last(),
            max_timestamp_ms: header.max_timestamp_ms.max(header.base_timestamp_ms),
            appended_ms: self.clock_ms.saturating_sub(age_ms),
            is_copy: true,
            staged_bytes: 0,
            subjects: match &subjects[..] {
                [one] => Subjects::One(one.detached()),
                each => Subjects::Each(each.iter().map(|subject| subject.detached()).collect()),
            },
            targets: Vec::new(),
            producer: None,
            dedup_ids: Vec::new(),
            sizes: Vec::new(),
        };

        let volatile = self.pending_log_mut(log).row.mode == WriteMode::Memory;
        self.plan.steps.push(PlanStep::Batch { meta, payload: Payload::Client(bytes), volatile });
    }
}
