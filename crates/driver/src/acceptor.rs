//! Takes connections on the listening sockets, on the first worker, and spreads them.

use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use socket2::{Socket, TcpKeepalive};

use super::{Admission, Listener};

/// Listeners have the tokens from here on; connections those below.
const FIRST_TOKEN: usize = usize::MAX / 2;

/// Connections taken before other work is done.
const BURST: usize = 256;

/// How long to wait when the process has no file descriptor left.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A dead peer is noticed by the system after this long, whatever its protocol says.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// What is known of a connection by the listener that took it.
#[derive(Clone, Copy, Debug, Default)]
pub struct ListenerInfo {
    /// The protocol's place in [`super::Settings::protocols`].
    pub protocol: usize,
    /// Whether the workers speak TLS, for which there must be a [`super::Settings::tls`].
    pub encrypted: bool,
    /// Whether the protocol is spoken over WebSocket.
    pub websocket: bool,
    /// Whether connections of [`super::Settings::proxies`] begin with a header of the PROXY protocol.
    pub proxied: bool,
    /// Whether nobody is served without having been let in.
    pub requires_auth: bool,
    /// How its connections count.
    pub admission: Admission,
}

/// The listening sockets.
#[derive(Debug)]
pub(super) struct Acceptor {
    listeners: Vec<(Socket, ListenerInfo)>,
    /// Listeners that may have connections waiting.
    ready: Vec<usize>,
    /// No file descriptor was left: not before then.
    paused_until: Option<Instant>,
    workers: usize,
    next: usize,
}

impl Acceptor {
    pub(super) fn new(listeners: Vec<Listener>, workers: usize) -> io::Result<Self> {
        let mut sockets = Vec::new();
        for Listener { socket, info } in listeners {
            socket.set_nonblocking(true)?;
            sockets.push((socket, info));
        }
        Ok(Self { listeners: sockets, ready: Vec::new(), paused_until: None, workers, next: 0 })
    }

    pub(super) fn register(&mut self, registry: &Registry) -> io::Result<()> {
        for (index, (listener, _)) in self.listeners.iter().enumerate() {
            let mut listener = SourceFd(&listener.as_raw_fd());
            registry.register(&mut listener, Token(FIRST_TOKEN + index), Interest::READABLE)?;
        }
        Ok(())
    }

    /// Notes an event; `false` if the token is no listener's.
    pub(super) fn on_event(&mut self, token: Token) -> bool {
        let Some(index) = token.0.checked_sub(FIRST_TOKEN) else { return false };
        if index < self.listeners.len() && !self.ready.contains(&index) {
            self.ready.push(index);
        }
        index < self.listeners.len()
    }

    /// When [`Acceptor::accept`] has something to do, if not at once.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        if self.ready.is_empty() { None } else { self.paused_until }
    }

    /// Whether [`Acceptor::accept`] has something to do at once.
    pub(super) fn is_ready(&self) -> bool {
        !self.ready.is_empty() && self.paused_until.is_none()
    }

    /// Takes waiting connections: each with its entrance and the worker that is to own it.
    pub(super) fn accept(
        &mut self,
        now: Instant,
        mut take: impl FnMut(TcpStream, ListenerInfo, usize),
    ) {
        if self.paused_until.is_some_and(|until| until > now) {
            return;
        }
        self.paused_until = None;
        let mut left = BURST;
        while let Some(&index) = self.ready.last() {
            let Some((listener, info)) = self.listeners.get(index) else { return };
            if left == 0 {
                // The other listeners have their turn next.
                self.ready.rotate_right(1);
                return;
            }
            left -= 1;
            match listener.accept() {
                Ok((socket, peer)) => {
                    if !peer.is_unix() {
                        set_socket_options(&socket);
                    }
                    if let Err(error) = socket.set_nonblocking(true) {
                        tracing::warn!(%error, "a connection cannot be used");
                        continue;
                    }
                    // Streams of all families are read and written alike.
                    take(TcpStream::from_std(socket.into()), *info, self.next);
                    self.next = (self.next + 1) % self.workers;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready.pop();
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot take connections for now");
                    self.paused_until = Some(now + RETRY_DELAY);
                    return;
                }
            }
        }
    }
}

/// The connection was gone before it was taken: the next one may be fine.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

fn set_socket_options(socket: &Socket) {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
    let prepared = socket.set_tcp_nodelay(true);
    if let Err(error) = prepared.and_then(|()| socket.set_tcp_keepalive(&keepalive)) {
        // The peer may be gone already; reading will tell.
        tracing::debug!(%error, "socket options");
    }
}
