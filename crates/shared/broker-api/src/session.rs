//! The session interface. A session consumes bytes, replies and deliveries, and emits frames and
//! requests.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use model::limits::Limits;
use model::record::Address;
use security::TenantName;

use crate::{
    Coordinator, Declare, Delivery, DeliveryTag, Message, Outbox, Published, Reply, Scope, Seed,
};

/// One client connection as a state machine: no sockets, no clock, no tasks.
pub trait Session: Send {
    /// Handles one input. Frames and requests go to `out`, which the driver drains before the next
    /// input.
    ///
    /// # Errors
    ///
    /// Returns [`Close`] to end the connection. Frames and requests that are already in `out` are
    /// still sent, and [`Input::End`] follows as the last input.
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close>;

    /// Handles consecutive [`Reply::Published`] replies as one input.
    ///
    /// # Errors
    ///
    /// See [`Session::handle`].
    fn on_published(
        &mut self,
        now: Now,
        replies: &[(RequestId, Published)],
        out: &mut Outbox,
    ) -> Result<(), Close> {
        for (id, published) in replies {
            // These signals last only until the next call of `handle`.
            out.take_pause();
            out.take_deliveries_paused();
            out.take_queued_bytes();
            self.handle(now, Input::Reply(*id, Reply::Published(*published)), out)?;
        }
        Ok(())
    }

    /// Returns the time at which [`Input::Timeout`] is due, if any. The driver calls this after
    /// every input.
    fn deadline(&self) -> Option<Instant>;

    /// Called before [`Input::Timeout`] if the driver has postponed reading from the peer because
    /// of load or a rate limit. The session must not treat the peer as idle in that case.
    fn on_read_delayed(&mut self, _: Now) {}

    /// Returns the approximate size in bytes of the state that the peer can grow, such as
    /// incomplete messages and topic aliases. It excludes the messages that
    /// [`Outbox::set_queued_bytes`] reports. The driver charges it to the connection's tenant.
    fn memory(&self) -> usize {
        0
    }

    /// Returns the reason if the session has asked the peer to close the connection and is waiting
    /// for that. The driver reports this reason if the peer then closes its socket.
    fn close_reason(&self) -> Option<Close> {
        None
    }

    /// Receives the names of the client whenever they change, for the session's own log lines.
    fn set_label(&mut self, _: &crate::ClientLabel) {}

    /// Returns the client's activity for monitoring, if the session records it.
    fn stats(&self) -> Option<SessionStats> {
        None
    }

    /// Describes the client for its events, or returns `None` unless the handshake is complete. The
    /// driver calls this after every input until it gets a description.
    fn client(&self) -> Option<crate::ClientDescription> {
        None
    }
}

/// What a session knows about its client.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct SessionStats {
    /// The number that the session announced to the client as the connection's id.
    pub id: u64,
    /// The name that the client gave itself, or empty.
    pub name: String,
    /// The programming language of the client library, or empty.
    pub language: String,
    /// The version of the client library, or empty.
    pub version: String,
    /// The number of subscriptions.
    pub subscriptions: usize,
    /// The number of messages that the client published.
    pub messages_in: u64,
    /// The number of messages that were delivered to the client.
    pub messages_out: u64,
    /// The time of the last message or else of the connect, in milliseconds since the Unix epoch.
    pub last_activity_ms: i64,
    /// The channels, in a protocol that has them.
    pub channels: Option<crate::ChannelDetails>,
}

