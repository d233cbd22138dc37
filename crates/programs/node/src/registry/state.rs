//! The state that all kernels and listeners of one server share.

use std::sync::Arc;

use broker::Protocols;
use config::Config;
use leafnode::LeafLinks;
use model::counter::Counter;
use storage_journal::tier::ObjectTier;
use storage_journal::vfs::Reclaimable;

#[cfg(feature = "standard")]
use super::allow_list::AllowList;
#[cfg(feature = "standard")]
use super::object_storage::{ObjectStorage, ObjectStorageError};
use super::secrets::{SecretError, SecretKeys};
use super::{leaf_links, protocols};

/// The reason why a server cannot use its keys or its object stores.
#[derive(Debug, thiserror::Error)]
pub enum ServerStateError {
    /// A key cannot be read or is invalid.
    #[error(transparent)]
    Secrets(#[from] SecretError),
    /// An object store is misconfigured.
    #[cfg(feature = "standard")]
    #[error(transparent)]
    ObjectStorage(#[from] ObjectStorageError),
}

/// The state of one server that exists before its storage opens, and outlives its kernels.
#[derive(Debug)]
pub struct ServerState {
    /// The protocols, with the settings and the counters of this server.
    pub protocols: Protocols,
    /// The links to hubs and leaf nodes, which their sessions register.
    pub leaf_links: Arc<LeafLinks>,
    /// The keys of the stored secrets.
    pub secrets: Arc<SecretKeys>,
    /// The object tier and the backups.
    #[cfg(feature = "standard")]
    pub object_storage: Arc<ObjectStorage>,
    /// The hosts and the locations that the connectors of clients can use.
    #[cfg(feature = "standard")]
    pub allow_list: Arc<AllowList>,
    /// The exports and imports between tenants.
    pub imports: Arc<imports::Registry>,
    /// The memory of the reads of stored records.
    pub read_memory: Arc<storage::ReadMemory>,
    /// The logins that were refused because of earlier failures.
    pub throttled_logins: Arc<Counter>,
    /// The records that searches have examined.
    pub searched_records: Counter,
}

impl ServerState {
    /// Reads the keys and tests the object stores. Blocks. `is_chosen` tells whether the operator has
    /// set a key of the configuration, even if to its default.
    ///
    /// # Errors
    ///
    /// Returns [`ServerStateError`] if one of them cannot be used.
    pub fn open(
        config: &Config,
        #[cfg_attr(not(feature = "standard"), expect(unused_variables, reason = "it has no tier"))]
        is_chosen: &dyn Fn(&str) -> bool,
    ) -> Result<Arc<Self>, ServerStateError> {
        let leaf_links = leaf_links::configured(config);
        Ok(Arc::new(Self {
            protocols: Protocols(protocols::configured(config, leaf_links.clone()).into()),
            leaf_links,
            secrets: Arc::new(SecretKeys::load(&config.security)?),
            #[cfg(feature = "standard")]
            object_storage: Arc::new(ObjectStorage::open(config, is_chosen)?),
            #[cfg(feature = "standard")]
            allow_list: Arc::new(AllowList::new(&config.security)),
            imports: Arc::default(),
            read_memory: Arc::default(),
            throttled_logins: Arc::default(),
            searched_records: Counter::default(),
        }))
    }

    /// Returns the object tier of a single node or of shard 0, if the build and the configuration have one.
    pub fn tier(&self) -> Option<&'static ObjectTier> {
        #[cfg(feature = "standard")]
        return self.object_storage.tier();
        #[cfg(not(feature = "standard"))]
        None
    }

    /// Returns the tier's cache on the disk, whose space the storage engines can take, if there is one.
    pub fn disk_cache(&self) -> Option<Arc<dyn Reclaimable>> {
        #[cfg(feature = "standard")]
        return self.object_storage.disk_cache().map(|cache| cache.clone() as _);
        #[cfg(not(feature = "standard"))]
        None
    }
}
