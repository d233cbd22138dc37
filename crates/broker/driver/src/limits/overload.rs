//! Load shedding: the overload levels and the work that each of them sheds (ADR 32).
//!
//! ```text
//!  level        loop latency  memory used  effect
//!  Handshakes   100 ms        80 % *       new TLS connections are closed
//!  Connections  200 ms        90 % *       all new connections are closed
//!  Retained     400 ms        90 %         retained messages for new subscriptions are deferred
//!  Transient    800 ms        90 %         the pending-bytes limit is divided by eight
//!  Reading      1600 ms                    each socket gets one read per iteration
//!
//!  * if connections use a quarter of the budget; otherwise 95 %, so that consumers can reconnect
//! ```
//!
//! Connected clients thus take priority over new ones, and persistent messages over transient ones.
//! At the last level acknowledgements are delayed, which slows down the publishers that wait for
//! them. Responses to packets, including PINGRESP, are never shed.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use model::budget::{MemoryBudget, MemoryClass, PressureLevel};

/// A worker that is idle for this long is not overloaded.
const IDLE: Duration = Duration::from_millis(1);

/// The degree of overload. Each level also sheds the work that the lower levels shed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
#[repr(u8)]
pub(crate) enum OverloadLevel {
    #[default]
    Normal,
    Handshakes,
    Connections,
    Retained,
    Transient,
    Reading,
}

impl OverloadLevel {
    /// Returns the level for this loop latency.
    fn of(iteration: Duration) -> Self {
        match iteration.as_millis() {
            0..100 => Self::Normal,
            100..200 => Self::Handshakes,
            200..400 => Self::Connections,
            400..800 => Self::Retained,
            800..1600 => Self::Transient,
            1600.. => Self::Reading,
        }
    }

    /// Returns the level that memory use imposes on new connections.
    pub(crate) fn for_new_connection(budget: &MemoryBudget) -> Self {
        let by_connections = budget.used_by(MemoryClass::Connections) >= budget.limit() / 4;
        match budget.level() {
            PressureLevel::DropTransient if by_connections => Self::Handshakes,
            PressureLevel::RejectPublishes if by_connections => Self::Connections,
            PressureLevel::ShedConnections => Self::Connections,
            PressureLevel::Normal
            | PressureLevel::ShrinkCaches
            | PressureLevel::DropTransient
            | PressureLevel::RejectPublishes => Self::Normal,
        }
    }
}

/// An exponential moving average of a worker's iteration time, which approximates how long a new
/// client's input waits. The iterations of one pass of the default tenant count as one.
#[derive(Debug, Default)]
pub(crate) struct LoopLatency(Duration);

impl LoopLatency {
    /// Records the duration of an iteration and the idle time after it.
    pub(crate) fn record(&mut self, iteration: Duration, idle: Duration) {
        self.0 = if idle >= IDLE { Duration::ZERO } else { (self.0 * 7 + iteration) / 8 };
    }

    pub(crate) fn load(&self) -> OverloadLevel {
        OverloadLevel::of(self.0)
    }
}

/// The overload level of each worker, for admission control.
#[derive(Debug)]
pub(crate) struct WorkerLoads(Vec<AtomicU8>);

impl WorkerLoads {
    pub(crate) fn new(workers: usize) -> Self {
        Self((0..workers).map(|_| AtomicU8::new(0)).collect())
    }

    pub(crate) fn workers(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn set(&self, worker: u16, load: OverloadLevel) {
        if let Some(slot) = self.0.get(usize::from(worker)) {
            slot.store(load as u8, Ordering::Relaxed);
        }
    }

    /// Returns the highest level, because a new connection may be assigned to any worker.
    pub(crate) fn highest(&self) -> OverloadLevel {
        let highest = self.0.iter().map(|slot| slot.load(Ordering::Relaxed)).max();
        OverloadLevel::from_repr(highest.unwrap_or(0)).unwrap_or(OverloadLevel::Reading)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_level_rises_with_loop_latency() {
        use OverloadLevel::{Connections, Handshakes, Normal, Reading, Retained, Transient};
        let order = [Normal, Handshakes, Connections, Retained, Transient, Reading];
        let lengths = [99, 100, 200, 400, 800, 1600].map(Duration::from_millis);
        assert_eq!(lengths.map(OverloadLevel::of), order);
        assert!(order.is_sorted());
        assert_eq!(order.map(|load| OverloadLevel::from_repr(load as u8)), order.map(Some));
    }

    #[test]
    fn memory_pressure_sheds_new_connections() {
        use OverloadLevel::{Connections, Handshakes, Normal};
        let budget = MemoryBudget::new(1000);
        let level_at = |connections, used: u64| {
            budget.set(MemoryClass::Connections, connections);
            budget.set(MemoryClass::Queues, used - connections);
            OverloadLevel::for_new_connection(&budget)
        };
        let levels = [799, 800, 900, 950];
        let full_of_connections = levels.map(|used| level_at(250, used));
        assert_eq!(full_of_connections, [Normal, Handshakes, Connections, Connections]);
        assert_eq!(levels.map(|used| level_at(249, used)), [Normal, Normal, Normal, Connections]);
    }

    #[test]
    fn loop_latency_ignores_one_slow_iteration_and_resets_when_idle() {
        let mut latency = LoopLatency::default();
        let second = Duration::from_secs(1);
        latency.record(second / 2, Duration::ZERO);
        assert_eq!(latency.load(), OverloadLevel::Normal);
        for _ in 0..20 {
            latency.record(second, Duration::ZERO);
        }
        assert_eq!(latency.load(), OverloadLevel::Transient);
        latency.record(second, IDLE);
        assert_eq!(latency.load(), OverloadLevel::Normal);
    }

    #[test]
    fn busiest_worker_decides_admission() {
        let loads = WorkerLoads::new(2);
        loads.set(1, OverloadLevel::Connections);
        assert_eq!(loads.highest(), OverloadLevel::Connections);
        loads.set(1, OverloadLevel::Normal);
        assert_eq!(loads.highest(), OverloadLevel::Normal);
    }
}
