//! Restores the state of every component from storage when the broker opens.
//!
//! In a cluster, the home is the shard that owns the tenant's catalog. A relay carries the records
//! of a partition between its shard and the home. An orphan is a row that is no longer needed.
//!
//! A handover is a planned change of the leader, which carries over the state that was only in
//! memory (ADR 118). Its mark is the row that tells this state from the durable one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{
    Alter, Consumption, Declare, Durability, ExchangeDeclaration, MessageTtl, Now,
    QueueDeclaration, QueueOptions, Retention, StreamDeclaration, StreamOptions, StreamRef,
};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use storage::{Engine, LogId, Op, WriteMode};

use super::handlers::maintenance::SWEEP_INTERVAL;
use super::options::{DefaultStream, TenantOptions};
use super::state::TenantState;
use crate::auth::audit::{AuditLog, details};
use crate::broker::handlers::capture::register_capture;
use crate::broker::handlers::publish::record_rules::complete_retention;
use crate::context::Context;
use crate::context::durable_timers::store_deadlines;
use crate::context::ids::QueueId;
use crate::context::random::random_id;
use crate::context::sink::NullSink;
use crate::context::tables::{
    DEFAULT_STREAM, OpenError, SCAN_PAGE_ROWS, catalog_ops, table, write_blocking,
};
use crate::event::TimerEvent;
use crate::group_captures::GroupCaptures;
use crate::handover::HandoverMark;
use crate::queues::QueueTimer;
use crate::queues::shutdown::CleanShutdown;
use crate::request_context::RequestContext;
use crate::resource_policies::ResourcePolicies;
use crate::routing::bindings::exchange_named;
use crate::routing::groups::is_deleted_when_unused;
use crate::routing::router::SubjectRouter;
use crate::routing::target::target_stream_of;
use crate::shared::SharedState;
use crate::streams::bookmarks;
use crate::streams::bucket::BucketStreams;
use crate::streams::producer_ids::{PRODUCER_KEY, ProducerIds};
use crate::streams::registry::{durability_of, store_stream};
use crate::streams::retention::log_policy;

/// The row of the node table with the limits that the configuration last gave the default stream.
const DEFAULT_LIMITS_KEY: &[u8] = b"default_stream";
/// The prefix of the rows of the node table with the options that the configuration last gave a stream.
const CONFIGURED_OPTIONS_PREFIX: &[u8] = b"configured_options/";
/// The first offset of a log that replaces a lost one. No log reaches it in practice, so offsets
/// are not reused.
const REPLACEMENT_OFFSET: u64 = 1 << 44;
/// After this many unused log ids in a row, no log with a higher id is assumed to exist.
const UNUSED_LOG_IDS: u64 = 1 << 16;

pub(super) struct SystemStream {
    pub(super) name: &'static [u8],
    pub(super) partitions: u32,
    pub(super) retention: Retention,
    pub(super) durability: Durability,
}

/// Returns `true` if the buffer of a site has a flush interval, so that a crash can lose its records.
pub(super) fn delays_writes(catalog: &Catalog) -> bool {
    let buffer = catalog.stream(broker_api::SYNC_UP_STREAM.as_bytes());
    buffer.is_some_and(|buffer| buffer.options.flush_interval_ms > 0)
}

