//! The shards of a cluster, and the requests and notices that routers exchange with their kernels
//! (ADR 91). Sessions neither send nor receive these.

use std::fmt;
use std::net::IpAddr;

use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use security::Identity;

/// Identifies a shard: a Raft group with its log, and a kernel on its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, wire::Wire)]
pub struct ShardId(pub u16);

impl ShardId {
    /// The shard of the Meta Service, and the only one of a single node. The others are data shards.
    pub const META: Self = Self(0);
    /// The data shard that every cluster has. It is the home of the default tenant.
    pub const DEFAULT_HOME: Self = Self(1);
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The nodes of a shard, by their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardNodes {
    /// The shard.
    pub id: ShardId,
    /// The node that runs the shard's kernel, if there is one.
    pub leader: Option<i32>,
    /// The voting copies of the shard's data.
    pub replicas: Vec<ShardReplica>,
}

/// One copy of a shard's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardReplica {
    /// The number of its node.
    pub node: i32,
    /// `true` if it counts towards the quorum.
    pub is_voter: bool,
    /// `true` if its node is online, and it keeps up with the leader.
    pub is_in_sync: bool,
    /// `true` if it has missed two heartbeats of the leader, so that it may be cut off.
    pub is_silent: bool,
    /// The number of committed log entries that it lacks, or `None` until it has answered the
    /// current leader.
    pub lag_entries: Option<u64>,
}

/// The shards of a stream or view whose partitions are not all at its tenant's home.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct StreamPlacement {
    /// The name.
    pub name: Bytes,
    /// The random id.
    pub id: [u8; 16],
    /// The subjects that the stream captures. It is empty for a view.
    pub filters: Vec<Filter>,
    /// See [`crate::StreamOptions::private_exchange`].
    pub private_exchange: Option<Exchange>,
    /// The shard of each partition.
    pub shards: Vec<ShardId>,
}

impl StreamPlacement {
    /// Returns the shard that stores a message which the stream captures. `publisher` is any number
    /// that stays the same for one publisher, or 0 for a message with an id. Returns `None` if there
    /// is no partition.
    pub fn shard_of(
        &self,
        subject: &Subject,
        key: Option<&Bytes>,
        publisher: u64,
    ) -> Option<ShardId> {
        self.shards.get(self.partition_of(subject, key, publisher)? as usize).copied()
    }

    /// Like [`Self::shard_of`], but returns the partition.
    pub fn partition_of(
        &self,
        subject: &Subject,
        key: Option<&Bytes>,
        publisher: u64,
    ) -> Option<u32> {
        let has_single_subject = matches!(&self.filters[..], [filter] if filter.is_literal());
        let hash = match (has_single_subject, key) {
            (false, _) => subject_hash(subject),
            (true, Some(key)) => partition_hash(key),
            (true, None) => publisher,
        };
        hash.checked_rem(self.shards.len() as u64)?.try_into().ok()
    }
}

/// Starts or cancels the move of a partition to another data shard (ADR 148).
#[derive(Clone, Debug, wire::Wire)]
pub struct MovePartition {
    /// The name of the stream.
    pub stream: Bytes,
    /// The partition.
    pub partition: u32,
    /// The new shard. The partition's present shard, or `None`, cancels its move.
    pub to: Option<ShardId>,
}

/// A move that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct MoveStatus {
    /// The name of the stream.
    pub stream: Bytes,
    /// The partition.
    pub partition: u32,
    /// The shard that has the partition.
    pub from: ShardId,
    /// The shard that gets it.
    pub to: ShardId,
    /// The number of offsets that the copy lacks.
    pub remaining: u64,
    /// The reason why the move does not advance.
    pub problem: Option<String>,
}

/// Returns the hash that selects the partition of a subject. All subjects of a site have the same one,
/// so that its records keep their order, and one write stores them with their position.
#[inline]
pub fn subject_hash(subject: &Subject) -> u64 {
    let rest = subject.as_bytes().strip_prefix(b"sites/");
    let site = rest.and_then(|rest| rest.split(|byte| *byte == b'/').next());
    partition_hash(site.unwrap_or(subject.as_bytes()))
}

/// Computes FNV-1a. The hash determines the partitions of stored messages, so it must never change.
pub fn partition_hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// A change of the placements of a tenant.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum PlacementChange {
    /// Adds a placement. It replaces one with the same id or name.
    Put(StreamPlacement),
    /// Removes the placement with this id, if there is one.
    Remove([u8; 16]),
    /// A push consumer on the sending shard has begun (`true`) or ceased to deliver to this subject.
    /// The consumers of the tenant's home are not reported.
    PushSubject(Subject, bool),
}

/// The tenant and the identity of a connection, with which another kernel can serve it.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Login {
    /// The tenant's number. The default tenant has 0.
    pub tenant: u32,
    /// The shard that has the tenant's catalog, sessions and queues.
    pub home: ShardId,
    /// The identity, or `None` if the client has not authenticated.
    pub identity: Option<Identity>,
    /// The client id that was presented at the authentication.
    pub client: Bytes,
    /// The name that the client has presented to a server without users. It grants nothing.
    pub unverified_user: Bytes,
    /// The names of the client in the log.
    pub label: crate::ClientLabel,
    /// The client's address, or `None` for a client inside the server.
    pub address: Option<IpAddr>,
    /// `true` if the client has no permissions, because it has yet to authenticate.
    pub must_authenticate: bool,
    /// `true` if the connection counts towards the connection quota of its user.
    pub is_counted: bool,
    /// `true` if the client has selected the tenant, which is not that of its user or its port.
    pub has_selected_tenant: bool,
}

