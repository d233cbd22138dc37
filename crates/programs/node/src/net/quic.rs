//! The QUIC transport (ADR 30). QUIC connections run on their own thread. Each stream is relayed
//! through a socket pair to an I/O worker, which treats it as an ordinary connection.
//!
//! ```text
//!  UDP socket -> connection -> stream <-> socket pair <-> worker
//! ```
//!
//! An idle stream holds no buffer here. A connection ends with its first stream. Further streams
//! start once the server has responded on the first stream, and their sessions receive that
//! stream's first bytes ([`broker_api::Protocol::open_stream`]).

mod window;

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use driver::{BridgedPeer, InjectConnection, ListenerInfo, STALLED_MAX};
use model::budget::MemoryBudget;
use model::log_throttle::LogThrottle;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    Connection, Endpoint, EndpointConfig, IdleTimeout, Incoming, RecvStream, SendStream,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use rustls::pki_types::CertificateDer;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::window::{INITIAL_WINDOW, QuicMemory, WINDOW_MAX, Window};
use crate::net::tls::CertificateStore;

/// Time after which a connection without a stream is closed.
const FIRST_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may take to acknowledge the last bytes.
const LINGER: Duration = Duration::from_secs(2);

/// Keep-alive interval, as for TCP. The application protocol can ping more often.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// Idle timeout of an unresponsive peer.
const IDLE: Duration = Duration::from_secs(900);

/// Maximum number of concurrent streams per connection.
const STREAMS: u32 = 64;

/// Bytes that a client can send ahead on one stream, so that one stream cannot block the others
/// on a busy connection.
const STREAM_WINDOW: u32 = WINDOW_MAX / 4;

/// Number of connections without a stream from which new clients must validate their address.
const RETRY_THRESHOLD: usize = 64;

/// Number of connections without a stream from which new clients are rejected.
const PENDING_MAX: usize = 1024;

/// Number of bytes that are kept from the start of the first stream, enough for a connect packet.
const PREAMBLE_MAX: usize = 8 * 1024;

/// Number of bytes that are read at a time.
const READ: usize = 16 * 1024;

/// A bound UDP socket and its listener attributes.
#[derive(Debug)]
pub struct QuicListener {
    /// The socket.
    pub socket: std::net::UdpSocket,
    /// The listener attributes.
    pub info: ListenerInfo,
    /// The ALPN name of the application protocol.
    pub alpn: &'static str,
}

