//! Appends transactional batches and markers on behalf of a coordinator (ADR 76).
//!
//! A batch is admitted and submitted under the broker lock, and so is a marker. A batch therefore
//! cannot follow the marker of its own transaction.
//!
//! A marker is the record that commits or aborts a transaction in one log. Transactional records
//! are withheld from subscribers, sessions and queues, and released to them after the commit. A
//! stored cursor keeps the first withheld offset of a log across restarts.
//!
//! A partition is sealed during the last part of its move to another shard, so that requests for it
//! wait. It is frozen once it takes no more writes.

use std::sync::Arc;

use broker_api::{
    AppendTransaction, Consumption, ProducerDetails, Reply, RequestError, StreamRef,
    TransactionPart,
};
use bytes::Bytes;
use catalog::Stream;
use model::subject::Subject;
use storage::batch::TransactionOutcome;
use storage::{BatchKind, LogId, Op, Producer, ProducerStatus, SubmitError, WriteMode, batch};

use super::builder::{BatchPlacement, WriteBuilder};
use crate::broker::borrow::TransactionHandler;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::coordinators::{CoordinatorEvent, PendingEnd};
use crate::publish::pending::{AppendRole, PendingAppend};
use crate::request_context::RequestContext;
use crate::routing::target::{LOG_DEFAULT_MODE, subject_of_stream};
use crate::sessions::SessionEvent;
use crate::sharding::relay::transactions::RemoteAppend;
use crate::sharding::shards::seals::Seal;
use crate::streams::StreamEvent;
use crate::streams::registry::stream_name;
use crate::streams::transactions::{WithheldLog, cursor_op, stored_cursors};

/// Maximum number of rows of a decision that can use the reserve of a full disk. An abort has one.
const RESERVE_ROWS_MAX: usize = 32;
/// The size with which a marker wakes readers. It can make any number of bytes readable.
const MARKER_READABLE_BYTES: usize = 1 << 30;

/// The transaction of a batch, and its stream and partition.
pub(super) struct TransactionTarget {
    pub(super) transaction: AppendTransaction,
    pub(super) stream: StreamRef,
    pub(super) partition: u32,
}

/// Returns the commit or abort marker of a transaction, and the producer that it is appended for.
fn marker_of(end: &PendingEnd, unix_ms: i64) -> (Bytes, Producer) {
    const NO_SEQUENCE: i32 = -1;
    let (kind, outcome) = match end.is_commit {
        true => (BatchKind::Commit, TransactionOutcome::Commit),
        false => (BatchKind::Abort, TransactionOutcome::Abort),
    };
    let id = end.producer_id;
    let epoch = end.epoch;
    let producer = Producer { id, epoch, first_sequence: NO_SEQUENCE, count: 1, kind };
    (batch::marker(id, epoch, outcome, unix_ms), producer)
}

/// Submits the append of a marker to a log on this shard. No queue gets a reference to it.
pub(crate) fn submit_marker(
    cx: &RequestContext<'_>,
    log: LogId,
    subject: Subject,
    marker: Bytes,
    producer: Producer,
) {
    let no_receivers = Arc::default();
    let mut pending = PendingAppend::new(log, subject, marker, no_receivers);
    pending.role = AppendRole::Marker(producer.id);
    let placement = BatchPlacement { producer: Some(producer), ..Default::default() };
    let queued_records = 0..0;

    let mut write = WriteBuilder::new(None, LOG_DEFAULT_MODE);
    write.push_batch(cx, pending, queued_records, Some(placement));
    write.submit(cx.shared, cx.worker_of(log));
}

