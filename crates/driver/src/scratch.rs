//! The read buffer of a worker: one block, cut into what is read, renewed when it is used up.

use bytes::BytesMut;

/// The size of the block.
const BLOCK_BYTES: usize = 64 * 1024;

/// Bytes asked of a socket at a time.
pub(super) const READ_BYTES: usize = 32 * 1024;

/// A rest of at most this size is put in front of what is read next, instead of growing a buffer.
pub(super) const MAX_PREFIX_BYTES: usize = 8 * 1024;

/// The block; payloads that are still in use keep their part of it alive.
#[derive(Debug, Default)]
pub(super) struct ReadBuffer(BytesMut);

impl ReadBuffer {
    /// A place of `front + READ` bytes that begins with `front`.
    pub(super) fn prepare(&mut self, prefix: &[u8]) -> &mut [u8] {
        debug_assert!(prefix.len() <= MAX_PREFIX_BYTES, "longer rests have a buffer of their own");
        let wanted = prefix.len() + READ_BYTES;
        if self.0.len() < wanted {
            self.0.clear();
            // Takes the whole block again if nobody holds a part of it, else a new one.
            self.0.reserve(BLOCK_BYTES);
            self.0.resize(BLOCK_BYTES, 0);
        }
        let region = &mut self.0[..wanted];
        region[..prefix.len()].copy_from_slice(prefix);
        region
    }

    /// Cuts off the first `len` bytes of the place.
    pub(super) fn take(&mut self, len: usize) -> BytesMut {
        self.0.split_to(len)
    }

    /// The first bytes of the place.
    pub(super) fn peek(&self, len: usize) -> &[u8] {
        &self.0[..len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_is_used_again_unless_a_part_is_held() {
        let mut buffer = ReadBuffer::default();
        let first = buffer.prepare(b"").as_ptr().addr();
        for round in 0..100_u8 {
            buffer.prepare(b"ab")[2] = round;
            assert_eq!(buffer.take(3), [b'a', b'b', round].as_slice());
        }
        for _ in 0..10 {
            buffer.prepare(b"");
            drop(buffer.take(READ_BYTES));
        }
        let now = buffer.prepare(b"").as_ptr().addr();
        assert!((first..first + BLOCK_BYTES).contains(&now), "the same memory");
        buffer.prepare(b"")[0] = 7;
        let held = buffer.take(1);
        for _ in 0..10 {
            buffer.prepare(b"")[0] = 9;
            drop(buffer.take(READ_BYTES));
        }
        assert_eq!(held, [7].as_slice(), "what is held does not change");
    }
}
