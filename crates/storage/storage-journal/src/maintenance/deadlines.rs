//! The time limits of uploads and erasures (ADR 114). An *erasure* removes the bytes of old row
//! values and of *dead* records, which are neither visible nor pinned, from the disk.
//!
//! All work of one kind and limit shares a deadline. When half of the limit has passed, a *pass*
//! does that work, in steps between the other maintenance:
//!
//! ```text
//!  upload   seal the current segment -> flush the WAL
//!  erasure  stop recycling -> seal -> flush -> rewrite the data files that have dead records
//!           -> wait for the removal of the segments -> write a checkpoint without old rows
//! ```
//!
//! Each checkpoint stores the deadlines of erasures, as `([limit: u64][since: i64])*` in a row that
//! is not replicated. The replay of the WAL restores the others.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::{Buf, BufMut};
use storage::state::mutation::Mutation;
use storage::state::{State, TimeLimit};

use crate::files::FileId;
use crate::tier::TierOptions;
use crate::wal::BatchLocation;

/// The table of the stored deadlines.
pub(crate) const TABLE: &str = ".deadlines";
const KEY: &[u8] = b"erasures";
/// The erasure limit of work to which only the server's limit applies.
const NO_OWN_LIMIT: u64 = u64::MAX;

/// The work that shares a deadline. Shorter limits sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    pub(super) limit_ms: u64,
    /// `false` for an upload.
    pub(super) is_erasure: bool,
}

/// The next step of a pass. `end` is the first segment that is newer than the pass.
#[derive(Clone, Debug)]
pub(super) enum Stage {
    Start,
    /// The writer has been asked for a new segment.
    Seal,
    Flush {
        end: u64,
    },
    /// These data files have not been examined.
    Rewrite {
        end: u64,
        files: Vec<FileId>,
    },
    /// Other replicas have been able to read the old segments since `since_ms`.
    Release {
        end: u64,
        since_ms: i64,
    },
}

/// A pass in progress.
#[derive(Clone, Debug)]
pub(super) struct Pass {
    /// The time of its oldest work.
    since_ms: i64,
    pub(super) stage: Stage,
    /// The earliest time for a retry after a failure.
    pub(super) not_before: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Deadlines {
    erase_within_ms: u64,
    tier: Option<TierOptions>,
    /// The time of the oldest work of each task that no pass covers.
    waiting: BTreeMap<Task, i64>,
    pub(super) passes: BTreeMap<Task, Pass>,
    /// The work that the state has not reported yet is newer than this time.
    collected_ms: i64,
}

impl Deadlines {
    /// Restores the deadlines after a replay of segments that began at `wal_since_ms`.
    pub(super) fn load(
        state: &State<BatchLocation>,
        wal_since_ms: i64,
        erase_within_ms: u64,
        tier: Option<TierOptions>,
    ) -> Self {
        let mut deadlines = Self {
            erase_within_ms,
            tier,
            waiting: BTreeMap::new(),
            passes: BTreeMap::new(),
            collected_ms: wal_since_ms,
        };

        // LSNs start at 1, so this asks whether a checkpoint includes any group.
        let has_checkpoint = state.is_checkpointed(1);
        match state.get(TABLE, KEY) {
            Some(mut row) => {
                while let (Ok(limit), Ok(since_ms)) = (row.try_get_u64_le(), row.try_get_i64_le()) {
                    deadlines.add_erasure(limit, since_ms);
                }
            }
            // A repair can write a checkpoint without the row. Schedule an erasure in that case,
            // because any file can have dead records.
            None if has_checkpoint => deadlines.add_erasure(NO_OWN_LIMIT, wal_since_ms),
            None => {}
        }
        deadlines
    }

    /// Puts the deadlines into the state. The caller takes the rows under the same lock.
    pub(super) fn store(&mut self, state: &mut State<BatchLocation>, now_ms: i64) {
        self.collect(state, now_ms);
        let mut row = Vec::new();
        for (task, since_ms) in self.erasures() {
            row.put_u64_le(task.limit_ms);
            row.put_i64_le(since_ms);
        }
        state.apply(&Mutation::Row {
            table: TABLE.into(),
            key: KEY.into(),
            value: Some(row.into()),
        });
    }

