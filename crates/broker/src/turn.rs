//! One turn of a worker: what everything that handles a request needs at hand.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

use model::record::Exchange;
use model::subject::Subject;
use protocol::{ConnId, CurrentNode, Now, Reply, RequestError, RequestId};
use security::{Action, Identity, Permissions, Quota};
use storage::{Committed, Engine, LogId, Op, SubmitError, WriteBatch, WriteMode};

use crate::alias::{ReplyAliases, ReplyTarget};
use crate::audit::{Actor, AuditEvent, AuditLog};
use crate::author::By;
use crate::completion::{BrokerEvent, EventKind};
use crate::conns::PausedConnections;
use crate::guard::Authorizer;
use crate::home::TargetStream;
use crate::last_values::RetainedStore;
use crate::open::Protocols;
use crate::port::{Authenticator, ConnectionSink, EventSender};
use crate::pressure::ResourceMonitor;
use crate::router::{Route, Router};
use crate::shares::SharedSubscriptionConfig;
use crate::state::BrokerState;
use crate::stats::Counters;
use crate::unmaking::PendingCreate;

/// What all workers share without the core's lock.
#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) events: Arc<dyn DebugEventSender>,
    pub(crate) node: CurrentNode,
    pub(crate) router: RwLock<Router>,
    /// Raised with each change of the router and each queue that goes; routes of another epoch are
    /// stale.
    pub(crate) epoch: AtomicU64,
    pub(crate) retained: RetainedStore,
    pub(crate) aliases: ReplyAliases,
    pub(crate) counters: Counters,
    pub(crate) resources: Arc<ResourceMonitor>,
    /// Workers that share the logs.
    pub(crate) workers: AtomicU16,
    /// All that have a desk, the workers first.
    pub(crate) handles: AtomicU16,
    /// Routes that desks keep, for what they take in memory.
    pub(crate) routes: AtomicU64,
    pub(crate) default_stream: Arc<TargetStream>,
    pub(crate) protocols: Protocols,
    pub(crate) shared_subscriptions: SharedSubscriptionConfig,
    pub(crate) paused: PausedConnections,
    pub(crate) spools: Vec<LogId>,
    /// The name of the tenant; empty = the first one.
    pub(crate) tenant: Arc<str>,
    pub(crate) authorizer: Authorizer,
    pub(crate) audit: AuditLog,
    pub(crate) authenticator: Option<Arc<dyn Authenticator>>,
}

impl std::fmt::Debug for dyn Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authenticator")
    }
}

/// [`Mail`] that can stand in a structure that derives `Debug`.
pub(crate) trait DebugEventSender: EventSender + std::fmt::Debug {}

/// Gives any mail a `Debug`.
pub(crate) struct Opaque(pub(crate) Arc<dyn EventSender>);

impl std::fmt::Debug for Opaque {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Mail")
    }
}

impl EventSender for Opaque {
    fn post(&self, worker: u16, event: BrokerEvent) {
        self.0.post(worker, event);
    }
}

impl DebugEventSender for Opaque {}

impl SharedState {
    /// The worker that goes on with commits of a log, so that they are handled in order.
    pub(crate) fn worker_of(&self, log: LogId) -> u16 {
        let workers = u64::from(self.workers.load(Ordering::Relaxed).max(1));
        u16::try_from(log.0 % workers).expect("a remainder of a u16")
    }

    /// Hands a write to the engine; `then` tells what the worker goes on with.
    pub(crate) fn submit(
        &self,
        ops: Vec<Op>,
        mode: WriteMode,
        worker: u16,
        then: impl FnOnce(Result<Committed, SubmitError>) -> EventKind + Send + 'static,
    ) {
        let (events, resources) = (self.events.clone(), self.resources.clone());
        self.engine.submit(
            WriteBatch { ops, mode },
            Box::new(move |result| {
                if let Err(error) = &result
                    && resources.on_write_error(error)
                {
                    events.post(0, BrokerEvent(EventKind::CheckStorageHealth));
                }
                events.post(worker, BrokerEvent(then(result)));
            }),
        );
    }

    /// Changes the router.
    pub(crate) fn reroute<R>(&self, change: impl FnOnce(&mut Router) -> R) -> R {
        let mut router = self.router.write().expect("no panic under this lock");
        let result = change(&mut router);
        self.invalidate_routes();
        result
    }

    /// Routes that were computed before are not to be used any more.
    pub(crate) fn invalidate_routes(&self) {
        self.epoch.fetch_add(1, Ordering::Release);
    }

    /// Subscriptions and bindings.
    pub(crate) fn subscriptions(&self) -> usize {
        self.router.read().expect("no panic under this lock").len()
    }

    /// The stream that captures a subject, as it is now.
    pub(crate) fn target_stream(&self, subject: &Subject) -> Option<Arc<TargetStream>> {
        self.router
            .read()
            .expect("no panic under this lock")
            .target_stream(&Exchange::SHARED, subject)
    }

    /// A route as it is now, not cached.
    pub(crate) fn fresh_route(&self, exchange: &Exchange, subject: &Subject) -> Route {
        let router = self.router.read().expect("no panic under this lock");
        let mut route = router.route(exchange, subject);
        self.authorizer.filter_route(subject, &mut route);
        route
    }
}

