//! Reads single records by offset, for queues and for redeliveries.

use std::sync::Arc;

use broker_api::Message;
use hashbrown::HashMap;
use storage::{Engine, LogId, ReadError, ReadLimits};

use crate::context::Context;
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::context::message::detached;

/// Approximate maximum of the bytes that are decoded together with one record.
pub(crate) const LOAD_BYTES: usize = 256 * 1024;
const DECODE_LIMITS: StepLimits = StepLimits { records: 256, bytes: LOAD_BYTES };
/// Maximum number of storage reads of one load, so that scattered records do not delay the first.
const READS_MAX: usize = 16;
/// Bytes to read for each offset up to the last wanted record that closely follows the first.
const RECORD_BYTES: usize = 256;
/// Smaller messages are copied, because a slice would keep the whole read in memory.
const COPIED_BYTES: usize = 64 * 1024;

/// The log and the offset of a record.
pub(crate) type RecordId = (LogId, u64);

/// The result of reading one message without waiting for the disk.
pub(crate) enum LoadResult {
    Found(Arc<Message>),
    /// The record no longer exists or cannot be decoded.
    Missing,
    /// The record must be read by a load. See [`LoadedRecords`].
    NotResident,
}

/// The records that a load has read. A record without a message no longer exists.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadedRecords(HashMap<RecordId, Option<Arc<Message>>>);

impl LoadedRecords {
    /// Reads the first of the wanted records, and as many more as fit into about `bytes_max`.
    /// The result is empty if the first one is unreadable.
    pub(crate) fn read(
        engine: &dyn Engine,
        batches: &BatchCache,
        wanted: &[RecordId],
        bytes_max: usize,
    ) -> Self {
        let mut loaded = Self::default();
        let mut rest = wanted;
        let mut bytes = 0;
        for _ in 0..READS_MAX {
            // An earlier read can have covered the next records too.
            let Some(first_unread) = rest.iter().position(|id| !loaded.0.contains_key(id)) else {
                break;
            };
            rest = &rest[first_unread..];

            let Some(read_bytes) = loaded.read_first(engine, batches, rest) else { break };
            bytes += read_bytes;
            if bytes >= bytes_max {
                break;
            }
        }
        loaded
    }

    /// Like [`Self::read`], on a worker. It stops where it would have to wait.
    pub(crate) fn read_resident(cx: &impl Context, wanted: &[RecordId]) -> Self {
        Self::read(cx.engine(), cx.batches(), wanted, LOAD_BYTES)
    }

    /// Reads all wanted records that are readable, including pinned ones.
    pub(crate) fn read_all(engine: &dyn Engine, batches: &BatchCache, wanted: &[RecordId]) -> Self {
        let mut loaded = Self::default();
        for (at, id) in wanted.iter().enumerate() {
            if !loaded.0.contains_key(id) {
                loaded.read_first(engine, batches, &wanted[at..]);
            }
        }
        loaded
    }

    /// Reads the first wanted record, and those that the same read covers. Returns the number of
    /// bytes that were read or decoded, or `None` if `wanted` is empty, the log is unreadable, or
    /// the read would have to wait for the disk.
    fn read_first(
        &mut self,
        engine: &dyn Engine,
        batches: &BatchCache,
        wanted: &[RecordId],
    ) -> Option<usize> {
        // The read extends to the last wanted record that closely follows the first in its log.
        let (log, from) = *wanted.first()?;
        let reach = from..from.saturating_add(DECODE_LIMITS.records as u64);
        let nearby = wanted
            .iter()
            .take(DECODE_LIMITS.records)
            .filter(|(wanted_log, offset)| *wanted_log == log && reach.contains(offset))
            .map(|(_, offset)| *offset);
        let last = nearby.clone().max()?;
        let records = usize::try_from(last - from + 1).ok()?;

        let limits = ReadLimits { max_bytes: records * RECORD_BYTES, include_pinned: true };
        let stored = match engine.read_part(log, from..from + records as u64, limits) {
            Ok(stored) => stored,
            Err(ReadError::NoLog | ReadError::OutOfRange { .. }) => Vec::new(),
            Err(ReadError::NotResident | ReadError::Unreadable(_)) => return None,
        };

        let step = batches.decode(&stored, from, StepLimits { records, ..DECODE_LIMITS });
        // Store a result for the first record, and for the others that the decoding has reached. A
        // result of `None` means that the record is gone.
        let is_covered =
            |offset: &u64| *offset == from || step.next.is_some_and(|next| *offset < next);
        for offset in nearby.filter(is_covered) {
            let index = step.messages.binary_search_by_key(&offset, |(offset, _)| *offset).ok();
            let message = index.map(|index| {
                let (_, message) = &step.messages[index];
                let size = message.record.size();
                // Copy a small record, so that it does not keep its whole batch in memory.
                if size < COPIED_BYTES { detached(message) } else { message.clone() }
            });
            self.0.insert((log, offset), message);
        }
        Some(step.bytes)
    }

    #[cfg(test)]
    pub(crate) fn of(records: &[RecordId], message: &Arc<Message>) -> Self {
        Self(records.iter().map(|id| (*id, Some(message.clone()))).collect())
    }

    /// Returns the approximate memory of the messages in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.0.values().flatten().map(|message| message.memory()).sum()
    }

    /// Returns `true` if nothing could be read.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the message of a record. It is not resident if the load did not cover it.
    pub(crate) fn get(&self, id: RecordId) -> LoadResult {
        match self.0.get(&id) {
            Some(Some(message)) => LoadResult::Found(message.clone()),
            Some(None) => LoadResult::Missing,
            None => LoadResult::NotResident,
        }
    }
}
