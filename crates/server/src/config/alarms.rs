//! `[alarms]`: from when on something is alarming.

use std::time::Duration;

use super::keys::{Key, key};
use super::{ByteSize, Config, ConfigDuration};
use crate::watch::Thresholds;

/// `[alarms]`.
#[derive(Clone, Debug)]
pub struct AlarmsConfig {
    /// Free bytes on the disk.
    pub min_disk_free: ByteSize,
    /// How long a sync takes.
    pub max_fsync_latency: ConfigDuration,
    /// How long a certificate is still good.
    pub certificate_expiry: ConfigDuration,
}

impl Default for AlarmsConfig {
    fn default() -> Self {
        Self {
            min_disk_free: ByteSize(1 << 30),
            max_fsync_latency: ConfigDuration(1_000),
            certificate_expiry: ConfigDuration(21 * 86_400_000),
        }
    }
}

impl AlarmsConfig {
    /// The same for whoever looks.
    pub fn thresholds(&self) -> Thresholds {
        Thresholds {
            disk_free: self.min_disk_free.0,
            sync: Duration::from_millis(self.max_fsync_latency.0),
            certificate: Duration::from_millis(self.certificate_expiry.0),
        }
    }
}

/// Its keys.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        ByteSize,
        "alarms",
        "disk_free",
        alarms.min_disk_free,
        "Less free space on the disk of the data folder is alarming; on a small disk a tenth of it."
    ),
    key!(
        Config,
        ConfigDuration,
        "alarms",
        "slow_sync",
        alarms.max_fsync_latency,
        "It is alarming when a sync of the disk takes so long on average."
    ),
    key!(
        Config,
        ConfigDuration,
        "alarms",
        "certificate",
        alarms.certificate_expiry,
        "It is alarming when a certificate ends within this time."
    ),
];
