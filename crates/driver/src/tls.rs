//! TLS between a socket and its session.
//!
//! What is encrypted and decrypted passes through buffers that all connections of a worker share.
//! An idle connection keeps its keys, and bytes only of a record that has not wholly come or gone.
//!
//! ```text
//!  socket -> incoming -> records -> place, for the session
//!  frames of a turn -> one run of records -> socket; what it does not take waits in `sealed`
//! ```

use std::io::{self, IoSlice, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use protocol::Certificate;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus,
};
use rustls::{Error, ServerConfig};

use super::feed::is_retryable;
use crate::certificate;

/// How long a handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes that a client may send before the handshake is done; a chain of certificates fits.
const HANDSHAKE_BYTES: usize = 64 * 1024;

/// Bytes encrypted at a time: whole records, and what a session writes between two flushes.
const CHUNK_BYTES: usize = 5 * 16 * 1024;

/// Room for what encryption adds to a run.
const CHUNK_OVERHEAD: usize = 4 * 1024;

/// What the keys and states of an idle connection take, about.
const MEMORY: usize = 4 * 1024;

/// The buffers of a worker that its encrypted connections use in turn.
#[derive(Debug, Default)]
pub(super) struct TlsBuffers {
    /// Encrypted bytes from a socket.
    incoming: Vec<u8>,
    /// Frames gathered for a run.
    chunk: Vec<u8>,
    /// The run, encrypted.
    outgoing: Vec<u8>,
    /// Bytes that sockets took since this was last asked.
    written: usize,
}

impl TlsBuffers {
    /// Bytes that sockets took since the last call.
    pub(super) fn take_written(&mut self) -> usize {
        std::mem::take(&mut self.written)
    }
}

/// What a read gave.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadOutcome {
    /// Bytes for the session.
    pub(super) bytes: usize,
    /// Bytes that the socket gave for them; 0 = the peer has closed its side.
    pub(super) wire: usize,
    /// The socket is empty for now.
    pub(super) drained: bool,
}

/// Why a read gave nothing.
#[derive(Debug)]
pub(super) enum TlsReadError {
    /// The socket.
    Socket(io::Error),
    /// What came through it.
    Peer(Error),
    /// The library did not expect what came through it.
    Panicked,
}

impl From<io::Error> for TlsReadError {
    fn from(error: io::Error) -> Self {
        Self::Socket(error)
    }
}

impl From<Error> for TlsReadError {
    fn from(error: Error) -> Self {
        Self::Peer(error)
    }
}

/// The encrypted side of a connection.
pub(super) struct Tls {
    rustls: UnbufferedServerConnection,
    /// The beginning of a record that has not wholly come.
    partial: Vec<u8>,
    /// Records that the socket has not taken.
    ciphertext: BytesMut,
    /// What matters until the handshake is done.
    handshake: Option<Box<Handshake>>,
    /// The peer sends nothing any more.
    peer_closed: bool,
    /// The peer was told that nothing more comes: what is written is thrown away.
    over: bool,
}

/// A handshake that is not done.
#[derive(Clone, Copy, Debug)]
struct Handshake {
    /// When it must be.
    deadline: Instant,
    /// When the client is greeted in plain text unless it has begun by itself.
    greeting: Option<Instant>,
    /// The client was greeted.
    greeted: bool,
    /// Bytes that came.
    received: usize,
}

/// What a handshake has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandshakeProgress {
    /// It waits for the client.
    Pending,
    /// The client is to be greeted in plain text, now.
    SendGreeting,
    /// It takes too long.
    TimedOut,
    /// It is done.
    Done {
        /// The client was greeted before it.
        greeted: bool,
    },
}

impl Tls {
    /// A connection whose client has not begun. With a `patience`, a client that says nothing for
    /// so long is greeted in plain text first.
    pub(super) fn new(
        config: Arc<ServerConfig>,
        now: Instant,
        tls_first_timeout: Option<Duration>,
    ) -> Result<Self, Error> {
        let handshake = Handshake {
            deadline: now + HANDSHAKE_TIMEOUT,
            greeting: tls_first_timeout.map(|tls_first_timeout| now + tls_first_timeout),
            greeted: false,
            received: 0,
        };
        Ok(Self {
            rustls: UnbufferedServerConnection::new(config)?,
            partial: Vec::new(),
            ciphertext: BytesMut::new(),
            handshake: Some(Box::new(handshake)),
            peer_closed: false,
            over: false,
        })
    }

