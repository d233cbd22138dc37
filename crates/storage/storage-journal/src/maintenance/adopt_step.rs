//! Adopts the segments of a flush, and applies their [erase lists](crate::files::erase_list) once the
//! WAL has released them.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use hashbrown::HashSet;
use storage::Health;

use super::adopt::Adoption;
use super::merge::FileInfo;
use super::{Maintenance, MaintenanceError, SyncBarrier};
use crate::files::FileId;
use crate::files::data_file::{DataFileKind, WrittenFile};
use crate::files::erase_list::{self, EraseList};
use crate::fs::vfs;
use crate::read_state::WriteCause;
use crate::wal::segment::{self, Segment};

/// The adopted segments whose erase list has not been applied.
pub(super) type UnerasedSegments = BTreeMap<FileId, UnerasedSegment>;

/// The identity of an adopted segment in the WAL.
#[derive(Debug)]
pub(super) struct UnerasedSegment {
    /// `None` if the list was unreadable at the start.
    sequence: Option<u64>,
    /// A backup or a lagging replica can read the groups even after the WAL has released them.
    readers: Weak<Segment>,
}

impl Maintenance {
    /// Adopts those of the unflushed segments up to `last` that qualify. The caller must install or
    /// remove the files.
    pub(super) fn adopt_segments(
        &mut self,
        last: u64,
    ) -> Result<Vec<WrittenFile>, MaintenanceError> {
        let mut adopted = Vec::new();
        // An adopted segment cannot be recycled, and the writes that free a full disk need recycled
        // segments.
        if self.status.health_state.health() == Health::Full {
            return Ok(adopted);
        }

        let oldest = self.segments.range().map_or(0, |(oldest, _)| oldest);
        let first_unflushed = oldest.max(self.read_state.needed_from.load(Ordering::Acquire));
        for sequence in first_unflushed..=last {
            let file = self.adopt(sequence).inspect_err(|_| self.remove_written(&adopted))?;
            adopted.extend(file);
        }
        self.pool.has_adopted.store(!adopted.is_empty(), Ordering::Relaxed);
        Ok(adopted)
    }

    /// Returns the plan for a sealed segment, or `None` if a flush must copy it.
    pub(super) fn plan_adoption(&self, sequence: u64) -> Option<Adoption> {
        let segment = self.segments.get(sequence)?;
        // The header of the next segment records where this one ends.
        let end = self.segments.get(sequence + 1).map_or(0, |next| next.header.previous_end);
        Adoption::plan(&self.read_state, segment, end, self.lacks_time_to_compress())
    }

    /// Adopts a sealed segment, or returns `None` if the flush must copy it.
    fn adopt(&mut self, sequence: u64) -> Result<Option<WrittenFile>, MaintenanceError> {
        let Some(segment) = self.segments.get(sequence) else { return Ok(None) };
        let readers = Arc::downgrade(&segment);
        let Some(adoption) = self.plan_adoption(sequence) else { return Ok(None) };

        let id = self.next_id()?;
        match adoption.write(&self.vfs, id) {
            Ok(file) => {
                if adoption.has_erase_list() {
                    self.unerased.insert(id, UnerasedSegment { sequence: Some(sequence), readers });
                }
                Ok(Some(file))
            }
            // A copy needs no hard links, and can skip damaged batches.
            Err(error) => {
                tracing::debug!(%error, sequence, "failed to adopt a WAL segment; copying it");
                Ok(None)
            }
        }
    }

    /// Finds the erase lists of an earlier process. Those that it may have been applying are applied
    /// again before the first read, because a power failure can have destroyed their pages.
    pub(super) fn recover_erase_lists(&mut self) {
        let listed = self.manifest.iter().flat_map(|manifest| &manifest.content().data_files);
        let adopted = listed.filter(|(_, meta)| meta.kind == DataFileKind::Adopted);
        for id in adopted.map(|(id, _)| *id).collect::<Vec<_>>() {
            let sequence = match EraseList::read(self.vfs.as_ref(), id) {
                Ok(None) => continue,
                Ok(Some(list)) => Some(list.sequence),
                Err(_) => None,
            };
            let in_wal = sequence.and_then(|sequence| self.segments.get(sequence));
            let readers = in_wal.as_ref().map(Arc::downgrade);
            let segment = UnerasedSegment { sequence, readers: readers.unwrap_or_default() };
            self.unerased.insert(id, segment);

            if let Err(error) = self.apply_erase_list(id) {
                tracing::debug!(%error, %id, "failed to apply an erase list; a later step retries");
            }
        }
    }

    /// Applies the erase lists of the released segments. Returns `true` if there were any.
    pub(super) fn erase_in_adopted(
        &mut self,
        sync: SyncBarrier<'_>,
    ) -> Result<bool, MaintenanceError> {
        let mut has_applied = false;
        for id in self.unerased.keys().copied().collect::<Vec<_>>() {
            match self.apply_erase_list(id) {
                Ok(is_applied) => has_applied |= is_applied,
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidData || vfs::is_damage(&error) =>
                {
                    return self.rewrite_instead_of_erase_list(id, &error, sync).map(|()| true);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(has_applied)
    }

    /// Returns `true` if an adopted segment below `end` still has the data that its list erases.
    pub(super) fn has_unerased_below(&self, end: u64) -> bool {
        self.unerased.values().any(|segment| segment.sequence.is_none_or(|sequence| sequence < end))
    }

    /// Applies the list of an unerased segment. Returns `false` if its groups are still needed.
    fn apply_erase_list(&mut self, id: FileId) -> io::Result<bool> {
        let vfs = self.vfs.as_ref();
        let UnerasedSegment { sequence, readers } = &self.unerased[&id];
        let Some(sequence) = sequence else {
            let reason = "the list was unreadable at the start";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        };
        if readers.strong_count() > 0 || vfs.exists(&segment::name(*sequence))? {
            return Ok(false);
        }

        // The list is missing if a failed flush or a merge has removed it together with its file.
        if let Some(list) = EraseList::read(vfs, id)? {
            let bytes = list.apply(vfs, id)?;
            self.read_state.counters.count_write(WriteCause::Adoption, bytes);
        }
        self.unerased.remove(&id);
        Ok(true)
    }

    /// Replaces a file whose list is damaged with a copy of its batches.
    fn rewrite_instead_of_erase_list(
        &mut self,
        id: FileId,
        error: &io::Error,
        sync: SyncBarrier<'_>,
    ) -> Result<(), MaintenanceError> {
        let name = erase_list::name(id);
        tracing::warn!(%error, name, "failed to apply an erase list; rewriting its data file");
        let listed = self.manifest.as_ref().and_then(|it| it.content().data_files.get(&id));
        if let Some(file) = listed.map(|meta| FileInfo::new(id, meta)) {
            self.merge(&[file], &HashSet::new(), WriteCause::Repair, sync)?;
        }
        self.unerased.remove(&id);
        Ok(())
    }
}
