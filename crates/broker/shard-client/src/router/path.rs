//! The gateway of each shard with the requests that wait for it, and the sink of the gateways.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use broker::ConnectionSink;
use broker_api::{ConnId, Delivery, LoggedClient, Notice, Now, Reply, Request, RequestId, ShardId};
use hashbrown::HashMap;
use security::RateLimit;

use super::direct::Delayed;
use super::request::OutgoingRequest;
use super::used_shards::RepeatedBy;
use crate::client::{Client, ConnectionDetails};
use crate::gateway::Gateway;
use crate::worker::{Activity, Output, WorkerSink};

/// The time and the worker of one call of the router.
pub(super) struct Context<'a> {
    pub(super) now: Now,
    pub(super) worker: &'a mut dyn WorkerSink,
}

/// Something that a gateway has reported about a connection of this worker.
#[derive(Debug)]
pub(super) enum Event {
    Output(Output),
    Suspended(bool),
    RateLimit(Vec<RateLimit>),
    Refused,
}

/// An event that the router has yet to handle.
#[derive(Debug)]
pub(super) struct QueuedEvent {
    pub(super) shard: ShardId,
    pub(super) conn: ConnId,
    pub(super) event: Event,
}

/// A request that waits until its shard is available and not congested.
#[derive(Debug)]
pub(super) struct WaitingRequest {
    pub(super) conn: ConnId,
    pub(super) outgoing: OutgoingRequest,
    pub(super) since: Instant,
}

/// The way to one shard.
#[derive(Debug)]
pub(super) struct ShardPath {
    pub(super) shard: ShardId,
    pub(super) gateway: Gateway,
    pub(super) waiting: VecDeque<WaitingRequest>,
    /// The time since which the polls have found the shard unavailable.
    pub(super) down_since: Option<Instant>,
    /// The last poll has found the shard available.
    pub(super) was_available: bool,
    /// The number of times that the shard has become unavailable.
    pub(super) losses: u32,
    /// The time at which the waiting requests are next checked for their time limits.
    pub(super) expire_at: Option<Instant>,
    /// The connections that attach again as soon as the shard is available.
    pub(super) detached: VecDeque<ConnId>,
    /// The router's own connection that watches the placements.
    pub(super) watcher: Option<ConnId>,
    /// The time before which no connection is attached or opened again after a failure.
    pub(super) retry_at: Option<Instant>,
}

impl ShardPath {
    fn new(shard: ShardId, gateway: Gateway) -> Self {
        Self {
            shard,
            gateway,
            waiting: VecDeque::new(),
            down_since: None,
            was_available: false,
            losses: 0,
            expire_at: None,
            detached: VecDeque::new(),
            watcher: None,
            retry_at: None,
        }
    }

    /// Returns `true` if the shard takes requests now.
    #[inline]
    pub(super) fn is_ready(&self) -> bool {
        self.gateway.is_available() && !self.gateway.is_congested()
    }

    pub(super) fn has_work(&self) -> bool {
        let is_available = self.gateway.is_available();
        is_available != self.was_available
            || (!self.waiting.is_empty() && self.is_ready())
            || (!self.detached.is_empty() && is_available && self.retry_at.is_none())
    }
}

/// The paths of all shards, and the output of their gateways that has not been handled.
#[derive(Debug)]
pub(super) struct ShardPaths {
    worker_index: u16,
    /// The paths by ascending shard. The first is that of shard 0.
    paths: Vec<ShardPath>,
    pub(super) events: VecDeque<QueuedEvent>,
    /// The local client for which each proxy stands.
    pub(super) owners: HashMap<ConnId, (ShardId, ConnId)>,
    /// The connections whose output waits for the end of direct routes.
    pub(super) delayed: HashMap<ConnId, Delayed>,
}

impl ShardPaths {
    pub(super) fn new(worker_index: u16, meta: Gateway) -> Self {
        let paths = vec![ShardPath::new(ShardId::META, meta)];
        Self {
            worker_index,
            paths,
            events: VecDeque::new(),
            owners: HashMap::new(),
            delayed: HashMap::new(),
        }
    }

