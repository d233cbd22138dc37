//! `[tier]`, `[backup]` and `[object_store]`: the object tier, backups, and the access to their
//! stores.

use std::time::Duration;

use client_tls::CaCertificates;
use storage_object::StoreOptions;

use crate::schema::section;
use crate::{
    ByteSize, Config, ConfigDuration, ConfigError, EngineKind, LoadedConfig, OptionalLimit, Secret,
};

section! {
    /// `[tier]`.
    pub struct TierConfig in "tier" at Config.tier {
        /// Store of the object tier: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`,
        /// `az://CONTAINER/PREFIX` or `file:///PATH`. An empty value keeps all records on the local
        /// disk. All nodes of a cluster need the same value.
        pub url: String = String::new(),
        /// Age from which uploaded records leave the local disk, for streams without their own
        /// `local_max_age`.
        pub local_max_age: OptionalLimit<ConfigDuration> =
            OptionalLimit(Some(ConfigDuration(86_400_000))),
        /// Usage of the disk above which the oldest uploaded records leave it, regardless of their
        /// local retention. The rest of the disk holds new records during an outage of the store.
        pub max_disk_percent: u32 = 70,
        /// Time after which changes of streams, queues, offsets and users are uploaded, for a
        /// recovery from the store. The list of objects follows each upload at once.
        pub catalog_interval: ConfigDuration = ConfigDuration(60_000),
        /// Size before compression at which an object is complete. Objects are built in memory.
        pub object_bytes: ByteSize = ByteSize(16 << 20),
        /// Size of the memory cache for objects. A quarter of it is used for reading ahead, with up
        /// to 8MiB for each sequential reader. The default is at most a quarter of `memory.budget`.
        pub cache_bytes: ByteSize = ByteSize(64 << 20),
        /// Size of the disk cache for objects, which all shards of a node share. An object leaves it
        /// when it has not been read for `delete_delay`. The default is at most a tenth of the disk,
        /// and 0 disables the cache.
        pub disk_cache_bytes: ByteSize = ByteSize(10 << 30),
        /// Time between the expiry of an object's last record and the deletion of the object. An
        /// object in which most records have expired is rewritten after the same time.
        pub delete_delay: ConfigDuration = ConfigDuration(3_600_000),
        /// Time within which a record is uploaded. A shorter `local_max_age` of the tier or of the
        /// stream applies instead, down to two seconds.
        pub upload_within: ConfigDuration = ConfigDuration(300_000),
        /// Time within which a deleted or expired record leaves the store, at least twice
        /// `delete_delay`. `none` selects 25 times `delete_delay`.
        pub erase_within: OptionalLimit<ConfigDuration> = OptionalLimit(None),
    }
}

section! {
    /// `[backup]`.
    pub struct BackupConfig in "backup" at Config.backup {
        /// Store of the backups, in the form of `tier.url`. Only one server or cluster may write
        /// backups to it. An empty value disables backups.
        pub url: String = String::new(),
        /// Age of the newest backup at which the server creates the next one. `none` disables the
        /// schedule. All nodes of a cluster need the same value.
        pub interval: OptionalLimit<ConfigDuration> = OptionalLimit(None),
        /// Number of scheduled backups that are kept. Other backups stay until you delete them.
        pub keep: u32 = 7,
    }
}

section! {
    /// `[object_store]`. Empty values are not set.
    pub struct ObjectStoreConfig in "object_store" at Config.object_store {
        /// URL of the service, such as `http://127.0.0.1:8333` for an S3-compatible server. An
        /// empty value selects the provider's own.
        pub endpoint: String = String::new(),
        /// PEM file with the CA certificates that verify the store and the service that issues its
        /// credentials. An empty value selects the system's CA certificates.
        pub ca_file: String = String::new(),
        /// Region of the S3 buckets. The default is `AWS_REGION`, or else `us-east-1`.
        pub region: String = String::new(),
        /// Access key id for S3, or account name for Azure. Without credentials, the server uses
        /// the provider's environment variables or the identity of the machine.
        pub access_key_id: String = String::new(),
        /// Secret access key for S3, account key for Azure, or the JSON key of a service account
        /// for GCS.
        pub secret_access_key: Secret = Secret::default(),
        /// Maximum duration of one request.
        pub request_timeout: ConfigDuration = ConfigDuration(30_000),
        /// Random key of at least 32 characters, without spaces or commas, with which objects and
        /// backups are encrypted before the upload. They cannot be read without it. An empty value
        /// disables encryption.
        pub encryption_key: Secret = Secret::default(),
        /// Earlier values of `encryption_key`, separated by commas or line breaks. They only
        /// decrypt.
        pub previous_encryption_keys: Secret = Secret::default(),
        /// Whether unencrypted objects are read although `encryption_key` is set. It is needed for
        /// objects that are older than the first key.
        pub allow_unencrypted: bool = false,
    }
}

