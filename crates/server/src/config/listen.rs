//! The ways in to a protocol: where clients connect, and what is spoken below the protocol there.

use std::fmt;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::path::PathBuf;

use driver::PortLimit;
use security::IpNet;
use toml::de::DeValue;

use super::keys::{Key, key};
use super::load::LoadedConfig;
use super::{Addresses, Config, ConfigError, ConfigValue, ProtocolSection};
use crate::protocols;

/// What is spoken below a protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Nothing.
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
    /// All of them, in the order of the reference.
    pub const ALL: [Self; 5] =
        [Self::Plain, Self::Tls, Self::WebSocket, Self::WebSocketTls, Self::Quic];

    /// The key of its addresses in the section of a protocol.
    pub fn key(self) -> &'static str {
        match self {
            Self::Plain => "listen",
            Self::Tls => "tls_listen",
            Self::WebSocket => "websocket_listen",
            Self::WebSocketTls => "websocket_tls_listen",
            Self::Quic => "quic_listen",
        }
    }

    /// What the key is for.
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Plain => {
                "Where clients of this protocol connect. Port 0 = one that is free. Empty = the \
                 protocol is off."
            }
            Self::Tls => "Where they connect over TLS, with the certificates of `[tls]`.",
            Self::WebSocket => "Where they connect over WebSocket.",
            Self::WebSocketTls => "Where they connect over WebSocket and TLS.",
            Self::Quic => {
                "Where they connect over QUIC: ports of UDP, with the certificates of `[tls]`."
            }
        }
    }

    /// Whether what is sent is encrypted.
    pub fn is_encrypted(self) -> bool {
        matches!(self, Self::Tls | Self::WebSocketTls | Self::Quic)
    }

    /// Whether clients come in datagrams.
    pub fn is_quic(self) -> bool {
        matches!(self, Self::Quic)
    }

    /// Whether it goes over WebSocket.
    pub fn is_websocket(self) -> bool {
        matches!(self, Self::WebSocket | Self::WebSocketTls)
    }

    /// Whether there is such a way to a protocol.
    pub(super) fn is_supported_by(self, section: &ProtocolSection) -> bool {
        match self {
            Self::Plain | Self::Tls => true,
            Self::WebSocket | Self::WebSocketTls => section.websocket,
            Self::Quic => section.quic,
        }
    }
}

/// How a line of the log says it.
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

/// Where clients of one protocol connect, by [`Way`].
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

/// Somewhere to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// An address with its port.
    Ip(SocketAddr),
    /// A socket in the file system.
    Unix(PathBuf),
}

impl Endpoint {
    /// Whether only this machine reaches it.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Ip(address) => address.ip().is_loopback(),
            Self::Unix(_) => true,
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

/// Where to listen; none = off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints(pub Vec<Endpoint>);

impl From<Addresses> for Endpoints {
    fn from(Addresses(addresses): Addresses) -> Self {
        Self(addresses.into_iter().map(Endpoint::Ip).collect())
    }
}

/// Lists whose items are read from text and written back.
macro_rules! list {
    ($kind:ty, $expected:literal, $read:expr) => {
        impl ConfigValue for $kind {
            const EXPECTED: &'static str = $expected;

            fn from_text(text: &str) -> Option<Self> {
                Vec::from_text(text)?.iter().map($read).collect::<Option<_>>().map(Self)
            }

            fn from_toml(value: &DeValue<'_>) -> Option<Self> {
                Vec::from_toml(value)?.iter().map($read).collect::<Option<_>>().map(Self)
            }

            fn to_toml(&self) -> String {
                self.0.iter().map(ToString::to_string).collect::<Vec<_>>().to_toml()
            }
        }
    };
}

list!(
    Endpoints,
    "a list of IP addresses with ports, or paths of Unix sockets, such as [\"127.0.0.1:1234\", \
     \"[::1]:1234\", \"unix:/run/robust/here.sock\"]",
    |item: &String| Endpoint::read(item)
);

/// Addresses of whom something is believed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(pub Vec<IpNet>);

list!(
    Networks,
    "a list of addresses or networks such as [\"10.0.0.5\", \"192.168.0.0/16\"]",
    |item: &String| item.parse().ok()
);

/// Ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports(pub Vec<u16>);

list!(Ports, "a list of ports such as [\"1883\", \"8883\"]", |item: &String| item.parse().ok());

/// Ports that take fewer connections than there may be in all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortLimits(pub Vec<PortLimit>);

list!(
    PortLimits,
    "a list of ports with numbers, such as [\"1883=10000\", \"8883=500\"]",
    |item: &String| item.parse().ok()
);

/// What holds for clients that come through something else.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// Proxies that are believed.
    pub trusted_proxies: Networks,
    /// Where they begin with a header.
    pub proxy_protocol_ports: Ports,
    /// Where a WebSocket is asked for, by the protocol that has a path for it.
    pub websocket_path: String,
    /// Pages that may ask for one.
    pub websocket_origins: Vec<String>,
}

impl Default for TransportConfig {
    fn default() -> Self {
        Self {
            trusted_proxies: Networks::default(),
            proxy_protocol_ports: Ports::default(),
            websocket_path: protocols::DEFAULT_WEBSOCKET_PATH.to_owned(),
            websocket_origins: Vec::new(),
        }
    }
}

/// Their keys; the path is in the registry.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        Networks,
        "node",
        "proxies",
        transport.trusted_proxies,
        "Proxies and load balancers that are believed when they say where a client is: in the header \
         of the PROXY protocol at `proxied_ports`, and in `X-Forwarded-For` over WebSocket. Bans, \
         logins and logs go by that address then."
    ),
    key!(
        Config,
        Ports,
        "node",
        "proxied_ports",
        transport.proxy_protocol_ports,
        "Ports of protocols where each connection from `proxies` begins with a header of the PROXY \
         protocol, version 1 or 2, before TLS. Of others none is taken."
    ),
    key!(
        Config,
        Vec<String>,
        "node",
        "websocket_origins",
        transport.websocket_origins,
        "Pages whose scripts may connect over WebSocket, as browsers write their origin: \
         `https://app.example`. Empty = all."
    ),
];

impl Config {
    /// All ways in to protocols: the protocol's place in the registry, and where it listens.
    pub fn listeners(&self) -> impl Iterator<Item = (usize, Transport, &Endpoints)> {
        self.listen.iter().enumerate().flat_map(|(protocol, listeners)| {
            Transport::ALL
                .into_iter()
                .map(move |transport| (protocol, transport, &listeners[transport]))
        })
    }
}

impl LoadedConfig {
    /// Checks that what is said of proxies can be meant.
    pub(super) fn check_transport(&self) -> Result<(), ConfigError> {
        let transport = &self.config.transport;
        if !transport.proxy_protocol_ports.0.is_empty() && transport.trusted_proxies.0.is_empty() {
            let message = "it needs node.proxies, from where such connections come";
            return Err(self.invalid("node.proxied_ports", message));
        }
        let path = &transport.websocket_path;
        if !path.is_empty() && !path.starts_with('/') {
            let message = format!("expected a path that begins with /, found {path:?}");
            return Err(self.invalid(protocols::WEBSOCKET_PATH, &message));
        }
        Ok(())
    }
}
