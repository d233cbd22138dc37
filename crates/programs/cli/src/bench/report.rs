//! The result of a run.

use std::fmt::Write;
use std::time::SystemTime;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::machine::Machine;
use super::options::Options;
use crate::clients::target::Protocol;

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Version of the tool.
    pub version: &'static str,
    /// The commit that the tool was built from, if it was set at build time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<&'static str>,
    /// The machine that ran the load generator.
    pub machine: Machine,
    /// Start time in seconds since the Unix epoch.
    pub began: u64,
    /// The scenario's name.
    pub scenario: &'static str,
    /// The protocol of publishers.
    pub protocol: &'static str,
    /// The protocol of subscribers.
    pub consume: &'static str,
    /// `open` or `closed`.
    pub load: &'static str,
    /// The requested rate of the open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// The window of the closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
    /// Quality of service, for MQTT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    /// Payload size in bytes.
    pub size: usize,
    /// Number of publishers.
    pub publishers: u32,
    /// Number of subscribers.
    pub subscribers: usize,
    /// Measurement time in seconds.
    pub seconds: f64,
    /// Time from the start of a connection attempt until the client was ready.
    pub ready: Latency,
    /// Message statistics; absent for the `connections` scenario.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
    /// Connection statistics; present only for the `connections` scenario.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<Connections>,
    /// The server's resource usage, if `--server-pid` or `--server-metrics` was given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<ServerUsage>,
    /// The process or the HTTP address of the server, if it is the quick build of `make run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quick_build: Option<String>,
    /// CPU time of the load generator. A value near `seconds` times the thread count means that the
    /// generator was the bottleneck.
    pub bench_cpu_seconds: f64,
}

/// The message statistics of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Traffic {
    /// Messages sent per second during the measurement.
    pub published_per_second: f64,
    /// Messages received per second, or acknowledged if there are no subscribers.
    pub arrived_per_second: f64,
    /// Total messages sent, including the warm-up.
    pub published: u64,
    /// Number of expected deliveries.
    pub expected: u64,
    /// Expected deliveries that never arrived.
    pub lost: u64,
    /// Deliveries that arrived more than once.
    pub duplicates: u64,
    /// Deliveries that arrived after a later message from the same publisher.
    pub reordered: u64,
    /// Messages of this run whose checksum is wrong.
    pub corrupt: u64,
    /// Messages that this run did not publish.
    pub foreign: u64,
    /// Time from sending to delivery, or to the acknowledgement.
    pub latency: Latency,
}

/// A latency distribution, in microseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Latency {
    /// Number of samples.
    pub count: u64,
    /// Mean.
    pub mean_us: f64,
    /// Median.
    pub p50_us: f64,
    /// 90th percentile.
    pub p90_us: f64,
    /// 99th percentile.
    pub p99_us: f64,
    /// 99.9th percentile.
    pub p999_us: f64,
    /// 99.99th percentile.
    pub p9999_us: f64,
    /// Maximum.
    pub max_us: f64,
}

impl Latency {
    /// Summarizes a histogram of nanosecond values.
    pub(super) fn of(histogram: &Histogram<u64>) -> Self {
        let at = |quantile| histogram.value_at_quantile(quantile) as f64 / 1000.0;
        Self {
            count: histogram.len(),
            mean_us: histogram.mean() / 1000.0,
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p999_us: at(0.999),
            p9999_us: at(0.9999),
            max_us: histogram.max() as f64 / 1000.0,
        }
    }
}

/// The cost of idle connections.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Connections {
    /// Number of connections at the first measurement.
    pub base: usize,
    /// Number of connections at the second measurement.
    pub full: usize,
    /// The server's resident memory with `base` connections.
    pub rss_base_bytes: u64,
    /// The server's resident memory with `full` connections.
    pub rss_full_bytes: u64,
    /// Memory growth per additional connection.
    pub bytes_per_connection: f64,
    /// Connections opened per second.
    pub connects_per_second: f64,
}

