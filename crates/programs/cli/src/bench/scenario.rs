//! Scenario files: a command line, written as TOML.
//!
//! ```text
//! scenario = "fan-in"      the subcommand
//! publishers = 100         --publishers 100
//! persistent = true        --persistent
//! fail_if = ["lost>0"]     --fail-if lost>0
//! ```

use std::ffi::OsString;
use std::fs;

use clap::Parser;
use toml::{Table, Value};

use super::error::BenchError;
use super::options::{Cli, Command, Options, ScenarioFile};

/// Reads a scenario file and applies the command-line overrides.
///
/// # Errors
///
/// Fails if the file cannot be read or does not describe a valid workload.
pub(super) fn read(scenario: &ScenarioFile) -> Result<Options, BenchError> {
    let name = scenario.file.display();
    let text = fs::read_to_string(&scenario.file)
        .map_err(BenchError::io(format!("failed to read {name}")))?;
    let table: Table = text.parse().map_err(|error: toml::de::Error| {
        BenchError::Options(format!("{name}: {}", error.message()))
    })?;

    let mut command_line =
        arguments(&table).map_err(|error| BenchError::Options(format!("{name}: {error}")))?;
    command_line.extend(scenario.options.iter().map(OsString::from));
    let command = Cli::try_parse_from(command_line).map_err(|error| {
        // Keep only the first line; the rest is command-line usage text.
        let text = error.render().to_string();
        let line = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        BenchError::Options(format!("{name}: {line}"))
    })?;

    match command.command {
        Command::Load(workload) => Ok(workload.options()),
        Command::Run(_) | Command::Compare(_) => Err(BenchError::Options(format!(
            "{name}: scenario must be a workload, such as \"pairs\""
        ))),
    }
}

/// Converts a scenario file to the equivalent command line.
fn arguments(table: &Table) -> Result<Vec<OsString>, String> {
    let scenario = table.get("scenario").and_then(Value::as_str);
    let scenario =
        scenario.ok_or("the scenario key is missing; add a line such as scenario = \"pairs\"")?;

    let mut words = vec![OsString::from("robust-bench"), OsString::from(scenario)];
    for (key, value) in table.iter().filter(|(key, _)| *key != "scenario") {
        let flag = format!("--{}", key.replace('_', "-"));
        // A list repeats the flag for each of its values.
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for value in values {
            match value {
                Value::Boolean(true) => words.push(flag.clone().into()),
                Value::Boolean(false) => {}
                Value::String(text) => words.push(format!("{flag}={text}").into()),
                Value::Integer(_) | Value::Float(_) => words.push(format!("{flag}={value}").into()),
                Value::Datetime(_) | Value::Array(_) | Value::Table(_) => {
                    return Err(format!(
                        "{key}: expected a string, a number, a boolean or a list of them"
                    ));
                }
            }
        }
    }
    Ok(words)
}

/// Returns the directory of the scenarios in the repository.
#[cfg(test)]
fn bundled_scenarios_dir() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../bench/scenarios")
}

#[cfg(test)]
mod tests {
    use super::super::Scenario;
    use super::{BenchError, ScenarioFile, bundled_scenarios_dir, read};
    use crate::clients::error::ClientError;

    fn file(name: &str, text: &str) -> ScenarioFile {
        let path = std::env::temp_dir().join(format!("{}-{name}.toml", std::process::id()));
        std::fs::write(&path, text).expect("the temporary directory is writable");
        ScenarioFile { file: path, options: Vec::new() }
    }

    fn error_of(name: &str, text: &str) -> String {
        let from = file(name, text);
        let message = read(&from).expect_err(text).to_string();
        std::fs::remove_file(from.file).expect("the file exists");
        message
    }

    #[test]
    fn command_line_overrides_scenario_file() {
        let mut from = file(
            "over",
            "scenario = \"fan-in\"\npublishers = 7\nrate = 2.5\npersistent = true\nfail_if = [\"lost>0\"]\n",
        );
        from.options = ["--publishers", "9"].map(str::to_owned).to_vec();
        let options = read(&from).expect("the scenario is valid");
        std::fs::remove_file(from.file).expect("the file exists");
        assert_eq!(options.scenario, Scenario::FanIn);
        assert_eq!((options.publishers, options.rate, options.persistent), (9, Some(2.5), true));
        assert_eq!(options.fail_if.len(), 1);
    }

    #[test]
    fn scenario_error_names_file_and_key() {
        assert!(error_of("none", "rate = 1").contains("scenario = "));
        let message = error_of("unknown", "scenario = \"pairs\"\npublisher = 1\n");
        assert!(message.contains("unknown.toml") && message.contains("--publisher"), "{message}");
        assert!(error_of("shape", "scenario = \"compare\"\n").contains("shape.toml"));
        assert!(error_of("kind", "scenario = \"pairs\"\n[rate]\nx = 1\n").contains("rate"));
        let missing = ScenarioFile { file: "nothing.toml".into(), options: Vec::new() };
        assert!(matches!(read(&missing), Err(BenchError::Client(ClientError::Io { .. }))));
    }

    #[test]
    fn bundled_scenarios_parse() {
        let mut count = 0;
        for entry in
            std::fs::read_dir(bundled_scenarios_dir()).expect("the directory exists").flatten()
        {
            let from = ScenarioFile { file: entry.path(), options: Vec::new() };
            read(&from).expect("the scenario is valid");
            count += 1;
        }
        assert!(count >= 8, "{count} scenarios");
    }
}
