//! The tasks, timers and random numbers of a node.
//!
//! A server uses tokio. A simulation provides its own [`Executor`], so the modules above this one
//! spawn, sleep and block only through a [`Runtime`], and their `select!`s are biased.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use consensus::{BoxFuture, Shard, ShardError, ShardOptions};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::raft_threads::RaftThreads;

/// Runs the tasks of a node that [`crate::Node::start_on`] has started.
pub trait Executor: Send + Sync {
    /// Starts a task on the thread of a shard. The tasks of the node itself belong to shard 0.
    fn spawn(&self, shard: u16, task: BoxFuture<'static, ()>);

    /// Starts work that can block.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// Waits for a span of time.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Returns a random number for an id.
    ///
    /// # Errors
    ///
    /// Returns the error of the system's generator.
    fn random(&self) -> io::Result<u64>;

    /// Starts Raft on this node's replica of a shard. The caller is a task of that shard.
    fn start_shard(
        &self,
        shard: u16,
        options: ShardOptions,
    ) -> BoxFuture<'static, Result<Shard, ShardError>>;
}

/// The executor of a server. Its timers belong to the tokio runtime of the caller.
pub(crate) enum Tokio {
    /// The tasks run on the threads of a node.
    Threads(Arc<RaftThreads>),
    /// The tasks run on the runtime of the caller, because no node has started.
    Caller,
}

impl Executor for Tokio {
    fn spawn(&self, shard: u16, task: BoxFuture<'static, ()>) {
        match self {
            Self::Threads(threads) => threads.of(shard).spawn(task),
            Self::Caller => tokio::spawn(task),
        };
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> io::Result<u64> {
        getrandom::u64().map_err(io::Error::other)
    }

    fn start_shard(
        &self,
        _: u16,
        options: ShardOptions,
    ) -> BoxFuture<'static, Result<Shard, ShardError>> {
        Shard::start(options)
    }
}

/// A task that continues when this handle is dropped.
pub(crate) struct Task<T>(oneshot::Receiver<T>);

impl<T> Task<T> {
    /// Returns the output, or `None` if the task has panicked or its thread has stopped.
    pub(crate) async fn join(self) -> Option<T> {
        self.0.await.ok()
    }

    /// Returns `true` if the task has ended, and discards its output.
    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.0.try_recv(), Err(TryRecvError::Empty))
    }
}

/// Stops a task when it is dropped.
pub(crate) struct TaskGuard {
    _stop: oneshot::Sender<()>,
}

/// A shared [`Executor`], with the generic functions that a trait object cannot have.
#[derive(Clone)]
pub(crate) struct Runtime(pub(crate) Arc<dyn Executor>);

impl Runtime {
    /// Starts a task on the thread of the node.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        self.spawn_for_shard(0, task)
    }

    /// Starts a task on the thread of a shard.
    pub(crate) fn spawn_for_shard<T: Send + 'static>(
        &self,
        shard: u16,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        let (sender, output) = oneshot::channel();
        // An async block would otherwise reserve the space of the task twice.
        let task = Box::pin(task);
        self.0.spawn(shard, Box::pin(async move { drop(sender.send(task.await)) }));
        Task(output)
    }

    /// Starts a task on the thread of the node, which runs until its guard is dropped.
    pub(crate) fn spawn_guarded(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> TaskGuard {
        let (stop, stopped) = oneshot::channel();
        let task = Box::pin(task);
        self.spawn(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = task => {}
            }
        });
        TaskGuard { _stop: stop }
    }

    /// Returns the result of work that can block.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        self.0.spawn_blocking(Box::new(move || drop(sender.send(work()))));
        result.await.map_err(|_| io::Error::other("the work has panicked or was cancelled"))?
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.0.sleep(duration).await;
    }

    /// Returns the output of a future, or `None` if it takes longer than `limit`.
    pub(crate) async fn timeout<T>(
        &self,
        limit: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.0.sleep(limit) => None,
        }
    }

    /// Fails an operation that takes longer than `limit`.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        operation: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        self.timeout(limit, operation).await.ok_or(io::ErrorKind::TimedOut)?
    }

    pub(crate) fn random(&self) -> io::Result<u64> {
        self.0.random()
    }

    pub(crate) async fn start_shard(
        &self,
        shard: u16,
        options: ShardOptions,
    ) -> Result<Shard, ShardError> {
        self.0.start_shard(shard, options).await
    }
}
