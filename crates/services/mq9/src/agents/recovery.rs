//! Rebuilds the agent services of a tenant from the store.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::Workflow;

use super::registration::Registration;
use super::run_state::StoredRun;
use super::saved_steps::{SavedSteps, keeps_steps, task_of};
use super::store::Store;
use super::stored_task::StoredTask;
use super::task_index::TaskIndex;
use super::webhooks::{self, RecoveredWebhooks};
use super::{registry, run_state, tasks, workflows};
use crate::error::Result;

/// The newest stored values, by their keys.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    pub(super) registrations: BTreeMap<String, Registration>,
    pub(super) workflows: BTreeMap<String, Workflow>,
    pub(super) runs: BTreeMap<String, StoredRun>,
    /// The keys of the outputs of steps that have no task.
    pub(super) outputs: BTreeSet<String>,
    pub(super) unfinished_tasks: BTreeMap<String, StoredTask>,
    pub(super) finished_tasks: BTreeMap<String, FinishedTask>,
    /// The steps by the id of their task.
    pub(super) saved_steps: BTreeMap<String, SavedSteps>,
    pub(super) task_index: TaskIndex,
    pub(super) webhooks: BTreeMap<String, RecoveredWebhooks>,
}

/// The fields of a finished task that decide when it is deleted.
#[derive(Debug)]
pub(super) struct FinishedTask {
    /// The Unix time in milliseconds at which it ended.
    pub(super) finished_ms: i64,
    pub(super) run: Option<String>,
    pub(super) invoker: String,
    pub(super) keeps_steps: bool,
}

impl Recovered {
    pub(super) async fn load(store: &Store) -> Result<Self> {
        let mut recovered = Self::default();
        let visit = |key: &str, json: &[u8]| {
            if let Err(error) = recovered.add(key.to_owned(), json) {
                tracing::warn!(key, "skipping an unreadable record of mq9.agents: {error}");
            }
        };
        store.load(visit).await?;
        Ok(recovered)
    }

    /// Adds a stored value, which replaces any earlier one with its key.
    fn add(&mut self, key: String, json: &[u8]) -> serde_json::Result<()> {
        if key.starts_with(registry::KEY_PREFIX) {
            self.registrations.insert(key, serde_json::from_slice(json)?);
        } else if key.starts_with(workflows::KEY_PREFIX) {
            self.workflows.insert(key, serde_json::from_slice(json)?);
        } else if key.starts_with(run_state::KEY_PREFIX) {
            self.runs.insert(key, serde_json::from_slice::<StoredRun>(json)?.shrink());
        } else if key.starts_with(run_state::OUTPUT_PREFIX) {
            self.outputs.insert(key);
        } else if key.starts_with(webhooks::KEY_PREFIX) {
            self.webhooks.insert(key, serde_json::from_slice(json)?);
        } else if let Some(id) = task_of(&key).map(str::to_owned) {
            self.saved_steps.entry(id).or_default().restore(key, serde_json::from_slice(json)?);
        } else if key.starts_with(tasks::KEY_PREFIX) {
            let task = serde_json::from_slice::<StoredTask>(json)?;
            self.task_index.insert(&task.progress);
            if let Some(finished_ms) = task.finished_ms() {
                self.unfinished_tasks.remove(&key);
                let run = task.run;
                let invoker = task.progress.invoker;
                let keeps_steps = keeps_steps(task.progress.task.state);
                let finished = FinishedTask { finished_ms, run, invoker, keeps_steps };
                self.finished_tasks.insert(key, finished);
            } else {
                self.finished_tasks.remove(&key);
                self.unfinished_tasks.insert(key, task);
            }
        }
        Ok(())
    }
}
