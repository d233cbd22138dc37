//! Writes a data file. Batches are streamed to disk, and the index is written at the end.
//!
//! The writer keeps in memory up to [`BUFFER_BYTES`] of batches, the columns of the current extent,
//! and the finished index. The index takes a few bytes per record, plus each distinct subject once
//! per extent.
//!
//! An extent holds a range of one log, in checksummed blocks of batches. The column of a block
//! lists its batches and their subjects, and the directory lists the extents.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use model::subject::Subject;
use storage::batch::{self, BatchHeader};
use storage::{Offset, Subjects};

use super::column::{self, BatchEntry};
use super::compression::{BlockCompressor, CompressedBlock};
use super::extent_index::{Block, SectionDraft};
use super::layout::{self, Footer, seed};
use super::{
    BATCH_BYTES_MAX, BLOCK_BYTES, DataFileKind, Entry, ExtentMeta, FileId, copy_name, data_name,
    directory, index_copy, index_name,
};
use crate::fs::vfs::{self, SYNC_BYTES, Vfs, VfsFile};

/// The size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;
/// A block of at least this size bypasses the buffer.
const LARGE_BYTES: usize = 128 << 10;

/// An adopted segment with more extents is fragmented, because each takes memory for its lifetime.
const ADOPTED_EXTENTS_MAX: usize = 128;
/// So is one whose average read is smaller, because the disk reads whole pages.
const RUN_BYTES_MIN: u64 = 12 << 10;
/// A pack with a smaller average extent is fragmented. The limit is low, because the records of a
/// pack have been copied before.
const PACKED_EXTENT_BYTES_MIN: u64 = 128 << 10;

/// A data file that is being written.
///
/// After an error, all further calls fail. If the writer is dropped before it finishes, the caller
/// must remove the files listed by [`names`](super::names).
#[derive(Debug)]
pub struct DataFileWriter {
    id: FileId,
    kind: DataFileKind,
    data: Arc<dyn VfsFile>,
    /// The separate index file, which a pack does not have.
    index_file: Option<Arc<dyn VfsFile>>,
    /// The file for the index copy of an adopted segment.
    copy_file: Option<Arc<dyn VfsFile>>,
    /// The closed blocks that are not written yet, followed by the batches of the open block.
    buffer: Vec<u8>,
    /// The size of those batches.
    open_bytes: usize,
    /// The size of all batches so far.
    batch_bytes: u64,
    compressor: BlockCompressor,
    /// The number of bytes written, which is the file position of the buffer.
    written: u64,
    /// The number of bytes synced.
    synced: u64,
    extent: Option<OpenExtent>,
    /// The columns and sections of the finished extents.
    index: Vec<u8>,
    /// The finished extents. Their section positions are relative to the index part.
    extents: Vec<ExtentMeta>,
    /// The number of disk reads that those take.
    runs: u64,
    failed: bool,
}

impl DataFileWriter {
    /// Creates the files of a data file, which must not exist yet.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. One of two files may then exist.
    pub fn create(vfs: &Arc<dyn Vfs>, id: FileId, kind: DataFileKind) -> io::Result<Self> {
        let data = vfs.create(&data_name(id, kind))?;
        let index_file = index_name(id, kind).map(|name| vfs.create(&name)).transpose()?;
        Ok(Self::on_files(id, kind, data, index_file))
    }

    /// Starts a data file. Every kind but a pack has an `index_file`, which must be empty.
    pub(crate) fn on_files(
        id: FileId,
        kind: DataFileKind,
        data: Arc<dyn VfsFile>,
        index_file: Option<Arc<dyn VfsFile>>,
    ) -> Self {
        let buffer = match kind {
            // The header is written last, because it has the position of the index copy.
            DataFileKind::Pack => vec![0; layout::HEADER_BYTES],
            DataFileKind::Dedicated { .. } | DataFileKind::Adopted => Vec::new(),
        };
        Self {
            id,
            kind,
            data,
            index_file,
            copy_file: None,
            buffer,
            open_bytes: 0,
            batch_bytes: 0,
            compressor: BlockCompressor::default(),
            written: 0,
            synced: 0,
            extent: None,
            index: Vec::new(),
            extents: Vec::new(),
            runs: 0,
            failed: false,
        }
    }

