//! The frames between replicas, and the encodings of votes and memberships on the disk.
//!
//! The types mirror openraft's, so that a new version of that library cannot change the formats.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use storage::compression::transit;
use storage::replica::{Entry, EntryId, EntryPayload, PlannedGroup, RecordsReply, RecordsRequest};
use wire::Wire;

use crate::followers::Report;
use crate::history::History;
use crate::raft_types::{
    LeaderId, LogId, Membership, Payload, Proposal, RaftEntry, SnapshotMeta, StoredMembership,
    Vote, entry_id, log_id,
};
use crate::slowness::LatencyReport;
use crate::transport::{FRAME_BYTES_MAX, FrameReceiver, Member, NodeId};

/// A log id, as term, leader and index.
#[derive(Clone, Copy, Debug, Wire)]
pub(crate) struct WireLogId(u64, NodeId, u64);

impl From<LogId> for WireLogId {
    fn from(id: LogId) -> Self {
        Self(id.leader_id.term.number, id.leader_id.node_id, id.index)
    }
}

impl From<WireLogId> for LogId {
    fn from(WireLogId(term, leader, index): WireLogId) -> Self {
        log_id(EntryId { term, leader, index })
    }
}

/// A vote, as term, candidate and whether a quorum has granted it.
#[derive(Clone, Copy, Debug, Wire)]
pub(crate) struct WireVote(u64, NodeId, bool);

impl From<Vote> for WireVote {
    fn from(vote: Vote) -> Self {
        Self(vote.leader_id.term.number, vote.leader_id.node_id, vote.committed)
    }
}

impl From<WireVote> for Vote {
    fn from(WireVote(term, node_id, committed): WireVote) -> Self {
        Self { leader_id: LeaderId { term: term.into(), node_id }, committed }
    }
}

#[derive(Debug, Wire)]
struct WireMembership {
    /// One set of voters, or two during a change.
    voters: Vec<Vec<NodeId>>,
    members: Vec<(NodeId, Member)>,
}

#[derive(Clone, Debug, Wire)]
pub(crate) enum WirePayload {
    Blank,
    Membership(Bytes),
    Epoch,
    /// The epoch, the sequence number and the content, which is sent in a frame of its own.
    Group(u64, u64, Bytes),
    /// A group whose content is a result of [`transit::compress`].
    Zstd(u64, u64, Bytes),
}

impl WirePayload {
    fn content(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Group(_, _, content) | Self::Zstd(_, _, content) => Some(content),
            Self::Blank | Self::Membership(_) | Self::Epoch => None,
        }
    }

    /// Returns the size that the content of a group has after its decompression.
    fn content_bytes(&self) -> io::Result<usize> {
        match self {
            Self::Group(_, _, content) => Ok(content.len()),
            Self::Zstd(_, _, content) => {
                transit::declared_length(content).map_err(io::Error::other)
            }
            Self::Blank | Self::Membership(_) | Self::Epoch => Ok(0),
        }
    }
}

/// A frame from the node that has connected.
#[derive(Clone, Debug, Wire)]
pub(crate) enum Request {
    Append {
        vote: WireVote,
        previous: Option<WireLogId>,
        commit: Option<WireLogId>,
        entries: Vec<(WireLogId, WirePayload)>,
        /// The first index that some replica lacks.
        needed_from: u64,
    },
    Vote {
        vote: WireVote,
        last: Option<WireLogId>,
        is_pre_vote: bool,
        /// The leader that has asked for this election.
        transfer_from: Option<WireVote>,
        history: History,
    },
    Transfer {
        vote: WireVote,
        to: NodeId,
        last: Option<WireLogId>,
    },
    /// Begins a snapshot. After [`Response::Ready`], the chunks and an empty frame follow.
    Snapshot {
        vote: WireVote,
        applied: Option<WireLogId>,
        membership: Option<(WireLogId, Bytes)>,
        history: History,
    },
    History {
        asker: NodeId,
    },
    Records(RecordsRequest),
    /// Asks whether the receiver is a witness against the entries from `start` to `last`, which
    /// follow the sender's history.
    Witness {
        history: History,
        start: u64,
        last: WireLogId,
    },
    /// Asks for the time since the receiver's last group.
    Elapsed,
    /// Asks how fast the receiver's disk and links are. The answer waits for no disk.
    Latency,
}

