//! Limits the catch-up reads of all sessions of a worker in one event-loop iteration.
//!
//! A limit per session is not enough when thousands return at once: the iteration would take so long
//! that the worker would count as overloaded and refuse the other devices. Work is measured in the
//! bytes that could be read in the same time.

use std::collections::VecDeque;

use super::{SessionEvent, Sessions};
use crate::connections::ConnectionStates;
use crate::context::EventContext;
use crate::context::ids::SessionId;

/// The work after which the sessions wait for the next iteration. It takes about ten milliseconds.
const ITERATION_WORK: usize = 4 << 20;

/// The budget of one worker. While it is spent, a [`SessionEvent::RenewReadBudget`] is pending.
#[derive(Debug, Default)]
pub(super) struct ReadBudget {
    work: usize,
    /// The sessions that wait for the budget, oldest first. They are also in `Sessions::loading`.
    pub(super) waiting: VecDeque<SessionId>,
}

impl ReadBudget {
    pub(super) fn is_spent(&self) -> bool {
        self.work >= ITERATION_WORK
    }
}

impl Sessions {
    /// Counts the work of a read against the budget of this worker.
    pub(crate) fn charge_read(&mut self, cx: &impl EventContext<SessionEvent>, work: usize) {
        let budget = self.read_budgets.entry(cx.worker()).or_default();
        if !budget.is_spent() {
            budget.work = budget.work.saturating_add(work);
            if budget.is_spent() {
                cx.post(cx.worker(), SessionEvent::RenewReadBudget);
            }
        }
    }

    /// Handles [`SessionEvent::RenewReadBudget`].
    pub(crate) fn renew_read_budget(
        &mut self,
        cx: &mut impl EventContext<SessionEvent>,
        connections: &ConnectionStates,
    ) {
        self.read_budgets.entry(cx.worker()).or_default().work = 0;
        self.resume_next_reader(cx, connections);
    }

    /// Resumes waiting sessions until one of them wants to read, unless the budget is spent.
    pub(crate) fn resume_next_reader(
        &mut self,
        cx: &mut impl EventContext<SessionEvent>,
        connections: &ConnectionStates,
    ) {
        while cx.deferred().lagging_sessions.is_empty()
            && let Some(budget) = self.read_budgets.get_mut(&cx.worker())
            && !budget.is_spent()
            && let Some(id) = budget.waiting.pop_front()
        {
            self.loading.remove(&id);
            self.resume(cx, connections, id);
        }
    }
}