    /// Gives the WAL segment `segment` the name of a data file, and creates its index files.
    pub(crate) fn adopt(vfs: &Arc<dyn Vfs>, id: FileId, segment: &str) -> io::Result<Self> {
        let kind = DataFileKind::Adopted;
        vfs.link(segment, &data_name(id, kind))?;
        let data = vfs.open(&data_name(id, kind))?;
        let index_file = index_name(id, kind).map(|name| vfs.create(&name)).transpose()?;
        let copy_file = copy_name(id, kind).map(|name| vfs.create(&name)).transpose()?;
        Ok(Self {
            written: data.length()?,
            copy_file,
            ..Self::on_files(id, kind, data, index_file)
        })
    }

    /// Like [`Self::push`], for a batch that an adopted segment has at `position`.
    pub(crate) fn push_in_place(&mut self, entry: Entry<'_>, position: u64) -> io::Result<()> {
        self.guarded(|writer| {
            writer.index_batch(&entry)?;
            let extent = writer.extent.as_mut().expect("the batch has opened an extent");
            extent.close_block(entry.bytes, position, writer.id)
        })
    }

    /// Appends a batch. Batches must be sorted by log and then by offset.
    ///
    /// # Errors
    ///
    /// Returns `InvalidInput` if the batch is out of order, does not match its entry, or does not
    /// belong in a file of this kind. Otherwise returns any I/O error.
    pub fn push(&mut self, entry: Entry<'_>) -> io::Result<()> {
        self.guarded(|writer| writer.take(&entry))
    }

    /// Ends the current extent, so that the next batch begins another one, even of the same log.
    pub(crate) fn split_extent(&mut self) -> io::Result<()> {
        self.guarded(Self::end_extent)
    }

    /// Returns `true` if the ended extents are so small or so scattered that a merge is worth its
    /// copy (ADR 174).
    pub(crate) fn is_fragmented(&self) -> bool {
        match self.kind {
            DataFileKind::Adopted => {
                self.extents.len() > ADOPTED_EXTENTS_MAX
                    || self.batch_bytes < self.runs * RUN_BYTES_MIN
            }
            DataFileKind::Pack => self.batch_bytes < self.runs * PACKED_EXTENT_BYTES_MIN,
            DataFileKind::Dedicated { .. } => false,
        }
    }

    /// Announces that the next batches are those of a block in another file. If they turn out to be
    /// equal, its frame is stored without compressing them again.
    pub(crate) fn reuse(&mut self, block: &CompressedBlock) -> io::Result<()> {
        self.guarded(Self::close_block)?;
        self.compressor.original = Some(block.clone());
        Ok(())
    }

    /// Suspends or resumes the compression of blocks.
    pub(crate) fn defer_compression(&mut self, must_defer: bool) {
        self.compressor.must_defer = must_defer;
    }

    /// Returns `true` if the compression of any closed block was deferred.
    pub(crate) fn has_deferred_compression(&self) -> bool {
        self.compressor.has_deferred
    }

