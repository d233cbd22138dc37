//! The broker of one tenant: opens it, and creates a handle for each worker.
//!
//! [`dispatch`] is where requests, events and timers enter. It calls [`handlers`], which coordinate
//! the components in [`state`].
//!
//! The glossary in `ARCHITECTURE.md` defines the home and the host.

pub(crate) mod admin;
mod borrow;
pub(crate) mod close;
pub(crate) mod dispatch;
pub(crate) mod handle;
pub(crate) mod handlers;
pub(crate) mod options;
pub(crate) mod recovery;
pub(crate) mod state;

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use broker_api::{BlockedReason, Durability, Now, Retention, SecureRandom, ShardId};
use hashbrown::HashSet;
use model::budget::MemoryAccount;
use security::TenantName;
use storage::{Engine, LogId};

use self::handle::TenantHandle;
use self::options::TenantOptions;
use self::recovery::{SystemStream, system_stream};
use self::state::TenantState;

use crate::auth::authorizer::{Authorizer, PermissionCache};
use crate::auth::bans::restore_bans;
use crate::auth::policy_store::restore_policy;
use crate::client_history::ClientHistory;
use crate::connections::PausedConnections;
use crate::context::batch_cache::BatchCache;
use crate::context::loader::Loader;
use crate::context::metrics::{BrokerStats, Counters, set};
use crate::context::reserved_logs::DELAYED;
use crate::context::sink::NullSink;
use crate::context::tables::{OpenError, SPOOL, table, write_blocking};
use crate::context::write_scope::ScopeChecker;
use crate::coordinators::Coordinators;
use crate::event::EventSender;
use crate::handover::HandoverMark;
use crate::limits::owners::ResourceOwners;
use crate::limits::resources::ResourceMonitor;
use crate::log_owners::{LogOwner, load_catalog, log_owners};
use crate::peers::Peers;
use crate::pins::{ConsumerBacklog, DroppedRecords};
use crate::presence::Presence;
use crate::publish::batch::PublishBatch;
use crate::publish::broadcast::Broadcasts;
use crate::publish::fan_out::FanOuts;
use crate::publish::order::PublishOrder;
use crate::queues::Queues;
use crate::queues::shutdown::CleanShutdown;
use crate::request_context::RequestContext;
use crate::retained::store::RetainedStore;
use crate::risk::RecentDrops;
use crate::routing::cache::RouteCache;
use crate::routing::captures::Captures;
use crate::routing::large::SliceSize;
use crate::routing::live_subjects::LiveSubjects;
use crate::routing::member_limits::MemberLimits;
use crate::routing::reply_alias::ReplyAliases;
use crate::routing::shared_router::SharedRouter;
use crate::routing::target::{TargetStream, target_stream_of};
use crate::serial_work::{CommitTimes, SerialWork, TimedGuard, TimedMutex};
use crate::sessions::shutdown::store_unacknowledged;
use crate::sharding::relay::progress::ForwardProgress;
use crate::sharding::shards::Shards;
use crate::sharding::shards::shard_channels::ShardChannels;
use crate::shared::SharedState;
use crate::streams::bucket::BucketStreams;

const SPOOL_LOGS: u32 = 4;

/// The broker of one tenant, shared by all workers.
pub struct TenantBroker {
    pub(crate) shared: Arc<SharedState>,
    state: TimedMutex<TenantState>,
    /// Serializes policy and ban changes.
    pub(crate) change_lock: Mutex<()>,
    /// Serializes the changes of the tenant's settings, and of its policies of queues and exchanges.
    policies_lock: Mutex<()>,
    session_lag: Mutex<crate::lag::SessionLagScan>,
    readers: admin::readers::ReaderHealth,
    /// The brokers of the other tenants, which share this broker's policy.
    pub(crate) tenant_brokers: Mutex<Vec<Weak<Self>>>,
    /// The broker of the default tenant, which stores the policy, unless this is that broker.
    pub(crate) policy_owner: std::sync::OnceLock<Weak<Self>>,
}

model::thread_safe!(TenantBroker {
    shared,
    state,
    change_lock,
    policies_lock,
    session_lag,
    readers,
    tenant_brokers,
    policy_owner
});

/// Describes the spool, which stores the messages of durable queues that no other stream stores.
fn spool_settings() -> SystemStream {
    SystemStream {
        name: SPOOL,
        partitions: SPOOL_LOGS,
        retention: Retention::default(),
        durability: Durability::Durable,
    }
}

