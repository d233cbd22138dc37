//! Admission control for publishes, based on storage health, memory usage and storage quotas.
//!
//! ```text
//! disk full or storage failed          publishes that need storage are rejected or blocked
//! memory at 90 %                       publishes that need any buffering are rejected or blocked
//! memory at 80 %                       non-persistent messages are not buffered
//! tenant over its storage quota        publishes that need storage are rejected or blocked
//! stream owner over its quota          publishes to that stream are rejected
//! memory at 90 %, worker overloaded    delivery of retained messages is postponed
//! ```
//!
//! Clients are notified when publishing is blocked and when it resumes. Reads, acknowledgements and
//! other requests that free capacity continue to work, some of them with the
//! [reserve](crate::context::reserve).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use broker_api::{BlockedReason, RequestError};
use catalog::Stream;
use model::budget::{MemoryAccount, MemoryClass, PressureLevel};
use security::TenantName;
use storage::{Engine, Health, LogId, Op, SubmitError};

use super::memory::{Priority, available};
use crate::context::Context;
use crate::context::reserve::{ReserveAllowance, ReserveUse, row_growth};

/// Number of consecutive healthy checks after which publishing resumes, if a write failed as
/// disk-full but the engine never reported itself full.
const HEALTHY_CHECKS: u8 = 5;
/// The percentage of the memory quota that the subjects of stored messages can always use.
const SUBJECTS_SHARE: u64 = 20;
/// The percentage of the memory quota at which memory streams reject messages.
const MEMORY_STREAMS_SHARE: u64 = 50;
// Ordered by severity, so that `fetch_max` keeps the worse state.
const HEALTH_GOOD: u8 = 0;
const HEALTH_FULL: u8 = 1;
const HEALTH_POISONED: u8 = 2;

/// The current state of disk, memory and quota capacity.
#[derive(Debug, Default)]
pub(crate) struct ResourceMonitor {
    budget: Arc<MemoryAccount>,
    /// The last known [`Health`] of the engine.
    health: AtomicU8,
    /// The number of health checks since the last write that failed for lack of disk space.
    healthy_checks: AtomicU8,
    /// The engine has reported itself full.
    reported_full: AtomicBool,
    /// Memory exceeded the high watermark and has not yet fallen below the low watermark.
    low_memory: AtomicBool,
    /// The tenant has reached its storage quota.
    over_quota: AtomicBool,
    /// The tenant has no storage quota, and has used up its share of the disk.
    over_disk_share: AtomicBool,
    /// At least one stream owner has reached its storage quota.
    owner_over_quota: AtomicBool,
    /// The storage engine's index has no memory for further subjects.
    subjects_full: AtomicBool,
    /// The memory streams have reached their share of the memory quota.
    memory_streams_full: AtomicBool,
    /// There is no memory for further rows of session state.
    session_state_full: AtomicBool,
    /// Whether clients have been told that publishing is blocked.
    publishing_blocked: AtomicBool,
    /// The last sequence number assigned to a publish that can block.
    next_sequence: AtomicU64,
    /// A bit set of the overloaded workers.
    overloaded_workers: AtomicU64,
    reserve: ReserveAllowance,
}

impl ResourceMonitor {
    pub(crate) fn new(budget: Arc<MemoryAccount>) -> Self {
        Self { budget, health: AtomicU8::new(HEALTH_GOOD), ..Self::default() }
    }

    /// Returns the error for a publish that needs storage, or `None` if storing is possible.
    pub(crate) fn storage_error(&self) -> Option<RequestError> {
        self.disk_or_memory_error()
            .or_else(|| self.is_over_quota().then_some(RequestError::ResourceExhausted))
    }

    /// Like [`Self::storage_error`], for a message that already counts against the tenant's quota.
    pub(crate) fn disk_or_memory_error(&self) -> Option<RequestError> {
        match self.health.load(Ordering::Relaxed) {
            HEALTH_GOOD => self.memory_error(),
            HEALTH_POISONED => Some(RequestError::StorageUnavailable),
            _ => Some(RequestError::ResourceExhausted),
        }
    }

    /// Returns the error for a publish that must be buffered in memory, or `None` if that is
    /// possible.
    pub(crate) fn memory_error(&self) -> Option<RequestError> {
        let low_memory = self.low_memory.load(Ordering::Relaxed)
            || self.budget.pressure() >= PressureLevel::RejectPublishes;
        low_memory.then_some(RequestError::ResourceExhausted)
    }

    /// Returns the error for a change of settings, or `None` if it can be stored. Neither a quota
    /// nor low memory refuses it, because a lower limit is the remedy for both.
    pub(crate) fn settings_error(&self) -> Option<RequestError> {
        match self.health.load(Ordering::Relaxed) {
            HEALTH_POISONED => Some(RequestError::StorageUnavailable),
            HEALTH_FULL if self.reserve.is_used_up(ReserveUse::Settings) => {
                Some(RequestError::ResourceExhausted)
            }
            _ => None,
        }
    }

