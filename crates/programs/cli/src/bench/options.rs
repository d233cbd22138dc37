//! The command line: one subcommand per workload, plus `run` and `compare`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use super::error::BenchError;
use super::payload;
use super::thresholds::Threshold;
use crate::clients::credentials::Credentials;
use crate::clients::target::{Protocol, Target};
use crate::clients::transport::{Encryption, load_tls_config};

/// The environment variable that can hold the password.
const PASSWORD_VARIABLE: &str = "ROBUST_PASSWORD";

/// Benchmark a message broker: throughput, latency, lost, duplicated or corrupt messages, and
/// resource usage.
///
/// Exit codes: 0 on success, 1 if the run failed, 2 for invalid usage, and 8 if a `--fail-if`
/// condition is met.
#[derive(Clone, Debug, Parser)]
#[command(name = "robust-bench", version, args_override_self = true)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `robust-bench`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Run a workload.
    #[command(flatten)]
    Load(Workload),
    /// Run a scenario file.
    Run(ScenarioFile),
    /// Compare two results written by `--json`.
    Compare(Comparison),
}

/// The built-in workloads.
#[derive(Clone, Debug, Subcommand)]
pub enum Workload {
    /// Publish without subscribers and measure acknowledgements.
    Publish(Options),
    /// Subscribe to messages that other clients publish under `bench/`.
    Subscribe(Options),
    /// Deliver each message to all subscribers.
    FanOut(Options),
    /// Deliver all messages to one subscriber.
    FanIn(Options),
    /// Give each publisher its own subscriber.
    Pairs(Options),
    /// Load-balance messages across subscribers.
    Queue(Options),
    /// Open idle connections and measure the connect rate and memory per connection.
    Connections(Options),
}

impl Workload {
    /// Returns the options, with `scenario` set to this workload.
    #[must_use]
    pub fn options(self) -> Options {
        let (scenario, options) = match self {
            Self::Publish(options) => (Scenario::Publish, options),
            Self::Subscribe(options) => (Scenario::Subscribe, options),
            Self::FanOut(options) => (Scenario::FanOut, options),
            Self::FanIn(options) => (Scenario::FanIn, options),
            Self::Pairs(options) => (Scenario::Pairs, options),
            Self::Queue(options) => (Scenario::Queue, options),
            Self::Connections(options) => (Scenario::Connections, options),
        };
        Options { scenario, ..options }
    }
}

/// Arguments of `robust-bench run`.
#[derive(Clone, Debug, Args)]
pub struct ScenarioFile {
    /// A TOML file with `scenario = "fan-in"` and options under their flag names.
    pub file: PathBuf,
    /// Options that override those in the file.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub options: Vec<String>,
}

/// Arguments of `robust-bench compare`.
#[derive(Clone, Debug, Args)]
pub struct Comparison {
    /// The baseline result.
    pub before: PathBuf,
    /// The new result.
    pub after: PathBuf,
    /// Exit with code 8 if this condition is met: a metric, `<` or `>`, and a value or a signed
    /// change, such as `p99>+10%`, `rate<-5%` or `lost>0`. Can be repeated.
    #[arg(long, value_name = "CONDITION")]
    pub fail_if: Vec<Threshold>,
}

/// The options of a workload.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// The workload, which the subcommand selects.
    #[arg(skip = Scenario::Publish)]
    pub scenario: Scenario,
    /// Protocol of the publishers.
    #[arg(long, value_enum, default_value = "mqtt")]
    pub protocol: Protocol,
    /// Protocol of the subscribers [default: same as --protocol].
    #[arg(long, value_enum)]
    pub consume: Option<Protocol>,
    /// Server address for publishers [default: 127.0.0.1 and the protocol's default port].
    #[arg(long)]
    pub address: Option<String>,
    /// Server address for subscribers [default: same as --address for the same protocol, otherwise
    /// 127.0.0.1].
    #[arg(long)]
    pub consume_address: Option<String>,
    /// Number of publishers; for `pairs`, the number of pairs.
    #[arg(long, default_value_t = 1)]
    pub publishers: usize,
    /// Number of subscribers (subscribe, fan-out, queue).
    #[arg(long, default_value_t = 10)]
    pub subscribers: usize,
    /// Number of idle connections, each with one subscription (connections).
    #[arg(long, default_value_t = 10_000)]
    pub connections: usize,
    /// Maximum number of concurrent connection attempts per thread.
    #[arg(long, default_value_t = 128)]
    pub connecting: usize,
    /// Payload size in bytes, at least 28.
    #[arg(long, default_value_t = 64)]
    pub size: usize,
    /// Total messages per second (open loop) [default: as fast as possible].
    #[arg(long)]
    pub rate: Option<f64>,
    /// Maximum number of messages in flight per publisher in the closed loop.
    #[arg(long, default_value_t = 1000)]
    pub window: u64,
    /// Total number of messages to publish. The run has no warm-up and ends when all have arrived.
    #[arg(long)]
    pub messages: Option<u64>,
    /// Maximum measurement time in seconds.
    #[arg(long, default_value_t = 10.0)]
    pub duration: f64,
    /// Warm-up time in seconds.
    #[arg(long, default_value_t = 1.0)]
    pub warmup: f64,
    /// Maximum time in seconds to wait for messages in flight after the measurement.
    #[arg(long, default_value_t = 5.0)]
    pub drain: f64,
    /// Number of load generator threads.
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// MQTT QoS level for publishers and subscribers.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub qos: u8,
    /// MQTT version.
    #[arg(long, value_enum, default_value = "3.1.1")]
    pub mqtt_version: MqttVersion,
    /// AMQP: use durable queues and persistent messages.
    #[arg(long)]
    pub persistent: bool,
    /// Kafka: number of records per batch.
    #[arg(long, default_value_t = 100)]
    pub batch: usize,
    /// User name. The password is read from --password-file or ROBUST_PASSWORD.
    #[arg(long)]
    pub user: Option<String>,
    /// File with the password on its first line.
    #[arg(long, requires = "user", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Use TLS and verify the server against the CA certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate (PEM).
    #[arg(long, requires_all = ["tls_ca", "tls_key"], value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,
    /// Private key of the client certificate (PEM).
    #[arg(long, requires = "tls_certificate", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Process id of the server, to report its CPU time and memory. Can be repeated.
    #[arg(long)]
    pub server_pid: Vec<u32>,
    /// Read CPU time and memory from the server's /metrics endpoint instead, such as
    /// `127.0.0.1:8088`.
    #[arg(long, conflicts_with = "server_pid", value_name = "HOST:PORT")]
    pub server_metrics: Option<String>,
    /// Write per-second latency histograms to this file in HdrHistogram log format.
    #[arg(long, value_name = "FILE")]
    pub hlog: Option<PathBuf>,
    /// Exit with code 8 if this condition is met: a metric, `<` or `>`, and a value, such as
    /// `lost>0` or `p99>5ms`. Can be repeated.
    #[arg(long, value_name = "CONDITION")]
    pub fail_if: Vec<Threshold>,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
}

