//! Compresses the blocks of data files with Zstandard (ADR 160).
//!
//! A compressed block is one frame. The header of a small batch would take a third of it, so in a
//! block of at most [`BLOCK_BYTES`], the fields that differ between batches are replaced first:
//!
//! ```text
//!  base offset, base timestamp   the difference to the previous batch of the block
//!  max timestamp                 the difference to the base timestamp
//!  crc                           the XOR with its computed value, in a batch of at most 1 KiB
//! ```

use bytes::Bytes;
use model::batch_header::{BASE_OFFSET_AT, BASE_TIMESTAMP_AT, CRC_AT, CRC_FROM, MAX_TIMESTAMP_AT};
use storage::batch;
use storage::compression::block::{
    Backoff, SAVING_DIVISOR, compress, decompress, is_precompressed,
};

use super::BLOCK_BYTES;
use crate::thread_times;

/// A smaller block would save less than the size of its index entry.
const INPUT_BYTES_MIN: usize = 256;

/// The checksum of a larger batch is stored, because it is a small part and takes longer to compute.
const SMALL_BATCH_BYTES: usize = 1 << 10;

/// Estimates from a sample whether a large batch would be compressed.
pub(crate) fn is_compressible(batch: &[u8]) -> bool {
    let sample = &batch[..batch.len().min(BLOCK_BYTES)];
    !batch::is_compressed(batch) && thread_times::exclude(|| compress(sample)).is_some()
}

/// A compressed block in both forms, with which a copy need not compress it again.
#[derive(Clone, Debug)]
pub(crate) struct CompressedBlock {
    /// The offset of its last record.
    pub(crate) last: storage::Offset,
    pub(super) batches: Bytes,
    pub(super) frame: Bytes,
}

/// Decides which blocks of one file are compressed.
#[derive(Debug, Default)]
pub(super) struct BlockCompressor {
    /// `true` while there is no time for compression.
    pub(super) must_defer: bool,
    /// `true` if a block was left uncompressed only for that reason.
    pub(super) has_deferred: bool,
    /// The block of another file that the next one is expected to equal.
    pub(super) original: Option<CompressedBlock>,
    /// `true` if the last attempt has succeeded.
    has_shrunk: bool,
    backoff: Backoff,
}

impl BlockCompressor {
    /// Ends the backoff, because the failures of one log say nothing about the next one.
    pub(super) fn start_extent(&mut self) {
        self.backoff = Backoff::default();
    }

    /// Returns the frame for a block, or `None` if its batches must be stored as they are.
    pub(super) fn compress(&mut self, batches: &[u8]) -> Option<Bytes> {
        if let Some(original) = self.original.take()
            && original.batches == batches
        {
            return Some(original.frame);
        }
        if self.backoff.skip() || batches.len() < INPUT_BYTES_MIN || is_mostly_compressed(batches) {
            return None;
        }
        // Only data that shrinks is deferred, because the file must then be written again.
        if self.must_defer && self.has_shrunk {
            self.has_deferred = true;
            return None;
        }

        let frame = thread_times::exclude(|| compress_block(batches));
        // A block takes about as long as a commit, which can be waiting for this core.
        std::thread::yield_now();

        self.has_shrunk = frame.is_some();
        self.backoff.record(self.has_shrunk);
        frame
    }
}

/// Returns `true` if producers have compressed so much of a block that the rest cannot save enough.
fn is_mostly_compressed(batches: &[u8]) -> bool {
    let mut rest = batches;
    let mut uncompressed_bytes = 0;
    while let Some(batch) = batch::length(rest).and_then(|length| rest.split_off(..length)) {
        uncompressed_bytes += if is_precompressed(batch) { 0 } else { batch.len() };
        if uncompressed_bytes >= batches.len() / SAVING_DIVISOR {
            return false;
        }
    }
    true
}

fn compress_block(batches: &[u8]) -> Option<Bytes> {
    if batches.len() > BLOCK_BYTES {
        return compress(batches);
    }

    let mut encoded = batches.to_vec();
    let mut offset = 0;
    let mut timestamp = 0;
    for batch in split_batches(&mut encoded) {
        toggle_crc(batch);
        offset = subtract(batch, BASE_OFFSET_AT, offset);
        timestamp = subtract(batch, BASE_TIMESTAMP_AT, timestamp);
        subtract(batch, MAX_TIMESTAMP_AT, timestamp);
    }
    compress(&encoded)
}

/// Returns the `length` bytes of batches in a compressed block, or `None` if the frame is invalid.
pub(super) fn decompress_block(frame: &[u8], length: usize) -> Option<Bytes> {
    let mut batches = thread_times::exclude(|| decompress(frame, length))?;
    if length > BLOCK_BYTES {
        return Some(batches.into());
    }

    let mut offset = 0;
    let mut timestamp = 0;
    for batch in split_batches(&mut batches) {
        offset = add(batch, BASE_OFFSET_AT, offset);
        timestamp = add(batch, BASE_TIMESTAMP_AT, timestamp);
        add(batch, MAX_TIMESTAMP_AT, timestamp);
        toggle_crc(batch);
    }
    Some(batches.into())
}

