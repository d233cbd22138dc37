//! A real connection of one protocol: what an application would see. It speaks through the load
//! generator's clients.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;
use clap::ValueEnum;
use ureq::http::Uri;

use super::call::CommandContext;
use super::client::is_certificate_error;
use super::failure::{CliError, ErrorClass};
use super::secret::Secret;
use crate::bench::dialect::{BenchClient, Event, Role, SubscriptionScope, standalone};
use crate::bench::login::Credentials;
use crate::bench::options::Target;
use crate::bench::stream::{Encryption, Stream, tls_config_builder};

/// What is spoken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Protocol {
    /// MQTT 5.
    Mqtt,
    /// Kafka.
    Kafka,
    /// Core NATS.
    Nats,
    /// AMQP 0-9-1.
    Amqp,
}

/// Where and how a protocol is spoken.
#[derive(Debug)]
pub(super) struct Endpoint {
    protocol: Protocol,
    target: Target,
    encryption: Encryption,
    login: Option<Credentials>,
    timeout: Duration,
}

/// A connection that stands.
struct ProtocolClient {
    stream: Stream<TcpStream>,
    client: Box<dyn BenchClient>,
    input: BytesMut,
}

impl Endpoint {
    /// To this address, or to the server that `call` asks; with TLS if the address says so, or as the
    /// server is asked: a password that goes there encrypted goes nowhere in the clear.
    pub(super) fn new(
        protocol: Protocol,
        address: Option<&str>,
        cx: &CommandContext,
    ) -> Result<Self, CliError> {
        let server: Uri = cx.api.url().parse().unwrap_or_default();
        let address = address.or(server.host()).unwrap_or("127.0.0.1");
        let (is_encrypted, address) = match address.split_once("://") {
            None => (server.scheme_str() == Some("https"), address),
            Some(("tls", address)) => (true, address),
            Some(("tcp", address)) => (false, address),
            Some(_) => {
                return Err(CliError::usage(format!("--address {address} is not understood"))
                    .hint("write it like broker:1883, tls://broker:8883 or tcp://broker:1883"));
            }
        };
        let target = Target::resolve(protocol.into(), address, is_encrypted);
        let target =
            target.map_err(|error| CliError::new(ErrorClass::Unreachable, error.to_string()))?;
        let config = is_encrypted.then(|| tls_config_builder(cx.api.ca())).transpose();
        let config =
            config.map_err(|error| CliError::new(ErrorClass::Failed, error.to_string()))?;
        let encryption = config.map(|config| config.with_no_client_auth().into());
        let user = std::env::var("ROBUST_USER").ok().filter(|user| !user.is_empty());
        let login = user
            .zip(Secret::from_environment("ROBUST_PASSWORD"))
            .map(|(user, password)| Credentials { user, password: password.expose().to_owned() });
        Ok(Self { protocol, target, encryption, login, timeout: cx.api.timeout() })
    }

    /// Who is at the other end.
    pub(super) fn server(&self) -> &Target {
        &self.target
    }

    /// Publishes one message and waits until the server has taken it.
    pub(super) fn publish(&self, topic: &str, payload: &[u8]) -> Result<(), CliError> {
        let role = Role::Publisher { topic: topic.to_owned(), acknowledged: true };
        let mut connection = self.open(&role)?;
        let mut out = BytesMut::new();
        connection.client.publish(payload, &mut out);
        connection.client.flush(&mut out);
        connection.send(self, &out)?;
        let mut is_acked = false;
        while !is_acked {
            connection.receive(self, &mut |event| is_acked |= matches!(event, Event::Acked(_)))?;
        }
        Ok(())
    }

    /// Hands each message to `take` until it has enough.
    pub(super) fn subscribe(
        &self,
        filter: &str,
        on_message: &mut dyn FnMut(&[u8]) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let (topic, scope) = match filter.strip_suffix("/#") {
            Some(topic) => (topic, SubscriptionScope::Subtree),
            None => (filter, SubscriptionScope::Exact),
        };
        if topic.contains(['+', '#']) {
            return Err(CliError::usage(
                "with a protocol, the filter is a topic, or a topic and /#",
            )
            .hint("without --protocol it may be any filter"));
        }
        if (self.protocol, scope) == (Protocol::Kafka, SubscriptionScope::Subtree) {
            return Err(CliError::usage(
                "a Kafka client reads one topic, and not what is below it",
            )
            .hint(format!("leave out /#, or --protocol: `robust-ctl tail '{filter}'`")));
        }
        let mut connection =
            self.open(&Role::Subscriber { topic: topic.to_owned(), reach: scope })?;
        let timeless = connection.stream.socket().set_read_timeout(None);
        timeless.map_err(|error| self.failed(&error))?;
        let mut outcome = Ok(true);
        while let Ok(true) = outcome {
            connection.receive(self, &mut |event| {
                if let (Event::Message(payload), Ok(true)) = (event, &outcome) {
                    outcome = on_message(payload);
                }
            })?;
        }
        outcome.map(|_| ())
    }

    fn open(&self, role: &Role) -> Result<ProtocolClient, CliError> {
        let socket = TcpStream::connect_timeout(&self.target.address, self.timeout)
            .map_err(|error| self.failed(&error))?;
        socket.set_read_timeout(Some(self.timeout)).map_err(|error| self.failed(&error))?;
        let stream = Stream::new(socket, &self.target, &self.encryption)
            .map_err(|error| CliError::new(ErrorClass::Failed, error.to_string()))?;
        let mut client =
            standalone(self.protocol.into(), self.login.as_ref(), role, std::process::id());
        let mut out = BytesMut::new();
        client.open(&mut out);
        let mut connection = ProtocolClient { stream, client, input: BytesMut::new() };
        connection.send(self, &out)?;
        let mut is_ready = false;
        while !is_ready {
            connection.receive(self, &mut |event| is_ready |= matches!(event, Event::Ready))?;
        }
        Ok(connection)
    }

    fn failed(&self, error: &io::Error) -> CliError {
        let text = format!("cannot talk to {}: {error}", self.target);
        CliError::new(ErrorClass::Unreachable, text).hint(if is_certificate_error(error) {
            "--ca names a file with the certificate to trust"
        } else {
            "--address names where the protocol is spoken: tls://HOST:PORT, or tcp:// without TLS"
        })
    }
}

impl ProtocolClient {
    fn send(&mut self, endpoint: &Endpoint, out: &[u8]) -> Result<(), CliError> {
        self.stream.write_all(out).map_err(|error| endpoint.failed(&error))
    }

    /// Takes what comes next, and answers.
    fn receive(
        &mut self,
        endpoint: &Endpoint,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), CliError> {
        let mut chunk = [0; 16 * 1024];
        match self.stream.read(&mut chunk) {
            Ok(0) => return Err(endpoint.failed(&io::Error::other("it has hung up"))),
            Ok(length) => self.input.extend_from_slice(&chunk[..length]),
            Err(error) => return Err(endpoint.failed(&error)),
        }
        let mut out = BytesMut::new();
        let taken = self.client.receive(&mut self.input, &mut out, sink);
        taken.map_err(|error| CliError::new(ErrorClass::Failed, error.to_string()))?;
        self.send(endpoint, &out)
    }
}

impl From<Protocol> for crate::bench::Protocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Mqtt => Self::Mqtt,
            Protocol::Kafka => Self::Kafka,
            Protocol::Nats => Self::Nats,
            Protocol::Amqp => Self::Amqp,
        }
    }
}
