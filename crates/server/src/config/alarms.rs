//! `[alarms]`: the thresholds at which alarms are raised.

use std::time::Duration;

use super::keys::{Key, key};
use super::{ByteSize, Config, ConfigDuration};
use crate::watch::Thresholds;

/// `[alarms]`.
#[derive(Clone, Debug)]
pub struct AlarmsConfig {
    /// Minimum free disk space.
    pub min_disk_free: ByteSize,
    /// Maximum average fsync latency.
    pub max_fsync_latency: ConfigDuration,
    /// Minimum remaining validity of a certificate.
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
    /// Converts the section to the thresholds of the health monitor.
    pub fn thresholds(&self) -> Thresholds {
        Thresholds {
            disk_free: self.min_disk_free.0,
            sync: Duration::from_millis(self.max_fsync_latency.0),
            certificate: Duration::from_millis(self.certificate_expiry.0),
        }
    }
}

/// The keys of `[alarms]`.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        ByteSize,
        "alarms",
        "disk_free",
        alarms.min_disk_free,
        "Free space on the disk of the data directory below which the `disk_space` alarm \
             is raised. On a small disk, the threshold is at most a tenth of its size."
    ),
    key!(
        Config,
        ConfigDuration,
        "alarms",
        "slow_sync",
        alarms.max_fsync_latency,
        "Average fsync latency at which the `slow_syncs` alarm is raised."
    ),
    key!(
        Config,
        ConfigDuration,
        "alarms",
        "certificate",
        alarms.certificate_expiry,
        "Time before a certificate expires at which the `certificate` alarm is raised."
    ),
];
