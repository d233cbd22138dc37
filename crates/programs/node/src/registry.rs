//! The protocols, services and storage engines that this build includes.
//!
//! These modules have no statics, so that one process can run several servers. State belongs to a
//! [`ServerState`], or to the [`services::RunningServices`] of a kernel.

#[cfg(feature = "standard")]
mod agents;
#[cfg(feature = "standard")]
pub mod allow_list;
#[cfg(feature = "standard")]
mod checksum;
#[cfg(feature = "standard")]
pub mod conversion;
pub mod engines;
pub mod leaf_links;
mod managed_site;
#[cfg(feature = "standard")]
pub mod object_storage;
pub mod protocols;
pub mod replication;
pub mod rules;
pub mod secrets;
pub mod services;
#[cfg(feature = "standard")]
pub mod shard_directories;
#[cfg(feature = "standard")]
pub mod shared_listener;
mod state;

pub use state::{ServerState, ServerStateError};

/// Returns the streams that can be bucket streams. In a test build with an object tier, the
/// environment variable `ROBUST_TEST_BUCKET_STREAMS` makes all streams such.
pub(crate) fn bucket_support(config: &config::Config) -> broker_api::BucketSupport {
    if !config.has_tier() {
        broker_api::BucketSupport::Unavailable
    } else if cfg!(debug_assertions) && std::env::var_os("ROBUST_TEST_BUCKET_STREAMS").is_some() {
        broker_api::BucketSupport::Forced
    } else {
        broker_api::BucketSupport::Optional
    }
}

/// Returns a tenant's coordinators that belong to no protocol.
pub fn coordinators() -> Vec<Box<dyn broker_api::Coordinator>> {
    vec![
        #[cfg(feature = "standard")]
        Box::new(schema_registry::RegistryCoordinator::default()),
    ]
}
