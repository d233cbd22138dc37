//! The configuration of the running server.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A key of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigKey {
    /// `section.name`.
    pub key: String,
    /// The value in effect, as a flag or variable takes it; a secret one is `***`.
    pub value: String,
    /// Where it is from: a line of the file, a variable, a flag, or a change over this API; `null` = it
    /// is the default.
    pub source: Option<String>,
    /// Whether it takes effect at once. Only such keys can be changed here.
    pub dynamic: bool,
    /// The value that was loaded meanwhile and counts from the next start on; `null` = the same one.
    pub pending_value: Option<String>,
}

/// What came of loading the configuration again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigReload {
    /// Keys whose new values are in effect.
    pub changed: Vec<String>,
    /// Keys, and streams as `[[stream]] NAME`, whose new values wait for the next start.
    pub requires_restart: Vec<String>,
}

/// Values to set, by key; `null` = as the file has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct ConfigValues(pub BTreeMap<String, Option<String>>);

/// A change of the configuration over this API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfigChange {
    /// Its number, from 1 on.
    pub number: u64,
    /// When, in milliseconds since 1970 (UTC).
    pub time_ms: i64,
    /// The user; empty for a client that did not log in.
    pub user: String,
    /// The values after it; `null` = as the file has it.
    pub values: BTreeMap<String, Option<String>>,
    /// The same before it.
    pub before: BTreeMap<String, Option<String>>,
}

/// Which state is wanted back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfigRollback {
    /// The number of the last change that is to hold; 0 = none.
    pub to: u64,
}
