//! Completions, man pages and the reference: all made of the commands themselves.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::builder::StyledStr;
use clap::{Arg, Args, Command, CommandFactory};
use clap_complete::Shell;

use super::failure::{CliError, EXIT_CODES};
use super::options::OutputFormat;
use super::printer::Printer;

const PROGRAM: &str = "robust-ctl";

/// Which shell is helped.
#[derive(Clone, Debug, Args)]
pub(super) struct CompletionArgs {
    /// The shell.
    shell: Shell,
}

/// Where the man pages go.
#[derive(Clone, Debug, Args)]
pub(super) struct ManArgs {
    /// Write one page for each command to this folder.
    directory: Option<PathBuf>,
}

impl CompletionArgs {
    /// Prints the completions.
    pub(super) fn run(self) -> Result<(), CliError> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut super::Cli::command(), PROGRAM, &mut script);
        Printer::new(OutputFormat::Table, false).raw(&script)
    }
}

impl ManArgs {
    /// Prints the first page, or writes them all.
    pub(super) fn run(self) -> Result<(), CliError> {
        let command = super::Cli::command();
        if let Some(directory) = self.directory {
            return std::fs::create_dir_all(&directory)
                .and_then(|()| clap_mangen::generate_to(command, &directory))
                .map_err(|error| CliError::local(directory.display(), error));
        }
        let mut page = Vec::new();
        clap_mangen::Man::new(command)
            .render(&mut page)
            .map_err(|error| CliError::local("the page cannot be written", error))?;
        Printer::new(OutputFormat::Table, false).raw(&page)
    }
}

/// Prints the reference page.
pub(super) fn reference() -> Result<(), CliError> {
    Printer::new(OutputFormat::Table, false).raw(reference_page().as_bytes())
}

const INTRODUCTION: &str = "\
# robust-ctl

The administrator's command line. It asks a running server through its HTTP API, by default the one on
this machine. This page is printed by `robust-ctl reference`.

Answers go to standard output, everything else to standard error. `-o json` shows what the server said,
whole; tables are for people and may change. Names that clients have chosen are shown with escapes where
they would steer a terminal. Colours go to terminals only; `NO_COLOR` turns them off.

## Whom it asks

`--url`, else the context that `--context` names, else the current one of `~/.config/robust/config.toml`,
else `http://127.0.0.1:8088`. The file is made by `login` and `context add`, with mode 600;
`ROBUST_CONFIG` names another one. No password and no token is ever taken as an argument: `login` asks
for it, or reads it with `--password-stdin` or `--password-file`.

| variable | what it says |
|---|---|
| `ROBUST_URL`, `ROBUST_CONTEXT`, `ROBUST_CA` | as `--url`, `--context`, `--ca` |
| `ROBUST_TOKEN` | a token, instead of the context's |
| `ROBUST_USER`, `ROBUST_PASSWORD` | a user and the password, instead of a token |

";

fn reference_page() -> String {
    let mut program = super::Cli::command();
    program.build();
    let mut page = INTRODUCTION.to_owned();
    page.push_str("```text\n");
    page.push_str(EXIT_CODES);
    page.push_str("\n```\n\n## Options of all commands\n\n");
    table(&mut page, program.get_arguments().filter(|argument| argument.is_global_set()));
    page.push_str("\n## Commands\n");
    for command in program.get_subcommands() {
        section(&mut page, command, PROGRAM);
    }
    page
}

fn section(page: &mut String, command: &Command, above: &str) {
    if command.is_hide_set() || command.get_name() == "help" {
        return;
    }
    let name = format!("{above} {}", command.get_name());
    if command.has_subcommands() {
        for below in command.get_subcommands() {
            section(page, below, &name);
        }
        return;
    }
    let about = command.get_long_about().or(command.get_about()).map(StyledStr::to_string);
    let own = || command.get_arguments().filter(|argument| !is_global(argument));
    let mut usage = name.clone();
    for argument in own().filter(|argument| argument.is_positional()) {
        let _ = write!(usage, " {argument}");
    }
    // Writing to a string does not fail.
    let _ = write!(page, "\n### {name}\n\n{}\n", sentence(&about.unwrap_or_default()));
    let _ = write!(
        page,
        "\n```text\n{usage}{}\n```\n",
        if own().any(|a| !a.is_positional()) { " [OPTIONS]" } else { "" }
    );
    if own().next().is_some() {
        page.push('\n');
        table(page, own());
    }
}

fn is_global(argument: &Arg) -> bool {
    argument.is_global_set() || matches!(argument.get_id().as_str(), "help" | "version")
}

/// A table of arguments.
fn table<'a>(page: &mut String, arguments: impl Iterator<Item = &'a Arg>) {
    page.push_str("| argument | what it says |\n|---|---|\n");
    for argument in arguments {
        let short = argument.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
        let help = argument.get_long_help().or(argument.get_help()).map(StyledStr::to_string);
        let mut help = sentence(&help.unwrap_or_default());
        let values: Vec<_> = argument
            .get_possible_values()
            .iter()
            .filter(|value| !value.is_hide_set())
            .map(|value| format!("`{}`", value.get_name()))
            .collect();
        if !values.is_empty() && argument.get_action().takes_values() {
            let _ = write!(help, " One of {}.", values.join(", "));
        }
        if let [default] = argument.get_default_values()
            && argument.get_action().takes_values()
        {
            let _ = write!(help, " Default: `{}`.", default.to_string_lossy());
        }
        let shown = argument.to_string().replace('|', "\\|");
        let _ = writeln!(page, "| {short}`{shown}` | {} |", help.replace('|', "\\|"));
    }
}

/// The text on one line, with the full stop that clap takes away.
fn sentence(text: &str) -> String {
    let text = text.trim().replace('\n', " ");
    if text.ends_with(['.', ']', '!', '?']) { text } else { text + "." }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_make_sense_to_clap() {
        super::super::Cli::command().debug_assert();
    }

    #[test]
    fn the_reference_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
        if std::env::var_os("WRITE_REFERENCE").is_some() {
            std::fs::write(path, reference_page()).unwrap();
        }
        let written = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            written == reference_page(),
            "docs/reference/cli.md is out of date: WRITE_REFERENCE=1 cargo test -p cli --lib"
        );
    }
}
