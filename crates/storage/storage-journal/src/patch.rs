//! The records that a replica fetches from other replicas to replace damaged ones (ADR 116).
//!
//! A flush or merge that meets damaged records gives up and requests them. They arrive in chunks,
//! which wait in a temporary file. The next attempt then copies them in place of the damaged ones.
//!
//! ```text
//! chunk  [crc: u32][log: u64][start: u64][end: u64][batches: u32](batch)*   crc32c over the rest
//! batch  [base: u64][last: u64][max timestamp: i64][appended: i64]
//!        [subjects: u32]([subject: bytes])*[batch: bytes]
//! ```
//!
//! A chunk has all live batches that begin in its range of offsets.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{BufMut, Bytes};
use model::subject::Subject;
use storage::replica::RecordRange;
use storage::{LogId, Offset, Subjects, ranges};

use crate::files::FileId;
use crate::files::data_file::FlushedBatch;
use crate::format::codec::{EntryError, FieldReader, put_bytes, put_length};
use crate::format::frame::put;
use crate::fs::vfs::{self, Vfs, VfsFile};
use crate::quarantine::Quarantine;

/// The number of rounds after which a missing range counts as lost. The first one can have begun
/// before the request, and a connection can fail in the second.
pub(crate) const LOST_ROUNDS: u8 = 3;
const CRC_BYTES: usize = 4;
/// The smallest encoded sizes of a batch and of a subject.
const BATCH_BYTES_MIN: usize = 40;
const SUBJECT_BYTES_MIN: usize = 4;

/// Receives batches in offset order.
pub(crate) type BatchSink<'a> = &'a mut dyn FnMut(&FlushedBatch) -> io::Result<()>;

/// The place of damaged records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PatchTarget {
    /// The segments that have not been flushed.
    Wal,
    DataFile(FileId),
}

/// The batches of a range of offsets.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) range: RecordRange,
    pub(crate) batches: Vec<FlushedBatch>,
}

impl Chunk {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = vec![0; CRC_BYTES];
        let RecordRange { log, offsets } = &self.range;
        out.put_u64_le(log.0);
        out.put_u64_le(offsets.start);
        out.put_u64_le(offsets.end);

        put_length(&mut out, self.batches.len());
        for batch in &self.batches {
            out.put_u64_le(batch.base);
            out.put_u64_le(batch.last);
            out.put_i64_le(batch.max_timestamp_ms);
            out.put_i64_le(batch.appended_ms);
            let subjects = match &batch.subjects {
                Subjects::One(subject) => std::slice::from_ref(subject),
                Subjects::Each(each) => &each[..],
            };
            put_length(&mut out, subjects.len());
            for subject in subjects {
                put_bytes(&mut out, subject.as_bytes());
            }
            put_bytes(&mut out, &batch.bytes);
        }

        let crc = crc32c::crc32c(out.get(CRC_BYTES..).unwrap_or_default());
        put(&mut out, 0, &crc.to_le_bytes());
        out.into()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, EntryError> {
        let mut fields = FieldReader { rest: bytes, field: "chunk of records" };
        if fields.u32()? != crc32c::crc32c(&fields.rest) {
            return Err(EntryError("checksum"));
        }

        let range =
            RecordRange { log: LogId(fields.u64()?), offsets: fields.u64()?..fields.u64()? };
        let batches = fields.list(BATCH_BYTES_MIN, |fields| {
            let base = fields.u64()?;
            let last = fields.u64()?;
            let max_timestamp_ms = fields.i64()?;
            let appended_ms = fields.i64()?;
            let subjects = fields.list(SUBJECT_BYTES_MIN, |fields| {
                Subject::from_canonical(fields.bytes()?).map_err(|_| EntryError("subject"))
            })?;
            let subjects = match <[Subject; 1]>::try_from(subjects) {
                Ok([subject]) => Subjects::One(subject),
                Err(each) => Subjects::Each(each.into()),
            };
            let bytes = fields.bytes()?;
            Ok(FlushedBatch {
                base,
                last,
                max_timestamp_ms,
                appended_ms,
                bytes,
                subjects,
                block: None,
            })
        })?;

        let is_in_range = |batch: &FlushedBatch| {
            range.offsets.contains(&batch.base) && (batch.base..Offset::MAX).contains(&batch.last)
        };
        if range.offsets.is_empty() || !batches.iter().all(is_in_range) {
            Err(EntryError("offsets"))
        } else {
            Ok(Self { range, batches })
        }
    }
}

