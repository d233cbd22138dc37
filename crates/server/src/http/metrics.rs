//! The metrics page: every name begins with `robust_`.
//!
//! However many clients, subjects, queues and groups there are, the page has so many series: what
//! has a name of its own is shown for the worst of them only, beside a total.

use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use broker::{ConsumerLag, PerTenant, StatEntry, TenantStats};
use driver::{Direction, LABELED_COUNTERS, PROTOCOL_COUNTERS};
use model::budget::MemoryClass;
use storage::Health;

use super::page::Page;
use super::{ServerStatus, Services};
use crate::process;
use crate::watch::AlarmKind;

/// Queues, groups and holders that the page names, each.
const WORST: usize = 50;

/// The whole page.
pub(super) fn page(status: &ServerStatus) -> String {
    let mut page = Page::new("robust_", Vec::new());
    page.family("build_info", "gauge", "The version.");
    page.sample("build_info", &[("version", status.version)], 1);
    let ready = u8::from(status.readiness().is_ok());
    page.single("ready", "gauge", "1 while clients are served.", ready);
    system(&mut page);
    if let Some(sources) = status.services.get() {
        certificates(&mut page, sources);
        connections(&mut page, sources);
        tenants(&mut page, &sources.tenants.overview(WORST));
        memory(&mut page, sources);
        engine(&mut page, sources);
        watch(&mut page, sources);
    }
    page.into_text()
}

fn system(page: &mut Page) {
    let help = "Resident memory of the process.";
    page.single("process_resident_memory_bytes", "gauge", help, process::resident_bytes());
    let help = "Processor time used.";
    page.single("process_cpu_seconds_total", "counter", help, process::cpu_seconds());
    let help = "When the process began, in seconds since 1970.";
    page.single("process_start_time_seconds", "gauge", help, process::start_seconds());
    let help = "Open files, sockets among them.";
    page.single("process_open_fds", "gauge", help, process::open_files());
    let help = "How many files may be open.";
    page.single("process_max_fds", "gauge", help, process::open_files_max());
}

fn certificates(page: &mut Page, sources: &Services) {
    let help = "When the first certificate in a file expires, in seconds since 1970.";
    page.family("certificate_expiry_seconds", "gauge", help);
    for expiry in sources.certificates.iter().flat_map(|keyring| keyring.expiries()) {
        page.sample("certificate_expiry_seconds", &[("name", &expiry.name)], expiry.expires_at);
    }
}

fn connections(page: &mut Page, sources: &Services) {
    let protocols = || sources.protocols.iter().zip(&sources.counters.protocols);
    page.family("connections", "gauge", "Open connections.");
    for (protocol, totals) in protocols() {
        page.sample("connections", &[("protocol", protocol)], totals.open());
    }
    for (name, help, read) in PROTOCOL_COUNTERS {
        let name = format!("{name}_total");
        page.family(&name, "counter", help);
        for (protocol, totals) in protocols() {
            page.sample(&name, &[("protocol", protocol)], read(totals));
        }
    }
    for (name, label, help, read) in LABELED_COUNTERS {
        let name = format!("{name}_total");
        page.family(&name, "counter", help);
        for (protocol, totals) in protocols() {
            for (text, value) in read(totals) {
                page.sample(&name, &[("protocol", protocol), (label, text)], value);
            }
        }
    }
    topics(page, sources);
    let counters = &sources.counters;
    let help = "Connections refused because there are too many, or nobody from there is served.";
    let refused = counters.rejected.load(Ordering::Relaxed);
    page.single("connections_refused_total", "counter", help, refused);
    let help = "Turns in which a worker read nothing because another one was behind.";
    let congested = counters.backpressure.load(Ordering::Relaxed);
    page.single("congested_turns_total", "counter", help, congested);
    let help = "How long the worker is at it that has not looked at its sockets for longest.";
    let longest = counters.longest_stall(Instant::now()).as_secs_f64();
    page.single("longest_turn_seconds", "gauge", help, longest);
}

fn topics(page: &mut Page, sources: &Services) {
    let help = "Messages of the topics that are to be counted: published by clients, given to them, \
                and dropped because they read too slowly.";
    page.family("topic_messages_total", "counter", help);
    for topic in &sources.counters.topics {
        let filter = topic.filter.to_string();
        for (way, name) in
            [(Direction::In, "in"), (Direction::Out, "out"), (Direction::Dropped, "dropped")]
        {
            for (qos, count) in ["0", "1", "2"].into_iter().zip(topic.counts(way)) {
                let labels = [("topic", &*filter), ("way", name), ("qos", qos)];
                page.sample("topic_messages_total", &labels, count);
            }
        }
    }
}

fn tenants(page: &mut Page, all: &TenantStats) {
    broker(page, all);
    queues(page, all);
    lags(page, all);
    holders(page, all);
}

fn broker(page: &mut Page, all: &TenantStats) {
    for StatEntry { name, help, is_gauge, value } in all.stats.entries() {
        let (full, kind) = match is_gauge {
            true => (format!("broker_{name}"), "gauge"),
            false => (format!("broker_{name}_total"), "counter"),
        };
        page.single(&full, kind, &help, value);
    }
    let help = "1 while publishing is refused for want of room on the disk or in memory.";
    let refused = u8::from(all.publishing_blocked);
    page.single("publishing_refused", "gauge", help, refused);
}

