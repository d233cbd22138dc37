//! Reads all files at a limited rate, so that damage is found while it can be repaired (ADR 116).
//!
//! The scan runs in small parts between the other steps of maintenance, and writes nothing. It does
//! not store its position. Each pass begins at another file instead, so that frequent restarts do
//! not leave the same files unread.
//!
//! A read that fails is repeated once, so that a transient error does not count as damage.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use storage::Health;

use super::{Maintenance, SyncBarrier};
use crate::files::data_file::{self, DataFileError, Verifier};
use crate::files::{FileId, state_table};
use crate::fs::vfs;
use crate::manifest;
use crate::read_state::Counters;
use crate::wal::recovery::{self, GroupRead, OpenError};
use crate::wal::segment::{self, FIRST_GROUP, Segment, SegmentHeader};

/// The pause before a pass is this fraction of the time since the start, within the limits below.
const PAUSE_DIVISOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// The longest time for which the scan delays other maintenance, unless one part takes longer.
const TURN_MAX: Duration = Duration::from_millis(100);
/// A pass includes the young data files only if it can read them in this time.
const YOUNG_FILES_TIME_MAX: Duration = Duration::from_secs(10);
/// The number of bytes that a smaller read counts as.
const READ_BYTES_MIN: u64 = 4096;
/// The time by which a pass can fall behind half of its rate before it is late. It yields to clients,
/// so it is slow during the busy hours of a day.
const SLACK_MS: i64 = 86_400_000;

/// The next part of a file to verify.
#[derive(Debug)]
enum ScanPart {
    Manifest,
    Table(FileId),
    SegmentHeader(u64),
    Group { sequence: u64, position: u64, lsn: u64 },
    DataFile(FileId),
    Blocks(FileId, Box<Verifier>),
}

/// The progress of the scan.
#[derive(Debug)]
pub(super) struct Scanner {
    /// The rest of the current pass, from the end to the start.
    parts: Vec<ScanPart>,
    started: Instant,
    next_pass: Instant,
    /// The time at which the rate limit allows the next read.
    next_read: Instant,
    /// The time from which the current pass is late, unless it reads more.
    late_from_ms: i64,
}

impl Default for Scanner {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            parts: Vec::new(),
            started: now,
            next_pass: now + PAUSE_MIN,
            next_read: now,
            late_from_ms: 0,
        }
    }
}

impl Maintenance {
    /// Continues the scan as far as its rate allows.
    pub(super) fn scan_if_due(&mut self, sync: SyncBarrier<'_>) {
        let rate = self.options.scan_bytes_per_second;
        let now = Instant::now();
        let is_paused = self.scanner.parts.is_empty() && now < self.scanner.next_pass;
        if rate == 0 || self.options.test_clock.is_some() || is_paused {
            return;
        }
        if self.scanner.parts.is_empty() {
            self.begin_scan();
            self.omit_young_files(rate);
        }

        // Catch up on at most one second of reads, which is about the interval of maintenance. A
        // longer break must not cause a burst.
        let earliest = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
        self.scanner.next_read = self.scanner.next_read.max(earliest);
        while self.scanner.next_read <= now
            && let Some(bytes) = self.scan_part(sync)
        {
            let bytes = bytes.max(READ_BYTES_MIN);
            self.scanner.next_read += Duration::from_secs_f64(bytes as f64 / rate as f64);
            let delays_commits = self.read_state.io_budget.note_background();
            if delays_commits || now.elapsed() > TURN_MAX {
                break;
            }
        }

        // Schedule the next pass. This takes effect only when the current one has no parts left.
        let pause = (now - self.scanner.started) / PAUSE_DIVISOR;
        self.scanner.next_pass = now + pause.clamp(PAUSE_MIN, PAUSE_MAX);
    }

    /// Leaves the young data files of a busy server to the next pass. Their checksums have just been
    /// computed or verified, and retention or the tier often removes them soon. Most are still in the
    /// page cache, where a read says nothing about the disk.
    fn omit_young_files(&mut self, bytes_per_second: u64) {
        let now_ms = self.now_ms();
        let is_young = |id: FileId| self.turnover.is_young(id, now_ms);
        let files = self.manifest.iter().flat_map(|manifest| &manifest.content().data_files);
        let young_bytes: u64 =
            files.filter(|(id, _)| is_young(**id)).map(|(_, meta)| meta.bytes).sum();

        if young_bytes > bytes_per_second.saturating_mul(YOUNG_FILES_TIME_MAX.as_secs()) {
            let parts = &mut self.scanner.parts;
            parts.retain(|part| !matches!(part, ScanPart::DataFile(id) if is_young(*id)));
        }
    }

    /// Treats the damage that a backup has found like that of the scan, if its file is still in use.
    pub(super) fn report_pinned_damage(&mut self, sync: SyncBarrier<'_>) {
        for (name, problem) in self.pins.take_damaged() {
            if let Some((id, _)) = data_file::parse_name(&name) {
                if self.is_listed(id) {
                    self.read_state.report_damage(&name, &problem, None);
                }
            } else if let Some(sequence) = segment::parse_name(&name) {
                if self.segments.get(sequence).is_some() {
                    self.report_segment(sequence, &problem, sync);
                }
            } else if self.is_checkpoint_table(&name) {
                self.report_table(&name, &problem);
            }
        }
    }