/// One turn.
pub(crate) struct RequestContext<'a> {
    pub(crate) now: Now,
    pub(crate) sink: &'a mut dyn ConnectionSink,
    pub(crate) shared: &'a Arc<SharedState>,
    pub(crate) worker: u16,
    /// Whoever asks; `None` where the broker itself goes on.
    pub(crate) requester: Option<ConnId>,
    /// What whoever asks may do; `None` where the broker itself goes on.
    pub(crate) permissions: Option<Arc<Permissions>>,
    /// Where the alias leads that is published to, if it is one.
    pub(crate) reply_target: Option<ReplyTarget>,
    /// Queues gave up what this worker is to bury before it ends the turn.
    pub(crate) dead_letters_pending: bool,
    /// Sessions that read their logs before this worker ends the turn, outside of the lock.
    pub(crate) lagging_sessions: Vec<u64>,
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
            dead_letters_pending: false,
            lagging_sessions: Vec::new(),
        }
    }
}

impl RequestContext<'_> {
    /// Whether whoever asks may do this to a stream or view of this name.
    pub(crate) fn can_access_stream(
        &self,
        state: &BrokerState,
        action: Action,
        name: &[u8],
    ) -> bool {
        self.permissions
            .as_ref()
            .is_none_or(|permissions| state.can_access_stream(permissions, action, name))
    }

    /// The user who asks, and what it may take; who did not log in makes nothing of its own.
    pub(crate) fn requesting_user(&self) -> Option<(Arc<str>, Quota)> {
        let authorizer = &self.shared.authorizer;
        let user = authorizer.user(self.requester?)?;
        Some((user, authorizer.quota(self.requester?)))
    }

    /// Who asks, for what administrators may.
    pub(crate) fn actor(&mut self, conn: ConnId) -> Actor {
        let address = self.sink.peer_info(conn).remote.map(|remote| remote.ip());
        let principal = self.shared.authorizer.principal(conn);
        let anonymous = || Arc::new(Identity::anonymous());
        let identity = principal.map_or_else(anonymous, |principal| principal.identity.clone());
        Actor { identity, address }
    }

    /// Writes down that something was refused.
    pub(crate) fn deny(&mut self, conn: ConnId, action: String) {
        let address = self.sink.peer_info(conn).remote.map(|remote| remote.ip());
        self.deny_principal(&self.shared.authorizer.principal(conn), address, action);
    }

    /// The same of someone who may have gone.
    pub(crate) fn deny_principal(&self, principal: &By, address: Option<IpAddr>, action: String) {
        let user = principal
            .as_ref()
            .map_or_else(String::new, |principal| principal.identity.user.to_string());
        let client = principal.as_ref().map_or(&b""[..], |principal| &principal.client);
        let client = String::from_utf8_lossy(client).into_owned();
        let event = AuditEvent::denied(user, address, client, self.now.unix_ms, action);
        self.shared.audit.deny(event);
    }

    /// Answers, if an answer is wanted.
    pub(crate) fn reply(&mut self, conn: ConnId, request_id: Option<RequestId>, reply: Reply) {
        if let Some(request_id) = request_id {
            self.sink.reply(conn, request_id, reply);
        }
    }

    /// Answers a member that left its live group, behind the messages that are on their way to it: no
    /// other member gets them.
    pub(crate) fn reply_after_barrier(&mut self, conn: ConnId, request_id: RequestId, hops: u16) {
        let workers = self.shared.workers.load(Ordering::Relaxed).max(1);
        // A worker hands over what it has for others at the end of a turn: in its second one it has.
        if hops >= 2 * workers {
            return self.sink.reply(conn, request_id, Reply::Done);
        }
        let next = (self.worker + 1) % workers;
        self.shared
            .events
            .post(next, BrokerEvent(EventKind::LeaveBarrier { conn, request_id, hops: hops + 1 }));
    }

    /// Refuses, if an answer is wanted.
    pub(crate) fn reject(
        &mut self,
        conn: ConnId,
        request_id: Option<RequestId>,
        error: RequestError,
    ) {
        self.reply(conn, request_id, Reply::Error(error));
    }

    /// Makes rows durable, then answers.
    pub(crate) fn reply_after(
        &self,
        ops: Vec<Op>,
        conn: ConnId,
        request_id: Option<RequestId>,
        reply: Reply,
    ) {
        let create = PendingCreate::new(conn, request_id, &ops);
        self.shared.submit(ops, WriteMode::Durable, self.worker, move |result| match result {
            Ok(_) => EventKind::Reply { conn, request_id, reply },
            Err(error) => create.failed(&error),
        });
    }
}

/// How a write that failed is told.
pub(crate) fn write_error(error: &SubmitError) -> RequestError {
    match error {
        SubmitError::NoLog(_) => RequestError::NotFound,
        SubmitError::OutOfOrder => RequestError::OutOfOrder,
        SubmitError::Fenced => RequestError::Fenced,
        SubmitError::Limit(_) => RequestError::Limit("records of the stream"),
        SubmitError::Bound(_) => RequestError::Limit("bytes in one write"),
        SubmitError::Busy | SubmitError::Full => RequestError::ResourceExhausted,
        SubmitError::Poisoned => RequestError::StorageUnavailable,
    }
}
