//! Reads the records of a partition together with their subjects.
//!
//! A kernel is the set of brokers that runs on one shard.

use std::sync::Arc;

use broker_api::{Message, Position, RequestError, StreamRef};
use model::filter::Filter;
use storage::batch::BatchHeader;
use storage::{Engine, LogId, ReadError, ReadLimits, StoredBatch, Subjects};

use super::offset_lookup::find_position;
use super::source::{PartitionSource, read_available, read_error};
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::context::promotion_gaps::promotion_gaps;
use crate::sharding::shards::message::{Answer, Query};
use crate::sharding::shards::{HAS_SHARDS, Shards};

/// Bytes per storage read.
const STEP_BYTES: usize = 256 * 1024;
/// Maximum number of bytes that one call scans, however few records it finds.
const SCAN_BYTES_MAX: usize = 16 << 20;

/// A reader of one stream partition or view. Its public methods can wait for the disk.
#[derive(Clone, Debug)]
pub struct PartitionReader {
    engine: Arc<dyn Engine>,
    cache: Arc<BatchCache>,
    source: PartitionSource,
    max_bytes: usize,
    /// Set if another shard stores the partition, and so executes the public methods.
    remote: Option<Arc<RemotePartition>>,
}

/// A partition that another shard stores.
#[derive(Debug)]
pub(super) struct RemotePartition {
    pub(super) shards: Arc<Shards>,
    pub(super) stream: StreamRef,
    pub(super) partition: u32,
}

