//! The standby copy of a cluster, and its promotion (ADR 149).
//!
//! Each node of the standby cluster copies all shards by itself, in one round per second:
//!
//! ```text
//!  mark    the primary names a point: one entry of each shard, such that the shards are consistent
//!  stage   the node pulls the entries up to that point into files, and then stores the point
//!  apply   the node applies the files to its replicas
//! ```
//!
//! No replica is ever ahead of the stored point, so a node can be promoted in any step.
//!
//! ```text
//! commands      the status and the promotion of the whole standby cluster
//! standby_node  the rounds of a standby node, and its part in a promotion
//! primary       a node of the primary cluster
//! reports       the primary's knowledge of the standby nodes
//! copies        the replicas of all shards on a standby node
//! shard_copy    one of these replicas
//! transfer      the download of a snapshot, and of the records that a replica lacks
//! send_slots    the bound on what a node of the primary sends for these downloads
//! options       the parts that the caller provides to a standby node
//! frame_file    the files for staged entries and for the state
//! peer          calls to other nodes
//! message       the requests and answers
//! ```
//!
//! The caller provides the network, the clock and the files, so the simulation runs the same code.

mod commands;
mod copies;
mod frame_file;
mod message;
mod options;
mod peer;
mod primary;
mod reports;
mod send_slots;
mod shard_copy;
mod standby_node;
mod transfer;

pub use commands::{Inspection, State, Status, inspect, promote, status};
pub use consensus::{BoxFuture, Connection, Shard};
pub use message::{ClusterInfo, MovedLogs, NodeStatus, Promotion};
pub use options::{StandbyNode, StandbyOptions};
pub use peer::Network;
pub use primary::{Primary, PrimaryNode};
pub use standby_node::Standby;
