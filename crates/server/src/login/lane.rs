//! Threads that take jobs in the order in which they came.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};

/// A bounded queue and its threads, which end with it.
#[derive(Debug)]
pub(super) struct ThreadPool<J> {
    jobs: SyncSender<J>,
}

impl<J: Send + 'static> ThreadPool<J> {
    /// Starts so many threads; at most `waiting` jobs wait for them.
    pub(super) fn start(
        name: &str,
        threads: usize,
        capacity: usize,
        work: impl Fn(J) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let (jobs, receiver) = sync_channel(capacity);
        let (receiver, work) = (Arc::new(Mutex::new(receiver)), Arc::new(work));
        for number in 0..threads {
            let (receiver, work) = (receiver.clone(), work.clone());
            std::thread::Builder::new()
                .name(format!("{name}-{number}"))
                .spawn(move || run_worker(&receiver, &*work))?;
        }
        Ok(Self { jobs })
    }

    /// Puts a job in the queue; gives it back if that is full.
    pub(super) fn try_submit(&self, job: J) -> Result<(), J> {
        self.jobs.try_send(job).map_err(|error| match error {
            TrySendError::Full(job) | TrySendError::Disconnected(job) => job,
        })
    }
}

fn run_worker<J>(jobs: &Mutex<Receiver<J>>, work: &impl Fn(J)) {
    loop {
        // One thread waits for the queue, the others for the lock.
        let next = jobs.lock().expect("no panic under this lock").recv();
        let Ok(job) = next else { return };
        // A mistake in looking at one client must not shut the door for all.
        if catch_unwind(AssertUnwindSafe(|| work(job))).is_err() {
            tracing::error!("a login ended by a panic");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn what_does_not_fit_comes_back() {
        let (gate, closed) = channel::<()>();
        let (closed, (sender, done)) = (Mutex::new(closed), channel());
        let pool = ThreadPool::start("test", 1, 1, move |job: u32| {
            let _ = closed.lock().unwrap().recv();
            sender.send(job).unwrap();
        })
        .unwrap();
        let mut taken = Vec::new();
        let back = (0..).find(|job| match pool.try_submit(*job) {
            Ok(()) => {
                taken.push(*job);
                false
            }
            Err(_) => true,
        });
        assert!(back.unwrap() <= 2, "one is worked on and one waits");
        drop(gate);
        assert_eq!(done.iter().take(taken.len()).collect::<Vec<_>>(), taken);
    }

    #[test]
    fn a_panic_ends_one_job() {
        let (sender, done) = channel();
        let pool = ThreadPool::start("test", 1, 8, move |job: u32| {
            assert_ne!(job, 0);
            sender.send(job).unwrap();
        })
        .unwrap();
        pool.try_submit(0).unwrap();
        pool.try_submit(1).unwrap();
        assert_eq!(done.recv(), Ok(1));
    }
}
