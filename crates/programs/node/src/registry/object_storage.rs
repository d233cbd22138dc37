//! The object tier and the backups of a server (ADR 69, 70). Without their URLs, nothing is
//! opened.
//!
//! A *kernel* is the brokers of all tenants on one storage engine.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use broker_api::BucketSupport;
use bytes::Bytes;
use service::ServiceContext;
use storage::Engine;
use storage_journal::JournalEngine;
use storage_journal::format::tier_rows::ObjectRow;
use storage_journal::objects::ObjectError;
use storage_journal::tier::{ObjectTier, StagingOptions, TierOptions};
use storage_journal::vfs::{RealFs, Vfs as _};
use storage_object::backup::{Backups, ImageWriter, RESTORE_MARKER, Repository};
use storage_object::{
    DISK_CACHE_DIRECTORY, DiskCache, DiskCacheOptions, Keys, RemoteStore, StoreOptions,
};

use config::{Config, ObjectStoreConfig, Secret, TierConfig};

use super::protocols::PUBLIC_COORDINATORS;
use crate::os::process::budget_bytes;

/// The memory budget is at least this many times the default cache, a listing or a manifest.
const BUDGET_PER_BUFFER: u64 = 4;
/// The disk is at least this many times the default disk cache.
const DISK_PER_CACHE: u64 = 10;
/// The least percentage of the disk that the disk cache leaves free.
const CACHE_FREE_PERCENT_MIN: u64 = 2;
/// The free space that is enough for the disk cache, however large the disk is.
const CACHE_FREE_BYTES_MAX: u64 = 8 << 30;
/// The most that one shard keeps in staged objects. It is four passes of the uploader, and leaves
/// room in a large cache for the other shards.
const STAGED_BYTES_MAX: u64 = 2 << 30;
/// The time for which the start waits for an answer of a store. One that hangs would otherwise keep
/// the ports closed for several request timeouts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which tests collect the writes of one staged object.
const FORCED_STAGING_DELAY: Duration = Duration::from_millis(2);
/// The time for which a test build awaits the upload of a staged object if the environment variable
/// `ROBUST_TEST_PATIENT_STAGING` is set. A busy machine then causes no replication.
const PATIENT_STAGING_TIMEOUT: Duration = Duration::from_secs(60);

/// An object store cannot be used. Contains a message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ObjectStorageError(pub String);

/// The configured stores of a server.
#[derive(Debug)]
pub struct ObjectStorage {
    /// The object tier and its store.
    pub tier: Option<(&'static ObjectTier, Arc<RemoteStore>)>,
    /// The backups.
    pub backups: Option<Arc<Backups>>,
    /// The tiers of the data shards that have had a replica on this node.
    shard_tiers: Mutex<BTreeMap<u16, &'static ObjectTier>>,
    /// The faults that the leaders of the data shards have reported, while this node leads shard 0.
    reported_faults: Mutex<BTreeMap<u16, String>>,
}

impl ObjectStorage {
    /// Opens and tests the configured stores, before the storage engine is opened. A store that does
    /// not answer causes only a warning.
    ///
    /// # Errors
    ///
    /// Returns [`ObjectStorageError`] if a setting is invalid, a store denies access, or the restore of
    /// the data directory is incomplete.
    pub(super) fn open(
        config: &Config,
        is_chosen: &dyn Fn(&str) -> bool,
    ) -> Result<Self, ObjectStorageError> {
        if config.data_dir.join(RESTORE_MARKER).exists() {
            return Err(ObjectStorageError(format!(
                "data directory {}: its restore is incomplete; run `robust-server restore` again",
                config.data_dir.display()
            )));
        }

        let disk_cache = open_disk_cache(config, is_chosen);
        let tier_store = open_store_with_cache("tier.url", &config.tier.url, config, disk_cache)?;
        let backup_store = open_store("backup.url", &config.backup.url, config)?;
        let mut is_available = true;
        for store in tier_store.iter().chain(&backup_store) {
            let url = store.url();
            match store.probe(random_id()?, PROBE_TIMEOUT) {
                Ok(()) => tracing::info!("using the object store {url}"),
                Err(error @ ObjectError::Unavailable(_)) => {
                    tracing::warn!("failed to test {url}: {error}; starting nevertheless");
                    is_available = false;
                }
                Err(error) => {
                    return Err(ObjectStorageError(format!(
                        "failed to use {url}: {error}; check the URL, the credentials in \
                     [object_store] and their permissions to put, get, list and delete objects"
                    )));
                }
            }
        }

        let disk_cache = tier_store.as_ref().and_then(|store| store.disk_cache());
        let options = tier_options(config, disk_cache.map(|cache| cache.max_bytes()), random_id()?);
        let tier = tier_store.map(|store| {
            // The engines need a static reference, and the tier lives as long as the process.
            let tier: &ObjectTier = Box::leak(Box::new(ObjectTier::new(store.clone(), options)));
            (tier, store)
        });
        let backups = backup_store.map(|store| Arc::new(Backups::new(Repository::new(store))));
        if let Some(backups) = &backups
            && is_available
        {
            backups.load_last_success();
        }
        Ok(Self { tier, backups, shard_tiers: Mutex::default(), reported_faults: Mutex::default() })
    }

