//! Reads whose records come from the replica in the client's zone (ADR 177, KIP-392).
//!
//! The leader authorizes such a read, waits for records and checks the offsets as usual. It then
//! answers with a [`ReadPermit`], and the router of the client's node reads the records.

use crate::ShardId;

/// The shards whose records the leader does not send. It applies only to the partitions of streams,
/// so the records of views always come from the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ReplicaChoice {
    /// The shards that have a follower on the client's node. The router removes those whose follower
    /// cannot be read now.
    pub local: Vec<ShardId>,
    /// The shards that the client should read on another node. Their partitions get
    /// [`ReplicaOutcome::Redirect`] without a wait.
    pub redirected: Vec<ShardId>,
}

/// The leader's answer for a partition in place of its records.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum ReplicaOutcome {
    /// The local replica has records to read. Routers consume it, so sessions never see it.
    Permit(ReadPermit),
    /// The partition is on this shard of [`ReplicaChoice::redirected`]. The read is authorized, and
    /// its offset is in range.
    Redirect(ShardId),
}

/// Lets a replica read a partition from the requested offset up to the end in its
/// [`crate::ReadOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct ReadPermit {
    /// The shard that stores the partition.
    pub shard: ShardId,
    /// The id of the log in the shard's engine. No other log ever gets it.
    pub log: u64,
    /// The index of the Raft entry that the replica must have applied.
    pub index: u64,
}
