//! An HTTP listener that limits the number of connections and the size and duration of requests.
//!
//! A connection is closed if it exceeds the byte or time limit since its last response. When all
//! slots are in use, the peer with the most connections loses one to the new connection, so that
//! one peer cannot lock out others. A request in progress is never evicted for a connection of the
//! same peer, which would only retry it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};

use super::stream::HttpStream;
use crate::net::tls::CertificateStore;

/// Maximum number of connections per listen address.
const CONNECTIONS: usize = 64;

/// Maximum size of a request, including headers. A message of 1 MiB fits as base64.
const REQUEST_BYTES: usize = 2 * 1024 * 1024;

/// Maximum time between two responses.
const REQUEST_TIME: Duration = Duration::from_secs(30);

/// Delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A listener with limits.
#[derive(Debug)]
pub(super) struct LimitedListener {
    listener: TcpListener,
    certificates: Option<Arc<CertificateStore>>,
    slots: Arc<ConnectionSlots>,
}

/// The slots of the open connections.
#[derive(Debug, Default)]
struct ConnectionSlots(Mutex<SlotTable>);

#[derive(Debug, Default)]
struct SlotTable {
    next: u64,
    by_number: BTreeMap<u64, Slot>,
}

#[derive(Debug)]
struct Slot<Socket = std::net::TcpStream> {
    peer: IpAddr,
    /// The time of the last response, or of the connect.
    last_response: Instant,
    /// Whether request bytes have arrived since then.
    is_busy: bool,
    /// A duplicate of the socket, with which the connection is evicted.
    socket: Socket,
}

impl ConnectionSlots {
    fn lock(&self) -> MutexGuard<'_, SlotTable> {
        self.0.lock().expect("no panic under this lock")
    }

    /// Acquires a slot, evicting another connection if necessary. Fails if no connection can be
    /// evicted.
    fn acquire(self: &Arc<Self>, stream: &TcpStream, peer: IpAddr) -> io::Result<SlotPermit> {
        let socket = stream.as_fd().try_clone_to_owned()?.into();
        let mut table = self.lock();
        if table.by_number.len() >= CONNECTIONS {
            let slot = eviction_candidate(&table.by_number, peer)
                .and_then(|number| table.by_number.remove(&number))
                .ok_or_else(|| {
                    io::Error::other("all connections of this peer have requests in progress")
                })?;
            // Shutdown fails only if the connection is already closed.
            let _ = slot.socket.shutdown(Shutdown::Both);
        }
        let number = table.next;
        table.next += 1;
        let slot = Slot { peer, last_response: Instant::now(), is_busy: false, socket };
        table.by_number.insert(number, slot);
        Ok(SlotPermit { number, slots: self.clone() })
    }
}

/// Selects the connection to evict for `newcomer`: one of the peer with the most connections,
/// preferably idle, with the oldest last response.
fn eviction_candidate<T>(slots: &BTreeMap<u64, Slot<T>>, newcomer: IpAddr) -> Option<u64> {
    let of = |peer| slots.values().filter(|slot| slot.peer == peer).count();
    let (number, candidate) = slots
        .iter()
        .max_by_key(|(_, slot)| (of(slot.peer), !slot.is_busy, Reverse(slot.last_response)))?;
    (!candidate.is_busy || candidate.peer != newcomer).then_some(*number)
}

/// The slot of one connection, which is released on drop.
struct SlotPermit {
    number: u64,
    slots: Arc<ConnectionSlots>,
}

impl SlotPermit {
    fn on_request(&self) {
        if let Some(slot) = self.slots.lock().by_number.get_mut(&self.number) {
            slot.is_busy = true;
        }
    }

    fn on_response(&self, now: Instant) {
        if let Some(slot) = self.slots.lock().by_number.get_mut(&self.number) {
            slot.last_response = now;
            slot.is_busy = false;
        }
    }
}

impl Drop for SlotPermit {
    fn drop(&mut self) {
        self.slots.lock().by_number.remove(&self.number);
    }
}