    /// Writes and syncs the closed blocks, so that later syncs have less to write.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        // Compression can leave so little that the sync would delay commits more than it saves.
        if self.end() - self.synced < BLOCK_BYTES as u64 {
            return Ok(());
        }
        self.guarded(|writer| {
            writer.flush()?;
            writer.sync_written()
        })
    }

    /// Returns the size of the batches so far, before compression.
    pub fn bytes(&self) -> u64 {
        self.batch_bytes
    }

    /// Writes the index, syncs the files and returns the directory entries.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    ///
    /// # Durability
    ///
    /// The contents are durable when this returns. The names are durable once the caller syncs the
    /// directory.
    pub fn finish(mut self) -> io::Result<Vec<ExtentMeta>> {
        self.guarded(Self::write_index)?;
        Ok(self.extents)
    }

    fn guarded<T>(&mut self, step: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        if self.failed {
            return Err(io::Error::other("an earlier write to this data file failed"));
        }
        let result = step(self);
        self.failed = result.is_err();
        result
    }

    /// Returns the file position after the closed blocks.
    fn end(&self) -> u64 {
        self.written + (self.buffer.len() - self.open_bytes) as u64
    }

    /// Adds a batch to the index of the open block, or of a new one.
    fn index_batch(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        check(entry)?;
        if self.extent.as_ref().is_some_and(|extent| extent.info.log != entry.log) {
            self.end_extent()?;
        }
        if self.extent.is_none() {
            self.check_first(entry)?;
            self.compressor.start_extent();
        }
        self.batch_bytes += entry.bytes.len() as u64;
        self.extent.get_or_insert_with(|| OpenExtent::new(entry)).add_batch(entry)
    }

    /// Indexes a batch, and writes or buffers it.
    fn take(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        // A reused block must end where its original does.
        let original = self.compressor.original.as_ref();
        let block_bytes =
            original.map_or(BLOCK_BYTES, |block| block.batches.len().min(BLOCK_BYTES));
        if self.open_bytes + entry.bytes.len() > block_bytes {
            self.close_block()?;
        }
        self.index_batch(entry)?;

        if entry.bytes.len() > BLOCK_BYTES {
            self.write_large_batch(entry.bytes)?;
        } else {
            self.buffer.extend_from_slice(entry.bytes);
            self.open_bytes += entry.bytes.len();
        }

        if self.written - self.synced >= SYNC_BYTES {
            self.sync_written()?;
        }
        Ok(())
    }

    /// Stores a batch that is a block by itself.
    fn write_large_batch(&mut self, batch: &[u8]) -> io::Result<()> {
        debug_assert_eq!(self.open_bytes, 0, "the batch did not fit into the open block");
        let position = self.end();
        let frame = self.compressor.compress(batch);
        let stored = frame.as_deref().unwrap_or(batch);
        let extent = self.extent.as_mut().expect("the batch has opened an extent");
        extent.close_block(stored, position, self.id)?;

        if stored.len() < LARGE_BYTES {
            self.buffer.extend_from_slice(stored);
            return self.flush_if_full();
        }
        self.flush()?;
        vfs::write_all(self.data.as_ref(), stored, self.written)?;
        self.written += stored.len() as u64;
        Ok(())
    }

    /// Ends the open block, if there is one. Batches that stay uncompressed are not copied again.
    fn close_block(&mut self) -> io::Result<()> {
        if self.open_bytes == 0 {
            return Ok(());
        }

        let position = self.end();
        let start = self.buffer.len() - std::mem::take(&mut self.open_bytes);
        if let Some(frame) = self.compressor.compress(&self.buffer[start..]) {
            self.buffer.truncate(start);
            self.buffer.extend_from_slice(&frame);
        }

        let extent = self.extent.as_mut().expect("an open block belongs to an extent");
        extent.close_block(&self.buffer[start..], position, self.id)?;
        self.flush_if_full()
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() + LARGE_BYTES > BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn sync_written(&mut self) -> io::Result<()> {
        self.data.fdatasync()?;
        self.synced = self.written;
        Ok(())
    }

    /// Checks that a new extent may start with this batch.
    fn check_first(&self, entry: &Entry<'_>) -> io::Result<()> {
        let follows = |before: &ExtentMeta| (before.log, before.last) < (entry.log, entry.base);
        if !self.extents.last().is_none_or(follows) {
            return Err(invalid("logs and offsets must be in ascending order"));
        }
        match self.kind {
            DataFileKind::Pack | DataFileKind::Adopted => Ok(()),
            DataFileKind::Dedicated { .. } if !self.extents.is_empty() => {
                Err(invalid("a dedicated file holds only one extent"))
            }
            DataFileKind::Dedicated { base } if base > entry.base => {
                Err(invalid("the batch is below the file's base offset"))
            }
            DataFileKind::Dedicated { .. } => Ok(()),
        }
    }

    /// Writes the closed blocks.
    fn flush(&mut self) -> io::Result<()> {
        let closed_bytes = self.buffer.len() - self.open_bytes;
        vfs::write_all(self.data.as_ref(), &self.buffer[..closed_bytes], self.written)?;
        self.written += closed_bytes as u64;
        self.buffer.drain(..closed_bytes);
        Ok(())
    }

    fn end_extent(&mut self) -> io::Result<()> {
        self.close_block()?;
        if let Some(extent) = self.extent.take() {
            let gaps = extent.blocks.iter().filter(|draft| !draft.block.continues_run());
            self.runs += 1 + gaps.count() as u64;
            self.extents.push(extent.finish(&mut self.index, self.id)?);
        }
        Ok(())
    }

    /// Writes the copy of the index part to its own file, or else as the end of the data part.
    fn write_index_copy(&mut self) -> io::Result<()> {
        let mut copy = index_copy::encode(&self.index, self.id);
        if let Some(file) = &self.copy_file {
            vfs::write_all(file.as_ref(), &copy, 0)?;
            return file.fdatasync();
        }

        let copy_end = self.written + copy.len() as u64;
        copy.resize(copy.len() + index_copy::padding_bytes(self.kind, copy_end), 0);
        vfs::write_all(self.data.as_ref(), &copy, self.written)?;
        self.written += copy.len() as u64;

        if self.kind == DataFileKind::Pack {
            vfs::write_all(self.data.as_ref(), &layout::header(self.id, self.kind, copy_end), 0)?;
        }
        Ok(())
    }

    /// Ends the data part, writes the index, the directory and the footer, and syncs the files.
    fn write_index(&mut self) -> io::Result<()> {
        self.end_extent()?;
        self.flush()?;
        self.write_index_copy()?;
        let data_end = self.written;

        // The index follows the batches, unless it has its own file, where it follows the header.
        let (file, index_start) = match &self.index_file {
            None => (&self.data, data_end),
            Some(file) => {
                self.data.fdatasync()?;
                let header = layout::header(self.id, self.kind, 0);
                vfs::write_all(file.as_ref(), &header, 0)?;
                (file, header.len() as u64)
            }
        };

        let directory = index_start + self.index.len() as u64;
        let mut bytes = Vec::new();
        for extent in &mut self.extents {
            // Turn the position within the index part into a position in the file.
            let (section_position, _) = &mut extent.section;
            *section_position += index_start;
            directory::put_extent(&mut bytes, extent);
        }
        let footer = Footer {
            data_end,
            directory,
            directory_length: bytes.len() as u64,
            directory_crc: crc32c::crc32c_append(seed(self.id), &bytes),
            extents: self.extents.len() as u64,
        };
        footer.put(&mut bytes, self.id);

        vfs::write_all(file.as_ref(), &self.index, index_start)?;
        vfs::write_all(file.as_ref(), &bytes, directory)?;
        file.fdatasync()
    }
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

/// Checks that a batch matches its entry.
fn check(entry: &Entry<'_>) -> io::Result<()> {
    let header = BatchHeader::decode(entry.bytes);
    let header = header.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    if batch::length(entry.bytes) != Some(entry.bytes.len()) {
        return Err(invalid("the bytes are not exactly one batch"));
    }
    if entry.bytes.len() > BATCH_BYTES_MAX {
        return Err(invalid("the batch is too long"));
    }

    let last = header.base.checked_add(header.last_delta.into());
    if header.base != entry.base || last != Some(entry.last) {
        return Err(invalid("the batch's offsets do not match its entry"));
    }
    match entry.subjects {
        Subjects::One(_) => Ok(()),
        Subjects::Each(each) if each.len() as u64 == u64::from(header.last_delta) + 1 => Ok(()),
        Subjects::Each(_) => Err(invalid("the number of subjects does not match the batch")),
    }
}

/// The extent that is being written.
#[derive(Debug)]
struct OpenExtent {
    info: ExtentMeta,
    /// The position of its first block.
    position: u64,
    /// The position after its last block.
    end: u64,
    blocks: Vec<BlockDraft>,
    /// The batches of the open block, the last of `blocks`.
    entries: Vec<BatchEntry>,
    /// The encoded batch entries of the closed blocks.
    columns: Vec<u8>,
    /// The subject runs of all blocks, as pairs of record count and subject number.
    subjects: Vec<(u32, u32)>,
    dictionary: Dictionary,
}

/// A block and the parts of its column.
#[derive(Debug)]
struct BlockDraft {
    block: Block,
    entries: Range<usize>,
    subjects: Range<usize>,
}

impl OpenExtent {
    fn new(entry: &Entry<'_>) -> Self {
        let info = ExtentMeta {
            log: entry.log,
            base: entry.base,
            last: entry.base,
            records: 0,
            bytes: 0,
            compressed_bytes: 0,
            staged_bytes: 0,
            max_timestamp_ms: i64::MIN,
            appended_ms: i64::MIN,
            oldest_appended_ms: i64::MAX,
            section: (0, 0),
            one_subject: None,
        };
        Self {
            info,
            position: 0,
            end: 0,
            blocks: Vec::new(),
            entries: Vec::new(),
            columns: Vec::new(),
            subjects: Vec::new(),
            dictionary: Dictionary::default(),
        }
    }

    /// Adds a batch to the open block, or opens one.
    fn add_batch(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        if self.info.records > 0 && entry.base <= self.info.last {
            return Err(invalid("offsets must be in ascending order"));
        }
        if self.entries.is_empty() {
            self.open_block(entry.base);
        }

        let records = entry.last - entry.base + 1;
        self.add_subjects(entry.subjects, records)?;
        let draft = self.blocks.last_mut().expect("a block is open");
        draft.subjects.end = self.subjects.len();

        let block = &mut draft.block;
        block.last = entry.last;
        block.records += records;
        block.max_timestamp_ms = block.max_timestamp_ms.max(entry.max_timestamp_ms);
        block.appended_ms = block.appended_ms.max(entry.appended_ms);
        block.batch_bytes +=
            u32::try_from(entry.bytes.len()).expect("checked to be at most 264 MiB");
        block.batches += 1;
        self.entries.push(BatchEntry {
            base: entry.base,
            last: entry.last,
            max_timestamp_ms: entry.max_timestamp_ms,
            appended_ms: entry.appended_ms,
        });

        let info = &mut self.info;
        info.last = entry.last;
        info.records += records;
        info.bytes += entry.bytes.len() as u64;
        info.staged_bytes += u64::from(batch::staged_bytes(entry.bytes));
        info.max_timestamp_ms = info.max_timestamp_ms.max(entry.max_timestamp_ms);
        info.appended_ms = info.appended_ms.max(entry.appended_ms);
        info.oldest_appended_ms = info.oldest_appended_ms.min(entry.appended_ms);
        Ok(())
    }

    fn open_block(&mut self, base: Offset) {
        let block =
            Block { base, max_timestamp_ms: i64::MIN, appended_ms: i64::MIN, ..Block::default() };
        let entries = self.columns.len();
        let subjects = self.subjects.len();
        self.blocks.push(BlockDraft {
            block,
            entries: entries..entries,
            subjects: subjects..subjects,
        });
    }

    /// Ends the open block, for which the file has the bytes `stored` at `position`.
    fn close_block(&mut self, stored: &[u8], position: u64, id: FileId) -> io::Result<()> {
        if self.blocks.len() == 1 {
            self.position = position;
            self.end = position;
        }
        let gap = position.checked_sub(self.end).and_then(|gap| u32::try_from(gap).ok());
        self.end = position + stored.len() as u64;
        self.info.compressed_bytes += stored.len() as u64;

        let draft = self.blocks.last_mut().expect("a block is open");
        draft.block.gap = gap.ok_or_else(|| invalid("positions must be in ascending order"))?;
        draft.block.length = u32::try_from(stored.len()).expect("checked to be at most 264 MiB");
        draft.block.crc = crc32c::crc32c_append(seed(id), stored);

        column::put_entries(&mut self.columns, &draft.block, &self.entries);
        draft.entries.end = self.columns.len();
        self.entries.clear();
        Ok(())
    }

    fn add_subjects(&mut self, subjects: &Subjects, records: u64) -> io::Result<()> {
        match subjects {
            Subjects::One(subject) => {
                let id = self.dictionary.number(subject)?;
                let records = u32::try_from(records)
                    .map_err(|_| invalid("the batch's offset span is too large"))?;
                self.add_run(records, id);
            }
            Subjects::Each(each) => {
                for run in each.chunk_by(|one, other| one == other) {
                    let id = self.dictionary.number(&run[0])?;
                    let records = u32::try_from(run.len());
                    self.add_run(records.map_err(|_| invalid("too many subjects"))?, id);
                }
            }
        }
        Ok(())
    }

    /// Adds records with one subject to the open block, and extends its last run if possible.
    fn add_run(&mut self, records: u32, id: u32) {
        let start = self.blocks.last().map_or(0, |draft| draft.subjects.start);
        if let Some((sum, before)) = self.subjects.get_mut(start..).and_then(<[_]>::last_mut)
            && *before == id
            && let Some(longer) = sum.checked_add(records)
        {
            *sum = longer;
        } else {
            self.subjects.push((records, id));
        }
    }

    /// Appends the columns and the section to `index`, and returns the directory entry.
    /// The section is the index of this extent: its list of blocks and its sorted subjects.
    fn finish(mut self, index: &mut Vec<u8>, id: FileId) -> io::Result<ExtentMeta> {
        debug_assert!(self.entries.is_empty(), "the writer has closed the last block");
        let (subjects, sorted_positions) = self.dictionary.sorted();

        // A column has the batches of its block, and then their subjects if the extent has several.
        let mut columns = Vec::new();
        let mut blocks = Vec::with_capacity(self.blocks.len());
        for draft in &self.blocks {
            let start = columns.len();
            columns.extend_from_slice(self.columns.get(draft.entries.clone()).unwrap_or_default());
            if subjects.len() > 1 {
                let runs = self.subjects.get(draft.subjects.clone()).unwrap_or_default();
                // The runs number the subjects by first appearance. Store their sorted positions
                // instead.
                for &(records, number) in runs {
                    let position = sorted_positions
                        .get(number as usize)
                        .expect("every subject is in the dictionary");
                    column::put_subject(&mut columns, records, *position);
                }
            }

            let column = columns.get(start..).unwrap_or_default();
            let length = u32::try_from(column.len()).map_err(|_| invalid("too many subjects"))?;
            let column_crc = crc32c::crc32c_append(seed(id), column);
            blocks.push(Block { column_length: length, column_crc, ..draft.block });
        }

        let draft = SectionDraft {
            log: self.info.log,
            position: self.position,
            blocks: &blocks,
            subjects: &subjects,
            columns: &columns,
        };
        let length = draft.put(index, id).ok_or_else(|| invalid("the index is too long"))?;

        // The section is the last `length` bytes of the index so far.
        self.info.section = (index.len() as u64 - u64::from(length), length);
        self.info.one_subject = match subjects.as_slice() {
            [subject] => Some(subject.clone()),
            _ => None,
        };
        Ok(self.info)
    }
}

/// The distinct subjects of an extent, numbered in order of first appearance.
#[derive(Debug, Default)]
struct Dictionary {
    numbers: HashMap<Subject, u32>,
    last: Option<(Subject, u32)>,
}

impl Dictionary {
    /// Returns the number of a subject, which is added if it is new.
    fn number(&mut self, subject: &Subject) -> io::Result<u32> {
        if let Some((last, number)) = &self.last
            && last == subject
        {
            return Ok(*number);
        }

        let number = match self.numbers.get(subject) {
            Some(number) => *number,
            None => {
                let next = u32::try_from(self.numbers.len());
                let next = next.map_err(|_| invalid("too many subjects"))?;
                // Copy the subject, so that it does not keep the batch's buffer alive.
                self.numbers.insert(subject.detached(), next);
                next
            }
        };
        self.last = Some((subject.clone(), number));
        Ok(number)
    }

    /// Returns the sorted subjects, and the sorted position for each subject number.
    fn sorted(&mut self) -> (Vec<Subject>, Vec<u32>) {
        self.last = None;
        let mut numbered: Vec<_> = std::mem::take(&mut self.numbers).into_iter().collect();
        numbered.sort_unstable();

        let mut positions = vec![0; numbered.len()];
        for ((_, number), position) in numbered.iter().zip(0..) {
            if let Some(slot) = positions.get_mut(*number as usize) {
                *slot = position;
            }
        }
        (numbered.into_iter().map(|(subject, _)| subject).collect(), positions)
    }
}