/// The damaged files of a replica, and the records that their repair needs.
#[derive(Debug)]
pub(crate) struct Repairs {
    vfs: Arc<dyn Vfs>,
    pub(crate) files: Quarantine,
    patches: Mutex<BTreeMap<PatchTarget, Arc<Patch>>>,
}

impl Repairs {
    pub(crate) fn new(vfs: Arc<dyn Vfs>, files: Quarantine) -> Self {
        Self { vfs, files, patches: Mutex::default() }
    }

    pub(crate) fn patch(&self, target: PatchTarget) -> Option<Arc<Patch>> {
        lock(&self.patches).get(&target).cloned()
    }

    /// Returns `true` if requested records have not arrived yet.
    pub(crate) fn is_waiting(&self, target: PatchTarget) -> bool {
        self.patch(target).is_some_and(|patch| !lock(&patch.state).missing.is_empty())
    }

    /// Requests ranges, which are in order within each log. Adjacent ones are joined.
    pub(crate) fn request(
        &self,
        target: PatchTarget,
        mut ranges: Vec<RecordRange>,
    ) -> io::Result<()> {
        ranges.dedup_by(|next, previous| {
            let joins = (next.log, next.offsets.start) == (previous.log, previous.offsets.end);
            if joins {
                previous.offsets.end = next.offsets.end;
            }
            joins
        });

        let patch = match self.patch(target) {
            Some(patch) => patch,
            None => Arc::new(Patch::create(&self.vfs, target)?),
        };
        lock(&patch.state).missing = ranges.into_iter().map(Missing::entry).collect();
        lock(&self.patches).insert(target, patch);
        Ok(())
    }

    fn all(&self) -> Vec<Arc<Patch>> {
        lock(&self.patches).values().cloned().collect()
    }

    /// Returns the requested ranges that have not arrived.
    pub(crate) fn missing(&self) -> Vec<RecordRange> {
        self.missing_for(0)
    }

    /// Returns the missing ranges that the other replicas have repeatedly failed to send.
    pub(crate) fn lost(&self) -> impl Iterator<Item = (LogId, Range<Offset>)> + use<> {
        self.missing_for(LOST_ROUNDS).into_iter().map(|range| (range.log, range.offsets))
    }

    fn missing_for(&self, rounds: u8) -> Vec<RecordRange> {
        let mut all = Vec::new();
        for patch in self.all() {
            let state = lock(&patch.state);
            let due = state.missing.values().filter(|missing| missing.rounds >= rounds);
            all.extend(due.map(|missing| missing.range.clone()));
        }
        all
    }

    /// Notes that every other replica has been asked for the missing ranges.
    pub(crate) fn end_round(&self) {
        for patch in self.all() {
            for missing in lock(&patch.state).missing.values_mut() {
                missing.rounds = missing.rounds.saturating_add(1);
            }
        }
    }

    /// Drops the patches of repaired targets, and the requests for records that have been deleted.
    pub(crate) fn retain(
        &self,
        is_damaged: impl Fn(PatchTarget) -> bool,
        is_needed: impl Fn(&RecordRange) -> bool,
    ) {
        // The files of dropped patches are removed with this list, after the lock is released.
        let all = self.all();
        lock(&self.patches).retain(|target, _| is_damaged(*target));
        for patch in &all {
            lock(&patch.state).missing.retain(|_, missing| is_needed(&missing.range));
        }
    }

    /// Stores the encoded chunk of a range if it begins in a missing one. Returns `true` if it does.
    pub(crate) fn import(&self, range: &RecordRange, bytes: &Bytes) -> io::Result<bool> {
        let RecordRange { log, offsets } = range.clone();
        let key = (log, offsets.start);
        let mut is_stored = false;

        for patch in self.all() {
            let mut state = lock(&patch.state);
            // Find the missing range that contains the first offset of the chunk.
            let nearest = state.missing.range((log, 0)..=key).next_back();
            let request = nearest.filter(|(_, missing)| offsets.start < missing.range.offsets.end);
            // Only the patches that wait for these records store them.
            let Some((&request_key, _)) = request else { continue };

            let stored =
                StoredChunk { end: offsets.end, position: state.length, length: bytes.len() };
            drop(state);
            // Write without the lock. One import runs at a time, so no other uses this position.
            vfs::write_all(patch.file.as_ref(), bytes, stored.position)?;

            state = lock(&patch.state);
            state.length += bytes.len() as u64;
            state.chunks.insert(key, stored);
            is_stored = true;
            // The parts of the request that the chunk does not cover remain missing.
            if let Some(Missing { range, .. }) = state.missing.remove(&request_key) {
                let gaps = ranges::gaps(&range.offsets, std::slice::from_ref(&offsets));
                let remaining = gaps.into_iter().map(|offsets| RecordRange { log, offsets });
                state.missing.extend(remaining.map(Missing::entry));
            }
        }
        Ok(is_stored)
    }
}

