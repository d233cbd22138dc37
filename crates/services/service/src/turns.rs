//! Lets the tenants take turns on the thread of the services (ADR 24).
//!
//! The runtime runs ready tasks in order, so a tenant with a thousand tasks would get a thousand times
//! the share of a tenant with one. The tasks of a tenant therefore queue for its [`RunQueue`], and the one
//! that has it yields once for each time slice that the tenant has used.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use security::TenantName;

const TIME_SLICE: Duration = Duration::from_micros(500);

/// The queues of one tenant's tasks.
#[derive(Debug, Default)]
pub(crate) struct RunQueue {
    /// The time that the tasks have used without yielding to other tenants.
    used: tokio::sync::Mutex<Duration>,
    /// Orders the tenant's pauses after long computations.
    pub(crate) computations: tokio::sync::Mutex<()>,
}

impl RunQueue {
    /// Runs a task. Tasks start in the order in which they are first polled.
    pub(crate) async fn run<T>(self: Arc<Self>, mut task: BoxFuture<'static, T>) -> T {
        loop {
            // The task that holds this lock has the turn. It first yields to the other tenants,
            // once for each time slice that its tenant has used.
            let mut used = self.used.lock().await;
            while *used >= TIME_SLICE {
                tokio::task::yield_now().await;
                *used -= TIME_SLICE;
            }

            // Poll the task once, and release the turn. The next wakeup finds `turn` empty and
            // yields `None`, so that the loop queues for the turn again.
            let mut turn = Some(used);
            let poll_once = poll_fn(|cx| {
                let Some(mut used) = turn.take() else { return Poll::Ready(None) };
                let began = Instant::now();
                let polled = task.as_mut().poll(cx);
                *used += began.elapsed();
                polled.map(Some)
            });
            if let Some(output) = poll_once.await {
                return output;
            }
        }
    }
}

/// The turns of the tenants, by name.
#[derive(Debug, Default)]
pub(crate) struct RunQueues(Mutex<HashMap<TenantName, Arc<RunQueue>>>);

impl RunQueues {
    pub(crate) fn of(&self, tenant: &TenantName) -> Arc<RunQueue> {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(turn) = turns.get(tenant) {
            return turn.clone();
        }
        if turns.len() == turns.capacity() {
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        }
        turns.entry(tenant.clone()).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_does_not_wait_for_all_tasks_of_another_tenant() {
        let turns = RunQueues::default();
        let order = Arc::new(Mutex::new(Vec::new()));
        let spawn = |number: usize| {
            let order = order.clone();
            let task = Box::pin(async move {
                order.lock().expect("not poisoned").push(number);
                let began = Instant::now();
                while began.elapsed() < TIME_SLICE {
                    std::hint::spin_loop();
                }
                tokio::task::yield_now().await;
            });
            let tenant = if number < 50 { "busy" } else { "quiet" };
            tokio::spawn(turns.of(&tenant.into()).run(task))
        };
        for task in (0..=50).map(spawn).collect::<Vec<_>>() {
            task.await.expect("no panic");
        }
        let expected: Vec<_> = [0, 50].into_iter().chain(1..50).collect();
        assert_eq!(*order.lock().expect("not poisoned"), expected);
    }
}