/// An input to a session.
#[derive(Debug)]
pub enum Input<'a> {
    /// The connection is established. This is the first input; protocols in which the server speaks
    /// first send their greeting.
    Opened,
    /// Bytes from the peer. The session consumes complete packets from the front and leaves the
    /// rest. It receives the same buffer again when more bytes arrive or an [`Outbox::pause`] ends.
    Bytes(&'a mut BytesMut),
    /// The reply to the request with this id.
    Reply(RequestId, Reply),
    /// Messages for this connection, in order.
    Deliveries(&'a [Delivery]),
    /// An unsolicited event from the broker or the driver.
    Notice(Notice),
    /// The deadline has passed.
    Timeout,
    /// The connection is closed, by either side. This is the last input. Requests such as a will or
    /// a detach are still executed but receive no replies, and frames are discarded.
    End,
}

/// An unsolicited event for a session.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum Notice {
    /// Another connection attached to this session. The session must detach and then close.
    SessionTakenOver,
    /// The broker has ended a consumer or subscription, because its source was deleted or its
    /// permission was revoked. Contains the number from `Consume` or `Subscribe`.
    ConsumerCancelled(u32),
    /// A shared subscription has lost its permission, and continues when that returns. The session
    /// must return the messages of shared subscriptions that it has not sent.
    ShareSuspended,
    /// The server accepts no more connections, and [`Notice::Draining`] will follow. The session
    /// continues, and can tell the client to reconnect elsewhere.
    LameDuck,
    /// The server is shutting down. The session should close the connection gracefully.
    Draining,
    /// Publishing is blocked because disk space or memory is low (`true`), or has resumed
    /// (`false`). Consuming and acknowledging are not affected.
    PublishingBlocked(bool),
    /// The peer exceeded its rate limit, so the driver stops reading for this duration.
    Throttled(Duration),
    /// Permission was denied for a publish to this address that did not request a reply.
    PublishDenied(Address),
    /// The client's permissions were reduced. The session must drop queued messages outside this
    /// scope.
    PermissionsReduced(Scope),
    /// The client's authentication is no longer valid, or an administrator disconnected it. The
    /// session should notify the client. The connection closes after this input in any case.
    Kicked,
    /// The peer's pending output exceeds its limit, and the protocol disconnects slow receivers
    /// ([`SlowReceiver::Close`]). The session should notify the client. The connection closes after
    /// this input in any case.
    SlowReceiver,
    /// The connection's broker was closed. Every request in flight has an unknown outcome, as with
    /// [`crate::RequestError::UnknownOutcome`], and gets no reply. The client can connect again. The
    /// connection closes after this input in any case.
    BrokerClosed,
    /// The interest has changed. Only a link gets this notice ([`crate::LeafLinkRequest::Open`]).
    Interest(Box<crate::InterestChanges>),
    /// The brokers in [`Node::topology`] have changed.
    BrokersChanged,
    /// A notice for a router. Sessions never get it.
    Shard(Box<crate::ShardNotice>),
    /// The leader is gone, and the connection will continue with the next one
    /// ([`Protocol::survives_failover`]). Its node restores the login, the session, the
    /// subscriptions and the queue consumers. Each request in flight is repeated, or fails with
    /// [`crate::RequestError::UnknownOutcome`] after this notice. Waiting pulls are lost.
    Interrupted,
    /// The broker does not know the client, so the driver repeats its [`crate::ClientReport`]. A
    /// session ignores this notice.
    ReportClient,
    /// After [`Self::Interrupted`], the node has opened this leaf link on the next leader. The
    /// sequence of [`Self::Interest`] starts again.
    LinkReopened(Box<crate::LeafLinkOpened>),
}

/// The handling of at-most-once deliveries to a peer that does not read fast enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlowReceiver {
    /// The deliveries are dropped and counted, and the connection stays open.
    #[default]
    Drop,
    /// The publishers are slowed down first. If that does not help, the session gets
    /// [`Notice::SlowReceiver`] and the connection is closed.
    Close,
}

/// The way in which the connections of a protocol use data shards. Requests that name a partition
/// always go to its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ShardRouting {
    /// `true` if a publish needs no state of the tenant's home, so that it can go straight to the
    /// partition that stores it.
    pub publishes_directly: bool,
    /// `true` if subscriptions receive the output of shared consumers. The sessions must handle
    /// [`Notice::Interrupted`].
    pub receives_consumer_output: bool,
    /// `true` if a connection is of use while its home is unavailable, and has no state there but
    /// such subscriptions. The sessions must handle [`Notice::Interrupted`].
    pub works_without_home: bool,
    /// `true` if a connection owns queues and holds their deliveries without a session, as in AMQP.
    /// Its node restores both on the next leader, and repeats its publishes there (ADR 169).
    pub is_queue_client: bool,
}

/// Correlates a request with its reply. The session chooses it, and it must be unique among the
/// session's requests in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
pub struct RequestId(pub u64);

impl RequestId {
    /// The id of [`Reply::Moved`] for a request that has none. A session must not use it.
    pub const NONE: Self = Self(u64::MAX);
}

/// Identifies a connection within this server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, wire::Wire)]
#[wire(inline)]
pub struct ConnId {
    /// The I/O worker that owns the connection.
    pub worker: u16,
    /// The index in the worker's slab.
    pub slot: u32,
    /// Incremented whenever the slot is reused, so that late messages do not reach the wrong
    /// connection.
    pub generation: u32,
}

impl std::hash::Hash for ConnId {
    /// Hashes one number instead of three, because each delivery looks up its connection repeatedly.
    #[inline]
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let place = u64::from(self.worker) << 48 | u64::from(self.slot);
        state.write_u64(place ^ u64::from(self.generation) << 24);
    }
}

