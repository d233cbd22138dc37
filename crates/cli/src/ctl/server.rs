//! The server itself: its version, how it is, its alarms and its metrics.

use clap::Args;
use serde_json::{Value, json};

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::{CliError, ErrorClass};
use super::figures::MetricsSnapshot;
use super::table::{Column, text, time};

const ALARMS: &[Column] =
    &[text("number").wide(), text("kind"), time("raised_ms"), time("cleared_ms"), text("message")];

/// Which alarms are shown.
#[derive(Clone, Debug, Args)]
pub(super) struct AlarmsArgs {
    /// Only those that are still raised, or only those that were cleared.
    #[arg(long, value_name = "BOOL")]
    raised: Option<bool>,
    #[command(flatten)]
    part: ListArgs,
}

/// Which metrics are printed.
#[derive(Clone, Debug, Args)]
pub(super) struct MetricsArgs {
    /// Only those with these letters in their name or labels.
    pattern: Option<String>,
}

/// `robust-ctl version`.
pub(super) fn version(cx: &CommandContext) -> Result<(), CliError> {
    let server = cx.api.get(&Resource::new(["version"]))?;
    let own = json!({ "name": "robust-ctl", "version": env!("CARGO_PKG_VERSION") });
    if cx.printer.is_structured() {
        return cx.printer.one(&json!({ "client": own, "server": server }));
    }
    let line = |program: &Value| {
        let text = |field| program.get(field).and_then(Value::as_str).unwrap_or("?").to_owned();
        format!("{} {}", text("name"), text("version"))
    };
    cx.printer.text(&format!("{}\n{}\n", line(&own), line(&server)))
}

/// `robust-ctl status`: fails when clients are not served as they should be.
pub(super) fn status(cx: &CommandContext) -> Result<(), CliError> {
    let (code, health) = cx.api.page(&Resource::page("/health/ready"))?;
    let health: Value = serde_json::from_str(&health).unwrap_or_default();
    let version = cx.api.get(&Resource::new(["version"]))?;
    let metrics = MetricsSnapshot::fetch(cx)?;
    cx.printer.one(&json!({
        "server": cx.api.url(),
        "version": version.get("version"),
        "status": health.get("status"),
        "reason": health.get("reason"),
        "connections": metrics.count("connections"),
        "streams": metrics.count("broker_streams"),
        "queues": metrics.count("broker_queues"),
        "sessions": metrics.count("broker_sessions"),
        "memory_bytes": metrics.count("process_resident_memory_bytes"),
        "disk_bytes": metrics.count("storage_disk_bytes"),
    }))?;
    if code == 200 {
        return Ok(());
    }
    let reason = health.get("reason").and_then(Value::as_str).unwrap_or("it does not say why");
    Err(CliError::new(ErrorClass::CheckFailed, format!("the server is not ready: {reason}")))
}

impl AlarmsArgs {
    /// Shows them.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        cx.list(&Resource::new(["alarms"]).with("raised", self.raised), &self.part, ALARMS)
    }
}

impl MetricsArgs {
    /// `robust-ctl metrics`.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let metrics = MetricsSnapshot::fetch(cx)?;
        let pattern = self.pattern.as_deref().unwrap_or_default();
        let matching = metrics.samples().filter(|sample| sample.line.contains(pattern));
        if cx.printer.is_structured() {
            let object = matching.map(|sample| (sample.series.to_owned(), json!(sample.value)));
            return cx.printer.one(&Value::Object(object.collect()));
        }
        cx.printer.text(&matching.map(|sample| sample.line.to_owned() + "\n").collect::<String>())
    }
}