/// The kind of workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Publishers only.
    Publish,
    /// Subscribers only.
    Subscribe,
    /// Each message goes to all subscribers.
    FanOut,
    /// All messages go to one subscriber.
    FanIn,
    /// Each publisher has a subscriber of its own.
    Pairs,
    /// Each message goes to one of the subscribers.
    Queue,
    /// Idle connections.
    Connections,
}

impl Scenario {
    /// Returns the subcommand name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::FanOut => "fan-out",
            Self::FanIn => "fan-in",
            Self::Pairs => "pairs",
            Self::Queue => "queue",
            Self::Connections => "connections",
        }
    }
}

/// A version of MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MqttVersion {
    /// MQTT 3.1.1.
    #[value(name = "3.1.1")]
    V311,
    /// MQTT 5.0.
    #[value(name = "5")]
    V5,
}

impl Options {
    /// Returns the protocol of the subscribers.
    pub(super) fn consume(&self) -> Protocol {
        self.consume.unwrap_or(self.protocol)
    }

    /// Resolves the targets of the publishers and of the subscribers.
    pub(super) fn targets(&self) -> Result<(Target, Target), BenchError> {
        let resolve = |protocol, address: &Option<String>| {
            let address = address.as_deref().unwrap_or("127.0.0.1");
            Target::resolve(protocol, address, self.tls_ca.is_some())
        };
        let publish = resolve(self.protocol, &self.address)?;
        let consume = match (&self.consume_address, self.consume()) {
            (None, protocol) if protocol == self.protocol => publish.clone(),
            (address, protocol) => resolve(protocol, address)?,
        };
        Ok((publish, consume))
    }

    /// Returns the credentials, or `None` without `--user`. The password is read from a file or
    /// the environment, because other users of the machine can see the arguments.
    pub(super) fn credentials(&self) -> Result<Option<Credentials>, BenchError> {
        let Some(user) = self.user.clone() else { return Ok(None) };
        let password = match &self.password_file {
            Some(file) => {
                let text = fs::read_to_string(file)
                    .map_err(BenchError::io(format!("failed to read {}", file.display())))?;
                text.lines().next().unwrap_or_default().to_owned()
            }
            None => std::env::var(PASSWORD_VARIABLE).map_err(|_| {
                BenchError::Options(format!(
                    "--user requires --password-file or {PASSWORD_VARIABLE}"
                ))
            })?,
        };
        Ok(Some(Credentials { user, password }))
    }

    /// Loads the TLS configuration, or returns `None` without `--tls-ca`.
    pub(super) fn encryption(&self) -> Result<Encryption, BenchError> {
        let Some(ca_file) = &self.tls_ca else { return Ok(None) };
        let identity = self.tls_certificate.as_deref().zip(self.tls_key.as_deref());
        Ok(Some(load_tls_config(ca_file, identity)?))
    }

    /// Rejects invalid values and combinations of options.
    pub(super) fn validate(&self) -> Result<(), BenchError> {
        let invalid = |text: &str| Err(BenchError::Options(text.to_owned()));
        if self.size < payload::HEADER_BYTES {
            return invalid(
                "--size must be at least 28: each payload carries a sequence number, a \
                     timestamp and a checksum",
            );
        }

        let counts = [
            self.publishers,
            self.subscribers,
            self.connections,
            self.connecting,
            self.threads,
            self.batch,
        ];
        if counts.contains(&0) || self.window == 0 || self.messages == Some(0) {
            return invalid(
                "counts such as --publishers, --threads and --window must be at least 1",
            );
        }

        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate.is_finite())) {
            return invalid("--rate must be greater than 0");
        }
        let times = [self.duration, self.warmup, self.drain];
        if !times.iter().all(|seconds| (0.0..=86_400.0).contains(seconds)) {
            return invalid("--duration, --warmup and --drain must be between 0 and 86400 seconds");
        }

        if self.consume() == Protocol::Kafka {
            if self.scenario == Scenario::Subscribe {
                return invalid("Kafka has no wildcard subscriptions: use pairs or fan-out");
            }
            if self.scenario == Scenario::Queue {
                return invalid("Kafka has partitions instead of queues: use pairs or fan-out");
            }
        }
        Ok(())
    }

    pub(super) fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.duration)
    }
}
