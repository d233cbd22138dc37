//! Describes the records of a log, for [`broker_api::InspectStreams`].

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use broker_api::{LISTED_MAX, PartitionContents, StreamDetail};
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use storage::{Engine, LogId, ReadError, ReadLimits, SubjectSpan, batch};

use super::records::RecordReader;
use super::source::read_available;
use crate::context::batch_cache::BatchCache;

/// The number of subjects or offsets per query. The engine's lock is released between queries.
const PAGE: usize = 4_096;
/// The number of subjects up to which each is counted by its own search. More are counted in one
/// pass over the log.
const SEARCHES_MAX: usize = 32;
/// The size of one read of that pass in bytes.
const READ_BYTES: usize = 1 << 20;
/// The number of wildcard filters up to which each gets its own search of the subjects.
const WILDCARD_SEARCHES_MAX: usize = 8;

/// Fills in the offsets and sizes, which need no read.
pub(crate) fn fill_bounds(engine: &dyn Engine, log: LogId, contents: &mut PartitionContents) {
    // A stream is in the catalog before its log is committed.
    if let Some(bounds) = engine.bounds(log) {
        contents.first = bounds.first;
        contents.end = bounds.end;
        contents.records = bounds.records;
        contents.bytes = if bounds.records == 0 { 0 } else { bounds.bytes };
    }
}

/// Fills in the fields that `detail` asks for. It can read the whole log, so it runs on a reader
/// thread.
pub(crate) fn fill_contents(
    engine: &dyn Engine,
    cache: &BatchCache,
    log: LogId,
    detail: &StreamDetail,
    contents: &mut PartitionContents,
) -> Result<(), ReadError> {
    fill_bounds(engine, log, contents);
    if *detail == StreamDetail::LocalBytes {
        contents.local_bytes = engine.local_bytes(log);
        contents.stored_log = Some(engine.shared_log(log).0);
    }
    let StreamDetail::Contents { subjects, deleted } = detail else { return Ok(()) };
    if contents.records == 0 {
        contents.first = contents.end;
        return Ok(());
    }

    let all = Filter::everything(WildcardScope::All);
    contents.subject_count = without_wait_limit(|| engine.subject_count(log))?;
    let last = without_wait_limit(|| engine.last(log, &all))?.unwrap_or(contents.first);
    let mut reader = RecordReader::new(engine, cache, log);
    // Omit the time of an unreadable record, so that the description works without the object tier.
    let mut time_of = |offset| match reader.record(offset) {
        Err(ReadError::Unreadable(_)) => Ok(None),
        read => read.map(|found| found.map(|found| found.record.timestamp_ms)),
    };
    contents.first_timestamp_ms = time_of(contents.first)?;
    contents.last_timestamp_ms = time_of(last)?;

    if let Some((filter, skip)) = subjects {
        // Count all matching subjects, but list only one page of them, after the first `skip`.
        let mut page = Vec::new();
        each_subject(engine, log, filter, |subject, span| {
            if contents.matching_subjects >= *skip && page.len() < LISTED_MAX {
                page.push((subject, span));
            }
            contents.matching_subjects += 1;
        })?;
        contents.subjects = without_wait_limit(|| count_records(engine, log, page))?;
    }

    if *deleted {
        contents.deleted = gaps(engine, log, contents.first..contents.end)?;
    }
    Ok(())
}

/// Runs a search whose result is required, however long the object tier takes.
fn without_wait_limit<T>(search: impl FnOnce() -> T) -> T {
    storage::limit_remote_wait(std::time::Duration::MAX, search)
}

/// Visits the matching subjects that have a record, in order.
fn each_subject(
    engine: &dyn Engine,
    log: LogId,
    filter: &Filter,
    mut visit: impl FnMut(Subject, SubjectSpan),
) -> Result<(), ReadError> {
    let visit = |subject, span| {
        visit(subject, span);
        ControlFlow::Continue(())
    };
    try_each_subject(engine, log, filter, visit).map(drop)
}

