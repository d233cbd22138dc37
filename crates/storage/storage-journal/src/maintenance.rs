//! Background maintenance: flushes, merges and checkpoints, one step at a time.
//!
//! ```text
//!  flush   copy the live batches of the oldest segments to data files; sync files and directory
//!          -> update the index -> write a checkpoint -> apply one manifest edit
//!          -> release the segments
//!  merge   the same steps, from data files to new data files
//! ```
//!
//! The manifest edit is the commit point. After a crash before it, recovery uses the old files and
//! the segments. After a crash behind it, recovery uses the new files. Startup removes files that
//! the manifest does not reference.
//!
//! Maintenance frees space, so it must work on a full disk. In that case it releases the [reserve
//! file](crate::wal::reserve), which is recreated before data writes resume. If a new file does not
//! fit, only that file is discarded.

mod adopt;
mod damage;
pub(crate) mod deadlines;
mod draining;
mod erasure;
mod eviction;
pub(crate) mod flush;
pub(crate) mod merge;
mod pass;
mod reserves;
mod scan;
mod table_copies;
pub(crate) mod tail;
mod throttle;
mod turns;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hashbrown::{HashMap, HashSet};
use storage::{Health, LogId};

use crate::file_set::FilePins;
use crate::files::data_file::{DataFileKind, WrittenFile};
use crate::files::page_cache::PageCacheWindow;
use crate::files::{FileId, data_file, state_table};
use crate::fs::vfs::{self, Vfs};
use crate::maintenance::deadlines::Deadlines;
use crate::maintenance::erasure::DeadRecordFinder;
use crate::maintenance::eviction::Evictor;
use crate::maintenance::merge::FileInfo;
use crate::maintenance::scan::Scanner;
use crate::maintenance::table_copies::TableCopies;
use crate::maintenance::throttle::CopyThrottle;
use crate::maintenance::turns::JobOrder;
use crate::manifest::checkpoint::Checkpoint;
use crate::manifest::{ApplyError, DataFileMeta, Edit, Manifest, ManifestState};
use crate::options::{MaintenanceOptions, OnDamage};
use crate::patch::PatchTarget;
use crate::quarantine;
use crate::read_state::{Counters, ReadState, SavedCheckpoint};
use crate::status::WriterStatus;
use crate::wal::Segments;
use crate::wal::pool::SegmentPool;

/// The maximum number of dedicated files that one flush or merge creates.
pub(crate) const DEDICATED_FILES_MAX: usize = 64;
/// How long size-tiered merges are suspended after one failed on a full disk.
const TIERS_RETRY: Duration = Duration::from_secs(60);
/// How long one step waits for the object tier in order to free subjects.
const RESOLVE_REMOTE_WAIT: Duration = Duration::from_millis(250);
/// With an object tier, a file above this fraction of the disk is not merged for size.
const TIERED_FILE_SHARE: u64 = 512;
/// A data file is rewritten when the percentage of live records falls below this value.
const NEEDED_PERCENT_MIN: u64 = 50;

/// Waits until all applied writes are durable. Returns `false` if the WAL cannot be synced.
pub(crate) type SyncBarrier<'a> = &'a dyn Fn() -> bool;

/// Schedules and runs maintenance steps, and owns the manifest.
#[derive(Debug)]
pub(crate) struct Maintenance {
    vfs: Arc<dyn Vfs>,
    read_state: Arc<ReadState>,
    segments: Segments,
    pool: Arc<SegmentPool>,
    status: Arc<WriterStatus>,
    options: MaintenanceOptions,
    pins: Arc<FilePins>,
    /// Created on demand, once the WAL is in real use.
    manifest: Option<Manifest>,
    dir_id: [u8; 16],
    checkpoint: Checkpoint,
    copies: TableCopies,
    /// The boot counter for new file ids, or 0 until it has been recorded in the manifest.
    boot: u32,
    sequence: u32,
    /// Files that are in the index but not yet in the manifest.
    unlisted: BTreeMap<FileId, DataFileMeta>,
    /// Files that are no longer in the index and must be removed from the manifest.
    dead: HashSet<FileId>,
    /// The number of live records in each merged file when it was written. A merged file can hold
    /// fewer records than its offset ranges suggest.
    live_records_after_merge: HashMap<FileId, u64>,
    /// Files whose merge would not reduce the file count.
    unmergeable: HashSet<FileId>,
    /// The log of each dedicated file.
    logs: HashMap<FileId, LogId>,
    /// Files in which records may have died since the last check.
    touched: HashSet<FileId>,
    draining: draining::DrainingFiles,
    page_cache: PageCacheWindow,
    evictor: Evictor,
    deadlines: Deadlines,
    finder: DeadRecordFinder,
    scanner: Scanner,
    turns: JobOrder,
    /// `true` if the manifest must be written again.
    is_manifest_damaged: bool,
    /// `true` if the next checkpoint must merge all state tables.
    merges_tables: bool,
    /// `true` if maintenance is disabled until the next restart.
    failed: bool,
    /// The earliest time for a retry after a failure.
    not_before: Option<Instant>,
    /// The earliest time for a size-tiered merge after the disk was full.
    no_tiers_before: Option<Instant>,
    /// The earliest time for the rewrite of a damaged data file after one has failed.
    no_rewrite_before: Option<Instant>,
    /// `true` if the current step frees little space and must not use the reserve.
    optional: bool,
    /// `true` once the data files have been compared with their lengths in the manifest.
    lengths_checked: bool,
    /// `true` if the current series of failures has been logged.
    failure_logged: bool,
}

