//! The threads that run the Raft groups of a node (ADR 132).

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// The longest time that a shutdown waits for the blocking work of one thread.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Assigns each shard to one thread, so that the tasks of one group never run in parallel. The first
/// thread is that of the node, and the others start with their first shard.
#[derive(Debug)]
pub(crate) struct RaftThreads {
    first: Handle,
    others: Mutex<Vec<Option<Runtime>>>,
}

impl RaftThreads {
    /// Creates a pool of `count` threads, of which `first` is one.
    pub(crate) fn new(first: Handle, count: u16) -> Self {
        Self { first, others: Mutex::new((1..count).map(|_| None).collect()) }
    }

    /// Returns the runtime for the tasks of a shard, and starts its thread at the first use.
    pub(crate) fn of(&self, shard: u16) -> Handle {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        // The shards are assigned to the threads in turn. Thread 0 is `first`, and thread `n` is
        // `others[n - 1]`.
        let index = usize::from(shard) % (others.len() + 1);
        let Some(slot) = index.checked_sub(1).and_then(|index| others.get_mut(index)) else {
            return self.first.clone();
        };

        if slot.is_none() {
            let mut builder = Builder::new_multi_thread();
            match builder
                .worker_threads(1)
                .thread_name(format!("raft-{index}"))
                .enable_all()
                .build()
            {
                Ok(runtime) => *slot = Some(runtime),
                Err(error) => tracing::warn!(shard, %error, "failed to start a thread for Raft"),
            }
        }

        // If its thread has failed to start, the shard runs on the first one.
        slot.as_ref().map_or(&self.first, Runtime::handle).clone()
    }

    /// Ends the other threads and their tasks. The caller must not be a task.
    pub(crate) fn shut_down(&self) {
        let others =
            std::mem::take(&mut *self.others.lock().unwrap_or_else(PoisonError::into_inner));
        others.into_iter().flatten().for_each(|runtime| runtime.shutdown_timeout(SHUTDOWN_TIMEOUT));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_stays_on_one_thread_and_the_shards_use_all_threads() {
        let node = Builder::new_current_thread().build().expect("a runtime");
        let threads = RaftThreads::new(node.handle().clone(), 3);
        let thread_of = |shard| {
            let task = threads.of(shard).spawn(async { std::thread::current().id() });
            node.block_on(task).expect("the task ends")
        };
        let ids: Vec<_> = (0..6).map(thread_of).collect();
        assert_eq!((ids[0], &ids[..3]), (std::thread::current().id(), &ids[3..]));
        assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2]);
        threads.shut_down();
    }
}
