//! Reads the records of one subject in a log, forward or backward, with bounded work per call.

use std::ops::Range;
use std::sync::Arc;

use broker_api::{Message, RequestError};
use model::filter::Filter;
use model::subject::Subject;
use storage::{Engine, LogId, ReadError, ReadLimits, StoredBatch, SubjectSpan};

use super::reader::OffsetMessages;
use super::source::{read_available, read_error};
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::sharding::shards::message::{Answer, Query, SubjectRead};
use crate::sharding::shards::{HAS_SHARDS, Shards};
use crate::streams::gate::Permit;

/// Maximum number of batch bytes that one call reads.
const READ_BYTES_MAX: usize = 16 << 20;
/// Maximum number of offsets that one step of a backward search covers.
const WINDOW_MAX: u64 = 1 << 20;
/// Maximum number of steps of a backward search.
const STEPS_MAX: usize = 32;

/// A reader of one subject in one log. Its methods can block on the disk, and they fail with a
/// [`RequestError`] if the log was deleted or cannot be read.
#[derive(Clone, Debug)]
pub struct SubjectReader {
    engine: Arc<dyn Engine>,
    log: LogId,
    filter: Filter,
    span: SubjectSpan,
    max_bytes: usize,
    /// Set if another shard stores the log, and so executes the public methods.
    remote: Option<(Arc<Shards>, Subject)>,
}

/// Finds the subjects of a tenant's logs, on whichever shard they are. Its methods can block on the
/// disk and on other shards.
#[derive(Clone, Debug)]
pub struct SubjectIndex {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) permissions: Arc<security::Permissions>,
}

/// A partition that a client can search by subject. Partitions are ordered by their logs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BrowsedPartition {
    log: LogId,
    /// The name of the stream.
    pub stream: bytes::Bytes,
    /// The number of the partition.
    pub number: u32,
}

impl BrowsedPartition {
    /// Returns the log.
    pub fn log(&self) -> LogId {
        self.log
    }

    /// Returns the partitions of a stream.
    pub(crate) fn all(catalog: &catalog::Catalog, permit: Permit<'_>) -> Vec<Self> {
        let name = super::registry::stream_name(catalog, permit.stream());
        let Some(stream) = name.and_then(|name| catalog.stream(name)) else { return Vec::new() };
        let partition = |(number, log): (u32, &u64)| Self {
            log: LogId(*log),
            stream: stream.name.clone(),
            number,
        };
        (0..).zip(&stream.logs).map(partition).collect()
    }
}

impl SubjectIndex {
    /// Returns up to `limit` matching subjects of a log after `after`, in order. A deleted log has none.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or its shard does not answer.
    pub fn subjects(
        &self,
        &BrowsedPartition { log, .. }: &BrowsedPartition,
        filter: &Filter,
        after: Option<&Subject>,
        limit: usize,
    ) -> Result<Vec<(Subject, SubjectSpan)>, RequestError> {
        if self.shards.is_local(log) {
            return match self.engine.subjects(log, filter, after, limit) {
                Err(ReadError::NoLog) => Ok(Vec::new()),
                found => found.map_err(|error| read_error(&error)),
            };
        }

        let logs = vec![log.0];
        let filter = filter.clone();
        let after = after.map(Subject::bytes).cloned();
        let query = Query::Subjects { logs, filter, after, limit };
        let Answer::Subjects(all) = self.shards.query_blocking(log, query)? else {
            return Err(RequestError::ShardUnavailable);
        };
        Ok(all
            .into_iter()
            .map(|(_, subject, (first, last))| (subject, SubjectSpan { first, last }))
            .collect())
    }

    /// Returns a reader for the records of `subject` within `span`.
    ///
    /// # Errors
    ///
    /// Returns `PermissionDenied` if the client cannot receive the subject.
    pub fn reader(
        &self,
        &BrowsedPartition { log, .. }: &BrowsedPartition,
        subject: &Subject,
        span: SubjectSpan,
    ) -> Result<SubjectReader, RequestError> {
        if !broker_api::can_receive(&self.permissions, subject) {
            return Err(RequestError::PermissionDenied);
        }
        let remote = (!self.shards.is_local(log)).then(|| (self.shards.clone(), subject.clone()));
        Ok(SubjectReader { remote, ..SubjectReader::new(self.engine.clone(), log, subject, span) })
    }
}