    fn shard_tiers(&self) -> MutexGuard<'_, BTreeMap<u16, &'static ObjectTier>> {
        self.shard_tiers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the object tier of a single node or of shard 0, if one is configured.
    pub fn tier(&self) -> Option<&'static ObjectTier> {
        self.tier.as_ref().map(|(tier, _)| *tier)
    }

    /// Returns the cache of the tier on the disk, if there is one.
    pub fn disk_cache(&self) -> Option<&Arc<DiskCache>> {
        self.tier.as_ref().and_then(|(_, store)| store.disk_cache())
    }

    /// Returns the object tier of a shard, if a store is configured. Each shard has its own cache in
    /// memory, and its own random directory in that store.
    pub(super) fn open_shard_tier(
        &self,
        shard: u16,
        config: &Config,
    ) -> Result<Option<&'static ObjectTier>, ObjectStorageError> {
        let Some(meta) = self.tier() else { return Ok(None) };
        if shard == 0 {
            return Ok(Some(meta));
        }

        let disk_cache_bytes = self.disk_cache().map(|cache| cache.max_bytes());
        let options = tier_options(config, disk_cache_bytes, random_id()?);
        let create = || &*Box::leak(Box::new(ObjectTier::new(meta.store().clone(), options)));
        Ok(Some(*self.shard_tiers().entry(shard).or_insert_with(create)))
    }

    /// Returns the tier of a data shard, if this node has opened it.
    pub(crate) fn opened_shard_tier(&self, shard: u16) -> Option<&'static ObjectTier> {
        self.shard_tiers().get(&shard).copied()
    }

    /// Returns the tiers of all shards that this node has opened.
    pub fn all_tiers(&self) -> Vec<&'static ObjectTier> {
        self.shard_tiers().values().copied().chain(self.tier()).collect()
    }

    /// Returns `true` if there is an object tier, and no data shard has a fault in it.
    pub(crate) fn can_evict(&self) -> bool {
        self.tier.is_some() && self.with_shard_faults(None).is_none()
    }

    /// Replaces the faults that the leaders of the data shards have reported.
    pub fn set_reported_faults(&self, faults: BTreeMap<u16, String>) {
        *self.reported_faults.lock().unwrap_or_else(PoisonError::into_inner) = faults;
    }

    /// Appends the faults of the data shards to that of shard 0. The report of a leader replaces the
    /// fault of the local replica, because it names the records.
    pub fn with_shard_faults(&self, fault: Option<String>) -> Option<String> {
        let tiers = self.shard_tiers();
        let mut faults: BTreeMap<_, _> =
            tiers.iter().filter_map(|(shard, tier)| Some((*shard, tier.fault()?))).collect();
        faults.extend(self.reported_faults.lock().unwrap_or_else(PoisonError::into_inner).clone());
        let named = faults.iter().map(|(shard, fault)| format!("shard {shard}: {fault}"));
        fault.into_iter().chain(named).reduce(|all, next| all + "; " + &next)
    }
}

/// Opens the store at `url`, which is the value of `key`. Returns `None` if the URL is empty.
///
/// # Errors
///
/// Returns [`ObjectStorageError`] if the URL or the credentials are not valid.
pub fn open_store(
    key: &str,
    url: &str,
    config: &Config,
) -> Result<Option<Arc<RemoteStore>>, ObjectStorageError> {
    open_store_with_cache(key, url, config, None)
}