impl TenantBroker {
    /// Opens a broker and recovers its state from the engine. It blocks, so call it before serving
    /// clients.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a row cannot be decoded, a write fails or a configured stream is
    /// invalid.
    pub fn open(
        engine: Arc<dyn Engine>,
        events: Arc<dyn EventSender>,
        options: TenantOptions,
    ) -> Result<Arc<Self>, OpenError> {
        let shard_channels =
            ShardChannels::new(ShardId::META, options.node.clone(), Box::new(|_, _| {}));
        let shards = Shards::new(shard_channels, 0, ShardId::META);
        Self::open_with_peers(engine, events, options, Arc::default(), shards)
    }

    /// Adapts the options and the engine to a shard that is not the tenant's home.
    fn prepare_host(
        engine: Arc<dyn Engine>,
        options: &mut TenantOptions,
        shards: &Shards,
    ) -> Arc<dyn Engine> {
        // The unused internal streams of a host must take no log id that the home allocates.
        options.default_stream.partitions = 1;
        options.streams.clear();
        Arc::new(storage::RenamingEngine { inner: engine, aliases: shards.aliases.clone() })
    }

    /// Opens the broker of a tenant, which shares the table of connections with the other tenants.
    pub(crate) fn open_with_peers(
        mut engine: Arc<dyn Engine>,
        events: Arc<dyn EventSender>,
        mut options: TenantOptions,
        peers: Arc<Peers>,
        shards: Arc<Shards>,
    ) -> Result<Arc<Self>, OpenError> {
        if !shards.is_home() {
            engine = Self::prepare_host(engine, &mut options, &shards);
        }

        let handover = HandoverMark::read(&*engine)?;
        let mut catalog = load_catalog(&*engine)?;
        shards.restore(&catalog);
        let policy = restore_policy(&*engine)?;
        let bans = restore_bans(&*engine)?;

        let is_damaged = !engine.damage().is_empty();
        if is_damaged {
            recovery::replace_lost_logs(&*engine, &catalog)?;
        }
        let budget = Arc::new(MemoryAccount::new(options.budget.clone()));
        let buckets = BucketStreams::new(options.node.get().bucket_support, budget.clone());
        let mut random = options.seed.short_value(0);
        let settings = options.default_stream;
        let default_row =
            recovery::default_stream(&engine, &buckets, &mut catalog, &mut random, settings)?;
        let spool = system_stream(&engine, &buckets, &mut catalog, &mut random, spool_settings())?;
        let audit = recovery::audit_log(&engine, &buckets, &mut catalog, &options)?;
        if is_damaged {
            recovery::skip_orphaned_logs(&*engine, &mut catalog)?;
        }

        let default_stream =
            Arc::new(TargetStream { single_subject: false, ..target_stream_of(&default_row) });
        let batches = Arc::new(BatchCache::new(budget.clone()));
        let is_cluster = shards.shard_channels.is_cluster();
        let shared = Arc::new(SharedState {
            client_history: ClientHistory::new(budget.clone(), options.client_history),
            presence: Presence::restore(&*engine, options.now.instant, is_cluster),
            events,
            router: SharedRouter::for_node(&options.node.get()),
            node: options.node,
            partitions: Arc::default(),
            shards,
            forwarding: ForwardProgress::default(),
            scopes: ScopeChecker::default(),
            retained: RetainedStore::new(engine.clone(), budget.clone(), options.retained),
            live_subjects: LiveSubjects::new(budget.clone()),
            aliases: ReplyAliases::new(options.seed.derive(1)),
            loader: Loader::new(&engine, &batches, &budget, options.read_memory),
            batches,
            lag_counts: Arc::default(),
            recent_drops: RecentDrops::default(),
            reader_health_bytes: AtomicUsize::new(0),
            counters: Counters::default(),
            commit_times: CommitTimes::new(options.statistics_clock),
            resources: Arc::new(ResourceMonitor::new(budget.clone())),
            bucket_streams: Arc::new(buckets),
            workers: AtomicU16::new(1),
            handles: AtomicU16::new(1),
            broadcast_bytes: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            default_stream,
            default_discards_new: default_row.retention.discard_new.into(),
            sync_rejections: 0.into(),
            has_sync_gap: false.into(),
            protocols: options.protocols,
            shared_subscriptions: options.shared_subscriptions,
            peers: peers.clone(),
            paused: PausedConnections::default(),
            member_limits: MemberLimits::default(),
            spools: spool.logs.iter().map(|log| LogId(*log)).collect(),
            authorizer: Authorizer::new(policy, bans, options.quota, &options.tenant, &peers),
            tenant: options.tenant,
            audit,
            default_tenant: std::sync::OnceLock::new(),
            authenticator: options.authenticator,
            services: options.services,
            engine,
        });

        // A capture says which messages and client events a pipeline or a connector needs.
        let captures = Captures::restore(&*shared.engine);
        shared.presence.set_rules(&captures);
        shared.router.update(|router| router.captures = captures);

        let owners = ResourceOwners::restore(&*shared.engine, peers.owner_usage(&shared.tenant))?;
        let coordinators = Coordinators::new(options.coordinators);
        let queues = Queues::new(budget, options.seed.short_value(2));
        let secrets = SecureRandom::new(options.seed.derive(3));
        let mut state = TenantState::new(
            catalog,
            queues,
            coordinators,
            owners,
            random,
            secrets,
            &shared.partitions,
        );
        state.scheduler.set_bytes_max(options.max_delayed_bytes);
        state.restore(&shared, options.builtins, handover.as_ref(), options.now)?;
        state.finish_recovery(&shared, &options.streams, options.now)?;

        Ok(Arc::new(Self {
            readers: admin::readers::ReaderHealth::restore(&*shared.engine, &state),
            shared,
            state: TimedMutex::new(state, options.statistics_clock),
            change_lock: Mutex::default(),
            session_lag: Mutex::default(),
            policies_lock: Mutex::default(),
            tenant_brokers: Mutex::default(),
            policy_owner: std::sync::OnceLock::new(),
        }))
    }

