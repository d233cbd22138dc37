//! The offsets that a log has skipped in the forced promotions of standby clusters (ADR 149).

use std::ops::Range;

use broker_api::Position;
use storage::{Engine, LogId};

/// Returns the ascending gaps of a log that ends at `end`, without the smaller ones of crashes.
pub(crate) fn promotion_gaps(engine: &dyn Engine, log: LogId, end: u64) -> Vec<Range<u64>> {
    if end < Position::SKIPPED_IN_PROMOTION {
        return Vec::new();
    }
    let mut gaps = engine.skipped_offsets(log);
    gaps.retain(|gap| gap.end <= end && gap.end - gap.start >= Position::SKIPPED_IN_PROMOTION);
    gaps
}