/// Iterates over the batches of a block, up to the first one with an invalid length.
fn split_batches(mut rest: &mut [u8]) -> impl Iterator<Item = &mut [u8]> {
    std::iter::from_fn(move || {
        let length = batch::length(rest).filter(|length| *length >= batch::HEADER_BYTES)?;
        rest.split_off_mut(..length)
    })
}

fn field<const N: usize>(batch: &mut [u8], at: usize) -> &mut [u8; N] {
    batch[at..].first_chunk_mut().expect("`split_batches` returns whole headers")
}

/// Subtracts from a field, and returns its old value.
fn subtract(batch: &mut [u8], at: usize, reference: u64) -> u64 {
    let value = u64::from_be_bytes(*field(batch, at));
    *field(batch, at) = value.wrapping_sub(reference).to_be_bytes();
    value
}

/// Adds to a field, and returns its new value.
fn add(batch: &mut [u8], at: usize, reference: u64) -> u64 {
    let value = u64::from_be_bytes(*field(batch, at)).wrapping_add(reference);
    *field(batch, at) = value.to_be_bytes();
    value
}

/// Turns the valid checksum of a small batch into zero, and back. An invalid one stays invalid.
fn toggle_crc(batch: &mut [u8]) {
    if batch.len() <= SMALL_BATCH_BYTES {
        let computed = crc32c::crc32c(&batch[CRC_FROM..]);
        let stored = u32::from_be_bytes(*field(batch, CRC_AT));
        *field(batch, CRC_AT) = (stored ^ computed).to_be_bytes();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use storage::compression::block::SKIPPED_BLOCKS_MAX;

    use super::*;
    use crate::random::Random;

    /// Returns a batch whose header has only a length, the format version and a codec.
    fn batch_with(codec: u8, records: &[u8]) -> Vec<u8> {
        let mut batch = [&[0; batch::HEADER_BYTES], records].concat();
        *field(&mut batch, 8) = (batch.len() as u32 - 12).to_be_bytes();
        batch[16] = 2;
        batch[22] = codec;
        batch
    }

    #[test]
    fn batch_with_a_codec_is_stored_as_it_is_unless_it_is_small() {
        let mut compressor = BlockCompressor::default();
        assert!(compressor.compress(&batch_with(1, &[0; 5_000])).is_none());
        assert!(compressor.compress(&batch_with(0, &[0; 5_000])).is_some());
        assert!(compressor.compress(&batch_with(1, &[0; 200]).repeat(25)).is_some());
    }

    #[test]
    fn random_blocks_cause_a_limited_backoff_and_are_not_deferred() {
        let random = batch_with(0, &Random::new(1).bytes(4_000));
        let mut compressor = BlockCompressor { must_defer: true, ..BlockCompressor::default() };
        assert!((0..68).all(|_| compressor.compress(&random).is_none()));
        assert!(!compressor.has_deferred);

        let zeros = batch_with(0, &[0; 4_000]);
        let skipped = (0..100).find(|_| compressor.compress(&zeros).is_some());
        assert_eq!(skipped, Some(SKIPPED_BLOCKS_MAX));
        assert!(compressor.compress(&zeros).is_none() && compressor.has_deferred);
    }

    #[test]
    fn frame_is_reused_only_for_equal_batches() {
        let batches = Bytes::from(batch_with(0, &[1; 1_000]));
        let frame = Bytes::from_static(b"frame");
        for (byte, is_reused) in [(1, true), (2, false)] {
            let original =
                Some(CompressedBlock { last: 0, batches: batches.clone(), frame: frame.clone() });
            let mut compressor = BlockCompressor { original, ..BlockCompressor::default() };
            let written = compressor.compress(&batch_with(0, &[byte; 1_000])).unwrap();
            assert_eq!(written == frame, is_reused);
        }
    }

    proptest! {
        #[test]
        fn block_round_trips_any_header_and_damage_never_panics(
            changes in proptest::collection::vec((0_usize..1_000, any::<u8>()), 0..60),
            damage in any::<(usize, u8)>(),
        ) {
            let mut batches = batch_with(0, &[7; 39]).repeat(10);
            for (at, byte) in changes {
                batches[at] = byte;
            }
            let mut frame = compress_block(&batches).unwrap().to_vec();
            prop_assert_eq!(decompress_block(&frame, 1_000).unwrap(), batches);

            let at = damage.0 % frame.len();
            frame[at] = damage.1;
            prop_assert!(decompress_block(&frame, 1_000).is_none_or(|read| read.len() == 1_000));
        }
    }
}
