//! Whether publishing is taken: the health of the engine and the memory of the node.
//!
//! ```text
//! the engine is full, or has stopped    what is to be stored is refused, or parked
//! memory from 90 %                      what is to be kept at all is refused, or parked
//! memory from 80 %                      what was promised to nobody is not kept
//! the tenant's quota is full            what is to be stored is refused, or parked
//! that of a stream's maker is full      what is to be stored in it is refused
//! memory from 90 %, or a worker behind  last values for new subscriptions wait
//! ```
//!
//! Sessions are told when it begins and when it is over. Reading, acknowledging and everything else
//! that frees room go on meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use meta::Stream;
use model::budget::{MemoryAccount, MemoryBudget, MemoryClass, PressureLevel};
use protocol::RequestError;
use storage::{EngineStats, Health, LogId, SubmitError};

use crate::completion::{BrokerEvent, EventKind};
use crate::state::BrokerState;
use crate::stats::set;
use crate::turn::RequestContext;

/// Looks in a row at which an engine that refused a write, and never said that it is full, must say
/// that all is well.
const HEALTHY_CHECKS: u8 = 5;

/// What is known of the node's room.
#[derive(Debug)]
pub(crate) struct ResourceMonitor {
    pub(crate) budget: Arc<MemoryAccount>,
    /// [`Health`] as last known.
    health: AtomicU8,
    /// Looks since the last write that was refused for want of room.
    healthy_checks: AtomicU8,
    /// The engine itself said that it is full.
    reported_full: AtomicBool,
    /// Memory went over the mark and has not come down far enough yet.
    low_memory: AtomicBool,
    /// The tenant has stored as much as it may.
    over_quota: AtomicBool,
    /// Users have: their streams take nothing more.
    owner_over_quota: AtomicBool,
    /// What sessions are to know.
    publishing_blocked: AtomicBool,
    /// Places given to publishes that may wait.
    next_sequence: AtomicU64,
    /// Workers that do not keep up, one bit each.
    overloaded_workers: AtomicU64,
}

/// Why publishing is refused, in words for the operator.
pub(crate) const DISK_FULL: &str = "no space is left on the disk of the data folder";
pub(crate) const STORAGE_FAILED: &str = "a write or sync to the data folder has failed";
pub(crate) const LOW_MEMORY: &str = "memory is over 90 % of the budget";
pub(crate) const OVER_QUOTA: &str = "the tenant holds as many bytes as its quota allows";

impl ResourceMonitor {
    pub(crate) fn new(budget: Arc<MemoryAccount>) -> Self {
        Self {
            budget,
            health: AtomicU8::new(HEALTH_GOOD),
            healthy_checks: AtomicU8::new(0),
            reported_full: AtomicBool::new(false),
            low_memory: AtomicBool::new(false),
            over_quota: AtomicBool::new(false),
            owner_over_quota: AtomicBool::new(false),
            publishing_blocked: AtomicBool::new(false),
            next_sequence: AtomicU64::new(0),
            overloaded_workers: AtomicU64::new(0),
        }
    }

    /// Why nothing may be stored now.
    pub(crate) fn storage_error(&self) -> Option<RequestError> {
        match self.health.load(Ordering::Relaxed) {
            HEALTH_GOOD if self.is_over_quota() => Some(RequestError::ResourceExhausted),
            HEALTH_GOOD => self.memory_error(),
            HEALTH_POISONED => Some(RequestError::StorageUnavailable),
            _ => Some(RequestError::ResourceExhausted),
        }
    }

    /// Why nothing may be kept, in memory either.
    pub(crate) fn memory_error(&self) -> Option<RequestError> {
        let low_memory = self.low_memory.load(Ordering::Relaxed)
            || self.budget.level() >= PressureLevel::RejectPublishes;
        low_memory.then_some(RequestError::ResourceExhausted)
    }

    /// Whether the tenant has stored as much as it may.
    pub(crate) fn is_over_quota(&self) -> bool {
        self.over_quota.load(Ordering::Relaxed)
    }

    /// Whether some streams take nothing more because of who has made them.
    pub(crate) fn any_owner_over_quota(&self) -> bool {
        self.owner_over_quota.load(Ordering::Relaxed)
    }

    /// Whether what was promised to nobody is let go.
    pub(crate) fn should_drop_transient(&self) -> bool {
        self.low_memory.load(Ordering::Relaxed)
            || self.budget.level() >= PressureLevel::DropTransient
    }

    /// Whether sessions are to know that publishing is refused.
    pub(crate) fn is_publishing_blocked(&self) -> bool {
        self.publishing_blocked.load(Ordering::Acquire)
    }

