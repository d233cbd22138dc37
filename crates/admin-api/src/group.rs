//! Consumer groups: where they stand in streams, and how far that is from the end.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Group {
    /// The name.
    pub name: String,
    /// What it is doing, as its protocol calls it.
    pub state: String,
    /// How many consume.
    pub members: u32,
    /// Records behind its positions, over all partitions.
    pub lag: u64,
    /// Where it stands; only where one group is asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offsets: Vec<GroupOffset>,
}

/// Where a group stands in a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupOffset {
    /// The stream.
    pub stream: String,
    /// The partition.
    pub partition: u32,
    /// The offset of the next record for the group.
    pub offset: u64,
    /// The offset that the next record of the partition gets; `null` if it is gone.
    pub end_offset: Option<u64>,
    /// Records between the two.
    pub lag: u64,
}

/// Where to move a group that nobody consumes with at the moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResetOffsets {
    /// To what.
    pub to: OffsetSpec,
    /// Only in this stream.
    #[serde(default)]
    pub stream: Option<String>,
    /// Only in this partition.
    #[serde(default)]
    pub partition: Option<u32>,
    /// Only say what would change.
    #[serde(default)]
    pub dry_run: bool,
}

/// A place in each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OffsetSpec {
    /// The first record.
    Earliest,
    /// Behind the last one.
    Latest,
    /// This offset, or the nearest that there is.
    Offset(u64),
    /// The first record from this time on, in milliseconds since 1970.
    Time(i64),
    /// So many records forth, or back if it is negative.
    By(i64),
}

/// What a rewind changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResetOffsetsResult {
    /// Whether it was done.
    pub done: bool,
    /// Each position.
    pub items: Vec<OffsetChange>,
}

/// A position that changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OffsetChange {
    /// The stream.
    pub stream: String,
    /// The partition.
    pub partition: u32,
    /// Where the group stood.
    pub from: u64,
    /// Where it stands afterwards.
    pub to: u64,
}
