//! Validates a definition and compiles its expressions.

use std::sync::Arc;

use model::subject::Subject;
use service::task::Destination;

use crate::expression::{Expression, Variables};
use crate::window::{Function, Geometry};
use crate::{Definition, DefinitionError, WindowDefinition};

/// Maximum number of selected fields or aggregates.
const FIELDS_MAX: usize = 64;
/// Maximum number of names in `groups`, whose entries must fit into one commit.
const WATCHED_GROUPS_MAX: usize = 1_000;
/// Maximum number of open panes of a group.
const PANES_MAX: u64 = 600;
/// Maximum of every duration, which keeps sums of times far from an overflow.
const DURATION_MS_MAX: u64 = 366 * 86_400_000;
/// The name in `select` that stands for all fields of an object.
pub(crate) const ALL_FIELDS: &str = "*";
/// Maximum number of values in a batch.
const BATCH_SIZE_MAX: usize = 100_000;
/// The fields that the result of every window has.
pub(crate) const WINDOW_FIELDS: [&str; 3] = ["group", "start", "end"];

/// A pipeline that is ready to run.
#[derive(Debug)]
pub struct Plan {
    pub(crate) definition: Definition,
    pub(crate) variables: Variables,
    pub(crate) filter: Option<Expression>,
    /// `true` if the filter uses `item`. Otherwise it applies before `for_each`.
    pub(crate) filters_items: bool,
    pub(crate) for_each: Option<Expression>,
    pub(crate) text: Option<Expression>,
    /// The fields, of which [`ALL_FIELDS`] is the first, so that the others replace its values.
    pub(crate) select: Vec<(String, Expression)>,
    pub(crate) group_by: Option<Expression>,
    pub(crate) on_change: Option<Expression>,
    pub(crate) window: Option<WindowPlan>,
    /// A typical output subject, from which the output stream is determined.
    pub(crate) example_output: Subject,
}

/// The compiled settings of the windows.
#[derive(Debug)]
pub(crate) struct WindowPlan {
    pub(crate) geometry: Geometry,
    pub(crate) idle_ms: i64,
    pub(crate) drop_late: bool,
    pub(crate) time: Option<Expression>,
    pub(crate) time_unit_ns: Option<u32>,
    /// The name and the argument of each aggregate. Only `count()` has no argument.
    pub(crate) fields: Vec<(String, Option<Expression>)>,
    /// The function of each aggregate.
    pub(crate) functions: Vec<Function>,
}

fn invalid(key: &'static str) -> impl Fn(String) -> DefinitionError {
    move |message| DefinitionError { key, message }
}

fn require(key: &'static str, condition: bool, message: &str) -> Result<(), DefinitionError> {
    if condition { Ok(()) } else { Err(DefinitionError { key, message: message.to_owned() }) }
}

fn check_duration(key: &'static str, ms: u64, least: u64) -> Result<i64, DefinitionError> {
    let is_valid = (least..=DURATION_MS_MAX).contains(&ms);
    require(key, is_valid, &format!("expected {least}ms to 366d")).map(|()| ms as i64)
}

fn compile_if_set(
    key: &'static str,
    source: Option<&str>,
    variables: &mut Variables,
) -> Result<Option<Expression>, DefinitionError> {
    source.map(|source| Expression::compile(source, variables).map_err(invalid(key))).transpose()
}

impl Plan {
    /// Validates and compiles a definition.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting.
    pub fn compile(definition: Definition) -> Result<Self, DefinitionError> {
        check(&definition)?;

        // `for_each` and `filter` come first, so that `used` shows whether they use `item`.
        let mut variables = Variables::new();
        let used = &mut variables;
        let for_each = compile_if_set("for_each", definition.for_each.as_deref(), used)?;
        require("for_each", !used.contains("item"), "it defines `item`, and cannot use it")?;
        let filter = compile_if_set("filter", definition.filter.as_deref(), used)?;
        let filters_items = used.contains("item");

        let mut select = Vec::new();
        for (name, source) in &definition.select {
            let expression = Expression::compile(source, used).map_err(invalid("select"))?;
            select.push((name.clone(), expression));
        }
        // `ALL_FIELDS` comes first, so that the other fields replace its values.
        select.sort_by_key(|(name, _)| name != ALL_FIELDS);

        let text = compile_if_set("text", definition.text.as_deref(), used)?;
        let group_by = compile_if_set("group_by", definition.group_by.as_deref(), used)?;
        let on_change = compile_if_set("on_change", definition.on_change.as_deref(), used)?;
        let window =
            definition.window.as_ref().map(|window| compile_window(window, used)).transpose()?;
        require(
            "for_each",
            for_each.is_some() || !used.contains("item"),
            "the variable `item` needs it",
        )?;

        let outputs = example_outputs(&definition).map_err(invalid("to"))?;
        let is_loop = definition.can_loop()
            && outputs.iter().any(|output| definition.input.filter.matches(output));
        require("to", !is_loop, "the output matches `from`, so the pipeline would read it again")?;

        let example_output = outputs[0].clone();
        Ok(Self {
            definition,
            variables,
            filter,
            filters_items,
            for_each,
            text,
            select,
            group_by,
            on_change,
            window,
            example_output,
        })
    }

