//! The configuration of the running server: inspection, reload, changes and rollback (ADR 29).
//!
//! Some keys take effect immediately, and the others require a restart ([`ReloadMode`]). The admin
//! API can change only dynamic keys. Authentication settings, and the paths and addresses of the server
//! itself, require write access to the configuration file.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use broker::Tenants;
use broker_api::{CurrentNode, Node};
use driver::ConnectionLimits;
use model::limits::Limits;
use storage::Engine;
use thiserror::Error;
use tokio::sync::Notify;

use crate::auth::TrustedAccounts;
use crate::monitor::HealthMonitor;
use crate::net::tls::CertificateStore;
use crate::os::{VERSION, logging, process};
use crate::registry::replication::has_leaf_listener;
use config::{
    self, Config, ConfigError, ConfigHistory, ConfigSources, HistoryEntry, LoadedConfig,
    ProtocolSection, ReloadMode, ValidatedConfig, ValueSource,
};

/// The bounds of the file descriptors that are reserved for other uses than connections, normally a
/// quarter of the limit.
const RESERVED_FILES: (u64, u64) = (256, 1024);

/// The number of unanswered requests at which the server stops reading from a connection, unless
/// `limits.max_stream_subscriptions` needs more.
const INFLIGHT_REQUESTS: u32 = 1_000;

/// The name under which a cluster stores the changes.
const STORED_CHANGES: &str = "config-changes";

/// Holds the current configuration and applies changes to the running components.
#[derive(Debug)]
pub struct ConfigManager {
    sources: ConfigSources,
    sections: Vec<ProtocolSection>,
    targets: ReloadTargets,
    /// The configuration at startup, which stays in effect for keys that require a restart.
    started: LoadedConfig,
    loaded: Mutex<LoadedConfig>,
    /// Notified when settings are applied, while `loaded` is still locked.
    applied: Notify,
    /// Locked after `loaded`.
    kernel: Mutex<Option<KernelTargets>>,
}

/// The parts of the open kernel that changes affect.
#[derive(Clone, Debug)]
pub struct KernelTargets {
    /// The brokers.
    pub tenants: Arc<Tenants>,
    /// The storage engine, which stores the changes in a cluster.
    pub engine: Arc<dyn Engine>,
}

/// The components that dynamic keys affect.
#[derive(Debug)]
pub struct ReloadTargets {
    /// The health monitor.
    pub monitor: Arc<HealthMonitor>,
    /// The server properties that protocol sessions read.
    pub node: CurrentNode,
    /// The connection limits of the workers.
    pub limits: Arc<ConnectionLimits>,
    /// The TLS certificates, if any are configured.
    pub certificates: Option<Arc<CertificateStore>>,
    /// The trusted NATS accounts.
    pub trusted_accounts: Arc<TrustedAccounts>,
    /// The exports and imports between tenants.
    pub imports: Arc<imports::Registry>,
    /// The hosts and the locations that the connectors of clients can use.
    #[cfg(feature = "standard")]
    pub allow_list: Arc<crate::registry::allow_list::AllowList>,
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigEntry {
    /// `section.name`.
    pub key: String,
    /// The effective value as text. Secrets are masked.
    pub value: String,
    /// The source of the value.
    pub source: ValueSource,
    /// The value after a restart, if it differs.
    pub pending_value: Option<String>,
    /// The description from the reference page.
    pub description: &'static str,
}

/// The result of a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReloadResult {
    /// Keys whose new values are in effect.
    pub changed: Vec<String>,
    /// Keys and streams whose new values require a restart.
    pub requires_restart: Vec<String>,
}