impl PartitionReader {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        cache: Arc<BatchCache>,
        source: PartitionSource,
    ) -> Self {
        Self { engine, cache, source, max_bytes: SCAN_BYTES_MAX, remote: None }
    }

    /// Makes the public methods ask the shard that stores the partition.
    pub(crate) fn on_other_shard(
        self,
        shards: Arc<Shards>,
        stream: StreamRef,
        partition: u32,
    ) -> Self {
        Self { remote: Some(Arc::new(RemotePartition { shards, stream, partition })), ..self }
    }

    /// Returns the way to the partition, if another shard stores it.
    pub(super) fn remote(&self) -> Option<&RemotePartition> {
        if HAS_SHARDS { self.remote.as_deref() } else { None }
    }

    pub(super) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    pub(crate) fn source(&self) -> &PartitionSource {
        &self.source
    }

    /// Reads from the other shard. Returns `None` if this kernel stores the partition.
    fn read_remote(
        &self,
        from: Option<u64>,
        limit: usize,
    ) -> Option<Result<RemoteRead, RequestError>> {
        let RemotePartition { shards, stream, partition } = self.remote()?;
        let stream = stream.clone();
        let partition = *partition;
        let max_bytes = self.max_bytes;
        let query = Query::Records { stream, partition, from, limit, max_bytes };

        Some(shards.query_blocking(self.log(), query).and_then(|answer| {
            let Answer::Records { messages, next, bounds } = answer else {
                return Err(RequestError::ShardUnavailable);
            };
            Ok(RemoteRead { messages, next, bounds })
        }))
    }

    /// Sets the total message size in bytes at which a read ends. A read returns at least one record.
    #[must_use]
    pub fn with_max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Returns the start offset and the end offset.
    pub fn bounds(&self) -> (u64, u64) {
        match self.read_remote(Some(0), 0) {
            Some(read) => read.map(|read| read.bounds).unwrap_or_default(),
            None => self.try_bounds().unwrap_or_default(),
        }
    }

    /// Like [`Self::bounds`], but ends before the offsets that a forced promotion has skipped, until
    /// the next write.
    pub fn reported_bounds(&self) -> (u64, u64) {
        let (start, end) = self.bounds();
        let gaps = match self.remote() {
            Some(remote) => remote.shards.promotion_gaps(&*self.engine, self.log(), end),
            None => promotion_gaps(&*self.engine, self.log(), end),
        };
        match gaps.last() {
            Some(gap) if gap.end == end => (start.min(gap.start), gap.start),
            Some(_) | None => (start, end),
        }
    }

    /// Like [`Self::bounds`], but fails if they cannot be read. A deleted log is empty.
    pub(crate) fn try_bounds(&self) -> Result<(u64, u64), ReadError> {
        match self.source.bounds(&*self.engine) {
            Err(ReadError::NoLog) => Ok((0, 0)),
            bounds => bounds,
        }
    }

    /// Returns up to `limit` records starting at `from`, and the offset to continue from.
    ///
    /// # Errors
    ///
    /// Fails if the log was deleted or cannot be read.
    pub fn read(&self, from: u64, limit: usize) -> Result<(OffsetMessages, u64), RequestError> {
        if let Some(read) = self.read_remote(Some(from), limit) {
            return read.map(|read| (read.messages, read.next));
        }
        self.read_some(from, limit, self.max_bytes).map_err(|error| read_error(&error))
    }

    /// Like [`Self::read`], for a partition that this kernel stores.
    fn read_some(
        &self,
        from: u64,
        limit: usize,
        bytes_max: usize,
    ) -> Result<(OffsetMessages, u64), ReadError> {
        let (first, end) = self.try_bounds()?;
        let mut from = from.max(first);

        let mut found = Vec::new();
        let mut bytes = 0;
        while from < end && found.len() < limit && bytes < bytes_max {
            let batches = self.batches(from)?;
            let limits = StepLimits { records: limit - found.len(), bytes: bytes_max - bytes };
            let step = self.cache.decode(&batches, from, limits);
            let Some(next) = step.next else { return Ok((found, end)) };
            found.extend(step.messages);
            bytes += step.bytes;
            from = next;
        }
        Ok((found, from))
    }

    /// Returns the last `limit` records. It returns fewer if they are large, but at least one if
    /// the partition is not empty.
    ///
    /// # Errors
    ///
    /// Fails if the log was deleted or cannot be read.
    pub fn last(&self, limit: usize) -> Result<(OffsetMessages, u64), RequestError> {
        if let Some(read) = self.read_remote(None, limit) {
            return read.map(|read| (read.messages, read.next));
        }
        self.read_last(limit).map_err(|error| read_error(&error))
    }

    /// Returns up to `limit` of the newest messages of a partition that this kernel stores, and the
    /// offset after them. A log is read only forward, so this reads a window at its end, and
    /// doubles it until it has enough records.
    fn read_last(&self, limit: usize) -> Result<(OffsetMessages, u64), ReadError> {
        let (first, end) = self.try_bounds()?;

        // These describe the largest window that could be read to its end.
        let mut newest = Vec::new();
        let mut newest_end = end;
        let mut complete_window = 0;

        let mut window = 1_u64;
        loop {
            let from = end.saturating_sub(window).max(first);
            let (messages, next) = self.read_some(from, usize::MAX, self.max_bytes)?;
            let is_read_to_end = next >= end;
            if is_read_to_end {
                newest = messages;
                newest_end = next;
                complete_window = window;
                if newest.len() >= limit || from == first {
                    break;
                }
                window = window.saturating_mul(2);
            } else if newest.is_empty() && window - complete_window > 1 {
                // This window has too many bytes, but the last complete one had no record, because
                // views and logs with deleted records have gaps. Try a size between the two.
                window = complete_window + (window - complete_window) / 2;
            } else {
                // The size limit allows no larger window, so return fewer records.
                break;
            }
        }

        newest.drain(..newest.len().saturating_sub(limit));
        Ok((newest, newest_end))
    }

    /// Like [`Self::read`], but skips the records that do not match `filter`.
    pub(crate) fn matching(
        &self,
        filter: &Filter,
        from: u64,
        limit: usize,
        bytes_max: usize,
    ) -> Result<(OffsetMessages, u64), ReadError> {
        // In a whole log, the engine's index skips ahead to the first matching record.
        let from = match &self.source {
            PartitionSource::Log(log) => {
                let (first, end) = self.try_bounds()?;
                match self.engine.next(*log, filter, from.max(first))? {
                    Some(next) => next,
                    None => return Ok((Vec::new(), end.max(from))),
                }
            }
            PartitionSource::View { .. }
            | PartitionSource::Promoted { .. }
            | PartitionSource::Filtered(..) => from,
        };

        let (mut found, next) = self.read_some(from, limit, bytes_max)?;
        let matches = |message: &Message| message.subject().is_some_and(|s| filter.matches(s));
        found.retain(|(_, message)| matches(message));
        Ok((found, next))
    }

    /// Returns the offset of the last record that matches `filter`.
    pub(crate) fn last_matching(&self, filter: &Filter) -> Result<Option<u64>, ReadError> {
        match &self.source {
            PartitionSource::Log(log) => self.engine.last(*log, filter),
            PartitionSource::View { .. }
            | PartitionSource::Promoted { .. }
            | PartitionSource::Filtered(..) => {
                Ok(self.read_last(1)?.0.first().map(|(offset, _)| *offset))
            }
        }
    }

    /// Returns the offset at a position, or the end offset if no record is there.
    pub(crate) fn find(&self, position: Position) -> Result<u64, ReadError> {
        match find_position(&*self.engine, &self.source, position)? {
            Some(found) => Ok(found.offset),
            None => Ok(self.try_bounds()?.1),
        }
    }

    /// Returns `true` if retention has moved the start offset past `from`.
    pub(crate) fn is_trimmed(&self, from: u64) -> bool {
        let PartitionSource::Log(log) = &self.source else { return false };
        self.engine.bounds(*log).is_some_and(|bounds| bounds.first > from)
    }

    /// Returns `true` if this is a view of a subject that one of the filters matches.
    pub(crate) fn is_within(&self, filters: &[Filter]) -> bool {
        self.source.is_within(filters)
    }

    /// Returns the log that new records are appended to.
    pub(crate) fn log(&self) -> LogId {
        self.source.log()
    }

    /// Reads the next batches of the partition, together with the subjects of their records.
    pub(super) fn batches(&self, from: u64) -> Result<Vec<StoredBatch>, ReadError> {
        let subject = match &self.source {
            PartitionSource::Log(log) => {
                let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: false };
                return read_available(&*self.engine, *log, from, limits);
            }
            PartitionSource::Filtered(log, filter) => {
                let step = super::filter_views::step(&*self.engine, *log, filter, from)?;
                return Ok(step.map(|(batches, _)| batches).unwrap_or_default());
            }
            PartitionSource::View { subject, .. } | PartitionSource::Promoted { subject, .. } => {
                subject
            }
        };

        // These sources return only the encoded batches, all of which have the one subject.
        let batches = self.source.read(&*self.engine, from, STEP_BYTES)?;
        let stored = batches.into_iter().filter_map(|bytes| {
            let header = BatchHeader::decode(&bytes).ok()?;
            Some(StoredBatch {
                base: header.base,
                last: header.last(),
                max_timestamp_ms: header.max_timestamp_ms,
                bytes,
                subjects: Subjects::One(subject.clone()),
            })
        });
        Ok(stored.collect())
    }
}

/// Messages with their offsets.
pub type OffsetMessages = Vec<(u64, Arc<Message>)>;

/// The answer of the shard that stores a partition.
struct RemoteRead {
    messages: OffsetMessages,
    /// The offset to continue from.
    next: u64,
    /// The start and end offsets of the partition.
    bounds: (u64, u64),
}