fn open_store_with_cache(
    key: &str,
    url: &str,
    config: &Config,
    disk_cache: Option<Arc<DiskCache>>,
) -> Result<Option<Arc<RemoteStore>>, ObjectStorageError> {
    if url.is_empty() {
        return Ok(None);
    }
    let options = store_options(&config.object_store).map_err(ObjectStorageError)?;
    let metadata_bytes_max =
        usize::try_from(budget_bytes(config) / BUDGET_PER_BUFFER).unwrap_or(usize::MAX);
    let store = RemoteStore::open(url, &StoreOptions { metadata_bytes_max, disk_cache, ..options });
    Ok(Some(Arc::new(store.map_err(|reason| ObjectStorageError(format!("{key}: {reason}")))?)))
}

/// Deletes the disk cache of the last run, and returns a new one if this node needs one.
fn open_disk_cache(config: &Config, is_chosen: &dyn Fn(&str) -> bool) -> Option<Arc<DiskCache>> {
    // The files must also go if the cache has been disabled since, because nothing else erases them.
    let directory = config.data_dir.join(DISK_CACHE_DIRECTORY);
    if directory.exists()
        && let Err(error) = std::fs::remove_dir_all(&directory)
    {
        tracing::warn!(
            "failed to delete {}: {error}; delete it yourself, because it can keep deleted records, \
             and restart the server to cache objects on the disk again",
            directory.display()
        );
        return None;
    }

    let tier = &config.tier;
    if tier.url.is_empty() || tier.disk_cache_bytes.0 == 0 || !config.cluster.has_storage() {
        return None;
    }
    // The storage engine reports a data directory that cannot be opened.
    let files = RealFs::open(&config.data_dir).ok()?;
    let disk_bytes = files.space().map_or(u64::MAX, |space| space.total);
    Some(DiskCache::new(Arc::new(files), disk_cache_options(tier, is_chosen, disk_bytes)))
}

fn disk_cache_options(
    config: &TierConfig,
    is_chosen: &dyn Fn(&str) -> bool,
    disk_bytes: u64,
) -> DiskCacheOptions {
    let mut max_bytes = config.disk_cache_bytes.0;
    if !is_chosen("tier.disk_cache_bytes") {
        max_bytes = max_bytes.min(disk_bytes / DISK_PER_CACHE);
    }

    // Uploaded records are evicted above `max_disk_percent`. The cache shrinks only halfway between
    // that and a full disk, which shows that there are none left.
    let free_percent = 100_u64.saturating_sub(config.max_disk_percent.into()) / 2;
    let min_free_bytes = disk_bytes / 100 * free_percent.max(CACHE_FREE_PERCENT_MIN);

    DiskCacheOptions {
        max_bytes,
        min_free_bytes: min_free_bytes.min(CACHE_FREE_BYTES_MAX),
        // No read of an object starts after its release, and the store keeps it for this long after
        // that. The cache thus meets the limit for erasure without learning of any deletion.
        max_idle: Duration::from_millis(config.delete_delay.0),
    }
}

/// Returns a random identifier.
///
/// # Errors
///
/// Fails if the system provides no random numbers.
pub fn random_id() -> Result<u128, ObjectStorageError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| ObjectStorageError(format!("failed to get random bytes: {error}")))?;
    Ok(u128::from_be_bytes(bytes))
}

/// Returns the creation time of the data directory in nanoseconds, which differs in a copy of its files.
/// Returns `None` if the file system does not report it.
pub fn directory_id(config: &Config) -> Option<u64> {
    platform::created_ns(&config.data_dir)
}

/// Fails if an engine needs an object tier.
pub(crate) fn check_no_objects(engine: &dyn Engine) -> Result<(), ObjectStorageError> {
    let rows = ObjectRow::all(engine).map_err(|error| ObjectStorageError(error.to_string()))?;
    if rows.iter().any(|row| row.delete_at_ms.is_none()) {
        let text = "records are stored in an object tier, but tier.url is not set; set it again";
        return Err(ObjectStorageError(text.to_owned()));
    }
    Ok(())
}

