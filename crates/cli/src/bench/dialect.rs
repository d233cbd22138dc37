//! One protocol as a client of the load generator sees it: bytes in, bytes out, no sockets.

use bytes::BytesMut;

use super::login::Credentials;
use super::plan::ConnectionSpec;
use super::{BenchError, MqttVersion, Options, Protocol, amqp, kafka, mqtt, nats};

/// What a connection is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Publishes to one topic, given as tokens joined by `/`.
    Publisher {
        /// The topic.
        topic: String,
        /// Nobody receives: the server's own word is the only sign of progress.
        acknowledged: bool,
    },
    /// Receives what is published.
    Subscriber {
        /// The topic.
        topic: String,
        /// What of it.
        reach: SubscriptionScope,
    },
}

/// What a subscriber receives of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionScope {
    /// All that is published to it.
    Exact,
    /// That, and everything below it.
    Subtree,
    /// Its share, beside others that take the rest.
    Shared,
}

/// The name under which subscribers share.
pub(super) const SHARE_GROUP: &str = "bench";

/// What happened on a connection.
#[derive(Debug)]
pub(crate) enum Event<'a> {
    /// It may publish, or its subscription stands.
    Ready,
    /// A message came.
    Message(&'a [u8]),
    /// The server took over this many messages, in the order sent.
    Acked(u64),
}

/// A client connection of one protocol.
pub(crate) trait BenchClient: Send {
    /// The connection stands: writes what the client says first.
    fn open(&mut self, out: &mut BytesMut);

    /// Takes whole packets from the front of `input`, answers to `out`.
    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), BenchError>;

    /// Writes one message.
    fn publish(&mut self, payload: &[u8], out: &mut BytesMut);

    /// No further message follows for now: a batch ends, a receipt is asked for.
    fn flush(&mut self, out: &mut BytesMut);
}

/// A client for one connection of the plan. `run` and `number` tell it from all others.
pub(super) fn new_client(
    options: &Options,
    login: Option<&Credentials>,
    spec: &ConnectionSpec,
    (run, number): (u32, usize),
) -> Box<dyn BenchClient> {
    let role = &spec.role;
    match spec.target.protocol {
        Protocol::Mqtt => {
            let version = match options.mqtt_version {
                MqttVersion::V311 => mqtt_codec::Version::V311,
                MqttVersion::V5 => mqtt_codec::Version::V5,
            };
            let id = format!("bench-{run:08x}-{number}");
            Box::new(mqtt::Client::new(version, options.qos, id, login, role))
        }
        Protocol::Nats => Box::new(nats::Client::new(login, role)),
        Protocol::Kafka => Box::new(kafka::Client::new(login, role, options.batch)),
        Protocol::Amqp => Box::new(amqp::Client::new(login, role, options.persistent)),
    }
}

/// A client of a connection that stands for itself; a publisher waits for the server's word.
pub(crate) fn standalone(
    protocol: Protocol,
    login: Option<&Credentials>,
    role: &Role,
    number: u32,
) -> Box<dyn BenchClient> {
    match protocol {
        Protocol::Mqtt => {
            let id = format!("robust-ctl-{number}");
            Box::new(mqtt::Client::new(mqtt_codec::Version::V5, 1, id, login, role))
        }
        Protocol::Nats => Box::new(nats::Client::new(login, role)),
        Protocol::Kafka => {
            Box::new(kafka::Client::new(login, role, 1).without_consumer_auto_create())
        }
        Protocol::Amqp => Box::new(amqp::Client::new(login, role, true).confirming_to_topic()),
    }
}
