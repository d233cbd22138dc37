//! The types with which openraft is instantiated, once for each runtime.

use std::cmp::Ordering;
use std::fmt;

use openraft::RaftTypeConfig;
use openraft::vote::RaftTerm;
use storage::replica::{EntryId, PlannedGroup};

use crate::transport::{Member, NodeId};

/// The content of an entry that this crate proposes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Proposal {
    Epoch,
    Group(PlannedGroup),
}

/// Omits the content, which must not reach a log.
impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Epoch => f.write_str("epoch"),
            Self::Group(group) => write!(f, "group {}.{}", group.epoch, group.sequence),
        }
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A Raft term. Only its number is compared, stored and sent.
///
/// Raft identifies an entry by its leader's term. A quorum that starts on older copies of its
/// directories would elect a leader for the same term again, whose other entries no replica could
/// tell from the earlier ones. The first election after a start therefore skips some terms (ADR 116).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Term {
    pub(crate) number: u64,
    /// The number of terms that an election from this one leaves out.
    pub(crate) skipped: u16,
}

impl From<u64> for Term {
    fn from(number: u64) -> Self {
        Self { number, skipped: 0 }
    }
}

impl PartialEq for Term {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Term {}

impl PartialOrd for Term {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Term {
    fn cmp(&self, other: &Self) -> Ordering {
        self.number.cmp(&other.number)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number.fmt(f)
    }
}

impl RaftTerm for Term {
    fn next(&self) -> Self {
        (self.number + 1 + u64::from(self.skipped)).into()
    }

    fn as_u64(&self) -> Option<u64> {
        Some(self.number)
    }
}

pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<Term, NodeId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Payload = openraft::EntryPayload<Proposal, Membership>;
pub(crate) type RaftEntry = openraft::Entry<LeaderId, Payload>;
pub(crate) type Membership = openraft::Membership<NodeId, Member>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

/// A configuration of openraft in which only the runtime varies.
pub(crate) trait Runtime:
    RaftTypeConfig<
        D = Proposal,
        R = (),
        NodeId = NodeId,
        Node = Member,
        Term = Term,
        LeaderId = LeaderId,
        Vote = Vote,
        Membership = Membership,
        MembershipEdit = openraft::ChangeMembers<NodeId, Member>,
        Payload = Payload,
        Entry = RaftEntry,
    >
{
}

openraft::declare_raft_types!(pub(crate) Tokio: D = Proposal, R = (), Node = Member, Term = Term);

impl Runtime for Tokio {}

pub(crate) fn log_id(id: EntryId) -> LogId {
    LogId::new(LeaderId { term: id.term.into(), node_id: id.leader }, id.index)
}

pub(crate) fn entry_id(id: LogId) -> EntryId {
    EntryId { term: id.leader_id.term.number, leader: id.leader_id.node_id, index: id.index }
}
