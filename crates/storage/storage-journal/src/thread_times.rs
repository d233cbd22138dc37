//! The CPU time of the threads of which a data directory has only one. Each of them limits the rate
//! of writes, however many cores the machine has.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The role of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StorageThread {
    Writer,
    Syncer,
    /// The thread of a shard's leader that plans the commit groups.
    Planner,
    Maintenance,
}

/// The names in the metrics, in the order of the variants of [`StorageThread`].
const NAMES: [&str; 4] = ["wal_writer", "wal_syncer", "planner", "maintenance"];

/// The CPU time of each role in nanoseconds. A thread that replaces another continues its sum.
#[derive(Debug, Default)]
pub(crate) struct ThreadTimes([AtomicU64; NAMES.len()]);

impl ThreadTimes {
    /// Adds the CPU time that the calling thread has used since its last call. It costs a system call.
    pub(crate) fn record(&self, role: StorageThread) {
        thread_local!(static RECORDED: Cell<Duration> = const { Cell::new(Duration::ZERO) });

        let total = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let added = total.saturating_sub(RECORDED.replace(total));
        let added_ns = u64::try_from(added.as_nanos()).unwrap_or(u64::MAX);
        self.0[role as usize].fetch_add(added_ns, Ordering::Relaxed);
    }

    /// Returns the name and the CPU time of each role.
    pub(crate) fn read(&self) -> Vec<(&'static str, Duration)> {
        let times = self.0.iter().map(|time| Duration::from_nanos(time.load(Ordering::Relaxed)));
        NAMES.into_iter().zip(times).collect()
    }
}
