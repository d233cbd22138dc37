//! One connection as its worker keeps it: small while idle.

use std::fmt;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use mio::net::TcpStream;
use protocol::{Delivery, Notice, Reply, RequestId, Session};

use super::Admission;
use super::deadlines::Tick;
use super::feed::CloseReason;
use super::passage::TransportState;
use super::tls::{ReadOutcome, Tls, TlsBuffers, TlsReadError};
use super::unsent::{WriteBuffer, is_flushed};

/// A socket and its session.
pub(super) struct Connection {
    pub(super) socket: TcpStream,
    /// What encrypts it, if anything does.
    pub(super) tls: Option<Box<Tls>>,
    /// What else there is between the client and its session.
    pub(super) transport: Option<Box<TransportState>>,
    /// `None` before [`Passage::awaited`] has come, and once the session ended: what is unsent is still
    /// flushed, what comes is thrown away.
    pub(super) session: Option<Box<dyn Session>>,
    /// The protocol's place in the settings.
    pub(super) protocol: u16,
    /// How it counts among the connections.
    pub(super) admission: Admission,
    /// The session has not seen its first input.
    pub(super) opening: bool,
    /// The socket may hold bytes.
    pub(super) readable: bool,
    /// The peer closed its side: read until the end, however short a read is.
    pub(super) hangup: bool,
    /// Nothing can be sent any more: it ends as soon as its bytes are read, or cannot be taken.
    pub(super) broken: bool,
    /// The socket took no more bytes at the last write.
    pub(super) blocked: bool,
    /// The session wants no bytes until another input.
    pub(super) paused: bool,
    /// It has sent so much that the rest has to wait.
    pub(super) throttled: bool,
    /// The session has not said of the bytes in `held` that they are too few.
    pub(super) has_unparsed: bool,
    /// More is unsent than the high mark allows.
    pub(super) above_high_water: bool,
    /// So much is unsent that nothing is read meanwhile.
    pub(super) output_full: bool,
    /// As much waits in the session as it wants.
    pub(super) near_capacity: bool,
    /// The broker knows that one of these holds.
    pub(super) flow_paused: bool,
    /// It is on the worker's list of connections with something to do.
    pub(super) queued: bool,
    /// It gets no live messages any more: it is about to be closed for being slow.
    pub(super) slow: bool,
    /// The session's deadline has passed.
    pub(super) timer_due: bool,
    /// The client has said who it is, and waits for the answer.
    pub(super) authenticating: bool,
    /// Our side of the socket is shut down.
    pub(super) write_closed: bool,
    /// Bytes that the session holds for its peer.
    pub(super) session_bytes: u32,
    /// What it counts for in the budget.
    pub(super) accounted_bytes: u32,
    /// When it was taken in, in seconds since 1970 (UTC).
    pub(super) connected_at_secs: u32,
    /// Bytes read.
    pub(super) received: u64,
    /// Bytes written.
    pub(super) sent: u64,
    /// Requests that wait for their answer.
    pub(super) in_flight: u32,
    /// Bytes read that are no whole packet yet, or wait behind a pause.
    pub(super) buffered: Option<Box<BytesMut>>,
    pub(super) inbox: Option<Box<Inbox>>,
    /// There, if empty, as long as anything waits for the socket.
    pub(super) write_buffer: Option<Box<WriteBuffer>>,
    /// The entry in the worker's deadlines.
    pub(super) armed: Option<Tick>,
}

impl Connection {
    /// A connection that nothing was read of.
    pub(super) fn new(
        socket: TcpStream,
        tls: Option<Box<Tls>>,
        transport: Option<Box<TransportState>>,
        protocol: u16,
    ) -> Self {
        Self {
            socket,
            tls,
            transport,
            session: None,
            protocol,
            admission: Admission::default(),
            opening: true,
            readable: false,
            hangup: false,
            broken: false,
            blocked: false,
            paused: false,
            throttled: false,
            has_unparsed: false,
            above_high_water: false,
            output_full: false,
            near_capacity: false,
            flow_paused: false,
            queued: false,
            slow: false,
            timer_due: false,
            authenticating: false,
            write_closed: false,
            session_bytes: 0,
            accounted_bytes: 0,
            connected_at_secs: 0,
            received: 0,
            sent: 0,
            in_flight: 0,
            buffered: None,
            inbox: None,
            write_buffer: None,
            armed: None,
        }
    }

    /// Whether the session may be given bytes.
    pub(super) fn accepts_input(&self, requests: u32) -> bool {
        !self.paused && !self.throttled && !self.output_full && self.in_flight < requests
    }

    /// When it wants to be woken: for its session, or for a handshake before that is told anything, or to
    /// see whether its peer still takes nothing of what waits for it.
    pub(super) fn deadline(&self, stalled_max: Duration) -> Option<Instant> {
        match (self.handshake_stage(), &self.tls) {
            (Some(stage), _) => Some(stage.deadline),
            (None, Some(tls)) if self.opening => tls.deadline(),
            (None, _) => {
                let since = self.write_buffer.as_ref().and_then(|output| output.stalled_since);
                let own = self.session.as_ref().and_then(|session| session.deadline());
                [since.map(|since| since + stalled_max), own].into_iter().flatten().min()
            }
        }
    }

