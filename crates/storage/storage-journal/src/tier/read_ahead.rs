//! Recognizes the sequential readers of a log, and decides how far to read ahead of them.
//!
//! The window is a quarter of what a reader has read before. A single request therefore downloads
//! little more than its reply, and a reader that stops wastes only a fraction of its traffic.

use std::collections::BTreeMap;

use storage::{LogId, Offset, StoredBatch};

/// The maximum number of bytes that are read ahead of one reader.
const WINDOW_BYTES_MAX: usize = 8 << 20;
/// The smallest window that is worth a request.
const WINDOW_BYTES_MIN: usize = 64 << 10;
/// The maximum number of offsets that a sequential reader skips between two reads.
const SKIPPED_MAX: u64 = 64;
/// The number of remembered readers at which the less recent half is forgotten.
const READERS_MAX: usize = 2_048;

#[derive(Clone, Copy, Debug, Default)]
struct Reader {
    /// The offset after its last read.
    end: Offset,
    /// The bytes that it has read.
    bytes: usize,
    /// The value of `bytes` from which the window is filled again.
    refill_at: usize,
    /// The number of its last read.
    sequence: usize,
}

#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The readers by the start of their last read.
    readers: BTreeMap<(LogId, Offset), Reader>,
    sequence: usize,
}

impl ReadAhead {
    /// Records a read, and returns the number of bytes after it that must be downloaded now.
    pub(super) fn advance(&mut self, log: LogId, from: Offset, batches: &[StoredBatch]) -> usize {
        let mut reader = self.take_reader(log, from).unwrap_or_default();
        // `reader.bytes` is the total that this reader has read so far.
        let window = (reader.bytes / 4).min(WINDOW_BYTES_MAX);
        for batch in batches {
            // A batch that is read again does not count twice.
            if batch.last >= reader.end {
                reader.bytes = reader.bytes.saturating_add(batch.bytes.len());
                reader.end = batch.last + 1;
            }
        }

        // Read ahead again each time the reader has consumed half of the window.
        let needs_refill = window >= WINDOW_BYTES_MIN && reader.bytes >= reader.refill_at;
        if needs_refill {
            reader.refill_at = reader.bytes.saturating_add(window / 2);
        }

        // `sequence` numbers the reads. If the table is full, keep only the most recent readers.
        self.sequence = self.sequence.wrapping_add(1);
        if self.readers.len() >= READERS_MAX {
            self.readers
                .retain(|_, other| self.sequence.wrapping_sub(other.sequence) < READERS_MAX / 2);
        }
        self.readers.insert((log, from), Reader { sequence: self.sequence, ..reader });

        if needs_refill { window } else { 0 }
    }

    /// Removes and returns the reader that a read at `from` continues, if there is one.
    fn take_reader(&mut self, log: LogId, from: Offset) -> Option<Reader> {
        let (&key, nearest) = self.readers.range((log, 0)..=(log, from)).next_back()?;
        if from > nearest.end + SKIPPED_MAX {
            return None;
        }
        self.readers.remove(&key)
    }
}