fn queues(page: &mut Page, all: &TenantStats) {
    let help = "Messages in all queues: ready to be handed out, or pending: handed out and not \
                settled, or to come back later.";
    page.family("queued_messages", "gauge", help);
    page.sample("queued_messages", &[("state", "ready")], all.ready);
    page.sample("queued_messages", &[("state", "pending")], all.pending);
    page.single("queue_consumers", "gauge", "Consumers of all queues.", all.consumers);
    page.family("fullest_queue_messages", "gauge", "Ready messages of the 50 fullest queues.");
    for (tenant, (queue, ready)) in &all.deepest_queues {
        let queue = String::from_utf8_lossy(queue);
        let labels = [("tenant", &**tenant), ("queue", &*queue)];
        page.sample("fullest_queue_messages", &labels, ready);
    }
}

fn lags(page: &mut Page, all: &TenantStats) {
    let help = "Records that groups of readers have before them, over all groups and partitions.";
    page.single("lag_records", "gauge", help, all.lag_records);
    let help = "The same for the 50 that are furthest behind.";
    page.family("worst_lag_records", "gauge", help);
    for lag in &all.largest_lags {
        each_label(lag, |labels| page.sample("worst_lag_records", labels, lag.1.records()));
    }
    let help = "How old the record is that each of them reads next.";
    page.family("worst_lag_seconds", "gauge", help);
    for lag in &all.largest_lags {
        let Some(seconds) = seconds_behind(&lag.1) else { continue };
        each_label(lag, |labels| page.sample("worst_lag_seconds", labels, seconds));
    }
}

fn each_label((tenant, lag): &PerTenant<ConsumerLag>, sample: impl FnOnce(&[(&str, &str)])) {
    let (group, stream) =
        (String::from_utf8_lossy(&lag.group), String::from_utf8_lossy(&lag.stream));
    let partition = lag.partition.to_string();
    sample(&[
        ("tenant", tenant),
        ("group", &group),
        ("stream", &stream),
        ("partition", &partition),
    ]);
}

/// How old the record is that a group reads next.
pub(super) fn seconds_behind(lag: &ConsumerLag) -> Option<f64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let since = u64::try_from(lag.since_ms?).ok()?;
    Some(now.saturating_sub(std::time::Duration::from_millis(since)).as_secs_f64())
}

/// Who lost what it held for too long: the first of them by what they lost.
fn holders(page: &mut Page, all: &TenantStats) {
    let help = "Records that a session or queue lost because it held too much, or for too long, of \
                what went out of sight.";
    page.family("holder_lost_records_total", "counter", help);
    for (tenant, loss) in &all.dropped_records {
        let labels = [("tenant", &**tenant), ("holder", &*loss.consumer)];
        page.sample("holder_lost_records_total", &labels, loss.records);
    }
}

fn memory(page: &mut Page, sources: &Services) {
    let budget = &sources.budget;
    page.single("memory_budget_bytes", "gauge", "Memory that may be used.", budget.limit());
    page.family("memory_used_bytes", "gauge", "Memory that is accounted for, by class.");
    for (class, name) in MemoryClass::ALL {
        page.sample("memory_used_bytes", &[("class", name)], budget.used_by(class));
    }
    let help = "How full the budget is: 0 below 70 %, 1 caches shrink, 2 what was promised to \
                nobody is not kept, 3 publishing is refused, 4 the slowest readers are closed.";
    page.single("memory_level", "gauge", help, budget.level() as u8);
}

fn engine(page: &mut Page, sources: &Services) {
    const RESTED: &str = "Bytes written to resting files and checkpoints.";
    let stats = sources.engine.stats();
    let full = stats.health == Health::Full;
    let numbers = [
        ("storage_commits_total", "counter", "Groups written.", stats.commits),
        ("storage_syncs_total", "counter", "Syncs done.", stats.syncs),
        ("storage_written_bytes_total", "counter", "Bytes written.", stats.written_bytes),
        ("storage_padding_bytes_total", "counter", "Padding among them.", stats.padding_bytes),
        ("storage_disk_bytes", "gauge", "Bytes of the files.", stats.disk_bytes),
        ("storage_pending_bytes", "gauge", "Bytes waiting to be written.", stats.pending_bytes),
        ("storage_rested_bytes_total", "counter", RESTED, stats.flushed_bytes),
        ("storage_full", "gauge", "1 while no space is left.", u64::from(full)),
        ("storage_poisoned", "gauge", "1 after a failed write.", u64::from(stats.is_poisoned())),
    ];
    for (name, kind, help, value) in numbers {
        page.single(name, kind, help, value);
    }
    for figure in &stats.metrics {
        let name = format!("storage_{}", figure.name);
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        page.single(&name, kind, figure.help, figure.value);
    }
    for distribution in &stats.histograms {
        page.histogram(&format!("storage_{}", distribution.name), distribution);
    }
}

fn watch(page: &mut Page, sources: &Services) {
    let (exported, dropped) = sources.tracer.as_ref().map_or((0, 0), |tracer| tracer.counts());
    page.family("trace_spans_total", "counter", "Spans of traced messages, by what came of them.");
    page.sample("trace_spans_total", &[("result", "exported")], exported);
    page.sample("trace_spans_total", &[("result", "dropped")], dropped);
    let watch = &sources.monitor;
    let (free, size) = watch.disk();
    page.single("disk_free_bytes", "gauge", "Free space on the disk of the data folder.", free);
    page.single("disk_size_bytes", "gauge", "The size of that disk.", size);
    let help = "For how long storage has had something to write and finished nothing.";
    page.single("storage_stalled_seconds", "gauge", help, watch.stalled().as_secs_f64());
    page.family("alarm", "gauge", "1 while this alarm is raised.");
    for (kind, name) in AlarmKind::ALL {
        page.sample("alarm", &[("alarm", name)], u8::from(watch.alarms.is_raised(kind)));
    }
}
