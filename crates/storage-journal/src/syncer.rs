//! Syncs beside the lane: one at a time, on a thread of its own, while the next group is written.
//!
//! The thread is started by the first sync that is handed over; a lane that is never busy has
//! none. Without a thread the sync is done when its result is asked for: the same order of
//! operations, for tests.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::vfs::VfsFile;

/// What a sync has returned, and how long it took.
pub(crate) type SyncResult = (io::Result<()>, Duration);

/// Called on the syncing thread after each sync.
pub(crate) type OnDone = Arc<dyn Fn() + Send + Sync>;

/// See the module's text.
pub(crate) struct Syncer {
    slot: Arc<SyncSlot>,
    /// None: syncs are done by whoever waits for them.
    on_done: Option<OnDone>,
    thread: Option<thread::JoinHandle<()>>,
}

impl std::fmt::Debug for Syncer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Syncer").field("desk", &self.slot).finish_non_exhaustive()
    }
}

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
    /// Syncs are done by whoever waits for them.
    pub(crate) fn inline() -> Self {
        Self { slot: Arc::default(), on_done: None, thread: None }
    }

    /// Syncs are done by a thread.
    pub(crate) fn threaded(on_done: OnDone) -> Self {
        Self { slot: Arc::default(), on_done: Some(on_done), thread: None }
    }

    /// Starts a sync; the one before it must have been waited for.
    pub(crate) fn start(&mut self, file: Arc<dyn VfsFile>) {
        if self.thread.is_none()
            && let Some(on_done) = &self.on_done
        {
            let (slot, on_done) = (self.slot.clone(), on_done.clone());
            let spawned = thread::Builder::new()
                .name("syncer".into())
                .spawn(move || slot.run(on_done.as_ref()));
            match spawned {
                Ok(thread) => self.thread = Some(thread),
                Err(error) => {
                    // From now on as without a thread.
                    tracing::warn!(%error, "the syncing thread cannot be started");
                    self.on_done = None;
                }
            }
        }
        *self.slot.state() = SlotState::Requested(file);
        self.slot.requested.notify_one();
    }

    /// The result of the sync that was started; waits for it.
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
                    return (Err(io::Error::other("the sync was lost")), Duration::ZERO);
                }
                waiting @ (SlotState::Requested(_) | SlotState::Running) => *state = waiting,
            }
            state = self.slot.done.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Syncs a file here and now.
pub(crate) fn sync(file: &dyn VfsFile) -> SyncResult {
    let started = Instant::now();
    let result = file.fdatasync();
    (result, started.elapsed())
}

impl SyncSlot {
    fn state(&self) -> MutexGuard<'_, SlotState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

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
            tracing::error!("the syncing thread has panicked");
        }
    }
}
