//! In-process broker clients, used by the HTTP API and by services. The broker sees each client as a
//! connection, so the usual permission checks apply.
//!
//! Like a worker, the local clients have a tenant dispatcher and a worker queue. A request runs
//! immediately on the calling thread. Deferred replies and deliveries arrive through the worker
//! queue, which one task drains ([`LocalClients::run`]). This module starts no threads and does not
//! depend on HTTP.

#[cfg(feature = "cluster")]
mod quorum;
mod rates;
#[cfg(feature = "cluster")]
mod shards;

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use broker::{
    ConnectionSink, KernelSlot, RateLimit, SlotDispatcher, TenantDispatcher, TenantHandle,
};
use broker_api::{
    Call, ConnId, Delivery, Notice, PeerInfo, Reply, ReplyReader, Request, RequestError, RequestId,
    Scope, ShardId,
};
use security::{Action, Identity};
use tokio::sync::{Notify, oneshot};

use crate::broker_access::TenantEvent;
use crate::client_trace::{TraceEvent, TraceFilter};
use crate::clock::read_clocks;
use crate::connection::snapshot::{ConnectionQuery, ConnectionSnapshot};
use crate::round_trip::RoundTrip;
#[cfg(feature = "cluster")]
use crate::shard_connection_state::ShardConnectionCommand;
use crate::telemetry::metrics::ProtocolTotals;
use crate::worker_queue::{
    DeliveryQueue, MESSAGE_OVERHEAD, WorkerMessage, WorkerQueues, trace_event_size,
};

/// Maximum time to wait for a reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of the unread events of one client. Further events are dropped and counted.
const MAX_PENDING_BYTES: usize = 1024 * 1024;

/// The registry of all in-process clients.
#[derive(Debug)]
pub struct LocalClients {
    /// Never held across an `await`.
    state: Mutex<LocalState>,
    worker_queues: Arc<WorkerQueues<TenantEvent>>,
    totals: Arc<ProtocolTotals>,
    /// The clients of the data shards' brokers, if these are the clients of shard 0.
    #[cfg(feature = "cluster")]
    shards: Mutex<HashMap<ShardId, Arc<Self>>>,
}

#[derive(Debug)]
struct LocalState {
    dispatcher: SlotDispatcher,
    sink: LocalSink,
}

impl LocalState {
    /// Returns the dispatcher and the sink for a connected client.
    fn dispatcher_and_sink(&mut self) -> (&mut TenantDispatcher, &mut LocalSink) {
        let dispatcher = self.dispatcher.get_mut();
        (dispatcher.expect("a dispatcher stays until its last client is dropped"), &mut self.sink)
    }

    /// Handles a message from the worker queue.
    fn on_message(&mut self, message: WorkerMessage<TenantEvent>) {
        let Self { dispatcher, sink } = self;
        match message {
            WorkerMessage::Deliver(conn, delivery) => sink.deliver(conn, delivery),
            WorkerMessage::Reply(conn, token, reply) => sink.reply(conn, token, *reply),
            WorkerMessage::Notice(conn, notice) => sink.notice(conn, notice),
            WorkerMessage::Completion(completion) => {
                dispatcher.on_event(read_clocks(), *completion, sink);
            }
            WorkerMessage::Connected(snapshot) => {
                sink.notify_watchers(|| LocalEvent::Connected(snapshot.clone()))
            }
            WorkerMessage::Disconnected(conn) => {
                sink.notify_watchers(|| LocalEvent::Disconnected(conn))
            }
            WorkerMessage::Trace(receiver, event) => {
                if let Some(client) = sink.find(receiver.conn) {
                    let bytes = trace_event_size(&event);
                    client.push(LocalEvent::Trace(event), bytes);
                }
            }
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardConnection(_, command) => {
                if let ShardConnectionCommand::Confirmed { round, is_leader } = *command {
                    sink.on_confirmed(round, is_leader);
                }
            }
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardEvent(_, tenant, event) => {
                dispatcher.on_event(read_clocks(), (tenant, *event), sink);
            }
            #[cfg(feature = "cluster")]
            WorkerMessage::ShardOutput(_, conn, output) => output.send(conn, sink),
            WorkerMessage::Adopt(..)
            | WorkerMessage::Query(_)
            | WorkerMessage::Pace(_)
            | WorkerMessage::Evict(..) => {
                debug_assert!(false, "connection messages go only to workers");
            }
        }

        // The brokers can have returned requests that belong to other shards. Send those there.
        #[cfg(feature = "cluster")]
        self.forward_moved();
    }
}

