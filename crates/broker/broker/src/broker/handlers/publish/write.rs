//! Submits a write of messages in the order of its publisher (ADR 104).
//!
//! ```text
//! plan_message -> WriteBuilder -> submit_in_order -> engine -> on_written -> records and effect
//! ```
//!
//! A ticket stands for a write in flight. It keeps the later messages of the same publisher from
//! being delivered before those of the write.

use broker_api::ConnId;
use storage::{Committed, LogId, SubmitError};

use super::builder::WriteBuilder;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::event::{BrokerEvent, EventKind, OrderEvent};
use crate::publish::durability::Visibility;
use crate::publish::write::{PendingWrite, WriteEffect};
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

    /// Submits the write. The `earlier` events are handled just before its result.
    fn submit_after(self, shared: &SharedState, worker: u16, earlier: Vec<OrderEvent>) {
        add(&shared.counters.stored, self.stored);

        // An atomic publish can have records for several workers, so list the worker of each
        // record. For any other write the list stays empty, and `worker` gets all records.
        let mut record_workers = Vec::new();
        if matches!(self.effect, WriteEffect::Atomic(_)) {
            let logs = self.records.iter().map(|record| record.commit.log());
            record_workers.extend(logs.map(|log| self.worker_of(shared, log, worker)));
        }
        let posts_events = !earlier.is_empty() || !record_workers.is_empty();
        let sender = posts_events.then(|| (shared.events.clone(), shared.default_worker()));

        let mut write = Box::new(PendingWrite::new(self.records, self.effect));
        // The engine calls this in commit order, so each worker gets its records in that order.
        let complete = move |result: Result<Committed, SubmitError>| {
            write.complete(result);
            let Some((sender, default_worker)) = sender else { return EventKind::Written(write) };

            // Post each earlier message and each listed record as an event of its own, so that a
            // worker can write its output in between.
            for event in earlier {
                sender.post(default_worker, BrokerEvent(event.into()));
            }
            if write.result.is_ok() {
                for (record, worker) in
                    write.records.drain(..record_workers.len()).zip(record_workers)
                {
                    let part = Box::new(PendingWrite::new(vec![record], WriteEffect::None));
                    sender.post(worker, BrokerEvent(EventKind::Written(part)));
                }
            }
            EventKind::Written(write)
        };

        if self.ops.is_empty() {
            shared.post(worker, complete(Ok(Committed::default())));
        } else {
            shared.submit_as(self.kind, self.ops, self.mode, worker, complete);
        }
    }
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
        let mut earlier = Vec::new();
        let mut has_ticket = false;
        let mut changes_worker = false;
        // Take one ticket for each run of records in the same log. A run is delivered in order, so
        // its last batch carries the ticket.
        for run in records.chunk_by_mut(|one, next| one.commit.log() == next.commit.log()) {
            let mut batches = run.iter_mut().filter_map(|record| record.commit.as_publishes());
            let last_batch = batches.rfind(|batch| {
                batch.visibility == Visibility::AtCommit
                    && batch.publishes[0].message.subject().is_some()
            });
            // Only a message that can reach subscribers at its commit needs a ticket.
            let Some(last_batch) = last_batch else { continue };

            let delivering_worker = write.worker_of(cx.shared, last_batch.log, worker);
            let is_default_worker = delivering_worker == cx.shared.default_worker();
            // `held` has earlier messages of the publisher that still wait for delivery. They are
            // posted just before the result of this write.
            let (ticket, held) = self.order.begin_write(conn, is_default_worker);
            last_batch.tickets.push(ticket);
            // A message without `reply_to` does not name its connection, so note it separately.
            if last_batch.publishes[0].reply_to.is_none() {
                last_batch.publishes[0].extras_mut().caused_by = Some(conn);
            }
            earlier.extend(held.into_iter().map(OrderEvent::Deliver));
            has_ticket = true;
            changes_worker |= delivering_worker != cx.worker;
        }
        write.records = records;

        if has_ticket {
            self.limit_publisher(cx, conn);
        }
        if changes_worker {
            // Flush this worker's buffered deliveries, so that those of the other worker cannot
            // overtake them.
            cx.sink.flush();
        }
        write.submit_after(cx.shared, worker, earlier);
    }
}
