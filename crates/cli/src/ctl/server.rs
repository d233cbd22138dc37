//! The server itself: its version, how it is, its alarms and its metrics.

use clap::Args;
use serde_json::{Value, json};

use super::call::{Call, Part};
use super::client::Resource;
use super::failure::{Failure, Kind};
use super::figures::Figures;
use super::table::{Column, text, time};

const ALARMS: &[Column] =
    &[text("number").wide(), text("kind"), time("raised_ms"), time("cleared_ms"), text("message")];

/// Which alarms are shown.
#[derive(Clone, Debug, Args)]
pub(super) struct Alarms {
    /// Only those that are still raised, or only those that were cleared.
    #[arg(long, value_name = "BOOL")]
    raised: Option<bool>,
    #[command(flatten)]
    part: Part,
}

/// Which metrics are printed.
#[derive(Clone, Debug, Args)]
pub(super) struct Metrics {
    /// Only those with these letters in their name or labels.
    letters: Option<String>,
}

/// `robust-ctl version`.
pub(super) fn version(call: &Call) -> Result<(), Failure> {
    let server = call.api.get(&Resource::new(["version"]))?;
    let own = json!({ "name": "robust-ctl", "version": env!("CARGO_PKG_VERSION") });
    if call.printer.is_whole() {
        return call.printer.one(&json!({ "client": own, "server": server }));
    }
    let line = |program: &Value| {
        let text = |field| program.get(field).and_then(Value::as_str).unwrap_or("?").to_owned();
        format!("{} {}", text("name"), text("version"))
    };
    call.printer.text(&format!("{}\n{}\n", line(&own), line(&server)))
}

/// `robust-ctl status`: fails when clients are not served as they should be.
pub(super) fn status(call: &Call) -> Result<(), Failure> {
    let (code, health) = call.api.page(&Resource::page("/health/ready"))?;
    let health: Value = serde_json::from_str(&health).unwrap_or_default();
    let version = call.api.get(&Resource::new(["version"]))?;
    let figures = Figures::now(call)?;
    call.printer.one(&json!({
        "server": call.api.url(),
        "version": version.get("version"),
        "status": health.get("status"),
        "reason": health.get("reason"),
        "connections": figures.count("connections"),
        "streams": figures.count("broker_streams"),
        "queues": figures.count("broker_queues"),
        "sessions": figures.count("broker_sessions"),
        "memory_bytes": figures.count("process_resident_memory_bytes"),
        "disk_bytes": figures.count("storage_disk_bytes"),
    }))?;
    if code == 200 {
        return Ok(());
    }
    let reason = health.get("reason").and_then(Value::as_str).unwrap_or("it does not say why");
    Err(Failure::new(Kind::Problems, format!("the server is not ready: {reason}")))
}

impl Alarms {
    /// Shows them.
    pub(super) fn run(&self, call: &Call) -> Result<(), Failure> {
        call.list(&Resource::new(["alarms"]).with("raised", self.raised), &self.part, ALARMS)
    }
}

impl Metrics {
    /// `robust-ctl metrics`.
    pub(super) fn run(&self, call: &Call) -> Result<(), Failure> {
        let figures = Figures::now(call)?;
        let letters = self.letters.as_deref().unwrap_or_default();
        let wanted = figures.samples().filter(|sample| sample.line.contains(letters));
        if call.printer.is_whole() {
            let object = wanted.map(|sample| (sample.series.to_owned(), json!(sample.value)));
            return call.printer.one(&Value::Object(object.collect()));
        }
        call.printer.text(&wanted.map(|sample| sample.line.to_owned() + "\n").collect::<String>())
    }
}
