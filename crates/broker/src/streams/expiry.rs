//! Removes records at their expiry time, in streams with [`MessageTtl::Remove`] (ADR 51).
//!
//! The expiry time is a part of the record, so nothing else is stored, and a publish does no extra
//! work. A pass on a reader thread indexes the new records of a log and selects those that are due.
//! After a restart, the passes read the log again from its start.
//!
//! ```text
//! sweep -> pass (reader thread) -> publish markers, delete records -> next pass if more is due
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use meta::Stream;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Header, Record};
use protocol::{DeleteMarkers, FoundRecord, MessageTtl, Publish, Rollup, StreamWrite};
use storage::{Engine, LogId, ReadError, ReadLimits};

use super::records::RecordReader;
use super::retention::max_age;
use super::source::read_available;
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::routing::target::{TargetStream, target_stream_of};

/// Maximum number of indexed records per log. The latest ones beyond it are found by reading the
/// log again.
const INDEXED_MAX: usize = 1 << 20;
/// The estimated memory of an indexed record in bytes.
const ENTRY_BYTES: usize = 32;
/// The approximate number of bytes that one pass indexes.
pub(crate) const PASS_BYTES: usize = 1 << 20;
/// Maximum number of records that one pass removes for their TTL, and for their age.
const PASS_RECORDS: usize = 1_024;

/// The expiry state of all logs.
#[derive(Debug, Default)]
pub(crate) struct RecordExpiry {
    /// The index of each log, or `None` while a pass has it, and its estimated memory.
    logs: HashMap<LogId, (Option<ExpiryIndex>, usize)>,
    memory: usize,
}

/// The records of one log that have an expiry time. It can include records that are already gone.
#[derive(Debug, Default)]
struct ExpiryIndex {
    /// The records below this offset were read.
    end: u64,
    /// The expiry time in Unix milliseconds and the offset of each record.
    entries: BTreeSet<(i64, u64)>,
    /// The earliest expiry time that did not fit into `entries`.
    incomplete_from: Option<i64>,
}

/// One round of work on a log.
#[derive(Debug)]
pub(crate) struct ExpiryPass {
    pub(crate) log: LogId,
    stream: Arc<TargetStream>,
    /// The age limit, if this module applies it because it leaves markers.
    max_age_ms: Option<u64>,
    keeps_history: bool,
    index: ExpiryIndex,
    /// The offsets to delete, in ascending order.
    pub(crate) due: Vec<u64>,
    /// The markers to publish before the deletion.
    pub(crate) markers: Vec<Publish>,
    /// `true` if the next pass should start at once.
    pub(crate) has_more: bool,
}

impl RecordExpiry {
    /// Returns a pass for a log of a stream, unless one is running or nothing can expire.
    pub(crate) fn start(
        &mut self,
        (engine, unix_ms): (&dyn Engine, i64),
        stream: &Stream,
        log: LogId,
    ) -> Option<ExpiryPass> {
        if stream.options.message_ttl != MessageTtl::Remove || stream.options.sealed {
            return None;
        }
        let bounds = engine.bounds(log)?;
        let max_age_ms = max_age(&stream.retention).filter(|_| stream.options.markers.is_some());
        let (slot, _) = self.logs.entry(log).or_insert_with(|| (Some(ExpiryIndex::default()), 0));
        let index = slot.take_if(|index| {
            let next = index.entries.first().map(|(at, _)| *at).or(index.incomplete_from);
            index.end < bounds.end
                || next.is_some_and(|at| at <= unix_ms)
                || (max_age_ms.is_some() && bounds.records > 0)
        })?;
        Some(ExpiryPass {
            log,
            stream: Arc::new(target_stream_of(stream)),
            max_age_ms,
            keeps_history: stream.retention.max_per_subject != Some(1),
            index,
            due: Vec::new(),
            markers: Vec::new(),
            has_more: false,
        })
    }

    /// Takes the index back from a pass. Without `is_deleted`, its due records are found again.
    pub(crate) fn finish(&mut self, mut pass: ExpiryPass, is_deleted: bool) {
        let Some((slot, memory)) = self.logs.get_mut(&pass.log) else { return };
        if !is_deleted {
            pass.index.entries.extend(pass.due.iter().map(|offset| (i64::MIN, *offset)));
        }
        let new = pass.index.entries.len() * ENTRY_BYTES;
        self.memory = self.memory - *memory + new;
        (*slot, *memory) = (Some(pass.index), new);
    }

    /// Removes the state of a deleted log.
    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.memory -= self.logs.remove(&log).map_or(0, |(_, memory)| memory);
    }

    /// Returns the estimated memory of all indexes in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }
}

impl ExpiryPass {
    /// Returns the name of the stream.
    pub(crate) fn stream_name(&self) -> &Bytes {
        &self.stream.name
    }

    /// Indexes new records, and selects the due ones and their markers. It can wait for the disk.
    pub(crate) fn run(&mut self, engine: &dyn Engine, cache: &BatchCache, unix_ms: i64) {
        // After a read error, the next sweep tries again.
        if self.select(engine, cache, unix_ms).is_err() {
            self.index.entries.extend(self.due.drain(..).map(|offset| (i64::MIN, offset)));
            (self.markers, self.has_more) = (Vec::new(), false);
        }
    }

