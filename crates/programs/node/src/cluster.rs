//! The parts of a cluster node that depend on neither HTTP nor a kernel (ADR 67).
//!
//! ```text
//!  backup    backs up all shards at one point in time
//!  shard_connections
//!            connects the I/O workers to the leaders
//!  load      measures the load that the node reports
//!  messages  the messages on an admin connection to the leader
//!  problems  finds the problems of nodes, shards and replicas
//!  settings  finds the settings that differ between nodes
//!  shards    the shard connections and the open kernels of each shard
//!  disaster_recovery
//!            serves a standby cluster, or runs a node of one
//!  uploads   lets the I/O workers upload the batches of bucket streams
//!  view      converts the view of the cluster for sessions and for the admin API
//! ```

pub mod backup;
pub mod disaster_recovery;
pub mod load;
pub mod messages;
pub mod problems;
pub mod settings;
pub mod shard_connections;
pub mod shards;
pub mod uploads;
pub mod view;
