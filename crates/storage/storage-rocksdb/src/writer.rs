//! The write queue, and the thread that commits groups and writes checkpoints.
//!
//! A group is one `WriteBatch` of RocksDB. It is applied to the state after it is as durable as its
//! writes require. A checkpoint replaces the groups with the rows that they have changed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{
    Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
};
use std::time::{Duration, Instant};

use bytes::BufMut;
use storage::memory::WithoutExtents;
use storage::state::State;
use storage::state::planner::{Plan, PlanStep, Planner};
use storage::state::query::Query;
use storage::{CommitCallback, Op, SubmitError, WriteBatch, WriteMode};
use storage_journal::Options;
use storage_journal::parts::{self, EngineClock, LEASE_OFFSETS, WriteCost};

use crate::database::{
    BatchLocation, Database, Garbage, StepKind, VERSION, batch_key, prefix, prefixed,
};

/// The size of the queued writes at which a group is closed, in bytes.
const GROUP_BYTES: usize = 1 << 20;
/// The longest time between a group and the checkpoint that replaces it.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which an idle engine stores its clocks.
const CLOCK_INTERVAL: Duration = Duration::from_secs(3600);

/// The time at which a write is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fsync {
    Now,
    /// The write is synced within the sync interval.
    Deferred,
}

/// The state that the engine shares with its writer.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) database: WithoutExtents<Database>,
    pub(crate) state: RwLock<State<BatchLocation>>,
    pub(crate) clock: EngineClock,
    pub(crate) queue: WriteQueue,
    pub(crate) counters: Counters,
}

