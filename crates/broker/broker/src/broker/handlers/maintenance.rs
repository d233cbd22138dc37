//! Periodic work: the sweep, resource checks, cursor flushes, compaction and unpin scans.
//!
//! The home is the shard with the tenant's catalog, sessions and queues. A pinned record is kept
//! only because a receiver still needs it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_api::BlockedReason;
use model::budget::MemoryClass;
use storage::{EngineStats, Op, ReadError, SubmitError, WriteMode};

use crate::auth::AuthEvent;
use crate::broker::borrow::{CursorHandler, SessionHandler};
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::client_events;
use crate::broker::handlers::stream::api::full_streams;
use crate::broker::state::TenantState;
use crate::context::ids::SessionId;
use crate::context::metrics::set;
use crate::context::reserved_logs::{self, RESERVED_LOGS};
use crate::context::tables::{SCAN_PAGE_ROWS, table};
use crate::context::write_scope::split_by_scope;
use crate::context::{Context, EventContext};
use crate::event::{EventKind, TimerEvent};
use crate::limits::LimitEvent;
use crate::limits::resources::{log_blocked_change, stored_bytes};
use crate::pins::{PinEvent, scan};
use crate::publish::pending::PendingFlush;
use crate::request_context::RequestContext;
use crate::streams::retention::submit_trims;
use crate::streams::{StreamEvent, compaction};

/// Interval of the maintenance tick.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Number of ticks between runs of the less urgent maintenance tasks.
const SLOW_SWEEP_TICKS: u64 = 10;
/// Interval between the steps of a sweep over many sessions. It limits the rate of cursor writes.
const SESSION_SWEEP_INTERVAL: Duration = Duration::from_millis(200);
/// Approximate maximum size of one background write.
const FLUSH_BYTES: usize = 1 << 20;

impl TenantHandle {
    /// Executes one step of the active run.
    pub(crate) fn compaction_step(&self, cx: &RequestContext<'_>) {
        let run = {
            let state = &mut *self.broker.lock();
            state.compactor.take_run(cx, &state.catalog, &mut state.secrets)
        };
        // There is no run if no log is waiting for its compaction.
        let Some(mut run) = run else { return };

        let result = run.step(cx.engine(), cx.counters());
        if let Err(ReadError::NotResident) = result {
            let shared = cx.shared.clone();
            cx.load(compaction::STEP_BYTES, move |engine, _| {
                // The kind of error does not matter: after any failure, `end_step` pauses the log,
                // and a later round starts over.
                let result = run.step(engine, &shared.counters).ok();
                StreamEvent::CompactionLoaded(run, result)
            });
            return;
        }
        let state = &mut *self.broker.lock();
        state.compactor.end_step(cx, &mut state.timers, run, result.ok());
    }

    /// Executes one step of the active scan, if there is one.
    pub(crate) fn unpin_scan_step(&self, cx: &RequestContext<'_>) {
        let scan = {
            let state = &mut *self.broker.lock();
            state.pins.take_scan(&state.catalog)
        };
        let Some(mut scan) = scan else { return };

        let step = scan.advance(cx.engine(), cx.batches(), &cx.shared.router);
        if step.needs_load() {
            let shared = cx.shared.clone();
            cx.load(scan::STEP_BYTES, move |engine, batches| {
                let step = scan.advance(engine, batches, &shared.router);
                PinEvent::Scanned(scan, step)
            });
            return;
        }
        self.broker.lock().on_pin_event(cx, PinEvent::Scanned(scan, step));
    }
}

impl TenantState {
    /// Continues the active scan.
    pub(crate) fn on_pin_event(&mut self, cx: &RequestContext<'_>, event: PinEvent) {
        self.pins.on_event(cx, &mut self.timers, &self.commits, &mut self.sessions, event);
    }

