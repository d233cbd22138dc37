//! A storage engine for tests that injects faults, holds writes and runs a hook during a read.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use storage::memory::MemoryEngine;
use storage::{
    CommitCallback, Engine, EngineStats, Health, LogId, Offset, Op, ReadError, ReadLimits,
    StoredBatch, SubmitError, WriteBatch, WriteMode,
};

use crate::harness::memory;

/// The Raft index that a [`FaultyEngine`] reports.
pub const APPLIED_INDEX: u64 = 7;

/// An in-memory engine with injectable faults.
#[derive(Debug, Default)]
pub struct FaultyEngine {
    inner: MemoryEngine,
    full: AtomicBool,
    poisoned: AtomicBool,
    /// Writes fail as if the write queue were full.
    busy: AtomicBool,
    /// Writes are held until the test releases them.
    holds_writes: AtomicBool,
    pending_writes: Mutex<VecDeque<PendingWrite>>,
    /// The appends that wait as if for their upload, or `None` while none has to.
    staged_writes: Mutex<Option<Vec<PendingWrite>>>,
    read_hook: Mutex<Option<ReadHook>>,
    /// The number of batches read.
    batches_read: AtomicUsize,
    /// The number of barriers that would end the waits for the bucket.
    ended_waits: AtomicUsize,
}

/// A closure that runs after a read of the log has taken its snapshot and before it returns.
struct ReadHook(LogId, Box<dyn FnOnce() + Send>);

impl std::fmt::Debug for ReadHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Meanwhile")
    }
}

struct PendingWrite(WriteBatch, CommitCallback);

impl std::fmt::Debug for PendingWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl FaultyEngine {
    pub fn new() -> Self {
        Self { inner: memory(), ..Self::default() }
    }

    pub fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::Relaxed);
    }

    pub fn set_busy(&self, busy: bool) {
        self.busy.store(busy, Ordering::Relaxed);
    }

    pub fn poison(&self) {
        self.poisoned.store(true, Ordering::Relaxed);
    }

    pub fn hold_writes(&self, hold: bool) {
        self.holds_writes.store(hold, Ordering::Relaxed);
    }

    /// Lets the appends to bucket streams wait until a durable barrier or [`Self::end_staging`]. All
    /// other writes overtake them.
    pub fn begin_staging(&self) {
        *self.staged_writes.lock().unwrap() = Some(Vec::new());
    }

    /// Completes the appends that wait for the bucket, and lets no later one wait.
    pub fn end_staging(&self) {
        let waiting = self.staged_writes.lock().unwrap().take();
        for PendingWrite(write, done) in waiting.unwrap_or_default() {
            self.finish(write, done);
        }
    }

    fn appends_to_bucket_stream(&self, op: &Op) -> bool {
        let Op::Append(append) = op else { return false };
        self.inner.retention(append.log).is_some_and(|policy| policy.bucket_stream.is_some())
    }

    /// Runs `hook` during the next read of this log.
    pub fn on_next_read(&self, log: LogId, hook: impl FnOnce() + Send + 'static) {
        *self.read_hook.lock().unwrap() = Some(ReadHook(log, Box::new(hook)));
    }

    /// Returns the number of batches read since the last call.
    pub fn take_batches_read(&self) -> usize {
        self.batches_read.swap(0, Ordering::Relaxed)
    }

    /// Returns the number of barriers since the last call that would end the waits for the bucket.
    pub fn take_ended_waits(&self) -> usize {
        self.ended_waits.swap(0, Ordering::Relaxed)
    }

    /// Returns the number of held writes.
    pub fn pending_writes(&self) -> usize {
        self.pending_writes.lock().unwrap().len()
    }

    /// Completes the oldest held write.
    pub fn release_one(&self) {
        let first = self.pending_writes.lock().unwrap().pop_front();
        let PendingWrite(write, done) = first.expect("a write is held");
        self.finish(write, done);
    }

    /// Commits the oldest held write but reports an unknown outcome, as a deposed leader can.
    pub fn release_one_in_doubt(&self) {
        let first = self.pending_writes.lock().unwrap().pop_front();
        let PendingWrite(write, done) = first.expect("a write is held");
        self.finish(write, Box::new(move |_| done(Err(SubmitError::InDoubt))));
    }

    /// Completes all held writes.
    pub fn release_all(&self) {
        let waiting = std::mem::take(&mut *self.pending_writes.lock().unwrap());
        for PendingWrite(write, done) in waiting {
            self.finish(write, done);
        }
    }

    /// Returns `true` for operations that a real engine accepts on a full disk, using its reserve.
    fn only_frees(op: &Op) -> bool {
        matches!(
            op,
            Op::Trim { .. }
                | Op::Delete { .. }
                | Op::Unpin { .. }
                | Op::SetSizes { .. }
                | Op::CountSubjects { .. }
                | Op::ExpireProducers { .. }
                | Op::NoteSkipped { .. }
                | Op::Import { .. }
                | Op::Staged(_)
                | Op::CountRemovals(_)
                | Op::Cursor { .. }
                | Op::Remove { .. }
                | Op::Settle { .. }
                | Op::UpdateRefs { .. }
                | Op::DropLog(_)
                | Op::SetRetention { .. }
        )
    }

    fn hold_or_finish(&self, write: WriteBatch, done: CommitCallback) {
        if self.holds_writes.load(Ordering::Relaxed) {
            self.pending_writes.lock().unwrap().push_back(PendingWrite(write, done));
        } else {
            self.finish(write, done);
        }
    }

    fn finish(&self, write: WriteBatch, done: CommitCallback) {
        if self.poisoned.load(Ordering::Relaxed) {
            done(Err(SubmitError::Poisoned));
        } else if self.busy.load(Ordering::Relaxed) {
            done(Err(SubmitError::Busy));
        } else if self.full.load(Ordering::Relaxed)
            && !matches!(write.ops.first(), Some(Op::UseReserve))
            && !write.ops.iter().all(Self::only_frees)
        {
            done(Err(SubmitError::Full));
        } else {
            self.inner.submit(write, done);
        }
    }
}