/// Serves the listeners on `threads` threads until the process exits.
///
/// # Errors
///
/// Returns the I/O error if the thread or an endpoint cannot be created.
pub fn serve(
    listeners: Vec<QuicListener>,
    certificates: &Arc<CertificateStore>,
    workers: &Arc<dyn InjectConnection>,
    budget: &Arc<MemoryBudget>,
    threads: u16,
) -> io::Result<()> {
    if listeners.is_empty() {
        return Ok(());
    }

    let mut builder = match threads {
        0 | 1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder.worker_threads(threads.max(1).into()).thread_name("quic");
    let runtime = builder.enable_all().build()?;

    // An endpoint can be created only in the context of a runtime.
    let entered = runtime.enter();
    let mut endpoints = Vec::new();
    let memory = QuicMemory::new(budget);
    for QuicListener { socket, info, alpn } in listeners {
        let local = socket.local_addr()?;
        let certificates = certificates.clone();
        let workers = workers.clone();
        let memory = memory.clone();
        let pending = Arc::default();
        let listener = QuicEndpoint { certificates, workers, info, alpn, local, memory, pending };

        let config = Some((*listener.config()?).clone());
        let endpoint =
            Endpoint::new(EndpointConfig::default(), config, socket, Arc::new(TokioRuntime))?;
        endpoints.push((endpoint, listener));
    }
    drop(entered);

    std::thread::Builder::new().name("quic".to_owned()).spawn(move || {
        runtime.block_on(async {
            let mut accept_loops = JoinSet::new();
            for (endpoint, listener) in endpoints {
                accept_loops.spawn(listener.accept(endpoint));
            }
            accept_loops.join_all().await
        })
    })?;
    Ok(())
}

/// The state that the connections of one listener share.
#[derive(Clone)]
struct QuicEndpoint {
    certificates: Arc<CertificateStore>,
    workers: Arc<dyn InjectConnection>,
    info: ListenerInfo,
    alpn: &'static str,
    local: SocketAddr,
    memory: QuicMemory,
    /// Number of connections that have no stream yet.
    pending: Arc<AtomicUsize>,
}

/// The windows of one connection, which grow with the bytes that its streams relay.
struct FlowControl {
    connection: Connection,
    receive: Window,
    send: Window,
}

impl FlowControl {
    fn on_received(&self, bytes: usize) {
        if let Some(size) = self.receive.on_relayed(Instant::now(), bytes) {
            self.connection.set_receive_window(size.into());
        }
    }

    fn on_sent(&self, bytes: usize) {
        if let Some(size) = self.send.on_relayed(Instant::now(), bytes) {
            self.connection.set_send_window(size.into());
        }
    }
}

impl QuicEndpoint {
    /// Accepts connections while the limits on handshakes and memory allow it, and refuses the
    /// others.
    async fn accept(self, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let waiting = self.pending.load(Ordering::Relaxed);
            if waiting >= PENDING_MAX || !self.workers.accepts_handshake() {
                incoming.refuse();
            } else if waiting >= RETRY_THRESHOLD && incoming.may_retry() {
                // Under load, make the client prove its address first. One with a spoofed address
                // never receives the Retry packet.
                let _ = incoming.retry();
            } else if let Some(charge) = self.memory.admit() {
                // `establish_and_serve` decrements this once the wait for the first stream has
                // ended.
                self.pending.fetch_add(1, Ordering::Relaxed);
                let listener = self.clone();
                tokio::spawn(async move {
                    listener.establish_and_serve(incoming).await;
                    // The memory stays charged until the connection has ended.
                    drop(charge);
                });
            } else {
                log_no_memory(incoming.remote_address());
                incoming.refuse();
            }
        }
    }

    /// Serves a new connection until it ends. It counts as pending until it opens a stream.
    async fn establish_and_serve(&self, incoming: Incoming) {
        let peer = incoming.remote_address();
        let first = timeout(FIRST_STREAM_TIMEOUT, self.first_stream(incoming)).await;
        self.pending.fetch_sub(1, Ordering::Relaxed);
        match first {
            Ok(Ok((connection, stream))) => self.serve(&connection, stream).await,
            Ok(Err(error)) => tracing::debug!(%peer, %error, "QUIC handshake failed"),
            Err(_) => tracing::debug!(%peer, "QUIC connection timed out before opening a stream"),
        }
    }

    /// Completes the handshake and accepts the first stream.
    async fn first_stream(
        &self,
        incoming: Incoming,
    ) -> io::Result<(Connection, (SendStream, RecvStream))> {
        let connection = incoming.accept_with(self.config()?)?.await?;
        let stream = connection.accept_bi().await?;
        Ok((connection, stream))
    }

    /// Builds the configuration for a new connection from the current certificates.
    fn config(&self) -> io::Result<Arc<ServerConfig>> {
        let mut tls = (*self.certificates.server(self.local.port())).clone();
        tls.alpn_protocols = vec![self.alpn.into()];
        let tls = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
        let mut config = ServerConfig::with_crypto(Arc::new(tls));

        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(STREAMS.into())
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .receive_window(INITIAL_WINDOW.into())
            .stream_receive_window(STREAM_WINDOW.into())
            .send_window(INITIAL_WINDOW.into())
            .datagram_receive_buffer_size(None)
            .keep_alive_interval(Some(KEEPALIVE))
            .max_idle_timeout(IdleTimeout::try_from(IDLE).ok());
        config.transport_config(Arc::new(transport));
        Ok(Arc::new(config))
    }

    /// Relays the streams of a connection until the first stream ends or the client certificate is
    /// revoked or expires.
    async fn serve(&self, connection: &Connection, first: (SendStream, RecvStream)) {
        let chain = client_chain(connection);
        let certificate = chain
            .first()
            .and_then(|end_entity| driver::certificate::names(end_entity))
            .map(Arc::new);
        let revoked = self.certificates.clone().until_revoked(
            self.local.port(),
            chain,
            connection.remote_address(),
        );

        let client = BridgedPeer {
            remote: connection.remote_address(),
            local: self.local,
            certificate,
            first_stream_prefix: None,
            outgoing: None,
        };
        let flow = Arc::new(FlowControl {
            connection: connection.clone(),
            receive: self.memory.window(Instant::now()),
            send: self.memory.window(Instant::now()),
        });

        // The preamble is the bytes that the client sends on the first stream until the worker
        // responds. Each further stream waits for it, and passes it to its own worker.
        let (preamble_sender, preamble) = watch::channel(None);
        let first_stream = async {
            let (send, mut receive) = first;
            let mut worker = self.inject(client.clone())?;
            let first_bytes = relay_preamble(&mut worker, &mut receive).await?;
            preamble_sender.send_replace(Some(first_bytes));
            relay(worker, send, receive, &flow).await
        };

        let other_streams = self.relay_further_streams(connection, &client, &preamble, &flow);

        tokio::select! {
            biased;
            () = revoked => {}
            outcome = first_stream => {
                if let Err(error) = outcome {
                    tracing::debug!(peer = %client.remote, %error, "QUIC connection failed");
                }
            }
            () = other_streams => {}
        }
        connection.close(VarInt::from_u32(0), b"");
    }

    /// Accepts and relays the streams after the first. It never completes, because only the first
    /// stream ends the connection. Dropping the future stops the relays.
    async fn relay_further_streams(
        &self,
        connection: &Connection,
        client: &BridgedPeer,
        preamble: &watch::Receiver<Option<Bytes>>,
        flow: &Arc<FlowControl>,
    ) {
        let mut streams = JoinSet::new();
        while let Ok((send, receive)) = connection.accept_bi().await {
            // The set keeps a finished task until it is joined.
            while streams.try_join_next().is_some() {}

            let listener = self.clone();
            let client = client.clone();
            let mut preamble = preamble.clone();
            let flow = flow.clone();
            streams.spawn(async move {
                let prefix = preamble.wait_for(Option::is_some).await;
                let first_stream_prefix = prefix.map_err(io::Error::other)?.clone();
                let worker = listener.inject(BridgedPeer { first_stream_prefix, ..client })?;
                relay(worker, send, receive, &flow).await
            });
        }
        pending::<()>().await
    }

    /// Creates a socket pair, passes one end to a worker and returns the other.
    fn inject(&self, client: BridgedPeer) -> io::Result<UnixStream> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        theirs.set_nonblocking(true)?;
        if self.workers.inject(OwnedFd::from(theirs), self.info, client) {
            UnixStream::from_std(ours)
        } else {
            Err(io::Error::other("too many connections"))
        }
    }
}

