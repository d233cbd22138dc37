//! The in-memory storage engine.
//!
//! It uses the same planner, state and query code as the disk engine (see [`crate::state`]). A disk
//! engine writes the mutations of a plan to its WAL before it applies them; this engine applies
//! them immediately.

use std::ops::Range;
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

use crate::engine::{
    Bounds, CommitCallback, Engine, EngineStats, IndexMemory, LogId, Offset, Op, ReadError,
    ReadLimits, Reference, RetentionPolicy, StoredBatch, StoredCursor, SubjectSpan, SubmitError,
    Table, WriteBatch,
};
use crate::log_part::{LogPart, PartRequest};

use crate::record_memory::RecordMemory;
use crate::removals::RemovalCounts;
use crate::state::planner::{PlanStep, Planner};
use crate::state::query::{BatchSource, FetchError, Query, Search, WantedPart};
use crate::state::{DeletedOffsets, Extent, LocatedBatch, State, memory_metric};
use crate::transaction::{Isolation, ProducerStatus};

/// No offsets are reserved in advance, because nothing survives a crash.
const LEASE_OFFSETS: u64 = 0;

/// A storage engine without a disk. Its data is lost when the process ends.
#[derive(Debug)]
pub struct MemoryEngine {
    state: RwLock<State<Bytes>>,
    /// Locked for a whole commit, so that callbacks run in offset order.
    committer: Mutex<Committer>,
    clock: fn() -> i64,
    records: RecordMemory,
    /// The limit on `records` in bytes. Without it, they are not counted.
    limit: Option<u64>,
}

#[derive(Debug, Default)]
struct Committer {
    closed: bool,
    commits: u64,
    removals: RemovalCounts,
}

impl Default for MemoryEngine {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryEngine {
    /// Creates an empty engine whose clock is always 0.
    pub fn new() -> Self {
        Self::with_clock(|| 0)
    }

    /// Creates an empty engine with the given monotonic millisecond clock.
    pub fn with_clock(clock: fn() -> i64) -> Self {
        Self {
            state: RwLock::new(State::new()),
            committer: Mutex::default(),
            clock,
            records: RecordMemory::default(),
            limit: None,
        }
    }

    /// Makes the records a part of [`Engine::index_memory`], and rejects appends with
    /// [`SubmitError::Full`] while they take `bytes` or more.
    #[must_use]
    pub fn with_limit(self, bytes: u64) -> Self {
        Self { limit: Some(bytes), ..self }
    }

    fn state(&self) -> RwLockReadGuard<'_, State<Bytes>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn query(&self) -> Query<'_, Bytes, WithoutExtents<InIndex>> {
        Query { state: &self.state, source: &WithoutExtents(InIndex) }
    }

    /// Applies the steps of the commit with the number `lsn`.
    #[inline]
    fn apply(&self, steps: &[PlanStep], lsn: u64) {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        state.begin(lsn);
        for step in steps {
            match step {
                PlanStep::Mutation(mutation) => state.apply(mutation),
                PlanStep::Batch { meta, payload, .. } => {
                    let mut bytes = payload.to_bytes(meta.base);
                    if self.limit.is_some() {
                        bytes = self.records.charge(meta.log, &bytes);
                    }
                    state.apply_batch(meta, bytes);
                }
            }
        }
        // This engine writes no checkpoints, so it does not need the dirty rows.
        state.clear_dirty();

        // A subject is unresolved if its last record was deleted and the one before is unknown. If
        // a log has many, search for those records, so that empty subjects can be freed.
        let unresolved = state.take_unresolved_log();
        // Unlock first, because the query takes the lock itself.
        drop(state);
        if let Some(log) = unresolved {
            self.query().resolve_subjects(log).expect("a log without extents needs no read");
        }
    }
}

impl Engine for MemoryEngine {
    fn submit(&self, write: WriteBatch, callback: CommitCallback) {
        let mut committer = self.committer.lock().unwrap_or_else(PoisonError::into_inner);
        if committer.closed {
            callback(Err(SubmitError::Poisoned));
            return;
        }
        // A full engine refuses only appends, so that other writes can still free memory.
        let is_full = self.limit.is_some_and(|limit| self.records.total_bytes() >= limit);
        let uses_reserve = matches!(write.ops.first(), Some(Op::UseReserve));
        if is_full && !uses_reserve && write.ops.iter().any(|op| matches!(op, Op::Append(_))) {
            callback(Err(SubmitError::Full));
            return;
        }

        let state = self.state();
        let mut planner = Planner::new(&state, LEASE_OFFSETS, (self.clock)());
        let result = planner.submit(write);
        let plan = planner.finish();
        drop(state);

        if result.is_ok() {
            committer.commits += 1;
            committer.removals = committer.removals.plus(plan.removals);
            self.apply(&plan.steps, committer.commits);
        }
        callback(result);
    }

