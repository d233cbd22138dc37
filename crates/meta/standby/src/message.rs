//! The requests between the nodes of both clusters, and their answers.

use std::io;

use bytes::Bytes;
use storage::compression::block::Backoff;
use storage::compression::transit;
use storage::replica::{Entry, EntryId, EntryPayload, PlannedGroup, RecordsRequest, Replica};
use wire::Wire;

/// The age of a copy up to which failed rounds can be those of a failover.
const BRIEF_FAULT_MS: i64 = 5_000;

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
    /// The namespace of shard 0 in the object tier, by which a standby recognizes the store.
    pub tier_namespace: Option<[u8; 16]>,
}

/// The last entry of each of some shards.
pub(crate) type Positions = Vec<(u16, EntryId)>;

/// A state that a power loss of all nodes of the primary could have left.
#[derive(Clone, Debug, Wire)]
pub(crate) struct Point {
    pub(crate) cluster: ClusterInfo,
    pub(crate) positions: Positions,
}

impl Point {
    pub(crate) fn position(&self, shard: u16) -> Option<EntryId> {
        self.positions.iter().find(|(id, _)| *id == shard).map(|(_, position)| *position)
    }

    /// Returns a key that orders the points of one cluster. Shard 0 comes first, and points with the
    /// same entry there have the same shards.
    pub(crate) fn indexes(&self) -> Vec<u64> {
        self.positions.iter().map(|(_, position)| position.index).collect()
    }
}

/// The answer to [`Request::Mark`].
#[derive(Debug, Wire)]
pub(crate) struct Marked {
    pub(crate) point: Point,
    /// The time from the arrival of the request until the marking began.
    pub(crate) waited_ms: i64,
}

/// A point with its time on the clock of a standby node.
#[derive(Clone, Debug, Wire)]
pub(crate) struct StoredPoint {
    pub(crate) point: Point,
    pub(crate) complete_until_ms: i64,
}

/// The progress of a standby node.
#[derive(Clone, Debug, Wire)]
pub(crate) struct Report {
    pub(crate) name: String,
    /// The size of the standby cluster.
    pub(crate) node_count: u8,
    pub(crate) stored: Positions,
    /// The age of its copy, if that is usable.
    pub(crate) lag_ms: Option<i64>,
}

/// The answer to [`Request::Pull`].
#[derive(Debug, Wire)]
pub(crate) enum PullReply {
    /// The entries follow.
    Entries,
    /// The node no longer has them.
    Purged,
}

/// The tenant and the new log id of each partition whose move is complete (ADR 148).
pub type MovedLogs = Vec<(u32, u64)>;

/// The decision to promote a standby cluster.
#[derive(Clone, Debug, Wire)]
pub struct Promotion {
    /// The point with which the new cluster starts.
    pub(crate) point: Point,
    /// `true` if the last writes of the old cluster can be missing.
    pub is_forced: bool,
    /// The completed moves at the point of the promotion.
    pub moved: MovedLogs,
}

impl Promotion {
    /// Returns the cluster that it replaces.
    pub fn cluster(&self) -> &ClusterInfo {
        &self.point.cluster
    }

    /// Returns the form in which a promoted node stores it.
    pub fn to_bytes(&self) -> Bytes {
        wire::encode(self)
    }

    /// Decodes the result of [`Self::to_bytes`].
    ///
    /// # Errors
    ///
    /// Fails if the bytes are anything else.
    pub fn from_bytes(bytes: &Bytes) -> io::Result<Self> {
        decode(bytes)
    }
}

/// The state of one standby node. The times are Unix milliseconds on its clock.
#[derive(Clone, Debug, Wire)]
pub struct NodeStatus {
    /// The name of the node.
    pub name: String,
    pub(crate) now_ms: i64,
    pub(crate) stored: Option<StoredPoint>,
    /// `true` if the last round has stored its point, and the settings have been checked.
    pub(crate) is_current: bool,
    /// `true` if a replica lacks records of the stored point, so that the copy is not usable.
    pub(crate) is_incomplete: bool,
    /// The estimated size of the records that the node has yet to fetch.
    pub remaining_bytes: u64,
    /// The reason why the last round, a transfer or the check of the settings has failed.
    pub fault: Option<String>,
    /// The error of the node's own disk, if the last round has failed and that disk is full or broken.
    pub disk_fault: Option<String>,
    /// `true` if the node asks for votes, is about to, or has used them.
    pub(crate) is_promoting: bool,
    /// Present once the node has decided to found the new cluster.
    pub promotion: Option<Promotion>,
}

impl NodeStatus {
    /// Returns the time before which the node has every acknowledged write, once it has a first copy.
    pub fn complete_until_ms(&self) -> Option<i64> {
        self.stored.as_ref().map(|stored| stored.complete_until_ms)
    }

    /// Returns the age of its copy.
    pub fn lag_ms(&self) -> Option<i64> {
        self.complete_until_ms().map(|time_ms| self.now_ms - time_ms)
    }

