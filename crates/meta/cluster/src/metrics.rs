//! The counters of a node.

use std::sync::atomic::AtomicU64;

use crate::traffic::CrossZoneBytes;

/// The counters of a node since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeMetrics {
    /// The epochs that this node has seen begin.
    pub leader_changes: u64,
    /// The replicas and the leaderships that this node has moved by itself, while it led shard 0.
    pub balancing_steps: u64,
    /// The connections to the cluster port that were closed before the end of their handshake.
    pub rejected_connections: u64,
    /// The snapshots that this node has sent.
    pub snapshots_sent: u64,
    /// The snapshots that this node has received.
    pub snapshots_received: u64,
    /// The entries that the replicas of this node have discarded, without a proof that they were
    /// never committed.
    pub possibly_dropped_entries: u64,
    /// The bytes of Raft frames that this node has sent.
    pub bytes_sent: u64,
    /// The bytes of Raft frames that this node has received.
    pub bytes_received: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) leader_changes: AtomicU64,
    pub(crate) balancing_steps: AtomicU64,
    pub(crate) rejected_connections: AtomicU64,
    /// The possibly dropped entries of the replicas that have been deleted.
    pub(crate) possibly_dropped_entries: AtomicU64,
    pub(crate) bytes_sent: AtomicU64,
    pub(crate) bytes_received: AtomicU64,
    pub(crate) cross_zone_bytes: CrossZoneBytes,
}
