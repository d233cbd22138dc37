//! Durable runs of agent pipelines (ADR 60).
//!
//! Each attempt of a step is a task whose id derives from the run, the step and the attempt. A run
//! looks for that task before it submits it, so a restart neither repeats nor loses an attempt.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin_api::{
    AgentPipeline, AgentTask, NewPipelineRun, PipelineRun, PipelineRunStep, TaskState,
};
use security::Action;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use service::{Backoff, Caller, MemoryCharge, now_ms};
use tokio::sync::{Notify, watch};

use super::environment::{
    Environment, StoredCaller, check_depth, check_length, closed, deadline, encode_caller,
    is_starter, lock, millis, not_found, permits, random_id, until,
};
use super::pipelines::{self, source_of, target_of};
use super::progress::TaskHandle;
use super::registry::Registry;
use super::tasks::{self, Invocation, Tasks, VALUE_BYTES_MAX};
use super::usage::{ObjectKind, UserCharge};
use crate::error::{Error, ErrorKind, Result};

/// The prefix of the keys of runs in the store.
pub(super) const KEY_PREFIX: &str = "run/";
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);
const RETRY_DELAY_DEFAULT_MS: u64 = 1_000;
/// The delay between attempts stops doubling at this value.
const RETRY_DELAY_MAX_MS: u64 = 300_000;
/// The approximate memory of an unfinished run without its definition and input.
const RUN_OVERHEAD: usize = 16 << 10;

/// A run as it is stored. The outputs are in the tasks of its steps.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredRun {
    view: PipelineRun,
    definition: AgentPipeline,
    /// The input as JSON text.
    input: String,
    /// The user who started the run.
    caller: StoredCaller,
    deadline_ms: i64,
    /// The number of unsuccessful attempts of the current step.
    failures: u32,
    /// The Unix time in milliseconds before which the next attempt does not start.
    retry_at_ms: i64,
}

impl StoredRun {
    fn id(&self) -> &str {
        &self.view.run_id
    }

    pub(super) fn finished_ms(&self) -> Option<i64> {
        self.view.finished_ms
    }

    fn memory(&self) -> usize {
        RUN_OVERHEAD + pipelines::memory(&self.definition) + self.input.len()
    }
}

#[derive(Debug)]
struct RunEntry {
    /// The durable state, without the output.
    view: watch::Sender<PipelineRun>,
    cancel: Arc<Notify>,
    /// The memory of a finished run. The execution holds that of an unfinished one.
    charge: MemoryCharge,
}

#[derive(Debug, Default)]
struct State {
    by_id: BTreeMap<String, RunEntry>,
    unfinished: usize,
}

/// The pipeline runs of a tenant.
#[derive(Debug)]
pub(super) struct Runs {
    env: Arc<Environment>,
    registry: Arc<Registry>,
    tasks: Arc<Tasks>,
    state: Mutex<State>,
}

impl Runs {
    pub(super) fn new(env: Arc<Environment>, registry: Arc<Registry>, tasks: Arc<Tasks>) -> Self {
        Self { env, registry, tasks, state: Mutex::default() }
    }

    pub(super) fn count(&self) -> usize {
        lock(&self.state).unfinished
    }

