//! `[cluster]`: the settings of a cluster node (ADR 67).

use std::net::SocketAddr;

use crate::schema::section;
use crate::{
    ByteSize, Config, ConfigDuration, ConfigError, EngineKind, LoadedConfig, Networks, NodeConfig,
    OptionalLimit, Secret,
};

/// The roles that a node can have.
const ROLES: [&str; 3] = ["broker", "meta", "engine"];
/// Minimum length of a secret in bytes.
const SECRET_BYTES_MIN: usize = 32;

/// Maximum length of the name of a zone in bytes.
const ZONE_BYTES_MAX: usize = 255;
/// Maximum number of the networks of a zone. Every report of a node repeats them.
const ZONE_NETWORKS_MAX: usize = 64;
/// Maximum number of data shards, as in the crate `cluster`.
const DATA_SHARDS_MAX: u64 = 64;

section! {
    /// `[cluster]`.
    pub struct ClusterConfig in "cluster" at Config.cluster {
        /// Address of the port for the other nodes, such as `10.0.0.1:7400`. Setting it makes the
        /// server a cluster node. An empty value runs a single node.
        pub listen: String = String::new(),
        /// The name under which NATS clients know the cluster. Give every node the same name. The
        /// default is the id of the cluster.
        pub name: String = String::new(),
        /// The `host:port` under which the other nodes reach this one. The default is `listen`.
        pub advertise: String = String::new(),
        /// The `host:port` of nodes through which this one finds the leader. List the `meta` nodes.
        /// The list can include this node.
        pub peers: Vec<String> = Vec::new(),
        /// The `host:port` of every node with storage at the other site: the standby for a primary
        /// site, and the primary for a standby site. Both sites need the same secret.
        pub other_site: Vec<String> = Vec::new(),
        /// Any of `broker` (serves clients), `meta` (votes, and stores the metadata) and `engine`
        /// (stores the messages and the metadata). A node with only `broker` needs no disk.
        pub roles: Vec<String> = ROLES.map(str::to_owned).into(),
        /// The zone of this node, such as an availability zone or a rack. With three or more zones,
        /// every shard survives the loss of one. Kafka clients get it as the rack of the broker.
        pub zone: String = String::new(),
        /// The networks of the clients in this node's zone. Kafka clients in them send the batches
        /// of bucket streams to a node of that zone, which uploads them.
        pub zone_networks: Networks = Networks::default(),
        /// Whether messages are compressed on their way to another zone or to the standby site.
        /// Compressed sizes can reveal content to someone who observes that traffic.
        pub compression: bool = true,
        /// The secret that all nodes share, of at least 32 characters. It authenticates and
        /// encrypts their traffic. Whoever has it controls the cluster and its data.
        pub secret: Secret = Secret::default(),
        /// A second secret that is accepted while the secret is being replaced.
        pub previous_secret: Secret = Secret::default(),
        /// The host under which clients reach this node, for Kafka metadata and NATS
        /// `connect_urls`. The default is the address of the listener, or else the host of
        /// `advertise`.
        pub client_host: String = String::new(),
        /// Interval between the heartbeats of the leader.
        pub heartbeat_interval: ConfigDuration = ConfigDuration(250),
        /// Time without a heartbeat after which a node starts an election. Each node waits a random
        /// time of up to twice this value. It is at least two heartbeat intervals.
        pub election_timeout: ConfigDuration = ConfigDuration(500),
        /// Size of the log that is kept for replicas that are behind. One that needs more gets the
        /// state, and fetches the records that it lacks. It applies to each shard. `none` selects a
        /// tenth of the disk for shard 1, and a fiftieth for every other shard.
        pub retained_log_bytes: OptionalLimit<ByteSize> = OptionalLimit(None),
        /// Least number of data shards. Several are a preview, and a cluster that has used them
        /// cannot return to one.
        pub data_shards: u32 = 1,
        /// Number of voters of every shard: 3 or 5. With `none`, shard 0 and a single data shard
        /// have three, or five on five or more nodes, and several data shards have three each.
        pub replication_factor: OptionalLimit<u32> = OptionalLimit(None),
        /// Whether the partitions of existing streams move to new data shards by themselves.
        pub balance_partitions: bool = true,
        /// Time after which spare nodes take over the replicas and the vote of a node that is
        /// offline, or a replica that is stuck. `none` waits for the node or for an operator.
        pub replace_after: OptionalLimit<ConfigDuration> =
            OptionalLimit(Some(ConfigDuration(600_000))),
        /// Whether the live MQTT and NATS messages of busy publishers go straight from broker to
        /// broker, instead of through the leader of their tenant's home. It applies to the
        /// publishers and subscribers on this node.
        pub direct_routes: bool = true,
    }
}

impl ClusterConfig {
    /// Returns `true` if the server is a cluster node.
    pub fn is_enabled(&self) -> bool {
        !self.listen.is_empty()
    }

    /// Returns `true` if the node has this role. A single node has all roles.
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|own| own == role)
    }

    /// Returns `true` if the node stores data.
    pub fn has_storage(&self) -> bool {
        self.has_role("meta") || self.has_role("engine")
    }

    /// Reads the secret, followed by the previous one if it is set.
    ///
    /// # Errors
    ///
    /// Returns the key and the reason if a secret is missing, unreadable, too short or a
    /// placeholder.
    pub fn secrets(&self) -> Result<Vec<String>, (&'static str, String)> {
        let expected = || {
            format!(
                "expected text of at least {SECRET_BYTES_MIN} characters that all nodes share; \
                 `openssl rand -hex 32` creates one"
            )
        };

        let mut secrets = Vec::new();
        let keys =
            [("cluster.secret", &self.secret), ("cluster.previous_secret", &self.previous_secret)];
        for (key, secret) in keys {
            match secret.read_key().map_err(|reason| (key, reason))?.map(String::from_utf8) {
                Some(Ok(text)) if text.len() >= SECRET_BYTES_MIN => secrets.push(text),
                // Only the previous secret is optional.
                None if !secrets.is_empty() => {}
                Some(_) | None => return Err((key, expected())),
            }
        }
        Ok(secrets)
    }
}