/// Consecutive records of a subject.
#[derive(Debug)]
pub struct SubjectPage {
    /// The records, ordered by offset.
    pub messages: OffsetMessages,
    /// The offset below which older records can exist.
    pub older: Option<u64>,
    /// The offset from which newer records exist.
    pub newer: Option<u64>,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents the errors")]
impl SubjectReader {
    /// Creates a reader for the records of `subject` within `span`.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        log: LogId,
        subject: &Subject,
        span: SubjectSpan,
    ) -> Self {
        let filter = Filter::literal(subject);
        let max_bytes = READ_BYTES_MAX;
        Self { engine, log, filter, span, max_bytes, remote: None }
    }

    /// Executes a method for the reader of another shard.
    pub(crate) fn answer(&self, read: SubjectRead) -> Result<Answer, RequestError> {
        let SubjectPage { messages, older, newer } = match read {
            SubjectRead::Count(limit) => return Ok(Answer::Number(self.count(limit)? as u64)),
            SubjectRead::OffsetAt(time_ms) => return self.offset_at(time_ms).map(Answer::Number),
            SubjectRead::From(from, limit) => self.read_from(from, limit)?,
            SubjectRead::Before(before, limit) => self.read_before(before, limit)?,
        };
        Ok(Answer::Page { messages, older, newer })
    }

    /// Executes a method on the other shard. Returns `None` if this kernel stores the log.
    fn ask(&self, read: SubjectRead) -> Result<Option<Answer>, RequestError> {
        if !HAS_SHARDS {
            return Ok(None);
        }
        let Some((shards, subject)) = &self.remote else { return Ok(None) };

        let span = (self.span.first, self.span.last);
        let max_bytes = self.max_bytes;
        let query =
            Query::Subject { log: self.log.0, subject: subject.clone(), span, max_bytes, read };
        let answer = shards.query_blocking(self.log, query)?;

        let is_expected = match read {
            SubjectRead::From(..) | SubjectRead::Before(..) => {
                matches!(answer, Answer::Page { .. })
            }
            SubjectRead::Count(_) | SubjectRead::OffsetAt(_) => matches!(answer, Answer::Number(_)),
        };
        if is_expected { Ok(Some(answer)) } else { Err(RequestError::ShardUnavailable) }
    }

    /// Sets the total message size in bytes at which a read ends. A read returns at least one record.
    #[must_use]
    pub fn with_max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Counts the records, up to `limit`.
    pub fn count(&self, limit: usize) -> Result<usize, RequestError> {
        if let Some(Answer::Number(count)) = self.ask(SubjectRead::Count(limit))? {
            return Ok(usize::try_from(count).unwrap_or(limit));
        }
        Ok(self.offsets(self.span.first..self.end(), limit)?.len())
    }

    /// Returns the last record.
    pub fn last(&self) -> Result<Option<Arc<Message>>, RequestError> {
        let mut messages = match self.remote {
            Some(_) => self.read_from(self.span.last, 1)?.messages,
            None => self.load(&[self.span.last])?.0,
        };
        Ok(messages.pop().map(|(_, message)| message))
    }

    /// Returns the first offset of the log whose timestamp is at least `time_ms`, or the end.
    pub fn offset_at(&self, time_ms: i64) -> Result<u64, RequestError> {
        if let Some(Answer::Number(offset)) = self.ask(SubjectRead::OffsetAt(time_ms))? {
            return Ok(offset);
        }
        let found = self.engine.seek(self.log, time_ms).map_err(|error| read_error(&error))?;
        Ok(found.map_or(self.end(), |(offset, _)| offset))
    }

    /// Returns up to `limit` records, starting at the offset `from`.
    pub fn read_from(&self, from: u64, limit: usize) -> Result<SubjectPage, RequestError> {
        if let Some(Answer::Page { messages, older, newer }) =
            self.ask(SubjectRead::From(from, limit))?
        {
            return Ok(SubjectPage { messages, older, newer });
        }

        let from = from.clamp(self.span.first, self.end());
        let offsets = self.offsets(from..self.end(), limit)?;
        let (messages, last_handled) = self.load(&offsets)?;
        Ok(self.page(messages, from..last_handled.map_or(self.end(), |last| last + 1)))
    }

