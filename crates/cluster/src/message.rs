//! The handshake of every connection between nodes, and the messages of control connections.

use consensus::NodeId;
use wire::Wire;

use crate::operation::{Operation, OperationError};
use crate::view::{ClusterView, NodeView};

/// The level of the protocol between nodes that this version supports. A new kind of entry or
/// request raises it, and may be used only when [`ClusterView::level`] has reached it.
pub(crate) const LEVEL: u32 = 1;

pub(crate) type ClusterId = [u8; 16];

/// The use of a connection that this crate passes to a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Wire)]
pub enum Purpose {
    /// A link of a broker node. Only the leader accepts it.
    Link,
    /// Requests to the admin API.
    Admin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub(crate) enum Service {
    Control,
    /// Raft frames for the replica with this id.
    Raft(NodeId),
    Handler(Purpose),
}

/// The first frame of a connection. The answer is the name of the node, or the reason for a refusal.
#[derive(Debug, Wire)]
pub(crate) struct Hello {
    pub(crate) name: String,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) service: Service,
}

pub(crate) type Welcome = Result<String, String>;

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
}
