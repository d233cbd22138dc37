//! `robust-ctl definitions`: imports and exports RabbitMQ's definitions file.

use std::path::{Path, PathBuf};

use admin_api::{DEFINITION_SECTIONS, ImportReport};

use super::prelude::*;
use crate::ctl::output::table::{Column, text};

/// The number of objects per request, which keeps it within the limits on size and time.
const OBJECTS_PER_REQUEST: usize = 100;
const PATH: &str = "/api/definitions";

/// Subcommands of `definitions`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DefinitionsCommand {
    /// Import virtual hosts, users with their passwords, permissions, policies, exchanges, queues and
    /// bindings, and list what was not imported. Importing a file again is harmless.
    Import {
        /// The file that `rabbitmqctl export_definitions` wrote.
        file: PathBuf,
        /// The virtual host of the objects that name none, as in the export of one virtual host.
        #[arg(long, value_name = "NAME")]
        vhost: Option<String>,
    },
    /// Print the definitions as JSON, without password hashes.
    Export,
}

const PROBLEMS: &[Column] =
    &[text("result"), text("section"), text("vhost"), text("name"), text("reason")];

impl DefinitionsCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::Import { file, vhost } => print_report(cx, &import(cx, file, vhost.as_deref())?),
            Self::Export => {
                cx.printer.raw(format!("{:#}\n", cx.api.get(&Resource::page(PATH))?).as_bytes())
            }
        }
    }
}

/// Reads and checks a definitions file, and returns its sections in the order of their import.
fn read_sections(file: &Path) -> CliResult<Vec<(String, Value)>> {
    let context = format!("failed to read {}", file.display());
    let bytes = std::fs::read(file).map_err(|error| CliError::local(&context, error))?;
    let sections: serde_json::Map<String, Value> =
        serde_json::from_slice(&bytes).map_err(|error| CliError::local(&context, error))?;
    let mut sections: Vec<_> = sections.into_iter().collect();

    let rank = |name: &str| DEFINITION_SECTIONS.iter().position(|known| *known == name);
    if !sections.iter().any(|(name, _)| rank(name).is_some()) {
        return Err(CliError::local(context, "it has no definitions"));
    }
    let is_malformed = |items: &Value| !items.is_array() && !items.is_null();
    if let Some((name, _)) =
        sections.iter().find(|(name, items)| rank(name).is_some() && is_malformed(items))
    {
        return Err(CliError::local(context, format!("the section {name} must be a JSON array")));
    }

    sections.sort_by_key(|(name, _)| rank(name).unwrap_or(usize::MAX));
    Ok(sections)
}

/// Sends the definitions of a file in several requests, and adds up their reports.
fn import(cx: &CommandContext, file: &Path, vhost: Option<&str>) -> CliResult<ImportReport> {
    let sections = read_sections(file)?;
    let resource = Resource::page(PATH).with("report", Some(true));
    let mut report = ImportReport::default();
    for (section, items) in sections {
        // The file also has fields that are no lists, such as the version of RabbitMQ.
        let Value::Array(mut items) = items else { continue };
        if let Some(vhost) = vhost {
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                item.entry("vhost").or_insert_with(|| vhost.into());
            }
        }

        for items in items.chunks(OBJECTS_PER_REQUEST) {
            let response =
                cx.api.send(Method::POST, &resource, Some(&json!({ &section: items })))?;
            let part: ImportReport = serde_json::from_value(response)
                .map_err(|error| CliError::local("invalid response", error))?;
            for (section, count) in part.imported {
                *report.imported.entry(section).or_default() += count;
            }
            report.skipped.extend(part.skipped);
            report.failed.extend(part.failed);
        }
    }
    Ok(report)
}

/// Prints the report of an import, and then fails if the server has rejected a definition.
fn print_report(cx: &CommandContext, report: &ImportReport) -> CliResult {
    if cx.printer.is_structured() {
        cx.printer.one(&json!(report))?;
    } else {
        let counts = DEFINITION_SECTIONS
            .iter()
            .filter_map(|name| Some(format!("{name} {}", report.imported.get(*name)?)));
        let counts = counts.collect::<Vec<_>>().join(", ");
        let summary = if counts.is_empty() { "nothing" } else { &counts };
        cx.printer.done(&format!("imported: {summary}"))?;

        let mut rows = Vec::new();
        for (result, problems) in [("skipped", &report.skipped), ("failed", &report.failed)] {
            for mut row in problems.iter().map(|problem| json!(problem)) {
                row["result"] = result.into();
                rows.push(row);
            }
        }
        if !rows.is_empty() {
            cx.printer.list(&rows, PROBLEMS)?;
        }
    }

    match report.failed.len() {
        0 => Ok(()),
        count => Err(CliError::new(
            ErrorClass::Partial,
            format!("the server rejected {count} of the definitions"),
        )
        .hint("correct them, and import the file again")),
    }
}
