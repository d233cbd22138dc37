//! The configs of the brokers, of groups and of client ids, which clients change at run time.
//!
//! ```text
//! keys         the names, types and defaults of all configs
//! command      the commands of sessions, and their replies
//! usage        how much of its byte rates each client id has used
//! coordinator  stores the configs and executes the commands
//! ```

pub(crate) mod command;
pub(crate) mod coordinator;
pub(crate) mod keys;
pub(crate) mod usage;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use broker_api::{CurrentNode, Node};

use self::keys::{GROUP_KEYS, Key, broker_keys};

/// The types of resources that have configs.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;
pub(crate) const BROKER_LOGGER: i8 = 8;
pub(crate) const CLIENT_METRICS: i8 = 16;
pub(crate) const GROUP: i8 = 32;
/// The quotas of a client id, which are not a config resource in Kafka.
pub(crate) const CLIENT: i8 = 100;

/// The origins of a value.
pub(crate) const SOURCE_TOPIC: i8 = 1;
pub(crate) const SOURCE_CLUSTER: i8 = 3;
pub(crate) const SOURCE_STATIC: i8 = 4;
pub(crate) const SOURCE_DEFAULT: i8 = 5;
pub(crate) const SOURCE_GROUP: i8 = 8;

/// The values that are set on one resource, by config name.
pub(crate) type Values = BTreeMap<String, String>;

#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct StoredSettings {
    #[default(Node::default().into())]
    pub(crate) node: CurrentNode,
    /// The values by resource type and name. The brokers share the resource with the empty name.
    pub(crate) resources: BTreeMap<(i8, String), Values>,
}

impl StoredSettings {
    /// Returns the value that is set on the resource itself, without any default.
    pub(crate) fn own(&self, kind: i8, resource: &str, name: &str) -> Option<String> {
        self.resources.get(&(kind, resource.to_owned()))?.get(name).cloned()
    }

    /// Returns the value of a config that is not set on its topic or group, and its source.
    pub(crate) fn inherited(&self, key: &Key) -> (String, i8) {
        match self.own(BROKER, "", key.broker) {
            Some(value) => (value, SOURCE_CLUSTER),
            None => (configured(key, &self.node.get()), SOURCE_DEFAULT),
        }
    }

    /// Returns the value of a group's config, and its source.
    pub(crate) fn of_group(&self, group: &str, key: &Key) -> (String, i8) {
        let own = self.own(GROUP, group, key.name);
        own.map_or_else(|| self.inherited(key), |value| (value, SOURCE_GROUP))
    }
}

/// Returns the value that a config has until a client changes it.
pub(crate) fn configured(key: &Key, node: &Node) -> String {
    let defaults = &node.topic_defaults;
    match key.broker {
        "log.retention.ms" => defaults.retention_ms.map_or("-1".to_owned(), |ms| ms.to_string()),
        "log.message.timestamp.after.max.ms" => "3600000".to_owned(),
        "message.max.bytes" => node.limits.record_limit().bytes.to_string(),
        "group.initial.rebalance.delay.ms" => defaults.initial_rebalance_delay_ms.to_string(),
        "group.min.session.timeout.ms" => defaults.min_session_timeout_ms.to_string(),
        "group.max.session.timeout.ms" => defaults.max_session_timeout_ms.to_string(),
        "group.share.max.size" => node.limits.max_assigned_group_members.to_string(),
        _ => key.default.to_owned(),
    }
}

/// A handle to the current configs of one tenant, which its coordinators share.
#[derive(Clone, Debug, Default)]
pub struct Settings(Arc<RwLock<StoredSettings>>);

impl Settings {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, StoredSettings> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, StoredSettings> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the value of a broker config, or an empty string if the name is unknown.
    pub fn text(&self, name: &str) -> String {
        let key = broker_keys().find(|key| key.broker == name);
        debug_assert!(key.is_some(), "unknown broker config {name}");
        key.map(|key| self.read().inherited(key).0).unwrap_or_default()
    }

    /// Returns the value of a numeric broker config, or 0 if the name is unknown.
    pub fn number(&self, name: &str) -> i64 {
        self.text(name).parse().unwrap_or_default()
    }

    /// Returns the value of a broker config in milliseconds.
    pub fn duration(&self, name: &str) -> Duration {
        Duration::from_millis(self.number(name).unsigned_abs())
    }

    /// Returns the value of a group's config, or an empty string if the name is unknown.
    pub fn group_text(&self, group: &str, name: &str) -> String {
        let key = GROUP_KEYS.iter().find(|key| key.name == name);
        debug_assert!(key.is_some(), "unknown group config {name}");
        key.map(|key| self.read().of_group(group, key).0).unwrap_or_default()
    }

    /// Returns the value of a numeric config of a group.
    pub fn group_number(&self, group: &str, name: &str) -> i64 {
        self.group_text(group, name).parse().unwrap_or_default()
    }

    /// Returns the value of a group's config in milliseconds.
    pub fn group_duration(&self, group: &str, name: &str) -> Duration {
        Duration::from_millis(self.group_number(group, name).unsigned_abs())
    }
}