/// The server's resource usage during the measurement.
#[derive(Clone, Debug, Serialize)]
pub struct ServerUsage {
    /// The measured process ids; empty with `--server-metrics`.
    pub pids: Vec<u32>,
    /// CPU seconds.
    pub cpu_seconds: f64,
    /// CPU seconds per million delivered messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_seconds_per_million: Option<f64>,
    /// Delivered messages per CPU second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_per_cpu_second: Option<f64>,
    /// Resident memory at the end, in bytes.
    pub rss_bytes: u64,
    /// Peak resident memory since the server started, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rss_peak_bytes: Option<u64>,
}

impl Report {
    /// Creates a report with the settings filled in and no results yet.
    pub(super) fn new(options: &Options, publishers: u32, subscribers: usize) -> Self {
        let is_closed_loop = options.rate.is_none();
        let uses_mqtt = [options.protocol, options.consume()].contains(&Protocol::Mqtt);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Self {
            version: env!("CARGO_PKG_VERSION"),
            commit: option_env!("ROBUST_COMMIT").filter(|commit| !commit.is_empty()),
            machine: Machine::current(),
            began: now.map_or(0, |now| now.as_secs()),
            scenario: options.scenario.name(),
            protocol: options.protocol.name(),
            consume: options.consume().name(),
            load: if is_closed_loop { "closed" } else { "open" },
            rate: options.rate,
            window: is_closed_loop.then_some(options.window),
            qos: uses_mqtt.then_some(options.qos),
            size: options.size,
            publishers,
            subscribers,
            seconds: 0.0,
            ready: Latency::default(),
            traffic: None,
            connections: None,
            server: None,
            quick_build: None,
            bench_cpu_seconds: 0.0,
        }
    }

    /// Formats a short human-readable summary.
    #[must_use]
    pub fn to_text(&self) -> String {
        let to_protocol = if self.consume == self.protocol {
            String::new()
        } else {
            format!(" to {}", self.consume)
        };
        let mut text = format!(
            "{}{to_protocol} {}: {} publishers, {} subscribers, {} bytes, {} loop, {:.1} s\n",
            self.protocol,
            self.scenario,
            self.publishers,
            self.subscribers,
            self.size,
            self.load,
            self.seconds
        );

        // Writing to a `String` cannot fail.
        if let Some(traffic) = &self.traffic {
            let _ = writeln!(
                text,
                "published  {:.0}/s\narrived    {:.0}/s\nlost {} of {}, duplicates {}, reordered {}, corrupt {}, foreign {}",
                traffic.published_per_second,
                traffic.arrived_per_second,
                traffic.lost,
                traffic.expected,
                traffic.duplicates,
                traffic.reordered,
                traffic.corrupt,
                traffic.foreign
            );

            let latency = &traffic.latency;
            let _ = writeln!(
                text,
                "latency us mean {:.0}  p50 {:.0}  p90 {:.0}  p99 {:.0}  p99.9 {:.0}  p99.99 {:.0}  max {:.0}  ({} samples)",
                latency.mean_us,
                latency.p50_us,
                latency.p90_us,
                latency.p99_us,
                latency.p999_us,
                latency.p9999_us,
                latency.max_us,
                latency.count
            );
        }

        if let Some(connections) = &self.connections {
            let _ = writeln!(
                text,
                "memory     {} bytes with {} connections, {} with {}: {:.0} bytes each\nconnected  {:.0}/s, ready after us p50 {:.0}  p99 {:.0}  max {:.0}",
                connections.rss_base_bytes,
                connections.base,
                connections.rss_full_bytes,
                connections.full,
                connections.bytes_per_connection,
                connections.connects_per_second,
                self.ready.p50_us,
                self.ready.p99_us,
                self.ready.max_us
            );
        }

        if let Some(server) = &self.server {
            let per_million = match server.cpu_seconds_per_million {
                Some(cpu) => format!(", {cpu:.3} CPU s per million"),
                None => String::new(),
            };
            let _ = writeln!(
                text,
                "server     {:.2} CPU s{per_million}, {} bytes resident",
                server.cpu_seconds, server.rss_bytes
            );
        }

        let _ = write!(text, "generator  {:.2} CPU s", self.bench_cpu_seconds);
        if let Some(server) = &self.quick_build {
            let advice = "measure with the programs of `make build`";
            let _ = write!(text, "\nwarning    the server ({server}) is the quick build; {advice}");
        }
        text
    }
}
