//! The execution of one run (ADR 60, ADR 141).
//!
//! One async task is the only writer of a run. After each event, it compares every step whose
//! predecessors have passed with what the store has. Each attempt of a step is a task whose id
//! derives from the run, the step and the attempt, and the execution looks for that task before it
//! submits it. The first pass after a restart therefore neither repeats nor loses an attempt.
//!
//! A step is open until it ends, and has passed if it was completed or skipped. A run is ending
//! once a failure, a timeout or a cancellation is recorded, and then starts no further attempt.

use std::sync::Arc;
use std::time::Duration;

use admin_api::{RawJson, RunStep, StepState, TaskAnswer, TaskState, WorkflowRun};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use service::{Backoff, Caller, now_ms};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::environment::{Environment, closed, millis, until};
use super::progress::TaskHandle;
use super::registry::Target;
use super::run_state::{Ending, RunData, StoredRun, Values, key, output_key, retain_run};
use super::stored_task::Invocation;
use super::tasks::{self, Tasks};
use crate::error::{Error, ErrorKind, Result};

const RETRY_DELAY_DEFAULT_MS: u64 = 1_000;
/// The delay between attempts stops doubling at this value.
const RETRY_DELAY_MAX_MS: u64 = 300_000;
/// Maximum number of doublings of that delay, which keeps the shift from overflowing.
const RETRY_DOUBLINGS_MAX: u32 = 20;
/// The delay after which a step continues if the store or the memory was unavailable.
const UNAVAILABLE_DELAY_MS: i64 = 500;
/// The longest time between two checks of a run that waits at a limit of unfinished tasks.
const TASK_LIMIT_DELAY_MS: i64 = 1_000;

/// An answer to the question of a step, with the channel that confirms its durability.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) step: usize,
    pub(super) input: RawJson,
    /// The turn of the agent's question that the answer is meant for.
    pub(super) turn: Option<u32>,
    pub(super) user: String,
    pub(super) done: oneshot::Sender<Result<()>>,
}

/// The interface of an unfinished run.
#[derive(Clone, Debug)]
pub(super) struct Control {
    pub(super) data: Arc<RunData>,
    pub(super) cancel: Arc<Notify>,
    pub(super) answers: mpsc::Sender<Answer>,
}

/// The Unix time in milliseconds at which a step needs attention, or `None` if it never does again.
type Wake = Option<i64>;

/// The state of the async task that executes one run.
pub(super) struct Execution {
    env: Arc<Environment>,
    tasks: Arc<Tasks>,
    pub(super) stored: StoredRun,
    pub(super) control: Control,
    pub(super) view: watch::Sender<WorkflowRun>,
    caller: Result<Caller>,
    answers: mpsc::Receiver<Answer>,
    /// The task of each step's current attempt.
    current: Vec<Option<TaskHandle>>,
    /// `true` for each step whose conditions hold, so that a waiting step reads them only once.
    is_selected: Vec<bool>,
    /// `true` if the current pass has reached a limit of unfinished tasks.
    is_at_limit: bool,
    /// An answer is confirmed once the published state shows its effect.
    unconfirmed: Option<oneshot::Sender<Result<()>>>,
    has_unsaved_changes: bool,
}

impl Execution {
    pub(super) fn new(
        env: Arc<Environment>,
        tasks: Arc<Tasks>,
        stored: StoredRun,
        caller: Result<Caller>,
    ) -> Self {
        let (sender, answers) = mpsc::channel(1);
        let data = Arc::new(RunData::of(&stored));
        Self {
            env,
            tasks,
            control: Control { data, cancel: Arc::default(), answers: sender },
            view: watch::Sender::new(stored.view.clone()),
            current: vec![None; stored.view.steps.len()],
            is_selected: vec![false; stored.view.steps.len()],
            is_at_limit: false,
            stored,
            caller,
            answers,
            unconfirmed: None,
            has_unsaved_changes: false,
        }
    }