    /// Returns the definition.
    pub fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Returns everything to which the pipeline can publish.
    pub fn destinations(&self) -> Vec<Destination> {
        let Definition { to, input, dead_letter, .. } = &self.definition;
        let results = input.filter.iter().map(|filter| Destination::results(to, Some(filter)));
        results.chain([Destination::subject(dead_letter)]).collect()
    }

    /// Returns `true` if `select` spells out a path of the payload such as `climate.temp`, or the path of
    /// an object that contains it.
    pub fn selects(&self, path: &str) -> bool {
        let path = format!("value.{path}.");
        let is_delimiter = |letter: char| !letter.is_alphanumeric() && !"_.?".contains(letter);
        let mut words =
            self.definition.select.iter().flat_map(|(_, source)| source.split(is_delimiter));
        words.any(|word| {
            word.starts_with("value") && path.starts_with(&(word.replace('?', "") + "."))
        })
    }

    /// Returns `true` if the name of a group can quote the payload, the key or a header of a record.
    pub fn groups_by_content(&self) -> bool {
        self.group_by.as_ref().is_some_and(|group_by| group_by.reads_content)
    }

    /// Returns `true` if an expression uses the client id or the user of a record's sender.
    pub(crate) fn needs_sender(&self) -> bool {
        self.variables.contains("client_id") || self.variables.contains("user")
    }

    /// Returns `true` if an expression uses the fields of the payload.
    pub(crate) fn reads_fields(&self) -> bool {
        self.variables.contains("value")
    }

    /// Returns `true` if an expression uses the decoded Sparkplug payload.
    pub(crate) fn decodes_sparkplug(&self) -> bool {
        self.variables.contains("sparkplug")
    }

    /// Returns `true` if the pipeline keeps groups, batches or Sparkplug births.
    pub(crate) fn has_state(&self) -> bool {
        self.decodes_sparkplug()
            || self.on_change.is_some()
            || self.window.is_some()
            || self.definition.silence.is_some()
            || self.definition.batch.is_some()
    }

    /// Returns the settings that give the stored groups their meaning. It is part of the bookmark.
    pub(crate) fn state_layout(&self) -> String {
        let Definition { for_each, group_by, on_change, window, to, .. } = &self.definition;
        if let Some(silence) = &self.definition.silence {
            // A group that is no longer selected would otherwise be reported as silent.
            let selection = (self.definition.input.filter.to_string(), &self.definition.filter);
            return serde_json::json!([for_each, group_by, selection, silence.groups]).to_string();
        }

        let window = window.as_ref().map(|window| {
            (
                window.size_ms,
                window.slide_ms,
                (&window.time, window.time_unit_ns),
                &window.aggregates,
                to.to_string(),
            )
        });
        serde_json::json!([for_each, group_by, on_change, window]).to_string()
    }
}

/// Returns the output subject for an input subject, with `_` for a computed group.
fn example(definition: &Definition, input: &str) -> Result<Subject, String> {
    let is_subject = definition.group_by.as_deref().is_none_or(|source| source == "subject");
    definition.to.render(input, if is_subject { input } else { "_" })
}

/// Returns a typical output subject for each filter of the input.
pub(crate) fn example_outputs(definition: &Definition) -> Result<Vec<Subject>, String> {
    let filters = definition.input.filter.iter();
    filters
        .map(|filter| example(definition, &filter.to_string().replace(['+', '#'], "_")))
        .collect()
}

