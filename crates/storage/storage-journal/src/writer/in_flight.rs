//! A commit group on its way through the WAL writer.

use std::time::Instant;

use storage::state::planner::PendingState;
use storage::{CommitCallback, Committed, SubmitError, WriteBatch};

use crate::format::group::GroupBuilder;
use crate::metrics::Metrics;
use crate::wal::GroupPosition;
use crate::writer::classify::WriteClass;
use crate::writer::encode::EncodedStep;

/// One write of a group.
pub(crate) struct GroupWrite {
    pub(crate) write: WriteBatch,
    pub(crate) done: CommitCallback,
    is_control: bool,
}

/// The writes that are committed as one group. Control writes and data writes can be in any order.
#[derive(Default)]
pub(crate) struct WriteGroup {
    pub(crate) writes: Vec<GroupWrite>,
    /// The sum of [`WriteClass::requests`].
    pub(crate) requests: usize,
    /// The number of control writes.
    pub(crate) controls: usize,
    /// The queue capacity that the control writes use, in bytes.
    pub(crate) control_bytes: usize,
    /// The queue capacity that the data writes use, in bytes.
    pub(crate) data_bytes: usize,
    /// `true` if at least one write is not lazy.
    pub(crate) urgent: bool,
    /// The arrival time of the first write.
    pub(crate) since: Option<Instant>,
    /// The shortest [`WriteClass::delay_ms`] of the writes.
    pub(crate) delay_ms: u32,
    /// `true` if enough writes are still queued for another group.
    pub(crate) more: bool,
}

impl WriteGroup {
    pub(crate) fn push(&mut self, write: WriteBatch, done: CommitCallback, class: WriteClass) {
        if class.control {
            self.control_bytes += class.bytes;
            self.controls += 1;
        } else {
            self.data_bytes += class.bytes;
        }
        self.urgent |= !class.lazy;
        self.requests += class.requests;
        self.writes.push(GroupWrite { write, done, is_control: class.control });
    }

    pub(crate) fn has_data(&self) -> bool {
        self.controls < self.writes.len()
    }

    /// Fails the data writes because a disk is full, and keeps the control writes in their order.
    /// Returns the queue capacity that this releases, in bytes.
    pub(crate) fn reject_data(&mut self, metrics: &Metrics) -> usize {
        for rejected in self.writes.extract_if(.., |one| !one.is_control) {
            Metrics::count(&metrics.rejected_full);
            (rejected.done)(Err(SubmitError::Full));
        }
        self.requests = self.controls;
        std::mem::take(&mut self.data_bytes)
    }

    /// Copies the control writes, each with its index in the group.
    pub(crate) fn copy_control_writes(&self) -> Vec<(usize, WriteBatch)> {
        let controls = self.writes.iter().enumerate().filter(|(_, one)| one.is_control);
        let copy = |write: &WriteBatch| WriteBatch { ops: write.ops.clone(), mode: write.mode };
        controls.take(self.controls).map(|(index, one)| (index, copy(&one.write))).collect()
    }

    pub(crate) fn reject(self, error: &SubmitError) {
        for rejected in self.writes {
            (rejected.done)(Err(error.clone()));
        }
    }
}

/// Totals of the writes that completed since the queue last asked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FinishedWrites {
    /// The queue capacity that data writes released, in bytes.
    pub(crate) data_bytes: usize,
    /// The queue capacity that control writes released, in bytes.
    pub(crate) control_bytes: usize,
    /// The number of completed requests. Their clients are likely to submit again soon.
    pub(crate) completed: usize,
    /// The number of requests that were queued when the first of them completed.
    pub(crate) waiting: usize,
}

/// The result of one write.
pub(crate) type WriteResult = Result<Committed, SubmitError>;

/// A group that has been planned but not yet completed.
#[derive(Default)]
pub(crate) struct InFlightGroup {
    pub(crate) results: Vec<(WriteResult, CommitCallback)>,
    /// The sum of [`WriteClass::requests`].
    pub(crate) requests: usize,
    pub(crate) group: GroupBuilder,
    pub(crate) framed: Vec<EncodedStep>,
    pub(crate) placed: Option<GroupPosition>,
    /// The uncommitted state on which the next group is planned.
    pub(crate) pending_state: PendingState,
    /// The records that retention removes in the group.
    pub(crate) removals: storage::RemovalCounts,
    /// `true` if the group must be synced before it completes.
    pub(crate) sync: bool,
    /// `true` if the group may use the space that is kept for [deletions](super::deletions).
    pub(crate) may_use_kept_space: bool,
    /// `true` if a deferred fsync should use the short interval.
    pub(crate) urgent: bool,
    pub(crate) since: Option<Instant>,
    /// The queue capacity that the data writes use, in bytes.
    pub(crate) data_bytes: usize,
    /// The queue capacity that the control writes use, in bytes.
    pub(crate) control_bytes: usize,
}

impl std::fmt::Debug for InFlightGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug = f.debug_struct("InFlightGroup");
        debug.field("writes", &self.results.len()).field("placed", &self.placed);
        debug.finish_non_exhaustive()
    }
}
