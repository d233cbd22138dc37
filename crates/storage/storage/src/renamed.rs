//! An engine in which some logs are stored under other ids than their users know (ADR 148).
//!
//! The id of a dropped log must never be used again, but a partition can return to a shard that it
//! has left. Each copy of a partition therefore has an id of its own.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use hashbrown::HashMap;
use model::filter::Filter;
use model::subject::Subject;

use crate::delegate::{delegate, delegate_log_methods};
use crate::engine::{
    Bounds, ClockFault, CommitCallback, Damage, Engine, EngineStats, IndexMemory, LoadTask, LogId,
    Offset, Op, ReadError, ReadLimits, Reference, RetentionPolicy, StoredBatch, StoredBytes,
    StoredCursor, SubjectSpan, SubmitError, Table, WriteBatch,
};
use crate::extent::TierBounds;
use crate::log_part::{LogPart, PartRequest};
use crate::transaction::{Isolation, ProducerStatus};

/// The ids under which logs are stored.
#[derive(Debug, Default)]
pub struct LogAliases {
    stored: RwLock<HashMap<LogId, LogId>>,
    /// Whether `stored` has an entry, readable without the lock.
    has_any: AtomicBool,
}

impl LogAliases {
    /// Makes `log` refer to the log with the id `stored`, which no queue may reference.
    pub fn set(&self, log: LogId, stored: LogId) {
        self.stored.write().unwrap_or_else(PoisonError::into_inner).insert(log, stored);
        self.has_any.store(true, Ordering::Release);
    }

    fn stored(&self, log: LogId) -> LogId {
        if !self.has_any.load(Ordering::Acquire) {
            return log;
        }
        self.stored.read().unwrap_or_else(PoisonError::into_inner).get(&log).copied().unwrap_or(log)
    }

    /// Replaces stored ids by those that the users know.
    fn reverse<'a>(&self, logs: impl Iterator<Item = &'a mut LogId>) {
        let stored = self.stored.read().unwrap_or_else(PoisonError::into_inner);
        let known: HashMap<LogId, LogId> =
            stored.iter().map(|(log, stored)| (*stored, *log)).collect();
        logs.for_each(|log| *log = known.get(&*log).copied().unwrap_or(*log));
    }
}

/// An [`Engine`] that applies [`LogAliases`]. The error of a write names the stored log.
#[derive(Debug)]
pub struct RenamingEngine {
    /// The engine that stores the logs.
    pub inner: Arc<dyn Engine>,
    /// The aliases.
    pub aliases: Arc<LogAliases>,
}

impl RenamingEngine {
    fn log(&self, log: LogId) -> LogId {
        self.aliases.stored(log)
    }
}

impl Engine for RenamingEngine {
    fn submit(&self, mut write: WriteBatch, done: CommitCallback) {
        for op in &mut write.ops {
            let log = match op {
                Op::Append(append) => &mut append.log,
                Op::CreateLog { log, .. }
                | Op::SetRetention { log, .. }
                | Op::SetSizes { log, .. }
                | Op::CountSubjects { log, .. }
                | Op::ExpireProducers { log, .. }
                | Op::DropLog(log)
                | Op::Import { log, .. }
                | Op::Advance { log, .. }
                | Op::NoteSkipped { log, .. }
                | Op::Trim { log, .. }
                | Op::Delete { log, .. }
                | Op::Unpin { log, .. }
                | Op::Cursor { log, .. }
                | Op::PutEnd { log, .. } => log,
                Op::Settle { .. }
                | Op::UpdateRefs { .. }
                | Op::Put { .. }
                | Op::Remove { .. }
                | Op::Staged(_)
                | Op::CountRemovals(_)
                | Op::UseReserve => continue,
            };
            *log = self.aliases.stored(*log);
        }

        self.inner.submit(write, done);
    }

    fn cursors(&self, from: &[u8], limit: usize) -> Vec<StoredCursor> {
        let mut all = self.inner.cursors(from, limit);
        self.aliases.reverse(all.iter_mut().map(|cursor| &mut cursor.log));
        all
    }

    fn damage(&self) -> Vec<Damage> {
        let mut all = self.inner.damage();
        self.aliases
            .reverse(all.iter_mut().filter_map(|damage| Some(&mut damage.lost.as_mut()?.log)));
        all
    }

    fn lost_offsets(&self) -> Vec<(LogId, Range<Offset>)> {
        let mut all = self.inner.lost_offsets();
        self.aliases.reverse(all.iter_mut().map(|(log, _)| log));
        all
    }

    delegate_log_methods!();

    delegate! {
        of_log
        fn shared_log() -> LogId;
    }

    delegate! {
        fn sync_queued(done: CommitCallback);
        fn load(task: LoadTask);
        fn clock_ms() -> i64;
        fn applied_index() -> Option<u64>;
        fn wall_ms() -> Option<i64>;
        fn clock_fault() -> Option<ClockFault>;
        fn accept_clock();
        fn clear_damage() -> Result<(), String>;
        fn get(table: Table, key: &[u8]) -> Option<Bytes>;
        fn scan(table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;
        fn refs(queue: LogId, from: u64, limit: usize) -> Vec<Reference>;
        fn stats() -> EngineStats;
        fn pending_bytes() -> u64;
        fn lease_objects() -> Option<crate::staging::ObjectLease>;
        fn download_staged(object: u64, length: u32, done: crate::staging::DownloadCallback);
        fn index_memory(tenant: u32) -> IndexMemory;
        fn stored_bytes() -> BTreeMap<u32, StoredBytes>;
        fn close();
    }
}