    /// Sets the number of workers. Call it before any worker has a handle.
    pub(crate) fn set_workers(&self, workers: u16) {
        self.shared.workers.fetch_max(workers, Ordering::Relaxed);
    }

    /// Sets the number of subscriptions that one step of a broadcast delivers to (ADR 49). Tests
    /// lower it to get broadcasts with a few subscribers.
    pub fn set_slice_size(&self, subscriptions: usize) {
        self.shared.router.update(|router| router.slice_size = SliceSize(subscriptions.max(1)));
    }

    /// Sets the bytes that can wait in a relay log before it takes no more (ADR 92). Tests lower it.
    pub fn set_relay_backlog_max(&self, bytes: u64) {
        self.shared.forwarding.backlog_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Returns the handle of an I/O worker.
    pub fn handle(self: &Arc<Self>, worker: u16) -> TenantHandle {
        self.shared.workers.fetch_max(worker + 1, Ordering::Relaxed);
        self.shared.handles.fetch_max(worker + 1, Ordering::Relaxed);
        self.new_handle(worker)
    }

    /// Creates the handle through which one worker uses this broker, with empty caches.
    pub(crate) fn new_handle(self: &Arc<Self>, worker: u16) -> TenantHandle {
        let routes = RouteCache::new(self.shared.resources.budget().clone());
        let permissions = PermissionCache::default();
        TenantHandle {
            local: Arc::new(handle::WorkerReference(self.clone())),
            broker: self.clone(),
            worker,
            routes,
            permissions,
            order: PublishOrder::default(),
            batch: PublishBatch::default(),
            fan_outs: FanOuts::default(),
            broadcasts: Broadcasts::default(),
            suspended: HashSet::new(),
            bucket_producers: hashbrown::HashMap::new(),
            unsubscribing: hashbrown::HashMap::new(),
            authenticating: HashSet::new(),
            direct_publishers: HashSet::new(),
            restricted_writers: HashSet::new(),
            announced_moves: hashbrown::HashMap::new(),
            session_hashes: hashbrown::HashMap::new(),
            senders: hashbrown::HashMap::new(),
            parked: std::collections::BTreeMap::new(),
            has_searched_archive: false,
            unmeasured_bytes: 0,
            decoded_for_views: None,
            unreported_commit_time: std::time::Duration::ZERO,
        }
    }

    /// Stops the deliveries of stored and queued messages for good, so that the flush records all
    /// that have been made.
    pub(crate) fn stop_deliveries(&self) {
        let mut state = self.lock();
        state.connections.stop_deliveries();
        state.queues.withdraw_all_assigned();
    }

    /// Returns the number of non-persistent messages in queues, including unacknowledged ones.
    pub(crate) fn transient_messages(&self) -> usize {
        self.lock().queues.transient_messages()
    }

    /// Leaves the timers to the next leader.
    pub(crate) fn stop_timers(&self) {
        self.lock().timers.stop();
    }

    /// Returns the log of the stream of alarms, if that exists.
    pub(crate) fn alarm_log(&self) -> Option<LogId> {
        let name = model::system_subjects::ALARM_STREAM.as_bytes();
        self.lock().catalog.stream(name).map(|stream| LogId(stream.logs[0]))
    }

    /// Submits the buffered cursors, settlements, losses, audit events and client history at shutdown.
    pub(crate) fn flush(&self, now: Now) {
        let mut sink = NullSink;
        let cx = RequestContext::new(now, &mut sink, &self.shared, 0);
        self.lock().consumers.abandon_writes();
        self.lock().cursor_handler().flush(&cx);
        while self.lock().sessions.has_dirty_cursors() {
            self.lock().cursor_handler().flush(&cx);
        }
        self.shared.flush_audit(i64::MAX);
        self.shared.flush_client_history();
        self.flush_losses(now.unix_ms);
    }

    /// Stores the rows that tell the next start that these brokers have saved all deliveries. The
    /// brokers share `engine`, and must have submitted their last flush. The call blocks for two
    /// commits, however many brokers there are, and holds no state lock while it waits.
    pub(crate) fn record_clean_shutdown(engine: &dyn Engine, brokers: &[Arc<Self>]) {
        // Each call that stores a row only submits its write, and returns a function that waits for
        // it.
        let mut session_waits = Vec::new();
        let mut shutdown_rows = Vec::new();
        for broker in brokers {
            let tenant_engine = &*broker.shared.engine;
            let unacknowledged = broker.lock().sessions.unacknowledged_row();
            session_waits.push(store_unacknowledged(tenant_engine, unacknowledged));

            let queues_row = broker.lock().queues.clean_shutdown_row(tenant_engine);
            if let Some(row) = queues_row {
                shutdown_rows.push((broker, row));
            } else if recovery::delays_writes(&broker.lock().catalog) {
                // The upload buffer of this edge site is flushed at intervals, so a crash can lose
                // its records. An empty row tells the next start that there was no crash.
                shutdown_rows.push((broker, bytes::Bytes::new()));
            }
        }

        // Wait for the flushes by submitting an empty write, which completes after them.
        let have_flushes_completed =
            !shutdown_rows.is_empty() && write_blocking(engine, Vec::new()).is_ok();
        let mut queue_waits = Vec::new();
        for (broker, row) in shutdown_rows {
            let is_flushed = have_flushes_completed && broker.lock().queues.is_flushed();
            queue_waits.push(CleanShutdown::store(&*broker.shared.engine, row, is_flushed));
        }

        // All writes are submitted. Wait for them only now, so that they can share a commit.
        session_waits.into_iter().for_each(|wait| wait());
        queue_waits.into_iter().for_each(|wait| wait());
    }

    /// Returns the tenant name.
    pub fn tenant(&self) -> &TenantName {
        &self.shared.tenant
    }

    /// Returns the tenant's id. Unlike its name, it is never given to another tenant.
    pub fn tenant_id(&self) -> u32 {
        self.shared.shards.tenant()
    }

    /// Returns the current counters and gauges.
    pub fn stats(&self) -> BrokerStats {
        let counters = &self.shared.counters;
        set(&counters.retained_messages, self.shared.retained.len());
        set(&counters.subscriptions, self.shared.router.read().len());
        let delayed = self.shared.engine.bounds(DELAYED).unwrap_or_default();
        counters.delayed_messages.store(delayed.records, Ordering::Relaxed);
        counters.delayed_bytes.store(delayed.bytes, Ordering::Relaxed);
        set(&counters.direct_routes, self.shared.router.read().direct.len());

        let state = self.lock();
        set(&counters.streams, state.catalog.stream_count());
        set(&counters.queues, state.queues.len());
        set(&counters.sessions, state.sessions.len());
        set(&counters.timers, state.timers.len());
        set(&counters.delayed_fetches, state.fetches.len());
        set(&counters.transactions_open, state.transactions.producers.len());
        counters.read()
    }

    /// Returns the `limit` sessions and queues that have lost the most records to the pin limit.
    pub fn dropped_records(&self, limit: usize) -> Vec<DroppedRecords> {
        self.lock().pins.dropped_records(limit)
    }

    /// Returns the `limit` sessions and durable queues with the largest backlogs.
    pub fn largest_backlogs(&self, limit: usize) -> Vec<ConsumerBacklog> {
        let state = self.lock();
        state.pins.largest_backlogs(&state.sessions, &state.queues, limit)
    }

    /// See [`crate::Tenants::limit_offline_sessions`].
    pub(crate) fn limit_offline_sessions(&self, max_bytes: Option<u64>) {
        let drops_backlogs = self.shared.node.get().limits.drops_offline_backlogs;
        self.lock().pins.limit_offline_sessions(if drops_backlogs { max_bytes } else { None });
    }

    /// Returns the delays of the background jobs.
    pub(crate) fn job_delays(&self) -> [storage::JobDelay; 5] {
        let state = self.lock();
        let now_ms = self.shared.engine.clock_ms();
        let jobs = [
            ("compaction", state.compactor.oldest_waiting().unzip()),
            // The storage reports this job too, but it knows only the records that are deleted.
            (storage::JobDelay::ERASURE, state.compactor.first_overdue().unzip()),
            ("expiry", state.expiry.oldest_waiting().unzip()),
            ("retention", (state.retention.waiting_since_ms(), None)),
            ("scheduler", (state.scheduler.first_due_ms(), None)),
        ];
        jobs.map(|(job, (since_ms, stream))| storage::JobDelay {
            job,
            delay_ms: now_ms.saturating_sub(since_ms.unwrap_or(now_ms)).max(0).unsigned_abs(),
            object: stream.map(|name| self.describe("stream", name)),
        })
    }

    /// Names an object of this tenant for an alarm.
    fn describe(&self, kind: &str, name: &[u8]) -> String {
        format!("{kind} {}{}", name.escape_ascii(), self.tenant().mention())
    }

    /// Returns the stream or queue that owns each log of [`Engine::damage`], by the id that the log
    /// has in the engine that all tenants share.
    pub fn damaged_logs(&self) -> Vec<(LogId, LogOwner)> {
        let engine = &self.shared.engine;
        let lost: Vec<_> = engine.damage().into_iter().filter_map(|damage| damage.lost).collect();
        if lost.is_empty() {
            return Vec::new();
        }
        let owners = log_owners(engine.scan(table::CATALOG, b"", usize::MAX));
        let owner = |log| Some((engine.shared_log(log), owners.get(&log)?.clone()));
        lost.into_iter().filter_map(|lost| owner(lost.log)).collect()
    }

    /// Like [`Self::damaged_logs`], for [`Engine::lost_offsets`]. The reserved logs and those of
    /// deleted streams count as the stream `_internal`, so that an operator can name them.
    pub fn lost_logs(&self) -> Vec<(LogId, LogOwner)> {
        let engine = &self.shared.engine;
        let mut logs: Vec<_> = engine.lost_offsets().into_iter().map(|(log, _)| log).collect();
        // The engine of the default tenant also has the logs of the others.
        logs.retain(|log| storage::tenant_of_log(*log) == 0);
        logs.dedup();
        if logs.is_empty() {
            return Vec::new();
        }
        let mut owners = log_owners(engine.scan(table::CATALOG, b"", usize::MAX));
        let internal = || LogOwner::Stream("_internal".into(), 0);
        let owner = |log| (engine.shared_log(log), owners.remove(&log).unwrap_or_else(internal));
        logs.into_iter().map(owner).collect()
    }

    /// Returns the reason why publishing is blocked, or `None` if it is not.
    pub fn blocked_reason(&self) -> Option<BlockedReason> {
        self.shared.resources.blocked_reason()
    }

    /// Returns the serial work since the last call.
    pub(crate) fn take_serial_work(&self) -> SerialWork {
        SerialWork { lock: self.state.take_times(), commits: self.shared.commit_times.take() }
    }

    pub(crate) fn lock(&self) -> TimedGuard<'_, TenantState> {
        self.state.lock()
    }

    /// Runs blocking reads of records, and charges their buffers to the tenant meanwhile. They do
    /// not wait for room, so the caller must limit how many run at a time.
    pub fn charge_reads<T>(&self, read: impl FnOnce() -> T) -> T {
        self.shared.loader.run_charged(read)
    }

    /// Calls `read` under the state lock.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&TenantState) -> T) -> T {
        read(&self.lock())
    }
}

model::opaque_debug!(TenantBroker);
