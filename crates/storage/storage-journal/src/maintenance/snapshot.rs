//! Copies the state for another replica, and replaces it with that of another one (ADR 168).
//!
//! ```text
//!  replace  adopt the full segments of the WAL -> load the received table
//!           -> copy the other live batches of the WAL to data files
//!           -> index this replica's extents, and mark the others as missing
//!           -> write the changed rows -> apply one manifest edit -> remove the unused files
//! ```
//!
//! The edit is the commit point, as in a flush. The directory must be opened again afterwards.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use storage::replica::RecordRange;
use storage::state::catch_up::{self, SenderEvictions};
use storage::state::{Extent, State};
use storage::{Health, LogId, ranges};

use super::flush::{self, FlushRange};
use super::throttle::Urgency;
use super::{Maintenance, MaintenanceError};
use crate::catch_up::StateCopy;
use crate::files::data_file::{self, WrittenFile};
use crate::files::{FileId, state_table};
use crate::fs::vfs::ROOT_DIR;
use crate::manifest::checkpoint::{self, Checkpoint, TableMerge};
use crate::manifest::{ApplyError, DataFileMeta, Edit, StateFile};
use crate::wal::BatchLocation;

/// The table in which a replica stores its position.
pub(crate) const REPLICA_TABLE: &str = ".replica";

/// A received state, and the records that it can use.
#[derive(Debug)]
pub(crate) struct Replacement<'a> {
    /// The state table with the rows of the sender.
    pub(crate) table: StateFile,
    /// `false` if the records of this replica belong to another history.
    pub(crate) keeps_own_records: bool,
    /// The files that were fetched beforehand, and the offsets that were requested for them.
    pub(crate) staged_files: &'a [WrittenFile],
    pub(crate) staged_ranges: &'a [RecordRange],
    pub(crate) evictions: SenderEvictions,
    /// The last group in the WAL and its segment. All earlier segments are released.
    pub(crate) last_lsn: u64,
    pub(crate) segment: u64,
}

/// The extents that a replica has, by log. Those of one log ascend.
#[derive(Debug, Default)]
pub(crate) struct HeldExtents(BTreeMap<LogId, Vec<Extent>>);

impl HeldExtents {
    /// Starts with the extents of a state that are in data files or in the object tier.
    pub(crate) fn of(state: &State<BatchLocation>) -> Self {
        let mut held = Self::default();
        for (log, extent) in state.extents_where(|extent| !extent.is_missing()) {
            held.add(log, extent);
        }
        held
    }

    /// Adds an extent, unless it overlaps an earlier one.
    pub(crate) fn add(&mut self, log: LogId, extent: Extent) {
        let extents = self.0.entry(log).or_default();
        let at = extents.partition_point(|earlier| earlier.last < extent.base);
        if extents.get(at).is_none_or(|next| next.base > extent.last) {
            extents.insert(at, extent);
        }
    }

    pub(crate) fn add_file(&mut self, file: &WrittenFile) {
        file.extents.iter().for_each(|meta| self.add(meta.log, flush::extent_of(file.id, meta)));
    }

    pub(crate) fn get(&self, log: LogId) -> &[Extent] {
        self.0.get(&log).map_or(&[], Vec::as_slice)
    }
}

impl Maintenance {
    /// Copies the state without writing to the disk: the changed rows become a table in memory.
    pub(super) fn copy_state(&self) -> io::Result<StateCopy> {
        // One lock covers all of this, so that it describes the state after the same entry.
        let mut state = self.read_state.state_mut();
        if self.checkpoint.is_damaged() {
            state.mark_all_dirty();
        }
        let rows = state.take_rows();
        state.mark_dirty(rows.iter().map(|(key, _)| key.clone()));
        let unflushed = state.unflushed_extents();
        let replica_rows = state.scan(REPLICA_TABLE, &[], usize::MAX);
        drop(state);

        let mut tables = vec![Arc::new(state_table::in_memory(checkpoint::encode(rows.iter()))?)];
        if !self.checkpoint.is_damaged() {
            tables.extend(self.checkpoint.tables().into_iter().rev());
        }
        Ok(StateCopy { tables, unflushed, replica_rows })
    }

