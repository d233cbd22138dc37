//! Direct protocol connections for `publish --protocol` and `tail --protocol`. They exercise the
//! same listeners as an application does.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::BytesMut;
use ureq::http::Uri;

use super::command_context::CommandContext;
use super::error::{CliError, CliResult, ErrorClass};
use super::http::is_certificate_error;
use super::secret::Secret;
use crate::clients::credentials::Credentials;
use crate::clients::target::{Protocol, Target};
use crate::clients::transport::{Encryption, Stream, tls_config_builder};
use crate::clients::{BenchClient, Event, Role, SubscriptionScope, standalone};

/// The address, TLS settings and credentials of a protocol listener.
#[derive(Debug)]
pub(crate) struct Endpoint {
    protocol: Protocol,
    target: Target,
    encryption: Encryption,
    credentials: Option<Credentials>,
    timeout: Duration,
}

/// An established connection.
struct ProtocolClient {
    stream: Stream<TcpStream>,
    client: Box<dyn BenchClient>,
    input: BytesMut,
}

impl Endpoint {
    /// Resolves `address`, or the API server's host by default.
    ///
    /// Unless the address starts with `tls://` or `tcp://`, TLS is used if the API URL uses it. A
    /// password that the API receives encrypted is thus never sent in plain text by accident.
    pub(crate) fn new(
        protocol: Protocol,
        address: Option<&str>,
        cx: &CommandContext,
    ) -> CliResult<Self> {
        let server: Uri = cx.api.url().parse().unwrap_or_default();
        let address = address.or(server.host()).unwrap_or("127.0.0.1");
        let (is_encrypted, address) = match address.split_once("://") {
            None => (server.scheme_str() == Some("https"), address),
            Some(("tls", address)) => (true, address),
            Some(("tcp", address)) => (false, address),
            Some(_) => {
                return Err(CliError::usage(format!("unsupported scheme in --address {address}"))
                    .hint(
                        "use an address such as broker:1883, tls://broker:8883 or \
                         tcp://broker:1883",
                    ));
            }
        };

        let target = Target::resolve(protocol, address, is_encrypted)
            .map_err(|error| CliError::new(ErrorClass::Unreachable, error.to_string()))?;
        let encryption: Encryption = if is_encrypted {
            let builder = tls_config_builder(cx.api.ca())
                .map_err(|error| CliError::new(ErrorClass::Failed, error.to_string()))?;
            Some(builder.with_no_client_auth().into())
        } else {
            None
        };

        let user = std::env::var("ROBUST_USER").ok().filter(|user| !user.is_empty());
        let credentials = match (user, Secret::from_environment("ROBUST_PASSWORD")) {
            (Some(user), Some(password)) => {
                Some(Credentials { user, password: password.expose().to_owned() })
            }
            (None, _) | (_, None) => None,
        };
        Ok(Self { protocol, target, encryption, credentials, timeout: cx.api.timeout() })
    }

    /// Returns the resolved address.
    pub(crate) fn server(&self) -> &Target {
        &self.target
    }

