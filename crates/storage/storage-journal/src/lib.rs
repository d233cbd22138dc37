//! The disk-based storage engine: a shared write-ahead log (WAL), immutable data files and
//! checkpoints.
//!
//! The modules form layers, listed here from top to bottom:
//!
//! ```text
//!  offline_repair  verifies a data directory and repairs all of its damage
//!  replica         the `Replica` implementation: the WAL as a Raft log, and snapshots
//!  parts           the encodings, clock and reader threads, for other engines
//!  inspect         offline listing, verification and reading of a data directory
//!  engine          the `Engine` implementation and its threads
//!  open            loads the checkpoint and replays the WAL
//!  leader          plans and proposes the commit groups of one epoch
//!  raft_log        the entries of a replica: their content, application, replay and index
//!  repair          rebuilds a directory whose WAL, checkpoint or manifest is damaged
//!  uploader        copies data files to the object tier, and deletes its objects
//!  writer          the write queue and the group-commit thread
//!  maintenance     flushes segments, merges data files, writes checkpoints and scans for damage
//!  file_set        a consistent, pinned set of files for backups
//!  read_state      the index, segments and tail cache that readers share with the writer
//!  manifest        the list of valid data files and state tables
//!  catch_up        the requests and the progress of a replica that fetches missing records
//!  patch           the records that a replica fetches to replace damaged ones
//!  quarantine      the durable list of damage, and the damaged files
//!  clock           the engine clock, and the checks of the system clock
//!  wal             segments, recovery and the pool of free segments
//!  files           data files and state tables
//!  format          encoding of groups, frames, entries and rows
//!  reader_pool     the threads that read for callers that must not block
//!  io_budget       slows down background I/O while it delays commits
//!  fs              the file system interface and a simulated disk
//!  tier            the settings, the cache and the status of the object tier
//!  objects         the object store interface and a simulated store
//! ```
//!
//! All disk access goes through [`vfs::Vfs`], so the whole engine can run on the simulated disk in
//! [`sim`]. `docs/internals/storage.md` describes the design and its invariants.

mod catch_up;
mod clock;
mod engine;
mod file_set;
pub mod files;
pub mod format;
mod fs;
pub mod inspect;
mod io_budget;
mod leader;
mod maintenance;
pub mod manifest;
mod metrics;
pub mod objects;
mod offline_repair;
mod open;
mod options;
pub mod parts;
mod patch;
mod quarantine;
mod raft_log;
pub mod random;
mod read_state;
mod reader_pool;
mod repair;
mod replica;
mod stager;
mod stats;
mod status;
mod thread_times;
pub mod tier;
mod uploader;
pub mod wal;
mod write_throttle;
mod writer;

pub use engine::JournalEngine;
pub use file_set::{FileSet, PinnedFile, PinnedReader};
pub use fs::{sim, vfs};
pub use leader::WritePause;
pub use metrics::{MetricsSnapshot, QueueStats};
pub use offline_repair::repair;
pub use open::{LoadError, OpenError};
pub use options::{OnDamage, Options};
pub use raft_log::fuzz_entry;
pub use repair::{RepairError, restore_image};
pub use replica::{
    JournalReplica, detach, detach_without_downtime, fuzz_transfer, is_journal_file, is_standalone,
    set_aside,
};
pub use uploader::{
    ImageStore, RecoveryImage, UploadError, Uploader, UploaderHandle, check_namespace, hold_origin,
    inherit_objects, take_over_objects,
};
