//! The commands of an operator.

use consensus::ShardError;
use wire::Wire;

/// A command of an operator. Nodes are identified by name.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub enum Operation {
    /// Founds a cluster on this node, with its data.
    Initialize,
    /// Makes this node look for its cluster at another address.
    Join {
        /// The cluster address of any node, as `host:port`.
        address: String,
    },
    /// Makes a node give up its leadership and its clients, until it is resumed or restarted. It
    /// first waits until the node can be stopped without losing a quorum.
    Drain {
        /// The node.
        node: String,
        /// Skips that wait.
        force: bool,
    },
    /// Ends [`Operation::Drain`], and an incomplete [`Operation::Remove`].
    Resume {
        /// The node.
        node: String,
    },
    /// Moves the data shards away from a node, and then removes its replica of shard 0.
    Remove {
        /// The node.
        node: String,
    },
    /// Gives the vote of one node to another, and removes the first.
    Replace {
        /// The node to remove.
        old: String,
        /// A node that has joined and is in sync.
        new: String,
    },
    /// Makes another voter the leader.
    TransferLeadership {
        /// The new leader, or `None` for any voter that is in sync.
        node: Option<String>,
    },
    /// Adds a data shard, or ends an incomplete [`Operation::RemoveShard`].
    AddShard {
        /// The operator accepts that the cluster cannot return to one data shard.
        is_confirmed: bool,
    },
    /// Makes another voter the leader of a data shard.
    TransferShard {
        /// The id of the shard.
        shard: u16,
        /// The new leader, or `None` for any voter that is in sync.
        node: Option<String>,
    },
    /// Moves the partitions away from a data shard, and then deletes it.
    RemoveShard {
        /// The id of the shard.
        shard: u16,
    },
}

/// The reason why an [`Operation`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Wire)]
pub enum OperationError {
    /// No leader is reachable. Nothing has changed.
    #[error("the cluster has no leader; check that a majority of its voters is running")]
    NoLeader,
    /// The named node is unknown.
    #[error("node \"{0}\" not found; `robust-ctl cluster status` lists the nodes")]
    NotFound(String),
    /// The operation is not allowed in the current state. Nothing has changed.
    #[error("{0}")]
    Refused(String),
    /// The operation waits for a condition. Repeating it continues the wait.
    #[error("{0}")]
    Pending(String),
    /// The operation was interrupted, and can still take effect.
    #[error("{0}")]
    Failed(String),
}

impl From<ShardError> for OperationError {
    fn from(error: ShardError) -> Self {
        match error {
            ShardError::NotLeader => Self::NoLeader,
            ShardError::Refused(reason) => Self::Refused(reason),
            ShardError::Failed(reason) => Self::Failed(reason),
        }
    }
}
