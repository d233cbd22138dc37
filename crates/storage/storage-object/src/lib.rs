//! Object stores for the journal's object tier, and backups to them (ADR 69, 70).
//!
//! ```text
//!  backup    incremental backups of a data directory, their verification and their restore
//!  store     S3, GCS, Azure and directories, through the `object_store` crate
//!  limits    the limits on the responses and listings of a store
//!  envelope  the checksums or the authenticated encryption of each block of an object
//! ```

pub mod backup;
mod envelope;
mod limits;
mod store;

pub use envelope::Keys;
pub use store::{RemoteStore, RequestCounters, StoreOptions, describe, open_plain};