/// The sink through which the broker reaches the local clients.
#[derive(Debug)]
struct LocalSink {
    /// The shard of the brokers.
    shard: ShardId,
    worker: u16,
    slots: Vec<ClientSlot>,
    free: Vec<u32>,
    worker_queues: Arc<WorkerQueues<TenantEvent>>,
    totals: Arc<ProtocolTotals>,
    round_trip: RoundTrip,
    /// `None` on a single node.
    #[cfg(feature = "cluster")]
    gate: Option<Box<quorum::LocalGate>>,
    #[cfg(feature = "cluster")]
    routing: shards::LocalRouting,
}

#[derive(Debug, Default)]
struct ClientSlot {
    generation: u32,
    client: Option<ClientState>,
}

/// The pending requests and unread events of one client.
#[derive(Debug)]
struct ClientState {
    peer: PeerInfo,
    replies: HashMap<RequestId, oneshot::Sender<Reply>>,
    next_request_id: u64,
    events: VecDeque<LocalEvent>,
    /// Total size of `events` in bytes.
    bytes: usize,
    /// The limit of `bytes`.
    max_bytes: usize,
    dropped: u64,
    /// Whether the client receives connect and disconnect events.
    watches: bool,
    /// The client trace that this client has started, if any.
    trace: Option<Arc<TraceFilter>>,
    waker: Arc<Notify>,
    #[cfg(feature = "cluster")]
    proxy: shards::Proxy,
}

/// An event for a local client, other than the reply to a request.
#[derive(Debug)]
pub enum LocalEvent {
    /// A delivered message.
    Delivery(Delivery),
    /// The number of messages dropped at this point because the client read too slowly.
    Dropped(u64),
    /// A notice from the broker.
    Notice(Notice),
    /// A connection was accepted.
    Connected(Box<ConnectionSnapshot>),
    /// A connection was closed.
    Disconnected(ConnId),
    /// A client trace event; see [`LocalClient::start_trace`].
    Trace(Box<TraceEvent>),
}

/// The reason why a request of a local client failed.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display, derive_more::From)]
pub enum CallError {
    /// The broker rejected the request.
    #[display("{_0}")]
    #[from]
    Rejected(RequestError),
    /// The reply did not arrive in time.
    #[display("the broker did not reply in time")]
    Timeout,
}

/// One in-process client. Dropping it disconnects it from the broker.
#[derive(Debug)]
pub struct LocalClient {
    clients: Arc<LocalClients>,
    conn: ConnId,
    waker: Arc<Notify>,
}

/// The future of the result of [`LocalClient::send`]. If the client is dropped first, the result is
/// [`RequestError::UnknownOutcome`].
#[derive(Debug)]
pub struct PendingReply<T = Reply> {
    receiver: oneshot::Receiver<Reply>,
    reader: ReplyReader<T>,
}

impl<T> Future for PendingReply<T> {
    type Output = Result<T, RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = std::task::ready!(Pin::new(&mut self.receiver).poll(cx));
        Poll::Ready(self.reader.read(reply.map_err(|_| RequestError::UnknownOutcome)?))
    }
}

impl std::error::Error for CallError {}

impl LocalClients {
    /// Creates an empty registry.
    pub fn new(slot: &Arc<KernelSlot>, worker_queues: Arc<WorkerQueues<TenantEvent>>) -> Arc<Self> {
        Self::for_shard(ShardId::META, slot, worker_queues, Arc::default())
    }

