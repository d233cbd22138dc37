//! The WAL writer's health and metrics, which the write queue and maintenance also use.

mod health;

use std::sync::atomic::AtomicUsize;

use crate::metrics::Metrics;
use crate::thread_times::ThreadTimes;
use health::HealthState;

/// The part of the writer's state that other threads read.
#[derive(Debug, Default)]
pub(crate) struct WriterStatus {
    pub(crate) health_state: HealthState,
    pub(crate) metrics: Metrics,
    pub(crate) thread_times: ThreadTimes,
    /// The number of writes in the write queue.
    pub(crate) waiting: AtomicUsize,
}
