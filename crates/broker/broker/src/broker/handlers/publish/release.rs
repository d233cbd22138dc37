//! Releases the records of committed transactions to subscribers, sessions and queues (ADR 76).
//!
//! ```text
//! read a step -> store spool copies for durable queues, with the cursor -> deliver -> next step
//! ```
//!
//! All steps run on the worker of the log. Without a receiver, nothing is read.

use storage::{Appended, Body, Committed, LogId, Op, ReadError, RefTarget, SubmitError, WriteMode};

use super::commit::receivers;
use super::produce::TARGETS_MAX;
use crate::broker::handle::BrokerHandle;
use crate::broker::state::BrokerState;
use crate::context::sink::ReplyTo;
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::fan_out::LogCommit;
use crate::publish::pending::{AppendRole, PendingAppend};
use crate::request_context::RequestContext;
use crate::sessions::SessionEvent;
use crate::streams::StreamEvent;
use crate::streams::transactions::{ReleaseStep, STEP_BYTES, cursor_op, read_step};

impl BrokerHandle {
    /// Begins a step that [`BrokerState::schedule_release`] has scheduled.
    pub(crate) fn release(&mut self, cx: &mut RequestContext<'_>, log: LogId) {
        let (subject, mut offsets) = match self.broker.lock().transactions.logs.get(&log) {
            Some(withheld) => (withheld.subject.clone(), withheld.offsets.clone()),
            None => return,
        };
        let stable = cx.engine().bounds(log).map_or(offsets.end, |bounds| bounds.end);
        offsets.end = offsets.end.min(stable);
        if receivers(&self.append_route(cx, log, &subject)) == 0 {
            return self.on_log_commit(cx, LogCommit::Released(log, offsets.end));
        }
        match read_step(cx.engine(), log, &offsets) {
            Err(ReadError::NotResident) => cx.load(STEP_BYTES, move |engine, _| {
                StreamEvent::ReleaseLoaded(log, read_step(engine, log, &offsets).ok())
            }),
            step => self.on_release_read(cx, log, step.ok()),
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
            return self.broker.lock().suspend_release(log);
        };
        let spool = spool_of(cx, log);
        let (mut released, mut ops, mut credit) = (Vec::new(), Vec::new(), TARGETS_MAX as u64);
        for batch in batches {
            let Some(subject) = batch.subjects.of(0).cloned() else { continue };
            let route = self.append_route(cx, log, &subject);
            let durable = self.broker.lock().queues.durable_targets(&route.queues);
            let (base, queues) = (batch.base.max(first), durable.len() as u64);
            let fitting = credit.checked_div(queues).unwrap_or(u64::MAX);
            if fitting <= batch.last - base && !ops.is_empty() {
                next = base;
                break;
            }
            // A batch takes several steps if many queues were bound after it was accepted.
            let last = batch.last.min(base.saturating_add(fitting.saturating_sub(1)));
            credit = credit.saturating_sub((last - base + 1) * queues);
            if !durable.is_empty() {
                let records = (0..).zip(batch.base..=last).filter(|(_, offset)| *offset >= base);
                let records = records.map(|(record, _)| record);
                let targets = records.flat_map(|record| {
                    durable.iter().map(move |queue| RefTarget {
                        record,
                        queue: queue.log(),
                        priority: 0,
                    })
                });
                let body = Body::Batch {
                    bytes: batch.bytes.clone(),
                    subject: subject.clone(),
                    producer: None,
                };
                let targets = targets.collect();
                ops.push(Op::Append(storage::Append {
                    log: spool,
                    body,
                    targets,
                    dedup_id: None,
                    rules: None,
                }));
            }
            let appended = vec![Appended { base, last, ..Appended::default() }];
            released.push(PendingAppend {
                reply_to: ReplyTo::NOBODY,
                log,
                subject,
                batch: batch.bytes,
                route,
                durable,
                role: AppendRole::Released(spool, base - batch.base),
                result: Ok(Committed { appended }),
            });
            if last < batch.last {
                next = last + 1;
                break;
            }
        }
        if ops.is_empty() {
            return self.on_release_stored(cx, log, next, released, Ok(Committed::default()));
        }
        ops.insert(0, cursor_op(log, Some(next)));
        let kind = Some(CrossScopeWrite::Release);
        cx.shared.submit_as(kind, ops, WriteMode::Durable, cx.worker, move |result| {
            EventKind::ReleaseStored(log, next, released, result)
        });
    }

    /// Delivers the batches of a step. `copies` has the spool copy of each one with durable queues.
    pub(crate) fn on_release_stored(
        &mut self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        next: u64,
        batches: Vec<PendingAppend>,
        copies: Result<Committed, SubmitError>,
    ) {
        let Ok(copies) = copies else { return self.broker.lock().suspend_release(log) };
        let mut copies = copies.appended.into_iter();
        let mut commits = Vec::with_capacity(batches.len() + 1);
        for mut pending in batches {
            if !pending.durable.is_empty()
                && let AppendRole::Released(spool, skipped) = pending.role
                && let Some(copy) = copies.next()
                && let Some(appended) =
                    pending.result.iter_mut().flat_map(|commit| &mut commit.appended).next()
            {
                pending.role = AppendRole::Released(spool, copy.base + skipped);
                appended.queue_offsets = copy.queue_offsets;
            }
            commits.push(LogCommit::Append(Box::new(pending)));
        }
        commits.push(LogCommit::Released(log, next));
        self.on_log_commits(cx, log, commits);
    }
}

/// Returns the spool log for the copies of a log's records.
fn spool_of(cx: &RequestContext<'_>, log: LogId) -> LogId {
    let spools = &cx.shared.spools;
    spools[usize::from(log.0.to_le_bytes()[0]) % spools.len()]
}

impl BrokerState {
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
    fn suspend_release(&mut self, log: LogId) {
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