impl TenantState {
    /// Restores all components from the catalog and the tables, and adds the built-in exchanges. It
    /// also removes the orphans (stored state whose owner is gone) and starts the sweep timer.
    /// `handover` is `None` unless the broker opens after a planned change of the leader.
    pub(super) fn restore(
        &mut self,
        shared: &Arc<SharedState>,
        builtins: Vec<Declare>,
        handover: Option<&HandoverMark>,
        now: Now,
    ) -> Result<(), OpenError> {
        let engine = &shared.engine;
        let mut sink = NullSink;
        let cx = &RequestContext::new(now, &mut sink, shared, 0);

        for stream in self.catalog.streams().filter(|stream| !stream.internal) {
            shared.scopes.add_partitions(&stream.logs);
        }
        self.add_builtin_exchanges(builtins);

        let clean_shutdown = CleanShutdown::take(&**engine);
        self.note_sync_gap(shared, clean_shutdown.as_ref());

        self.policies = ResourcePolicies::restore(&**engine)?;
        self.settings = crate::tenant_settings::restore(&**engine)?;
        let limited_streams = self.restore_queues(cx, clean_shutdown.as_ref(), handover);

        let mut orphan_removals = Vec::new();
        shared.router.update(|router| {
            self.restore_routes(shared, router);
            self.restore_sessions(cx, router, &mut orphan_removals)
        })?;
        orphan_removals.extend(self.restore_consumers(cx)?);
        orphan_removals.extend(bookmarks::remove_volatile(&**engine, &self.catalog));
        let remote_transactions = self.relay_handler().restore_relays(cx, &mut orphan_removals)?;
        self.restore_relays_of_former_bindings(&**engine)?;
        for ops in orphan_removals.chunks(SCAN_PAGE_ROWS) {
            write_at_start(&**engine, ops.to_vec())?;
        }

        self.reapply_stream_limits(cx, limited_streams)?;

        self.delete_unused_shared_queues(shared, now);
        self.restore_authorization(cx)?;
        if let Some(mark) = handover {
            self.make_transient(cx, mark)?;
        }
        self.restore_deadlines(cx);
        if shared.shards.is_home() {
            self.moves.restore(&self.catalog);
        }
        shared.retained.restore()?;

        self.coordinators.attach(&shared.node);
        self.coordinators.restore(&**engine);
        self.group_captures = GroupCaptures::restore(&**engine, &shared.router)?;
        self.transaction_handler().restore_remote_transactions(&remote_transactions);
        self.transaction_handler().restore_transactions(cx);
        self.restore_producer_ids(&**engine)?;

        self.timers.add(now.instant + SWEEP_INTERVAL, TimerEvent::Sweep);
        Ok(())
    }

    /// Notes whether a crash can have lost records that this edge site had yet to upload, which is
    /// possible if it delays the writes to its upload buffer.
    fn note_sync_gap(&self, shared: &SharedState, clean_shutdown: Option<&CleanShutdown>) {
        let has_gap = clean_shutdown.is_none() && delays_writes(&self.catalog);
        shared.has_sync_gap.store(has_gap, Ordering::Relaxed);
    }

    /// Restores the removed bindings that still owe a queue records from another shard, and keeps
    /// the relays from there running until these records have arrived.
    fn restore_relays_of_former_bindings(&mut self, engine: &dyn Engine) -> Result<(), OpenError> {
        for (log, owed_end) in self.queues.restore_former_bindings(engine)? {
            self.relays.ends.entry(log).and_modify(|relay| relay.restore_withheld(owed_end));
        }
        Ok(())
    }

    fn restore_producer_ids(&mut self, engine: &dyn Engine) -> Result<(), OpenError> {
        if let Some(row) = engine.get(table::NODE, PRODUCER_KEY) {
            let next_id = row[..].try_into().map_err(|_| OpenError::Row(table::NODE))?;
            self.producers = ProducerIds::from(i64::from_be_bytes(next_id));
        }
        Ok(())
    }

    /// Adds the built-in exchanges to the catalog without storing them.
    fn add_builtin_exchanges(&mut self, builtins: Vec<Declare>) {
        for builtin in builtins {
            if let Declare::Exchange(exchange) = builtin {
                self.catalog.add_exchange(
                    ExchangeDeclaration { builtin: true, ..exchange },
                    &mut Vec::new(),
                );
            }
        }
    }