    /// Creates an empty set of local clients for the brokers of one shard.
    fn for_shard(
        shard: ShardId,
        slot: &Arc<KernelSlot>,
        worker_queues: Arc<WorkerQueues<TenantEvent>>,
        totals: Arc<ProtocolTotals>,
    ) -> Arc<Self> {
        let worker = u16::try_from(worker_queues.local_index()).unwrap_or(u16::MAX);
        let sink = LocalSink {
            shard,
            worker,
            slots: Vec::new(),
            free: Vec::new(),
            worker_queues: worker_queues.clone(),
            totals: totals.clone(),
            round_trip: RoundTrip::new(),
            #[cfg(feature = "cluster")]
            gate: None,
            #[cfg(feature = "cluster")]
            routing: shards::LocalRouting::default(),
        };

        let state = Mutex::new(LocalState { dispatcher: slot.dispatcher(worker), sink });
        Arc::new(Self {
            state,
            worker_queues,
            totals,
            #[cfg(feature = "cluster")]
            shards: Mutex::default(),
        })
    }

    /// Returns the counters of the requests and deliveries of the HTTP API.
    pub fn totals(&self) -> &ProtocolTotals {
        &self.totals
    }

    /// Returns the number of I/O workers.
    pub fn workers(&self) -> u16 {
        u16::try_from(self.worker_queues.local_index()).unwrap_or(u16::MAX)
    }

    /// Returns one page of a worker's connections, starting at slot `from`, and the first slot of
    /// the next page (`None` after the last page).
    pub async fn list_connections(
        &self,
        worker: u16,
        from: u32,
    ) -> (Vec<ConnectionSnapshot>, Option<u32>) {
        let (reply, receiver) = oneshot::channel();
        let query = WorkerMessage::Query(ConnectionQuery {
            #[cfg(feature = "cluster")]
            shard: self.lock().sink.shard,
            from,
            reply,
        });
        self.worker_queues.send(usize::from(worker), &mut vec![query], MESSAGE_OVERHEAD);
        // A worker that has shut down does not reply.
        tokio::time::timeout(REQUEST_TIMEOUT, receiver)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, LocalState> {
        self.state.lock().expect("the lock is not poisoned")
    }

    /// Dispatches worker queue messages to the local clients. Never returns.
    pub async fn run(&self) {
        let mut messages = Vec::new();
        loop {
            self.worker_queues.notified().await;
            self.worker_queues.receive(self.worker_queues.local_index(), &mut messages);

            // Tell the clients about the messages that were dropped because the queue was full.
            for ((shard, conn), dropped) in self.worker_queues.take_dropped() {
                self.with_state(shard, |state| {
                    if let Some(client) = state.sink.find(conn) {
                        client.dropped += dropped;
                        client.waker.notify_one();
                    }
                });
            }

            // Consecutive messages of one shard are handled under one lock.
            let mut remaining = messages.drain(..).peekable();
            while let Some(shard) = remaining.peek().map(WorkerMessage::shard) {
                let mut run =
                    std::iter::from_fn(|| remaining.next_if(|next| next.shard() == shard));
                self.with_state(shard, |state| {
                    for message in run.by_ref() {
                        state.on_message(message);
                    }
                });
                // `with_state` skips the closure for an unknown shard. Drop its messages, so that
                // the loop advances.
                run.for_each(drop);
            }
        }
    }

    /// Runs a closure on the clients of a shard's brokers, if the shard is known.
    fn with_state(&self, shard: ShardId, act: impl FnOnce(&mut LocalState)) {
        if shard == ShardId::META {
            return act(&mut self.lock());
        }
        #[cfg(feature = "cluster")]
        if let Some(clients) = self.of_shard(shard) {
            act(&mut clients.lock());
        }
    }

    /// Returns `true` once a quorum has confirmed that this node leads, so that what is read from
    /// the brokers afterwards is current. A single node needs no confirmation.
    pub async fn confirm(&self) -> bool {
        #[cfg(feature = "cluster")]
        return self.ask_quorum().await;
        #[cfg(not(feature = "cluster"))]
        true
    }

    /// Returns `true` unless the address is banned.
    pub fn is_address_allowed(&self, address: IpAddr) -> bool {
        let is_allowed = |dispatcher: &TenantDispatcher| {
            dispatcher.is_address_allowed(address, read_clocks().unix_ms)
        };
        self.lock().dispatcher.get().is_none_or(is_allowed)
    }

    /// Connects a client whose identity has already been verified. Returns `None` if the broker
    /// rejects it.
    pub fn connect(self: &Arc<Self>, peer: PeerInfo, identity: Identity) -> Option<LocalClient> {
        let waker = Arc::new(Notify::new());
        let LocalState { dispatcher, sink } = &mut *self.lock();
        let dispatcher = dispatcher.get_mut()?;
        let address = peer.remote.map(|remote| remote.ip());
        let conn = sink.insert(peer, waker.clone());
        if dispatcher.set_authenticated(read_clocks(), conn, address, identity) {
            return Some(LocalClient { clients: self.clone(), conn, waker });
        }
        sink.remove(conn);
        None
    }
}

impl LocalClient {
    /// Sends a request to the broker and waits up to 20 seconds for the reply.
    ///
    /// # Errors
    ///
    /// Returns [`CallError`] if the request is rejected or times out.
    pub async fn request<T>(&self, call: impl Into<Call<T>>) -> Result<T, CallError> {
        let (request, reader) = call.into().into_parts();
        Ok(reader.read(self.execute(request).await?)?)
    }

