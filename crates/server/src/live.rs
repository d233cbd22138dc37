//! The configuration of the running server: looked at, loaded again, changed and taken back.
//!
//! Some values take effect at once ([`Effect`]); of the others it is said that they wait for the next
//! start. Only the former can be changed from outside: what names files, addresses or who is let in is
//! for whoever can write the file.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use broker::Tenants;
use driver::ConnectionLimits;
use model::limits::Limits;
use protocol::{CurrentNode, Node};
use thiserror::Error;

use crate::config::{
    self, Config, ConfigError, ConfigSources, HistoryEntry, LoadedConfig, ProtocolSection,
    ReloadMode, ValidatedConfig, ValueSource,
};
use crate::start::VERSION;
use crate::tls::CertificateStore;
use crate::watch::HealthMonitor;
use crate::{log, process};

/// File descriptors that are not for connections: a quarter of all, within these bounds.
const RESERVED_FILES: (u64, u64) = (256, 1024);

/// See the module's text.
#[derive(Debug)]
pub struct ConfigManager {
    sources: ConfigSources,
    sections: Vec<ProtocolSection>,
    targets: ReloadTargets,
    /// What is read at a start alone is in effect as it stands here.
    started: LoadedConfig,
    loaded: Mutex<LoadedConfig>,
}

/// What other values reach in a running server.
#[derive(Debug)]
pub struct ReloadTargets {
    /// The brokers.
    pub tenants: Arc<Tenants>,
    /// Who watches for alarms.
    pub monitor: Arc<HealthMonitor>,
    /// What sessions know of the server.
    pub node: CurrentNode,
    /// How much the workers take.
    pub limits: Arc<ConnectionLimits>,
    /// Certificates and keys, if there are any.
    pub certificates: Option<Arc<CertificateStore>>,
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigEntry {
    /// `section.name`.
    pub key: String,
    /// The value in effect, as text; a secret one is not shown.
    pub value: String,
    /// Where it is from.
    pub source: ValueSource,
    /// The value from the next start on, if that is another one.
    pub pending_value: Option<String>,
}

/// What came of loading the configuration again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReloadResult {
    /// Keys whose new values are in effect.
    pub changed: Vec<String>,
    /// Keys and streams whose new values wait for the next start.
    pub requires_restart: Vec<String>,
}

/// Why a change is refused; nothing was changed.
#[derive(Debug, Error)]
pub enum ChangeError {
    /// There is no such key.
    #[error("there is no key {0:?}; GET /api/v1/config lists them")]
    NoSuchKey(String),
    /// The key takes no such value.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    /// It is read at a start alone.
    #[error("{0} takes effect at a start: set it in the configuration file")]
    NotDynamic(String),
    /// Something goes over what is changed here.
    #[error("{key} is set by {origin}, which goes over what is changed here")]
    Overridden {
        /// The key.
        key: String,
        /// What sets it.
        origin: ValueSource,
    },
    /// There is no such change to go back to.
    #[error("there is no change {0} to go back to")]
    NoSuchChange(u64),
    /// It could not be kept.
    #[error("it cannot be kept: {0}")]
    Io(#[from] std::io::Error),
}

impl ConfigManager {
    /// The configuration that the server was started with.
    pub fn new(
        sources: ConfigSources,
        sections: Vec<ProtocolSection>,
        started: LoadedConfig,
        targets: ReloadTargets,
    ) -> Arc<Self> {
        let loaded = Mutex::new(started.clone());
        Arc::new(Self { sources, sections, targets, started, loaded })
    }

    fn lock(&self) -> MutexGuard<'_, LoadedConfig> {
        self.loaded.lock().expect("no panic under this lock")
    }

    /// All keys, in the order of the reference.
    pub fn entries(&self) -> Vec<ConfigEntry> {
        let loaded = self.lock();
        let requires_restart = self.requires_restart(&loaded);
        let values = |loaded: &LoadedConfig| config::values(&loaded.config, &self.sections);
        let both = values(&self.started).into_iter().zip(values(&loaded));
        both.map(|((key, started), (_, value))| match ReloadMode::of(&key) {
            ReloadMode::Restart => {
                let pending_value = requires_restart.contains(&key).then_some(value);
                ConfigEntry {
                    source: self.started.source(&key),
                    key,
                    value: started,
                    pending_value,
                }
            }
            ReloadMode::Reload | ReloadMode::Dynamic => {
                ConfigEntry { source: loaded.source(&key), key, value, pending_value: None }
            }
        })
        .collect()
    }

    /// What has another value than at the start, and is read there alone.
    fn requires_restart(&self, loaded: &LoadedConfig) -> Vec<String> {
        let mut keys = config::differences(&self.started.config, &loaded.config, &self.sections);
        keys.retain(|key| ReloadMode::of(key) == ReloadMode::Restart);
        keys
    }

    /// What was changed here, the oldest first.
    pub fn history(&self) -> Vec<HistoryEntry> {
        self.lock().history.history.clone()
    }