    /// Checks storage health, memory and quotas, and notifies clients of changes. It also resumes
    /// the retained deliveries and blocked publishes that no longer have to wait.
    pub(crate) fn check_resources(&mut self, cx: &RequestContext<'_>) {
        let stats = cx.shared.engine.stats();
        self.update_memory_budget(cx, &stats);
        let resources = &cx.shared.resources;
        resources.update_health(stats.health);

        let limit = cx.shared.authorizer.tenant_quota().stored_bytes;
        // Only the home knows the sizes of all partitions, so other shards use its report.
        let (over_quota, full_streams) = if cx.shared.shards.is_home() {
            let over_quota = limit.is_some_and(|limit| self.stored_bytes(cx) >= limit);
            (over_quota, full_streams(&self.catalog, cx))
        } else {
            let quotas = cx.shared.shards.reports().quotas.clone();
            (quotas.tenant, quotas.streams.into_iter().collect())
        };
        let owner_over_quota = self.owners.update_usage(cx, &cx.shared.authorizer, &self.catalog);
        let has_full_streams = self.owners.set_full_streams(full_streams);
        resources.set_over_quota(over_quota, owner_over_quota || has_full_streams);

        let reason = resources.blocked_reason();
        if reason != self.blocked_reason {
            self.change_blocked_reason(cx, reason);
        }

        if !resources.should_postpone_retained() {
            for conn in self.retained.take_postponed() {
                self.retained.schedule(cx, conn);
            }
        }
        if reason.is_none() && !self.blocked.is_empty() {
            // Each worker retries the publishes of its own connections, so that new ones cannot
            // overtake them.
            self.post_all(cx, LimitEvent::RetryBlocked);
        }
    }

    /// Blocks or unblocks publishing, and tells the operator and the clients.
    fn change_blocked_reason(&mut self, cx: &RequestContext<'_>, reason: Option<BlockedReason>) {
        let resources = &cx.shared.resources;
        // Writes also fail when a leader steps down. A replica logs its real failures itself.
        let is_replica_failure = reason == Some(BlockedReason::StorageFailed)
            && cx.shared.shards.shard_channels.is_cluster();
        if !is_replica_failure {
            log_blocked_change(&cx.shared.tenant, self.blocked_reason, reason, resources.budget());
        }

        self.blocked_reason = reason;
        resources.set_publishing_blocked(reason.is_some());
        // Each worker notifies its own connections.
        self.post_all(cx, LimitEvent::PublishingBlocked);
    }

    /// Returns the total size of all streams, retained messages and waiting messages.
    fn stored_bytes(&self, cx: &RequestContext<'_>) -> u64 {
        let streams: u64 = self.catalog.streams().map(|stream| stored_bytes(cx, stream)).sum();
        let waiting: u64 =
            RESERVED_LOGS.iter().map(|log| reserved_logs::bytes(cx.engine(), *log)).sum();
        streams + waiting + cx.shared.retained.bytes() as u64
    }

    fn post_all(&self, cx: &RequestContext<'_>, event: LimitEvent) {
        for worker in 0..cx.shared.workers.load(Ordering::Relaxed) {
            cx.post(worker, event);
        }
    }

