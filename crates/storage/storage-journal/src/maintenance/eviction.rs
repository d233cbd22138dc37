//! Evicts the extents that are in the object tier, and finds those that are not uploaded yet.
//!
//! Every replica evicts on its own, by the local retention of each log and by the usage of its
//! disk. The checkpoint that follows makes an eviction durable and deletes the unused files.
//!
//! - An *extent* is a range of one log in a data file. To *evict* it drops the local copy.
//! - The *backlog* is the records that are not uploaded yet.
//! - An object is *lost* if it is missing from the store or unreadable.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hashbrown::{HashMap, HashSet};
use storage::state::{Extent, State};
use storage::{LogId, Offset};

use crate::files::FileId;
use crate::format::tier_rows::{self, ObjectRow, ObjectSource, TierEpoch};
use crate::fs::vfs::DiskSpace;
use crate::maintenance::merge;
use crate::manifest::ManifestState;
use crate::read_state::{ReadState, object_extents};
use crate::tier::{ObjectTest, ObjectTier, PendingRange};
use crate::wal::BatchLocation;

/// A pass that takes longer than this is followed by a pause of [`PAUSE_FACTOR`] times its length.
const SHORT_PASS: Duration = Duration::from_millis(5);
const PAUSE_FACTOR: u32 = 10;
/// The number of objects that one pass checks for a rewrite.
const OBJECTS_PER_PASS: usize = 1_000;

/// The evidence about an object that the eviction of its records requires.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectCheck {
    /// The object has been seen in the store recently.
    Confirmed,
    /// The object is not known to be lost.
    NotLost,
}

/// Returns the number of bytes by which the usage of a disk exceeds the limit of the tier. The
/// cache of objects counts as used, so that uploaded records make room for it.
pub(super) fn excess(tier: &ObjectTier, space: Option<DiskSpace>) -> u64 {
    let Some(space) = space else { return 0 };
    space.used().saturating_sub(space.total / 100 * tier.options.max_disk_percent)
}

/// The limits beyond which the uploaded records of a log leave the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalRetention {
    max_age_ms: Option<u64>,
    max_bytes: Option<u64>,
}

impl LocalRetention {
    pub(super) fn of(state: &State<BatchLocation>, tier: &ObjectTier, log: LogId) -> Self {
        let policy = state.retention(log).unwrap_or_default();
        // A bucket stream would otherwise make every new replica download its recent records.
        let default_ms =
            if policy.bucket_stream.is_some() { Some(0) } else { tier.options.local_max_age_ms };
        let max_age_ms = policy.local_max_age_ms.or(default_ms);
        Self { max_age_ms, max_bytes: policy.local_max_bytes }
    }

    /// Returns `true` if an extent is beyond a limit. `newer_bytes` is the size of the log after it.
    pub(super) fn excludes(
        self,
        extent: &Extent,
        clock_ms: i64,
        newer_bytes: impl FnOnce() -> u64,
    ) -> bool {
        self.max_age_ms.is_some_and(|max| age_ms(extent, clock_ms) >= max)
            || self.max_bytes.is_some_and(|max| newer_bytes() >= max)
    }
}

fn age_ms(extent: &Extent, clock_ms: i64) -> u64 {
    u64::try_from(clock_ms.saturating_sub(extent.appended_ms)).unwrap_or(0)
}

/// What a pass has found.
#[derive(Debug, Default)]
struct Findings {
    /// The uploaded extents that are beyond their local retention.
    expired: Vec<(LogId, Extent)>,
    /// The other uploaded extents.
    retained: Vec<(LogId, Extent)>,
    backlog: Vec<PendingRange>,
    /// The size of the backlog in each data file.
    backlog_bytes: HashMap<FileId, u64>,
    /// The age of the oldest extent in the backlog.
    backlog_age_ms: u64,
}

