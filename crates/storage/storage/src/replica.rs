//! The contract between a storage engine and the consensus that replicates it (ADR 64).
//!
//! The engine's write-ahead log is the Raft log. The leader plans a commit group and proposes it.
//! Every replica appends the group as an entry, and applies it once a quorum has synced it.
//!
//! ```text
//!  Engine::submit -> plan -> Proposer::propose -> consensus -> Replica::append  (every replica)
//!  callbacks      <-------------------------------- commit --> Replica::apply   (every replica)
//! ```

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::{Damage, Engine, EngineStats, LogId, Offset};

/// The position of an entry in the log, and the leader that has created it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    /// The Raft term of the leader.
    pub term: u64,
    /// The node id of the leader.
    pub leader: u64,
    /// The position in the log, starting at 0.
    pub index: u64,
}

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The identity of the entry.
    pub id: EntryId,
    /// The content of the entry.
    pub payload: EntryPayload,
}

/// The content of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryPayload {
    /// An entry without an effect.
    Blank,
    /// The members of the Raft group, in an encoding that the engine does not interpret.
    Membership(Bytes),
    /// The start of an epoch, whose number is the index of this entry.
    Epoch,
    /// A planned commit group.
    Group(PlannedGroup),
}

/// A commit group that a leader has planned.
///
/// The group takes effect only if `epoch` is the index of the latest [`EntryPayload::Epoch`] before
/// it and `sequence` is the number of groups that have taken effect in that epoch. Otherwise it was
/// planned on a state that does not exist, and every replica skips it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedGroup {
    /// The epoch in which the group was planned.
    pub epoch: u64,
    /// The number of groups that were proposed before it in the epoch.
    pub sequence: u64,
    /// The mutations, the batches and the engine clock, in the engine's encoding.
    pub content: Bytes,
}

/// The durable state of a replica, including operations that are accepted but not yet synced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaState {
    /// The last value of [`Replica::save_metadata`], or empty.
    pub metadata: Bytes,
    /// The entry before the first one that can be read. After a restart, it is never after
    /// `applied`.
    pub purged: Option<EntryId>,
    /// The last entry, or `purged` if none can be read.
    pub last: Option<EntryId>,
    /// The last entry that has been applied. A restart can lower it, but not below `purged`.
    pub applied: Option<EntryId>,
    /// The last applied [`EntryPayload::Membership`].
    pub membership: Option<(EntryId, Bytes)>,
    /// The first applied entry of each of the most recent leaders, oldest first.
    pub leaders: Arc<[EntryId]>,
    /// `true` if the engine contains any log, row or cursor, or has done so since it was opened.
    pub has_data: bool,
}

/// The clocks of a replica (ADR 65).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaClocks {
    /// The clock of the shard in the last applied group, or 0 before the first one.
    pub last_group_ms: i64,
    /// The time since that group. It includes the downtime of this node as its own system clock has
    /// measured it, so it can be wrong by days.
    pub elapsed_ms: i64,
    /// See [`Engine::wall_ms`].
    pub wall_ms: i64,
}

/// The condition of a replica's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// The replica accepts all entries.
    #[default]
    Good,
    /// Only the reserve is left, so leaders should propose only groups that free space.
    Full,
    /// A write has failed or an entry is invalid. Contains the reason.
    Failed(String),
}

/// Consecutive records of one log. All replicas store them in the same batches, in different files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRange {
    /// The log.
    pub log: LogId,
    /// The offsets. The range is not empty.
    pub offsets: Range<Offset>,
}

/// An operation of a replica has failed. Contains a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReplicaError(pub String);

/// Receives the result of an operation, on any thread, possibly before the operation returns.
pub type ReplicaCallback<T = ()> = Box<dyn FnOnce(Result<T, ReplicaError>) + Send>;

/// Passes the groups of a leader to the consensus.
pub trait Proposer: Send + Sync + fmt::Debug {
    /// Proposes a group. It neither blocks nor calls the replica. Either the group is appended and
    /// applied later, or [`Replica::resign`] is called.
    fn propose(&self, group: PlannedGroup);
}

/// A consistent copy of a replica's applied state. It pins its files until it is dropped.
pub trait SnapshotSource: Send {
    /// Returns the last entry that the copy contains.
    fn applied(&self) -> Option<EntryId>;

    /// Returns the last membership entry that the copy contains.
    fn membership(&self) -> Option<(EntryId, Bytes)>;

    /// Leaves out the content that the receiver has, according to [`SnapshotSink::resume`]. It must
    /// complete before the first chunk is read.
    fn omit(&mut self, kept: Vec<String>, done: ReplicaCallback);

    /// Reads the next chunk of at most 1 MiB, or `None` at the end. One call can be in progress.
    fn next_chunk(&mut self, done: ReplicaCallback<Option<Bytes>>);
}

/// Receives the chunks of a [`SnapshotSource`]. Dropping it discards them.
pub trait SnapshotSink: Send {
    /// Makes the sink keep its complete data files if it is dropped or the node crashes, and lists
    /// those that earlier sinks have kept. It must complete before the first chunk is written.
    fn resume(&mut self, done: ReplicaCallback<Vec<String>>);

