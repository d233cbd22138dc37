//! Listener settings: addresses, transports, proxies and WebSocket.

use std::fmt;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::path::PathBuf;

use driver::PortLimit;
use security::IpNet;

use super::protocols;
use crate::load::LoadedConfig;
use crate::schema::section;
use crate::value::list_value;
use crate::{Addresses, Config, ConfigError, ProtocolSection};

/// The transport that carries a protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// TCP or a Unix socket, without encryption.
    Plain,
    /// TLS.
    Tls,
    /// WebSocket.
    WebSocket,
    /// WebSocket over TLS.
    WebSocketTls,
    /// QUIC.
    Quic,
}

impl Transport {
    /// All transports, in the order of the reference page.
    pub const ALL: [Self; 5] =
        [Self::Plain, Self::Tls, Self::WebSocket, Self::WebSocketTls, Self::Quic];

    /// Returns the name of the listener key in a protocol's section.
    pub fn key(self) -> &'static str {
        match self {
            Self::Plain => "listen",
            Self::Tls => "tls_listen",
            Self::WebSocket => "websocket_listen",
            Self::WebSocketTls => "websocket_tls_listen",
            Self::Quic => "quic_listen",
        }
    }

    /// Returns the description of the listener key.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Plain => {
                "Addresses at which clients of this protocol connect without encryption. \
                     Port 0 selects a free port. An empty list disables this listener."
            }
            Self::Tls => "Addresses for TLS connections, with the certificates of `[tls]`.",
            Self::WebSocket => "Addresses for WebSocket connections.",
            Self::WebSocketTls => "Addresses for WebSocket connections over TLS.",
            Self::Quic => "UDP addresses for QUIC connections, with the certificates of `[tls]`.",
        }
    }

    /// Returns `true` if the transport is encrypted.
    pub fn is_encrypted(self) -> bool {
        matches!(self, Self::Tls | Self::WebSocketTls | Self::Quic)
    }

    /// Returns `true` for QUIC, which uses a UDP socket.
    pub fn is_quic(self) -> bool {
        matches!(self, Self::Quic)
    }

    /// Returns `true` for WebSocket, with or without TLS.
    pub fn is_websocket(self) -> bool {
        matches!(self, Self::WebSocket | Self::WebSocketTls)
    }

    /// Returns `true` if the protocol supports this transport.
    pub(crate) fn is_supported_by(self, section: &ProtocolSection) -> bool {
        match self {
            Self::Plain | Self::Tls => true,
            Self::WebSocket | Self::WebSocketTls => section.websocket,
            Self::Quic => section.quic,
        }
    }
}

/// Formats the suffix of the `listening` log line.
impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "",
            Self::Tls => " over TLS",
            Self::WebSocket => " over WebSocket",
            Self::WebSocketTls => " over WebSocket and TLS",
            Self::Quic => " over QUIC",
        })
    }
}

/// The listen addresses of one protocol, indexed by [`Transport`].
#[derive(Clone, Debug, Default)]
pub struct Listeners([Endpoints; Transport::ALL.len()]);

impl Index<Transport> for Listeners {
    type Output = Endpoints;

    fn index(&self, transport: Transport) -> &Endpoints {
        &self.0[transport as usize]
    }
}

impl IndexMut<Transport> for Listeners {
    fn index_mut(&mut self, transport: Transport) -> &mut Endpoints {
        &mut self.0[transport as usize]
    }
}

/// A listen address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// An IP address and port.
    Ip(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl Endpoint {
    /// Returns `true` if only local clients can reach the address.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Ip(address) => address.ip().is_loopback(),
            Self::Unix(_) => true,
        }
    }

    /// Returns the port, which is 0 for a Unix socket.
    pub(crate) fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Unix(_) => 0,
        }
    }

    fn read(text: &str) -> Option<Self> {
        match text.strip_prefix(UNIX) {
            Some("") => None,
            Some(path) => Some(Self::Unix(path.into())),
            None => text.parse().ok().map(Self::Ip),
        }
    }
}

const UNIX: &str = "unix:";

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "{UNIX}{}", path.display()),
        }
    }
}

/// A list of listen addresses. An empty list disables the listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints(pub Vec<Endpoint>);

impl From<Addresses> for Endpoints {
    fn from(Addresses(addresses): Addresses) -> Self {
        Self(addresses.into_iter().map(Endpoint::Ip).collect())
    }
}

list_value!(
    Endpoints,
    "a list of IP addresses with ports, or paths of Unix sockets, such as [\"127.0.0.1:1234\", \
     \"[::1]:1234\", \"unix:/run/robust/here.sock\"]",
    Endpoint::read,
    Endpoint::to_string
);

/// A list of IP networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(pub Vec<IpNet>);

list_value!(Networks, "a list of addresses or networks such as [\"10.0.0.5\", \"192.168.0.0/16\"]");

/// A list of ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports(pub Vec<u16>);

list_value!(Ports, "a list of ports such as [\"1883\", \"8883\"]");

/// Connection limits of specific ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortLimits(pub Vec<PortLimit>);

list_value!(PortLimits, "a list of ports with limits such as [\"1883=10000\", \"8883=500\"]");

section! {
    /// The keys of `[node]` for proxies and WebSocket.
    pub struct TransportConfig in "node" at Config.transport {
        /// Proxies and load balancers that are trusted to report the client's address, in the PROXY
        /// protocol header on `proxy_protocol_ports` and in `X-Forwarded-For` over HTTP and
        /// WebSocket. Bans, grants, the login throttle and logs then use the reported address.
        pub trusted_proxies: Networks = Networks::default(),
        /// Ports on which each connection from `trusted_proxies` starts with a PROXY
        /// protocol header (version 1 or 2), before TLS. The header is not accepted from other
        /// peers.
        pub proxy_protocol_ports: Ports = Ports::default(),
        /// Origins from which browsers may open a WebSocket, such as `https://app.example`. With an
        /// empty list, pages of all origins can connect, but those that are not on `localhost` must
        /// authenticate. `*` allows all origins, also without credentials.
        pub websocket_origins: Vec<String> = Vec::new(),
    }
}

/// The addresses at which one protocol listens over one transport.
#[derive(Clone, Copy, Debug)]
pub struct ProtocolListener<'a> {
    /// The index of the protocol in the registry.
    pub protocol: usize,
    /// The transport.
    pub transport: Transport,
    /// The addresses, which are empty if the listener is disabled.
    pub endpoints: &'a Endpoints,
}

impl Config {
    /// Returns the listener of each protocol and transport.
    pub fn listeners(&self) -> impl Iterator<Item = ProtocolListener<'_>> {
        self.listen.iter().enumerate().flat_map(|(protocol, listeners)| {
            Transport::ALL.into_iter().map(move |transport| ProtocolListener {
                protocol,
                transport,
                endpoints: &listeners[transport],
            })
        })
    }
}

impl LoadedConfig {
    /// Validates the proxy and WebSocket settings.
    pub(crate) fn check_transport(&self) -> Result<(), ConfigError> {
        let transport = &self.config.transport;
        if !transport.proxy_protocol_ports.0.is_empty() && transport.trusted_proxies.0.is_empty() {
            let message = "requires node.trusted_proxies; list the addresses of the proxies there";
            return Err(self.invalid("node.proxy_protocol_ports", message));
        }
        let path = &self.config.clients.websocket_path;
        if !path.is_empty() && !path.starts_with('/') {
            let message = format!("expected a path that begins with /, found {path:?}");
            return Err(self.invalid(protocols::WEBSOCKET_PATH, &message));
        }
        Ok(())
    }
}
