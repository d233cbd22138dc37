//! Handles the requests and messages that involve other shards (ADRs 91, 92, 95).

pub(crate) mod catalog_copy;
pub(crate) mod direct_route;
pub(crate) mod messages;
pub(crate) mod moved;
mod moves;
pub(crate) mod relay;
