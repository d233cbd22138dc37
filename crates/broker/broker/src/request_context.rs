//! The context of one request, event or timer, and its implementation of the component interfaces.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{
    AuditedChange, ConnId, LoggedClient, Message, Notice, Now, Reply, Request, RequestError,
    RequestId, SessionRequest, ShardId, log_client,
};
use bytes::Bytes;
use catalog::Catalog;
use model::budget::MemoryAccount;
use model::limits::SizeLimit;
use model::log_throttle::LogThrottle;
use model::record::Address;
use security::{Action, Denial, Identity, Permissions, TenantName};
use storage::{Bounds, Committed, Engine, LogId, NonBlocking, Op, SubmitError, WriteMode};

use crate::auth::audit::{Actor, AuditEvent, AuditKind};
use crate::auth::permissions::{MatchedBytes, check_matching_cost};
use crate::auth::principal::Principal;
use crate::cleanup::WorkBudget;
use crate::client_history::record::{ClientRecord, HistoryEvent, HistoryEventKind, RefusalCause};
use crate::context::batch_cache::BatchCache;
use crate::context::loader::Loader;
use crate::context::metrics::{Counters, TrafficTally};
use crate::context::reserve::ReserveUse;
use crate::context::sink::ConnectionSink;
use crate::context::sink::ReplyTo;
use crate::context::turn_steps::TurnSteps;
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, DeferredWork, EventContext};
use crate::event::{BrokerEvent, EventKind};
use crate::publish::pending::PendingCreate;
use crate::publish::run::RunLookups;
use crate::risk::RecentDrops;
use crate::routing::reply_alias::ReplyTarget;
use crate::routing::router::Route;
use crate::sharding::shards::seals::Availability;
use crate::shared::SharedState;
use crate::streams::gate::{self, Access, Denied, Permit, can_access_stream};
use crate::streams::measurement::{Measurement, MeasurementWaiter};

/// The steps of schema checks after which a request cannot add another message.
const SCHEMA_STEPS_MAX: usize = 8_000_000;

/// The steps of publishes after which the worker checks its clock. They take about 0.1 ms.
pub(crate) const SLOW_STEPS: usize = 32 << 10;
/// The steps of delivering a message to one subscriber.
const RECEIVER_STEPS: usize = 64;

/// The limits of a single message.
#[derive(Clone, Copy)]
pub(crate) struct MessageLimits {
    pub(crate) payload: SizeLimit,
    pub(crate) max_headers: usize,
}

/// The context of one request, run of publishes, event or timer, including the work that it defers.
pub(crate) struct RequestContext<'a> {
    pub(crate) now: Now,
    pub(crate) sink: &'a mut dyn ConnectionSink,
    pub(crate) shared: &'a Arc<SharedState>,
    pub(crate) worker: u16,
    /// The requesting connection, or `None` for internal work.
    pub(crate) requester: Option<ConnId>,
    /// The requester's permissions, or `None` for internal work.
    pub(crate) permissions: Option<Arc<Permissions>>,
    /// The resolved destination, if the request publishes to a reply alias.
    pub(crate) reply_target: Option<Box<ReplyTarget>>,
    /// The answers that the current publish shares with its neighbors in a run.
    pub(crate) run: Option<Box<RunLookups>>,
    pub(crate) traffic: TrafficTally<'a>,
    message_limits: Option<MessageLimits>,
    pub(crate) deferred: DeferredWork,
    pub(crate) turn_steps: TurnSteps,
    /// See [`Context::note_publish_steps`].
    publish_steps: Cell<TurnSteps>,
    pub(crate) work: WorkBudget,
    /// The steps that checking payloads against schemas has taken.
    pub(crate) schema_steps: Cell<usize>,
    /// The state of the partitions for which [`Self::shard_of`] was called.
    pub(crate) availability: Cell<Option<Availability>>,
    _scope: NonBlocking,
}

