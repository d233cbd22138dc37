//! The connected clients of a tenant, and their events until they are stored (ADR 143).
//!
//! ```text
//! report, request, timer -> waiting events -> one write at a time -> default stream, subscribers
//! ```
//!
//! The events get their order under one lock, which is taken after all others. Nothing is recorded
//! unless the configuration or a rule wants events.

mod row;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broker_api::{
    ClientChange, ClientEvent, ClientEventKind, ConnId, DisconnectReason, KnownClient, Node,
    SessionOptions, SubscriptionDetails,
};
use bytes::Bytes;
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::sharded::ShardedMap;
use storage::{Engine, Op};

use crate::context::metrics::add;
use crate::context::tables::{TableScanner, table};
use crate::context::{Context, EventContext};
use crate::routing::captures::Captures;

/// The shortest time for which a new leader waits for the connections of the previous one. One that
/// returns later gets a new `connected` event.
const RETURN_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of lost clients that one sweep reports.
const LOST_PER_SWEEP: usize = 50_000;
/// Maximum memory of the client events that wait for storage, in bytes. Those of subscriptions can use
/// half of it. A `disconnected` event is never dropped.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The memory of the events at which a write is complete, in bytes.
const EVENT_WRITE_BYTES: usize = 512 << 10;
/// Maximum number of consumer groups that are reported for one connection.
const REPORTED_GROUPS_MAX: usize = 16;
/// The estimated memory of a client or an event without its texts, in bytes.
const ENTRY_BYTES: usize = 384;

/// The bits of all [`ClientEventKind`]s, and the bit that stands for the senders of messages.
const EVENTS: u8 = (1 << ClientEventKind::ALL.len()) - 1;
const SENDERS: u8 = EVENTS + 1;

fn bit(kind: ClientEventKind) -> u8 {
    1 << kind as u8
}

/// The events of this component.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PresenceEvent {
    /// Events are waiting, or the captures have changed.
    Write,
    /// The worker asks its connections to report their clients again.
    RequestReports,
}

/// An event, a change of a client's row, or both.
#[derive(Debug)]
pub(crate) struct WaitingEvent {
    pub(crate) event: Option<ClientEvent>,
    pub(crate) row: Option<Op>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    client: Arc<KnownClient>,
    /// `None` for a client of an earlier broker that has not come back.
    conn: Option<ConnId>,
    reason: Option<DisconnectReason>,
    /// The client has had its `connected` event.
    is_announced: bool,
    /// The client has a row, and so gets a `disconnected` event even if none is wanted by then.
    has_row: bool,
    /// The consumer groups that have been reported.
    groups: Vec<Bytes>,
}

impl Entry {
    fn new(client: KnownClient) -> Self {
        Self {
            client: client.into(),
            conn: None,
            reason: None,
            is_announced: false,
            has_row: false,
            groups: Vec::new(),
        }
    }
}

fn client_bytes(client: &KnownClient) -> usize {
    ENTRY_BYTES + 2 * client.name.len() + client.user.len()
}

#[derive(Debug, Default)]
struct State {
    /// The clients by the ids of their connections, and those ids by connection and by session.
    entries: ShardedMap<u64, Entry>,
    by_conn: ShardedMap<ConnId, u64>,
    by_session: ShardedMap<String, u64>,
    entry_bytes: usize,
    /// The clients of the earlier broker, and the time until which they can come back.
    restored: Vec<u64>,
    restored_until: Option<Instant>,
    waiting: VecDeque<WaitingEvent>,
    waiting_bytes: usize,
    /// A [`PresenceEvent::Write`] or a write is in flight.
    is_scheduled: bool,
    is_writing: bool,
    /// A client was left out because too many events were waiting.
    has_missed_clients: bool,
}

impl State {
    fn insert(&mut self, entry: Entry) {
        let client = entry.client.clone();
        if client.is_unique {
            self.by_session.insert(client.name.clone(), client.connection);
        }
        self.entry_bytes += client_bytes(&client);
        self.entries.insert(client.connection, entry);
    }

    fn of_conn(&mut self, conn: ConnId) -> Option<&mut Entry> {
        self.entries.get_mut(self.by_conn.get(&conn)?)
    }

