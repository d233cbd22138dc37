//! Callers without a socket here: the HTTP API asks the broker in their names. Each is a connection
//! to the broker, so that the guard decides as for any other.
//!
//! They have a desk and a mailbox like a worker's. Whoever asks does so on its own thread, at once;
//! what comes later comes through the mailbox, which one task empties ([`Callers::live`]). Absent:
//! threads of its own, HTTP.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use broker::{BrokerHandle, ConnectionSink, Quota, TenantDispatcher, Tenants};
use bytes::Bytes;
use protocol::{
    ConnId, Delivery, Notice, PeerInfo, Reply, Request, RequestError, RequestId, Scope,
};
use security::{Action, Identity};
use tokio::sync::{Notify, oneshot};

use super::TenantEvent;
use super::look::{ConnectionQuery, ConnectionSnapshot};
use super::mailbox::{MESSAGE_OVERHEAD, Mailboxes, WorkerMessage};
use super::tap::{TraceEvent, TraceFilter};
use super::worker::read_clocks;

/// How long an answer may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// What may wait for a caller that does not take it; what comes beyond it is left out and counted.
const MAX_PENDING_BYTES: usize = 1024 * 1024;

/// All of them.
#[derive(Debug)]
pub struct LocalClients {
    /// Not held while anyone waits.
    state: Mutex<LocalState>,
    mailboxes: Arc<Mailboxes<TenantEvent>>,
}

#[derive(Debug)]
struct LocalState {
    dispatcher: TenantDispatcher,
    sink: LocalSink,
}

/// Where callers wait: the broker's way to them.
#[derive(Debug)]
struct LocalSink {
    worker: u16,
    slots: Vec<ClientSlot>,
    free: Vec<u32>,
    mailboxes: Arc<Mailboxes<TenantEvent>>,
}

#[derive(Debug, Default)]
struct ClientSlot {
    generation: u32,
    client: Option<ClientState>,
}

/// One that waits.
#[derive(Debug)]
struct ClientState {
    peer: PeerInfo,
    replies: HashMap<RequestId, oneshot::Sender<Reply>>,
    next_request_id: u64,
    events: VecDeque<LocalEvent>,
    /// Bytes of the events.
    bytes: usize,
    dropped: u64,
    /// It is told of connections that come and go.
    watches: bool,
    /// What it is told of what they do.
    trace: Option<Arc<TraceFilter>>,
    waker: Arc<Notify>,
}

/// What comes without an answer being due.
#[derive(Debug)]
pub enum LocalEvent {
    /// A message.
    Delivery(Delivery),
    /// So many messages were left out here, because the caller took too long.
    Dropped(u64),
    /// What the broker has to say.
    Notice(Notice),
    /// A connection was taken in.
    Connected(Box<ConnectionSnapshot>),
    /// A connection has ended.
    Disconnected(ConnId),
    /// A client did something; see [`Caller::tap`].
    Trace(Box<TraceEvent>),
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The broker says no.
    Rejected(RequestError),
    /// It took too long.
    Timeout,
}

impl From<RequestError> for CallError {
    fn from(error: RequestError) -> Self {
        Self::Rejected(error)
    }
}

/// One of them; it leaves when this is dropped.
#[derive(Debug)]
pub struct LocalClient {
    clients: Arc<LocalClients>,
    conn: ConnId,
    waker: Arc<Notify>,
}

impl LocalClients {
    /// None yet.
    pub fn new(tenants: &Arc<Tenants>, mailboxes: Arc<Mailboxes<TenantEvent>>) -> Arc<Self> {
        let worker = u16::try_from(mailboxes.local_index()).unwrap_or(u16::MAX);
        let (slots, free) = (Vec::new(), Vec::new());
        let sink = LocalSink { worker, slots, free, mailboxes: mailboxes.clone() };
        let state = Mutex::new(LocalState { dispatcher: tenants.admin_dispatcher(worker), sink });
        Arc::new(Self { state, mailboxes })
    }

