//! QUIC: its connections live on a thread of their own, and each of their streams is carried to an I/O
//! worker through a pair of sockets, where it is a connection like any other.
//!
//! ```text
//!  UDP socket -> connection -> stream <-> a pair of sockets <-> worker
//! ```
//!
//! An idle stream holds no buffer here. A connection ends with its first stream. A further one begins once
//! the first one was answered; its session is told how that began ([`protocol::Protocol::join`]).

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use driver::{BridgedPeer, InjectConnection, ListenerInfo, STALLED_MAX};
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

use crate::tls::CertificateStore;

/// A connection without a stream is closed after so long.
const FIRST_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may take to acknowledge the last bytes.
const LINGER: Duration = Duration::from_secs(2);

/// A silent peer is asked whether it is there, as over TCP; its protocol may ask more often.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// One that does not answer is gone after so long.
const IDLE: Duration = Duration::from_secs(900);

/// Streams of one connection at a time.
const STREAMS: u32 = 64;

/// Connections that have no stream yet, above which clients must first prove their address.
const RETRY_THRESHOLD: usize = 64;

/// Above which more are refused.
const PENDING_MAX: usize = 1024;

/// What is kept of the beginning of a first stream: a greeting fits.
const PREAMBLE_MAX: usize = 8 * 1024;

/// Bytes read of a worker at a time.
const READ: usize = 16 * 1024;

/// A bound UDP socket, and what is known of those who come in there.
#[derive(Debug)]
pub struct QuicListener {
    /// The socket.
    pub socket: std::net::UdpSocket,
    /// What is known.
    pub info: ListenerInfo,
    /// The name of the protocol within QUIC.
    pub alpn: &'static str,
}

/// Serves the listeners until the process ends.
///
/// # Errors
///
/// What the operating system says to a thread or a socket.
pub fn serve(
    listeners: Vec<QuicListener>,
    certificates: &Arc<CertificateStore>,
    workers: &Arc<dyn InjectConnection>,
) -> io::Result<()> {
    if listeners.is_empty() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let entered = runtime.enter();
    let mut endpoints = Vec::new();
    for QuicListener { socket, info, alpn } in listeners {
        let local = socket.local_addr()?;
        let (certificates, workers) = (certificates.clone(), workers.clone());
        let listener =
            QuicEndpoint { certificates, workers, info, alpn, local, pending: Arc::default() };
        let (own, runtime) = (EndpointConfig::default(), Arc::new(TokioRuntime));
        endpoints.push((
            Endpoint::new(own, Some((*listener.config()?).clone()), socket, runtime)?,
            listener,
        ));
    }
    drop(entered);
    std::thread::Builder::new().name("quic".to_owned()).spawn(move || {
        runtime.block_on(async {
            let mut all = JoinSet::new();
            for (endpoint, listener) in endpoints {
                all.spawn(listener.accept(endpoint));
            }
            all.join_all().await
        })
    })?;
    Ok(())
}

/// Where clients come in.
#[derive(Clone)]
struct QuicEndpoint {
    certificates: Arc<CertificateStore>,
    workers: Arc<dyn InjectConnection>,
    info: ListenerInfo,
    alpn: &'static str,
    local: SocketAddr,
    /// Connections that have no stream yet.
    pending: Arc<AtomicUsize>,
}

