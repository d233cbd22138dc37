//! `robust-ctl doctor`: looks for what makes servers fail later.

use std::time::SystemTime;

use serde_json::{Value, json};

use super::call::CommandContext;
use super::client::Resource;
use super::failure::{CliError, ErrorClass};
use super::figures::MetricsSnapshot;
use super::table::{Column, size, text};

/// Open files that a server for many clients needs.
const FILES: u64 = 65_536;
/// The part of the disk that should be free, in percent.
const FREE_PERCENT: u64 = 10;
/// The time within which 99 of 100 syncs of a good disk end, in seconds.
const SYNC_SECONDS: f64 = 0.1;
/// Days that a certificate should still be good for.
const CERTIFICATE_DAYS: f64 = 14.0;
/// How far two clocks may be apart, in seconds.
const SKEW_SECONDS: u64 = 5;

const COLUMNS: &[Column] = &[text("check"), text("result"), text("found"), text("advice")];

/// What was looked at.
struct Findings {
    items: Vec<Value>,
    problems: usize,
}

impl Findings {
    /// Writes down one look: what was found, and if it is not good, what to do.
    fn record(&mut self, check: &str, is_good: bool, found: impl Into<String>, advice: &str) {
        self.problems += usize::from(!is_good);
        let result = if is_good { "good" } else { "problem" };
        let advice = (!is_good).then_some(advice);
        self.items.push(
            json!({ "check": check, "result": result, "found": found.into(), "advice": advice }),
        );
    }
}

/// Looks at everything; what is found decides on the exit code.
pub(super) fn run(cx: &CommandContext) -> Result<(), CliError> {
    let mut findings = Findings { items: Vec::new(), problems: 0 };
    connectivity(cx, &mut findings)?;
    let metrics = MetricsSnapshot::fetch(cx)?;
    machine(&metrics, &mut findings);
    storage(&metrics, &mut findings);
    certificates(&metrics, &mut findings);
    access(cx, &mut findings);
    cx.printer.list(&findings.items, COLUMNS)?;
    match findings.problems {
        0 => Ok(()),
        1 => Err(CliError::new(ErrorClass::CheckFailed, "1 problem was found")),
        more => Err(CliError::new(ErrorClass::CheckFailed, format!("{more} problems were found"))),
    }
}

fn connectivity(cx: &CommandContext, findings: &mut Findings) -> Result<(), CliError> {
    let server = cx.api.get(&Resource::new(["version"]))?;
    let version = server.get("version").and_then(Value::as_str).unwrap_or("?");
    let own = env!("CARGO_PKG_VERSION");
    let found = format!("server {version}, robust-ctl {own}");
    findings.record("version", version == own, found, "use a robust-ctl of the server's version");
    let (status, health) = cx.api.page(&Resource::page("/health/ready"))?;
    let health: Value = serde_json::from_str(&health).unwrap_or_default();
    let word = |field| health.get(field).and_then(Value::as_str).unwrap_or_default();
    let found = format!("{} {}", word("status"), word("reason"));
    findings.record("ready", status == 200, found.trim_end(), "the server's log says more");
    let uri: Option<ureq::http::Uri> = cx.api.url().parse().ok();
    let host = uri.as_ref().and_then(ureq::http::Uri::host).unwrap_or_default();
    let is_here = host == "localhost" || host.starts_with("127.") || host == "[::1]";
    let is_safe = is_here || cx.api.url().starts_with("https:");
    let advice = "have http.tls_listen, and use https://: tokens are readable on the way";
    findings.record("address", is_safe, cx.api.url(), advice);
    if let Some(there) = cx.api.server_time()? {
        let here = SystemTime::now();
        let apart = there.duration_since(here).or_else(|_| here.duration_since(there));
        let seconds = apart.unwrap_or_default().as_secs();
        let advice = "have a time service (chrony, systemd-timesyncd) set both clocks";
        findings.record("clock", seconds <= SKEW_SECONDS, format!("{seconds} s apart"), advice);
    }
    Ok(())
}

fn machine(metrics: &MetricsSnapshot, findings: &mut Findings) {
    let (open, most) = (metrics.count("process_open_fds"), metrics.count("process_max_fds"));
    if most > 0 {
        let is_good = most >= FILES && open < most / 10 * 8;
        let advice = "raise the limit: ulimit -n, or LimitNOFILE= of the service";
        findings.record("open files", is_good, format!("{open} of {most}"), advice);
    }
    let (used, budget) = (metrics.count("memory_used_bytes"), metrics.count("memory_budget_bytes"));
    let found = format!("{} of {}", size(used), size(budget));
    let advice = "raise memory.budget, or have fewer sessions and queues with a backlog";
    findings.record("memory", metrics.count("memory_level") == 0, found, advice);
    for (alarm, raised) in metrics.by_label("alarm", "alarm") {
        if raised > 0.0 {
            findings.record("alarm", false, alarm, "docs/operations has a page for each alarm");
        }
    }
}

fn storage(metrics: &MetricsSnapshot, findings: &mut Findings) {
    let is_good = metrics.count("storage_full") == 0 && metrics.count("storage_poisoned") == 0;
    let found = if is_good { "takes writes" } else { "takes no writes" };
    findings.record("storage", is_good, found, "free space on the disk, or start the server again");
    let (free, whole) = (metrics.count("disk_free_bytes"), metrics.count("disk_size_bytes"));
    if whole > 0 {
        let found = format!("{} of {} free", size(free), size(whole));
        let advice = "free space, or have streams keep less: robust-ctl stream alter";
        findings.record("disk", free / FREE_PERCENT >= whole / 100, found, advice);
    }
    if let Some(seconds) = metrics.quantile("storage_sync_seconds", 0.99) {
        let found = format!("99 % within {:.0} ms", seconds * 1000.0);
        let advice = "have a disk that syncs faster, or no others that write to it";
        findings.record("sync", seconds <= SYNC_SECONDS, found, advice);
    }
}

fn certificates(metrics: &MetricsSnapshot, findings: &mut Findings) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    for (name, expires) in metrics.by_label("certificate_expiry_seconds", "name") {
        let days = (expires - now.as_secs_f64()) / 86_400.0;
        let found = format!("{name} expires in {days:.0} days");
        let advice = "put a new one in the file: the server takes it without a restart";
        findings.record("certificate", days >= CERTIFICATE_DAYS, found, advice);
    }
}

/// Whether strangers may do what they like; silent where we may not ask.
fn access(cx: &CommandContext, findings: &mut Findings) {
    let Ok(users) = cx.api.get(&Resource::new(["users"]).with("limit", Some(1))) else { return };
    let is_empty = users.get("items").and_then(Value::as_array).is_none_or(Vec::is_empty);
    let found = if is_empty { "there are none: nobody has to log in" } else { "there are some" };
    findings.record("users", !is_empty, found, "robust-server init makes an administrator");
}

#[cfg(test)]
mod tests {
    #[test]
    fn settings_that_are_named_exist() {
        let reference = include_str!("../../../../docs/reference/config.md");
        let is_part = |c: char| c.is_ascii_lowercase() || c == '_' || c == '.';
        let mut found = 0;
        for word in include_str!("doctor.rs").split(|c| !is_part(c)) {
            let Some((section, key)) = word.split_once('.') else { continue };
            let title = format!("\n## {section}\n");
            let Some((_, keys)) = reference.split_once(&title) else { continue };
            let keys = keys.split("\n## ").next().unwrap_or_default();
            assert!(keys.contains(&format!("\n| `{key}` |")), "there is no setting {word}");
            found += 1;
        }
        assert!(found > 0);
    }
}