    /// The part of [`Self::request`] that is compiled only once.
    async fn execute(&self, request: Request) -> Result<Reply, CallError> {
        let resumes_at = self.charge_rates(&request)?;
        let reply = tokio::time::timeout(REQUEST_TIMEOUT, self.send(request)).await;
        if let Some(at) = resumes_at {
            tokio::time::sleep_until(at.into()).await;
        }
        Ok(reply.map_err(|_| CallError::Timeout)??)
    }

    /// Sends a request to the broker at once, and returns the future of its reply. The broker executes
    /// requests in the order of these calls. The future has no time limit, which suits long polls.
    pub fn send<T>(&self, call: impl Into<Call<T>>) -> PendingReply<T> {
        let (request, reader) = call.into().into_parts();
        PendingReply { receiver: self.submit(request), reader }
    }

    /// Passes a request to the broker, and returns the receiver of its reply.
    fn submit(&self, request: Request) -> oneshot::Receiver<Reply> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.clients.lock();
        let sink = &mut state.sink;
        // If the client is gone, `sender` is dropped, so the receiver reports an error.
        let Some(client) = sink.find(self.conn) else { return receiver };

        // The counters take a slice of requests, so this one is wrapped for the call.
        let requests = [(None, request)];
        // Do not count the server's own clients, such as the publisher of its statistics.
        let is_internal = client.peer.remote.is_none();
        if !is_internal {
            self.clients.totals.count_requests(&requests);
        }
        let [(_, request)] = requests;

        client.next_request_id += 1;
        let token = RequestId(client.next_request_id);
        client.replies.insert(token, sender);

        let request = sink.round_trip.request(request);
        #[cfg(feature = "cluster")]
        let Some(request) = state.route(self.conn, token, request) else {
            // The request concerns other shards, and has gone to the client's proxy.
            return receiver;
        };
        let (dispatcher, sink) = state.dispatcher_and_sink();
        dispatcher.request(read_clocks(), self.conn, Some(token), request, sink);
        #[cfg(feature = "cluster")]
        state.forward_moved();
        receiver
    }

    /// Sets the size in bytes of the unread events above which further events are dropped. The
    /// default is 1 MiB. A client that requests deliveries must request less than this at a time.
    pub fn set_event_buffer(&self, bytes: usize) {
        if let Some(client) = self.clients.lock().sink.find(self.conn) {
            client.max_bytes = bytes;
        }
    }

