//! The server-sent events of a task: its partial results, its states and its end.
//!
//! The id of an event is the number of the next partial result, or `end` for the last event.

use admin_api::{AgentTask, TaskState};
use axum::http::HeaderMap;
use axum::response::IntoResponse as _;
use mq9::agents::{Agents, TaskHandle};
use service::Caller;

use super::agents::open;
use super::mailboxes::failed;
use super::prelude::*;
use crate::api::ndjson::HEARTBEAT_INTERVAL;
use crate::api::sse::{self, Events, Source};
use crate::api::ticket;

const END_ID: &str = "end";
/// The reason of a failed task for a reader with a ticket.
const FAILURE_FOR_TICKET: &str = "the task has failed; its caller can read the error";

/// The position of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// The number of the next partial result.
    Partial(u64),
    Ended,
}

impl Position {
    fn parse(id: &str) -> Option<Self> {
        if id == END_ID { Some(Self::Ended) } else { id.parse().ok().map(Self::Partial) }
    }
}

/// Responds with the events of a task after `Last-Event-ID`, or else with all of them.
pub(super) async fn follow(cx: ApiContext, id: &str, headers: &HeaderMap) -> ApiResult<Response> {
    let position = sse::last_event_id(headers, Position::parse)?.unwrap_or(Position::Partial(0));
    let (agents, caller) = open(&cx).await?;
    let task = agents.watch(&caller, id).await.map_err(|error| failed(&cx, error))?;

    // A browser reconnects at the end of each response, unless it gets this status.
    if position == Position::Ended {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let has_ticket = ticket::is_presented(headers);
    let reader =
        TaskReader { agents, task, has_ticket, position, reported: None, has_backlog: true };
    Ok(sse::respond(cx, Events::opening(), reader))
}

struct TaskReader {
    agents: Agents,
    task: TaskHandle,
    has_ticket: bool,
    position: Position,
    /// The [`TaskHandle::last_change`] that the reader has got on this connection.
    reported: Option<(TaskState, u64)>,
    /// `true` if there can be events although the task does not change.
    has_backlog: bool,
}

impl Source for TaskReader {
    async fn next(&mut self, cx: &ApiContext) -> ApiResult<Option<Events>> {
        let Position::Partial(next_partial) = self.position else { return Ok(None) };
        let mut events = Events::default();

        if !self.has_backlog {
            let changed = tokio::time::timeout(HEARTBEAT_INTERVAL, self.task.changed()).await;
            if changed == Ok(false) {
                // The tenant has closed, and the task continues on the next leader.
                return Ok(None);
            }
        }
        cx.status().reader_queue.take_turn().await;

        // The grants of the caller, and the agent of the task, can have changed.
        let caller = Caller::of(cx.client());
        self.agents.watch(&caller, self.task.id()).await.map_err(|error| failed(cx, error))?;

        self.position = self.read(next_partial, &mut events)?;
        if events.is_empty() {
            events.push_comment("heartbeat");
        }
        Ok(Some(events))
    }
}

impl TaskReader {
    /// Returns the task as the reader may see it.
    fn snapshot(&self) -> AgentTask {
        let mut task = self.task.snapshot();
        if !self.has_ticket {
            return task;
        }

        // A ticket is for a visitor, and an exception of a worker can contain a key (ADR 161).
        task.last_step_error = None;
        if task.state == TaskState::Failed {
            task.error = Some(FAILURE_FOR_TICKET.to_owned());
            task.result_metadata = None;
        }
        task
    }

    /// Adds the events that are due, and returns the position after them.
    fn read(&mut self, mut next_partial: u64, events: &mut Events) -> ApiResult<Position> {
        // A question or a result follows the partial results, and any other state precedes them.
        let (state, _) = self.task.last_change();
        if !state.is_settled() {
            self.report_state(events)?;
        }

        let kept = self.task.kept_partials();
        if !(kept.start..=kept.end).contains(&next_partial) {
            next_partial = kept.start;
            let reason = "a restart, or the limit of the task, can have removed partial results";
            events.push_gap(next_partial, reason);
        }
        while !events.is_full()
            && let Some(partial) = self.task.partial_text(next_partial)
        {
            next_partial += 1;
            events.set_id(next_partial);
            events.push_text("partial", &partial);
        }

        self.has_backlog = next_partial < kept.end;
        if !self.has_backlog && state.is_finished() {
            events.set_id(END_ID);
            events.push("end", &self.snapshot())?;
            return Ok(Position::Ended);
        }
        if !self.has_backlog {
            self.report_state(events)?;
        }
        Ok(Position::Partial(next_partial))
    }

    /// Adds the state of the task, unless the reader has it.
    fn report_state(&mut self, events: &mut Events) -> ApiResult<()> {
        let change = self.task.last_change();
        if self.reported.replace(change) != Some(change) {
            events.push("state", &self.snapshot())?;
        }
        Ok(())
    }
}