/// The reason why a maintenance step failed.
#[derive(Debug, thiserror::Error)]
enum MaintenanceError {
    /// An I/O error. The step can be retried.
    #[error("{0}")]
    Disk(#[from] io::Error),
    /// The manifest edit failed.
    #[error("{0}")]
    Manifest(#[from] ApplyError),
    /// The WAL cannot be synced.
    #[error("failed to sync the WAL")]
    WalSync,
    /// A replica needs records in place of damaged ones.
    #[error("damaged records have not been fetched from another replica yet")]
    MissingRecords,
}

impl MaintenanceError {
    /// Returns `true` if the step failed without any effect because the disk is full.
    fn is_full(&self) -> bool {
        match self {
            Self::Disk(error) | Self::Manifest(ApplyError::NotWritten(error)) => {
                vfs::is_full(error)
            }
            Self::Manifest(
                ApplyError::Invalid(_) | ApplyError::SyncFailed(_) | ApplyError::Poisoned,
            )
            | Self::WalSync
            | Self::MissingRecords => false,
        }
    }
}

/// The manifest and checkpoint that were loaded at startup.
#[derive(Debug)]
pub(crate) struct RecoveredFiles {
    pub(crate) manifest: Option<Manifest>,
    pub(crate) checkpoint: Checkpoint,
}

impl Maintenance {
    pub(crate) fn new(
        vfs: Arc<dyn Vfs>,
        read_state: Arc<ReadState>,
        segments: Segments,
        pool: Arc<SegmentPool>,
        status: Arc<WriterStatus>,
        options: MaintenanceOptions,
        recovered: RecoveredFiles,
        dir_id: [u8; 16],
    ) -> Self {
        let pins = Arc::new(FilePins::new(vfs.clone(), read_state.clone(), segments.clone()));
        if let Some(manifest) = &recovered.manifest {
            pins.publish(manifest.content());
            update_file_metrics(manifest.content(), &read_state.counters);
        }
        let (_, current) = segments.range().unwrap_or_default();
        let wal_since_ms = segments.get(current - read_state.waiting_segments()).map_or(0, |it| {
            if options.test_clock.is_some() { it.header.wall_ms } else { it.header.clock_ms }
        });
        let tier = read_state.tier().map(|tier| tier.options);
        let deadlines =
            Deadlines::load(&read_state.state(), wal_since_ms, options.erase_within_ms, tier);
        let maintenance = Self {
            vfs,
            read_state,
            segments,
            pool,
            status,
            options,
            pins,
            manifest: recovered.manifest,
            dir_id,
            checkpoint: recovered.checkpoint,
            copies: TableCopies::default(),
            boot: 0,
            sequence: 0,
            unlisted: BTreeMap::new(),
            dead: HashSet::new(),
            live_records_after_merge: HashMap::new(),
            unmergeable: HashSet::new(),
            logs: HashMap::new(),
            touched: HashSet::new(),
            draining: draining::DrainingFiles::default(),
            page_cache: PageCacheWindow::default(),
            evictor: Evictor::default(),
            deadlines,
            finder: DeadRecordFinder::default(),
            scanner: Scanner::default(),
            turns: JobOrder::default(),
            is_manifest_damaged: false,
            merges_tables: false,
            failed: false,
            not_before: None,
            no_tiers_before: None,
            no_rewrite_before: None,
            optional: false,
            lengths_checked: false,
            failure_logged: false,
        };
        maintenance.update_reserve_metric();
        maintenance
    }

    /// Returns the source of pinned file sets.
    pub(crate) fn pins(&self) -> Arc<FilePins> {
        self.pins.clone()
    }

    /// Runs the most urgent step. Returns `true` if it did any work.
    pub(crate) fn step(&mut self, sync_barrier: SyncBarrier<'_>) -> bool {
        self.scan_if_due(sync_barrier);
        self.report_pinned_damage(sync_barrier);
        let has_requested_seal = self.track_repairs();
        // A failure is reported by the next checkpoint, which requires the saved list.
        let _ = self.read_state.damage_list().save(self.vfs.as_ref());
        if has_requested_seal {
            return true;
        }
        self.update_deadlines();
        if self.failed || self.not_before.is_some_and(|time| Instant::now() < time) {
            return false;
        }
        self.not_before = None;
        // Under continuous writes there may be no idle step before the disk is full.
        if self.pool.has_reserve() && self.last_segment_to_flush().is_some() {
            self.grow_reserve();
        }
        let mut done = self.next_step(sync_barrier);
        if let Err(error) = &done
            && error.is_full()
            && self.try_release_reserve(error)
        {
            done = self.next_step(sync_barrier);
        }
        if let Ok(false) = done {
            done = self.maintain_reserve().map(|()| false);
        }
        if !self.pool.reserve.is_released() {
            self.copies.update(self.vfs.as_ref(), &self.read_state, &self.checkpoint.files());
        }
        self.failure_logged &= done.is_err();
        done.unwrap_or_else(|error| {
            self.on_step_failed(&error);
            false
        })
    }

    /// Frees the subjects of which only a search can tell that they have no record left. After a
    /// failure, the next deletion in the log repeats the search.
    fn resolve_subjects(&self) {
        let mut state = self.read_state.state_mut();
        let logs: Vec<_> = std::iter::from_fn(|| state.take_unresolved_log()).collect();
        drop(state);
        storage::limit_remote_wait(RESOLVE_REMOTE_WAIT, || {
            for log in logs {
                if let Err(error) = self.read_state.reader(log).query().resolve_subjects(log) {
                    tracing::debug!(%error, ?log, "failed to search for subjects without records");
                }
            }
        });
    }

    /// Evicts extents that are in the object tier. Returns `true` if there were any.
    fn evict(&mut self) -> bool {
        let Some(tier) = self.read_state.tier() else { return false };
        let Some(manifest) = &self.manifest else {
            let bytes = self.read_state.state().unflushed_bytes();
            tier.set_backlog(Vec::new(), bytes);
            return false;
        };
        let is_full = self.status.health_state.health() == Health::Full;
        let excess = if is_full { u64::MAX } else { eviction::excess(tier, self.vfs.space()) };
        // An engine without threads must not depend on the time.
        let is_paced = !self.options.retry.is_zero();
        self.evictor.run(tier, &self.read_state, manifest.content(), excess, is_paced)
    }

    fn on_step_failed(&mut self, error: &MaintenanceError) {
        let poisoned = self.manifest.as_ref().is_some_and(Manifest::is_poisoned);
        if poisoned {
            self.failed = true;
            tracing::error!(
                %error,
                "storage maintenance stopped after a manifest fsync failure, so the WAL \
                     will grow; check the disk and restart the server"
            );
        } else {
            if !std::mem::replace(&mut self.failure_logged, true) {
                tracing::warn!(%error, "failed to write data files; retrying");
            }
            self.not_before = Some(Instant::now() + self.options.retry);
        }
    }

    /// Returns the sequence number of the last segment to flush now, if a flush is due.
    fn last_segment_to_flush(&self) -> Option<u64> {
        let (_, current) = self.segments.range()?;
        let sealed = self.read_state.waiting_segments();
        let allowed = self.options.segments as u64;
        // On a full disk, or if one of them is damaged, flush every sealed segment.
        let damaged = self.read_state.damaged_segment.load(Ordering::Relaxed);
        let is_full = self.status.health_state.health() == Health::Full;
        let is_urgent = is_full || (current - sealed..current).contains(&damaged);
        if sealed <= allowed && !(is_urgent && sealed > 0) {
            return None;
        }
        // Flush a backlog in portions, so that the first segments are released early.
        let kept = if is_urgent { 0 } else { allowed / 2 };
        // The reserve of a small disk has space for the copy of only one segment.
        let count = if is_full { 1 } else { (sealed - kept).min(allowed) };
        let last = current - sealed + count - 1;
        self.is_applied_through(last).then_some(last)
    }

    /// Returns `true` if a segment is sealed and all its groups have been applied.
    fn is_applied_through(&self, segment: u64) -> bool {
        let applied = self.read_state.state().applied();
        self.segments.get(segment + 1).is_some_and(|next| next.header.first_lsn <= applied + 1)
    }

    /// Flushes the segments up to `last` now. All their groups must have been applied.
    pub(crate) fn flush_through(&mut self, last: u64, sync: SyncBarrier<'_>) -> Result<(), String> {
        self.flush(last, sync).map_err(|error| error.to_string())
    }

    fn flush(&mut self, last: u64, sync_barrier: SyncBarrier<'_>) -> Result<(), MaintenanceError> {
        let segment_id = u32::try_from(last).unwrap_or(u32::MAX);
        self.check_fetched(PatchTarget::Wal)?;
        self.adopt_segments(last)?;
        let ranges = flush::flush_ranges(&self.read_state, segment_id);
        let data_files = flush::assign_files(
            ranges,
            self.options.dedicated_min_bytes,
            DEDICATED_FILES_MAX,
            flush::measure,
        );
        let mut written = Vec::new();
        let mut skipped = Vec::new();
        let mut limiter = CopyThrottle::new(self.options.bytes_per_second, &self.read_state);
        for (kind, ranges) in data_files {
            let id = self.next_id()?;
            let read_state = self.read_state.as_ref();
            match flush::write(
                &self.vfs,
                read_state,
                id,
                kind,
                ranges.as_slice(),
                segment_id,
                &mut skipped,
                &mut |bytes| limiter.take(bytes),
            ) {
                Ok(data_file) => {
                    self.page_cache.add(self.vfs.as_ref(), &data_file);
                    written.push(data_file);
                }
                Err(error) => {
                    self.discard(&written);
                    return Err(error.into());
                }
            }
        }
        self.request_records(PatchTarget::Wal, &skipped).inspect_err(|_| self.discard(&written))?;
        flush::discard(&self.read_state, &skipped);
        self.install(written)?;
        self.save(Some(last + 1), sync_barrier)?;
        Counters::add(&self.read_state.counters.flushes, 1);
        Ok(())
    }

    /// Adopts the oldest waiting segments up to `last` as data files, until one must be copied.
    fn adopt_segments(&mut self, last: u64) -> Result<(), MaintenanceError> {
        // A full disk needs the segments back, for the writes that free space.
        if self.status.health_state.health() == Health::Full {
            return Ok(());
        }
        let oldest = self.segments.range().map_or(0, |(oldest, _)| oldest);
        for sequence in oldest.max(self.read_state.needed_from.load(Ordering::Acquire))..=last {
            let Some(segment) = self.segments.get(sequence) else { break };
            let segment_id = u32::try_from(sequence).unwrap_or(u32::MAX);
            let ranges = flush::flush_ranges(&self.read_state, segment_id);
            if ranges.is_empty() {
                continue;
            }
            let end = self.segments.get(sequence + 1).map_or(0, |next| next.header.previous_end);
            if !adopt::is_worthwhile(&ranges, &segment, &self.options)
                || !adopt::has_only_live_batches(&ranges, &segment, end)
            {
                break;
            }
            let id = self.next_id()?;
            match adopt::write(&self.vfs, &self.read_state, id, &segment, end, &ranges) {
                Ok(data_file) => {
                    self.page_cache.add(self.vfs.as_ref(), &data_file);
                    self.install(vec![data_file])?;
                }
                // The copy needs no links, and it skips and reports damage.
                Err(error) => {
                    tracing::debug!(%error, sequence, "failed to adopt a WAL segment; copying it");
                    break;
                }
            }
        }
        Ok(())
    }

    /// Adds newly written data files to the index.
    fn install(&mut self, written: Vec<WrittenFile>) -> Result<(), MaintenanceError> {
        if written.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.vfs.fsync_dir("") {
            self.discard(&written);
            return Err(error.into());
        }
        let mut extents = Vec::new();
        for data_file in &written {
            self.read_state.data_files.add(data_file.id, data_file.kind);
            self.unlisted.insert(data_file.id, DataFileMeta::from(data_file));
            Counters::add(&self.read_state.counters.flushed_bytes, data_file.written_bytes);
            let with_file_id = |meta| (data_file.id, meta);
            extents.extend(data_file.extents.iter().map(with_file_id));
        }
        // Add each log's extents in offset order under one lock, because readers search extents
        // before WAL batches.
        extents.sort_unstable_by_key(|(_, meta)| (meta.log, meta.base));
        let by_log = extents.chunk_by(|(_, one), (_, other)| one.log == other.log);
        for of_log in by_log {
            let mut state = self.read_state.state_mut();
            for (file, meta) in of_log {
                state.add_extent(meta.log, flush::extent_of(*file, meta));
            }
        }
        let state = self.read_state.state();
        let unused = written.iter().filter(|data_file| !state.uses_file(data_file.id.0));
        self.dead.extend(unused.map(|data_file| data_file.id));
        Ok(())
    }

    fn discard(&self, written: &[WrittenFile]) {
        for data_file in written {
            flush::remove(self.vfs.as_ref(), data_file.id, data_file.kind);
        }
    }

    /// Writes a checkpoint and records all pending changes in one manifest edit. If `wal_oldest` is
    /// set, the segments below it are released.
    fn save(
        &mut self,
        wal_oldest: Option<u64>,
        sync_barrier: SyncBarrier<'_>,
    ) -> Result<(), MaintenanceError> {
        let now_ms = self.now_ms();
        let requests = std::mem::take(&mut *self.read_state.checkpoint_requests());
        let selection =
            requests.first().map(|_| tail::select(&self.read_state)).unwrap_or_default();
        let is_incomplete = selection.is_incomplete;
        if is_incomplete && self.read_state.state().unflushed_bytes() > 0 {
            self.deadlines.upload_now(now_ms);
        }
        let (rows, lsn, tails) = {
            let mut state = self.read_state.state_mut();
            self.deadlines.store(&mut state, now_ms);
            self.dead.extend(state.take_dead_files().into_iter().map(FileId));
            if self.checkpoint.is_damaged() {
                state.mark_all_dirty();
            }
            (state.take_rows(), state.applied(), tail::locate(&state, &selection))
        };
        let done = self.save_rows(&rows, lsn, wal_oldest, sync_barrier);
        if done.is_err() {
            let keys = rows.into_iter().map(|(key, _)| key);
            self.read_state.state_mut().mark_dirty(keys);
        }
        let number = self.read_state.counters.checkpoints.load(Ordering::Relaxed);
        for request in requests.iter().filter(|_| done.is_ok()) {
            let tables = self.checkpoint.tables();
            match tail::pack(&self.read_state, &tails) {
                // The uploader can have ended.
                Ok(tails) => {
                    drop(request.send(SavedCheckpoint { number, tables, tails, is_incomplete }))
                }
                Err(error) => tracing::warn!(%error, "failed to copy new records for the catalog"),
            }
        }
        done
    }

    fn save_rows(
        &mut self,
        rows: &crate::manifest::checkpoint::Rows,
        lsn: u64,
        wal_oldest: Option<u64>,
        sync_barrier: SyncBarrier<'_>,
    ) -> Result<(), MaintenanceError> {
        // The checkpoint must not contain groups that a crash could remove from the WAL.
        if !sync_barrier() {
            return Err(MaintenanceError::WalSync);
        }
        // The checkpoint can remove damaged records, so their report must be durable first.
        self.read_state.damage_list().save(self.vfs.as_ref())?;
        self.start_boot()?;
        let boot = self.boot;
        let sequence = &mut self.sequence;
        let next_id = || {
            *sequence += 1;
            FileId::new(boot, *sequence)
        };
        let old: Vec<FileId> = self.checkpoint.files().iter().map(|file| file.id).collect();
        let must_merge = std::mem::take(&mut self.merges_tables);
        let (checkpoint, spent) =
            self.checkpoint.with(self.vfs.as_ref(), rows, must_merge, next_id)?;
        let files = checkpoint.files();
        let kept = |id: &FileId| files.iter().any(|file| file.id == *id);
        let new = files.iter().map(|file| file.id).chain(spent.iter().copied());
        let new: Vec<FileId> = new.filter(|id| !old.contains(id)).collect();
        if let Err(error) = self.vfs.fsync_dir("") {
            self.remove_tables(&new);
            return Err(error.into());
        }
        let gone: Vec<FileId> = old.into_iter().chain(spent).filter(|id| !kept(id)).collect();
        let manifest = self.manifest.as_mut().ok_or(MaintenanceError::WalSync)?;
        let listed = &manifest.content().data_files;
        let (dead, never): (Vec<FileId>, Vec<FileId>) =
            self.dead.iter().partition(|id| listed.contains_key(id));
        let mut add_files = self.unlisted.clone();
        add_files.retain(|id, _| !never.contains(id));
        let kinds: Vec<_> = dead
            .iter()
            .chain(&never)
            .filter_map(|id| Some((*id, listed.get(id).or_else(|| self.unlisted.get(id))?)))
            .map(|(id, data_file)| (id, data_file.kind))
            .collect();
        let edit = Edit {
            add_files,
            remove_files: dead,
            state: Some(files.clone()),
            lsn: Some(lsn),
            wal_oldest,
            boot: None,
        };
        if let Err(error) = manifest.apply(&edit) {
            if matches!(error, ApplyError::Invalid(_) | ApplyError::NotWritten(_)) {
                self.remove_tables(&new);
            }
            return Err(error.into());
        }
        for (name, reason) in checkpoint.damage() {
            self.read_state.report_damage(name, reason, None);
        }
        self.checkpoint = checkpoint;
        self.after_save(&kinds, &gone);
        if let Some(oldest) = wal_oldest {
            self.read_state.needed_from.store(oldest, Ordering::Release);
            let segment_id = u32::try_from(oldest - 1).unwrap_or(u32::MAX);
            self.read_state.state_mut().forget_segments(segment_id);
        }
        Ok(())
    }

    /// Removes the files that a successful manifest edit no longer references.
    fn after_save(&mut self, data_files: &[(FileId, DataFileKind)], tables: &[FileId]) {
        if let Some(manifest) = &self.manifest {
            self.pins.publish(manifest.content());
            update_file_metrics(manifest.content(), &self.read_state.counters);
        }
        let files = self.checkpoint.files();
        if let Some(newest) = files.last() {
            Counters::add(&self.read_state.counters.flushed_bytes, newest.bytes);
        }
        Counters::add(&self.read_state.counters.checkpoints, 1);
        self.unlisted.clear();
        self.dead.clear();
        let damaged = self.read_state.quarantine.data_files();
        for (id, kind) in data_files {
            self.logs.remove(id);
            self.live_records_after_merge.remove(id);
            self.unmergeable.remove(id);
            self.finder.forget(*id);
            self.draining.forget(*id);
            self.read_state.data_files.remove(*id);
            if damaged.contains(id) {
                data_file::names(*id, *kind)
                    .for_each(|name| quarantine::set_aside(self.vfs.as_ref(), &name));
            } else {
                data_file::names(*id, *kind).for_each(|name| self.pins.remove(name));
            }
        }
        tables.iter().for_each(|id| self.copies.remove(self.vfs.as_ref(), *id));
        self.remove_tables(tables);
    }

    fn remove_tables(&self, ids: &[FileId]) {
        for id in ids {
            self.pins.remove(state_table::name(*id));
        }
    }

    /// Returns the data files that are both in the manifest and in the index.
    fn live_files(&self) -> Vec<FileInfo> {
        let listed = self.manifest.iter().flat_map(|manifest| &manifest.content().data_files);
        let live = listed.filter(|(id, _)| !self.dead.contains(*id));
        live.map(|(id, meta)| FileInfo { id: *id, kind: meta.kind, bytes: meta.bytes }).collect()
    }

    /// Returns a data file whose records are mostly dead.
    fn sparse_file(&mut self) -> Option<FileInfo> {
        let data_files = self.live_files();
        let is_full = self.status.health_state.health() == Health::Full;
        let interval = if is_full { Duration::ZERO } else { self.options.retry };
        self.touched.extend(self.draining.files());
        while let Some(id) = self.touched.iter().next().copied() {
            self.touched.remove(&id);
            let Some(data_file) = data_files.iter().find(|data_file| data_file.id == id) else {
                continue;
            };
            match merge::needed_records(&self.read_state, data_file) {
                Ok((needed, all)) => {
                    let held = self.live_records_after_merge.get(&id).copied().unwrap_or(all);
                    if needed * 100 < held * NEEDED_PERCENT_MIN
                        && !self.draining.postpones(id, needed, interval, Instant::now())
                    {
                        return Some(*data_file);
                    }
                }
                Err(error) => {
                    tracing::warn!(?error, %id, "failed to read data file for merge planning");
                }
            }
        }
        None
    }

    /// Returns data files of similar size that should be merged.
    fn similar_files(&mut self) -> Option<Vec<FileInfo>> {
        let full = self.pool.reserve.is_released();
        if full || self.no_tiers_before.is_some_and(|time| Instant::now() < time) {
            return None;
        }
        let mut data_files = self.live_files();
        let damaged = self.read_state.damage_list().data_files();
        data_files.retain(|it| !self.unmergeable.contains(&it.id) && !damaged.contains(&it.id));
        self.optional = true;
        if let (Some(_), Some(space)) = (self.read_state.tier(), self.vfs.space()) {
            // Eviction removes whole extents, so they must stay small relative to the disk.
            data_files.retain(|data_file| data_file.bytes <= space.total / TIERED_FILE_SHARE);
        }
        let similar = merge::pack_tier(&data_files).or_else(|| self.dedicated_tier(&data_files))?;
        // The copy must not take the space that publishers need meanwhile.
        let bytes: u64 = similar.iter().map(|data_file| data_file.bytes).sum();
        self.vfs.space().is_none_or(|space| bytes <= space.available / 2).then_some(similar)
    }

    /// Returns dedicated files of one log that should be merged.
    fn dedicated_tier(&mut self, data_files: &[FileInfo]) -> Option<Vec<FileInfo>> {
        let mut files = Vec::new();
        for data_file in data_files.iter().filter(|data_file| merge::is_small_dedicated(data_file))
        {
            let known = self.logs.get(&data_file.id).copied();
            let log = known.or_else(|| merge::log_of(&self.read_state, data_file));
            if let (Some(log), DataFileKind::Dedicated { base }) = (log, data_file.kind) {
                self.logs.insert(data_file.id, log);
                files.push((log, base, *data_file));
            }
        }
        merge::dedicated_tier(files)
    }

    /// Copies the live records of data files to new ones. The logs in `erased` get files of their own.
    fn merge(
        &mut self,
        data_files: &[FileInfo],
        erased: &HashSet<LogId>,
        sync_barrier: SyncBarrier<'_>,
    ) -> Result<(), MaintenanceError> {
        let Some(first) = data_files.first() else { return Ok(()) };
        let mut damaged = merge::Damaged::new(PatchTarget::DataFile(first.id));
        self.check_fetched(damaged.target)?;
        while !self.try_merge(data_files, erased, &mut damaged, sync_barrier)? {}
        Ok(())
    }

    /// Returns `false` and changes nothing if it finds further damage that must be evicted.
    fn try_merge(
        &mut self,
        data_files: &[FileInfo],
        erased: &HashSet<LogId>,
        damaged: &mut merge::Damaged,
        sync_barrier: SyncBarrier<'_>,
    ) -> Result<bool, MaintenanceError> {
        damaged.lost.clear();
        let sources = merge::sources(&self.read_state, data_files);
        let replaced: Vec<_> = sources
            .iter()
            .flat_map(|source| source.extents.iter().map(|extent| (source.log, *extent)))
            .collect();
        let parts = merge::assign_files(sources, erased, damaged, self.options.dedicated_min_bytes);
        if data_files.len() > 1 && parts.len() * 2 > data_files.len() {
            // Visible records between the extents keep them apart, so the merge would gain little.
            self.unmergeable.extend(data_files.iter().map(|data_file| data_file.id));
            return Ok(true);
        }
        let mut written = Vec::new();
        let known = damaged.uploaded.clone();
        let mut limiter = CopyThrottle::new(self.options.bytes_per_second, &self.read_state);
        for (kind, sources) in parts {
            let id = self.next_id()?;
            let read_state = self.read_state.as_ref();
            match merge::write(&self.vfs, read_state, id, kind, &sources, damaged, &mut |bytes| {
                limiter.take(bytes)
            }) {
                Ok(data_file) => {
                    data_file
                        .iter()
                        .for_each(|data_file| self.page_cache.add(self.vfs.as_ref(), data_file));
                    written.extend(data_file);
                }
                Err(error) => {
                    self.discard(&written);
                    return Err(error.into());
                }
            }
        }
        if damaged.uploaded != known {
            self.discard(&written);
            return Ok(false);
        }
        self.request_records(damaged.target, &damaged.lost)
            .inspect_err(|_| self.discard(&written))?;
        if let Err(error) = self.vfs.fsync_dir("") {
            self.discard(&written);
            return Err(error.into());
        }
        let new: Vec<_> = written
            .iter()
            .map(|data_file| FileInfo {
                id: data_file.id,
                kind: data_file.kind,
                bytes: data_file.bytes,
            })
            .collect();
        flush::discard(&self.read_state, &damaged.lost);
        self.replace(&replaced, damaged, written);
        for data_file in new {
            if let Ok((needed, _)) = merge::needed_records(&self.read_state, &data_file) {
                self.live_records_after_merge.insert(data_file.id, needed);
            }
        }
        for data_file in data_files {
            self.live_records_after_merge.remove(&data_file.id);
            self.unmergeable.remove(&data_file.id);
            if !self.read_state.state().uses_file(data_file.id.0) {
                self.dead.insert(data_file.id);
            }
        }
        self.save(None, sync_barrier)?;
        Counters::add(&self.read_state.counters.merges, 1);
        Ok(true)
    }

    /// Replaces the source extents in the index with the extents of the merged files.
    fn replace(
        &mut self,
        replaced: &[(LogId, storage::state::Extent)],
        damaged: &merge::Damaged,
        written: Vec<WrittenFile>,
    ) {
        let mut state = self.read_state.state_mut();
        for data_file in &written {
            self.read_state.data_files.add(data_file.id, data_file.kind);
            self.unlisted.insert(data_file.id, DataFileMeta::from(data_file));
            Counters::add(&self.read_state.counters.flushed_bytes, data_file.bytes);
        }
        for (log, extent) in replaced {
            // An extent without live records could end a deleted log before it has its others.
            let mut evicted: Vec<_> = damaged.evicted(*log, *extent).collect();
            evicted.retain(|part| state.live_in(*log, part.base, part.last) > 0);
            state.remove_extent(*log, extent);
            evicted.into_iter().for_each(|part| state.add_extent(*log, part));
        }
        for data_file in &written {
            for meta in &data_file.extents {
                state.add_extent(meta.log, flush::extent_of(data_file.id, meta));
            }
            if !state.uses_file(data_file.id.0) {
                self.dead.insert(data_file.id);
            }
        }
    }

    /// Allocates a file id.
    fn next_id(&mut self) -> Result<FileId, MaintenanceError> {
        self.start_boot()?;
        self.sequence += 1;
        Ok(FileId::new(self.boot, self.sequence))
    }

    /// Increments the boot counter in the manifest, once per process, so that file ids are never
    /// reused.
    fn start_boot(&mut self) -> Result<(), MaintenanceError> {
        if self.boot > 0 {
            return Ok(());
        }
        let manifest = match &mut self.manifest {
            Some(manifest) => manifest,
            None => {
                let content = ManifestState::new(self.dir_id);
                let (manifest, _) = Manifest::create(self.vfs.clone(), content)?;
                self.manifest.insert(manifest)
            }
        };
        let boot = manifest.content().boot + 1;
        manifest.apply(&Edit { boot: Some(boot), ..Edit::default() })?;
        self.boot = boot;
        Ok(())
    }
}

/// Removes data files and state tables that the manifest does not reference. It runs at startup, so
/// all of them are from earlier boots.
pub(crate) fn remove_orphans(vfs: &dyn Vfs, content: Option<&ManifestState>) {
    let Ok(names) = vfs.list("") else { return };
    for name in names {
        let data_file = data_file::parse_name(&name).map(|(id, _)| id);
        let is_table = name.ends_with(".state") || state_table::is_copy(&name);
        let named = match (data_file, content) {
            (Some(id), Some(content)) => content.data_files.contains_key(&id),
            (None, Some(content)) => content.state.iter().any(|file| {
                state_table::name(file.id) == name || state_table::copy_name(file.id) == name
            }),
            (_, None) => false,
        };
        if (data_file.is_some() || is_table)
            && !named
            && let Err(error) = vfs.remove(&name)
        {
            tracing::warn!(%error, name, "failed to remove unreferenced file");
        }
    }
}

/// Returns `true` for a data file or a state table, which can exist only if a manifest does.
pub(crate) fn needs_manifest(name: &str) -> bool {
    data_file::parse_name(name).is_some() || name.ends_with(".state")
}

/// Returns the first file that the manifest references but that does not exist. Except with
/// [`OnDamage::Fail`], missing data files are left to the first maintenance step.
pub(crate) fn first_missing_file(
    vfs: &dyn Vfs,
    content: &ManifestState,
    on_damage: OnDamage,
) -> io::Result<Option<String>> {
    let names: HashSet<String> = vfs.list("")?.into_iter().collect();
    let data_files = content.data_files.iter().filter(|_| on_damage == OnDamage::Fail);
    let data_files = data_files.flat_map(|(id, data_file)| data_file::names(*id, data_file.kind));
    let tables = content.state.iter().map(|file| state_table::name(file.id));
    Ok(data_files.chain(tables).find(|name| !names.contains(name)))
}

/// Updates the size metrics of the files that the manifest references.
fn update_file_metrics(content: &ManifestState, counters: &Counters) {
    let data_files = content.data_files.values();
    let dedicated = data_files.clone().filter(|data_file| data_file.kind != DataFileKind::Pack);
    let state = content.state.iter().map(|file| file.bytes).sum();
    counters
        .data_file_bytes
        .store(data_files.map(|data_file| data_file.bytes).sum(), Ordering::Relaxed);
    counters
        .dedicated_file_bytes
        .store(dedicated.map(|data_file| data_file.bytes).sum(), Ordering::Relaxed);
    counters.state_bytes.store(state, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::sim::SimFs;
    use crate::open::open;
    use crate::options::Options;

    #[test]
    fn file_that_is_removed_without_a_merge_leaves_no_merge_state() {
        let mut dir = open(Arc::new(SimFs::new(1)), &Options::default()).expect("an empty disk");
        let maintenance = &mut dir.maintenance;
        let removed = FileId::new(1, 1);
        let kept = FileId::new(1, 2);
        for id in [removed, kept] {
            maintenance.live_records_after_merge.insert(id, 10);
            maintenance.unmergeable.insert(id);
        }
        maintenance.after_save(&[(removed, DataFileKind::Pack)], &[]);
        assert_eq!(maintenance.live_records_after_merge.keys().collect::<Vec<_>>(), [&kept]);
        assert_eq!(maintenance.unmergeable.iter().collect::<Vec<_>>(), [&kept]);
    }
}
