//! The offsets that a log has lost in a repair or in a recovery from the object tier (ADR 122).
//!
//! Copiers count them, possibly long after an operator has cleared the list of damage. They are
//! therefore a table row, like the [epochs](crate::epochs):
//!
//! ```text
//! [log: u64 BE] -> ([first offset: u64 BE][end: u64 BE])*
//! ```

use std::ops::Range;

use bytes::Bytes;

use crate::{epochs, ranges};

/// The table of the rows of all tenants.
pub(crate) const TABLE: &str = "log_losses";
/// Maximum number of lost ranges that a log remembers. The lowest ones are forgotten.
const RANGES_MAX: usize = 128;

/// Decodes a row into ascending ranges.
pub(crate) fn decode(row: &[u8]) -> Vec<Range<u64>> {
    epochs::decode(row).into_iter().map(|(first, end)| first..end).collect()
}

/// Returns a row with further offsets.
pub(crate) fn add(row: &[u8], offsets: Range<u64>) -> Bytes {
    let mut lost = decode(row);
    ranges::add(&mut lost, offsets);
    let kept = &lost[lost.len().saturating_sub(RANGES_MAX)..];
    kept.iter().flat_map(|range| [range.start, range.end]).flat_map(u64::to_be_bytes).collect()
}
