//! A cluster with data shards: the copies of the catalog and of the Meta Service, and placement
//! (ADR 91).

pub mod cluster;
mod meta_copy;
mod moves;
mod placement;
mod relay;
mod transactions;
