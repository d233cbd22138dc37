//! A tenant's namespace within a shared engine, presented as a separate [`Engine`] (ADR 28).
//!
//! ```text
//! log     n            -> tenant << 40 | n
//! row     table, key   -> table "tenant_rows", [tenant: u32 BE][table][0][key]
//! cursor  name         -> 't' [tenant: u32 BE][name]
//! ```
//!
//! Tenants share the WAL, its commits and the engine clock, but cannot address each other's data.
//! This module does not enforce quotas.

use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use model::filter::Filter;
use model::subject::Subject;

use crate::delegate::{delegate, delegate_log_methods};
use crate::engine::{
    Bounds, CommitCallback, Committed, Damage, Engine, EngineStats, IndexMemory, LoadTask, LogId,
    Offset, Op, ReadError, ReadLimits, Reference, RetentionPolicy, StoredBatch, StoredCursor,
    SubjectSpan, SubmitError, Table, WriteBatch,
};
use crate::extent::TierBounds;
use crate::log_part::{LogPart, PartRequest};
use crate::namespace::{LOG_BITS, ROWS, shared_key, tenant_of_log};
use crate::transaction::{Isolation, ProducerStatus};

/// The first byte of a tenant's cursor names.
const CURSOR: u8 = b't';

/// An [`Engine`] that prefixes log ids, row keys and cursor names with a tenant number.
#[derive(Clone, Debug)]
pub struct TenantEngine {
    inner: Arc<dyn Engine>,
    number: u32,
}

impl TenantEngine {
    /// The highest tenant number.
    pub const MAX: u32 = (1 << (u64::BITS - LOG_BITS)) - 1;

    /// Creates the namespace of tenant `number`. Number 0 stands for the engine without a prefix.
    ///
    /// # Panics
    ///
    /// Panics if `number` is not between 1 and [`TenantEngine::MAX`].
    pub fn new(engine: Arc<dyn Engine>, number: u32) -> Self {
        assert!(
            (1..=Self::MAX).contains(&number),
            "a tenant number must be from 1 to {}",
            Self::MAX
        );
        Self { inner: engine, number }
    }

    /// Permanently deletes up to `max` each of the tenant's rows, cursors and logs with ids below
    /// `logs`. Returns `true` if this write deletes everything, or `false` if another call is
    /// needed.
    ///
    /// The callback receives the result of the write.
    pub fn clear(&self, logs: u64, max: usize, callback: CommitCallback) -> bool {
        let rows = self.inner.scan(ROWS, &self.number.to_be_bytes(), max);
        let own = |key: &Bytes| key.starts_with(&self.number.to_be_bytes());
        let mut ops: Vec<Op> = rows
            .into_iter()
            .filter(|(key, _)| own(key))
            .map(|(key, _)| Op::Remove { table: ROWS, key })
            .collect();

        for StoredCursor { name, log, .. } in self.cursors(b"", max) {
            ops.push(self.to_engine_op(Op::Cursor { name, log, state: None }));
        }

        let exists = |log: &LogId| self.inner.bounds(*log).is_some();
        let logs = (0..logs).map(|log| self.log(LogId(log))).filter(exists);
        ops.extend(logs.take(max).map(Op::DropLog));

        let finished = ops.len() < max;
        self.inner.submit(WriteBatch { ops, mode: crate::engine::WriteMode::Durable }, callback);
        finished
    }

    fn log(&self, LogId(log): LogId) -> LogId {
        debug_assert!(log >> LOG_BITS == 0, "a tenant's log id must fit in 40 bits");
        LogId(u64::from(self.number) << LOG_BITS | log)
    }

    fn own_log(LogId(log): LogId) -> LogId {
        LogId(log & ((1 << LOG_BITS) - 1))
    }

    fn key(&self, table: Table, key: &[u8]) -> Bytes {
        shared_key(self.number, table, key)
    }

    fn cursor(&self, name: &[u8]) -> Bytes {
        let mut cursor = BytesMut::with_capacity(5 + name.len());
        cursor.put_u8(CURSOR);
        cursor.put_u32(self.number);
        cursor.put_slice(name);
        cursor.freeze()
    }

