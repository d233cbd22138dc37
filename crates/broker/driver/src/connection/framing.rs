//! The methods of a connection that depend on its transport: peer identity and WebSocket framing.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::websocket::ProtocolError;
use broker_api::{Certificate, Close, Outbox};
use bytes::{Bytes, BytesMut};

use crate::connection::Connection;
use crate::transport::close::CloseReason;
use crate::transport::state::{BridgedPeer, HandshakeStage, Outgoing};

impl Connection {
    /// Returns the remaining handshakes, or `None` once the session has started.
    pub(crate) fn handshake_stage(&self) -> Option<HandshakeStage> {
        self.transport.as_ref()?.stage
    }

    /// Returns the client address.
    pub(crate) fn remote(&self) -> Option<SocketAddr> {
        match &self.transport {
            Some(transport) => Some(transport.addrs.remote),
            None => self.socket.peer_addr().ok(),
        }
    }

    /// Returns `true` if the connection uses TLS or QUIC.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
            || self.bridged().is_some_and(|peer| {
                peer.outgoing.as_ref().is_none_or(|outgoing| outgoing.is_encrypted)
            })
    }

    /// Returns the names in the verified client certificate.
    pub(crate) fn certificate(&self) -> Option<Arc<Certificate>> {
        match &self.tls {
            Some(tls) => tls.certificate().map(Arc::new),
            None => self.bridged()?.certificate.clone(),
        }
    }

    /// Returns the first bytes of the first stream, if this connection is an additional QUIC
    /// stream.
    pub(crate) fn first_stream_prefix(&self) -> Option<Bytes> {
        self.bridged()?.first_stream_prefix.clone()
    }

    /// Returns the settings of a connection that the server has made itself.
    pub(crate) fn outgoing(&self) -> Option<&Outgoing> {
        self.bridged()?.outgoing.as_ref()
    }

    fn bridged(&self) -> Option<&BridgedPeer> {
        self.transport.as_ref()?.bridged.as_deref()
    }

    /// Removes WebSocket framing in place, if there is any. Returns the payload length.
    pub(crate) fn unframe(&mut self, bytes: &mut [u8]) -> Result<usize, CloseReason> {
        let Some(transport) = &mut self.transport else { return Ok(bytes.len()) };
        let Some(decoder) = &mut transport.decoder else { return Ok(bytes.len()) };

        let mut pongs = BytesMut::new();
        let read = decoder.read(bytes, &mut pongs);
        transport.close_code = match read {
            Ok(decoded) => decoded.closed,
            Err(error) => Some(error.code),
        };
        if !pongs.is_empty() {
            self.write_buffer.get_or_insert_default().push_copy(&pongs);
        }
        let error =
            |error: ProtocolError| CloseReason::Closed(Close::Violation(error.reason.to_owned()));
        read.map(|read| read.payload).map_err(error)
    }

    /// Returns `true` if the client has closed its WebSocket.
    pub(crate) fn is_closed(&self) -> bool {
        self.transport.as_ref().is_some_and(|transport| transport.close_code.is_some())
    }

    /// Wraps the session's output in one WebSocket message, if the connection uses WebSocket.
    pub(crate) fn frame(&self, out: &mut Outbox) {
        if !out.has_no_frames()
            && self.transport.as_ref().is_some_and(|transport| transport.is_framed())
        {
            let mut head = BytesMut::new();
            crate::websocket::put_head(out.outbound_bytes(), &mut head);
            out.ready().insert(0, head.freeze());
        }
    }

    /// Appends a WebSocket close frame to the pending output, if the connection uses WebSocket.
    pub(crate) fn close_websocket(&mut self, reason: &CloseReason) {
        let Some(transport) = self.transport.as_ref().filter(|transport| transport.is_framed())
        else {
            return;
        };
        if let Some(code) = transport.close_code.or_else(|| close_code(reason)) {
            self.write_buffer.get_or_insert_default().push_copy(&crate::websocket::close(code));
        }
    }
}

/// Returns the WebSocket status code (RFC 6455 §7.4.1) for a close reason, or `None` if the peer
/// can no longer receive it.
fn close_code(reason: &CloseReason) -> Option<u16> {
    Some(match reason {
        CloseReason::Closed(Close::Done | Close::SessionTakenOver) => 1000,
        CloseReason::Closed(Close::Draining) => 1001,
        CloseReason::Closed(Close::Violation(_)) => 1002,
        CloseReason::Closed(Close::Timeout | Close::Rejected(_))
        | CloseReason::Slow
        | CloseReason::Stalled
        | CloseReason::Memory(_) => 1008,
        CloseReason::Panicked => 1011,
        CloseReason::PeerClosed
        | CloseReason::Reset(_)
        | CloseReason::Tls(_)
        | CloseReason::Gone => return None,
    })
}
