//! The contract between a storage engine and the consensus that replicates it (ADR 64).
//!
//! The engine's write-ahead log is the Raft log. The leader plans a commit group and proposes it.
//! Every replica appends the group as an entry, and applies it once a quorum has synced it.
//!
//! ```text
//!  Engine::submit -> plan -> Proposer::propose -> consensus -> Replica::append  (every replica)
//!  callbacks      <-------------------------------- commit --> Replica::apply   (every replica)
//! ```
//!
//! A replica that is behind the leader's log installs a snapshot, which has the state and no record.
//! It then fetches the records that it lacks, as it does after damage (ADR 168).

mod fetch;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub use self::fetch::{RecordFetch, RecordRange, RecordsReply, RecordsRequest};
use crate::engine::{Damage, Engine, EngineStats, LogId};
use crate::format::compression::transit::Selection;

/// The position of an entry in the log, and the leader that has created it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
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

/// The applied state of a replica, from which a follower reads records (ADR 177).
#[derive(Debug)]
pub struct AppliedState {
    /// It sees at least the entries up to `index`, and rejects all writes.
    pub engine: Arc<dyn Engine>,
    /// The index of the last applied entry.
    pub index: u64,
    /// The number of snapshots since the replica was opened. Each replaces the files of `engine`, so a
    /// read is valid only if the number is the same afterwards.
    pub snapshots: u64,
}

/// The reason why a replica has no [`AppliedState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// It is closed, or has failed.
    Closed,
    /// It has applied nothing, is installing a snapshot, or lacks records.
    Incomplete,
    /// It has a damaged file.
    Damaged,
}

/// The part of a [`Replica`] through which a follower serves reads of records (ADR 177).
pub trait ReadableReplica: Send + Sync {
    /// Returns the state for reads of records. This call is cheap.
    ///
    /// # Errors
    ///
    /// Returns [`Unreadable`] if such a read could differ from one on the leader.
    fn applied_state(&self) -> Result<AppliedState, Unreadable>;

    /// Returns [`Engine::local_bytes`] of this replica, even if it is incomplete or damaged. Returns `None`
    /// if it is closed.
    fn local_bytes(&self, log: LogId) -> Option<u64>;

    /// Calls `wake` on any thread once the entry at `index` is applied. It must not block. The caller
    /// needs a time limit, because `wake` is dropped if too many calls wait, or if the replica closes.
    fn on_applied(&self, index: u64, wake: Box<dyn FnOnce() + Send>);
}

/// Tells whether a replica has all live records, on its disk or in the object tier (ADR 168).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completeness {
    /// It has them, and that is durable. Some can be damaged.
    Complete,
    /// It has yet to fetch about this many bytes.
    Missing(u64),
    /// It lacks about this many bytes, which the other replicas have repeatedly failed to send.
    Lost(u64),
}

impl Completeness {
    /// Returns the bytes that the replica lacks, which are 0 only if it is complete.
    pub fn missing_bytes(self) -> u64 {
        match self {
            Self::Complete => 0,
            Self::Missing(bytes) | Self::Lost(bytes) => bytes,
        }
    }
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

/// A consistent copy of a replica's applied state, without its records. It holds only the state
/// tables, so it delays no erasure and no release of the log.
pub trait SnapshotSource: Send {
    /// Returns the last entry that the copy contains.
    fn applied(&self) -> Option<EntryId>;

    /// Returns the last membership entry that the copy contains.
    fn membership(&self) -> Option<(EntryId, Bytes)>;

    /// Reads the next chunk, or `None` at the end. A chunk has about 256 KiB, or one larger row. One
    /// call can be in progress.
    fn next_chunk(&mut self, done: ReplicaCallback<Option<Bytes>>);
}

/// Stores the records that other replicas send. One call can be in progress.
pub trait RecordSink: Send + Sync {
    /// Verifies and stores a result of [`Replica::export_records`].
    ///
    /// The result lacks the records that the sender has deleted. A replica must therefore have
    /// applied [`RecordsReply::applied`] before this call, and the receiver of a snapshot must apply
    /// it before anything reads its records.
    fn import_records(&self, records: RecordsReply, done: ReplicaCallback);

    /// Completes when the imported records are durable and no longer count as missing.
    fn commit_records(&self, done: ReplicaCallback);
}

/// Receives the chunks of a [`SnapshotSource`]. Dropping it discards them.
///
/// A replica installs the snapshot at once, and fetches the records afterwards. A standby keeps its
/// old state meanwhile, so it first stages them through [`RecordSink`].
pub trait SnapshotSink: RecordSink {
    /// Verifies and stores the next chunk. One call can be in progress.
    fn write_chunk(&mut self, chunk: Bytes, done: ReplicaCallback);

    /// Lists the records that the replica would lack after the installation, in the order in which
    /// they should be fetched. The last chunk must have been written.
    ///
    /// It leaves out those that the sender has evicted, which then stay in the object tier. It also
    /// leaves out the staged ones. They survive a crash and serve the next sink, until the replica
    /// appends an entry or installs a snapshot.
    fn records_to_stage(&mut self, done: ReplicaCallback<RecordFetch>);

    /// Replaces the replica's state and log atomically and durably. Then `purged` and `applied` are
    /// [`SnapshotSource::applied`]. So is `last`, unless the log contained that entry: the entries
    /// after it are kept.
    ///
    /// The replica keeps its metadata. It also keeps the live records of the entries that it has
    /// applied, unless these contradict the snapshot or are newer. A full disk delays the completion.
    fn install(self: Box<Self>, done: ReplicaCallback);
}

/// One replica of a shard.
///
/// No method waits for a disk, unless the engine runs without threads. Operations take effect in
/// the order of the calls, and later calls observe them at once. They can complete before an earlier
/// append that waits for the disk. After a failed write, the replica is [`ReplicaHealth::Failed`].
pub trait Replica: RecordSink + ReadableReplica + fmt::Debug {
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

    /// Returns `true` unless a group only frees space.
    fn adds_data(&self, group: &PlannedGroup) -> bool;

    /// Selects the parts of a group's content that may be compressed for another node: its records.
    /// It never selects a row, because rows can hold secrets.
    fn compressible_parts(&self, group: &PlannedGroup) -> Selection;

    /// Starts a copy of the applied state. It writes nothing, so it works on a full disk.
    fn export(&self, done: ReplicaCallback<Box<dyn SnapshotSource>>);

    /// Starts to receive a copy. The caller drops the previous sink first.
    fn import(&self) -> Box<dyn SnapshotSink>;

    /// Returns the damaged files that have not been repaired yet (ADR 116). This call is cheap.
    fn damage(&self) -> Vec<Damage>;

    /// Returns whether the replica has all records. This call is cheap.
    fn completeness(&self) -> Completeness;

    /// Lists the records that another replica must send: those that a repair needs, and then those
    /// that are missing since a snapshot.
    fn missing_records(&self, done: ReplicaCallback<RecordFetch>);

    /// Lists some of the records that belong on the disk and are only in the object tier. The replica
    /// sends them to itself.
    fn records_to_refill(&self, done: ReplicaCallback<RecordFetch>);

    /// Notes that every other replica has been asked for the missing records. Those that stay missing
    /// for several rounds become [`Engine::lost_offsets`].
    fn end_fetch_round(&self);

    /// Reads the records of a request, as far as this replica has applied them and can read them.
    fn export_records(&self, request: RecordsRequest, done: ReplicaCallback<RecordsReply>);

    /// Completes the accepted operations and releases the data directory. It blocks.
    fn close(&self);
}