    /// Applies the limits of policies to the stream queues again, because a crash can have
    /// happened after a policy was stored and before the retention was.
    fn reapply_stream_limits(
        &mut self,
        cx: &RequestContext<'_>,
        limited_streams: Vec<QueueDeclaration>,
    ) -> Result<(), OpenError> {
        let engine = &cx.shared.engine;
        for queue in limited_streams {
            let ops = self.stream_handler().apply_stream_limits(cx, &queue.name, queue.options());
            if !ops.is_empty() {
                write_at_start(&**engine, ops)?;
            }
        }
        Ok(())
    }

    /// Restores the queues with their policies applied. Returns the stream queues whose limits a
    /// policy has changed.
    fn restore_queues(
        &mut self,
        cx: &RequestContext<'_>,
        shutdown: Option<&CleanShutdown>,
        handover: Option<&HandoverMark>,
    ) -> Vec<QueueDeclaration> {
        let shared = cx.shared;
        let queues: Vec<_> = self
            .catalog
            .queues()
            .map(|queue| (QueueId(queue.log), queue.declaration.clone()))
            .collect();
        let limits =
            |options: &QueueOptions| (options.is_stream, options.max_age_ms, options.max_bytes);

        if handover.is_none() && shared.shards.shard_channels.is_cluster() && !queues.is_empty() {
            self.queues.await_clients();
        }

        let mut carried = handover.map(|mark| mark.read_messages(cx)).unwrap_or_default();
        let mut limited_streams = Vec::new();
        for (id, declared) in queues {
            let effective = self.policies.queue(&shared.protocols.0, &declared);
            let has_policy = effective.options != declared.options;
            if declared.options().is_stream
                && limits(effective.options()) != limits(declared.options())
            {
                limited_streams.push(effective.clone());
            }

            self.queues.restore(
                cx,
                &mut self.timers,
                &shared.shared_subscriptions,
                id,
                effective,
                shutdown,
                &mut carried,
            );
            if has_policy {
                self.queues.set_declared(id, declared.options);
            }
        }

        if let Some(mark) = handover {
            self.queues.restore_placeholders(&mark.queues);
            self.queues.await_placeholders();
        }
        if self.queues.is_waiting_for_clients() {
            self.timers.add(cx.now().instant, TimerEvent::Queue(QueueTimer::ClientWait(None)));
        }

        // Restored queues and deleted ones can still owe dead letters. Leave those to a
        // timer, because they are assigned to workers, which do not exist yet.
        if self.queues.has_restored_dead_letters()
            || !shared.engine.scan(table::DELETED_QUEUES, &[], 1).is_empty()
        {
            self.timers.add(cx.now().instant, TimerEvent::Queue(QueueTimer::RestoreDeadLetters));
        }
        limited_streams
    }

    /// Creates the configured streams, corrects the settings of all logs, and measures the memory.
    pub(super) fn finish_recovery(
        &mut self,
        shared: &Arc<SharedState>,
        configured: &[StreamDeclaration],
        now: Now,
    ) -> Result<(), OpenError> {
        let mut sink = NullSink;
        let cx = RequestContext::new(now, &mut sink, shared, 0);
        for declaration in configured {
            self.configure_stream(&cx, declaration)?;
        }

        self.open_stream_logs(shared)?;

        self.measure_memory();
        // Each call measures some of the sessions. Repeat it until all are measured.
        while self.sessions.sweep() {}
        self.admission().account_memory(&cx);
        shared.resources.measure_index(&*shared.engine);
        Ok(())
    }

    /// Starts to track the commits of all streams, and corrects the settings of their local logs.
    fn open_stream_logs(&mut self, shared: &SharedState) -> Result<(), OpenError> {
        let mut ops = Vec::new();
        for stream in self.catalog.streams() {
            reconcile_log_policies(
                &*shared.engine,
                &shared.bucket_streams,
                stream,
                |log| shared.shards.is_local(log),
                &mut ops,
            );
            stream.logs.iter().for_each(|log| self.commits.open(&*shared.engine, LogId(*log)));
        }
        for ops in ops.chunks(SCAN_PAGE_ROWS) {
            write_at_start(&*shared.engine, ops.to_vec())?;
        }
        Ok(())
    }

