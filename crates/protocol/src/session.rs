//! The session contract: bytes, replies and deliveries in; frames and requests out.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use model::limits::Limits;
use model::record::Address;
use model::subject::Subject;

use crate::{Coordinator, Declare, Delivery, DeliveryTag, Message, Outbox, Reply};

/// One client connection as a state machine: no sockets, no clock, no tasks.
pub trait Session: Send {
    /// Takes one input; frames and requests go to `out`, which the driver drains before the next.
    ///
    /// # Errors
    ///
    /// [`Close`] when the connection must end. Frames already in `out` are still flushed and
    /// requests still handed on; [`Input::End`] follows as the last input.
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close>;

    /// The instant at which [`Input::Timeout`] is due, if any. Asked after every input.
    fn deadline(&self) -> Option<Instant>;

    /// The deadline has passed, and the peer may have sent what was not read: there was no time for it, or
    /// it is over its rate. It is not silent then. [`Input::Timeout`] follows.
    fn on_read_delayed(&mut self, _: Now) {}
}

/// What a session is fed with.
#[derive(Debug)]
pub enum Input<'a> {
    /// The connection stands: the first input. A protocol in which the server speaks first answers.
    Opened,
    /// Bytes from the peer. The session takes whole packets from the front and leaves the rest; it
    /// is fed the same buffer again when more has come, or after [`Outbox::pause`] was lifted.
    Bytes(&'a mut BytesMut),
    /// The answer to the request that carried this token.
    Reply(RequestId, Reply),
    /// Messages for this connection, in order.
    Deliveries(&'a [Delivery]),
    /// What nobody asked for.
    Notice(Notice),
    /// The deadline has passed.
    Timeout,
    /// The connection is gone, whoever ended it: the last input. Requests (a will, a release) are
    /// still carried out, without replies; frames are not sent.
    End,
}

/// What the broker tells a session unasked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Another connection claimed this session's name: hand over with a release, then close.
    SessionTakenOver,
    /// A consumer's queue or a member's cursor is gone: the number given at `Consume` or
    /// `OpenCursor`.
    ConsumerCancelled(u32),
    /// The server is going down: say goodbye as the protocol has it.
    Draining,
    /// Publishing is refused for want of room on the disk or in memory (`true`), or possible again
    /// (`false`). Reading and acknowledging go on meanwhile.
    PublishingBlocked(bool),
    /// The peer has sent more than its rates allow: nothing more is read for so long.
    Throttled(Duration),
    /// The right to publish there is missing, and the publish asked for no answer.
    PublishDenied(Address),
    /// The client may receive less than before: what waits for it and is not within this is dropped.
    PermissionsReduced(Scope),
    /// The client is not let in any more, or an administrator sends it away: say so as the protocol
    /// has it. The connection ends after this input, whatever the session answers.
    Kicked,
    /// More live messages wait for the peer than it may have waiting, and its protocol closes such
    /// a receiver ([`SlowReceiver::Close`]): say so as the protocol has it. The connection ends
    /// after this input, whatever the session answers.
    SlowReceiver,
}

/// The subjects that a client may receive.
#[derive(Clone)]
pub struct Scope(pub Arc<dyn Fn(&Subject) -> bool + Send + Sync>);

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scope")
    }
}

impl PartialEq for Scope {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Scope {}

/// What becomes of live deliveries to a peer that does not read them in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowReceiver {
    /// They are dropped and counted; the connection stays.
    #[default]
    Drop,
    /// The session gets [`Notice::SlowReceiver`] and the connection is closed.
    Close,
}

/// A request's number, chosen by the session, unique among its requests in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// One connection of this run of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnId {
    /// The I/O worker that owns the connection.
    pub worker: u16,
    /// Its place in the worker's slab.
    pub slot: u32,
    /// Raised each time the place is used again, so that a late message finds nobody.
    pub generation: u32,
}

/// A monotonic instant and the wall clock, read once per turn by the driver.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// For deadlines.
    pub instant: Instant,
    /// For timestamps: milliseconds since 1970 (UTC).
    pub unix_ms: i64,
}

/// Why a connection ends; for the log and the counters. What the peer is told is already in the
/// outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Close {
    /// The peer said goodbye, or was answered with a goodbye.
    Done,
    /// The peer broke the protocol: what it did.
    Violation(String),
    /// The peer was silent for too long.
    Timeout,
    /// Another connection took the session over.
    SessionTakenOver,
    /// The peer was refused: why.
    Rejected(String),
    /// The server is going down.
    Draining,
}

/// State that one connection leaves to the next owner of the same session; opaque to the broker.
pub struct Handover(pub Box<dyn Any + Send>);

impl fmt::Debug for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Handover")
    }
}

