//! Applies the limit per subject where the storage engine cannot: above its maximum, and to the
//! records that a stream had before the limit was set or lowered (ADR 54).
//!
//! The expiry passes run this on a reader thread. The first ones visit every subject of the log,
//! and later ones visit the subjects of new records.

use std::collections::BTreeSet;

use broker_api::{Retention, StreamOptions};
use catalog::Stream;
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use storage::{Engine, LogId, ReadError, ReadLimits, Subjects};

use super::source::read_available;

/// Maximum number of subjects that one pass examines.
const PASS_SUBJECTS: usize = 1_024;
/// Maximum number of records that one pass selects.
const PASS_RECORDS: usize = 16_384;
/// The approximate number of bytes of new records whose subjects one pass collects.
const PASS_BYTES: usize = 4 << 20;

/// The highest limit that the storage engine applies to a stream without other limits. The
/// engine keeps that many offsets per subject in memory, and copies them in each commit.
const ENGINE_LIMIT_MAX: u32 = 64;

/// Returns the limit per subject that the storage engine applies to new records. Only the engine
/// can reject a record, or remove one before it counts toward another limit, so it gets higher
/// limits for that.
pub(crate) fn engine_limit(retention: &Retention, options: &StreamOptions) -> Option<u32> {
    let must_be_exact =
        options.discard_new_per_subject || retention.max_records.or(retention.max_bytes).is_some();
    let max = if must_be_exact { storage::PER_SUBJECT_MAX } else { ENGINE_LIMIT_MAX };
    retention.max_per_subject.filter(|limit| *limit <= max)
}

/// Returns the limit per subject of a stream, if the storage engine does not enforce it fully.
pub(crate) fn deferred_limit(stream: &Stream) -> Option<u32> {
    let (retention, options) = (&stream.retention, &*stream.options);
    // Under a high limit, the engine has not counted the records that an earlier version wrote.
    let is_high = |limit: u32| limit > ENGINE_LIMIT_MAX && !options.discard_new_per_subject;
    retention.max_per_subject.filter(|limit| is_high(*limit) || options.has_uncounted)
}

/// The progress of the passes over one log.
#[derive(Debug, Default)]
pub(super) struct SubjectLimiter {
    /// The subjects of the records below this offset were collected, or are being listed.
    end: Option<u64>,
    /// The last subject of the previous page, while all subjects are being listed.
    listed: Option<Subject>,
    /// The subjects that might exceed the limit.
    waiting: Vec<Subject>,
}

impl SubjectLimiter {
    /// Returns `true` if a log that ends at `end` has subjects that were not examined.
    pub(super) fn is_behind(&self, end: u64) -> bool {
        self.end.is_none_or(|own| own < end) || self.listed.is_some() || !self.waiting.is_empty()
    }

    /// Returns the number of subjects in memory.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds offsets beyond the limit to `due`. Returns `true` if more work is ready.
    pub(super) fn select(
        &mut self,
        engine: &dyn Engine,
        log: LogId,
        limit: u32,
        due: &mut Vec<u64>,
    ) -> Result<bool, ReadError> {
        let end = engine.bounds(log).ok_or(ReadError::NoLog)?.end;
        if self.waiting.is_empty() {
            self.collect(engine, log, end)?;
        }
        let (limit, mut room) = (limit as usize, PASS_RECORDS);
        for _ in 0..PASS_SUBJECTS {
            let Some(subject) = self.waiting.last() else { break };
            let span = engine.subject(log, subject)?;
            if let Some(span) =
                span.filter(|span| span.last.saturating_sub(span.first) >= limit as u64)
            {
                // One search gives the records to delete and the newer ones that justify it.
                let (filter, range) = (Filter::literal(subject), span.first..span.last + 1);
                let offsets = engine.offsets(log, &filter, range, limit + room)?;
                let excess = offsets.len().saturating_sub(limit);
                due.extend(&offsets[..excess]);
                room -= excess;
                if room == 0 {
                    break;
                }
            }
            self.waiting.pop();
        }
        Ok(self.is_behind(end))
    }

    /// Finds the next subjects to examine.
    fn collect(&mut self, engine: &dyn Engine, log: LogId, end: u64) -> Result<(), ReadError> {
        let Some(from) = self.end.filter(|_| self.listed.is_none()) else {
            let all = Filter::everything(WildcardScope::All);
            let page = engine.subjects(log, &all, self.listed.as_ref(), PASS_SUBJECTS)?;
            self.waiting = page.into_iter().map(|(subject, _)| subject).collect();
            self.listed = self.waiting.get(PASS_SUBJECTS - 1).cloned();
            self.end.get_or_insert(end);
            return Ok(());
        };
        let limits = ReadLimits { max_bytes: PASS_BYTES, include_pinned: false };
        let batches = read_available(engine, log, from, limits)?;
        let mut subjects = BTreeSet::new();
        for batch in &batches {
            match &batch.subjects {
                Subjects::One(subject) => subjects.extend([subject]),
                Subjects::Each(each) => subjects.extend(each.iter()),
            }
        }
        self.waiting = subjects.into_iter().map(Subject::detached).collect();
        self.end = Some(batches.last().map_or(end, |batch| batch.last + 1));
        Ok(())
    }
}