    pub(super) fn add(&mut self, shard: ShardId, gateway: Gateway) {
        if let Err(at) = self.position(shard) {
            self.paths.insert(at, ShardPath::new(shard, gateway));
        }
    }

    #[inline]
    fn position(&self, shard: ShardId) -> Result<usize, usize> {
        self.paths.binary_search_by_key(&shard, |path| path.shard)
    }

    pub(super) fn len(&self) -> usize {
        self.paths.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ShardPath> {
        self.paths.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ShardPath> {
        self.paths.iter_mut()
    }

    #[inline]
    pub(super) fn get(&self, shard: ShardId) -> Option<&ShardPath> {
        self.paths.get(self.position(shard).ok()?)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, shard: ShardId) -> Option<&mut ShardPath> {
        let at = self.position(shard).ok()?;
        self.paths.get_mut(at)
    }

    pub(super) fn at(&mut self, at: usize) -> &mut ShardPath {
        &mut self.paths[at]
    }

    #[inline]
    pub(super) fn meta(&self) -> &Gateway {
        &self.paths[0].gateway
    }

    pub(super) fn meta_mut(&mut self) -> &mut Gateway {
        &mut self.paths[0].gateway
    }

    #[inline]
    pub(super) fn is_available(&self, shard: ShardId) -> bool {
        self.get(shard).is_some_and(|path| path.gateway.is_available())
    }

    /// Returns an available shard, preferably one that this node leads.
    pub(super) fn any_available(&self) -> Option<ShardId> {
        let available = self.paths.iter().filter(|path| path.gateway.is_available());
        available.min_by_key(|path| path.gateway.epoch().is_none()).map(|path| path.shard)
    }

    /// Calls the gateway of a shard, if the shard is known. The caller must handle the events.
    #[inline]
    pub(super) fn call(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        call: impl FnOnce(&mut Gateway, &mut dyn WorkerSink),
    ) {
        if let Ok(at) = self.position(shard) {
            self.call_at(cx, at, call);
        }
    }

    #[inline]
    pub(super) fn call_at<R>(
        &mut self,
        cx: &mut Context<'_>,
        at: usize,
        call: impl FnOnce(&mut Gateway, &mut dyn WorkerSink) -> R,
    ) -> R {
        let Self { worker_index, paths, events, owners, delayed } = self;
        let ShardPath { shard, gateway, .. } = &mut paths[at];
        let worker_index = *worker_index;
        let shard = *shard;
        let worker = &mut *cx.worker;
        call(gateway, &mut ShardWorkerSink { worker_index, shard, events, owners, delayed, worker })
    }

    /// Registers a connection on a shard. Returns `false` if the shard does not take it.
    pub(super) fn connect(
        &mut self,
        now: Now,
        shard: ShardId,
        conn: ConnId,
        client: Client,
        repeated_by: RepeatedBy,
    ) -> bool {
        let Some(path) = self.get_mut(shard) else { return false };
        match repeated_by {
            RepeatedBy::Gateway => path.gateway.connect_resumable(now, conn, client),
            RepeatedBy::Router => path.gateway.connect(now, conn, client),
        }
    }

    #[inline]
    pub(super) fn request(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        id: Option<RequestId>,
        request: Request,
    ) {
        let now = cx.now;
        self.call(cx, shard, |gateway, worker| gateway.request(now, conn, id, request, worker));
    }

    pub(super) fn disconnect(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        let now = cx.now;
        self.call(cx, shard, |gateway, worker| gateway.disconnect(now, conn, worker));
    }

    /// Passes output to the session of a connection, or to the local client of a proxy.
    #[inline]
    pub(super) fn emit(&self, cx: &mut Context<'_>, conn: ConnId, output: Output) {
        match self.owners.get(&conn) {
            Some((shard, owner)) => cx.worker.post(*shard, *owner, output),
            None => output.send(conn, cx.worker),
        }
    }
}

/// The worker as the gateway of one shard sees it.
struct ShardWorkerSink<'a> {
    worker_index: u16,
    shard: ShardId,
    events: &'a mut VecDeque<QueuedEvent>,
    owners: &'a HashMap<ConnId, (ShardId, ConnId)>,
    delayed: &'a HashMap<ConnId, Delayed>,
    worker: &'a mut dyn WorkerSink,
}

/// Whether the router must see the output for a connection of this worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Routing {
    Required,
    Optional,
}

