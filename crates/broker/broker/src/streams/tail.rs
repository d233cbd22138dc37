//! Tail readers: read a stream continuously from a position, one batch of messages per request.
//!
//! A request waits here and is polled after it arrives, when one of its logs has new records, and
//! when its connection is no longer paused. A slow reader therefore costs only one offset per
//! partition. No state is kept between two requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_api::{
    ConnId, Message, PartitionOffset, Reply, RequestError, RequestId, StreamRef, TailBatch,
};
use model::budget::slot_bytes;
use model::filter::Filter;
use security::{Action, Decision, Permissions};
use storage::{LogId, ReadError};

use super::reader::PartitionReader;
use crate::auth::permissions::{address_steps, resource_of};
use crate::context::Context;
use crate::context::message::stream_ref_memory;
use crate::context::metrics::{Counters, add};
use crate::context::turn_steps::TurnSteps;
use crate::partitions::Partitions;
pub(crate) use crate::partitions::TailKey;

/// Maximum number of messages, and approximate maximum bytes, in one reply.
const MESSAGES_MAX: usize = 256;
pub(crate) const REPLY_BYTES: usize = 256 * 1024;

/// A tail request that is waiting for messages.
#[derive(Clone, Debug)]
pub(crate) struct TailReader {
    pub(crate) request_id: RequestId,
    pub(crate) stream: StreamRef,
    pub(crate) filter: Filter,
    pub(crate) partitions: Vec<(PartitionReader, PartitionOffset)>,
    /// See [`broker_api::Tail::known_partitions`].
    pub(crate) known_partitions: Option<u32>,
}

impl TailReader {
    /// Estimates the memory of the reader in bytes, including its index entries.
    pub(crate) fn memory(&self) -> usize {
        /// The memory of the reader's entry in the state of a partition that has no other reader.
        const BY_LOG: usize = 384;
        let by_log = self.partitions.chunk_by(|a, b| a.0.log() == b.0.log()).count() * BY_LOG;
        slot_bytes::<(TailKey, Self)>()
            + stream_ref_memory(&self.stream)
            + self.filter.memory()
            + 2 * size_of_val(&self.partitions[..])
            + by_log
    }

    fn logs(&self) -> impl Iterator<Item = LogId> {
        self.partitions.iter().map(|(log_reader, _)| log_reader.log())
    }

    /// Returns the reader's offsets and the start of the partitions that it does not know, if a
    /// stream with `count` partitions has any.
    pub(crate) fn with_added_partitions(&self, count: u32) -> Option<Vec<PartitionOffset>> {
        // The reader of a promoted view already has offsets in the partitions of its stream.
        let known = self.known_partitions?.max(u32::try_from(self.partitions.len()).ok()?);
        let added = (known..count).map(|partition| PartitionOffset { partition, offset: 0 });
        let own = self.partitions.iter().map(|(_, position)| *position);
        (known < count).then(|| own.chain(added).collect())
    }

    /// Reads the next messages. Returns `None` if no offset has advanced.
    pub(crate) fn read(
        &self,
        counters: &Counters,
        permissions: &Permissions,
    ) -> Result<Option<TailBatch>, ReadError> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut partitions_read = 0;
        let mut resets = 0;
        let mut positions: Vec<PartitionOffset> =
            self.partitions.iter().map(|(_, position)| *position).collect();
        // This budget limits the work of the permission checks in one read.
        let mut permission_work = TurnSteps::default();

        for ((log_reader, _), position) in self.partitions.iter().zip(&mut positions) {
            if messages.len() >= MESSAGES_MAX || bytes >= REPLY_BYTES || permission_work.is_spent()
            {
                break;
            }
            partitions_read += 1;
            // Count a reset if the records at the reader's position have been trimmed away.
            if log_reader.is_trimmed(position.offset) {
                resets += 1;
            }
            let limit = MESSAGES_MAX - messages.len();
            let (matching, next_offset) =
                log_reader.matching(&self.filter, position.offset, limit, REPLY_BYTES)?;

            let partition = position.partition;
            position.offset = next_offset;
            for (offset, message) in matching {
                if permission_work.is_spent() {
                    // The permission checks have used up their budget. The next read starts here.
                    position.offset = offset;
                    break;
                }
                permission_work.add(address_steps(permissions, &message.address));
                if !is_denied(permissions, &message) {
                    bytes += message.record.size();
                    messages.push((PartitionOffset { partition, offset }, message));
                }
            }
        }

        if resets > 0 {
            add(&counters.tail_reader_resets, resets);
        }
        let has_advanced =
            positions.iter().zip(&self.partitions).any(|(now, (_, before))| now != before);
        if !messages.is_empty() {
            // Rotate the partitions, so that the ones not read for this reply are read first next
            // time.
            positions.rotate_left(partitions_read % self.partitions.len());
        }
        // The handler that sends the batch fills in the reader's `number`.
        Ok(has_advanced.then_some(TailBatch { number: 0, messages, next_offsets: positions }))
    }
}

/// Returns `true` if a grant denies consuming from the address of a message, or if the message is a
/// reply for another client.
#[inline]
fn is_denied(permissions: &Permissions, message: &Message) -> bool {
    resource_of(&message.address).is_some_and(|(kind, name)| {
        permissions.decide(Action::Consume, kind, name) == Decision::Denied
            || broker_api::is_foreign_reply(permissions, name)
    })
}