    /// Verifies one part, which is the least that a step does. Returns `false` at the end of a pass.
    pub(crate) fn scan_next(&mut self, sync: SyncBarrier<'_>) -> bool {
        if self.scanner.parts.is_empty() {
            self.begin_scan();
        }
        self.scan_part(sync);
        !self.scanner.parts.is_empty()
    }

    /// Runs a whole pass now.
    pub(crate) fn scan(&mut self, sync: SyncBarrier<'_>) {
        self.begin_scan();
        while self.scan_part(sync).is_some() {}
    }

    fn begin_scan(&mut self) {
        let listed = self.manifest.iter().flat_map(|manifest| manifest.content().data_files.keys());
        let mut parts: Vec<_> = listed.copied().map(ScanPart::DataFile).collect();
        let (oldest, newest) = self.segments.range().unwrap_or_default();
        parts.extend((oldest..=newest).map(ScanPart::SegmentHeader));
        // The time selects the file at which this pass begins.
        let first = self.now_ms().unsigned_abs() % parts.len().max(1) as u64;
        parts.rotate_left(first as usize);

        parts.extend(self.checkpoint.files().iter().map(|table| ScanPart::Table(table.id)));
        parts.push(ScanPart::Manifest);
        self.scanner.parts = parts;
        self.scanner.late_from_ms = self.now_ms().saturating_add(SLACK_MS);
    }

    /// Verifies the next part and returns its size in bytes, or `None` at the end of the pass.
    fn scan_part(&mut self, sync: SyncBarrier<'_>) -> Option<u64> {
        let bytes = match self.scanner.parts.pop()? {
            ScanPart::Manifest => self.scan_manifest(),
            ScanPart::Table(id) => self.scan_table(id),
            ScanPart::SegmentHeader(sequence) => self.scan_segment_header(sequence, sync),
            ScanPart::Group { sequence, position, lsn } => {
                self.scan_group(sequence, position, lsn, sync)
            }
            ScanPart::DataFile(id) => self.scan_data_file(id, None),
            ScanPart::Blocks(id, verifier) => self.scan_data_file(id, Some(verifier)),
        };

        let counters = &self.read_state.counters;
        let bytes = bytes.unwrap_or(0);
        Counters::add(&counters.scanned_bytes, bytes);
        let is_finished = self.scanner.parts.is_empty();
        if is_finished {
            Counters::add(&counters.scans, 1);
        }

        self.update_scan_delay(bytes, is_finished);
        Some(bytes)
    }

