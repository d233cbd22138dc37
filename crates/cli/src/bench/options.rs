//! The command line: one subcommand for each shape of load, one for scenario files, one to compare.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

use super::judge::Threshold;
use super::{BenchError, stamp};

/// Measures a message server: rates, latency, what it lost, repeated or damaged, and what it cost.
///
/// Ends with 0 when all is well, 1 when the run failed, 2 when the command makes no sense, and 8
/// when a `--fail-if` holds.
#[derive(Clone, Debug, Parser)]
#[command(name = "robust-bench", version, args_override_self = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What can be done.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Puts a load on the server.
    #[command(flatten)]
    Load(Workload),
    /// Runs the scenario of a file.
    Run(ScenarioFile),
    /// Compares two results that `--json` has written.
    Compare(Comparison),
}

/// The shapes of load.
#[derive(Clone, Debug, Subcommand)]
pub enum Workload {
    /// Publishers alone, until the server has taken the messages.
    Publish(Options),
    /// Subscribers alone, of what others publish below `bench/`.
    Subscribe(Options),
    /// Each message goes to all subscribers.
    FanOut(Options),
    /// All messages go to one subscriber.
    FanIn(Options),
    /// Each publisher has a subscriber of its own.
    Pairs(Options),
    /// Subscribers share the messages: each goes to one of them.
    Queue(Options),
    /// Idle connections: how fast they are made, and the server's memory for each.
    Connections(Options),
}

impl Workload {
    /// The options, which know their shape from then on.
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

/// A file that holds a shape of load and its options.
#[derive(Clone, Debug, Args)]
pub struct ScenarioFile {
    /// A TOML file: `scenario = "fan-in"` and options by their names.
    pub file: PathBuf,
    /// Options that go over those of the file.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub options: Vec<String>,
}

/// Two results.
#[derive(Clone, Debug, Args)]
pub struct Comparison {
    /// The result before.
    pub before: PathBuf,
    /// The result after.
    pub after: PathBuf,
    /// Ends with 8 when this holds: a measure, `<` or `>`, and a value, or a change with its sign,
    /// as in `p99>+10%`, `rate<-5%` or `lost>0`. May be repeated.
    #[arg(long, value_name = "CONDITION")]
    pub fail_if: Vec<Threshold>,
}

/// The options of a load.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// The shape of the load.
    #[arg(skip = Scenario::Publish)]
    pub scenario: Scenario,
    /// The protocol of publishers.
    #[arg(long, value_enum, default_value = "mqtt")]
    pub protocol: Protocol,
    /// The protocol of subscribers [default: that of publishers].
    #[arg(long, value_enum)]
    pub consume: Option<Protocol>,
    /// Where the server listens for publishers [default: 127.0.0.1 and the protocol's own port].
    #[arg(long)]
    pub address: Option<String>,
    /// Where it listens for subscribers of another protocol [default: as above].
    #[arg(long)]
    pub consume_address: Option<String>,
    /// Publishers; in pairs, of one publisher and one subscriber each.
    #[arg(long, default_value_t = 1)]
    pub publishers: usize,
    /// Subscribers (subscribe, fan-out, queue).
    #[arg(long, default_value_t = 10)]
    pub subscribers: usize,
    /// Idle connections, each with one subscription (connections).
    #[arg(long, default_value_t = 10_000)]
    pub connections: usize,
    /// Connections that are being made at a time, by each thread.
    #[arg(long, default_value_t = 128)]
    pub connecting: usize,
    /// Bytes of payload, at least 28.
    #[arg(long, default_value_t = 64)]
    pub size: usize,
    /// Messages per second of all publishers together: open loop. Without it, as fast as it goes.
    #[arg(long)]
    pub rate: Option<f64>,
    /// Messages of one publisher that may be on their way in the closed loop.
    #[arg(long, default_value_t = 1000)]
    pub window: u64,
    /// Messages to publish in all; the run ends when they have arrived, and has no warm-up.
    #[arg(long)]
    pub messages: Option<u64>,
    /// Seconds to measure, at most.
    #[arg(long, default_value_t = 10.0)]
    pub duration: f64,
    /// Seconds of the same load before that.
    #[arg(long, default_value_t = 1.0)]
    pub warmup: f64,
    /// Most seconds to wait for what is still on its way afterwards.
    #[arg(long, default_value_t = 5.0)]
    pub drain: f64,
    /// Threads of the load generator.
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// MQTT quality of service, of publishers and subscribers.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    pub qos: u8,
    /// MQTT version.
    #[arg(long, value_enum, default_value = "3.1.1")]
    pub mqtt_version: MqttVersion,
    /// AMQP: durable queues and persistent messages.
    #[arg(long)]
    pub persistent: bool,
    /// Kafka: records in one batch.
    #[arg(long, default_value_t = 100)]
    pub batch: usize,
    /// The user to log in as; the password is read from a file or from ROBUST_PASSWORD.
    #[arg(long)]
    pub user: Option<String>,
    /// A file with the password on its first line.
    #[arg(long, requires = "user", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Speak TLS, with a server whose certificate an authority of this file (PEM) has signed.
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// The certificate (PEM) that this client shows.
    #[arg(long, requires_all = ["tls_ca", "tls_key"], value_name = "FILE")]
    pub tls_certificate: Option<PathBuf>,
    /// Its key (PEM).
    #[arg(long, requires = "tls_certificate", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Process id of the server: its CPU time and memory are reported. May be repeated.
    #[arg(long)]
    pub server_pid: Vec<u32>,
    /// Where the server tells its metrics, as `127.0.0.1:8088`: the same for one that runs elsewhere.
    #[arg(long, conflicts_with = "server_pid", value_name = "HOST:PORT")]
    pub server_metrics: Option<String>,
    /// Writes the latency of each second to this file, as an HdrHistogram log.
    #[arg(long, value_name = "FILE")]
    pub hlog: Option<PathBuf>,
    /// Ends with 8 when this holds: a measure, `<` or `>`, and a value, as in `lost>0` or `p99>5ms`.
    /// May be repeated.
    #[arg(long, value_name = "CONDITION")]
    pub fail_if: Vec<Threshold>,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
}

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Publishers alone.
    Publish,
    /// Subscribers alone.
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
    /// The scenario as the command line writes it.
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