    /// Starts a run and returns once it is durable. This method is not cancel safe.
    pub(super) async fn start(
        self: &Arc<Self>,
        caller: &Caller,
        definition: AgentPipeline,
        new: NewPipelineRun,
    ) -> Result<PipelineRun> {
        let mut steps = Vec::new();
        for (index, step) in definition.steps.iter().enumerate() {
            let target = target_of(step)?;
            let checked = self.registry.check_target(caller, &target);
            checked.map_err(|error| Error::new(error.kind, format!("step {index}: {error}")))?;
            let (target, state) = (target.to_string(), TaskState::Queued);
            steps.push(PipelineRunStep {
                target,
                state,
                attempts: 0,
                task_id: None,
                last_error: None,
            });
        }
        let (input, now) = (new.input.to_string(), now_ms());
        check_depth("input", &new.input)?;
        check_length("input", &input, VALUE_BYTES_MAX)?;
        let view = PipelineRun {
            // The time counts down, so that newer runs come first in a sorted list.
            run_id: format!("{:011x}{}", (1 << 44) - now, random_id()?),
            pipeline: definition.name.clone(),
            owner: caller.user().as_ref().to_owned(),
            state: TaskState::Working,
            steps,
            output: None,
            error: None,
            created_ms: now,
            finished_ms: None,
        };
        let stored = StoredRun {
            view: view.clone(),
            definition,
            input,
            caller: encode_caller(caller),
            deadline_ms: deadline(new.timeout_ms.map_or(TIMEOUT_DEFAULT, Duration::from_millis))?,
            failures: 0,
            retry_at_ms: 0,
        };
        let max = self.env.options.max_tasks;
        if self.count() >= max {
            let message =
                format!("the tenant has {max} unfinished runs; wait or raise agents.max_tasks");
            return Err(Error::limit("unfinished tasks or runs per tenant", message));
        }
        let Environment { usage, options, .. } = &*self.env;
        usage.check_count(caller.user(), ObjectKind::Run, options.max_tasks_per_user)?;
        let charge = usage.reserve(caller.user(), ObjectKind::Run, stored.memory())?;
        let execution = self.activate(stored, Ok(caller.clone()), charge);
        if let Err(error) = self.env.store.put(&key(&view.run_id), &execution.stored).await {
            let mut state = lock(&self.state);
            state.by_id.remove(&view.run_id);
            state.unfinished -= 1;
            return Err(error);
        }
        self.env.spawn(execution.run());
        Ok(view)
    }

    fn insert(&self, view: PipelineRun, charge: MemoryCharge) -> Arc<Notify> {
        let (mut state, cancel) = (lock(&self.state), Arc::<Notify>::default());
        state.unfinished += usize::from(!view.state.is_finished());
        let id = view.run_id.clone();
        let entry = RunEntry { view: watch::Sender::new(view), cancel: cancel.clone(), charge };
        state.by_id.insert(id, entry);
        cancel
    }

    fn activate(
        self: &Arc<Self>,
        stored: StoredRun,
        caller: Result<Caller>,
        charge: UserCharge,
    ) -> Execution {
        let cancel = self.insert(stored.view.clone(), self.env.charge(0));
        let runs = self.clone();
        Execution { runs, stored, caller, cancel, is_canceled: false, _charge: charge }
    }

    /// Adds a stored run, and continues it if it is unfinished.
    pub(super) fn restore(self: &Arc<Self>, stored: StoredRun) {
        if let Some(finished_ms) = stored.view.finished_ms {
            self.env.retain_result(&key(stored.id()), &stored.view.owner, finished_ms);
            let charge = self.env.charge(view_memory(&stored.view));
            self.insert(stored.view, charge);
        } else {
            let caller = self.env.restore_caller(&stored.caller);
            let charge =
                self.env.usage.charge(&stored.view.owner, ObjectKind::Run, stored.memory());
            self.env.spawn(self.activate(stored, caller, charge).run());
        }
    }

    /// Removes a finished run whose record has expired.
    pub(super) fn forget(&self, id: &str) {
        lock(&self.state).by_id.remove(id);
    }

    /// Follows a run for the user who started it, or for a caller who may perform `action` on its
    /// pipeline.
    fn open(
        &self,
        caller: &Caller,
        action: Action,
        id: &str,
    ) -> Result<watch::Receiver<PipelineRun>> {
        let view = lock(&self.state).by_id.get(id).map(|entry| entry.view.subscribe());
        let view = view.ok_or_else(|| not_found("run", id))?;
        let resource = pipelines::resource(&view.borrow().pipeline);
        if !is_starter(caller, &view.borrow().owner, &resource) {
            self.env.authorize(caller, action, &resource, "")?;
        }
        Ok(view)
    }

    /// Returns a run with its output, after waiting up to `wait` for its end.
    pub(super) async fn status(
        &self,
        caller: &Caller,
        id: &str,
        wait: Duration,
    ) -> Result<PipelineRun> {
        let mut view = self.open(caller, Action::Consume, id)?;
        tokio::select! {
            _ = tokio::time::timeout(wait, finished(&mut view)) => {}
            () = caller.disconnected() => {}
        }
        let mut run = view.borrow().clone();
        let last = run.steps.last().and_then(|step| step.task_id.clone());
        if let Some(id) = last.filter(|_| run.state == TaskState::Completed) {
            run.output = self.tasks.find(&id).await?.and_then(|task| task.snapshot().output);
        }
        Ok(run)
    }

