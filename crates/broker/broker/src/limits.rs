//! Admission control: disk and memory capacity, ownership quotas and the connect rate.

pub(crate) mod blocked;
pub(crate) mod commit_charge;
pub(crate) mod connect_rate;
pub(crate) mod memory;
pub(crate) mod owners;
pub(crate) mod resources;
pub(crate) mod shares;

/// Events that follow a change in the available capacity.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LimitEvent {
    /// Publishing was blocked or has resumed: the worker must notify its clients.
    PublishingBlocked,
    /// A write failed because the disk is full or the engine is poisoned.
    CheckStorageHealth,
    /// Capacity is available again for blocked publishes.
    RetryBlocked,
}
