//! The storage engine interface, and the code that all engines share.
//!
//! An engine stores logs, tables, cursors and queue references. It knows nothing about protocols
//! or subscriptions. `docs/internals/storage.md` describes the design.
//!
//! ```text
//! engine   the Engine trait: atomic writes, reads and searches
//! blocking whether the current thread may wait for the disk
//! epochs   the starts of the engine in which the records of a log were written
//! ranges   sets of offsets as lists of ranges
//! sizes    the sizes that byte limits count; measure reads those of existing records
//! staging  the places and the routes of the payloads of bucket streams
//! format   record batch v2 (batch), its codecs (compression) and the encoding of records (record)
//! state    the index, write planner and query code that engines share
//! memory   the in-memory engine
//! tenant   a tenant's namespace within a shared engine
//! replica  the contract between an engine and the consensus that replicates it
//! suite    the conformance suite that every engine must pass
//! ```
//!
//! This crate performs no file I/O. The disk engine is the `storage-journal` crate.

mod blocking;
mod conditions;
pub mod delegate;
mod downloads;
pub mod engine;
mod epochs;
mod extent;
mod format;
mod log_part;
mod measure;
pub mod memory;
mod namespace;
mod quiet_streams;
pub mod ranges;
mod read_memory;
mod record_memory;
pub mod removal_watch;
mod removals;
mod renamed;
mod repair_losses;
pub mod replica;
pub mod sizes;
mod staging;
pub mod state;
mod statistics;
#[cfg(any(test, feature = "suite"))]
pub mod suite;
mod tenant;
mod transaction;
mod unknown_gaps;

pub use blocking::{
    NonBlocking, allow_blocking, begin_remote_wait, limit_remote_wait, may_block, on_remote_wait,
    spend_remote_wait,
};
pub use conditions::{AppendRules, CONDITION_SUBJECTS_MAX, FailedCondition, Superseded};
pub use downloads::{DownloadGuard, Downloads};
pub use engine::*;
pub use extent::TierBounds;
pub use format::{batch, compression, record};
pub use log_part::{EvictedRecords, LogPart, PartRequest};
pub use measure::measure;
pub use namespace::{
    BOOKMARKS_TABLE, ROWS as TENANT_ROWS_TABLE, bookmarks_of_log, row_in_tenant, tenant_of_log,
};
pub use quiet_streams::{QuietStreams, StreamKey};
pub use read_memory::{
    LARGE_BATCH_BYTES, ReadAccount, ReadCharge, ReadMemory, ReadScope, ReadSource, ReaderThread,
    Reservation, ReserveError, reserve,
};
pub use removals::{RemovalCounters, RemovalCounts, RemovalReason};
pub use renamed::{LogAliases, RenamingEngine};
pub use staging::{
    DownloadCallback, DownloadedObject, ObjectLease, OutageBackoff, PayloadRoute, RoutedBytes,
    StagedBatch, StagedRecords, WAITING_BACKLOG_BYTES_MAX,
};
pub use tenant::TenantEngine;
pub use transaction::{BatchKind, Isolation, ProducerStatus};
