//! The rows in which an engine notes the last removed records that match a filter (ADR 156).
//!
//! A caller starts a watch by putting its row, and ends it by removing the row. Only the engine
//! changes an existing row, so a second put has no effect. It does so while it applies a trim or a
//! delete, on every replica and in every replay. A watch is therefore as durable as the removal.
//!
//! The engine reads no file for this. A watch sees every record in the WAL, but in data files only
//! the newest record of each subject. [`Engine::last_appended`](crate::Engine::last_appended)
//! accounts for the others.

use crate::engine::{LogId, Offset, Table};

/// The table of the watches. A key is a `u64` that the caller chooses, followed by the stored form
/// of the filter. A value is an encoded [`RemovalWatch`].
pub const TABLE: Table = "removal_watches";

/// The engine's table with one offset for each watched log. The watches have seen all removed
/// records from that offset on.
pub const SEEN_FROM_TABLE: Table = "log_watches";

/// The last removed records of a log that match a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct RemovalWatch {
    /// The id of the log, as [`Engine::shared_log`](crate::Engine::shared_log) returns it.
    pub log: LogId,
    /// The highest offset of a record that a trim has removed.
    pub last_trimmed: Option<Offset>,
    /// The highest offset of a record that a delete has removed. Older records can remain.
    pub last_deleted: Option<Offset>,
}

impl RemovalWatch {
    /// Returns a watch that has seen no removal.
    pub fn new(log: LogId) -> Self {
        Self { log, last_trimmed: None, last_deleted: None }
    }
}

/// Returns `true` if a row of the shared engine belongs to the watches. Such rows can differ between
/// replicas, because each one flushes its WAL at other times.
pub fn is_row_of_watches(table: &str, key: &[u8]) -> bool {
    table == SEEN_FROM_TABLE || crate::namespace::key_in_table(TABLE, table, key).is_some()
}
