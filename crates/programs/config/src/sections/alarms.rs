//! `[alarms]`: the thresholds at which alarms are raised.

use std::time::Duration;

use crate::schema::section;
use crate::{ByteSize, Config, ConfigDuration};

/// The thresholds at which alarms are raised.
#[derive(Clone, Copy, Debug, Default)]
pub struct Thresholds {
    /// Minimum free bytes on the disk of the data directory.
    pub disk_free: u64,
    /// Maximum pinned bytes of all sessions and queues.
    pub backlog: u64,
    /// Maximum delay of a background job.
    pub delay: Duration,
    /// Maximum average fsync latency.
    pub sync: Duration,
    /// Minimum remaining validity of a certificate.
    pub certificate: Duration,
}

section! {
    /// `[alarms]`.
    pub struct AlarmsConfig in "alarms" at Config.alarms {
        /// Free space on the disk of the data directory below which the `disk_space` alarm is
        /// raised. On a small disk, the threshold is at most a tenth of its size.
        pub min_disk_free: ByteSize = ByteSize(1 << 30),
        /// Size of the messages that are stored only because sessions and queues have not consumed
        /// them, at which the `backlog` alarm is raised. The threshold is at most a quarter of the
        /// disk space that these messages can use.
        pub max_backlog: ByteSize = ByteSize(10 << 30),
        /// Delay of a background job, such as compaction or erasure, at which the `background_delay`
        /// alarm is raised.
        pub max_background_delay: ConfigDuration = ConfigDuration(600_000),
        /// Average fsync latency at which the `slow_syncs` alarm is raised.
        pub max_fsync_latency: ConfigDuration = ConfigDuration(1_000),
        /// Time before a certificate expires at which the `certificate` alarm is raised.
        pub certificate_expiry: ConfigDuration = ConfigDuration(21 * 86_400_000),
    }
}

impl AlarmsConfig {
    /// Converts the section to the thresholds of the health monitor.
    pub fn thresholds(&self) -> Thresholds {
        Thresholds {
            disk_free: self.min_disk_free.0,
            backlog: self.max_backlog.0,
            delay: Duration::from_millis(self.max_background_delay.0),
            sync: Duration::from_millis(self.max_fsync_latency.0),
            certificate: Duration::from_millis(self.certificate_expiry.0),
        }
    }
}