impl Shared {
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State<BatchLocation>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn query(&self) -> Query<'_, BatchLocation, WithoutExtents<Database>> {
        Query { state: &self.state, source: &self.database }
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State<BatchLocation>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The values behind [`storage::EngineStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) commits: AtomicU64,
    pub(crate) removals: storage::RemovalCounters,
    pub(crate) syncs: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
    pub(crate) disk_bytes: AtomicU64,
    pub(crate) is_poisoned: AtomicBool,
}

/// The writes that wait for the writer.
#[derive(Default)]
pub(crate) struct WriteQueue {
    waiting: Mutex<QueuedWrites>,
    changed: Condvar,
    /// The size of the waiting writes. It changes only under the lock.
    pub(crate) bytes: AtomicU64,
}

struct QueuedWrite {
    write: WriteBatch,
    done: CommitCallback,
    bytes: usize,
}

#[derive(Default)]
struct QueuedWrites {
    writes: VecDeque<QueuedWrite>,
    is_closed: bool,
}

impl WriteQueue {
    fn lock(&self) -> MutexGuard<'_, QueuedWrites> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a write. Above `max_bytes`, only writes that free space are accepted, up to twice that.
    pub(crate) fn submit(&self, write: WriteBatch, done: CommitCallback, max_bytes: usize) {
        let cost = WriteCost::of(&write);
        let limit = max_bytes as u64 * if cost.is_control { 2 } else { 1 };
        let mut waiting = self.lock();
        if waiting.is_closed || self.bytes.load(Ordering::Relaxed) > limit {
            let error = if waiting.is_closed { SubmitError::Poisoned } else { SubmitError::Busy };
            drop(waiting);
            done(Err(error));
            return;
        }

        self.bytes.fetch_add(cost.bytes as u64, Ordering::Relaxed);
        waiting.writes.push_back(QueuedWrite { write, done, bytes: cost.bytes });
        self.changed.notify_one();
    }

    pub(crate) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for the next group, which is empty after a timeout. Returns `None` if the queue is
    /// closed and empty.
    fn next_group(&self, timeout: Duration) -> Option<Vec<(WriteBatch, CommitCallback)>> {
        let is_idle = |waiting: &mut QueuedWrites| waiting.writes.is_empty() && !waiting.is_closed;
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, is_idle);
        let (mut waiting, _) = waited.unwrap_or_else(PoisonError::into_inner);

        let mut group = Vec::new();
        let mut total = 0;
        while total < GROUP_BYTES
            && let Some(QueuedWrite { write, done, bytes }) = waiting.writes.pop_front()
        {
            group.push((write, done));
            total += bytes;
        }
        self.bytes.fetch_sub(total as u64, Ordering::Relaxed);

        if group.is_empty() && waiting.is_closed { None } else { Some(group) }
    }
}

model::opaque_debug!(WriteQueue, bytes);

/// Commits the queued writes.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    garbage: Garbage,
    options: Options,
    checkpoint_lsn: u64,
    checkpointed_at: Instant,
    /// The time by which the groups that are not synced must be.
    sync_due: Option<Instant>,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        garbage: Garbage,
        options: Options,
        checkpoint_lsn: u64,
    ) -> Self {
        Self {
            shared,
            garbage,
            options,
            checkpoint_lsn,
            checkpointed_at: Instant::now(),
            sync_due: None,
        }
    }

    /// Runs until the queue is closed.
    pub(crate) fn run(mut self) {
        let shared = self.shared.clone();
        while let Some(group) = shared.queue.next_group(self.timeout()) {
            if self.is_poisoned() {
                for (_, done) in group {
                    done(Err(SubmitError::Poisoned));
                }
            } else if let Err(error) = self.commit(group).and_then(|()| self.maintain()) {
                self.poison(&error);
            }
        }

        // A clean shutdown ends the offset leases, so that the next start skips no offsets.
        if !self.is_poisoned() {
            let steps = shared.state().end_leases().into_iter().map(PlanStep::Mutation).collect();
            let ended = self.store(&Plan { steps, ..Plan::default() });
            if let Err(error) = ended.and_then(|()| self.checkpoint(Fsync::Now)) {
                self.poison(&error);
            }
        }
    }

    fn is_poisoned(&self) -> bool {
        self.shared.counters.is_poisoned.load(Ordering::Relaxed)
    }

    fn poison(&mut self, error: &rocksdb::Error) {
        tracing::error!(
            "failed to write to RocksDB: {error}; storage is read-only until the cause is removed \
             and the server is restarted"
        );
        self.sync_due = None;
        self.shared.counters.is_poisoned.store(true, Ordering::Relaxed);
    }

    fn timeout(&self) -> Duration {
        let until_sync = self.sync_due.map(|due| due.saturating_duration_since(Instant::now()));
        until_sync.unwrap_or(CHECKPOINT_INTERVAL)
    }

    /// Plans and stores a group of writes, and calls their callbacks.
    fn commit(&mut self, group: Vec<(WriteBatch, CommitCallback)>) -> Result<(), rocksdb::Error> {
        if group.is_empty() {
            return Ok(());
        }

        let state = self.shared.state();
        let mut planner = Planner::new(&state, LEASE_OFFSETS, self.shared.clock.now().engine_ms)
            .with_epochs(self.options.epoch_seed);
        planner.expect(group.iter().map(|(write, _)| write));

        let mut results = Vec::with_capacity(group.len());
        let mut reveals_state = false;
        for (write, done) in group {
            let is_append = |op: &Op| matches!(op, Op::Append(_));
            let is_durable_or_append =
                write.mode == WriteMode::Durable || write.ops.iter().any(is_append);
            let result = planner.submit(write);
            // A rejection tells the client about the state that caused it. Sync the group, so that
            // a power failure cannot undo that state after the reply.
            reveals_state |= is_durable_or_append && result.is_err();
            results.push((done, result));
        }
        let mut plan = planner.finish();
        drop(state);
        plan.sync |= reveals_state;

        let stored = self.store(&plan);
        for (done, result) in results {
            done(if stored.is_ok() { result } else { Err(SubmitError::InDoubt) });
        }
        stored
    }

    /// Writes a plan as the next group, and applies it.
    fn store(&mut self, plan: &Plan) -> Result<(), rocksdb::Error> {
        let lsn = self.shared.state().applied() + 1;
        let mut db_write = rocksdb::WriteBatch::default();
        let mut encoded_steps = Vec::new();
        let mut locations = Vec::new();
        for step in &plan.steps {
            match step {
                PlanStep::Mutation(mutation) => {
                    put_step(&mut encoded_steps, StepKind::Mutation, |out| {
                        parts::encode_mutation(out, mutation)
                    });
                }
                PlanStep::Batch { meta, payload, volatile: true } => {
                    let bytes = payload.to_bytes(meta.base);
                    let bytes = self.shared.state().charge_volatile(meta.log, &bytes);
                    locations.push(BatchLocation::Memory(bytes));
                }
                PlanStep::Batch { meta, payload, volatile: false } => {
                    let key = batch_key(meta.log, meta.base);
                    let bytes = payload.to_bytes(meta.base);
                    let entry = put_step(&mut encoded_steps, StepKind::Batch, |out| {
                        out.put_u64(lsn);
                        out.put_i64(meta.appended_ms);
                        out.put_u64(bytes.len() as u64);
                        parts::encode_batch_meta(out, meta);
                    });
                    db_write.put(prefixed(prefix::INDEX, &key), entry);
                    db_write.put_cf(self.shared.database.0.batches(), key, &bytes);
                    locations.push(BatchLocation::stored(key, bytes.len() as u64, &self.garbage));
                }
            }
        }

        if !encoded_steps.is_empty() {
            db_write.put(prefixed(prefix::GROUP, &lsn.to_be_bytes()), &encoded_steps);
            self.write(db_write, if plan.sync { Fsync::Now } else { Fsync::Deferred })?;
        } else if plan.sync && self.sync_due.is_some() {
            // The plan stores nothing. Sync anyway, because its results can depend on earlier
            // groups that are not synced yet.
            self.write(db_write, Fsync::Now)?;
        }
        self.shared.counters.commits.fetch_add(1, Ordering::Relaxed);
        self.shared.counters.removals.add(plan.removals);

        self.apply(plan, locations, lsn);
        Ok(())
    }

    /// Applies the group `lsn` to the state. `locations` has one entry per batch.
    fn apply(&self, plan: &Plan, locations: Vec<BatchLocation>, lsn: u64) {
        let mut state = self.shared.state_mut();
        state.begin(lsn);

        let mut locations = locations.into_iter();
        for step in &plan.steps {
            match step {
                PlanStep::Mutation(mutation) => state.apply(mutation),
                PlanStep::Batch { meta, .. } => {
                    state.apply_batch(meta, locations.next().expect("each batch has a location"));
                }
            }
        }
    }

    /// Writes a batch together with the header.
    fn write(
        &mut self,
        mut batch: rocksdb::WriteBatch,
        fsync: Fsync,
    ) -> Result<(), rocksdb::Error> {
        let clocks = self.shared.clock.now();
        let counters = &self.shared.counters;
        let mut header = vec![VERSION];
        header.put_u64(self.checkpoint_lsn);
        header.put_i64(clocks.engine_ms);
        header.put_i64(clocks.wall_ms);
        batch.put([prefix::HEADER], header);

        counters.written_bytes.fetch_add(batch.size_in_bytes() as u64, Ordering::Relaxed);
        self.shared.database.0.write(batch, fsync == Fsync::Now)?;

        if fsync == Fsync::Now {
            counters.syncs.fetch_add(1, Ordering::Relaxed);
            self.sync_due = None;
        } else if self.sync_due.is_none() {
            self.sync_due = Some(Instant::now() + self.options.sync_interval);
        }
        Ok(())
    }

    /// Frees subjects, writes a checkpoint or syncs, if any of them is due.
    fn maintain(&mut self) -> Result<(), rocksdb::Error> {
        let unresolved = self.shared.state_mut().take_unresolved_log();
        if let Some(log) = unresolved {
            self.shared.query().resolve_subjects(log).expect("a log without extents needs no read");
        }

        let state = self.shared.state();
        let is_changed = state.applied() > self.checkpoint_lsn;
        let has_many_rows = state.changed_rows() >= self.options.checkpoint_rows;
        drop(state);
        let interval = if is_changed { CHECKPOINT_INTERVAL } else { CLOCK_INTERVAL };
        if has_many_rows || self.checkpointed_at.elapsed() >= interval {
            self.checkpoint(Fsync::Deferred)?;
        }

        if self.sync_due.is_some_and(|due| due <= Instant::now()) {
            self.write(rocksdb::WriteBatch::default(), Fsync::Now)?;
        }
        Ok(())
    }

    /// Atomically replaces the groups with the changed rows, and deletes the freed batches.
    pub(crate) fn checkpoint(&mut self, fsync: Fsync) -> Result<(), rocksdb::Error> {
        let mut state = self.shared.state_mut();
        let lsn = state.applied();
        let rows = state.take_rows();
        drop(state);

        let mut batch = rocksdb::WriteBatch::default();
        for (key, value) in rows {
            let key = prefixed(prefix::ROW, &parts::encode_row_key(&key));
            match value {
                Some(value) => batch.put(key, parts::encode_row_value(&value)),
                None => batch.delete(key),
            }
        }
        for group in self.checkpoint_lsn + 1..=lsn {
            batch.delete(prefixed(prefix::GROUP, &group.to_be_bytes()));
        }

        let freed =
            std::mem::take(&mut *self.garbage.lock().unwrap_or_else(PoisonError::into_inner));
        for key in freed {
            batch.delete(prefixed(prefix::INDEX, &key));
            batch.delete_cf(self.shared.database.0.batches(), key);
        }

        // Set the LSN first, because `write` stores it in the header.
        self.checkpoint_lsn = lsn;
        self.checkpointed_at = Instant::now();
        self.write(batch, fsync)?;

        let disk_bytes = self.shared.database.0.disk_bytes();
        self.shared.counters.disk_bytes.store(disk_bytes, Ordering::Relaxed);
        Ok(())
    }
}

/// Appends a step to a group, and returns its content.
fn put_step(group: &mut Vec<u8>, kind: StepKind, encode: impl FnOnce(&mut Vec<u8>)) -> &[u8] {
    // The length is filled in after the encoding.
    group.extend_from_slice(&[kind as u8, 0, 0, 0, 0]);
    let start = group.len();
    encode(group);
    let length = u32::try_from(group.len() - start).expect("a write is at most 524 MiB");
    group[start - 4..start].copy_from_slice(&length.to_be_bytes());
    &group[start..]
}