    /// How many workers there are.
    pub fn workers(&self) -> u16 {
        u16::try_from(self.mailboxes.local_index()).unwrap_or(u16::MAX)
    }

    /// Connections of a worker from this place on, as many as it looks at in one go, and the place
    /// to go on at; `None` at the end.
    pub async fn list_connections(
        &self,
        worker: u16,
        from: u32,
    ) -> (Vec<ConnectionSnapshot>, Option<u32>) {
        let (reply, receiver) = oneshot::channel();
        let query = WorkerMessage::Query(ConnectionQuery { from, reply });
        self.mailboxes.send(usize::from(worker), &mut vec![query], MESSAGE_OVERHEAD);
        // A worker that is through with its connections does not answer.
        tokio::time::timeout(REQUEST_TIMEOUT, receiver)
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, LocalState> {
        self.state.lock().expect("no panic under this lock")
    }

    /// Hands on what comes through the mailbox; for ever.
    pub async fn run(&self) {
        let mut messages = Vec::new();
        loop {
            self.mailboxes.notified().await;
            self.mailboxes.receive(self.mailboxes.local_index(), &mut messages);
            let LocalState { dispatcher, sink } = &mut *self.lock();
            for (conn, dropped) in self.mailboxes.take_dropped() {
                if let Some(client) = sink.find(conn) {
                    client.dropped += dropped;
                    client.waker.notify_one();
                }
            }
            for message in messages.drain(..) {
                match message {
                    WorkerMessage::Deliver(conn, delivery) => sink.deliver(conn, delivery),
                    WorkerMessage::Reply(conn, token, reply) => sink.reply(conn, token, *reply),
                    WorkerMessage::Notice(conn, notice) => sink.notice(conn, notice),
                    WorkerMessage::Completion(completion) => {
                        dispatcher.on_event(read_clocks(), completion, sink);
                    }
                    WorkerMessage::Connected(snapshot) => {
                        sink.notify_watchers(|| LocalEvent::Connected(snapshot.clone()))
                    }
                    WorkerMessage::Disconnected(conn) => {
                        sink.notify_watchers(|| LocalEvent::Disconnected(conn))
                    }
                    WorkerMessage::Trace(conn, event) => {
                        if let Some(client) = sink.find(conn) {
                            let bytes = event.size();
                            client.push(LocalEvent::Trace(event), bytes);
                        }
                    }
                    WorkerMessage::Adopt(..) | WorkerMessage::Query(_) => {
                        debug_assert!(false, "connections are the workers'");
                    }
                }
            }
        }
    }

    /// Whether anybody from there is listened to at all.
    pub fn is_address_allowed(&self, address: IpAddr) -> bool {
        self.lock().dispatcher.is_address_allowed(address, read_clocks().unix_ms)
    }

    /// A caller from there, who is known to be this one. `None`: it is not let in.
    pub fn connect(self: &Arc<Self>, peer: PeerInfo, identity: Identity) -> Option<LocalClient> {
        let waker = Arc::new(Notify::new());
        let LocalState { dispatcher, sink } = &mut *self.lock();
        let conn = sink.insert(peer, waker.clone());
        if dispatcher.set_authenticated(read_clocks(), conn, identity, Bytes::new()) {
            return Some(LocalClient { clients: self.clone(), conn, waker });
        }
        sink.remove(conn);
        None
    }
}

impl LocalClient {
    /// Asks the broker and waits for its answer.
    ///
    /// # Errors
    ///
    /// [`Unanswered`]; never [`Reply::Refused`] as an answer.
    pub async fn request(&self, request: Request) -> Result<Reply, CallError> {
        let (sender, receiver) = oneshot::channel();
        {
            let LocalState { dispatcher, sink } = &mut *self.clients.lock();
            let Some(client) = sink.find(self.conn) else { return Err(CallError::Timeout) };
            client.next_request_id += 1;
            let token = RequestId(client.next_request_id);
            client.replies.insert(token, sender);
            dispatcher.request(read_clocks(), self.conn, Some(token), request, sink);
        }
        match tokio::time::timeout(REQUEST_TIMEOUT, receiver).await {
            Ok(Ok(Reply::Error(error))) => Err(CallError::Rejected(error)),
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) | Err(_) => Err(CallError::Timeout),
        }
    }

