//! What a client comes through before its session, besides TLS: a proxy that says where it is, a
//! WebSocket.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use protocol::{Certificate, Close, Outbox};
use websocket::{FrameDecoder, ProtocolError};

use super::acceptor::ListenerInfo;
use super::connection::Connection;
use super::feed::CloseReason;

/// How long it may take until the session begins.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Kept of connections whose socket does not say everything, and of those over WebSocket.
#[derive(Debug)]
pub(super) struct TransportState {
    /// Where the client is.
    pub(super) addrs: SocketAddrs,
    /// Who carries its bytes here, if somebody does, says this of the client.
    bridged: Option<Box<BridgedPeer>>,
    /// What the session waits for, until it begins.
    pub(super) stage: Option<HandshakeStage>,
    /// Its WebSocket, once it stands.
    decoder: Option<FrameDecoder>,
    /// The WebSocket is over: the status code that says so is owed.
    close_code: Option<u16>,
}

/// The two ends of a connection as the client sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketAddrs {
    /// The client.
    pub(super) remote: SocketAddr,
    /// What it connected to.
    pub(super) local: SocketAddr,
}

impl SocketAddrs {
    /// Those of a socket; in the file system all clients are on this machine.
    pub(super) fn of(
        socket: &mio::net::TcpStream,
        bridged: Option<&BridgedPeer>,
    ) -> std::io::Result<Self> {
        if let Some(BridgedPeer { remote, local, .. }) = bridged {
            return Ok(Self { remote: *remote, local: *local });
        }
        match (socket.peer_addr(), socket.local_addr()) {
            (Ok(remote), Ok(local)) => Ok(Self { remote, local }),
            _ if socket2::SockRef::from(socket).local_addr()?.is_unix() => {
                let here = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
                Ok(Self { remote: here, local: here })
            }
            (Err(error), _) | (_, Err(error)) => Err(error),
        }
    }
}

/// What is known of a client that came over an encrypted connection of somebody else's.
#[derive(Clone, Debug)]
pub struct BridgedPeer {
    /// Where the client is.
    pub remote: SocketAddr,
    /// What it connected to.
    pub local: SocketAddr,
    /// The names in the certificate that it proved to own.
    pub certificate: Option<Arc<Certificate>>,
    /// What the first stream of its connection began with, if this is a further one.
    pub first_stream_prefix: Option<Bytes>,
}

/// What must come before a session begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandshakeStage {
    /// Where the connection came in.
    pub(super) listener: ListenerInfo,
    /// A header of the PROXY protocol comes first.
    pub(super) expects_proxy_header: bool,
    /// When it is too late.
    pub(super) deadline: Instant,
}

impl TransportState {
    /// For a connection that came in there, from a proxy that is believed or not; `None` if its session
    /// begins at once and its socket says where it is.
    pub(super) fn new(
        listener: ListenerInfo,
        addrs: SocketAddrs,
        bridged: Option<Box<BridgedPeer>>,
        trusted: bool,
        now: Instant,
    ) -> Option<Box<Self>> {
        let expects_proxy_header = listener.proxied && trusted;
        let has_handshake = expects_proxy_header || listener.websocket;
        let stage = has_handshake.then(|| HandshakeStage {
            listener,
            expects_proxy_header,
            deadline: now + HANDSHAKE_TIMEOUT,
        });
        // Only one in the file system has no port.
        (has_handshake || bridged.is_some() || addrs.local.port() == 0)
            .then(|| Box::new(Self { addrs, bridged, stage, decoder: None, close_code: None }))
    }

    /// The WebSocket stands.
    pub(super) fn upgrade(&mut self) {
        self.decoder = Some(FrameDecoder::default());
    }

    /// Whether bytes go in frames.
    pub(super) fn is_framed(&self) -> bool {
        self.decoder.is_some()
    }
}

impl Connection {
    /// Whether its session has not begun.
    pub(super) fn handshake_stage(&self) -> Option<HandshakeStage> {
        self.transport.as_ref()?.stage
    }

    /// Where the client is.
    pub(super) fn remote(&self) -> Option<SocketAddr> {
        match &self.transport {
            Some(transport) => Some(transport.addrs.remote),
            None => self.socket.peer_addr().ok(),
        }
    }

