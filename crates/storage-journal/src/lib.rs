//! The disk-based storage engine: a shared write-ahead log (WAL), immutable data files and
//! checkpoints.
//!
//! The modules form layers, listed here from top to bottom:
//!
//! ```text
//!  inspect         offline listing, verification and reading of a data directory
//!  engine          the `Engine` implementation and its threads
//!  open            loads the checkpoint and replays the WAL
//!  writer          the write queue and the group-commit thread
//!  maintenance     flushes segments to data files, merges them and writes checkpoints
//!  read_state      the index, segments and tail cache that readers share with the writer
//!  manifest        the list of valid data files and state tables
//!  wal             segments, recovery and the pool of free segments
//!  files           data files and state tables
//!  format          encoding of groups, frames, entries and rows
//!  fs              the file system interface and a simulated disk
//! ```
//!
//! All disk access goes through [`vfs::Vfs`], so the whole engine can run on the simulated disk in
//! [`sim`]. `docs/internals/storage.md` describes the design and its invariants.

mod assay;
mod checkpoint;
mod debt;
mod entry;
mod feed;
mod fields;
mod figures;
mod flight;
mod flush;
pub mod frame;
mod framing;
pub mod group;
pub mod inspect;
pub mod journal;
mod keeper;
mod lane;
mod maintenance;
pub mod manifest;
mod merge;
mod meters;
mod open;
mod options;
mod pace;
mod pool;
mod pressure;
pub mod random;
pub mod recovery;
mod replay;
mod reserve;
pub mod rest;
mod rows;
pub mod segment;
pub mod sim;
mod syncer;
mod throttle;
mod units;
pub mod vfs;
mod view;
pub mod wal;
mod warm;

pub use journal::JournalEngine;
pub use meters::{HistogramSummary, MetricsSnapshot, QueueStats};
pub use open::{LoadError, OpenError};
pub use options::Options;
