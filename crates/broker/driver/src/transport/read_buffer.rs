//! The read buffer of a worker: one block from which each read is split off. It is replaced when it
//! is used up.

use bytes::BytesMut;

/// The size of the block.
const BLOCK_BYTES: usize = 64 * 1024;

/// Bytes requested from a socket per read.
pub(crate) const READ_BYTES: usize = 32 * 1024;

/// Maximum unparsed input that is copied in front of the next read. Longer input gets its own
/// buffer.
pub(crate) const MAX_PREFIX_BYTES: usize = 8 * 1024;

/// Maximum number of used blocks that are kept until their payloads are released.
const USED_BLOCKS_MAX: usize = 4;

/// The shared read block. Payloads that are still in use keep the block alive.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffer {
    block: BytesMut,
    /// Empty references to the previous blocks, oldest first.
    used: Vec<BytesMut>,
}

impl ReadBuffer {
    /// Returns a region of `prefix.len() + READ_BYTES` bytes that starts with `prefix`.
    pub(crate) fn prepare(&mut self, prefix: &[u8]) -> &mut [u8] {
        debug_assert!(prefix.len() <= MAX_PREFIX_BYTES, "longer input has its own buffer");
        let wanted = prefix.len() + READ_BYTES;
        if self.block.len() < wanted {
            self.replace_block();
        }
        let region = &mut self.block[..wanted];
        region[..prefix.len()].copy_from_slice(prefix);
        region
    }

    /// Continues with a used block of which no slice is alive, or else with a new one.
    #[expect(unsafe_code, reason = "filling a block again would cost more than reading into it")]
    fn replace_block(&mut self) {
        self.block.clear();
        self.used.push(std::mem::take(&mut self.block));
        if let Some(at) = self.used.iter_mut().rposition(|block| block.try_reclaim(BLOCK_BYTES)) {
            self.block = self.used.remove(at);
            // SAFETY: `try_reclaim` never allocates, so the capacity is the whole block that
            // `zeroed` has initialized below.
            unsafe { self.block.set_len(BLOCK_BYTES) };
            return;
        }
        if self.used.len() > USED_BLOCKS_MAX {
            self.used.remove(0);
        }
        self.block = BytesMut::zeroed(BLOCK_BYTES);
    }

    /// Splits off the first `len` bytes of the region.
    pub(crate) fn take(&mut self, len: usize) -> BytesMut {
        self.block.split_to(len)
    }

    /// Returns the first `len` bytes of the region without consuming them.
    pub(crate) fn peek(&self, len: usize) -> &[u8] {
        &self.block[..len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_block_is_reused_unless_a_slice_is_alive() {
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
        assert!((first..first + BLOCK_BYTES).contains(&now), "the block is reused");
        buffer.prepare(b"")[0] = 7;
        let held = buffer.take(1);
        for _ in 0..10 {
            buffer.prepare(b"")[0] = 9;
            drop(buffer.take(READ_BYTES));
        }
        assert_eq!(held, [7].as_slice(), "a live slice is not overwritten");
    }
}