impl<'a> RequestContext<'a> {
    pub(crate) fn new(
        now: Now,
        sink: &'a mut dyn ConnectionSink,
        shared: &'a Arc<SharedState>,
        worker: u16,
    ) -> Self {
        Self {
            now,
            sink,
            shared,
            worker,
            requester: None,
            permissions: None,
            reply_target: None,
            run: None,
            traffic: TrafficTally::new(&shared.counters),
            message_limits: None,
            deferred: DeferredWork::default(),
            turn_steps: TurnSteps::default(),
            publish_steps: Cell::default(),
            work: WorkBudget::default(),
            schema_steps: Cell::new(0),
            availability: Cell::new(None),
            _scope: NonBlocking::enter(),
        }
    }
}

impl RequestContext<'_> {
    /// Returns the limits of a message. The settings are read once for each context.
    #[inline(always)]
    pub(crate) fn message_limits(&mut self) -> MessageLimits {
        *self.message_limits.get_or_insert_with(|| {
            let limits = &self.shared.node.get().limits;
            MessageLimits { payload: limits.message_limit(), max_headers: limits.max_headers }
        })
    }

    /// Returns `true` if the publishes so far have taken longer than their deliveries show.
    #[inline]
    pub(crate) fn has_slow_work(&self) -> bool {
        self.publish_steps.get().taken() >= SLOW_STEPS
    }

    /// Returns `true` if further messages that the broker publishes must wait for another event.
    pub(crate) fn has_published_enough(&self) -> bool {
        self.turn_steps.is_spent() || self.publish_steps.get().is_spent()
    }

    /// Notes the work for the subscribers of a message that the broker publishes.
    pub(crate) fn note_receivers(&self, route: &Route) {
        self.note_publish_steps(route.receivers() * RECEIVER_STEPS);
    }

    /// Tells the worker if a publish has been slow.
    #[inline]
    pub(crate) fn report_slow_work(&mut self) {
        if self.has_slow_work() {
            self.sink.on_slow_work();
        }
    }

    /// Returns the shard of a partition that the request needs.
    #[inline]
    pub(crate) fn shard_of(&self, log: LogId) -> ShardId {
        // A seal ends after the shard has changed, so it is read first.
        let availability = self.shared.shards.seals.availability(log);
        self.availability.set(self.availability.get().max(Some(availability)));
        self.shared.shards.shard_of(log)
    }

    /// Fails if the earlier messages of a batch or transaction have used up the work for schemas.
    pub(crate) fn check_schema_steps(&self) -> Result<(), RequestError> {
        static THROTTLE: LogThrottle = LogThrottle::new(10);
        const REASON: &str =
            "checking the batch against its schema takes too long; send smaller batches";
        if self.schema_steps.get() <= SCHEMA_STEPS_MAX {
            return Ok(());
        }
        if let Some(suppressed) = THROTTLE.admit(self.now.unix_ms) {
            log_client!(WARN, self.requesting_client(), suppressed, "rejected a batch: {REASON}");
        }
        Err(RequestError::InvalidRecord(REASON))
    }

    /// Describes a publisher for a log line. One that expects no reply is the requester.
    pub(crate) fn publisher(&self, reply_to: Option<ReplyTo>) -> LoggedClient {
        match reply_to {
            Some(reply_to) => self.client(reply_to.conn),
            None => self.requesting_client(),
        }
    }

    /// Returns the identity and address of a connection, for an administrative action.
    pub(crate) fn actor(&mut self, conn: ConnId) -> Actor {
        let address = self.shared.peers.address(conn);
        let principal = self.shared.authorizer.principal(conn);
        let anonymous = || Arc::new(Identity::anonymous());
        let identity = principal.map_or_else(anonymous, |principal| principal.identity.clone());
        Actor { identity, address }
    }

    /// Records a denied request in the audit log and in the history of its client.
    pub(crate) fn deny(&self, conn: ConnId, denial: Denial) {
        let principal = self.shared.authorizer.principal(conn);
        let permissions = self.shared.authorizer.permissions(conn);
        let event = self.audit_event_of(conn, AuditKind::Denial, denial.to_string());
        if self.has_history(conn, &event.client) {
            self.shared.add_denial(principal.as_deref(), &permissions, &denial, &event);
        }
        self.shared.record_audit(event);
    }

    /// Calls [`Self::deny`] or [`Self::deny_attach`], as the request requires.
    #[cold]
    pub(crate) fn deny_request(&self, conn: ConnId, request: &Request, denial: Denial) {
        if let Request::Session(SessionRequest::Attach(attach)) = request {
            self.deny_attach(conn, &attach.name, RefusalCause::NotAllowed, denial);
        } else {
            self.deny(conn, denial);
        }
    }

    /// Like [`Self::deny`], for the attach of a session, whose denial refuses the connection.
    pub(crate) fn deny_attach(
        &self,
        conn: ConnId,
        name: &[u8],
        refusal: RefusalCause,
        denial: Denial,
    ) {
        let label = self.shared.label(conn);
        let user = label.user().unwrap_or_default();
        let kind = HistoryEventKind::Refused(refusal);
        let event = HistoryEvent::of_denial(kind, self.now.unix_ms, user, &denial);
        self.shared.add_refusal(conn, name, event);
        self.record(conn, AuditKind::Denial, denial.to_string(), String::new());
    }

    /// Records in the history of the client `name` that its connection is not accepted.
    pub(crate) fn record_refusal(
        &self,
        conn: ConnId,
        name: &[u8],
        refusal: RefusalCause,
        detail: &str,
    ) {
        let label = self.shared.label(conn);
        let user = label.user().unwrap_or_default();
        let event =
            HistoryEvent::new(HistoryEventKind::Refused(refusal), self.now.unix_ms, user, detail);
        self.shared.add_refusal(conn, name, event);
    }

    /// Rejects a login or the attach of a session, and records that in the history of the client.
    pub(crate) fn refuse(&mut self, reply_to: ReplyTo, name: &[u8], error: RequestError) {
        let is_denied = error == RequestError::PermissionDenied;
        let refusal = if is_denied { RefusalCause::NotAllowed } else { RefusalCause::Limit };
        self.record_refusal(reply_to.conn, name, refusal, &error.to_string());
        self.reject(reply_to, error);
    }

    /// Records in the history of a client that its message exceeds `limit`.
    pub(crate) fn record_too_large(&self, conn: ConnId, limit: &str) {
        let event = HistoryEvent::new(HistoryEventKind::TooLarge, self.now.unix_ms, "", limit);
        self.record_for_client(conn, event.into());
    }

    /// Records in the history of a client that its message was rejected.
    pub(crate) fn record_rejected(&self, conn: ConnId, detail: &str) {
        let event = HistoryEvent::new(HistoryEventKind::Rejected, self.now.unix_ms, "", detail);
        self.record_for_client(conn, event.into());
    }

    /// Adds a record to the history of an accepted client, with its user and its address.
    pub(crate) fn record_for_client(&self, conn: ConnId, mut record: ClientRecord) {
        let label = self.shared.label(conn);
        if self.has_history(conn, label.client().unwrap_or_default())
            && self.shared.authorizer.is_authenticated(conn)
        {
            for event in &mut record.events {
                label.user().unwrap_or_default().clone_into(&mut event.user);
                event.address = self.shared.peers.address(conn);
            }
            let user = label.user().unwrap_or_default();
            self.shared.add_record_of(label.client().unwrap_or_default(), user, record);
        }
    }

    /// Returns `false` for the admin API and the services, whose connections have no client id.
    fn has_history(&self, conn: ConnId, client: &str) -> bool {
        !client.is_empty() || !self.shared.is_in_process(conn)
    }

    /// Records a denial for a principal that may no longer be connected.
    pub(crate) fn deny_principal(
        &self,
        principal: &Option<Arc<Principal>>,
        address: Option<IpAddr>,
        denial: Denial,
    ) {
        let event =
            self.audit_event(AuditKind::Denial, principal.as_deref(), address, denial.to_string());
        let permissions = self.shared.authorizer.permissions_of(principal);
        self.shared.record_denial(principal.as_deref(), &permissions, &denial, event);
    }

    /// Records in the audit log that a client changes the object `name`. Call it before the change is
    /// written. The server's own services are left out, because they purge records all the time.
    pub(crate) fn record_change(
        &self,
        conn: ConnId,
        verb: &str,
        name: &[u8],
        details: impl FnOnce() -> String,
    ) {
        if !self.is_service(conn) {
            let action = format!("{verb} {}", String::from_utf8_lossy(name));
            self.record(conn, AuditKind::Change, action, details());
        }
    }

    /// Returns `true` for a connection of one of the server's own services.
    pub(crate) fn is_service(&self, conn: ConnId) -> bool {
        let has_name =
            |principal: Arc<Principal>| security::is_service_name(&principal.identity.user);
        self.shared.is_in_process(conn)
            && self.shared.peers.address(conn).is_none()
            && self.shared.authorizer.principal(conn).is_some_and(has_name)
    }

    /// Records an action of a connection in the audit log.
    pub(crate) fn record(&self, conn: ConnId, kind: AuditKind, action: String, details: String) {
        self.shared.record_audit(AuditEvent { details, ..self.audit_event_of(conn, kind, action) });
    }

    fn audit_event_of(&self, conn: ConnId, kind: AuditKind, action: String) -> AuditEvent {
        let principal = self.shared.authorizer.principal(conn);
        let address = self.shared.peers.address(conn);
        let mut event = self.audit_event(kind, principal.as_deref(), address, action);
        // The client has not logged in, or has named itself only after its login.
        if event.client.is_empty() {
            event.client = self.shared.peers.label(conn).client().unwrap_or_default().to_owned();
        }
        event
    }

    pub(crate) fn audit_event(
        &self,
        kind: AuditKind,
        principal: Option<&Principal>,
        address: Option<IpAddr>,
        action: String,
    ) -> AuditEvent {
        let mut event =
            AuditEvent { address, ..AuditEvent::anonymous(kind, self.now.unix_ms, action) };
        if let Some(Principal { identity, client, .. }) = principal {
            event.user = identity.user.to_string();
            event.client = String::from_utf8_lossy(client).into_owned();
        }
        event
    }

    /// Replies to a client that has left a non-durable group or a deleted queue, after all messages
    /// that other workers have already sent to it. No other client would receive those messages.
    pub(crate) fn reply_after_barrier(&mut self, conn: ConnId, request_id: RequestId, hops: u16) {
        let workers = self.shared.workers.load(Ordering::Relaxed).max(1);
        // The barrier visits each worker twice. A busy worker can handle both visits in one
        // iteration, so it must forward its output now, and not at the end of that iteration.
        self.sink.flush();
        if hops >= 2 * workers {
            self.sink.reply(conn, request_id, Reply::Done);
            return;
        }

        let next = (self.worker + 1) % workers;
        self.shared
            .events
            .post(next, BrokerEvent(EventKind::LeaveBarrier { conn, request_id, hops: hops + 1 }));
    }

    /// Writes `ops` durably and then replies. If the write fails, the resources that it creates are
    /// rolled back.
    pub(crate) fn reply_after(&self, ops: Vec<Op>, reply_to: ReplyTo, reply: Reply) {
        self.write_then(None, ops, reply_to, move || EventKind::Reply { reply_to, reply });
    }

    /// Like [`Self::reply_after`], for a change of streams or shared consumers, which covers
    /// the catalog and their partitions.
    pub(crate) fn reply_after_catalog_change(&self, ops: Vec<Op>, reply_to: ReplyTo, reply: Reply) {
        self.write_then(Some(CrossScopeWrite::Catalog), ops, reply_to, move || EventKind::Reply {
            reply_to,
            reply,
        });
    }

    /// Like [`Self::reply_after_catalog_change`], for a change that gives `logs` a limit. The reply
    /// waits until it applies to the existing records.
    pub(crate) fn reply_after_new_limit(
        &self,
        ops: Vec<Op>,
        logs: &[u64],
        reply_to: ReplyTo,
        reply: Reply,
    ) {
        let logs = logs.iter().map(|log| LogId(*log)).filter(|log| self.is_local(*log)).collect();
        self.write_then(Some(CrossScopeWrite::Catalog), ops, reply_to, move || {
            Measurement::start(logs, MeasurementWaiter::Client(reply_to, reply)).into()
        });
    }

    /// Writes `ops` durably. This worker then gets the event of `on_stored`, or after a failure an
    /// event that rolls back the created resources.
    fn write_then(
        &self,
        kind: Option<CrossScopeWrite>,
        ops: Vec<Op>,
        reply_to: ReplyTo,
        on_stored: impl FnOnce() -> EventKind + Send + 'static,
    ) {
        let create = PendingCreate::new(reply_to, &ops);
        self.shared.submit_as(
            kind,
            ops,
            WriteMode::Durable,
            self.worker,
            move |result| match result {
                Ok(_) => on_stored(),
                Err(error) => EventKind::create_failed(create, &error),
            },
        );
    }

    /// Asks the gate for the requester's access to a stream. Internal work needs no permission.
    pub(crate) fn permit<'s>(
        &self,
        catalog: &Catalog,
        stream: &'s broker_api::StreamRef,
        access: Access<'_>,
    ) -> Result<Permit<'s>, Denied> {
        match &self.permissions {
            Some(permissions) => gate::authorize(catalog, permissions, stream, access),
            None => Ok(Permit::already_authorized(stream)),
        }
    }

    /// Applies [`check_matching_cost`] to the requester. Internal work has no limit.
    pub(crate) fn check_matching_cost(
        &self,
        matched: impl FnOnce() -> MatchedBytes,
    ) -> Result<(), RequestError> {
        match &self.permissions {
            Some(permissions) => check_matching_cost(&self.shared.tenant, permissions, matched),
            None => Ok(()),
        }
    }

    /// Returns whether the requester may perform `action` on the stream or view called `name`.
    pub(crate) fn can_access_stream(&self, catalog: &Catalog, action: Action, name: &[u8]) -> bool {
        self.permissions
            .as_ref()
            .is_none_or(|permissions| can_access_stream(catalog, permissions, action, name))
    }

    /// Replies with the result of a read that can take long. The reply has about `bytes` bytes.
    pub(crate) fn load_reply(
        &mut self,
        reply_to: ReplyTo,
        bytes: usize,
        read: impl FnOnce(&dyn Engine, &BatchCache) -> Reply + Send + 'static,
    ) {
        self.load_for(reply_to, bytes, move |engine, batches| EventKind::Reply {
            reply_to,
            reply: read(engine, batches),
        });
    }

    /// Starts the load of a request, or rejects the request if too many loads are waiting.
    pub(crate) fn load_for<E: Into<EventKind>>(
        &mut self,
        reply_to: ReplyTo,
        bytes: usize,
        read: impl FnOnce(&dyn Engine, &BatchCache) -> E + Send + 'static,
    ) {
        if self.shared.loader.is_full() {
            self.reject(reply_to, RequestError::StorageUnavailable);
        } else {
            self.load(bytes, read);
        }
    }

    /// Replies once `ops` are durable, or immediately if there are none.
    pub(crate) fn reply_when_stored(&mut self, reply_to: ReplyTo, ops: Vec<Op>, reply: Reply) {
        if ops.is_empty() {
            self.reply(reply_to, reply);
        } else {
            self.reply_after(ops, reply_to, reply);
        }
    }
}

