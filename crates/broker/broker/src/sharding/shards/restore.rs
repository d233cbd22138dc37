//! Tells whether the connections of the previous leader are still coming back (ADR 88).

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The time without a restored session after which the restore counts as complete.
const IDLE_MAX: Duration = Duration::from_secs(8);

/// The time at which a kernel has last restored a session. It covers all tenants, because the clients
/// of a small one wait among those of a large one.
#[derive(Debug, Default)]
pub(crate) struct RestoreProgress(Mutex<Option<Instant>>);

impl RestoreProgress {
    pub(crate) fn advance(&self, now: Instant) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(now);
    }

    /// The first call counts as progress, because the kernel can have taken long to open.
    pub(crate) fn is_advancing(&self, now: Instant) -> bool {
        now < *self.0.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(now) + IDLE_MAX
    }
}