impl LimitedListener {
    pub(super) fn new(listener: TcpListener, certificates: Option<Arc<CertificateStore>>) -> Self {
        Self { listener, certificates, slots: Arc::default() }
    }
}

impl Listener for LimitedListener {
    type Io = LimitedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (LimitedStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => match self.slots.acquire(&stream, peer.ip().to_canonical()) {
                    Ok(permit) => {
                        let stream = HttpStream::new(stream, self.certificates.as_ref());
                        return (LimitedStream::new(stream, permit), peer);
                    }
                    Err(error) => tracing::debug!(%error, "rejected HTTP connection"),
                },
                Err(error) => {
                    tracing::debug!(%error, "failed to accept HTTP connection; retrying");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The peer of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    pub(super) encrypted: bool,
}

impl Connected<IncomingStream<'_, LimitedListener>> for Peer {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        let encrypted = stream.io().stream.is_encrypted();
        Self { address: *stream.remote_addr(), encrypted }
    }
}

/// A connection that enforces the byte and time limits.
pub(super) struct LimitedStream {
    stream: HttpStream,
    deadline: Pin<Box<Sleep>>,
    request_bytes: usize,
    permit: SlotPermit,
}

impl LimitedStream {
    fn new(stream: HttpStream, permit: SlotPermit) -> Self {
        let deadline = Box::pin(tokio::time::sleep(REQUEST_TIME));
        Self { stream, deadline, request_bytes: 0, permit }
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.request_bytes > REQUEST_BYTES {
            return Poll::Ready(Err(io::Error::other("the request is too large")));
        }
        let before = buffer.filled().len();
        let outcome = Pin::new(&mut self.stream).poll_read(context, buffer);
        let read = buffer.filled().len() - before;
        if self.request_bytes == 0 && read > 0 {
            self.permit.on_request();
        }
        self.request_bytes += read;
        if outcome.is_pending() && self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        outcome
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write(context, bytes);
        if outcome.is_ready() {
            let now = Instant::now();
            self.request_bytes = 0;
            self.deadline.as_mut().reset(now + REQUEST_TIME);
            self.permit.on_response(now);
        } else if self.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        outcome
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    /// Builds slots from the peer, the second of the last response and the busy flag.
    fn slots(all: &[(&str, u64, bool)]) -> BTreeMap<u64, Slot<()>> {
        let began = Instant::now();
        let slot = |&(peer, seconds, is_busy): &(&str, _, _)| Slot {
            peer: address(peer),
            last_response: began + Duration::from_secs(seconds),
            is_busy,
            socket: (),
        };
        (0..).zip(all.iter().map(slot)).collect()
    }

    #[test]
    fn eviction_selects_longest_idle_connection_of_largest_peer() {
        let (probe, browser) = (("10.0.0.1", 0, false), "10.0.0.2");
        let newcomer = address("10.0.0.3");
        assert_eq!(eviction_candidate(&slots(&[probe, (browser, 5, false)]), newcomer), Some(0));
        let crowd = [probe, (browser, 5, false), (browser, 3, false)];
        assert_eq!(eviction_candidate(&slots(&crowd), newcomer), Some(2));
        assert_eq!(eviction_candidate::<()>(&BTreeMap::new(), newcomer), None);
    }

    #[test]
    fn eviction_spares_busy_connections_of_same_peer() {
        let (probe, proxy) = (("10.0.0.1", 0, true), "10.0.0.2");
        let busy = slots(&[probe, (proxy, 5, true), (proxy, 3, true)]);
        assert_eq!(eviction_candidate(&busy, address(proxy)), None);
        assert_eq!(eviction_candidate(&busy, address("10.0.0.3")), Some(2));
        let one_idle = slots(&[probe, (proxy, 5, false), (proxy, 3, true)]);
        assert_eq!(eviction_candidate(&one_idle, address(proxy)), Some(1));
    }
}
