//! Offset lookup: resolves a position (earliest, latest or a timestamp) to an offset.
//!
//! The engine indexes the timestamps of a log. For a view the index gives only a starting point.
//! Records are scanned from there, one page per event-loop iteration, so that other requests are
//! not delayed.
//!
//! A view presents one subject of another stream's log as a stream. A predecessor log has the
//! records of a subject from before its current log took over.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::{ControlFlow, Range};

use broker_api::{Located, Position};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use storage::{Engine, Isolation, LogId, ReadError, batch};

use super::source::{PartitionSource, PredecessorPart};
use crate::context::promotion_gaps::promotion_gaps;
use crate::context::sink::ReplyTo;
use crate::streams::{filter_views, views};

/// The timestamp in the result of a lookup that does not search by time.
const NO_TIMESTAMP: i64 = -1;

/// The result of a step: `Break` with the answer, or `Continue`.
pub(crate) type SearchStep = ControlFlow<Option<Located>>;

/// A search after a step on a reader thread, and the result of that step.
pub(crate) type LoadedStep = (OffsetSearch, Result<SearchStep, ReadError>);

/// A lookup in progress for a client request.
#[derive(Debug)]
pub(crate) struct OffsetLookup {
    pub(crate) reply_to: ReplyTo,
    pub(crate) search: OffsetSearch,
}

/// The state of an incremental search.
#[derive(Clone, Debug)]
pub(crate) struct OffsetSearch {
    source: PartitionSource,
    position: Position,
    /// Records of a view below this offset were examined or are too old.
    from: u64,
    is_started: bool,
    best: Option<Located>,
    /// All records of the log have timestamps below this time.
    before_ms: i64,
}

impl OffsetSearch {
    pub(crate) fn new(source: PartitionSource, position: Position) -> Self {
        Self { source, position, from: 0, is_started: false, best: None, before_ms: i64::MAX }
    }

    /// Executes one step. A step that fails can be repeated.
    pub(crate) fn step(&mut self, engine: &dyn Engine) -> Result<SearchStep, ReadError> {
        if !self.is_started {
            self.skip_older_records(engine)?;
            self.is_started = true;
        }

        let offset = match self.position {
            Position::Earliest => self.source.start_offset(engine)?,
            Position::Latest => self.source.topic_bounds(engine)?.end,
            Position::HighWatermark => {
                let end = self.source.topic_bounds(engine)?.end;
                self.source.high_watermark(engine, end)
            }
            Position::LogEnd => {
                let (_, end) = self.source.bounds(engine)?;
                self.source.high_watermark(engine, end)
            }
            Position::Resume(offset) => resume_offset(engine, &self.source, offset)?,
            Position::LagOrigin(offset) => lag_origin(engine, &self.source, offset)?,
            Position::EarliestLocal => match tier_offsets(engine, &self.source)? {
                Some(tier) => tier.first_local,
                None => self.source.start_offset(engine)?,
            },
            Position::LatestTiered => {
                let tier = tier_offsets(engine, &self.source)?;
                let Some(last) = tier.and_then(|tier| tier.uploaded.max()) else {
                    return Ok(Break(None));
                };
                last
            }
            Position::EarliestPendingUpload => match tier_offsets(engine, &self.source)? {
                Some(tier) => tier.uploaded.end,
                None => return Ok(Break(None)),
            },
            Position::Time(_) | Position::MaxTimestamp => {
                return self.search_timestamps(engine, Isolation::Committed);
            }
            Position::UncommittedTime(_) | Position::UncommittedMaxTimestamp => {
                return self.search_timestamps(engine, Isolation::Uncommitted);
            }
        };
        Ok(Break(Some(Located { offset, timestamp_ms: NO_TIMESTAMP })))
    }

