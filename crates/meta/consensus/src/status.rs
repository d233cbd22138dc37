//! The state of a shard, as one replica sees it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::transport::{Member, NodeId};

/// The state of a shard, as one replica sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// The Raft term.
    pub term: u64,
    /// The last known leader, which may have failed since.
    pub leader: Option<NodeId>,
    /// The index of the last entry, or `None` if the replica has never received one.
    pub last: Option<u64>,
    /// The index of the last entry that is known to be committed.
    pub committed: Option<u64>,
    /// The index of the last applied entry.
    pub applied: Option<u64>,
    /// The voters and learners, ordered by id.
    pub members: Vec<MemberStatus>,
    /// `true` until the second entry of a change of the voters is committed. Both the former and
    /// the new voters are listed meanwhile, and an election can need a majority of each set.
    pub is_changing_voters: bool,
    /// The reason why the replica has stopped, if it has.
    pub failure: Option<String>,
    /// A fault that the running replica is repairing by itself. Missing records count only while it
    /// makes no progress with them.
    pub repair: Option<String>,
    /// Describes a disk or links that are much slower than those of the other voters, until this
    /// replica has recovered.
    pub slowness: Option<String>,
    /// `true` if this replica is slow, and a sync takes it at least an election timeout. A quorum
    /// that needs it can fail to keep a leader.
    pub has_very_slow_disk: bool,
    /// The voters to which this leader should hand over because it is slow, best first. The owner
    /// of the shard makes the transfer, because it knows further reasons against a node.
    pub faster_voters: Vec<NodeId>,
    /// The number of snapshots that this replica has sent.
    pub snapshots_sent: u64,
    /// The number of snapshots that this replica has received.
    pub snapshots_received: u64,
    /// The number of entries that this replica has discarded since its start, without a proof that
    /// they were never committed.
    pub possibly_dropped_entries: u64,
}

impl ShardStatus {
    /// Returns the member with an id.
    pub fn member(&self, id: NodeId) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the ids of the voters.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|member| member.is_voter).map(|member| member.id).collect()
    }
}

/// One member of a shard. Only the leader knows the fields after `is_voter`, except that each
/// replica knows its own `is_full` and `catch_up`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The id of the replica.
    pub id: NodeId,
    /// Its name, address and role.
    pub member: Member,
    /// `false` for a learner.
    pub is_voter: bool,
    /// The index of the last entry that it has synced.
    pub matched: Option<u64>,
    /// The time since the last request that it has answered.
    pub silence: Option<Duration>,
    /// `true` if it answers, has the entries that were committed about a second ago, and has all
    /// live records.
    pub is_in_sync: bool,
    /// `true` if its disk is full.
    pub is_full: bool,
    /// Present while it fetches the records that it lacks after a snapshot.
    pub catch_up: Option<CatchUpProgress>,
}

/// The progress of a replica that lacks records (ADR 168).
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct CatchUpProgress {
    /// The size of the missing records before compression. It is not 0.
    pub remaining_bytes: u64,
    /// The expected time until the replica has them, or `None` without recent progress.
    pub remaining_ms: Option<u64>,
}
