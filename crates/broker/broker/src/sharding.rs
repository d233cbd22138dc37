//! The state that connects a tenant's broker to its partitions on other shards (ADRs 91, 92).
//!
//! The handlers that use this state are in `broker/handlers/sharding.rs`.

pub(crate) mod moves;
pub(crate) mod relay;
pub(crate) mod shards;