    /// Whether last values wait: whoever asks for them gets them later, and all of them.
    pub(crate) fn should_postpone_retained(&self) -> bool {
        self.overloaded_workers.load(Ordering::Relaxed) != 0
            || self.budget.level() >= PressureLevel::RejectPublishes
    }

    /// A worker does not keep up, or does again.
    pub(crate) fn set_overloaded(&self, worker: u16, overloaded: bool) {
        let bit = 1 << (worker % 64);
        match overloaded {
            true => self.overloaded_workers.fetch_or(bit, Ordering::Relaxed),
            false => self.overloaded_workers.fetch_and(!bit, Ordering::Relaxed),
        };
    }

    /// The place of a publish among those that may wait.
    pub(crate) fn take_sequence(&self) -> u64 {
        self.next_sequence.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Why publishing is refused, in words.
    pub(crate) fn blocked_reason(&self) -> Option<&'static str> {
        match self.health.load(Ordering::Relaxed) {
            HEALTH_GOOD if self.low_memory.load(Ordering::Relaxed) => Some(LOW_MEMORY),
            HEALTH_GOOD => self.is_over_quota().then_some(OVER_QUOTA),
            HEALTH_POISONED => Some(STORAGE_FAILED),
            _ => Some(DISK_FULL),
        }
    }

    /// The engine refused a write; whether that is news.
    pub(crate) fn on_write_error(&self, error: &SubmitError) -> bool {
        let health = match error {
            SubmitError::Full => HEALTH_FULL,
            SubmitError::Poisoned => HEALTH_POISONED,
            SubmitError::NoLog(_)
            | SubmitError::OutOfOrder
            | SubmitError::Fenced
            | SubmitError::Limit(_)
            | SubmitError::Bound(_)
            | SubmitError::Busy => return false,
        };
        self.healthy_checks.store(0, Ordering::Relaxed);
        self.health.fetch_max(health, Ordering::Relaxed) < health
    }

    /// Takes in what the engine says of itself.
    fn update_health(&self, reported: Health) {
        let reported = match reported {
            Health::Good => HEALTH_GOOD,
            Health::Full => HEALTH_FULL,
            Health::Poisoned => HEALTH_POISONED,
        };
        if reported > HEALTH_GOOD {
            self.reported_full.store(true, Ordering::Relaxed);
            self.health.fetch_max(reported, Ordering::Relaxed);
        } else if self.health.load(Ordering::Relaxed) == HEALTH_FULL {
            let checks = self.healthy_checks.fetch_add(1, Ordering::Relaxed).saturating_add(1);
            if checks >= HEALTHY_CHECKS || self.reported_full.swap(false, Ordering::Relaxed) {
                self.health.store(HEALTH_GOOD, Ordering::Relaxed);
            }
        }
        let level = self.budget.level();
        if level >= PressureLevel::RejectPublishes {
            self.low_memory.store(true, Ordering::Relaxed);
        } else if level < PressureLevel::DropTransient {
            self.low_memory.store(false, Ordering::Relaxed);
        }
    }
}

// In the order in which one goes over the other.
const HEALTH_GOOD: u8 = 0;
const HEALTH_FULL: u8 = 1;
const HEALTH_POISONED: u8 = 2;

impl BrokerState {
    /// Looks at the engine and at memory, and tells of what has changed.
    pub(crate) fn check_resources(&mut self, cx: &RequestContext<'_>) {
        let stats = cx.shared.engine.stats();
        self.update_memory_budget(cx, &stats);
        let resources = &cx.shared.resources;
        resources.update_health(stats.health);
        let limit = cx.shared.authorizer.tenant_quota().stored_bytes;
        let over_quota = limit.is_some_and(|limit| self.stored_bytes(cx) >= limit);
        resources.over_quota.store(over_quota, Ordering::Relaxed);
        let owner_over_quota = self.owners.update_usage(cx, &self.catalog);
        resources.owner_over_quota.store(owner_over_quota, Ordering::Relaxed);
        let reason = resources.blocked_reason();
        if reason != self.blocked_reason {
            log_blocked_change(self.blocked_reason, reason, &resources.budget);
            self.blocked_reason = reason;
            resources.publishing_blocked.store(reason.is_some(), Ordering::Release);
            // Each worker tells its own connections.
            self.post_all(cx, || EventKind::PublishingBlocked);
        }
        if !resources.should_postpone_retained() {
            for conn in std::mem::take(&mut self.postponed) {
                self.schedule_retained(cx, conn);
            }
        }
        if reason.is_none() && !self.blocked.is_empty() {
            // Each takes those of its own connections, so that nothing overtakes them.
            self.post_all(cx, || EventKind::RetryBlocked);
        }
    }

