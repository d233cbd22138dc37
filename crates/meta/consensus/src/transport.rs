//! The connections between replicas, which the caller provides.

use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;

/// The size of the largest frame or request: a commit group of 576 MiB, and the entries before it.
pub const FRAME_BYTES_MAX: usize = 640 << 20;

/// The id of a replica. It is random and belongs to the data directory, so a node that has lost its
/// data cannot vote under its old id.
pub type NodeId = u64;

/// The properties of a replica that the Raft membership stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Member {
    /// The name of the node.
    pub name: String,
    /// The address at which the other nodes reach it, as `host:port`.
    pub address: String,
    /// `true` if the node has the `engine` role. Other voters lead only if none of these can.
    pub is_engine: bool,
    /// The zone of the node, or empty if it has none.
    pub zone: String,
}

/// The kind of traffic on a connection. Each has its own, so that no heartbeat waits behind data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Channel {
    /// Heartbeats, votes and leadership transfers.
    Control,
    /// Log entries.
    Entries,
    /// One snapshot, or the records for a repair.
    Snapshot,
}

/// The sending half of a [`Connection`].
pub trait FrameSender: Send {
    /// Sends frames together. The future is not dropped unless the connection is.
    fn send_all(&mut self, frames: Vec<Bytes>) -> BoxFuture<'_, io::Result<()>>;

    /// Sends one frame.
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.send_all(vec![frame])
    }
}

/// The receiving half of a [`Connection`].
pub trait FrameReceiver: Send {
    /// Returns the next frame, or an error if the connection has ended. The future is not dropped
    /// unless the connection is.
    fn receive(&mut self) -> BoxFuture<'_, io::Result<Bytes>>;
}

/// An ordered, reliable exchange of frames with one replica.
pub struct Connection {
    /// The sending half.
    pub sender: Box<dyn FrameSender>,
    /// The receiving half.
    pub receiver: Box<dyn FrameReceiver>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connection")
    }
}

/// Opens connections to other replicas, which pass them to [`crate::Shard::serve`].
pub trait Transport: Send + Sync {
    /// Connects to a replica. It must fail if the node at the member's address has another id.
    fn connect(
        &self,
        id: NodeId,
        member: &Member,
        channel: Channel,
    ) -> BoxFuture<'static, io::Result<Connection>>;

    /// Returns `true` if the records in the entries for a replica should be compressed.
    fn compresses_for(&self, member: &Member) -> bool;
}
