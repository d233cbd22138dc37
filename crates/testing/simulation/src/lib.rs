//! A deterministic simulation of a cluster under faults (ADR 68). No product crate depends on it.
//!
//! Four nodes with up to four shards run the product's sessions, routers, shard connections,
//! kernels, cluster nodes, Raft and journals on a virtual clock, simulated disks and a simulated
//! network. A seed determines the run.
//!
//! ```text
//! scenario   one run: start, faults, healing, and the final checks
//! promotion  one run in which a standby cluster takes over
//! standby_cluster
//!            a standby cluster and its connections
//! faults     the injected faults
//! slow_nodes disks and links that stay slow
//! handovers  planned changes of leaders
//! failovers  one failure or planned stop of a leader at a time
//! transfers  the loss of the leader at each step of a transfer
//! catch_up   the check that all replicas are in sync after the faults
//! damage     flipped bits, and the check of their repair
//! node_changes
//!            nodes that are lost, removed or demoted
//! operator   the commands of an operator
//! clients    clients of the protocols and of mailboxes that record a history
//! node       starts and stops the process of a machine
//! cluster_node
//!            runs the crate `cluster` in a process
//! observer   the members of the shards, and the checks of their changes
//! worker     an I/O worker: sessions and shard connections
//! direct_routes
//!            the peer connections of a worker, and its interruptions
//! sink       the output of a worker, for its sessions and for other workers
//! kernel     opens and closes the kernel of each epoch
//! services   the mailboxes and the edge sync of a kernel
//! tasks      runs the tasks of services and local clients
//! tier       the uploader of a kernel, and the check of the objects
//! staging    the stager of a leader, and its planted faults
//! bucket     an object store that is slow or fails
//! blocking   a second thread for code that blocks for its writes
//! disk       a replica with latency, digests and planted faults
//! disk_space the space that the replicas of a machine share
//! network    ordered connections with delays and partitions
//! link       the bandwidth and the packet loss between two nodes
//! limits     the sizes of the disks and the bandwidths of the machines
//! world      the machines, the history and the counters of a run
//! random     seeded bytes in place of those of the system
//! clock      virtual time, also for `Instant::now`
//! ```
#![cfg(target_os = "linux")]

mod blocking;
mod bucket;
mod catch_up;
mod clients;
mod clock;
mod cluster_node;
mod damage;
mod direct_routes;
mod disk;
mod disk_space;
mod failovers;
mod faults;
mod handovers;
mod kernel;
mod limits;
mod link;
mod network;
mod node;
mod node_changes;
mod observer;
mod operator;
mod promotion;
mod random;
mod scenario;
mod services;
mod sink;
mod slow_nodes;
mod staging;
mod standby_cluster;
mod tasks;
mod tier;
mod transfers;
mod worker;
mod world;

use allocator as _;
pub use scenario::{
    Report, StagedShare, run, run_failovers, run_handovers, run_promotion, run_services,
    run_slow_nodes, run_tight, run_transfers,
};
pub use world::PlantedFault;
