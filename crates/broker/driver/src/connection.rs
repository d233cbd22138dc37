//! The per-connection state of a worker. An idle connection holds no buffers.

pub(crate) mod deferred;
mod framing;
pub(crate) mod slab;
pub(crate) mod snapshot;
pub(crate) mod timers;
mod traffic;

use std::io::{self, Read};
use std::time::{Duration, Instant};

use broker_api::{
    ClientLabel, Delivery, LoggedClient, Notice, Published, Reply, RequestId, Session,
};
use bytes::BytesMut;

use crate::connection::timers::Tick;
use crate::limits::connections::Admission;
use crate::transport::close::CloseReason;
use crate::transport::socket::Socket;
use crate::transport::state::TransportState;
use crate::transport::tls::{ReadOutcome, Tls, TlsBuffers, TlsReadError};
use crate::transport::write_buffer::{WriteBuffer, is_flushed};

/// A socket and its session.
pub(crate) struct Connection {
    pub(crate) socket: Socket,
    /// The TLS state, if the connection is encrypted.
    pub(crate) tls: Option<Box<Tls>>,
    /// The PROXY, WebSocket or QUIC state, if the connection has any.
    pub(crate) transport: Option<Box<TransportState>>,
    /// `None` until [`TransportState::stage`] completes, and again after the session has ended. In
    /// the latter case pending output is still flushed and input is discarded.
    pub(crate) session: Option<Box<dyn Session>>,
    /// The names of the client in the log.
    pub(crate) label: ClientLabel,
    /// Index of the protocol in the settings.
    pub(crate) protocol: u8,
    /// How the connection counts against the connection limits.
    pub(crate) admission: Admission,
    /// How far the handshakes have come.
    pub(crate) phase: Phase,
    /// The socket may have unread bytes.
    pub(crate) readable: bool,
    /// The peer has closed its side, so a short read does not mean that the socket is drained.
    pub(crate) hangup: bool,
    /// Writing is no longer possible. The connection closes once its input is consumed or blocked.
    pub(crate) broken: bool,
    /// The last write would have blocked.
    pub(crate) blocked: bool,
    /// The session accepts no bytes until it has handled another input.
    pub(crate) paused: bool,
    /// The connection has exceeded its inbound rate limit.
    pub(crate) throttled: bool,
    /// `buffered` may contain complete packets that the session has not parsed yet.
    pub(crate) has_unparsed: bool,
    /// The pending output is above the high-water mark.
    pub(crate) above_high_water: bool,
    /// Whether the pending output keeps the socket from being read.
    pub(crate) output: OutputState,
    /// The session's own send queue is nearly full.
    pub(crate) near_capacity: bool,
    /// The broker has been told to pause deliveries, because of `above_high_water` or
    /// `near_capacity`.
    pub(crate) flow_paused: bool,
    /// The connection is in the worker's ready queue.
    pub(crate) queued: bool,
    /// The connection is about to be closed as a slow consumer and receives no more transient
    /// messages.
    pub(crate) slow: bool,
    /// The session's deadline has passed.
    pub(crate) timer_due: bool,
    /// An authentication request is in flight.
    pub(crate) authenticating: bool,
    /// The write side of the socket is shut down.
    pub(crate) write_closed: bool,
    /// Requests of the connection wait for its next time slice.
    pub(crate) has_deferred: bool,
    /// The pending output includes a message that would fill most of the pending-bytes limit.
    pub(crate) has_large_message: bool,
    /// Bytes that the session has queued for the peer.
    pub(crate) session_bytes: u32,
    /// Bytes currently charged to the memory budget.
    pub(crate) accounted_bytes: u32,
    /// The time of the accept, in seconds since the Unix epoch.
    pub(crate) connected_at_secs: u32,
    /// Bytes read.
    pub(crate) received: u64,
    /// Bytes written.
    pub(crate) sent: u64,
    pub(crate) traffic: traffic::Traffic,
    /// Number of requests that await a reply.
    pub(crate) in_flight: u32,
    /// Input that is not a complete packet yet, or that arrived while the session was paused.
    pub(crate) buffered: Option<Box<BytesMut>>,
    pub(crate) inbox: Option<Box<Inbox>>,
    /// Present, possibly empty, while any output (including TLS records) waits for the socket.
    pub(crate) write_buffer: Option<Box<WriteBuffer>>,
    /// The connection's entry in the worker's timers.
    pub(crate) armed: Option<Tick>,
}