impl TenantHandle {
    /// Records the result of the write of a transactional batch or of a marker. It then schedules
    /// the release of the log's withheld records, and wakes its readers if the log has grown.
    pub(super) fn on_transactional_append(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingAppend,
    ) {
        let last_new_offset =
            pending.appended().filter(|appended| !appended.duplicate).map(|appended| appended.last);
        let mut state = self.broker.lock();
        if let Some(last) = last_new_offset {
            state.delivery_handler().on_committed(cx, pending.log, last);
        }

        if let AppendRole::Marker(producer_id) = pending.role {
            // Treat the marker as written also if its log has been deleted.
            let is_done = matches!(pending.result, Ok(_) | Err(SubmitError::NoLog(_)));
            state.transaction_handler().on_marker_written(
                cx,
                producer_id,
                is_done.then_some(pending.log),
            );
        } else if let Some(withheld) = state.transactions.logs.get_mut(&pending.log) {
            debug_assert!(withheld.in_flight > 0, "a batch is counted when it is submitted");
            withheld.in_flight -= 1;
            // The write includes the cursor at the first withheld offset, unless that is stored.
            withheld.has_cursor |= pending.result.is_ok();
            if let Some(last) = last_new_offset {
                withheld.offsets.end = withheld.offsets.end.max(last + 1);
            }
        }
        state.transaction_handler().schedule_release(cx, pending.log);
        drop(state);

        if last_new_offset.is_some() {
            let bytes = if pending.role == AppendRole::Withheld {
                pending.batch.len()
            } else {
                MARKER_READABLE_BYTES
            };
            self.read_handler().wake_readers(cx, pending.log, bytes);
        }
    }
}

