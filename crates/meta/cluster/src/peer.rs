//! A connection to another node, on which the handshake and the control messages are exchanged.
//!
//! A server connects with TLS. A simulation provides a [`Network`] that carries whole frames.

use std::io;
use std::sync::Arc;

use consensus::{BoxFuture, Connection};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use wire::Wire;

use crate::metrics::Counters;
use crate::socket::Socket;
use crate::stream::PeerStream;
use crate::tls::SERVER_NAME;
use crate::traffic::Traffic;

/// Opens the connections of a node that [`crate::Node::start_on`] has started.
pub trait Network: Send + Sync {
    /// Connects to the node at an address, which gets the other end in [`crate::Node::accept`].
    /// The kind of the error is `ConnectionRefused` only if that node is not running.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>>;
}

/// The means to open connections.
#[derive(Clone)]
pub(crate) enum Connector {
    Tls(TlsConnector),
    Frames(Arc<dyn Network>),
}

impl Connector {
    pub(crate) async fn connect(&self, address: &str) -> io::Result<Peer> {
        match self {
            Self::Tls(tls) => {
                let socket = Socket::new(TcpStream::connect(address).await?)?;
                let server_name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
                Ok(PeerStream::new(tls.connect(server_name, socket).await?).into())
            }
            Self::Frames(network) => Ok(network.connect(address).await?.into()),
        }
    }
}

enum Carrier {
    Tls(Box<PeerStream>),
    Frames(Connection),
}

/// A connection to another node.
pub(crate) struct Peer {
    carrier: Carrier,
    /// The name of that node. It is empty until the handshake is complete.
    pub(crate) name: String,
}

impl From<PeerStream> for Peer {
    fn from(stream: PeerStream) -> Self {
        Self { carrier: Carrier::Tls(Box::new(stream)), name: String::new() }
    }
}

impl From<Connection> for Peer {
    fn from(connection: Connection) -> Self {
        Self { carrier: Carrier::Frames(connection), name: String::new() }
    }
}

impl Peer {
    pub(crate) async fn send(&mut self, message: &(impl Wire + Sync)) -> io::Result<()> {
        let frame = wire::encode(message);
        match &mut self.carrier {
            Carrier::Tls(stream) => stream.send_frame(frame).await,
            Carrier::Frames(connection) => connection.sender.send(frame).await,
        }
    }

    pub(crate) async fn receive<T: Wire>(&mut self) -> io::Result<T> {
        let frame = match &mut self.carrier {
            Carrier::Tls(stream) => stream.receive_frame().await?,
            Carrier::Frames(connection) => connection.receiver.receive().await?,
        };
        wire::decode(&frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Sends a message and returns the answer. After an error, the connection must be dropped.
    pub(crate) async fn call<T: Wire>(&mut self, message: &(impl Wire + Sync)) -> io::Result<T> {
        self.send(message).await?;
        self.receive().await
    }

    /// Counts the sent bytes as traffic to another zone. A connection of a [`Network`] has no socket.
    pub(crate) fn count_as(&mut self, traffic: Traffic, counters: &Counters) {
        if let Carrier::Tls(stream) = &mut self.carrier {
            stream.count_into(counters.cross_zone_bytes.counter(traffic));
        }
    }

    pub(crate) fn into_raft_connection(self, counters: &Arc<Counters>) -> Connection {
        match self.carrier {
            Carrier::Tls(stream) => stream.into_raft_connection(counters),
            Carrier::Frames(connection) => connection,
        }
    }

    /// Returns the stream of bytes for a handler. A connection of a [`Network`] has none.
    pub(crate) fn into_stream(self) -> io::Result<PeerStream> {
        match self.carrier {
            Carrier::Tls(mut stream) => {
                stream.peer_name = self.name;
                Ok(*stream)
            }
            Carrier::Frames(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}
