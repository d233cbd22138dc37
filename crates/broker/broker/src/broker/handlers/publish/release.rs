//! Releases the records of committed transactions to subscribers, sessions and queues (ADR 76).
//!
//! ```text
//! read a step -> store spool copies for durable queues, with the cursor -> deliver -> next step
//! ```
//!
//! All steps run on the worker of the log. Without a receiver, nothing is read.

use std::sync::Arc;

use model::subject::Subject;
use storage::{LogId, ReadError, WriteMode};

use super::builder::WriteBuilder;
use super::commit::receivers;
use crate::broker::handle::TenantHandle;
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::publish::fan_out::LogCommit;
use crate::publish::pending::{AppendRole, PendingAppend};
use crate::publish::write::WriteEffect;
use crate::request_context::RequestContext;
use crate::routing::router::Route;
use crate::streams::StreamEvent;
use crate::streams::transactions::{ReleaseStep, STEP_BYTES, cursor_op, read_step};

impl TenantHandle {
    /// Begins a step that `TransactionHandler::schedule_release` has scheduled.
    pub(crate) fn release(&mut self, cx: &mut RequestContext<'_>, log: LogId) {
        let (subject, mut offsets) = match self.broker.lock().transactions.logs.get(&log) {
            Some(withheld) => (withheld.subject.clone(), withheld.offsets.clone()),
            None => return,
        };
        let stable = cx.engine().bounds(log).map_or(offsets.end, |bounds| bounds.end);
        offsets.end = offsets.end.min(stable);
        if receivers(&self.release_route(cx, log, &subject, offsets.start)) == 0 {
            return self.on_log_commits(cx, [LogCommit::Released(log, offsets.end)]);
        }

        match read_step(cx.engine(), log, &offsets) {
            Err(ReadError::NotResident) => cx.load(STEP_BYTES, move |engine, _| {
                StreamEvent::ReleaseLoaded(log, read_step(engine, log, &offsets).ok())
            }),
            step => self.on_release_read(cx, log, step.ok()),
        }
    }

    /// Returns the route of a withheld batch, with the queues that were unbound after its write.
    pub(super) fn release_route(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        subject: &Subject,
        offset: u64,
    ) -> Arc<Route> {
        let route = self.append_route(cx, log, subject);
        match self.broker.lock().queues.with_formerly_bound(&route.queues, log, offset) {
            // Subscribers are looked up again at the delivery.
            Some(queues) => Arc::new(Route { queues, ..Route::default() }),
            None => route,
        }
    }

    /// Passes on the batches of committed transactions that one step has read from `log`. They are
    /// delivered after their references in durable queues are stored, together with the offset at
    /// which the next step starts. `step` is `None` if the read has failed.
    pub(crate) fn on_release_read(
        &mut self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        step: Option<ReleaseStep>,
    ) {
        let Some(ReleaseStep { batches, first, next: mut next_step_offset }) = step else {
            return self.broker.lock().transaction_handler().suspend_release(log);
        };

        let mut write = WriteBuilder::new(Some(CrossScopeWrite::Release), WriteMode::Durable);
        for batch in batches {
            // A batch without a subject has no route.
            let Some(subject) = batch.subjects.of(0).cloned() else { continue };
            let route = self.release_route(cx, log, &subject, batch.base);
            let durable = self.broker.lock().queues.durable_targets(&route.queues);

            let first_released = batch.base.max(first);
            // Each record needs one reference per durable queue, and a write has a limited number
            // of them. Leave a batch that does not fit for the next step, unless the write is still
            // empty.
            let fitting_records = match durable.len() {
                0 => u64::MAX,
                queue_count => (write.remaining_references(cx) / queue_count) as u64,
            };
            let batch_fits = fitting_records > batch.last - first_released;
            if !batch_fits && !write.ops.is_empty() {
                next_step_offset = first_released;
                break;
            }

            // Take the records that fit, and at least one. A batch exceeds a whole write if many
            // queues were bound after it was accepted.
            let last_released =
                batch.last.min(first_released.saturating_add(fitting_records.saturating_sub(1)));
            let index_in_batch =
                |offset: u64| u32::try_from(offset - batch.base).unwrap_or(u32::MAX);
            let pending = PendingAppend::new(log, subject, batch.bytes, route);
            let pending = PendingAppend {
                durable,
                ..pending.at(AppendRole::Released, first_released, last_released)
            };
            let indexes = index_in_batch(first_released)..index_in_batch(last_released + 1);
            // The stream already has the batch, so it is not appended there again.
            let placement = None;
            write.push_batch(cx, pending, indexes, placement);
            if last_released < batch.last {
                next_step_offset = last_released + 1;
                break;
            }
        }

        write.effect = WriteEffect::Release { log, next: next_step_offset };
        // Without queue references to store, deliver the batches at once.
        if write.ops.is_empty() {
            return self.on_written(cx, write.without_storing());
        }
        write.ops.insert(0, cursor_op(log, Some(next_step_offset)));
        write.submit(cx.shared, cx.worker);
    }
}