/// Like [`each_subject`], but stops when `visit` breaks, and then returns `Break`.
fn try_each_subject(
    engine: &dyn Engine,
    log: LogId,
    filter: &Filter,
    mut visit: impl FnMut(Subject, SubjectSpan) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, ReadError> {
    let mut after = None;
    loop {
        let page = engine.subjects(log, filter, after.as_ref(), PAGE)?;
        let is_last_page = page.len() != PAGE;
        if !is_last_page {
            after = page.last().map(|(subject, _)| subject.clone());
        }

        let flow = page.into_iter().try_for_each(|(subject, span)| visit(subject, span));
        if flow.is_break() || is_last_page {
            return Ok(flow);
        }
    }
}

/// Returns `true` if the filters have too many wildcards to search the subjects once for each.
pub(crate) fn has_many_wildcards(filters: &[Filter]) -> bool {
    filters.iter().filter(|filter| !filter.is_literal()).count() > WILDCARD_SEARCHES_MAX
}

/// Visits the subjects that match any of the filters and have a record, until `visit` breaks. The
/// order is unspecified, and a subject can be visited once for each filter that it matches.
///
/// A wildcard search can hold the engine's lock while it examines every subject, and a series of
/// them would delay all writes. Many filters are therefore tested in one pass, outside the lock.
pub(crate) fn each_subject_of_any(
    engine: &dyn Engine,
    log: LogId,
    filters: &[Filter],
    mut visit: impl FnMut(Subject, SubjectSpan) -> ControlFlow<()>,
) -> Result<(), ReadError> {
    if has_many_wildcards(filters) {
        let all = Filter::everything(WildcardScope::All);
        let visit_matching = |subject: Subject, span| {
            let is_match = filters.iter().any(|filter| filter.matches(&subject));
            if is_match { visit(subject, span) } else { ControlFlow::Continue(()) }
        };
        return try_each_subject(engine, log, &all, visit_matching).map(drop);
    }

    for filter in filters {
        if try_each_subject(engine, log, filter, &mut visit)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Counts the records of each subject.
fn count_records(
    engine: &dyn Engine,
    log: LogId,
    spans: Vec<(Subject, SubjectSpan)>,
) -> Result<Vec<(Subject, u64)>, ReadError> {
    // A subject whose span is a single offset has one record, and needs no counting.
    let uncounted = || spans.iter().filter(|(_, span)| span.first < span.last);
    let mut counts: BTreeMap<&Subject, u64> =
        uncounted().map(|(subject, _)| (subject, 0)).collect();
    if counts.len() <= SEARCHES_MAX {
        for (subject, span) in uncounted() {
            let count = engine.count(log, &Filter::literal(subject), span.first..span.last + 1)?;
            counts.insert(subject, count);
        }
    } else {
        let first = uncounted().map(|(_, span)| span.first).min().unwrap_or(0);
        let last = uncounted().map(|(_, span)| span.last).max().unwrap_or(0);
        count_in_one_pass(engine, log, first, last, &mut counts)?;
    }

    let count_of = |subject| counts.get(subject).copied().unwrap_or(1);
    Ok(spans.iter().map(|(subject, _)| (subject.clone(), count_of(subject))).collect())
}

/// Reads the records in `from..=last`, and counts those whose subjects are in `counts`.
fn count_in_one_pass(
    engine: &dyn Engine,
    log: LogId,
    mut from: u64,
    last: u64,
    counts: &mut BTreeMap<&Subject, u64>,
) -> Result<(), ReadError> {
    let limits = ReadLimits { max_bytes: READ_BYTES, include_pinned: false };
    while from <= last {
        let batches = read_available(engine, log, from, limits)?;
        for stored in &batches {
            let records = batch::records(&stored.bytes).unwrap_or_default();
            for record in records.iter().filter(|record| (from..=last).contains(&record.offset)) {
                let index = usize::try_from(record.offset - stored.base).unwrap_or(usize::MAX);
                if let Some(subject) = stored.subjects.of(index)
                    && let Some(count) = counts.get_mut(subject)
                {
                    *count += 1;
                }
            }
        }

        let Some(last_batch) = batches.last() else { break };
        from = last_batch.last + 1;
    }
    Ok(())
}

/// Returns the first ranges of offsets without a record. It bisects with record counts, which the
/// engine has in memory.
fn gaps(engine: &dyn Engine, log: LogId, range: Range<u64>) -> Result<Vec<Range<u64>>, ReadError> {
    let all = Filter::everything(WildcardScope::All);
    let mut gaps = Vec::<Range<u64>>::new();
    let mut unexamined = vec![range];
    while gaps.len() < LISTED_MAX
        && let Some(range) = unexamined.pop()
    {
        let records = engine.count(log, &all, range.clone())?;
        let length = range.end - range.start;
        if records >= length {
            continue;
        }

        if records > 0 {
            // The range has both records and gaps, so split it. The lower half is examined first,
            // so the gaps are found in ascending order.
            let middle = range.start + length / 2;
            unexamined.extend([middle..range.end, range.start..middle]);
        } else if let Some(previous) = gaps.last_mut()
            && previous.end == range.start
        {
            previous.end = range.end;
        } else {
            gaps.push(range);
        }
    }
    Ok(gaps)
}