    /// Deletes the queues of shared subscriptions that had only non-durable members before the
    /// restart, unless a handover has carried these.
    fn delete_unused_shared_queues(&mut self, shared: &Arc<SharedState>, now: Now) {
        let unused: Vec<Bytes> = self
            .queues
            .after(b"")
            .filter(|queue| queue.consumers() == 0 && !queue.has_revoked_consumers())
            .map(|queue| queue.declaration.name.clone())
            .filter(|name| is_deleted_when_unused(name) && !self.groups.has_durable(name))
            .collect();

        let mut sink = NullSink;
        let mut cx = RequestContext::new(now, &mut sink, shared, 0);
        for name in unused {
            self.queue_handler().remove_queue(&mut cx, &name);
        }
    }

    /// Starts the expiry of sessions that were connected when the server stopped, and schedules all
    /// recovered timers.
    fn restore_deadlines(&mut self, cx: &RequestContext<'_>) {
        let clock = cx.shared.engine.clock_ms();

        let mut deadlines = self.deadlines.take_missing();
        let mut rows = self.sessions.start_missing_expiries(clock, &mut deadlines);
        while !rows.is_empty() || !deadlines.is_empty() {
            let rest = rows.split_off(rows.len().min(SCAN_PAGE_ROWS));
            let page = std::mem::replace(&mut rows, rest);
            let rest = deadlines.split_off(deadlines.len().min(SCAN_PAGE_ROWS));
            let due = std::mem::replace(&mut deadlines, rest);
            store_deadlines(cx, page, due);
        }
        self.deadlines.arm_timer(cx, &mut self.timers, clock);
    }

    /// Creates a stream from the configuration, or updates its settings if it exists.
    pub(super) fn configure_stream(
        &mut self,
        cx: &RequestContext<'_>,
        declaration: &StreamDeclaration,
    ) -> Result<(), OpenError> {
        let fail = |reason: String| OpenError::Stream {
            name: String::from_utf8_lossy(&declaration.name).into_owned(),
            reason,
        };

        // Compare the configured options with those of the last start, which this row stores.
        let engine = &*cx.shared.engine;
        let key = Bytes::from([CONFIGURED_OPTIONS_PREFIX, &declaration.name[..]].concat());
        let previous_options: Option<StreamOptions> =
            engine.get(table::NODE, &key).and_then(|row| catalog::row::decode(row).ok());
        let has_new_options = previous_options.unwrap_or_default() != declaration.options;

        let mut has_all_settings = true;
        let mut ops = Vec::new();
        if let Some(stream) = self.catalog.stream(&declaration.name).cloned() {
            check_filters(&stream, declaration)?;

            // This call only validates the retention, so the completed copy is discarded.
            complete_retention(&self.coordinators, &mut declaration.retention.clone())
                .map_err(|reason| fail(reason.to_string()))?;
            check_durability(&stream, declaration.durability)?;
            let wanted = configured_stream(&stream, declaration, has_new_options);
            has_all_settings = self.reconfigure_stream(cx, &stream, &wanted, &mut ops);
        } else {
            self.stream_handler()
                .create_stream(cx, declaration, &mut ops)
                .map_err(|reason| fail(reason.to_string()))?;
        }
        if !ops.is_empty() {
            write_at_start(engine, ops)?;
        }

        // The row lets the next start see whether the configured options have changed.
        if has_new_options && has_all_settings {
            let value = catalog::row::encode(&declaration.options);
            write_at_start(engine, vec![Op::Put { table: table::NODE, key, value }])?;
        }
        Ok(())
    }