    /// Lets a write of rows use the reserve while the disk is full, within the tenant's allowance.
    pub(crate) fn use_reserve(&self, engine: &dyn Engine, purpose: ReserveUse, ops: &mut Vec<Op>) {
        // The last health check can be older than the full disk. Only settings are rare enough to ask.
        let is_full = self.is_disk_full()
            || (matches!(purpose, ReserveUse::Settings) && engine.stats().health == Health::Full);
        if is_full && self.reserve.take(purpose, row_growth(engine, ops)) {
            ops.insert(0, Op::UseReserve);
        }
    }

    /// Returns `true` if a record of `bytes` that deletes others can be stored, although the disk or
    /// the tenant's storage quota is full. It then counts against the allowance.
    pub(crate) fn admit_deletion(&self, bytes: usize) -> bool {
        let lacks_space = self.is_disk_full() || self.is_over_quota();
        lacks_space
            && self.memory_error().is_none()
            && self.reserve.take(ReserveUse::Deletion, bytes.cast_signed())
    }

    fn is_disk_full(&self) -> bool {
        self.health.load(Ordering::Relaxed) == HEALTH_FULL
    }

    /// Returns `true` if the tenant has reached its storage quota.
    pub(crate) fn is_over_quota(&self) -> bool {
        self.over_quota.load(Ordering::Relaxed)
    }

    /// Returns `true` if any stream owner has reached its storage quota.
    pub(crate) fn any_owner_over_quota(&self) -> bool {
        self.owner_over_quota.load(Ordering::Relaxed)
    }

    /// Returns `true` if non-persistent messages should be dropped instead of buffered because
    /// memory is low.
    pub(crate) fn should_drop_transient(&self) -> bool {
        self.low_memory.load(Ordering::Relaxed)
            || self.budget.pressure() >= PressureLevel::DropTransient
    }

    /// Returns `true` if clients should be told that publishing is blocked.
    pub(crate) fn is_publishing_blocked(&self) -> bool {
        self.publishing_blocked.load(Ordering::Acquire)
    }

    /// Returns `true` if the delivery of retained messages should wait. No message is skipped.
    pub(crate) fn should_postpone_retained(&self) -> bool {
        self.overloaded_workers.load(Ordering::Relaxed) != 0
            || self.budget.pressure() >= PressureLevel::RejectPublishes
    }

    /// Records whether a worker is overloaded.
    pub(crate) fn set_overloaded(&self, worker: u16, overloaded: bool) {
        let bit = 1 << (worker % 64);
        match overloaded {
            true => self.overloaded_workers.fetch_or(bit, Ordering::Relaxed),
            false => self.overloaded_workers.fetch_and(!bit, Ordering::Relaxed),
        };
    }