impl LoadedConfig {
    /// Checks that a single node has no settings in `[cluster]`.
    fn check_unused_cluster(&self) -> Result<(), ConfigError> {
        // The output of `config show` contains the defaults, and must be valid.
        let default = Config::default();
        let mut keys = ClusterConfig::KEYS.iter().filter(|key| key.name != "balance_partitions");
        let changed = keys.find(|key| !key.is_same(&self.config, &default));
        let message = "has no effect on a single node; set cluster.listen, or remove it";
        changed.map_or(Ok(()), |key| Err(self.invalid(&key.path(), message)))
    }

    /// Validates the addresses of this node, of its peers and of the other site.
    fn check_cluster_addresses(&self) -> Result<(), ConfigError> {
        let cluster = &self.config.cluster;
        let Ok(listen) = cluster.listen.parse::<SocketAddr>() else {
            let message =
                format!("expected an address such as 10.0.0.1:7400, found {:?}", cluster.listen);
            return Err(self.invalid("cluster.listen", &message));
        };
        let advertised = self.host_and_port("cluster.advertise", &cluster.advertise)?;
        if advertised.is_none() && listen.ip().is_unspecified() {
            let message = "set the host:port under which the other nodes reach this one";
            return Err(self.invalid("cluster.advertise", message));
        }

        for (key, addresses) in
            [("cluster.peers", &cluster.peers), ("cluster.other_site", &cluster.other_site)]
        {
            for address in addresses {
                let empty = || self.invalid(key, "expected host:port, found an empty item");
                self.host_and_port(key, address)?.ok_or_else(empty)?;
            }
        }
        Ok(())
    }

    /// Validates `[cluster]`.
    pub(crate) fn check_cluster(&self) -> Result<(), ConfigError> {
        let cluster = &self.config.cluster;
        if !cluster.is_enabled() {
            return self.check_unused_cluster();
        }
        self.check_cluster_addresses()?;

        let has_unknown_role = cluster.roles.iter().any(|role| !ROLES.contains(&role.as_str()));
        if cluster.roles.is_empty() || has_unknown_role {
            return Err(
                self.invalid("cluster.roles", "expected one or more of broker, meta and engine")
            );
        }
        if cluster.zone.len() > ZONE_BYTES_MAX || cluster.zone.contains(char::is_whitespace) {
            let message = format!("expected a name of up to {ZONE_BYTES_MAX} bytes without spaces");
            return Err(self.invalid("cluster.zone", &message));
        }
        let networks = cluster.zone_networks.0.len();
        if networks > ZONE_NETWORKS_MAX || (networks > 0 && cluster.zone.is_empty()) {
            let message = format!("expected up to {ZONE_NETWORKS_MAX} networks, and cluster.zone");
            return Err(self.invalid("cluster.zone_networks", &message));
        }
        if cluster.peers.is_empty() && !cluster.has_storage() {
            return Err(
                self.invalid("cluster.peers", "a broker node needs the address of another node")
            );
        }

        // The default name is accepted only if the operator has set it explicitly.
        if self.config.node.name == NodeConfig::default().name
            && !self.source("node.name").is_chosen()
        {
            return Err(
                self.invalid("node.name", "every node of a cluster needs a name of its own")
            );
        }
        if cluster.has_storage() && self.config.storage.engine != EngineKind::Journal {
            return Err(self.invalid("storage.engine", "a cluster needs the engine \"journal\""));
        }

        if !matches!(cluster.replication_factor.0, None | Some(3 | 5)) {
            return Err(self.invalid("cluster.replication_factor", "expected 3, 5 or none"));
        }
        let heartbeat = cluster.heartbeat_interval.0;
        self.within(&[
            ("cluster.data_shards", cluster.data_shards.into(), 0..=DATA_SHARDS_MAX),
            ("cluster.heartbeat_interval", heartbeat, 10..=10_000),
            (
                "cluster.election_timeout",
                cluster.election_timeout.0,
                heartbeat.saturating_mul(2)..=60_000,
            ),
        ])
    }
}

#[cfg(all(test, feature = "standard"))]
mod tests {
    use crate::{ConfigSources, load};

    fn error(settings: &[&str]) -> String {
        let set = settings.iter().map(|setting| (*setting).to_owned()).collect();
        let loaded =
            load(&ConfigSources { set, ..ConfigSources::default() }, &[]).expect("valid keys");
        loaded.check_cluster().err().map(|error| error.message).unwrap_or_default()
    }

    #[test]
    fn incomplete_cluster_settings_are_rejected() {
        let listen = "cluster.listen=127.0.0.1:7400";
        let name = "node.name=a";
        assert_eq!(error(&[listen, name]), "");
        assert!(error(&[listen]).starts_with("node.name"));
        assert!(error(&["cluster.peers=a:7400"]).contains("set cluster.listen"));
        assert!(error(&["cluster.listen=0.0.0.0:7400", name]).starts_with("cluster.advertise"));
        assert!(error(&[listen, name, "cluster.roles=broker"]).starts_with("cluster.peers"));
        assert!(error(&[listen, name, "cluster.roles=voter"]).starts_with("cluster.roles"));
    }
}