impl Request {
    fn payloads(&mut self) -> impl Iterator<Item = &mut WirePayload> {
        let entries =
            if let Self::Append { entries, .. } = self { &mut entries[..] } else { &mut [] };
        entries.iter_mut().map(|(_, payload)| payload)
    }

    /// Returns the frame of the request, and then the content of each group, which is not copied.
    pub(crate) fn into_frames(mut self) -> Vec<Bytes> {
        let contents = self.payloads().filter_map(WirePayload::content);
        let mut frames: Vec<_> = contents.map(std::mem::take).collect();
        frames.insert(0, wire::encode(&self));
        frames
    }

    /// Receives the frames of [`Self::into_frames`].
    pub(crate) async fn receive(receiver: &mut dyn FrameReceiver) -> io::Result<Self> {
        let mut request: Self = decode(&receiver.receive().await?)?;
        let mut bytes = 0;
        for payload in request.payloads() {
            let Some(content) = payload.content() else { continue };
            *content = receiver.receive().await?;
            bytes += payload.content_bytes()?;
            if bytes > FRAME_BYTES_MAX {
                return Err(io::Error::other("the entries of a request exceed the size limit"));
            }
        }
        Ok(request)
    }
}

/// The answer to a [`Request`]. Answers have the order of the requests.
#[derive(Debug, Wire)]
pub(crate) enum Response {
    Appended(Report),
    Conflict,
    HigherVote(WireVote),
    Voted {
        vote: WireVote,
        last: Option<WireLogId>,
        is_granted: bool,
    },
    Transferred {
        is_accepted: bool,
    },
    Ready,
    Installed(WireVote, Report),
    /// `acknowledged` is the last entry that the asker has acknowledged to this replica.
    History {
        history: History,
        acknowledged: Option<WireLogId>,
    },
    Records(RecordsReply),
    Witness {
        is_witness: bool,
    },
    /// See [`storage::replica::ReplicaClocks`].
    Elapsed {
        last_group_ms: i64,
        elapsed_ms: i64,
    },
    Latency(Option<LatencyReport>),
}

impl Response {
    pub(crate) fn unexpected(&self) -> io::Error {
        // Records must not reach a log.
        let kind = std::mem::discriminant(self);
        io::Error::other(format!("the peer has sent an unexpected response: {kind:?}"))
    }
}

pub(crate) fn decode<T: Wire>(frame: &Bytes) -> io::Result<T> {
    wire::decode(frame).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn encode_membership(membership: &Membership) -> Bytes {
    let sets = membership.get_joint_config().iter();
    wire::encode(&WireMembership {
        voters: sets.map(|set| set.iter().copied().collect()).collect(),
        members: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
    })
}

fn decode_membership(bytes: &Bytes) -> io::Result<Membership> {
    let WireMembership { voters, members } = decode(bytes)?;
    let voters = voters.into_iter().map(|set| set.into_iter().collect()).collect();
    Membership::new(voters, BTreeMap::from_iter(members)).map_err(io::Error::other)
}

/// Returns openraft's description of an applied state.
pub(crate) fn snapshot_meta(
    applied: Option<EntryId>,
    membership: Option<(EntryId, Bytes)>,
) -> io::Result<SnapshotMeta> {
    let last_membership = match membership {
        Some((id, bytes)) => StoredMembership::new(Some(log_id(id)), decode_membership(&bytes)?),
        None => StoredMembership::default(),
    };
    Ok(SnapshotMeta { last_log_id: applied.map(log_id), last_membership })
}

pub(crate) fn to_stored(entry: RaftEntry) -> Entry {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Membership(membership) => EntryPayload::Membership(encode_membership(&membership)),
        Payload::Normal(Proposal::Epoch) => EntryPayload::Epoch,
        Payload::Normal(Proposal::Group(group)) => EntryPayload::Group(group),
    };
    Entry { id: entry_id(entry.log_id), payload }
}

