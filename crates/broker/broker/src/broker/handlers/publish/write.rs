//! Submits a write of messages in the order of its publisher (ADR 104).
//!
//! ```text
//! plan_message -> WriteBuilder -> submit_in_order -> engine -> on_written -> records and effect
//! ```
//!
//! A ticket stands for a write in flight. It keeps the later messages of the same publisher from
//! being delivered before those of the write.
//!
//! Such messages are held. They can be sent ahead of the publisher's next write if the tenant's
//! default worker delivers that write.

use broker_api::ConnId;
use storage::{Committed, LogId, SubmitError};

use super::bucket::BucketWrite;
use super::builder::WriteBuilder;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::event::{BrokerEvent, EventKind, OrderEvent};
use crate::publish::batch::PendingBatch;
use crate::publish::durability::Visibility;
use crate::publish::write::{PendingRecord, PendingWrite, WriteEffect};
use crate::request_context::RequestContext;
use crate::shared::SharedState;

impl WriteBuilder {
    /// Submits a write that has no place in a publisher's order. `worker` handles its result.
    pub(crate) fn submit(self, shared: &SharedState, worker: u16) {
        self.submit_after(shared, worker, Vec::new());
    }

    /// Returns a write without operations as one that has succeeded.
    pub(crate) fn without_storing(self) -> PendingWrite {
        debug_assert!(self.ops.is_empty(), "a write with operations must be submitted");
        PendingWrite::new(self.records, self.effect)
    }

    /// Returns the worker that delivers a record of `log`, if `worker` handles the write's result.
    fn worker_of(&self, shared: &SharedState, log: Option<LogId>, worker: u16) -> u16 {
        match (log, &self.effect) {
            (None, WriteEffect::Atomic(_)) => shared.default_worker(),
            (None, _) => worker,
            (Some(log), _) => shared.worker_of(log),
        }
    }

    /// Returns the delivering worker of each record of an atomic publish. For any other write the
    /// list is empty, because `worker` gets all records together with the result.
    #[inline]
    fn record_workers(&self, shared: &SharedState, worker: u16) -> Vec<u16> {
        if !matches!(self.effect, WriteEffect::Atomic(_)) {
            return Vec::new();
        }
        let logs = self.records.iter().map(|record| record.commit.log());
        logs.map(|log| self.worker_of(shared, log, worker)).collect()
    }

    /// Submits the write. Its result goes to `worker`. `earlier_deliveries` are waiting messages of
    /// the same publisher, which are posted just before that result to keep their order.
    fn submit_after(self, shared: &SharedState, worker: u16, earlier_deliveries: Vec<OrderEvent>) {
        add(&shared.counters.stored, self.stored);

        // Most writes cause only the event of their result, and need no sender for further ones.
        let record_workers = self.record_workers(shared, worker);
        let has_extra_events = !earlier_deliveries.is_empty() || !record_workers.is_empty();
        let sender = has_extra_events.then(|| (shared.events.clone(), shared.default_worker()));

        let bucket_write = BucketWrite::begin(shared, &self.records);
        let can_wait = bucket_write.is_some();
        let mut write = Box::new(PendingWrite::new(self.records, self.effect));
        // The engine calls this in commit order, so each worker gets its records in that order.
        let complete = move |result: Result<Committed, SubmitError>| {
            drop(bucket_write);
            write.complete(result);
            let Some((sender, default_worker)) = sender else { return EventKind::Written(write) };

            // Post each earlier message and each record of an atomic publish as an event of its
            // own, so that a worker can write its output in between.
            for event in earlier_deliveries {
                sender.post(default_worker, BrokerEvent(event.into()));
            }
            if write.result.is_ok() {
                let separate_records = write.records.drain(..record_workers.len());
                for (record, record_worker) in separate_records.zip(record_workers) {
                    let part = Box::new(PendingWrite::new(vec![record], WriteEffect::None));
                    sender.post(record_worker, BrokerEvent(EventKind::Written(part)));
                }
            }
            EventKind::Written(write)
        };

        if self.ops.is_empty() {
            shared.post(worker, complete(Ok(Committed::default())));
        } else {
            shared.submit_as(self.kind, self.ops, self.mode, worker, complete);
        }
        if can_wait && shared.bucket_streams.is_stopping() {
            shared.bucket_streams.end_waits(&*shared.engine);
        }
    }
}

/// Returns the last batch of `records` that can reach subscribers at its commit. Only such batches
/// need a ticket. The records of one log are delivered in order, so the last one covers them all.
#[inline]
fn batch_for_ticket(records: &mut [PendingRecord]) -> Option<&mut PendingBatch> {
    let mut batches = records.iter_mut().filter_map(|record| record.commit.as_publishes());
    batches.rfind(|batch| {
        batch.visibility == Visibility::AtCommit && batch.publishes[0].message.subject().is_some()
    })
}

impl TenantHandle {
    /// Submits a write in the order of its publisher's messages (ADR 42). `worker` handles its result.
    ///
    /// The write carries tickets, which mark it as in flight for its publisher until its messages
    /// are delivered.
    pub(super) fn submit_in_order(
        &mut self,
        cx: &mut RequestContext<'_>,
        publisher: Option<ConnId>,
        mut write: WriteBuilder,
        worker: u16,
    ) {
        let Some(conn) = publisher else { return write.submit(cx.shared, worker) };

        let mut records = std::mem::take(&mut write.records);
        let mut earlier_deliveries = Vec::new();
        let mut has_ticket = false;
        let mut delivers_on_other_worker = false;
        // Take one ticket for each run of records in the same log.
        for run in records.chunk_by_mut(|record, next| record.commit.log() == next.commit.log()) {
            let Some(batch) = batch_for_ticket(run) else { continue };
            let delivering_worker = write.worker_of(cx.shared, batch.log, worker);
            delivers_on_other_worker |= delivering_worker != cx.worker;

            let is_captured = batch.publishes[0].route.stream.is_some();
            let can_send_held =
                self.enter_order(cx.shared, conn, batch.log, delivering_worker, is_captured);
            let (ticket, held) = self.order.begin_write(conn, can_send_held);
            earlier_deliveries.extend(held.into_iter().map(OrderEvent::Deliver));
            batch.tickets.push(ticket);
            has_ticket = true;

            // A message without `reply_to` does not name its connection, so note it separately.
            if batch.publishes[0].reply_to.is_none() {
                batch.publishes[0].extras_mut().caused_by = Some(conn);
            }
        }
        write.records = records;

        if has_ticket {
            self.limit_publisher(cx, conn);
        }
        if delivers_on_other_worker {
            // Flush this worker's buffered deliveries, so that those of the other worker cannot
            // overtake them.
            cx.sink.flush();
        }
        write.submit_after(cx.shared, worker, earlier_deliveries);
    }
}
