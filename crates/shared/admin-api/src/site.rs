//! The sites of edge synchronization.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A server that uploads to a hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Site {
    /// The name of the site.
    pub name: String,
    /// `true` if the site is this server, and `false` if this server is its hub.
    pub local: bool,
    /// The state of the connection between the site and the hub.
    pub state: SiteState,
    /// The number of records that are not uploaded. A hub shows the site's last report.
    pub backlog_records: u64,
    /// The timestamp of the oldest of them, in milliseconds since the Unix epoch.
    pub oldest_unsent_ms: Option<i64>,
    /// The number of uploaded records. The count of the hub is exact.
    pub uploaded_records: u64,
    /// The number of records that were certainly meant for the other server and have not reached it.
    pub dropped_records: u64,
    /// A number that grows by at least one for any other possible loss.
    pub gaps: u64,
    /// The last eight ranges of records that were removed from the buffer, oldest first.
    pub dropped: Vec<DroppedRange>,
    /// The number of installations that have uploaded under this name.
    pub installations: u64,
    /// The time of the last contact, in milliseconds since the Unix epoch.
    pub last_seen_ms: Option<i64>,
    /// The reason why the synchronization has stopped, other than a missing connection.
    pub error: Option<String>,
}

/// The state of the connection between a site and its hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// The site is connected and uploads.
    Online,
    /// The site is connected, but its schedule allows no uploads now.
    Paused,
    /// The site is not connected.
    Offline,
}

/// Consecutive offsets of a site's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DroppedRange {
    /// The first offset.
    pub first: u64,
    /// The last offset.
    pub last: u64,
}
