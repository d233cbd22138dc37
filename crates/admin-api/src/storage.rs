//! Storage engine statistics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The health and statistics of the storage engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Storage {
    /// The engine state: `good`, `full` (disk full) or `poisoned` (read-only after an I/O failure).
    pub health: String,
    /// Total size of the files on disk, in bytes.
    pub disk_bytes: u64,
    /// Bytes queued for writing.
    pub pending_bytes: u64,
    /// Bytes written to the WAL since startup.
    pub written_bytes: u64,
    /// Number of group commits since startup.
    pub commits: u64,
    /// Number of fsync calls since startup.
    pub syncs: u64,
    /// The memory budget in bytes.
    pub memory_budget_bytes: u64,
    /// Accounted memory in bytes, by category.
    pub memory_used_bytes: BTreeMap<String, u64>,
}
