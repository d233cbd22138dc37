//! State that all workers of a tenant use without taking the state lock.

mod audit;
mod client_history;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use broker_api::{ClientLabel, ConnId, CurrentNode, Limit, Login, Protocol, ShardNotice};
use bytes::Bytes;
use model::record::Exchange;
use model::subject::Subject;
use security::TenantName;
use storage::{Committed, Engine, LogId, Op, SubmitError, WriteBatch, WriteMode};

use crate::auth::AuthEvent;
use crate::auth::audit::AuditLog;
use crate::auth::authenticator::{Authenticator, LoginStatus};
use crate::auth::authorizer::{AffectedConnections, Authorizer};
use crate::auth::caller::{CallerInfo, ServiceHost};
use crate::auth::principal::{Principal, user_name};
use crate::client_history::ClientHistory;
use crate::connections::PausedConnections;
use crate::context::batch_cache::BatchCache;
use crate::context::loader::Loader;
use crate::context::metrics::Counters;
use crate::context::sink::ConnectionSink;
use crate::context::write_scope::{CrossScopeWrite, ScopeChecker};
use crate::event::{BrokerEvent, EventKind, EventSender};
use crate::lag::LagCounts;
use crate::limits::LimitEvent;
use crate::limits::resources::ResourceMonitor;
use crate::limits::shares::SharedCapacity;
use crate::partitions::Partitions;
use crate::peers::Peers;
use crate::presence::Presence;
use crate::retained::store::RetainedStore;
use crate::risk::RecentDrops;
use crate::routing::groups::SharedSubscriptionConfig;
use crate::routing::live_subjects::LiveSubjects;
use crate::routing::member_limits::MemberLimits;
use crate::routing::reply_alias::ReplyAliases;
use crate::routing::router::Route;
use crate::routing::shared_router::SharedRouter;
use crate::routing::target::TargetStream;
use crate::serial_work::CommitTimes;
use crate::sharding::relay::progress::ForwardProgress;
use crate::sharding::shards::message::Scope;
use crate::sharding::shards::placement::CatalogChange;
use crate::sharding::shards::{HAS_SHARDS, Shards};
use crate::streams::StreamEvent;
use crate::streams::bucket::BucketStreams;
use crate::streams::source::PartitionSource;

/// Converts the result of a write to an event.
type ToEvent = Box<dyn FnOnce(Result<Committed, SubmitError>) -> EventKind + Send>;

/// The state that all workers share outside the broker lock.
#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) batches: Arc<BatchCache>,
    pub(crate) loader: Arc<Loader>,
    pub(crate) lag_counts: Arc<LagCounts>,
    pub(crate) recent_drops: RecentDrops,
    /// The memory with which the health of the readers is checked, in bytes.
    pub(crate) reader_health_bytes: AtomicUsize,
    pub(crate) events: Arc<dyn EventSender>,
    pub(crate) node: CurrentNode,
    pub(crate) router: SharedRouter,
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) forwarding: ForwardProgress,
    pub(crate) scopes: ScopeChecker,
    pub(crate) retained: RetainedStore,
    pub(crate) live_subjects: LiveSubjects,
    pub(crate) aliases: ReplyAliases,
    pub(crate) counters: Counters,
    pub(crate) commit_times: CommitTimes,
    pub(crate) resources: Arc<ResourceMonitor>,
    pub(crate) bucket_streams: Arc<BucketStreams>,
    /// The number of I/O workers, which divide the logs among them.
    pub(crate) workers: AtomicU16,
    /// The number of handles. Those of the I/O workers come first.
    pub(crate) handles: AtomicU16,
    /// The memory of the broadcasts in progress and of the messages that wait for them, in bytes.
    pub(crate) broadcast_bytes: AtomicUsize,
    /// The broker was closed, so it handles no more requests, events and timers.
    pub(crate) closed: AtomicBool,
    pub(crate) default_stream: Arc<TargetStream>,
    /// The default stream rejects new records at its limits. This can change at run time.
    pub(crate) default_discards_new: AtomicBool,
    /// See [`crate::TenantBroker::take_sync_rejections`].
    pub(crate) sync_rejections: AtomicU64,
    /// See [`crate::TenantBroker::take_sync_gap`].
    pub(crate) has_sync_gap: AtomicBool,
    pub(crate) protocols: Protocols,
    pub(crate) shared_subscriptions: SharedSubscriptionConfig,
    /// The connections of all tenants.
    pub(crate) peers: Arc<Peers>,
    pub(crate) presence: Presence,
    pub(crate) client_history: ClientHistory,
    pub(crate) paused: PausedConnections,
    pub(crate) member_limits: MemberLimits,
    pub(crate) spools: Vec<LogId>,
    /// The tenant name.
    pub(crate) tenant: TenantName,
    pub(crate) authorizer: Authorizer,
    /// Only that of the default tenant has events.
    pub(crate) audit: AuditLog,
    /// The state of the default tenant, if this is another one.
    pub(crate) default_tenant: OnceLock<Weak<Self>>,
    pub(crate) authenticator: Option<Arc<dyn Authenticator>>,
    pub(crate) services: Option<Arc<dyn ServiceHost>>,
}