    /// Gives an existing stream its configured settings, and returns `true` if it now has all of them.
    /// A conflict is only logged, because a client's change must not prevent the next start.
    fn reconfigure_stream(
        &mut self,
        cx: &RequestContext<'_>,
        old: &Stream,
        wanted: &Stream,
        ops: &mut Vec<Op>,
    ) -> bool {
        let name = String::from_utf8_lossy(&old.name);
        let new = self.closest_allowed(cx, old, wanted);
        // `of_stream` describes the differences between two definitions as text.
        let ignored = details::of_stream(Some(&new), wanted);
        if !ignored.is_empty() {
            tracing::warn!(
                "stream {name:?} cannot get these configured settings: {ignored}; correct the \
                 configuration, or delete the stream"
            );
        }

        if new != *old {
            let changed = details::of_stream(Some(old), &new);
            tracing::warn!("the configuration replaces settings of stream {name:?}: {changed}");

            store_stream(
                &mut self.catalog,
                &cx.shared.shards,
                &cx.shared.bucket_streams,
                &new,
                ops,
            );
            self.stream_handler().record_rule_creators(
                cx,
                &new.name,
                &old.options,
                &new.options,
                ops,
            );
            // The router and the consumers have their own copies of the settings.
            register_capture(cx, &new);
            self.consumers.configure_stream(cx, &mut self.timers, &new);
        }
        ignored.is_empty()
    }

    /// Returns `old` with as many of the settings of `wanted` as an existing stream may change to.
    /// The result is not stored.
    fn closest_allowed(
        &mut self,
        cx: &RequestContext<'_>,
        old: &Stream,
        wanted: &Stream,
    ) -> Stream {
        if old.options.sealed {
            return old.clone();
        }

        // Start from the wanted settings, but keep the old values of those that cannot change.
        let mut options = with_permanent_of(&wanted.options, &old.options);
        let mut retention = wanted.retention.clone();
        if !can_change_policy(old, wanted) {
            options.consumption = old.options.consumption;
            retention.keep_unread = old.retention.keep_unread;
        }
        let policy_only_options =
            StreamOptions { consumption: options.consumption, ..(*old.options).clone() };

        // Try all options first. If the stream rejects them, try to change only the retention
        // policy, which consists of `consumption` and `keep_unread`.
        for options in [options, policy_only_options] {
            let is_unchanged =
                options == *old.options && retention.keep_unread == old.retention.keep_unread;
            if is_unchanged {
                break;
            }
            let alter = Alter {
                stream: StreamRef::Name(old.name.clone()),
                retention: retention.clone(),
                filters: None,
                options: Some(options),
                dry_run: false,
            };
            match self.stream_handler().altered(cx, old, &alter) {
                Ok(altered) => return altered,
                Err(error) => tracing::warn!(
                    "failed to reconfigure stream {:?}: {error}",
                    String::from_utf8_lossy(&old.name)
                ),
            }
        }

        // The options stay as they are, so apply only the retention limits. `keep_unread` stays
        // too, because it changes only as a part of the retention policy.
        retention.keep_unread = old.retention.keep_unread;
        Stream { retention, ..old.clone() }
    }

    /// Adds the captures of streams and all bindings to the router.
    fn restore_routes(&mut self, shared: &SharedState, router: &mut SubjectRouter) {
        for stream in self.catalog.streams().filter(|s| !s.internal) {
            router.set_capture(stream.logs[0], target_stream_of(stream));
        }
        for view in self.catalog.filter_views() {
            router.add_view_filter(view);
        }
        for exchange in self.catalog.exchanges_after(b"") {
            let exchange = self.policies.exchange(&shared.protocols.0, exchange);
            router.set_exchange_options(&exchange_named(&exchange.name), exchange.options());
        }
        let bindings: Vec<_> = self.catalog.bindings().cloned().collect();
        for binding in bindings {
            self.queue_handler().route_binding(router, &binding);
        }
    }

