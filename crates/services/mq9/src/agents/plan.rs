//! The validated form of a workflow, in which steps refer to each other by position.
//!
//! A step can refer only to earlier steps. The graph therefore has no cycle, and the order of the
//! list is a topological order.

use std::collections::BTreeSet;
use std::time::Duration;

use admin_api::{DataSource, StepCondition, Workflow, WorkflowStep};

use super::conditions;
use super::environment::{check_timeout, invalid};
use super::registry::Target;
use crate::error::Result;

/// Maximum number of steps of a workflow, and of fields in `input_from`.
const STEPS_MAX: usize = 32;
/// Maximum number of retries of a step.
const RETRIES_MAX: u32 = 100;
/// Maximum number of conditions of a step.
const CONDITIONS_MAX: usize = 8;
/// Maximum number of field names and array positions in a source.
const PATH_MAX: usize = 8;
/// Maximum length of the name of a step in bytes.
const STEP_NAME_BYTES_MAX: usize = 64;

/// A part of the run's input or of a step's output.
#[derive(Clone, Debug, Default)]
pub(super) struct Source {
    /// The step, or `None` for the input of the run.
    pub(super) step: Option<usize>,
    pub(super) path: Vec<String>,
}

impl Source {
    pub(super) fn output_of(step: usize) -> Self {
        Self { step: Some(step), path: Vec::new() }
    }
}

/// A value that is built from sources.
#[derive(Clone, Debug)]
pub(super) enum Selection {
    One(Source),
    Fields(Vec<(String, Source)>),
}

#[derive(Debug)]
pub(super) struct PlannedStep {
    pub(super) name: String,
    /// The receiver of the step's tasks, or `None` for a question.
    pub(super) target: Option<Target>,
    /// The step is skipped if there are such steps and all of them were skipped.
    pub(super) after: Vec<usize>,
    /// The steps of `after`, and those whose output this step reads.
    pub(super) waits_for: BTreeSet<usize>,
    pub(super) conditions: Vec<(Source, StepCondition)>,
    pub(super) input: Selection,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<PlannedStep>,
    pub(super) output: Option<Selection>,
}

impl Plan {
    pub(super) fn new(workflow: &Workflow) -> Result<Self> {
        if !(1..=STEPS_MAX).contains(&workflow.steps.len()) {
            return Err(invalid(format!("a workflow must have 1 to {STEPS_MAX} steps")));
        }
        let mut plan = Self::default();
        for (index, step) in workflow.steps.iter().enumerate() {
            let name = step.name.clone().unwrap_or_else(|| index.to_string());
            let planned = plan.next_step(name.clone(), step);
            plan.steps.push(planned.map_err(|error| invalid(format!("step {name}: {error}")))?);
        }
        let output = workflow.output_from.as_ref().map(|from| plan.selection(from)).transpose();
        plan.output = output.map_err(|error| invalid(format!("output_from: {error}")))?;
        Ok(plan)
    }

    /// Resolves a step against the steps before it.
    fn next_step(&self, name: String, step: &WorkflowStep) -> Result<PlannedStep> {
        if step.name.is_some() {
            self.check_step_name(&name)?;
        }
        if let Some(timeout_ms) = step.timeout_ms {
            check_timeout(Duration::from_millis(timeout_ms))?;
        }
        if step.retries > RETRIES_MAX {
            return Err(invalid(format!("retries must be at most {RETRIES_MAX}")));
        }

        let after: BTreeSet<usize> = match &step.after {
            // By default, a step follows the previous one, if there is one.
            None if self.steps.is_empty() => BTreeSet::new(),
            None => BTreeSet::from([self.steps.len() - 1]),
            Some(names) => names.iter().map(|name| self.position(name)).collect::<Result<_>>()?,
        };
        let mut waits_for = after.clone();
        let after: Vec<usize> = after.into_iter().collect();

        let input = self.input_of(step, &after)?;

        let conditions = self.conditions(step.when.as_deref().unwrap_or_default())?;
        // A step also waits for the steps whose outputs it reads.
        waits_for.extend(conditions.iter().filter_map(|(source, _)| source.step));
        match &input {
            Selection::One(source) => waits_for.extend(source.step),
            Selection::Fields(fields) => {
                waits_for.extend(fields.iter().filter_map(|(_, source)| source.step));
            }
        }
        Ok(PlannedStep { name, target: target_of(step)?, after, waits_for, conditions, input })
    }

