//! Finds and reads individual records of a log, for [`broker_api::GetRecords`].

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use broker_api::{
    FoundRecord, FoundRecords, LAST_PER_SUBJECT_MAX, Limit, Message, RecordBound, RecordSelector,
    RequestError,
};
use model::budget::MemoryAccount;
use model::filter::Filter;
use model::subject::Subject;
use storage::{Engine, LogId, ReadError, ReadLimits, StoredBatch};

use super::contents::each_subject_of_any;
use crate::context::batch_cache::{BatchCache, StepLimits};

/// Maximum number of records per reply.
const RECORDS_MAX: usize = 10_000;
/// Maximum approximate size of a reply in bytes.
const REPLY_BYTES_MAX: usize = 4 << 20;
/// The percentage of the memory budget after which a reply ends.
const REPLY_SHARE: u64 = 1;
/// Maximum number of searches, if each finds a record that is replaced before it is read.
const ATTEMPTS: usize = 32;
/// The number of offsets per step of a search.
const PAGE: usize = 4_096;
/// Maximum number and approximate size of the consecutive records that are decoded together.
const READ_AHEAD: usize = 64;
const READ_AHEAD_BYTES: usize = 64 << 10;

/// Returns the size in bytes after which a reply with records or a page of a listing ends. It is
/// never zero, so every reply can hold one item.
pub(crate) fn reply_bytes_max(budget: &MemoryAccount) -> usize {
    budget.share(REPLY_SHARE, REPLY_BYTES_MAX).max(1)
}

/// A search for records.
#[derive(Debug)]
pub(crate) struct RecordQuery {
    pub(crate) log: LogId,
    pub(crate) selector: RecordSelector,
    pub(crate) batch: Option<u32>,
    pub(crate) max_bytes: usize,
}

/// The result of a search: the outer error is the engine's, and the inner one is the client's.
type Outcome<T> = Result<Result<T, RequestError>, ReadError>;

impl RecordQuery {
    /// Runs the search and reads the records.
    /// The outer error is a failed read, and the inner one a refusal of the request.
    pub(crate) fn run(&self, engine: &dyn Engine, cache: &BatchCache) -> Outcome<FoundRecords> {
        let limit = self.batch.map_or(1, |batch| (batch as usize).clamp(1, RECORDS_MAX));
        for _ in 0..ATTEMPTS {
            let log_end = engine.bounds(self.log).ok_or(ReadError::NoLog)?.end;
            let (offsets, end) = match self.select(engine, log_end, limit)? {
                Ok(selected) => selected,
                Err(error) => return Ok(Err(error)),
            };
            let Some(records) = self.read(engine, cache, &offsets[..limit.min(offsets.len())])?
            else {
                // A selected record was removed meanwhile, so the search is repeated.
                continue;
            };

            // `remaining` is the number of matching records that the reply leaves out.
            let remaining = match (&self.selector, records.last()) {
                // This search has stopped at the limit, so the later records must be counted.
                (RecordSelector::From(filter, _), Some(last)) if self.batch.is_some() => {
                    engine.count(self.log, filter, last.offset + 1..end)?
                }
                _ => (offsets.len() - records.len()) as u64,
            };
            return Ok(Ok(FoundRecords { records, remaining, end }));
        }
        Ok(Err(RequestError::ResourceExhausted))
    }

    /// Reads the records at ascending offsets, up to the size limit. Returns `None` if a record has
    /// been removed since the search, so that another one might be selected now.
    fn read(
        &self,
        engine: &dyn Engine,
        cache: &BatchCache,
        offsets: &[u64],
    ) -> Result<Option<Vec<FoundRecord>>, ReadError> {
        let mut reader = RecordReader::new(engine, cache, self.log);
        let mut records = Vec::new();
        for offset in offsets {
            match (reader.record(*offset)?, &self.selector) {
                (Some(found), _) => records.push(found),
                // Do not ask for another search, because it would select the same offset.
                (None, RecordSelector::Offset(_)) => {}
                // The records before the removed one are a valid, shorter result.
                (None, RecordSelector::From(..)) if !records.is_empty() => break,
                (None, _) => return Ok(None),
            }
            if reader.bytes >= self.max_bytes {
                break;
            }
        }
        Ok(Some(records))
    }

    /// Returns the selected offsets in ascending order, and the end of the search.
    /// The outer error is a failed read, and the inner one a refusal of the request.
    fn select(&self, engine: &dyn Engine, log_end: u64, limit: usize) -> Outcome<(Vec<u64>, u64)> {
        let log = self.log;
        let resolve = |bound: &RecordBound| match bound {
            RecordBound::Offset(offset) => Ok(log_end.min(*offset)),
            RecordBound::Time(time_ms) => {
                engine.seek(log, *time_ms).map(|first| first.map_or(log_end, |(offset, _)| offset))
            }
        };

        let offsets = match &self.selector {
            RecordSelector::Offset(offset) if *offset < log_end => vec![*offset],
            RecordSelector::Offset(_) => Vec::new(),
            RecordSelector::Last(filter) => Vec::from_iter(engine.last(log, filter)?),
            RecordSelector::From(filter, from) if limit == 1 => {
                Vec::from_iter(engine.next(log, filter, resolve(from)?)?)
            }
            RecordSelector::From(filter, from) => match resolve(from)? {
                from if from < log_end => engine.offsets(log, filter, from..log_end, limit)?,
                _ => Vec::new(),
            },
            RecordSelector::LastPerSubject { filters, before, from } => {
                let search_end = match before {
                    Some(before) => resolve(before)?,
                    None => log_end,
                };
                let is_bounded = before.is_some();
                let offsets =
                    match last_per_subject(engine, log, filters, *from..search_end, is_bounded)? {
                        Ok(offsets) => offsets,
                        Err(error) => return Ok(Err(error)),
                    };
                // An unbounded search can find records that were appended meanwhile.
                let results_end = offsets.last().map_or(0, |last| last + 1);
                return Ok(Ok((offsets, search_end.max(results_end))));
            }
        };
        Ok(Ok((offsets, log_end)))
    }
}

