//! The state of messages on their way from a publisher to storage and to subscribers.
//!
//! The handlers that use this state are in `broker/handlers/publish.rs`.

pub(crate) mod batch;
pub(crate) mod broadcast;
pub(crate) mod durability;
pub(crate) mod fan_out;
pub(crate) mod order;
pub(crate) mod pending;
pub(crate) mod pending_atomic;
pub(crate) mod pending_records;
pub(crate) mod pending_relay;
pub(crate) mod reorder;
pub(crate) mod run;
pub(crate) mod write;
