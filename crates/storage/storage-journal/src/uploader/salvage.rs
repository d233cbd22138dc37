//! Finds the records of a lost object that are still readable, on the disk or in its intact blocks.
//!
//! The reads bypass the cache, because it remembers failures and joins intact blocks with corrupt
//! ones in one request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use storage::Offset;
use storage::batch::is_placeholder;
use storage::state::Extent;
use storage::state::query::FetchError;

use super::object::{MOVES_MAX, READ_BYTES, failed};
use crate::files::cache::ExtentQueries;
use crate::files::data_file::{DamageSink, DataFileError, FlushedBatch};
use crate::format::tier_rows::{ObjectExtent, ObjectRow, TierEpoch};
use crate::fs::vfs::VfsFile;
use crate::objects::{ObjectError, ObjectInfo, ObjectStore, PendingRequest};
use crate::read_state::{ReadState, StoredPart};
use crate::tier::ObjectTier;

/// A lost object, presented as a damaged file. An outage does not count as damage.
#[derive(Debug)]
pub(super) struct DamagedObject {
    store: Arc<dyn ObjectStore>,
    object: ObjectInfo,
    /// It is set if no part is readable, so that further requests are useless.
    is_missing: AtomicBool,
}

impl VfsFile for DamagedObject {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let range = position..self.object.length.min(position + buffer.len() as u64);
        if range.is_empty() || self.is_missing.load(Ordering::Relaxed) {
            return Ok(0);
        }
        match PendingRequest::start(|done| self.store.get(&self.object, range, done)).wait() {
            Ok(bytes) => return io::Read::read(&mut &bytes[..], buffer),
            Err(ObjectError::Corrupt { .. }) => {}
            Err(error) if error.is_permanent() => self.is_missing.store(true, Ordering::Relaxed),
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(0)
    }

    fn pwrite(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn fdatasync(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.object.length)
    }
}

/// The offsets that one of the two copies cannot provide.
#[derive(Debug, Default)]
struct Unreadable(RefCell<Vec<Range<Offset>>>);

impl Unreadable {
    fn overlaps(&self, range: &Range<Offset>) -> bool {
        self.0.borrow().iter().any(|own| own.start.max(range.start) < own.end.min(range.end))
    }
}

impl DamageSink for Unreadable {
    fn skip(&self, offsets: Range<Offset>, _: &DataFileError) {
        self.0.borrow_mut().push(offsets);
    }
}

/// The live records of one extent of a lost object.
#[derive(Debug, Default)]
pub(super) struct Salvaged {
    /// The readable batches. Lost records lie between two runs.
    pub(super) runs: Vec<Vec<FlushedBatch>>,
    /// The offsets of which neither the disk nor the object has a readable copy.
    pub(super) lost: Vec<Range<Offset>>,
}

impl Salvaged {
    /// Groups the sorted batches within `offsets` into runs. Each lost gap ends a run.
    fn from_batches(
        offsets: Range<Offset>,
        batches: impl Iterator<Item = FlushedBatch>,
        is_lost: impl Fn(&Range<Offset>) -> bool,
    ) -> Self {
        let mut salvaged = Self::default();
        let mut gap_start = offsets.start;
        for batch in batches {
            let gap = gap_start..batch.base;
            gap_start = batch.last + 1;
            if is_lost(&gap) {
                salvaged.lost.push(gap);
                salvaged.runs.push(vec![batch]);
            } else if let Some(run) = salvaged.runs.last_mut() {
                run.push(batch);
            } else {
                salvaged.runs.push(vec![batch]);
            }
        }

        let last_gap = gap_start..offsets.end;
        if is_lost(&last_gap) {
            salvaged.lost.push(last_gap);
        }
        salvaged
    }
}

impl DamagedObject {
    pub(super) fn new(tier: &ObjectTier, epoch: TierEpoch, row: &ObjectRow) -> Arc<Self> {
        let store = tier.store.clone();
        let object = row.object(epoch);
        Arc::new(Self { store, object, is_missing: AtomicBool::new(false) })
    }

