//! The sites of edge synchronization.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A server that uploads to a hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
    /// The number of records that were certainly meant for the other server and have not reached it,
    /// in both directions.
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
    /// The version of the site's server.
    pub version: Option<String>,
    /// The records that go to the hub.
    pub upload: SiteDirection,
    /// The records that go to the site.
    pub download: SiteDirection,
    /// The settings from the hub, if the site is in a group or still has those of one.
    pub settings: Option<SiteSettingsStatus>,
}

/// The uploads or the downloads of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SiteDirection {
    /// The number of records that wait for their transfer. Only the hub knows that of the downloads.
    pub lag: Option<u64>,
    /// The number of records that were certainly missed.
    pub dropped_records: u64,
    /// A number that grows by at least one for any other possible loss.
    pub gaps: u64,
    /// The reason why the transfer has stopped.
    pub error: Option<String>,
}

/// The settings that a site has from its hub.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SiteSettingsStatus {
    /// The group of the site. Only the hub knows it.
    pub group: Option<String>,
    /// Whether the site has the current settings of its group.
    pub state: SettingsState,
    /// The version that the site runs, or 0 if only its own file applies.
    pub version: u64,
    /// The reason why the site has rejected the current settings.
    pub error: Option<String>,
}

/// The answer of a site to the current settings of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SettingsState {
    /// The site runs them.
    Applied,
    /// The site has not answered yet.
    Pending,
    /// The site has kept its previous settings.
    Rejected,
}

/// The filters of the list of sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct SiteFilter {
    /// Return only sites in this state.
    pub state: Option<SiteState>,
    /// Return only sites whose settings are in this state.
    pub settings: Option<SettingsState>,
}

/// The settings that a hub has for some sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SiteGroup {
    /// The name of the group.
    pub name: String,
    /// The names of its sites, in which `*` matches any characters.
    pub sites: Vec<String>,
    /// The settings in TOML.
    pub settings: String,
    /// Their version. All groups share one sequence of versions.
    pub version: u64,
}

/// The request that creates or changes a group of sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PutSiteGroup {
    /// The names of the sites, in which `*` matches any characters. Without any, a group keeps its sites,
    /// and a new group has the site of its own name.
    #[serde(default)]
    pub sites: Vec<String>,
    /// The keys `up`, `urgent`, `down` and `bandwidth` of `[sync]`, and `[[pipeline]]` tables, in TOML.
    pub settings: String,
}

/// The state of the connection between a site and its hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// The site is connected and uploads.
    Online,
    /// The site is connected, but its schedule allows no uploads now.
    Paused,
    /// The site is connected, but records have waited for more than five minutes.
    Behind,
    /// The site is connected, but has an error.
    Failing,
    /// The site is not connected.
    #[default]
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