    /// Reads once, what is encrypted decrypted and without its frames; `None` if nothing came.
    #[inline]
    pub(super) fn read(
        &mut self,
        buffers: &mut TlsBuffers,
        buffer: &mut [u8],
    ) -> Result<Option<ReadOutcome>, CloseReason> {
        if self.is_closed() {
            return Err(CloseReason::PeerClosed);
        }
        let read = match &mut self.tls {
            None => self.socket.read(buffer).map_err(TlsReadError::Socket).map(|count| {
                ReadOutcome { bytes: count, wire: count, drained: count < buffer.len() }
            }),
            Some(tls) => {
                let read = tls.read(&mut self.socket, buffers, buffer);
                if tls.pending_bytes() > 0 {
                    // An answer of the encryption itself.
                    self.write_buffer.get_or_insert_default();
                }
                read
            }
        };
        match read {
            Ok(ReadOutcome { wire: 0, .. }) => Err(CloseReason::PeerClosed),
            Ok(outcome) => {
                let bytes = self.unframe(&mut buffer[..outcome.bytes])?;
                // The next byte of an empty socket makes a new event.
                if outcome.drained && !self.hangup && !self.is_closed() {
                    self.readable = false;
                }
                Ok(Some(ReadOutcome { bytes, ..outcome }))
            }
            Err(TlsReadError::Socket(error)) if error.kind() == io::ErrorKind::WouldBlock => {
                self.readable = false;
                Ok(None)
            }
            Err(TlsReadError::Socket(error)) if error.kind() == io::ErrorKind::Interrupted => {
                Ok(None)
            }
            Err(TlsReadError::Socket(error)) => Err(CloseReason::Reset(error)),
            Err(TlsReadError::Panicked) => Err(CloseReason::Panicked),
            Err(TlsReadError::Peer(error)) => Err(CloseReason::Tls(error.to_string())),
        }
    }

    /// Writes what is unsent and, behind it, that an encrypted connection ends; whether all is gone.
    pub(super) fn finish(&mut self, buffers: &mut TlsBuffers) -> io::Result<bool> {
        let Some(tls) = &mut self.tls else {
            let Some(output) = &mut self.write_buffer else { return Ok(true) };
            return output.write_to(&mut self.socket);
        };
        let output = self.write_buffer.get_or_insert_default();
        if !output.write_to(&mut tls.over(&mut self.socket, buffers))? {
            return Ok(false);
        }
        tls.close();
        let flushed = is_flushed(&mut tls.over(&mut self.socket, buffers));
        // Nobody counts for a connection that has ended.
        buffers.take_written();
        flushed
    }

    /// What it takes in memory, about.
    pub(super) fn memory(&self) -> u32 {
        /// A session, its place in the slab, and what the broker keeps of it.
        const BASE: usize = 1024;
        let tls = self.tls.as_ref().map_or(0, |tls| tls.memory());
        let transport = self.transport.as_ref().map_or(0, |_| size_of::<TransportState>());
        let bytes = BASE
            + tls
            + transport
            + self.buffered.as_ref().map_or(0, |buffered| buffered.capacity())
            + self.backlog();
        u32::try_from(bytes).unwrap_or(u32::MAX)
    }

    /// Bytes that wait for the peer: for its socket, or in the session for its acknowledgements.
    pub(super) fn backlog(&self) -> usize {
        self.pending_bytes() + self.session_bytes as usize
    }

    /// Bytes that the socket has not taken.
    pub(super) fn pending_bytes(&self) -> usize {
        let sealed = || self.tls.as_ref().map_or(0, |tls| tls.pending_bytes());
        self.write_buffer.as_ref().map_or(0, |output| output.len() + sealed())
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// What the broker has for a connection, in order: deliveries in one piece, and between them marks.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    pub(super) deliveries: Vec<Delivery>,
    pub(super) events: Vec<InboxEntry>,
    /// What the deliveries count against the connection's limit.
    pub(super) bytes: usize,
}

/// Something between deliveries: it comes after this many of them.
#[derive(Debug)]
pub(super) struct InboxEntry {
    pub(super) after: usize,
    pub(super) event: InboxEvent,
}

/// What is not a delivery.
#[derive(Debug)]
pub(super) enum InboxEvent {
    Reply(RequestId, Reply),
    Notice(Notice),
}

impl Inbox {
    /// The messages in it: those that were delivered, and those that were pulled one by one.
    pub(super) fn messages(&self) -> impl Iterator<Item = &Delivery> {
        let pulled = self.events.iter().filter_map(|entry| {
            let InboxEvent::Reply(_, Reply::Pulled(Some(pulled))) = &entry.event else {
                return None;
            };
            Some(&pulled.delivery)
        });
        self.deliveries.iter().chain(pulled)
    }

    /// Appends what is not a delivery.
    pub(super) fn push_event(&mut self, event: InboxEvent) {
        self.events.push(InboxEntry { after: self.deliveries.len(), event });
    }

    /// Forgets what is in it and keeps its memory.
    pub(super) fn clear(&mut self) {
        self.deliveries.clear();
        self.events.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_is_small() {
        // The socket's own size is another one where assertions are on.
        let beside_socket = size_of::<Connection>() - size_of::<TcpStream>();
        assert!(beside_socket <= 120, "{beside_socket} bytes");
    }
}
