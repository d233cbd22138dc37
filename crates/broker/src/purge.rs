//! Records removed by request: below an offset, by filter, or one by one.
//!
//! A prefix of a log is trimmed at once. Records in between are deleted a page at a time, each page
//! a write of its own, so that a purge of millions holds nobody up; it is answered when the last
//! page is durable, and what was done of it stays done if it fails in between.

use std::collections::VecDeque;
use std::ops::Range;

use model::filter::{Filter, WildcardScope};
use protocol::{
    ConnId, OFFSETS_MAX, PurgeSelector, PurgeStream, Reply, RequestError, RequestId, StreamPurged,
    StreamRef,
};
use storage::{Engine, LogId, Op, SubmitError, WriteMode, ranges};

use crate::completion::EventKind;
use crate::desk::BrokerHandle;
use crate::read::{PartitionSource, read_error};
use crate::stats::add;
use crate::streams::StreamOrView;
use crate::turn::{RequestContext, SharedState, write_error};

/// Records that one page deletes.
const PAGE: usize = 4_096;

/// A purge on its way.
#[derive(Debug)]
pub(crate) struct PendingPurge {
    conn: ConnId,
    request_id: Option<RequestId>,
    then: AfterPurge,
    steps: VecDeque<PurgeStep>,
    removed: u64,
    failed: Option<SubmitError>,
}

/// What follows the last page.
#[derive(Debug)]
enum AfterPurge {
    /// The answer tells what is left of this.
    Reply(PartitionSource),
    /// The stream or view of this id is removed.
    Delete([u8; 16]),
}

/// What is left to do.
#[derive(Debug)]
enum PurgeStep {
    /// Matching records of a range of a log, so many of the first of them.
    Matching { log: LogId, filter: Filter, range: Range<u64>, left: u64 },
    /// Named records of a log.
    Offsets { log: LogId, offsets: Vec<u64> },
    /// All below an offset of a log.
    Below { log: LogId, first: u64 },
}

impl BrokerHandle {
    pub(crate) fn purge_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        purge: PurgeStream,
    ) {
        let source = self.broker.lock().source_to_purge(cx.shared, &purge);
        let planned = source.and_then(|source| {
            let steps = plan_purge(&*cx.shared.engine, &source, purge.selector)?;
            Ok((source, steps))
        });
        match planned {
            Ok((source, steps)) => {
                let then = AfterPurge::Reply(source);
                let job = PendingPurge { conn, request_id, then, steps, removed: 0, failed: None };
                self.continue_purge(cx, job);
            }
            Err(rejection) => cx.reject(conn, request_id, rejection),
        }
    }

    /// The next page, or the answer.
    pub(crate) fn continue_purge(&mut self, cx: &mut RequestContext<'_>, mut job: PendingPurge) {
        let (conn, request_id) = (job.conn, job.request_id);
        if let Some(error) = &job.failed {
            return cx.reject(conn, request_id, write_error(error));
        }
        let engine = &*cx.shared.engine;
        let op = match job.next(engine) {
            Err(rejection) => return cx.reject(conn, request_id, rejection),
            Ok(None) => {
                let source = match job.then {
                    AfterPurge::Reply(source) => source,
                    AfterPurge::Delete(id) => {
                        let stream = StreamRef::Id(id);
                        return self.broker.lock().remove_stream(cx, conn, request_id, &stream);
                    }
                };
                let first = source.bounds(engine).map_or(0, |(first, _)| first);
                let purged = StreamPurged { records: job.removed, first };
                return cx.reply(conn, request_id, Reply::StreamPurged(purged));
            }
            Ok(Some((op, records))) => {
                job.removed += records;
                add(&cx.shared.counters.purged, usize::try_from(records).unwrap_or(usize::MAX));
                op
            }
        };
        cx.shared.submit(vec![op], WriteMode::Durable, cx.worker, move |result| {
            job.failed = result.err();
            EventKind::Purge(Box::new(job))
        });
    }
}

