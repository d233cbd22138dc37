//! Accepts connections on the listening sockets and distributes them round-robin over the workers.
//! The acceptor runs on the first worker.

use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use socket2::{Socket, TcpKeepalive};

use crate::transport::listener::{Listener, ListenerInfo};

/// The first poll token of the listeners. Connections use the tokens below it.
const FIRST_TOKEN: usize = usize::MAX / 2;

/// Maximum number of connections accepted in one event-loop iteration.
const BURST: usize = 256;

/// Delay before accepting again after an error such as file descriptor exhaustion.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Idle time before TCP keepalive probes start, independent of the protocol's own heartbeat.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// The listening sockets.
#[derive(Debug)]
pub(crate) struct Acceptor {
    listeners: Vec<(Socket, ListenerInfo)>,
    /// Indexes of the listeners that may have pending connections.
    ready: Vec<usize>,
    /// The time until which accepting is paused after an error.
    paused_until: Option<Instant>,
    workers: usize,
    next: usize,
}

impl Acceptor {
    pub(crate) fn new(listeners: Vec<Listener>, workers: usize) -> io::Result<Self> {
        let mut sockets = Vec::new();
        for Listener { socket, info } in listeners {
            socket.set_nonblocking(true)?;
            sockets.push((socket, info));
        }
        Ok(Self { listeners: sockets, ready: Vec::new(), paused_until: None, workers, next: 0 })
    }

    pub(crate) fn register(&mut self, registry: &Registry) -> io::Result<()> {
        for (index, (listener, _)) in self.listeners.iter().enumerate() {
            let mut listener = SourceFd(&listener.as_raw_fd());
            registry.register(&mut listener, Token(FIRST_TOKEN + index), Interest::READABLE)?;
        }
        Ok(())
    }

    /// Marks a listener as ready. Returns `false` if the token does not belong to a listener.
    pub(crate) fn on_event(&mut self, token: Token) -> bool {
        let Some(index) = token.0.checked_sub(FIRST_TOKEN) else { return false };
        if index < self.listeners.len() && !self.ready.contains(&index) {
            self.ready.push(index);
        }
        index < self.listeners.len()
    }

    /// Returns the time at which a paused [`Acceptor::accept`] should be retried.
    pub(crate) fn retry_at(&self) -> Option<Instant> {
        if self.ready.is_empty() { None } else { self.paused_until }
    }

    /// Returns `true` if a listener may have pending connections.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns `true` if [`Acceptor::accept`] has work to do now.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty() && self.paused_until.is_none()
    }

    /// Accepts pending connections and passes each to `take`, with its listener's attributes and
    /// the index of the worker that will own it.
    pub(crate) fn accept(
        &mut self,
        now: Instant,
        mut take: impl FnMut(TcpStream, ListenerInfo, usize),
    ) {
        if self.paused_until.is_some_and(|until| until > now) {
            return;
        }
        self.paused_until = None;

        let mut remaining = BURST;
        while let Some(&index) = self.ready.last() {
            let Some((listener, info)) = self.listeners.get(index) else { return };
            if remaining == 0 {
                // Rotate, so that one busy listener cannot starve the others.
                self.ready.rotate_right(1);
                return;
            }
            remaining -= 1;

            match listener.accept() {
                Ok((socket, peer)) => {
                    if !peer.is_unix() {
                        set_socket_options(&socket);
                    }
                    if let Err(error) = socket.set_nonblocking(true) {
                        tracing::warn!(%error, "failed to make the accepted socket non-blocking");
                        continue;
                    }
                    // Unix sockets are read and written through the same type as TCP sockets.
                    take(TcpStream::from_std(socket.into()), *info, self.next);
                    self.next = (self.next + 1) % self.workers;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready.pop();
                }
                // Only this connection has failed, so continue with the next one.
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to accept connection; retrying");
                    self.paused_until = Some(now + RETRY_DELAY);
                    return;
                }
            }
        }
    }
}

/// Returns `true` if the error affects only one connection, so that the next accept may succeed.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

fn set_socket_options(socket: &Socket) {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
    let prepared = socket.set_tcp_nodelay(true);
    if let Err(error) = prepared.and_then(|()| socket.set_tcp_keepalive(&keepalive)) {
        // The peer may have disconnected already; the first read reports that.
        tracing::debug!(%error, "failed to set socket options");
    }
}