    fn select(
        &mut self,
        engine: &dyn Engine,
        cache: &BatchCache,
        unix_ms: i64,
    ) -> Result<(), ReadError> {
        if self.index.entries.is_empty()
            && self.index.incomplete_from.is_some_and(|at| at <= unix_ms)
        {
            self.index = ExpiryIndex::default();
        }
        self.index_new_records(engine, cache)?;
        let all = Filter::everything(WildcardScope::All);
        for popped in 1..=PASS_RECORDS {
            let Some(&(at, offset)) = self.index.entries.first().filter(|(at, _)| *at <= unix_ms)
            else {
                break;
            };
            if engine.count(self.log, &all, offset..offset + 1)? > 0 {
                self.due.push(offset);
            }
            self.index.entries.remove(&(at, offset));
            self.has_more |= popped == PASS_RECORDS;
        }
        if let Some(age) = self.max_age_ms {
            let young =
                engine.appended_since(self.log, engine.clock_ms().saturating_sub_unsigned(age))?;
            if young > 0 {
                let old = engine.offsets(self.log, &all, 0..young, PASS_RECORDS)?;
                self.has_more |= old.len() == PASS_RECORDS;
                self.due.extend(old);
            }
        }
        self.due.sort_unstable();
        self.due.dedup();
        let stream = self.stream.clone();
        let Some(markers) = stream.options.markers.as_deref() else { return Ok(()) };
        let mut reader = RecordReader::new(engine, cache, self.log);
        for offset in &self.due {
            if let Some(found) = reader.record(*offset)?
                && !is_marker(markers, &found.record)
                && self.empties_subject(engine, &found)?
            {
                self.markers.extend(marker(&stream, markers, found, unix_ms));
            }
        }
        Ok(())
    }

    fn index_new_records(
        &mut self,
        engine: &dyn Engine,
        cache: &BatchCache,
    ) -> Result<(), ReadError> {
        let index = &mut self.index;
        let end = engine.bounds(self.log).ok_or(ReadError::NoLog)?.end;
        let limits = ReadLimits { max_bytes: PASS_BYTES, include_pinned: false };
        let batches = read_available(engine, self.log, index.end, limits)?;
        let step = cache.decode(
            &batches,
            index.end,
            StepLimits { records: usize::MAX, bytes: PASS_BYTES },
        );
        // A record with history stays as long as a marker, so that no watcher misses it (NATS ADR-43).
        let markers = self.stream.options.markers.as_ref().filter(|_| self.keeps_history);
        for (offset, message) in &step.messages {
            let record = &message.record;
            let Some(at) = record.properties.as_ref().and_then(|of| of.expires_at_ms) else {
                continue;
            };
            let earliest = markers.map(|of| record.timestamp_ms.saturating_add_unsigned(of.ttl_ms));
            let at = at.max(earliest.unwrap_or(at));
            if index.incomplete_from.is_none_or(|from| at < from) {
                index.entries.insert((at, *offset));
            }
            if index.entries.len() > INDEXED_MAX {
                index.incomplete_from = index.entries.pop_last().map(|(at, _)| at);
            }
        }
        index.end = step.next.unwrap_or(end).max(index.end);
        self.has_more = index.end < end;
        Ok(())
    }

    /// Returns `true` if a record is the last of its subject, and all others are due too.
    fn empties_subject(&self, engine: &dyn Engine, found: &FoundRecord) -> Result<bool, ReadError> {
        let span = engine.subject(self.log, &found.subject)?;
        let Some(span) = span.filter(|span| span.last == found.offset) else { return Ok(false) };
        if !self.keeps_history || span.first == span.last {
            return Ok(true);
        }
        let filter = Filter::literal(&found.subject);
        let older = engine.offsets(self.log, &filter, span.first..span.last, self.due.len())?;
        Ok(older.iter().all(|offset| self.due.binary_search(offset).is_ok()))
    }
}

fn is_marker(markers: &DeleteMarkers, record: &Record) -> bool {
    let has = |(name, value): &(Bytes, Bytes)| {
        record
            .headers
            .iter()
            .any(|header| header.name == *name && header.value.as_ref() == Some(value))
    };
    markers.recognized_by.iter().any(has)
}

/// Returns the marker that replaces the last record of a subject, if the stream still captures it.
/// Its write fails if the subject has got another record in the meantime.
fn marker(
    stream: &TargetStream,
    markers: &DeleteMarkers,
    last: FoundRecord,
    unix_ms: i64,
) -> Option<Publish> {
    let filter = stream.filters.iter().find(|filter| filter.matches(&last.subject))?;
    let header =
        |(name, value): &(Bytes, Bytes)| Header { name: name.clone(), value: Some(value.clone()) };
    let mut record = Record {
        value: Some(Bytes::new()),
        headers: markers.headers.iter().map(header).collect(),
        ..Record::default()
    };
    record.properties_mut().expires_at_ms = Some(unix_ms.saturating_add_unsigned(markers.ttl_ms));
    let write = StreamWrite {
        expected_stream: Some((stream.name.clone(), 0)),
        expected_subject_end: Some((Filter::literal(&last.subject), last.offset + 1)),
        rollup: Some(Rollup::Subject),
        ..StreamWrite::default()
    };
    let to = Address::Subject(stream.exchange_of(filter), last.subject);
    Some(Publish { stream_write: Some(Box::new(write)), ..Publish::new(to, record) })
}
