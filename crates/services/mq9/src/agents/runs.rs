//! The runs of a tenant's workflows: their start, their permissions and their lists.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin_api::{
    NewWorkflowRun, RawJson, RunInput, RunRetry, RunStep, RunStepData, StepState, TaskState,
    Workflow, WorkflowRun,
};
use security::{Action, Decision, Denial, ResourceKind};
use service::{Caller, MemoryCharge, now_ms};
use tokio::sync::{oneshot, watch};

use super::environment::{
    Environment, Relation, check_traceparent, closed, deadline, encode_caller, is_starter, lock,
    not_found, permits, random_id,
};
use super::idempotency::{check_key, derive_id};
use super::plan::Plan;
use super::registry::{Registry, Target};
use super::run_execution::{Answer, Control, Execution};
use super::run_state::{
    Retries, RunData, StoredRun, Values, key, output_key, retain_run, view_memory,
};
use super::stored_task::check_message_value;
use super::tasks::Tasks;
use super::usage::{ObjectKind, UserCharge};
use super::workflows::{self, Workflows};
use crate::error::{Error, ErrorKind, Result};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct RunEntry {
    /// The state, without the input, the output and the questions.
    view: watch::Receiver<WorkflowRun>,
    /// Present while the run is unfinished.
    control: Option<Control>,
    /// The memory of a finished run. The execution holds that of an unfinished one.
    charge: MemoryCharge,
}

#[derive(Debug, Default)]
struct State {
    by_id: BTreeMap<String, RunEntry>,
    /// The ids of the runs that have an idempotency key, by [`key_id`].
    by_key: HashMap<String, String>,
    unfinished: usize,
}

/// The run that a retry continues.
struct Original {
    run: WorkflowRun,
    data: RunData,
}