    /// Restores sessions with their wills, subscriptions and cursors.
    ///
    /// `orphans` receives the removal of rows that belong to no session.
    fn restore_sessions(
        &mut self,
        cx: &RequestContext<'_>,
        router: &mut SubjectRouter,
        orphans: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let shared = cx.shared;
        let engine = &*shared.engine;
        let Self { sessions, queues, deadlines, scheduler, timers, exclusive, groups, .. } = self;
        sessions.restore_rows(engine, orphans)?;
        sessions.restore_claims(cx)?;

        let mut rows = Vec::new();
        sessions.restore_wills(cx, deadlines, &shared.authorizer, &mut rows)?;
        scheduler.restore(cx, timers);
        // Do not wait for the rows of the wills. A failed write only makes their delay start again
        // after the next crash.
        rows.chunks(SCAN_PAGE_ROWS)
            .for_each(|rows| cx.submit_detached(rows.to_vec(), WriteMode::Async));

        sessions.restore_subscriptions(engine, router, exclusive, groups, orphans)?;
        sessions.restore_cursors(engine, orphans);
        let sent = sessions.restore_session_state(engine, &shared.protocols.0, orphans)?;
        queues.hold_restored(&sent);
        Ok(())
    }
}

/// Adds operations that set the retention policy of each log that differs from its stream's,
/// because the log is new or was created by a version without policies.
fn reconcile_log_policies(
    engine: &dyn Engine,
    bucket_streams: &BucketStreams,
    stream: &Stream,
    is_local: impl Fn(LogId) -> bool,
    ops: &mut Vec<Op>,
) {
    let policy = log_policy(stream, bucket_streams);
    for log in stream.logs.iter().map(|log| LogId(*log)).filter(|log| is_local(*log)) {
        let present = engine.retention(log).unwrap_or_default();
        if present != policy {
            ops.push(Op::SetRetention { log, policy: policy.clone() });
        }
    }
}

/// Returns an existing stream as the configuration wants it.
fn configured_stream(
    old: &Stream,
    declaration: &StreamDeclaration,
    has_new_options: bool,
) -> Stream {
    let mut retention =
        Retention { rules: old.retention.rules.clone(), ..declaration.retention.clone() };
    if let Some(configured) = &declaration.retention.rules {
        let rules = Arc::make_mut(retention.rules.get_or_insert_default());
        rules.schema.clone_from(&configured.schema);
    }

    // The options that a protocol's client has chosen stay until the configured ones change.
    let options = if has_new_options || old.options.metadata.is_empty() {
        declaration.options.with_internal_of(&old.options)
    } else {
        StreamOptions { consumption: declaration.options.consumption, ..(*old.options).clone() }
    };
    Stream { retention, options: Arc::new(options), ..old.clone() }
}

/// Returns the wanted options with those of `old` that cannot be undone.
fn with_permanent_of(wanted: &StreamOptions, old: &StreamOptions) -> StreamOptions {
    let mut options = wanted.clone();
    options.first_offset = old.first_offset;
    options.counter = old.counter;
    options.deny_delete |= old.deny_delete;
    if old.message_ttl == MessageTtl::Remove || old.counter {
        options.message_ttl = old.message_ttl;
    }

    // Schedules need rollups, which `deny_purge` excludes, so either option fixes all three.
    if old.allow_schedules || old.deny_purge {
        options.allow_schedules = old.allow_schedules;
        options.allow_rollup = old.allow_rollup;
        options.deny_purge = old.deny_purge;
    }
    options.with_internal_of(old)
}

/// Returns `false` if a permanent option of a stream excludes the wanted retention policy.
fn can_change_policy(old: &Stream, wanted: &Stream) -> bool {
    let is_protected = old.options.deny_delete || old.options.deny_purge || old.options.counter;
    match (old.options.consumption, wanted.options.consumption) {
        (Consumption::WorkQueue, _) | (_, Consumption::WorkQueue) => false,
        (_, Consumption::Limits) => true,
        (Consumption::Limits, Consumption::Interest) => !is_protected,
        (Consumption::Interest, Consumption::Interest) => {
            !is_protected || wanted.retention.keep_unread
        }
    }
}