impl crate::state::BrokerState {
    /// Where records are removed; the system's own streams are left alone.
    fn source_to_purge(
        &self,
        shared: &SharedState,
        purge: &PurgeStream,
    ) -> Result<PartitionSource, RequestError> {
        let internal = |found| match found {
            StreamOrView::Stream(stream) => stream.internal,
            StreamOrView::View(_) => false,
        };
        if self.find_stream(&purge.stream).is_some_and(internal) {
            return Err(RequestError::Reserved);
        }
        self.partition_source(shared, &purge.stream, purge.partition).ok_or(RequestError::NotFound)
    }
}

impl PendingPurge {
    /// Removes what the log of another stream holds of a stream or view, then that itself: the next one
    /// of its name must not begin with it.
    pub(crate) fn before_removal(
        shared: &SharedState,
        (conn, request_id): (ConnId, Option<RequestId>),
        found: &StreamOrView,
    ) -> Self {
        let (id, elsewhere): (_, Vec<_>) = match found {
            StreamOrView::View(view) => {
                let logs = [PartitionSource::of_view(shared, view.clone()).log(), LogId(view.log)];
                (view.id, logs.map(|log| (log, view.subject.clone(), u64::MAX)).into())
            }
            StreamOrView::Stream(stream) => {
                let promoted = stream.predecessor.zip(stream.single_subject());
                let older =
                    promoted.map(|(old, subject)| (LogId(old.log), subject, old.end_offset));
                (stream.id, older.into_iter().collect())
            }
        };
        let steps = elsewhere.into_iter().filter_map(|(log, subject, until)| {
            let range = 0..shared.engine.bounds(log)?.end.min(until);
            Some(PurgeStep::Matching {
                log,
                filter: Filter::literal(&subject),
                range,
                left: u64::MAX,
            })
        });
        let steps = steps.collect();
        Self { conn, request_id, then: AfterPurge::Delete(id), steps, removed: 0, failed: None }
    }

    /// The next operation and how many records it removes.
    fn next(&mut self, engine: &dyn Engine) -> Result<Option<(Op, u64)>, RequestError> {
        let failed = |error| read_error(&error);
        while let Some(step) = self.steps.pop_front() {
            match step {
                PurgeStep::Below { log, first } => {
                    let bounds = engine.bounds(log).ok_or(RequestError::NotFound)?;
                    if first <= bounds.first {
                        continue;
                    }
                    let kept = engine.count(
                        log,
                        &Filter::everything(WildcardScope::All),
                        first..bounds.end,
                    );
                    let removed = bounds.records.saturating_sub(kept.map_err(failed)?);
                    return Ok(Some((Op::Trim { log, first }, removed)));
                }
                PurgeStep::Offsets { log, offsets } => {
                    let mut removed = 0;
                    let ranges = ranges::of(offsets);
                    for range in ranges.clone() {
                        let count =
                            engine.count(log, &Filter::everything(WildcardScope::All), range);
                        removed += count.map_err(failed)?;
                    }
                    if removed > 0 {
                        return Ok(Some((Op::Delete { log, ranges }, removed)));
                    }
                }
                PurgeStep::Matching { log, filter, range, left } => {
                    let page = usize::try_from(left).unwrap_or(usize::MAX).min(PAGE);
                    let found =
                        engine.offsets(log, &filter, range.clone(), page).map_err(failed)?;
                    let Some(last) = found.last() else { continue };
                    let removed = found.len() as u64;
                    let (range, left) = (last + 1..range.end, left.saturating_sub(removed));
                    if left > 0 && !range.is_empty() {
                        self.steps.push_front(PurgeStep::Matching { log, filter, range, left });
                    }
                    return Ok(Some((Op::Delete { log, ranges: ranges::of(found) }, removed)));
                }
            }
        }
        Ok(None)
    }
}

