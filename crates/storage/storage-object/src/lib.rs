//! Object stores for the journal's object tier, and backups to them (ADR 69, 70).
//!
//! ```text
//!  backup      incremental backups of a data directory, their verification and their restore
//!  store       S3, GCS, Azure and directories, through the `object_store` crate
//!  disk_cache  the downloaded blocks on the disk of a node
//!  limits      the limits on the responses and listings of a store
//!  counters    the requests and bytes that a provider charges for
//!  envelope    the checksums or the authenticated encryption of each block of an object
//! ```

pub mod backup;
mod counters;
mod disk_cache;
mod envelope;
mod limits;
mod store;

pub use counters::{RequestCounters, RequestKind};
pub use disk_cache::{DISK_CACHE_DIRECTORY, DiskCache, DiskCacheOptions};
pub use envelope::Keys;
pub use store::{RemoteStore, StoreOptions, describe, open_plain};