    /// Whether nobody on the way can read what is sent.
    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some() || self.bridged().is_some()
    }

    /// The names in the certificate that the client proved to own.
    pub(super) fn certificate(&self) -> Option<Arc<Certificate>> {
        match &self.tls {
            Some(tls) => tls.certificate().map(Arc::new),
            None => self.bridged()?.certificate.clone(),
        }
    }

    /// What the first stream of its connection began with, if it is a further one.
    pub(super) fn first_stream_prefix(&self) -> Option<Bytes> {
        self.bridged()?.first_stream_prefix.clone()
    }

    fn bridged(&self) -> Option<&BridgedPeer> {
        self.transport.as_ref()?.bridged.as_deref()
    }

    /// Takes what came out of its frames, if it is in any; how much it is.
    pub(super) fn unframe(&mut self, bytes: &mut [u8]) -> Result<usize, CloseReason> {
        let Some(transport) = &mut self.transport else { return Ok(bytes.len()) };
        let Some(decoder) = &mut transport.decoder else { return Ok(bytes.len()) };
        let mut pongs = BytesMut::new();
        let read = decoder.read(bytes, &mut pongs);
        transport.close_code = read.map_or_else(|error| Some(error.code), |read| read.closed);
        if !pongs.is_empty() {
            self.write_buffer.get_or_insert_default().push_copy(&pongs);
        }
        let error =
            |error: ProtocolError| CloseReason::Closed(Close::Violation(error.reason.to_owned()));
        read.map(|read| read.payload).map_err(error)
    }

    /// Whether the client closed its WebSocket: nothing more comes.
    pub(super) fn is_closed(&self) -> bool {
        self.transport.as_ref().is_some_and(|transport| transport.close_code.is_some())
    }

    /// Puts what is to be sent into a frame, if it goes in frames: as one message.
    pub(super) fn frame(&self, out: &mut Outbox) {
        if !out.has_no_frames()
            && self.transport.as_ref().is_some_and(|transport| transport.is_framed())
        {
            let mut head = BytesMut::new();
            websocket::put_head(out.outbound_bytes(), &mut head);
            out.ready().insert(0, head.freeze());
        }
    }

    /// Closes its WebSocket, if there is one, behind all that was written.
    pub(super) fn close_websocket(&mut self, reason: &CloseReason) {
        let Some(transport) = self.transport.as_ref().filter(|transport| transport.is_framed())
        else {
            return;
        };
        if let Some(code) = transport.close_code.or_else(|| close_code(reason)) {
            self.write_buffer.get_or_insert_default().push_copy(&websocket::close(code));
        }
    }
}

/// The status code that says why a WebSocket is closed, unless nobody is there to hear it.
fn close_code(reason: &CloseReason) -> Option<u16> {
    Some(match reason {
        CloseReason::Closed(Close::Done | Close::SessionTakenOver) => 1000,
        CloseReason::Closed(Close::Draining) => 1001,
        CloseReason::Closed(Close::Violation(_)) => 1002,
        CloseReason::Closed(Close::Timeout | Close::Rejected(_)) | CloseReason::Slow => 1008,
        CloseReason::Panicked => 1011,
        CloseReason::PeerClosed
        | CloseReason::Reset(_)
        | CloseReason::Tls(_)
        | CloseReason::Gone => return None,
    })
}

/// The client for whom proxies say that they ask, the nearest one last: the first from the end that is
/// no proxy that is believed. What stands before it, anybody may have written.
pub(super) fn forwarded_client(
    names: &[String],
    trusted: impl Fn(IpAddr) -> bool,
) -> Option<SocketAddr> {
    let mut found = None;
    for name in names.iter().rev() {
        let address = name.parse().or_else(|_| {
            let name = name.trim_start_matches('[').trim_end_matches(']');
            name.parse().map(|address| SocketAddr::new(address, 0))
        });
        let Ok(address) = address else { break };
        found = Some(address);
        if !trusted(address.ip()) {
            break;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_believed_and_nobody_before_it() {
        let behind = |names: &[&str]| {
            let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
            let found = forwarded_client(&names, |address| address.to_string().starts_with("10."));
            found.map(|address| address.to_string())
        };
        assert_eq!(behind(&["1.1.1.1", "203.0.113.7", "10.0.0.1"]).unwrap(), "203.0.113.7:0");
        assert_eq!(behind(&["203.0.113.7:9000"]).unwrap(), "203.0.113.7:9000");
        assert_eq!(behind(&["[2001:db8::1]"]).unwrap(), "[2001:db8::1]:0");
        assert_eq!(behind(&["unknown", "10.0.0.1"]).unwrap(), "10.0.0.1:0");
        assert_eq!(behind(&["unknown"]), None);
    }
}
