//! `robust-ctl debug profile`: records a CPU profile of the server.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use super::prelude::*;
use crate::ctl::output::table::{Column, text};
use crate::ctl::units;

/// Maximum number of functions in the table.
const MAX_FUNCTIONS: usize = 25;

const FUNCTIONS: &[Column] = &[text("self"), text("total"), text("function")];

/// Arguments of `debug profile`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProfileArgs {
    /// Sampling duration, at most 5m.
    #[arg(long = "for", value_name = "TIME", value_parser = units::time, default_value = "10s")]
    duration: Duration,
    /// Write all stacks to this file in the folded format of speedscope.app and flamegraph.pl.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// A sample count, and the thread name followed by the call stack.
type Stack<'a> = (u64, Vec<&'a str>);

impl ProfileArgs {
    /// Records the profile and prints the busiest functions.
    /// With `self.file`, it also saves the stacks there in the folded format of flame graphs.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let seconds = self.duration.as_secs().max(1);
        let resource = Resource::new(["profile"]).with("seconds", Some(seconds));
        let mut profile = Value::Null;
        // The response is a stream of keep-alives, followed by one line with the profile.
        cx.api.lines(&resource, &mut |line| {
            profile = line;
            let wants_more_lines = false;
            Ok(wants_more_lines)
        })?;

        let stacks = read(&profile);
        if lacks_symbols(&stacks) {
            let text = "the profile names no function, because the server has no symbol table";
            let hint = "packages omit that table; profile a server that `make build` has built";
            return Err(CliError::new(ErrorClass::Failed, text).hint(hint));
        }

        if let Some(file) = &self.file {
            let failed = |error| CliError::local(file.display(), error);
            std::fs::write(file, folded(&stacks)).map_err(failed)?;
        }

        if !cx.printer.is_table() {
            return cx.printer.one(&profile);
        }
        let samples: u64 = stacks.iter().map(|(samples, _)| samples).sum();
        cx.printer.list(&functions(&stacks, samples), FUNCTIONS)?;

        // The server takes 99 samples per second of CPU time.
        #[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
        let cpu_percent = samples as f64 / 0.99 / seconds as f64;
        cx.printer.note(&format!("{samples} samples: {cpu_percent:.0} % of one CPU"))
    }
}

fn read(profile: &Value) -> Vec<Stack<'_>> {
    let stacks = profile["stacks"].as_array().into_iter().flatten();
    stacks
        .map(|stack| {
            let calls = stack["calls"].as_array().into_iter().flatten();
            (stack["samples"].as_u64().unwrap_or(0), calls.filter_map(Value::as_str).collect())
        })
        .collect()
}

/// Returns `true` if there are samples, but none of them has the path of a Rust function.
fn lacks_symbols(stacks: &[Stack<'_>]) -> bool {
    let mut calls = stacks.iter().flat_map(|(_, calls)| calls);
    !stacks.is_empty() && !calls.any(|call| call.contains("::"))
}

/// Formats each stack as a line `thread;outer;inner SAMPLES`.
fn folded(stacks: &[Stack<'_>]) -> String {
    let mut text = String::new();
    for (samples, calls) in stacks {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{} {samples}", calls.join(";"));
    }
    text
}

/// The samples of one function. The order of the fields is the sort order.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SampleCounts {
    /// The samples in the function itself.
    exclusive: u64,
    /// The samples in the function and its callees.
    inclusive: u64,
}

/// Returns the functions with the most samples, ordered by self time and then by total time.
fn functions(stacks: &[Stack<'_>], total_samples: u64) -> Vec<Value> {
    let mut by_function: BTreeMap<&str, SampleCounts> = BTreeMap::new();
    for (samples, calls) in stacks {
        // The first entry is the name of the thread.
        let functions = calls.get(1..).unwrap_or_default();
        if let Some(innermost) = functions.last() {
            by_function.entry(innermost).or_default().exclusive += samples;
        }
        // A recursive function counts once per stack.
        for function in functions.iter().collect::<BTreeSet<_>>() {
            by_function.entry(function).or_default().inclusive += samples;
        }
    }

    let mut ranked: Vec<_> = by_function.into_iter().collect();
    ranked.sort_by_key(|(_, counts)| std::cmp::Reverse(*counts));

    #[expect(clippy::cast_precision_loss, reason = "the value is only displayed")]
    let share = |part: u64| format!("{:.1} %", part as f64 * 100.0 / total_samples.max(1) as f64);
    let row = |(function, counts): (&str, SampleCounts)| {
        let SampleCounts { exclusive, inclusive } = counts;
        json!({ "self": share(exclusive), "total": share(inclusive), "function": function })
    };
    ranked.into_iter().take(MAX_FUNCTIONS).map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursive_function_counts_once_per_stack() {
        let profile = json!({ "stacks": [
            { "samples": 3, "calls": ["worker-0", "main", "read", "read"] },
            { "samples": 1, "calls": ["worker-0", "main"] },
        ]});
        let stacks = read(&profile);
        assert_eq!(folded(&stacks), "worker-0;main;read;read 3\nworker-0;main 1\n");
        let functions = functions(&stacks, 4);
        let first = json!({ "self": "75.0 %", "total": "75.0 %", "function": "read" });
        let second = json!({ "self": "25.0 %", "total": "100.0 %", "function": "main" });
        assert_eq!(functions, [first, second]);
    }

    #[test]
    fn stripped_server_is_told_from_an_idle_one() {
        let in_libc = (2, vec!["worker-0", "start_thread"]);
        let in_rust = (1, vec!["worker-0", "start_thread", "broker::route"]);
        assert!(lacks_symbols(std::slice::from_ref(&in_libc)));
        assert!(!lacks_symbols(&[in_libc, in_rust]));
        assert!(!lacks_symbols(&[]));
    }
}