/// Passes the backlog in the data files to the uploader, and updates its metrics. `age_ms` is the
/// age of its oldest extent.
fn publish_backlog(
    tier: &ObjectTier,
    read_state: &ReadState,
    ranges: Vec<PendingRange>,
    flushed_bytes: u64,
    age_ms: u64,
) {
    let delay_ms = age_ms.saturating_sub(tier.options.upload_within_ms);
    read_state.counters.upload_delay_ms.store(delay_ms, Ordering::Relaxed);
    let unflushed_bytes = read_state.state().unflushed_bytes();
    tier.set_backlog(ranges, flushed_bytes + unflushed_bytes);
}

fn forget_unused_lost_objects(tier: &ObjectTier, read_state: &ReadState) {
    let row = |id: u64| read_state.state().get(tier_rows::OBJECTS, &id.to_be_bytes());
    tier.lost().prune(|id| ObjectRow::in_use(id, row(id)).is_some());
}

#[derive(Debug, Default)]
pub(super) struct Evictor {
    /// The logs in each data file, which saves a visit of all logs.
    logs: HashMap<FileId, Vec<LogId>>,
    /// The logs that have placeholders in each of these files.
    with_placeholders: HashSet<(FileId, LogId)>,
    /// The lowest object id that has not been checked for a rewrite.
    next_object: u64,
    not_before: Option<Instant>,
    /// The size of the backlog in each data file, according to the last run.
    backlog_bytes: HashMap<FileId, u64>,
}

impl Evictor {
    /// Returns the bytes of a data file that were not uploaded at the last run.
    pub(super) fn backlog_bytes(&self, file: FileId) -> u64 {
        self.backlog_bytes.get(&file).copied().unwrap_or(0)
    }

    /// Evicts the uploaded extents that are beyond their local retention, and then the oldest ones
    /// until `excess` bytes are gone. Also publishes the backlog of the uploader. If `is_paced`, it
    /// does nothing during the pause after a slow run. Returns `true` if it has evicted anything.
    pub(super) fn run(
        &mut self,
        tier: &ObjectTier,
        read_state: &ReadState,
        manifest: &ManifestState,
        excess: u64,
        is_paced: bool,
    ) -> bool {
        let began = Instant::now();
        if is_paced && self.not_before.is_some_and(|time| began < time) {
            return false;
        }
        self.resize_rewritten(read_state);

        let Findings { mut expired, mut retained, backlog, backlog_bytes, backlog_age_ms } =
            self.examine_logs(tier, read_state, manifest);
        publish_backlog(tier, read_state, backlog, backlog_bytes.values().sum(), backlog_age_ms);
        self.backlog_bytes = backlog_bytes;
        forget_unused_lost_objects(tier, read_state);

        // Evict an extent only after the store has confirmed its objects. If the disk needs space
        // now, it is enough that they are not known to be lost.
        let needs_space = excess > 0;
        let check = if needs_space { ObjectCheck::NotLost } else { ObjectCheck::Confirmed };
        expired.retain(|(log, extent)| is_safe_to_evict(tier, read_state, log, extent, check));
        if needs_space {
            retained.retain(|(log, extent)| is_safe_to_evict(tier, read_state, log, extent, check));
        }

        let remaining_excess = excess.saturating_sub(total_bytes(&expired));
        let mut evicted = expired;
        evicted.extend(oldest_files(retained, remaining_excess));
        Self::evict_extents(tier, read_state, &mut evicted);

        // Pause after a slow run, unless the expired extents have not freed enough space.
        let took = began.elapsed();
        let pauses = took > SHORT_PASS && remaining_excess == 0;
        self.not_before = pauses.then(|| began + took * PAUSE_FACTOR);
        !evicted.is_empty()
    }

    /// Collects the candidates for eviction and the upload backlog of all logs with local data.
    fn examine_logs(
        &mut self,
        tier: &ObjectTier,
        read_state: &ReadState,
        manifest: &ManifestState,
    ) -> Findings {
        let mut findings = Findings::default();
        // Use the local clock. On a follower it can differ from that of the shard, but that only
        // makes evictions earlier or later.
        let clock_ms = read_state.clocks().engine_ms;
        for log in self.local_logs(read_state, manifest) {
            let has_placeholders = |file| self.with_placeholders.contains(&(file, log));
            examine(&read_state.state(), tier, clock_ms, log, has_placeholders, &mut findings);
        }
        findings
    }