/// Checks that an existing stream has the configured filters, unless a client has updated it.
fn check_filters(stream: &Stream, declaration: &StreamDeclaration) -> Result<(), OpenError> {
    if declaration.filters.is_empty() || stream.filters == declaration.filters {
        return Ok(());
    }

    // Only warn after a client's update, which must not be able to prevent the next start.
    let is_updated_by_client = *stream.options != declaration.options;
    if is_updated_by_client {
        tracing::warn!(
            "a client has changed the subjects of stream {:?}, so its configured filters \
             are ignored; update them in the configuration",
            String::from_utf8_lossy(&stream.name)
        );
        return Ok(());
    }

    Err(OpenError::DifferentFilters {
        name: String::from_utf8_lossy(&declaration.name).into_owned(),
        stored: stream.filters.iter().map(ToString::to_string).collect(),
        configured: declaration.filters.iter().map(ToString::to_string).collect(),
    })
}

/// Checks that an existing stream has the configured durability, which cannot change.
fn check_durability(stream: &Stream, wanted: Durability) -> Result<(), OpenError> {
    if stream.durability == wanted {
        return Ok(());
    }
    Err(OpenError::Stream {
        name: String::from_utf8_lossy(&stream.name).into_owned(),
        reason: format!(
            "the stream exists with durability {:?}, which cannot be changed to {:?}; \
                 restore the old setting",
            stream.durability.as_str(),
            wanted.as_str()
        ),
    })
}

/// Writes with the reserve of the disk, because data can only be deleted once the kernel is open.
fn write_at_start(engine: &dyn Engine, mut ops: Vec<Op>) -> Result<(), OpenError> {
    ops.insert(0, Op::UseReserve);
    write_blocking(engine, ops)
}

/// Opens the audit log, and gives its stream the configured limits if that exists.
pub(super) fn audit_log(
    engine: &Arc<dyn Engine>,
    bucket_streams: &BucketStreams,
    catalog: &mut Catalog,
    options: &TenantOptions,
) -> Result<AuditLog, OpenError> {
    let name = model::system_subjects::AUDIT_STREAM.as_bytes();
    let retention = options.audit.retention();
    if let Some(&Stream { durability, .. }) = catalog.stream(name) {
        // The stream exists, so the generator and the number of partitions are not used.
        system_stream(
            engine,
            bucket_streams,
            catalog,
            &mut 0,
            SystemStream { name, partitions: 0, retention, durability },
        )?;
    }

    let audit = AuditLog::open(&**engine, options.audit, &options.budget)?;
    audit.find_stream(catalog);
    Ok(audit)
}

/// Returns the default stream, creating it if necessary.
///
/// A configured limit is applied only if it has changed since the last start, so that a change
/// made at run time survives a restart.
pub(super) fn default_stream(
    engine: &Arc<dyn Engine>,
    bucket_streams: &BucketStreams,
    catalog: &mut Catalog,
    random: &mut u64,
    configured: DefaultStream,
) -> Result<Stream, OpenError> {
    let partitions = configured.partitions_in(catalog);
    let wanted = configured.retention(partitions);
    let stored = catalog.stream(DEFAULT_STREAM).map(|stream| stream.retention.clone());
    let mut retention = stored.unwrap_or_else(|| wanted.clone());

    // The row has the limits that were configured at the last start: 8 bytes for the age, then 8
    // for the size. `u64::MAX` stands for no limit. Without a row, both count as changed.
    let old_row = engine.get(table::NODE, DEFAULT_LIMITS_KEY).unwrap_or_default();
    let max_age = wanted.max_age_ms.unwrap_or(u64::MAX).to_be_bytes();
    let max_bytes = wanted.max_bytes.unwrap_or(u64::MAX).to_be_bytes();
    let has_new_age_limit = !old_row.starts_with(&max_age);
    let has_new_size_limit = !old_row.ends_with(&max_bytes);
    if has_new_age_limit {
        retention.max_age_ms = wanted.max_age_ms;
    }
    if has_new_size_limit {
        retention.max_bytes = wanted.max_bytes;
    }

    let durability = configured.durability;
    let settings = SystemStream { name: DEFAULT_STREAM, partitions, retention, durability };
    let stream = system_stream(engine, bucket_streams, catalog, random, settings)?;

    let value = Bytes::from([max_age, max_bytes].concat());
    if old_row != value {
        let key = Bytes::from_static(DEFAULT_LIMITS_KEY);
        write_at_start(&**engine, vec![Op::Put { table: table::NODE, key, value }])?;
    }
    Ok(stream)
}

