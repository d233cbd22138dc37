//! The data shards, as the nodes report them.

use wire::Wire;

use crate::catch_up::CatchUp;

/// The amount of data and of work on one shard, as its leader's kernel counts it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct ShardLoad {
    /// The number of stream partitions.
    pub partitions: u64,
    /// The size of the stored batches in bytes, on the disk and in the object tier.
    pub bytes: u64,
    /// The size of the leader's files in bytes, which a new replica needs too.
    pub disk_bytes: u64,
    /// The bytes written per second, once the leader has measured that.
    pub write_rate: Option<u64>,
    /// The records that were appended since the leader has opened its kernel.
    pub appended_records: u64,
    /// `true` if the shard is the home of a tenant.
    pub is_home: bool,
    /// The shard that is being removed, once this kernel knows that and has nothing left there.
    pub released: Option<u16>,
}

/// One member of a data shard's Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct ShardMember {
    /// The name of the node.
    pub node: String,
    /// `false` while the replica copies the data.
    pub is_voter: bool,
    /// `true` if the replica follows the leader closely, and has all records.
    pub is_in_sync: bool,
    /// `true` if it has missed two heartbeats. It stays in sync until the leader's lease has passed.
    pub is_silent: bool,
    /// The number of committed entries that the replica lacks, or `None` until it has answered the
    /// current leader.
    pub lag: Option<u64>,
    /// `true` if it votes or fetches records, and has been stuck for so long that another node takes
    /// over. Only the leader of shard 0 sets this.
    pub(crate) is_lost: bool,
    /// `true` while its shard changes the voters, so that `is_voter` does not describe the quorum.
    pub(crate) is_changing_voters: bool,
}

/// A node's description of its replica of one data shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct ReplicaReport {
    /// The id of the shard.
    pub shard: u16,
    /// A condition that needs an operator.
    pub fault: Option<String>,
    /// Present while the replica lacks records.
    pub catch_up: Option<CatchUp>,
    /// The id of the replica, if it is open.
    pub(crate) id: Option<u64>,
    /// `true` if the replica has data that belongs to no cluster.
    pub(crate) is_detached: bool,
    pub(crate) term: u64,
    pub(crate) commit_index: u64,
    /// Present while the replica leads.
    pub(crate) epoch: Option<u64>,
    /// The version of the plan that the leader has carried out completely.
    pub(crate) settled_version: Option<u64>,
    pub(crate) members: Vec<ShardMember>,
    pub(crate) load: ShardLoad,
    /// See [`consensus::ShardStatus::slowness`].
    pub(crate) slowness: Option<String>,
    /// See [`consensus::ShardStatus::has_very_slow_disk`].
    pub(crate) has_very_slow_disk: bool,
}

/// The state of one data shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct ShardView {
    /// The id, which is at least 1.
    pub id: u16,
    /// `true` once the shard is founded and replicated. Only then may it be given data.
    pub is_active: bool,
    /// The name of the leader.
    pub leader: Option<String>,
    /// The highest Raft term that a replica has reported. It never decreases.
    pub term: u64,
    /// The epoch of the current leader, or of the last one. It never decreases.
    pub epoch: u64,
    /// The index of the last committed entry.
    pub commit_index: u64,
    /// The members of the Raft group, ordered by name.
    pub members: Vec<ShardMember>,
    /// The names of the nodes that should hold the shard.
    pub planned: Vec<String>,
    /// `true` if the shard has a leader, and exactly the planned nodes vote.
    pub is_settled: bool,
    /// The load, which is zero without a leader.
    pub load: ShardLoad,
    /// The version of the plan that the fields above refer to.
    pub(crate) plan_version: u64,
}

impl ShardView {
    /// Returns `true` if a replica on this node counts for the quorum.
    pub fn has_voter(&self, node: &str) -> bool {
        self.members.iter().any(|member| member.node == node && member.is_voter)
    }
}