    /// Passes all further deliveries to `queue` instead of the events. They then share no limit with
    /// the other local clients, and the queue can slow their publishers down.
    pub fn divert_deliveries(&self, queue: Arc<dyn DeliveryQueue>) {
        let shard = self.clients.lock().sink.shard;
        self.clients.worker_queues.divert((shard, self.conn), Some(queue));
    }

    /// Returns the next event if one is waiting.
    pub fn try_next(&self) -> Option<LocalEvent> {
        self.clients.lock().sink.find(self.conn).and_then(ClientState::pop)
    }

    /// Checks that the client may perform `action` on an area of the admin API.
    ///
    /// # Errors
    ///
    /// Returns a permission error if it may not.
    pub fn authorize(&self, action: Action, area: &str) -> Result<(), RequestError> {
        let mut state = self.clients.lock();
        let (dispatcher, sink) = state.dispatcher_and_sink();
        dispatcher.authorize_admin(read_clocks(), self.conn, action, area, sink)
    }

    /// Returns `true` if the client may perform `action` on the area. Unlike [`Self::authorize`], a
    /// denial is not audited.
    pub fn has_permission(&self, action: Action, area: &str) -> bool {
        self.clients.lock().dispatcher_and_sink().0.can_administer(self.conn, action, area)
    }

    /// Deletes a session of the client's tenant. Returns `false` if the session does not exist.
    pub fn delete_session(&self, session: u64) -> bool {
        let mut state = self.clients.lock();
        let (dispatcher, sink) = state.dispatcher_and_sink();
        dispatcher.delete_session(read_clocks(), self.conn, session, sink)
    }

    /// Removes a subscription from a session of the client's tenant. Returns `false` if the
    /// subscription does not exist.
    pub fn end_subscription(&self, session: u64, number: u32) -> bool {
        let mut state = self.clients.lock();
        let (dispatcher, sink) = state.dispatcher_and_sink();
        dispatcher.delete_subscription(read_clocks(), self.conn, session, number, sink)
    }

    /// Turns connect and disconnect events on or off for this client.
    pub fn watch(&self, watches: bool) {
        let mut state = self.clients.lock();
        let Some(client) = state.sink.find(self.conn) else { return };
        client.watches = watches;
        state.sink.update_watch_flag();
    }

    /// Returns `true` if the client receives connect and disconnect events.
    pub fn is_watching(&self) -> bool {
        self.clients.lock().sink.find(self.conn).is_some_and(|client| client.watches)
    }

    /// Starts sending this client trace events for the connections that match the filter.
    pub fn start_trace(&self, trace: Arc<TraceFilter>) {
        let mut state = self.clients.lock();
        let Some(client) = state.sink.find(self.conn) else { return };
        client.trace = Some(trace);
        state.sink.update_traces();
    }

    /// Runs a query on the broker handle of the client's tenant, with the client's connection id.
    pub fn with_handle<R>(&self, query: impl FnOnce(&mut TenantHandle, ConnId) -> R) -> R {
        self.clients
            .lock()
            .dispatcher_and_sink()
            .0
            .with_handle(self.conn, |handle| query(handle, self.conn))
    }

    /// Waits for the next event. This method is cancel safe.
    pub async fn next(&self) -> LocalEvent {
        loop {
            if let Some(event) = self.try_next() {
                return event;
            }
            self.waker.notified().await;
        }
    }
}

impl Drop for LocalClient {
    fn drop(&mut self) {
        let LocalState { dispatcher, sink } = &mut *self.clients.lock();
        sink.remove(self.conn);
        dispatcher.on_disconnect(read_clocks(), self.conn, sink);
    }
}