/// The result of a load for a tail reader.
#[derive(Debug)]
pub(crate) struct TailRead {
    /// The state of the reader from which the load has read.
    pub(crate) reader: Arc<TailReader>,
    /// The permissions with which the messages were selected.
    pub(crate) permissions: Arc<Permissions>,
    pub(crate) result: Result<Option<TailBatch>, ReadError>,
}

/// All waiting tail readers.
#[derive(Debug, Default)]
pub(crate) struct TailReaders {
    map: BTreeMap<TailKey, Arc<TailReader>>,
    partitions: Arc<Partitions>,
    /// The readers that have a load, and whether they were polled since it began.
    loading: BTreeMap<TailKey, bool>,
    /// The estimated memory of the readers in bytes.
    memory: usize,
}

impl TailReaders {
    pub(crate) fn new(partitions: Arc<Partitions>) -> Self {
        Self { partitions, ..Self::default() }
    }

    /// Estimates the memory of all readers in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Estimates the memory of the first `limit` readers of a connection in bytes.
    pub(crate) fn memory_of(&self, conn: ConnId, limit: usize) -> usize {
        let readers = self.map.range((conn, 0)..=(conn, u32::MAX)).take(limit);
        readers.map(|(_, reader)| reader.memory()).sum()
    }

    pub(crate) fn insert(&mut self, key: TailKey, mut reader: TailReader) {
        self.take(key);
        reader.partitions.shrink_to_fit();
        self.memory += reader.memory();
        for log in reader.logs() {
            self.partitions.update(log, |state| state.tail_readers.insert(key));
        }
        self.map.insert(key, Arc::new(reader));
    }

    fn take(&mut self, key: TailKey) -> Option<Arc<TailReader>> {
        let reader = self.map.remove(&key)?;
        let memory = reader.memory();
        debug_assert!(self.memory >= memory, "the total includes every reader");
        self.memory -= memory;
        for log in reader.logs() {
            self.partitions.update(log, |state| state.tail_readers.remove(&key));
        }
        Some(reader)
    }

    /// Returns the tail readers of a connection.
    pub(crate) fn of_connection(&self, conn: ConnId) -> Vec<TailKey> {
        self.map.range((conn, 0)..=(conn, u32::MAX)).map(|(key, _)| *key).collect()
    }

    /// Removes the tail readers of a closed connection.
    pub(crate) fn remove_connection(&mut self, conn: ConnId) {
        for key in self.of_connection(conn) {
            self.take(key);
        }
    }

    /// Removes a tail reader and sends it `reply`. Returns `false` if it does not exist.
    pub(crate) fn end(&mut self, cx: &mut impl Context, key: TailKey, reply: Reply) -> bool {
        let Some(reader) = self.take(key) else { return false };
        let (conn, _) = key;
        cx.sink().reply(conn, reader.request_id, reply);
        true
    }

    /// Sends an empty reply with their current offsets to the selected readers of a log,
    /// so that they repeat their requests.
    pub(crate) fn reply_with_positions(
        &mut self,
        cx: &mut impl Context,
        log: LogId,
        is_selected: impl Fn(&TailReader) -> bool,
    ) {
        for key in self.partitions.tail_readers(log) {
            let Some(reader) = self.map.get(&key) else {
                debug_assert!(false, "a partition lists only the readers that wait");
                continue;
            };
            if is_selected(reader) {
                let positions = reader.partitions.iter().map(|(_, position)| *position).collect();
                let (_, number) = key;
                let batch = TailBatch { number, messages: Vec::new(), next_offsets: positions };
                self.end(cx, key, Reply::TailBatch(batch));
            }
        }
    }

    /// Fails the tail readers of a deleted stream.
    pub(crate) fn end_on_logs(&mut self, cx: &mut impl Context, logs: &[u64]) {
        for key in logs
            .iter()
            .flat_map(|log| self.partitions.tail_readers(LogId(*log)))
            .collect::<Vec<_>>()
        {
            self.end(cx, key, Reply::Error(RequestError::NotFound));
        }
    }

    /// Returns `true` if a reader has a load. It is then polled again after that load.
    pub(crate) fn defer_poll(&mut self, key: TailKey) -> bool {
        let Some(was_polled) = self.loading.get_mut(&key) else { return false };
        *was_polled = true;
        true
    }

    /// Records that a load begins. Returns `false` if the reader already has one.
    pub(crate) fn begin_load(&mut self, key: TailKey) -> bool {
        if self.defer_poll(key) {
            return false;
        }
        self.loading.insert(key, false);
        true
    }

    /// Records that a load has ended. Returns `true` if the reader was polled in the meantime.
    pub(crate) fn end_load(&mut self, key: TailKey) -> bool {
        self.loading.remove(&key).unwrap_or(false)
    }

    pub(crate) fn get(&self, key: TailKey) -> Option<&Arc<TailReader>> {
        self.map.get(&key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (TailKey, &Arc<TailReader>)> {
        self.map.iter().map(|(key, reader)| (*key, reader))
    }

    /// Moves a waiting reader to `positions`, which has one entry for each of its partitions.
    /// A reader that has ended is ignored.
    pub(crate) fn advance(&mut self, key: TailKey, positions: Vec<PartitionOffset>) {
        let Some(reader) = self.map.get_mut(&key) else { return };
        let log_readers = reader.partitions.iter().map(|(log_reader, _)| log_reader.clone());
        let partitions = log_readers.zip(positions).collect();
        *reader = Arc::new(TailReader { partitions, ..(**reader).clone() });
    }
}
