//! An authenticated connection to another node, and the frames on it.
//!
//! A frame is a length of 4 bytes, in network order, and that many bytes.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use consensus::{BoxFuture, Connection, FRAME_BYTES_MAX, FrameReceiver, FrameSender};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio_rustls::TlsStream;

use crate::metrics::Counters;
use crate::socket::Socket;

/// The size of the largest control message. It is also the most that is allocated ahead of the data.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The most bytes that a Raft connection encrypts for one system call.
const WRITE_BYTES: usize = 512 << 10;

/// A connection to a node that has proved that it knows the cluster secret.
#[derive(Debug)]
pub struct PeerStream {
    tls: TlsStream<Socket>,
    pub(crate) peer_name: String,
    pub(crate) shard: u16,
}

impl PeerStream {
    pub(crate) fn new(tls: impl Into<TlsStream<Socket>>) -> Self {
        Self { tls: tls.into(), peer_name: String::new(), shard: 0 }
    }

    /// Returns the name of the node at the other end.
    pub fn peer_name(&self) -> &str {
        &self.peer_name
    }

    /// Returns the shard that an accepted connection is meant for.
    pub fn shard(&self) -> u16 {
        self.shard
    }

    /// Returns the counter of the sent bytes, if they go to another zone. The caller of
    /// [`Self::into_parts`] must add the bytes that it writes to the socket.
    pub fn cross_zone_counter(&self) -> Option<Arc<AtomicU64>> {
        self.tls.get_ref().0.counter().cloned()
    }

    pub(crate) fn count_into(&mut self, counter: Arc<AtomicU64>) {
        self.tls.get_mut().0.count_into(counter);
    }

    /// Returns the non-blocking socket and the TLS state, which can contain unread plaintext.
    ///
    /// # Errors
    ///
    /// Returns an error if the socket cannot be removed from its runtime.
    pub fn into_parts(self) -> io::Result<(std::net::TcpStream, rustls::Connection)> {
        let (socket, tls) = match self.tls {
            TlsStream::Client(stream) => {
                let (socket, tls) = stream.into_inner();
                (socket, tls.into())
            }
            TlsStream::Server(stream) => {
                let (socket, tls) = stream.into_inner();
                (socket, tls.into())
            }
        };
        Ok((socket.into_std()?, tls))
    }

    pub(crate) async fn send_frame(&mut self, frame: Bytes) -> io::Result<()> {
        write_frames(&mut self.tls, vec![frame]).await
    }

    /// Returns the frame of the next control message.
    pub(crate) async fn receive_frame(&mut self) -> io::Result<Bytes> {
        read_frame(&mut self.tls, MESSAGE_BYTES_MAX).await
    }

    /// Returns the connection as a stream of bytes.
    pub fn into_io(self) -> impl AsyncRead + AsyncWrite + Unpin + Send {
        self.tls
    }

    /// Returns the connection as an exchange of frames.
    pub fn into_frames(mut self) -> Connection {
        if let TlsStream::Server(stream) = &mut self.tls {
            stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
        }
        self.into_raft_connection(&Arc::default())
    }

    pub(crate) fn into_raft_connection(mut self, counters: &Arc<Counters>) -> Connection {
        self.tls.get_mut().0.buffer_reads();
        // Only the end that has connected sends entries.
        if let TlsStream::Client(stream) = &mut self.tls {
            stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES));
        }
        let (reader, writer) = tokio::io::split(self.tls);
        Connection {
            sender: Box::new(Counted(writer, counters.clone())),
            receiver: Box::new(Counted(reader, counters.clone())),
        }
    }
}

/// One half of a Raft connection.
struct Counted<T>(T, Arc<Counters>);

impl FrameSender for Counted<WriteHalf<TlsStream<Socket>>> {
    fn send_all(&mut self, frames: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>> {
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        self.1.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
        Box::pin(write_frames(&mut self.0, frames))
    }
}

impl FrameReceiver for Counted<ReadHalf<TlsStream<Socket>>> {
    fn receive(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            let frame = read_frame(&mut self.0, FRAME_BYTES_MAX).await?;
            self.1.bytes_received.fetch_add(frame.len() as u64, Ordering::Relaxed);
            Ok(frame)
        })
    }
}

/// Writes each frame after its length without copying it, and flushes the writer.
async fn write_frames(
    writer: &mut (impl AsyncWrite + Unpin),
    frames: Vec<Bytes>,
) -> io::Result<()> {
    let mut lengths = Vec::with_capacity(frames.len());
    for frame in &frames {
        lengths.push(u32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes());
    }
    let mut slices = Vec::with_capacity(2 * frames.len());
    for (length, frame) in lengths.iter().zip(&frames) {
        slices.extend([IoSlice::new(length), IoSlice::new(frame)]);
    }

    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let written = writer.write_vectored(rest).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, written);
    }
    writer.flush().await
}

async fn read_frame(reader: &mut (impl AsyncRead + Unpin), max_bytes: usize) -> io::Result<Bytes> {
    let length = reader.read_u32().await? as usize;
    if length > max_bytes {
        return Err(io::Error::other(format!("a frame of {length} bytes exceeds the limit")));
    }

    let mut frame = Vec::with_capacity(length.min(MESSAGE_BYTES_MAX));
    let mut rest = reader.take(length as u64);
    while frame.len() < length {
        if rest.read_buf(&mut frame).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(frame.into())
}
