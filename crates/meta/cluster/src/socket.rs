//! A TCP connection between nodes.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

const KEEPALIVE: Duration = Duration::from_secs(5);
const READ_BUFFER_BYTES: usize = 128 << 10;

/// A TCP connection with an optional read buffer. rustls reads only a few KiB at a time.
#[derive(Debug)]
pub(crate) struct Socket {
    tcp: TcpStream,
    buffer: Box<[u8]>,
    unread: Range<usize>,
    /// The counter of the sent bytes, once the handshake has shown that they leave the zone.
    counter: Option<Arc<AtomicU64>>,
    /// The bytes that were sent without a counter.
    uncounted_bytes: u64,
}

impl Socket {
    pub(crate) fn new(tcp: TcpStream) -> io::Result<Self> {
        tcp.set_nodelay(true)?;
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
        Ok(Self { tcp, buffer: Box::default(), unread: 0..0, counter: None, uncounted_bytes: 0 })
    }

    /// Adds all sent bytes to a counter, including those of the handshake.
    pub(crate) fn count_into(&mut self, counter: Arc<AtomicU64>) {
        counter.fetch_add(std::mem::take(&mut self.uncounted_bytes), Ordering::Relaxed);
        self.counter = Some(counter);
    }

    pub(crate) fn counter(&self) -> Option<&Arc<AtomicU64>> {
        self.counter.as_ref()
    }

    /// Counts the result of a write, and returns it.
    fn count(&mut self, bytes: usize) -> usize {
        if let Some(counter) = &self.counter {
            counter.fetch_add(bytes as u64, Ordering::Relaxed);
        } else {
            self.uncounted_bytes += bytes as u64;
        }
        bytes
    }

    /// Starts to read ahead. [`Socket::into_std`] must not be called afterwards.
    pub(crate) fn buffer_reads(&mut self) {
        self.buffer = vec![0; READ_BUFFER_BYTES].into();
    }

    pub(crate) fn into_std(self) -> io::Result<std::net::TcpStream> {
        self.tcp.into_std()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { tcp, buffer, unread, .. } = self.get_mut();
        // There is no buffer until `buffer_reads` is called.
        if buffer.is_empty() {
            return Pin::new(tcp).poll_read(context, out);
        }

        if unread.start == unread.end {
            let mut space = ReadBuf::new(buffer);
            ready!(Pin::new(tcp).poll_read(context, &mut space))?;
            *unread = 0..space.filled().len();
        }

        let end = unread.end.min(unread.start + out.remaining());
        out.put_slice(&buffer[unread.start..end]);
        unread.start = end;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, bytes).map_ok(|count| self.count(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write_vectored(context, slices);
        written.map_ok(|count| self.count(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
