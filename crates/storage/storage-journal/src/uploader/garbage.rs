//! Finds the objects that retention, compaction, purges and deletions have made obsolete.
//!
//! An object without live records is released at once. One with few is rewritten, but only after a
//! delay, because the rest of its records often expires soon too.
//!
//! A record is *live* while it is visible or pinned. To *release* an object removes its extents
//! (its ranges of logs) and schedules its deletion. A *stale* object awaits its rewrite.

use std::sync::atomic::Ordering;

use storage::{Engine, EvictedRecords};

use crate::format::tier_rows::{self, ObjectExtent, ObjectRow, ObjectSource, TierRowError};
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
        row.link.is_none()
            && row.source != ObjectSource::Staging
            && matches!(GarbageScan::examine(read_state, &row, 0, 0), Ok(None))
    };
    is_retiring
        && tier.staged.is_empty()
        && std::iter::successors(next(0), |row| next(row.id + 1)).all(is_live)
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
    /// Returns the actions that the next objects need. The result is empty if they need none, or if
    /// the next page is not due. It ends with the first rewrite, so that uploads do not wait long.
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
                // The scan has passed the last object. The next page starts at the first again.
                self.from = 0;
                break;
            };
            self.from = row.id + 1;
            extents += row.extents.len();

            let verdict = Self::examine(read_state, &row, now_ms, delay_ms)?;
            let is_rewrite = matches!(verdict, Some(Verdict::Rewrite(_)));
            if let Some(verdict) = verdict {
                verdicts.push((row, verdict));
            }
            if is_rewrite {
                // The page is incomplete, so the next step continues it without a pause.
                self.last_page_ms = None;
                break;
            }
            if extents >= PAGE_EXTENTS {
                break;
            }
        }
        Ok(verdicts)
    }

    /// Returns the action that is due for an object, if any. `delay_ms` is the deletion delay.
    fn examine(
        read_state: &ReadState,
        row: &ObjectRow,
        now_ms: i64,
        delay_ms: i64,
    ) -> Result<Option<Verdict>, TierRowError> {
        // A retiring shard is about to be removed, so its deletions and rewrites have no delay.
        let is_retiring =
            read_state.tier().is_some_and(|tier| tier.is_retiring.load(Ordering::Acquire));
        // An object that has been released only waits for its deletion.
        if let Some(at_ms) = row.delete_at_ms {
            return Ok((is_retiring || now_ms >= at_ms).then_some(Verdict::Delete));
        }
        // No extent refers to a staged object, so it has a rule of its own for its release.
        if row.source == ObjectSource::Staging {
            return Ok(None);
        }

        let stale_for_ms = row.stale_since_ms.map_or(0, |since_ms| now_ms - since_ms);
        // A link refers to an object of another shard. Until its records are imported, it has no
        // extents and counts as stale from its creation. Release it if the import does not come.
        let awaits_import = row.link.is_some() && row.extents.is_empty();
        if awaits_import {
            return Ok((stale_for_ms >= UNUSED_LINK_MS).then_some(Verdict::Release));
        }

        let ObjectUsage { live_extents, bytes, live_bytes } = ObjectUsage::of(read_state, row)?;
        // Rewrite a shared object that also has other logs (`is_mixed`), even if all records of
        // this shard are live. Only that lets the records that other shards delete be erased.
        let must_unshare = row.link.is_some_and(|link| link.is_mixed || is_retiring);
        if live_bytes == bytes && !must_unshare {
            return Ok(None);
        }
        if live_extents.is_empty() {
            return Ok(Some(Verdict::Release));
        }

        // The object needs a rewrite. The first scan marks it as stale, and the wait counts from
        // then.
        let max_wait_ms = latest_rewrite_ms(read_state, delay_ms);
        let is_mostly_deleted = live_bytes * 2 < bytes;
        let rewrite_wait_ms =
            if is_mostly_deleted { delay_ms.min(max_wait_ms) } else { max_wait_ms };
        if is_retiring || stale_for_ms >= rewrite_wait_ms {
            Ok(Some(Verdict::Rewrite(live_extents)))
        } else if row.stale_since_ms.is_none() {
            Ok(Some(Verdict::MarkStale))
        } else {
            Ok(None)
        }
    }
}

/// Returns the longest time for which an object with deleted records can wait for its rewrite.
fn latest_rewrite_ms(read_state: &ReadState, delay_ms: i64) -> i64 {
    let erase_within_ms = match read_state.tier().and_then(|tier| tier.options.erase_within_ms) {
        Some(limit_ms) => i64::try_from(limit_ms).unwrap_or(i64::MAX),
        None => delay_ms.saturating_mul(ERASURE_DELAYS),
    };
    // The deletion delay follows the rewrite, and a quarter of the rest is left for the work.
    (erase_within_ms - delay_ms) / 4 * 3
}

/// The part of an object that is still in use.
#[derive(Default)]
struct ObjectUsage {
    live_extents: Vec<ObjectExtent>,
    bytes: u128,
    /// An estimate, which assumes that the records of an extent have equal sizes.
    live_bytes: u128,
}

impl ObjectUsage {
    /// Estimates how much of an object is in use, from the share of live records in each extent.
    fn of(read_state: &ReadState, row: &ObjectRow) -> Result<Self, TierRowError> {
        let current = row.current_extents(|key| read_state.state().get(tier_rows::EXTENTS, key))?;
        let has_moved_extents = current.len() < row.extents.len();

        let mut usage = Self::default();
        for stored in current {
            let extent = stored.extent;
            let live_now = read_state.state().live_in(stored.log, extent.base, extent.last);
            let live_at_upload = stored.live_records.max(1);
            let size = u128::from(extent.compressed_bytes);
            usage.bytes += size;
            usage.live_bytes +=
                size * u128::from(live_now.min(live_at_upload)) / u128::from(live_at_upload);
            if live_now > 0 {
                usage.live_extents.push(stored);
            }
        }

        // A merge that moves extents to another object leaves their bytes in this one, where the
        // loop has not seen them. Use the size of the whole object, so that they count as garbage.
        if has_moved_extents {
            usage.bytes = row.length.into();
        }
        Ok(usage)
    }
}
