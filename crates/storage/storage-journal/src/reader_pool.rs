//! The threads that run blocking reads for callers that must not wait for the disk (ADR 46).
//!
//! Threads start on demand and end when they are idle, so a server that reads only from memory has
//! none. The queue has no limit of its own, because each caller limits its tasks. A thread that
//! waits for the object store or for memory leaves the pool, so that it does not delay other reads.
//!
//! A task wakes the thread that became idle last. If the threads took turns, a light load would keep
//! all threads of the largest burst alive, each with several MiB in its allocator heap.

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use storage::{LoadTask, Metric, ReaderThread};

/// The maximum number of threads.
const THREADS_MAX: usize = 16;
/// The time after which a thread without work ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A queue of tasks, and the threads that run them in the order of their arrival.
#[derive(smart_default::SmartDefault)]
pub(crate) struct ReaderPool {
    state: Mutex<PoolState>,
    #[default(IDLE_TIMEOUT)]
    idle_timeout: Duration,
}

#[derive(Default)]
struct PoolState {
    tasks: VecDeque<LoadTask>,
    threads: usize,
    /// The threads that are waiting for a task.
    idle: usize,
    /// The condition variables of the idle threads that no task has woken yet, the newest last.
    sleeping: Vec<Arc<Condvar>>,
    /// The number of tasks since startup.
    submitted: u64,
}

impl ReaderPool {
    /// Queues a task. If no thread exists and none can be started, the caller runs the task.
    pub(crate) fn submit(self: &Arc<Self>, task: LoadTask) {
        let mut state = self.lock();
        state.submitted += 1;

        let has_free_thread = state.idle > state.tasks.len();
        if !has_free_thread && state.threads < THREADS_MAX {
            let pool = self.clone();
            match thread::Builder::new().name("reader".into()).spawn(move || pool.run()) {
                Ok(_) => state.threads += 1,
                Err(error) if state.threads == 0 => {
                    drop(state);
                    tracing::warn!(
                        "failed to start a reader thread, so a read blocks other clients: \
                         {error}; raise the limit on threads"
                    );
                    storage::allow_blocking(task);
                    return;
                }
                // One of the existing threads runs the task later.
                Err(_) => {}
            }
        }

        state.tasks.push_back(task);
        let newest = state.sleeping.pop();
        drop(state);
        if let Some(wakeup) = newest {
            wakeup.notify_one();
        }
    }

    /// Returns the metrics of the pool.
    pub(crate) fn metrics(&self) -> [Metric; 2] {
        let state = self.lock();
        [
            Metric {
                name: "reader_threads",
                help: "Number of threads that read data that is not in memory.",
                value: state.threads as f64,
            },
            Metric {
                name: "reader_tasks_total",
                help: "Reads that were passed to a reader thread.",
                value: state.submitted as f64,
            },
        ]
    }

    /// Runs tasks until the thread has been idle for too long, or the pool has no place for it.
    fn run(self: &Arc<Self>) {
        let has_left = Rc::new(Cell::new(false));
        let wakeup = Arc::new(Condvar::new());
        while let Some(task) = self.next_task(&wakeup) {
            // If the task starts to wait for the object store or for memory, this thread leaves the
            // pool, so that another thread can take its place.
            let pool = self.clone();
            let has_left_in_task = has_left.clone();
            let leave_pool = move || {
                if !has_left_in_task.get() {
                    has_left_in_task.set(pool.clone().leave());
                }
            };
            let thread =
                ReaderThread { now: Instant::now, leave_pool: Rc::new(leave_pool.clone()) };
            let task = || thread.run(|| storage::on_remote_wait(leave_pool, task));
            // The requester would wait forever, so a panic ends the process, as on an I/O worker.
            if catch_unwind(AssertUnwindSafe(task)).is_err() {
                tracing::error!("reader thread panicked; aborting the server");
                std::process::abort();
            }

            // A thread that has left the pool to wait joins it again.
            if has_left.take() {
                let mut state = self.lock();
                if state.threads >= THREADS_MAX {
                    return;
                }
                state.threads += 1;
            }
        }
    }

    /// Stops counting the current thread, and replaces it if tasks are waiting. Returns `false` if
    /// no replacement can be started.
    fn leave(self: Arc<Self>) -> bool {
        let mut state = self.lock();
        if state.tasks.len() <= state.idle {
            state.threads -= 1;
            return true;
        }
        let pool = self.clone();
        thread::Builder::new().name("reader".into()).spawn(move || pool.run()).is_ok()
    }

    /// Waits for a task. Returns `None` if the thread must end.
    fn next_task(&self, wakeup: &Arc<Condvar>) -> Option<LoadTask> {
        let mut state = self.lock();
        state.idle += 1;
        while state.tasks.is_empty() {
            state.sleeping.push(wakeup.clone());
            let waited = wakeup.wait_timeout(state, self.idle_timeout);
            let (guard, wait) = waited.unwrap_or_else(PoisonError::into_inner);
            state = guard;
            state.sleeping.retain(|other| !Arc::ptr_eq(other, wakeup));
            if wait.timed_out() {
                break;
            }
        }

        state.idle -= 1;
        let task = state.tasks.pop_front();
        if task.is_none() {
            debug_assert!(state.threads > 0, "a thread that waits for a task is counted");
            state.threads -= 1;
        }
        task
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

model::opaque_debug!(ReaderPool);

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, RwLock, mpsc};

    use super::*;

    fn wait_until(pool: &ReaderPool, what: &str, condition: impl Fn(&PoolState) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !condition(&pool.lock()) {
            assert!(Instant::now() < deadline, "timed out waiting until {what}");
            thread::yield_now();
        }
    }

    #[test]
    fn reader_threads_start_on_demand_up_to_the_limit_and_end_when_idle() {
        let pool = Arc::new(ReaderPool {
            idle_timeout: Duration::from_millis(1),
            ..ReaderPool::default()
        });
        assert_eq!(pool.lock().threads, 0);
        let disk = Arc::new(RwLock::new(()));
        let stalled = disk.write().unwrap();
        let (started, starts) = mpsc::channel();
        for _ in 0..2 * THREADS_MAX {
            let disk = disk.clone();
            let started = started.clone();
            pool.submit(Box::new(move || {
                started.send(()).unwrap();
                drop(disk.read());
            }));
        }
        assert_eq!(starts.iter().take(THREADS_MAX).count(), THREADS_MAX);
        assert_eq!(pool.lock().tasks.len(), THREADS_MAX);
        drop((stalled, started));
        assert_eq!(starts.iter().count(), THREADS_MAX);
        wait_until(&pool, "the idle threads have ended", |state| state.threads == 0);
    }

    #[test]
    fn light_load_after_a_burst_runs_on_one_thread_so_that_the_others_can_end() {
        const BURST: usize = 4;
        let pool = Arc::new(ReaderPool {
            idle_timeout: Duration::from_secs(600),
            ..ReaderPool::default()
        });
        let all_started = Arc::new(Barrier::new(BURST));
        for _ in 0..BURST {
            let all_started = all_started.clone();
            pool.submit(Box::new(move || {
                all_started.wait();
            }));
        }
        let mut used = Vec::new();
        for _ in 0..2 * BURST {
            wait_until(&pool, "all threads are idle", |state| state.idle == BURST);
            let (sender, receiver) = mpsc::channel();
            pool.submit(Box::new(move || sender.send(thread::current().id()).unwrap()));
            used.push(receiver.recv().unwrap());
        }
        used.dedup();
        assert_eq!(used.len(), 1);
    }
}
