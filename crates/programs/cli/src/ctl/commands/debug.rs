//! `robust-ctl debug`: collects diagnostics with secrets redacted.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;

use super::prelude::*;
use super::profile::ProfileArgs;

/// Subcommands of `debug`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Write versions, configuration, metrics and resource lists to an archive. Review it before
    /// sharing: it contains the names of streams, queues and clients.
    Bundle {
        /// The output file, a gzipped tar archive.
        #[arg(default_value = "robust-debug.tar.gz")]
        file: PathBuf,
        /// Include this log file. Can be repeated.
        #[arg(long = "log", value_name = "FILE")]
        logs: Vec<PathBuf>,
    },
    /// Record a CPU profile of the server.
    Profile(ProfileArgs),
}

/// The API resources in a bundle. If a request fails, its error is stored instead.
const RESOURCES: &[&str] = &[
    "version",
    "whoami",
    "config",
    "alarms",
    "storage",
    "streams",
    "queues",
    "exchanges",
    "bindings",
    "groups",
    "connections",
    "audit",
];

/// A field whose name contains one of these words is redacted.
const SECRETS: &[&str] = &["password", "secret", "token", "credential", "key", "hash"];

/// Maximum bytes taken from the end of each log file.
const LOG_BYTES: usize = 16 << 20;

type Archive = tar::Builder<GzEncoder<File>>;

impl DebugCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::Profile(profile) => profile.run(cx),
            Self::Bundle { file, logs } => write_bundle(cx, file, logs),
        }
    }
}

/// Writes an archive of the API's resources, the metrics and the ends of the logs. If a resource
/// cannot be fetched, the archive is still completed, and the command then fails.
fn write_bundle(cx: &CommandContext, file: &Path, log_paths: &[PathBuf]) -> CliResult {
    // The logs are read first, so that a wrong path leaves no archive behind.
    let mut logs = Vec::new();
    for path in log_paths {
        let bytes = std::fs::read(path).map_err(|error| CliError::local(path.display(), error))?;
        logs.push((path, bytes));
    }

    let failed = |error: io::Error| CliError::local(file.display(), error);
    let archive = File::create_new(file).map_err(failed)?;
    let mut archive = tar::Builder::new(GzEncoder::new(archive, Compression::default()));

    let mut missing = 0;
    for collection in RESOURCES {
        let response = match cx.api.get(&Resource::new([*collection])) {
            Ok(response) => response,
            Err(failure) => {
                missing += 1;
                json!({ "error": failure.to_text() })
            }
        };
        let text = format!("{:#}\n", without_secrets(response));
        put(&mut archive, &format!("{collection}.json"), text.as_bytes()).map_err(failed)?;
    }

    for (name, page) in [("metrics.txt", "/metrics"), ("ready.json", "/health/ready")] {
        let (_, text) = cx.api.page(&Resource::page(page))?;
        put(&mut archive, name, text.as_bytes()).map_err(failed)?;
    }

    for (path, bytes) in &logs {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let end = &bytes[bytes.len().saturating_sub(LOG_BYTES)..];
        let text = log_without_secrets(&String::from_utf8_lossy(end));
        put(&mut archive, &format!("log/{name}"), text.as_bytes()).map_err(failed)?;
    }

    let finished = archive.into_inner().and_then(GzEncoder::finish);
    finished.and_then(|mut file| file.flush()).map_err(failed)?;
    cx.printer.done(&format!("wrote {}", file.display()))?;

    if missing == 0 {
        return Ok(());
    }
    let text = format!("{missing} of {} resources could not be fetched", RESOURCES.len());
    Err(CliError::new(ErrorClass::Partial, text)
        .hint("their files in the bundle contain the errors"))
}

fn put(archive: &mut Archive, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o600);
    header.set_cksum();
    archive.append_data(&mut header, format!("robust-debug/{name}"), bytes)
}

fn is_secret(name: &str) -> bool {
    let name = name.to_lowercase();
    SECRETS.iter().any(|part| name.contains(part))
}

/// Redacts every field whose name suggests a secret.
fn without_secrets(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            // The `key` of a setting is its name. The server hides the values that are secret.
            let is_setting = fields.contains_key("pending_value");
            for (name, field) in fields.iter_mut() {
                if is_setting && name == "key" {
                    continue;
                }
                *field = if is_secret(name) && !field.is_null() {
                    json!("(redacted)")
                } else {
                    without_secrets(field.take())
                };
            }
        }
        Value::Array(items) => {
            for item in items.iter_mut() {
                *item = without_secrets(item.take());
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
    value
}

/// Redacts the rest of each log line after a secret's `name=` or `"name":`.
fn log_without_secrets(log: &str) -> String {
    let mut text = String::with_capacity(log.len());
    for line in log.lines() {
        let lower = line.to_ascii_lowercase();
        let names = SECRETS.iter().flat_map(|part| lower.match_indices(*part));
        let name_ends = names.filter_map(|(start, part)| {
            let name_end = start + part.len();
            let has_value =
                lower[name_end..].trim_start_matches(['"', ' ']).starts_with(['=', ':']);
            has_value.then_some(name_end)
        });
        match name_ends.min() {
            Some(name_end) => text.extend([&line[..name_end], " (redacted)"]),
            None => text.push_str(line),
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_redacted_from_json_and_logs() {
        let value =
            json!({ "a": [{ "Password": "x", "user": "u" }], "token": null, "api_key": [1] });
        let expected = json!({ "a": [{ "Password": "(redacted)", "user": "u" }], "token": null, "api_key": "(redacted)" });
        assert_eq!(without_secrets(value), expected);
        let log = "up\nuser=a password=b more\n{\"token\": \"t\"}\nthe key of a map\n";
        let expected = "up\nuser=a password (redacted)\n{\"token (redacted)\nthe key of a map\n";
        assert_eq!(log_without_secrets(log), expected);
    }

    #[test]
    fn secret_is_redacted_after_an_earlier_mention() {
        assert_eq!(log_without_secrets("bad token, token=t"), "bad token, token (redacted)\n");
    }

    #[test]
    fn setting_keeps_its_name() {
        let setting = json!({ "key": "node.workers", "value": "2", "pending_value": null });
        assert_eq!(without_secrets(setting.clone()), setting);
    }
}