/// A request of a router. The kernel trusts it, so no session may send one.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum ShardRequest {
    /// Makes the connection one end of the shard channel between two kernels. Reply: `Done`, or
    /// `Error(Fenced)` if the kernel knows a newer epoch of the initiator.
    OpenPipe {
        /// The shard at the other end.
        peer: ShardId,
        /// `true` at the end on whose node the router runs.
        is_initiator: bool,
        /// The epoch of the initiator.
        epoch: u64,
    },
    /// A message from the other end of the shard channel. It has no reply.
    Pipe(Bytes),
    /// Asks for [`ShardNotice::Placement`]: first for all tenants whose home is this shard, then for
    /// each change. Reply: `Done`.
    WatchPlacement,
    /// Asks for [`ShardNotice::Login`]. Reply: `Done`, after the notice.
    DescribeLogin,
    /// Puts the connection into a tenant with an identity, without audit events and without checking
    /// connection quotas. Reply: `Done` or `Error`. After an error, all other requests fail with it.
    Adopt(Box<Login>),
    /// Marks a connection whose router sends its publishes to the shards that store them, until the
    /// connection changes its tenant. The home then answers `Moved` instead of relaying one.
    /// On any other shard, it says that the home has authorized the connection's next write (ADR 94).
    PublishDirectly,
    /// Completes the connection's delayed `Read` with this id now. It has no reply.
    EndRead(crate::RequestId),
    /// Adds what the connection has read from a replica to its tenant's usage (ADR 177). It has no
    /// reply.
    CountFetched {
        /// The number of records.
        records: u64,
        /// The size of their batches.
        bytes: u64,
    },
    /// Reply: `Done`, after the earlier requests of the connection have been started or have moved.
    Barrier,
    /// A request about a direct route (ADR 95).
    Direct(crate::DirectRequest),
    /// Names the session whose publishes follow, to a shard other than its home. Once that shard has
    /// returned one of them, it returns all until this request is repeated. It has no reply.
    IdentifyPublisher {
        /// The name of the session.
        client: Bytes,
        /// The user name that the client has presented. It can be empty.
        user: Bytes,
    },
    /// Reply: `Done` when the connection's earlier publishes have reached a stage, or `Error`.
    AwaitPublishes(PublishStage),
    /// Takes over the queue state with the key of a [`ShardNotice::Carried`]. Its consumers get no
    /// messages until their requests are repeated. Reply: `Done`, or `Error(NotFound)`.
    Reclaim(u64),
    /// Takes over those of these consumers and deliveries that are still available after a failover
    /// (ADR 169). Reply: `Done`.
    ReclaimRecorded(crate::RecordedQueues),
    /// Delivers the messages of a [`ShardNotice::UnsentRetained`], if their subscription still
    /// exists. Reply: `Done`.
    ResumeRetained(UnsentRetained),
}

/// The retained messages that a subscription has yet to get.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct UnsentRetained {
    /// The number of the subscription.
    pub number: u32,
    /// Its exchange.
    pub exchange: Exchange,
    /// Its filter.
    pub filter: Filter,
    /// The subject after which the delivery continues, or `None` if it has not begun.
    pub after: Option<Subject>,
}

/// A point on the way of a session's messages between its home and their partitions (ADR 94).
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum PublishStage {
    /// The shard that has got the messages has committed or returned them.
    Stored,
    /// The home has forwarded them to this partition.
    Forwarded(crate::PartitionRef),
    /// The home has got the committed records of these partitions, and has delivered them.
    Delivered(Vec<crate::PartitionRef>),
}

/// A notice for a router.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum ShardNotice {
    /// A message for the other end of the shard channel.
    Pipe(Bytes),
    /// Committed placements of a tenant.
    Placement {
        /// The tenant's number.
        tenant: u32,
        /// The changes, in order.
        changes: Vec<PlacementChange>,
        /// `true` if the watcher now has the placements of all tenants.
        is_complete: bool,
    },
    /// The connection's login. In a cluster, it precedes each successful reply to
    /// `Authenticate` and `SelectTenant` that changes the login.
    Login(Login),
    /// The first login of the connection has failed for this existing user, whom the log names.
    LoginRefused(crate::ClientLabel),
    /// A notice about a direct route (ADR 95).
    Direct(crate::DirectNotice),
    /// A partition may have moved since the home last returned a write of this connection (ADR 148).
    PartitionMoved,
    /// A planned handover has stored the connection's exclusive queues, consumers and
    /// unacknowledged queue deliveries under this key (ADR 118).
    Carried(u64),
    /// A planned handover has interrupted the retained messages of a new subscription.
    UnsentRetained(UnsentRetained),
    /// A fact about the connection's use of queues (ADR 169).
    Queue(crate::QueueNotice),
}

impl From<ShardRequest> for crate::Request {
    fn from(request: ShardRequest) -> Self {
        Self::Shard(Box::new(request))
    }
}

impl From<ShardNotice> for crate::Notice {
    fn from(notice: ShardNotice) -> Self {
        Self::Shard(Box::new(notice))
    }
}
