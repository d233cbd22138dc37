//! Finds the objects that retention, compaction, purges and deletions have made obsolete.
//!
//! An object without live records is released at once. One with few is rewritten, but only after a
//! delay, because the rest of its records often expires soon too.

use std::sync::atomic::Ordering;

use storage::{Engine, EvictedRecords};

use crate::format::tier_rows::{self, ObjectExtent, ObjectRow, TierRowError};
use crate::read_state::ReadState;

/// The number of objects, and the approximate number of their extents, that one step examines.
const PAGE_OBJECTS: usize = 1_000;
const PAGE_EXTENTS: usize = 50_000;
/// The time between two pages, unless the deletion delay is shorter.
const PAGE_INTERVAL_MS: i64 = 1_000;
/// The default limit for the erasure of a record, in deletion delays.
const ERASURE_DELAYS: i64 = 25;
/// The time after which a link is given up if no import has followed its adoption.
const UNUSED_LINK_MS: i64 = 10 * EvictedRecords::IMPORT_WITHIN_MS;

/// See [`crate::JournalEngine::retire`].
pub(crate) fn retire(read_state: &ReadState, engine: &dyn Engine, is_retiring: bool) -> bool {
    let Some(tier) = read_state.tier() else { return is_retiring };
    tier.is_retiring.store(is_retiring, Ordering::Release);
    let next = |from| ObjectRow::page(engine, from, 1).ok()?.pop();
    let is_live = |row: ObjectRow| {
        row.link.is_none() && matches!(GarbageScan::examine(read_state, &row, 0, 0), Ok(None))
    };
    is_retiring && std::iter::successors(next(0), |row| next(row.id + 1)).all(is_live)
}

/// What must be done with an object.
#[derive(Debug)]
pub(super) enum Verdict {
    /// The object has no live records, so its extents are removed.
    Release,
    /// The live records of these extents are copied to a new object.
    Rewrite(Vec<ObjectExtent>),
    /// The object has its first deleted record. Its row stores the time, for later uploaders too.
    MarkStale,
    /// The delay after the release has passed.
    Delete,
}

#[derive(Debug, Default)]
pub(super) struct GarbageScan {
    /// The id at which the next page starts.
    from: u64,
    last_page_ms: Option<i64>,
}

impl GarbageScan {
    /// Examines the next objects, if that is due. The result ends with the first rewrite, so that
    /// uploads do not wait long.
    pub(super) fn next_page(
        &mut self,
        engine: &dyn Engine,
        read_state: &ReadState,
        now_ms: i64,
        delay_ms: i64,
    ) -> Result<Vec<(ObjectRow, Verdict)>, TierRowError> {
        if self.last_page_ms.is_some_and(|last| now_ms - last < PAGE_INTERVAL_MS.min(delay_ms)) {
            return Ok(Vec::new());
        }
        self.last_page_ms = Some(now_ms);
        let mut verdicts = Vec::new();
        let mut extents = 0;
        for _ in 0..PAGE_OBJECTS {
            let Some(row) = ObjectRow::page(engine, self.from, 1)?.pop() else {
                self.from = 0;
                break;
            };
            self.from = row.id + 1;
            extents += row.extents.len();
            let verdict = Self::examine(read_state, &row, now_ms, delay_ms)?;
            let is_rewrite = matches!(verdict, Some(Verdict::Rewrite(_)));
            verdicts.extend(verdict.map(|verdict| (row, verdict)));
            if is_rewrite {
                self.last_page_ms = None;
            }
            if is_rewrite || extents >= PAGE_EXTENTS {
                break;
            }
        }
        Ok(verdicts)
    }

    fn examine(
        read_state: &ReadState,
        row: &ObjectRow,
        now_ms: i64,
        delay_ms: i64,
    ) -> Result<Option<Verdict>, TierRowError> {
        let is_retiring =
            read_state.tier().is_some_and(|it| it.is_retiring.load(Ordering::Acquire));
        let stale_ms = now_ms - row.stale_since_ms.unwrap_or(now_ms);
        if let Some(at_ms) = row.delete_at_ms {
            return Ok((is_retiring || now_ms >= at_ms).then_some(Verdict::Delete));
        } else if row.link.is_some() && row.extents.is_empty() {
            return Ok((stale_ms >= UNUSED_LINK_MS).then_some(Verdict::Release));
        }
        let mut live_extents = Vec::new();
        let mut bytes = 0;
        let mut live_bytes = 0;
        let current = row.current_extents(|key| read_state.state().get(tier_rows::EXTENTS, key))?;
        // Nothing tracks the deletion of records that a merge has moved, so they count as deleted.
        let has_moved_extents = current.len() < row.extents.len();
        for found in current {
            let live = read_state.state().live_in(found.log, found.extent.base, found.extent.last);
            let size = u128::from(found.extent.bytes);
            let held = found.live_records.max(1);
            bytes += size;
            live_bytes += size * u128::from(live.min(held)) / u128::from(held);
            live_extents.extend((live > 0).then_some(found));
        }
        if has_moved_extents {
            bytes = row.length.into();
        }
        // Only a rewrite can erase the records that other shards delete from a shared object.
        if live_bytes == bytes && !row.link.is_some_and(|link| link.is_mixed || is_retiring) {
            return Ok(None);
        }
        let limit_ms = read_state.tier().and_then(|tier| tier.options.erase_within_ms);
        let limit_ms = limit_ms.map_or(delay_ms.saturating_mul(ERASURE_DELAYS), |limit| {
            i64::try_from(limit).unwrap_or(i64::MAX)
        });
        // The deletion delay follows the rewrite, and a quarter of the rest is left for the work.
        let latest_ms = (limit_ms - delay_ms) / 4 * 3;
        let wait_ms = if live_bytes * 2 < bytes { delay_ms.min(latest_ms) } else { latest_ms };
        let verdict = if live_extents.is_empty() {
            Verdict::Release
        } else if is_retiring || stale_ms >= wait_ms {
            Verdict::Rewrite(live_extents)
        } else {
            return Ok(row.stale_since_ms.is_none().then_some(Verdict::MarkStale));
        };
        Ok(Some(verdict))
    }
}
