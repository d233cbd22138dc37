//! The timeouts of a shard.

use std::time::Duration;

/// The timeouts of a shard. All nodes should use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between heartbeats. It must exceed the round-trip time between the nodes.
    pub heartbeat: Duration,
    /// The shortest random delay of an election. The longest is twice this value.
    pub election_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self { heartbeat: Duration::from_millis(250), election_timeout: Duration::from_millis(500) }
    }
}

impl Timing {
    /// Returns the pause before a failed call is repeated, or an awaited condition is checked again.
    pub fn retry(&self) -> Duration {
        self.heartbeat.min(Duration::from_millis(100))
    }

    /// Returns the time within which every running follower answers a new heartbeat.
    pub fn heartbeat_round(&self) -> Duration {
        self.heartbeat + self.retry() * 2
    }

    /// Returns the time without a quorum after which a leader is stalled. Followers refuse to
    /// vote for the same time after they have heard from a leader.
    pub fn lease(&self) -> Duration {
        self.election_timeout * 2
    }

    /// Returns the time for which a stalled leader keeps its epoch.
    pub(crate) fn grace(&self) -> Duration {
        self.lease() * 3
    }

    /// Returns the time after which a silent peer or a disk without progress counts as failed.
    pub(crate) fn stall(&self) -> Duration {
        self.lease() * 2
    }
}
