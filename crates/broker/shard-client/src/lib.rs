//! Shard connections: the protocol through which sessions on any node of a cluster reach the
//! brokers on the leader (ADR 66).
//!
//! ```text
//!  broker node                          leader
//!  session -> Gateway -> Uplink  ====>  Downlink -> Gateway -> SlotDispatcher
//!                                <====  Downlink <- gate <-----'
//! ```
//!
//! Each I/O worker has one [`ShardRouter`], with one [`Gateway`] per shard. A gateway passes the
//! requests of the worker's connections to the brokers of this process while the node leads, and to
//! a shard connection otherwise. On the leader, a remote connection has an ordinary connection id
//! on the worker that owns its shard connection.
//!
//! The crate does no I/O and reads no clock. The caller moves the bytes of each shard connection,
//! and passes the time as an argument.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `router` | The choice of the shard, requests for several shards, and the shard channels between kernels |
//! | `destination`, `placements`, `split` | The kind of shard for a request, the shards of the streams, and splitting and merging |
//! | `gateway` | The choice between the local brokers and a shard connection, and planned handovers |
//! | `resume` | The state with which connections survive the loss of their leader (ADR 88) |
//! | `leader` | The connections that the local brokers serve, and the scheduling of remote requests |
//! | `uplink`, `downlink` | The end of a shard connection on the broker node, and on the leader |
//! | `uploads` | The batches of bucket streams that reach their leader through the object store (ADR 178) |
//! | `peers` | The peer connections between workers that carry direct routes (ADR 95) |
//! | `gate` | Output that waits until a quorum has confirmed the leader |
//! | `messages` | The table through which a message crosses a shard connection once |
//! | `transport` | The byte queues, keep-alives and timeouts of one shard connection |
//! | `compression` | The compression of publishes and deliveries between zones |
//! | `frame`, `framing` | The frames and their layout |
//! | `worker` | The interface to the worker |

mod client;
mod compression;
mod destination;
mod downlink;
mod error;
mod frame;
mod framing;
mod gate;
mod gateway;
mod leader;
mod messages;
mod peers;
mod placements;
mod push_subjects;
mod resume;
mod router;
mod split;
#[cfg(test)]
mod tests;
mod transport;
mod uplink;
mod uploads;
mod worker;

pub use client::{Client, ConnectionDetails};
pub use error::ShardConnectionError;
pub use frame::HandoverStep;
pub use framing::FRAME_BYTES_MAX;
pub use gate::QuorumGate;
pub use gateway::{Gateway, GatewayStats, HandoverAction};
pub use resume::FailoverStats;
pub use router::{PostWakeup, ReplicaWakeup, ShardRouter, ShardRouterStats, copy_subscription};
pub use transport::{ClosedShardConnection, ShardConnectionId};
pub use uploads::store::{UploadCallback, UploadOptions, UploadRoute, UploadStore, WakeWorker};
pub use uploads::{NodeUploads, UploadAccess};
pub use worker::{Activity, Output, WorkerSink};
