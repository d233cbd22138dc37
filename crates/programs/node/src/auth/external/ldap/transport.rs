//! The connection to the LDAP server, with limits on its responses.
//!
//! The library buffers a message of any length, collects any number of entries, and parses recursively.
//! It accepts no other stream than a socket, so TLS ends here, and the checked responses are relayed
//! through a socket pair.
//!
//! ```text
//! element = [tag: u8][length < 0x80][content]  or  [tag: u8][0x80 + n][length: n bytes][content]
//! ```

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

/// Maximum size of all responses of one login, and maximum number and nesting of their elements.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const ELEMENTS_MAX: usize = 32_768;
const DEPTH_MAX: usize = 16;

/// The bit of a tag whose content consists of elements, and that of a length with further bytes.
const CONSTRUCTED: u8 = 0x20;
const LONG_FORM: u8 = 0x80;
/// The StartTLS request (RFC 4511 §4.14.1), the tag of its response, and the result code for success.
const START_TLS: &[u8] = b"\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037";
const EXTENDED_RESPONSE: u8 = 0x78;
const SUCCESS: &[u8] = &[0];

/// When a connection begins to use TLS.
pub(super) enum Encryption {
    None,
    Immediate(Arc<ClientConfig>),
    StartTls(Arc<ClientConfig>),
}

/// The address of the server.
pub(super) struct Server {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) encryption: Encryption,
}

impl Server {
    /// Connects, and returns the socket for the library. A task of the current runtime serves it.
    pub(super) async fn connect(&self) -> io::Result<std::os::unix::net::UnixStream> {
        let mut stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
        stream.set_nodelay(true)?;
        let tls = match &self.encryption {
            Encryption::None => return start_relay(stream),
            Encryption::Immediate(tls) => tls,
            Encryption::StartTls(tls) => {
                request_tls(&mut stream).await?;
                tls
            }
        };

        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        start_relay(Box::pin(TlsConnector::from(tls.clone()).connect(name, stream)).await?)
    }
}

async fn request_tls(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(START_TLS).await?;
    let response = Received::default().read_message(stream).await?;

    let (_, message, _) = split_element(&response)?;
    let (_, _id, operation) = split_element(message)?;
    let (tag, result, _) = split_element(operation)?;
    let (_, code, _) = split_element(result)?;
    if tag == EXTENDED_RESPONSE && code == SUCCESS {
        return Ok(());
    }
    Err(io::Error::other("the server has refused StartTLS; enable TLS there, or use ldaps://"))
}

fn start_relay(
    server: impl AsyncRead + AsyncWrite + Send + 'static,
) -> io::Result<std::os::unix::net::UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    tokio::spawn(async move {
        let (mut from_server, mut to_server) = tokio::io::split(server);
        let (mut from_library, mut to_library) = ours.into_split();
        let responses = async {
            let mut received = Received::default();
            loop {
                to_library.write_all(&received.read_message(&mut from_server).await?).await?;
            }
        };

        let outcome: io::Result<u64> = tokio::select! {
            outcome = tokio::io::copy(&mut from_library, &mut to_server) => outcome,
            outcome = responses => outcome,
        };
        // The library only notices that its socket is closed.
        if let Err(error) = outcome {
            tracing::warn!("ldap.url: the connection has failed: {error}");
        }
    });
    theirs.into_std()
}

/// What the server has sent on one connection.
#[derive(Default)]
struct Received {
    bytes: usize,
    elements: usize,
}

impl Received {
    /// Reads exactly one message, and fails if it exceeds a limit.
    async fn read_message(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
        let mut message = vec![0; 2];
        stream.read_exact(&mut message).await?;
        let header_bytes = header_bytes(message[1]);
        message.resize(header_bytes, 0);
        stream.read_exact(&mut message[2..]).await?;

        let bytes = content_bytes(&message).saturating_add(header_bytes);
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > RESPONSE_BYTES_MAX {
            return Err(exceeded(RESPONSE_BYTES_MAX, "bytes"));
        }
        message.resize(bytes, 0);
        stream.read_exact(&mut message[header_bytes..]).await?;

        self.count_elements(&message, 1)?;
        Ok(message)
    }

    fn count_elements(&mut self, mut elements: &[u8], depth: usize) -> io::Result<()> {
        if depth > DEPTH_MAX {
            return Err(exceeded(DEPTH_MAX, "levels"));
        }
        while !elements.is_empty() {
            self.elements += 1;
            if self.elements > ELEMENTS_MAX {
                return Err(exceeded(ELEMENTS_MAX, "elements"));
            }

            let (tag, content, rest) = split_element(elements)?;
            if tag & CONSTRUCTED != 0 {
                self.count_elements(content, depth + 1)?;
            }
            elements = rest;
        }
        Ok(())
    }
}

fn exceeded(limit: usize, unit: &str) -> io::Error {
    let remedy = "check ldap.search_filter and ldap.group_filter";
    io::Error::other(format!("the responses have more than {limit} {unit}; {remedy}"))
}

/// Returns the size of a header whose length begins with this byte.
fn header_bytes(first: u8) -> usize {
    2 + usize::from(first.saturating_sub(LONG_FORM))
}

/// Returns the length in a complete header.
fn content_bytes(header: &[u8]) -> usize {
    if header[1] < LONG_FORM {
        return header[1].into();
    }
    header[2..]
        .iter()
        .fold(0, |length: usize, byte| length.saturating_mul(256) | usize::from(*byte))
}

/// Returns the tag and the content of the first element, and the bytes after it.
fn split_element(bytes: &[u8]) -> io::Result<(u8, &[u8], &[u8])> {
    let split = || {
        let (header, rest) = bytes.split_at_checked(header_bytes(*bytes.get(1)?))?;
        let (content, rest) = rest.split_at_checked(content_bytes(header))?;
        Some((header[0], content, rest))
    };
    split().ok_or_else(|| io::Error::other("a response is malformed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequence(content: &[u8]) -> Vec<u8> {
        [&[0x30, 0x84][..], &(content.len() as u32).to_be_bytes(), content].concat()
    }

    /// Reads messages until the first error, which is at the latest the end of the input.
    async fn first_error(mut input: &[u8]) -> io::Error {
        let mut received = Received::default();
        loop {
            if let Err(error) = received.read_message(&mut input).await {
                return error;
            }
        }
    }

    #[tokio::test]
    async fn responses_are_limited_in_size_number_and_depth() {
        let text = [&[0x04, 0x7f][..], &[b'a'; 0x7f]].concat();
        let nested = (0..DEPTH_MAX).fold(text.clone(), |inner, _| sequence(&inner));
        for (input, unit) in [
            (b"\x30\x84\x7f\xff\xff\xff".to_vec(), "bytes"),
            (sequence(&text).repeat(8_000), "bytes"),
            (sequence(&[0x04, 0].repeat(ELEMENTS_MAX)), "elements"),
            (nested, "levels"),
        ] {
            assert!(first_error(&input).await.to_string().contains(unit), "{unit}");
        }

        let thousand_groups = sequence(&sequence(&text).repeat(4)).repeat(1_000);
        assert_eq!(first_error(&thousand_groups).await.kind(), io::ErrorKind::UnexpectedEof);
    }
}