/// Returns the last offset of each matching subject, if it is not below `range`. With `is_bounded`,
/// the records after `range` are ignored.
/// The outer error is a failed read, and the inner one reports too many filters or subjects.
fn last_per_subject(
    engine: &dyn Engine,
    log: LogId,
    filters: &[Filter],
    range: Range<u64>,
    is_bounded: bool,
) -> Outcome<Vec<u64>> {
    let too_many = Ok(Err(RequestError::Limit(Limit::SubjectsPerRequest)));
    if filters.len() > LAST_PER_SUBJECT_MAX {
        return too_many;
    }

    let mut spans = BTreeMap::new();
    each_subject_of_any(engine, log, filters, |subject, span| {
        spans.insert(subject, span);
        let is_over = spans.len() > LAST_PER_SUBJECT_MAX;
        if is_over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    if spans.len() > LAST_PER_SUBJECT_MAX {
        return too_many;
    }

    let mut offsets = Vec::new();
    for (subject, span) in spans {
        let last = match is_bounded && span.last >= range.end {
            true => last_within(engine, log, &subject, span.first.max(range.start)..range.end)?,
            false => Some(span.last),
        };
        if let Some(last) = last
            && last >= range.start
        {
            offsets.push(last);
        }
    }
    offsets.sort_unstable();
    Ok(Ok(offsets))
}

/// Returns the last offset of a subject in a range.
fn last_within(
    engine: &dyn Engine,
    log: LogId,
    subject: &Subject,
    mut range: Range<u64>,
) -> Result<Option<u64>, ReadError> {
    let filter = Filter::literal(subject);
    let mut last = None;
    while !range.is_empty() {
        let page = engine.offsets(log, &filter, range.clone(), PAGE)?;
        let Some(&last_of_page) = page.last() else { break };
        last = Some(last_of_page);
        if page.len() != PAGE {
            break;
        }
        range.start = last_of_page + 1;
    }
    Ok(last)
}

/// Reads single records at ascending offsets, and each batch only once.
pub(crate) struct RecordReader<'a> {
    engine: &'a dyn Engine,
    cache: &'a BatchCache,
    log: LogId,
    batch: Option<StoredBatch>,
    /// The records of the last decoding step, with their offsets.
    decoded: Vec<(u64, Arc<Message>)>,
    /// The size of the records so far in bytes.
    bytes: usize,
}

impl<'a> RecordReader<'a> {
    pub(crate) fn new(engine: &'a dyn Engine, cache: &'a BatchCache, log: LogId) -> Self {
        Self { engine, cache, log, batch: None, decoded: Vec::new(), bytes: 0 }
    }

    /// Returns the record at an offset, or `None` if there is none.
    /// Call it with ascending offsets, because the cached batch only moves forward.
    pub(crate) fn record(&mut self, offset: u64) -> Result<Option<FoundRecord>, ReadError> {
        if self.batch.as_ref().is_none_or(|batch| batch.last < offset) {
            self.read_batch(offset)?;
        }

        if self.decoded.last().is_none_or(|(last, _)| *last < offset) {
            // Decode several records at once if the caller asks for consecutive offsets, because
            // each call of `decode` has to locate the records of a small batch again.
            let is_next = self.decoded.last().is_some_and(|(last, _)| last + 1 == offset);
            let limits = StepLimits {
                records: if is_next { READ_AHEAD } else { 1 },
                bytes: READ_AHEAD_BYTES,
            };
            self.decoded = self.cache.decode(self.batch.as_slice(), offset, limits).messages;
        }

        let Ok(index) = self.decoded.binary_search_by_key(&offset, |(offset, _)| *offset) else {
            return Ok(None);
        };
        let (_, message) = &self.decoded[index];
        // Copy the subject and the record, so that they do not keep the whole batch in memory.
        let subject = message.subject().map(Subject::detached).unwrap_or_default();
        let mut record = message.record.clone();
        broker_api::detach_record(&mut record);
        self.bytes += record.size() + subject.as_bytes().len();
        Ok(Some(FoundRecord { offset, subject, record }))
    }

    /// Replaces the current batch with the first one from `offset` on.
    fn read_batch(&mut self, offset: u64) -> Result<(), ReadError> {
        // Release a batch that was read to its end, so that a scan does not fill the cache.
        if let Some(finished) = self.batch.take().filter(|batch| batch.last + 1 == offset) {
            self.cache.release(&finished.bytes);
        }

        // The smallest limit reads a single batch.
        let limits = ReadLimits { max_bytes: 1, include_pinned: false };
        self.batch = match self.engine.read(self.log, offset, limits) {
            Err(ReadError::OutOfRange { .. }) => None,
            batches => batches?.into_iter().next(),
        };
        Ok(())
    }
}
