//! An entry in the index of a log, and the offsets at which its tiers end.

use std::ops::Range;

use crate::ranges;

/// The value of [`Extent::section`] for an evicted extent that awaits a refill.
const AWAITS_REFILL: (u64, u32) = (0, 1);

/// The part of a log that is in the object tier. Both offsets can be below the start of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TierBounds {
    /// The offset after the last record that this replica has only in the object tier, or 0.
    pub evicted_end: u64,
    /// The offset after the last uploaded record, or 0. It is at least `evicted_end`.
    pub uploaded_end: u64,
}

/// The batches of one log in one data file, from `base` to `last`. Any gap between them contains no
/// visible record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct Extent {
    /// Offset of the first record.
    pub base: u64,
    /// Offset of the last record.
    pub last: u64,
    /// The id of the data file.
    pub file: u64,
    /// The position and length of the extent's index in the file. Only a local extent has one.
    pub section: (u64, u32),
    /// The total size of its batches in bytes, before compression. Limits and quotas count this size.
    pub bytes: u32,
    /// The bytes that these batches take in the file. It has no meaning for an evicted extent.
    pub compressed_bytes: u32,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// The engine clock at the newest append.
    pub appended_ms: i64,
}

impl Extent {
    /// The value of [`Extent::file`] for an extent whose records are only in the object tier.
    pub const EVICTED: u64 = u64::MAX;

    /// The value of [`Extent::file`] for an extent whose records only other replicas have.
    const MISSING: u64 = u64::MAX - 1;
    /// The value of [`Extent::file`] with which a snapshot describes the batches in the WAL.
    pub const UNFLUSHED: u64 = 0;

    /// Returns `true` if the records are in a data file.
    pub fn is_local(&self) -> bool {
        self.file < Self::MISSING
    }

    /// Returns `true` if the records are only in the object tier.
    pub fn is_evicted(&self) -> bool {
        self.file == Self::EVICTED
    }

    /// Returns `true` if this replica has yet to receive the records (ADR 168).
    pub fn is_missing(&self) -> bool {
        self.file == Self::MISSING
    }

    /// Returns `true` if the records are only in the object tier, but should be on the disk too.
    pub fn awaits_refill(&self) -> bool {
        self.is_evicted() && self.section == AWAITS_REFILL
    }

    /// Returns the evicted form of this extent.
    #[must_use]
    pub fn evicted(self) -> Self {
        Self { file: Self::EVICTED, section: (0, 0), ..self }
    }

    /// Returns the form of this extent that [awaits a refill](Self::awaits_refill).
    #[must_use]
    pub fn awaiting_refill(self) -> Self {
        Self { file: Self::EVICTED, section: AWAITS_REFILL, ..self }
    }

    /// Returns the missing form of this extent, with its [`Self::transfer_time_ms`].
    #[must_use]
    pub fn missing(self, transfer_time_ms: i64) -> Self {
        Self { file: Self::MISSING, section: (transfer_time_ms.cast_unsigned(), 0), ..self }
    }

    /// Returns the engine clock that orders the download of an extent which is not local. Missing
    /// extents with the same value belong in one file.
    pub fn transfer_time_ms(&self) -> i64 {
        if self.is_missing() { self.section.0.cast_signed() } else { self.appended_ms }
    }

    /// Returns the offsets from `base` to `last`.
    pub fn offsets(&self) -> Range<u64> {
        self.base..self.last + 1
    }

    /// Returns the part that lies in a range, with an estimate of its size.
    pub fn part(&self, range: &Range<u64>) -> Option<Self> {
        let base = self.base.max(range.start);
        let last = self.last.min(range.end.checked_sub(1)?);
        let offsets = u128::from(last.checked_sub(base)? + 1);
        let all_offsets = u128::from(self.last - self.base + 1);
        let share = |bytes: u32| (u128::from(bytes) * offsets).div_ceil(all_offsets) as u32;
        let compressed_bytes = share(self.compressed_bytes);
        Some(Self { base, last, bytes: share(self.bytes), compressed_bytes, ..*self })
    }

    /// Returns the [parts](Self::part) that lie outside a set of [`ranges`].
    pub fn parts_outside(self, set: &[Range<u64>]) -> impl Iterator<Item = Self> + use<> {
        ranges::gaps(&self.offsets(), set).into_iter().filter_map(move |gap| self.part(&gap))
    }

    /// Estimates the bytes of the extent below `offset`.
    pub(crate) fn bytes_below(&self, offset: u64) -> u64 {
        let span = u128::from(self.last - self.base) + 1;
        let below = u128::from(offset.clamp(self.base, self.last.saturating_add(1)) - self.base);
        u64::try_from(u128::from(self.bytes) * below / span).unwrap_or(u64::MAX)
    }

    /// Estimates the bytes of the extent from `offset` on, which are visible if the log starts
    /// there.
    pub(crate) fn bytes_from(&self, offset: u64) -> u64 {
        u64::from(self.bytes) - self.bytes_below(offset)
    }
}