    /// Whether it may look at or change this area of the admin API.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotAllowed`].
    pub fn authorize(&self, action: Action, area: &str) -> Result<(), RequestError> {
        let LocalState { dispatcher, sink } = &mut *self.clients.lock();
        dispatcher.authorize_admin(read_clocks(), self.conn, (action, area), sink)
    }

    /// Whether it might look at or change this area; nothing is written down if not.
    pub fn has_permission(&self, action: Action, area: &str) -> bool {
        self.clients.lock().dispatcher.can_administer(self.conn, action, area)
    }

    /// Ends a session of its tenant before its time; whether there is one.
    pub fn delete_session(&self, session: u64) -> bool {
        let LocalState { dispatcher, sink } = &mut *self.clients.lock();
        dispatcher.delete_session(read_clocks(), self.conn, session, sink)
    }

    /// Ends a subscription of a session of its tenant; whether there is one.
    pub fn end_subscription(&self, session: u64, number: u32) -> bool {
        let LocalState { dispatcher, sink } = &mut *self.clients.lock();
        dispatcher.delete_subscription(read_clocks(), self.conn, (session, number), sink)
    }

    /// Whether it is told of connections that come and go, from now on.
    pub fn watch(&self, watches: bool) {
        let mut state = self.clients.lock();
        let Some(client) = state.sink.find(self.conn) else { return };
        client.watches = watches;
        state.sink.update_watch_flag();
    }

    /// Whether it is told of them.
    pub fn is_watching(&self) -> bool {
        self.clients.lock().sink.find(self.conn).is_some_and(|client| client.watches)
    }

    /// It is told what the connections that are meant do, from now on.
    pub fn start_trace(&self, trace: Arc<TraceFilter>) {
        let mut state = self.clients.lock();
        let Some(client) = state.sink.find(self.conn) else { return };
        client.trace = Some(trace);
        state.sink.update_traces();
    }

    /// Looks at what there is, in its name.
    pub fn with_handle<R>(&self, query: impl FnOnce(&mut BrokerHandle, ConnId) -> R) -> R {
        self.clients.lock().dispatcher.with_handle(self.conn, |handle| query(handle, self.conn))
    }