    /// Evicts extents in the order of their logs and offsets, and counts their bytes.
    fn evict_extents(tier: &ObjectTier, read_state: &ReadState, extents: &mut [(LogId, Extent)]) {
        extents.sort_unstable_by_key(|(log, extent)| (*log, extent.base));
        for (log, extent) in &*extents {
            read_state.state_mut().evict(*log, extent);
        }
        tier.evicted_bytes.fetch_add(total_bytes(extents), Ordering::Relaxed);
    }

    /// Returns the logs that can have an extent in a data file.
    fn local_logs(&mut self, read_state: &ReadState, manifest: &ManifestState) -> BTreeSet<LogId> {
        self.logs.retain(|id, _| manifest.data_files.contains_key(id));
        self.with_placeholders.retain(|(id, _)| manifest.data_files.contains_key(id));
        for id in manifest.data_files.keys() {
            if !self.logs.contains_key(id)
                && let Ok(directory) = merge::directory(read_state, *id)
            {
                self.logs.insert(*id, directory.iter().map(|meta| meta.log).collect());
                let staged = directory.iter().filter(|meta| meta.staged_bytes > 0);
                self.with_placeholders.extend(staged.map(|meta| (*id, meta.log)));
            }
        }
        self.logs.values().flatten().copied().collect()
    }

    /// Corrects the sizes that the index has for evicted extents, which exist only in the object
    /// tier. They shrink when their objects are rewritten. Each call examines the next objects.
    fn resize_rewritten(&mut self, read_state: &ReadState) {
        let from = self.next_object.to_be_bytes();
        let rows = read_state.state().scan(tier_rows::OBJECTS, &from, OBJECTS_PER_PASS);
        let mut logs = BTreeSet::new();
        for row in rows.into_iter().flat_map(ObjectRow::decode) {
            self.next_object = row.id + 1;
            if row.source == ObjectSource::Rewrite {
                logs.extend(row.extents.iter().map(|(log, _)| *log));
            }
        }

        for log in logs {
            let extents = read_state.state().extents(log);
            for extent in extents.into_iter().filter(Extent::is_evicted) {
                let bytes = bytes_in_objects(&read_state.state(), log, &extent);
                // The size is an estimate, so a difference of up to an eighth is ignored.
                if bytes >= extent.bytes - extent.bytes / 8 {
                    continue;
                }

                let mut state = read_state.state_mut();
                // The extent can have been removed while the state was unlocked.
                if state.extent_in(log, extent.file, extent.base) == Some(extent) {
                    state.remove_extent(log, &extent);
                    state.add_extent(log, Extent { bytes, ..extent });
                }
            }
        }
    }
}

/// Returns the disk space of extents.
fn total_bytes(extents: &[(LogId, Extent)]) -> u64 {
    extents.iter().map(|(_, extent)| u64::from(extent.compressed_bytes)).sum()
}

/// Returns `false` if an object with records of an extent fails the check. The disk could then have
/// the last copy.
fn is_safe_to_evict(
    tier: &ObjectTier,
    read_state: &ReadState,
    log: &LogId,
    extent: &Extent,
    check: ObjectCheck,
) -> bool {
    let state = read_state.state();
    let parts: Vec<_> = object_extents(&state, *log, extent.base)
        .flatten()
        .take_while(|part| part.extent.base <= extent.last)
        .collect();
    let epoch = state.get(tier_rows::EPOCH, tier_rows::EPOCH_KEY).map(TierEpoch::decode);
    drop(state);

    parts.iter().all(|part| {
        let id = part.extent.file;
        if check == ObjectCheck::Confirmed
            && let Some(Ok(epoch)) = epoch
        {
            // A node that never reaches the store has only its own copy.
            tier.lost().test(&*tier.store, id, &part.object(epoch), || {}) == ObjectTest::Readable
        } else {
            !tier.lost().contains(id)
        }
    })
}