impl ClientState {
    /// Appends an event, or counts it as dropped if the buffer is full.
    fn push(&mut self, event: LocalEvent, bytes: usize) {
        if self.bytes > 0 && self.bytes + bytes > self.max_bytes {
            self.dropped += 1;
            return;
        }
        if self.dropped > 0 {
            let dropped = std::mem::take(&mut self.dropped);
            self.events.push_back(LocalEvent::Dropped(dropped));
        }
        self.bytes += bytes;
        self.events.push_back(event);
        self.waker.notify_one();
    }

    /// Removes the buffered deliveries that the client is no longer permitted to receive.
    fn retain_permitted(&mut self, scope: &Scope) {
        let bytes = &mut self.bytes;
        self.events.retain(|event| {
            let LocalEvent::Delivery(delivery) = event else { return true };
            let permitted =
                delivery.message.subject().is_none_or(|subject| scope.contains(subject));
            if !permitted {
                *bytes -= size_of_delivery(delivery);
            }
            permitted
        });
    }

    fn pop(&mut self) -> Option<LocalEvent> {
        let event = self.events.pop_front();
        match &event {
            Some(LocalEvent::Delivery(delivery)) => self.bytes -= size_of_delivery(delivery),
            Some(
                LocalEvent::Notice(_) | LocalEvent::Connected(_) | LocalEvent::Disconnected(_),
            ) => self.bytes -= MESSAGE_OVERHEAD,
            Some(LocalEvent::Trace(event)) => self.bytes -= trace_event_size(event),
            Some(LocalEvent::Dropped(_)) | None => {}
        }

        if event.is_none() && self.dropped > 0 {
            return Some(LocalEvent::Dropped(std::mem::take(&mut self.dropped)));
        }
        event
    }
}

fn size_of_delivery(delivery: &Delivery) -> usize {
    MESSAGE_OVERHEAD + delivery.message.record.size()
}

