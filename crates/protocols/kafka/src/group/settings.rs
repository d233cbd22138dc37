//! The settings of transactions, consumer groups and share groups.

use broker_api::Now;
use kafka_codec::Text;

use super::GroupCoordinator;
use super::heartbeat::Timing;
use crate::internal::ShareState;
use crate::settings::keys::{GROUP_PROTOCOLS, items, reset_duration_ms};

/// The timestamps with which ListOffsets asks for the end and the start of a partition.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

impl GroupCoordinator {
    pub(super) fn transaction_timeout_max_ms(&self) -> i64 {
        self.settings.number("transaction.max.timeout.ms")
    }

    /// Returns `true` if members can join a group with the protocol of KIP-848.
    pub(super) fn allows_consumer_protocol(&self) -> bool {
        items(&self.settings.text(GROUP_PROTOCOLS)).any(|protocol| protocol == "consumer")
    }

    pub(super) fn consumer_timing(&self, group: &Text) -> Timing {
        self.timing(group, "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms")
    }

    pub(super) fn share_timing(&self, group: &Text) -> Timing {
        self.timing(group, "share.session.timeout.ms", "share.heartbeat.interval.ms")
    }

    /// Reads the timing of a group from the settings named `session` and `heartbeat`.
    fn timing(&self, group: &Text, session: &'static str, heartbeat: &'static str) -> Timing {
        let session_timeout = self.settings.group_duration(group, session);
        // The two are set independently, and a member must not expire between its heartbeats.
        let heartbeat_interval =
            self.settings.group_duration(group, heartbeat).min(session_timeout / 2);
        Timing { session_timeout, heartbeat_interval }
    }

    pub(super) fn share_settings(&self, group: &Text, now: Now) -> ShareState {
        let number = |name| i32::try_from(self.settings.group_number(group, name)).unwrap_or(0);
        let reset = self.settings.group_text(group, "share.auto.offset.reset");
        let isolation = self.settings.group_text(group, "share.isolation.level");
        ShareState {
            lock_duration_ms: number("share.record.lock.duration.ms"),
            delivery_limit: number("share.delivery.count.limit"),
            locks_max: number("share.partition.max.record.locks"),
            allows_renewal: self.settings.group_text(group, "share.renew.acknowledge.enable")
                == "true",
            reads_uncommitted: isolation == "read_uncommitted",
            start: match reset_duration_ms(&reset) {
                Some(duration_ms) => now.unix_ms.saturating_sub(duration_ms).max(0),
                None if reset == "earliest" => EARLIEST,
                None => LATEST,
            },
            ..ShareState::default()
        }
    }
}