    /// Reports the estimated memory usage of the broker and the engine to the budget.
    fn update_memory_budget(&self, cx: &RequestContext<'_>, stats: &EngineStats) {
        /// Estimated size of a timer.
        const TIMER: usize = 64;
        let metric = |name: &str| {
            let found = stats.metrics.iter().find(|metric| metric.name == name);
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "bytes")]
            found.map_or(0, |metric| metric.value as u64)
        };

        let cursors = self.sessions.buffered_memory()
            + self.expiry.memory()
            + self.scheduler.memory()
            + cx.shared.reader_health_bytes.load(Ordering::Relaxed)
            + self.timers.len() * TIMER;
        let routing = self.memory_usage.unacked
            + cx.shared.aliases.memory()
            + cx.shared.live_subjects.memory()
            + cx.shared.authorizer.memory()
            + cx.shared.audit.memory()
            + cx.shared.client_history.memory()
            + cx.shared.presence.memory();

        let budget = cx.shared.resources.budget();
        // Overwrite the engine's figures instead of adding this tenant's part, because all tenants
        // share one engine and report the same totals.
        let commits = budget.used_by(MemoryClass::Commits);
        // Transactions have their own class. They are charged before they reach the engine, so they
        // can exceed its pending bytes.
        budget.set(MemoryClass::WriteQueue, stats.pending_bytes.saturating_sub(commits));
        let shards = &cx.shared.shards;
        // In a cluster, each replica has its own caches, which are not part of the budget.
        if !shards.shard_channels.is_cluster() {
            let batches = metric("tail_cache_bytes") + metric("tier_cache_bytes");
            budget.set(MemoryClass::TailCache, batches);
            budget.set(MemoryClass::IndexCache, metric("index_cache_bytes"));
        }

        self.admission().account_memory(cx);
        cx.shared.resources.measure_index(cx.engine());
        // All tenants share the shard channels, so only the default tenant is charged for them.
        let shard_channels = if shards.tenant() == 0 { shards.shard_channels.memory() } else { 0 };
        budget.set_usage(MemoryClass::Routing, (routing + shard_channels) as u64);
        budget.set_usage(MemoryClass::Cursors, cursors as u64);
        let relayed = self.relays.transactions.pending_bytes() + self.confirmations.memory();
        budget.set_usage(MemoryClass::Inbound, (self.blocked.bytes() + relayed) as u64);
        set(&cx.shared.counters.publishes_blocked, self.blocked.len());
    }

    /// Recomputes the memory estimates of queues and connections.
    pub(crate) fn measure_memory(&mut self) {
        self.queues.measure_memory();
        self.session_handler().sweep_exclusive();
        self.memory_usage.unacked = self.queues.measure_clients();
    }

    /// Forgets the unbound queues that have got their withheld records.
    fn sweep_former_bindings(&mut self, cx: &RequestContext<'_>) {
        // If a relay log withholds records, they precede all that the relay will bring.
        let first_unrouted = |log| match self.transactions.logs.get(&log) {
            Some(withheld) => Some(withheld.offsets.start),
            None => self.relays.ends.get(&log).map(|end| end.received),
        };
        for ops in self.queues.sweep_former_bindings(first_unrouted).chunks(SCAN_PAGE_ROWS) {
            cx.submit_detached(ops.to_vec(), WriteMode::Async);
        }
    }

    /// Runs one maintenance tick.
    pub(crate) fn sweep(&mut self, cx: &mut RequestContext<'_>) {
        self.timers.schedule(cx, cx.now.instant + SWEEP_INTERVAL, TimerEvent::Sweep);
        self.check_resources(cx);

        cx.shared.audit.find_stream(&self.catalog);
        cx.shared.sweep_audit(cx.now.unix_ms);
        cx.shared.sweep_client_history(cx.now.unix_ms);
        cx.shared.batches.sweep();
        cx.shared.loader.sweep();
        for conn in cx.shared.authorizer.take_expired(cx.now.unix_ms) {
            cx.post(conn.worker, AuthEvent::Kick(conn));
        }

        let mut trims = Vec::new();
        for name in self.retention.expire(cx, &self.catalog, &mut trims) {
            self.stream_handler().start_expiry(cx, &name);
        }
        match self.view_sweep.take() {
            Some(sweep) => self.view_sweep = sweep.step(cx, &self.catalog, trims),
            // The last step still reads the disk, for which retention must not wait any longer.
            None => submit_trims(cx, trims),
        }

        cx.shared.retained.expire(cx.now.unix_ms, |keys| {
            let remove = |key| Op::Remove { table: table::RETAINED, key };
            let ops = keys.into_iter().map(remove).collect();
            cx.submit_detached(ops, WriteMode::Async);
        });
        let node = cx.shared.node.get().clone();
        self.compactor.sweep(cx, &mut self.timers, &self.catalog, node.limits.max_spared_ms);

        if cx.shared.resources.storage_error().is_none() {
            self.sessions.retry_wills();
        }
        self.queues.retry_unrouted(cx);
        self.sessions.retry_catch_up(cx);

        // After a failover, keep the sessions reserved for their connections while those are still
        // attaching again.
        let is_restoring = cx.shared.shards.shard_channels.restore.is_advancing(cx.now.instant);
        if !is_restoring {
            self.sessions.expire_claims(cx, &cx.shared.authorizer);
        }
        self.sessions.limit_expiry(cx, node.limits.max_session_expiry_ms);

        client_events::refresh(cx.shared);
        let needs_reports = cx.shared.presence.sweep(cx, is_restoring);
        if needs_reports {
            client_events::request_reports(cx.shared);
        }

        self.consumers.sweep(cx);
        self.consumer_handler().announce_push_subjects(cx);
        self.transaction_handler().retry_transactions(cx);
        self.archive_idle_ids(cx);
        self.sweep_group_captures(cx);
        self.relay_handler().sweep_relays(cx);
        self.sweep_former_bindings(cx);

        self.ticks += 1;
        let is_slow_tick = self.ticks.is_multiple_of(SLOW_SWEEP_TICKS);
        // Enforce the limits on pinned records only at the home shard. On other shards, records are
        // pinned until they are relayed to the home, and none of them may be dropped.
        if cx.shared.shards.is_home() && (is_slow_tick || self.pins.is_disk_nearly_full()) {
            let Self { pins, timers, catalog, commits, sessions, queues, .. } = self;
            pins.set_max_session_bytes(node.limits.max_session_backlog_bytes);
            pins.enforce(cx, timers, catalog, cx.shared.shards.home(), commits, sessions, queues);
        }
        if is_slow_tick {
            self.slow_sweep(cx);
        }
    }

    /// Runs the less urgent maintenance tasks.
    fn slow_sweep(&mut self, cx: &RequestContext<'_>) {
        let router = &cx.shared.router;
        let has_expired_leases = router.read().has_expired_leases(cx.now.unix_ms);
        if has_expired_leases {
            router.update(|router| router.sweep_leases(cx.now.unix_ms));
        }
        cx.shared.retained.sweep();
        self.measure_memory();
        self.log_rejections(cx);
        if !self.sessions.is_sweeping() {
            self.session_handler().sweep_sessions(cx);
        }
        self.cursor_handler().flush(cx);
    }
}

