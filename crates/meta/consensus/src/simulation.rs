//! Shards on a single-threaded runtime with a virtual clock, on which a seed replays identically.

use std::time::Duration;

use futures_util::future::{AbortHandle, BoxFuture, abortable};
use openraft::{AsyncRuntime, Instant};
use openraft_rt_sim::{SimInstant, SimRuntime};

use crate::error::ShardError;
use crate::raft_types::{Proposal, Runtime};
use crate::shard::{Shard, ShardOptions};
use crate::transport::Member;

openraft::declare_raft_types!(
    Simulated: D = Proposal, R = (), Node = Member, Term = crate::raft_types::Term, AsyncRuntime = SimRuntime
);

impl Runtime for Simulated {}

thread_local! {
    static START: std::cell::Cell<Option<SimInstant>> = const { std::cell::Cell::new(None) };
    /// The panic of a spawned task, which the runtime would hide.
    static PANIC: std::cell::Cell<Option<Box<dyn std::any::Any + Send>>> =
        const { std::cell::Cell::new(None) };
}

/// Runs a future on a new runtime, and then drops all tasks. The other functions of this module
/// must be called inside it.
///
/// # Panics
///
/// Panics if a task of [`spawn`] has panicked, or if no task can make progress.
pub fn run<T>(seed: u64, future: impl Future<Output = T>) -> T {
    PANIC.set(None);
    let output = SimRuntime::with_seed(seed).block_on(async {
        START.set(Some(SimInstant::now()));
        future.await
    });
    if let Some(panic) = PANIC.take() {
        std::panic::resume_unwind(panic);
    }
    output
}

/// A spawned task. Dropping the handle does not stop it.
#[derive(Debug)]
pub struct Task(AbortHandle);

impl Task {
    /// Drops the task instead of polling it again.
    pub fn abort(&self) {
        self.0.abort();
    }
}

/// Starts a task.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Task {
    let (future, handle) = abortable(future);
    let mut future = Box::pin(future);
    drop(SimRuntime::spawn(std::future::poll_fn(move |context| {
        let poll = std::panic::AssertUnwindSafe(|| future.as_mut().poll(context).map(drop));
        std::panic::catch_unwind(poll).unwrap_or_else(|panic| {
            PANIC.set(PANIC.take().or(Some(panic)));
            std::task::Poll::Ready(())
        })
    })));
    Task(handle)
}

/// Waits for a span of virtual time.
pub fn sleep(duration: Duration) -> impl Future<Output = ()> + Send + 'static {
    SimRuntime::sleep(duration)
}

/// Returns the virtual time since [`run`] began.
pub fn elapsed() -> Duration {
    START.get().map_or(Duration::ZERO, |start| start.elapsed())
}

/// Like [`Shard::start`], on the simulated runtime.
pub fn start(options: ShardOptions) -> BoxFuture<'static, Result<Shard, ShardError>> {
    Box::pin(Shard::start_on::<Simulated>(options))
}
