//! One staged object on the node that uploads it. The workers that have batches in it share it.
//!
//! ```text
//!  Collecting --> Uploading --> Stored
//!       |             '-------> Failed
//!       '--- not started before the deadline
//! ```

use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;

use super::store::{UploadOptions, UploadStore, WakeWorker, lock};

/// The result of [`StagedObject::poll`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Another poll is needed at this time, or when the worker is woken.
    Waiting(Instant),
    /// The leader can download the object.
    Stored {
        length: u32,
        /// The number of workers that have batches in it.
        workers: u32,
        /// The time until which they wait for that download.
        deadline: Instant,
    },
    Failed(String),
}

#[derive(Debug)]
enum Phase {
    Collecting(Vec<Bytes>),
    Uploading,
    Stored,
    Failed(String),
}

struct State {
    phase: Phase,
    /// The time at which the upload starts. The deadline counts from it.
    due_at: Instant,
    length: u32,
    workers: Vec<WakeWorker>,
    /// A leader has been sent a place in the object, so a placeholder can name it.
    is_referenced: bool,
}

/// An object under a name of a lease.
pub(crate) struct StagedObject {
    pub(crate) id: u64,
    name: String,
    store: Arc<dyn UploadStore>,
    options: UploadOptions,
    state: Mutex<State>,
}

model::opaque_debug!(StagedObject, id);

impl StagedObject {
    /// Creates an empty object, whose upload starts with the first poll from `due_at` on.
    pub(super) fn new(
        id: u64,
        name: String,
        store: Arc<dyn UploadStore>,
        options: UploadOptions,
        due_at: Instant,
    ) -> Arc<Self> {
        let phase = Phase::Collecting(Vec::new());
        let state = State { phase, due_at, length: 0, workers: Vec::new(), is_referenced: false };
        Arc::new(Self { id, name, store, options, state: Mutex::new(state) })
    }

    /// Adds a batch, and returns its position. Returns `None` if the object takes no more. `worker`
    /// is woken at the end of the upload.
    pub(super) fn add(
        &self,
        now: Instant,
        batch: &Bytes,
        worker: Option<&WakeWorker>,
    ) -> Option<u32> {
        let state = &mut *lock(&self.state);
        let Phase::Collecting(batches) = &mut state.phase else { return None };
        let position = state.length;
        if position as usize >= self.options.object_bytes {
            return None;
        }

        state.length = position.checked_add(u32::try_from(batch.len()).ok()?)?;
        batches.push(batch.clone());
        if state.length as usize >= self.options.object_bytes {
            state.due_at = state.due_at.min(now);
        }

        if let Some(worker) = worker
            && !state.workers.iter().any(|known| Arc::ptr_eq(known, worker))
        {
            state.workers.push(worker.clone());
        }
        Some(position)
    }

    /// Starts the upload if it is due, and returns the state of the object.
    pub(crate) fn poll(self: &Arc<Self>, now: Instant) -> Progress {
        let mut state = lock(&self.state);
        let deadline = state.due_at + self.options.timeout;
        // This also keeps a process that was paused from uploading after the end of its lease.
        if now >= deadline {
            return Progress::Failed(format!("it has taken more than {:?}", self.options.timeout));
        }

        let State { phase, due_at, length, workers, .. } = &mut *state;
        let batches = match phase {
            Phase::Collecting(_) if now < *due_at => return Progress::Waiting(*due_at),
            Phase::Collecting(batches) => std::mem::take(batches),
            Phase::Uploading => return Progress::Waiting(deadline),
            Phase::Stored => {
                let workers = workers.len() as u32;
                return Progress::Stored { length: *length, workers, deadline };
            }
            Phase::Failed(error) => return Progress::Failed(error.clone()),
        };
        *phase = Phase::Uploading;
        drop(state);

        // The callback keeps the object alive, so that its deletion cannot precede a late upload.
        let object = self.clone();
        self.store.put(&self.name, batches, Box::new(move |result| object.on_uploaded(result)));
        Progress::Waiting(deadline)
    }

    fn on_uploaded(&self, result: Result<(), String>) {
        let mut state = lock(&self.state);
        state.phase = result.map_or_else(Phase::Failed, |()| Phase::Stored);
        let workers = state.workers.clone();
        drop(state);
        workers.iter().for_each(|wake| wake());
    }

    /// Leaves the deletion of the object to the leader. Call it before a place in it is sent.
    pub(crate) fn mark_referenced(&self) {
        let mut state = lock(&self.state);
        assert!(matches!(state.phase, Phase::Stored), "only a stored object is referenced");
        state.is_referenced = true;
    }
}

impl Drop for StagedObject {
    /// Deletes an object that no placeholder can name. The leader does so too, but it may have done so
    /// before a late upload, and its successor may have searched for orphans before that.
    fn drop(&mut self) {
        let state = lock(&self.state);
        // Even a failed upload can have taken effect.
        let may_exist = !matches!(state.phase, Phase::Collecting(_));
        if may_exist && !state.is_referenced {
            self.store.delete(&self.name);
        }
    }
}
