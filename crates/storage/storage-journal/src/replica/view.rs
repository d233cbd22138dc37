//! The log as the callers of a replica see it. An operation changes the view when it is accepted.
//!
//! The newest entries are in a cache. Older ones are read through *spans*, each of which locates
//! consecutive applied entries in one WAL segment.

use std::collections::VecDeque;
use std::ops::Range;

use storage::replica::{Entry, EntryId, EntryPayload, ReplicaState};

use crate::raft_log::spans::{Span, SpanIndex};
use crate::raft_log::{Position, RaftLog};

/// The size of an entry without its payload. It is generous, because a small payload can keep a
/// larger receive buffer alive.
const ENTRY_BYTES: usize = 2048;
/// A follower needs applied entries only if it is elected, so it uses a part of the cache. It then
/// receives into memory that it has used recently, which saves page faults and cache misses.
const FOLLOWER_CACHE_DIVISOR: usize = 16;

/// The state of the log, and its readable entries.
#[derive(Debug)]
pub(super) struct LogView {
    pub(super) state: ReplicaState,
    pub(super) position: Position,
    /// The places of the applied entries.
    pub(super) spans: SpanIndex,
    /// The highest index that a caller has asked to apply.
    committed: Option<u64>,
    /// All entries that are not applied, and the newest applied ones.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    cache_limit: usize,
}

/// A read of entries that is in progress.
#[derive(Debug)]
pub(super) struct EntryRead {
    /// The indexes that have not been read yet.
    rest: Range<u64>,
    remaining_bytes: usize,
    pub(super) entries: Vec<Entry>,
}

impl EntryRead {
    pub(super) fn new(indexes: Range<u64>, max_bytes: usize) -> Self {
        Self { rest: indexes, remaining_bytes: max_bytes.max(1), entries: Vec::new() }
    }

    /// Adds the entries that are wanted from an ascending sequence.
    pub(super) fn extend(&mut self, entries: impl Iterator<Item = Entry>) {
        let from = self.rest.start;
        for entry in entries.skip_while(|entry| entry.id.index < from) {
            if entry.id.index >= self.rest.end || self.remaining_bytes == 0 {
                return;
            }
            self.remaining_bytes = self.remaining_bytes.saturating_sub(size_of_entry(&entry));
            self.rest.start = entry.id.index + 1;
            self.entries.push(entry);
        }
    }
}

fn size_of_entry(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Blank | EntryPayload::Epoch => ENTRY_BYTES,
        EntryPayload::Membership(members) => ENTRY_BYTES + members.len(),
        EntryPayload::Group(group) => ENTRY_BYTES + group.content.len(),
    }
}

fn later(one: Option<EntryId>, other: Option<EntryId>) -> Option<EntryId> {
    one.into_iter().chain(other).max_by_key(|id| id.index)
}

impl LogView {
    /// Creates the view of a recovered log.
    pub(super) fn new(log: &RaftLog, spans: SpanIndex, has_data: bool, cache_limit: usize) -> Self {
        let cache: VecDeque<_> =
            log.unapplied.iter().map(|(decoded, _)| decoded.entry.clone()).collect();
        let state = ReplicaState {
            metadata: log.metadata.clone(),
            purged: log.purged,
            last: cache.back().map(|entry| entry.id).or(log.position.applied),
            applied: log.position.applied,
            membership: log.membership.clone(),
            leaders: log.leaders.clone(),
            has_data,
        };

        Self {
            committed: state.applied.map(|applied| applied.index),
            state,
            position: log.position,
            spans,
            cache_bytes: cache.iter().map(size_of_entry).sum(),
            cache,
            cache_limit,
        }
    }

    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<(), String> {
        let mut last = self.state.last;
        for Entry { id, .. } in entries {
            if let Some(last) = last
                && last.index >= id.index
            {
                return Err(format!("failed to append entry {} after {}", id.index, last.index));
            }
            last = Some(*id);
        }

        self.state.last = last;
        self.cache_bytes += entries.iter().map(size_of_entry).sum::<usize>();
        self.cache.extend(entries.iter().cloned());
        Ok(())
    }

