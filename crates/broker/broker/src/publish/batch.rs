//! The publishes that a worker collects during one event-loop iteration and stores with one write
//! (ADR 48).
//!
//! A batch holds only publishes whose write is a single record for the same log, which is a stream's
//! or a spool. The engine has no reason to accept one of them and reject another. Its commit is one
//! event.

use broker_api::Message;
use bytes::BytesMut;
use model::render;
use storage::{Appended, Committed, LogId, StoredRecord, SubmitError};

use crate::context::message::stored_record;
use crate::publish::durability::Visibility;
use crate::publish::order::WriteTicket;
use crate::publish::pending::{AckKind, PendingPublish};

/// The number of publishes at which a batch is submitted.
const PUBLISHES_MAX: usize = 256;
/// The size of the encoded records at which a batch is submitted, in bytes. The worker writes no
/// output while it handles the commit of a batch.
const BYTES_MAX: usize = 64 * 1024;
/// The number of queue entries at which a batch is submitted. Its commit adds them all.
const QUEUE_ENTRIES_MAX: usize = 8192;

/// The publishes of one append. A publish with a write of its own is a batch of one.
#[derive(Debug)]
pub(crate) struct PendingBatch {
    /// The log in whose order the commit is handled.
    pub(crate) log: Option<LogId>,
    pub(crate) publishes: Vec<PendingPublish>,
    /// The entries in the order of the publishers, which end after the delivery.
    pub(crate) tickets: Vec<WriteTicket>,
    pub(crate) visibility: Visibility,
    /// The position of the records, followed by that of their copy in a spool.
    pub(crate) result: Result<Committed, SubmitError>,
}

impl PendingBatch {
    pub(crate) fn new(publishes: Vec<PendingPublish>) -> Self {
        let log = publishes[0].record.log();
        let result = Ok(Committed::default());
        Self { log, publishes, tickets: Vec::new(), visibility: Visibility::AtCommit, result }
    }

    /// Returns the results of the appends, which are empty if the write has failed.
    pub(crate) fn appended(&self) -> &[Appended] {
        self.result.as_ref().map_or(&[], |committed| &committed.appended)
    }

    /// Gives each publish the offsets of its record and of its queue references.
    pub(crate) fn assign_offsets(&mut self) {
        // There are no offsets if the write has failed, or has no record.
        let Ok(Committed { appended }) = &self.result else { return };
        let Some(stored) = appended.first() else { return };
        // The queues refer to the spool copy, if there is one.
        let queued = appended.last().unwrap_or(stored);

        let mut queue_offsets = queued.queue_offsets.iter();
        for (publish, index) in self.publishes.iter_mut().zip(0..) {
            publish.record.commit(stored.base + index);
            let Some(queues) = &mut publish.queues else { continue };
            queues.copy.commit(queued.base + index);
            for (target, offset) in queues.durable.iter_mut().zip(&mut queue_offsets) {
                target.offset = *offset;
            }
        }
    }
}

/// The batch that a worker is collecting. It holds no memory while it is empty.
#[derive(Debug, Default)]
pub(crate) struct PublishBatch {
    /// The driver will end the batch. Otherwise each publish is submitted at once.
    pub(crate) is_open: bool,
    /// Adjacent publishes of a connection share one ticket.
    pub(crate) tickets: Vec<WriteTicket>,
    publishes: Vec<PendingPublish>,
    records: Vec<StoredRecord>,
    /// The unused part of the allocation that the encoded records share.
    block: BytesMut,
    bytes: usize,
    queue_entries: usize,
    /// The subject of the newest record in dotted form.
    dotted: BytesMut,
    /// The length and the bytes of the previous batch, which size the allocations of this one.
    previous_len: usize,
    previous_bytes: usize,
}

impl PublishBatch {
    /// Returns the newest publish.
    pub(crate) fn last(&self) -> Option<&PendingPublish> {
        self.publishes.last()
    }

    /// Returns `true` if the batch must be submitted now.
    pub(crate) fn is_due(&self) -> bool {
        !self.is_open
            || self.publishes.len() >= PUBLISHES_MAX
            || self.bytes >= BYTES_MAX
            || self.queue_entries >= QUEUE_ENTRIES_MAX
    }

    /// Adds a publish. The batch must be empty or be for the same log.
    #[inline]
    pub(crate) fn push(&mut self, publish: PendingPublish) {
        debug_assert!(self.last().is_none_or(|last| last.record == publish.record));
        // At the first publish, reserve room for a batch as large as the previous one.
        if self.publishes.is_empty() {
            self.publishes.reserve_exact(self.previous_len.next_power_of_two());
            self.records.reserve_exact(self.previous_len.next_power_of_two());
        }

        let Message { address, record, .. } = &*publish.message;
        let subject = publish.message.subject().cloned().unwrap_or_default();
        // `dotted` caches the text of the last subject. Render it only if the subject changes.
        if self.records.last().is_none_or(|last| last.subject != subject) {
            self.dotted.clear();
            render::dotted::write(&subject, &mut self.dotted);
        }

        // If the stream itself answers the request, the record is stored without its reply inbox.
        let is_answered = publish.ack == AckKind::Position && publish.route.answers_requests();
        let record = &stored_record(record, is_answered);
        // Records are encoded into a shared block, which is sized for the expected batch.
        let block_bytes = self.previous_bytes.max(self.bytes).min(BYTES_MAX);
        let tail =
            storage::record::encode_in(&mut self.block, block_bytes, &self.dotted, address, record);

        self.bytes += tail.len();
        if let Some(queues) = &publish.queues {
            self.queue_entries += queues.durable.len() + queues.transient.len();
        }
        self.records.push(StoredRecord { subject, timestamp_ms: record.timestamp_ms, tail });
        self.publishes.push(publish);
    }

    /// Takes the collected publishes, of which there must be at least one, and their records.
    pub(crate) fn take(&mut self) -> (PendingBatch, Vec<StoredRecord>) {
        let next = Self {
            is_open: self.is_open,
            previous_len: self.publishes.len(),
            previous_bytes: self.bytes,
            ..Self::default()
        };
        let Self { publishes, tickets, records, .. } = std::mem::replace(self, next);
        (PendingBatch { tickets, ..PendingBatch::new(publishes) }, records)
    }
}
