//! Records of a partition with their subjects, for whoever looks into it: outside of the broker's lock,
//! on the caller's own thread.

use std::sync::Arc;

use bytes::Bytes;
use model::filter::Filter;
use protocol::{Message, Position, RequestError, StreamRef};
use storage::batch::BatchHeader;
use storage::{Engine, LogId, ReadLimits, StoredBatch, Subjects};

use crate::desk::BrokerHandle;
use crate::locate::find_position;
use crate::message::messages_of_batch;
use crate::read::{PartitionSource, read_available, read_error};

/// Bytes that are read at a time.
const STEP_BYTES: usize = 256 * 1024;
/// Bytes after which a reading ends, however few records it has found.
const SCAN_BYTES_MAX: usize = 16 << 20;

/// A partition of a stream, or a view, to look into.
#[derive(Clone, Debug)]
pub struct PartitionReader {
    engine: Arc<dyn Engine>,
    source: PartitionSource,
}

/// Records and where they stand.
pub type OffsetMessages = Vec<(u64, Arc<Message>)>;

impl BrokerHandle {
    /// A partition to look into. Whether the caller may is asked before, with a
    /// [`protocol::Request::Read`].
    pub fn partition_reader(&self, stream: &StreamRef, partition: u32) -> Option<PartitionReader> {
        let source = self.broker.lock().partition_source(&self.broker.shared, stream, partition)?;
        Some(PartitionReader { engine: self.broker.shared.engine.clone(), source })
    }

    /// What a stream or view is called; `None`: there is nothing of this id.
    pub fn stream_name(&self, stream: &StreamRef) -> Option<Bytes> {
        self.broker.lock().stream_name(stream).cloned()
    }
}

impl PartitionReader {
    /// The first offset in sight, and the end.
    pub fn bounds(&self) -> (u64, u64) {
        self.source.bounds(&*self.engine).unwrap_or_default()
    }

    /// Up to `most` records from an offset on, and the offset to go on from.
    ///
    /// # Errors
    ///
    /// The [`Refusal`] of a read.
    pub fn read(&self, from: u64, limit: usize) -> Result<(OffsetMessages, u64), RequestError> {
        self.read_some(from, (limit, SCAN_BYTES_MAX))
    }

    fn read_some(
        &self,
        from: u64,
        (limit, bytes_max): (usize, usize),
    ) -> Result<(OffsetMessages, u64), RequestError> {
        let (first, end) = self.bounds();
        let (mut from, mut found, mut bytes) = (from.max(first), Vec::new(), 0);
        while from < end && found.len() < limit && bytes < bytes_max {
            let batches = self.batches(from)?;
            let Some(last) = batches.last().map(|batch| batch.last) else {
                return Ok((found, end));
            };
            for batch in &batches {
                bytes += batch.bytes.len();
                found.extend(messages_of_batch(batch, from));
            }
            from = last + 1;
        }
        if found.len() > limit {
            from = found[limit].0;
            found.truncate(limit);
        }
        Ok((found, from))
    }

    /// The last `most` records, or fewer where they are large; one at least, if there is any.
    ///
    /// # Errors
    ///
    /// The [`Refusal`] of a read.
    pub fn last(&self, limit: usize) -> Result<(OffsetMessages, u64), RequestError> {
        let (first, end) = self.bounds();
        let (mut newest, mut covered, mut reach) = ((Vec::new(), end), 0, 1_u64);
        loop {
            let from = end.saturating_sub(reach).max(first);
            let (found, next) = self.read(from, usize::MAX)?;
            if next >= end {
                let is_enough = found.len() >= limit || from == first;
                (newest, covered) = ((found, next), reach);
                if is_enough {
                    break;
                }
                reach = reach.saturating_mul(2);
            } else if newest.0.is_empty() && reach - covered > 1 {
                // Offsets of a view, and of what was deleted from, have gaps: the end of what is
                // behind this one is nearer.
                reach = covered + (reach - covered) / 2;
            } else {
                break;
            }
        }
        let (mut found, next) = newest;
        found.drain(..found.len().saturating_sub(limit));
        Ok((found, next))
    }

    /// As [`Shelf::read`], of those that match; what does not is passed by.
    pub(crate) fn matching(
        &self,
        filter: &Filter,
        from: u64,
        limit: (usize, usize),
    ) -> Result<(OffsetMessages, u64), RequestError> {
        let from = match &self.source {
            PartitionSource::Log(log) => {
                let (first, end) = self.bounds();
                let next = self.engine.next(*log, filter, from.max(first));
                match next.map_err(|error| read_error(&error))? {
                    Some(next) => next,
                    None => return Ok((Vec::new(), end.max(from))),
                }
            }
            PartitionSource::View { .. } | PartitionSource::Promoted { .. } => from,
        };
        let (mut found, next) = self.read_some(from, limit)?;
        let matches = |message: &Message| message.subject().is_some_and(|s| filter.matches(s));
        found.retain(|(_, message)| matches(message));
        Ok((found, next))
    }

    /// The last one that matches.
    pub(crate) fn last_matching(&self, filter: &Filter) -> Result<Option<u64>, RequestError> {
        match &self.source {
            PartitionSource::Log(log) => {
                self.engine.last(*log, filter).map_err(|error| read_error(&error))
            }
            PartitionSource::View { .. } | PartitionSource::Promoted { .. } => {
                Ok(self.last(1)?.0.first().map(|(offset, _)| *offset))
            }
        }
    }

    /// The offset at a position, or the end if nothing is there.
    pub(crate) fn find(&self, position: Position) -> Result<u64, RequestError> {
        let found = find_position(&*self.engine, &self.source, position);
        let found = found.map_err(|error| read_error(&error))?;
        Ok(found.map_or_else(|| self.bounds().1, |found| found.offset))
    }

    /// Whether records from this offset on went out of sight.
    pub(crate) fn is_trimmed(&self, from: u64) -> bool {
        let PartitionSource::Log(log) = &self.source else { return false };
        self.engine.bounds(*log).is_some_and(|bounds| bounds.first > from)
    }

    /// See [`Source::is_within`].
    pub(crate) fn is_within(&self, filters: &[Filter]) -> bool {
        self.source.is_within(filters)
    }

    /// See [`Source::log`].
    pub(crate) fn log(&self) -> LogId {
        self.source.log()
    }

    fn batches(&self, from: u64) -> Result<Vec<StoredBatch>, RequestError> {
        let to_error = |error| read_error(&error);
        let subject = match &self.source {
            PartitionSource::Log(log) => {
                let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: false };
                return read_available(&*self.engine, *log, from, limits).map_err(to_error);
            }
            PartitionSource::View { subject, .. } | PartitionSource::Promoted { subject, .. } => {
                subject
            }
        };
        let batches = self.source.read(&*self.engine, from, STEP_BYTES).map_err(to_error)?;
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
