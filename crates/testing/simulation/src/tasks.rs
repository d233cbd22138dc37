//! Runs the async tasks of the product on the executor of the simulation.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use consensus::BoxFuture;
use consensus::simulation::{Task, sleep, spawn};
use service::Executor;
use tokio::runtime::{Builder, Handle};

use crate::random;
use crate::world::{Process, WorkerSenders};

/// Tokio does not reveal its next timer, so it looks for due ones at this interval.
const TIMER_INTERVAL: Duration = Duration::from_millis(25);

/// Like [`run_on_machine`], for a task that uses local clients.
pub(crate) async fn run_in(
    process: Process,
    workers: WorkerSenders,
    task: impl Future<Output = ()>,
) {
    let mut task = pin!(task);
    let forwarding = poll_fn(|context| {
        let polled = task.as_mut().poll(context);
        workers.forward_from_local_clients();
        polled
    });
    run_on_machine(process, forwarding).await;
}

/// Polls a task with the clocks of its machine and not during a pause.
pub(crate) async fn run_on_machine(process: Process, task: impl Future<Output = ()>) {
    let mut task = pin!(task);
    let mut has_ended = false;
    while !has_ended {
        process.wait_while_paused().await;
        has_ended = poll_fn(|context| {
            if !process.is_alive() {
                return Poll::Ready(true);
            }
            if process.machine(|machine| machine.is_paused) {
                return Poll::Ready(false);
            }

            process.enter();
            task.as_mut().poll(context).map(|()| true)
        })
        .await;
    }
}

/// The tasks of the services of one kernel.
#[derive(Debug)]
pub(crate) struct ServiceTasks {
    process: Process,
    workers: WorkerSenders,
    /// The runtime that has their timers.
    pub(crate) runtime: Handle,
    /// `None` after [`Self::stop`].
    tasks: Mutex<Option<Vec<Task>>>,
}

impl ServiceTasks {
    pub(crate) fn start(process: &Process, workers: &WorkerSenders) -> Arc<Self> {
        process.enter();
        let runtime = Builder::new_current_thread().enable_time().build().expect("it needs no I/O");
        let tasks = Arc::new(Self {
            process: process.clone(),
            workers: workers.clone(),
            runtime: runtime.handle().clone(),
            tasks: Mutex::new(Some(Vec::new())),
        });

        tasks.spawn(Box::pin(async move {
            loop {
                sleep(TIMER_INTERVAL).await;
                // Yielding fires the timers that are due.
                runtime.block_on(tokio::task::yield_now());
            }
        }));
        tasks
    }

    /// Ends all tasks, and starts no further ones.
    pub(crate) fn stop(&self) {
        let tasks = self.tasks.lock().expect("the lock is not poisoned").take();
        tasks.iter().flatten().for_each(Task::abort);
    }
}

impl Executor for ServiceTasks {
    fn spawn(&self, mut task: BoxFuture<'static, ()>) {
        let world = self.process.world.clone();
        let runtime = self.runtime.clone();
        let task = poll_fn(move |context| {
            let _entered = runtime.enter();
            random::with_seed(world.random(), || task.as_mut().poll(context))
        });

        if let Some(tasks) = &mut *self.tasks.lock().expect("the lock is not poisoned") {
            tasks.push(spawn(run_in(self.process.clone(), self.workers.clone(), task)));
        }
    }
}