/// What a purge of a partition does to its logs.
fn plan_purge(
    engine: &dyn Engine,
    source: &PartitionSource,
    selector: PurgeSelector,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    let (first, end) = source.bounds(engine).ok_or(RequestError::NotFound)?;
    let below = |below: Option<u64>| match below {
        None => Ok(end),
        Some(below) if below > end => Err(RequestError::OutOfRange),
        Some(below) => Ok(below),
    };
    match selector {
        PurgeSelector::Below(offset) => {
            let upto = below(offset)?;
            let all = Filter::everything(WildcardScope::All);
            Ok(match source {
                PartitionSource::Log(log) => [PurgeStep::Below { log: *log, first: upto }].into(),
                PartitionSource::View { .. } => matching(engine, source, &all, first..upto, 0)?,
                PartitionSource::Promoted { log, until, .. } => {
                    let mut steps = matching(engine, source, &all, first..upto.min(*until), 0)?;
                    steps.push_back(PurgeStep::Below { log: *log, first: upto });
                    steps
                }
            })
        }
        PurgeSelector::Matching { filter, below: offset, keep } => {
            let upto = below(offset)?;
            matching(engine, source, &filter, first..upto, keep)
        }
        PurgeSelector::Offsets(offsets) if offsets.len() > OFFSETS_MAX => {
            Err(RequestError::Limit("records in one purge"))
        }
        PurgeSelector::Offsets(mut offsets) => {
            offsets.sort_unstable();
            offsets.dedup();
            let (log, subject) = match source {
                PartitionSource::Log(log) => {
                    return Ok([PurgeStep::Offsets { log: *log, offsets }].into());
                }
                PartitionSource::View { log, subject, .. }
                | PartitionSource::Promoted { log, subject, .. } => (*log, subject),
            };
            let filter = Filter::literal(subject);
            let of_subject = |log, mut offsets: Vec<u64>| {
                offsets.retain(|offset| {
                    engine.count(log, &filter, *offset..offset.saturating_add(1)) == Ok(1)
                });
                PurgeStep::Offsets { log, offsets }
            };
            let Some((old, until, _)) = source.older() else {
                return Ok([of_subject(log, offsets)].into());
            };
            let newer = offsets.split_off(offsets.partition_point(|offset| *offset < until));
            Ok([of_subject(old, offsets), of_subject(log, newer)].into())
        }
    }
}

/// Matching records of a range of a partition, but for the newest `keep` of them.
fn matching(
    engine: &dyn Engine,
    source: &PartitionSource,
    filter: &Filter,
    range: Range<u64>,
    keep: u64,
) -> Result<VecDeque<PurgeStep>, RequestError> {
    if range.is_empty() {
        return Ok(VecDeque::new());
    }
    let segments: Vec<(LogId, Filter, Range<u64>)> = match source {
        PartitionSource::Log(log) => vec![(*log, filter.clone(), range)],
        // What matches of one subject is all of it or nothing.
        PartitionSource::View { subject, .. } | PartitionSource::Promoted { subject, .. }
            if !filter.matches(subject) =>
        {
            Vec::new()
        }
        PartitionSource::View { log, subject, .. }
        | PartitionSource::Promoted { log, subject, .. } => {
            let filter = Filter::literal(subject);
            match source.older() {
                None => vec![(*log, filter, range)],
                Some((old, until, _)) => vec![
                    (old, filter.clone(), range.start..range.end.min(until)),
                    (*log, filter, range.start.max(until)..range.end),
                ],
            }
        }
    };
    let mut counted = Vec::new();
    let mut total: u64 = 0;
    for (log, filter, range) in segments {
        if range.is_empty() {
            continue;
        }
        let count = engine.count(log, &filter, range.clone()).map_err(|e| read_error(&e))?;
        total += count;
        counted.push((log, filter, range, count));
    }
    let mut left = total.saturating_sub(keep);
    let mut steps = VecDeque::new();
    for (log, filter, range, count) in counted {
        let here = left.min(count);
        left -= here;
        if here > 0 {
            steps.push_back(PurgeStep::Matching { log, filter, range, left: here });
        }
    }
    Ok(steps)
}
