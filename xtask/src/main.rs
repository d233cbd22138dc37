//! Repository checks and code generators, run as `cargo xtask <command>`.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

mod conformance;
mod error_text;
mod forbidden_text;
mod kafka_messages;
mod layers;
mod module_layers;
mod paths;
mod purity;
mod readability;
mod scan;
mod sources;
mod statics;
mod storage_proof;
mod tidy;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

const USAGE: &str = "\
usage: cargo xtask <command>

  ci-static       check crate and module layers, purity, statics, module comments, file sizes and names,
                  comparisons with the text of an error, readability, and the tests that the
                  storage and MQTT conformance pages name
  conformance     write the MQTT conformance page from the given files of test output
  kafka-messages  generate the messages of kafka-codec from Kafka's definitions
";

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    match arguments.next().as_deref() {
        Some("ci-static") => report(&tidy::findings(&root())),
        Some("conformance") => {
            let outputs: Vec<_> = arguments.collect();
            written(conformance::write(&root(), &outputs).map(|()| 1))
        }
        Some("kafka-messages") => written(kafka_messages::write(&root())),
        Some("help" | "--help" | "-h") => {
            print!("{USAGE}");
            ExitCode::SUCCESS
        }
        _ => {
            eprint!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Prints the number of files that a generator wrote, or its error.
fn written(files: Result<usize, String>) -> ExitCode {
    match files {
        Ok(count) => {
            println!("{count} files written");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the root directory of the repository.
fn root() -> PathBuf {
    // Clones that share a build cache also share this program, so the path is read at run time.
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("Cargo runs this program"))
        .parent()
        .expect("xtask is a directory of the repository")
        .to_path_buf()
}

fn report(findings: &[String]) -> ExitCode {
    for finding in findings {
        println!("{finding}");
    }
    if findings.is_empty() {
        println!("ci-static: no problems");
        ExitCode::SUCCESS
    } else {
        println!("ci-static: {} problems", findings.len());
        ExitCode::FAILURE
    }
}
