//! The socket of a shard connection between nodes, with its established TLS connection.

use std::io::{self, BufRead, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};

/// The encrypted bytes that wait for the socket. More would delay keep-alives and acknowledgements.
const TLS_BUFFER_BYTES: usize = 256 * 1024;

/// A connection to another node whose handshake is complete.
#[derive(Debug)]
pub struct ShardConnectionStream {
    socket: TcpStream,
    tls: Option<Box<rustls::Connection>>,
    cross_zone: Option<CrossZone>,
}

/// The treatment of a connection to another zone.
#[derive(Debug)]
pub struct CrossZone {
    /// The counter of the bytes that the socket accepts, including those of TLS.
    pub sent_bytes: Arc<AtomicU64>,
    /// Whether publishes and deliveries are compressed.
    pub compresses: bool,
}

impl ShardConnectionStream {
    /// Wraps a socket and its TLS connection, which can already hold plaintext. Only tests pass no
    /// TLS connection.
    ///
    /// # Errors
    ///
    /// Returns an error if the options of the socket cannot be set.
    pub fn new(socket: std::net::TcpStream, tls: Option<rustls::Connection>) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
        let mut tls = tls.map(Box::new);
        if let Some(tls) = &mut tls {
            tls.set_buffer_limit(Some(TLS_BUFFER_BYTES));
        }
        Ok(Self { socket: TcpStream::from_std(socket), tls, cross_zone: None })
    }

    /// Declares that the other node is in another zone.
    #[must_use]
    pub fn across_zones(self, cross_zone: CrossZone) -> Self {
        Self { cross_zone: Some(cross_zone), ..self }
    }

    pub(crate) fn compresses(&self) -> bool {
        self.cross_zone.as_ref().is_some_and(|cross_zone| cross_zone.compresses)
    }

    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        registry.register(&mut self.socket, token, Interest::READABLE | Interest::WRITABLE)
    }

    /// Reads the socket once into `buffer`, and passes the plaintext to `on_plaintext`. Returns the
    /// number of bytes that the socket has supplied, which is 0 at the end of the stream.
    pub(crate) fn read(
        &mut self,
        buffer: &mut [u8],
        on_plaintext: &mut dyn FnMut(&[u8]),
    ) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            let count = self.socket.read(buffer)?;
            on_plaintext(&buffer[..count]);
            return Ok(count);
        };

        // First pass on any data that arrived with the handshake and is still in the TLS
        // connection.
        let is_open = take_plaintext(tls, on_plaintext)?;
        if !is_open {
            return Ok(0);
        }

        let count = self.socket.read(buffer)?;
        let mut rest = &buffer[..count];
        while !rest.is_empty() {
            // Decrypt the next part, and report the end of the stream if the peer has closed TLS.
            if tls.read_tls(&mut rest)? == 0 || !take_plaintext(tls, on_plaintext)? {
                return Ok(0);
            }
        }
        Ok(count)
    }

    /// Takes bytes from the front of `output`, and returns their number. They can stay in a buffer
    /// until [`Self::flush`].
    pub(crate) fn write(&mut self, output: &[u8]) -> io::Result<usize> {
        self.flush()?;
        match &mut self.tls {
            Some(tls) => tls.writer().write(output),
            None => self.socket.write(output),
        }
    }

    /// Ends the output, and discards input into `buffer`. Returns `true` once the other end has closed
    /// too. Closing earlier could reset the connection, which discards the bytes in flight.
    pub(crate) fn finish(&mut self, buffer: &mut [u8]) -> bool {
        // A repeated call can fail, which the read then shows.
        let _ = self.socket.shutdown(std::net::Shutdown::Write);
        match self.socket.read(buffer) {
            Ok(count) => count == 0,
            Err(error) => {
                !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
            }
        }
    }

    /// Writes the buffered TLS records to the socket.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return Ok(()) };
        while tls.wants_write() {
            let count = tls.write_tls(&mut self.socket)?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            if let Some(cross_zone) = &self.cross_zone {
                cross_zone.sent_bytes.fetch_add(count as u64, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}

/// Decrypts the complete records and passes them on. Returns `false` at the end of the stream.
fn take_plaintext(tls: &mut rustls::Connection, take: &mut dyn FnMut(&[u8])) -> io::Result<bool> {
    tls.process_new_packets().map_err(io::Error::other)?;
    let mut reader = tls.reader();
    loop {
        let count = match reader.fill_buf() {
            Ok([]) => return Ok(false),
            Ok(bytes) => {
                take(bytes);
                bytes.len()
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            Err(error) => return Err(error),
        };
        reader.consume(count);
    }
}
