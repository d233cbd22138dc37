//! Writes the records that replace missing extents to packs, as they arrive (ADR 168).
//!
//! A pack has one extent per log, in the order of the logs. [`plan`] orders the requests to match.

use std::cmp::Reverse;
use std::io;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use storage::replica::{EntryId, RecordFetch, RecordRange, RecordsReply};
use storage::state::Extent;
use storage::{Health, LogId};

use crate::catch_up::FetchedRecords;
use crate::engine::EngineParts;
use crate::files::FileId;
use crate::files::data_file::{DataFileKind, DataFileWriter, Entry};
use crate::fs::vfs::ROOT_DIR;
use crate::maintenance::{flush, merge};
use crate::patch::Chunk;

/// The size of the batches beyond which a pack takes no further chunk.
const PACK_BYTES_MAX: u64 = 64 << 20;
/// On a small disk, a pack has at most this fraction of it, so that the reserve can hold its merge.
const DISK_SHARE: u64 = 64;
/// The time after which a pack takes no further chunk. A crash loses the unfinished one.
const PACK_TIME_MAX: Duration = Duration::from_secs(5);
/// The space that must stay free for the buffer and the index of a pack, unless the disk is small.
const ROOM_BYTES: u64 = 4 << 20;
/// The bytes between two syncs while they delay commits, which wait for whatever the disk is writing.
const PORTION_BYTES: u64 = 256 << 10;

/// Orders extents for their download, after the ranges `first`.
///
/// The newest come first, because retention can delete the oldest meanwhile.
pub(super) fn plan(mut first: Vec<RecordRange>, extents: Vec<(LogId, Extent)>) -> RecordFetch {
    let bytes = extents.iter().map(|(_, extent)| u64::from(extent.bytes)).sum();
    let mut counts = HashMap::<_, u32>::new();
    let with_key = |(log, extent): (LogId, Extent)| {
        // A second extent of a log with the same time needs another pack, so these come together.
        let earlier = counts.entry((extent.transfer_time_ms(), log)).or_default();
        *earlier += 1;
        let key = (Reverse(extent.transfer_time_ms()), *earlier, log);
        (key, RecordRange { log, offsets: extent.offsets() })
    };

    let mut ranges: Vec<_> = extents.into_iter().map(with_key).collect();
    ranges.sort_unstable_by_key(|(key, _)| *key);
    first.extend(ranges.into_iter().map(|(_, range)| range));
    RecordFetch::new(first, bytes)
}

/// The handling of the records in a chunk that are dead in the state of the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeadRecords {
    Omit,
    Keep,
}

#[derive(Debug)]
struct OpenPack {
    id: FileId,
    writer: DataFileWriter,
    since: Instant,
    /// The size of the batches at which the current portion ends.
    portion_end: u64,
}

/// Collects chunks in a pack. Dropping it removes the unfinished pack.
#[derive(Debug)]
pub(super) struct FetchWriter {
    pub(super) parts: EngineParts,
    /// A replica without threads must not depend on the time.
    is_inline: bool,
    pack: Option<OpenPack>,
    /// The ranges and the position of the chunks since the last pack.
    pending: FetchedRecords,
}

impl FetchWriter {
    pub(super) fn new(parts: EngineParts, is_inline: bool) -> Self {
        Self { parts, is_inline, pack: None, pending: FetchedRecords::default() }
    }

    /// Fails if a reply does not fit on the disk. A failed write would discard the whole pack, and
    /// the next round would fetch it again.
    pub(super) fn check_room(&self, records: &RecordsReply) -> io::Result<()> {
        let bytes: u64 = records.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let lacks_room = self.parts.vfs.space().is_some_and(|space| {
            space.available < bytes + ROOM_BYTES.min(2 * space.total / DISK_SHARE)
        });
        if lacks_room || self.parts.status.health_state.health() == Health::Full {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full"));
        }
        Ok(())
    }