impl Engine for FaultyEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        if write.ops.is_empty() && write.mode == WriteMode::Durable {
            self.ended_waits.fetch_add(1, Ordering::Relaxed);
            self.end_staging();
        }

        if let Some(waiting) = &mut *self.staged_writes.lock().unwrap()
            && write.ops.iter().any(|op| self.appends_to_bucket_stream(op))
        {
            return waiting.push(PendingWrite(write, done));
        }
        self.hold_or_finish(write, done);
    }

    fn sync_queued(&self, done: CommitCallback) {
        self.hold_or_finish(WriteBatch { ops: Vec::new(), mode: WriteMode::Durable }, done);
    }

    fn read(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let read = self.inner.read(log, from, limits);
        self.batches_read.fetch_add(read.as_ref().map_or(0, Vec::len), Ordering::Relaxed);
        let is_for_log = |hook: &mut ReadHook| hook.0 == log;
        let hook = self.read_hook.lock().unwrap().take_if(is_for_log);
        if let Some(ReadHook(_, hook)) = hook {
            hook();
        }
        read
    }

    delegate_lookups!();

    fn applied_index(&self) -> Option<u64> {
        Some(APPLIED_INDEX)
    }

    fn export(
        &self,
        log: LogId,
        request: &storage::PartRequest,
    ) -> Result<storage::LogPart, ReadError> {
        self.inner.export(log, request)
    }

    fn stats(&self) -> EngineStats {
        let health =
            match (self.poisoned.load(Ordering::Relaxed), self.full.load(Ordering::Relaxed)) {
                (true, _) => Health::Poisoned,
                (false, true) => Health::Full,
                (false, false) => Health::Good,
            };
        EngineStats { health, ..self.inner.stats() }
    }

    fn close(&self) {
        self.inner.close();
    }
}
