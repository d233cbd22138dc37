//! A storage engine for tests in which no record is in memory.

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::{Arc, Mutex};

use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use storage::{
    CommitCallback, Damage, Engine, EngineStats, LoadTask, LogId, LogPart, Offset, PartRequest,
    ReadError, ReadLimits, StoredBatch, SubjectSpan, WriteBatch,
};

/// If this environment variable is set, every [`super::TestBroker`] runs on a [`ColdEngine`].
pub const COLD_READS: &str = "COLD_READS";

/// Wraps an engine, and fails with `NotResident` whenever a disk engine could need a file.
pub struct ColdEngine {
    inner: ColdQueries,
    /// The loads that wait for the disk, or `None` unless it is stalled.
    stalled: Mutex<Option<Vec<LoadTask>>>,
}

impl ColdEngine {
    pub fn new(engine: Arc<dyn Engine>) -> Self {
        Self { inner: ColdQueries { engine, known: Mutex::default() }, stalled: Mutex::default() }
    }

    /// Makes loads wait for [`Self::resume`].
    pub fn stall(&self) {
        *self.stalled.lock().unwrap() = Some(Vec::new());
    }

    /// Runs the waiting loads, newest first, and returns their number.
    pub fn resume(&self) -> usize {
        let tasks = self.stalled.lock().unwrap().take().unwrap_or_default();
        let count = tasks.len();
        tasks.into_iter().rev().for_each(|task| task());
        count
    }
}

impl fmt::Debug for ColdEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ColdEngine")
    }
}

impl Engine for ColdEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        self.inner.submit(write, done);
    }

    fn sync_queued(&self, done: CommitCallback) {
        self.inner.sync_queued(done);
    }

    fn load(&self, task: LoadTask) {
        if let Some(tasks) = &mut *self.stalled.lock().unwrap() {
            return tasks.push(task);
        }
        storage::allow_blocking(task);
    }

    delegate_reads!();

    fn export(&self, log: LogId, request: &PartRequest) -> Result<LogPart, ReadError> {
        if !storage::may_block() {
            return Err(ReadError::NotResident);
        }
        self.inner.export(log, request)
    }

    fn applied_index(&self) -> Option<u64> {
        self.inner.applied_index()
    }

    fn damage(&self) -> Vec<Damage> {
        self.inner.damage()
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }

    fn close(&self) {
        self.inner.close();
    }
}

/// The queries that can need a file. All other methods are those of the engine.
struct ColdQueries {
    engine: Arc<dyn Engine>,
    /// The subjects that a blocking query has looked up, with the log's `contiguous_from` then.
    known: Mutex<Vec<(LogId, Subject, Offset)>>,
}

impl Deref for ColdQueries {
    type Target = dyn Engine;

    fn deref(&self) -> &Self::Target {
        &*self.engine
    }
}

type Read<T> = Result<T, ReadError>;

impl ColdQueries {
    /// Fails if the thread must not block and the log can have records from `from` on.
    fn check(&self, log: LogId, from: Offset) -> Read<()> {
        let has_records = self.engine.bounds(log).is_none_or(|bounds| from < bounds.end);
        if has_records && !storage::may_block() { Err(ReadError::NotResident) } else { Ok(()) }
    }

    fn read(&self, log: LogId, from: Offset, limits: ReadLimits) -> Read<Vec<StoredBatch>> {
        let bounds = self.engine.bounds(log);
        if limits.include_pinned || bounds.is_some_and(|bounds| from >= bounds.first) {
            self.check(log, from)?;
        }
        self.engine.read(log, from, limits)
    }

    fn seek_isolated(
        &self,
        log: LogId,
        timestamp_ms: i64,
        isolation: storage::Isolation,
    ) -> Read<Option<(Offset, i64)>> {
        self.check(log, 0).and_then(|()| self.engine.seek_isolated(log, timestamp_ms, isolation))
    }

    fn last(&self, log: LogId, filter: &Filter) -> Read<Option<Offset>> {
        self.check(log, 0).and_then(|()| self.engine.last(log, filter))
    }

    fn next(&self, log: LogId, filter: &Filter, from: Offset) -> Read<Option<Offset>> {
        self.check(log, from).and_then(|()| self.engine.next(log, filter, from))
    }

    fn count(&self, log: LogId, filter: &Filter, range: Range<Offset>) -> Read<u64> {
        if *filter != Filter::everything(WildcardScope::All) {
            self.check(log, range.start)?;
        }
        self.engine.count(log, filter, range)
    }

    fn offsets(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
        limit: usize,
    ) -> Read<Vec<Offset>> {
        self.check(log, range.start).and_then(|()| self.engine.offsets(log, filter, range, limit))
    }

    /// A disk engine needs a file once after the last record of a subject was deleted.
    fn subject(&self, log: LogId, subject: &Subject) -> Read<Option<SubjectSpan>> {
        let span = self.engine.subject(log, subject)?;
        let bounds = self.engine.bounds(log).unwrap_or_default();
        let key = (log, subject.clone(), bounds.contiguous_from);
        let mut known = self.known.lock().unwrap();
        let is_in_doubt = span.is_some_and(|span| span.last + 1 < bounds.contiguous_from);
        if is_in_doubt && !known.contains(&key) {
            self.check(log, 0)?;
            known.push(key);
        }
        Ok(span)
    }

    fn appended_since(&self, log: LogId, clock_ms: i64) -> Read<Offset> {
        self.check(log, 0).and_then(|()| self.engine.appended_since(log, clock_ms))
    }
}