    /// Adds a chunk from a sender that had applied `applied`. Returns the earlier chunks if their
    /// pack had to end. After an error, all chunks since the last result are discarded.
    pub(super) fn push(
        &mut self,
        chunk: &Chunk,
        applied: Option<EntryId>,
        dead: DeadRecords,
    ) -> io::Result<FetchedRecords> {
        let RecordRange { log, offsets } = &chunk.range;
        let last = self.pending.ranges.last();
        let continues =
            last.is_some_and(|last| (last.log, last.offsets.end) == (*log, offsets.start));
        let fits = (continues || last.is_none_or(|last| last.log < *log)) && !self.is_pack_due();
        let finished = if fits { FetchedRecords::default() } else { self.finish()? };

        if let Err(error) = self.write(chunk, dead) {
            self.discard();
            if let Some(file) = finished.file {
                flush::remove(self.parts.vfs.as_ref(), file.id, file.kind);
            }
            return Err(error);
        }

        match self.pending.ranges.last_mut().filter(|last| last.log == *log) {
            Some(last) => last.offsets.end = offsets.end,
            None => self.pending.ranges.push(chunk.range.clone()),
        }
        let positions = self.pending.applied.into_iter().chain(applied);
        self.pending.applied = positions.max_by_key(|id| id.index);
        Ok(finished)
    }

    fn is_pack_due(&self) -> bool {
        let Some(pack) = &self.pack else { return false };
        let share = self.parts.vfs.space().map_or(u64::MAX, |space| space.total / DISK_SHARE);
        pack.writer.bytes() >= PACK_BYTES_MAX.min(share)
            || (!self.is_inline && pack.since.elapsed() >= PACK_TIME_MAX)
    }

    fn write(&mut self, chunk: &Chunk, dead: DeadRecords) -> io::Result<()> {
        let log = chunk.range.log;
        let read_state = self.parts.read_state.clone();
        for batch in &chunk.batches {
            if dead == DeadRecords::Keep {
                self.open_pack()?.push(Entry::of(log, batch))?;
            } else if let Some(bytes) = merge::live_part(&read_state, log, batch) {
                merge::push_live_part(self.open_pack()?, &read_state, log, batch, &bytes)?;
            }
            self.sync_portion()?;
        }
        Ok(())
    }

    /// Syncs a complete portion of the pack, if larger syncs have delayed commits.
    fn sync_portion(&mut self) -> io::Result<()> {
        let Some(pack) = &mut self.pack else { return Ok(()) };
        if self.is_inline || pack.writer.bytes() < pack.portion_end {
            return Ok(());
        }
        pack.portion_end = pack.writer.bytes() + PORTION_BYTES;
        let delays_commits = self.parts.read_state.io_budget.note_background();
        if delays_commits { pack.writer.sync() } else { Ok(()) }
    }

    fn open_pack(&mut self) -> io::Result<&mut DataFileWriter> {
        let pack = match self.pack.take() {
            Some(pack) => pack,
            None => {
                let id = self.parts.read_state.file_ids.next()?;
                let writer = flush::create(&self.parts.vfs, id, DataFileKind::Pack)?;
                OpenPack { id, writer, since: Instant::now(), portion_end: PORTION_BYTES }
            }
        };
        Ok(&mut self.pack.insert(pack).writer)
    }

    /// Ends the pack, and makes it and its name durable.
    pub(super) fn finish(&mut self) -> io::Result<FetchedRecords> {
        let mut fetched = std::mem::take(&mut self.pending);
        if let Some(OpenPack { id, writer, .. }) = self.pack.take() {
            let vfs = self.parts.vfs.as_ref();
            let synced = vfs.fsync_dir(ROOT_DIR).map(|()| writer);
            fetched.file = Some(flush::finish(vfs, id, DataFileKind::Pack, synced)?);
        }
        Ok(fetched)
    }

    fn discard(&mut self) {
        self.pending = FetchedRecords::default();
        if let Some(OpenPack { id, .. }) = self.pack.take() {
            flush::remove(self.parts.vfs.as_ref(), id, DataFileKind::Pack);
        }
    }
}

impl Drop for FetchWriter {
    fn drop(&mut self) {
        self.discard();
    }
}