impl ObjectStoreConfig {
    /// Returns the endpoint and the credentials, without the encryption keys.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if the secret or the CA file cannot be read.
    pub fn access(&self) -> Result<StoreOptions, String> {
        let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let secret = self.secret_access_key.read().and_then(|bytes| {
            bytes.map(String::from_utf8).transpose().map_err(|_| "it is not text".to_owned())
        });

        Ok(StoreOptions {
            endpoint: given(&self.endpoint),
            ca_certificates: CaCertificates::load(&self.ca_file)
                .map_err(|reason| format!("object_store.ca_file: {reason}"))?,
            region: given(&self.region),
            access_key_id: given(&self.access_key_id),
            secret_access_key: secret
                .map_err(|reason| format!("object_store.secret_access_key: {reason}"))?,
            request_timeout: Duration::from_millis(self.request_timeout.0),
            ..StoreOptions::default()
        })
    }
}

impl LoadedConfig {
    /// Validates the three sections, without contacting a store.
    pub(crate) fn check_object_storage(&self) -> Result<(), ConfigError> {
        let Config { tier, backup, object_store, storage, .. } = &self.config;
        for (key, url) in [("tier.url", &tier.url), ("backup.url", &backup.url)] {
            let schemes = ["s3://", "gs://", "az://", "file:///"];
            if !url.is_empty() && !schemes.iter().any(|scheme| url.starts_with(scheme)) {
                let message =
                    format!("expected a URL with {}, found {url:?}", schemes.join(" or "));
                return Err(self.invalid(key, &message));
            }
            if !url.is_empty() && storage.engine != EngineKind::Journal {
                return Err(self.invalid(key, "it requires storage.engine = \"journal\""));
            }
        }
        if backup.interval.0.is_some() && backup.url.is_empty() {
            return Err(self.invalid("backup.interval", "it requires backup.url"));
        }

        let interval_ms = backup.interval.0.map_or(u64::MAX, |span| span.0);
        let ranges = [
            ("backup.interval", interval_ms, 1_000..=u64::MAX, "at least 1s"),
            ("backup.keep", backup.keep.into(), 1..=1_000, "1 to 1000"),
            ("tier.upload_within", tier.upload_within.0, 2_000..=u64::MAX, "at least 2s"),
            (
                "tier.erase_within",
                tier.erase_within.0.map_or(u64::MAX, |span| span.0),
                tier.delete_delay.0.saturating_mul(2)..=u64::MAX,
                "at least twice tier.delete_delay",
            ),
            ("tier.max_disk_percent", tier.max_disk_percent.into(), 1..=100, "1 to 100"),
            ("tier.object_bytes", tier.object_bytes.0, 64 << 10..=256 << 20, "64KiB to 256MiB"),
            ("tier.catalog_interval", tier.catalog_interval.0, 1_000..=3_600_000, "1s to 1h"),
            ("tier.cache_bytes", tier.cache_bytes.0, 4 << 20..=4 << 30, "4MiB to 4GiB"),
            (
                "object_store.request_timeout",
                object_store.request_timeout.0,
                100..=3_600_000,
                "100ms to 1h",
            ),
        ];
        for (key, value, range, expected) in ranges {
            if !range.contains(&value) {
                return Err(self.invalid(key, &format!("expected {expected}")));
            }
        }
        Ok(())
    }
}