impl SessionHandler<'_> {
    /// Runs one step of the sweep over the sessions, and schedules the next one.
    pub(crate) fn sweep_sessions(&mut self, cx: &RequestContext<'_>) {
        if self.sessions.sweep() {
            let at = cx.now.instant + SESSION_SWEEP_INTERVAL;
            self.timers.schedule(cx, at, TimerEvent::SweepSessions);
        }
        if self.sessions.has_dirty_cursors() {
            self.timers.flush_soon(cx);
        }
    }
}

impl CursorHandler<'_> {
    /// Writes the buffered cursors and settlements. If a crash loses them, messages are only
    /// redelivered.
    pub(crate) fn flush(&mut self, cx: &RequestContext<'_>) {
        self.timers.on_flush();
        let mut ops = self.queues.take_changes();
        self.sessions.take_cursors(self.commits, &mut ops);
        if self.sessions.has_dirty_cursors() {
            self.timers.flush_soon(cx);
        }
        self.consumers.flush(cx);
        split_by_scope(ops).for_each(|ops| self.write_in_parts(cx, ops));
    }

    /// Writes independent operations, in several writes if they are large.
    fn write_in_parts(&self, cx: &RequestContext<'_>, ops: Vec<Op>) {
        let mut bytes = 0;
        let mut write = Vec::new();
        for op in ops {
            bytes += estimated_size(&op);
            write.push(op);
            if bytes > FLUSH_BYTES {
                bytes = 0;
                self.write_flush(cx, std::mem::take(&mut write));
            }
        }
        if !write.is_empty() {
            self.write_flush(cx, write);
        }
    }

    fn write_flush(&self, cx: &RequestContext<'_>, ops: Vec<Op>) {
        let flushed = Box::new(self.pending_flush(&ops));
        let failed = self.queues.failed_flushes().clone();
        cx.submit(ops, WriteMode::Async, cx.worker, move |result| {
            if result.is_err() && !flushed.queues.is_empty() {
                failed.fetch_add(1, Ordering::Release);
            }
            EventKind::CursorsPersisted(flushed, result.err())
        });
    }

    /// Records the contents of a flush, so that they can be retried if it fails.
    pub(crate) fn pending_flush(&self, ops: &[Op]) -> PendingFlush {
        let mut sessions = Vec::new();
        let mut logs = std::collections::BTreeSet::new();
        let mut queues = Vec::new();
        for op in ops {
            if let Op::Cursor { name, log, .. } = op {
                if self.consumers.waits_for_sessions(*log) {
                    logs.insert(*log);
                }
                if let Ok(id) = name[..].try_into() {
                    sessions.push(SessionId::from_be_bytes(id));
                }
            } else {
                queues.push(op.clone());
            }
        }

        sessions.dedup();
        PendingFlush { flush: self.sessions.last_flush(), sessions, logs, queues }
    }

    /// Handles the result of a flush. After a failure, its contents join a later flush.
    pub(crate) fn on_flushed(
        &mut self,
        cx: &RequestContext<'_>,
        flush: PendingFlush,
        error: Option<&SubmitError>,
    ) {
        self.sessions.on_flushed(flush.flush, &flush.sessions, error.is_none());
        for log in &flush.logs {
            self.consumers.on_cursors_changed(cx, *log);
        }

        let Some(error) = error else { return };
        // The engine's thread has counted this failure. Take it off the count, which covers only
        // flushes whose changes have not been restored.
        if !flush.queues.is_empty() {
            self.queues.failed_flushes().fetch_sub(1, Ordering::Release);
        }
        self.queues.restore_changes(flush.queues);
        // Retry soon only if storage was busy. Otherwise the maintenance tick retries, to avoid a
        // busy loop.
        if *error == SubmitError::Busy {
            self.timers.flush_soon(cx);
        }
    }
}

