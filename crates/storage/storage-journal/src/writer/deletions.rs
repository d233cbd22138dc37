//! Keeps the last reserved space of the WAL for the deletions that free a full disk.
//!
//! Every group takes at least 4 KiB, so acknowledgements alone can use up the reserved segments while
//! another process takes all the space that maintenance frees. While maintenance is stalled in
//! this way, ordinary control writes leave one reserved segment, and the end of the current one.

use std::io;
use std::sync::atomic::Ordering;

use storage::{Health, Op, WriteBatch, WriteMode};

use super::WalWriter;
use super::in_flight::WriteGroup;
use crate::wal::{AllocPriority, WriteError};

/// The maximum space at the end of the current segment that is kept for deletions.
const KEPT_BYTES_MAX: u64 = 256 << 10;
/// The number of groups after a start that may use the kept space, because a server cannot accept a
/// deletion before it has stored the rows of its start.
const START_GROUPS: u64 = 16;

/// How a write can remove a large part of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Deletion {
    /// It applies the limits of a log. Such writes can continue without end.
    ByRetention,
    /// It drops or purges a log, or changes its limits.
    Requested,
}

impl Deletion {
    /// [`Op::Delete`] does not count, because each acknowledgement in a work queue has one.
    fn of(write: &WriteBatch) -> Option<Self> {
        let of_op = |op: &Op| {
            let is_trim = matches!(op, Op::Trim { .. });
            let is_purge = is_trim && write.mode == WriteMode::Durable;
            if is_purge || matches!(op, Op::DropLog(_) | Op::SetRetention { .. }) {
                return Some(Self::Requested);
            }
            let is_measurement = matches!(op, Op::SetSizes { .. } | Op::CountSubjects { .. });
            (is_trim || is_measurement).then_some(Self::ByRetention)
        };
        write.ops.iter().filter_map(of_op).max()
    }
}

impl WalWriter {
    /// Returns `true` if a group of control writes may use the kept space. Retention may do so only
    /// shortly after a requested deletion, which can be a new limit that it must apply.
    pub(super) fn admit_deletion(&self, batch: &WriteGroup) -> bool {
        debug_assert!(!batch.has_data(), "data never uses a reserve");
        match batch.writes.iter().filter_map(|one| Deletion::of(&one.write)).max() {
            None => false,
            Some(Deletion::ByRetention) => self.wal.pool.has_recent_deletion(),
            Some(Deletion::Requested) => {
                if self.status.health_state.health() == Health::Full {
                    self.wal.pool.note_deletion();
                }
                true
            }
        }
    }

    /// Ensures that an ordinary control group of this length leaves the kept space.
    ///
    /// # Errors
    ///
    /// Returns [`WriteError::NotWritten`] if the disk has no other space for the group.
    pub(super) fn keep_space_for_deletions(&mut self, length: usize) -> Result<(), WriteError> {
        let is_starting = self.wal.pool.groups.load(Ordering::Relaxed) < START_GROUPS;
        let is_stalled = self.wal.pool.is_maintenance_stalled.load(Ordering::Relaxed);
        if is_starting || !is_stalled || !self.wal.pool.lacks_reserved_file() {
            return Ok(());
        }

        let kept_bytes = KEPT_BYTES_MAX.min(self.wal.options().segment_bytes / 8);
        let needed = length + usize::try_from(kept_bytes).expect("at most 256 KiB");
        if !self.wal.wants_roll(needed) && self.wal.grow(needed, AllocPriority::Control).is_ok() {
            return Ok(());
        }
        Err(WriteError::NotWritten(io::ErrorKind::StorageFull.into()))
    }

    /// Returns the priority with which an ordinary control group of this length leaves the space for
    /// the next flush. Without that space, no segment would ever be freed again.
    ///
    /// # Errors
    ///
    /// Returns [`WriteError::NotWritten`] if the group must wait for that flush.
    pub(super) fn keep_space_for_flush(&self, length: usize) -> Result<AllocPriority, WriteError> {
        let pool = &self.wal.pool;
        let competes_with_flush = self.wal.wants_roll(length)
            && pool.reserve.is_released()
            && self.read_state.waiting_segments() > 0
            && !pool.has_space_for_segment_and_flush();
        if !competes_with_flush {
            Ok(AllocPriority::Control)
        } else if pool.len() > 0 {
            Ok(AllocPriority::Reserved)
        } else {
            Err(WriteError::NotWritten(io::ErrorKind::StorageFull.into()))
        }
    }
}