impl LocalSink {
    /// Registers a client, and returns its connection id. A reused slot gets a new generation, so
    /// that the id of its previous client no longer matches.
    fn insert(&mut self, peer: PeerInfo, waker: Arc<Notify>) -> ConnId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ClientSlot::default());
            u32::try_from(self.slots.len() - 1).expect("the number of local clients fits in u32")
        });

        let entry = &mut self.slots[slot as usize];
        entry.generation = entry.generation.wrapping_add(1);
        entry.client = Some(ClientState {
            peer,
            replies: HashMap::new(),
            next_request_id: 0,
            events: VecDeque::new(),
            bytes: 0,
            max_bytes: MAX_PENDING_BYTES,
            dropped: 0,
            watches: false,
            trace: None,
            waker,
            #[cfg(feature = "cluster")]
            proxy: shards::Proxy::default(),
        });
        ConnId { worker: self.worker, slot, generation: entry.generation }
    }

    fn remove(&mut self, conn: ConnId) {
        if let Some(entry) = self.slots.get_mut(conn.slot as usize)
            && let Some(client) = entry.client.take()
        {
            self.free.push(conn.slot);
            self.worker_queues.divert((self.shard, conn), None);
            #[cfg(feature = "cluster")]
            self.close_proxy(conn, &client.proxy);
            if client.watches {
                self.update_watch_flag();
            }
            if client.trace.is_some() {
                self.update_traces();
            }
        }
    }

    /// Makes the workers report connects and disconnects while at least one client watches them.
    fn update_watch_flag(&self) {
        if self.shard != ShardId::META {
            return;
        }
        let mut clients = self.slots.iter().filter_map(|entry| entry.client.as_ref());
        self.worker_queues.watch(clients.any(|client| client.watches));
    }

    /// Publishes the current set of client traces to the workers.
    fn update_traces(&self) {
        let trace = |(slot, entry): (u32, &ClientSlot)| {
            let conn = ConnId { worker: self.worker, slot, generation: entry.generation };
            Some((conn, entry.client.as_ref()?.trace.clone()?))
        };
        self.worker_queues.set_traces(self.shard, (0..).zip(&self.slots).filter_map(trace));
    }

    /// Sends an event to every client that watches connections.
    fn notify_watchers(&mut self, event: impl Fn() -> LocalEvent) {
        let clients = self.slots.iter_mut().filter_map(|entry| entry.client.as_mut());
        for client in clients.filter(|client| client.watches) {
            client.push(event(), MESSAGE_OVERHEAD);
        }
    }

    fn find(&mut self, conn: ConnId) -> Option<&mut ClientState> {
        let entry = self.slots.get_mut(conn.slot as usize)?;
        if entry.generation == conn.generation { entry.client.as_mut() } else { None }
    }

    /// Sends a message to the worker that owns `conn`.
    fn post(&self, conn: ConnId, message: WorkerMessage<TenantEvent>, bytes: usize) {
        self.worker_queues.send(usize::from(conn.worker), &mut vec![message], bytes);
    }

    fn push_delivery(&mut self, conn: ConnId, delivery: Delivery) {
        if let Some(queue) = self.worker_queues.diversion((self.shard, conn)) {
            // The publisher is usually another local client, which cannot be slowed down.
            queue.push(delivery);
            return;
        }
        let bytes = size_of_delivery(&delivery);
        let delivery = self.round_trip.delivery(delivery);
        self.totals.count_deliveries(std::slice::from_ref(&delivery));
        if let Some(client) = self.find(conn) {
            client.push(LocalEvent::Delivery(delivery), bytes);
        }
    }

    fn push_reply(&mut self, conn: ConnId, token: RequestId, reply: Reply) {
        if let Some(sender) = self.find(conn).and_then(|w| w.replies.remove(&token)) {
            // The receiver is gone if the request has timed out.
            let _ = sender.send(self.round_trip.reply(reply));
        }
    }

    fn push_notice(&mut self, conn: ConnId, notice: Notice) {
        let notice = self.round_trip.notice(notice);
        if let Some(client) = self.find(conn) {
            if notice == Notice::BrokerClosed {
                for (_, sender) in client.replies.drain() {
                    // The receiver is gone if the request has timed out.
                    let _ = sender.send(Reply::Error(RequestError::UnknownOutcome));
                }
            }
            if let Notice::PermissionsReduced(scope) = &notice {
                // Reduced permissions also apply to deliveries that are already buffered.
                client.retain_permitted(scope);
                return;
            }
            client.push(LocalEvent::Notice(notice), MESSAGE_OVERHEAD);
        }
    }
}

impl ConnectionSink for LocalSink {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        #[cfg(feature = "cluster")]
        if self.is_routed(conn) {
            return self.send_routed(conn, shard_client::Output::Delivery(delivery));
        }
        if conn.worker != self.worker {
            let bytes = size_of_delivery(&delivery);
            return self.post(conn, WorkerMessage::Deliver(conn, delivery), bytes);
        }
        self.push_delivery(conn, delivery);
    }

    fn reply(&mut self, conn: ConnId, token: RequestId, reply: Reply) {
        #[cfg(feature = "cluster")]
        if self.is_routed(conn) {
            return self.send_routed(conn, shard_client::Output::Reply(token, reply));
        }
        if conn.worker != self.worker {
            let message = WorkerMessage::Reply(conn, token, Box::new(reply));
            return self.post(conn, message, MESSAGE_OVERHEAD);
        }
        self.push_reply(conn, token, reply);
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        #[cfg(feature = "cluster")]
        if self.is_routed(conn) {
            return self.send_routed(conn, shard_client::Output::Notice(notice));
        }
        if conn.worker != self.worker {
            return self.post(conn, WorkerMessage::Notice(conn, notice), MESSAGE_OVERHEAD);
        }
        self.push_notice(conn, notice);
    }

    // A local client reads its rate limits when it publishes.
    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}

    fn count_routed(&mut self, conn: ConnId, to_streams: usize, to_queues: usize) {
        if conn.worker == self.worker
            && self.find(conn).is_some_and(|client| client.peer.remote.is_some())
        {
            self.totals.count_routed(to_streams, to_queues);
        }
    }
}