impl Context for RequestContext<'_> {
    fn now(&self) -> Now {
        self.now
    }

    fn tenant(&self) -> &TenantName {
        &self.shared.tenant
    }

    fn client(&self, conn: ConnId) -> LoggedClient {
        self.shared.label(conn).at(self.shared.peers.address(conn))
    }

    fn requesting_client(&self) -> LoggedClient {
        match self.requester {
            Some(conn) => self.client(conn),
            None => self.shared.label_of(None).into(),
        }
    }

    fn worker(&self) -> u16 {
        self.worker
    }

    fn worker_of(&self, log: LogId) -> u16 {
        self.shared.worker_of(log)
    }

    fn sink(&mut self) -> &mut dyn ConnectionSink {
        self.sink
    }

    fn engine(&self) -> &dyn Engine {
        &*self.shared.engine
    }

    fn is_local(&self, log: LogId) -> bool {
        self.shared.shards.is_local(log)
    }

    fn serves(&self, log: LogId) -> bool {
        self.shared.shards.serves(log)
    }

    fn shard(&self) -> ShardId {
        self.shared.shards.own()
    }

    fn partition_bounds(&self, log: LogId) -> Option<Bounds> {
        self.shared.shards.bounds(&*self.shared.engine, log)
    }

    fn loader(&self) -> &Arc<Loader> {
        &self.shared.loader
    }

    fn batches(&self) -> &BatchCache {
        &self.shared.batches
    }

    fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    fn recent_drops(&self) -> &RecentDrops {
        &self.shared.recent_drops
    }

    fn budget(&self) -> &MemoryAccount {
        self.shared.resources.budget()
    }

    fn deferred(&mut self) -> &mut DeferredWork {
        &mut self.deferred
    }

    fn authorize_queued(&mut self, conn: ConnId, message: &Message) -> bool {
        match self.shared.authorizer.check_queued(conn, message, &mut self.turn_steps) {
            Ok(()) => true,
            Err(denial) => {
                self.deny(conn, denial);
                false
            }
        }
    }

    fn turn_steps(&self) -> TurnSteps {
        self.turn_steps
    }

    fn add_turn_steps(&mut self, steps: usize) {
        self.turn_steps.add(steps);
        self.note_publish_steps(steps);
    }

    #[inline]
    fn note_publish_steps(&self, steps: usize) {
        let mut sum = self.publish_steps.get();
        sum.add(steps);
        self.publish_steps.set(sum);
    }

    fn selector_fields(&self, message: &Message) -> selector::Fields {
        let mut protocols = self.shared.protocols.0.iter();
        protocols.find_map(|protocol| protocol.selector_fields(message)).unwrap_or_default()
    }

    fn tell_node(&mut self, conn: ConnId, notice: Notice) {
        // A client inside the server ends with its kernel.
        if self.shared.shards.shard_channels.is_cluster() && !self.shared.is_in_process(conn) {
            self.sink.notice(conn, notice);
        }
    }

    fn message_group<'m>(&self, message: &'m Message) -> Option<&'m [u8]> {
        self.shared.protocols.0.iter().find_map(|protocol| protocol.message_group(message))
    }

    fn audit(&self, conn: ConnId, AuditedChange { action, details }: AuditedChange) {
        self.record(conn, AuditKind::Change, action, details);
    }

    fn wake_timer_worker(&self) {
        self.post(0, EventKind::Tick);
    }

    fn use_reserve(&self, purpose: ReserveUse, ops: &mut Vec<Op>) {
        self.shared.resources.use_reserve(&*self.shared.engine, purpose, ops);
    }

    fn submit_detached(&self, ops: Vec<Op>, mode: WriteMode) {
        self.submit(ops, mode, self.worker, |_| EventKind::Noop);
    }
}

