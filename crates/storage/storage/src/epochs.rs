//! The epochs of a log, by which a reader finds where two copies of the log diverge (ADR 111).
//!
//! An epoch begins with the first append after each start of the engine. The list is a table row, so
//! it is replayed, checkpointed, replicated and backed up like any other row:
//!
//! ```text
//! [log: u64 BE] -> ([id: u64 BE][first offset: u64 BE])*
//! ```

use bytes::{Buf, Bytes};

/// The table of the rows of all tenants.
pub(crate) const TABLE: &str = "log_epochs";
/// Maximum number of epochs per log. The oldest ones are forgotten.
const EPOCHS_MAX: usize = 128;

/// Decodes a row into the id and the first offset of each epoch.
pub(crate) fn decode(mut row: &[u8]) -> Vec<(u64, u64)> {
    std::iter::from_fn(|| row.try_get_u64().ok().zip(row.try_get_u64().ok())).collect()
}

/// Returns a row with a further epoch. Its id includes the offset, because a node that leads a shard
/// twice begins two epochs with one seed.
pub(crate) fn begin(row: &[u8], seed: u64, first: u64) -> Bytes {
    let mut epochs = decode(row);
    epochs.retain(|(_, start)| *start < first);
    epochs.push((seed.wrapping_add(first), first));
    let kept = &epochs[epochs.len().saturating_sub(EPOCHS_MAX)..];
    kept.iter().flat_map(|(id, first)| [id.to_be_bytes(), first.to_be_bytes()]).flatten().collect()
}

/// Returns the short form of a seed that a log keeps in memory. It is never 0.
pub(crate) fn tag(seed: u64) -> u32 {
    (seed as u32).max(1)
}

/// Returns the [`tag`] of the seed that has begun the last epoch of a row.
pub(crate) fn last_tag(row: &[u8]) -> u32 {
    decode(row).last().map_or(0, |(id, first)| tag(id.wrapping_sub(*first)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keeps_the_newest_epochs() {
        let row = (0..200).fold(Bytes::new(), |row, first| begin(&row, 7_000, first));
        let epochs = decode(&row);
        assert_eq!((epochs.len(), epochs.last()), (EPOCHS_MAX, Some(&(7_199, 199))));
        assert_eq!(last_tag(&row), tag(7_000));
    }

    #[test]
    fn epoch_replaces_those_whose_records_were_lost() {
        let row = begin(&begin(&begin(&[], 100, 0), 200, 9), 300, 5);
        assert_eq!(decode(&row), [(100, 0), (305, 5)]);
    }
}
