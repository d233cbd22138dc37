//! The disk space of a node, as the balancer sees it.

use wire::Wire;

/// The largest reserve in bytes.
const RESERVE_MAX: u64 = 2 << 30;

/// The space on the disk of a node's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub struct DiskSpace {
    /// The free space, rounded down.
    pub free_bytes: u64,
    /// With less free space than this, the disk is nearly full.
    pub(crate) reserve_bytes: u64,
}

impl DiskSpace {
    /// Takes the free and the total bytes, and returns `None` if the size is 0. It rounds the free space
    /// down by up to 3%, so that not every write changes the report of the node.
    pub fn new((free, size): (u64, u64)) -> Option<Self> {
        let shift = free.max(1).ilog2().saturating_sub(5);
        (size > 0).then_some(Self {
            free_bytes: free >> shift << shift,
            reserve_bytes: RESERVE_MAX.min(size / 10),
        })
    }

    /// Returns the bytes that balancing may add. They leave twice the reserve, so that what arrives
    /// does not have to leave again soon.
    pub fn room_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve_bytes.saturating_mul(2))
    }
}