/// The workflow runs of a tenant.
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
        definition: Workflow,
        new: NewWorkflowRun,
    ) -> Result<WorkflowRun> {
        check_message_value(&self.env, "input", &new.input)?;
        Box::pin(self.start_once(caller, new_stored_run(caller, definition, new)?, None)).await
    }

    /// Starts a run with the definition, the input and the completed steps of an unsuccessful one.
    /// This method is not cancel safe.
    pub(super) async fn retry(
        self: &Arc<Self>,
        caller: &Caller,
        workflows: &Workflows,
        id: &str,
        retry: RunRetry,
    ) -> Result<WorkflowRun> {
        let run = self.open(caller, Action::Consume, id)?.borrow().clone();
        workflows.find(caller, Action::Publish, &run.workflow)?;
        if !run.state.is_finished() || run.state == TaskState::Completed {
            return Err(conflict(format!("run {id} has not failed, timed out or been canceled")));
        }

        let old = self.load(id).await?;
        let data = RunData::of(&old);
        let input = data.input.clone().unwrap_or_default();
        let timeout_ms = (old.deadline_ms - run.created_ms).unsigned_abs().max(1);
        let new = NewWorkflowRun {
            input,
            timeout_ms: retry.timeout_ms.or(Some(timeout_ms)),
            idempotency_key: retry.idempotency_key,
            traceparent: run.traceparent.clone(),
        };

        let mut stored = new_stored_run(caller, old.definition, new)?;
        stored.view.retry_of = Some(id.to_owned());
        stored.earlier_tasks = old.earlier_tasks;
        for (index, (step, before)) in stored.view.steps.iter_mut().zip(&run.steps).enumerate() {
            if before.state == StepState::Completed {
                step.clone_from(before);
            } else if let Some(task_id) = &before.task_id {
                stored.earlier_tasks.insert(index, task_id.clone());
            }
        }
        Box::pin(self.start_once(caller, stored, Some(Original { run, data }))).await
    }

    /// Starts a run, unless one with its idempotency key exists.
    async fn start_once(
        self: &Arc<Self>,
        caller: &Caller,
        stored: StoredRun,
        original: Option<Original>,
    ) -> Result<WorkflowRun> {
        let Some(key_id) = key_id(&stored.view) else {
            return self.launch(caller, stored, original).await;
        };

        let _starting = self.env.key_locks.lock(&key_id).await;
        let existing = lock(&self.state).by_key.get(&key_id).cloned();
        let Some(id) = existing else { return self.launch(caller, stored, original).await };

        if !self.env.store.contains(&key(&id)) {
            let message = "the run with this idempotency key is not stored yet; try again";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }

        let run = self.status(caller, &id, Duration::ZERO).await?;
        let repeated = stored.input.parse::<RawJson>().ok();
        if run.input.as_ref().map(RawJson::sorted) != repeated.as_ref().map(RawJson::sorted) {
            return Err(conflict(format!("run {id} has this idempotency key and another input")));
        }
        Ok(run)
    }

    /// Checks the targets and the limits, stores a new run, and starts its execution.
    /// For a retry, `original` is the unsuccessful run, whose completed outputs are copied.
    async fn launch(
        self: &Arc<Self>,
        caller: &Caller,
        stored: StoredRun,
        original: Option<Original>,
    ) -> Result<WorkflowRun> {
        let env = self.env.clone();
        let tasks = self.tasks.clone();
        let bytes = stored.memory();
        let mut execution = Execution::new(env, tasks, stored, Ok(caller.clone()));
        let view = execution.stored.view.clone();
        for (planned, step) in execution.control.data.plan.steps.iter().zip(&view.steps) {
            if let Some(target) = &planned.target
                && !step.state.is_passed()
            {
                self.registry.check_target(caller, target).map_err(|error| {
                    Error::new(error.kind, format!("step {}: {error}", step.name))
                })?;
            }
        }

        let max = self.env.options.max_tasks;
        if self.count() >= max {
            let message =
                format!("the tenant has {max} unfinished runs; wait or raise agents.max_tasks");
            return Err(Error::limit("unfinished tasks or runs per tenant", message));
        }
        let Environment { usage, options, store, .. } = &*self.env;
        usage.check_count(caller.user(), ObjectKind::Run, options.max_tasks_per_user)?;
        let charge = usage.reserve(caller.user(), ObjectKind::Run, bytes)?;
        self.insert(execution.view.subscribe(), Some(execution.control.clone()));

        if let Some(original) = &original
            && let Err(error) = self.copy_outputs(original, &view.run_id).await
        {
            self.discard(&view);
            return Err(error);
        }
        match store.put(&key(&view.run_id), &execution.stored).await {
            Ok(()) => {
                self.env.spawn(self.clone().execute(execution, charge));
                Ok(view)
            }
            // The write can still take effect, and the client can repeat a request that has an
            // idempotency key. Keep the run and retry the write, so that such a request finds this
            // run. Otherwise it would start a second one, and a restart would continue both.
            Err(error)
                if error.kind == ErrorKind::Unavailable && view.idempotency_key.is_some() =>
            {
                let runs = self.clone();
                self.env.spawn(async move {
                    execution.save().await;
                    runs.execute(execution, charge).await;
                });
                Err(error)
            }
            Err(error) => {
                self.discard(&view);
                Err(error)
            }
        }
    }

    /// Gives a retry its own copies of the outputs, because those of the original expire earlier.
    async fn copy_outputs(&self, Original { run, data }: &Original, id: &str) -> Result<()> {
        for (index, step) in run.steps.iter().enumerate() {
            if step.state == StepState::Completed {
                let output = self.values(data, run).step_output(index).await?;
                self.env.store.put(&output_key(id, index), &output).await?;
            }
        }
        Ok(())
    }

    /// Removes a run that could not be stored.
    fn discard(&self, run: &WorkflowRun) {
        for index in 0..run.steps.len() {
            self.env.expire_now(&output_key(&run.run_id, index), &run.owner);
        }
        self.forget(&run.run_id);
    }

    fn insert(&self, view: watch::Receiver<WorkflowRun>, control: Option<Control>) {
        let run = view.borrow().clone();
        let charge = self.env.charge(if control.is_some() { 0 } else { view_memory(&run) });
        let mut state = lock(&self.state);
        if control.is_some() {
            state.unfinished += 1;
        }
        if let Some(key_id) = key_id(&run) {
            state.by_key.insert(key_id, run.run_id.clone());
        }
        state.by_id.insert(run.run_id, RunEntry { view, control, charge });
    }

    async fn execute(self: Arc<Self>, mut execution: Execution, _charge: UserCharge) {
        execution.run().await;
        let mut state = lock(&self.state);
        if let Some(entry) = state.by_id.get_mut(execution.stored.id()) {
            entry.control = None;
            entry.charge.set(view_memory(&execution.stored.view));
            state.unfinished -= 1;
        }
    }

    /// Adds a stored run, and continues it if it is unfinished.
    pub(super) fn restore(self: &Arc<Self>, stored: StoredRun) {
        if let Some(finished_ms) = stored.finished_ms() {
            retain_run(&self.env, &stored.view, finished_ms);
            self.insert(watch::channel(stored.view).1, None);
            return;
        }
        let caller = self.env.restore_caller(&stored.caller);
        let charge = self.env.usage.charge(&stored.view.owner, ObjectKind::Run, stored.memory());
        let execution = Execution::new(self.env.clone(), self.tasks.clone(), stored, caller);
        self.insert(execution.view.subscribe(), Some(execution.control.clone()));
        self.env.spawn(self.clone().execute(execution, charge));
    }

    /// Removes a run whose record has expired, which frees its idempotency key.
    pub(super) fn forget(&self, id: &str) {
        let mut state = lock(&self.state);
        let Some(entry) = state.by_id.remove(id) else { return };
        if entry.control.is_some() {
            state.unfinished -= 1;
        }
        let key_id = key_id(&entry.view.borrow()).unwrap_or_default();
        if state.by_key.get(&key_id).is_some_and(|found| found == id) {
            state.by_key.remove(&key_id);
        }
    }

    /// Follows a run for the user who started it, or for a caller who may perform `action` on its
    /// workflow and is not denied that action on one of its agents.
    fn open(
        &self,
        caller: &Caller,
        action: Action,
        id: &str,
    ) -> Result<watch::Receiver<WorkflowRun>> {
        let view = lock(&self.state).by_id.get(id).map(|entry| entry.view.clone());
        let view = view.ok_or_else(|| not_found("run", id))?;
        let resource = workflows::resource(&view.borrow().workflow);
        if !is_starter(caller, &view.borrow().owner, &resource) {
            self.env.authorize(caller, action, &resource, "")?;
            if let Some(agent) = denied_agent(caller, action, &view.borrow()) {
                let denial = Denial::lacks(action, ResourceKind::Agent, agent);
                return Err(self.env.deny(caller, denial));
            }
        }
        Ok(view)
    }

    /// Returns the relation of a caller to a run, or `None` if the caller cannot read it.
    pub(super) fn relation(&self, caller: &Caller, id: &str) -> Option<Relation> {
        let state = lock(&self.state);
        let run = state.by_id.get(id)?.view.borrow();
        let is_own = run.owner == **caller.user();
        let relation = if is_own { Relation::Starter } else { Relation::Observer };
        can_read(caller, &run).then_some(relation)
    }

    fn control(&self, id: &str) -> Option<Control> {
        lock(&self.state).by_id.get(id)?.control.clone()
    }

    async fn load(&self, id: &str) -> Result<StoredRun> {
        self.env.store.get(&key(id)).await?.ok_or_else(|| not_found("run", id))
    }

    async fn data(&self, id: &str) -> Result<Arc<RunData>> {
        match self.control(id) {
            Some(control) => Ok(control.data),
            None => Ok(Arc::new(RunData::of(&self.load(id).await?))),
        }
    }

    fn values<'a>(&'a self, data: &'a RunData, run: &'a WorkflowRun) -> Values<'a> {
        Values { env: &self.env, tasks: &self.tasks, data, run }
    }

    /// Returns a run with its input, output and questions, after waiting up to `wait` until it ends
    /// or needs an answer.
    pub(super) async fn status(
        &self,
        caller: &Caller,
        id: &str,
        wait: Duration,
    ) -> Result<WorkflowRun> {
        let mut view = self.open(caller, Action::Consume, id)?;
        if !wait.is_zero() {
            tokio::select! {
                _ = tokio::time::timeout(wait, reached(&mut view, TaskState::is_settled)) => {}
                () = caller.disconnected() => {}
            }
        }
        let run = view.borrow().clone();
        self.with_details(run).await
    }

    /// Adds the input, the output and the questions to the state of a run.
    async fn with_details(&self, mut run: WorkflowRun) -> Result<WorkflowRun> {
        let data = self.data(&run.run_id).await?;
        run.input.clone_from(&data.input);
        if run.state == TaskState::Completed {
            run.output = Some(self.values(&data, &run).run_output().await?);
        }

        for (step, question) in run.steps.iter_mut().zip(&data.questions) {
            step.question.clone_from(question);
            if step.state != StepState::InputRequired {
                continue;
            }
            // An `ask` step has no task, and its question is that of the definition.
            let Some(id) = step.task_id.as_deref() else { continue };
            match self.tasks.find(id).await?.map(|task| task.snapshot()) {
                Some(task) if task.state == TaskState::InputRequired => {
                    step.question = task.question;
                    step.turn = Some(task.turn);
                }
                // The task has continued, and the execution of the run has not seen that yet.
                Some(_) | None => step.state = StepState::Queued,
            }
        }

        let asks = run.steps.iter().any(|step| step.state == StepState::InputRequired);
        if run.state == TaskState::InputRequired && !asks {
            run.state = TaskState::Working;
        }
        Ok(run)
    }

    /// Returns the input and the output of a step.
    pub(super) async fn step(&self, caller: &Caller, id: &str, name: &str) -> Result<RunStepData> {
        let run = self.open(caller, Action::Consume, id)?.borrow().clone();
        let index = position(&run, name)?;
        let data = self.data(id).await?;
        let step = &run.steps[index];
        let values = self.values(&data, &run);

        let mut step_data = RunStepData { input: None, output: None };
        if let Some(planned) = data.plan.steps.get(index)
            && step.attempts > 0
        {
            step_data.input = match values.build(&planned.input).await {
                // Show no input if it cannot be built. The step already reports that as its
                // failure.
                Err(error) if error.kind == ErrorKind::Invalid => None,
                built => Some(built?),
            };
        }
        if step.state == StepState::Completed {
            step_data.output = Some(values.step_output(index).await?);
        }
        Ok(step_data)
    }

    /// Answers the question of a step, and returns once that is durable.
    pub(super) async fn answer(
        &self,
        caller: &Caller,
        id: &str,
        RunInput { step, input, turn }: RunInput,
    ) -> Result<WorkflowRun> {
        let view = self.open(caller, Action::Alter, id)?;
        // A deny also applies to the user who started the run, so that a workflow can require the
        // approval of a second person.
        let resource = workflows::resource(&view.borrow().workflow);
        let decision =
            caller.permissions.decide(Action::Alter, ResourceKind::Agent, resource.as_bytes());
        if decision == Decision::Denied {
            let denial = Denial::lacks(Action::Alter, ResourceKind::Agent, &resource);
            return Err(self.env.deny(caller, denial));
        }

        let step = position(&view.borrow(), &step)?;
        check_message_value(&self.env, "input", &input)?;
        let control = self.control(id).ok_or_else(|| has_ended(id))?;

        let user = caller.user().as_ref().to_owned();
        let (done, confirmed) = oneshot::channel();
        let lost = || if self.env.mailboxes.is_closed() { closed() } else { has_ended(id) };
        control.answers.send(Answer { step, input, turn, user, done }).await.map_err(|_| lost())?;
        confirmed.await.map_err(|_| lost())??;

        let run = view.borrow().clone();
        // The permission to answer does not include that to read the run's data.
        if can_read(caller, &run) { self.with_details(run).await } else { Ok(run) }
    }

    /// Cancels a run and its current tasks, and returns once that is durable.
    pub(super) async fn cancel(&self, caller: &Caller, id: &str) -> Result<WorkflowRun> {
        let mut view = self.open(caller, Action::Alter, id)?;
        self.control(id).ok_or_else(|| has_ended(id))?.cancel.notify_one();
        let run = reached(&mut view, TaskState::is_finished).await?;
        if run.state == TaskState::Canceled { Ok(run) } else { Err(has_ended(id)) }
    }

    /// Returns up to `limit` of the runs after an id that the caller can see and that pass `filter`.
    pub(super) fn list(
        &self,
        caller: &Caller,
        after: &str,
        limit: usize,
        filter: &dyn Fn(&WorkflowRun) -> bool,
    ) -> Vec<WorkflowRun> {
        let visible = |entry: &RunEntry| {
            let run = entry.view.borrow();
            (filter(&run) && can_read(caller, &run)).then(|| run.clone())
        };
        let state = lock(&self.state);
        let later = state.by_id.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        later.filter_map(|(_, entry)| visible(entry)).take(limit).collect()
    }
}

