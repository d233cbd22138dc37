//! The observable progress of a task, and the handle with which a caller follows it.

use std::collections::VecDeque;

use admin_api::{AgentTask, RawJson, TaskState, TurnRole};
use security::Action;
use serde::{Deserialize, Serialize};
use service::Caller;
use tokio::sync::watch;

use super::environment::{Relation, closed, is_starter, permits};
use super::registry::Assignee;

/// Maximum number and total size in bytes of the partial results that a task keeps. The newest one
/// that is larger by itself does not count, so that it displaces no small ones.
const PARTIALS_MAX: usize = 4096;
const PARTIAL_BYTES_MAX: usize = 256 << 10;
/// The approximate memory of a partial result without its text.
pub(super) const PARTIAL_OVERHEAD: usize = 48;

/// The newest partial results of a task, as JSON text. Their numbers ascend from 0.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Partials {
    first: u64,
    items: VecDeque<String>,
    bytes: usize,
    /// The size of the newest item of more than [`PARTIAL_BYTES_MAX`], or 0 if none is kept.
    large_bytes: usize,
}

impl Partials {
    /// Returns an empty buffer whose numbers are above those of the results that a restart has lost,
    /// so that a reader's position stays valid.
    pub(super) fn after_restart(now_ms: i64) -> Self {
        Self { first: now_ms.unsigned_abs() * 1000, ..Self::default() }
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes + self.items.len() * PARTIAL_OVERHEAD
    }

    pub(super) fn push(&mut self, partial: String) {
        self.bytes += partial.len();
        if partial.len() > PARTIAL_BYTES_MAX {
            self.large_bytes = partial.len();
        }
        self.items.push_back(partial);
    }

    /// Removes the oldest result if a limit is exceeded, and returns its size.
    pub(super) fn pop_excess(&mut self) -> Option<usize> {
        if self.items.len() <= PARTIALS_MAX && self.bytes - self.large_bytes <= PARTIAL_BYTES_MAX {
            return None;
        }
        let bytes = self.items.pop_front()?.len();
        self.first += 1;
        self.bytes -= bytes;
        if bytes > PARTIAL_BYTES_MAX && self.items.iter().all(|it| it.len() <= PARTIAL_BYTES_MAX) {
            self.large_bytes = 0;
        }
        Some(bytes)
    }

    fn end(&self) -> u64 {
        self.first + self.items.len() as u64
    }

    /// Returns the results that are kept from `number` on, with their numbers.
    fn since(&self, number: u64) -> impl Iterator<Item = (u64, RawJson)> {
        let numbers = number.max(self.first)..self.end();
        numbers.map(|number| {
            let text = &self.items[(number - self.first) as usize];
            (number, text.parse().unwrap_or_default())
        })
    }
}

/// The users and the agent on which the access to a task depends.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Parties {
    invoker: String,
    /// The name of the agent or tool in grants. It is empty until a task for a capability has one.
    pub(super) resource: String,
    owner: String,
}

impl Parties {
    /// Returns `true` for the invoker, for the agent's owner, and for a caller who may perform
    /// `action` on the agent.
    pub(super) fn permit(&self, caller: &Caller, action: Action) -> bool {
        let Self { invoker, resource, owner } = self;
        is_starter(caller, invoker, resource)
            || (resource.is_empty() && **invoker == **caller.user())
            || permits(caller, action, resource, owner)
    }

    /// Returns the relation of a caller to the task, or `None` if the caller cannot read it.
    pub(super) fn relation(&self, caller: &Caller) -> Option<Relation> {
        let user = &**caller.user();
        if !self.permit(caller, Action::Consume) {
            None
        } else if self.invoker == user {
            Some(Relation::Starter)
        } else if !self.resource.is_empty() && self.owner == user {
            Some(Relation::Worker)
        } else {
            Some(Relation::Observer)
        }
    }
}

