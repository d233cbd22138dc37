//! Transport state other than TLS: the PROXY protocol, WebSocket, and bridged QUIC streams.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::websocket::FrameDecoder;
use broker_api::{Certificate, Now, Peer, Session};
use bytes::Bytes;
use security::Identity;

use crate::transport::listener::ListenerInfo;
use crate::transport::socket::Socket;

/// Maximum time from the accept to the start of the session.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The transport state of a WebSocket connection, or of a connection whose socket does not reveal
/// the client address.
#[derive(Debug)]
pub(crate) struct TransportState {
    /// The addresses as the client sees them.
    pub(crate) addrs: SocketAddrs,
    /// The real peer of a bridged connection.
    pub(crate) bridged: Option<Box<BridgedPeer>>,
    /// The handshakes that remain before the session starts.
    pub(crate) stage: Option<HandshakeStage>,
    /// The WebSocket frame decoder, present after the upgrade.
    pub(crate) decoder: Option<FrameDecoder>,
    /// The status code to send in the close frame, set once the WebSocket is closing.
    pub(crate) close_code: Option<u16>,
}

/// The two addresses of a connection, as the client sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SocketAddrs {
    /// The client address.
    pub(crate) remote: SocketAddr,
    /// The address that the client connected to.
    pub(crate) local: SocketAddr,
}

impl SocketAddrs {
    /// Returns the addresses of a socket. Clients of a Unix socket are reported as loopback.
    pub(crate) fn of(socket: &Socket, bridged: Option<&BridgedPeer>) -> std::io::Result<Self> {
        if let Some(BridgedPeer { remote, local, .. }) = bridged {
            return Ok(Self { remote: *remote, local: *local });
        }
        match (socket.peer_addr(), socket.local_addr()) {
            (Ok(remote), Ok(local)) => Ok(Self { remote, local }),
            _ if socket.is_unix()? => {
                let here = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
                Ok(Self { remote: here, local: here })
            }
            (Err(error), _) | (_, Err(error)) => Err(error),
        }
    }
}

/// The peer of a connection that was set up outside the driver, such as a QUIC stream.
#[derive(Clone, Debug)]
pub struct BridgedPeer {
    /// The client address.
    pub remote: SocketAddr,
    /// The address that the client connected to.
    pub local: SocketAddr,
    /// The names in the verified client certificate.
    pub certificate: Option<Arc<Certificate>>,
    /// For an additional stream, the first bytes of the connection's first stream.
    pub first_stream_prefix: Option<Bytes>,
    /// Set if the server has made the connection itself.
    pub outgoing: Option<Outgoing>,
}

/// A connection that the server has made to another server.
#[derive(Clone)]
pub struct Outgoing {
    /// The identity with which the session's requests are authorized.
    pub identity: Identity,
    /// Whether the transport is encrypted.
    pub is_encrypted: bool,
    /// Creates the session. It is dropped without a call if the connection is not admitted.
    pub open: Arc<dyn Fn(Now, Peer) -> Box<dyn Session> + Send + Sync>,
}

impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("user", &self.identity.user).finish_non_exhaustive()
    }
}

/// The handshakes that must complete before a session starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandshakeStage {
    /// The attributes of the listener.
    pub(crate) listener: ListenerInfo,
    /// Whether a PROXY protocol header is still expected.
    pub(crate) expects_proxy_header: bool,
    /// Whether the first byte must still show if the client starts TLS.
    pub(crate) detects_tls: bool,
    /// The time at which the handshakes time out.
    pub(crate) deadline: Instant,
}

impl TransportState {
    /// Creates the state of a new connection; `trusted` is `true` if the peer is a trusted proxy.
    /// Returns `None` for a direct TCP connection, which needs no such state.
    pub(crate) fn new(
        listener: ListenerInfo,
        addrs: SocketAddrs,
        bridged: Option<Box<BridgedPeer>>,
        trusted: bool,
        detects_tls: bool,
        now: Instant,
    ) -> Option<Box<Self>> {
        let expects_proxy_header = listener.proxied && trusted;
        let has_handshake = expects_proxy_header || listener.websocket || detects_tls;
        let stage = has_handshake.then(|| HandshakeStage {
            listener,
            expects_proxy_header,
            detects_tls,
            deadline: now + HANDSHAKE_TIMEOUT,
        });

        let is_unix_socket = addrs.local.port() == 0;
        if !has_handshake && bridged.is_none() && !is_unix_socket {
            return None;
        }
        Some(Box::new(Self { addrs, bridged, stage, decoder: None, close_code: None }))
    }

    /// Records that the WebSocket upgrade is complete.
    pub(crate) fn upgrade(&mut self) {
        self.decoder = Some(FrameDecoder::default());
    }

    /// Returns `true` if data is carried in WebSocket frames.
    pub(crate) fn is_framed(&self) -> bool {
        self.decoder.is_some()
    }
}

/// Returns the client address from the lines of `X-Forwarded-For`, in which the nearest proxy is
/// last. The result is the last entry that is not a trusted proxy, because earlier entries can be
/// forged. The lines are bytes, so that invalid text from a client cannot hide what a proxy appends.
pub fn forwarded_client<'a>(
    lines: impl DoubleEndedIterator<Item = &'a [u8]>,
    trusted: impl Fn(IpAddr) -> bool,
) -> Option<SocketAddr> {
    let mut client = None;
    for entry in lines.flat_map(|line| line.split(|byte| *byte == b',')).rev() {
        let name = str::from_utf8(entry).unwrap_or_default().trim();
        let address = name.parse().or_else(|_| {
            let name = name.trim_start_matches('[').trim_end_matches(']');
            name.parse().map(|address| SocketAddr::new(address, 0))
        });
        let Ok(address) = address else { break };
        client = Some(address);
        if !trusted(address.ip()) {
            break;
        }
    }
    client
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_client_is_the_last_untrusted_address() {
        let behind = |names: &[&str]| {
            let lines = names.iter().map(|name| name.as_bytes());
            let found = forwarded_client(lines, |address| address.to_string().starts_with("10."));
            found.map(|address| address.to_string())
        };
        assert_eq!(behind(&["1.1.1.1, 203.0.113.7", "10.0.0.1"]).unwrap(), "203.0.113.7:0");
        assert_eq!(behind(&["203.0.113.7:9000"]).unwrap(), "203.0.113.7:9000");
        assert_eq!(behind(&["[2001:db8::1]"]).unwrap(), "[2001:db8::1]:0");
        assert_eq!(behind(&["unknown", "10.0.0.1"]).unwrap(), "10.0.0.1:0");
        assert_eq!(behind(&["unknown"]), None);
    }

    #[test]
    fn forwarded_client_is_found_after_invalid_text() {
        let found = forwarded_client([&b"\xff, 203.0.113.7"[..]].into_iter(), |_| false);
        assert_eq!(found.unwrap().to_string(), "203.0.113.7:0");
    }
}