/// Validates a request and converts it to the stored form.
fn new_stored_run(caller: &Caller, definition: Workflow, new: NewWorkflowRun) -> Result<StoredRun> {
    if let Some(key) = &new.idempotency_key {
        check_key(key)?;
    }

    let plan = Plan::new(&definition)?;
    let steps = plan.steps.iter().map(|step| RunStep {
        name: step.name.clone(),
        target: step.target.as_ref().map_or_else(|| "ask".to_owned(), Target::to_string),
        after: step.waits_for.iter().map(|&before| plan.steps[before].name.clone()).collect(),
        ..RunStep::default()
    });

    let deadline_ms = deadline(new.timeout_ms.map_or(TIMEOUT_DEFAULT, Duration::from_millis))?;
    let now = now_ms();
    let view = WorkflowRun {
        // The time counts down, so that newer runs come first in a sorted list.
        run_id: format!("{:011x}{}", (1 << 44) - now, random_id()?),
        workflow: definition.name.clone(),
        owner: caller.user().as_ref().to_owned(),
        state: TaskState::Working,
        steps: steps.collect(),
        input: None,
        output: None,
        error: None,
        created_ms: now,
        finished_ms: None,
        idempotency_key: new.idempotency_key,
        traceparent: check_traceparent(new.traceparent),
        retry_of: None,
    };

    Ok(StoredRun {
        view,
        definition,
        input: new.input.get().to_owned(),
        caller: encode_caller(caller),
        deadline_ms,
        retries: vec![Retries::default(); plan.steps.len()],
        ending: None,
        respondents: BTreeMap::new(),
        earlier_tasks: BTreeMap::new(),
    })
}