/// The monotonic and wall-clock time, which the driver reads once per event-loop iteration.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Monotonic time, for deadlines.
    pub instant: Instant,
    /// Unix time in milliseconds, for timestamps.
    pub unix_ms: i64,
}

/// The reason for closing a connection, for logs and metrics. Any message to the peer is already in
/// the outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Close {
    /// The connection was closed in an orderly way.
    Done,
    /// The peer violated the protocol. Contains a description.
    Violation(String),
    /// The peer was idle for too long.
    Timeout,
    /// Another connection took the session over.
    SessionTakenOver,
    /// The server rejected the peer. Contains the reason.
    Rejected(String),
    /// The server is shutting down.
    Draining,
}

/// The server identity and settings that sessions need.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct Node {
    /// The name that the operator gave the node.
    #[default("robustmq-1".to_owned())]
    pub name: String,
    /// The cluster's id: 22 characters, random, persistent.
    pub cluster_id: String,
    /// The name that the operator gave the cluster, or empty.
    pub configured_cluster_name: String,
    /// The product's version.
    #[default("0.0.0")]
    pub version: &'static str,
    /// The message and connection limits.
    pub limits: Limits,
    /// The number of partitions of a stream that is created without a partition count.
    #[default(1)]
    pub default_partitions: u32,
    /// `true` if referring to an unknown stream can create it.
    #[default(true)]
    pub auto_create_streams: bool,
    /// The defaults of streams and consumer groups.
    pub topic_defaults: crate::TopicDefaults,
    /// The host and port advertised to clients without TLS. `None` advertises the address that the
    /// client connected to.
    pub advertised_address: Option<(String, u16)>,
    /// The host and port that specific listeners advertise instead, by their own port.
    pub advertised_by_port: std::collections::BTreeMap<u16, (String, u16)>,
    /// The rules of the listeners by port. Port 0 has those of all other ports.
    pub listeners: std::collections::BTreeMap<u16, crate::ListenerRules>,
    /// The tenants that replace the default tenant for some protocols, by the protocol's index in
    /// the server's registry.
    pub protocol_tenants: std::collections::BTreeMap<u8, TenantName>,
    /// `true` if clients can log in with NATS user JWTs.
    pub accepts_user_jwts: bool,
    /// If set, clients are redirected to this `host:port` instead of being served (MQTT Server
    /// Reference).
    pub server_reference: Option<String>,
    /// Filters that clients are subscribed to automatically, in protocols with client ids.
    /// `${client}` and `${user}` are replaced by the client id and the user name.
    pub auto_subscribe: Vec<String>,
    /// Topic rewriting and client event settings.
    pub clients: ClientRules,
    /// The time for which a NATS listener with TLS waits for a handshake before its greeting.
    #[default(Duration::from_millis(50))]
    pub tls_first_timeout: Duration,
    /// `true` if NATS clients can send and receive headers.
    #[default(true)]
    pub allows_headers: bool,
    /// `true` if sessions serve their protocol's stream API.
    #[default(true)]
    pub stream_api: bool,
    /// The name under which clients of connected servers reach this server's stream API.
    pub domain: Option<String>,
    /// `true` if sites can connect and download the records of streams (ADR 56).
    pub accepts_sites: bool,
    /// The limits on the streams of each tenant.
    pub stream_limits: crate::StreamLimits,
    /// The streams that can be bucket streams.
    pub bucket_support: crate::BucketSupport,
    /// The nodes of the cluster.
    pub topology: crate::CurrentTopology,
    /// The counters that the channels of all sessions share.
    pub channel_totals: Arc<crate::ChannelTotals>,
}

impl Node {
    /// Returns the node's number in the cluster (Kafka's broker id), which is 1 on a single node.
    pub fn id(&self) -> i32 {
        let Some(topology) = self.topology.get() else { return 1 };
        topology.nodes.iter().find(|node| node.name == self.name).map_or(1, |node| node.id)
    }

    /// Returns the rules of the listeners on a port.
    pub fn listener(&self, port: u16) -> crate::ListenerRules {
        self.listeners.get(&port).or_else(|| self.listeners.get(&0)).copied().unwrap_or_default()
    }

    /// Returns the tenant that replaces the default tenant for a protocol, if it has one.
    pub fn tenant_of_protocol(&self, protocol: &str) -> Option<&TenantName> {
        let name = TenantName::of_protocol(protocol);
        self.protocol_tenants.values().find(|tenant| **tenant == name)
    }

