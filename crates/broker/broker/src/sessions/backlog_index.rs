//! The offsets of the records that each subscribed filter matches, for the sessions that catch up.
//!
//! The engine knows only the first and the last record of each subject, so it must often scan to find
//! the next record of a session. When a fleet returns, these scans would cost the number of devices
//! times the number of messages. The sessions therefore share one pass, which matches each record
//! against all filters of the router. Whoever reaches a part of a log first adds it to the index.
//!
//! The index covers only records whose commits were handled. A later subscription does not apply to
//! them, so it needs no entries. An earlier one stays in the router until it ends, whatever its
//! connection and its permissions are. The index is a cache, and it can list too many records.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker_api::Message;
use hashbrown::{DefaultHashBuilder, HashMap};
use model::filter::Filter;
use model::index::filter_key;
use storage::{LogId, ranges};

use crate::context::message::matched_in;
use crate::routing::inverse_transform::as_published;
use crate::routing::shared_router::SharedRouter;

/// The number of offsets that the engine scans in the time that one record takes to be indexed.
pub(super) const SCANS_PER_INDEXING: u64 = 16;
/// The records of a filter share an entry if their offsets differ by at most this number.
const RUN_GAP_MAX: u64 = 16;
/// The estimated memory of an entry in bytes.
const ENTRY_BYTES: usize = 40;
/// The number of maintenance ticks after which the unused parts are removed.
const UNUSED_TICKS: u32 = 600;

/// The answer of the index for a range of offsets.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum IndexAnswer {
    /// No record before this offset matches.
    Start(u64),
    /// No record before these offsets matches, and they are not indexed.
    Missing(Range<u64>),
}

/// The indexes of a tenant's logs.
#[derive(Debug, Default)]
pub(crate) struct BacklogIndex {
    hasher: DefaultHashBuilder,
    logs: Mutex<HashMap<LogId, LogIndex>>,
}

#[derive(Debug, Default)]
struct LogIndex {
    indexed: Vec<Range<u64>>,
    /// The first offset of each run of matching records, by the key of its filter and its last offset.
    /// The runs of one filter do not overlap.
    runs: BTreeMap<(u64, u64), u64>,
    /// The number of offsets that the engine can have scanned for sessions.
    scanned: u64,
    /// The lowest offset that a session has asked for in the last `ticks` ticks.
    lowest_used: Option<u64>,
    ticks: u32,
}

impl BacklogIndex {
    fn lock(&self) -> MutexGuard<'_, HashMap<LogId, LogIndex>> {
        self.logs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Estimates the memory in bytes.
    pub(super) fn memory(&self) -> usize {
        let entries = |index: &LogIndex| index.runs.len() + index.indexed.len();
        self.lock().values().map(|index| size_of::<LogIndex>() + entries(index) * ENTRY_BYTES).sum()
    }

    /// Records that the engine has scanned up to this many offsets for a session.
    pub(super) fn count_scan(&self, log: LogId, offsets: u64) {
        let mut logs = self.lock();
        let index = logs.entry(log).or_default();
        index.scanned = index.scanned.saturating_add(offsets);
    }

    /// Returns `true` if the recent scans have cost more than indexing these offsets would.
    pub(super) fn is_worthwhile(&self, log: LogId, offsets: &Range<u64>) -> bool {
        let scanned = self.lock().get(&log).map_or(0, |index| index.scanned);
        scanned / SCANS_PER_INDEXING >= offsets.end - offsets.start
    }

    /// Finds the first of these offsets that one of the filters can match.
    pub(super) fn find(&self, log: LogId, filters: &[Filter], offsets: Range<u64>) -> IndexAnswer {
        let from = offsets.start;
        let mut logs = self.lock();
        let index = logs.entry(log).or_default();
        index.lowest_used = Some(index.lowest_used.map_or(from, |lowest| lowest.min(from)));

        let next_match = |filter| {
            let key = filter_key(filter, &self.hasher);
            let (_, first) = index.runs.range((key, from)..=(key, u64::MAX)).next()?;
            Some(from.max(*first))
        };
        let start = filters.iter().filter_map(next_match).fold(offsets.end, u64::min);
        let missing = ranges::gaps(&(from..start), &index.indexed).into_iter().next();
        missing.map_or(IndexAnswer::Start(start), IndexAnswer::Missing)
    }

    /// Indexes a range of offsets. `messages` has all their records, and can have later ones.
    pub(super) fn add(
        &self,
        router: &SharedRouter,
        log: LogId,
        offsets: Range<u64>,
        messages: &[(u64, Arc<Message>)],
    ) {
        let mut matches = Vec::new();
        let wanted = messages.iter().filter(|(offset, _)| offsets.contains(offset));
        for (offset, message) in wanted.filter(|(_, message)| message.record.is_persistent()) {
            // Index both the published subject and the transformed one, because a session can
            // subscribe to either.
            let published = as_published(message);
            let forms = published.iter().chain([message]);
            for (exchange, subject) in forms.filter_map(|form| matched_in(form)) {
                let mut report = |key| matches.push((key, *offset));
                router.read().matching_keys(&exchange, subject, &self.hasher, &mut report);
            }
        }
        matches.sort_unstable();

        let mut logs = self.lock();
        let index = logs.entry(log).or_default();
        // Discard the result if another thread has indexed any of the offsets meanwhile.
        let are_all_new = ranges::gaps(&offsets, &index.indexed).first() == Some(&offsets);
        if !are_all_new {
            return;
        }

        // Store nearby matches of one filter (`key`) as a single range of offsets, called a run.
        let runs = matches.chunk_by(|(key, offset), (next_key, next_offset)| {
            key == next_key && next_offset - offset <= RUN_GAP_MAX
        });
        for run in runs {
            let (key, first) = run[0];
            let (_, last) = run[run.len() - 1];
            index.runs.insert((key, last), first);
        }
        ranges::add(&mut index.indexed, offsets);
    }

    /// Removes the parts that no session has used for a while. It is called once per maintenance tick.
    pub(super) fn sweep(&self) {
        self.lock().retain(|_, index| {
            index.ticks += 1;
            if index.ticks < UNUSED_TICKS {
                return true;
            }

            let Some(lowest) = index.lowest_used.take() else { return false };
            index.runs.retain(|(_, last), first| {
                *first = lowest.max(*first);
                *last >= lowest
            });
            index.indexed = ranges::from(&index.indexed, lowest);
            index.ticks = 0;
            true
        });
    }
}