    /// Returns `true` if an event can wait without exceeding `limit` bytes. Otherwise it is counted.
    fn admit(&self, cx: &impl Context, limit: usize) -> bool {
        static THROTTLE: LogThrottle = LogThrottle::new(1);
        if self.waiting_bytes < limit {
            return true;
        }
        add(&cx.counters().client_events_dropped, 1);
        if let Some(suppressed) = THROTTLE.admit(cx.now().unix_ms) {
            tracing::warn!(
                suppressed,
                "dropped a client event: too many are waiting for storage; check the free disk \
                 space, or enable fewer kinds of events"
            );
        }
        false
    }

    /// Queues an event, a change of the client's row, or both, and schedules a write on worker 0.
    fn push(
        &mut self,
        cx: &impl EventContext<PresenceEvent>,
        client: Arc<KnownClient>,
        change: Option<ClientChange>,
        row: Option<Op>,
    ) {
        let mut bytes = client_bytes(&client);
        if let Some(ClientChange::Subscribed(details) | ClientChange::Unsubscribed(details)) =
            &change
        {
            let texts = [&details.topic, &details.queue, &details.group].into_iter().flatten();
            bytes += texts.map(String::len).sum::<usize>();
        }

        let event = change.map(|change| ClientEvent { client, at_ms: cx.now().unix_ms, change });
        self.waiting_bytes += bytes;
        self.waiting.push_back(WaitingEvent { event, row, bytes });
        if !std::mem::replace(&mut self.is_scheduled, true) {
            cx.post(0, PresenceEvent::Write);
        }
    }

    /// Removes a client. `reason` applies unless its connection has reported another one.
    fn end(&mut self, cx: &impl EventContext<PresenceEvent>, id: u64, reason: DisconnectReason) {
        // A client that has already ended gets no second event.
        let Some(entry) = self.entries.remove(&id) else { return };
        if let Some(conn) = entry.conn {
            self.by_conn.remove(&conn);
        }
        if entry.client.is_unique && self.by_session.get(&entry.client.name) == Some(&id) {
            self.by_session.remove(&entry.client.name);
        }
        self.entry_bytes -= client_bytes(&entry.client);

        if entry.has_row {
            // A client without a connection was lost together with the earlier broker.
            let reason =
                if entry.conn.is_some() { reason } else { DisconnectReason::ServerFailure };
            let change = ClientChange::Disconnected(entry.reason.unwrap_or(reason));
            let row = row::remove_op(&entry.client);
            self.push(cx, entry.client, Some(change), Some(row));
        }
    }
}

/// The clients and the waiting events of one tenant.
#[derive(Debug)]
pub(crate) struct Presence {
    state: Mutex<State>,
    /// The bits that the rules want, and those that apply, which include the configured ones.
    of_rules: AtomicU8,
    wanted: AtomicU8,
    /// A copy of the number of entries, readable without the lock.
    clients: AtomicUsize,
}

impl Presence {
    /// Restores the clients that were connected when the previous broker ended. On a single node, none
    /// of them can come back.
    pub(crate) fn restore(engine: &dyn Engine, now: Instant, is_cluster: bool) -> Self {
        let restored_until = is_cluster.then(|| now + RETURN_GRACE);
        let mut state = State { restored_until, ..State::default() };
        let rows = TableScanner::new(engine, table::PRESENCE).flatten();
        for client in rows.filter_map(|(_, row)| catalog::row::decode::<KnownClient>(row).ok()) {
            state.restored.push(client.connection);
            state.insert(Entry { is_announced: true, has_row: true, ..Entry::new(client) });
        }
        let clients = AtomicUsize::new(state.entries.len());
        Self { state: state.into(), of_rules: 0.into(), wanted: 0.into(), clients }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state, unless it has no clients.
    fn lock_clients(&self) -> Option<MutexGuard<'_, State>> {
        (self.clients.load(Ordering::Relaxed) > 0).then(|| self.lock())
    }

    #[inline]
    pub(crate) fn wants(&self, kind: ClientEventKind) -> bool {
        self.wanted.load(Ordering::Relaxed) & bit(kind) != 0
    }

    /// Returns `true` if a rule needs the senders of some messages.
    pub(crate) fn wants_senders(&self) -> bool {
        self.of_rules.load(Ordering::Relaxed) & SENDERS != 0
    }