/// The protocol that is spoken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Protocol {
    /// MQTT.
    Mqtt,
    /// Core NATS.
    Nats,
    /// Kafka.
    Kafka,
    /// AMQP 0-9-1.
    Amqp,
}

impl Protocol {
    /// The protocol as the command line writes it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Nats => "nats",
            Self::Kafka => "kafka",
            Self::Amqp => "amqp",
        }
    }

    /// The usual port; that of NATS over TLS is this server's own.
    fn port(self, is_encrypted: bool) -> u16 {
        match (self, is_encrypted) {
            (Self::Mqtt, false) => 1883,
            (Self::Mqtt, true) => 8883,
            (Self::Nats, false) => 4222,
            (Self::Nats, true) => 4223,
            (Self::Kafka, false) => 9092,
            (Self::Kafka, true) => 9093,
            (Self::Amqp, false) => 5672,
            (Self::Amqp, true) => 5671,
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

/// Where some connections go, and what they speak.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(super) protocol: Protocol,
    pub(crate) address: SocketAddr,
    /// The host as it was given, which the server's certificate has to name.
    pub(super) host: Arc<str>,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.host, self.address)
    }
}

impl Target {
    /// Looks up `host:port`; without a port it is the usual one.
    pub(crate) fn resolve(
        protocol: Protocol,
        address: &str,
        is_encrypted: bool,
    ) -> Result<Self, BenchError> {
        let given =
            address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = given.unwrap_or_else(|| (address, protocol.port(is_encrypted)));
        let host = host.trim_matches(['[', ']']);
        let found = (host, port).to_socket_addrs();
        let found = found.map_err(BenchError::io(format!("cannot resolve {address}")))?;
        // Most servers listen on IPv4, some on IPv6 only.
        let first = found.min_by_key(SocketAddr::is_ipv6);
        let no_address = || BenchError::Options(format!("{address} has no address"));
        Ok(Self { protocol, address: first.ok_or_else(no_address)?, host: host.into() })
    }
}

impl Options {
    /// The protocol of subscribers.
    pub(super) fn consume(&self) -> Protocol {
        self.consume.unwrap_or(self.protocol)
    }

    /// Where publishers go, and where subscribers do.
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

    /// Refuses what cannot be run.
    pub(super) fn validate(&self) -> Result<(), BenchError> {
        let invalid = |text: &str| Err(BenchError::Options(text.to_owned()));
        if self.size < stamp::HEADER_BYTES {
            return invalid(
                "--size must be at least 28: a payload carries its number, time and checksum",
            );
        }
        let counts = [self.publishers, self.subscribers, self.connections, self.connecting];
        if counts.contains(&0)
            || [self.threads, self.batch].contains(&0)
            || self.window == 0
            || self.messages == Some(0)
        {
            return invalid("counts must be at least 1");
        }
        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate.is_finite())) {
            return invalid("--rate must be above 0");
        }
        if ![self.duration, self.warmup, self.drain].iter().all(|s| (0.0..=86_400.0).contains(s)) {
            return invalid("times must be between 0 seconds and a day");
        }
        if self.consume() == Protocol::Kafka {
            if self.scenario == Scenario::Subscribe {
                return invalid("a Kafka client cannot subscribe to all below bench/");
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
