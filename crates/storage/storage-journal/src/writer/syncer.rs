//! Runs one fsync at a time on a separate thread while the WAL writer writes the next group.
//!
//! The first background fsync starts the thread, so a lightly loaded writer has none. In inline
//! mode the fsync runs when its result is requested, which gives tests the same order of
//! operations.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::fs::vfs::VfsFile;

/// The result and duration of an fsync.
pub(crate) type SyncResult = (io::Result<()>, Duration);

/// Called on the syncing thread after each sync.
pub(crate) type OnDone = Arc<dyn Fn() + Send + Sync>;

/// Runs background fsyncs for the WAL writer.
pub(crate) struct Syncer {
    slot: Arc<SyncSlot>,
    /// `None` in inline mode.
    on_done: Option<OnDone>,
    thread: Option<thread::JoinHandle<()>>,
}

model::opaque_debug!(Syncer, slot);

#[derive(Debug, Default)]
struct SyncSlot {
    state: Mutex<SlotState>,
    requested: Condvar,
    done: Condvar,
}

#[derive(Debug, Default)]
enum SlotState {
    #[default]
    None,
    Requested(Arc<dyn VfsFile>),
    Running,
    Done(SyncResult),
    Closed,
}

impl Syncer {
    /// Creates a syncer that runs each fsync in [`Self::wait`].
    pub(crate) fn inline() -> Self {
        Self { slot: Arc::default(), on_done: None, thread: None }
    }

    /// Creates a syncer that runs each fsync on its own thread.
    pub(crate) fn threaded(on_done: OnDone) -> Self {
        Self { slot: Arc::default(), on_done: Some(on_done), thread: None }
    }

    /// Starts an fsync. The result of the previous one must have been collected.
    pub(crate) fn start(&mut self, file: Arc<dyn VfsFile>) {
        if self.thread.is_none()
            && let Some(on_done) = &self.on_done
        {
            let slot = self.slot.clone();
            let on_done = on_done.clone();
            let spawned = thread::Builder::new()
                .name("syncer".into())
                .spawn(move || slot.run(on_done.as_ref()));
            match spawned {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => {
                    // Fall back to inline mode.
                    tracing::warn!(%error, "failed to start the fsync thread; syncing on the WAL writer thread");
                    self.on_done = None;
                }
            }
        }

        *self.slot.state() = SlotState::Requested(file);
        self.slot.requested.notify_one();
    }

    /// Returns `true` if [`Self::wait`] would not wait for another thread.
    pub(crate) fn is_done(&self) -> bool {
        self.thread.is_none() || matches!(*self.slot.state(), SlotState::Done(_))
    }

    /// Waits for the fsync that was started and returns its result.
    pub(crate) fn wait(&mut self) -> SyncResult {
        let threaded = self.thread.is_some();
        let mut state = self.slot.state();
        loop {
            match std::mem::take(&mut *state) {
                SlotState::Done(synced) => return synced,
                SlotState::Requested(file) if !threaded => {
                    drop(state);
                    return sync(file.as_ref());
                }
                SlotState::None | SlotState::Closed => {
                    return (Err(io::Error::other("no fsync was in progress")), Duration::ZERO);
                }
                waiting @ (SlotState::Requested(_) | SlotState::Running) => *state = waiting,
            }
            state = self.slot.done.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Syncs a file on the calling thread.
pub(crate) fn sync(file: &dyn VfsFile) -> SyncResult {
    let started = Instant::now();
    let result = file.fdatasync();
    (result, started.elapsed())
}

impl SyncSlot {
    fn state(&self) -> MutexGuard<'_, SlotState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the requested fsyncs until the slot is closed. Neither an fsync nor `on_done` runs
    /// under the lock.
    fn run(&self, on_done: &(dyn Fn() + Send + Sync)) {
        let mut state = self.state();
        loop {
            match std::mem::take(&mut *state) {
                SlotState::Closed => return,
                SlotState::Requested(file) => {
                    *state = SlotState::Running;
                    drop(state);
                    let synced = sync(file.as_ref());
                    drop(file);

                    state = self.state();
                    // The syncer can have been dropped during the fsync.
                    if matches!(*state, SlotState::Closed) {
                        return;
                    }
                    *state = SlotState::Done(synced);
                    self.done.notify_one();

                    drop(state);
                    on_done();
                    state = self.state();
                }
                other @ (SlotState::None | SlotState::Running | SlotState::Done(_)) => {
                    *state = other;
                    state = self.requested.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
            }
        }
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        *self.slot.state() = SlotState::Closed;
        self.slot.requested.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("WAL fsync thread panicked");
        }
    }
}