    /// Executes the run, and returns once its end is durable.
    pub(super) async fn run(&mut self) {
        loop {
            let was_ending = self.is_ending();
            let Some(wake_ms) = self.advance(was_ending).await else { break };
            if self.is_past_deadline() {
                self.end(TaskState::TimedOut, "the run did not finish in time".to_owned());
            }

            if self.is_ending() == was_ending {
                self.commit().await;
                self.wait(wake_ms).await;
            }

            // The reason must be durable before the other steps are canceled, because a restart
            // could otherwise take one of those cancellations for the reason.
            if self.is_ending() != was_ending {
                self.save().await;
            }
        }
        self.finish().await;
    }

    fn is_ending(&self) -> bool {
        self.stored.ending.is_some()
    }

    fn is_past_deadline(&self) -> bool {
        now_ms() >= self.stored.deadline_ms
    }

    /// Decides to end the run. The first reason stays.
    fn end(&mut self, state: TaskState, reason: String) {
        self.stored.ending.get_or_insert(Ending { state, reason });
    }

    fn step(&mut self, index: usize) -> &mut RunStep {
        &mut self.stored.view.steps[index]
    }

    fn values(&self) -> Values<'_> {
        let data = &*self.control.data;
        let run = &self.stored.view;
        Values { env: &self.env, tasks: &self.tasks, data, run }
    }

    fn task_id(&self, step: usize, attempt: u32) -> String {
        format!("{}-{step}-{attempt}", self.stored.id())
    }

    /// Advances each step that is open and whose predecessors have passed, and returns the earliest
    /// time at which one needs attention. With `cancels_tasks`, their tasks are canceled.
    async fn advance(&mut self, cancels_tasks: bool) -> Wake {
        let data = self.control.data.clone();
        let mut earliest = None::<i64>;
        self.is_at_limit = false;
        for (index, planned) in data.plan.steps.iter().enumerate() {
            let steps = &self.stored.view.steps;
            let is_ready = steps[index].state.is_open()
                && planned.waits_for.iter().all(|&before| steps[before].state.is_passed());
            if !is_ready {
                continue;
            }

            let advanced = match &planned.target {
                Some(target) => self.advance_task(index, target, cancels_tasks).await,
                None => self.advance_question(index).await,
            };
            let wake = match advanced {
                Ok(wake) => wake,
                // Repeat the same attempt later. Its task may exist, so a new attempt with another
                // id could execute the step twice.
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    tracing::debug!(run = self.stored.id(), "cannot continue a step yet: {error}");
                    Some(now_ms() + UNAVAILABLE_DELAY_MS)
                }
                Err(error) => self.fail(index, TaskState::Failed, error.message),
            };
            if let Some(wake_ms) = wake
                && earliest.is_none_or(|earliest_ms| wake_ms < earliest_ms)
            {
                earliest = Some(wake_ms);
            }
        }
        earliest
    }

    /// Finds or starts the task of a step's current attempt, and copies its state to the step.
    /// With `cancels`, an unfinished task is canceled. Returns when to look at the step again, or
    /// `None` if it needs no more attention.
    async fn advance_task(&mut self, index: usize, target: &Target, cancels: bool) -> Result<Wake> {
        let retries = self.stored.retries[index];
        let attempt = retries.failures + 1;
        let deadline_ms = self.stored.deadline_ms;
        let id = self.task_id(index, attempt);

        let found = match self.current[index].take() {
            Some(task) => Some(task),
            None => self.tasks.find(&id).await?,
        };
        let mut task = match found {
            Some(task) => task,
            None if self.is_ending() => return Ok(self.abandon(index)),
            None if self.is_past_deadline() => return Ok(Some(deadline_ms)),
            None if now_ms() < retries.retry_at_ms => {
                return Ok(Some(retries.retry_at_ms.min(deadline_ms)));
            }
            None => {
                if self.skip_if_excluded(index).await? {
                    return Ok(None);
                }
                match self.start_attempt(index, attempt, target).await? {
                    Some(task) => task,
                    // A limit of unfinished tasks is reached, so try again later.
                    None => return Ok(Some((now_ms() + TASK_LIMIT_DELAY_MS).min(deadline_ms))),
                }
            }
        };

        if cancels && !task.snapshot().state.is_finished() {
            self.cancel_task(&id).await?;
            task.finish().await;
        }

        Ok(self.apply_task_state(index, attempt, id, task, cancels))
    }

    /// Cancels a task, unless it has already ended.
    async fn cancel_task(&self, id: &str) -> Result<()> {
        // A conflict means that the task has just ended by itself.
        if let Err(error) = self.tasks.cancel(id).await
            && error.kind != ErrorKind::Conflict
        {
            return Err(Error::new(ErrorKind::Unavailable, error.message));
        }
        Ok(())
    }

    /// Copies the state of an attempt's task to its step, and handles the end of that task.
    fn apply_task_state(
        &mut self,
        index: usize,
        attempt: u32,
        id: String,
        task: TaskHandle,
        cancels: bool,
    ) -> Wake {
        let snapshot = task.snapshot();
        let step = self.begin(index, attempt, snapshot.created_ms.cast_signed());
        step.state = snapshot.state.into();
        step.task_id = Some(id);
        step.agent = snapshot.agent;
        match snapshot.state {
            TaskState::Queued | TaskState::Working | TaskState::InputRequired => {
                self.current[index] = Some(task);
                Some(self.stored.deadline_ms)
            }
            TaskState::Completed => self.close(index, StepState::Completed),
            TaskState::Canceled if cancels => self.abandon(index),
            TaskState::Failed | TaskState::Canceled | TaskState::TimedOut => {
                self.fail(index, snapshot.state, snapshot.error.unwrap_or_default())
            }
        }
    }

    /// Submits the task of an attempt. At a limit of unfinished tasks, it returns `None` and leaves
    /// the step unchanged.
    async fn start_attempt(
        &mut self,
        index: usize,
        attempt: u32,
        target: &Target,
    ) -> Result<Option<TaskHandle>> {
        if self.has_reached_limit() {
            return Ok(None);
        }

        let before = self.step(index).clone();
        let step = self.begin(index, attempt, now_ms());
        step.task_id = None;
        let submitted = self.submit(index, target.clone(), attempt).await;

        // Undo the start if other tasks have reached the limit while the input was built.
        if submitted.as_ref().is_err_and(|error| error.kind == ErrorKind::Limit)
            && self.has_reached_limit()
        {
            *self.step(index) = before;
            return Ok(None);
        }
        submitted.map(Some)
    }

    /// Returns `true` if this pass cannot submit any more tasks.
    fn has_reached_limit(&mut self) -> bool {
        self.is_at_limit = self.is_at_limit
            || self.caller.as_ref().is_ok_and(|caller| self.tasks.check_room(caller).is_err());
        self.is_at_limit
    }

    /// Advances an `ask` step, which completes once its answer is stored as its output. Returns
    /// when to look at the step again, or `None` if it needs no more attention.
    async fn advance_question(&mut self, index: usize) -> Result<Wake> {
        if self.env.store.contains(&output_key(self.stored.id(), index)) {
            if let Some(user) = self.stored.respondents.remove(&index) {
                self.step(index).answered_by = Some(user);
            }
            return Ok(self.close(index, StepState::Completed));
        }
        if self.is_ending() {
            return Ok(self.abandon(index));
        }
        if self.skip_if_excluded(index).await? {
            return Ok(None);
        }

        // The start is stored, because the time limit counts from it.
        self.has_unsaved_changes |= self.step(index).attempts == 0;
        let attempt = 1;
        let step = self.begin(index, attempt, now_ms());
        step.state = StepState::InputRequired;
        let started_ms = step.started_ms.unwrap_or_default();

        let timeout = self.stored.definition.steps[index].timeout_ms;
        let limit_ms = timeout.map_or(i64::MAX, |ms| started_ms.saturating_add_unsigned(ms));
        if now_ms() >= limit_ms {
            return Ok(self.fail(index, TaskState::TimedOut, "nobody answered in time".to_owned()));
        }
        Ok(Some(limit_ms.min(self.stored.deadline_ms)))
    }

    /// Skips a step that has not started, if its conditions or its predecessors require that.
    async fn skip_if_excluded(&mut self, index: usize) -> Result<bool> {
        let is_decided = self.is_selected[index] || self.step(index).attempts > 0;
        let is_skipped = !is_decided && self.values().is_skipped(index).await?;
        self.is_selected[index] = !is_skipped;
        if is_skipped {
            self.close(index, StepState::Skipped);
        }
        Ok(is_skipped)
    }

    fn begin(&mut self, index: usize, attempt: u32, started_ms: i64) -> &mut RunStep {
        let step = self.step(index);
        step.state = StepState::Queued;
        step.attempts = attempt;
        step.started_ms.get_or_insert(started_ms);
        step
    }

    /// Gives a step its final state, after which it needs no attention.
    fn close(&mut self, index: usize, state: StepState) -> Wake {
        self.has_unsaved_changes = true;
        let step = self.step(index);
        step.state = state;
        step.finished_ms = Some(now_ms());
        None
    }

    /// Ends a step because the run ends. A step that has not started stays queued.
    fn abandon(&mut self, index: usize) -> Wake {
        if self.step(index).attempts == 0 {
            return None;
        }
        self.close(
            index,
            if self.is_past_deadline() { StepState::TimedOut } else { StepState::Canceled },
        )
    }

    /// Records an unsuccessful attempt, and schedules the next one or ends the run. The next attempt
    /// starts in a later pass, so this one is stored first. Returns the time of that pass, or
    /// `None` if there is no further attempt.
    fn fail(&mut self, index: usize, state: TaskState, error: String) -> Wake {
        let reason = format!("step {}: {error}", self.step(index).name);
        self.step(index).last_error = Some(error);

        let forbids_retry =
            state == TaskState::Canceled || self.is_ending() || self.is_past_deadline();
        let step = &self.stored.definition.steps[index];
        let retries = self.stored.retries[index];
        if forbids_retry || retries.failures >= step.retries {
            self.end(state, reason);
            return self.close(index, state.into());
        }

        // The delay doubles with each failure. Its limit never shortens the configured first delay.
        let first_delay_ms = step.retry_delay_ms.unwrap_or(RETRY_DELAY_DEFAULT_MS);
        let doubled_ms =
            first_delay_ms.saturating_mul(1 << retries.failures.min(RETRY_DOUBLINGS_MAX));
        let delay = Duration::from_millis(doubled_ms.min(RETRY_DELAY_MAX_MS.max(first_delay_ms)));
        let retry_at_ms = now_ms().saturating_add(millis(delay));

        self.stored.retries[index].failures += 1;
        self.stored.retries[index].retry_at_ms = retry_at_ms;
        self.step(index).state = StepState::Queued;
        self.has_unsaved_changes = true;
        Some(retry_at_ms.min(self.stored.deadline_ms))
    }

    /// Invokes a step with the current permissions of the user who started the run.
    async fn submit(&self, index: usize, target: Target, attempt: u32) -> Result<TaskHandle> {
        let step = &self.stored.definition.steps[index];
        let run = &self.stored.view;
        let input = self.values().build(&self.control.data.plan.steps[index].input).await?;
        let rest = until(self.stored.deadline_ms).max(Duration::from_millis(1));
        let invocation = Invocation {
            task: step.task.clone(),
            timeout: Some(step.timeout_ms.map_or(rest, |ms| Duration::from_millis(ms).min(rest))),
            input_timeout: Some(rest),
            context_id: Some(run.run_id.clone()),
            traceparent: run.traceparent.clone(),
            ..Invocation::new(target, input)
        };

        let id = self.task_id(index, attempt);
        let retry_of = if attempt > 1 {
            Some(self.task_id(index, attempt - 1))
        } else {
            self.stored.earlier_tasks.get(&index).cloned()
        };
        let caller = self.env.context.refresh(&self.caller.clone()?).ok_or_else(closed)?;
        self.tasks.submit(&caller, id, invocation, run.run_id.clone(), retry_of.as_deref()).await
    }

    /// Waits for a cancellation, an answer, a change of a task or the time `wake_ms`. A
    /// cancellation makes the run end, and an answer is applied to its step.
    async fn wait(&mut self, wake_ms: i64) {
        let answer = tokio::select! {
            biased;
            () = self.control.cancel.notified() => {
                let state = TaskState::Canceled;
                let reason = "the run was canceled".to_owned();
                self.stored.ending.get_or_insert(Ending { state, reason });
                None
            }
            answer = self.answers.recv() => answer,
            () = any_change(&mut self.current) => None,
            () = tokio::time::sleep(until(wake_ms)) => None,
        };

        let Some(Answer { step, input, turn, user, done }) = answer else { return };
        match self.accept(step, input, turn, &user).await {
            Ok(()) => {
                self.step(step).answered_by = Some(user);
                // The requester is answered once the published state shows the effect.
                self.unconfirmed = Some(done);
                self.has_unsaved_changes = true;
            }
            // The requester can have stopped waiting.
            Err(error) => drop(done.send(Err(error))),
        }
    }

    /// Stores the answer to a step's question, or passes it to the agent that has asked.
    async fn accept(
        &mut self,
        index: usize,
        input: RawJson,
        turn: Option<u32>,
        user: &str,
    ) -> Result<()> {
        let step = &self.stored.view.steps[index];
        if step.state != StepState::InputRequired || self.is_ending() {
            let message = format!("step {} does not wait for input", step.name);
            return Err(Error::new(ErrorKind::Conflict, message));
        }

        if let Some(id) = &step.task_id {
            let answer = TaskAnswer { input, turn, ..TaskAnswer::default() };
            return self.tasks.answer(id, answer).await;
        }

        // The user is stored first, so that a crash leaves no answer without its author.
        self.stored.respondents.insert(index, user.to_owned());
        self.env.store.put(&key(self.stored.id()), &self.stored).await?;
        self.env.store.put(&output_key(self.stored.id(), index), &input).await
    }

    /// Stores the final state, and schedules the removal of the run's records.
    async fn finish(&mut self) {
        let has_passed = self.stored.view.steps.iter().all(|step| step.state.is_passed());
        let failure = |reason: String| Ending { state: TaskState::Failed, reason };
        let ending = match self.stored.ending.take() {
            // Once all steps have passed, a cancellation or a timeout no longer applies.
            _ if has_passed => self.output_error().await.map(failure),
            Some(ending) => Some(ending),
            // An invalid definition has an empty plan, so no step has advanced.
            None => Some(failure("the stored workflow is invalid".to_owned())),
        };

        let view = &mut self.stored.view;
        let now = now_ms();
        view.state = ending.as_ref().map_or(TaskState::Completed, |ending| ending.state);
        view.error = ending.map(|ending| ending.reason);
        view.finished_ms = Some(now);
        self.save().await;

        let env = &self.env;
        let view = &self.stored.view;
        env.options.metrics.runs.count(view.state);
        retain_run(env, view, now);
        for (index, step) in view.steps.iter().enumerate() {
            env.retain_result(&output_key(&view.run_id, index), &view.owner, now);
            for attempt in 1..=step.attempts {
                env.retain_result(&tasks::key(&self.task_id(index, attempt)), &view.owner, now);
            }
        }
        self.publish();
    }

    /// Returns the reason if `output_from` selects more than an output can hold, or a part of a chunk.
    async fn output_error(&self) -> Option<String> {
        let error = self.values().build(self.control.data.plan.output.as_ref()?).await.err()?;
        (error.kind == ErrorKind::Invalid).then(|| format!("output_from: {error}"))
    }

    async fn commit(&mut self) {
        let view = &mut self.stored.view;
        let asks = view.steps.iter().any(|step| step.state == StepState::InputRequired);
        view.state = if asks { TaskState::InputRequired } else { TaskState::Working };
        if self.has_unsaved_changes {
            self.save().await;
        }
        self.publish();
    }

    /// Stores the run, and repeats that until it succeeds.
    pub(super) async fn save(&mut self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        while let Err(error) = self.env.store.put(&key(self.stored.id()), &self.stored).await {
            tracing::warn!(run = self.stored.id(), "cannot store the run yet: {error}");
            backoff.wait().await;
        }
        self.has_unsaved_changes = false;
    }

    fn publish(&mut self) {
        let is_current = *self.view.borrow() == self.stored.view;
        if !is_current {
            self.view.send_replace(self.stored.view.clone());
        }
        if let Some(done) = self.unconfirmed.take() {
            drop(done.send(Ok(())));
        }
    }
}

/// Waits until one of the tasks changes.
async fn any_change(tasks: &mut [Option<TaskHandle>]) {
    let mut changes = FuturesUnordered::new();
    for task in tasks.iter_mut().flatten() {
        changes.push(task.changed());
    }
    while let Some(has_changed) = changes.next().await {
        if has_changed {
            return;
        }
    }
    std::future::pending::<()>().await;
}