/// The records that have been requested and fetched for one [`PatchTarget`].
#[derive(Debug)]
pub(crate) struct Patch {
    vfs: Arc<dyn Vfs>,
    name: String,
    file: Arc<dyn VfsFile>,
    state: Mutex<PatchState>,
}

#[derive(Debug, Default)]
struct PatchState {
    /// The missing ranges, by their log and start.
    missing: BTreeMap<(LogId, Offset), Missing>,
    chunks: BTreeMap<(LogId, Offset), StoredChunk>,
    /// The length of the file.
    length: u64,
    /// The chunk that was read last, with its position. A flush asks for one batch at a time.
    recent: Option<(u64, Arc<Chunk>)>,
}

#[derive(Debug)]
struct Missing {
    range: RecordRange,
    /// The number of rounds that have ended since the request, or since a part of it has arrived.
    rounds: u8,
}

impl Missing {
    fn entry(range: RecordRange) -> ((LogId, Offset), Self) {
        ((range.log, range.offsets.start), Self { range, rounds: 0 })
    }
}

#[derive(Clone, Copy, Debug)]
struct StoredChunk {
    end: Offset,
    position: u64,
    length: usize,
}

impl Patch {
    fn create(vfs: &Arc<dyn Vfs>, target: PatchTarget) -> io::Result<Self> {
        // Recovery removes the files with this suffix.
        let name = match target {
            PatchTarget::Wal => "wal.patch.new".to_owned(),
            PatchTarget::DataFile(id) => format!("{id}.patch.new"),
        };
        vfs::remove_if_there(vfs.as_ref(), &name)?;
        Ok(Self { vfs: vfs.clone(), file: vfs.create(&name)?, name, state: Mutex::default() })
    }

    /// Passes on the fetched batches of a range. Returns the parts that have not been fetched.
    pub(crate) fn read(
        &self,
        log: LogId,
        mut offsets: Range<Offset>,
        take: BatchSink<'_>,
    ) -> io::Result<Vec<Range<Offset>>> {
        let mut gaps = Vec::new();
        while !offsets.is_empty() {
            let Some(chunk) = self.chunk_at(log, offsets.start) else {
                // No chunk has this offset. Record a gap up to the next chunk, and continue there.
                let later = (log, offsets.start + 1)..(log, offsets.end);
                let next_chunk_start =
                    lock(&self.state).chunks.range(later).next().map(|((_, start), _)| *start);
                let gap_end = next_chunk_start.unwrap_or(offsets.end);
                gaps.push(offsets.start..gap_end);
                offsets.start = gap_end;
                continue;
            };

            let first = chunk.batches.partition_point(|batch| batch.base < offsets.start);
            let batches = chunk.batches.iter().skip(first);
            batches.take_while(|batch| batch.base < offsets.end).try_for_each(&mut *take)?;
            offsets.start = chunk.range.offsets.end;
        }
        Ok(gaps)
    }

    /// Returns the chunk with an offset. One that cannot be read back counts as missing again.
    fn chunk_at(&self, log: LogId, offset: Offset) -> Option<Arc<Chunk>> {
        let state = lock(&self.state);
        let (_, &stored) = state.chunks.range((log, 0)..=(log, offset)).next_back()?;
        let recent = state.recent.clone().filter(|(position, _)| *position == stored.position);
        drop(state);

        if stored.end <= offset {
            return None;
        }
        if let Some((_, chunk)) = recent {
            return Some(chunk);
        }

        let bytes = vfs::read_bytes(self.file.as_ref(), stored.position, stored.length).ok()?;
        let chunk = Arc::new(Chunk::decode(bytes).ok()?);
        lock(&self.state).recent = Some((stored.position, chunk.clone()));
        Some(chunk)
    }
}

impl Drop for Patch {
    fn drop(&mut self) {
        if let Err(error) = vfs::remove_if_there(self.vfs.as_ref(), &self.name) {
            tracing::warn!(%error, name = self.name, "failed to remove the records of a repair");
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
