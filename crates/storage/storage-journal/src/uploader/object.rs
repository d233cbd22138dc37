//! Builds an object in memory from the live records of a log or of another object.
//!
//! No local file is written, so uploads also work on a full disk.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use storage::batch::{BatchHeader, Placeholder, is_placeholder};
use storage::state::Extent;
use storage::state::query::FetchError;
use storage::{LogId, Offset, Op};

use crate::files::FileId;
use crate::files::data_file::{DataFileKind, DataFileWriter, FlushedBatch};
use crate::files::memory_file::MemoryFile;
use crate::format::tier_rows::{ObjectExtent, ObjectRow, ObjectSource};
use crate::maintenance::{flush, merge};
use crate::read_state::{ReadState, StoredPart, object_extents};
use crate::tier::{ObjectTier, PendingRange, Prefetch};

/// The number of bytes per read.
pub(super) const READ_BYTES: usize = 1 << 20;
/// The estimated size of the blocks that are downloaded with an extent in addition to its batches.
const EXTENT_OVERHEAD_BYTES: u64 = 8 << 10;
/// The maximum number of lookups after merges have moved an extent.
pub(super) const MOVES_MAX: u32 = 20;

/// An object and the rows that describe it.
#[derive(Debug)]
pub(super) struct BuiltObject {
    pub(super) content: Bytes,
    pub(super) row: ObjectRow,
    extents: Vec<ObjectExtent>,
}

impl BuiltObject {
    /// Returns the operations that store the rows.
    pub(super) fn ops(&self) -> impl Iterator<Item = Op> {
        self.extents.iter().map(ObjectExtent::put).chain([self.row.put()])
    }
}

/// An object under construction. Logs must be added in ascending order.
#[derive(Debug)]
pub(super) struct ObjectBuilder {
    read_state: Arc<ReadState>,
    id: FileId,
    file: Arc<MemoryFile>,
    writer: DataFileWriter,
    /// The number of copied records of each log. Some can be deleted before the object is complete.
    copied: HashMap<LogId, u64>,
}

pub(super) fn failed(error: FetchError) -> io::Error {
    match error {
        FetchError::Failed(error) => io::Error::other(error),
        FetchError::Moved | FetchError::Lost => io::Error::other("the data file was removed"),
    }
}

/// Reads the first batches in `offsets` as they are stored, from a data file or from the WAL, and
/// advances `offsets` past any gap before them. Returns `None` if this replica has no further batch
/// in the range, or has yet to receive the next one.
pub(super) fn read_stored(
    read_state: &ReadState,
    log: LogId,
    offsets: &mut Range<Offset>,
) -> io::Result<Option<Vec<FlushedBatch>>> {
    let mut moves = 0;
    while !offsets.is_empty() {
        let reader = read_state.reader(log);
        let (extent, read) = match read_state.locate(log, offsets.clone()) {
            StoredPart::Extent(extent) if extent.base >= offsets.end || extent.is_missing() => {
                break;
            }
            // Its records are in the object tier already.
            StoredPart::Extent(extent) if extent.is_evicted() => (Some(extent), Ok(Vec::new())),
            StoredPart::Extent(extent) => {
                (Some(extent), reader.extents().read_batches(&extent, offsets.start, READ_BYTES))
            }
            StoredPart::Wal(batches) => (None, reader.read_unflushed(batches, READ_BYTES)),
        };

        // Fail if the read has skipped damaged records. Other replicas can have them intact, and
        // would evict them if an object claimed to cover their offsets.
        if reader.into_skipped().next().is_some() {
            return Err(io::Error::other("a data file or the WAL is damaged"));
        }
        let mut batches = match read {
            // A flush or a merge has moved the records, so they are looked up again.
            Err(FetchError::Moved) if moves < MOVES_MAX => {
                moves += 1;
                continue;
            }
            read => read.map_err(failed)?,
        };

        batches.retain(|batch| batch.base < offsets.end);
        if !batches.is_empty() {
            return Ok(Some(batches));
        }
        offsets.start = extent.map_or(offsets.end, |extent| extent.last + 1);
    }
    Ok(None)
}

