//! `robust-ctl debug`: what somebody who is to help needs to see, without secrets.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use clap::Subcommand;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::call::CommandContext;
use super::client::Resource;
use super::failure::{CliError, ErrorClass};
use super::profile::ProfileArgs;

/// What can be done for those who help.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum DebugCommand {
    /// Write versions, configuration, metrics and lists to a file. Look through it before you pass it
    /// on: names of streams, queues and clients are in it.
    Bundle {
        /// The file: a compressed tar archive.
        #[arg(default_value = "robust-debug.tar.gz")]
        file: PathBuf,
        /// Also put this log file in; may be repeated.
        #[arg(long = "log", value_name = "FILE")]
        logs: Vec<PathBuf>,
    },
    /// Look where the server's processor time goes.
    Profile(ProfileArgs),
}

/// Resources that are asked for; what is refused is noted.
const RESOURCES: &[&str] = &[
    "version",
    "whoami",
    "config",
    "alarms",
    "storage",
    "streams",
    "queues",
    "spaces",
    "bindings",
    "groups",
    "connections",
    "audit",
];

/// Parts of names of fields whose values are secrets.
const SECRETS: &[&str] = &["password", "secret", "token", "credential", "key", "hash"];

/// Most bytes of a log file: its end.
const LOG_BYTES: usize = 16 << 20;

type Archive = tar::Builder<GzEncoder<File>>;

impl DebugCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let (file, logs) = match self {
            Self::Profile(profile) => return profile.run(cx),
            Self::Bundle { file, logs } => (file, logs),
        };
        let failed = |error: io::Error| CliError::local(file.display(), error);
        let mut logs = logs.iter().map(|path| {
            let bytes =
                std::fs::read(path).map_err(|error| CliError::local(path.display(), error))?;
            Ok((path, bytes))
        });
        let logs = logs.by_ref().collect::<Result<Vec<_>, CliError>>()?;
        let archive = File::create_new(file).map_err(failed)?;
        let mut archive = tar::Builder::new(GzEncoder::new(archive, Compression::default()));
        let mut missing = 0;
        for collection in RESOURCES {
            let response = cx.api.get(&Resource::new([*collection]));
            missing += usize::from(response.is_err());
            let response =
                response.unwrap_or_else(|failure| json!({ "refused": failure.to_text() }));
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
        let text = format!("{missing} of {} parts are missing", RESOURCES.len());
        Err(CliError::new(ErrorClass::Partial, text).hint("the files in it say why"))
    }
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

/// The value with nothing but a mark where a field sounds like a secret.
fn without_secrets(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            for (name, field) in fields.iter_mut() {
                let taken = field.take();
                *field = match is_secret(name) && !taken.is_null() {
                    true => json!("(redacted)"),
                    false => without_secrets(taken),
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

/// The same for lines with `name=value` or `"name":"value"`: the rest of such a line goes.
fn log_without_secrets(log: &str) -> String {
    let mut text = String::with_capacity(log.len());
    for line in log.lines() {
        let lower = line.to_ascii_lowercase();
        let secret = SECRETS.iter().filter_map(|part| {
            let at = lower.find(part)? + part.len();
            lower[at..].trim_start_matches(['"', ' ']).starts_with(['=', ':']).then_some(at)
        });
        match secret.min() {
            Some(at) => text.extend([&line[..at], " (redacted)"]),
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
    fn what_sounds_like_a_secret_is_not_passed_on() {
        let value =
            json!({ "a": [{ "Password": "x", "user": "u" }], "token": null, "api_key": [1] });
        let expected = json!({ "a": [{ "Password": "(redacted)", "user": "u" }], "token": null, "api_key": "(redacted)" });
        assert_eq!(without_secrets(value), expected);
        let log = "up\nuser=a password=b more\n{\"token\": \"t\"}\nthe key of a map\n";
        let expected = "up\nuser=a password (redacted)\n{\"token (redacted)\nthe key of a map\n";
        assert_eq!(log_without_secrets(log), expected);
    }
}