    /// What all streams and last values hold.
    fn stored_bytes(&self, cx: &RequestContext<'_>) -> u64 {
        let streams: u64 = self.catalog.streams().map(|stream| stored_bytes(cx, stream)).sum();
        streams + cx.shared.retained.bytes() as u64
    }

    fn post_all(&self, cx: &RequestContext<'_>, event: impl Fn() -> EventKind) {
        for worker in 0..cx.shared.workers.load(Ordering::Relaxed) {
            cx.shared.events.post(worker, BrokerEvent(event()));
        }
    }

    /// What the broker and the engine hold in memory, about.
    fn update_memory_budget(&self, cx: &RequestContext<'_>, stats: &EngineStats) {
        /// What a timer, a waiting read, a stream and a route take, with their names.
        const TIMER: usize = 64;
        const READ: usize = 1_000;
        const STREAM: usize = 1_000;
        const ROUTE: u64 = 500;
        let metric = |name: &str| {
            let found = stats.metrics.iter().find(|metric| metric.name == name);
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "bytes")]
            found.map_or(0, |metric| metric.value as u64)
        };
        let counters = &cx.shared.counters;
        let budget = &cx.shared.resources.budget;
        let (timers, reads) = (self.timers.len() * TIMER, self.fetches.len() * READ);
        let cursors = self.memory_usage.sessions + timers + reads;
        let names = (self.catalog.stream_count() + self.catalog.view_count()) * STREAM;
        let routes = cx.shared.routes.load(Ordering::Relaxed) * ROUTE;
        // There is one engine for all tenants.
        budget.set(MemoryClass::WriteQueue, stats.pending_bytes);
        budget.set(MemoryClass::TailCache, metric("tail_cache_bytes"));
        budget.set(MemoryClass::IndexCache, metric("index_cache_bytes"));
        budget.set(MemoryClass::State, metric("state_memory_bytes"));
        budget.set_usage(
            MemoryClass::Routing,
            (names + self.memory_usage.subscriptions) as u64 + routes,
        );
        budget.set_usage(MemoryClass::Cursors, cursors as u64);
        budget.set_usage(MemoryClass::Inbound, self.blocked.bytes() as u64);
        set(&counters.publishes_blocked, self.blocked.len());
    }
}

/// What takes a walk to add up: as it was when that was last done.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryUsage {
    /// Sessions and group cursors.
    sessions: usize,
    /// Live subscriptions, consumers and unsettled deliveries of connections.
    subscriptions: usize,
}

impl BrokerState {
    /// Adds up what sessions, cursors and connections hold.
    pub(crate) fn measure_memory(&mut self) {
        self.queues.measure_memory();
        let sessions: usize = self.sessions.iter().map(|(_, session)| session.memory()).sum();
        self.memory_usage = MemoryUsage {
            sessions: sessions + self.consumers.memory(),
            subscriptions: self.connections.memory(),
        };
    }
}

/// What the logs of a stream hold, out of sight or not.
pub(crate) fn stored_bytes(cx: &RequestContext<'_>, stream: &Stream) -> u64 {
    let bounds = stream.logs.iter().filter_map(|log| cx.shared.engine.bounds(LogId(*log)));
    bounds.map(|bounds| bounds.bytes + bounds.pinned_bytes).sum()
}

/// One line for each change, with what to do about it.
fn log_blocked_change(before: Option<&str>, now: Option<&str>, budget: &MemoryBudget) {
    match now {
        Some(DISK_FULL) => tracing::error!(
            "publishing is refused: {DISK_FULL}; free space there, or let streams keep less (max_bytes, \
             max_age); reading and acknowledging go on, and publishing will by itself"
        ),
        Some(STORAGE_FAILED) => tracing::error!(
            "publishing is refused: {STORAGE_FAILED}; look at the disk, then start the server again; \
             what is stored can be read"
        ),
        Some(OVER_QUOTA) => tracing::warn!(
            "publishing is refused: {OVER_QUOTA}; let its streams keep less, or raise stored_bytes"
        ),
        Some(why) => tracing::warn!(
            used = budget.used(),
            limit = budget.limit(),
            "publishing is refused: {why}; raise memory.budget, or look at the metrics for who \
             holds it; it goes on by itself below 80 %"
        ),
        None => {
            let before = before.unwrap_or_default();
            tracing::info!("publishing goes on; it was refused because {before}");
        }
    }
}