    /// Translates the names in an operation to the shared engine's namespace.
    fn to_engine_op(&self, mut op: Op) -> Op {
        match &mut op {
            Op::CreateLog { log, .. }
            | Op::SetRetention { log, .. }
            | Op::DropLog(log)
            | Op::Advance { log, .. }
            | Op::Trim { log, .. }
            | Op::Delete { log, .. }
            | Op::SetSizes { log, .. }
            | Op::CountSubjects { log, .. }
            | Op::ExpireProducers { log, .. }
            | Op::NoteSkipped { log, .. }
            | Op::Import { log, .. }
            | Op::Unpin { log, .. } => *log = self.log(*log),
            Op::Append(append) => {
                append.log = self.log(append.log);
                for target in &mut append.targets {
                    target.queue = self.log(target.queue);
                }
            }
            Op::Cursor { name, log, .. } => {
                *name = self.cursor(name);
                *log = self.log(*log);
            }
            Op::Settle { queue, .. } | Op::UpdateRefs { queue, .. } => *queue = self.log(*queue),
            Op::Put { table, key, .. } | Op::Remove { table, key } => {
                *key = self.key(table, key);
                *table = ROWS;
            }
            Op::PutEnd { log, table, key } => {
                *log = self.log(*log);
                *key = self.key(table, key);
                *table = ROWS;
            }
            Op::UseReserve | Op::CountRemovals(_) | Op::Staged(_) => {}
        }
        op
    }
}

/// Translates the log ids in an error to the tenant's namespace.
fn to_tenant_result(result: Result<Committed, SubmitError>) -> Result<Committed, SubmitError> {
    result.map_err(|error| match error {
        SubmitError::NoLog(log) => SubmitError::NoLog(TenantEngine::own_log(log)),
        SubmitError::Limit(log) => SubmitError::Limit(TenantEngine::own_log(log)),
        SubmitError::OutOfOrder
        | SubmitError::Fenced
        | SubmitError::Condition(_)
        | SubmitError::Bound(_)
        | SubmitError::Busy
        | SubmitError::Full
        | SubmitError::Poisoned
        | SubmitError::NotLeader
        | SubmitError::InDoubt => error,
    })
}

impl Engine for TenantEngine {
    fn submit(&self, WriteBatch { ops, mode }: WriteBatch, callback: CommitCallback) {
        let ops = ops.into_iter().map(|op| self.to_engine_op(op)).collect();
        self.inner.submit(
            WriteBatch { ops, mode },
            Box::new(|result| callback(to_tenant_result(result))),
        );
    }

    /// Returns the damage to the tenant's logs, and the damage that belongs to no log.
    fn damage(&self) -> Vec<Damage> {
        let mut all = self.inner.damage();
        all.retain_mut(|damage| {
            let Some(lost) = &mut damage.lost else { return true };
            let is_own = lost.log.0 >> LOG_BITS == u64::from(self.number);
            lost.log = Self::own_log(lost.log);
            is_own
        });
        all
    }

    fn lost_offsets(&self) -> Vec<(LogId, Range<Offset>)> {
        let all = self.inner.lost_offsets().into_iter();
        let own = all.filter(|(log, _)| tenant_of_log(*log) == self.number);
        own.map(|(log, offsets)| (Self::own_log(log), offsets)).collect()
    }

    fn shared_log(&self, log: LogId) -> LogId {
        self.log(log)
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.inner.get(ROWS, &self.key(table, key))
    }

    fn scan(&self, table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let prefix = self.key(table, b"");
        let from = self.key(table, from);
        let scan = |limit| self.inner.scan(ROWS, &from, limit);
        let own = scan_while(limit, scan, |(key, _)| key.starts_with(&prefix));
        own.into_iter().map(|(key, value)| (key.slice(prefix.len()..), value)).collect()
    }

    fn cursors(&self, from: &[u8], limit: usize) -> Vec<StoredCursor> {
        let prefix = self.cursor(b"");
        let from = self.cursor(from);
        let scan = |limit| self.inner.cursors(&from, limit);
        let own = scan_while(limit, scan, |cursor| cursor.name.starts_with(&prefix)).into_iter();
        own.map(|StoredCursor { name, log, state }| StoredCursor {
            name: name.slice(prefix.len()..),
            log: Self::own_log(log),
            state,
        })
        .collect()
    }

    fn refs(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference> {
        let mut refs = self.inner.refs(self.log(queue), from, limit);
        for reference in &mut refs {
            reference.log = Self::own_log(reference.log);
        }
        refs
    }

    /// Returns the statistics of the whole shared engine.
    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }

    /// Returns the pending bytes of the whole shared engine.
    fn pending_bytes(&self) -> u64 {
        self.inner.pending_bytes()
    }

    fn index_memory(&self, tenant: u32) -> IndexMemory {
        debug_assert_eq!(tenant, 0, "tenants are not nested");
        self.inner.index_memory(self.number)
    }

    /// Closes the whole shared engine.
    fn close(&self) {
        self.inner.close();
    }

    delegate_log_methods!();

    delegate! {
        fn sync_queued(done: CommitCallback);
        fn load(task: LoadTask);
        fn clock_ms() -> i64;
        fn lease_objects() -> Option<crate::staging::ObjectLease>;
        fn download_staged(object: u64, length: u32, done: crate::staging::DownloadCallback);
        fn applied_index() -> Option<u64>;
    }
}

/// Returns up to `limit` items of a scan of the shared engine, until the first that is not `is_own`.
///
/// The scan is repeated with a growing limit. With the full one, every scan of a small table would
/// copy the rows of the tenants behind it, and opening all tenants would take quadratic time.
fn scan_while<T>(
    limit: usize,
    mut scan: impl FnMut(usize) -> Vec<T>,
    is_own: impl Fn(&T) -> bool,
) -> Vec<T> {
    let mut attempt = limit.min(4);
    loop {
        let mut items = scan(attempt);
        items.truncate(items.partition_point(&is_own));
        if items.len() < attempt || attempt == limit {
            return items;
        }
        attempt = attempt.saturating_mul(16).min(limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{CursorState, WriteMode};
    use crate::memory::MemoryEngine;
    use crate::suite::{self, commit};

    /// Returns tenant 2 of an engine in which tenants 1 and 3 have data under the names that the
    /// suite uses.
    fn tenant_between_others() -> Arc<dyn Engine> {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        for tenant in [1, 3] {
            let other = TenantEngine::new(engine.clone(), tenant);
            let mut ops = vec![Op::Put { table: "a", key: "k".into(), value: "other".into() }];
            for log in 0..64 {
                ops.push(Op::CreateLog { log: LogId(log), mode: WriteMode::Durable, first: 7 });
                let state = Some(CursorState { floor: 7, ..CursorState::default() });
                ops.push(Op::Cursor { name: "c".into(), log: LogId(log), state });
            }
            commit(&other, WriteBatch { ops, mode: WriteMode::Durable })
                .expect("the write is valid");
        }
        Arc::new(TenantEngine::new(engine, 2))
    }

    #[test]
    fn tenant_engine_passes_conformance_suite() {
        suite::run(tenant_between_others);
    }

    #[test]
    fn scan_reads_few_items_of_other_tenants() {
        for (own, limit) in [(0, 10_000), (4, 10_000), (100, 10_000), (100, 70), (100, 0)] {
            let mut read = 0;
            let scan = |limit| {
                read += limit;
                Vec::from_iter(0..limit)
            };
            let items = scan_while(limit, scan, |item| *item < own);
            assert_eq!(items, Vec::from_iter(0..own.min(limit)));
            assert!(read <= 4 + 18 * own, "{read} items were read for {own}");
        }
    }

    #[test]
    fn tenant_clear_does_not_affect_other_tenants() {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let tenants = [1, 2].map(|number| TenantEngine::new(engine.clone(), number));
        for tenant in &tenants {
            let ops = vec![
                Op::Put { table: "a", key: "k".into(), value: "v".into() },
                Op::CreateLog { log: LogId(1), mode: WriteMode::Durable, first: 0 },
                Op::Cursor { name: "c".into(), log: LogId(1), state: Some(CursorState::default()) },
            ];
            commit(tenant, WriteBatch { ops, mode: WriteMode::Durable }).expect("taken");
        }
        let (sender, receiver) = std::sync::mpsc::channel();
        let finished = tenants[0].clear(2, 100, Box::new(move |result| drop(sender.send(result))));
        assert!(finished && receiver.recv().expect("completed").is_ok());
        let holds = |tenant: &TenantEngine| {
            let rows = tenant.scan("a", b"", 9).len();
            (rows, tenant.bounds(LogId(1)).is_some(), tenant.cursors(b"", 9).len())
        };
        assert_eq!((holds(&tenants[0]), holds(&tenants[1])), ((0, false, 0), (1, true, 1)));
    }
}