/// Returns the engine as a journal, if it is one.
pub fn journal(engine: &Arc<dyn Engine>) -> Option<Arc<JournalEngine>> {
    let engine: Arc<dyn Any + Send + Sync> = engine.clone();
    engine.downcast().ok()
}

/// Starts the uploader of a kernel, if there is an object tier. It ends with the kernel's tasks.
///
/// # Errors
///
/// Returns [`ObjectStorageError`] if records are in an object tier that is not configured, or if
/// the thread cannot be started.
pub fn start_uploader(
    stores: &ObjectStorage,
    engine: &Arc<dyn Engine>,
    shard: u16,
    cluster_id: Option<u128>,
    config: &Config,
    context: &ServiceContext,
) -> Result<(), ObjectStorageError> {
    let uploader = journal(engine).and_then(|journal| journal.uploader(engine.clone()));
    let Some(mut uploader) = uploader else {
        return check_no_objects(&**engine);
    };

    // The uploader also stores a recovery image of the shard's state, for `restore --from-tier`.
    if let Some((_, store)) = &stores.tier {
        let writer = ImageWriter::new(store.clone(), shard, cluster_id, redact_row);
        let interval = Duration::from_millis(config.tier.catalog_interval.0);
        uploader.upload_image(Box::new(writer), interval);
    }
    // A standby recognizes the store by the claim of shard 0, even if the cluster is new.
    if shard == 0 && !config.cluster.other_site.is_empty() {
        uploader.upload_image_now();
    }
    // Only a single server is identified by its data directory. In a cluster, each replica of a
    // shard has another directory, although they all have the same history.
    if !config.cluster.is_enabled()
        && let Some(id) = directory_id(config)
    {
        uploader.set_directory_id(id);
    }

    let handle = uploader
        .spawn()
        .map_err(|error| ObjectStorageError(format!("failed to start the uploader: {error}")))?;
    // The task only owns the handle, so that the handle is dropped when the kernel closes.
    context.spawn(async move {
        let _handle = handle;
        std::future::pending::<()>().await;
    });
    Ok(())
}

/// Returns the value that a row has in the recovery image, or `None` if it is left out.
fn redact_row(
    table: &str,
    key: &[u8],
    value: Bytes,
    omitted: &mut BTreeSet<String>,
) -> Option<Bytes> {
    match table {
        // Copiers need the epochs and the losses of the logs after a recovery (ADRs 111 and 122).
        cluster::SHARD_TABLE
        | "log_epochs"
        | "log_losses"
        | "log_gaps"
        | "log_purges"
        | "log_watches" => Some(value),
        // These rows describe the lost disk, so an operator has nothing to set again.
        "erasure" => None,
        "node" if key == b"server/directory-id" => None,
        _ if PUBLIC_COORDINATORS.contains(&storage::row_in_tenant(table, key).0) => Some(value),
        _ => broker::redact_row(table, key, value, omitted),
    }
}

fn store_options(config: &ObjectStoreConfig) -> Result<StoreOptions, String> {
    let read = |name: &str, secret: &Secret| {
        let text = secret.read().and_then(|bytes| {
            bytes.map(String::from_utf8).transpose().map_err(|_| "it is not text".to_owned())
        });
        text.map_err(|reason| format!("object_store.{name}: {reason}"))
    };

    let is_separator = |letter: char| letter == ',' || letter.is_whitespace();
    let current = read("encryption_key", &config.encryption_key)?;
    if current.as_ref().is_some_and(|key| key.contains(is_separator)) {
        return Err("object_store.encryption_key: it must not contain spaces or commas".to_owned());
    }

    let previous = read("previous_encryption_keys", &config.previous_encryption_keys)?;
    let previous = previous.iter().flat_map(|keys| keys.split(is_separator));
    let previous: Vec<_> = previous.filter(|key| !key.is_empty()).map(str::as_bytes).collect();

    let keys =
        Keys::new(current.as_deref().map(str::as_bytes), &previous, config.allow_unencrypted);
    let keys = keys.map_err(|reason| format!("[object_store]: {reason}"))?;
    Ok(StoreOptions { keys, ..config.access()? })
}