/// What all sessions of a server know about it.
#[derive(Clone, Debug)]
pub struct Node {
    /// The node's number in the cluster (Kafka's broker id), 1 on a single node.
    pub id: i32,
    /// The cluster's id: 22 characters, random, persistent.
    pub cluster_id: String,
    /// The product's version.
    pub version: &'static str,
    /// What the node accepts.
    pub limits: Limits,
    /// Partitions of a stream that is made without a number.
    pub default_partitions: u32,
    /// Whether naming an unknown stream may create it.
    pub auto_create_streams: bool,
    /// `host:port` that clients are told to connect to, where the protocol tells; `None` = the
    /// address that the client used.
    pub advertised_address: Option<(String, u16)>,
    /// The same for clients that came over TLS.
    pub tls_advertised_address: Option<(String, u16)>,
    /// `host:port` that clients are sent to instead of being served, where the protocol can say so.
    pub server_reference: Option<String>,
    /// Filters that clients are subscribed to without asking, where the protocol knows clients by name:
    /// `${client}` is the client's, `${user}` the user's.
    pub auto_subscribe: Vec<String>,
    /// What else is done for such clients.
    pub clients: ClientRules,
}

impl Default for Node {
    fn default() -> Self {
        Self {
            id: 1,
            cluster_id: String::new(),
            version: "0.0.0",
            limits: Limits::default(),
            default_partitions: 1,
            auto_create_streams: true,
            advertised_address: None,
            tls_advertised_address: None,
            server_reference: None,
            auto_subscribe: Vec::new(),
            clients: ClientRules::default(),
        }
    }
}

/// The server as it is now; clones share it.
#[derive(Clone, Debug)]
pub struct CurrentNode(Arc<ArcSwap<Node>>);

impl CurrentNode {
    /// What holds at this moment.
    pub fn get(&self) -> impl Deref<Target = Arc<Node>> + use<> {
        self.0.load()
    }

    /// Something else holds from now on. Sessions that are open keep what held when they began.
    pub fn set(&self, node: Node) {
        self.0.store(Arc::new(node));
    }
}

impl From<Node> for CurrentNode {
    fn from(node: Node) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(node)))
    }
}

/// What is done for clients that have not asked for it, as far as their protocol has a way to.
#[derive(Clone, Debug, Default)]
pub struct ClientRules {
    /// Rules by which the topics that they name become other ones, as their protocol writes them.
    pub rewrites: Vec<String>,
    /// What of them others are told by messages.
    pub events: Vec<String>,
}

/// Who is at the other end, and the randomness of this session.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The peer's address.
    pub remote: SocketAddr,
    /// Our address that the peer connected to.
    pub local: SocketAddr,
    /// Unique and unpredictable: the seed for ids that the session makes up.
    pub seed: u64,
    /// The connection's id.
    pub conn: ConnId,
    /// Nobody is served here without having been let in.
    pub auth_required: bool,
    /// The connection is encrypted, or will be as soon as the client was greeted.
    pub encrypted: bool,
    /// The server.
    pub node: Arc<Node>,
}

/// A protocol as the server's registry knows it.
pub trait Protocol: Send + Sync {
    /// Lower-case name: section of the configuration and label of metrics.
    fn name(&self) -> &'static str;

    /// The usual port.
    fn port(&self) -> u16;

    /// A session for a new connection.
    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session>;

    /// A session for a further stream of a connection, as QUIC has them, whose first stream began with
    /// these bytes and was answered.
    fn open_stream(&self, now: Now, peer: Peer, _first: Bytes) -> Box<dyn Session> {
        self.open(now, peer)
    }

    /// What becomes of live deliveries over `limits.outbound_bytes`.
    fn slow_receiver(&self) -> SlowReceiver {
        SlowReceiver::Drop
    }

    /// In protocols whose server speaks first, and in plain text also where the connection is
    /// encrypted then: how long a client has to begin with TLS itself before it is greeted.
    fn tls_first_timeout(&self) -> Option<Duration> {
        None
    }

    /// Its WebSocket subprotocols, the preferred one first, if it has clients that come over WebSocket.
    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// Its name within QUIC, if it has clients that come over it.
    fn alpn(&self) -> Option<&'static str> {
        None
    }

    /// Objects that exist from the start.
    fn builtins(&self) -> Vec<Declare> {
        Vec::new()
    }

    /// [`crate::Publish::attributes`] of a message that was published through this protocol, for a
    /// queue that gives it up; `None` for messages of others.
    fn routing_headers(&self, _message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
        None
    }

    /// The delivery that a row of a session's memory ([`crate::Remember`]) is about, if the client may
    /// have got it. After a restart the session holds it as one of [`crate::Release::keep`]; so the row
    /// goes before the delivery may go to anyone else.
    fn inflight_delivery(&self, _key: &[u8], _value: &[u8]) -> Option<DeliveryTag> {
        None
    }

    /// Its consumer groups, for whoever looks after them.
    fn group_admin(&self) -> Option<Box<dyn crate::GroupAdmin>> {
        None
    }

    /// Replicated state machines of this protocol; what they make up comes from the seed.
    fn coordinators(&self, _seed: u64) -> Vec<Box<dyn Coordinator>> {
        Vec::new()
    }
}
