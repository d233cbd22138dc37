//! What a payload says about itself, and what a receiver concludes.
//!
//! ```text
//! [run: u32 BE][publisher: u32 BE][number: u64 BE][time: u64 BE, ns since the run began]
//! [crc32c: u32 BE of all other bytes][filler]
//! ```

use std::collections::BTreeSet;

/// Length of a stamp, and so of the shortest payload.
pub(super) const HEADER_BYTES: usize = CRC_AT + 4;

const CRC_AT: usize = 24;

/// Numbers that one tracker remembers as missing; beyond, they count as lost at once.
const MISSING_MAX: usize = 1 << 20;

/// The stamp of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PayloadHeader {
    /// Random for each run: what an earlier run left behind is told apart.
    pub(super) run: u32,
    /// Which publisher.
    pub(super) publisher: u32,
    /// Counts from 0 for each publisher.
    pub(super) number: u64,
    /// When it was to be sent.
    pub(super) time_ns: u64,
}

/// What a payload turns out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PayloadCheck {
    /// This run published it, and it is whole.
    Valid(PayloadHeader),
    /// This run published it, and something has changed it since.
    Corrupt,
    /// Something else published it.
    Foreign,
}

impl PayloadHeader {
    /// Writes the stamp to the front of a payload of at least [`BYTES`].
    pub(super) fn write(self, payload: &mut [u8]) {
        let mut bytes = [0; CRC_AT];
        let fields = self.run.to_be_bytes().into_iter().chain(self.publisher.to_be_bytes());
        let fields = fields.chain(self.number.to_be_bytes()).chain(self.time_ns.to_be_bytes());
        for (slot, byte) in bytes.iter_mut().zip(fields) {
            *slot = byte;
        }
        let Some((front, rest)) = payload.split_first_chunk_mut::<CRC_AT>() else { return };
        *front = bytes;
        if let Some((slot, filler)) = rest.split_first_chunk_mut() {
            *slot = checksum(front, filler).to_be_bytes();
        }
    }

    /// Reads a payload of the run `run`, or of something else.
    pub(super) fn read(payload: &[u8], run: u32) -> PayloadCheck {
        let parsed = || {
            let (front, rest) = payload.split_first_chunk::<CRC_AT>()?;
            let (crc, filler) = rest.split_first_chunk()?;
            let is_intact = u32::from_be_bytes(*crc) == checksum(front, filler);
            let (run, rest) = front.split_first_chunk()?;
            let (publisher, rest) = rest.split_first_chunk()?;
            let (number, rest) = rest.split_first_chunk()?;
            let header = Self {
                run: u32::from_be_bytes(*run),
                publisher: u32::from_be_bytes(*publisher),
                number: u64::from_be_bytes(*number),
                time_ns: u64::from_be_bytes(*rest.first_chunk()?),
            };
            Some((header, is_intact))
        };
        match parsed() {
            Some((header, true)) if header.run == run => PayloadCheck::Valid(header),
            Some((header, false)) if header.run == run => PayloadCheck::Corrupt,
            // Cut off behind the number of the run.
            None if payload.starts_with(&run.to_be_bytes()) => PayloadCheck::Corrupt,
            Some(_) | None => PayloadCheck::Foreign,
        }
    }
}

fn checksum(front: &[u8], filler: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(front), filler)
}

/// What was received of one publisher.
#[derive(Clone, Debug, Default)]
pub(super) struct SequenceTracker {
    next: u64,
    missing: BTreeSet<u64>,
    untracked_lost: u64,
    /// Received again.
    pub(super) duplicates: u64,
    /// Received after a later one.
    pub(super) reordered: u64,
}

impl SequenceTracker {
    /// Takes in a number, where all are to come.
    pub(super) fn record(&mut self, number: u64) {
        if number == self.next {
            self.next += 1;
        } else if number > self.next {
            for missing in self.next..number {
                if self.missing.len() < MISSING_MAX {
                    self.missing.insert(missing);
                } else {
                    self.untracked_lost += 1;
                }
            }
            self.next = number + 1;
        } else if self.missing.remove(&number) {
            self.reordered += 1;
        } else {
            self.duplicates += 1;
        }
    }

    /// Takes in a number, where others receive those in between: only the order can be judged.
    pub(super) fn record_shared(&mut self, number: u64) {
        if number < self.next {
            self.reordered += 1;
        } else {
            self.next = number + 1;
        }
    }

    /// How many of the first `sent` never came.
    pub(super) fn lost(&self, sent: u64) -> u64 {
        self.missing.len() as u64 + self.untracked_lost + sent.saturating_sub(self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::{HEADER_BYTES, PayloadCheck, PayloadHeader, SequenceTracker};

    #[test]
    fn a_stamp_is_read_back_and_any_change_shows() {
        let header = PayloadHeader { run: 0x0102_0304, publisher: 2, number: u64::MAX, time_ns: 4 };
        let mut payload = [0xff; HEADER_BYTES + 3];
        header.write(&mut payload);
        assert_eq!(PayloadHeader::read(&payload, header.run), PayloadCheck::Valid(header));
        assert_eq!(PayloadHeader::read(&payload, 7), PayloadCheck::Foreign, "another run's");
        assert_eq!(PayloadHeader::read(b"hello", header.run), PayloadCheck::Foreign);
        for cut in 4..payload.len() {
            assert_eq!(
                PayloadHeader::read(&payload[..cut], header.run),
                PayloadCheck::Corrupt,
                "{cut} bytes"
            );
        }
        for at in 4..payload.len() {
            payload[at] ^= 1;
            assert_eq!(
                PayloadHeader::read(&payload, header.run),
                PayloadCheck::Corrupt,
                "byte {at}"
            );
            payload[at] ^= 1;
        }
    }

    #[test]
    fn loss_repeats_and_disorder_are_told_apart() {
        let mut tracker = SequenceTracker::default();
        for number in [0, 1, 4, 2, 4, 0, 6] {
            tracker.record(number);
        }
        assert_eq!((tracker.duplicates, tracker.reordered), (2, 1));
        assert_eq!(tracker.lost(7), 2, "3 and 5");
        assert_eq!(tracker.lost(10), 5, "and 7, 8, 9");
    }

    #[test]
    fn of_a_share_only_the_order_is_judged() {
        let mut tracker = SequenceTracker::default();
        for number in [3, 8, 5, 9] {
            tracker.record_shared(number);
        }
        assert_eq!((tracker.duplicates, tracker.reordered), (0, 1));
    }
}
