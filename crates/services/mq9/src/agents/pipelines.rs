//! The definitions of agent pipelines.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use admin_api::{AgentPipeline, AgentPipelineStep};
use security::Action;
use service::Caller;

use super::environment::{Environment, check_length, deadline, invalid, lock, not_found, permits};
use super::registration::{DOCUMENT_BYTES_MAX, PIPELINE_PREFIX, check_name};
use super::registry::Target;
use super::usage::{ObjectKind, UserCharge};
use crate::error::{Error, Result};

/// The prefix of the keys of pipelines in the store.
pub(super) const KEY_PREFIX: &str = "pipeline/";
/// Maximum number of steps of a pipeline.
const STEPS_MAX: usize = 32;
/// Maximum number of retries of a step.
const RETRIES_MAX: u32 = 100;

/// The pipelines of a tenant.
#[derive(Debug)]
pub(super) struct Pipelines {
    env: Arc<Environment>,
    by_name: Mutex<BTreeMap<String, (AgentPipeline, UserCharge)>>,
    /// Held during a durable change, so that its checks stay true until it is applied.
    changing: tokio::sync::Mutex<()>,
}

impl Pipelines {
    pub(super) fn new(env: Arc<Environment>) -> Self {
        Self { env, by_name: Mutex::default(), changing: tokio::sync::Mutex::default() }
    }

    pub(super) fn restore(&self, pipeline: AgentPipeline) {
        let charge =
            self.env.usage.charge(&pipeline.owner, ObjectKind::Pipeline, memory(&pipeline));
        lock(&self.by_name).insert(pipeline.name.clone(), (pipeline, charge));
    }

    /// Creates or replaces a pipeline. Runs that have started keep the old definition.
    pub(super) async fn put(
        &self,
        caller: &Caller,
        mut new: AgentPipeline,
    ) -> Result<AgentPipeline> {
        validate(&new)?;
        let _changing = self.changing.lock().await;
        let owner = lock(&self.by_name).get(&new.name).map(|(old, _)| old.owner.clone());
        if let Some(owner) = owner {
            self.env.authorize(caller, Action::Alter, &resource(&new.name), &owner)?;
            new.owner = owner;
        } else {
            self.env.authorize(caller, Action::Create, &resource(&new.name), "")?;
            let max = self.env.options.max_tools;
            if lock(&self.by_name).len() >= max {
                let message =
                    format!("the tenant has {max} pipelines; delete one or raise agents.max_tools");
                return Err(Error::limit("agent pipelines per tenant", message));
            }
            self.env.usage.check_count(
                caller.user(),
                ObjectKind::Pipeline,
                self.env.options.max_tools_per_user,
            )?;
            new.owner = caller.user().as_ref().to_owned();
        }
        let charge = self.env.usage.reserve(&new.owner, ObjectKind::Pipeline, memory(&new))?;
        self.env.store.put(&format!("{KEY_PREFIX}{}", new.name), &new).await?;
        lock(&self.by_name).insert(new.name.clone(), (new.clone(), charge));
        Ok(new)
    }

    pub(super) async fn delete(&self, caller: &Caller, name: &str) -> Result<()> {
        let _changing = self.changing.lock().await;
        self.find(caller, Action::Delete, name)?;
        self.env.store.delete(&[format!("{KEY_PREFIX}{name}")]).await?;
        lock(&self.by_name).remove(name);
        Ok(())
    }

    /// Returns a pipeline on which the caller may perform `action`.
    pub(super) fn find(
        &self,
        caller: &Caller,
        action: Action,
        name: &str,
    ) -> Result<AgentPipeline> {
        let found = lock(&self.by_name).get(name).map(|(pipeline, _)| pipeline.clone());
        let owner = found.as_ref().map_or("", |found| found.owner.as_str());
        self.env.authorize(caller, action, &resource(name), owner)?;
        found.ok_or_else(|| not_found("pipeline", name))
    }

    pub(super) fn list(&self, caller: &Caller) -> Vec<AgentPipeline> {
        let is_visible = |pipeline: &&AgentPipeline| {
            permits(caller, Action::Describe, &resource(&pipeline.name), &pipeline.owner)
        };
        lock(&self.by_name).values().map(|(found, _)| found).filter(is_visible).cloned().collect()
    }
}

/// Returns the name of a pipeline in grants.
pub(super) fn resource(name: &str) -> String {
    format!("{PIPELINE_PREFIX}{name}")
}

/// Returns the approximate memory of a definition.
pub(super) fn memory(pipeline: &AgentPipeline) -> usize {
    serde_json::to_string(pipeline).map_or(0, |json| json.len()) + 512 * pipeline.steps.len()
}

pub(super) fn target_of(step: &AgentPipelineStep) -> Result<Target> {
    Target::one_of(step.agent.clone(), step.capability.clone(), step.tool.clone())
}

/// Returns the step whose output is the input of step `index`, or `None` for the run's input.
pub(super) fn source_of(step: &AgentPipelineStep, index: usize) -> Result<Option<usize>> {
    let source = match step.input_from.as_deref() {
        None => return Ok(index.checked_sub(1)),
        Some("user") => return Ok(None),
        Some(text) => text.strip_prefix("step.").and_then(|rest| rest.strip_suffix(".output")),
    };
    match source.and_then(|number| number.parse().ok()) {
        Some(source) if source < index => Ok(Some(source)),
        _ => Err(invalid(
            "input_from must be user or step.N.output for an earlier step; the first step is 0",
        )),
    }
}

fn validate(pipeline: &AgentPipeline) -> Result<()> {
    check_name("a pipeline", &pipeline.name)?;
    if !(1..=STEPS_MAX).contains(&pipeline.steps.len()) {
        return Err(invalid(format!("a pipeline must have 1 to {STEPS_MAX} steps")));
    }
    let json = serde_json::to_string(pipeline).unwrap_or_default();
    check_length("the pipeline", &json, DOCUMENT_BYTES_MAX)?;
    for (index, step) in pipeline.steps.iter().enumerate() {
        let check = || -> Result<()> {
            target_of(step)?;
            source_of(step, index)?;
            step.timeout_ms.map(Duration::from_millis).map(deadline).transpose()?;
            match step.retries <= RETRIES_MAX {
                true => Ok(()),
                false => Err(invalid(format!("retries must be at most {RETRIES_MAX}"))),
            }
        };
        check().map_err(|error| invalid(format!("step {index}: {error}")))?;
    }
    Ok(())
}