    /// Loads configuration and certificates again, as at a start, and says in the log what came of it.
    ///
    /// # Errors
    ///
    /// [`Invalid`]; the configuration is as it was.
    pub fn reload(&self) -> Result<ReloadResult, ConfigError> {
        if let Some(certificates) = &self.targets.certificates {
            certificates.reload();
        }
        let reloaded = self.reload_config().inspect_err(|error| {
            tracing::error!("{error}; the configuration stays as it was");
        })?;
        reloaded.changed.iter().for_each(|key| tracing::info!("{key} is changed"));
        let requires_restart = reloaded.requires_restart.iter();
        requires_restart.for_each(|key| tracing::warn!("{key} takes effect at the next start"));
        tracing::info!(changed = reloaded.changed.len(), "the configuration was loaded again");
        Ok(reloaded)
    }

    fn reload_config(&self) -> Result<ReloadResult, ConfigError> {
        let mut current = self.lock();
        let changes = current.history.clone();
        let loaded = config::reload(&self.sources, &self.sections, changes)?;
        let validated = loaded.check(&self.sections, 1)?;
        loaded.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let mut changed = config::differences(&current.config, &loaded.config, &self.sections);
        changed.retain(|key| ReloadMode::of(key) != ReloadMode::Restart);
        let requires_restart = self.requires_restart(&loaded);
        self.apply(&loaded, validated);
        *current = loaded;
        Ok(ReloadResult { changed, requires_restart })
    }

    /// Changes values, durably and at once; `None` = as the file has it.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; nothing was changed.
    pub fn change(
        &self,
        values: BTreeMap<String, Option<String>>,
        by: &str,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        let current = self.lock();
        self.change_from(current, values, (by, unix_ms))
    }

    /// Has all be as it was after this change; 0 = before the first one.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; nothing was changed.
    pub fn roll_back(&self, number: u64, by: &str, unix_ms: i64) -> Result<(), ChangeError> {
        let current = self.lock();
        let values = current.history.back_to(number).ok_or(ChangeError::NoSuchChange(number))?;
        self.change_from(current, values, (by, unix_ms))
    }

    fn change_from(
        &self,
        mut current: MutexGuard<'_, LoadedConfig>,
        values: BTreeMap<String, Option<String>>,
        (by, unix_ms): (&str, i64),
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
        // The file is not read again: what else is new in it may not be meant yet.
        let loaded = current.with(&self.sections, changes)?;
        let validated = loaded.check(&self.sections, 1).map_err(ChangeError::Invalid)?;
        let data_dir = &self.started.config.data_dir;
        if data_dir.exists() {
            loaded.history.write(data_dir)?;
        }
        self.apply(&loaded, validated);
        *current = loaded;
        Ok(())
    }

    /// Has what can take effect at once do so.
    fn apply(&self, loaded: &LoadedConfig, validated: ValidatedConfig) {
        let ReloadTargets { tenants, monitor, node: current, limits, .. } = &self.targets;
        let node = node(&loaded.config, &validated, current.get().cluster_id.clone());
        apply_connection_limits(limits, &loaded.config, &node.limits);
        current.set(node);
        log::set_filter(validated.log);
        tenants.first().set_quota(loaded.config.quota.quota());
        monitor.set_thresholds(loaded.config.alarms.thresholds());
    }
}

/// What protocols know of a server that is configured so.
pub fn node(config: &Config, validated: &ValidatedConfig, cluster_id: String) -> Node {
    Node {
        id: 1,
        cluster_id,
        version: VERSION,
        limits: validated.limits,
        default_partitions: config.catalog.default_partitions,
        auto_create_streams: config.catalog.auto_create_topics,
        advertised_address: validated.advertised_address.clone(),
        tls_advertised_address: validated.tls_advertised_address.clone(),
        server_reference: validated.server_reference.clone(),
        auto_subscribe: config.clients.auto_subscribe.clone(),
        clients: validated.clients.clone(),
    }
}

/// How much the workers take from now on. The limit of open files has a say in the number of connections.
///
/// # Panics
///
/// When a worker has panicked that looked at the rates of a port.
pub fn apply_connection_limits(bounds: &ConnectionLimits, config: &Config, limits: &Limits) {
    let configured = config.limits.max_connections as usize;
    let files = process::raise_open_files();
    let own = (files / 4).clamp(RESERVED_FILES.0, RESERVED_FILES.1);
    let allowed = usize::try_from(files.saturating_sub(own)).unwrap_or(usize::MAX).max(16);
    let connections = configured.min(allowed);
    let before = bounds.max_connections.swap(connections, Ordering::Relaxed);
    if allowed < configured && before != connections {
        tracing::info!("at most {allowed} connections: the limit of open files is {files}");
    }
    bounds.max_pending_bytes.store(limits.max_pending_bytes, Ordering::Relaxed);
    bounds.max_inflight_requests.store(config.limits.max_inflight_requests, Ordering::Relaxed);
    let rates = config.limits.rate_limits_per_port.0.clone();
    *bounds.port_rates.write().expect("no panic under this lock") = rates;
}
