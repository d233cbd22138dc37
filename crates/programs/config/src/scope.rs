//! The settings that the nodes of a cluster must share.
//!
//! A key must have the same value on all nodes, unless a rule here says otherwise. A new key is
//! therefore compared without further work.

use std::any::Any;

use super::parse::{Target, all, find};
use super::schema::path;
use super::secret::MASK;
use super::show::plain;
use super::{Config, Key, ProtocolSection, Secret, Table, TableKeys};

/// The endings of the keys for the addresses and the files of one node.
const NODE_SUFFIXES: &[&str] = &[
    "listen",
    "advertised_address",
    "server_reference",
    "_port",
    "_ports",
    "_dir",
    "_file",
    "_files",
    "load_definitions",
];

/// The other keys that belong to one node.
const NODE_KEYS: &[&str] = &[
    // Its place in the cluster. The secrets differ while they are being replaced.
    "cluster.advertise",
    "cluster.client_host",
    "cluster.direct_routes",
    "cluster.other_site",
    "cluster.peers",
    "cluster.previous_secret",
    "cluster.roles",
    "cluster.secret",
    "cluster.zone",
    "cluster.zone_networks",
    // The size of its machine.
    "alarms.min_disk_free",
    "cluster.retained_log_bytes",
    "http.max_connections",
    "limits.max_connections",
    "tier.cache_bytes",
    "tier.disk_cache_bytes",
    "tier.max_disk_percent",
    // Its paths and its credentials.
    "object_store.access_key_id",
    "object_store.secret_access_key",
    "password_file.path",
    "security.encryption_key_command",
    "tls.certificates",
    "tls.keys",
];

/// The sections that describe one process, and those of their keys that clients notice.
const NODE_SECTIONS: &[&str] = &["memory", "node", "storage", "tracing"];
const SHARED_KEYS_OF_NODE_SECTIONS: &[&str] =
    &["node.websocket_origins", "storage.erase_within", "storage.sync_interval"];

/// The endings of the keys for other services, which each data center can reach under its own name.
const CLUSTER_SUFFIXES: &[&str] = &["url", "urls", ".endpoint", ".region", ".hub", ".proxy"];

/// The nodes that must have the same value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Each node can have its own value.
    Node,
    /// All nodes of a cluster. Its standby can have another value.
    Cluster,
    /// All nodes of a cluster and of its standby.
    ClusterAndStandby,
}

impl Scope {
    /// Returns the scope of the key `section.name`, or of the table `[[kind]] name`.
    pub fn of(key: &str) -> Self {
        if key.starts_with("[[connector]] ") {
            return Self::Cluster;
        }
        if is_table(key) {
            return Self::ClusterAndStandby;
        }

        let section = key.split('.').next().unwrap_or_default();
        let ends_with_any = |suffixes: &[&str]| suffixes.iter().any(|it| key.ends_with(it));
        let is_in_node_section =
            NODE_SECTIONS.contains(&section) && !SHARED_KEYS_OF_NODE_SECTIONS.contains(&key);
        if is_in_node_section || ends_with_any(NODE_SUFFIXES) || NODE_KEYS.contains(&key) {
            Self::Node
        } else if section == "cluster" || ends_with_any(CLUSTER_SUFFIXES) {
            Self::Cluster
        } else {
            Self::ClusterAndStandby
        }
    }
}

/// Returns `true` if the key of a [`SharedSetting`] names a table, which a node can lack.
pub fn is_table(key: &str) -> bool {
    key.starts_with("[[")
}

/// A key or a table whose scope is more than one node.
pub struct SharedSetting {
    /// `section.name`, or `[[kind]] name`.
    pub key: String,
    /// The text for the operator. It reveals neither a secret nor the keys of a table.
    pub shown: String,
    /// The bytes that must be equal. They can be a secret.
    pub content: Vec<u8>,
}

model::opaque_debug!(SharedSetting, key);