    /// Sets deadlines for the work that the state reports.
    pub(super) fn collect(&mut self, state: &mut State<BatchLocation>, now_ms: i64) {
        let work = state.take_timed_work();
        // The work arose after the previous call, so count its time limits from then.
        let since_ms = std::mem::replace(&mut self.collected_ms, now_ms);

        for limit_ms in work.erasures.millis() {
            self.add_erasure(limit_ms.unwrap_or(NO_OWN_LIMIT), since_ms);
        }
        if work.is_erasure_requested {
            self.erase_now(now_ms);
        }

        if state.take_flush_request() {
            self.upload_now(now_ms);
        }
        // Without an object tier, nothing is uploaded.
        let Some(tier) = self.tier else { return };
        for age_ms in work.uploads.millis() {
            // Upload within the shortest of the log's age limit and the two limits of the tier.
            let ages_ms = [age_ms, tier.local_max_age_ms].into_iter().flatten();
            let shortest_ms = ages_ms.fold(tier.upload_within_ms, u64::min);
            let limit_ms = shortest_ms.max(TimeLimit::MIN_MS);
            self.add(Task { limit_ms, is_erasure: false }, since_ms);
        }
    }

    /// Makes an erasure of all logs due.
    pub(super) fn erase_now(&mut self, now_ms: i64) {
        // Backdate the erasure by half of its limit, so that its pass starts at once.
        self.add_erasure(NO_OWN_LIMIT, now_ms.saturating_sub_unsigned(self.erase_within_ms / 2));
    }

    /// Makes an upload due. Without an object tier, it only flushes the WAL.
    pub(super) fn upload_now(&mut self, now_ms: i64) {
        let task = Task { limit_ms: TimeLimit::MIN_MS, is_erasure: false };
        self.add(task, now_ms.saturating_sub_unsigned(task.limit_ms));
    }

    /// The server's limit applies in addition, because the log can lose its own before the pass.
    fn add_erasure(&mut self, limit_ms: u64, since_ms: i64) {
        for limit_ms in [limit_ms.min(self.erase_within_ms), self.erase_within_ms] {
            self.add(Task { limit_ms, is_erasure: true }, since_ms);
        }
    }

    fn add(&mut self, task: Task, since_ms: i64) {
        let oldest = self.waiting.entry(task).or_insert(since_ms);
        *oldest = since_ms.min(*oldest);
    }

    /// Starts the passes that are due, and returns all tasks that have one, the most urgent first.
    pub(super) fn start_due_passes(&mut self, now_ms: i64) -> Vec<Task> {
        self.waiting.retain(|task, since_ms| {
            // A time in the future comes from the clock of another replica.
            let starts =
                now_ms.abs_diff(*since_ms) >= task.limit_ms / 2 && !self.passes.contains_key(task);
            if starts {
                self.passes.insert(
                    *task,
                    Pass { since_ms: *since_ms, stage: Stage::Start, not_before: None },
                );
            }
            !starts
        });

        let mut tasks: Vec<Task> = self.passes.keys().copied().collect();
        tasks.sort_by_key(|task| self.passes[task].since_ms.saturating_add_unsigned(task.limit_ms));
        tasks
    }

    /// Returns the time by which the latest erasure has exceeded its limit, or 0.
    pub(super) fn overdue_ms(&self, now_ms: i64) -> u64 {
        let late = |(task, since_ms): (Task, i64)| {
            u64::try_from(now_ms - since_ms).unwrap_or(0).saturating_sub(task.limit_ms)
        };
        self.erasures().map(late).max().unwrap_or(0)
    }

    fn erasures(&self) -> impl Iterator<Item = (Task, i64)> {
        let running = self.passes.iter().map(|(task, pass)| (*task, pass.since_ms));
        let waiting = self.waiting.iter().map(|(task, since_ms)| (*task, *since_ms));
        running.chain(waiting).filter(|(task, _)| task.is_erasure)
    }
}
