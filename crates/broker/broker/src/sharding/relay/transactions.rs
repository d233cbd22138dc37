//! The transactional batches and markers that the home sends to partitions on other shards.
//!
//! The coordinator learns at startup from the logs which transactions are open (ADR 76). For a
//! partition on another shard, a row at home tells it instead. That row is durable before the first
//! batch is sent, and is removed after the marker is stored.

use std::collections::BTreeMap;

use bytes::Bytes;
use model::subject::Subject;
use storage::{LogId, Producer};

use crate::context::sink::ReplyTo;
use crate::sharding::shards::TenantChannel;

/// The size of the waiting and unanswered batches at which further ones are rejected.
const PENDING_BYTES_MAX: usize = 32 << 20;
/// The estimated memory of a transaction in one log, and of a batch without its records.
const ENTRY_BYTES: usize = 192;

/// A transactional batch or a marker for a partition on another shard.
#[derive(Debug)]
pub(crate) struct RemoteAppend {
    pub(crate) reply_to: ReplyTo,
    pub(crate) log: LogId,
    pub(crate) subject: Subject,
    pub(crate) batch: Bytes,
    pub(crate) producer: Producer,
}

impl RemoteAppend {
    fn memory(&self) -> usize {
        ENTRY_BYTES + self.batch.len()
    }
}

/// The next action for an append.
#[derive(Debug)]
pub(crate) enum NextAction {
    Send(RemoteAppend),
    /// The append waits, and the row of its transaction must be written.
    StoreRow,
    Wait,
}

/// The transactions of a tenant that have reached partitions on other shards.
#[derive(Debug, Default)]
pub(crate) struct RemoteTransactions {
    /// For each log and producer, the appends that wait for the row, or `None` if it is durable.
    open: BTreeMap<(LogId, i64), Option<Vec<RemoteAppend>>>,
    sent: BTreeMap<u64, (TenantChannel, RemoteAppend)>,
    last_id: u64,
    pending_bytes: usize,
}

impl RemoteTransactions {
    /// Estimates the memory in bytes, without the batches.
    pub(crate) fn memory(&self) -> usize {
        self.open.len() * ENTRY_BYTES
    }

    /// Returns the size of the waiting and unanswered batches in bytes.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    pub(crate) fn is_full(&self) -> bool {
        self.pending_bytes >= PENDING_BYTES_MAX
    }

    /// Records a transaction whose row is durable.
    pub(crate) fn restore(&mut self, log: LogId, producer_id: i64) {
        self.open.insert((log, producer_id), None);
    }

    /// Adds an append behind the earlier ones of its transaction.
    pub(crate) fn push(&mut self, append: RemoteAppend) -> NextAction {
        let key = (append.log, append.producer.id);
        match self.open.get_mut(&key) {
            // The row of the transaction is durable.
            Some(None) => NextAction::Send(append),
            // A marker opens no transaction, so it needs no row.
            None if append.producer.kind.is_marker() => NextAction::Send(append),
            Some(Some(waiting)) => {
                self.pending_bytes += append.memory();
                waiting.push(append);
                NextAction::Wait
            }
            None => {
                self.pending_bytes += append.memory();
                self.open.insert(key, Some(vec![append]));
                NextAction::StoreRow
            }
        }
    }

    /// Returns the appends that have waited for the write of a row.
    pub(crate) fn on_row_written(
        &mut self,
        key: (LogId, i64),
        is_stored: bool,
    ) -> Vec<RemoteAppend> {
        let waiting = self.open.get_mut(&key).and_then(Option::take).unwrap_or_default();
        if !is_stored {
            self.open.remove(&key);
        }
        self.pending_bytes -= waiting.iter().map(RemoteAppend::memory).sum::<usize>();
        waiting
    }

    /// Remembers an append until it is answered, and returns its id.
    pub(crate) fn begin_send(&mut self, channel: TenantChannel, append: RemoteAppend) -> u64 {
        self.last_id += 1;
        self.pending_bytes += append.memory();
        self.sent.insert(self.last_id, (channel, append));
        self.last_id
    }

    pub(crate) fn take_sent(&mut self, id: u64) -> Option<RemoteAppend> {
        let (_, append) = self.sent.remove(&id)?;
        debug_assert!(self.pending_bytes >= append.memory(), "a sent append is counted");
        self.pending_bytes -= append.memory();
        Some(append)
    }

    /// Returns the ids of the appends that were sent on a channel and are not answered.
    pub(crate) fn sent_on(&self, channel: TenantChannel) -> Vec<u64> {
        self.sent.iter().filter(|(_, (on, _))| *on == channel).map(|(id, _)| *id).collect()
    }

    /// Forgets the transactions of a deleted log, except those whose rows are being written.
    pub(crate) fn remove_log(&mut self, log: LogId) {
        self.open.retain(|(open_log, _), waiting| *open_log != log || waiting.is_some());
    }

    /// Forgets a transaction whose marker is stored. Returns `true` if it has a row.
    pub(crate) fn close(&mut self, log: LogId, producer_id: i64) -> bool {
        self.open.remove(&(log, producer_id)).is_some()
    }
}