impl QuicEndpoint {
    async fn accept(self, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let waiting = self.pending.load(Ordering::Relaxed);
            if waiting >= PENDING_MAX || !self.workers.accepts_handshake() {
                incoming.refuse();
            } else if waiting >= RETRY_THRESHOLD && incoming.may_retry() {
                // It can be told where it is: who forged its address never hears of it.
                let _ = incoming.retry();
            } else {
                self.pending.fetch_add(1, Ordering::Relaxed);
                let listener = self.clone();
                tokio::spawn(async move {
                    let first =
                        timeout(FIRST_STREAM_TIMEOUT, listener.first_stream(incoming)).await;
                    listener.pending.fetch_sub(1, Ordering::Relaxed);
                    match first {
                        Ok(Ok((connection, stream))) => listener.serve(&connection, stream).await,
                        Ok(Err(error)) => tracing::debug!(%error, "no connection over QUIC"),
                        Err(_) => tracing::debug!("a connection over QUIC had no stream in time"),
                    }
                });
            }
        }
    }

    /// The handshake, and the first stream.
    async fn first_stream(
        &self,
        incoming: Incoming,
    ) -> io::Result<(Connection, (SendStream, RecvStream))> {
        let connection = incoming.accept_with(self.config()?)?.await?;
        let stream = connection.accept_bi().await?;
        Ok((connection, stream))
    }

    /// What a new connection is served with.
    fn config(&self) -> io::Result<Arc<ServerConfig>> {
        let mut tls = (*self.certificates.server()).clone();
        tls.alpn_protocols = vec![self.alpn.into()];
        let tls = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
        let mut config = ServerConfig::with_crypto(Arc::new(tls));
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(STREAMS.into())
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .keep_alive_interval(Some(KEEPALIVE))
            .max_idle_timeout(IdleTimeout::try_from(IDLE).ok());
        config.transport_config(Arc::new(transport));
        Ok(Arc::new(config))
    }

    /// Carries the streams of a connection until the first one is over.
    async fn serve(&self, connection: &Connection, first: (SendStream, RecvStream)) {
        let chain = connection.peer_identity();
        let chain = chain.and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
        let certificate =
            chain.and_then(|chain| driver::certificate::names(chain.first()?)).map(Arc::new);
        let client = BridgedPeer {
            remote: connection.remote_address(),
            local: self.local,
            certificate,
            first_stream_prefix: None,
        };
        let (answered, preamble) = watch::channel(None);
        let carried = async {
            let (send, mut receive) = first;
            let mut worker = self.inject(client.clone())?;
            answered.send_replace(Some(relay_preamble(&mut worker, &mut receive).await?));
            relay(worker, send, receive).await
        };
        let others = async {
            let mut streams = JoinSet::new();
            while let Ok((send, receive)) = connection.accept_bi().await {
                while streams.try_join_next().is_some() {}
                let (listener, client, mut preamble) =
                    (self.clone(), client.clone(), preamble.clone());
                streams.spawn(async move {
                    let first = preamble.wait_for(Option::is_some).await;
                    let first_stream_prefix = first.map_err(io::Error::other)?.clone();
                    let worker = listener.inject(BridgedPeer { first_stream_prefix, ..client })?;
                    relay(worker, send, receive).await
                });
            }
            // The first one ends by itself.
            pending::<()>().await
        };
        tokio::select! {
            outcome = carried => {
                if let Err(error) = outcome {
                    tracing::debug!(%error, "a connection over QUIC broke off");
                }
            }
            () = others => {}
        }
        connection.close(VarInt::from_u32(0), b"");
    }

    /// Gives a worker the other end of what is returned.
    fn inject(&self, client: BridgedPeer) -> io::Result<UnixStream> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        theirs.set_nonblocking(true)?;
        if self.workers.inject(OwnedFd::from(theirs), self.info, client) {
            UnixStream::from_std(ours)
        } else {
            Err(io::Error::other("there are too many connections"))
        }
    }
}

/// Carries what comes first to the worker until it answers; what that was.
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

/// Carries bytes both ways until the worker is through.
async fn relay(worker: UnixStream, send: SendStream, receive: RecvStream) -> io::Result<()> {
    let (from, to) = worker.into_split();
    let (inwards, outwards) = (relay_inbound(receive, to), relay_outbound(from, send));
    tokio::pin!(inwards, outwards);
    // Whoever breaks off is known by the end of the other way.
    tokio::select! {
        outcome = &mut outwards => outcome,
        _ = inwards => outwards.await,
    }
}

async fn relay_inbound(mut receive: RecvStream, mut to: OwnedWriteHalf) -> io::Result<()> {
    while let Some(chunk) = receive.read_chunk(READ, true).await? {
        to.write_all(&chunk.bytes).await?;
    }
    to.shutdown().await
}

async fn relay_outbound(from: OwnedReadHalf, mut send: SendStream) -> io::Result<()> {
    loop {
        from.readable().await?;
        let mut buffer = BytesMut::with_capacity(READ);
        match from.try_read_buf(&mut buffer) {
            Ok(0) => break,
            Ok(_) => {
                let taken = timeout(STALLED_MAX, send.write_chunk(buffer.freeze())).await;
                taken.map_err(|_| io::Error::other("the client takes nothing"))??;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    send.finish().map_err(io::Error::other)?;
    // What was sent is lost if the connection is closed before it came.
    let _ = timeout(LINGER, send.stopped()).await;
    Ok(())
}