/// Returns the certificates that the client has presented, starting with its own.
fn client_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let Some(identity) = connection.peer_identity() else { return Vec::new() };
    identity.downcast::<Vec<CertificateDer<'static>>>().map(|chain| *chain).unwrap_or_default()
}

fn log_no_memory(peer: SocketAddr) {
    static THROTTLE: LogThrottle = LogThrottle::new(10);
    if let Some(suppressed) = THROTTLE.admit(driver::read_clocks().unix_ms) {
        tracing::warn!(
            %peer,
            suppressed,
            "QUIC connection rejected: QUIC connections use their whole share of memory.budget; \
             raise the budget"
        );
    }
}

/// Relays the first bytes of a stream until the worker responds, and returns those bytes.
async fn relay_preamble(worker: &mut UnixStream, receive: &mut RecvStream) -> io::Result<Bytes> {
    let mut first = BytesMut::new();
    loop {
        let chunk = tokio::select! {
            answer = worker.readable() => return answer.map(|()| first.freeze()),
            chunk = receive.read_chunk(READ, true) => chunk?,
        };
        let Some(chunk) = chunk else { return Ok(first.freeze()) };

        if first.len() < PREAMBLE_MAX {
            first.extend_from_slice(&chunk.bytes);
        }
        worker.write_all(&chunk.bytes).await?;
    }
}

/// Relays bytes in both directions until the worker closes its end.
async fn relay(
    worker: UnixStream,
    send: SendStream,
    receive: RecvStream,
    flow: &FlowControl,
) -> io::Result<()> {
    let (from, to) = worker.into_split();
    let inwards = relay_inbound(receive, to, flow);
    let outwards = relay_outbound(from, send, flow);
    tokio::pin!(inwards, outwards);
    // When the client stops sending, the worker sees the end of input and closes the other
    // direction.
    tokio::select! {
        outcome = &mut outwards => outcome,
        _ = inwards => outwards.await,
    }
}

async fn relay_inbound(
    mut receive: RecvStream,
    mut to: OwnedWriteHalf,
    flow: &FlowControl,
) -> io::Result<()> {
    while let Some(chunk) = receive.read_chunk(READ, true).await? {
        flow.on_received(chunk.bytes.len());
        to.write_all(&chunk.bytes).await?;
    }
    to.shutdown().await
}

async fn relay_outbound(
    from: OwnedReadHalf,
    mut send: SendStream,
    flow: &FlowControl,
) -> io::Result<()> {
    loop {
        from.readable().await?;
        let mut buffer = BytesMut::with_capacity(READ);
        match from.try_read_buf(&mut buffer) {
            Ok(0) => break,
            Ok(length) => {
                // The library would keep the whole buffer of a chunk, so it gets an exact copy.
                let taken = timeout(STALLED_MAX, send.write_all(&buffer)).await;
                taken.map_err(|_| io::Error::other("timed out writing to the client"))??;
                flow.on_sent(length);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }

    send.finish().map_err(io::Error::other)?;
    // Closing the connection would discard data that has not been acknowledged.
    let _ = timeout(LINGER, send.stopped()).await;
    Ok(())
}
