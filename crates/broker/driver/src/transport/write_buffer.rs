//! The buffer for output that a socket has not accepted yet.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Write};
use std::sync::Arc;
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};

use crate::limits::memory::FrameCharge;

/// Frames of at least this size stay shared while they wait. A smaller one is copied, because it
/// can be a slice of a much larger read buffer.
const SHARED_BYTES: usize = 32 * 1024;

/// Small writes are coalesced up to this size.
const MAX_COALESCE_BYTES: usize = 64 * 1024;

/// Maximum number of slices per vectored write.
const PIECES: usize = 128;

#[derive(Debug)]
struct Piece {
    bytes: Bytes,
    storage: Storage,
}

/// The way in which the memory of a piece is accounted.
#[derive(Debug)]
enum Storage {
    /// The piece has its own allocation, which is charged to the connection.
    Owned,
    /// The piece refers to other memory, and [`WriteBuffer::charge_frames`] has not seen it yet.
    Borrowed,
    /// The piece is part of a large frame, which is charged once for all connections.
    Shared { _charge: Arc<FrameCharge> },
}

/// The address range of adjacent slices of one message, and their common charge.
struct ChargedRange {
    start: usize,
    end: usize,
    charge: Arc<FrameCharge>,
}

/// An ordered queue of output. Large frames stay shared with other subscribers.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    pieces: VecDeque<Piece>,
    /// The number of pieces that were added since [`Self::charge_frames`] last ran.
    new_pieces: usize,
    /// The queued bytes of the shared pieces.
    shared_bytes: usize,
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

    /// Returns the queued bytes that a [`FrameCharge`] covers.
    pub(crate) fn shared_bytes(&self) -> usize {
        self.shared_bytes
    }

    /// Accounts for the memory of the frames that were queued since the last call. A small frame is
    /// copied. A large one can be shared with other connections, so it gets a shared charge, which
    /// `charge_at` looks up by the memory address at which the frame ends.
    pub(crate) fn charge_frames(&mut self, mut charge_at: impl FnMut(usize) -> Arc<FrameCharge>) {
        // Give slices that are adjacent in memory one charge, because they are parts of one message
        // and any of them keeps all of it alive. The loop runs backward: `later_range` is the range
        // of the later slices, which a piece extends if it ends where that starts.
        let mut later_range: Option<ChargedRange> = None;
        let new_count = std::mem::take(&mut self.new_pieces);
        for piece in self.pieces.iter_mut().rev().take(new_count) {
            if !matches!(piece.storage, Storage::Borrowed) {
                continue;
            }
            if piece.bytes.len() < SHARED_BYTES {
                *piece =
                    Piece { bytes: Bytes::copy_from_slice(&piece.bytes), storage: Storage::Owned };
                continue;
            }

            let start = piece.bytes.as_ptr().addr();
            let end = start + piece.bytes.len();
            let range = match later_range.take() {
                Some(range) if range.start == end => ChargedRange { start, ..range },
                Some(_) | None => ChargedRange { start, end, charge: charge_at(end) },
            };
            range.charge.cover(range.end - range.start);
            self.shared_bytes += piece.bytes.len();
            piece.storage = Storage::Shared { _charge: range.charge.clone() };
            later_range = Some(range);
        }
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
        self.push_piece(frame, Storage::Borrowed);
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
                *slice = IoSlice::new(&piece.bytes);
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
            let bytes = std::mem::take(&mut self.tail).freeze();
            self.push_piece(bytes, Storage::Owned);
        }
    }

    fn push_piece(&mut self, bytes: Bytes, storage: Storage) {
        self.pieces.push_back(Piece { bytes, storage });
        self.new_pieces += 1;
    }

    fn advance(&mut self, mut written: usize) {
        self.bytes -= written.min(self.bytes);
        while let Some(piece) = self.pieces.front_mut() {
            if let Storage::Shared { .. } = piece.storage {
                self.shared_bytes -= written.min(piece.bytes.len());
            }
            if written < piece.bytes.len() {
                piece.bytes.advance(written);
                return;
            }
            written -= piece.bytes.len();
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
    use model::budget::MemoryAccount;

    use super::*;
    use crate::limits::memory::FrameCharges;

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
    fn large_frame_is_charged_once_and_in_full_until_all_have_written_it() {
        let account = Arc::<MemoryAccount>::default();
        let mut charges = FrameCharges::default();
        let message = Bytes::from(vec![1; 2 * SHARED_BYTES]);
        let [mut first, second] = [(); 2].map(|()| {
            let mut buffer = WriteBuffer::default();
            buffer.push(message.slice(..SHARED_BYTES));
            buffer.push_copy(b"head");
            buffer.push(message.slice(SHARED_BYTES..));
            buffer.charge_frames(|end| charges.get(end, &account));
            buffer
        });
        drop(second);
        first.advance(2 * SHARED_BYTES);
        assert_eq!((first.shared_bytes(), account.usage()), (4, message.len() as u64));
        first.advance(4);
        assert_eq!((first.shared_bytes(), account.usage()), (0, 0));
    }

    #[test]
    fn small_frame_releases_its_read_buffer_while_it_waits() {
        let block = Bytes::from(vec![1; 64 * 1024]);
        let mut buffer = WriteBuffer::default();
        buffer.push(block.slice(..3000));
        assert!(!block.is_unique());
        buffer.charge_frames(|_| unreachable!("the frame is small"));
        assert!(block.is_unique());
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