/// The state of a task that its observers can see.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) task: AgentTask,
    /// The user who has invoked the agent.
    pub(super) invoker: String,
    /// The name of the target in grants, or empty for a capability.
    pub(super) resource: String,
    pub(super) assignee: Option<Assignee>,
    /// `true` while the task is in the mailbox of the assignee or with one of its workers.
    pub(super) is_assigned: bool,
    pub(super) partials: Partials,
}

impl Progress {
    pub(super) fn parties(&self) -> Parties {
        let (resource, owner) = match &self.assignee {
            Some(assignee) => (assignee.resource.clone(), assignee.owner.clone()),
            None => (self.resource.clone(), String::new()),
        };
        Parties { invoker: self.invoker.clone(), resource, owner }
    }

    /// Returns `true` if an answer with this id is in the history.
    pub(super) fn has_message(&self, id: Option<&str>) -> bool {
        let mut answers = self.task.history.iter().filter(|turn| turn.role == TurnRole::Caller);
        id.is_some() && answers.any(|turn| turn.message_id.as_deref() == id)
    }

    fn has_partial(&self, from: u64) -> bool {
        self.partials.end() > from.max(self.partials.first)
    }

    pub(super) fn assign(&mut self, assignee: Assignee) {
        self.task.state = TaskState::Queued;
        self.is_assigned = true;
        self.task.agent = Some(assignee.name.clone());
        self.assignee = Some(assignee);
    }
}

/// An event of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskEvent {
    /// A partial result.
    Partial(RawJson),
    /// The agent has asked a question. The events continue after the answer.
    InputRequired(AgentTask),
    /// The task has ended. This is the last event.
    Finished(AgentTask),
}

/// Follows a task. It needs no connection and no timer, and dropping it does not cancel the task.
/// All its methods are cancel safe.
#[derive(Clone, Debug)]
pub struct TaskHandle {
    id: String,
    progress: watch::Receiver<Progress>,
    /// The number of the next partial result.
    next_partial: u64,
    /// The turn of the last question that [`Self::next`] has reported.
    reported_turn: Option<u32>,
    has_ended: bool,
    is_duplicate: bool,
}

impl TaskHandle {
    pub(super) fn new(progress: watch::Receiver<Progress>) -> Self {
        let id = progress.borrow().task.task_id.clone();
        Self {
            id,
            progress,
            next_partial: 0,
            reported_turn: None,
            has_ended: false,
            is_duplicate: false,
        }
    }

    pub(super) fn into_duplicate(self) -> Self {
        Self { is_duplicate: true, ..self }
    }

    /// Makes [`Self::next`] omit the partial results that exist now.
    pub(super) fn skip_partials(&mut self) {
        self.next_partial = self.inspect(|now| now.partials.end());
    }

    /// Returns the id of the task.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns `true` if an earlier invocation with the same idempotency key has started the task.
    pub fn is_duplicate(&self) -> bool {
        self.is_duplicate
    }

    /// Returns the current state of the task, without its input, its history and its steps.
    pub fn snapshot(&self) -> AgentTask {
        AgentTask {
            task: None,
            input: None,
            metadata: None,
            history: Vec::new(),
            steps: Vec::new(),
            ..self.details()
        }
    }

    /// Returns the current state of the task with its input and its history.
    pub fn details(&self) -> AgentTask {
        self.progress.borrow().task.clone()
    }

    pub(super) fn inspect<T>(&self, read: impl FnOnce(&Progress) -> T) -> T {
        read(&self.progress.borrow())
    }

