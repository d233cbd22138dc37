//! Carries transactional batches and markers from the home to partitions on other shards.
//!
//! Both are sent under the broker lock and submitted in the order of their arrival, so a batch cannot
//! follow the marker of its own transaction. The partition withholds nothing itself, because the
//! relay reads only committed records below the last stable offset.
//!
//! A transaction that was open when its partition left the home is also open in the relay log. That
//! log gets the marker after the partition, and releases the records from before the move. Until
//! then, it tells the next coordinator that the transaction is open, so this needs no row.
//!
//! The home is the shard with the tenant's catalog, sessions and queues. A relay log is the home's
//! buffer for the records of a partition on another shard. A marker is the record that commits or
//! aborts a transaction in one log.

use broker_api::{Reply, RequestError, TransactionPart};
use bytes::Bytes;
use model::subject::Subject;
use storage::batch::BatchHeader;
use storage::{Append, BatchKind, Body, Committed, LogId, Op, Producer, WriteMode};

use super::lifecycle::RemoteTransaction;
use crate::broker::borrow::TransactionHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::publish::transaction::submit_marker;
use crate::context::metrics::add;
use crate::context::tables::write_error;
use crate::context::{Context, EventContext};
use crate::publish::pending_relay::{HostedAppend, RelayEvent};
use crate::request_context::RequestContext;
use crate::routing::target::subject_of_stream;
use crate::sharding::relay::Relays;
use crate::sharding::relay::rows::transaction_op;
use crate::sharding::relay::transactions::{NextAction, RemoteAppend};
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::relay_message::RelayMessage;

/// The size with which a marker wakes readers. It can make any number of bytes readable.
const MARKER_READABLE_BYTES: usize = 1 << 30;

impl TransactionHandler<'_> {
    /// Returns the error for a transactional batch to a relay log that cannot be sent now.
    pub(crate) fn remote_append_error(
        &self,
        cx: &RequestContext<'_>,
        log: LogId,
    ) -> Option<RequestError> {
        let end = self.relays.ends.get(&log)?;
        if cx.shared.shards.channel(end.peer).is_none() {
            return Some(RequestError::ShardUnavailable);
        }
        self.relays.transactions.is_full().then_some(RequestError::ResourceExhausted)
    }

    /// Sends an admitted batch or a marker to its partition. Its result arrives in a later event.
    pub(crate) fn append_remotely(&mut self, cx: &RequestContext<'_>, append: RemoteAppend) {
        let log = append.log;
        let Producer { id, epoch, .. } = append.producer;
        match self.relays.transactions.push(append) {
            NextAction::Send(append) => self.send_append(cx, append),
            NextAction::Wait => {}
            NextAction::StoreRow => {
                let ops = vec![transaction_op(log, id, Some(epoch))];
                cx.submit(ops, WriteMode::Durable, cx.worker, move |result| {
                    RelayEvent::TransactionStored(
                        log,
                        id,
                        result.err().map(|error| write_error(&error)),
                    )
                });
            }
        }
    }

    /// Sends the appends that have waited for the row of their transaction.
    pub(super) fn on_transaction_stored(
        &mut self,
        cx: &mut RequestContext<'_>,
        key: (LogId, i64),
        error: Option<RequestError>,
    ) {
        for append in self.relays.transactions.on_row_written(key, error.is_none()) {
            match &error {
                None => self.send_append(cx, append),
                Some(error) => self.finish_remote_append(cx, &append, Reply::Error(error.clone())),
            }
        }
    }

    /// Sends an append to the shard of its partition. A failure follows as `RelayEvent::NotSent`.
    fn send_append(&mut self, cx: &RequestContext<'_>, append: RemoteAppend) {
        let log = append.log;
        let shards = &cx.shared.shards;
        let channel = match self.relays.ends.get(&log) {
            None => Err(RequestError::NotFound),
            // Do not send while the partition moves, because its old shard would report a deleted
            // stream.
            Some(_) if shards.seals.is_paused(log) => Err(RequestError::ShardUnavailable),
            Some(end) => shards.channel(end.peer).ok_or(RequestError::ShardUnavailable),
        };
        let channel = match channel {
            Ok(channel) => channel,
            Err(error) => return cx.post(cx.worker, RelayEvent::NotSent(Box::new(append), error)),
        };

        let subject = append.subject.clone();
        let batch = append.batch.clone();
        let is_commit = append.producer.kind == BatchKind::Commit;
        let id = self.relays.transactions.begin_send(channel, append);
        let message = RelayMessage::Append { id, log: log.0, subject, batch, is_commit };
        let is_sent = shards.send(channel, message);
        if !is_sent && let Some(append) = self.relays.transactions.take_sent(id) {
            let error = RequestError::ShardUnavailable;
            cx.post(cx.worker, RelayEvent::NotSent(Box::new(append), error));
        }
    }

    pub(super) fn on_remote_appended(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        reply: Reply,
    ) {
        if let Some(append) = self.relays.transactions.take_sent(id) {
            self.finish_remote_append(cx, &append, reply);
        }
    }

    /// Fails the appends whose answers are lost with a channel. Markers are repeated later.
    pub(super) fn fail_remote_appends(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
    ) {
        for id in self.relays.transactions.sent_on(channel) {
            self.on_remote_appended(cx, id, Reply::Error(RequestError::UnknownOutcome));
        }
    }

    /// Answers the producer of a batch, or continues the end of a marker's transaction.
    pub(super) fn finish_remote_append(
        &mut self,
        cx: &mut RequestContext<'_>,
        append: &RemoteAppend,
        reply: Reply,
    ) {
        let log = append.log;
        let id = append.producer.id;
        if !append.producer.kind.is_marker() {
            if matches!(reply, Reply::Error(_)) {
                add(&cx.counters().publishes_rejected, 1);
            }
            return cx.reply(append.reply_to, reply);
        }

        // A partition that has been deleted needs no marker.
        let is_done = matches!(reply, Reply::Appended(_) | Reply::Error(RequestError::NotFound));
        if is_done && self.relays.transactions.close(log, id) {
            // If a crash keeps the row, the marker is repeated as a duplicate.
            cx.submit_detached(vec![transaction_op(log, id, None)], WriteMode::Async);
        }

        if is_done && self.is_open_in_relay_log(cx, log, id) {
            // The result of this write continues the end of the transaction.
            submit_marker(cx, log, append.subject.clone(), append.batch.clone(), append.producer);
        } else {
            self.on_marker_written(cx, id, is_done.then_some(log));
        }
    }

    /// Returns `true` if a producer's transaction wrote to a partition before that left the home.
    fn is_open_in_relay_log(&self, cx: &RequestContext<'_>, log: LogId, producer_id: i64) -> bool {
        if !self.transactions.logs.contains_key(&log) {
            return false;
        }
        let mut producers = cx.engine().producers(log).into_iter();
        producers.any(|producer| producer.id == producer_id && producer.transaction_start.is_some())
    }

    /// Reports the transactions that can be open on other shards to the coordinators.
    pub(crate) fn restore_remote_transactions(&mut self, open: &[RemoteTransaction]) {
        if open.is_empty() {
            return;
        }

        for stream in self.catalog.streams().filter(|stream| !stream.shards.is_empty()) {
            for (partition, log) in (0..).zip(stream.logs.iter().map(|log| LogId(*log))) {
                // The rows are sorted by their logs.
                let first = open.partition_point(|row| row.log < log);
                let rows = open[first..].iter().take_while(|row| row.log == log);
                for &RemoteTransaction { producer_id, epoch, .. } in rows {
                    let subject = subject_of_stream(&stream.name, Some(stream)).unwrap_or_default();
                    let logs = self.transactions.producers.entry(producer_id).or_default();
                    logs.insert(log, subject);
                    self.relays.transactions.restore(log, producer_id);
                    let part =
                        TransactionPart { producer_id, epoch, stream: &stream.name, partition };
                    self.coordinators.restore_transaction(part);
                }
            }
        }
    }
}

