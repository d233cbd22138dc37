//! Prints results as tables, JSON, YAML, CSV or names.

use std::cell::Cell;
use std::io::{self, ErrorKind, IsTerminal, Write};

use anstyle::{AnsiColor, Style};
use clap::ValueEnum;
use serde_json::Value;

use super::table::{self, Column};
use crate::ctl::error::{CliError, CliResult, ErrorClass};

/// Style of table headers.
const TITLE: Style = AnsiColor::Cyan.on_default().bold();

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// A human-readable table.
    Table,
    /// A table with additional columns.
    Wide,
    /// The API response as JSON.
    Json,
    /// The API response as YAML.
    Yaml,
    /// All columns as CSV, without units.
    Csv,
    /// Names only, one per line.
    Name,
}

/// Writes results to standard output. Color is used only on terminals, and `NO_COLOR` disables it.
#[derive(Debug)]
pub(crate) struct Printer {
    format: OutputFormat,
    /// Whether `--watch` is active, in which case JSON is printed on one line.
    is_watching: bool,
    /// Whether to clear the terminal before the next write.
    is_stale: Cell<bool>,
}

impl Printer {
    /// Creates a printer.
    pub(crate) fn new(format: OutputFormat) -> Self {
        Self { format, is_watching: false, is_stale: Cell::new(false) }
    }

    /// Sets whether the command runs with `--watch`.
    pub(crate) fn watching(self, is_watching: bool) -> Self {
        Self { is_watching, ..self }
    }

    /// Returns `true` if the output is a human-readable table.
    pub(crate) fn is_table(&self) -> bool {
        matches!(self.format, OutputFormat::Table | OutputFormat::Wide)
    }

    /// Returns `true` if the output is the unmodified response, as JSON or YAML.
    pub(crate) fn is_structured(&self) -> bool {
        matches!(self.format, OutputFormat::Json | OutputFormat::Yaml)
    }

    /// Starts a `--watch` iteration: on a terminal, the next write replaces the screen.
    pub(crate) fn clear_before_next_write(&self) {
        self.is_stale.set(io::stdout().is_terminal());
    }

    /// Prints a list.
    pub(crate) fn list(&self, items: &[Value], columns: &[Column]) -> CliResult {
        match self.format {
            OutputFormat::Table | OutputFormat::Wide => {
                if items.is_empty() {
                    return self.note("no items found");
                }
                let rows = table::rows(items, columns, self.format == OutputFormat::Wide);
                let (titles, rest) = rows.split_once('\n').unwrap_or((&rows, ""));
                self.text(&format!("{TITLE}{titles}{TITLE:#}\n{rest}"))
            }
            OutputFormat::Json | OutputFormat::Yaml => self.value(&Value::Array(items.to_vec())),
            OutputFormat::Csv => self.text(&csv_rows(items, columns)),
            OutputFormat::Name => {
                // The first column identifies an item.
                let Some(name) = columns.first() else { return Ok(()) };
                let names = items.iter().map(|item| table::escape(&name.raw(item)) + "\n");
                self.text(&names.collect::<String>())
            }
        }
    }

    /// Prints one object.
    pub(crate) fn one(&self, item: &Value) -> CliResult {
        self.one_ordered(item, &["name", "id"])
    }

    /// Prints one object. In a table, the `leading` fields come first, in that order.
    pub(crate) fn one_ordered(&self, item: &Value, leading: &[&str]) -> CliResult {
        match self.format {
            OutputFormat::Table | OutputFormat::Wide => self.text(&table::fields(item, leading)),
            OutputFormat::Json | OutputFormat::Yaml => self.value(item),
            OutputFormat::Csv | OutputFormat::Name => {
                Err(CliError::usage("the csv and name formats are available only for lists")
                    .hint("use -o json for machine-readable output"))
            }
        }
    }

    /// Prints an object for the formats JSON and YAML without changing its values. JSON is also
    /// valid YAML.
    pub(crate) fn exact(&self, item: &admin_api::RawObject) -> CliResult {
        let text = match self.is_watching {
            true => serde_json::to_string(item).map(|text| text.replace(['\n', '\r'], " ")),
            false => serde_json::to_string_pretty(item),
        };
        let text = text.map_err(|error| CliError::local("failed to serialize JSON", error))?;
        let start = if self.format == OutputFormat::Yaml { "---\n" } else { "" };
        self.raw(format!("{start}{text}\n").as_bytes())
    }