    /// Returns up to `limit` of the newest records below the offset `before`.
    pub fn read_before(&self, before: u64, limit: usize) -> Result<SubjectPage, RequestError> {
        // If another shard stores the log, that shard reads the page.
        if let Some(Answer::Page { messages, older, newer }) =
            self.ask(SubjectRead::Before(before, limit))?
        {
            return Ok(SubjectPage { messages, older, newer });
        }

        let before = before.clamp(self.span.first, self.end());
        let (mut offsets, searched_from) = self.search_backward(before, limit)?;

        // The offsets descend, so the limits on count and size leave out the oldest records.
        let oldest_found = offsets.last().copied();
        offsets.truncate(limit);
        let (mut messages, oldest_loaded) = self.load(&offsets)?;
        messages.reverse();

        let covered_from = match oldest_loaded {
            // Older records were left out, so the next page must continue below this one.
            Some(offset) if oldest_loaded != oldest_found => offset,
            Some(_) | None => searched_from,
        };
        Ok(self.page(messages, covered_from..before))
    }

    /// Searches below `before` until it has at least `wanted` records, for at most `STEPS_MAX`
    /// steps. Returns their offsets in descending order, and the start of the searched range.
    fn search_backward(&self, before: u64, wanted: usize) -> Result<(Vec<u64>, u64), RequestError> {
        let mut searched_from = before;
        let mut window = wanted as u64;
        let mut offsets = Vec::new();
        // The index can be read only forward. To go backward, read ever larger windows, each
        // ending where the previous one began, and reverse their offsets.
        for _ in 0..STEPS_MAX {
            if offsets.len() >= wanted || searched_from == self.span.first {
                break;
            }
            let start = searched_from.saturating_sub(window).max(self.span.first);
            offsets.extend(self.offsets(start..searched_from, usize::MAX)?.into_iter().rev());
            searched_from = start;
            window = (window * 2).min(WINDOW_MAX);
        }
        Ok((offsets, searched_from))
    }

    fn end(&self) -> u64 {
        self.span.last + 1
    }

    /// Builds the page for messages that are all records of the subject in `covered`.
    fn page(&self, messages: OffsetMessages, covered: Range<u64>) -> SubjectPage {
        SubjectPage {
            messages,
            older: (covered.start > self.span.first).then_some(covered.start),
            newer: (covered.end < self.end()).then_some(covered.end),
        }
    }

    fn offsets(&self, range: Range<u64>, limit: usize) -> Result<Vec<u64>, RequestError> {
        let found = self.engine.offsets(self.log, &self.filter, range, limit);
        found.map_err(|error| read_error(&error))
    }

    /// Loads records in the given order until the size limit is reached. Also returns the last
    /// offset that was handled. A record that was deleted meanwhile is left out.
    fn load(&self, offsets: &[u64]) -> Result<(OffsetMessages, Option<u64>), RequestError> {
        let mut messages = Vec::new();
        let mut last_handled = None;
        let mut message_bytes = 0;
        let mut read_bytes = 0;
        // The cache keeps a large batch decompressed while its wanted records are decoded.
        let cache = BatchCache::new(Arc::default());
        let mut batch: Vec<StoredBatch> = Vec::new();

        for &offset in offsets {
            let needs_read =
                !batch.first().is_some_and(|stored| (stored.base..=stored.last).contains(&offset));
            let is_full =
                message_bytes >= self.max_bytes || (needs_read && read_bytes >= READ_BYTES_MAX);
            // The first offset is handled whatever the limits are.
            if is_full && last_handled.is_some() {
                break;
            }

            if needs_read {
                // The smallest limit reads a single batch.
                let limits = ReadLimits { max_bytes: 1, include_pinned: false };
                let read = read_available(&*self.engine, self.log, offset, limits);
                batch = read.map_err(|error| read_error(&error))?;
            }
            let decoded_step =
                cache.decode(&batch, offset, StepLimits { records: 1, bytes: usize::MAX });
            if needs_read {
                read_bytes += decoded_step.bytes;
            }

            if let Some((_, message)) =
                decoded_step.messages.into_iter().find(|(decoded, _)| *decoded == offset)
            {
                message_bytes += message.record.size();
                // Copy the message, so that it does not keep the whole decompressed batch in
                // memory.
                messages.push((offset, broker_api::detached(&message)));
            }
            last_handled = Some(offset);
        }
        Ok((messages, last_handled))
    }
}