    /// Splits an extent into readable and lost records, by reading it from the disk and from
    /// the object.
    pub(super) fn salvage(
        self: &Arc<Self>,
        read_state: &ReadState,
        stored: &ObjectExtent,
    ) -> io::Result<Salvaged> {
        let log = stored.log;
        let Range { start, end } = stored.offsets();
        let is_live =
            |from: Offset, end: Offset| read_state.state().live_in(log, from, end - 1) > 0;
        let mut batches = BTreeMap::new();

        // The disk comes first, because an intact local copy saves the download.
        let missing_on_disk = Unreadable::default();
        read_from_disk(read_state, stored, &missing_on_disk, &mut batches)?;

        // Read the object only if the disk lacks something.
        let missing_in_object = Unreadable::default();
        if missing_on_disk.overlaps(&(start..end)) {
            let name = self.object.name.clone();
            let file = self.clone();
            let object =
                read_state.data_files.object_queries(stored, name, file, Some(&missing_in_object));
            read(&object, &stored.extent, start..end, &mut batches).map_err(failed)?;
        }

        // A gap between the batches is a loss if both copies failed there and it has live records.
        let is_lost = |gap: &Range<Offset>| {
            missing_on_disk.overlaps(gap)
                && missing_in_object.overlaps(gap)
                && is_live(gap.start, gap.end)
        };
        let live = batches.into_values().filter(|batch| is_live(batch.base, batch.last + 1));
        Ok(Salvaged::from_batches(start..end, live, is_lost))
    }
}

/// Adds the batches of an extent that are intact in the data files or in the WAL to `batches`, and the
/// other offsets to `missing_on_disk`.
fn read_from_disk(
    read_state: &ReadState,
    stored: &ObjectExtent,
    missing_on_disk: &Unreadable,
    batches: &mut BTreeMap<Offset, FlushedBatch>,
) -> io::Result<()> {
    let log = stored.log;
    let Range { start, end } = stored.offsets();
    // These queries do not fail on damage. They skip it and add it to `missing_on_disk`.
    let files = read_state.data_files.queries(Some(missing_on_disk));

    let mut from = start;
    let mut moves = 0;
    while from < end && read_state.state().live_in(log, from, end - 1) > 0 {
        let next = match read_state.locate(log, from..end) {
            StoredPart::Extent(extent) => {
                let part = from.max(extent.base)..end.min(extent.last + 1);
                if extent.is_local() {
                    read(&files, &extent, part, batches).map(|()| extent.last + 1)
                } else {
                    missing_on_disk.0.borrow_mut().push(part);
                    Ok(extent.last + 1)
                }
            }
            StoredPart::Wal(located) => {
                let read = read_state.reader(log).read_unflushed(located, READ_BYTES);
                read.map(|read| {
                    let next = read.last().map_or(end, |batch| batch.last + 1);
                    batches.extend(read.into_iter().map(|batch| (batch.base, batch)));
                    next
                })
            }
        };
        match next {
            // A flush or a merge has moved the records, so they are looked up again.
            Err(FetchError::Moved) if moves < MOVES_MAX => moves += 1,
            // A damaged segment is flushed early, so a later attempt finds a data file.
            next => from = next.map_err(failed)?,
        }
    }

    // A placeholder is no copy of its records.
    for (_, staged) in batches.extract_if(.., |_, batch| is_placeholder(&batch.bytes)) {
        missing_on_disk.0.borrow_mut().push(staged.base..staged.last + 1);
    }
    Ok(())
}

/// Adds the intact batches in a part of an extent to `batches`.
fn read(
    queries: &ExtentQueries<'_>,
    extent: &Extent,
    mut part: Range<Offset>,
    batches: &mut BTreeMap<Offset, FlushedBatch>,
) -> Result<(), FetchError> {
    while !part.is_empty() {
        let read = queries.read_batches(extent, part.start, READ_BYTES)?;
        part.start = read.last().map_or(part.end, |batch| batch.last + 1);
        let in_part = read.into_iter().filter(|batch| batch.base < part.end);
        batches.extend(in_part.map(|batch| (batch.base, batch)));
    }
    Ok(())
}
