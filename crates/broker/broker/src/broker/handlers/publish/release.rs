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
use crate::broker::borrow::TransactionHandler;
use crate::broker::handle::BrokerHandle;
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::publish::fan_out::LogCommit;
use crate::publish::pending::{AppendRole, PendingAppend};
use crate::publish::write::WriteEffect;
use crate::request_context::RequestContext;
use crate::routing::router::Route;
use crate::sessions::SessionEvent;
use crate::streams::StreamEvent;
use crate::streams::transactions::{ReleaseStep, STEP_BYTES, cursor_op, read_step};

impl BrokerHandle {
    /// Begins a step that [`TransactionHandler::schedule_release`] has scheduled.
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

    /// Delivers the batches of a step, after the references of durable queues are stored.
    pub(crate) fn on_release_read(
        &mut self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        step: Option<ReleaseStep>,
    ) {
        let Some(ReleaseStep { batches, first, mut next }) = step else {
            return self.broker.lock().transaction_handler().suspend_release(log);
        };
        let mut write = WriteBuilder::new(Some(CrossScopeWrite::Release), WriteMode::Durable);
        for batch in batches {
            let Some(subject) = batch.subjects.of(0).cloned() else { continue };
            let route = self.release_route(cx, log, &subject, batch.base);
            let durable = self.broker.lock().queues.durable_targets(&route.queues);
            let (base, queues) = (batch.base.max(first), durable.len() as u64);
            let fitting =
                (write.remaining_references(cx) as u64).checked_div(queues).unwrap_or(u64::MAX);
            if fitting <= batch.last - base && !write.ops.is_empty() {
                next = base;
                break;
            }
            // A batch takes several steps if many queues were bound after it was accepted.
            let last = batch.last.min(base.saturating_add(fitting.saturating_sub(1)));
            let index = |offset: u64| u32::try_from(offset - batch.base).unwrap_or(u32::MAX);
            let pending = PendingAppend::new(log, subject, batch.bytes, route);
            let pending = PendingAppend { durable, ..pending.at(AppendRole::Released, base, last) };
            write.push_batch(cx, pending, index(base)..index(last + 1), None);
            if last < batch.last {
                next = last + 1;
                break;
            }
        }
        write.effect = WriteEffect::Release { log, next };
        if write.ops.is_empty() {
            return self.on_written(cx, write.without_storing());
        }
        write.ops.insert(0, cursor_op(log, Some(next)));
        write.submit(cx.shared, cx.worker);
    }
}

impl TransactionHandler<'_> {
    /// Schedules the next step of a log's release, or stops withholding if no record is left.
    pub(super) fn schedule_release(&mut self, cx: &RequestContext<'_>, log: LogId) {
        let withheld = self.transactions.logs.get_mut(&log);
        let Some(withheld) = withheld.filter(|withheld| !withheld.is_releasing) else { return };
        let (first, stable) =
            (withheld.offsets.start, cx.engine().bounds(log).map(|bounds| bounds.end));
        if !withheld.offsets.is_empty()
            && let Some(stable) = stable
        {
            if stable > first {
                withheld.is_releasing = true;
                cx.post(cx.worker_of(log), StreamEvent::Release(log));
            }
        } else if withheld.in_flight == 0 {
            if !withheld.offsets.is_empty() {
                tracing::warn!(
                    subject = %String::from_utf8_lossy(withheld.subject.as_bytes()),
                    offsets = ?withheld.offsets,
                    "a stream was deleted during a transaction; subscribers and queues do not get \
                     the transactional records at these offsets, even if they were committed"
                );
            }
            self.transactions.logs.remove(&log);
            cx.submit_detached(vec![cursor_op(log, None)], WriteMode::Async);
            self.commits.release(log, first);
            self.commits.set_unordered(log, self.commits.end(log));
            self.resume_parked(cx);
        }
    }

    /// Ends a step that has failed. The next maintenance tick repeats it.
    pub(super) fn suspend_release(&mut self, log: LogId) {
        self.transactions.logs.entry(log).and_modify(|withheld| withheld.is_releasing = false);
    }

    /// Ends a step that has released the records below `next`.
    pub(super) fn finish_release(&mut self, cx: &RequestContext<'_>, log: LogId, next: u64) {
        let Some(withheld) = self.transactions.logs.get_mut(&log) else { return };
        withheld.is_releasing = false;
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
