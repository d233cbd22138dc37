//! Overload: what is let go when there is more to do than can be done, and in which order (ADR 32).
//!
//! ```text
//!                      a turn takes   memory is used
//!  Handshakes          100 ms         80 % *  new connections over TLS are closed as they come
//!  Connections         200 ms         90 % *  all new connections are
//!  Values              400 ms         90 %    last values for new subscriptions wait
//!  Live                800 ms         90 %    live messages for slow receivers: an eighth may wait
//!  Reading            1600 ms                 sockets are read in small pieces
//!
//!  * if connections hold a quarter of the budget; else 95 %, so that consumers can come back
//! ```
//!
//! So clients that are there come before those who are not, and what is stored before what is not.
//! Acknowledgements come late at the end, and whoever waits for them sends less. What answers a packet
//! is never let go, PINGRESP among it.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use model::budget::{MemoryBudget, MemoryClass, PressureLevel};

/// A worker that waits so long for something to do keeps up.
const IDLE: Duration = Duration::from_millis(1);

/// How much there is to do beyond what can be done; each lets go what those before it do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OverloadLevel {
    #[default]
    Normal,
    Handshakes,
    Connections,
    Retained,
    Transient,
    Reading,
}

impl OverloadLevel {
    /// What a turn of this length calls for.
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

    /// What memory calls for when somebody comes in.
    pub(super) fn for_new_connection(budget: &MemoryBudget) -> Self {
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

    const fn from_u8(number: u8) -> Self {
        match number {
            0 => Self::Normal,
            1 => Self::Handshakes,
            2 => Self::Connections,
            3 => Self::Retained,
            4 => Self::Transient,
            _ => Self::Reading,
        }
    }
}

/// The length of a worker's turns, the last ones counting most: so long waits a client that has said
/// something.
#[derive(Debug, Default)]
pub(super) struct LoopLatency(Duration);

impl LoopLatency {
    /// A turn took so long, and so long nothing was to do after it.
    pub(super) fn record(&mut self, iteration: Duration, idle: Duration) {
        self.0 = if idle >= IDLE { Duration::ZERO } else { (self.0 * 7 + iteration) / 8 };
    }

    pub(super) fn load(&self) -> OverloadLevel {
        OverloadLevel::of(self.0)
    }
}

/// The load of each worker, for who lets connections in.
#[derive(Debug)]
pub(super) struct WorkerLoads(Vec<AtomicU8>);

impl WorkerLoads {
    pub(super) fn new(workers: usize) -> Self {
        Self((0..workers).map(|_| AtomicU8::new(0)).collect())
    }

    pub(super) fn set(&self, worker: u16, load: OverloadLevel) {
        if let Some(slot) = self.0.get(usize::from(worker)) {
            slot.store(load as u8, Ordering::Relaxed);
        }
    }

    /// That of the worker that has most to do: who comes in may become anyone's.
    pub(super) fn highest(&self) -> OverloadLevel {
        let highest = self.0.iter().map(|slot| slot.load(Ordering::Relaxed)).max();
        OverloadLevel::from_u8(highest.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_is_let_go_the_longer_a_turn_takes_in_this_order() {
        use OverloadLevel::{Connections, Handshakes, Normal, Reading, Retained, Transient};
        let order = [Normal, Handshakes, Connections, Retained, Transient, Reading];
        let lengths = [99, 100, 200, 400, 800, 1600].map(Duration::from_millis);
        assert_eq!(lengths.map(OverloadLevel::of), order);
        assert!(order.is_sorted());
        assert_eq!(order.map(|load| OverloadLevel::from_u8(load as u8)), order);
    }

    #[test]
    fn memory_keeps_newcomers_out_if_connections_fill_it_or_little_is_left() {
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
    fn one_long_turn_is_no_overload_and_a_worker_that_waits_has_none() {
        let (mut latency, second) = (LoopLatency::default(), Duration::from_secs(1));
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
    fn the_busiest_worker_decides_who_comes_in() {
        let loads = WorkerLoads::new(2);
        loads.set(1, OverloadLevel::Connections);
        assert_eq!(loads.highest(), OverloadLevel::Connections);
        loads.set(1, OverloadLevel::Normal);
        assert_eq!(loads.highest(), OverloadLevel::Normal);
    }
}