    /// Returns the next sequence number for a publish that can block.
    pub(crate) fn take_sequence(&self) -> u64 {
        self.next_sequence.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the reason why publishing is blocked, or `None` if it is not.
    pub(crate) fn blocked_reason(&self) -> Option<BlockedReason> {
        match self.health.load(Ordering::Relaxed) {
            HEALTH_GOOD if self.low_memory.load(Ordering::Relaxed) => {
                Some(BlockedReason::LowMemory)
            }
            HEALTH_GOOD => self.is_over_quota().then_some(BlockedReason::OverQuota),
            HEALTH_POISONED => Some(BlockedReason::StorageFailed),
            _ => Some(BlockedReason::DiskFull),
        }
    }

    /// Records a failed write. Returns `true` if it makes the known health worse.
    pub(crate) fn on_write_error(&self, error: &SubmitError) -> bool {
        let health = match error {
            SubmitError::Full => HEALTH_FULL,
            SubmitError::Poisoned | SubmitError::NotLeader | SubmitError::InDoubt => {
                HEALTH_POISONED
            }
            SubmitError::NoLog(_)
            | SubmitError::OutOfOrder
            | SubmitError::Fenced
            | SubmitError::Limit(_)
            | SubmitError::Condition(_)
            | SubmitError::Bound(_)
            | SubmitError::Busy => return false,
        };
        self.healthy_checks.store(0, Ordering::Relaxed);
        self.health.fetch_max(health, Ordering::Relaxed) < health
    }

    /// Updates the state from the engine's reported health and the memory level.
    pub(crate) fn update_health(&self, reported: Health) {
        self.update_storage_health(reported);
        self.update_low_memory();
        if !self.is_disk_full() && !self.is_over_quota() {
            self.reserve.renew();
        }
    }

    /// Adopts a worse health at once. Only a full disk can recover, not a failed engine.
    fn update_storage_health(&self, reported: Health) {
        let reported = match reported {
            Health::Good => HEALTH_GOOD,
            Health::Full => HEALTH_FULL,
            Health::Poisoned => HEALTH_POISONED,
        };
        if reported > HEALTH_GOOD {
            self.reported_full.store(true, Ordering::Relaxed);
            self.health.fetch_max(reported, Ordering::Relaxed);
        } else if self.health.load(Ordering::Relaxed) == HEALTH_FULL {
            // An engine that has reported a full disk is trusted as soon as it reports recovery. If
            // only a write has failed, several healthy checks must pass.
            let checks = self.healthy_checks.fetch_add(1, Ordering::Relaxed).saturating_add(1);
            if checks >= HEALTHY_CHECKS || self.reported_full.swap(false, Ordering::Relaxed) {
                self.health.store(HEALTH_GOOD, Ordering::Relaxed);
            }
        }
    }

    fn update_low_memory(&self) {
        // Between the two levels the flag keeps its value, so that it does not change constantly.
        let level = self.budget.pressure();
        if level >= PressureLevel::RejectPublishes {
            self.low_memory.store(true, Ordering::Relaxed);
        } else if level < PressureLevel::DropTransient {
            self.low_memory.store(false, Ordering::Relaxed);
        }
    }

    pub(crate) fn budget(&self) -> &Arc<MemoryAccount> {
        &self.budget
    }

    /// Charges the tenant's part of the storage engine's index to its account.
    pub(crate) fn measure_index(&self, engine: &dyn Engine) {
        let account = &self.budget;
        let index = engine.index_memory(0);
        account.set_long_lived(MemoryClass::State, index.rows + index.subjects);
        account.set_usage(MemoryClass::State, index.other + index.volatile);

        let streams_full = index.volatile > account.quota() / 100 * MEMORY_STREAMS_SHARE;
        self.memory_streams_full.store(streams_full, Ordering::Relaxed);

        let subjects_full = index.subjects > account.quota() / 100 * SUBJECTS_SHARE
            && account.long_lived_usage() > account.quota() / 2;
        self.subjects_full.store(subjects_full, Ordering::Relaxed);

        let session_state_full = available(account, Priority::Essential) == 0;
        self.session_state_full.store(session_state_full, Ordering::Relaxed);
    }

    /// Returns `true` if messages with a subject that their log does not have yet are rejected.
    pub(crate) fn are_subjects_full(&self) -> bool {
        self.subjects_full.load(Ordering::Relaxed)
    }

    /// Returns `true` if memory streams reject messages.
    pub(crate) fn are_memory_streams_full(&self) -> bool {
        self.memory_streams_full.load(Ordering::Relaxed)
    }

    /// Returns `true` if sessions cannot store further state.
    pub(crate) fn is_session_state_full(&self) -> bool {
        self.session_state_full.load(Ordering::Relaxed)
    }

    /// Records whether the tenant, and whether any of its users, has reached its storage quota.
    pub(crate) fn set_over_quota(&self, tenant: bool, any_owner: bool) {
        let tenant = tenant || self.over_disk_share.load(Ordering::Relaxed);
        self.over_quota.store(tenant, Ordering::Relaxed);
        self.owner_over_quota.store(any_owner, Ordering::Relaxed);
    }

    /// Rejects publishes at once. The next check of the resources notifies the clients, or ends it.
    pub(crate) fn set_over_disk_share(&self, is_over: bool) {
        self.over_disk_share.store(is_over, Ordering::Relaxed);
        self.over_quota.fetch_or(is_over, Ordering::Relaxed);
    }

    pub(crate) fn set_publishing_blocked(&self, blocked: bool) {
        self.publishing_blocked.store(blocked, Ordering::Release);
    }
}

/// Memory estimates that are expensive to compute and are therefore updated periodically.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryUsage {
    /// Bytes used by the unacknowledged deliveries of queues.
    pub(crate) unacked: usize,
    /// The number of rejected requests that has been logged.
    pub(crate) logged_rejections: u64,
}

/// Returns the size of a stream's logs, including pinned records.
pub(crate) fn stored_bytes(cx: &impl Context, stream: &Stream) -> u64 {
    let bounds = stream.logs.iter().filter_map(|log| cx.partition_bounds(LogId(*log)));
    bounds.map(|bounds| bounds.stored_bytes).sum()
}

/// Logs a change of the reason for blocking, with the remedy.
pub(crate) fn log_blocked_change(
    tenant: &TenantName,
    before: Option<BlockedReason>,
    now: Option<BlockedReason>,
    budget: &MemoryAccount,
) {
    let Some(reason) = now else {
        if let Some(before) = before {
            tracing::info!("publishing resumed; it was blocked because {}", before.text());
        }
        return;
    };

    let why = reason.text();
    match reason {
        BlockedReason::DiskFull => tracing::error!(
            "publishing blocked: {why}; free disk space or lower the streams' max_bytes \
                 or max_age; reads and acknowledgements still work, and publishing resumes \
                 automatically; for the engine \"memory\", the disk is a share of memory.budget"
        ),
        BlockedReason::StorageFailed => tracing::error!(
            "publishing blocked: {why}; check the disk, then restart the server; \
                 stored messages can still be read"
        ),
        BlockedReason::OverQuota => tracing::warn!(
            tenant = tenant.api_name(),
            "publishing blocked: {why}; lower the retention limits of its streams, or \
                 raise its stored_bytes quota"
        ),
        BlockedReason::LowMemory => tracing::warn!(
            used = budget.used(),
            limit = budget.limit(),
            tenant_used = budget.usage(),
            tenant_quota = budget.quota(),
            "publishing blocked: {why}; raise memory.budget or the tenant's memory_bytes, or \
                 check the memory metrics for the cause; publishing resumes automatically \
                 below 80 %"
        ),
    }
}
