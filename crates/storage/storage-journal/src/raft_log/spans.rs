//! A sparse index of the applied entries in the WAL.
//!
//! One [`Span`] covers all entries in about 256 KiB of a segment, so the index of a long log stays
//! small. The bytes of a span can also contain truncated entries. Each of those precedes the entry
//! that has replaced it.

use std::collections::VecDeque;
use std::ops::Range;

use storage::replica::Entry;

use super::Placement;
use crate::format::group::{self, GroupHeader};
use crate::format::raft::{self, Record};
use crate::fs::vfs;
use crate::wal::segment::Segment;

/// The size in bytes beyond which a span takes no further WAL group.
const SPAN_BYTES: u64 = 256 << 10;

/// Consecutive entries in consecutive groups of one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) indexes: Range<u64>,
    pub(crate) segment: u64,
    pub(crate) bytes: Range<u64>,
}

/// The reason why the entries of a span cannot be read.
#[derive(Debug)]
pub(crate) enum SpanError {
    /// The stored bytes are corrupt or unreadable.
    Damaged(String),
    /// Another I/O error.
    Io(std::io::Error),
}

impl Span {
    /// Reads and verifies the entries.
    pub(crate) fn read(&self, segment: &Segment) -> Result<Vec<Entry>, SpanError> {
        let damaged = |reason: &dyn std::fmt::Display| {
            let first = self.indexes.start;
            let last = self.indexes.end - 1;
            SpanError::Damaged(format!("failed to read the entries {first} to {last}: {reason}"))
        };

        let length = usize::try_from(self.bytes.end - self.bytes.start).unwrap_or_default();
        let mut rest =
            vfs::read_bytes(segment.file(), self.bytes.start, length).map_err(|error| {
                if vfs::is_damage(&error) { damaged(&error) } else { SpanError::Io(error) }
            })?;

        let uuid = &segment.header.uuid;
        let mut entries = Vec::<Entry>::new();
        while !rest.is_empty() {
            let header = GroupHeader::decode(&rest, uuid);
            let header = header.ok_or_else(|| damaged(&"no valid group header"))?;
            let frames =
                group::decode_frames(&rest, &header, uuid).map_err(|error| damaged(&error))?;
            for record in raft::records(&frames).map_err(|error| damaged(&error))? {
                if let Record::Entry { entry, .. } = record {
                    // A repeated index means that the log was truncated there. Drop the entries
                    // that this one replaces.
                    entries
                        .truncate(entries.partition_point(|kept| kept.id.index < entry.id.index));
                    entries.push(entry);
                }
            }
            rest = rest.slice(usize::try_from(header.padded()).unwrap_or(rest.len())..);
        }

        entries.retain(|entry| self.indexes.contains(&entry.id.index));
        let is_complete = entries.iter().map(|entry| entry.id.index).eq(self.indexes.clone());
        if is_complete { Ok(entries) } else { Err(damaged(&"an entry is missing")) }
    }
}

/// The spans of the applied entries that are not purged, in order.
#[derive(Debug, Default)]
pub(crate) struct SpanIndex {
    spans: VecDeque<Span>,
}

impl SpanIndex {
    pub(crate) fn new(spans: Vec<Span>) -> Self {
        Self { spans: spans.into() }
    }

    /// Adds the entry after the last one.
    pub(crate) fn push(&mut self, index: u64, placement: &Placement) {
        let Placement { segment, group, .. } = placement;
        if let Some(last) = self.spans.back_mut()
            && (last.segment, last.indexes.end) == (*segment, index)
            && (group.end == last.bytes.end || group.end - last.bytes.start <= SPAN_BYTES)
        {
            last.indexes.end = index + 1;
            last.bytes.end = group.end;
            return;
        }
        let indexes = index..index + 1;
        self.spans.push_back(Span { indexes, segment: *segment, bytes: group.clone() });
    }

    /// Removes the spans that have no entry after `index`.
    pub(crate) fn purge(&mut self, index: u64) {
        self.spans.drain(..self.spans.partition_point(|span| span.indexes.end - 1 <= index));
    }

    /// Returns the first span with an entry at or after `index`.
    pub(crate) fn find(&self, index: u64) -> Option<&Span> {
        self.spans.get(self.spans.partition_point(|span| span.indexes.end <= index))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Span> {
        self.spans.iter()
    }

    /// Returns the spans of a range of segments.
    pub(crate) fn in_segments(&self, segments: Range<u64>) -> Vec<Span> {
        let first = |segment| self.spans.partition_point(|span| span.segment < segment);
        self.spans.range(first(segments.start)..first(segments.end)).cloned().collect()
    }

    /// Iterates over the last span of each segment.
    pub(crate) fn segment_ends(&self) -> impl Iterator<Item = &Span> {
        let end_of = |start: usize| {
            let segment = self.spans.get(start)?.segment;
            Some(self.spans.partition_point(|span| span.segment <= segment))
        };
        let ends = std::iter::successors(end_of(0), move |end| end_of(*end));
        ends.filter_map(|end| self.spans.get(end - 1))
    }
}