    fn export(&self, log: LogId, request: &PartRequest) -> Result<LogPart, ReadError> {
        self.query().export(log, request, self.clock_ms())
    }

    fn clock_ms(&self) -> i64 {
        (self.clock)()
    }

    fn pending_bytes(&self) -> u64 {
        0
    }

    fn stats(&self) -> EngineStats {
        let Committer { commits, removals, .. } =
            *self.committer.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = self.state().memory_bytes();
        EngineStats {
            commits,
            removals,
            metrics: vec![memory_metric(bytes)],
            ..EngineStats::default()
        }
    }

    fn index_memory(&self, tenant: u32) -> IndexMemory {
        let index = self.state().index_memory(tenant);
        IndexMemory { other: index.other + self.records.tenant_bytes(tenant), ..index }
    }

    fn stored_bytes(&self) -> std::collections::BTreeMap<u32, crate::engine::StoredBytes> {
        self.state().stored_bytes()
    }

    fn close(&self) {
        self.committer.lock().unwrap_or_else(PoisonError::into_inner).closed = true;
    }

    crate::delegate::state_queries! {
        |self, log|
        state: self.state(),
        query: self.query(),
    }
}

/// Returns the bytes of batches, for an engine whose state has no extents.
pub trait FetchBatch<P> {
    /// Returns the bytes of the batch at a location.
    ///
    /// # Errors
    ///
    /// Returns [`FetchError`] if the batch is not resident or is unreadable.
    fn fetch(&self, location: &P) -> Result<Bytes, FetchError>;
}

/// The batch source of an engine that has an index entry for each batch.
#[derive(Debug)]
pub struct WithoutExtents<S>(pub S);

/// The in-memory engine keeps all batches in the index.
struct InIndex;

impl FetchBatch<Bytes> for InIndex {
    fn fetch(&self, location: &Bytes) -> Result<Bytes, FetchError> {
        Ok(location.clone())
    }
}

/// Returns the error for reading an extent, because such an engine never creates one.
fn no_extent<T>() -> Result<T, FetchError> {
    Err(FetchError::Failed(ReadError::Unreadable("the engine has no data files".into())))
}

impl<P, S: FetchBatch<P>> BatchSource<P> for WithoutExtents<S> {
    fn fetch(&self, _: LogId, found: &LocatedBatch<P>) -> Result<Bytes, FetchError> {
        self.0.fetch(&found.location)
    }

    fn read(
        &self,
        _: &Extent,
        _: Offset,
        _: usize,
        _: WantedPart,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        no_extent()
    }

    fn next(
        &self,
        _: &Extent,
        _: &Filter,
        _: Offset,
        _: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        no_extent()
    }

    fn last(
        &self,
        _: &Extent,
        _: &Filter,
        _: Offset,
        _: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        no_extent()
    }

    fn offsets(
        &self,
        _: &Extent,
        _: &Search<'_>,
        _: &DeletedOffsets,
    ) -> Result<Vec<Offset>, FetchError> {
        no_extent()
    }

    fn count(&self, _: &Extent, _: &Search<'_>, _: &DeletedOffsets) -> Result<u64, FetchError> {
        no_extent()
    }

    fn at_or_after(
        &self,
        _: &Extent,
        _: Offset,
        _: i64,
    ) -> Result<Option<StoredBatch>, FetchError> {
        no_extent()
    }

    fn appended_since(&self, _: &Extent, _: i64) -> Result<Offset, FetchError> {
        no_extent()
    }
}
