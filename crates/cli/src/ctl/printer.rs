//! Shows answers: tables for people; JSON, YAML, CSV and names for programs.

use std::cell::Cell;
use std::io::{self, ErrorKind, IsTerminal, Write};

use anstyle::{AnsiColor, Style};
use serde_json::Value;

use super::failure::{CliError, ErrorClass};
use super::options::OutputFormat;
use super::table::{self, Column};

/// Titles of a table.
const TITLE: Style = AnsiColor::Cyan.on_default().bold();

/// Shows answers on standard output. Colours go to terminals only, and not where NO_COLOR is set.
#[derive(Debug)]
pub(super) struct Printer {
    format: OutputFormat,
    /// Asked again and again: each answer takes the place of the last one, or a line.
    is_watching: bool,
    /// The next text takes the place of what the terminal shows.
    is_stale: Cell<bool>,
}

impl Printer {
    /// A printer.
    pub(super) fn new(format: OutputFormat, is_watching: bool) -> Self {
        Self { format, is_watching, is_stale: Cell::new(false) }
    }

    /// Whether answers are tables for people.
    pub(super) fn is_table(&self) -> bool {
        matches!(self.format, OutputFormat::Table | OutputFormat::Wide)
    }

    /// Whether answers are shown whole, as the server gave them.
    pub(super) fn is_structured(&self) -> bool {
        matches!(self.format, OutputFormat::Json | OutputFormat::Yaml)
    }

    /// Another round begins.
    pub(super) fn clear_before_next_write(&self) {
        self.is_stale.set(io::stdout().is_terminal());
    }

    /// Shows a list.
    pub(super) fn list(&self, items: &[Value], columns: &[Column]) -> Result<(), CliError> {
        match self.format {
            OutputFormat::Table | OutputFormat::Wide => {
                if items.is_empty() {
                    return self.note("nothing is there");
                }
                let rows = table::rows(items, columns, self.format == OutputFormat::Wide);
                let (titles, rest) = rows.split_once('\n').unwrap_or((&rows, ""));
                self.text(&format!("{TITLE}{titles}{TITLE:#}\n{rest}"))
            }
            OutputFormat::Json | OutputFormat::Yaml => self.value(&Value::Array(items.to_vec())),
            OutputFormat::Csv => {
                let line = |cells: Vec<String>| cells.join(",") + "\n";
                let mut text = line(columns.iter().map(|c| c.field.to_owned()).collect());
                for item in items {
                    text += &line(columns.iter().map(|c| csv_cell(&c.raw(item))).collect());
                }
                self.text(&text)
            }
            OutputFormat::Name => {
                let Some(name) = columns.first() else { return Ok(()) };
                let names = items.iter().map(|item| table::escape(&name.raw(item)) + "\n");
                self.text(&names.collect::<String>())
            }
        }
    }

    /// Shows one thing.
    pub(super) fn one(&self, item: &Value) -> Result<(), CliError> {
        match self.format {
            OutputFormat::Table | OutputFormat::Wide => self.text(&table::fields(item)),
            OutputFormat::Json | OutputFormat::Yaml => self.value(item),
            OutputFormat::Csv | OutputFormat::Name => {
                Err(CliError::usage("csv and name are forms of lists, and this is none")
                    .hint("-o json is for programs"))
            }
        }
    }

    /// Shows one of many things that come one after the other: whole on a line, or as `line` has it.
    pub(super) fn event(
        &self,
        item: &Value,
        line: impl FnOnce() -> String,
    ) -> Result<(), CliError> {
        match self.format {
            OutputFormat::Json => self.raw(format!("{item}\n").as_bytes()),
            OutputFormat::Yaml => self.value(item),
            OutputFormat::Table | OutputFormat::Wide | OutputFormat::Csv | OutputFormat::Name => {
                self.text(&line())
            }
        }
    }

    /// Says that something was done: to people only.
    pub(super) fn done(&self, message: &str) -> Result<(), CliError> {
        match self.format {
            OutputFormat::Table | OutputFormat::Wide => {
                self.text(&format!("{}\n", table::escape(message)))
            }
            OutputFormat::Json | OutputFormat::Yaml | OutputFormat::Csv | OutputFormat::Name => {
                Ok(())
            }
        }
    }

    /// Says something beside the answer, on standard error.
    pub(super) fn note(&self, message: &str) -> Result<(), CliError> {
        // Nobody is left to be told when standard error is gone.
        let _ = writeln!(anstream::stderr(), "{}", table::escape(message));
        Ok(())
    }

    /// Writes text as it is.
    pub(super) fn text(&self, text: &str) -> Result<(), CliError> {
        let mut output = anstream::stdout().lock();
        let mut write = || {
            if self.is_stale.take() {
                // To the upper left corner, and away with what is below.
                output.write_all(b"\x1b[H\x1b[J")?;
            }
            output.write_all(text.as_bytes())?;
            output.flush()
        };
        write().map_err(|error| output_failed(&error))
    }

    /// Writes bytes as they are, without a look at colours.
    pub(super) fn raw(&self, bytes: &[u8]) -> Result<(), CliError> {
        let mut output = io::stdout().lock();
        let written = output.write_all(bytes).and_then(|()| output.flush());
        written.map_err(|error| output_failed(&error))
    }

    fn value(&self, value: &Value) -> Result<(), CliError> {
        let text = if self.format == OutputFormat::Yaml {
            serde_saphyr::to_string(value)
                .map(|text| format!("---\n{}\n", text.trim_end()))
                .map_err(|error| CliError::local("this cannot be YAML", error))?
        } else if self.is_watching {
            // One line for each round, for programs that read lines.
            format!("{value}\n")
        } else {
            format!("{value:#}\n")
        };
        self.raw(text.as_bytes())
    }
}

/// What became of the output: a reader that has gone, such as `head`, is no failure.
pub(super) fn output_failed(error: &io::Error) -> CliError {
    let is_broken_pipe = error.kind() == ErrorKind::BrokenPipe;
    let kind = if is_broken_pipe { ErrorClass::BrokenPipe } else { ErrorClass::Failed };
    CliError::new(kind, format!("the output cannot be written: {error}"))
}

/// A cell as RFC 4180 wants it. Formulas of spreadsheets stay text.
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
    fn cells_of_csv_are_quoted_and_never_formulas() {
        let cells = ["a", "a,b", "say \"x\"", "=1+1", "-5"].map(csv_cell);
        assert_eq!(cells, ["a", "\"a,b\"", "\"say \"\"x\"\"\"", "'=1+1", "-5"]);
    }
}