impl SharedState {
    /// Returns the worker that handles the commits of a log, so that they are handled in order.
    pub(crate) fn worker_of(&self, log: LogId) -> u16 {
        // The partitions of the default stream have consecutive ids and share one worker.
        let default = &self.default_stream.logs;
        let is_default = (default[0]..=default[default.len() - 1]).contains(&log);
        let log = if is_default { default[0] } else { log };
        let workers = u64::from(self.workers.load(Ordering::Relaxed).max(1));
        u16::try_from(log.0 % workers).expect("the remainder is below a u16 divisor")
    }

    /// Describes a client of this tenant to a service. Without a principal it is anonymous.
    pub(crate) fn caller(
        &self,
        principal: Option<&Principal>,
        permissions: Arc<security::Permissions>,
    ) -> CallerInfo {
        let anonymous = || security::Identity::anonymous().into();
        CallerInfo {
            tenant: self.tenant.clone(),
            identity: principal.map_or_else(anonymous, |principal| principal.identity.clone()),
            client: principal.map(|principal| principal.client.clone()).unwrap_or_default(),
            permissions,
            address: None,
            memory: self.resources.budget().clone(),
        }
    }

    /// Returns the worker that handles the commits of the default stream.
    pub(crate) fn default_worker(&self) -> u16 {
        self.worker_of(self.default_stream.logs[0])
    }

    /// Submits a write that has one scope. The closure converts its result to an event, which is
    /// posted to `worker`.
    pub(crate) fn submit(
        &self,
        ops: Vec<Op>,
        mode: WriteMode,
        worker: u16,
        then: impl FnOnce(Result<Committed, SubmitError>) -> EventKind + Send + 'static,
    ) {
        self.submit_as(None, ops, mode, worker, then);
    }

    /// Submits a write, and posts the event that `then` makes of its result to `worker`. A write
    /// that covers several scopes, such as a partition and the tables of the tenant, must name its
    /// `kind`.
    ///
    /// A durable write without operations completes after the earlier ones, except for those that wait
    /// for the bucket. [`BucketStreams::end_waits`] makes it cover them too.
    pub(crate) fn submit_as(
        &self,
        kind: Option<CrossScopeWrite>,
        mut ops: Vec<Op>,
        mode: WriteMode,
        worker: u16,
        then: impl FnOnce(Result<Committed, SubmitError>) -> EventKind + Send + 'static,
    ) {
        // Debug builds check that the write covers only the scopes that it may.
        self.scopes.check(&ops, kind);
        // Records that no consumer wants must not count toward the limits of their partition.
        self.partitions.mark_unwanted(&mut ops);

        // Other shards keep copies of some catalog rows, so send them the changes of those.
        let is_catalog_write = kind == Some(CrossScopeWrite::Catalog);
        if HAS_SHARDS
            && is_catalog_write
            && let Some(change) = self.shards.change_of(&ops)
        {
            self.submit_copied(change, WriteBatch { ops, mode }, worker, Box::new(then));
            return;
        }

        // Refuse a write to a partition that is sealed for a move, because its copy on the new
        // shard would miss the write. The guard keeps the seals unchanged until the write is
        // submitted.
        let seals = if is_catalog_write { None } else { self.shards.seals.read() };
        if seals.as_ref().is_some_and(|seals| seals.refuses(&ops, self.shards.is_home())) {
            self.post(worker, then(Err(SubmitError::NotLeader)));
            return;
        }

        let events = self.events.clone();
        let resources = self.resources.clone();
        let done = Box::new(move |result: Result<Committed, SubmitError>| {
            if let Err(error) = &result
                && resources.on_write_error(error)
            {
                events.post(0, BrokerEvent(LimitEvent::CheckStorageHealth.into()));
            }
            events.post(worker, BrokerEvent(then(result)));
        });

        // Any client can cause a barrier, for example by reconnecting. It must neither wait for the
        // uploads of other clients nor cancel them (ADR 176).
        if ops.is_empty() && mode == WriteMode::Durable {
            self.engine.sync_queued(done);
        } else {
            self.engine.submit(WriteBatch { ops, mode }, done);
        }
    }

