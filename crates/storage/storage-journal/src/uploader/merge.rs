//! Finds the small extents of a log that are merged into one (ADR 115).
//!
//! Each upload adds an extent for every active log. An extent costs a row in memory, and two
//! requests when it is read. Size-tiered merges keep the number of small extents of a log
//! logarithmic, and copy each record only a few times.

use crate::format::tier_rows::{self, ObjectExtent, TierRowError, extent_key};
use crate::read_state::ReadState;
use crate::tier::ObjectTier;

/// The number of extents from which the end of a log is merged.
const TAIL_EXTENTS_MIN: usize = 8;
/// The result of such a merge has at least this multiple of the size of its largest input.
const GROWTH_MIN: u64 = 6;
/// The number of small extents from which they are merged if no further one can join them.
const CLOSED_EXTENTS_MIN: usize = 3;
/// The maximum number of extents that are merged into one.
const RUN_EXTENTS_MAX: usize = 1_024;
/// The approximate number of rows that one search examines.
const PAGE_EXTENTS: usize = 50_000;
/// The number of rows that are read under one lock.
const SCAN_ROWS: usize = 256;

/// A scan of all extents, which is repeated after uploads and merges.
#[derive(Debug, Default)]
pub(super) struct MergeScan {
    /// The key at which the current pass continues.
    from: Option<[u8; 16]>,
    /// No extent has been added since the last pass began.
    is_current: bool,
}

impl MergeScan {
    /// Requests another pass, because extents have been added.
    pub(super) fn invalidate(&mut self) {
        self.is_current = false;
    }

    /// Begins a pass if one is due. Returns `true` if a pass is in progress.
    pub(super) fn resume(&mut self) -> bool {
        if self.from.is_none() && !std::mem::replace(&mut self.is_current, true) {
            self.from = Some([0; 16]);
        }
        self.from.is_some()
    }

    /// Returns the next extents of the pass that form one new object. They are sorted, and those of
    /// one log are adjacent.
    pub(super) fn next_object(
        &mut self,
        tier: &ObjectTier,
        read_state: &ReadState,
        max_extents: usize,
    ) -> Result<Vec<ObjectExtent>, TierRowError> {
        let Some(from) = self.from.take() else { return Ok(Vec::new()) };
        let object_bytes = tier.options.object_bytes;
        let is_mergeable = |found: &ObjectExtent| {
            size(found) < object_bytes / 4 && !tier.lost().contains(found.extent.file)
        };
        let (mut selected, mut selected_bytes) = (Vec::<ObjectExtent>::new(), 0);
        let mut rows = rows_from(read_state, from).enumerate().peekable();
        while let Some((examined, first)) = rows.next() {
            let first = first?;
            let (mut run, mut bytes, mut last) = (vec![first], size(&first), first);
            let mut is_closed = !is_mergeable(&first);
            while !is_closed
                && let Some(&(_, Ok(next))) = rows.peek()
                && next.log == first.log
            {
                is_closed = !is_mergeable(&next) || !are_adjacent(read_state, &last, &next);
                if !is_closed {
                    rows.next();
                    run.push(next);
                    (bytes, last) = (bytes + size(&next), next);
                    is_closed = bytes >= object_bytes / 2 || run.len() == RUN_EXTENTS_MAX;
                }
            }
            let due = match is_closed {
                true if run.len() >= CLOSED_EXTENTS_MIN => &run[..],
                true => &[],
                false => due_tail(&run, object_bytes / 4),
            };
            selected_bytes += due.iter().map(size).sum::<u64>();
            // A pack has only one extent of each log.
            let repeats_log = selected.last().is_some_and(|before| before.log == first.log);
            if (repeats_log && !due.is_empty())
                || selected_bytes > object_bytes
                || selected.len() + due.len() > max_extents
                || examined >= PAGE_EXTENTS
            {
                self.from = Some(extent_key(first.log, first.extent.last));
                break;
            }
            selected.extend(due);
        }
        Ok(selected)
    }
}

fn size(found: &ObjectExtent) -> u64 {
    found.extent.bytes.into()
}

/// Returns `true` if no live record lies between two extents of a log.
fn are_adjacent(read_state: &ReadState, one: &ObjectExtent, next: &ObjectExtent) -> bool {
    let gap = one.extent.last + 1..next.extent.base;
    gap.is_empty() || read_state.state().live_in(one.log, gap.start, gap.end - 1) == 0
}

/// Returns the longest end of a log that is worth a merge. It is smaller than `max_bytes`, so that
/// it can be merged again.
fn due_tail(run: &[ObjectExtent], max_bytes: u64) -> &[ObjectExtent] {
    let (mut start, mut bytes, mut largest) = (run.len(), 0, 0);
    for (at, found) in run.iter().enumerate().rev() {
        (bytes, largest) = (bytes + size(found), size(found).max(largest));
        if run.len() - at >= TAIL_EXTENTS_MIN && (largest * GROWTH_MIN..max_bytes).contains(&bytes)
        {
            start = at;
        }
    }
    &run[start..]
}

/// Iterates over the extents of all logs from a key on.
fn rows_from(
    read_state: &ReadState,
    from: [u8; 16],
) -> impl Iterator<Item = Result<ObjectExtent, TierRowError>> {
    let scan = |from: &[u8]| read_state.state().scan(tier_rows::EXTENTS, from, SCAN_ROWS);
    let pages = std::iter::successors(Some(scan(&from)), move |page| {
        Some(scan(&[&page.last()?.0[..], &[0]].concat()))
    });
    pages.flatten().map(ObjectExtent::decode)
}