    /// Starts the scan for a time at the first record of the shared log that is new enough. No
    /// record of the partition before it can match.
    fn skip_older_records(&mut self, engine: &dyn Engine) -> Result<(), ReadError> {
        if let Some(time_ms) = self.time_ms()
            && let PartitionSource::View { log, .. }
            | PartitionSource::Promoted { log, .. }
            | PartitionSource::Filtered(log, _) = &self.source
        {
            let log = self.source.older().map_or(*log, |older| older.log);
            let found = seek(engine, log, time_ms, Isolation::Committed)?;
            // If all records are too old, nothing is left to scan.
            self.from = found.map_or(u64::MAX, |found| found.offset);
        }
        Ok(())
    }

    /// Returns the time to search for, unless the position is not a given time.
    fn time_ms(&self) -> Option<i64> {
        let (Position::Time(time_ms) | Position::UncommittedTime(time_ms)) = self.position else {
            return None;
        };
        Some(time_ms)
    }

    /// Executes one step of the search for a time or for the highest timestamp. A view has only
    /// committed records. Returns `Continue` if another step is needed, and otherwise `Break` with
    /// the answer, which is `None` if no record was found.
    fn search_timestamps(
        &mut self,
        engine: &dyn Engine,
        isolation: Isolation,
    ) -> Result<SearchStep, ReadError> {
        // The predecessor log has the lower offsets, so it is searched first.
        if let Some(PredecessorPart { log: old, until, subject }) = self.source.older() {
            if let Some(page) = views::step(engine, old, subject, self.from..until)? {
                return Ok(self.scan_records(page));
            }
            self.from = until;
            self.source = self.source.clone().newer();
            return Ok(Continue(()));
        }

        match &self.source {
            PartitionSource::Log(log) | PartitionSource::Promoted { log, .. } => {
                match self.time_ms() {
                    Some(time_ms) => Ok(Break(seek(engine, *log, time_ms, isolation)?)),
                    None => self.bisect(engine, *log, isolation),
                }
            }
            PartitionSource::Filtered(log, filter) => {
                let page = filter_views::step(engine, *log, filter, self.from)?;
                let Some((batches, next)) = page else { return Ok(Break(self.best)) };
                let batches = batches.into_iter().map(|stored| stored.bytes).collect();
                Ok(self.scan_records((batches, next)))
            }
            PartitionSource::View { log, subject, .. } => {
                let page = views::step(engine, *log, subject, self.from..u64::MAX)?;
                Ok(page.map_or(Break(self.best), |page| self.scan_records(page)))
            }
        }
    }

    /// Examines a page of records of a view.
    fn scan_records(&mut self, (batches, next): (Vec<Bytes>, u64)) -> SearchStep {
        self.from = next;
        for record in batches.iter().flat_map(|batch| batch::records(batch).unwrap_or_default()) {
            let found = Located { offset: record.offset, timestamp_ms: record.timestamp_ms };
            if let Some(time_ms) = self.time_ms() {
                if found.timestamp_ms >= time_ms {
                    return Break(Some(found));
                }
            } else if self.best.is_none_or(|best| found.timestamp_ms > best.timestamp_ms) {
                self.best = Some(found);
            }
        }
        Continue(())
    }

    /// Executes one step of the binary search for the highest timestamp of a log.
    fn bisect(
        &mut self,
        engine: &dyn Engine,
        log: LogId,
        isolation: Isolation,
    ) -> Result<SearchStep, ReadError> {
        // The highest timestamp is at least that of `best`, and below `before_ms`.
        let time_ms = match self.best {
            None => i64::MIN,
            Some(best) if best.timestamp_ms.saturating_add(1) >= self.before_ms => {
                return Ok(Break(Some(best)));
            }
            Some(best) => best.timestamp_ms.midpoint(self.before_ms),
        };

        match seek(engine, log, time_ms, isolation)? {
            // The log is empty.
            None if self.best.is_none() => return Ok(Break(None)),
            None => self.before_ms = time_ms,
            later => self.best = later,
        }
        Ok(Continue(()))
    }
}

/// Resolves a position by executing all steps at once.
pub(crate) fn find_position(
    engine: &dyn Engine,
    source: &PartitionSource,
    position: Position,
) -> Result<Option<Located>, ReadError> {
    let mut search = OffsetSearch::new(source.clone(), position);
    loop {
        if let Break(located) = search.step(engine)? {
            return Ok(located);
        }
    }
}

