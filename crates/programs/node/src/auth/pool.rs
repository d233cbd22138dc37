//! A thread pool with a bounded FIFO queue. It has threads only while it has work.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The time after which an idle thread exits.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// A bounded queue and its threads.
pub(super) struct ThreadPool<J> {
    name: &'static str,
    threads_max: usize,
    capacity: usize,
    shared: Arc<Shared<J>>,
}

struct Shared<J> {
    queue: Mutex<Queue<J>>,
    has_job: Condvar,
    work: Box<dyn Fn(J) + Send + Sync>,
}

struct Queue<J> {
    jobs: VecDeque<J>,
    threads: usize,
    busy_threads: usize,
}

impl<J: Send + 'static> ThreadPool<J> {
    /// Creates a pool of up to `threads_max` threads with a queue for `capacity` jobs.
    pub(super) fn new(
        name: &'static str,
        threads_max: usize,
        capacity: usize,
        work: impl Fn(J) + Send + Sync + 'static,
    ) -> Self {
        let queue = Mutex::new(Queue { jobs: VecDeque::new(), threads: 0, busy_threads: 0 });
        let shared = Arc::new(Shared { queue, has_job: Condvar::new(), work: Box::new(work) });
        Self { name, threads_max, capacity, shared }
    }

    /// Queues a job, or returns it if the queue is full or no thread can run it.
    pub(super) fn try_submit(&self, job: J) -> Result<(), J> {
        let mut queue = self.shared.lock();
        let has_free_thread = queue.busy_threads + queue.jobs.len() < queue.threads;
        if !has_free_thread && queue.threads < self.threads_max {
            let shared = self.shared.clone();
            let thread = std::thread::Builder::new();
            match thread.name(self.name.to_owned()).spawn(move || shared.run()) {
                Ok(_) => queue.threads += 1,
                Err(error) => tracing::error!(%error, "failed to start a login thread"),
            }
        }

        if queue.jobs.len() >= self.capacity || queue.threads == 0 {
            return Err(job);
        }
        queue.jobs.push_back(job);
        drop(queue);
        self.shared.has_job.notify_one();
        Ok(())
    }
}

impl<J> Shared<J> {
    fn lock(&self) -> MutexGuard<'_, Queue<J>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        while let Some(job) = self.next_job() {
            // A panic in one attempt must not stop authentication for all clients.
            if catch_unwind(AssertUnwindSafe(|| (self.work)(job))).is_err() {
                tracing::error!("authentication attempt panicked");
            }
            self.lock().busy_threads -= 1;
        }
    }

    /// Waits for a job. The thread must exit if the result is `None`.
    fn next_job(&self) -> Option<J> {
        let waited =
            self.has_job.wait_timeout_while(self.lock(), IDLE_TIME, |queue| queue.jobs.is_empty());
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let job = queue.jobs.pop_front();
        if job.is_some() {
            queue.busy_threads += 1;
        } else {
            queue.threads -= 1;
            queue.jobs.shrink_to_fit();
        }
        job
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn full_queue_returns_the_job() {
        let (gate, closed) = channel::<()>();
        let closed = Mutex::new(closed);
        let (sender, done) = channel();
        let pool = ThreadPool::new("test", 1, 1, move |job: u32| {
            let _ = closed.lock().unwrap().recv();
            sender.send(job).unwrap();
        });
        let mut taken = Vec::new();
        let back = (0..).find(|job| match pool.try_submit(*job) {
            Ok(()) => {
                taken.push(*job);
                false
            }
            Err(_) => true,
        });
        assert!(back.unwrap() <= 2, "one job runs and one is queued");
        drop(gate);
        assert_eq!(done.iter().take(taken.len()).collect::<Vec<_>>(), taken);
    }

    #[test]
    fn panic_affects_only_its_job() {
        let (sender, done) = channel();
        let pool = ThreadPool::new("test", 1, 8, move |job: u32| {
            assert_ne!(job, 0);
            sender.send(job).unwrap();
        });
        pool.try_submit(0).unwrap();
        pool.try_submit(1).unwrap();
        assert_eq!(done.recv(), Ok(1));
    }
}