    /// Returns where a step gets its input. By default, that is the outputs of the steps `after`,
    /// or the input of the run if there are none.
    fn input_of(&self, step: &WorkflowStep, after: &[usize]) -> Result<Selection> {
        if let Some(from) = &step.input_from {
            return self.selection(from);
        }

        let field = |&index: &usize| (self.steps[index].name.clone(), Source::output_of(index));
        Ok(match after {
            [] => Selection::One(Source::default()),
            [only] => Selection::One(Source::output_of(*only)),
            several => Selection::Fields(several.iter().map(field).collect()),
        })
    }

    fn check_step_name(&self, name: &str) -> Result<()> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_valid = name.len() <= STEP_NAME_BYTES_MAX
            && name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name.bytes().all(is_allowed);
        if !is_valid {
            return Err(invalid(format!(
                "the name must start with a letter and have at most {STEP_NAME_BYTES_MAX} ASCII \
                 letters, digits, hyphens and underscores"
            )));
        }
        match self.position(name) {
            Ok(_) => Err(invalid("an earlier step has the same name")),
            Err(_) => Ok(()),
        }
    }

    /// Finds a step by its name or its position.
    fn position(&self, name: &str) -> Result<usize> {
        let by_number = name.parse::<usize>().ok().filter(|index| *index < self.steps.len());
        let found = by_number.or_else(|| self.steps.iter().position(|step| step.name == name));
        found.ok_or_else(|| invalid(format!("{name} is not an earlier step; the first step is 0")))
    }

    fn conditions(&self, when: &[StepCondition]) -> Result<Vec<(Source, StepCondition)>> {
        if when.len() > CONDITIONS_MAX {
            return Err(invalid(format!("a step can have at most {CONDITIONS_MAX} conditions")));
        }
        let resolve = |condition: &StepCondition| -> Result<(Source, StepCondition)> {
            conditions::validate(condition)?;
            Ok((self.source(&condition.value)?, condition.clone()))
        };
        when.iter().map(resolve).collect()
    }

    fn selection(&self, from: &DataSource) -> Result<Selection> {
        match from {
            DataSource::One(text) => self.source(text).map(Selection::One),
            DataSource::Fields(fields) if fields.len() > STEPS_MAX => {
                Err(invalid(format!("an object of sources can have at most {STEPS_MAX} fields")))
            }
            DataSource::Fields(fields) => {
                let fields = fields
                    .iter()
                    .map(|(name, text)| self.source(text).map(|source| (name.clone(), source)));
                fields.collect::<Result<_>>().map(Selection::Fields)
            }
        }
    }

    fn source(&self, text: &str) -> Result<Source> {
        let tokens: Vec<&str> = text.split('.').collect();
        let (step, path) = match tokens.as_slice() {
            ["user", path @ ..] => (None, path),
            ["step", name, "output", path @ ..] => (Some(self.position(name)?), path),
            _ => return Err(invalid("a source must start with user or step.NAME.output")),
        };
        if path.len() > PATH_MAX || path.contains(&"") {
            return Err(invalid(format!("a source can end with 0 to {PATH_MAX} field names")));
        }
        Ok(Source { step, path: path.iter().map(|&token| token.to_owned()).collect() })
    }
}

fn target_of(step: &WorkflowStep) -> Result<Option<Target>> {
    let WorkflowStep { agent, capability, tool, ask, .. } = step;
    if [agent, capability, tool, ask].into_iter().flatten().count() != 1 {
        return Err(invalid("exactly one of agent, capability, tool and ask must be set"));
    }
    if ask.is_none() {
        return Target::one_of(agent.clone(), capability.clone(), tool.clone()).map(Some);
    }
    match step.task.is_empty() && step.retries == 0 && step.retry_delay_ms.is_none() {
        true => Ok(None),
        false => Err(invalid("a step with ask cannot have task, retries or retry_delay_ms")),
    }
}