fn tier_options(
    server: &Config,
    disk_cache_bytes: Option<u64>,
    new_namespace: u128,
) -> TierOptions {
    // A cache that fills the budget would make the server close the readers that it serves.
    let config = &server.tier;
    let mut cache_bytes = config.cache_bytes.0;
    if cache_bytes == TierConfig::default().cache_bytes.0 {
        cache_bytes = cache_bytes.min(budget_bytes(server) / BUDGET_PER_BUFFER);
    }

    TierOptions {
        local_max_age_ms: config.local_max_age.0.map(|span| span.0),
        max_disk_percent: config.max_disk_percent.into(),
        object_bytes: config.object_bytes.0,
        cache_bytes,
        delete_delay: Duration::from_millis(config.delete_delay.0),
        upload_within_ms: config.upload_within.0,
        erase_within_ms: config.erase_within.0.map(|span| span.0),
        new_namespace,
        staging: staging_options(server, cache_bytes.max(disk_cache_bytes.unwrap_or(0))),
        ..TierOptions::default()
    }
}

/// Returns the settings of bucket streams, whose staged objects fill at most half of the largest
/// cache. Packs are then built without downloads.
fn staging_options(config: &Config, cache_bytes: u64) -> StagingOptions {
    let backlog_bytes_max = (cache_bytes / 2).min(STAGED_BYTES_MAX);
    let mut options = StagingOptions { backlog_bytes_max, ..StagingOptions::default() };
    if cfg!(debug_assertions) && std::env::var_os("ROBUST_TEST_PATIENT_STAGING").is_some() {
        options.timeout = PATIENT_STAGING_TIMEOUT;
    }

    match super::bucket_support(config) {
        BucketSupport::Unavailable | BucketSupport::Optional => options,
        BucketSupport::Forced => StagingOptions {
            delay: FORCED_STAGING_DELAY,
            quiet_bytes_per_second: 0,
            batch_bytes_min: 0,
            backlog_bytes_max: backlog_bytes_max.max(StagingOptions::default().backlog_bytes_max),
            ..options
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_budget(bytes: u64) -> Config {
        let mut config = Config::default();
        config.memory.budget.0 = Some(config::ByteSize(bytes));
        config
    }

    #[test]
    fn default_cache_shrinks_with_a_small_budget() {
        assert_eq!(tier_options(&with_budget(64 << 20), None, 0).cache_bytes, 16 << 20);
    }

    #[test]
    fn staged_objects_fit_in_half_of_the_largest_cache() {
        let limit = |disk_cache_bytes| {
            tier_options(&with_budget(1 << 30), disk_cache_bytes, 0).staging.backlog_bytes_max
        };
        let disk_caches = [None, Some(1 << 20), Some(1 << 30), Some(10 << 30)];
        assert_eq!(disk_caches.map(limit), [32 << 20, 32 << 20, 512 << 20, 2 << 30]);
    }

    #[test]
    fn default_disk_cache_follows_the_size_of_the_disk() {
        let limits = |disk_bytes| {
            let options = disk_cache_options(&TierConfig::default(), &|_| false, disk_bytes);
            [options.max_bytes, options.min_free_bytes]
        };
        assert_eq!(limits(100 << 20), [10 << 20, 15 << 20]);
        assert_eq!(limits(1 << 40), [10 << 30, 8 << 30]);

        let chosen = disk_cache_options(&TierConfig::default(), &|_| true, 100 << 20);
        assert_eq!(chosen.max_bytes, 10 << 30);
    }

    #[test]
    fn tier_defaults_match_journal_defaults() {
        let configured = tier_options(&with_budget(1 << 30), None, 0);
        let own = TierOptions::default();
        assert_eq!(format!("{configured:?}"), format!("{own:?}"));
    }

    #[test]
    fn image_without_a_key_has_the_rows_of_every_coordinator() {
        let protocols = crate::registry::protocols::all();
        let mut omitted = BTreeSet::new();
        let hosted = protocols.iter().flat_map(|it| it.coordinators(broker_api::Seed([0; 32])));
        for table in hosted.chain(crate::registry::coordinators()).map(|it| it.name()) {
            let of_tenant = [b"\0\0\0\x01", table.as_bytes(), b"\0key"].concat();
            assert!(redact_row(table, b"key", Bytes::new(), &mut omitted).is_some(), "{table}");
            assert!(redact_row("tenant_rows", &of_tenant, Bytes::new(), &mut omitted).is_some());
        }
    }
}
