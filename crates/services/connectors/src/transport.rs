//! Outgoing TCP connections, with TLS if the remote system needs it.

use std::io;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::Remote;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects to a server of the remote system. `address` has the form `host:port`.
pub(crate) async fn open_stream(remote: &Remote, address: &str) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = &remote.tls else { return Ok(Box::new(stream)) };
    let host = address.rsplit_once(':').unwrap_or_default().0.trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(tls.rustls.clone()).connect(name, stream).await?))
}
