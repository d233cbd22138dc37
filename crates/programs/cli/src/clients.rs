//! Minimal MQTT, NATS, Kafka and AMQP clients, shared by `robust-bench` and `robust-ctl`.
//!
//! Each client implements [`BenchClient`]: it turns bytes into events and performs no I/O. The
//! caller owns the socket (see [`transport`]).

pub(crate) mod amqp;
pub(crate) mod credentials;
pub(crate) mod error;
pub(crate) mod kafka;
pub(crate) mod mqtt;
pub(crate) mod nats;
pub(crate) mod target;
pub(crate) mod transport;

use bytes::BytesMut;

use self::credentials::Credentials;
use self::error::ClientError;
use self::target::Protocol;

/// The purpose of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Publishes to one topic, given as tokens joined by `/`.
    Publisher {
        /// The topic.
        topic: String,
        /// Whether to report server acknowledgements, which measure progress when there are no
        /// subscribers.
        acknowledged: bool,
    },
    /// Subscribes to a topic.
    Subscriber {
        /// The topic.
        topic: String,
        /// The messages to receive.
        scope: SubscriptionScope,
    },
}

impl Role {
    fn is_subscriber(&self) -> bool {
        matches!(self, Self::Subscriber { .. })
    }

    fn reports_acks(&self) -> bool {
        matches!(self, Self::Publisher { acknowledged: true, .. })
    }
}
/// The messages that a subscriber receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionScope {
    /// All messages of the topic.
    Exact,
    /// All messages of the topic and of the topics below it.
    Subtree,
    /// A share of the topic's messages, load-balanced within a group.
    Shared,
}

/// Group name of shared subscriptions.
pub(crate) const SHARE_GROUP: &str = "bench";

/// An event on a client connection.
#[derive(Debug)]
pub(crate) enum Event<'a> {
    /// The client can publish, or its subscription is active.
    Ready,
    /// A message with this payload arrived.
    Message(&'a [u8]),
    /// The server acknowledged this many messages, in publish order.
    Acked(u64),
}

/// A client connection of one protocol.
pub(crate) trait BenchClient: Send {
    /// Writes the start of the handshake once the socket is connected.
    fn open(&mut self, out: &mut BytesMut);

    /// Consumes complete packets from the front of `input`, writes responses to `out` and reports
    /// events to `sink`.
    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError>;

    /// Writes one message.
    fn publish(&mut self, payload: &[u8], out: &mut BytesMut);

    /// Ends a burst of messages: sends a partial batch or requests an acknowledgement.
    fn flush(&mut self, out: &mut BytesMut);
}

/// Creates a client for a single connection outside a benchmark. Its publishes are acknowledged.
pub(crate) fn standalone(
    protocol: Protocol,
    credentials: Option<&Credentials>,
    role: &Role,
    number: u32,
) -> Box<dyn BenchClient> {
    match protocol {
        Protocol::Mqtt => {
            let id = format!("robust-ctl-{number}");
            let qos = 1;
            Box::new(mqtt::Client::new(mqtt_codec::Version::V5, qos, id, credentials, role))
        }
        Protocol::Nats => Box::new(nats::Client::new(credentials, role)),
        Protocol::Kafka => {
            let batch_max = 1;
            Box::new(
                kafka::Client::new(credentials, role, batch_max).without_consumer_auto_create(),
            )
        }
        Protocol::Amqp => {
            let persistent = true;
            Box::new(amqp::Client::new(credentials, role, persistent).confirming_to_topic())
        }
    }
}