    /// Returns the name of the cluster, which is its id unless the operator has chosen one.
    pub fn cluster_name(&self) -> &str {
        match self.configured_cluster_name.as_str() {
            "" => &self.cluster_id,
            name => name,
        }
    }

    /// Returns the number of replicas that every data shard has, which is 1 on a single node.
    pub fn replica_count(&self) -> usize {
        let topology = self.topology.get().unwrap_or_default();
        let counts = topology.shards.iter().map(|shard| shard.replicas.len());
        // A shard that has not reported yet lists no replicas.
        counts.filter(|count| *count > 0).min().unwrap_or(1)
    }
}

/// A shared handle to the current [`Node`] settings, which a configuration reload can replace.
#[derive(Clone, Debug)]
pub struct CurrentNode(Arc<ArcSwap<Node>>);

impl CurrentNode {
    /// Returns the current settings.
    pub fn get(&self) -> impl Deref<Target = Arc<Node>> + use<> {
        self.0.load()
    }

    /// Replaces the settings. Open sessions keep the settings with which they started.
    pub fn set(&self, node: Node) {
        self.0.store(Arc::new(node));
    }
}

impl From<Node> for CurrentNode {
    fn from(node: Node) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(node)))
    }
}

/// Server-side rules for clients, applied by the protocols that support them.
#[derive(Clone, Debug, Default)]
pub struct ClientRules {
    /// Topic rewrite rules in the protocol's syntax.
    pub rewrites: Vec<String>,
    /// The names of the [`crate::ClientEventKind`]s that are published without a rule that reads them.
    pub events: Vec<String>,
}

/// The connection details with which a session is created.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The peer's address.
    pub remote: SocketAddr,
    /// The local address that the peer connected to.
    pub local: SocketAddr,
    /// The port of the listener. It differs from that of `local` if a proxy has reported its own.
    pub listener_port: u16,
    /// A unique and unpredictable seed for the ids that the session generates.
    pub seed: Seed,
    /// The connection's id.
    pub conn: ConnId,
    /// `true` if the client must authenticate before it is served.
    pub auth_required: bool,
    /// `true` if the connection is encrypted, or will be upgraded to TLS after the greeting.
    pub encrypted: bool,
    /// The server settings.
    pub node: Arc<Node>,
}

/// The reading of a metric that only one protocol counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolCounter {
    /// The name of the metric.
    pub name: &'static str,
    /// The help text.
    pub help: &'static str,
    /// The current value.
    pub value: u64,
}

/// A wire protocol, as registered with the server.
pub trait Protocol: Send + Sync {
    /// Returns the lowercase name, which is used as the configuration section and the metric label.
    fn name(&self) -> &'static str;

    /// Returns the default port, or 0 if the protocol has no listener by default.
    fn port(&self) -> u16;