/// The reason why a change was rejected. The configuration is unchanged.
#[derive(Debug, Error)]
pub enum ChangeError {
    /// The key does not exist.
    #[error(
        "configuration key {0:?} not found; `robust-ctl config list` or GET /api/v1/config \
         lists the keys"
    )]
    NoSuchKey(String),
    /// The value is invalid.
    #[error("{}", describe_invalid(.0))]
    Invalid(#[from] ConfigError),
    /// The key is not dynamic.
    #[error("{0} cannot be changed through the admin API; set it in the configuration file")]
    NotDynamic(String),
    /// An environment variable or flag overrides the key.
    #[error("{key} is set by {origin}, which takes precedence over the admin API; change it there")]
    Overridden {
        /// The key.
        key: String,
        /// The variable or flag.
        origin: ValueSource,
    },
    /// The change is not in the history.
    #[error("change {0} not found in the configuration history")]
    NoSuchChange(u64),
    /// The change could not be stored.
    #[error("failed to store the configuration change: {0}")]
    Io(#[from] std::io::Error),
}

/// Describes an invalid value. The source is omitted if it is the rejected change itself.
fn describe_invalid(error: &ConfigError) -> String {
    if error.origin == ValueSource::AdminApi { error.message.clone() } else { error.to_string() }
}

impl ConfigManager {
    /// Creates a manager for the configuration with which the server started.
    pub fn new(
        sources: ConfigSources,
        sections: Vec<ProtocolSection>,
        started: LoadedConfig,
        targets: ReloadTargets,
    ) -> Arc<Self> {
        declare_imports(&targets.imports, &started.config);
        if !started.config.cluster.is_enabled() {
            started.history.reserve_space(&started.config.data_dir);
        }

        let loaded = Mutex::new(started.clone());
        let applied = Notify::new();
        let kernel = Mutex::default();
        Arc::new(Self { sources, sections, targets, started, loaded, applied, kernel })
    }

    fn kernel(&self) -> MutexGuard<'_, Option<KernelTargets>> {
        self.kernel.lock().expect("no panic under this lock")
    }

    /// Sets the kernel to which changes apply, or `None` when it closes.
    pub fn set_kernel(&self, kernel: Option<KernelTargets>) {
        *self.kernel() = kernel;
    }

    /// Returns the configuration that is in effect for dynamic keys.
    pub fn current(&self) -> LoadedConfig {
        self.lock().clone()
    }

    /// Returns the configuration that is in effect for the keys that require a restart.
    pub fn at_startup(&self) -> &Config {
        &self.started.config
    }

    /// Applies the changes that a cluster has stored. If it has none, it gets those that this node
    /// had as a single node. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the stored changes cannot be read or written.
    #[cfg(feature = "standard")]
    pub fn restore(&self, engine: &dyn Engine, cluster_id: String) -> std::io::Result<()> {
        let changes = match broker::server_value(engine, STORED_CHANGES) {
            Some(stored) => ConfigHistory::parse(&stored)?,
            None => {
                let own = self.lock().history.clone();
                if own != ConfigHistory::default() {
                    store(engine, &own)?;
                }
                own
            }
        };
        self.adopt(changes, cluster_id);
        Ok(())
    }

    /// Applies the changes and the id of the cluster. Changes that are invalid with this node's
    /// configuration are logged and have no effect here.
    #[cfg(feature = "standard")]
    pub fn adopt(&self, changes: ConfigHistory, cluster_id: String) {
        let mut current = self.lock();
        self.targets.node.set(Node { cluster_id, ..Node::clone(&self.node()) });
        let loaded = current.with(&self.sections, changes.clone());
        match loaded.and_then(|loaded| Ok((loaded.check(&self.sections, 1)?, loaded))) {
            Ok((validated, loaded)) => {
                self.apply(&loaded, validated);
                *current = loaded;
            }
            Err(error) => {
                tracing::error!("failed to apply the settings of the cluster: {error}");
                current.history = changes;
            }
        }
    }

    /// Returns the values that were set through the admin API, unless a change is in progress.
    #[cfg(feature = "standard")]
    pub fn overrides(&self) -> Option<BTreeMap<String, String>> {
        Some(self.loaded.try_lock().ok()?.history.values.clone())
    }

    /// Waits until [`Self::overrides`] may have changed. Only one task can wait.
    #[cfg(feature = "standard")]
    pub async fn await_change(&self) {
        self.applied.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, LoadedConfig> {
        self.loaded.lock().expect("no panic under this lock")
    }

    /// Returns the settings that new sessions get.
    pub fn node(&self) -> Arc<Node> {
        self.targets.node.get().clone()
    }

    /// Returns the connection limit that is in effect.
    pub fn max_connections(&self) -> usize {
        self.targets.limits.max_connections.load(Ordering::Relaxed)
    }

    /// Returns all keys, in the order of the reference page.
    pub fn entries(&self) -> Vec<ConfigEntry> {
        let loaded = self.lock();
        let requires_restart = self.requires_restart(&loaded);
        let values = |loaded: &LoadedConfig| config::values(&loaded.config, &self.sections);
        let started_values = values(&self.started);

        let mut entries = Vec::new();
        for ((key, started_value), (_, loaded_value)) in
            started_values.into_iter().zip(values(&loaded))
        {
            let description = config::description(&self.sections, &key);
            entries.push(match ReloadMode::of(&key) {
                ReloadMode::Restart => ConfigEntry {
                    source: self.started.source(&key),
                    value: started_value,
                    pending_value: requires_restart.contains(&key).then_some(loaded_value),
                    description,
                    key,
                },
                ReloadMode::Reload | ReloadMode::Dynamic => ConfigEntry {
                    source: loaded.source(&key),
                    value: loaded_value,
                    pending_value: None,
                    description,
                    key,
                },
            });
        }
        entries
    }

    /// Returns the settings in effect that the nodes of a cluster must share. Blocks.
    #[cfg(feature = "standard")]
    pub fn shared_settings(&self) -> Vec<config::SharedSetting> {
        let needs_restart = |key: &str| ReloadMode::of(key) == ReloadMode::Restart;
        let mut settings = config::shared_settings(&self.started.config, &self.sections);
        settings.retain(|setting| needs_restart(&setting.key));

        let reloaded = config::shared_settings(&self.current().config, &self.sections);
        settings.extend(reloaded.into_iter().filter(|setting| !needs_restart(&setting.key)));
        settings
    }

    /// Returns the changed keys that require a restart.
    fn requires_restart(&self, loaded: &LoadedConfig) -> Vec<String> {
        let mut keys = config::differences(&self.started.config, &loaded.config, &self.sections);
        keys.retain(|key| ReloadMode::of(key) == ReloadMode::Restart);
        keys
    }

    /// Returns the changes made through the admin API, oldest first.
    pub fn history(&self) -> Vec<HistoryEntry> {
        self.lock().history.history.clone()
    }

    /// Reloads the configuration and the certificates, and logs the result.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the new configuration is invalid. The current one stays in
    /// effect.
    pub fn reload(&self) -> Result<ReloadResult, ConfigError> {
        if let Some(certificates) = &self.targets.certificates {
            certificates.reload();
        }
        let reloaded = self.reload_config().inspect_err(|error| {
            tracing::error!("{error}; keeping the current configuration");
        })?;

        for key in &reloaded.changed {
            tracing::info!("applied the new value of {key}");
        }
        for key in &reloaded.requires_restart {
            tracing::warn!("the new value of {key} requires a restart");
        }
        tracing::info!(changed = reloaded.changed.len(), "configuration reloaded");
        Ok(reloaded)
    }

    /// Reads the configuration again, and applies the keys that need no restart. The changes made
    /// through the admin API (`history`) stay in effect.
    fn reload_config(&self) -> Result<ReloadResult, ConfigError> {
        let mut current = self.lock();
        let changes = current.history.clone();
        let loaded = config::reload(&self.sources, &self.sections, changes)?;
        // The cores determine only the number of I/O threads, which is fixed at startup.
        let cores = 1;
        let validated = loaded.check(&self.sections, cores)?;

        let accounts = &self.targets.trusted_accounts;
        let domain = &self.started.config.jetstream.domain;
        accounts.load(&loaded.config.auth.operator_mode, domain).map_err(|error| ConfigError {
            origin: loaded.source(error.key()),
            message: error.to_string(),
        })?;
        loaded.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));

        let mut changed = config::differences(&current.config, &loaded.config, &self.sections);
        changed.retain(|key| ReloadMode::of(key) != ReloadMode::Restart);
        let requires_restart = self.requires_restart(&loaded);

        self.apply(&loaded, validated);
        *current = loaded;
        accounts.apply_to_kernels();
        Ok(ReloadResult { changed, requires_restart })
    }

    /// Changes values immediately and durably. `None` removes an override.
    ///
    /// # Errors
    ///
    /// Returns a [`ChangeError`] and changes nothing if any value is rejected.
    pub fn change(
        &self,
        values: BTreeMap<String, Option<String>>,
        by: &str,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        let current = self.lock();
        self.change_from(current, values, by, unix_ms)
    }

    /// Restores the state after change `number`; 0 is the initial state.
    ///
    /// # Errors
    ///
    /// Returns a [`ChangeError`] and changes nothing if the state cannot be restored.
    pub fn roll_back(&self, number: u64, by: &str, unix_ms: i64) -> Result<(), ChangeError> {
        let current = self.lock();
        let values = current.history.back_to(number).ok_or(ChangeError::NoSuchChange(number))?;
        self.change_from(current, values, by, unix_ms)
    }

    /// Validates and stores new values of dynamic keys, and then applies them.
    fn change_from(
        &self,
        mut current: MutexGuard<'_, LoadedConfig>,
        values: BTreeMap<String, Option<String>>,
        by: &str,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        for key in values.keys() {
            if !config::is_key(&self.sections, key) {
                return Err(ChangeError::NoSuchKey(key.clone()));
            }
            if ReloadMode::of(key) != ReloadMode::Dynamic {
                return Err(ChangeError::NotDynamic(key.clone()));
            }
            if let origin @ (ValueSource::Environment(_) | ValueSource::Flag(_)) =
                current.source(key)
            {
                return Err(ChangeError::Overridden { key: key.clone(), origin });
            }
        }

        let changes = current.history.with(values, by, unix_ms);
        // The file is not read again, because it may contain edits that are not meant to apply yet.
        let loaded = current.with(&self.sections, changes)?;
        // The cores determine only the number of I/O threads, which is fixed at startup.
        let cores = 1;
        let validated = loaded.check(&self.sections, cores).map_err(ChangeError::Invalid)?;

        // A cluster stores the changes in its replicated engine, and a single server in a file.
        let data_dir = &self.started.config.data_dir;
        if self.started.config.cluster.is_enabled() {
            let engine = self.kernel().as_ref().map(|kernel| kernel.engine.clone());
            let deposed = || std::io::Error::other("this node is no longer the leader");
            store(&*engine.ok_or_else(deposed)?, &loaded.history)?;
        } else if data_dir.exists() {
            loaded.history.write(data_dir)?;
        }

        self.apply(&loaded, validated);
        *current = loaded;
        Ok(())
    }

    /// Applies the dynamic keys to the running components.
    fn apply(&self, loaded: &LoadedConfig, mut validated: ValidatedConfig) {
        self.applied.notify_one();
        loaded.fit_to_budget(&mut validated.limits, process::budget_bytes(&self.started.config));

        let ReloadTargets { monitor, node: shared_node, limits, .. } = &self.targets;
        let before = self.node();
        let node = Node {
            channel_totals: before.channel_totals.clone(),
            // These keys require a restart.
            topology: before.topology.clone(),
            name: before.name.clone(),
            configured_cluster_name: before.configured_cluster_name.clone(),
            stream_api: before.stream_api,
            domain: before.domain.clone(),
            accepts_sites: before.accepts_sites,
            protocol_tenants: before.protocol_tenants.clone(),
            listeners: before.listeners.clone(),
            advertised_by_port: before.advertised_by_port.clone(),
            ..node(&loaded.config, &validated, before.cluster_id.clone())
        };

        apply_connection_limits(limits, &loaded.config, &node.limits);
        shared_node.set(self.targets.trusted_accounts.apply_to_node(node));
        declare_imports(&self.targets.imports, &loaded.config);
        #[cfg(feature = "standard")]
        self.targets.allow_list.set(&loaded.config.security);
        logging::set_filter(validated.log);
        if let Some(kernel) = &*self.kernel() {
            kernel.tenants.first().set_quota(loaded.config.quota.quota());
        }
        monitor.set_thresholds(loaded.config.alarms.clone());
    }
}