/// Creates the logs that the catalog refers to but that storage has lost to damage.
pub(super) fn replace_lost_logs(engine: &dyn Engine, catalog: &Catalog) -> Result<(), OpenError> {
    let streams = catalog.streams().flat_map(|stream| {
        stream.logs.iter().map(move |log| (LogId(*log), durability_of(stream.durability)))
    });
    // The transient queues that a handover has stored have no logs.
    let queues = catalog.queues().filter(|queue| QueueId(queue.log).is_durable());
    let queues = queues.map(|queue| (LogId(queue.log), WriteMode::Durable));
    let lost = streams.chain(queues).filter(|(log, _)| engine.bounds(*log).is_none());
    let ops: Vec<_> =
        lost.map(|(log, mode)| Op::CreateLog { log, mode, first: REPLACEMENT_OFFSET }).collect();
    ops.chunks(SCAN_PAGE_ROWS).try_for_each(|ops| write_at_start(engine, ops.to_vec()))
}

/// Skips the ids of logs whose catalog rows were lost to damage. A new stream with such an id would
/// expose the records of another stream.
pub(super) fn skip_orphaned_logs(
    engine: &dyn Engine,
    catalog: &mut Catalog,
) -> Result<(), OpenError> {
    let (mut allocated, mut change) = catalog.allocate_log_id();
    let mut probed = allocated;
    while probed < allocated + UNUSED_LOG_IDS {
        probed += 1;
        while allocated < probed && engine.bounds(LogId(probed)).is_some() {
            (allocated, change) = catalog.allocate_log_id();
        }
    }
    write_at_start(engine, catalog_ops([change]).into_iter().collect())
}

/// Returns an internal stream, creating it or updating its retention as needed.
pub(super) fn system_stream(
    engine: &Arc<dyn Engine>,
    bucket_streams: &BucketStreams,
    catalog: &mut Catalog,
    random: &mut u64,
    wanted: SystemStream,
) -> Result<Stream, OpenError> {
    let mut ops = Vec::new();
    let mut changes = Vec::new();
    let known = catalog.stream(wanted.name).cloned();
    let mut stream = if let Some(known) = &known {
        known.clone()
    } else {
        let mode = durability_of(wanted.durability);
        let mut logs = Vec::with_capacity(wanted.partitions as usize);
        for _ in 0..wanted.partitions {
            let (log, change) = catalog.allocate_log_id();
            changes.push(change);
            ops.push(Op::CreateLog { log: LogId(log), mode, first: 0 });
            logs.push(log);
        }

        Stream {
            name: Bytes::from_static(wanted.name),
            id: random_id(random),
            logs,
            internal: true,
            durability: wanted.durability,
            ..Stream::default()
        }
    };

    check_durability(&stream, wanted.durability)?;
    stream.retention = wanted.retention;
    let is_new_or_changed = known.as_ref() != Some(&stream);
    if is_new_or_changed {
        catalog.add_stream(stream.clone(), &mut changes);
        ops.extend(catalog_ops(changes));
    }

    let is_local = |_: LogId| true;
    reconcile_log_policies(&**engine, bucket_streams, &stream, is_local, &mut ops);
    if !ops.is_empty() {
        write_at_start(&**engine, ops)?;
    }
    Ok(stream)
}