    /// Returns the first bytes that select this protocol on the listener of another one.
    fn headers(&self) -> &'static [&'static [u8]] {
        &[]
    }

    /// Creates the session for a new connection.
    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session>;

    /// Creates the session for a new WebSocket connection.
    fn open_websocket(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        self.open(now, peer)
    }

    /// Creates the session for an additional stream of a multiplexed (QUIC) connection. `first`
    /// holds the opening bytes of the connection's first stream, which the server has already
    /// answered.
    fn open_stream(&self, now: Now, peer: Peer, _first: Bytes) -> Box<dyn Session> {
        self.open(now, peer)
    }

    /// Returns the handling of at-most-once deliveries to a peer that reads too slowly.
    fn slow_receiver(&self) -> SlowReceiver {
        SlowReceiver::Drop
    }

    /// Returns `true` if the sessions handle [`Notice::Interrupted`]. Otherwise a failover closes
    /// their connections (ADR 88).
    fn survives_failover(&self) -> bool {
        false
    }

    /// Returns the way in which connections use the data shards of a cluster (ADR 90).
    fn shard_routing(&self) -> ShardRouting {
        ShardRouting::default()
    }

    /// For protocols whose server sends a plaintext greeting before the TLS upgrade, returns how
    /// long to wait for the client to start TLS first. Zero always sends the greeting first.
    fn tls_first_timeout(&self, _node: &Node) -> Option<Duration> {
        None
    }

    /// Returns `true` if a client can also start TLS on a listener without encryption. The client
    /// must speak first, and its first plaintext byte must differ from that of a TLS handshake.
    fn detects_tls(&self) -> bool {
        false
    }

    /// Returns the ALPN identifier for TLS over TCP, if clients require one.
    fn tls_alpn(&self) -> Option<&'static str> {
        None
    }

    /// Returns the WebSocket subprotocols in order of preference, or `None` if WebSocket is not
    /// supported.
    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// Returns the ALPN identifier for QUIC, or `None` if QUIC is not supported.
    fn alpn(&self) -> Option<&'static str> {
        None
    }

    /// Returns the resources that are predeclared at startup.
    fn builtins(&self) -> Vec<Declare> {
        Vec::new()
    }

    /// Applies policies to a queue or an exchange. `matching` has those that match its name, by
    /// descending priority. Returns `None` if none of them applies.
    fn apply_policies(
        &self,
        _declared: &Declare,
        _matching: &[&crate::ResourcePolicy],
    ) -> Option<crate::AppliedPolicies> {
        None
    }

    /// Reconstructs [`crate::PublishExtras::routing_headers`] from the record of a message.
    /// Returns `None` if the message was published through another protocol.
    fn routing_headers(&self, _message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
        None
    }

    /// Reconstructs [`crate::PublishExtras::extra_addresses`] for a dead letter or a delayed message, with
    /// the exchange of its current address.
    fn extra_addresses(&self, _message: &Message) -> Vec<Address> {
        Vec::new()
    }

    /// Returns the delivery that a session state row ([`crate::PutSessionState`]) refers to, if the
    /// client may already have received it.
    ///
    /// After a restart the session keeps that delivery, as with [`crate::DetachSession::keep`]. The
    /// row must therefore be removed before the message can go to another consumer.
    fn inflight_delivery(&self, _key: &[u8], _value: &[u8]) -> Option<DeliveryTag> {
        None
    }

    /// Returns the size in bytes by which clients count a record of a shared consumer against
    /// [`crate::PullRequest::bytes`], or `None` if the protocol has no such requests.
    fn envelope_size(&self, _message: &Message, _unix_ms: i64) -> Option<usize> {
        None
    }

    /// Returns `true` if a record's publisher has exempted it from the age limit. This has an
    /// effect only in a stream with [`crate::MessageTtl::Remove`].
    fn never_expires(&self, _record: &model::record::Record) -> bool {
        false
    }

    /// Returns a record with the headers that describe its origin, for a stream that republishes
    /// it, or `None` if the protocol has no such headers.
    fn republished(
        &self,
        _origin: &crate::RecordOrigin<'_>,
        _record: &model::record::Record,
    ) -> Option<model::record::Record> {
        None
    }

    /// Returns the message that announces an event of a shared consumer, if the protocol has one.
    /// `id` is random.
    fn consumer_advisory(
        &self,
        _event: &crate::ConsumerAdvisory,
        _id: [u8; 16],
        _unix_ms: i64,
    ) -> Option<crate::Publish> {
        None
    }

    /// Returns the message of a client event, if this protocol defines their form. It does so for the
    /// clients of all protocols (ADR 143).
    fn client_event(&self, _event: &crate::ClientEvent) -> Option<crate::Publish> {
        None
    }

    /// Returns the retained copy of a Sparkplug birth, if this protocol has such copies.
    fn birth_certificate(&self, _birth: &Message) -> Option<crate::Publish> {
        None
    }

    /// Reads a stored record of `subject`, if it starts or stops a schedule in this protocol.
    fn schedule(
        &self,
        _subject: &model::subject::Subject,
        _record: &model::record::Record,
    ) -> Option<crate::ScheduleRecord> {
        None
    }

    /// Returns the names and values of a record's properties that only this protocol has.
    fn message_fields(&self, _record: &model::record::Record) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Returns the fields that the selectors of queues test, if this protocol defines them. It does so
    /// for the messages of all protocols.
    fn selector_fields(&self, _message: &Message) -> Option<crate::SelectorFields> {
        None
    }

    /// Returns the group that a publisher of this protocol has given a message. A queue delivers all
    /// messages of a group to one consumer.
    fn message_group<'a>(&self, _message: &'a Message) -> Option<&'a [u8]> {
        None
    }

    /// Returns the metrics that only this protocol counts.
    fn counters(&self, _node: &Node) -> Vec<ProtocolCounter> {
        Vec::new()
    }

    /// Returns the interface for administering consumer groups, if the protocol has them.
    fn group_admin(&self) -> Option<Box<dyn crate::GroupAdmin>> {
        None
    }

    /// Creates the protocol's coordinators. They derive any generated ids from the seed.
    fn coordinators(&self, _seed: Seed) -> Vec<Box<dyn Coordinator>> {
        Vec::new()
    }
}