fn listener_rules(config: &Config, port: u16) -> broker_api::ListenerRules {
    let mode = config.tls_of(port).client_certificates;
    broker_api::ListenerRules {
        login_methods: config.login_methods(port),
        requires_client_certificate: mode == config::ClientCertificates::Required,
    }
}

/// Applies the exports and imports of a validated configuration.
fn declare_imports(registry: &imports::Registry, config: &Config) {
    let rules = config::import_rules(config).unwrap_or_default();
    registry.declare(imports::Source::Configuration, rules);
}

/// Stores the changes in the replicated storage of a cluster. Blocks.
fn store(engine: &dyn Engine, changes: &ConfigHistory) -> std::io::Result<()> {
    let value = serde_json::to_vec(changes)?.into();
    broker::put_server_value(engine, STORED_CHANGES, value).map_err(std::io::Error::other)
}

/// Builds the server properties that protocol sessions read.
pub fn node(config: &Config, validated: &ValidatedConfig, cluster_id: String) -> Node {
    Node {
        name: config.node.name.clone(),
        cluster_id,
        configured_cluster_name: config.cluster.name.clone(),
        version: VERSION,
        limits: validated.limits,
        default_partitions: config.topics.default_partitions,
        auto_create_streams: config.topics.auto_create_topics,
        topic_defaults: config.topics.topic_defaults(),
        advertised_address: validated.advertised_address.clone(),
        advertised_by_port: config
            .customized_ports()
            .filter_map(|port| Some((port, config.advertised_listener(port)?.address)))
            .collect(),
        listeners: config
            .customized_ports()
            // The entry for port 0 has the rules of the ports without a `[[listener]]` table.
            .chain([0])
            .map(|port| (port, listener_rules(config, port)))
            .collect(),
        protocol_tenants: validated.protocol_tenants.clone(),
        accepts_user_jwts: false,
        server_reference: validated.server_reference.clone(),
        auto_subscribe: config.clients.auto_subscribe.clone(),
        clients: validated.clients.clone(),
        tls_first_timeout: std::time::Duration::from_millis(config.pub_sub.tls_first_timeout.0),
        allows_headers: config.pub_sub.headers,
        stream_api: config.jetstream.enabled,
        domain: Some(config.jetstream.domain.clone()).filter(|domain| !domain.is_empty()),
        accepts_sites: has_leaf_listener(config),
        stream_limits: config.jetstream.limits(),
        bucket_support: crate::registry::bucket_support(config),
        topology: broker_api::CurrentTopology::default(),
        channel_totals: Arc::default(),
    }
}

