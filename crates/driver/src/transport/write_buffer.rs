//! The buffer for output that a socket has not accepted yet.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};

/// Small writes are coalesced up to this size.
const MAX_COALESCE_BYTES: usize = 64 * 1024;

/// Maximum number of slices per vectored write.
const PIECES: usize = 32;

/// An ordered queue of output. Large frames stay shared with other subscribers.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    pieces: VecDeque<Bytes>,
    tail: BytesMut,
    bytes: usize,
    /// The time of the last write progress, or the time at which the output was first queued.
    pub(crate) stalled_since: Option<Instant>,
}

impl WriteBuffer {
    /// Returns the number of queued bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes
    }

    /// Appends a copy.
    pub(crate) fn push_copy(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
        if self.tail.len() + bytes.len() > MAX_COALESCE_BYTES {
            self.close_tail();
        }
        self.tail.extend_from_slice(bytes);
    }

    /// Appends a frame without copying it.
    pub(crate) fn push(&mut self, frame: Bytes) {
        if frame.is_empty() {
            return;
        }
        self.close_tail();
        self.bytes += frame.len();
        self.pieces.push_back(frame);
    }

    /// Writes until the queue is empty (`true`) or the socket would block (`false`).
    ///
    /// # Errors
    ///
    /// Returns the socket error, after which the connection is unusable.
    pub(crate) fn write_to(&mut self, socket: &mut impl Write) -> io::Result<bool> {
        self.close_tail();
        while !self.pieces.is_empty() {
            let mut slices = [IoSlice::new(&[]); PIECES];
            let mut count = 0;
            for (slice, piece) in slices.iter_mut().zip(&self.pieces) {
                *slice = IoSlice::new(piece);
                count += 1;
            }
            match socket.write_vectored(&slices[..count]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            self.pieces.push_back(std::mem::take(&mut self.tail).freeze());
        }
    }

    fn advance(&mut self, mut written: usize) {
        self.bytes -= written.min(self.bytes);
        while let Some(piece) = self.pieces.front_mut() {
            if written < piece.len() {
                piece.advance(written);
                return;
            }
            written -= piece.len();
            self.pieces.pop_front();
        }
    }
}

/// Flushes a writer and returns `true` if it holds no more output. A TLS writer may hold some.
///
/// # Errors
///
/// Returns the socket error, after which the connection is unusable.
pub(crate) fn is_flushed(socket: &mut impl Write) -> io::Result<bool> {
    match socket.flush() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns `true` if a failed write can be retried later.
pub(crate) fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Accepts `capacity` bytes, then would block.
    struct SlowSocket {
        capacity: usize,
        got: Vec<u8>,
    }

    impl Write for SlowSocket {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.capacity == 0 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let count = bytes.len().min(self.capacity).min(7);
            self.capacity -= count;
            self.got.extend_from_slice(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn write_buffer_keeps_order_across_short_writes() {
        let mut buffer = WriteBuffer::default();
        let mut expected = Vec::new();
        for round in 0..50_u8 {
            let small = vec![round; 5];
            buffer.push_copy(&small);
            expected.extend_from_slice(&small);
            let large = Bytes::from(vec![round ^ 0xff; 3000]);
            buffer.push(large.clone());
            expected.extend_from_slice(&large);
        }
        assert_eq!(buffer.len(), expected.len());
        let mut socket = SlowSocket { capacity: 0, got: Vec::new() };
        for _ in 0..1000 {
            socket.capacity = 301;
            if buffer.write_to(&mut socket).unwrap() {
                break;
            }
            assert_eq!(buffer.len(), expected.len() - socket.got.len());
        }
        assert_eq!(buffer.len(), 0);
        assert_eq!(socket.got, expected);
    }
}
