//! The publishes that a worker collects during one event-loop iteration and stores with one write
//! (ADR 48).
//!
//! A batch holds only publishes whose write is a single record for the same log, which is a stream's
//! or a spool. The engine has no reason to accept one of them and reject another. Its commit is one
//! event.

use std::sync::Arc;

use broker_api::{AckLevel, ConnId, Message};
use bytes::BytesMut;
use model::subject::Subject;
use storage::{Committed, LogId, StoredRecord, SubmitError};

use crate::context::ids::SessionId;
use crate::context::message::stored_record;
use crate::context::sink::ReplyTo;
use crate::publish::order::WriteTicket;
use crate::publish::pending::{PendingPublish, PublishOptions};
use crate::publish::reorder::SlotId;
use crate::queues::dispatch::QueueTarget;
use crate::routing::router::Route;

/// The number of publishes at which a batch is submitted.
const PUBLISHES_MAX: usize = 256;
/// The size of the encoded records at which a batch is submitted, in bytes. The worker writes no
/// output while it handles the commit of a batch.
const BYTES_MAX: usize = 64 * 1024;

/// A publish in a batch. It is the part of a [`PendingPublish`] that such a publish needs.
#[derive(Debug)]
pub(crate) struct BatchedPublish {
    pub(crate) reply_to: ReplyTo,
    pub(crate) message: Arc<Message>,
    pub(crate) route: Arc<Route>,
    /// The publisher's session, if the route includes sessions.
    pub(crate) session: Option<SessionId>,
    /// The entry in the publisher's order. Adjacent publishes of a connection share one, which the
    /// last of them has.
    pub(crate) ticket: Option<WriteTicket>,
    /// [`PublishOptions::sequence`], if the publish blocks when its write fails.
    pub(crate) retry_sequence: Option<u64>,
    /// See [`PendingPublish::reports_position`].
    pub(crate) reports_position: bool,
    /// The queues that get a reference to the record. Only a record in a spool has any.
    pub(crate) queues: Vec<QueueTarget>,
    /// See [`PendingPublish::reorder_slot`].
    pub(crate) reorder_slot: Option<SlotId>,
    /// See [`PendingPublish::report_queue_drops`].
    pub(crate) report_queue_drops: bool,
}

impl BatchedPublish {
    /// Converts the publish to one that had its own write with this result.
    pub(crate) fn into_pending(
        self,
        log: LogId,
        result: Result<Committed, SubmitError>,
    ) -> Box<PendingPublish> {
        let options = self.retry_sequence.map(|sequence| PublishOptions {
            ack_level: if self.reports_position { AckLevel::Captured } else { AckLevel::Stored },
            block_when_full: true,
            report_queue_drops: self.report_queue_drops,
            sequence,
            ..PublishOptions::default()
        });
        Box::new(PendingPublish {
            reply_to: Some(self.reply_to),
            session: self.session,
            durable: self.queues,
            report_queue_drops: self.report_queue_drops,
            log,
            reorder_slot: self.reorder_slot,
            ticket: self.ticket,
            delivered: false,
            reports_position: self.reports_position,
            options,
            result,
            ..PendingPublish::unstored(self.message, self.route, Vec::new())
        })
    }
}

/// A batch whose write was submitted.
#[derive(Debug)]
pub(crate) struct PendingBatch {
    pub(crate) log: LogId,
    pub(crate) publishes: Vec<BatchedPublish>,
    /// The offsets of the records and of their references, in the order of the publishes.
    pub(crate) result: Result<Committed, SubmitError>,
}

/// The batch that a worker is collecting. It holds no memory while it is empty.
#[derive(Debug, Default)]
pub(crate) struct PublishBatch {
    /// The driver will end the batch. Otherwise each publish is submitted at once.
    pub(crate) is_open: bool,
    log: Option<LogId>,
    publishes: Vec<BatchedPublish>,
    records: Vec<StoredRecord>,
    /// The unused part of the allocation that the encoded records share.
    block: BytesMut,
    bytes: usize,
    /// The length and the bytes of the previous batch, which size the allocations of this one.
    previous: (usize, usize),
}

impl PublishBatch {
    /// Returns the log of the collected publishes, or `None` if there are none.
    pub(crate) fn log(&self) -> Option<LogId> {
        self.log
    }

    /// Returns `true` if the batch must be submitted now.
    pub(crate) fn is_due(&self) -> bool {
        !self.is_open || self.publishes.len() >= PUBLISHES_MAX || self.bytes >= BYTES_MAX
    }

    /// Returns the newest publish if it is from this connection.
    pub(crate) fn last_of(&mut self, conn: ConnId) -> Option<&mut BatchedPublish> {
        self.publishes.last_mut().filter(|last| last.reply_to.conn == conn)
    }

    /// Adds a publish to `subject`. The batch must be empty or be for the same log.
    pub(crate) fn push(&mut self, log: LogId, subject: Subject, publish: BatchedPublish) {
        debug_assert!(self.log.is_none_or(|own| own == log), "a batch has one log");
        if self.log.replace(log).is_none() {
            self.publishes.reserve_exact(self.previous.0);
            self.records.reserve_exact(self.previous.0);
        }
        let Message { address, record, .. } = &*publish.message;
        let record =
            &stored_record(record, publish.reports_position && publish.route.answers_requests());
        let block_bytes = self.previous.1.max(self.bytes).min(BYTES_MAX);
        let tail = storage::record::encode_in(&mut self.block, block_bytes, address, record);
        self.bytes += tail.len();
        self.records.push(StoredRecord { subject, timestamp_ms: record.timestamp_ms, tail });
        self.publishes.push(publish);
    }

    /// Takes the collected publishes and their records.
    pub(crate) fn take(&mut self) -> (Vec<BatchedPublish>, Vec<StoredRecord>) {
        let previous = (self.publishes.len(), self.bytes);
        let next = Self { is_open: self.is_open, previous, ..Self::default() };
        let Self { publishes, records, .. } = std::mem::replace(self, next);
        (publishes, records)
    }
}