/// Returns the number of connections that an open file limit allows.
pub fn files_for_connections(files: u64) -> usize {
    let own = (files / 4).clamp(RESERVED_FILES.0, RESERVED_FILES.1);
    usize::try_from(files.saturating_sub(own)).unwrap_or(usize::MAX).max(16)
}

/// Sets the connection limits of the workers. The open file limit also caps the number of
/// connections.
///
/// # Panics
///
/// Panics if a worker panicked while it held the lock of the per-port rate limits.
pub fn apply_connection_limits(bounds: &ConnectionLimits, config: &Config, limits: &Limits) {
    let configured = config.limits.max_connections as usize;
    let files = process::raise_open_files();
    let allowed = files_for_connections(files);
    let connections = configured.min(allowed);
    let before = bounds.max_connections.swap(connections, Ordering::Relaxed);
    if allowed < configured && before != connections {
        tracing::info!("limiting connections to {allowed}, because the open file limit is {files}");
    }

    bounds.max_pending_bytes.store(limits.max_pending_bytes, Ordering::Relaxed);
    bounds.slow_consumer_bytes.store(limits.slow_consumer_bytes, Ordering::Relaxed);

    // Each stream subscription keeps a request open while it waits for records. Those requests may
    // use only half of the limit, so that the server continues to read from the connection.
    let for_subscriptions = config.limits.max_stream_subscriptions.saturating_mul(2);
    let max_inflight_requests = INFLIGHT_REQUESTS.max(for_subscriptions);
    bounds.max_inflight_requests.store(max_inflight_requests, Ordering::Relaxed);

    let rates = config.limits.rate_limits_per_port.0.clone();
    *bounds.port_rates.write().expect("no panic under this lock") = rates;
}