    /// Returns its fault, unless that is a failed round so recent that a restart of a primary node
    /// explains it.
    pub fn lasting_fault(&self) -> Option<&str> {
        let is_brief = !self.is_current && self.lag_ms().is_some_and(|ms| ms < BRIEF_FAULT_MS);
        if is_brief { None } else { self.fault.as_deref() }
    }
}

/// The role of a node. A former standby node names the promotion that has made it a cluster node.
#[derive(Clone, Debug, Wire)]
pub(crate) enum Role {
    Standby(NodeStatus),
    Primary(Option<Promotion>),
    /// The other site has taken over.
    Stopped(Option<Promotion>),
}

impl Role {
    pub(crate) fn promotion(&self) -> Option<&Promotion> {
        match self {
            Self::Standby(status) => status.promotion.as_ref(),
            Self::Primary(promotion) | Self::Stopped(promotion) => promotion.as_ref(),
        }
    }
}

/// A node's description of itself.
#[derive(Clone, Debug, Wire)]
pub(crate) struct Description {
    pub(crate) name: String,
    /// `true` if it leads the shard of the request.
    pub(crate) is_leader: bool,
    /// `true` if it has applied the entry of the request.
    pub(crate) has_entry: bool,
    pub(crate) role: Role,
}

/// Each request is answered with a `Result<T, String>`. Empty frames before that answer show that
/// the node is still working.
#[derive(Clone, Debug, Wire)]
pub(crate) enum Request {
    /// Is answered with a [`Description`].
    Describe { shard: u16, index: u64 },
    /// Asks the leader of shard 0 for a new point. Is answered with [`Marked`].
    Mark(Report),
    /// Makes the leader of a shard keep the entries from an index on.
    Retain { shard: u16, index: u64 },
    /// Holds back the proposals of a leader until [`Self::Resume`].
    Pause { shard: u16 },
    /// Is answered with the [`EntryId`] of the last entry before the pause.
    Resume,
    /// Asks for the entries after `after` up to the index `to`. Is answered with a [`PullReply`].
    Pull { shard: u16, after: EntryId, to: u64 },
    /// Asks for a snapshot that contains an index. Is answered with its last entry. Each chunk
    /// follows as an answer in parts, and then `None`.
    Snapshot { shard: u16, index: u64 },
    /// Asks for records of the state at `position`. Is answered in parts with a
    /// [`storage::replica::RecordsReply`], if the node has applied that entry.
    Records { shard: u16, position: EntryId, records: RecordsRequest },
    /// Makes a node of this cluster stop serving. Is answered with its name once it has.
    Stop { cluster: String },
    /// Fails unless a standby node could found the new cluster.
    Check { is_forced: bool },
    /// Asks whether a node may found the new cluster. Is answered with the name of the voter.
    Vote { candidate: String },
    /// Makes a standby node found the new cluster. Is answered with its last [`NodeStatus`].
    Promote { is_forced: bool },
    /// Is answered with the [`crate::StandbyOptions::settings`] of a standby node.
    Settings,
}

/// An [`EntryPayload`] without its content.
#[derive(Debug, Wire)]
enum EntryKind {
    Blank,
    Membership,
    Epoch,
    Group {
        epoch: u64,
        sequence: u64,
    },
    /// A group whose content is a result of [`transit::compress`].
    Zstd {
        epoch: u64,
        sequence: u64,
    },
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
    [wire::encode(&(entry.id, kind)), content]
}

/// Like [`encode_entry`], but compresses the records of a group if they shrink.
pub(crate) fn compress_entry(
    entry: Entry,
    replica: &dyn Replica,
    backoff: &mut Backoff,
) -> [Bytes; 2] {
    let EntryPayload::Group(group) = &entry.payload else { return encode_entry(entry) };
    let selection = replica.compressible_parts(group);
    let Some(content) = transit::compress(&group.content, &selection, backoff) else {
        return encode_entry(entry);
    };
    let kind = EntryKind::Zstd { epoch: group.epoch, sequence: group.sequence };
    [wire::encode(&(entry.id, kind)), content.into()]
}

pub(crate) fn decode_entry(header: &Bytes, content: Bytes) -> io::Result<Entry> {
    let (id, kind): (EntryId, EntryKind) = decode(header)?;
    let payload = match kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Membership => EntryPayload::Membership(content),
        EntryKind::Epoch => EntryPayload::Epoch,
        EntryKind::Group { epoch, sequence } => {
            EntryPayload::Group(PlannedGroup { epoch, sequence, content })
        }
        EntryKind::Zstd { epoch, sequence } => {
            let content = transit::decompress(&content).map_err(io::Error::other)?.into();
            EntryPayload::Group(PlannedGroup { epoch, sequence, content })
        }
    };
    Ok(Entry { id, payload })
}

pub(crate) fn decode<T: Wire>(frame: &Bytes) -> io::Result<T> {
    wire::decode(frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

pub(crate) fn refuse<T>(reason: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(reason.into()))
}

pub(crate) fn majority(node_count: usize) -> usize {
    node_count / 2 + 1
}
