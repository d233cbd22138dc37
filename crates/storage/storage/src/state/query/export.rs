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
    /// See [`Engine::export`](crate::Engine::export).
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
        let Range { start, end: until } = request.offsets;
        let limits = ReadLimits { max_bytes: request.max_bytes, include_pinned: true };
        let stored = self.read_page(id, start, limits, Isolation::Uncommitted, WantedPart::ALL)?;
        let offsets = start..stored.last().map_or(until, |last| until.min(last.last + 1));

        let (hidden, state) = {
            let engine = self.state();
            let log = engine.existing(id).ok_or(ReadError::NoLog)?;
            let is_last_part = request.completes && offsets.end == until;
            let state = is_last_part.then(|| CopiedState {
                writers: writers::encode(log.extra(), until, clock_ms),
                rows: LOG_TABLES.map(|table| engine.get(table, &id.0.to_be_bytes())).into(),
            });
            (log.hidden_from_search(), state)
        };

        let mut batches = Vec::new();
        // One lookup of the append time serves all batches below `known_below`.
        let mut appended_ms = 0;
        let mut known_below = 0;
        for batch in stored.iter().filter(|batch| batch.base < until) {
            if batch.last >= known_below {
                (appended_ms, known_below) = self.append_time(id, batch.last, clock_ms)?;
            }
            let age_ms = (clock_ms - appended_ms).max(0);
            let dense = dense_batches(batch, &offsets, &hidden, age_ms);
            batches.extend(dense.map_err(|error| ReadError::Unreadable(error.to_string()))?);
        }

        // Records of earlier parts can have been deleted or aborted since they were copied, so the
        // last part describes the whole log.
        let described = if state.is_some() { 0..until } else { offsets.clone() };
        Ok(LogPart {
            offsets,
            first: hidden.first,
            batches,
            evicted: None,
            deleted: hidden.deleted().encode(described.clone()),
            excluded: hidden.excluded.encode(described),
            state,
        })
    }

    /// Returns an upper bound on the time of a record's append, and the offset below which it holds.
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

        // The index of a file maps times to offsets, so the reverse needs a binary search.
        let mut low_ms = 0_i64;
        let mut high_ms = extent.appended_ms;
        let mut valid_below = extent.last + 1;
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

    // A hidden record can be pinned, so it is copied unless its subject marks it as dead.
    let removed = removed_subject();
    let is_copied = |offset: Offset| {
        let exists =
            subject_at(offset).is_some_and(|subject| *subject != removed || !hidden.hides(offset));
        exists && offsets.contains(&offset)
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
    records.retain(|(offset, ..)| is_copied(*offset));
    let runs = records.chunk_by(|one, next| one.0 + 1 == next.0).map(|run| CopiedBatch {
        bytes: batch::build(run.iter().cloned(), batch::is_broker_built(&stored.bytes)),
        subjects: subjects(run[0].0, run[run.len() - 1].0),
        age_ms,
    });
    Ok(runs.collect())
}
