//! The reasons why a broker accepts no publishes.

/// The reason why publishing is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockedReason {
    /// The disk has no room for further writes.
    DiskFull,
    /// Storage is read-only after a failed write, or because the node has stopped leading.
    StorageFailed,
    /// The node or the tenant has used up most of its memory.
    LowMemory,
    /// The tenant stores as much as it may.
    OverQuota,
}

impl BlockedReason {
    /// Returns the reason as it is shown to the operator.
    pub fn text(self) -> &'static str {
        match self {
            Self::DiskFull => "the disk of the data directory is full",
            Self::StorageFailed => "a write or fsync in the data directory failed",
            Self::LowMemory => "memory usage is over 90 % of the budget or of the quota",
            Self::OverQuota => "the tenant has reached its storage quota or its share of the disk",
        }
    }
}