    /// Publishes one message and waits for the server's acknowledgement.
    pub(crate) fn publish(&self, subject: &str, payload: &[u8]) -> CliResult {
        if subject.split(['/', '.']).any(is_wildcard) {
            return Err(CliError::usage(format!(
                "invalid subject {subject:?}: wildcards are allowed only in filters"
            )));
        }

        let topic = client_topic(self.protocol, subject, &mqtt_spelling(subject))?;
        let role = Role::Publisher { topic, acknowledged: true };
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

    /// Subscribes and passes each payload to `on_message`, until it returns `false`.
    pub(crate) fn subscribe(
        &self,
        filter: &str,
        on_message: &mut dyn FnMut(&[u8]) -> CliResult<bool>,
    ) -> CliResult {
        let (topic, scope) = parse_filter(filter)?;
        let topic = client_topic(self.protocol, filter, &topic)?;
        if self.protocol == Protocol::Kafka && scope == SubscriptionScope::Subtree {
            return Err(CliError::usage(
                "a Kafka client reads one topic and supports no wildcards",
            )
            .hint(format!(
                "remove the wildcard, or omit --protocol: `robust-ctl tail '{filter}'`"
            )));
        }

        let mut connection = self.open(&Role::Subscriber { topic, scope })?;
        // A subscription can be idle for any time.
        connection.stream.socket().set_read_timeout(None).map_err(|error| self.failed(&error))?;

        // One read can yield several messages. Those after a stop or an error are dropped.
        let mut wants_more = Ok(true);
        while let Ok(true) = wants_more {
            connection.receive(self, &mut |event| {
                if let Event::Message(payload) = event
                    && matches!(wants_more, Ok(true))
                {
                    wants_more = on_message(payload);
                }
            })?;
        }
        wants_more.map(|_| ())
    }

    /// Connects, and waits until the client is ready for its role.
    fn open(&self, role: &Role) -> CliResult<ProtocolClient> {
        let socket = TcpStream::connect_timeout(&self.target.address, self.timeout)
            .map_err(|error| self.failed(&error))?;
        socket.set_read_timeout(Some(self.timeout)).map_err(|error| self.failed(&error))?;
        let stream = Stream::new(socket, &self.target, &self.encryption)
            .map_err(|error| CliError::new(ErrorClass::Failed, error.to_string()))?;

        let mut client =
            standalone(self.protocol, self.credentials.as_ref(), role, std::process::id());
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
        let text = format!("connection to {} failed: {error}", self.target);
        CliError::new(ErrorClass::Unreachable, text).hint(if is_certificate_error(error) {
            "use --ca to trust the server's CA certificate"
        } else {
            "use --address to select the listener: tls://HOST:PORT, or tcp://HOST:PORT \
                 without TLS"
        })
    }
}

/// Converts a subject in either spelling to the MQTT spelling, as the server reads it.
pub(crate) fn mqtt_spelling(subject: &str) -> String {
    if subject.contains('/') { subject.to_owned() } else { subject.replace('.', "/") }
}

fn is_wildcard(level: &str) -> bool {
    matches!(level, "+" | "#" | "*" | ">" | "**")
}

/// Converts a topic in the MQTT spelling of the admin API to the `/`-separated form that the client
/// of `protocol` takes. `given` is the text that the user wrote.
fn client_topic(protocol: Protocol, given: &str, topic: &str) -> CliResult<String> {
    let topic = topic.replace("%2E", ".").replace("%2A", "*").replace("%3E", ">");
    // Any other escape sequence depends on the spelling and the protocol.
    let is_verbatim = protocol == Protocol::Mqtt && given.contains('/') && !topic.contains("%25");
    if topic.contains('%') && !is_verbatim {
        return Err(CliError::usage(format!(
            "the escape sequence in {given} is not supported with --protocol"
        ))
        .hint("omit --protocol"));
    }

    let convert = |level: &str| match (protocol, level) {
        (Protocol::Mqtt, _) => level.to_owned(),
        (Protocol::Nats, "*") => "%2A".to_owned(),
        (Protocol::Nats, ">") => "%3E".to_owned(),
        (Protocol::Nats | Protocol::Amqp, _) => level.replace('.', "%2E"),
        (Protocol::Kafka, _) => level.replace('.', "_x2E"),
    };
    Ok(topic.split('/').map(convert).collect::<Vec<_>>().join("/"))
}

/// Splits a filter in MQTT or NATS spelling into a `/`-separated topic and a scope.
///
/// The protocol clients support only a trailing multi-level wildcard.
fn parse_filter(filter: &str) -> CliResult<(String, SubscriptionScope)> {
    let (separator, suffix) = if filter.contains('/') { ('/', "/#") } else { ('.', ".>") };
    let (topic, scope) = match filter.strip_suffix(suffix) {
        Some(topic) => (topic, SubscriptionScope::Subtree),
        None => (filter, SubscriptionScope::Exact),
    };
    if topic.contains(['+', '#']) || topic.split(separator).any(is_wildcard) {
        return Err(CliError::usage(format!("filter {filter} is not supported with --protocol"))
            .hint("use a topic, a prefix such as factory/# or factory.>, or omit --protocol"));
    }
    Ok((topic.replace(separator, "/"), scope))
}

impl ProtocolClient {
    fn send(&mut self, endpoint: &Endpoint, out: &[u8]) -> CliResult {
        self.stream.write_all(out).map_err(|error| endpoint.failed(&error))
    }

    /// Reads from the socket once, reports the events to `sink` and sends any responses.
    fn receive(&mut self, endpoint: &Endpoint, sink: &mut dyn FnMut(Event<'_>)) -> CliResult {
        let mut chunk = [0; 16 * 1024];
        match self.stream.read(&mut chunk) {
            Ok(0) => return Err(endpoint.failed(&io::Error::other("closed by the server"))),
            Ok(length) => self.input.extend_from_slice(&chunk[..length]),
            Err(error) => return Err(endpoint.failed(&error)),
        }

        let mut out = BytesMut::new();
        let result = self.client.receive(&mut self.input, &mut out, sink);
        result.map_err(|error| CliError::new(ErrorClass::Failed, error.to_string()))?;
        self.send(endpoint, &out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_accepts_mqtt_and_nats_spelling() {
        for (filter, topic, scope) in [
            ("a/b", "a/b", SubscriptionScope::Exact),
            ("a.b", "a/b", SubscriptionScope::Exact),
            ("a/b/#", "a/b", SubscriptionScope::Subtree),
            ("a.b.>", "a/b", SubscriptionScope::Subtree),
            ("a/v1.2/#", "a/v1.2", SubscriptionScope::Subtree),
        ] {
            assert_eq!(parse_filter(filter), Ok((topic.to_owned(), scope)), "{filter}");
        }
    }

    #[test]
    fn unsupported_filter_is_rejected_with_valid_spellings() {
        for filter in ["a/+/b", "a.*.b", "a/>", "a.#", "#", ">"] {
            let text = parse_filter(filter).unwrap_err().to_text();
            assert!(text.contains("factory/# or factory.>"), "{filter}: {text}");
        }
    }
}