    /// Submits a write of rows that the data shards copy. A reply waits until they have applied it.
    fn submit_copied(&self, change: CatalogChange, write: WriteBatch, worker: u16, then: ToEvent) {
        let events = self.events.clone();
        let resources = self.resources.clone();
        let shard_channels = self.shards.shard_channels.clone();
        let scope = Scope::Catalog(self.shards.tenant());

        let on_commit = move |result: Result<Committed, SubmitError>| {
            if let Err(error) = &result {
                if resources.on_write_error(error) {
                    events.post(0, BrokerEvent(LimitEvent::CheckStorageHealth.into()));
                }
                events.post(worker, BrokerEvent(then(result)));
                return;
            }

            let event = then(result);
            // `Measure` starts a task that answers a client when it ends, so it must wait too.
            let leads_to_reply = matches!(
                event,
                EventKind::Reply { .. } | EventKind::Stream(StreamEvent::Measure(_))
            );
            if leads_to_reply {
                let on_applied = move |_| events.post(worker, BrokerEvent(event));
                shard_channels.commit(scope, change, Box::new(on_applied));
            } else {
                // No reply depends on this event, so post it without waiting for the data shards.
                shard_channels.commit(scope, change, Box::new(|_| {}));
                events.post(worker, BrokerEvent(event));
            }
        };
        self.engine.submit(write, Box::new(on_commit));
    }

    /// Returns the start and end offsets of a view for monitoring, if they are known without waiting.
    pub(crate) fn view_bounds(&self, view: &catalog::View) -> Option<(u64, u64)> {
        let source = PartitionSource::of_view(&self.router, view.clone());
        match self.shards.is_local(source.log()) {
            true => source.known_bounds(&self.loader),
            false => self.shards.reports().view(&view.id),
        }
    }

    /// Returns `true` for a client inside the server, which has no router of its own.
    pub(crate) fn is_in_process(&self, conn: ConnId) -> bool {
        conn.worker >= self.workers.load(Ordering::Relaxed)
    }

    /// Returns the tenant and the identity of a connection.
    pub(crate) fn login(&self, conn: ConnId) -> Login {
        let principal = self.authorizer.principal(conn);
        let membership = self.authorizer.membership(conn);
        Login {
            tenant: self.shards.tenant(),
            home: self.shards.home(),
            identity: principal
                .as_ref()
                .map(|principal| security::Identity::clone(&principal.identity)),
            client: principal.map(|principal| principal.client.clone()).unwrap_or_default(),
            unverified_user: Bytes::new(),
            label: self.label(conn),
            address: self.peers.address(conn),
            must_authenticate: !self.authorizer.is_authenticated(conn),
            is_counted: membership.is_counted,
            has_selected_tenant: membership.has_selected_tenant,
        }
    }

    /// Returns the names of a connection's client for the log. It does not take the broker's lock.
    pub(crate) fn label(&self, conn: ConnId) -> ClientLabel {
        let recorded = self.peers.label(conn);
        let principal = self.authorizer.principal(conn);
        let is_anonymous = user_name(principal.as_deref()).is_empty();
        if is_anonymous && recorded.user().is_some() {
            // The login has failed, or the server has no users and accepts any name.
            return recorded;
        }

        let client_at_login =
            principal.as_deref().map_or(&[][..], |principal| &principal.client[..]);
        let client = recorded.client().map_or(client_at_login, str::as_bytes);
        recorded.updated(client, user_name(principal.as_deref()).as_bytes(), &self.tenant)
    }

    /// Like [`Self::label`], for a client that may no longer be connected.
    pub(crate) fn label_of(&self, principal: Option<&Principal>) -> ClientLabel {
        let client = principal.map_or(&[][..], |principal| &principal.client[..]);
        ClientLabel::new(client, user_name(principal).as_bytes(), &self.tenant)
    }

    /// Makes the log name a user for a connection that is not logged in. Returns the new label.
    pub(crate) fn name_user(&self, conn: ConnId, user: &[u8], tenant: &TenantName) -> ClientLabel {
        let label = ClientLabel::new(b"", user, tenant).with_client_of(&self.peers.label(conn));
        self.peers.set_label(conn, label.clone());
        label
    }

    /// Makes the log name the existing user as which a connection has failed to log in.
    pub(crate) fn name_refused_user(
        &self,
        conn: ConnId,
        user: &str,
        tenant: &TenantName,
        sink: &mut dyn ConnectionSink,
    ) {
        let label = self.name_user(conn, user.as_bytes(), tenant);
        if HAS_SHARDS && !self.is_in_process(conn) && self.shards.shard_channels.is_cluster() {
            sink.notice(conn, ShardNotice::LoginRefused(label).into());
        }
    }

