//! Reads the parts of a log that another engine copies (ADR 148).

use std::ops::Range;

use super::{BatchSource, Query, WantedPart, failed};
use crate::engine::{LogId, Offset, ReadError, ReadLimits, StoredBatch, Subjects};
use crate::format::batch::{self, BatchError, BatchHeader};
use crate::log_part::{CopiedBatch, CopiedState, LogPart, PartRequest};
use crate::state::log::DeletedOffsets;
use crate::state::{LOG_TABLES, Location, removed_subject, writers};
use crate::transaction::Isolation;

/// The age of a batch in a data file is too low by at most this time, or by one percent.
const AGE_ERROR_MS: i64 = 1_000;

impl<P: Location, S: BatchSource<P>> Query<'_, P, S> {
    /// Reads one part of a log for another engine to import, including pinned and uncommitted
    /// records. The last part of a complete copy also has the producer state and table rows of the
    /// log.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn export(
        &self,
        id: LogId,
        request: &PartRequest,
        clock_ms: i64,
    ) -> Result<LogPart, ReadError> {
        let Range { start, end: requested_end } = request.offsets;
        let limits = ReadLimits { max_bytes: request.max_bytes, include_pinned: true };
        let stored = self.read_page(id, start, limits, Isolation::Uncommitted, WantedPart::ALL)?;
        let offsets =
            start..stored.last().map_or(requested_end, |last| requested_end.min(last.last + 1));
        let is_last_part = request.completes && offsets.end == requested_end;

        let state = self.state();
        let log = state.existing(id).ok_or(ReadError::NoLog)?;
        let copied_state = is_last_part.then(|| CopiedState {
            writers: writers::encode(log.extra(), requested_end, clock_ms),
            rows: LOG_TABLES.map(|table| state.get(table, &id.0.to_be_bytes())).into(),
        });
        let hidden = log.hidden_from_search();
        drop(state);

        let requested = stored.iter().filter(|batch| batch.base < requested_end);
        let batches = self.copy_batches(id, requested, &offsets, &hidden, clock_ms)?;

        // Records of earlier parts can have been deleted or aborted since they were copied, so the
        // last part describes the whole log.
        let deletions_range = if is_last_part { 0..requested_end } else { offsets.clone() };
        Ok(LogPart {
            offsets,
            first: hidden.first,
            batches,
            evicted: None,
            deleted: hidden.deleted().encode(deletions_range.clone()),
            excluded: hidden.excluded.encode(deletions_range),
            state: copied_state,
        })
    }

    /// Copies the records in `offsets` from stored batches, each with its age at `clock_ms`.
    fn copy_batches<'b>(
        &self,
        id: LogId,
        stored: impl Iterator<Item = &'b StoredBatch>,
        offsets: &Range<Offset>,
        hidden: &DeletedOffsets,
        clock_ms: i64,
    ) -> Result<Vec<CopiedBatch>, ReadError> {
        let mut batches = Vec::new();
        // One lookup of the append time serves all batches below `time_valid_below`.
        let mut appended_ms = 0;
        let mut time_valid_below = 0;
        for batch in stored {
            if batch.last >= time_valid_below {
                (appended_ms, time_valid_below) = self.append_time(id, batch.last, clock_ms)?;
            }
            let age_ms = (clock_ms - appended_ms).max(0);
            let copies = dense_batches(batch, offsets, hidden, age_ms);
            batches.extend(copies.map_err(|error| ReadError::Unreadable(error.to_string()))?);
        }
        Ok(batches)
    }

    /// Returns a time by which the record at `offset` had been appended, and an end offset: the
    /// following records below it had been appended by that time too.
    fn append_time(
        &self,
        id: LogId,
        offset: Offset,
        clock_ms: i64,
    ) -> Result<(i64, Offset), ReadError> {
        let extent = {
            let state = self.state();
            let log = state.existing(id).ok_or(ReadError::NoLog)?;
            let Some(extent) = log.extent_from(offset) else {
                // The record is not in a data file, and a WAL batch has its exact time.
                let appended_ms = log.index.at(offset).map_or(clock_ms, |batch| batch.appended_ms);
                return Ok((appended_ms, offset + 1));
            };
            extent
        };

        // The index of a file only maps times to offsets, so do a binary search over the time.
        // Throughout, `offset` and all records below `valid_below` were appended by `high_ms`.
        let mut low_ms = 0_i64;
        let mut high_ms = extent.appended_ms;
        let mut valid_below = extent.last + 1;
        // Stop at a precision of 1% of the record's age, or of `AGE_ERROR_MS` if that is more.
        while high_ms - low_ms > AGE_ERROR_MS.max((clock_ms - high_ms) / 100) {
            let middle_ms = low_ms.midpoint(high_ms);
            let first_newer = self.source.appended_since(&extent, middle_ms).map_err(failed)?;
            if first_newer > offset {
                high_ms = middle_ms;
                valid_below = first_newer;
            } else {
                low_ms = middle_ms;
            }
        }
        Ok((high_ms, valid_below))
    }
}

/// Returns the records of a batch in a range. A batch that has lost records becomes several.
fn dense_batches(
    stored: &StoredBatch,
    offsets: &Range<Offset>,
    hidden: &DeletedOffsets,
    age_ms: i64,
) -> Result<Vec<CopiedBatch>, BatchError> {
    let subject_at = |offset: Offset| stored.subjects.of(offset.checked_sub(stored.base)? as usize);
    let subjects = |base: Offset, last: Offset| match &stored.subjects {
        Subjects::One(subject) => vec![subject.clone()],
        Subjects::Each(_) => (base..=last).filter_map(subject_at).cloned().collect(),
    };

    // Copy hidden records too, because a queue or cursor can pin them. Skip only the dead ones,
    // whose subject has been replaced by the placeholder `removed_subject`.
    let removed = removed_subject();
    let is_copied = |offset: Offset| {
        let Some(subject) = subject_at(offset) else { return false };
        let is_dead = *subject == removed && hidden.hides(offset);
        !is_dead && offsets.contains(&offset)
    };

    let header = BatchHeader::decode(&stored.bytes)?;
    let is_dense = header.count.checked_sub(1) == Some(header.last_delta);
    if is_dense && (header.base..=header.last()).all(is_copied) {
        let subjects = subjects(header.base, header.last());
        return Ok(vec![CopiedBatch { bytes: stored.bytes.clone(), subjects, age_ms }]);
    }

    // An imported batch must have one record per offset, so each run of consecutive offsets becomes
    // a batch.
    let mut records = batch::tails(&stored.bytes)?;
    records.retain(|record| is_copied(record.offset));
    let runs = records.chunk_by(|one, next| one.offset + 1 == next.offset).map(|run| CopiedBatch {
        bytes: batch::build(run.iter().cloned(), batch::BuiltBy::of(&stored.bytes)),
        subjects: subjects(run[0].offset, run[run.len() - 1].offset),
        age_ms,
    });
    Ok(runs.collect())
}
