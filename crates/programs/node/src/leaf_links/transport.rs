//! The transport of a connection to a hub.
//!
//! A worker gets a plain TCP socket itself. TLS and WebSocket end here, and their bytes are relayed
//! through a socket pair.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt, StreamExt};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use crate::net::tls;
use config::{RemoteConfig, RemoteUrl};

/// Maximum size of the hub's first line.
const GREETING_BYTES_MAX: usize = 64 * 1024;
/// The number of bytes that are relayed at a time.
const READ_BYTES: usize = 16 * 1024;
/// Maximum size of a WebSocket message or frame from the hub.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the unsent WebSocket frames. The library adds a pong for each ping, even if the hub
/// reads nothing.
const UNSENT_BYTES_MAX: usize = 1 << 20;

/// A hub that has answered.
pub(super) struct Reached {
    pub(super) url: RemoteUrl,
    /// The remote and the local address.
    pub(super) addresses: (SocketAddr, SocketAddr),
    /// The hub's first line, or empty if it follows the transport handshakes.
    pub(super) greeting: Bytes,
    requires_tls: bool,
    stream: TcpStream,
}

/// A connection that a worker can serve.
pub(super) struct Established {
    pub(super) socket: OwnedFd,
    pub(super) is_encrypted: bool,
    pub(super) relay: Option<JoinHandle<()>>,
}

/// Connects, and reads the greeting if the hub speaks first.
pub(super) async fn reach(url: &RemoteUrl, config: &RemoteConfig) -> Result<Reached, String> {
    let text = |error: io::Error| error.to_string();
    let mut stream = match config.proxy_address() {
        Some(proxy) => open_tunnel(proxy, url, config).await.map_err(|error| {
            format!("failed to connect through the proxy {}: {error}", config.proxy)
        })?,
        None => TcpStream::connect((url.host.as_str(), url.port)).await.map_err(text)?,
    };
    stream.set_nodelay(true).map_err(text)?;
    let addresses = (stream.peer_addr().map_err(text)?, stream.local_addr().map_err(text)?);

    let mut greeting = Bytes::new();
    let mut requires_tls = false;
    if !url.is_websocket && !config.tls_first {
        let mut line = BytesMut::with_capacity(1024);
        while !line.contains(&b'\n') && line.len() < GREETING_BYTES_MAX {
            if stream.read_buf(&mut line).await.map_err(text)? == 0 {
                return Err("it closed the connection before its greeting".to_owned());
            }
        }
        greeting = line.freeze();
        requires_tls = leafnode::greeting_requires_tls(&greeting)
            .ok_or("its greeting is not that of a leaf node listener")?;
    }
    Ok(Reached { url: url.clone(), addresses, greeting, requires_tls, stream })
}

/// Asks an HTTP proxy for a connection to the hub (RFC 9110, section 9.3.6).
async fn open_tunnel(
    proxy: (String, u16),
    RemoteUrl { host, port, .. }: &RemoteUrl,
    config: &RemoteConfig,
) -> io::Result<TcpStream> {
    let secret = config.proxy_credentials.clone();
    let read = move || secret.read().map_err(|error| format!("proxy_credentials: {error}"));
    let credentials = spawn_blocking(read).await?.map_err(io::Error::other)?;
    let login = credentials.map_or_else(String::new, |credentials| {
        format!("Proxy-Authorization: Basic {}\r\n", STANDARD.encode(credentials))
    });
    let hub =
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let request = format!("CONNECT {hub} HTTP/1.1\r\nHost: {hub}\r\n{login}\r\n");

    let mut stream = TcpStream::connect(proxy).await?;
    stream.write_all(request.as_bytes()).await?;

    // The greeting of the hub can follow at once, so nothing beyond the head is read.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == READ_BYTES {
            return Err(io::Error::other("its response is too long"));
        }
        head.push(stream.read_u8().await?);
    }

    let head = String::from_utf8_lossy(&head);
    let status = head.lines().next().unwrap_or_default();
    if status.split(' ').nth(1).is_some_and(|code| code.starts_with('2')) {
        return Ok(stream);
    }
    Err(io::Error::other(format!("it answered {:.200}", status.escape_debug().to_string())))
}