/// Replaces the placeholders among stored batches. Returns `None` if the first live batch is in a
/// lost object.
fn without_placeholders(
    read_state: &ReadState,
    log: LogId,
    mut batches: Vec<FlushedBatch>,
) -> io::Result<Option<Vec<FlushedBatch>>> {
    let placeholders = batches.iter().filter_map(|batch| Placeholder::decode(&batch.bytes));
    let objects: Vec<u64> = placeholders.map(|it| it.records.batch.object).collect();
    if objects.is_empty() {
        return Ok(Some(batches));
    }

    // A compressed block with placeholders is of no use for the pack.
    batches.iter_mut().for_each(|batch| batch.block = None);
    let is_lost = |id: &u64| read_state.tier().is_some_and(|tier| tier.lost().contains(*id));
    match read_state.reader(log).placeholders().replace_in(&mut batches, |it| &mut it.bytes) {
        Ok(()) => Ok(Some(batches)),
        Err(_) if objects.iter().any(is_lost) => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

impl ObjectBuilder {
    pub(super) fn new(read_state: Arc<ReadState>, id: u64) -> Self {
        let id = FileId(id);
        let file = Arc::<MemoryFile>::default();
        let writer = DataFileWriter::on_files(id, DataFileKind::Pack, file.clone(), None);
        Self { read_state, id, file, writer, copied: HashMap::new() }
    }

    /// Makes an empty object use the memory of `buffer`.
    pub(super) fn use_buffer(&mut self, mut buffer: Vec<u8>) {
        assert_eq!(self.writer.bytes(), 0, "the object already has records");
        buffer.clear();
        *self.file.content() = buffer;
    }

    /// Copies records from the log and advances `range`. Returns `true` if the range is complete or
    /// cannot be continued now, and `false` if the object has reached `max_bytes` first.
    pub(super) fn copy_local(
        &mut self,
        range: &mut PendingRange,
        max_bytes: u64,
    ) -> io::Result<bool> {
        // Skip the records that have been uploaded since the range was determined.
        for uploaded in object_extents(&self.read_state.state(), range.log, range.offsets.start) {
            range.offsets.start = uploaded.map_err(io::Error::other)?.extent.last + 1;
        }

        let PendingRange { log, offsets } = range;
        let read_state = self.read_state.clone();
        while let Some(stored) = read_stored(&read_state, *log, offsets)? {
            let stored_end = stored.last().map_or(offsets.end, |batch| batch.last + 1);
            // The log waits for the return or the purge of a lost object, and the others continue.
            let Some(batches) = without_placeholders(&read_state, *log, stored)? else { break };
            if batches.is_empty() {
                offsets.start = stored_end;
            }

            for batch in &batches {
                if self.writer.bytes() >= max_bytes {
                    return Ok(false);
                }
                self.push(*log, batch)?;
                offsets.start = batch.last + 1;
            }
        }
        Ok(true)
    }

    /// Copies the records of extents in other objects. Those of one log become one extent. The
    /// extents that fit into a quarter of the cache are downloaded in parallel.
    pub(super) fn copy_objects(
        &mut self,
        tier: &ObjectTier,
        mut extents: &[ObjectExtent],
    ) -> io::Result<()> {
        let window = tier.options.cache_bytes / 4;
        while !extents.is_empty() {
            let mut bytes = 0;
            let fitting = extents.iter().take_while(|found| {
                bytes += u64::from(found.extent.bytes) + EXTENT_OVERHEAD_BYTES;
                bytes <= window
            });
            let (part, rest) = extents.split_at(fitting.count().max(1));

            self.download(part, window as usize).map_err(failed)?;
            part.iter().try_for_each(|found| self.copy_object(found))?;
            extents = rest;
        }
        Ok(())
    }

    /// Downloads the indexes of evicted extents, and starts to download up to `max_bytes` of each.
    fn download(&self, extents: &[ObjectExtent], max_bytes: usize) -> Result<(), FetchError> {
        let evicted = |found: &ObjectExtent| self.read_state.reader(found.log).evicted.for_copy();
        let extents = extents
            .iter()
            .filter(|found| self.local_extent(found.log, found.extent.base).is_none());

        // The first pass requests all indexes in parallel. The second waits for each index, which
        // locates the batches.
        for found in extents.clone() {
            evicted(found).prefetch_extent(found, 0, max_bytes, Prefetch::Rewrite);
        }
        for found in extents {
            evicted(found).open(found)?.ranges(&found.extent, 0, max_bytes)?;
            evicted(found).prefetch_extent(found, 0, max_bytes, Prefetch::Rewrite);
        }
        Ok(())
    }

    /// Returns the extent in a data file that contains an offset.
    fn local_extent(&self, log: LogId, offset: Offset) -> Option<Extent> {
        let extent = self.read_state.state().extent_from(log, offset);
        extent.filter(|extent| extent.is_local() && extent.base <= offset)
    }

    /// Reads the next batches of an object's extent from the disk, if it has an intact copy.
    fn read_local(&self, found: &ObjectExtent, from: Offset) -> Option<Vec<FlushedBatch>> {
        let extent = self.local_extent(found.log, from)?;
        let reader = self.read_state.strict_reader();
        let max_bytes = READ_BYTES.min(found.extent.bytes as usize);
        let mut batches = reader.extents().read_batches(&extent, from, max_bytes).ok()?;
        batches.retain(|batch| batch.last <= found.extent.last);
        let is_copy = !batches.iter().any(|batch| is_placeholder(&batch.bytes));
        Some(batches).filter(|batches| is_copy && !batches.is_empty())
    }

    fn copy_object(&mut self, found: &ObjectExtent) -> io::Result<()> {
        let read_state = self.read_state.clone();
        let queries =
            read_state.reader(found.log).evicted.for_copy().open(found).map_err(failed)?;
        let mut from = found.extent.base;
        while from <= found.extent.last {
            let batches = match self.read_local(found, from) {
                Some(batches) => batches,
                None => queries.read_batches(&found.extent, from, READ_BYTES).map_err(failed)?,
            };
            let Some(last) = batches.last() else { break };
            from = last.last + 1;
            for batch in batches.iter().filter(|batch| batch.base <= found.extent.last) {
                self.push(found.log, batch)?;
            }
        }
        Ok(())
    }

    /// Adds the live records of a batch, if it has any.
    pub(super) fn push(&mut self, log: LogId, batch: &FlushedBatch) -> io::Result<()> {
        assert!(!is_placeholder(&batch.bytes), "a pack must have the records themselves");
        let Some(bytes) = merge::live_part(&self.read_state, log, batch) else { return Ok(()) };
        let header = BatchHeader::decode(&bytes).map_err(io::Error::other)?;
        *self.copied.entry(log).or_default() += u64::from(header.count);
        merge::push_live_part(&mut self.writer, &self.read_state, log, batch, &bytes)
    }

    /// Completes the object. Returns `None` if it has no records.
    pub(super) fn finish(self, source: ObjectSource) -> io::Result<Option<BuiltObject>> {
        let Self { read_state, id, file, writer, copied } = self;
        let directory = writer.finish()?;
        if directory.is_empty() {
            return Ok(None);
        }

        let content = Bytes::from(std::mem::take(&mut *file.content()));
        let length = content.len() as u64;
        let extents = directory.iter().map(|meta| ObjectExtent {
            log: meta.log,
            extent: flush::extent_of(id, meta),
            object_length: length,
            link: None,
            oldest_appended_ms: meta.oldest_appended_ms,
            // The garbage scan detects deletions by comparing with this count. It must therefore
            // include the records that were copied and have been deleted since.
            live_records: read_state
                .state()
                .live_in(meta.log, meta.base, meta.last)
                .max(copied[&meta.log]),
        });

        let keys = directory.iter().map(|meta| (meta.log, meta.last)).collect();
        let row = ObjectRow {
            id: id.0,
            link: None,
            length,
            delete_at_ms: None,
            stale_since_ms: None,
            source,
            extents: keys,
        };
        Ok(Some(BuiltObject { content, row, extents: extents.collect() }))
    }
}
