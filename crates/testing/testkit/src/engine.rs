//! An engine with writes that a test can hold or fail.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::{
    Bounds, CommitCallback, Damage, Engine, EngineStats, IndexMemory, LogId, Offset, ReadError,
    ReadLimits, Reference, RetentionPolicy, StoredBatch, StoredBytes, StoredCursor, SubjectSpan,
    SubmitError, Table, WriteBatch,
};

use crate::scheduler::run_until_idle;

/// The engine of one run of a server. The stored data outlives it.
pub struct FaultyEngine {
    inner: Arc<dyn Engine>,
    faults: Mutex<Faults>,
}

model::opaque_debug!(FaultyEngine);

#[derive(Default)]
struct Faults {
    /// `None` while writes complete at once.
    held: Option<VecDeque<(WriteBatch, CommitCallback)>>,
    error: Option<SubmitError>,
    damage: Vec<Damage>,
}

impl FaultyEngine {
    pub(crate) fn new(inner: Arc<dyn Engine>) -> Self {
        Self { inner, faults: Mutex::default() }
    }

    /// Holds all further writes. A call that blocks for its write, such as the creation of a user or
    /// a tenant, would then never return.
    pub fn hold_writes(&self) {
        self.faults().held.get_or_insert_default();
    }

    /// Returns the number of held writes.
    pub fn held_writes(&self) -> usize {
        self.faults().held.as_ref().map_or(0, VecDeque::len)
    }

    /// Completes the oldest held write.
    pub fn release_one(&self) {
        let oldest = self.faults().held.as_mut().and_then(VecDeque::pop_front);
        let (write, done) = oldest.expect("a write is held");
        self.complete(write, done);
        run_until_idle();
    }

    /// Completes the held writes, and holds no further ones.
    pub fn release_writes(&self) {
        self.complete_held();
        run_until_idle();
    }

    /// Fails all writes that complete from now on. With [`SubmitError::InDoubt`] they are stored
    /// nevertheless.
    ///
    /// The broker goes on rejecting publishes for five health checks after `Full`, and until a restart
    /// after `InDoubt`. `Busy` has no lasting effect.
    pub fn fail_writes(&self, error: SubmitError) {
        self.faults().error = Some(error);
    }

    /// Ends the effect of [`Self::fail_writes`].
    pub fn accept_writes(&self) {
        self.faults().error = None;
    }

    /// Adds an entry to the list of damage, without changing the stored data.
    pub fn report_damage(&self, damage: Damage) {
        self.faults().damage.push(damage);
    }

    fn complete_held(&self) {
        let held = self.faults().held.take();
        for (write, done) in held.unwrap_or_default() {
            self.complete(write, done);
        }
    }

    fn complete(&self, write: WriteBatch, done: CommitCallback) {
        let error = self.faults().error.clone();
        match error {
            None => self.inner.submit(write, done),
            Some(SubmitError::InDoubt) => {
                self.inner.submit(write, Box::new(move |_| done(Err(SubmitError::InDoubt))));
            }
            Some(error) => done(Err(error)),
        }
    }

    fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.inner.$name($($argument),*)
        })*
    };
}

impl Engine for FaultyEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        if let Some(held) = &mut self.faults().held {
            return held.push_back((write, done));
        }
        self.complete(write, done);
    }

    fn damage(&self) -> Vec<Damage> {
        self.faults().damage.clone()
    }

    /// Loses the held writes, and leaves the stored data open for the next run.
    fn close(&self) {
        self.fail_writes(SubmitError::Poisoned);
        self.complete_held();
    }

    delegate! {
        fn read(log: LogId, from: Offset, limits: ReadLimits) -> Result<Vec<StoredBatch>, ReadError>;
        fn read_part(log: LogId, offsets: Range<Offset>, limits: ReadLimits)
            -> Result<Vec<StoredBatch>, ReadError>;
        fn read_isolated(log: LogId, from: Offset, max_bytes: usize, isolation: storage::Isolation)
            -> Result<Vec<StoredBatch>, ReadError>;
        fn export(log: LogId, request: &storage::PartRequest) -> Result<storage::LogPart, ReadError>;
        fn producers(log: LogId) -> Vec<storage::ProducerStatus>;
        fn note_purged(log: LogId, subject: &Subject, range: Range<Offset>);
        fn last_appended(log: LogId, filter: &Filter, range: Range<Offset>)
            -> Result<Option<Offset>, ReadError>;
        fn is_partly_trimmed(log: LogId, subject: &Subject) -> bool;
        fn bounds(log: LogId) -> Option<Bounds>;
        fn seek_isolated(log: LogId, timestamp_ms: i64, isolation: storage::Isolation)
            -> Result<Option<(Offset, i64)>, ReadError>;
        fn last(log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError>;
        fn next(log: LogId, filter: &Filter, from: Offset) -> Result<Option<Offset>, ReadError>;
        fn count(log: LogId, filter: &Filter, range: Range<Offset>) -> Result<u64, ReadError>;
        fn offsets(log: LogId, filter: &Filter, range: Range<Offset>, limit: usize)
            -> Result<Vec<Offset>, ReadError>;
        fn subject(log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError>;
        fn subject_count(log: LogId) -> Result<u64, ReadError>;
        fn subjects(log: LogId, filter: &Filter, after: Option<&Subject>, limit: usize)
            -> Result<Vec<(Subject, SubjectSpan)>, ReadError>;
        fn appended_since(log: LogId, clock_ms: i64) -> Result<Offset, ReadError>;
        fn clock_ms() -> i64;
        fn lease_objects() -> Option<storage::ObjectLease>;
        fn download_staged(object: u64, length: u32, done: storage::DownloadCallback);
        fn deleted(log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
        fn acked_offsets(log: LogId) -> Option<Vec<Range<Offset>>>;
        fn retention(log: LogId) -> Option<RetentionPolicy>;
        fn get(table: Table, key: &[u8]) -> Option<Bytes>;
        fn cursors(from: &[u8], limit: usize) -> Vec<StoredCursor>;
        fn refs(queue: LogId, from: u64, limit: usize) -> Vec<Reference>;
        fn stats() -> EngineStats;
        fn pending_bytes() -> u64;
        fn index_memory(tenant: u32) -> IndexMemory;
        fn excluded(log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
        fn scan(table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;
        fn stored_bytes() -> BTreeMap<u32, StoredBytes>;
    }
}
