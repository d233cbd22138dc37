//! A journal wrapper that commits writes on demand, in any order that the real engine could choose.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use storage::{CommitCallback, Engine, EngineStats, Op, WriteBatch};
use storage_journal::JournalEngine;

/// An engine that holds submitted writes until the test commits them.
#[derive(Debug)]
pub struct SteppedEngine {
    inner: JournalEngine,
    /// Writes are held instead of being committed immediately.
    holds_writes: AtomicBool,
    pending_writes: Mutex<Vec<PendingWrite>>,
}

struct PendingWrite(WriteBatch, CommitCallback);

impl std::fmt::Debug for PendingWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl SteppedEngine {
    pub fn new(inner: JournalEngine) -> Self {
        Self { inner, holds_writes: AtomicBool::new(false), pending_writes: Mutex::default() }
    }

    pub fn hold_writes(&self) {
        self.holds_writes.store(true, Ordering::Relaxed);
    }

    pub fn pending_writes(&self) -> usize {
        self.pending_writes.lock().unwrap().len()
    }

    /// Commits the oldest pending write, or with `overtaking` the newest that can overtake the
    /// rest.
    pub fn commit(&self, overtaking: bool) {
        let mut pending = self.pending_writes.lock().unwrap();
        let may_overtake = |at: &usize| {
            let (earlier, rest) = pending.split_at(*at);
            only_frees(&rest[0].0) && !earlier.iter().any(|other| conflicts(&other.0, &rest[0].0))
        };
        let last = if overtaking { (0..pending.len()).rev().find(may_overtake) } else { None };
        let PendingWrite(write, done) = pending.remove(last.unwrap_or(0));
        drop(pending);
        self.inner.submit(write, done);
    }
}

/// Returns `true` if a write only frees space, which allows it to overtake others.
fn only_frees(write: &WriteBatch) -> bool {
    !write.ops.is_empty()
        && write.ops.iter().all(|op| matches!(op, Op::Cursor { .. } | Op::Remove { .. }))
}

/// Returns `true` if two writes change the same cursor or row.
fn conflicts(one: &WriteBatch, other: &WriteBatch) -> bool {
    let conflict_key = |op: &Op| match op {
        Op::Cursor { name, log, .. } => Some(("cursor", name.clone(), log.0)),
        Op::Put { table, key, .. } | Op::Remove { table, key } => Some((*table, key.clone(), 0)),
        _ => None,
    };
    one.ops
        .iter()
        .filter_map(conflict_key)
        .any(|a| other.ops.iter().filter_map(conflict_key).any(|b| a == b))
}

impl Engine for SteppedEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        if self.holds_writes.load(Ordering::Relaxed) {
            self.pending_writes.lock().unwrap().push(PendingWrite(write, done));
        } else {
            self.inner.submit(write, done);
        }
    }

    delegate_reads!();

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }

    fn close(&self) {
        self.inner.close();
    }
}
