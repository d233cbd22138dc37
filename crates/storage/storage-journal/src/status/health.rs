//! The health of the WAL writer: good, full or poisoned.
//!
//! The full state ends when space is available again. The poisoned state lasts until a restart.
//! Each transition is logged once, with the remedy.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, Ordering};

use storage::Health;

use crate::fs::vfs;

// The stored values of `Health`, in the order of their severity.
const GOOD: u8 = 0;
const FULL: u8 = 1;
const POISONED: u8 = 2;

/// The current health and the time of its last change.
#[derive(Debug, Default)]
pub(crate) struct HealthState {
    health: AtomicU8,
    since_ms: AtomicI64,
    /// `true` if even control writes have failed.
    exhausted: AtomicBool,
}

impl HealthState {
    pub(crate) fn health(&self) -> Health {
        match self.health.load(Ordering::Acquire) {
            GOOD => Health::Good,
            FULL => Health::Full,
            POISONED.. => Health::Poisoned,
        }
    }

    /// Returns the wall clock at the last change of health, or 0 if there was none.
    pub(crate) fn since_ms(&self) -> i64 {
        self.since_ms.load(Ordering::Relaxed)
    }

    /// Sets the health if it is worse than the current one. Returns `true` if it was.
    fn change(&self, health: u8, wall_ms: i64) -> bool {
        let before = self.health.fetch_max(health, Ordering::AcqRel);
        if before < health {
            self.since_ms.store(wall_ms, Ordering::Relaxed);
        }
        before < health
    }

    /// Records that a write failed because the disk is full or not writable.
    pub(crate) fn set_full(&self, error: &io::Error, wall_ms: i64) {
        let has_changed = self.change(FULL, wall_ms);
        if !has_changed {
            return;
        }

        if vfs::is_full(error) {
            tracing::error!(
                %error,
                "no space left in the data directory: new messages are rejected, but reads \
                     and acknowledgements continue; free disk space or enlarge the disk"
            );
        } else {
            tracing::error!(
                %error,
                "failed to write to the data directory: new messages are rejected, but \
                     reads continue; check the mount, the permissions and the disk"
            );
        }
    }

    /// Records that a control write failed too.
    pub(crate) fn set_exhausted(&self, error: &io::Error) {
        if !self.exhausted.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "failed to write acknowledgements to the data directory; free disk space or \
                 check the disk");
        }
    }

    /// Records that space is available again.
    pub(crate) fn clear_full(&self, wall_ms: i64) {
        let full = self.health.compare_exchange(FULL, GOOD, Ordering::AcqRel, Ordering::Acquire);
        if full.is_ok() {
            self.since_ms.store(wall_ms, Ordering::Relaxed);
            self.exhausted.store(false, Ordering::Relaxed);
            tracing::info!("the data directory is writable again");
        }
    }

    /// Records that an fsync failed.
    pub(crate) fn poison(&self, wall_ms: i64) {
        if self.change(POISONED, wall_ms) {
            tracing::error!(
                "storage is read-only after an fsync failure, because the disk contents \
                     are unknown; check the disk and restart the server"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_state_clears_and_poisoned_state_persists() {
        let state = HealthState::default();
        let full = io::ErrorKind::StorageFull.into();
        assert_eq!((state.health(), state.since_ms()), (Health::Good, 0));
        state.set_full(&full, 1);
        state.set_full(&full, 2);
        assert_eq!((state.health(), state.since_ms()), (Health::Full, 1));
        state.clear_full(3);
        assert_eq!((state.health(), state.since_ms()), (Health::Good, 3));
        state.set_full(&full, 4);
        state.poison(5);
        state.clear_full(6);
        state.set_full(&full, 7);
        assert_eq!((state.health(), state.since_ms()), (Health::Poisoned, 5));
    }
}
