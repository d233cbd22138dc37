//! Turns the placeholders of a log into batches (ADR 176).
//!
//! A batch comes from its staged object until that is released, and then from a pack. As for an
//! evicted extent, a missing object is an error and never a gap.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use storage::batch::Placeholder;
use storage::state::query::FetchError;
use storage::{Downloads, NonBlocking, ReadError, StoredBatch};

use super::evicted::{EvictedQueries, ObjectFile, object_extents};
use crate::files::cache::read_failure;
use crate::format::tier_rows::{self, ObjectRow};
use crate::fs::vfs::{self, VfsFile};
use crate::objects::ObjectError;
use crate::tier::Prefetch;

/// The place from which the records of a placeholder are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// None of them is live.
    Nowhere,
    StagedObject,
    Pack,
}

/// Reads the batches for the placeholders of one log.
#[derive(Debug)]
pub(crate) struct PlaceholderReader<'a> {
    pub(super) objects: EvictedQueries<'a>,
    /// The batches that were read from a pack for the next placeholders, in order.
    pub(super) packed: &'a RefCell<VecDeque<StoredBatch>>,
}

impl PlaceholderReader<'_> {
    /// Replaces the placeholders in a list with their batches, and removes those without a live
    /// record. The list ends before a batch that is unreadable, unless it would then be empty.
    pub(crate) fn replace_in<B>(
        &self,
        batches: &mut Vec<B>,
        bytes_of: impl Fn(&mut B) -> &mut Bytes,
    ) -> Result<(), FetchError> {
        let mut stored = std::mem::take(batches);
        let placeholders: Vec<_> =
            stored.iter_mut().map(|batch| Placeholder::decode(bytes_of(batch))).collect();

        for (index, mut batch) in stored.into_iter().enumerate() {
            if let Some(placeholder) = &placeholders[index] {
                let following = placeholders[index + 1..].iter().flatten().copied();
                match self.read(placeholder, following) {
                    Ok(Some(bytes)) => *bytes_of(&mut batch) = bytes,
                    Ok(None) => continue,
                    Err(error) if batches.is_empty() => return Err(error),
                    // The next read starts with this batch, and reports its error.
                    Err(_) => break,
                }
            }
            batches.push(batch);
        }
        Ok(())
    }

    /// Returns the batch of a placeholder, or `None` if it has no live record. If that needs a
    /// download, the batches of the `following` placeholders are downloaded in parallel.
    pub(crate) fn read(
        &self,
        placeholder: &Placeholder,
        following: impl Iterator<Item = Placeholder>,
    ) -> Result<Option<Bytes>, FetchError> {
        match self.source_of(placeholder) {
            Source::Nowhere => Ok(None),
            Source::StagedObject => self.read_staged(placeholder, following).map(Some),
            Source::Pack => self.read_packed(placeholder, following),
        }
    }

    fn source_of(&self, placeholder: &Placeholder) -> Source {
        let EvictedQueries { read_state, log, .. } = self.objects;
        let id = placeholder.records.batch.object;
        let is_lost = read_state.tier().is_some_and(|tier| tier.lost().contains(id));

        let state = read_state.state();
        if !state.needs_repair(log, &placeholder.offsets()) {
            return Source::Nowhere;
        }
        let row = state.get(tier_rows::OBJECTS, &id.to_be_bytes());
        let is_packed = || {
            let extent = object_extents(&state, log, placeholder.base).flatten().next();
            extent.is_some_and(|found| found.extent.base <= placeholder.base)
        };
        if !row.is_some_and(ObjectRow::is_unreleased) || (is_lost && is_packed()) {
            Source::Pack
        } else {
            Source::StagedObject
        }
    }

    fn staged_object(&self, placeholder: &Placeholder) -> Result<ObjectFile, FetchError> {
        let batch = placeholder.records.batch;
        let length = batch.object_length.into();
        self.objects.object_file(batch.object, |epoch| epoch.object(batch.object, length))
    }

    fn read_staged(
        &self,
        placeholder: &Placeholder,
        following: impl Iterator<Item = Placeholder>,
    ) -> Result<Bytes, FetchError> {
        let file = self.staged_object(placeholder)?;
        // Try the cache first. Within this scope, a read fails instead of waiting for a download.
        let scope = NonBlocking::enter();
        let cached = restore(&file, placeholder);
        drop(scope);
        if cached.is_ok() || !storage::may_block() {
            return cached;
        }

        self.prefetch(std::iter::once(*placeholder).chain(following));
        restore(&file, placeholder)
    }

    /// Starts the downloads of staged batches, as far as the cache and the reply have room.
    fn prefetch(&self, placeholders: impl Iterator<Item = Placeholder>) {
        let downloads = Downloads::current();
        let mut room = downloads.as_ref().map_or(usize::MAX, Downloads::remaining_bytes);

        // The batches of a log are adjacent in their object, so they share a request.
        let mut ranges: Vec<(Placeholder, Range<u64>)> = Vec::new();
        for placeholder in placeholders.filter(|it| self.source_of(it) == Source::StagedObject) {
            if room == 0 {
                break;
            }
            room = room.saturating_sub(placeholder.batch_bytes as usize);

            let range = placeholder.range_in_object();
            match ranges.last_mut() {
                Some((first, joined))
                    if first.records.batch.object == placeholder.records.batch.object
                        && (joined.start..=joined.end).contains(&range.start) =>
                {
                    joined.end = joined.end.max(range.end);
                }
                Some(_) | None => ranges.push((placeholder, range)),
            }
        }

        for (first, range) in ranges {
            // The read that needs the object reports any error.
            let Ok(file) = self.staged_object(&first) else { return };
            file.tier.prefetch_staged(&file.object);
            if !file.prefetch(&range, Prefetch::Reply) {
                return;
            }
            if let Some(downloads) = &downloads {
                downloads.spend((range.end - range.start) as usize);
            }
        }
    }

    fn read_packed(
        &self,
        placeholder: &Placeholder,
        following: impl Iterator<Item = Placeholder>,
    ) -> Result<Option<Bytes>, FetchError> {
        let offsets = placeholder.offsets();
        let mut packed = self.packed.borrow_mut();
        while packed.pop_front_if(|batch| batch.last < offsets.start).is_some() {}
        if packed.front().is_none_or(|batch| batch.base != offsets.start) {
            let sizes = std::iter::once(*placeholder).chain(following).map(|it| it.batch_bytes);
            let max_bytes = sizes.map(|bytes| bytes as usize).sum();
            *packed = self.objects.read_for_placeholder(offsets.clone(), max_bytes)?.into();
        }

        if let Some(batch) = packed.pop_front_if(|batch| batch.base == offsets.start) {
            return Ok(Some(batch.bytes));
        }
        // A new cursor can pin expired records that were already dead when the pack was built.
        let EvictedQueries { read_state, log, .. } = self.objects;
        if read_state.state().visible_in(log, offsets.clone()) == 0 {
            return Ok(None);
        }
        Err(read_failure(|| format!("no object holds the batch at offset {}", offsets.start)))
    }
}

/// Reads a batch from its staged object, and gives it the offsets of its placeholder.
fn restore(file: &ObjectFile, placeholder: &Placeholder) -> Result<Bytes, FetchError> {
    let failed = |error: io::Error| match error.kind() == io::ErrorKind::WouldBlock {
        true => FetchError::Failed(ReadError::NotResident),
        false => read_failure(|| error.to_string()),
    };
    let position = placeholder.range_in_object().start;
    let length = placeholder.records.batch.length as usize;

    let mut reservation = vfs::reserve_batches(file, length, length).map_err(failed)?;
    let staged = file.read_cached(position, length).map_err(failed)?;
    match placeholder.restore(staged) {
        Ok(bytes) => Ok(reservation.attach(bytes)),
        Err(error) => {
            let reason = format!("the batch at byte {position} is not the staged one: {error}");
            let corrupt = ObjectError::Corrupt { name: file.object.info.name.clone(), reason };
            file.tier.report_failure(file.object.id, &corrupt);
            Err(read_failure(|| corrupt.to_string()))
        }
    }
}