    /// Verifies and stores the next chunk. One call can be in progress.
    fn write_chunk(&mut self, chunk: Bytes, done: ReplicaCallback);

    /// Replaces the replica's state and log atomically and durably, and keeps its metadata. Then
    /// `purged` and `applied` are [`SnapshotSource::applied`]. So is `last`, unless the log
    /// contained that entry: the entries after it are kept.
    fn install(self: Box<Self>, done: ReplicaCallback);
}

/// One replica of a shard.
///
/// No method waits for a disk, unless the engine runs without threads. Operations take effect in
/// the order of the calls, and later calls observe them at once. They can complete before an earlier
/// append that waits for the disk. After a failed write, the replica is [`ReplicaHealth::Failed`].
pub trait Replica: Send + Sync + fmt::Debug {
    /// Returns the state.
    fn state(&self) -> ReplicaState;

    /// Returns the condition of the disk. This call is cheap.
    fn health(&self) -> ReplicaHealth;

    /// Reads the clocks.
    fn clocks(&self) -> ReplicaClocks;

    /// Collects the engine's statistics.
    fn stats(&self) -> EngineStats;

    /// See [`Engine::stored_bytes`].
    fn stored_bytes(&self) -> std::collections::BTreeMap<u32, crate::engine::StoredBytes> {
        std::collections::BTreeMap::new()
    }

    /// Stores the identity and the vote of the node, at most 1 KiB, and completes after a sync.
    fn save_metadata(&self, metadata: Bytes, done: ReplicaCallback);

    /// Appends consecutive entries after the last one, and completes after a sync. A full disk
    /// delays the completion until there is space.
    fn append(&self, entries: Vec<Entry>, done: ReplicaCallback);

    /// Removes the entries from `index` on, none of which is applied, and completes after a sync.
    fn truncate(&self, index: u64, done: ReplicaCallback);

    /// Applies the entries up to and including `index`, which are committed. It completes when their
    /// effects are visible, and causes no sync of its own.
    fn apply(&self, index: u64, done: ReplicaCallback);

    /// Reads the readable entries in a range. It stops after the entry that reaches `max_bytes`.
    fn read(&self, indexes: Range<u64>, max_bytes: usize, done: ReplicaCallback<Vec<Entry>>);

    /// Returns the index up to which a purge would release disk space. Entries from `needed_from`
    /// on, which another replica lacks, are included only beyond the limit on retained entries.
    fn purgeable(&self, needed_from: u64) -> Option<u64>;

    /// Makes the entries up to and including `id` unreadable, and completes after a sync. Entries
    /// that are not applied yet return after a restart, until a snapshot replaces them. If `id` is
    /// after the last entry, appends continue after `id`.
    fn purge(&self, id: EntryId, done: ReplicaCallback);

    /// Returns the engine of an epoch whose entry has been applied. Its writes are proposed, and
    /// complete when they are applied. A write that the planner rejects also waits for a group.
    ///
    /// The clock of the engine starts `elapsed_ms` after [`ReplicaClocks::last_group_ms`].
    fn lead(&self, epoch: u64, elapsed_ms: i64, proposer: Arc<dyn Proposer>) -> Arc<dyn Engine>;

    /// Ends the epoch of [`Replica::lead`]. Proposed writes fail with
    /// [`crate::SubmitError::InDoubt`], and all others with [`crate::SubmitError::NotLeader`].
    fn resign(&self);

    /// Sets whether the disks of a quorum are full, so that the leader rejects writes that add data.
    fn set_quorum_full(&self, is_full: bool);

    /// Starts a copy of the applied state. It reads no records before the first chunk is requested.
    fn export(&self, done: ReplicaCallback<Box<dyn SnapshotSource>>);

    /// Starts to receive a copy. The caller drops the previous sink first.
    fn import(&self) -> Box<dyn SnapshotSink>;

    /// Returns the damaged files that have not been repaired yet (ADR 116). This call is cheap.
    fn damage(&self) -> Vec<Damage>;

    /// Returns the records that a repair needs from another replica.
    fn missing_records(&self) -> Vec<RecordRange>;

    /// Notes that every other replica has been asked for the missing records. Those that stay missing
    /// for several rounds become [`Engine::lost_offsets`].
    fn end_fetch_round(&self);

    /// Reads about 1 MiB of a range that another replica misses, from the first record that this
    /// replica can read. The result ends at the latest with the records that it has applied.
    fn export_records(&self, range: RecordRange, done: ReplicaCallback<Bytes>);

    /// Verifies and stores a result of [`Replica::export_records`], and completes with the offset at
    /// which it ends. This replica must have applied the entries that the other one has, because the
    /// result lacks the records that they delete.
    fn import_records(&self, records: Bytes, done: ReplicaCallback<Offset>);

    /// Completes the accepted operations and releases the data directory. It blocks.
    fn close(&self);
}