    pub(super) fn truncate(&mut self, index: u64) -> Result<(), String> {
        if self.committed.is_some_and(|committed| index <= committed) {
            return Err(format!("failed to truncate the log at entry {index}: it is committed"));
        }
        self.uncache(self.cache.partition_point(|entry| entry.id.index < index)..self.cache.len());
        let before_cache = later(self.state.applied, self.state.purged);
        self.state.last = self.cache.back().map(|entry| entry.id).or(before_cache);
        Ok(())
    }

    pub(super) fn commit(&mut self, index: u64) -> Result<(), String> {
        if self.state.last.is_none_or(|last| last.index < index) {
            return Err(format!("failed to apply entry {index}: it is not in the log"));
        }
        self.committed = self.committed.max(Some(index));
        Ok(())
    }

    pub(super) fn purge(&mut self, id: EntryId) {
        self.uncache(0..self.cache.partition_point(|entry| entry.id.index <= id.index));
        self.state.purged = later(Some(id), self.state.purged);
        self.state.last = later(self.state.purged, self.state.last);
    }

    /// Returns `true` if the log contains the last entry of a snapshot, and has applied no later one.
    pub(super) fn is_continued_by(&self, id: EntryId) -> bool {
        let is_in_log = self.state.applied == Some(id) || self.cache.iter().any(|it| it.id == id);
        is_in_log && self.committed <= Some(id.index)
    }

    /// Restarts the log at the last entry of a snapshot. The later entries stay if they continue it.
    pub(super) fn restart_at(&mut self, applied: Option<EntryId>) {
        match applied.filter(|id| self.is_continued_by(*id)) {
            Some(id) => self.purge(id),
            None => {
                self.uncache(0..self.cache.len());
                self.state.purged = applied;
                self.state.last = applied;
            }
        }
        self.committed = applied.map(|id| id.index);
    }

    /// Takes over the applied position of the log.
    pub(super) fn set_applied(&mut self, log: &RaftLog, is_leader: bool) {
        self.position = log.position;
        self.state.applied = log.position.applied;
        self.state.membership.clone_from(&log.membership);
        self.state.leaders.clone_from(&log.leaders);

        let limit = self.cache_limit / if is_leader { 1 } else { FOLLOWER_CACHE_DIVISOR };
        while self.cache_bytes > limit
            && self.cache.front().is_some_and(|entry| log.is_applied(entry.id.index))
        {
            self.uncache(0..1);
        }
    }

    fn uncache(&mut self, positions: Range<usize>) {
        let freed_bytes: usize =
            self.cache.drain(positions).map(|entry| size_of_entry(&entry)).sum();
        self.cache_bytes -= freed_bytes;
        debug_assert_eq!(self.cache.is_empty(), self.cache_bytes == 0, "only cached entries count");
    }

    /// Continues a read from memory. Returns the span that must be read from the disk next, or
    /// `None` if the read is complete.
    pub(super) fn read(&self, read: &mut EntryRead) -> Option<Span> {
        if let Some(purged) = self.state.purged
            && purged.index >= read.rest.start
        {
            // Skip purged entries only at the start of a read. If the read has entries already, end
            // it here, because its result must have no gap.
            if !read.entries.is_empty() {
                return None;
            }
            read.rest.start = purged.index.saturating_add(1);
        }

        // Entries before the first cached one must come from the disk, if the read has bytes left.
        let from = read.rest.start;
        let uncached_end = match self.cache.front() {
            Some(first_cached) => first_cached.id.index.min(read.rest.end),
            None => read.rest.end,
        };
        // `find` returns the span that contains `from` or else the next one, which can start later.
        if let Some(span) = self.spans.find(from)
            && span.indexes.start.max(from) < uncached_end
        {
            return (read.remaining_bytes > 0).then(|| span.clone());
        }

        let first = self.cache.partition_point(|entry| entry.id.index < from);
        read.extend(self.cache.range(first..).cloned());
        None
    }
}
