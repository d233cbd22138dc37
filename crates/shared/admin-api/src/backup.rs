//! Backups.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Backup {
    /// The id. Later backups sort after earlier ones.
    pub id: String,
    /// The time at which the backup began, in milliseconds since the Unix epoch.
    pub created_ms: Option<i64>,
    /// Size of the files of the data directory, in bytes.
    pub local_bytes: Option<u64>,
    /// Size of the objects of the object tier, in bytes.
    pub object_bytes: Option<u64>,
    /// Bytes that no earlier backup contained.
    pub uploaded_bytes: Option<u64>,
    /// Number of objects of the object tier that the backup lacks, because they were lost.
    pub lost_objects: Option<u64>,
    /// Number of data shards. The sizes include them.
    pub data_shards: Option<u64>,
    /// The reason why the backup cannot be read. The time and the sizes are then `null`.
    pub error: Option<String>,
}

/// The options of a new backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewBackup {
    /// Whether the data that earlier backups contain is uploaded again, which repairs it.
    pub full: bool,
}

/// The state of an operation on a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BackupOperationState {
    /// The operation is in progress.
    Running,
    /// The operation is complete.
    Succeeded,
    /// The operation has failed.
    Failed,
}

/// An operation on a backup, which runs in the background.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupOperation {
    /// `create`, `verify` or `delete`.
    pub kind: String,
    /// The id of the backup.
    pub backup: String,
    /// The time at which the operation began, in milliseconds since the Unix epoch.
    pub started_ms: i64,
    /// The state.
    pub state: BackupOperationState,
    /// The bytes that have been processed.
    pub bytes: u64,
    /// Number of lost objects of the object tier that a new backup lacks.
    pub lost_objects: u64,
    /// The reason of a failure.
    pub error: Option<String>,
}