    /// Makes a received state that of the directory. `put_local_rows` adds the rows that belong to
    /// this node. The WAL must be synced, and nothing else may use the directory.
    ///
    /// Returns `false` without an effect if the disk is full.
    pub(crate) fn replace_state(
        &mut self,
        replacement: &Replacement<'_>,
        put_local_rows: &dyn Fn(&mut State<BatchLocation>),
    ) -> Result<bool, String> {
        if replacement.keeps_own_records {
            self.adopt_oldest_segments();
        }

        let mut replaced = self.try_replace_state(replacement, put_local_rows);
        if replaced.as_ref().is_err_and(MaintenanceError::is_full) && self.pool.release_reserve() {
            replaced = self.try_replace_state(replacement, put_local_rows);
        }
        match replaced {
            Ok(()) => Ok(true),
            Err(error) if error.is_full() => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Flushes the oldest segments as far as they can be adopted. The replacement would copy them at
    /// full speed, which delays the commits of all other replicas on the disk.
    fn adopt_oldest_segments(&mut self) {
        // A flush also copies some records, which the new state may have deleted to free the disk.
        let wal_bytes = (self.read_state.waiting_segments() + 1) * self.read_state.segment_bytes();
        let lacks_room = self.vfs.space().is_some_and(|space| space.available < wal_bytes);
        if lacks_room || self.status.health_state.health() != Health::Good {
            return;
        }

        let (_, current) = self.segments.range().unwrap_or_default();
        let sealed = current - self.read_state.waiting_segments()..current;
        let can_adopt = |sequence: &u64| {
            self.is_applied_through(*sequence) && self.plan_adoption(*sequence).is_some()
        };
        let Some(last) = sealed.take_while(can_adopt).last() else { return };
        if let Err(error) = self.flush(last, Urgency::Fast, &|| true) {
            tracing::debug!(%error, "failed to adopt the WAL before a snapshot; copying it");
        }
    }

    /// Flushes the oldest sealed segment, which needs less space than all of them at once. Returns
    /// `false` if there is none, or if the flush fails.
    pub(crate) fn flush_oldest_segment(&mut self) -> bool {
        let (_, current) = self.segments.range().unwrap_or_default();
        let oldest = current - self.read_state.waiting_segments();
        self.is_applied_through(oldest) && self.flush(oldest, Urgency::Fast, &|| true).is_ok()
    }

    fn try_replace_state(
        &mut self,
        replacement: &Replacement<'_>,
        put_local_rows: &dyn Fn(&mut State<BatchLocation>),
    ) -> Result<(), MaintenanceError> {
        let mut state = State::new();
        let received = Checkpoint::load(self.vfs.as_ref(), &[replacement.table], &mut state);
        let received = received.map_err(io::Error::other)?;
        state.loaded(replacement.last_lsn);

        let mut held = HeldExtents::default();
        let mut flushed = Vec::new();
        if replacement.keeps_own_records {
            held = HeldExtents::of(&self.read_state.state());
            flushed = self.flush_needed_by(&state)?;
        }
        let new_files: Vec<_> = flushed.iter().chain(replacement.staged_files).collect();
        new_files.iter().for_each(|file| held.add_file(file));
        rebuild_index(&mut state, &held, replacement);

        // The files can have records that were deleted while this replica was away.
        let now_ms = self.now_ms();
        if replacement.keeps_own_records || !replacement.staged_files.is_empty() {
            self.deadlines.erase_now(now_ms);
        }
        self.deadlines.store(&mut state, now_ms);
        put_local_rows(&mut state);

        let committed = self.commit_state(&mut state, &received, &new_files, replacement);
        // After a failed fsync, a restart may find the edit and need the files.
        if committed.as_ref().is_err_and(MaintenanceError::is_full) {
            self.remove_written(&flushed);
        }
        committed
    }

    /// Copies the batches of the whole WAL that another state needs to new data files. It leaves out
    /// the damaged ones, which then count as missing.
    fn flush_needed_by(
        &mut self,
        state: &State<BatchLocation>,
    ) -> Result<Vec<WrittenFile>, MaintenanceError> {
        let all_segments = u32::MAX;
        let mut ranges = flush::ranges_in(&self.read_state, 0..=all_segments, &[]);
        ranges.retain(|range| range.has_live_records(state));

        loop {
            let files = flush::assign_ranges(ranges.clone(), self.options.dedicated_min_bytes);
            let mut damaged = Vec::new();
            let written = self.write_flushed(files, all_segments, Urgency::Fast, &mut damaged)?;
            let intact = FlushRange::split_around(&ranges, &damaged);
            if intact == ranges {
                return Ok(written);
            }
            self.remove_written(&written);
            ranges = intact;
        }
    }

    /// Writes the changed rows of a received state, and commits it with one manifest edit.
    fn commit_state(
        &mut self,
        state: &mut State<BatchLocation>,
        received: &Checkpoint,
        new_files: &[&WrittenFile],
        replacement: &Replacement<'_>,
    ) -> Result<(), MaintenanceError> {
        self.start_boot()?;
        let next_id = || self.read_state.file_ids.next().expect("the boot has been started");
        let rows = state.take_rows();
        let (checkpoint, _) =
            received.with(self.vfs.as_ref(), &rows, TableMerge::Never, next_id)?;
        let tables = checkpoint.files();
        let delta: Vec<_> = tables.iter().skip(1).map(|table| table.id).collect();
        self.vfs.fsync_dir(ROOT_DIR).inspect_err(|_| self.remove_tables(&delta))?;

        let manifest = self.manifest.as_mut().expect("`start_boot` creates the manifest");
        let mut added = self.unlisted.clone();
        added.extend(new_files.iter().map(|file| (file.id, DataFileMeta::from(*file))));
        let is_used = |id: &FileId| state.uses_file(id.0);
        let listed = &manifest.content().data_files;
        let all = listed.iter().chain(&added).map(|(id, meta)| (*id, meta.kind));
        let unused: Vec<_> = all.filter(|(id, _)| !is_used(id)).collect();
        added.retain(|id, _| is_used(id));

        let edit = Edit {
            add_files: added,
            remove_files: listed.keys().copied().filter(|id| !is_used(id)).collect(),
            state: Some(tables),
            lsn: Some(replacement.last_lsn),
            wal_oldest: Some(replacement.segment),
            boot: None,
        };
        if let Err(error) = manifest.apply(&edit) {
            if matches!(error, ApplyError::NotWritten(_)) {
                self.remove_tables(&delta);
            }
            return Err(error.into());
        }

        // The start would remove these files too, but it can need their space first.
        self.pins.invalidate();
        let unused = unused.into_iter().flat_map(|(id, kind)| data_file::names(id, kind));
        unused.for_each(|name| self.pins.remove_now(&name));
        for table in self.checkpoint.files() {
            self.copies.remove(self.vfs.as_ref(), table.id);
            self.pins.remove_now(&state_table::name(table.id));
        }
        Ok(())
    }
}

/// Replaces the extents of the sender of a state with the held ones, and with missing ones.
fn rebuild_index(
    state: &mut State<BatchLocation>,
    held: &HeldExtents,
    replacement: &Replacement<'_>,
) {
    let of_sender = state.extents_where(|_| true);
    let by_log = of_sender.chunk_by(|(one, _), (other, _)| one == other);
    let mut expected: Vec<_> =
        by_log.map(|of_log| (of_log[0].0, of_log.iter().map(|(_, it)| *it).collect())).collect();
    catch_up::mark_missing(&mut expected, replacement.evictions);

    for (log, extents) in &expected {
        // A staged extent can reach beyond the snapshot only if its sender had other entries.
        let end = state.end_of(*log);
        let held = held.get(*log);
        state.rebuild_index(*log, extents, &held[..held.partition_point(|it| it.last < end)]);
    }

    // A sender had no live record at these offsets. Those that are still visible in the snapshot
    // stay missing, until the entries that delete them have been applied.
    for RecordRange { log, offsets } in replacement.staged_ranges {
        let held = catch_up::spanned(held.get(*log).iter().copied());
        for gap in ranges::gaps(offsets, &held) {
            if state.visible_in(*log, gap.clone()) == 0 {
                state.replace_absent(*log, &gap, None);
            }
        }
    }
}
