//! The codec and the backoff with which the server compresses its own blocks of bytes (ADR 160).

use std::cell::RefCell;

use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

use crate::format::batch;

/// The default level 3 takes longer, and makes blocks of short records no smaller.
const LEVEL: i32 = 1;
/// Compression must save this fraction of the bytes to be worth its CPU time. Short records with
/// random payloads shrink by about a quarter, through their keys, and are meant to stay below it.
pub const SAVING_DIVISOR: usize = 3;
/// The most blocks that get no attempt, after attempts that have failed. The interval of the
/// attempts is then a prime, so that they do not miss data that alternates with other data.
pub const SKIPPED_BLOCKS_MAX: u32 = 30;
/// A codec gains little in a smaller batch, so a block of such batches can still shrink.
const COMPRESSED_BATCH_BYTES_MIN: usize = 4 << 10;

/// A sample of this size has about 57 different values if it is random, 41 in Base64, and 25 in JSON.
const SAMPLE_BYTES: usize = 64;
const RANDOM_VALUES_MIN: u32 = 50;

// Creating a context can take as long as its work on a block.
thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses bytes to one Zstandard frame. Returns `None` if that saves less than a third.
pub fn compress(bytes: &[u8]) -> Option<Bytes> {
    compress_below(bytes, bytes.len()).map(Bytes::from)
}

/// Like [`compress`], but the frame must be a third smaller than `reference_bytes`.
pub(super) fn compress_below(bytes: &[u8], reference_bytes: usize) -> Option<Vec<u8>> {
    let length_max = reference_bytes - reference_bytes.div_ceil(SAVING_DIVISOR);
    let mut frame = Vec::with_capacity(length_max);
    // The call fails if the frame does not fit into the capacity.
    let written = COMPRESSOR
        .with_borrow_mut(|compressor| compressor.context_mut().compress(&mut frame, bytes, LEVEL));
    written.is_ok_and(|length| length <= length_max).then_some(frame)
}

/// Reverses [`compress`]. Returns `None` unless the result has exactly `length` bytes. It allocates
/// no more than that, whatever the frame declares, so the caller must bound only `length`.
pub fn decompress(frame: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    let written = DECOMPRESSOR
        .with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(frame, &mut bytes));
    (written.ok()? == length).then_some(bytes)
}

/// Returns `true` if the producer of a record batch has left nothing to gain.
pub fn is_precompressed(batch: &[u8]) -> bool {
    batch.len() >= COMPRESSED_BATCH_BYTES_MIN && batch::is_compressed(batch)
}

/// Estimates from a sample whether a message or a batch is random, encrypted or compressed.
///
/// Such bytes need no attempt, whose failure would make a [`Backoff`] skip the blocks of other streams.
pub fn looks_random(bytes: &[u8]) -> bool {
    let Some(sample) = bytes[bytes.len() / 2..].first_chunk::<SAMPLE_BYTES>() else { return false };
    let mut seen = [0_u64; 4];
    for byte in sample {
        seen[usize::from(byte / 64)] |= 1 << (byte % 64);
    }
    seen.iter().map(|bits| bits.count_ones()).sum::<u32>() >= RANDOM_VALUES_MIN
}

/// Makes the attempts on a sequence of blocks rare while they fail.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The number of blocks that the last failed attempt made it skip, and those that are left.
    interval: u32,
    blocks_to_skip: u32,
}

impl Backoff {
    /// Counts a block, and returns `true` if it must get no attempt.
    pub fn skip(&mut self) -> bool {
        let is_skipped = self.blocks_to_skip > 0;
        self.blocks_to_skip -= u32::from(is_skipped);
        is_skipped
    }

    /// Records the result of an attempt.
    pub fn record(&mut self, has_shrunk: bool) {
        self.interval =
            if has_shrunk { 0 } else { (2 * self.interval).clamp(1, SKIPPED_BLOCKS_MAX) };
        self.blocks_to_skip = self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_bytes_look_random_and_text_does_not() {
        let text: String = (0..9_000_u32).map(|n| format!("{{\"id\":{}}}", n.pow(2))).collect();
        assert!(!looks_random(text.as_bytes()) && !looks_random(b"short"));
        assert!(looks_random(&compress(text.as_bytes()).unwrap()));
    }

    #[test]
    fn frame_of_another_length_is_rejected() {
        let frame = compress(&[0; 1 << 20]).unwrap();
        assert!(decompress(&frame, 1 << 20).is_some());
        assert_eq!(decompress(&frame, 1_000), None);
        assert_eq!(decompress(&frame, 2 << 20), None);
    }
}