    /// Cancels a run and its current task, and returns once that is durable.
    pub(super) async fn cancel(&self, caller: &Caller, id: &str) -> Result<PipelineRun> {
        let mut view = self.open(caller, Action::Alter, id)?;
        let had_ended = view.borrow().state.is_finished();
        if let Some(entry) = lock(&self.state).by_id.get(id) {
            entry.cancel.notify_one();
        }
        let run = finished(&mut view).await?;
        if had_ended || run.state != TaskState::Canceled {
            return Err(Error::new(ErrorKind::Conflict, format!("run {id} has already ended")));
        }
        Ok(run)
    }

    /// Returns up to `limit` of the runs after an id that the caller can see and that pass `filter`.
    pub(super) fn list(
        &self,
        caller: &Caller,
        after: &str,
        limit: usize,
        filter: &dyn Fn(&PipelineRun) -> bool,
    ) -> Vec<PipelineRun> {
        let visible = |entry: &RunEntry| {
            let run = entry.view.borrow();
            let resource = pipelines::resource(&run.pipeline);
            let is_visible = is_starter(caller, &run.owner, &resource)
                || permits(caller, Action::Consume, &resource, "");
            (is_visible && filter(&run)).then(|| run.clone())
        };
        let state = lock(&self.state);
        let later = state.by_id.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        later.filter_map(|(_, entry)| visible(entry)).take(limit).collect()
    }
}

async fn finished(view: &mut watch::Receiver<PipelineRun>) -> Result<PipelineRun> {
    let run = view.wait_for(|run| run.state.is_finished()).await;
    run.map(|run| run.clone()).map_err(|_| closed())
}

pub(super) fn key(id: &str) -> String {
    format!("{KEY_PREFIX}{id}")
}

fn view_memory(view: &PipelineRun) -> usize {
    1024 + 2 * serde_json::to_string(view).map_or(0, |json| json.len())
}

/// The state of the async task that executes one run.
struct Execution {
    runs: Arc<Runs>,
    stored: StoredRun,
    caller: Result<Caller>,
    cancel: Arc<Notify>,
    is_canceled: bool,
    _charge: UserCharge,
}

/// The final state of an attempt or a run, and the reason unless it has completed.
type Outcome = (TaskState, Option<String>);

impl Execution {
    async fn run(mut self) {
        let (state, error) = self.run_steps().await;
        let (view, now) = (&mut self.stored.view, now_ms());
        (view.state, view.error, view.finished_ms) = (state, error, Some(now));
        self.stored.input.clear();
        self.stored.definition.steps.clear();
        self.save().await;

        let (env, owner) = (&self.runs.env, &self.stored.view.owner);
        env.options.metrics.runs.count(state);
        env.retain_result(&key(self.stored.id()), owner, now);
        for (index, step) in self.stored.view.steps.iter().enumerate() {
            for attempt in 1..=step.attempts {
                env.retain_result(&tasks::key(&self.task_id(index, attempt)), owner, now);
            }
        }
        let mut state = lock(&self.runs.state);
        state.unfinished -= 1;
        if let Some(entry) = state.by_id.get_mut(self.stored.id()) {
            entry.charge.set(view_memory(&self.stored.view));
        }
    }

    async fn run_steps(&mut self) -> Outcome {
        let is_open = |step: &PipelineRunStep| step.state != TaskState::Completed;
        while let Some(index) = self.stored.view.steps.iter().position(is_open) {
            let (state, error) = self.attempt(index).await;
            let run = &mut self.stored;
            let (step, definition) = (&mut run.view.steps[index], &run.definition.steps[index]);
            if state == TaskState::Completed {
                (step.state, run.failures, run.retry_at_ms) = (state, 0, 0);
            } else {
                let reason = format!("step {index}: {}", error.as_deref().unwrap_or_default());
                step.last_error = error;
                let is_over = state == TaskState::Canceled || until(run.deadline_ms).is_zero();
                if is_over || run.failures >= definition.retries {
                    step.state = state;
                    return (state, Some(reason));
                }
                let first = definition.retry_delay_ms.unwrap_or(RETRY_DELAY_DEFAULT_MS);
                let delay = first.saturating_mul(1 << run.failures.min(20));
                let delay = Duration::from_millis(delay.min(RETRY_DELAY_MAX_MS.max(first)));
                run.retry_at_ms = now_ms().saturating_add(millis(delay));
                run.failures += 1;
            }
            self.save().await;
        }
        (TaskState::Completed, None)
    }

