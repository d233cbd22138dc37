//! Fires durable timers: session expiry and the end of will delays.

use crate::broker::state::TenantState;
use crate::context::durable_timers::{Deadline, DeadlineKind};
use crate::request_context::RequestContext;

impl TenantState {
    /// Fires the due timers and schedules the next one.
    pub(crate) fn fire_due_deadlines(&mut self, cx: &mut RequestContext<'_>) {
        // There is no page if nothing is due, or while the previous one is being removed.
        let Some(due) = self.deadlines.take_due(cx, &mut self.timers) else { return };
        for deadline in due.deadlines {
            self.fire_deadline(cx, deadline);
        }
        self.deadlines.remove_fired(cx, due.removals);
    }

    /// Handles the result of removing fired rows. If it failed, the rows fire again later.
    pub(crate) fn on_deadlines_removed(&mut self, cx: &mut RequestContext<'_>, removed: bool) {
        self.deadlines.end_removal(cx, &mut self.timers, removed);
        if removed {
            self.fire_due_deadlines(cx);
        }
    }

    /// Fires one timer.
    pub(crate) fn fire_deadline(&mut self, cx: &mut RequestContext<'_>, deadline: Deadline) {
        match deadline.kind {
            DeadlineKind::SessionEnd => self.session_handler().on_session_expiry(cx, deadline),
            DeadlineKind::Will => self.sessions.on_will_due(deadline),
        }
    }
}
