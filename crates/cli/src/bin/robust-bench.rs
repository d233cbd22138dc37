//! The load generator: see [`cli::bench`].

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use cli::bench::{Cli, execute};

/// The command was carried out, and a condition holds that may not.
const EXIT_THRESHOLD_VIOLATED: u8 = 8;

fn main() -> ExitCode {
    match execute(Cli::parse().command) {
        Ok(output) => {
            // Nobody reads on: nothing is left to be done about it.
            let _ = writeln!(std::io::stdout(), "{}", output.text);
            for violation in &output.violations {
                let _ = writeln!(std::io::stderr(), "robust-bench: {violation}");
            }
            if output.violations.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::from(EXIT_THRESHOLD_VIOLATED)
            }
        }
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "robust-bench: {error}");
            ExitCode::FAILURE
        }
    }
}