    /// Waits for the next event, or returns `None` once `Finished` has been returned. A reader that
    /// falls behind the task's buffer misses partial results.
    pub async fn next(&mut self) -> Option<TaskEvent> {
        if self.has_ended {
            return None;
        }

        let next_partial = self.next_partial;
        let reported_turn = self.reported_turn;
        let is_new_question = |progress: &Progress| {
            progress.task.state == TaskState::InputRequired
                && reported_turn != Some(progress.task.turn)
        };
        let is_ready = |progress: &Progress| {
            progress.has_partial(next_partial)
                || is_new_question(progress)
                || progress.task.state.is_finished()
        };
        // An error means that nothing will change any more.
        let _ = self.progress.wait_for(is_ready).await.is_ok();

        if let Some((number, partial)) =
            self.inspect(|progress| progress.partials.since(next_partial).next())
        {
            self.next_partial = number + 1;
            return Some(TaskEvent::Partial(partial));
        }
        if self.inspect(is_new_question) {
            let task = self.snapshot();
            self.reported_turn = Some(task.turn);
            return Some(TaskEvent::InputRequired(task));
        }

        let task = self.finish().await;
        self.has_ended = true;
        Some(TaskEvent::Finished(task))
    }

    /// Waits for the end of the task. If the tenant is closed first, the task is reported as failed.
    pub async fn finish(&mut self) -> AgentTask {
        self.wait_for(TaskState::is_finished).await
    }

    /// Like [`Self::finish`], but also returns while the task waits for an answer.
    pub async fn settled(&mut self) -> AgentTask {
        self.wait_for(TaskState::is_settled).await
    }

    async fn wait_for(&mut self, is_reached: fn(TaskState) -> bool) -> AgentTask {
        let is_reached = self.progress.wait_for(|now| is_reached(now.task.state)).await.is_ok();
        match is_reached {
            true => self.snapshot(),
            false => {
                let error = Some(closed().message);
                AgentTask { state: TaskState::Failed, error, ..self.snapshot() }
            }
        }
    }

    /// Waits for a change of the task or a partial result. Returns `false` if none can follow.
    pub async fn changed(&mut self) -> bool {
        self.progress.changed().await.is_ok()
    }

    /// Waits until there is a partial result from this number on, or the task has ended or asks.
    pub(super) async fn wait_for_partial(&mut self, number: u64) {
        let is_ready = |now: &Progress| now.has_partial(number) || now.task.state.is_settled();
        // An error means that nothing will change any more.
        let _ = self.progress.wait_for(is_ready).await.is_ok();
    }

    /// Returns the state of the task, and the Unix time of its last change in milliseconds.
    pub fn last_change(&self) -> (TaskState, u64) {
        self.inspect(|now| (now.task.state, now.task.updated_ms))
    }

    /// Returns the numbers of the partial results that the task has kept.
    pub fn kept_partials(&self) -> std::ops::Range<u64> {
        self.inspect(|now| now.partials.first..now.partials.end())
    }

    /// Returns the JSON text of a partial result, if the task has it.
    pub fn partial_text(&self, number: u64) -> Option<String> {
        self.inspect(|now| {
            let index = usize::try_from(number.checked_sub(now.partials.first)?).ok()?;
            now.partials.items.get(index).cloned()
        })
    }

    /// Returns the partial results from a number on, and the number after the last one.
    pub fn partials(&self, from: u64) -> (Vec<RawJson>, u64) {
        self.inspect(|now| {
            (now.partials.since(from).map(|(_, partial)| partial).collect(), now.partials.end())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{PARTIALS_MAX, Partials, RawJson};

    #[test]
    fn one_large_partial_is_kept_beside_the_small_ones() {
        let large = "1".repeat(super::PARTIAL_BYTES_MAX + 1);
        let mut partials = Partials::default();
        partials.push("0".to_owned());
        partials.push(large.clone());
        partials.push("2".to_owned());
        assert_eq!(partials.pop_excess(), None);

        partials.push(large.clone());
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| partials.pop_excess())), [1, large.len()]);
    }

    #[test]
    fn partials_keep_their_numbers_when_the_oldest_is_dropped() {
        let mut partials = Partials::default();
        (0..=PARTIALS_MAX).for_each(|number| partials.push(number.to_string()));
        assert_eq!((partials.pop_excess(), partials.pop_excess()), (Some(1), None));
        assert_eq!(partials.since(0).next(), Some((1, RawJson::of(&1))));
        assert_eq!(partials.since(u64::MAX).next(), None);
    }
}