/// Pending output above which the broker pauses deliveries.
pub(crate) const HIGH_WATER_BYTES: usize = 256 * 1024;
/// Maximum number of replies in one [`InboxEvent::Published`].
const PUBLISHED_BATCH: usize = 256;

/// The progress of a connection's handshakes, which end with its [`broker_api::ClientReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The handshakes of the transport are not complete.
    Opening,
    /// The session gets input, and has not described its client yet.
    Open,
    /// The broker has been told who the client is.
    Reported,
    /// The broker has asked for the report again.
    ReportRequested,
}

/// The effect of a connection's pending output on its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputState {
    /// The output does not keep the socket from being read.
    BelowLimit,
    /// The output is so large that the socket is not read.
    Full,
    /// The output can contain the response to a read of records or to a listing. Such responses are
    /// far larger than their requests, so no input is parsed above [`HIGH_WATER_BYTES`].
    ReadResponse,
}

impl Connection {
    /// Creates the state of a newly accepted connection.
    pub(crate) fn new(
        socket: Socket,
        tls: Option<Box<Tls>>,
        transport: Option<Box<TransportState>>,
        protocol: u8,
    ) -> Self {
        Self {
            socket,
            tls,
            transport,
            session: None,
            label: ClientLabel::default(),
            protocol,
            admission: Admission::default(),
            phase: Phase::Opening,
            readable: false,
            hangup: false,
            broken: false,
            blocked: false,
            paused: false,
            throttled: false,
            has_unparsed: false,
            above_high_water: false,
            output: OutputState::BelowLimit,
            near_capacity: false,
            flow_paused: false,
            queued: false,
            slow: false,
            timer_due: false,
            authenticating: false,
            write_closed: false,
            has_deferred: false,
            has_large_message: false,
            session_bytes: 0,
            accounted_bytes: 0,
            connected_at_secs: 0,
            received: 0,
            sent: 0,
            traffic: traffic::Traffic::default(),
            in_flight: 0,
            buffered: None,
            inbox: None,
            write_buffer: None,
            armed: None,
        }
    }

    /// Replaces the label, and passes it to the session.
    pub(crate) fn set_label(&mut self, label: ClientLabel) {
        if let Some(session) = &mut self.session {
            session.set_label(&label);
        }
        self.label = label;
    }

    /// Describes the client for a log line.
    pub(crate) fn logged_client(&self) -> LoggedClient {
        // A classic RocketMQ client names itself only after its handshake.
        if self.label.client().is_none()
            && let Some(client) = self.session.as_ref().and_then(|session| session.client())
        {
            return self.label.with_client(client.name.as_bytes()).at(self.remote());
        }
        self.label.at(self.remote())
    }

    /// Returns `true` if the session can be given more bytes.
    pub(crate) fn accepts_input(&self, requests: u32) -> bool {
        let is_output_full = match self.output {
            OutputState::BelowLimit => false,
            OutputState::Full => true,
            OutputState::ReadResponse => self.pending_bytes() > HIGH_WATER_BYTES,
        };
        !self.paused && !self.throttled && !is_output_full && self.in_flight < requests
    }