    /// Until when something must have happened, while the handshake lasts.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.handshake.as_ref().map(|handshake| handshake.greeting.unwrap_or(handshake.deadline))
    }

    /// Whether nothing but the handshake can be read yet.
    pub(super) fn is_handshaking(&self) -> bool {
        self.rustls.is_handshaking()
    }

    /// What there is to do for the handshake.
    pub(super) fn progress(&mut self, now: Instant) -> HandshakeProgress {
        let done = !self.rustls.is_handshaking();
        let Some(handshake) = &mut self.handshake else {
            return HandshakeProgress::Done { greeted: true };
        };
        if done {
            let greeted = handshake.greeted;
            self.handshake = None;
            HandshakeProgress::Done { greeted }
        } else if now >= handshake.deadline {
            HandshakeProgress::TimedOut
        } else if handshake.greeting.is_some_and(|at| now >= at) {
            handshake.greeting = None;
            handshake.greeted = true;
            HandshakeProgress::SendGreeting
        } else {
            HandshakeProgress::Pending
        }
    }

    /// Sends bytes as they are, before anything that is encrypted.
    pub(super) fn send_plain(&mut self, bytes: &[u8]) {
        self.ciphertext.extend_from_slice(bytes);
    }

    /// Encrypted bytes that the socket has not taken.
    pub(super) fn pending_bytes(&self) -> usize {
        self.ciphertext.len()
    }

    /// What it takes in memory, about, besides what is unsent.
    pub(super) fn memory(&self) -> usize {
        MEMORY + self.partial.capacity()
    }

    /// The names in the certificate that the peer proved to own.
    pub(super) fn certificate(&self) -> Option<Certificate> {
        certificate::names(self.rustls.peer_certificates()?.first()?)
    }

    /// Reads from the socket once and decrypts into `place`, which is longer than any record.
    pub(super) fn read(
        &mut self,
        socket: &mut impl Read,
        buffers: &mut TlsBuffers,
        plaintext: &mut [u8],
    ) -> Result<ReadOutcome, TlsReadError> {
        // Whoever sends what makes the library panic ends one connection.
        let read = || self.read_records(socket, buffers, plaintext);
        catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| {
            self.over = true;
            Err(TlsReadError::Panicked)
        })
    }

    fn read_records(
        &mut self,
        socket: &mut impl Read,
        buffers: &mut TlsBuffers,
        plaintext: &mut [u8],
    ) -> Result<ReadOutcome, TlsReadError> {
        if self.peer_closed {
            return Ok(ReadOutcome { bytes: 0, wire: 0, drained: false });
        }
        buffers.incoming.resize(plaintext.len(), 0);
        let kept = self.partial.len();
        if kept >= plaintext.len() {
            return Err(Error::General("a message of the handshake is too long".to_owned()).into());
        }
        buffers.incoming[..kept].copy_from_slice(&self.partial);
        let wire = socket.read(&mut buffers.incoming[kept..])?;
        if wire == 0 {
            return Ok(ReadOutcome { bytes: 0, wire: 0, drained: false });
        }
        let drained = kept + wire < plaintext.len();
        let (bytes, used) = self.decrypt(&mut buffers.incoming[..kept + wire], plaintext)?;
        self.partial.clear();
        self.partial.extend_from_slice(&buffers.incoming[used..kept + wire]);
        if self.partial.is_empty() || self.peer_closed {
            self.partial = Vec::new();
        }
        if let Some(handshake) = &mut self.handshake {
            handshake.greeting = None;
            handshake.received += wire;
            if self.rustls.is_handshaking() && handshake.received > HANDSHAKE_BYTES {
                return Err(Error::General("the handshake is too long".to_owned()).into());
            }
        }
        // The next read tells of the end.
        Ok(ReadOutcome { bytes, wire, drained: drained && !self.peer_closed })
    }

    /// Takes all whole records: how much they held, and how much they were.
    fn decrypt(
        &mut self,
        incoming: &mut [u8],
        plaintext: &mut [u8],
    ) -> Result<(usize, usize), Error> {
        let (mut filled, mut used) = (0, 0);
        loop {
            let UnbufferedStatus { mut discard, state } =
                self.rustls.process_tls_records(&mut incoming[used..]);
            let mut more = true;
            match state {
                Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record?;
                        let end = filled + record.payload.len();
                        plaintext[filled..end].copy_from_slice(record.payload);
                        filled = end;
                        discard += record.discard;
                    }
                }
                Ok(ConnectionState::EncodeTlsData(message)) => {
                    encode(message, &mut self.ciphertext)
                }
                Ok(ConnectionState::TransmitTlsData(sent)) => sent.done(),
                Ok(ConnectionState::PeerClosed) => self.peer_closed = true,
                Err(error) => {
                    self.fail(&mut incoming[used + discard..]);
                    return Err(error);
                }
                Ok(_) => more = false,
            }
            used += discard;
            if !more {
                return Ok((filled, used));
            }
        }
    }

    /// After an error: what the peer is told of it is the last that it is sent.
    fn fail(&mut self, rest: &mut [u8]) {
        self.over = true;
        // Asked only for what waits: it must not look at the records again.
        while self.rustls.wants_write()
            && let Ok(ConnectionState::EncodeTlsData(message)) =
                self.rustls.process_tls_records(rest).state
        {
            encode(message, &mut self.ciphertext);
        }
    }

    /// Encrypts into `outgoing`, or says the last word if there is nothing to encrypt; how much it
    /// became.
    fn encrypt(&mut self, plain: &[u8], outgoing: &mut [u8]) -> io::Result<usize> {
        loop {
            // Never more than the beginning of a record; it stays.
            match self.rustls.process_tls_records(&mut self.partial).state {
                Ok(ConnectionState::WriteTraffic(mut traffic)) => {
                    let written = if plain.is_empty() {
                        traffic.queue_close_notify(outgoing)
                    } else {
                        traffic.encrypt(plain, outgoing)
                    };
                    return written.map_err(|error: EncryptError| io::Error::other(error));
                }
                Ok(ConnectionState::EncodeTlsData(message)) => {
                    encode(message, &mut self.ciphertext)
                }
                Ok(ConnectionState::TransmitTlsData(sent)) => sent.done(),
                Ok(_) => return Err(io::ErrorKind::BrokenPipe.into()),
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }

    /// Tells the peer that nothing more comes, behind all that was written.
    pub(super) fn close(&mut self) {
        if std::mem::replace(&mut self.over, true) || self.handshake.is_some() {
            return;
        }
        let mut last = [0; 256];
        // Who cannot be told sees the end of the connection.
        if let Ok(count) = self.encrypt(&[], &mut last) {
            self.ciphertext.extend_from_slice(&last[..count]);
        }
    }

    /// The socket as one that encrypts.
    pub(super) fn over<'a, S>(
        &'a mut self,
        socket: &'a mut S,
        buffers: &'a mut TlsBuffers,
    ) -> TlsWriter<'a, S> {
        TlsWriter { tls: self, socket, buffers }
    }
}

