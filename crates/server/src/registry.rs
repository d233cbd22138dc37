//! The protocols, services and storage engines that this build includes.

#[cfg(feature = "mq9")]
mod agents;
pub mod engines;
#[cfg(feature = "leafnode")]
pub mod links;
#[cfg(feature = "object-storage")]
pub mod object_storage;
pub mod protocols;
#[cfg(feature = "replication")]
pub mod replication;
pub mod services;
