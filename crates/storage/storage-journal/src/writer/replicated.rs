//! The operations of the WAL writer for a replica, which writes groups that were planned elsewhere.

use std::time::{Duration, Instant};

use storage::{Committed, Health, SubmitError};

use super::WalWriter;
use super::in_flight::InFlightGroup;
use crate::format::group::GroupBuilder;
use crate::format::raft::{self, Control};
use crate::wal::{AllocPriority, GroupPosition, Wal, WriteError};

/// Tells whether a segment belongs to a replica or to a standalone journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentMode {
    Standalone,
    Replicated,
}

impl WalWriter {
    pub(crate) fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Keeps the segments from this sequence number on, even if they are flushed.
    pub(crate) fn retain_from(&mut self, segment: u64) {
        self.wal.retained_from = segment;
    }

    /// Sets the commit index that the next group or the commit marker records.
    pub(crate) fn set_commit_index(&mut self, index: u64) {
        self.commit_index = Some(index);
        self.commit_marker_at = Some(Instant::now() + self.options.commit_marker_interval);
    }

    /// Adds the commit index to a group, if there is one.
    pub(crate) fn push_commit_index(&self, group: &mut GroupBuilder) {
        if let Some(index) = self.commit_index {
            raft::push_control(group, &Control::Commit(index));
        }
    }

    /// Continues in a segment that only a replica can open, unless the current one is such a segment.
    pub(crate) fn mark_replicated(&mut self) -> Result<(), SubmitError> {
        if self.wal.current.header.is_replicated {
            return Ok(());
        }
        self.wal.is_replicated = true;
        self.roll(AllocPriority::Control).map_err(|error| self.on_write_error(&error))
    }

    /// Starts a segment in the given mode, whose engine clock is ahead by `clock_offset_ms`.
    pub(crate) fn roll_as(
        &mut self,
        mode: SegmentMode,
        clock_offset_ms: i64,
    ) -> Result<(), WriteError> {
        let mut clocks = self.clocks();
        clocks.engine_ms = clocks.engine_ms.saturating_add(clock_offset_ms);
        self.wal.is_replicated = mode == SegmentMode::Replicated;
        self.wal.roll(0, clocks, AllocPriority::Control)
    }

    /// Writes a group without syncing it.
    ///
    /// A group that does not fit marks the disk as full, which stops the leader from adding data.
    /// The group then uses the reserve, because the entries that free space can only follow it.
    pub(crate) fn write_frames(
        &mut self,
        group: &mut GroupBuilder,
        is_control: bool,
    ) -> Result<GroupPosition, SubmitError> {
        self.release_segments();
        if self.status.health_state.health() == Health::Good {
            // If the reserve is small, even a control group first tries without it. Its failure
            // tells maintenance of the full disk before the reserve is used up.
            let may_use_reserve = is_control && !self.wal.pool.has_small_reserve();
            let priority =
                if may_use_reserve { AllocPriority::Control } else { AllocPriority::Data };
            match self.write(group, priority) {
                Ok(placed) => return Ok(placed),
                // This marks the disk as full, and the write is repeated below.
                Err(error @ WriteError::NotWritten(_)) => drop(self.on_write_error(&error)),
                Err(error) => return Err(self.on_write_error(&error)),
            }
        }

        let written = self.write(group, AllocPriority::Reserved);
        written.map_err(|error| self.on_control_write_error(&error))
    }

    /// Syncs the written groups, and passes `true` to `done` if that has succeeded. After an fsync
    /// in the background, `done` is called by a later operation of the writer.
    pub(crate) fn sync_frames(
        &mut self,
        in_background: bool,
        done: impl FnOnce(bool) + Send + 'static,
    ) {
        if self.wal.poisoned() {
            done(false);
            return;
        }

        let mut in_flight = InFlightGroup { sync: true, ..InFlightGroup::default() };
        let planned = Ok(Committed::default());
        in_flight.results.push((planned, Box::new(move |result| done(result.is_ok()))));
        self.start_sync(in_flight, in_background);
    }

    /// Leaves the full state if the disk has space again, regardless of the retry interval.
    pub(crate) fn retry_if_full(&mut self) {
        if self.status.health_state.health() == Health::Full && self.retry_after_disk_full() {
            self.status.health_state.clear_full(self.clocks().wall_ms);
        }
    }

    /// Completes a background fsync that has returned.
    pub(crate) fn poll_sync(&mut self) {
        if self.syncer.is_done() {
            self.await_sync();
        }
    }

    /// Returns how long a leader may delay a group for expected writes.
    pub(crate) fn leader_commit_delay(&self) -> Option<Duration> {
        self.sync_latency.commit_delay()
    }

    /// Records the commit index and syncs the WAL. Unlike [`Self::close`], it changes no state.
    pub(crate) fn close_replica(&mut self) {
        // The commit marker below stores the commit index, but is skipped if the segment is full.
        // So start a new segment in that case. `group` only measures the size of the marker.
        let mut group = GroupBuilder::new();
        self.push_commit_index(&mut group);
        if self.commit_index.is_some()
            && self.status.health_state.health() == Health::Good
            && self.wal.wants_roll(group.length())
        {
            match self.roll(AllocPriority::Control) {
                Ok(()) => self.commit_marker_at = Some(Instant::now()),
                Err(error) => {
                    tracing::warn!(%error, "failed to record the commit index at shutdown")
                }
            }
        }

        self.write_commit_marker();
        self.sync();
        self.durable_mark.update(&self.wal);
        self.closed = true;
    }
}