    /// Returns the next deadline: that of the handshake, that of the session, or the time at which
    /// a stalled write is checked.
    pub(crate) fn deadline(&self, stalled_max: Duration) -> Option<Instant> {
        match (self.handshake_stage(), &self.tls) {
            (Some(stage), _) => Some(stage.deadline),
            (None, Some(tls)) if self.phase == Phase::Opening => tls.deadline(),
            (None, _) => {
                let since = self.write_buffer.as_ref().and_then(|output| output.stalled_since);
                let of_session = self.session.as_ref().and_then(|session| session.deadline());
                [since.map(|since| since + stalled_max), of_session].into_iter().flatten().min()
            }
        }
    }

    /// Reads once, then decrypts and removes WebSocket framing. Returns `None` if no data was
    /// available.
    #[inline]
    pub(crate) fn read(
        &mut self,
        buffers: &mut TlsBuffers,
        buffer: &mut [u8],
        max_bytes: u64,
    ) -> Result<Option<ReadOutcome>, CloseReason> {
        if self.is_closed() {
            return Err(CloseReason::PeerClosed);
        }

        let mut socket = (&mut self.socket).take(max_bytes);
        let read =
            match &mut self.tls {
                None => socket.read(buffer).map_err(TlsReadError::Socket).map(|count| {
                    ReadOutcome { bytes: count, wire: count, drained: count < buffer.len() }
                }),
                Some(tls) => {
                    let read = tls.read(&mut socket, buffers, buffer);
                    if tls.pending_bytes() > 0 {
                        // Create a write buffer, so that the TLS layer's own output is sent, such
                        // as a handshake message.
                        self.write_buffer.get_or_insert_default();
                    }
                    read
                }
            };

        match read {
            Ok(ReadOutcome { wire: 0, .. }) => Err(CloseReason::PeerClosed),
            Ok(outcome) => {
                let bytes = self.unframe(&mut buffer[..outcome.bytes])?;
                // A short read shows that the socket is empty, unless `max_bytes` has cut it short.
                let is_drained = outcome.drained && (outcome.wire as u64) < max_bytes;
                // Polling is edge-triggered, so new data sets `readable` again. After the peer has
                // closed, no further event comes, so leave it set for the read that finds the end.
                if is_drained && !self.hangup && !self.is_closed() {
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

    /// Writes the pending output, followed by the TLS `close_notify`. Returns `true` if everything
    /// was written.
    pub(crate) fn finish(&mut self, buffers: &mut TlsBuffers) -> io::Result<bool> {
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
        // Discard the count, so that it is not attributed to the next connection.
        buffers.take_written();
        flushed
    }

    /// Returns the approximate memory use that every connection of this kind has, in bytes.
    pub(crate) fn fixed_bytes(&self) -> usize {
        /// Estimate for the session, the slab entry and the broker's per-connection state.
        const BASE: usize = 1024;
        let tls = self.tls.as_ref().map_or(0, |tls| tls.fixed_bytes());
        let traffic = self.traffic.0.as_ref().map_or(0, |traffic| traffic.memory());
        BASE + traffic
            + self.label.memory()
            + tls
            + self.transport.as_ref().map_or(0, |_| size_of::<TransportState>())
    }

    /// Returns the approximate memory use that the peer can grow, in bytes: unparsed input, session
    /// state and pending output.
    pub(crate) fn variable_bytes(&self) -> usize {
        self.tls.as_ref().map_or(0, |tls| tls.variable_bytes())
            + self.buffered.as_ref().map_or(0, |buffered| buffered.capacity())
            + self.session.as_ref().map_or(0, |session| session.memory())
            + self.backlog()
    }

    /// Returns the bytes of buffered input that only the peer can complete. The result is 0 while
    /// the server has input left to read or parse.
    pub(crate) fn incomplete_bytes(&self) -> usize {
        if self.readable || self.paused || self.has_unparsed {
            return 0;
        }
        self.tls.as_ref().map_or(0, |tls| tls.variable_bytes())
            + self.buffered.as_ref().map_or(0, |buffered| buffered.capacity())
    }

    /// Returns the bytes that wait for the peer, in the write buffer and in the session's send
    /// queue.
    pub(crate) fn backlog(&self) -> usize {
        self.pending_bytes() + self.session_bytes as usize
    }

    /// Returns the bytes that have not been written to the socket yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        let sealed = || self.tls.as_ref().map_or(0, |tls| tls.pending_bytes());
        self.write_buffer.as_ref().map_or(0, |output| output.len() + sealed())
    }
}

model::opaque_debug!(Connection, socket);

/// The broker's output for one connection, in order. Deliveries are stored contiguously so that the
/// session can take them as slices.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub(crate) deliveries: Vec<Delivery>,
    pub(crate) events: Vec<InboxEntry>,
    /// Size of the deliveries, counted against the connection's limit.
    pub(crate) bytes: usize,
    /// The value of `bytes` up to which a delivery can neither be dropped nor slow its publisher.
    pub(crate) admitted_bytes: usize,
}

/// A reply or notice, positioned after the first `after` deliveries of the inbox.
#[derive(Debug)]
pub(crate) struct InboxEntry {
    pub(crate) after: usize,
    pub(crate) event: InboxEvent,
}

/// An inbox item other than a delivery.
#[derive(Debug)]
pub(crate) enum InboxEvent {
    /// Consecutive [`Reply::Published`] replies, which the session gets as one input.
    Published(Vec<(RequestId, Published)>),
    Reply(RequestId, Reply),
    Notice(Notice),
}

impl Inbox {
    /// Returns all messages in the inbox: deliveries, and messages in replies to pulls.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &Delivery> {
        let pulled = self.events.iter().filter_map(|entry| {
            let InboxEvent::Reply(_, Reply::Pulled(Some(pulled))) = &entry.event else {
                return None;
            };
            Some(&pulled.delivery)
        });
        self.deliveries.iter().chain(pulled)
    }

    /// Estimates the work of passing the contents to the session, in the units of a time slice.
    #[inline]
    pub(crate) fn units(&self) -> usize {
        const BYTES_PER_UNIT: usize = 1024;
        const EVENT_UNITS: usize = 8;
        self.deliveries.len() + self.bytes / BYTES_PER_UNIT + EVENT_UNITS * self.events.len()
    }

    /// Appends a reply or notice.
    pub(crate) fn push_event(&mut self, event: InboxEvent) {
        self.events.push(InboxEntry { after: self.deliveries.len(), event });
    }

    /// Appends the reply to a successful publish.
    #[inline]
    pub(crate) fn push_published(&mut self, id: RequestId, published: Published) {
        if let Some(InboxEntry { after, event: InboxEvent::Published(replies) }) =
            self.events.last_mut()
            && *after == self.deliveries.len()
            && replies.len() < PUBLISHED_BATCH
        {
            replies.push((id, published));
        } else {
            self.push_event(InboxEvent::Published(vec![(id, published)]));
        }
    }

    /// Calls `visit` for each reply, in order.
    pub(crate) fn for_each_reply(&self, mut visit: impl FnMut(RequestId, &Reply)) {
        for entry in &self.events {
            match &entry.event {
                InboxEvent::Published(replies) => {
                    for (id, published) in replies {
                        visit(*id, &Reply::Published(*published));
                    }
                }
                InboxEvent::Reply(id, reply) => visit(*id, reply),
                InboxEvent::Notice(_) => {}
            }
        }
    }

    /// Empties the inbox and keeps its allocations.
    pub(crate) fn clear(&mut self) {
        self.deliveries.clear();
        self.events.clear();
        self.bytes = 0;
        self.admitted_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_connection_is_small() {
        // The socket is excluded because it is larger in debug builds.
        let beside_socket = size_of::<Connection>() - size_of::<Socket>();
        assert!(beside_socket <= 144, "{beside_socket} bytes");
    }
}
