//! The requests between the nodes of both clusters, and their answers.

use std::io;

use bytes::Bytes;
use storage::replica::{Entry, EntryId, EntryPayload, PlannedGroup};
use wire::Wire;

/// An [`EntryId`] that can be sent and stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) leader: u64,
    pub(crate) index: u64,
}

impl From<EntryId> for Position {
    fn from(EntryId { term, leader, index }: EntryId) -> Self {
        Self { term, leader, index }
    }
}

impl From<Position> for EntryId {
    fn from(Position { term, leader, index }: Position) -> Self {
        Self { term, leader, index }
    }
}

/// The primary cluster, as the leader of its shard 0 describes it.
#[derive(Clone, Debug, Wire)]
pub struct ClusterInfo {
    /// The id, which changes with each promotion.
    pub id: String,
    /// The names of the nodes that store data.
    pub nodes: Vec<String>,
    /// The shards that can have data, including shard 0.
    pub shards: Vec<u16>,
    /// The sum of the Raft terms of the data shards, which is part of the leader epoch (ADR 89).
    pub terms: u64,
}

/// The last entry of each of some shards.
pub(crate) type Positions = Vec<(u16, Position)>;

/// A state that a power loss of all nodes of the primary could have left.
#[derive(Clone, Debug, Wire)]
pub(crate) struct Point {
    pub(crate) cluster: ClusterInfo,
    pub(crate) positions: Positions,
}

/// The tenant and the new log id of each partition whose move is complete (ADR 148).
pub type MovedLogs = Vec<(u32, u64)>;

/// The decision to promote a standby cluster.
#[derive(Clone, Debug, Wire)]
pub struct Promotion {
    /// The cluster that it replaces.
    pub cluster: ClusterInfo,
    /// `true` if the last writes of that cluster can be missing.
    pub is_forced: bool,
    /// The completed moves at the point of the promotion.
    pub moved: MovedLogs,
}

/// The state of a standby cluster. The times are Unix milliseconds on the clock of its coordinator.
#[derive(Clone, Debug, Default, Wire)]
pub struct Status {
    /// The time of this status.
    pub now_ms: i64,
    /// The cluster has every write that was acknowledged before this time. It is `None` until the
    /// first copy is complete.
    pub complete_until_ms: Option<i64>,
    /// The reason why the last round has failed.
    pub fault: Option<String>,
    /// Present once a promotion has begun.
    pub promotion: Option<Promotion>,
}

/// A node's description of itself.
#[derive(Clone, Debug, Default, Wire)]
pub(crate) struct Description {
    pub(crate) name: String,
    /// `true` if it leads the shard of the request.
    pub(crate) is_leader: bool,
    /// `true` if it has applied the entry of the request.
    pub(crate) has_entry: bool,
    /// The id of the cluster that its own has replaced.
    pub(crate) replaced: Option<String>,
}

/// Each request is answered with a `Result<T, String>`. Empty frames before that answer show that
/// the node is still working.
#[derive(Clone, Debug, Wire)]
pub(crate) enum Request {
    /// Is answered with a [`Description`].
    Describe { shard: u16, index: u64 },
    /// Reports the progress of the standby to the leader of shard 0. Is answered with a [`Point`].
    Mark { stored: Positions, lag_ms: Option<i64> },
    /// Makes the leader of a shard keep the entries from an index on.
    Retain { shard: u16, index: u64 },
    /// Holds back the proposals of a leader until [`Self::Resume`].
    Pause { shard: u16 },
    /// Is answered with the [`Position`] of the last entry before the pause.
    Resume,
    /// Is answered with `None` and the entries after `after` up to the index `to`. If these are gone,
    /// the answer is the position of a snapshot, its chunks and an empty frame.
    Pull { shard: u16, after: Option<Position>, to: u64 },
    /// Makes a node of this cluster stop serving. Is answered with its name once it has.
    Stop { cluster: String },
    /// Is answered with `false` if a snapshot is beyond `next`, so that a later point is needed.
    Stage { stored: Positions, next: Positions },
    /// Applies the staged entries, and deletes the replicas of all other shards.
    Apply(Positions),
    /// Applies the staged entries, and fails unless the node could serve these shards.
    Check(Positions),
    /// Is answered with the [`MovedLogs`] of the homes on these shards, after a check.
    ListMoves(Positions),
    /// Makes a standby node a node of the new cluster.
    Detach(Promotion, Positions),
    /// Is answered with a [`Status`].
    Status,
    /// Is answered with the last [`Status`].
    Promote { is_forced: bool },
}

/// An [`EntryPayload`] without its content.
#[derive(Debug, Wire)]
enum EntryKind {
    Blank,
    Membership,
    Epoch,
    Group { epoch: u64, sequence: u64 },
}

/// Returns the header and the content of an entry. The content is not copied.
pub(crate) fn encode_entry(entry: Entry) -> [Bytes; 2] {
    let (kind, content) = match entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, Bytes::new()),
        EntryPayload::Membership(members) => (EntryKind::Membership, members),
        EntryPayload::Epoch => (EntryKind::Epoch, Bytes::new()),
        EntryPayload::Group(PlannedGroup { epoch, sequence, content }) => {
            (EntryKind::Group { epoch, sequence }, content)
        }
    };
    [wire::encode(&(Position::from(entry.id), kind)), content]
}

pub(crate) fn decode_entry(header: &Bytes, content: Bytes) -> io::Result<Entry> {
    let (position, kind): (Position, EntryKind) = decode(header)?;
    let payload = match kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Membership => EntryPayload::Membership(content),
        EntryKind::Epoch => EntryPayload::Epoch,
        EntryKind::Group { epoch, sequence } => {
            EntryPayload::Group(PlannedGroup { epoch, sequence, content })
        }
    };
    Ok(Entry { id: position.into(), payload })
}

pub(crate) fn decode<T: Wire>(frame: &Bytes) -> io::Result<T> {
    wire::decode(frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

pub(crate) fn refuse<T>(reason: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(reason.into()))
}
