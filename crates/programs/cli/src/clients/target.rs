//! The protocols and the address that a client connects to.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use clap::ValueEnum;

use super::error::ClientError;

/// A messaging protocol.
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
    /// Returns the name used on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Nats => "nats",
            Self::Kafka => "kafka",
            Self::Amqp => "amqp",
        }
    }

    /// Returns the default port. NATS has no standard TLS port, so RobustMQ's is used.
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

/// A server address and the protocol that it serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) protocol: Protocol,
    pub(crate) address: SocketAddr,
    /// The host name before resolution, which is verified against the server's certificate.
    pub(crate) host: Arc<str>,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.host, self.address)
    }
}

impl Target {
    /// Resolves `host:port`. Without a port, the protocol's default port is used.
    pub(crate) fn resolve(
        protocol: Protocol,
        address: &str,
        is_encrypted: bool,
    ) -> Result<Self, ClientError> {
        let with_port =
            address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = with_port.unwrap_or_else(|| (address, protocol.port(is_encrypted)));
        let host = host.trim_matches(['[', ']']);

        let resolved = (host, port).to_socket_addrs();
        let resolved = resolved.map_err(ClientError::io(format!("failed to resolve {address}")))?;
        // Prefer IPv4, which most servers listen on, but accept IPv6.
        let first = resolved.min_by_key(SocketAddr::is_ipv6);
        let no_address =
            || ClientError::Config(format!("{address} did not resolve to any address"));
        Ok(Self { protocol, address: first.ok_or_else(no_address)?, host: host.into() })
    }
}