/// On a partition, submits a batch or a marker that the home has sent under an id.
pub(super) fn append_for_home(
    relays: &Relays,
    cx: &RequestContext<'_>,
    channel: TenantChannel,
    id: u64,
    log: LogId,
    subject: Subject,
    bytes: Bytes,
    is_commit: bool,
) {
    let reject = |error| {
        let reply = Box::new(Reply::Error(error));
        cx.shared.shards.send(channel, RelayMessage::Appended { id, reply });
    };
    let Some(end) = relays.ends.get(&log) else {
        // An append can overtake the change of the catalog that completes a move to this shard.
        // After `NotFound`, the home would not repeat a marker.
        let is_arriving = cx.shared.shards.seals.is_paused(log);
        return reject(if is_arriving {
            RequestError::ShardUnavailable
        } else {
            RequestError::NotFound
        });
    };
    let Ok(header) = BatchHeader::decode(&bytes) else { return reject(RequestError::Corrupt) };
    let kind = match (header.is_control(), is_commit) {
        (false, _) => BatchKind::Transactional,
        (true, true) => BatchKind::Commit,
        (true, false) => BatchKind::Abort,
    };
    // Accept a marker even on a full disk, so that its transaction can end.
    if let Some(error) = cx.shared.resources.storage_error()
        && !kind.is_marker()
    {
        return reject(error);
    }

    let mut pending = Box::new(HostedAppend {
        channel,
        id,
        log,
        bytes: if kind.is_marker() { MARKER_READABLE_BYTES } else { bytes.len() },
        count: if kind.is_marker() { 0 } else { header.count as usize },
        append_time_ms: header.log_append_time().then_some(header.max_timestamp_ms),
        result: Ok(Committed::default()),
    });

    let producer = Some(Producer {
        id: header.producer_id,
        epoch: header.producer_epoch,
        first_sequence: header.base_sequence,
        count: header.count.cast_signed(),
        kind,
    });
    let body = Body::Batch { bytes, subject: subject.detached(), producer };
    let rules = if kind.is_marker() { None } else { end.rules.clone() };
    let append = Op::Append(Append { log, body, targets: Vec::new(), dedup_id: None, rules });
    cx.submit(vec![append], WriteMode::Durable, cx.shared.worker_of(log), move |result| {
        pending.result = result;
        RelayEvent::Appended(pending)
    });
}

impl TenantHandle {
    /// On a partition, answers the home and wakes the readers.
    pub(super) fn on_appended_for_home(
        &mut self,
        cx: &mut RequestContext<'_>,
        done: &HostedAppend,
    ) {
        let log_start = cx.engine().bounds(done.log).map_or(0, |bounds| bounds.first);
        let reply = Box::new(done.reply(log_start));
        cx.shared.shards.send(done.channel, RelayMessage::Appended { id: done.id, reply });

        let appended = done.result.as_ref().ok().and_then(|committed| committed.appended.first());
        if let Some(stored) = appended.filter(|appended| !appended.duplicate) {
            add(&cx.counters().stored, done.count);
            self.broker.lock().delivery_handler().on_committed(cx, done.log, stored.last);
            self.read_handler().wake_readers(cx, done.log, done.bytes);
        }
    }
}