impl TransactionHandler<'_> {
    /// Submits a transactional batch, if its coordinator admits it.
    pub(super) fn append_transactional(
        &mut self,
        cx: &mut RequestContext<'_>,
        target: Option<TransactionTarget>,
        producer: &Producer,
        pending: PendingAppend,
        placement: BatchPlacement,
    ) {
        let log = pending.log;
        let admitted = match self.remote_append_error(cx, log) {
            Some(error) => Err(Box::new(Reply::Error(error))),
            None => self.admit_batch(cx, pending.reply_to, target, producer),
        };
        if let Err(reply) = admitted {
            add(&cx.counters().publishes_rejected, 1);
            return cx.reply(pending.reply_to, *reply);
        }

        let subject = &pending.subject;
        let logs = self.transactions.producers.entry(producer.id).or_default();
        logs.entry(log).or_insert_with(|| subject.clone());
        // A log with a relay stands for a partition on another shard.
        if self.relays.ends.contains_key(&log) {
            let PendingAppend { reply_to, subject, batch, .. } = pending;
            let append = RemoteAppend { reply_to, log, subject, batch, producer: *producer };
            return self.append_remotely(cx, append);
        }

        // Start withholding the log's transactional records from subscribers and queues. The range
        // of withheld offsets is empty until this batch is stored.
        if !self.transactions.logs.contains_key(&log) {
            let handled = self.commits.handled(cx.engine(), log);
            let has_cursor = false;
            self.withhold(log, subject.clone(), handled..handled, has_cursor);
        }

        let mut write = WriteBuilder::new(None, LOG_DEFAULT_MODE);
        let pending = PendingAppend { role: AppendRole::Withheld, ..pending };
        // No record gets a queue reference before its release, so the range is empty.
        write.push_batch(cx, pending, 0..0, Some(placement));
        if let Some(withheld) = self.transactions.logs.get_mut(&log) {
            withheld.in_flight += 1;
            // Store the first withheld offset, so that the release can continue after a restart.
            if !withheld.has_cursor {
                write.ops.push(cursor_op(log, Some(withheld.offsets.start)));
            }
        }
        write.submit(cx.shared, cx.worker_of(log));
    }

    /// Checks that the stream and the coordinator accept a batch. The error is the reply to send.
    fn admit_batch(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        target: Option<TransactionTarget>,
        producer: &Producer,
    ) -> Result<(), Box<Reply>> {
        let invalid = |reason| Reply::Error(RequestError::InvalidRecord(reason));
        let TransactionTarget { transaction, stream, partition } =
            target.ok_or_else(|| invalid("a transactional batch needs a transactional id"))?;
        let stream = stream_name(self.catalog, &stream).and_then(|name| self.catalog.stream(name));
        let Some(stream) = stream.filter(|stream| supports_transactions(stream)) else {
            return Err(Box::new(invalid(
                "transactions need a stream without a subject transform, a limit on the number of \
                 records, discard=new or retention by consumption",
            )));
        };
        let name = stream.name.clone();

        let available = self.admission().available_memory(cx, reply_to.conn);
        self.coordinators.set_available_memory(available);
        let part = TransactionPart {
            producer_id: producer.id,
            epoch: producer.epoch,
            stream: &name,
            partition,
        };
        self.coordinators.admit_batch(cx, self.timers, &transaction, part)
    }

    /// Keeps the records of a log from its sessions, from the start of `offsets` on.
    fn withhold(
        &mut self,
        log: LogId,
        subject: Subject,
        offsets: std::ops::Range<u64>,
        has_cursor: bool,
    ) {
        self.commits.hold(log, offsets.start);
        self.commits.set_unordered(log, u64::MAX);
        let withheld =
            WithheldLog { subject, offsets, in_flight: 0, has_cursor, is_releasing: false };
        self.transactions.logs.insert(log, withheld);
    }

    /// Continues the end of a transaction: first its decision is stored, and then a commit or abort
    /// marker in each of its logs. `is_ready` is `false` after a failed write, and `end` is then
    /// kept for a retry.
    pub(crate) fn end_transaction(
        &mut self,
        cx: &mut RequestContext<'_>,
        end: Box<PendingEnd>,
        is_ready: bool,
    ) {
        if !is_ready {
            return self.transactions.failed.push(*end);
        }

        // Store the decision first. This function is called again when that write has completed.
        let is_decision_stored = end.ops.is_empty();
        if !is_decision_stored {
            self.store_decision(cx, end);
            return;
        }

        let Some(logs) = self.transactions.producers.get(&end.producer_id) else {
            // No log is left that needs a marker.
            self.complete_transaction(cx, &end);
            return;
        };

        // The copy of a frozen partition would miss the marker. The end of the seal tries again.
        if logs.keys().any(|log| cx.shared.shards.seals.get(*log) == Some(Seal::Frozen)) {
            return self.transactions.failed.push(*end);
        }

        let (marker, producer) = marker_of(&end, cx.now.unix_ms);
        let awaited_markers = logs.len();
        for (log, subject) in logs.clone() {
            let batch = marker.clone();
            let is_on_other_shard = self.relays.ends.contains_key(&log);
            if is_on_other_shard {
                let reply_to = ReplyTo::NOBODY;
                self.append_remotely(cx, RemoteAppend { reply_to, log, subject, batch, producer });
            } else {
                submit_marker(cx, log, subject, batch, producer);
            }
        }
        self.transactions.ending.insert(producer.id, (*end, awaited_markers));
    }

    /// Submits the rows that record whether a transaction commits or aborts.
    fn store_decision(&self, cx: &mut RequestContext<'_>, mut end: Box<PendingEnd>) {
        // Let a small decision use the reserve of a full disk. An open transaction stops
        // retention, so space may be freed only after its end.
        let uses_reserve = end.ops.len() <= RESERVE_ROWS_MAX
            && self.transactions.producers.contains_key(&end.producer_id);
        let reserve = uses_reserve.then_some(Op::UseReserve);
        let ops = reserve.into_iter().chain(end.ops.iter().cloned()).collect();
        cx.submit(ops, WriteMode::Durable, cx.worker, move |result| {
            if result.is_ok() {
                end.ops.clear();
            }
            CoordinatorEvent::End { end, is_ready: result.is_ok() }
        });
    }

    /// Reports a transaction whose decision and markers are stored to its coordinator.
    fn complete_transaction(&mut self, cx: &mut RequestContext<'_>, end: &PendingEnd) {
        if let Some(name) = self.coordinators.changelog_of(end)
            && !end.records.is_empty()
        {
            self.append_changes(cx, None, name.as_bytes(), &end.records);
        }

        if end.is_commit {
            add(&cx.counters().transactions_committed, 1);
        } else {
            add(&cx.counters().transactions_aborted, 1);
        }
        self.coordinators.on_transaction_ended(cx, self.timers, end);
    }

    /// Counts the completed write of a marker. `done` is its log, unless the write has failed.
    /// The result is ignored unless the producer's transaction is ending.
    pub(crate) fn on_marker_written(
        &mut self,
        cx: &mut RequestContext<'_>,
        producer_id: i64,
        done: Option<LogId>,
    ) {
        let transactions = &mut *self.transactions;
        let Some(logs) = transactions.producers.get_mut(&producer_id) else { return };
        if let Some(log) = done {
            logs.remove(&log);
        }
        let is_complete = logs.is_empty();

        let Some((_, writes)) = transactions.ending.get_mut(&producer_id) else { return };
        debug_assert!(*writes > 0, "the entry is removed with the result of its last marker");
        *writes -= 1;
        if *writes == 0
            && let Some((end, _)) = transactions.ending.remove(&producer_id)
        {
            if is_complete {
                transactions.producers.remove(&producer_id);
            }
            // This completes the transaction, or keeps it for a retry if a marker has failed.
            self.end_transaction(cx, Box::new(end), is_complete);
        }
    }

    /// Repeats the ends and the releases that have failed. It is called once per maintenance tick.
    pub(crate) fn retry_transactions(&mut self, cx: &mut RequestContext<'_>) {
        for end in std::mem::take(&mut self.transactions.failed) {
            let is_ready = true;
            self.end_transaction(cx, Box::new(end), is_ready);
        }
        for log in self.transactions.logs.keys().copied().collect::<Vec<_>>() {
            self.schedule_release(cx, log);
        }
    }

    /// Restores the withheld records, and reports the open transactions to the coordinators. The
    /// first maintenance tick continues the releases.
    pub(crate) fn restore_transactions(&mut self, cx: &RequestContext<'_>) {
        // Each log with withheld records has a stored cursor at the first of them.
        let cursors = stored_cursors(cx.engine());
        let has_withheld =
            |stream: &&Stream| stream.logs.iter().any(|log| cursors.contains_key(&LogId(*log)));
        let streams: Vec<Stream> = match cursors.is_empty() {
            true => Vec::new(),
            false => self.catalog.streams().filter(has_withheld).cloned().collect(),
        };

        for stream in streams {
            let subject = subject_of_stream(&stream.name, Some(&stream)).unwrap_or_default();
            for (partition, log) in (0..).zip(stream.logs.iter().map(|log| LogId(*log))) {
                let (Some(&first_withheld), Some(bounds)) =
                    (cursors.get(&log), cx.engine().bounds(log))
                else {
                    // The partition has no withheld records, or is not stored here.
                    continue;
                };
                // `bounds.end` stops at the first open transaction, so add the records after it.
                let end = bounds.end + bounds.unstable;
                self.commits.advance(log, end.saturating_sub(1));
                let has_cursor = true;
                self.withhold(
                    log,
                    subject.clone(),
                    first_withheld..end.max(first_withheld),
                    has_cursor,
                );

                self.restore_open_transactions(cx, &stream, partition, log, &subject);
            }
        }

        self.coordinators.start(cx.now.instant, self.timers);
    }

    /// Notes the transactions that are open in a partition, and reports them to the coordinators.
    fn restore_open_transactions(
        &mut self,
        cx: &RequestContext<'_>,
        stream: &Stream,
        partition: u32,
        log: LogId,
        subject: &Subject,
    ) {
        let producers = cx.engine().producers(log).into_iter();
        let in_transaction = producers.filter(|producer| producer.transaction_start.is_some());
        for ProducerStatus { id, epoch, .. } in in_transaction {
            self.transactions.producers.entry(id).or_default().insert(log, subject.clone());
            let part = TransactionPart { producer_id: id, epoch, stream: &stream.name, partition };
            self.coordinators.restore_transaction(part);
        }
    }

    /// Schedules the delivery of a log's withheld records whose transactions have ended. It stops
    /// withholding if no record is left.
    fn schedule_release(&mut self, cx: &RequestContext<'_>, log: LogId) {
        // There is nothing to release if a marker was written to a log without withheld records.
        let Some(withheld) = self.transactions.logs.get_mut(&log) else { return };
        if withheld.is_releasing {
            // `finish_release` schedules the next step.
            return;
        }

        let first_withheld = withheld.offsets.start;
        let bounds = cx.engine().bounds(log);
        if let Some(bounds) = bounds
            && !withheld.offsets.is_empty()
        {
            // The bounds end where the first open transaction starts.
            let has_ended_transaction = bounds.end > first_withheld;
            if has_ended_transaction {
                withheld.is_releasing = true;
                cx.post(cx.worker_of(log), StreamEvent::Release(log));
            }
            return;
        }

        // All records are released, or the log has been deleted. A batch that is still being
        // written calls this again when it completes.
        if withheld.in_flight > 0 {
            return;
        }
        if !withheld.offsets.is_empty() {
            tracing::warn!(
                subject = %String::from_utf8_lossy(withheld.subject.as_bytes()),
                offsets = ?withheld.offsets,
                "a stream was deleted during a transaction; subscribers and queues do not get \
                 the transactional records at these offsets, even if they were committed"
            );
        }
        self.stop_withholding(cx, log, first_withheld);
    }

    /// Ends the withholding of a log's records, and continues everything that has waited for that.
    fn stop_withholding(&mut self, cx: &RequestContext<'_>, log: LogId, first_withheld: u64) {
        self.transactions.logs.remove(&log);
        cx.submit_detached(vec![cursor_op(log, None)], WriteMode::Async);

        // Let the cursors of sessions pass the withheld offsets.
        self.commits.release(log, first_withheld);
        // Make sessions read the records up to the present end from the log themselves.
        self.commits.set_unordered(log, self.commits.end(log));
        self.resume_parked(cx);
    }

    /// Ends a step that has failed. The next maintenance tick repeats it.
    pub(super) fn suspend_release(&mut self, log: LogId) {
        self.transactions.logs.entry(log).and_modify(|withheld| withheld.is_releasing = false);
    }

    /// Ends a step that has released the records below `next`.
    pub(super) fn finish_release(&mut self, cx: &RequestContext<'_>, log: LogId, next: u64) {
        let Some(withheld) = self.transactions.logs.get_mut(&log) else {
            debug_assert!(false, "a log stays withheld while a step of its release runs");
            return;
        };

        withheld.is_releasing = false;
        // Advance the offset at which sessions stop reading.
        self.commits.release(log, withheld.offsets.start);
        withheld.offsets.start = withheld.offsets.start.max(next);
        self.commits.hold(log, withheld.offsets.start);

        if !withheld.offsets.is_empty() || withheld.in_flight > 0 {
            cx.submit_detached(
                vec![cursor_op(log, Some(withheld.offsets.start))],
                WriteMode::Async,
            );
        }
        self.resume_parked(cx);
        self.schedule_release(cx, log);
    }

    /// Continues the sessions that have read up to a withheld record.
    fn resume_parked(&mut self, cx: &RequestContext<'_>) {
        self.sessions.take_parked().for_each(|id| cx.post(cx.worker, SessionEvent::Resume(id)));
    }
}

/// Returns `false` if aborted records or markers could displace committed records or never be
/// removed, or if a release could not tell the published subject. No limit can reject a marker, so a
/// stream that discards new records would have to delete an old one for it.
fn supports_transactions(stream: &Stream) -> bool {
    stream.options.transform.is_none()
        && stream.options.consumption == Consumption::Limits
        && stream.retention.max_per_subject.is_none()
        && stream.retention.max_records.is_none()
        && !stream.retention.discard_new
}

/// Describes the producers of a log.
pub(crate) fn producer_details(cx: &RequestContext<'_>, log: LogId) -> Vec<ProducerDetails> {
    let clock_offset_ms = cx.now.unix_ms.saturating_sub(cx.engine().clock_ms());
    let details = |status: ProducerStatus| {
        let ProducerStatus { id, epoch, last_sequence, transaction_start, written_ms } = status;
        let written_ms = written_ms.saturating_add(clock_offset_ms);
        ProducerDetails { id, epoch, last_sequence, transaction_start, written_ms }
    };
    cx.engine().producers(log).into_iter().map(details).collect()
}