/// Checks the ranges of the settings, and their combinations.
fn check(definition: &Definition) -> Result<(), DefinitionError> {
    let Definition { select, on_change, to, .. } = definition;
    require("select", select.len() <= FIELDS_MAX, "expected at most 64 fields")?;
    let is_json = !select.is_empty() || definition.window.is_some() || definition.batch.is_some();
    let message = "it cannot be combined with `select`, `window` or `batch_size`";
    require("text", definition.text.is_none() || !is_json, message)?;

    if let Some(silence) = &definition.silence {
        check_duration("silent_after", silence.after_ms, 1)?;
        require("to", !to.uses_subject(), "a silent group has no subject; use {group}")?;
        require("groups", silence.groups.len() <= WATCHED_GROUPS_MAX, "expected at most 1000")?;
    } else if definition.window.is_some() {
        require("select", select.is_empty(), "the result of a window is defined by `aggregate`")?;
        let message = "it cannot be combined with `window`; use a second pipeline";
        require("on_change", on_change.is_none(), message)?;
        require("to", !to.uses_subject(), "a window has no subject; use {group}")?;
    } else if definition.group_by.is_some() {
        let message = "it has no effect without `window`, `on_change` or {group} in `to`";
        require("group_by", on_change.is_some() || to.uses_group(), message)?;
    }

    if let Some(ms) = definition.repeat_after_ms {
        require("repeat_after", on_change.is_some(), "it has no effect without `on_change`")?;
        check_duration("repeat_after", ms, 1)?;
    }
    if let Some(batch) = definition.batch {
        require("batch_size", (1..=BATCH_SIZE_MAX).contains(&batch.size), "expected 1 to 100000")?;
        check_duration("batch_timeout", batch.timeout_ms, 1)?;
    }

    check_duration("key_expiry", definition.key_expiry_ms, 1)?;
    require("max_state_bytes", definition.max_state_bytes >= 64 << 10, "expected at least 64KiB")
}

fn compile_window(
    window: &WindowDefinition,
    variables: &mut Variables,
) -> Result<WindowPlan, DefinitionError> {
    let geometry = Geometry {
        size: check_duration("window", window.size_ms, 1)?,
        slide: check_duration("slide", window.slide_ms, 1)?,
        lateness: check_duration("allowed_lateness", window.lateness_ms, 0)?,
    };
    let is_multiple = window.size_ms.is_multiple_of(window.slide_ms);
    require("slide", is_multiple, "`window` must be a multiple of `slide`")?;
    let panes = (window.size_ms + window.lateness_ms) / window.slide_ms;
    let message = "`window` plus `allowed_lateness` can be at most 600 times `slide`";
    require("window", panes <= PANES_MAX, message)?;

    let message = "expected 1 to 64 aggregates, as in { mean = \"mean(value.temp)\" }";
    require("aggregate", (1..=FIELDS_MAX).contains(&window.aggregates.len()), message)?;
    let mut fields = Vec::new();
    let mut functions = Vec::new();
    for (name, source) in &window.aggregates {
        let message = "the names group, start and end are reserved";
        require("aggregate", !WINDOW_FIELDS.contains(&name.as_str()), message)?;
        let (function, argument) = parse_aggregate(source).ok_or_else(|| {
            invalid("aggregate")(format!(
                "expected count(), or min, max, mean, sum or last of an expression, found \
                 {source:?}"
            ))
        })?;
        fields.push((name.clone(), compile_if_set("aggregate", argument, variables)?));
        functions.push(function);
    }

    Ok(WindowPlan {
        geometry,
        idle_ms: check_duration("idle_timeout", window.idle_ms, 1)?,
        drop_late: window.drop_late,
        time_unit_ns: window.time_unit_ns,
        time: compile_if_set("time", window.time.as_deref(), variables)?,
        fields,
        functions,
    })
}

fn parse_aggregate(source: &str) -> Option<(Function, Option<&str>)> {
    let (name, argument) = source.trim().strip_suffix(')')?.split_once('(')?;
    let function = match name.trim() {
        "count" => return argument.trim().is_empty().then_some((Function::Count, None)),
        "min" => Function::Min,
        "max" => Function::Max,
        "mean" => Function::Mean,
        "sum" => Function::Sum,
        "last" => Function::Last,
        _ => return None,
    };
    Some((function, Some(argument)))
}

/// Returns the index of a pipeline that reads its own output through other pipelines. The search
/// follows example subjects, so it can miss a cycle that depends on the content of records.
pub fn find_cycle(plans: &[Arc<Plan>]) -> Option<usize> {
    (0..plans.len()).find(|&origin| {
        let mut visited = vec![false; plans.len()];
        let mut subjects = example_outputs(&plans[origin].definition).unwrap_or_default();
        while let Some(subject) = subjects.pop() {
            for (plan, visited) in plans.iter().zip(&mut visited) {
                let definition = &plan.definition;
                if !*visited
                    && definition.can_loop()
                    && definition.tenant == plans[origin].definition.tenant
                    && definition.input.filter.matches(&subject)
                {
                    *visited = true;
                    if let Ok(output) = example(definition, &subject.to_string()) {
                        subjects.push(output);
                    }
                }
            }
        }
        visited[origin]
    })
}