/// Appends a message of the handshake.
fn encode<D>(mut message: EncodeTlsData<'_, D>, to: &mut BytesMut) {
    let Err(EncodeError::InsufficientSize(size)) = message.encode(&mut []) else { return };
    let end = to.len();
    to.resize(end + size.required_size, 0);
    let encoded = message.encode(&mut to[end..]);
    debug_assert!(encoded.is_ok(), "there is as much room as it asked for");
}

/// A socket that encrypts what is written to it, for as long as a connection is flushed.
#[derive(Debug)]
pub(super) struct TlsWriter<'a, S> {
    tls: &'a mut Tls,
    socket: &'a mut S,
    buffers: &'a mut TlsBuffers,
}

impl<S: Write> Write for TlsWriter<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        if self.tls.over || bytes.is_empty() {
            return Ok(bytes.len());
        }
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.buffers.outgoing.resize(CHUNK_BYTES + CHUNK_OVERHEAD, 0);
        let count = self.tls.encrypt(chunk, &mut self.buffers.outgoing)?;
        let outgoing = &self.buffers.outgoing[..count];
        let written = if self.tls.ciphertext.is_empty() {
            match self.socket.write(outgoing) {
                Ok(written) => written,
                Err(error) if is_retryable(&error) => 0,
                Err(error) => return Err(error),
            }
        } else {
            0
        };
        self.buffers.written += written;
        self.tls.ciphertext.extend_from_slice(&outgoing[written..]);
        Ok(chunk.len())
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if let [one] = slices {
            return self.write(one);
        }
        let mut chunk = std::mem::take(&mut self.buffers.chunk);
        chunk.clear();
        for slice in slices {
            let available = CHUNK_BYTES - chunk.len();
            chunk.extend_from_slice(&slice[..slice.len().min(available)]);
        }
        let outcome = self.write(&chunk);
        self.buffers.chunk = chunk;
        outcome
    }

    /// Fails with `WouldBlock` as long as the socket has not taken all.
    fn flush(&mut self) -> io::Result<()> {
        while !self.tls.ciphertext.is_empty() {
            match self.socket.write(&self.tls.ciphertext) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.buffers.written += written;
                    self.tls.ciphertext.advance(written);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        // An idle connection holds no memory for it.
        self.tls.ciphertext = BytesMut::new();
        Ok(())
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("handshake", &self.handshake).finish_non_exhaustive()
    }
}
