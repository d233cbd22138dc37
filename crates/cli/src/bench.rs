//! The load generator behind `robust-bench`.
//!
//! ```text
//! options   what to do               scenario the same, from a file
//! plan      which connection does what
//! dialect   one protocol as a client, without sockets (mqtt, nats, kafka, amqp)
//! worker    one thread, one poll, many connections; counts and measures
//! stream    a socket, plain or with TLS
//! pacing    when a publisher may send: by the clock, or by what came back
//! stamp     what a payload says about itself; loss, duplicates and damage
//! watch     the latency log and the view on the terminal
//! server    CPU time and memory of the server, from /proc or from its metrics
//! report    the result as text and JSON
//! judge     conditions on a result, and on the change between two
//! ```
//!
//! Two modes. With `--rate` it is an open loop: each message has an intended time of sending, and
//! its latency counts from then, however late it was really sent, so that a server that stalls is
//! not spared (no coordinated omission). Without, it is a closed loop: as fast as the server takes
//! it, with at most `--window` messages of each publisher on their way; latency counts from the
//! sending, and says more about the window than about the server.

mod amqp;
pub(crate) mod dialect;
mod judge;
mod kafka;
pub(crate) mod login;
mod machine;
mod mqtt;
mod nats;
pub(crate) mod options;
mod pacing;
mod plan;
mod report;
mod run;
mod scenario;
mod server;
mod stamp;
pub(crate) mod stream;
mod watch;
mod worker;

use std::path::Path;

pub use judge::Threshold;
pub use machine::Machine;
pub use options::{
    Cli, Command, Comparison, MqttVersion, Options, Protocol, Scenario, ScenarioFile, Workload,
};
pub use report::{Connections, Latency, Report, ServerUsage, Traffic};
pub use run::run;

/// What a command has to say.
#[derive(Clone, Debug, Default)]
pub struct CommandOutput {
    /// The result, for standard output.
    pub text: String,
    /// The conditions that hold.
    pub violations: Vec<String>,
}

/// Carries out a command.
///
/// # Errors
///
/// [`Failure`]: as [`run`], or a file cannot be read or understood.
pub fn execute(command: Command) -> Result<CommandOutput, BenchError> {
    let options = match command {
        Command::Load(shape) => shape.options(),
        Command::Run(file) => scenario::read(&file)?,
        Command::Compare(comparison) => return compare(&comparison),
    };
    let report = run(&options)?;
    let json = serde_json::to_value(&report)
        .map_err(|error| BenchError::io("cannot write the result")(error.into()))?;
    let violations = judge::violations(&options.fail_if, None, &json);
    let text = if options.json { json.to_string() } else { report.to_text() };
    Ok(CommandOutput { text, violations })
}

fn compare(comparison: &Comparison) -> Result<CommandOutput, BenchError> {
    let read = |path: &Path| {
        let name = path.display();
        let text = std::fs::read(path).map_err(BenchError::io(format!("cannot read {name}")))?;
        serde_json::from_slice(&text)
            .map_err(|error| BenchError::Options(format!("{name} is no result: {error}")))
    };
    let (before, after) = (read(&comparison.before)?, read(&comparison.after)?);
    let violations = judge::violations(&comparison.fail_if, Some(&before), &after);
    Ok(CommandOutput { text: judge::table(&before, &after), violations })
}

/// Why a run could not be completed, in one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The server said or did something that ends the run.
    #[error("{0}")]
    Peer(String),
    /// A socket, a thread or a limit of this machine.
    #[error("{context}: {source}")]
    Io {
        /// What was being done.
        context: String,
        /// The system's answer.
        #[source]
        source: std::io::Error,
    },
    /// The options make no sense together.
    #[error("{0}")]
    Options(String),
    /// A mistake of the load generator itself.
    #[error("a thread of the load generator panicked")]
    Panicked,
}

impl BenchError {
    fn io(context: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let context = context.into();
        move |source| Self::Io { context, source }
    }

    fn peer(context: impl Into<String>) -> Self {
        Self::Peer(context.into())
    }
}