/// Estimates the encoded size of a background operation in bytes.
fn estimated_size(op: &Op) -> usize {
    match op {
        Op::Settle { queue_offsets, .. } => 64 + 8 * queue_offsets.len(),
        Op::SetSizes { runs, .. } => 64 + size_of_val(&runs[..]),
        Op::Unpin { ranges, .. } => 64 + 16 * ranges.len(),
        Op::UpdateRefs { states, .. } => 64 + 24 * states.len(),
        Op::Cursor { state: Some(state), .. } => {
            128 + 16 * state.acked.len() + 24 * state.pending.len()
        }
        Op::Cursor { state: None, .. }
        | Op::CreateLog { .. }
        | Op::SetRetention { .. }
        | Op::DropLog(_)
        | Op::Append(_)
        | Op::Advance { .. }
        | Op::Trim { .. }
        | Op::Delete { .. }
        | Op::Put { .. }
        | Op::PutEnd { .. }
        | Op::Remove { .. }
        | Op::ExpireProducers { .. }
        | Op::NoteSkipped { .. }
        | Op::Staged(_)
        | Op::CountRemovals(_)
        | Op::UseReserve => 128,
        Op::Import { part, .. } => part.bytes(),
        Op::CountSubjects { older, .. } => 64 + older.bytes(),
    }
}