/// The offsets of a partition in each tier. They lie between its start and its high watermark.
struct TierOffsets {
    first_local: u64,
    uploaded: Range<u64>,
}

/// Returns the offsets of a partition in each tier, or `None` if there is no object tier.
fn tier_offsets(
    engine: &dyn Engine,
    source: &PartitionSource,
) -> Result<Option<TierOffsets>, ReadError> {
    let Some(mut tier) = engine.tier_bounds(source.log()) else { return Ok(None) };
    if let Some(older) = source.older()
        && let Some(of_older) = engine.tier_bounds(older.log)
    {
        tier.evicted_end = tier.evicted_end.max(of_older.evicted_end.min(older.until));
        tier.uploaded_end = tier.uploaded_end.max(of_older.uploaded_end.min(older.until));
    }

    // The log of a view has the records of other subjects before and after those of the view.
    let start = source.start_offset(engine)?;
    let end = source.high_watermark(engine, source.topic_bounds(engine)?.end);
    let within = |offset: u64| offset.min(end).max(start);
    let uploaded = start..within(tier.uploaded_end);
    Ok(Some(TierOffsets { first_local: within(tier.evicted_end), uploaded }))
}

/// Returns the ascending offsets that forced promotions have skipped in the logs of a partition.
fn gaps_of(engine: &dyn Engine, source: &PartitionSource) -> Vec<Range<u64>> {
    let older = source.older().map(|older| promotion_gaps(engine, older.log, older.until));
    let mut gaps = older.unwrap_or_default();
    gaps.extend(promotion_gaps(engine, source.log(), source.max_read_offset(engine)));
    gaps
}

/// Resolves [`Position::Resume`].
fn resume_offset(
    engine: &dyn Engine,
    source: &PartitionSource,
    mut offset: u64,
) -> Result<u64, ReadError> {
    let bounds = source.topic_bounds(engine)?;
    for gap in gaps_of(engine, source) {
        if gap.end < offset {
            continue;
        }
        if bounds.end < gap.end {
            // The partition still ends before the gap. A consumer of lost records is within the gap.
            return Ok(offset.min(gap.start));
        }

        // An offset whose records have expired must stay out of range, so that its consumer notices.
        let has_expired = offset < bounds.start;
        if offset < gap.start && (has_expired || has_records(engine, source, offset..gap.start)?) {
            break;
        }
        offset = gap.end;
    }
    Ok(offset)
}

/// Returns `true` if a partition has a committed record in a range.
fn has_records(
    engine: &dyn Engine,
    source: &PartitionSource,
    offsets: Range<u64>,
) -> Result<bool, ReadError> {
    for part in source.view_parts() {
        let next = engine.next(part.log, &part.filter, offsets.start)?;
        if next.is_some_and(|next| next < offsets.end) {
            return Ok(true);
        }
    }
    let Some(log) = source.whole_log(offsets.end) else { return Ok(false) };
    Ok(engine.count(log, &Filter::everything(WildcardScope::All), offsets)? > 0)
}

/// Resolves [`Position::LagOrigin`].
fn lag_origin(
    engine: &dyn Engine,
    source: &PartitionSource,
    offset: u64,
) -> Result<u64, ReadError> {
    let end = source.topic_bounds(engine)?.end;
    let overlap = |gap: &Range<u64>| gap.end.min(end).saturating_sub(gap.start.max(offset));
    Ok(offset + gaps_of(engine, source).iter().map(overlap).sum::<u64>())
}

/// Returns the first record of a log whose timestamp is at least `time_ms`.
fn seek(
    engine: &dyn Engine,
    log: LogId,
    time_ms: i64,
    isolation: Isolation,
) -> Result<Option<Located>, ReadError> {
    let found = engine.seek_isolated(log, time_ms, isolation)?;
    Ok(found.map(|(offset, timestamp_ms)| Located { offset, timestamp_ms }))
}
