//! The state of a connection in the router.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use broker_api::{
    ConnId, Login, Publish, Reply, Request, RequestId, ShardId, ShardRouting, Subscribe,
};
use model::record::Address;

use super::backlog::Backlog;
use super::direct::LiveMessageRun;
use super::request::PendingRequest;
use super::session::SessionPublisher;
use super::used_shards::{RepeatedBy, UsedShards};
use crate::client::Client;
use crate::split::Merge;

/// The approximate memory of a connection's identity, attachments and requests in flight.
const CONNECTION_HEAP_BYTES: usize = 512;

/// The number of requests in flight for which an idle connection keeps room.
const IDLE_CAPACITY: usize = 16;

/// The id of the barrier that follows the last writes of a closed connection. Nobody waits for its
/// reply: the connection is removed when it ends.
pub(super) const CLOSING_BARRIER_ID: RequestId = RequestId::NONE;

/// A request that was split, and the replies to its parts.
#[derive(Debug)]
pub(super) struct SplitRequest {
    /// The id of the session's request.
    pub(super) id: RequestId,
    pub(super) merge: Merge,
    pub(super) parts: Vec<(ShardId, Option<Reply>)>,
    /// The number of parts without a reply.
    pub(super) missing: usize,
    /// The number of times that the request was repeated.
    pub(super) attempts: u8,
    /// The parts have been told to reply without waiting any longer.
    pub(super) is_ending: bool,
    pub(super) timer: Option<Instant>,
    /// The memory that is charged for it.
    pub(super) bytes: usize,
}

/// The kind of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionKind {
    /// The connection closes when its home fails.
    Plain,
    /// The connection survives the failover of its home.
    Resumable,
    /// The connection stands for a local client, which its home serves directly.
    Proxy,
}

/// The progress of a connection toward its removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Open,
    /// The client has gone, and its last requests wait for its earlier messages.
    Closed,
    /// The connection cannot continue, and its session has been told to close.
    Failed,
}

/// The router's knowledge of the client.
#[derive(Debug)]
pub(super) enum Identity {
    /// The client as it has connected.
    Unknown(Box<Client>),
    Known(Login),
}

/// The subscriptions that can get the output of shared consumers.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    pub(super) recorded: BTreeMap<u32, Box<Subscribe>>,
    /// The numbers of those that the home has yet to confirm.
    pub(super) unconfirmed: VecDeque<u32>,
    /// One of them must not get the connection's own messages.
    pub(super) has_no_local: bool,
}

/// A connection that can use several shards.
#[derive(Debug)]
pub(super) struct Connection {
    address: SocketAddr,
    protocol: u8,
    pub(super) routing: ShardRouting,
    pub(super) kind: ConnectionKind,
    pub(super) status: Status,
    /// The shard on which the connection logs in.
    pub(super) entry: ShardId,
    pub(super) identity: Identity,
    pub(super) shards: UsedShards,
    /// The requests in flight, by ascending id.
    pub(super) pending: VecDeque<PendingRequest>,
    pub(super) gathers: BTreeMap<u64, Box<SplitRequest>>,
    pub(super) backlog: Backlog,
    /// The version of the placements from which on requests have gone to the home for lack of one.
    pub(super) unplaced_since: Option<u64>,
    /// The home has been unavailable since a time at which it had no write of the connection.
    pub(super) is_home_drained: bool,
    pub(super) subscriptions: Subscriptions,
    /// The memory of the requests that have not been sent.
    pub(super) waiting_bytes: usize,
    pub(super) live_run: LiveMessageRun,
    pub(super) session: Option<Box<SessionPublisher>>,
    pub(super) is_paused: bool,
    /// The worker has been told to suspend the requests.
    pub(super) is_suspended: bool,
}

impl Connection {
    /// Creates a connection that logs in on the shard `entry`.
    pub(super) fn new(client: &Client, entry: ShardId, kind: ConnectionKind) -> Self {
        Self {
            address: client.address,
            protocol: client.protocol,
            routing: client.routing,
            kind,
            status: Status::Open,
            entry,
            identity: Identity::Unknown(Box::new(client.clone())),
            shards: UsedShards::default(),
            pending: VecDeque::new(),
            gathers: BTreeMap::new(),
            backlog: Backlog::default(),
            unplaced_since: None,
            is_home_drained: true,
            subscriptions: Subscriptions::default(),
            waiting_bytes: 0,
            live_run: LiveMessageRun::default(),
            session: None,
            is_paused: false,
            is_suspended: false,
        }
    }

    /// Creates the proxy of a local client.
    pub(super) fn proxy(login: Login) -> Self {
        let address = SocketAddr::new(login.address.unwrap_or(Ipv4Addr::LOCALHOST.into()), 0);
        let routing = ShardRouting {
            publishes_directly: true,
            receives_consumer_output: true,
            works_without_home: false,
            is_queue_client: false,
        };
        let client = Client { routing, protocol: Client::INTERNAL, ..Client::new(address, 0) };
        Self {
            identity: Identity::Known(login),
            ..Self::new(&client, ShardId::META, ConnectionKind::Proxy)
        }
    }

    /// Describes the connection to a further shard, which permits nothing before its adoption.
    pub(super) fn client(&self) -> Client {
        Client {
            protocol: self.protocol,
            routing: self.routing,
            requires_login: true,
            ..Client::new(self.address, 0)
        }
    }

    #[inline]
    pub(super) fn login(&self) -> Option<&Login> {
        match &self.identity {
            Identity::Known(login) => Some(login),
            Identity::Unknown(_) => None,
        }
    }

    #[inline]
    pub(super) fn home(&self) -> ShardId {
        self.login().map_or(self.entry, |login| login.home)
    }