    fn task_id(&self, step: usize, attempt: u32) -> String {
        format!("{}-{step}-{attempt}", self.stored.id())
    }

    /// Executes the current attempt of a step, or finds its result.
    async fn attempt(&mut self, index: usize) -> Outcome {
        let attempt = self.stored.failures + 1;
        let id = self.task_id(index, attempt);
        let existing = self.find_task(&id).await;
        if existing.is_none() {
            let start = self.stored.retry_at_ms.min(self.stored.deadline_ms);
            let delay = if self.is_canceled { Duration::ZERO } else { until(start) };
            tokio::select! {
                biased;
                () = self.cancel.notified() => self.is_canceled = true,
                () = tokio::time::sleep(delay) => {}
            }
            if self.is_canceled {
                return (TaskState::Canceled, Some("the run was canceled".to_owned()));
            }
            if self.stored.retry_at_ms.max(now_ms()) >= self.stored.deadline_ms {
                return (TaskState::TimedOut, Some("the run did not finish in time".to_owned()));
            }
        }
        let task = match existing {
            Some(task) => Ok(task),
            None => self.submit(index, id.clone()).await,
        };
        let step = &mut self.stored.view.steps[index];
        (step.state, step.attempts) = (TaskState::Working, attempt);
        step.task_id = task.is_ok().then_some(id);
        self.publish();
        match task {
            Ok(task) => {
                let task = self.wait_for(task).await;
                (task.state, task.error)
            }
            Err(error) => (TaskState::Failed, Some(error.message)),
        }
    }

    /// Looks up a task. A failed read is repeated, because a guess could repeat a step.
    async fn find_task(&self, id: &str) -> Option<TaskHandle> {
        let mut backoff = backoff();
        loop {
            match self.runs.tasks.find(id).await {
                Ok(task) => return task,
                Err(error) => tracing::warn!(task = id, "cannot read the task yet: {error}"),
            }
            backoff.wait().await;
        }
    }

    /// Invokes a step with the current permissions of the user who started the run.
    async fn submit(&self, index: usize, id: String) -> Result<TaskHandle> {
        let step = &self.stored.definition.steps[index];
        let input: Value = match source_of(step, index)? {
            None => serde_json::from_str(&self.stored.input).unwrap_or_default(),
            Some(source) => {
                let id = self.stored.view.steps[source].task_id.clone().unwrap_or_default();
                let task = self.find_task(&id).await.ok_or_else(|| not_found("task", &id))?;
                task.snapshot().output.unwrap_or_default()
            }
        };
        let rest = until(self.stored.deadline_ms).max(Duration::from_millis(1));
        let invocation = Invocation {
            target: target_of(step)?,
            task: step.task.clone(),
            input,
            timeout: Some(step.timeout_ms.map_or(rest, |ms| Duration::from_millis(ms).min(rest))),
            context_id: Some(self.stored.id().to_owned()),
        };
        let caller = self.runs.env.context.refresh(&self.caller.clone()?).ok_or_else(closed)?;
        self.runs.tasks.submit(&caller, id, invocation, Some(self.stored.id().to_owned())).await
    }

    /// Waits for the end of a task, and cancels it if the run is canceled.
    async fn wait_for(&mut self, mut task: TaskHandle) -> AgentTask {
        tokio::select! {
            biased;
            ended = task.finish() => return ended,
            () = self.cancel.notified() => self.is_canceled = true,
        }
        let mut backoff = backoff();
        while self.runs.tasks.cancel(task.id()).await.is_err_and(|e| e.kind != ErrorKind::Conflict)
        {
            backoff.wait().await;
        }
        task.finish().await
    }

    /// Stores the run, and repeats that until it succeeds.
    async fn save(&self) {
        let mut backoff = backoff();
        while let Err(error) = self.runs.env.store.put(&key(self.stored.id()), &self.stored).await {
            tracing::warn!(run = self.stored.id(), "cannot store the run yet: {error}");
            backoff.wait().await;
        }
        self.publish();
    }

    fn publish(&self) {
        if let Some(entry) = lock(&self.runs.state).by_id.get(self.stored.id()) {
            entry.view.send_replace(self.stored.view.clone());
        }
    }
}

fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(10))
}
