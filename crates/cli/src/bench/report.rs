//! The result of a run.

use std::fmt::Write;
use std::time::SystemTime;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::machine::Machine;
use super::{Options, Protocol};

/// What a run found.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Version of the tool.
    pub version: &'static str,
    /// The commit that the tool was built from, if the build told it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit: Option<&'static str>,
    /// Where it ran.
    pub machine: Machine,
    /// When the run began, in seconds since 1970.
    pub began: u64,
    /// The scenario's name.
    pub scenario: &'static str,
    /// The protocol of publishers.
    pub protocol: &'static str,
    /// The protocol of subscribers.
    pub consume: &'static str,
    /// `open` or `closed`.
    pub load: &'static str,
    /// The rate asked for in the open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<f64>,
    /// The window of the closed loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
    /// Quality of service, for MQTT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    /// Bytes of payload.
    pub size: usize,
    /// Publishers.
    pub publishers: u32,
    /// Subscribers.
    pub subscribers: usize,
    /// Seconds measured.
    pub seconds: f64,
    /// From the first packet of a connection until it was ready.
    pub ready: Latency,
    /// Messages, unless the scenario has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Traffic>,
    /// Memory for connections, in the scenario `connections`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<Connections>,
    /// What the server used, if its process is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<ServerUsage>,
    /// CPU time of the load generator itself: near the seconds times the threads, it was the limit.
    pub bench_cpu_seconds: f64,
}

/// Messages of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Traffic {
    /// Messages per second that the publishers sent while it was measured.
    pub published_per_second: f64,
    /// Messages per second that arrived: at subscribers, or acknowledged if there are none.
    pub arrived_per_second: f64,
    /// Messages sent in all, warm-up included.
    pub published: u64,
    /// Deliveries that should have come of them.
    pub expected: u64,
    /// Deliveries that did not come.
    pub lost: u64,
    /// Deliveries that came again.
    pub duplicates: u64,
    /// Deliveries that came after a later message of the same publisher.
    pub reordered: u64,
    /// Messages of this run whose checksum is wrong.
    pub corrupt: u64,
    /// Messages that this run did not publish.
    pub foreign: u64,
    /// From sending to arrival, or to the acknowledgement.
    pub latency: Latency,
}

/// A latency distribution, in microseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Latency {
    /// Samples.
    pub count: u64,
    /// Mean.
    pub mean_us: f64,
    /// Median.
    pub p50_us: f64,
    /// 90 % are faster.
    pub p90_us: f64,
    /// 99 % are faster.
    pub p99_us: f64,
    /// 99.9 % are faster.
    pub p999_us: f64,
    /// 99.99 % are faster.
    pub p9999_us: f64,
    /// The slowest.
    pub max_us: f64,
}

impl Latency {
    /// The distribution of a histogram of nanoseconds.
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

/// What idle connections cost.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Connections {
    /// Connections of the first measurement.
    pub base: usize,
    /// Connections of the second.
    pub full: usize,
    /// Resident bytes of the server with `base`.
    pub rss_base_bytes: u64,
    /// Resident bytes of the server with `full`.
    pub rss_full_bytes: u64,
    /// The difference for each connection.
    pub bytes_per_connection: f64,
    /// Connections made per second.
    pub connects_per_second: f64,
}

/// What the server used while it was measured.
#[derive(Clone, Debug, Serialize)]
pub struct ServerUsage {
    /// Its processes, if it was asked through them.
    pub pids: Vec<u32>,
    /// CPU seconds.
    pub cpu_seconds: f64,
    /// CPU seconds for a million arrived messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_seconds_per_million: Option<f64>,
    /// Arrived messages for each CPU second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_per_cpu_second: Option<f64>,
    /// Resident bytes at the end.
    pub rss_bytes: u64,
    /// Most resident bytes since it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rss_peak_bytes: Option<u64>,
}

impl Report {
    /// A report without results.
    pub(super) fn new(options: &Options, publishers: u32, subscribers: usize) -> Self {
        let closed = options.rate.is_none();
        let mqtt = [options.protocol, options.consume()].contains(&Protocol::Mqtt);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Self {
            version: env!("CARGO_PKG_VERSION"),
            commit: option_env!("ROBUST_COMMIT").filter(|commit| !commit.is_empty()),
            machine: Machine::current(),
            began: now.map_or(0, |now| now.as_secs()),
            scenario: options.scenario.name(),
            protocol: options.protocol.name(),
            consume: options.consume().name(),
            load: if closed { "closed" } else { "open" },
            rate: options.rate,
            window: closed.then_some(options.window),
            qos: mqtt.then_some(options.qos),
            size: options.size,
            publishers,
            subscribers,
            seconds: 0.0,
            ready: Latency::default(),
            traffic: None,
            connections: None,
            server: None,
            bench_cpu_seconds: 0.0,
        }
    }

    /// A few lines for people.
    #[must_use]
    pub fn to_text(&self) -> String {
        let across = if self.consume == self.protocol {
            String::new()
        } else {
            format!(" to {}", self.consume)
        };
        let mut text = format!(
            "{}{across} {}: {} publishers, {} subscribers, {} bytes, {} loop, {:.1} s\n",
            self.protocol,
            self.scenario,
            self.publishers,
            self.subscribers,
            self.size,
            self.load,
            self.seconds
        );
        // Writing to a string does not fail.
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
            let _ = writeln!(
                text,
                "server     {:.2} CPU s{}, {} bytes resident",
                server.cpu_seconds,
                server
                    .cpu_seconds_per_million
                    .map_or_else(String::new, |cpu| format!(", {cpu:.3} CPU s per million")),
                server.rss_bytes
            );
        }
        let _ = write!(text, "generator  {:.2} CPU s", self.bench_cpu_seconds);
        text
    }
}
