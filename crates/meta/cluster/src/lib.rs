//! A node of a cluster: its port, the discovery of the leader, and membership operations (ADR 64).
//!
//! A [`Node`] has its own threads. It connects its replica, if it has one, to those of the other
//! nodes. Twice a second it reports to the leader, which answers with a [`ClusterView`].
//!
//! ```text
//! node          the public handle and its thread
//! listener      accepts connections and answers reports
//! discovery     finds the leader and reports to it
//! reachability  finds the storage nodes that this node cannot connect to
//! membership    the leader adds, promotes and replaces replicas by itself
//! operations    the commands of an operator
//! balancer      the leader plans the data shards (ADR 89); balance makes the decisions
//! replicas      opens, founds, moves and deletes this node's replicas of data shards
//! other_leader  whether a shard works without a damaged replica
//! removal       the replicas that must not join again
//! state         what the tasks of a node share
//! dialer        opens connections
//! peer          a connection on TLS, or on the network of a simulation
//! runtime       tasks, timers and random numbers, from tokio or from a simulation
//! clocks        compares the system clock with those of the other nodes
//! registry      the last report of each node
//! catch_up      the progress of a replica that fetches missing records
//! health        readiness, safe stops and the connectivity of leaders (ADR 117)
//! zones         chooses the number of voters, and spreads them over zones
//! table         the durable list of data shards
//! stream        frames on a TLS connection; socket is below it
//! traffic       counts the bytes for other zones
//! message       the handshake and the control messages
//! level         the feature levels, which define the builds that can run together
//! tls           certificates that are derived from the cluster secret
//! ```
//!
//! The crate does not know the broker. Shard connections and those of the admin API are
//! passed to the handlers of [`Node::set_handler`].

mod balance;
mod balancer;
mod catch_up;
mod clocks;
mod dialer;
mod discovery;
mod disk;
mod health;
mod level;
mod listener;
mod membership;
mod message;
mod metrics;
mod node;
mod numbers;
mod operation;
mod operations;
mod other_leader;
mod peer;
mod raft_threads;
mod reachability;
mod registry;
mod removal;
mod replicas;
mod runtime;
mod shard_storage;
mod shard_view;
mod socket;
mod state;
mod stream;
mod table;
mod tls;
mod traffic;
mod view;
mod zones;

pub use balance::DATA_SHARDS_MAX;
pub use catch_up::CatchUp;
pub use clocks::SystemClocks;
pub use consensus::{Leadership, Timing};
pub use dialer::OtherClusterDialer;
pub use disk::DiskSpace;
pub use health::{QuorumRisk, check_replicas, check_stoppable, critical_zones};
pub use message::Purpose;
pub use message::fuzz_frame;
pub use metrics::NodeMetrics;
pub use node::{Node, NodeOptions, StartError, SystemOptions};
pub use operation::{Operation, OperationError};
pub use other_leader::await_other_leader;
pub use peer::Network;
pub use runtime::Executor;
pub use shard_storage::ShardStorage;
pub use shard_view::{ReplicaReport, ShardLoad, ShardMember, ShardView};
pub use stream::PeerStream;
pub use table::{TABLE as SHARD_TABLE, has_data_shards, list_with_first_shard, used_data_shards};
pub use tls::SECRET_CHARS_MIN;
pub use view::{ClusterState, ClusterView, NodeLoad, NodeView, ReplicaRole, Roles, ServingState};
