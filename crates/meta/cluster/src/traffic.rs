//! Counts the bytes that a node sends to other zones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The purpose of a connection to another zone, as the metrics name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Raft entries and their acknowledgements.
    Replication,
    /// Snapshots, and the records for a replica that lacks them.
    CatchUp,
    /// Shard connections, which also carry the shard channels.
    ShardConnection,
    DirectRoute,
    Standby,
    Backup,
    /// Requests to the admin API, and the collection of metrics.
    Admin,
    /// Heartbeats, votes, reports and pings.
    Control,
}

/// The labels, in the order of the variants of [`Traffic`].
const LABELS: [&str; 8] = [
    "replication",
    "catch_up",
    "shard_connection",
    "direct_route",
    "standby",
    "backup",
    "admin",
    "control",
];

/// The bytes that the sockets of each purpose have accepted, including those of TLS.
#[derive(Debug, Default)]
pub(crate) struct CrossZoneBytes([Arc<AtomicU64>; LABELS.len()]);

impl CrossZoneBytes {
    pub(crate) fn counter(&self, traffic: Traffic) -> Arc<AtomicU64> {
        self.0[traffic as usize].clone()
    }

    /// Returns the label and the bytes of each purpose.
    pub(crate) fn read(&self) -> Vec<(&'static str, u64)> {
        let counts = self.0.iter().map(|count| count.load(Ordering::Relaxed));
        LABELS.into_iter().zip(counts).collect()
    }
}