    /// In a cluster, tells the router of a connection that its login has changed.
    pub(crate) fn announce_login(&self, conn: ConnId, sink: &mut dyn ConnectionSink) {
        self.announce_unverified(conn, None, sink);
    }

    /// Like [`Self::announce_login`], with a client id and a user name that nobody has checked.
    pub(crate) fn announce_unverified(
        &self,
        conn: ConnId,
        names: Option<[&Bytes; 2]>,
        sink: &mut dyn ConnectionSink,
    ) {
        /// The maximum length of a sender's name in a record.
        const NAME_BYTES_MAX: usize = 1_024;

        if HAS_SHARDS && !self.is_in_process(conn) && self.shards.shard_channels.is_cluster() {
            let mut login = self.login(conn);
            if let Some([client, user]) = names
                && login.identity.is_none()
            {
                let truncated =
                    |name: &Bytes| Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES_MAX)]);
                login.client = truncated(client);
                login.unverified_user = truncated(user);
            }
            sink.notice(conn, ShardNotice::Login(login).into());
        }
    }

    /// Computes the route of a subject without using a cache.
    pub(crate) fn fresh_route(&self, exchange: &Exchange, subject: &Subject) -> Route {
        let router = self.router.read();
        let mut route = router.route(exchange, subject);
        if !self.shards.is_home() {
            // Subscribers get a published message from the home. Here they only get the output of
            // shared consumers (ADR 90).
            route.live = Vec::new();
            route.groups = Vec::new();
            route.large = None;
        }
        self.authorizer.filter_route(subject, &mut route);
        route
    }

    /// Makes every worker authorize the affected connections again after permissions have changed.
    pub(crate) fn reauthorize(&self, affected: AffectedConnections) {
        let affected = Arc::new(affected);
        self.router.invalidate();
        for conn in &affected.to_kick {
            self.post(conn.worker, AuthEvent::Kick(*conn));
        }
        for worker in 0..self.handles.load(Ordering::Relaxed) {
            self.post(worker, AuthEvent::Reauthorize(affected.clone()));
        }
    }

    /// Returns the state of a login under the current settings of the authenticator.
    pub(crate) fn login_status(&self, identity: &security::Identity) -> LoginStatus {
        self.authenticator.as_ref().map_or(LoginStatus::Valid, |own| own.status(identity))
    }

    /// Disconnects a client whose login is outdated or revoked. A new login is checked after it is
    /// registered, so that it cannot miss a change of the settings.
    pub(crate) fn recheck_login(&self, conn: ConnId) {
        // A connection without a principal has no login that could be outdated.
        let Some(principal) = self.authorizer.principal(conn) else { return };
        match self.login_status(&principal.identity) {
            LoginStatus::Valid => {}
            LoginStatus::Outdated => self.post(conn.worker, AuthEvent::Reconnect(conn)),
            LoginStatus::Revoked => self.post(conn.worker, AuthEvent::Kick(conn)),
        }
    }

    /// Makes every worker authorize its waiting readers again, because further denies cover a stream.
    pub(crate) fn reauthorize_readers(&self) {
        for worker in 0..self.handles.load(Ordering::Relaxed) {
            self.post(worker, AuthEvent::ReauthorizeReaders);
        }
    }

    /// Fails if the tenant has used up its share of the connections on the node of `conn`, apart from
    /// `ignored` of its own. A quota replaces the share.
    pub(crate) fn check_connection_share(
        &self,
        conn: ConnId,
        ignored: u64,
    ) -> Result<(), broker_api::RequestError> {
        let capacity = self.peers.capacity.load(Ordering::Relaxed);
        // The default tenant has a share too.
        let tenants = self.peers.named_tenants.load(Ordering::Relaxed) + 1;
        if capacity == 0 || tenants == 1 || self.authorizer.tenant_quota().connections.is_some() {
            return Ok(());
        }

        let (of_tenant, of_node) = self.peers.count_on_node_of(conn, self.shards.tenant());
        let used = of_node.saturating_sub(ignored);
        let connections = SharedCapacity { used, free: capacity.saturating_sub(used), tenants };
        match connections.is_exhausted_for(of_tenant.saturating_sub(ignored)) {
            true => Err(broker_api::RequestError::Limit(Limit::ConnectionsPerTenant)),
            false => Ok(()),
        }
    }

    /// Queues an event for `worker`.
    pub(crate) fn post(&self, worker: u16, event: impl Into<EventKind>) {
        self.events.post(worker, BrokerEvent(event.into()));
    }
}

/// The protocols that the server runs.
#[derive(Clone, Default)]
pub struct Protocols(pub Arc<[Box<dyn Protocol>]>);

impl fmt::Debug for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|protocol| protocol.name())).finish()
    }
}
