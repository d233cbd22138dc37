//! The handshake of every connection between nodes, and the messages of control connections.

use consensus::{Channel, NodeId};
use wire::Wire;

use crate::clocks::ClockReading;
use crate::level::Levels;
use crate::operation::{Operation, OperationError};
use crate::table::ShardTable;
use crate::traffic::Traffic;
use crate::view::{ClusterView, NodeView};

pub(crate) type ClusterId = [u8; 16];

/// The use of a connection that this crate passes to a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Wire)]
pub enum Purpose {
    /// A shard connection of a worker. Only the leader of the shard accepts it.
    Link,
    /// Requests to the admin API.
    Admin,
    /// A peer connection for direct routes. The number that follows it is that of a worker instead
    /// of a shard.
    Direct,
    /// The steps of a backup, with the leader of the shard.
    Backup,
    /// A request for the metrics or the settings of the node.
    Metrics,
    /// The requests between a primary cluster and its standby.
    OtherCluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub(crate) enum Service {
    Control,
    /// Raft frames for the replica of this shard with this id.
    Raft(u16, NodeId, Channel),
    /// A connection to the kernel of this shard.
    Handler(Purpose, u16),
}

impl Service {
    pub(crate) fn traffic(self) -> Traffic {
        match self {
            Self::Control | Self::Raft(_, _, Channel::Control) => Traffic::Control,
            Self::Raft(_, _, Channel::Entries) => Traffic::Replication,
            Self::Raft(_, _, Channel::Snapshot) => Traffic::CatchUp,
            Self::Handler(Purpose::Link, _) => Traffic::ShardConnection,
            Self::Handler(Purpose::Direct, _) => Traffic::DirectRoute,
            Self::Handler(Purpose::Admin | Purpose::Metrics, _) => Traffic::Admin,
            Self::Handler(Purpose::Backup, _) => Traffic::Backup,
            Self::Handler(Purpose::OtherCluster, _) => Traffic::Standby,
        }
    }
}

/// The first frame of a connection. The answer is a [`Welcome`].
#[derive(Debug, Wire)]
pub(crate) struct Hello {
    pub(crate) name: String,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) service: Service,
    pub(crate) levels: Levels,
    pub(crate) zone: String,
    /// `true` if the connection joins a primary cluster and its standby, whatever their zones are.
    pub(crate) crosses_sites: bool,
}

/// The node that has accepted a connection.
#[derive(Debug, Wire)]
pub(crate) struct Acceptance {
    pub(crate) name: String,
    pub(crate) levels: Levels,
    pub(crate) clock: Option<ClockReading>,
    pub(crate) zone: String,
}

/// The answer to a [`Hello`]. The error is the reason for a refusal, which every build can read.
pub(crate) type Welcome = Result<Acceptance, String>;

/// A node's description of itself.
#[derive(Clone, Debug, Wire)]
pub(crate) struct Report {
    /// The fields about replication are not set.
    pub(crate) node: NodeView,
    /// `true` if the replica has recorded the cluster's id and has never received an entry.
    pub(crate) wants_to_join: bool,
}

#[derive(Debug, Wire)]
pub(crate) enum ControlRequest {
    /// Is answered with a [`ReportAnswer`].
    Report(Report),
    /// Is answered with an [`OperationResult`].
    Execute(Operation),
    /// Is answered with an [`OperationResult`].
    SetDraining(bool),
    /// Moves the leadership of a data shard. Is answered with an [`OperationResult`].
    Transfer(u16, Option<String>),
    /// Is answered with the name of the leader of shard 0, as an `Option<String>`.
    Leader,
    /// Tests the connection. Is answered with an `Option<ClockReading>`.
    Ping,
}

pub(crate) type OperationResult = Result<(), OperationError>;

#[derive(Debug, Wire)]
pub(crate) struct ReportAnswer {
    /// The report of the node that answers.
    pub(crate) report: Report,
    pub(crate) cluster_id: Option<ClusterId>,
    /// The addresses of the voters, at one of which the leader is.
    pub(crate) voters: Vec<String>,
    /// Present if the node leads and has accepted the report.
    pub(crate) view: Option<ClusterView>,
    /// The reason why the leader has not accepted the report.
    pub(crate) refusal: Option<String>,
    /// The newest list of data shards that the node knows.
    pub(crate) table: ShardTable,
    /// The brokers without storage that report to the node, while there are data shards and it
    /// sends no view. They do not report to each other.
    pub(crate) brokers: Vec<NodeView>,
}

/// Decodes arbitrary bytes as each message, for the fuzz target.
pub fn fuzz_frame(frame: &bytes::Bytes) {
    let _ = (wire::decode::<Hello>(frame), wire::decode::<Welcome>(frame));
    let _ = (wire::decode::<ControlRequest>(frame), wire::decode::<ReportAnswer>(frame));
    let _ = (wire::decode::<OperationResult>(frame), ShardTable::decode(frame));
}
