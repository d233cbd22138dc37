//! The standby copy of a cluster, and its promotion (ADR 149).
//!
//! The first node of the standby cluster is the *coordinator*. It runs one round per second:
//!
//! ```text
//!  Mark    the primary names a point: one entry of each shard, such that the shards are consistent
//!  Stage   the standby nodes pull the entries up to that point into files
//!          the coordinator stores the point
//!  Apply   the standby nodes apply the files to their replicas
//! ```
//!
//! No replica is ever ahead of the stored point, so the standby can be promoted in any step.
//!
//! ```text
//! standby_node  a standby node, and the coordinator's rounds and promotion
//! primary       a node of the primary cluster
//! shard_copy    the replica of one shard at the standby
//! frame_file    the files for staged entries and for the state
//! peer          calls to other nodes
//! message       the requests and answers
//! ```
//!
//! The caller provides the network, the clock and the files, so the simulation runs the same code.

mod frame_file;
mod message;
mod peer;
mod primary;
mod shard_copy;
mod standby_node;

pub use consensus::{BoxFuture, Connection, Shard};
pub use message::{ClusterInfo, MovedLogs, Promotion, Status};
pub use peer::{Network, promote, status};
pub use primary::{Primary, PrimaryNode};
pub use standby_node::{Standby, StandbyNode, StandbyOptions};