/// Sorts the local extents of a log into the backlog (not fully uploaded), the expired ones (beyond
/// the local retention) and the retained ones.
fn examine(
    state: &State<BatchLocation>,
    tier: &ObjectTier,
    clock_ms: i64,
    log: LogId,
    has_placeholders: impl Fn(FileId) -> bool,
    findings: &mut Findings,
) {
    let retention = LocalRetention::of(state, tier, log);
    // The extents come oldest first. This is the size of the log after the current extent.
    let mut newer_bytes = state.log_bytes(log);

    for extent in state.extents(log) {
        newer_bytes = newer_bytes.saturating_sub(extent.bytes.into());
        // Logs are uploaded in order, so the upload waits for records that this replica lacks.
        if extent.is_missing() && first_not_uploaded(state, log, &extent).is_some() {
            return;
        }
        if !extent.is_local() {
            continue;
        }

        if let Some(first) = first_not_uploaded(state, log, &extent) {
            findings.backlog_age_ms = findings.backlog_age_ms.max(age_ms(&extent, clock_ms));
            *findings.backlog_bytes.entry(FileId(extent.file)).or_default() +=
                u64::from(extent.bytes);
            // The backlog has one range per log, from its first record that is not uploaded.
            match findings.backlog.last_mut().filter(|range| range.log == log) {
                Some(range) => range.offsets.end = extent.last + 1,
                None => {
                    findings.backlog.push(PendingRange { log, offsets: first..extent.last + 1 })
                }
            }
            continue;
        }

        // Placeholders are no local copy, so there is nothing to retain.
        let is_expired = has_placeholders(FileId(extent.file))
            || retention.excludes(&extent, clock_ms, || newer_bytes);
        let list = if is_expired { &mut findings.expired } else { &mut findings.retained };
        list.push((log, extent));
    }
}

/// Returns the offset from which an extent has live records that are in no object, if it has any.
fn first_not_uploaded(state: &State<BatchLocation>, log: LogId, extent: &Extent) -> Option<Offset> {
    let mut from = extent.base;
    for found in object_extents(state, log, extent.base) {
        let Ok(found) = found else { return Some(from) };
        // Logs are uploaded in order, so the offsets between two objects had no live record.
        if state.visible_in(log, from..found.extent.base.min(extent.last + 1)) > 0 {
            return Some(from);
        }
        from = found.extent.last + 1;
        if from > extent.last {
            return None;
        }
    }
    (state.live_in(log, from, extent.last) > 0).then_some(from)
}

/// Selects the extents of the oldest files, until they have `bytes` bytes. Only whole files free
/// space.
fn oldest_files(mut extents: Vec<(LogId, Extent)>, mut bytes: u64) -> Vec<(LogId, Extent)> {
    if bytes == 0 {
        return Vec::new();
    }
    extents.sort_unstable_by_key(|(_, extent)| extent.file);
    let mut files: Vec<_> = extents.chunk_by(|(_, one), (_, next)| one.file == next.file).collect();
    files.sort_by_cached_key(|file| file.iter().map(|(_, extent)| extent.appended_ms).max());

    let mut selected = Vec::new();
    for file in files {
        if bytes == 0 {
            break;
        }
        // Only whole files are selected, so the last one can exceed the remaining bytes.
        bytes = bytes.saturating_sub(total_bytes(file));
        selected.extend_from_slice(file);
    }
    selected
}

/// Estimates the bytes that the objects hold of an evicted extent.
fn bytes_in_objects(state: &State<BatchLocation>, log: LogId, extent: &Extent) -> u32 {
    let all = object_extents(state, log, extent.base).flatten().map(|found| found.extent);
    let share = |part: Extent| {
        let common = part.last.min(extent.last) - part.base.max(extent.base) + 1;
        u128::from(part.bytes) * u128::from(common) / u128::from(part.last - part.base + 1)
    };
    let bytes: u128 = all.take_while(|part| part.base <= extent.last).map(share).sum();
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