    #[inline]
    pub(super) fn tenant(&self) -> u32 {
        self.login().map_or(0, |login| login.tenant)
    }

    /// Returns the component that repeats the requests of a new attachment. Only the login on shard
    /// 0 and the session at the home are state that a gateway must restore.
    pub(super) fn repeater_on(&self, shard: ShardId) -> RepeatedBy {
        let has_state = match self.identity {
            Identity::Unknown(_) => shard == ShardId::META,
            Identity::Known(_) => shard == self.home(),
        };
        if has_state && self.kind == ConnectionKind::Resumable {
            RepeatedBy::Gateway
        } else {
            RepeatedBy::Router
        }
    }

    /// Returns `true` if the gateway of a shard takes requests while the shard is unavailable.
    pub(super) fn is_resumable_on(&self, shard: ShardId) -> bool {
        shard == self.home() && self.shards.is_restored_on(shard)
    }

    /// Returns `true` if a request publishes to a subscription that the home has yet to confirm.
    #[inline]
    pub(super) fn precedes_subscription(&self, request: &Request) -> bool {
        let Request::Publish(Publish { to: Address::Subject(_, subject), .. }) = request else {
            return false;
        };
        let Subscriptions { recorded, unconfirmed, .. } = &self.subscriptions;
        let mut unconfirmed = unconfirmed.iter().filter_map(|number| recorded.get(number));
        unconfirmed.any(|subscribe| subscribe.filter.matches(subject))
    }

    /// Records that the home has dealt with all earlier requests.
    pub(super) fn pass_barrier(&mut self) {
        self.unplaced_since = None;
        self.subscriptions.unconfirmed = VecDeque::new();
    }

    #[inline]
    pub(super) fn take_pending(&mut self, RequestId(id): RequestId) -> Option<PendingRequest> {
        let at = match self.pending.front() {
            Some(first) if first.id == id => 0,
            Some(_) | None => self.pending.binary_search_by_key(&id, |pending| pending.id).ok()?,
        };
        let pending = self.pending.remove(at);
        if self.pending.is_empty() && self.pending.capacity() > IDLE_CAPACITY {
            self.pending = VecDeque::new();
        }
        pending
    }

    /// Takes the requests in flight that `is_taken` selects, in order.
    pub(super) fn take_pending_if(
        &mut self,
        is_taken: impl Fn(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let (taken, kept): (Vec<_>, Vec<_>) = self.pending.drain(..).partition(is_taken);
        self.pending = kept.into();
        taken
    }

    /// Returns `true` if a shard must have the connection's subscriptions: its home, or a mirror,
    /// whose consumers deliver to them.
    pub(super) fn subscribes_on(&self, shard: ShardId) -> bool {
        // The local client of a proxy subscribes at the home itself.
        let subscribes_at_home = self.kind != ConnectionKind::Proxy;
        (subscribes_at_home && shard == self.home()) || self.shards.is_mirror(shard)
    }

    /// Returns `true` if a shard can send the connection output that answers no request.
    pub(super) fn gets_unrequested_output_from(&self, shard: ShardId) -> bool {
        self.subscribes_on(shard) || (shard == ShardId::META && self.kind != ConnectionKind::Proxy)
    }

    /// Returns `true` if the session must get `Notice::Interrupted` when a shard fails.
    pub(super) fn is_interrupted_by_loss_of(&self, shard: ShardId) -> bool {
        // The metadata shard stores partitions only if it is also the home.
        if shard == ShardId::META && shard != self.home() {
            return false;
        }
        if self.kind == ConnectionKind::Proxy {
            // A local client can have pull requests waiting on a mirror. They end without a reply.
            return self.shards.is_mirror(shard);
        }
        // Only the sessions of these protocols must handle the notice.
        self.routing.works_without_home || self.routing.receives_consumer_output
    }
}

/// The routed connections by slot.
#[derive(Debug, Default)]
pub(super) struct Connections {
    slots: Vec<Option<(u32, Box<Connection>)>>,
    count: usize,
}

impl Connections {
    #[inline]
    pub(super) fn get(&self, conn: ConnId) -> Option<&Connection> {
        let (generation, connection) = self.slots.get(conn.slot as usize)?.as_ref()?;
        (*generation == conn.generation).then_some(&**connection)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Connection> {
        let (generation, connection) = self.slots.get_mut(conn.slot as usize)?.as_mut()?;
        (*generation == conn.generation).then_some(&mut **connection)
    }

    /// Like [`Self::get`], for a connection that a caller has already found.
    #[inline]
    pub(super) fn get_known(&self, conn: ConnId) -> Option<&Connection> {
        let connection = self.get(conn);
        debug_assert!(connection.is_some(), "a connection is not removed while it is handled");
        connection
    }

    /// Like [`Self::get_mut`], for a connection that a caller has already found.
    #[inline]
    pub(super) fn get_known_mut(&mut self, conn: ConnId) -> Option<&mut Connection> {
        let connection = self.get_mut(conn);
        debug_assert!(connection.is_some(), "a connection is not removed while it is handled");
        connection
    }

    pub(super) fn insert(&mut self, conn: ConnId, connection: Connection) {
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        let replaced = self.slots[slot].replace((conn.generation, Box::new(connection)));
        if replaced.is_none() {
            self.count += 1;
        }
    }

    pub(super) fn remove(&mut self, conn: ConnId) -> Option<Box<Connection>> {
        let slot = self.slots.get_mut(conn.slot as usize)?;
        let (_, connection) = slot.take_if(|(generation, _)| *generation == conn.generation)?;
        self.count -= 1;
        Some(connection)
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(&self.slots[..])
            + self.count * (size_of::<Connection>() + CONNECTION_HEAP_BYTES)
    }
}