/// Returns `true` if a setting implies TLS, whatever the scheme of the URL is.
pub(super) fn has_tls_settings(config: &RemoteConfig) -> bool {
    config.tls_first || !config.ca_file.is_empty() || !config.cert_file.is_empty()
}

/// Reads the certificates.
pub(super) fn tls_config(config: &RemoteConfig) -> Result<Arc<ClientConfig>, String> {
    tls::client_config(&config.ca_file, config.cert_file.as_str(), config.key_file.as_str())
        .map(Arc::new)
}

/// Describes a failed TLS handshake, with the remedy for a certificate that is not trusted.
fn explain_handshake(error: &io::Error) -> String {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let remedy = match cause {
        // A self-signed certificate is reported as `Other`.
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::Other(_),
        )) => "; check that leafnode.ca_file has the certificate of the hub or of its CA",
        _ => "",
    };
    format!("the TLS handshake failed: {error}{remedy}")
}

impl Reached {
    /// Performs the TLS and WebSocket handshakes.
    pub(super) async fn establish(self, config: &Arc<RemoteConfig>) -> Result<Established, String> {
        let Self { url, requires_tls, stream, .. } = self;
        let is_encrypted = url.is_encrypted || requires_tls || has_tls_settings(config);
        if is_encrypted {
            let config = config.clone();
            let client = spawn_blocking(move || tls_config(&config)).await;
            let connector = TlsConnector::from(client.map_err(|error| error.to_string())??);
            let name = ServerName::try_from(url.host.clone()).map_err(|error| error.to_string())?;
            let stream = connector.connect(name, stream).await;
            let stream = stream.map_err(|error| explain_handshake(&error))?;
            relayed(&url, Box::new(stream), is_encrypted).await
        } else if url.is_websocket {
            relayed(&url, Box::new(stream), is_encrypted).await
        } else {
            let socket = stream.into_std().map_err(|error| error.to_string())?.into();
            Ok(Established { socket, is_encrypted: false, relay: None })
        }
    }
}

trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Starts the task that relays between a stream and a new socket pair. A failure closes the pair,
/// which the session reports.
async fn relayed(
    url: &RemoteUrl,
    mut stream: Box<dyn ByteStream>,
    is_encrypted: bool,
) -> Result<Established, String> {
    let text = |error: io::Error| error.to_string();
    let (mut ours, theirs) = UnixStream::pair().map_err(text)?;
    let socket = theirs.into_std().map_err(text)?.into();

    let relay = if url.is_websocket {
        let target = format!("{}/leafnode", url.text.trim_end_matches('/'));
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_write_buffer_size(UNSENT_BYTES_MAX);
        let upgraded = Box::pin(client_async_with_config(target, stream, Some(config))).await;
        let (websocket, _) =
            upgraded.map_err(|error| format!("the WebSocket handshake failed: {error}"))?;
        tokio::spawn(async move { log_end(relay_websocket(websocket, ours).await) })
    } else {
        tokio::spawn(async move { log_end(copy_bidirectional(&mut stream, &mut ours).await) })
    };
    Ok(Established { socket, is_encrypted, relay: Some(relay) })
}

fn log_end<T>(outcome: io::Result<T>) {
    if let Err(error) = outcome {
        tracing::info!(%error, "the connection to a hub has failed");
    }
}

/// Copies bytes between the worker's socket and binary WebSocket messages, until either side ends.
async fn relay_websocket(
    websocket: WebSocketStream<Box<dyn ByteStream>>,
    worker: UnixStream,
) -> io::Result<()> {
    let (mut to_hub, mut from_hub) = websocket.split();
    let (mut from_worker, mut to_worker) = worker.into_split();

    let outbound = async {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = from_worker.read(&mut buffer).await?;
            if length == 0 {
                return to_hub.close().await.map_err(io::Error::other);
            }
            let message = Message::Binary(Bytes::copy_from_slice(&buffer[..length]));
            to_hub.send(message).await.map_err(io::Error::other)?;
        }
    };

    let inbound = async {
        while let Some(message) = from_hub.next().await {
            if let Message::Binary(bytes) = message.map_err(io::Error::other)? {
                to_worker.write_all(&bytes).await?;
            }
        }
        io::Result::Ok(())
    };

    tokio::select! {
        outcome = outbound => outcome,
        outcome = inbound => outcome,
    }
}
