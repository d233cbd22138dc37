//! The moves of a stream's partitions between shards (ADR 148).

use broker_api::ShardId;

/// The stage of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum MovePhase {
    /// The copy follows the original, which serves the clients.
    Copying,
    /// Clients wait while the copy gets the last records and the state of the original.
    Sealed,
    /// The copy is the partition.
    Done,
}

/// The move of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct PartitionMove {
    /// The log id of the partition, which never changes.
    pub log: u64,
    /// The id under which the new shard stores that log. A later move has a higher one.
    pub copy: u64,
    /// The new shard.
    pub to: ShardId,
    /// The stage.
    pub phase: MovePhase,
    /// `true` if an operator has chosen the shard, so that the balancer leaves the stream alone.
    pub is_manual: bool,
}

/// The last completed move and the current move of each partition of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct PartitionMoves(Box<[PartitionMove]>);

impl PartitionMove {
    /// Returns the position of the move among those of its stream.
    fn key(&self) -> (u64, bool) {
        (self.log, self.phase == MovePhase::Done)
    }
}

impl PartitionMoves {
    /// Returns all moves, ordered by log.
    pub fn all(&self) -> &[PartitionMove] {
        &self.0
    }

    fn find(&self, key: (u64, bool)) -> Option<PartitionMove> {
        self.0.binary_search_by_key(&key, PartitionMove::key).ok().map(|at| self.0[at])
    }

    /// Returns the move of a log that is not done.
    pub fn current(&self, log: u64) -> Option<PartitionMove> {
        self.find((log, false))
    }

    /// Returns the move that has brought a log to its shard.
    pub fn completed(&self, log: u64) -> Option<PartitionMove> {
        self.find((log, true))
    }

    /// Returns the id under which the shard of a partition stores its log.
    pub fn stored_log(&self, log: u64) -> u64 {
        self.completed(log).map_or(log, |done| done.copy)
    }

    /// Replaces the moves of a log.
    pub fn set(&mut self, log: u64, moves: impl IntoIterator<Item = PartitionMove>) {
        let others = self.0.iter().filter(|other| other.log != log).copied();
        self.0 = others.chain(moves).collect();
        self.0.sort_by_key(PartitionMove::key);
    }
}
