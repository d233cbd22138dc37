//! The stored form of a run, and the data that flows between its steps.

use std::collections::BTreeMap;

use admin_api::{RawJson, RawObject, StepState, TaskState, Workflow, WorkflowRun};
use serde::{Deserialize, Serialize};

use super::conditions;
use super::environment::{Environment, StoredCaller, invalid, not_found};
use super::plan::{Plan, Selection, Source};
use super::tasks::Tasks;
use super::workflows;
use crate::error::Result;

/// The prefix of the keys of runs in the store.
pub(super) const KEY_PREFIX: &str = "run/";
/// The prefix of the keys of outputs that no task of their run has: the answers to questions, and
/// the outputs that a retry has copied.
pub(super) const OUTPUT_PREFIX: &str = "output/";
/// The approximate memory of an unfinished run without its definition and input.
const RUN_OVERHEAD: usize = 16 << 10;

pub(super) fn key(id: &str) -> String {
    format!("{KEY_PREFIX}{id}")
}

pub(super) fn output_key(run: &str, step: usize) -> String {
    format!("{OUTPUT_PREFIX}{run}-{step}")
}

/// Returns the key of the run to which the key of an output belongs.
pub(super) fn run_key_of(output_key: &str) -> String {
    key(output_key.trim_start_matches(OUTPUT_PREFIX).split('-').next().unwrap_or_default())
}

/// Returns the approximate memory of a finished run.
pub(super) fn view_memory(view: &WorkflowRun) -> usize {
    1024 + 2 * serde_json::to_string(view).map_or(0, |json| json.len())
}

/// Schedules the removal of a run that has ended at `finished_ms`.
pub(super) fn retain_run(env: &Environment, view: &WorkflowRun, finished_ms: i64) {
    env.retain_with_memory(&key(&view.run_id), &view.owner, finished_ms, view_memory(view));
}

/// The unsuccessful attempts of a step.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Retries {
    pub(super) failures: u32,
    /// The Unix time in milliseconds before which the next attempt does not start.
    pub(super) retry_at_ms: i64,
}

/// The decision to end a run before all of its steps have passed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ending {
    pub(super) state: TaskState,
    pub(super) reason: String,
}

/// A run as it is stored. The outputs of its steps have their own records.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredRun {
    /// The state, without the input, the output and the questions.
    pub(super) view: WorkflowRun,
    pub(super) definition: Workflow,
    /// The input as JSON text.
    pub(super) input: String,
    /// The user who started the run.
    pub(super) caller: StoredCaller,
    pub(super) deadline_ms: i64,
    /// The attempts of each step.
    pub(super) retries: Vec<Retries>,
    pub(super) ending: Option<Ending>,
    /// The user who has last sent an answer to each `ask` step. It is stored before the answer, so
    /// that a crash leaves no approval without its author.
    pub(super) respondents: BTreeMap<usize, String>,
    /// The last task of each unfinished step in the run that this one retries. The first attempt of
    /// the step keeps what that task has saved.
    pub(super) earlier_tasks: BTreeMap<usize, String>,
}

impl StoredRun {
    pub(super) fn id(&self) -> &str {
        &self.view.run_id
    }

    pub(super) fn finished_ms(&self) -> Option<i64> {
        self.view.finished_ms
    }

    /// Returns the approximate memory of the run while it is executed.
    pub(super) fn memory(&self) -> usize {
        RUN_OVERHEAD + 2 * (workflows::memory(&self.definition) + self.input.len())
    }

    /// Drops the parts of a finished run that are read from the store when they are needed.
    pub(super) fn shrink(mut self) -> Self {
        if self.finished_ms().is_some() {
            self.input = String::new();
            self.definition.steps = Vec::new();
        }
        self
    }
}

/// The parts of a run that never change.
#[derive(Debug)]
pub(super) struct RunData {
    pub(super) plan: Plan,
    pub(super) input: Option<RawJson>,
    /// The question of each step that has one.
    pub(super) questions: Vec<Option<RawJson>>,
}

impl RunData {
    pub(super) fn of(stored: &StoredRun) -> Self {
        let steps = stored.definition.steps.iter();
        Self {
            plan: Plan::new(&stored.definition).unwrap_or_default(),
            input: stored.input.parse().ok(),
            questions: steps.map(|step| step.ask.as_ref().map(RawJson::of)).collect(),
        }
    }
}

/// Reads the values of a run. It checks no permission.
#[derive(Clone, Copy)]
pub(super) struct Values<'a> {
    pub(super) env: &'a Environment,
    pub(super) tasks: &'a Tasks,
    pub(super) data: &'a RunData,
    pub(super) run: &'a WorkflowRun,
}

impl Values<'_> {
    /// Returns the output of a step, which is `null` unless the step has completed.
    pub(super) async fn step_output(self, index: usize) -> Result<RawJson> {
        let step = &self.run.steps[index];
        if step.state != StepState::Completed {
            return Ok(RawJson::default());
        }
        if let Some(output) = self.env.store.get(&output_key(&self.run.run_id, index)).await? {
            return Ok(output);
        }
        let task = self.tasks.find(step.task_id.as_deref().unwrap_or_default()).await?;
        let task = task.ok_or_else(|| not_found("the output of step", &step.name))?;
        Ok(task.snapshot().output.unwrap_or_default())
    }

    /// Returns the output of a run whose steps have all passed.
    pub(super) async fn run_output(self) -> Result<RawJson> {
        let last = self.run.steps.iter().rposition(|step| step.state == StepState::Completed);
        match (&self.data.plan.output, last) {
            (Some(selection), _) => self.build(selection).await,
            (None, Some(index)) => self.step_output(index).await,
            (None, None) => Ok(RawJson::default()),
        }
    }

    async fn read(self, source: &Source) -> Result<RawJson> {
        let whole = match source.step {
            Some(index) => self.step_output(index).await?,
            None => self.data.input.clone().unwrap_or_default(),
        };
        if source.path.is_empty() {
            return Ok(whole);
        }
        let part = conditions::select(whole.get(), &source.path)?.parse().unwrap_or_default();
        // All services share one thread, and a step can have many sources.
        tokio::task::yield_now().await;
        Ok(part)
    }

    /// Returns the value of one source, or an object with the values of several.
    pub(super) async fn build(self, selection: &Selection) -> Result<RawJson> {
        let sources = match selection {
            Selection::One(source) => return self.read(source).await,
            Selection::Fields(sources) => sources,
        };

        let mut fields = RawObject::new();
        let mut charge = self.env.charge(0);
        let bytes_max = self.env.store.message_bytes_max();
        for (name, source) in sources {
            let value = self.read(source).await?;
            charge.try_add(value.get().len())?;
            if charge.bytes() > bytes_max {
                return Err(invalid(format!(
                    "the joined values have more than {bytes_max} bytes; select smaller parts"
                )));
            }
            fields.insert(name.clone(), value);
        }
        Ok(RawJson::of(&fields))
    }

    /// Returns `true` if a step whose predecessors have passed must be skipped.
    pub(super) async fn is_skipped(self, index: usize) -> Result<bool> {
        let step = &self.data.plan.steps[index];
        let was_skipped = |&before: &usize| self.run.steps[before].state == StepState::Skipped;
        if !step.after.is_empty() && step.after.iter().all(was_skipped) {
            return Ok(true);
        }
        for (source, condition) in &step.conditions {
            if !conditions::holds(condition, self.read(source).await?.get()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