/// Returns the settings that the nodes must share. Blocks, because it reads the files of secrets.
pub fn shared_settings(config: &Config, sections: &[ProtocolSection]) -> Vec<SharedSetting> {
    let mut settings = Vec::new();
    for (section, name) in all(sections) {
        if Scope::of(&path(section, name)) != Scope::Node
            && let Some(Target::Key(key)) = find(sections, section, name)
        {
            settings.push(of_key(key, config));
        }
    }

    // A `[[listener]]` describes the ports and the certificates of one node.
    settings.extend(config.streams.iter().map(of_table));
    settings.extend(config.pipelines.iter().map(of_table));
    settings.extend(config.connectors.iter().map(of_table));
    settings.extend(config.exports.iter().map(of_table));
    settings.extend(config.imports.iter().map(of_table));
    settings
}

fn of_key(key: &Key<Config>, config: &Config) -> SharedSetting {
    let field: &dyn Any = (key.field)(config, key.name);
    // Equal references to a secret can lead to different secrets, and the other way around.
    let (shown, content) = match field.downcast_ref::<Secret>().map(Secret::read) {
        Some(Ok(Some(secret))) => (MASK.to_owned(), secret),
        Some(Ok(None)) => (String::new(), Vec::new()),
        Some(Err(_)) => ("unreadable".to_owned(), vec![0]),
        None => {
            let value = key.show(config);
            (plain(&value), value.into_bytes())
        }
    };
    SharedSetting { key: key.path(), shown, content }
}

fn of_table<T: TableKeys>(table: &Table<T>) -> SharedSetting {
    let mut lines = Vec::new();
    for key in T::ROWS {
        if !NODE_SUFFIXES.iter().any(|it| key.name.ends_with(it)) {
            lines.push(format!("{} = {}", key.name, key.show(&table.values)));
        }
    }

    SharedSetting {
        key: format!("[[{}]] {}", T::NAME, table.values.name()),
        shown: "declared".to_owned(),
        content: lines.join("\n").into_bytes(),
    }
}

#[cfg(feature = "standard")]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigSources, is_key, load};

    const SECTIONS: &[ProtocolSection] = &[
        ProtocolSection { name: "mqtt", port: 1883, websocket: true, quic: true },
        ProtocolSection { name: "amqp", port: 5672, websocket: false, quic: false },
    ];

    /// Returns the key and the shown value of each shared setting that differs from its default.
    fn changed_by(settings: &[&str]) -> Vec<(String, String)> {
        let shared = |settings: &[&str]| {
            let set = settings.iter().map(|setting| (*setting).to_owned()).collect();
            let sources = ConfigSources { set, ..ConfigSources::default() };
            shared_settings(&load(&sources, SECTIONS).unwrap().config, SECTIONS)
        };
        let pairs = shared(settings).into_iter().zip(shared(&[]));
        let changed = pairs.filter(|(setting, default)| setting.content != default.content);
        changed.map(|(setting, _)| (setting.key, setting.shown)).collect()
    }

    #[test]
    fn rules_name_only_existing_keys() {
        for key in NODE_KEYS.iter().chain(SHARED_KEYS_OF_NODE_SECTIONS) {
            assert!(is_key(SECTIONS, key), "{key}");
        }
    }

    #[test]
    fn names_addresses_paths_and_sizes_of_a_node_are_not_shared() {
        let own = ["node.name=a", "data_dir=/a", "mqtt.listen=10.0.0.1:1", "memory.budget=1GiB"];
        assert_eq!(changed_by(&own), []);
    }

    #[test]
    fn limit_is_shown_with_its_value_and_secret_without() {
        let changed = changed_by(&["limits.max_message_bytes=3MiB", "jwt.secret=env:PATH"]);
        let expected = [("limits.max_message_bytes", "3145728"), ("jwt.secret", MASK)];
        assert_eq!(changed, expected.map(|(key, shown)| (key.to_owned(), shown.to_owned())));
    }

    #[test]
    fn standby_shares_the_limits_but_not_the_addresses_of_services() {
        assert_eq!(Scope::of("limits.max_message_bytes"), Scope::ClusterAndStandby);
        assert_eq!(Scope::of("[[stream]] log_file"), Scope::ClusterAndStandby);
        assert_eq!(Scope::of("tier.url"), Scope::Cluster);
        assert_eq!(Scope::of("cluster.election_timeout"), Scope::Cluster);
    }
}