pub(crate) fn from_stored(entry: Entry) -> io::Result<RaftEntry> {
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Membership(bytes) => Payload::Membership(decode_membership(&bytes)?),
        EntryPayload::Epoch => Payload::Normal(Proposal::Epoch),
        EntryPayload::Group(group) => Payload::Normal(Proposal::Group(group)),
    };
    Ok(RaftEntry { log_id: log_id(entry.id), payload })
}

pub(crate) fn to_wire(entry: RaftEntry) -> (WireLogId, WirePayload) {
    let id = entry.log_id.into();
    let payload = match to_stored(entry).payload {
        EntryPayload::Blank => WirePayload::Blank,
        EntryPayload::Membership(bytes) => WirePayload::Membership(bytes),
        EntryPayload::Epoch => WirePayload::Epoch,
        EntryPayload::Group(group) => {
            WirePayload::Group(group.epoch, group.sequence, group.content)
        }
    };
    (id, payload)
}

pub(crate) fn from_wire((id, payload): (WireLogId, WirePayload)) -> io::Result<RaftEntry> {
    let payload = match payload {
        WirePayload::Blank => EntryPayload::Blank,
        WirePayload::Membership(bytes) => EntryPayload::Membership(bytes),
        WirePayload::Epoch => EntryPayload::Epoch,
        WirePayload::Group(epoch, sequence, content) => {
            EntryPayload::Group(PlannedGroup { epoch, sequence, content })
        }
        WirePayload::Zstd(epoch, sequence, compressed) => {
            let content = transit::decompress(&compressed).map_err(io::Error::other)?.into();
            EntryPayload::Group(PlannedGroup { epoch, sequence, content })
        }
    };
    from_stored(Entry { id: entry_id(id.into()), payload })
}

/// Decodes arbitrary bytes as each message, for the fuzz target.
pub fn fuzz_frame(frame: &Bytes) {
    let _ = (decode::<Response>(frame), decode_membership(frame), transit::decompress(frame));
    if let Ok(Request::Append { entries, .. }) = decode(frame) {
        entries.into_iter().flat_map(from_wire).map(to_wire).for_each(drop);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::BoxFuture;
    use storage::compression::block::Backoff;
    use storage::compression::transit::{BLOCK_BYTES_MAX, Selection};

    use super::*;

    impl FrameReceiver for std::vec::IntoIter<Bytes> {
        fn receive(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
            Box::pin(async { self.next().ok_or_else(|| io::ErrorKind::UnexpectedEof.into()) })
        }
    }

    #[test]
    fn size_limit_of_a_request_applies_to_its_decompressed_entries() {
        let mut selection = Selection::default();
        selection.add(0..BLOCK_BYTES_MAX, BLOCK_BYTES_MAX);
        let zeros = vec![0; BLOCK_BYTES_MAX];
        let compressed = transit::compress(&zeros, &selection, &mut Backoff::default()).unwrap();
        let entry = (WireLogId(1, 1, 1), WirePayload::Zstd(0, 0, compressed.into()));

        let is_accepted = |count| {
            let request = Request::Append {
                vote: WireVote(1, 1, true),
                previous: None,
                commit: None,
                entries: vec![entry.clone(); count],
                needed_from: 0,
            };
            let mut frames = request.into_frames().into_iter();
            Request::receive(&mut frames).now_or_never().unwrap().is_ok()
        };
        assert!(is_accepted(FRAME_BYTES_MAX / BLOCK_BYTES_MAX));
        assert!(!is_accepted(FRAME_BYTES_MAX / BLOCK_BYTES_MAX + 1));
    }
}