impl<E: Into<EventKind>> EventContext<E> for RequestContext<'_> {
    fn post(&self, worker: u16, event: E) {
        self.shared.post(worker, event);
    }

    fn load(
        &self,
        bytes: usize,
        read: impl FnOnce(&dyn Engine, &BatchCache) -> E + Send + 'static,
    ) {
        let events = self.shared.events.clone();
        let worker = self.worker;
        self.shared.loader.submit(bytes, move |engine, batches, permit| {
            let event = Box::new(BrokerEvent(read(engine, batches).into()));
            events.post(worker, BrokerEvent(EventKind::Loaded(event, permit)));
        });
    }

    fn submit(
        &self,
        ops: Vec<Op>,
        mode: WriteMode,
        worker: u16,
        then: impl FnOnce(Result<Committed, SubmitError>) -> E + Send + 'static,
    ) {
        self.shared.submit(ops, mode, worker, move |result| then(result).into());
    }
}

/// Reconstructs the routing headers of a message from its record, if its route depends on them.
#[inline]
pub(crate) fn routing_headers_of(
    cx: &RequestContext<'_>,
    route: &Route,
    message: &Message,
) -> Vec<(Bytes, Bytes)> {
    if route.conditional.is_empty() {
        return Vec::new();
    }
    let mut protocols = cx.shared.protocols.0.iter();
    protocols.find_map(|protocol| protocol.routing_headers(message)).unwrap_or_default()
}

/// Reconstructs the extra addresses of a dead letter or a delayed message.
pub(crate) fn extra_addresses_of(cx: &RequestContext<'_>, message: &Message) -> Vec<Address> {
    cx.shared.protocols.0.iter().flat_map(|protocol| protocol.extra_addresses(message)).collect()
}
