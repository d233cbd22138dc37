//! The commands and the state through which [`ShardConnections`](crate::ShardConnections) and the
//! workers communicate.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker::{LocalReplicas, SlotDispatcher};
use broker_api::{ConnId, Login, Request, RequestId, WorkerAddress};
use shard_client::{
    FailoverStats, HandoverStep, PostWakeup, ReplicaWakeup, ShardConnectionId, UploadAccess,
};
use tokio::sync::{Notify, mpsc};

use crate::transport::shard_connection_stream::ShardConnectionStream;

/// Asks a quorum whether this node still leads, and calls its argument with the answer. It must not
/// block. The question must be asked after the call, but calls can share one question.
pub type Confirm = Arc<dyn Fn(Box<dyn FnOnce(bool) + Send>) + Send + Sync>;

/// The voters on which the leadership of this node depends.
#[derive(Clone)]
pub struct Quorum {
    /// Asks them to confirm the leadership.
    pub confirm: Confirm,
    /// Returns `true` if they have answered within the leader's lease. It must be cheap.
    pub is_present: Arc<dyn Fn() -> bool + Send + Sync>,
}

model::opaque_debug!(Quorum);

/// The replicas on this node, and the way from their threads to one worker.
pub(crate) struct ReplicaAccess(pub(crate) Arc<LocalReplicas>, pub(crate) PostWakeup);

model::opaque_debug!(ReplicaAccess);

/// A message about the shard connections or the leadership of one shard.
#[derive(Debug)]
pub(crate) enum ShardConnectionCommand {
    /// A shard connection from the broker node with this name.
    Accept(String, ShardConnectionStream),
    /// A shard connection to the leader with this name.
    Attach(String, ShardConnectionStream),
    /// The name of the current leader.
    Leader(String),
    /// The leader is still opening its kernel.
    ExtendWait,
    /// This node has begun or ceased to lead.
    Epoch(Option<(u64, Quorum)>),
    /// This node is about to hand the leadership over.
    Handover(HandoverStep),
    /// The result of a round of the gate.
    Confirmed { round: u64, is_leader: bool },
    /// The shard is new. Contains the worker's dispatcher for it.
    AddShard(Box<SlotDispatcher>, Arc<ShardConnectionReports>),
    /// A local client of the shard uses other shards.
    Proxy(ConnId, ProxyCommand),
    /// The worker may read these replicas.
    EnableReplicaReads(ReplicaAccess),
    /// A fetch has waited for a replica.
    ReplicaWakeup(ReplicaWakeup),
    /// The worker may pass the batches of bucket streams through the object store.
    EnableUploads(UploadAccess),
    /// An upload or a download of such batches has ended.
    UploadWakeup,
    /// The worker may use direct routes. Contains the name of this node.
    EnableDirect(String, mpsc::UnboundedSender<PeerDial>),
    /// A peer connection for direct routes from the node with this name.
    AcceptPeer(String, ShardConnectionStream),
    /// The stream that a [`PeerDial`] has asked for.
    AttachPeer(ShardConnectionId, ShardConnectionStream),
}

impl ShardConnectionCommand {
    /// Returns `true` if the command begins or ends the leadership of this node, or is a step of
    /// that.
    pub(crate) fn changes_leader(&self) -> bool {
        matches!(self, Self::Epoch(_) | Self::Handover(_))
    }

    /// Returns `true` for the first step of a handover.
    pub(crate) fn begins_handover(&self) -> bool {
        matches!(self, Self::Handover(HandoverStep::HoldRequests))
    }
}

/// A worker's request for a shard connection to another worker, for direct routes (ADR 95).
#[derive(Debug)]
pub struct PeerDial {
    /// The worker to connect to.
    pub to: WorkerAddress,
    pub(crate) worker: u16,
    pub(crate) shard_conn: ShardConnectionId,
}

/// A step of the connection that stands for a local client on a worker.
#[derive(Debug)]
pub(crate) enum ProxyCommand {
    Open(Login),
    Request(Option<RequestId>, Request),
    Close,
}

/// The state and the counters of the shard connections of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Add)]
pub struct ShardConnectionStats {
    /// The number of shard connections now, in either direction.
    pub shard_conns: u64,
    /// The number of connections of other nodes that this node serves now.
    pub remote_connections: u64,
    /// The number of new connections that wait for a leader now.
    pub waiting_connections: u64,
    /// The number of shard connections that were started.
    pub shard_conns_opened: u64,
    /// The number of shard connections that ended after the leader had accepted them.
    pub shard_conns_lost: u64,
    /// The bytes that were sent over shard connections, before encryption.
    pub bytes_sent: u64,
    /// The bytes that were received over shard connections, after decryption.
    pub bytes_received: u64,
    /// The number of times that a message was sent over a shard connection to its receivers.
    pub messages_sent: u64,
    /// The number of deliveries of those messages.
    pub deliveries_sent: u64,
    /// The number of times that the workers asked a quorum to confirm the leader.
    pub confirms: u64,
    /// The number of new connections that were closed because no leader was available.
    pub expired_connections: u64,
    /// The connections that have lost their leader.
    pub failover: FailoverStats,
    /// The number of requests that a shard has returned, because their partition is on another one.
    pub moved_requests: u64,
    /// The number of requests that have failed or were dropped, because their shard was unavailable.
    pub unavailable_requests: u64,
    /// The number of direct routes that this node's publishers have asked for.
    pub direct_routes_requested: u64,
    /// The number of those that have begun to carry messages.
    pub direct_routes_opened: u64,
    /// The number of messages that were published on them.
    pub direct_messages: u64,
}

/// The state of one worker at the end of its last iteration.
#[derive(Debug, Default)]
pub(crate) struct WorkerReport {
    /// The worker has a shard connection to the leader or needs none.
    pub(crate) is_connected_to_leader: bool,
    pub(crate) is_available: bool,
    /// The step of a handover by this node that the worker and its shard connections have completed.
    pub(crate) completed_step: Option<HandoverStep>,
    /// The number of [`ShardConnectionCommand::Attach`] commands that the worker has yet to report
    /// on.
    pub(crate) attaching: u32,
    pub(crate) stats: ShardConnectionStats,
}

/// The reports of all workers about one shard. Their counters cover all shards.
#[derive(Debug)]
pub(crate) struct ShardConnectionReports {
    workers: Box<[Mutex<WorkerReport>]>,
    /// Notified when a worker begins to need a shard connection.
    pub(crate) changed: Notify,
}

impl ShardConnectionReports {
    pub(crate) fn new(workers: usize) -> Self {
        Self { workers: (0..workers).map(|_| Mutex::default()).collect(), changed: Notify::new() }
    }

    pub(crate) fn of(&self, worker: u16) -> Option<MutexGuard<'_, WorkerReport>> {
        Some(self.workers.get(usize::from(worker))?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = MutexGuard<'_, WorkerReport>> {
        (0..=u16::MAX).map_while(|worker| self.of(worker))
    }
}
