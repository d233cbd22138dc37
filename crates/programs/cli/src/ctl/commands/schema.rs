//! `robust-ctl schema`: the subjects of the schema registry.

use std::path::{Path, PathBuf};

use anstyle::{AnsiColor, Style};

use super::prelude::*;
use crate::ctl::output::table::{Column, count, escape, text};

/// Subcommands of `schema`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SchemaCommand {
    /// List the subjects with their latest versions.
    List(ListArgs),
    /// Print a schema with indentation. `-o json` also has the text as it was registered.
    Show {
        /// The subject, such as orders-value.
        name: String,
        /// The version [default: the latest].
        number: Option<u32>,
    },
    /// Compare two versions of a subject.
    Diff {
        /// The subject.
        name: String,
        /// The old version [default: the one before the new version].
        from: Option<u32>,
        /// The new version [default: the latest].
        to: Option<u32>,
    },
    /// Register a schema as the next version of a subject.
    #[command(visible_aliases = ["create", "add"])]
    Register {
        /// The subject, such as orders-value.
        name: String,
        /// The file with the schema.
        file: PathBuf,
        /// The format [default: by the file's extension .avsc, .json or .proto].
        #[arg(long = "type", value_name = "TYPE", value_parser = ["avro", "json", "protobuf"])]
        kind: Option<String>,
    },
    /// Change the compatibility that new versions of a subject must have.
    Set {
        /// The subject.
        name: String,
        /// The level: backward, forward or full, each also with _transitive, or none.
        #[arg(long, value_name = "LEVEL")]
        compatibility: String,
    },
    /// Delete a subject or one version. Stored records can still be decoded.
    Delete {
        /// The subject.
        name: String,
        /// The version [default: all].
        number: Option<u32>,
    },
}

const SUBJECTS: &[Column] = &[
    text("name"),
    text("format"),
    count("versions"),
    text("latest"),
    text("id"),
    text("compatibility"),
];

fn resource(name: &str, version: Option<u32>) -> Resource {
    Resource::new(["schemas", name]).with("version", version)
}

/// Formats a line of a schema for a terminal.
fn line(text: &str) -> String {
    escape(&text.replace('\t', "    ")) + "\n"
}

/// Formats a line of a comparison with the mark and the color of `diff`.
fn marked(compared: &Value) -> String {
    let (mark, style) = match (compared["old"].is_null(), compared["new"].is_null()) {
        (true, _) => ('+', AnsiColor::Green.on_default()),
        (false, true) => ('-', AnsiColor::Red.on_default()),
        (false, false) => (' ', Style::new()),
    };
    format!("{style}{mark}{}{style:#}", line(compared["text"].as_str().unwrap_or_default()))
}

/// Registers the schema in `file`. Without a `kind`, the file's extension gives the format.
fn register(cx: &CommandContext, name: &str, file: &Path, kind: Option<&str>) -> CliResult {
    let extension = file.extension().and_then(|extension| extension.to_str());
    let format = match (kind, extension) {
        (Some(kind), _) => kind,
        (None, Some("avsc")) => "avro",
        (None, Some("json")) => "json",
        (None, Some("proto")) => "protobuf",
        (None, _) => {
            let text = format!("the format of {} is unknown", file.display());
            return Err(CliError::usage(text).hint("name it with --type"));
        }
    };

    let schema =
        std::fs::read_to_string(file).map_err(|error| CliError::local(file.display(), error))?;
    let body = json!({ "format": format, "schema": schema });
    let stored = cx.api.send(Method::POST, &resource(name, None), Some(&body))?;

    let version = &stored["version"];
    let id = &stored["id"];
    cx.printer.outcome(&stored, &format!("registered version {version} of {name} with id {id}"))
}

impl SchemaCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List(part) => cx.list(&Resource::new(["schemas"]), part, SUBJECTS),
            Self::Show { name, number } => {
                let version = cx.api.get(&resource(name, *number))?;
                if cx.printer.is_structured() {
                    return cx.printer.one(&version);
                }

                let schema = version["formatted"].as_str().or(version["schema"].as_str());
                cx.printer.text(&schema.unwrap_or_default().lines().map(line).collect::<String>())
            }
            Self::Diff { name, from, to } => {
                let resource = Resource::new(["schemas", name, "diff"]);
                let diff = cx.api.get(&resource.with("from", *from).with("to", *to))?;
                if cx.printer.is_structured() {
                    return cx.printer.one(&diff);
                }

                let lines: String =
                    diff["lines"].as_array().into_iter().flatten().map(marked).collect();
                let from = &diff["from"];
                let to = &diff["to"];
                cx.printer.text(&format!("--- version {from}\n+++ version {to}\n{lines}"))
            }
            Self::Register { name, file, kind } => register(cx, name, file, kind.as_deref()),
            Self::Set { name, compatibility } => {
                let body = json!({ "compatibility": compatibility });
                let done = format!("changed schema {name}");
                cx.change(Method::PATCH, &resource(name, None), Some(&body), &done)
            }
            Self::Delete { name, number } => {
                let version =
                    number.map(|number| format!("version {number} of ")).unwrap_or_default();
                cx.delete(&resource(name, *number), &format!("{version}schema {name}"))
            }
        }
    }
}