    /// The next message or notice. Nothing is lost if it is asked for again before there is one.
    pub async fn next(&self) -> LocalEvent {
        loop {
            let event = self.clients.lock().sink.find(self.conn).and_then(ClientState::pop);
            if let Some(event) = event {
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
    /// Puts an event at the end, or counts it if there is no room.
    fn push(&mut self, event: LocalEvent, bytes: usize) {
        if self.bytes > 0 && self.bytes + bytes > MAX_PENDING_BYTES {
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

    /// Takes out what it may not have any more.
    fn retain_permitted(&mut self, scope: &Scope) {
        let bytes = &mut self.bytes;
        self.events.retain(|event| {
            let LocalEvent::Delivery(delivery) = event else { return true };
            let permitted = delivery.message.subject().is_none_or(|subject| (scope.0)(subject));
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
            Some(LocalEvent::Trace(step)) => self.bytes -= step.size(),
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
    fn insert(&mut self, peer: PeerInfo, waker: Arc<Notify>) -> ConnId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ClientSlot::default());
            u32::try_from(self.slots.len() - 1).expect("callers are few")
        });
        let entry = &mut self.slots[slot as usize];
        entry.generation = entry.generation.wrapping_add(1);
        entry.client = Some(ClientState {
            peer,
            replies: HashMap::new(),
            next_request_id: 0,
            events: VecDeque::new(),
            bytes: 0,
            dropped: 0,
            watches: false,
            trace: None,
            waker,
        });
        ConnId { worker: self.worker, slot, generation: entry.generation }
    }

    fn remove(&mut self, conn: ConnId) {
        if let Some(entry) = self.slots.get_mut(conn.slot as usize)
            && let Some(client) = entry.client.take()
        {
            self.free.push(conn.slot);
            if client.watches {
                self.update_watch_flag();
            }
            if client.trace.is_some() {
                self.update_traces();
            }
        }
    }

    /// Workers tell of connections as long as someone wants to know.
    fn update_watch_flag(&self) {
        let mut client = self.slots.iter().filter_map(|entry| entry.client.as_ref());
        self.mailboxes.watch(client.any(|client| client.watches));
    }

    /// Workers look at what connections do as long as someone wants to see it.
    fn update_traces(&self) {
        let trace = |(slot, entry): (u32, &ClientSlot)| {
            let conn = ConnId { worker: self.worker, slot, generation: entry.generation };
            Some((conn, entry.client.as_ref()?.trace.clone()?))
        };
        self.mailboxes.set_traces((0..).zip(&self.slots).filter_map(trace).collect());
    }

    /// Tells all who want to know.
    fn notify_watchers(&mut self, event: impl Fn() -> LocalEvent) {
        let client = self.slots.iter_mut().filter_map(|entry| entry.client.as_mut());
        for client in client.filter(|client| client.watches) {
            client.push(event(), MESSAGE_OVERHEAD);
        }
    }

    fn find(&mut self, conn: ConnId) -> Option<&mut ClientState> {
        let entry = self.slots.get_mut(conn.slot as usize)?;
        if entry.generation == conn.generation { entry.client.as_mut() } else { None }
    }

    /// Hands something to another worker.
    fn post(&self, conn: ConnId, message: WorkerMessage<TenantEvent>, bytes: usize) {
        self.mailboxes.send(usize::from(conn.worker), &mut vec![message], bytes);
    }
}

impl ConnectionSink for LocalSink {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        let bytes = size_of_delivery(&delivery);
        if conn.worker != self.worker {
            self.post(conn, WorkerMessage::Deliver(conn, delivery), bytes);
        } else if let Some(client) = self.find(conn) {
            client.push(LocalEvent::Delivery(delivery), bytes);
        }
    }

    fn reply(&mut self, conn: ConnId, token: RequestId, reply: Reply) {
        if conn.worker != self.worker {
            self.post(conn, WorkerMessage::Reply(conn, token, Box::new(reply)), MESSAGE_OVERHEAD);
        } else if let Some(sender) = self.find(conn).and_then(|w| w.replies.remove(&token)) {
            // Nobody waits any more when it took too long.
            let _ = sender.send(reply);
        }
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        if conn.worker != self.worker {
            self.post(conn, WorkerMessage::Notice(conn, notice), MESSAGE_OVERHEAD);
        } else if let Some(client) = self.find(conn) {
            if let Notice::PermissionsReduced(scope) = &notice {
                // It gets no more of what lies here already.
                return client.retain_permitted(scope);
            }
            client.push(LocalEvent::Notice(notice), MESSAGE_OVERHEAD);
        }
    }

    fn peer_info(&mut self, conn: ConnId) -> PeerInfo {
        self.find(conn).map(|client| client.peer.clone()).unwrap_or_default()
    }

    // A caller is here for one request at a time.
    fn set_rate_limit(&mut self, _: ConnId, _: &Quota) {}

    fn connections_from(&mut self, matches: &dyn Fn(IpAddr) -> bool) -> Vec<ConnId> {
        let has_address =
            |client: &ClientState| client.peer.remote.is_some_and(|remote| matches(remote.ip()));
        let matching = (0..)
            .zip(&self.slots)
            .filter(|(_, entry)| entry.client.as_ref().is_some_and(has_address));
        matching
            .map(|(slot, entry)| ConnId { worker: self.worker, slot, generation: entry.generation })
            .collect()
    }
}