impl ShardWorkerSink<'_> {
    #[inline]
    fn queue_event(&mut self, conn: ConnId, event: Event) {
        self.events.push_back(QueuedEvent { shard: self.shard, conn, event });
    }

    /// Passes output on, or queues it if the router must see it or if other events precede it.
    #[inline]
    fn output(&mut self, conn: ConnId, output: Output, routing: Routing) {
        let is_own = conn.worker == self.worker_index;
        if !is_own && self.shard != ShardId::META {
            self.worker.post(self.shard, conn, output);
        } else if !is_own || (routing == Routing::Optional && self.events.is_empty()) {
            output.send(conn, self.worker);
        } else {
            self.queue_event(conn, Event::Output(output));
        }
    }
}

impl ConnectionSink for ShardWorkerSink<'_> {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        let needs_router = (!self.owners.is_empty() && self.owners.contains_key(&conn))
            || (!self.delayed.is_empty() && self.delayed.contains_key(&conn));
        let routing = if needs_router { Routing::Required } else { Routing::Optional };
        self.output(conn, Output::Delivery(delivery), routing);
    }

    fn reply(&mut self, conn: ConnId, id: RequestId, reply: Reply) {
        self.output(conn, Output::Reply(id, reply), Routing::Required);
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.output(conn, Output::Notice(notice), Routing::Required);
    }

    fn flush(&mut self) {
        self.worker.flush();
    }

    fn set_rate_limit(&mut self, conn: ConnId, limits: &[RateLimit]) {
        self.queue_event(conn, Event::RateLimit(limits.to_vec()));
    }

    fn suspend_requests(&mut self, conn: ConnId, is_suspended: bool) {
        self.queue_event(conn, Event::Suspended(is_suspended));
    }

    fn on_slow_work(&mut self) {
        self.worker.on_slow_work();
    }

    fn count_routed(&mut self, conn: ConnId, to_streams: usize, to_queues: usize) {
        self.worker.count_routed(conn, to_streams, to_queues);
    }
}

impl WorkerSink for ShardWorkerSink<'_> {
    fn reserve(&mut self) -> ConnId {
        self.worker.reserve()
    }

    fn release(&mut self, conn: ConnId) {
        self.worker.release(conn);
    }

    fn pace(&mut self, publisher: ConnId) {
        self.worker.pace(publisher);
    }

    fn on_refused(&mut self, conn: ConnId) {
        self.queue_event(conn, Event::Refused);
    }

    fn client(&mut self, conn: ConnId) -> LoggedClient {
        self.worker.client(conn)
    }

    fn on_overflow(&mut self, conn: ConnId) {
        self.worker.on_overflow(conn);
    }

    fn is_traced(&self) -> bool {
        self.worker.is_traced()
    }

    fn describe(&mut self, conn: ConnId) -> Option<ConnectionDetails> {
        self.worker.describe(conn)
    }

    fn on_described(
        &mut self,
        query: u64,
        node: &Arc<str>,
        described: Vec<(ConnId, ConnectionDetails)>,
    ) {
        self.worker.on_described(query, node, described);
    }

    fn observe(&mut self, conn: ConnId, activity: Activity<'_>) {
        // A client connects once, however many shards it uses.
        let is_hidden = matches!(activity, Activity::Connected { client, .. }
            if client.is_internal() || self.shard != ShardId::META);
        if matches!(activity, Activity::Disconnected) && self.shard != ShardId::META {
            self.worker.observe(conn, Activity::Detached);
        } else if !is_hidden {
            self.worker.observe(conn, activity);
        }
    }
}