    /// Updates the metric of how late the pass is, after a part of `bytes`. A pass is on time at
    /// half of the configured rate, so each part moves the deadline by twice its nominal time.
    fn update_scan_delay(&mut self, bytes: u64, is_finished: bool) {
        let rate = self.options.scan_bytes_per_second.max(1);
        let allowed_ms = (2 * 1_000 * bytes.max(READ_BYTES_MIN)).div_ceil(rate);
        self.scanner.late_from_ms += allowed_ms.cast_signed();
        let delay_ms = u64::try_from(self.now_ms() - self.scanner.late_from_ms).unwrap_or(0);
        let delay_ms = if is_finished { 0 } else { delay_ms };
        self.read_state.counters.scan_delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    fn scan_manifest(&mut self) -> Option<u64> {
        if self.manifest.as_ref()?.is_poisoned() {
            return None;
        }

        let read = || manifest::read(self.vfs.as_ref());
        if let Err(error) = read().or_else(|_| read())
            && let Some(name) = error.damaged_file()
        {
            let reason = format!("{error}; the manifest is written again, so nothing is lost");
            self.read_state.report_damage(&name, &reason, None);
            self.is_manifest_damaged = true;
        }
        Some(manifest::LOG_BYTES.into())
    }

    fn scan_table(&mut self, id: FileId) -> Option<u64> {
        let table = self.checkpoint.files().into_iter().find(|table| table.id == id)?;
        let find = || {
            state_table::verify(self.vfs.as_ref(), id).into_iter().find(|error| error.is_damage())
        };
        match find().and_then(|_| find()) {
            Some(error) => self.report_table(&state_table::name(id), &error.to_string()),
            None => self.copies.recheck(id),
        }
        // The copy of the table is read too.
        Some(2 * table.bytes)
    }

    fn report_table(&mut self, name: &str, problem: &str) {
        let reason = format!("{problem}; the checkpoint is written again, so nothing is lost");
        self.read_state.report_damage(name, &reason, None);
        self.checkpoint.set_damaged(name, &reason);
    }

    /// Verifies the header of a segment, and reports its damage or queues its first group. Returns
    /// the bytes read, or `None` if the segment has left the WAL.
    fn scan_segment_header(&mut self, sequence: u64, sync: SyncBarrier<'_>) -> Option<u64> {
        let segment = self.segments.get(sequence)?;
        // Report a missing file only for an unflushed segment, because a flushed one can be removed
        // at any time.
        let is_flushed = sequence < self.read_state.needed_from.load(Ordering::Acquire);

        let find_problem = || match vfs::read_bytes(segment.file(), 0, FIRST_GROUP as usize) {
            Ok(_) if !is_flushed && !self.vfs.exists(&segment::name(sequence)).unwrap_or(true) => {
                Some("the file is missing".to_owned())
            }
            Ok(bytes) => SegmentHeader::bad_copies(&bytes)
                .next()
                .map(|position| format!("the header at byte {position} is corrupt")),
            Err(error) => vfs::is_damage(&error).then(|| format!("read failed: {error}")),
        };

        // A problem counts only if a second read confirms it.
        match find_problem().and_then(|_| find_problem()) {
            Some(problem) => self.report_segment(sequence, &problem, sync),
            None => {
                let position = FIRST_GROUP;
                let lsn = segment.header.first_lsn;
                self.scanner.parts.push(ScanPart::Group { sequence, position, lsn });
            }
        }
        Some(FIRST_GROUP)
    }

    /// Verifies a group and queues the next one. Returns its size, or `None` if the scan of the
    /// segment ends here.
    fn scan_group(
        &mut self,
        sequence: u64,
        position: u64,
        lsn: u64,
        sync: SyncBarrier<'_>,
    ) -> Option<u64> {
        let segment = self.segments.get(sequence)?;
        if !self.is_written(sequence, lsn) {
            return None;
        }

        // Retry a failed read once, so that a transient error does not count as damage.
        let read = || group_bytes(&segment, position, lsn);
        match read().or_else(|_| read()) {
            Ok(Some(bytes)) => {
                let next = ScanPart::Group { sequence, position: position + bytes, lsn: lsn + 1 };
                self.scanner.parts.push(next);
                Some(bytes)
            }
            Ok(None) => None,
            Err(problem) => {
                self.report_segment(sequence, &format!("{problem} at byte {position}"), sync);
                None
            }
        }
    }

    /// Returns `true` if a group has been written completely, and to this segment or an earlier one.
    fn is_written(&self, sequence: u64, lsn: u64) -> bool {
        // This is read first, because a later group can be in a segment that does not exist yet.
        let written = self.pins.written_lsn();
        let is_current = self.segments.range().is_some_and(|(_, newest)| newest == sequence);
        match self.segments.get(sequence + 1) {
            Some(next) => lsn < next.header.first_lsn,
            None => is_current && lsn <= written,
        }
    }

    fn report_segment(&self, sequence: u64, problem: &str, sync: SyncBarrier<'_>) {
        // After a failed fsync, the newest groups can be missing.
        if self.status.health_state.health() == Health::Poisoned {
            return;
        }
        let reason = format!("{problem}; the intact records of the segment are copied");
        self.read_state.report_damage(&segment::name(sequence), &reason, None);
        if !self.read_state.is_replica() && self.flush_early(sequence) {
            // The barrier wakes the writer.
            sync();
        }
    }

    /// Verifies the next blocks of a data file, reports any damage, and queues the rest. `verifier`
    /// is `None` at the start of the file. Returns the size of the blocks, or `None` if the file is
    /// finished, unreadable or no longer in the manifest.
    fn scan_data_file(&mut self, id: FileId, verifier: Option<Box<Verifier>>) -> Option<u64> {
        let kind = self.manifest.as_ref()?.content().data_files.get(&id)?.kind;
        // Try each operation twice, so that a transient error does not count as damage.
        let open = || Verifier::open(&self.vfs, id, kind).map(Box::new);
        let opened = match verifier {
            Some(verifier) => Ok(verifier),
            None => open().or_else(|_| open()),
        };
        let verified: Result<_, DataFileError> = opened.and_then(|mut verifier| {
            let bytes = verifier.verify_next().or_else(|_| verifier.verify_next())?;
            Ok((bytes, verifier))
        });

        match verified {
            Ok((Some(bytes), verifier)) => {
                self.scanner.parts.push(ScanPart::Blocks(id, verifier));
                return Some(bytes);
            }
            // The whole file has been verified.
            Ok((None, _)) => {}
            Err(error) if error.is_damage() => {
                let (file, reason) = error.describe();
                self.read_state.report_damage(file, &reason, None);
            }
            Err(error) => {
                let name = data_file::data_name(id, kind);
                tracing::debug!(%error, name, "failed to scan a data file");
            }
        }
        None
    }
}

/// Returns the size of an intact group, `None` if it cannot be read at present, or its damage.
fn group_bytes(segment: &Segment, position: u64, lsn: u64) -> Result<Option<u64>, String> {
    match recovery::read_group(segment, position, lsn) {
        Ok(GroupRead::Group(header, ..)) => Ok(Some(header.padded())),
        Ok(GroupRead::Invalid(reason)) => Err(reason),
        Err(OpenError::Io { source, .. }) if vfs::is_damage(&source) => Err(source.to_string()),
        Err(_) => Ok(None),
    }
}
