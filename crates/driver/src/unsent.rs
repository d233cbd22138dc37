//! Bytes that a socket did not take yet.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};

/// Small pieces are gathered up to this size.
const MAX_COALESCE_BYTES: usize = 64 * 1024;

/// Pieces given to one write.
const PIECES: usize = 32;

/// A queue of bytes in order. Large frames stay shared with other receivers.
#[derive(Debug, Default)]
pub(super) struct WriteBuffer {
    pieces: VecDeque<Bytes>,
    tail: BytesMut,
    bytes: usize,
    /// When the socket last took some of it, or since when it waits.
    pub(super) stalled_since: Option<Instant>,
}

impl WriteBuffer {
    /// Bytes in the queue.
    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    /// Appends a copy.
    pub(super) fn push_copy(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
        if self.tail.len() + bytes.len() > MAX_COALESCE_BYTES {
            self.close_tail();
        }
        self.tail.extend_from_slice(bytes);
    }

    /// Appends a frame without copying it.
    pub(super) fn push(&mut self, frame: Bytes) {
        if frame.is_empty() {
            return;
        }
        self.close_tail();
        self.bytes += frame.len();
        self.pieces.push_back(frame);
    }

    /// Writes until the queue is empty (`true`) or the socket takes no more (`false`).
    ///
    /// # Errors
    ///
    /// What the socket says; it is of no use any more.
    pub(super) fn write_to(&mut self, socket: &mut impl Write) -> io::Result<bool> {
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

/// Whether a socket has taken all that it was given; one that encrypts may hold some of it.
///
/// # Errors
///
/// What the socket says; it is of no use any more.
pub(super) fn is_flushed(socket: &mut impl Write) -> io::Result<bool> {
    match socket.flush() {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes `room` bytes, then would block.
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
    fn bytes_leave_in_order_however_little_the_socket_takes() {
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
