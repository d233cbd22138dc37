//! Raft consensus on openraft, for one replicated shard.