    /// Returns `true` if the reports of clients are of use.
    pub(crate) fn wants_reports(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) != 0
    }

    /// Returns `true` if [`Self::connect`] can have an effect.
    pub(crate) fn tracks_clients(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) & EVENTS != 0
            || self.clients.load(Ordering::Relaxed) > 0
    }

    /// Records what the rules want. It applies from the next [`Self::refresh`].
    pub(crate) fn set_rules(&self, captures: &Captures) {
        let is_read = |kind: &ClientEventKind| {
            let events = format!("$SYS/brokers/+/clients/+/{}", kind.name());
            Filter::mqtt(&events.into()).is_ok_and(|events| {
                let stored = captures.iter().filter(|capture| capture.is_stored);
                stored.flat_map(|capture| &capture.filters).any(|filter| filter.overlaps(&events))
            })
        };
        let events: u8 = ClientEventKind::ALL.into_iter().filter(is_read).map(bit).sum();
        let senders = if captures.iter().any(|capture| capture.needs_sender) { SENDERS } else { 0 };
        self.of_rules.store(events | senders, Ordering::Relaxed);
    }

    /// Applies the current settings and rules. Returns `true` if more is wanted than before, so that
    /// all connections must report their clients again.
    pub(crate) fn refresh(&self, node: &Node) -> bool {
        let is_set =
            |kind: &ClientEventKind| node.clients.events.iter().any(|it| it == kind.name());
        let configured: u8 = ClientEventKind::ALL.into_iter().filter(is_set).map(bit).sum();
        let wanted = configured | self.of_rules.load(Ordering::Relaxed);
        if wanted == self.wanted.load(Ordering::Relaxed) {
            return false;
        }
        let before = self.wanted.swap(wanted, Ordering::Relaxed);
        wanted & !before != 0
    }

    /// Registers the client of a connection. A repeated report causes only the events that are missing.
    pub(crate) fn connect(
        &self,
        cx: &impl EventContext<PresenceEvent>,
        conn: ConnId,
        client: KnownClient,
        options: Option<SessionOptions>,
    ) {
        let state = &mut *self.lock();
        let id = client.connection;
        if !state.entries.contains_key(&id) {
            self.add_new_client(cx, state, client);
        }

        // Stop if `add_new_client` added no entry: no events are wanted, or too many are waiting.
        let Some(entry) = state.entries.get_mut(&id) else { return };
        if let Some(earlier) = entry.conn.replace(conn) {
            state.by_conn.remove(&earlier);
        }
        state.by_conn.insert(conn, id);

        let mut change = None;
        if self.wants(ClientEventKind::Connected) && !entry.is_announced {
            entry.is_announced = true;
            change = Some(ClientChange::Connected(options));
        }
        // The row lets the next broker report the end of the connection after a crash.
        let mut row = None;
        if self.wants(ClientEventKind::Disconnected) && !entry.has_row {
            entry.has_row = true;
            row = Some(row::put_op(&entry.client));
        }
        if change.is_some() || row.is_some() {
            let client = entry.client.clone();
            state.push(cx, client, change, row);
        }
    }

    /// Adds the entry of a client, if events are wanted and not too many are waiting.
    fn add_new_client(
        &self,
        cx: &impl EventContext<PresenceEvent>,
        state: &mut State,
        client: KnownClient,
    ) {
        // End the session's previous connection first, because its worker may not have closed it.
        if client.is_unique
            && let Some(&old) = state.by_session.get(&client.name)
        {
            state.end(cx, old, DisconnectReason::TakenOver);
        }

        let wants_events = self.wanted.load(Ordering::Relaxed) & EVENTS != 0;
        if wants_events {
            match state.admit(cx, WAITING_BYTES_MAX) {
                true => state.insert(Entry::new(client)),
                false => state.has_missed_clients = true,
            }
        }
        self.clients.store(state.entries.len(), Ordering::Relaxed);
    }

    /// Records why a connection is about to end. The first reason counts.
    pub(crate) fn set_reason(&self, conn: ConnId, reason: DisconnectReason) {
        if let Some(mut state) = self.lock_clients()
            && let Some(entry) = state.of_conn(conn)
        {
            entry.reason.get_or_insert(reason);
        }
    }

    /// Removes the client of a closed connection. Without a reported reason, its node is gone.
    pub(crate) fn disconnect(&self, cx: &impl EventContext<PresenceEvent>, conn: ConnId) {
        if let Some(mut state) = self.lock_clients()
            && let Some(&id) = state.by_conn.get(&conn)
        {
            state.end(cx, id, DisconnectReason::ServerFailure);
            self.clients.store(state.entries.len(), Ordering::Relaxed);
        }
    }

    /// Adds the event of a subscription, if the connection has reported its client.
    pub(crate) fn report_subscription(
        &self,
        cx: &impl EventContext<PresenceEvent>,
        conn: ConnId,
        change: ClientChange,
    ) {
        if let Some(mut state) = self.lock_clients()
            && let Some(client) = state.of_conn(conn).map(|entry| entry.client.clone())
            && state.admit(cx, WAITING_BYTES_MAX / 2)
        {
            state.push(cx, client, Some(change), None);
        }
    }

    /// Adds a `subscribed` event when a connection uses a consumer group for the first time.
    pub(crate) fn report_group(
        &self,
        cx: &impl EventContext<PresenceEvent>,
        conn: ConnId,
        group: &[u8],
    ) {
        let is_new = |entry: &Entry| {
            entry.groups.len() < REPORTED_GROUPS_MAX && entry.groups.iter().all(|it| it != group)
        };
        match self.lock().of_conn(conn).filter(|entry| is_new(entry)) {
            Some(entry) => entry.groups.push(Bytes::copy_from_slice(group)),
            None => return,
        }

        let group = Some(String::from_utf8_lossy(group).into_owned());
        let details = SubscriptionDetails { group, ..SubscriptionDetails::default() };
        self.report_subscription(cx, conn, ClientChange::Subscribed(details));
    }

    /// Adds the event of an expired session. It follows the end of the session's last connection.
    pub(crate) fn report_expiry(&self, cx: &impl EventContext<PresenceEvent>, client: KnownClient) {
        let mut state = self.lock();
        if let Some(&last) = state.by_session.get(&client.name) {
            state.end(cx, last, DisconnectReason::ServerFailure);
            self.clients.store(state.entries.len(), Ordering::Relaxed);
        }
        if state.admit(cx, WAITING_BYTES_MAX) {
            state.push(cx, client.into(), Some(ClientChange::SessionExpired), None);
        }
    }

    /// Reports as disconnected the clients of the previous broker that have not come back within
    /// the grace period, and repeats a failed write. The period is extended while `is_restoring`
    /// says that connections are still attaching again after a failover.
    ///
    /// Returns `true` if some clients could not be registered earlier, so that all connections must
    /// report their clients again.
    pub(crate) fn sweep(&self, cx: &impl EventContext<PresenceEvent>, is_restoring: bool) -> bool {
        let mut state = self.lock();
        let is_grace_over =
            state.restored_until.is_none_or(|until| until <= cx.now().instant && !is_restoring);
        if is_grace_over {
            // End some of the earlier broker's clients that still have no connection.
            let postponed = state.restored.len().saturating_sub(LOST_PER_SWEEP);
            for id in state.restored.split_off(postponed) {
                if state.entries.get(&id).is_some_and(|entry| entry.conn.is_none()) {
                    state.end(cx, id, DisconnectReason::ServerFailure);
                }
            }
            state.restored.shrink_to_fit();
            self.clients.store(state.entries.len(), Ordering::Relaxed);
        }

        // While events wait to be stored, only retry their write. Ask the connections to report
        // again once none waits, so that there is room for the events of the missed clients.
        if !state.waiting.is_empty() {
            cx.post(0, PresenceEvent::Write);
            return false;
        }
        state.waiting.shrink_to_fit();
        std::mem::take(&mut state.has_missed_clients)
    }

    /// Takes the events of the next write. There are none while another write is in flight, unless this
    /// is one of the last writes before the broker ends.
    pub(crate) fn begin_write(&self, is_last: bool) -> Vec<WaitingEvent> {
        let state = &mut *self.lock();
        if state.is_writing && !is_last {
            return Vec::new();
        }

        let mut events = Vec::new();
        let mut bytes = 0;
        while bytes < EVENT_WRITE_BYTES
            && let Some(event) = state.waiting.pop_front()
        {
            bytes += event.bytes;
            events.push(event);
        }

        debug_assert!(bytes <= state.waiting_bytes, "every waiting event is counted");
        state.waiting_bytes -= bytes;
        state.is_writing = !events.is_empty();
        state.is_scheduled = state.is_writing;
        events
    }

    /// Returns events that were taken but not stored to the front of the waiting ones.
    pub(crate) fn put_back(&self, events: Vec<WaitingEvent>) {
        let mut state = self.lock();
        for event in events.into_iter().rev() {
            state.waiting_bytes += event.bytes;
            state.waiting.push_front(event);
        }
    }

    /// Allows the next write. After a failure, that one is left to the sweep.
    pub(crate) fn end_write(&self) {
        self.lock().is_writing = false;
    }

    /// Estimates the memory of the clients and the waiting events in bytes.
    pub(crate) fn memory(&self) -> usize {
        let state = self.lock();
        state.entry_bytes + state.waiting_bytes
    }
}
