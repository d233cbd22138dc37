//! An HTTP connection with or without TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use node::net::tls::CertificateStore;

use crate::blocking::spawn_blocking;

/// Completes when the client certificate of a connection is revoked.
type Revocation = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

type Handshake = Pin<Box<dyn Future<Output = io::Result<Box<TlsStream<TcpStream>>>> + Send + Sync>>;

/// Signals that the socket of a handshake is ready again.
struct SocketReady(Notify);

impl Wake for SocketReady {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Runs a handshake, whose cryptography would delay the liveness probe, step by step on another thread.
///
/// Between the steps, this future owns the socket. An evicted connection therefore frees its file
/// descriptor at once, and a silent peer delays nobody.
async fn handshake(
    acceptor: TlsAcceptor,
    socket: TcpStream,
) -> io::Result<Box<TlsStream<TcpStream>>> {
    static STEPS: Semaphore = Semaphore::const_new(1);

    socket.readable().await?;
    let mut accept = Box::new(acceptor.accept(socket));
    let ready = Arc::new(SocketReady(Notify::new()));

    loop {
        let permit = STEPS.acquire().await;
        let waker = Waker::from(ready.clone());
        // The handshake moves to the other thread for one poll, and comes back with the outcome.
        let step = spawn_blocking(move || {
            let outcome = Pin::new(accept.as_mut()).poll(&mut Context::from_waker(&waker));
            drop(permit);
            (accept, outcome.map_ok(Box::new))
        });
        accept = match step.await? {
            (_, Poll::Ready(outcome)) => return outcome,
            (accept, Poll::Pending) => accept,
        };
        ready.0.notified().await;
    }
}

/// The byte stream of a connection. The TLS handshake starts on the first read or write, so that it
/// does not block the accept loop.
pub(super) enum HttpStream {
    Plain(TcpStream),
    Handshake(Handshake, Arc<CertificateStore>),
    Tls(Box<TlsStream<TcpStream>>, Option<Revocation>),
    /// A connection that a cluster node has forwarded.
    #[cfg(feature = "standard")]
    Forwarded(node::cluster::messages::AdminStream),
    /// The TLS handshake failed, or the client certificate was revoked.
    Failed,
}

impl HttpStream {
    pub(super) fn new(stream: TcpStream, certificates: Option<&Arc<CertificateStore>>) -> Self {
        match certificates {
            None => Self::Plain(stream),
            Some(certificates) => {
                let Ok(local) = stream.local_addr() else { return Self::Failed };
                let accept =
                    handshake(TlsAcceptor::from(certificates.server(local.port())), stream);
                Self::Handshake(Box::pin(accept), certificates.clone())
            }
        }
    }

    /// Returns `true` if a cluster node has forwarded the connection.
    pub(super) fn is_forwarded(&self) -> bool {
        !matches!(self, Self::Plain(_) | Self::Handshake(..) | Self::Tls(..) | Self::Failed)
    }

    /// Drives the TLS handshake, if one is in progress. Fails once the client certificate is revoked.
    fn poll_handshake_and_revocation(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Self::Handshake(accept, certificates) = self {
            let outcome = ready!(accept.as_mut().poll(context));
            let certificates = certificates.clone();
            // A finished handshake must not be polled again, even after an error below.
            *self = Self::Failed;
            let stream = outcome?;

            let (socket, tls) = stream.get_ref();
            let revocation: Option<Revocation> = match tls.peer_certificates() {
                Some(chain) => {
                    let port = socket.local_addr()?.port();
                    let peer = socket.peer_addr()?;
                    Some(Box::pin(certificates.until_revoked(port, chain.to_vec(), peer)))
                }
                None => None,
            };
            *self = Self::Tls(stream, revocation);
        }

        if let Self::Tls(_, Some(revocation)) = self
            && revocation.as_mut().poll(context).is_ready()
        {
            *self = Self::Failed;
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake_and_revocation(context))?;
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream, _) => Pin::new(stream).poll_read(context, buffer),
            #[cfg(feature = "standard")]
            Self::Forwarded(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Handshake(..) | Self::Failed => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake_and_revocation(context))?;
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, parts),
            Self::Tls(stream, _) => Pin::new(stream).poll_write_vectored(context, parts),
            #[cfg(feature = "standard")]
            Self::Forwarded(stream) => Pin::new(stream).poll_write_vectored(context, parts),
            Self::Handshake(..) | Self::Failed => {
                Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream, _) => Pin::new(stream).poll_flush(context),
            #[cfg(feature = "standard")]
            Self::Forwarded(stream) => Pin::new(stream).poll_flush(context),
            Self::Handshake(..) | Self::Failed => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream, _) => Pin::new(stream).poll_shutdown(context),
            #[cfg(feature = "standard")]
            Self::Forwarded(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Handshake(..) | Self::Failed => Poll::Ready(Ok(())),
        }
    }
}
