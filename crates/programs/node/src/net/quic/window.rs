//! The flow-control windows of QUIC connections, which bound the data that the library buffers.
//!
//! A window cannot be taken back from the peer, so its full size is charged until the connection
//! ends. A connection starts with small windows, and a window grows only while it is in use.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use model::budget::MemoryBudget;

use crate::os::memory_pool::{MemoryPool, PoolCharge};

/// The size of a new connection's window in each direction, in bytes.
pub(super) const INITIAL_WINDOW: u32 = 16 * 1024;

/// The largest size of a window, in bytes.
pub(super) const WINDOW_MAX: u32 = 2 * 1024 * 1024;

/// The charge for a new connection: both windows, and an estimate of the library's own state.
const CONNECTION_BYTES: usize = 2 * INITIAL_WINDOW as usize + 16 * 1024;

/// The percentages of the budget for the connections, and for the growth of their windows.
const CONNECTIONS_PERCENT: u64 = 40;
const GROWTH_PERCENT: u64 = 10;

/// A window grows by [`GROWTH_FACTOR`] when as many bytes as it holds pass within this time.
const GROWTH_INTERVAL: Duration = Duration::from_secs(1);
const GROWTH_FACTOR: u32 = 8;

/// The memory of all QUIC connections.
#[derive(Clone, Debug)]
pub(super) struct QuicMemory {
    connections: Arc<MemoryPool>,
    growth: Arc<MemoryPool>,
}

impl QuicMemory {
    pub(super) fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            connections: MemoryPool::new(budget, CONNECTIONS_PERCENT),
            growth: MemoryPool::new(budget, GROWTH_PERCENT),
        }
    }

    /// Charges a new connection. Returns `None` if the connections have used up their share.
    pub(super) fn admit(&self) -> Option<PoolCharge> {
        let pool = &self.connections;
        pool.has_room(CONNECTION_BYTES).then(|| pool.charge(CONNECTION_BYTES))
    }

    /// Creates the window of one direction of a connection.
    pub(super) fn window(&self, now: Instant) -> Window {
        let charge = self.growth.charge(0);
        let state = WindowState { size: INITIAL_WINDOW, since: now, relayed: 0, charge };
        Window { pool: self.growth.clone(), state: Mutex::new(state) }
    }
}

/// The window of one direction, which all streams of a connection share.
#[derive(Debug)]
pub(super) struct Window {
    pool: Arc<MemoryPool>,
    state: Mutex<WindowState>,
}

#[derive(Debug)]
struct WindowState {
    size: u32,
    /// The start of the current interval, and the bytes relayed in it.
    since: Instant,
    relayed: usize,
    /// The charge for the part of the window above [`INITIAL_WINDOW`].
    charge: PoolCharge,
}

impl Window {
    /// Counts relayed bytes. Returns the new size of the window if it has grown.
    pub(super) fn on_relayed(&self, now: Instant, bytes: usize) -> Option<u32> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if now >= state.since + GROWTH_INTERVAL {
            state.since = now;
            state.relayed = 0;
        }
        state.relayed += bytes;

        let size = (state.size * GROWTH_FACTOR).min(WINDOW_MAX);
        let added = (size - state.size) as usize;
        if added == 0 || state.relayed < state.size as usize || !self.pool.has_room(added) {
            return None;
        }

        state.size = size;
        state.since = now;
        state.relayed = 0;
        state.charge.set((size - INITIAL_WINDOW) as usize);
        Some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    #[test]
    fn window_grows_only_while_it_is_in_use() {
        let budget = Arc::new(MemoryBudget::new(1 << 30));
        let start = Instant::now();
        let window = QuicMemory::new(&budget).window(start);
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!((0..100).all(|second| window.on_relayed(at(second), 10 * KIB).is_none()));
        let sizes = [(); 4].map(|()| window.on_relayed(at(100), 2048 * KIB));
        assert_eq!(sizes, [Some(128 << 10), Some(1 << 20), Some(WINDOW_MAX), None]);
        assert_eq!(budget.used(), u64::from(WINDOW_MAX - INITIAL_WINDOW));
        drop(window);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn connections_and_windows_use_at_most_half_of_the_budget() {
        let budget = Arc::new(MemoryBudget::new(64 << 20));
        let now = Instant::now();
        let memory = QuicMemory::new(&budget);
        let open = || {
            let charge = memory.admit()?;
            let window = memory.window(now);
            while window.on_relayed(now, 2048 * KIB).is_some() {}
            Some((charge, window))
        };
        let connections: Vec<_> = std::iter::from_fn(open).collect();
        assert_eq!(connections.len(), 546);
        assert!((31 << 20..=32 << 20).contains(&budget.used()), "{}", budget.used());
    }
}
