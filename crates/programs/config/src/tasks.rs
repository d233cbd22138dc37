//! Converts `[[pipeline]]` and `[[connector]]` tables to the definitions that run.

#[cfg(feature = "standard")]
mod connector;
mod rule;
#[cfg(feature = "standard")]
mod table_sink;

use std::sync::Arc;

use model::subject::Subject;
use pipeline::{BatchDefinition, Definition, Plan, WindowDefinition};
use service::task::{FilterSet, Input, Start, SubjectTemplate};

use super::tables::{Table, TableKeys};
use super::{Config, ConfigDuration, ConfigError, PipelineConfig};
use crate::spelling;

/// The keys that apply only to windows.
const WINDOW_KEYS: [&str; 7] =
    ["slide", "aggregate", "time", "time_unit", "allowed_lateness", "late", "idle_timeout"];
/// The units of an event time, in nanoseconds.
const TIME_UNITS: [(&str, Option<u32>); 5] = [
    ("s", Some(1_000_000_000)),
    ("ms", Some(1_000_000)),
    ("us", Some(1_000)),
    ("ns", Some(1)),
    ("rfc3339", None),
];

/// Compiles all pipelines.
///
/// # Errors
///
/// Returns the first invalid key, or a pipeline that would read its own output.
pub fn pipeline_plans(config: &Config) -> Result<Vec<Arc<Plan>>, ConfigError> {
    let plans: Vec<_> = config.pipelines.iter().map(plan).collect::<Result<_, _>>()?;
    match pipeline::find_cycle(&plans) {
        Some(index) => {
            let message = "other pipelines feed the output back into this pipeline";
            Err(config.pipelines[index].invalid("to", message))
        }
        None => Ok(plans),
    }
}

#[cfg(feature = "standard")]
pub use connector::connector_definitions;
pub use rule::RuleText;

/// Checks that a pipeline has the keys that it needs, and none that would have no effect.
fn check_pipeline_keys(table: &Table<PipelineConfig>) -> Result<(), ConfigError> {
    table.require(&["from", "to"])?;
    let keys = &table.values;

    if keys.window.0.is_none() {
        table.forbid(&WINDOW_KEYS, "without `window`")?;
    }
    if keys.batch_size.0.is_none() {
        table.forbid(&["batch_timeout"], "without `batch_size`")?;
    }
    if keys.window.0.is_none() && !table.is_set("on_change") {
        table.forbid(&["max_keys", "key_expiry"], "without `window` or `on_change`")?;
    }

    if keys.time != "timestamp" && !table.is_set("time_unit") {
        return Err(
            table.invalid("time", "it needs a unit; set `time_unit` to s, ms, us, ns or rfc3339")
        );
    }
    Ok(())
}

/// Validates and compiles one pipeline.
fn plan(table: &Table<PipelineConfig>) -> Result<Arc<Plan>, ConfigError> {
    check_pipeline_keys(table)?;
    let keys = &table.values;
    let time_unit_ns = choice(table, "time_unit", &keys.time_unit, &TIME_UNITS)?;
    let drop_late = choice(table, "late", &keys.late, &[("dead_letter", false), ("drop", true)])?;

    let given = |key: &str, text: &String| table.is_set(key).then(|| text.clone());
    let ms = |span: ConfigDuration| span.0;
    let given_keys = PipelineConfig::KEYS.iter().filter(|key| table.is_set(key.name));
    let definition = Definition {
        source: given_keys.map(|key| format!("{} = {}\n", key.name, key.show(keys))).collect(),
        name: keys.name.clone(),
        tenant: keys.tenant.clone(),
        input: input(table, &keys.from, &keys.stream, &keys.start)?,
        to: template(table, &keys.to)?,
        retain: keys.retain,
        dead_letter: dead_letter(table, &keys.dead_letter)?,
        for_each: given("for_each", &keys.for_each),
        filter: given("filter", &keys.filter),
        select: keys.select.0.clone(),
        text: given("text", &keys.text),
        group_by: given("group_by", &keys.group_by),
        on_change: given("on_change", &keys.on_change),
        repeat_after_ms: keys.repeat_after.0.map(ms),
        window: keys.window.0.map(|size| WindowDefinition {
            size_ms: ms(size),
            slide_ms: ms(keys.slide.0.unwrap_or(size)),
            time: given("time", &keys.time),
            time_unit_ns,
            lateness_ms: ms(keys.allowed_lateness),
            idle_ms: ms(keys.idle_timeout),
            drop_late,
            aggregates: keys.aggregate.0.clone(),
        }),
        batch: keys.batch_size.0.map(|size| BatchDefinition {
            size: size as usize,
            timeout_ms: ms(keys.batch_timeout),
        }),
        max_keys: keys.max_keys.0.map_or(usize::MAX, |count| count as usize),
        max_state_bytes: keys
            .max_state_bytes
            .0
            .and_then(|size| usize::try_from(size.0).ok())
            .unwrap_or(usize::MAX),
        key_expiry_ms: ms(keys.key_expiry),
    };

    Plan::compile(definition).map(Arc::new).map_err(|error| table.invalid(error.key, error.message))
}

/// Returns the meaning of a key that takes one of several words.
pub(crate) fn choice<T: TableKeys, V: Copy>(
    table: &Table<T>,
    key: &str,
    text: &str,
    choices: &[(&str, V)],
) -> Result<V, ConfigError> {
    choices.iter().find(|(word, _)| *word == text).map(|(_, value)| *value).ok_or_else(|| {
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        table.invalid(key, format!("expected one of {}, found {text:?}", words.join(", ")))
    })
}

fn start<T: TableKeys>(table: &Table<T>, text: &str) -> Result<Start, ConfigError> {
    choice(table, "start", text, &[("first", Start::First), ("new", Start::New)])
}

fn input<T: TableKeys>(
    table: &Table<T>,
    from: &[String],
    stream: &str,
    start_text: &str,
) -> Result<Input, ConfigError> {
    let filters: Result<_, _> = from.iter().map(|text| spelling::filter(text)).collect();
    Ok(Input {
        filter: filters
            .and_then(FilterSet::new)
            .map_err(|message| table.invalid("from", message))?,
        stream: (!stream.is_empty()).then(|| stream.to_owned()),
        start: start(table, start_text)?,
    })
}

fn template<T: TableKeys>(table: &Table<T>, to: &str) -> Result<SubjectTemplate, ConfigError> {
    let template = spelling::subject(to).and_then(|subject| SubjectTemplate::new(&subject));
    template.map_err(|message| table.invalid("to", message))
}

fn dead_letter<T: TableKeys>(table: &Table<T>, text: &str) -> Result<Subject, ConfigError> {
    let default = format!("dead-letter/{}/{}", T::NAME, table.values.name());
    match spelling::subject(if text.is_empty() { &default } else { text }) {
        Ok(subject) if subject.is_private() || subject.is_inbox() => {
            Err(table.invalid("dead_letter", "the subject must not start with $ or _INBOX"))
        }
        result => result.map_err(|message| table.invalid("dead_letter", message)),
    }
}