    /// Prints one item of a stream of events, as JSON, YAML or the text that `line` returns.
    pub(crate) fn event(&self, item: &Value, line: impl FnOnce() -> String) -> CliResult {
        match self.format {
            OutputFormat::Json => self.raw(format!("{item}\n").as_bytes()),
            OutputFormat::Yaml => self.value(item),
            OutputFormat::Table | OutputFormat::Wide | OutputFormat::Csv | OutputFormat::Name => {
                self.text(&line())
            }
        }
    }

    /// Prints a confirmation, in the table formats only.
    pub(crate) fn done(&self, message: &str) -> CliResult {
        match self.format {
            OutputFormat::Table | OutputFormat::Wide => {
                self.text(&format!("{}\n", table::escape(message)))
            }
            OutputFormat::Json | OutputFormat::Yaml | OutputFormat::Csv | OutputFormat::Name => {
                Ok(())
            }
        }
    }

    /// Prints the response to a change as JSON or YAML, or else the confirmation `done`.
    pub(crate) fn outcome(&self, response: &Value, done: &str) -> CliResult {
        if self.is_structured() { self.one(response) } else { self.done(done) }
    }

    /// Prints a note to standard error.
    pub(crate) fn note(&self, message: &str) -> CliResult {
        // A closed standard error must not fail the command.
        let _ = writeln!(anstream::stderr(), "{}", table::escape(message));
        Ok(())
    }

    /// Writes text, removing color codes if the output is not a terminal.
    pub(crate) fn text(&self, text: &str) -> CliResult {
        let mut output = anstream::stdout().lock();
        let mut write = || {
            if self.is_stale.take() {
                // Move the cursor to the top left and clear the screen.
                output.write_all(b"\x1b[H\x1b[J")?;
            }
            output.write_all(text.as_bytes())?;
            output.flush()
        };
        write().map_err(|error| output_failed(&error))
    }

    /// Writes a stored value. It is unchanged, except on a terminal, which it must not control.
    pub(crate) fn value_bytes(&self, bytes: &[u8]) -> CliResult {
        if !io::stdout().is_terminal() {
            return self.raw(bytes);
        }
        let text = String::from_utf8_lossy(bytes);
        self.text(&text.lines().map(|line| table::escape(line) + "\n").collect::<String>())
    }

    /// Writes bytes unchanged.
    pub(crate) fn raw(&self, bytes: &[u8]) -> CliResult {
        let mut output = io::stdout().lock();
        let written = output.write_all(bytes).and_then(|()| output.flush());
        written.map_err(|error| output_failed(&error))
    }

    fn value(&self, value: &Value) -> CliResult {
        let text = if self.format == OutputFormat::Yaml {
            serde_saphyr::to_string(value)
                .map(|text| format!("---\n{}\n", text.trim_end()))
                .map_err(|error| CliError::local("failed to serialize YAML", error))?
        } else if self.is_watching {
            // One line per iteration suits line-oriented consumers.
            format!("{value}\n")
        } else {
            format!("{value:#}\n")
        };
        self.raw(text.as_bytes())
    }
}

/// Converts a write error. A reader that exits early, such as `head`, is not a failure.
pub(crate) fn output_failed(error: &io::Error) -> CliError {
    let is_broken_pipe = error.kind() == ErrorKind::BrokenPipe;
    let kind = if is_broken_pipe { ErrorClass::BrokenPipe } else { ErrorClass::Failed };
    CliError::new(kind, format!("failed to write the output: {error}"))
}

/// Formats items as CSV, under a header with the names of the fields.
fn csv_rows(items: &[Value], columns: &[Column]) -> String {
    let line = |cells: Vec<String>| cells.join(",") + "\n";
    let mut text = line(columns.iter().map(|column| column.field.to_owned()).collect());
    for item in items {
        text += &line(columns.iter().map(|column| csv_cell(&column.raw(item))).collect());
    }
    text
}

/// Quotes a cell according to RFC 4180, and prevents spreadsheets from evaluating it as a formula.
fn csv_cell(text: &str) -> String {
    let is_formula =
        text.starts_with(['=', '+', '-', '@', '\t', '\r']) && text.parse::<f64>().is_err();
    let text = if is_formula { format!("'{text}") } else { text.to_owned() };
    if text.contains([',', '"', '\n', '\r']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_cells_are_quoted_and_formulas_escaped() {
        let cells = ["a", "a,b", "say \"x\"", "=1+1", "-5"].map(csv_cell);
        assert_eq!(cells, ["a", "\"a,b\"", "\"say \"\"x\"\"\"", "'=1+1", "-5"]);
    }
}
