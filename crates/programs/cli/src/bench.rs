//! The load generator behind `robust-bench`.
//!
//! ```text
//! run           one run: phases, threads and totals
//! progress      the latency log and the terminal display
//! worker        one thread that polls many connections
//! plan          the role of each connection
//! scenario      scenario files
//! report        the result as text and JSON
//! server_usage  CPU time and memory of the server, from /proc or /metrics
//! quick_build   detects a server that is not fully optimized
//! options       the command line
//! pacing        open-loop and closed-loop rate control
//! payload       the payload header, and detection of loss, duplicates and corruption
//! thresholds    `--fail-if` conditions and the comparison of two results
//! ```
//!
//! With `--rate`, the load is an open loop. Each message has a scheduled send time and its latency
//! is measured from that time, so a server stall shows up in the results (no coordinated omission).
//! Without `--rate`, the load is a closed loop with at most `--window` messages in flight per
//! publisher. Latency is then measured from the actual send time, and depends more on the window
//! than on the server.

mod error;
mod machine;
mod options;
mod pacing;
mod payload;
mod plan;
mod progress;
mod quick_build;
mod report;
mod run;
mod scenario;
mod server_usage;
mod thresholds;
mod timer;
mod worker;

use std::path::Path;

pub use error::BenchError;
pub use machine::Machine;
pub use options::{
    Cli, Command, Comparison, MqttVersion, Options, Scenario, ScenarioFile, Workload,
};
pub use report::{Connections, Latency, Report, ServerUsage, Traffic};
pub use run::run;
pub use thresholds::Threshold;

pub use crate::clients::error::ClientError;
pub use crate::clients::target::Protocol;

/// The output of a command.
#[derive(Clone, Debug, Default)]
pub struct CommandOutput {
    /// The result, for standard output.
    pub text: String,
    /// A description of each `--fail-if` condition that was met.
    pub violations: Vec<String>,
}

/// Executes a command.
///
/// # Errors
///
/// Fails like [`run`], or if a file cannot be read or parsed.
pub fn execute(command: Command) -> Result<CommandOutput, BenchError> {
    let options = match command {
        Command::Load(workload) => workload.options(),
        Command::Run(file) => scenario::read(&file)?,
        Command::Compare(comparison) => return compare(&comparison),
    };
    let report = run(&options)?;
    let json = serde_json::to_value(&report)
        .map_err(|error| BenchError::io("failed to serialize the result")(error.into()))?;
    let violations = thresholds::violations(&options.fail_if, None, &json);
    let text = if options.json { json.to_string() } else { report.to_text() };
    Ok(CommandOutput { text, violations })
}

fn compare(comparison: &Comparison) -> Result<CommandOutput, BenchError> {
    let read = |path: &Path| {
        let name = path.display();
        let text = std::fs::read(path).map_err(BenchError::io(format!("failed to read {name}")))?;
        serde_json::from_slice(&text).map_err(|error| {
            BenchError::Options(format!("{name} is not a robust-bench JSON result: {error}"))
        })
    };
    let before = read(&comparison.before)?;
    let after = read(&comparison.after)?;
    let violations = thresholds::violations(&comparison.fail_if, Some(&before), &after);
    Ok(CommandOutput { text: thresholds::table(&before, &after), violations })
}