/// Combines a run's idempotency key with its scope: the user, the workflow and the retried run.
fn key_id(run: &WorkflowRun) -> Option<String> {
    let key = run.idempotency_key.as_deref()?;
    let retry_of = run.retry_of.as_deref();
    let scope = format!("workflow {} {}", run.workflow, retry_of.unwrap_or_default());
    Some(derive_id(&[run.owner.as_str(), scope.as_str(), key]))
}

fn can_read(caller: &Caller, run: &WorkflowRun) -> bool {
    let resource = workflows::resource(&run.workflow);
    is_starter(caller, &run.owner, &resource)
        || (permits(caller, Action::Consume, &resource, "")
            && denied_agent(caller, Action::Consume, run).is_none())
}

/// Returns an agent or tool of a run on which a grant denies `action` to the caller.
fn denied_agent(caller: &Caller, action: Action, run: &WorkflowRun) -> Option<String> {
    let resource = |step: &RunStep| match step.target.split_once(' ') {
        Some(("agent", name)) => Some(name.to_owned()),
        Some(("tool", name)) => Target::Tool(name.to_owned()).resource(),
        _ => step.agent.clone(),
    };
    run.steps.iter().filter_map(resource).find(|name| {
        let decision = caller.permissions.decide(action, ResourceKind::Agent, name.as_bytes());
        matches!(decision, Decision::Denied)
    })
}

fn position(run: &WorkflowRun, name: &str) -> Result<usize> {
    let found = run.steps.iter().position(|step| step.name == name);
    found.ok_or_else(|| not_found("step", &name[..name.floor_char_boundary(64)]))
}

async fn reached(
    view: &mut watch::Receiver<WorkflowRun>,
    is_reached: fn(TaskState) -> bool,
) -> Result<WorkflowRun> {
    let run = view.wait_for(|run| is_reached(run.state)).await;
    run.map(|run| run.clone()).map_err(|_| closed())
}

fn conflict(message: String) -> Error {
    Error::new(ErrorKind::Conflict, message)
}

fn has_ended(id: &str) -> Error {
    conflict(format!("run {id} has already ended"))
}
