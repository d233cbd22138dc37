//! Raft consensus for one replicated shard (ADR 64). This is the only crate that uses openraft.
//!
//! A [`Shard`] replicates the log of a [`storage::replica::Replica`] over a [`Transport`]. While the
//! node leads, it offers a [`Leadership`], whose engine the broker writes to.
//!
//! ```text
//! simulation     shards on a deterministic runtime
//! shard          the public handle
//! housekeeping   purges, disk conditions and interrupted membership changes
//! latency        measures the disks and links of the voters; slowness compares them
//! backend        status and membership changes, for any runtime
//! leadership     epochs, proposals and quorum confirmations
//! network        outgoing calls; server answers them
//! repair         fetches damaged and missing records from other replicas
//! rollback       detects replicas that have forgotten committed entries
//! downtime       the time since the last group, as a majority has measured it
//! client         one pipelined connection
//! log_store      openraft's log on the replica; state_machine applies it
//! local          the replica, and the node's id and vote
//! followers      the reports of the followers, and the treatment of full ones
//! catch_up       the progress of this replica with its missing records
//! round_trips    summarizes the times of commits and probes
//! message        the frames between replicas
//! compression    the compressed groups for followers in other zones
//! history        the applied entries of a replica, for comparisons
//! raft_types     openraft's type configuration
//! ```
//!
//! The crate opens no socket and starts no thread. Its time and randomness come from the runtime.

mod backend;
mod batching;
mod catch_up;
mod client;
mod compression;
mod downtime;
mod error;
mod followers;
mod history;
mod housekeeping;
mod latency;
mod leadership;
mod local;
mod log_store;
mod message;
mod network;
mod raft_types;
mod repair;
mod rollback;
mod round_trips;
mod server;
mod shard;
#[cfg(feature = "simulation")]
pub mod simulation;
mod slowness;
mod state_machine;
mod status;
#[cfg(test)]
mod storage_suite;
mod timing;
mod transport;
mod witness;

pub use error::ShardError;
pub use futures_util::future::BoxFuture;
pub use leadership::Leadership;
pub use local::call;
pub use message::fuzz_frame;
pub use shard::{Shard, ShardOptions};
pub use status::{CatchUpProgress, MemberStatus, ShardStatus};
pub use timing::Timing;
pub use transport::{
    Channel, Connection, FRAME_BYTES_MAX, FrameReceiver, FrameSender, Member, NodeId, Transport,
};
