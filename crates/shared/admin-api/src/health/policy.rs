//! The state, the kind of alarm and the delay that follow from a cause.

use super::{AlarmKind, Cause, HealthState, ObjectKind, Problem};

/// The time in milliseconds for which a loss or a crash is a problem.
pub const EVENT_DURATION_MS: i64 = 86_400_000;

/// The time for which a condition of a cluster must last to raise its alarm. A failover takes less.
const FAILOVER_MS: u64 = 5_000;
/// The time for which a denial must last. It does not end by itself, but grants change in steps.
const DENIAL_MS: u64 = 10_000;
/// The time for which an error must last, so that the restart of another system raises no alarm.
const RETRIES_MS: u64 = 60_000;
/// The same for a site. The hub notices a restart of the site as a disconnection, not as an error.
const SITE_RETRIES_MS: u64 = 30_000;
/// The same for the standby cluster, whose causes can follow each other during one outage.
const STANDBY_MS: u64 = 30_000;
/// The same for its first copy, which can take hours. One that stalls has a fault instead.
const FIRST_COPY_MS: u64 = 26 * 3_600_000;
/// The age of a site's oldest waiting record that raises an alarm, as for a reader.
const UNSENT_MS: u64 = 26 * 3_600_000;

/// Returns the kind of alarm for an object that has stopped with an error.
fn failure_kind(object: ObjectKind) -> AlarmKind {
    match object {
        ObjectKind::Node | ObjectKind::Shard | ObjectKind::Replica => AlarmKind::ReplicaFault,
        ObjectKind::Standby => AlarmKind::StandbyLag,
        ObjectKind::Site => AlarmKind::SiteFailing,
        ObjectKind::Pipeline | ObjectKind::Connector => AlarmKind::RuleFailing,
        ObjectKind::Stream => AlarmKind::MirrorFailing,
        ObjectKind::Agent => AlarmKind::AgentFailing,
        ObjectKind::Watch | ObjectKind::Device | ObjectKind::Topic => AlarmKind::Silence,
        ObjectKind::Group
        | ObjectKind::ShareGroup
        | ObjectKind::RocketmqGroup
        | ObjectKind::Consumer
        | ObjectKind::Queue
        | ObjectKind::SharedSubscription
        | ObjectKind::Session => AlarmKind::ReaderStalled,
    }
}

impl Problem {
    /// Returns the kind of the problem's alarm.
    pub fn kind(&self) -> AlarmKind {
        self.classify().0
    }

    /// Returns the state of an object with this problem.
    pub fn state(&self) -> HealthState {
        self.classify().1
    }

    fn classify(&self) -> (AlarmKind, HealthState) {
        use HealthState::{Degraded, Failing};

        let failure = failure_kind(self.object.kind);
        match self.cause {
            Cause::UnreadTooOld { .. } => (AlarmKind::ReaderStalled, Degraded),
            Cause::RemovalNear { .. }
            | Cause::RefusalNear { .. }
            | Cause::CaptureSuspended { .. }
            | Cause::OffsetsExpiring { .. } => (AlarmKind::NearLimit, Degraded),
            Cause::RecordsLost { .. } => (AlarmKind::RecordsLost, Degraded),
            Cause::DeadLettersBlocked { .. } => (AlarmKind::DeadLettersBlocked, Degraded),

            Cause::Disconnected { .. } if self.object.kind == ObjectKind::Site => {
                (AlarmKind::SiteSilent, Failing)
            }
            Cause::Unreachable { .. }
            | Cause::Denied { .. }
            | Cause::Failed { .. }
            | Cause::Disconnected { .. }
            | Cause::RecordsRefused { .. }
            | Cause::FieldsMissing { .. }
            | Cause::TasksFailing { .. }
            | Cause::AgentOffline { .. }
            | Cause::Unknown => (failure, Failing),
            Cause::UnknownGap | Cause::PowerLoss => (AlarmKind::UnknownGaps, Degraded),
            Cause::DeadLetters { .. } => (AlarmKind::RuleDeadLetters, Degraded),
            Cause::BacklogGrowing { .. } => (AlarmKind::RuleBacklog, Degraded),
            Cause::Silent { .. } => (AlarmKind::Silence, Failing),
            Cause::RecordsDropped { .. } => (AlarmKind::SyncDrops, Degraded),
            Cause::SyncBehind => (AlarmKind::SiteFailing, Degraded),
            Cause::SiteRuleFailing { .. } => (AlarmKind::SiteAlarm, Failing),
            Cause::SiteLoss { .. } => (AlarmKind::RecordsLost, Degraded),
            Cause::DuplicateName => (AlarmKind::DuplicateSite, Degraded),
            Cause::SiteAlarms { .. } => (AlarmKind::SiteAlarm, Degraded),

            Cause::UncleanStop => (AlarmKind::UncleanStop, Degraded),
            Cause::DiskNearlyFull { .. } => (AlarmKind::DiskSpace, Degraded),
            Cause::BacklogOnDisk { .. } => (AlarmKind::Backlog, Degraded),
            Cause::MemoryNearlyFull { .. } => (AlarmKind::Memory, Degraded),
            Cause::SlowDisk { .. } => (AlarmKind::SlowSyncs, Degraded),
            Cause::SerialWork { .. } => (AlarmKind::SerialWork, Degraded),
            Cause::DiskFailed => (AlarmKind::StoragePoisoned, Failing),
            Cause::StorageDamaged { .. } => (AlarmKind::StorageDamage, Degraded),
            Cause::ObjectTierFailed { .. } => (AlarmKind::ObjectTier, Degraded),
            Cause::BackupFailed { .. } => (AlarmKind::BackupFailed, Degraded),
            Cause::CertificateExpiring { .. } => (AlarmKind::Certificate, Degraded),
            Cause::TooManyFiles { .. } => (AlarmKind::OpenFiles, Degraded),
            Cause::ClockJumped { .. } => (AlarmKind::Clock, Degraded),
            Cause::JobsLate { .. } => (AlarmKind::BackgroundDelay, Degraded),

            Cause::NoQuorum { .. } => (AlarmKind::QuorumLost, Failing),
            Cause::NoLeader { .. } => (AlarmKind::ShardLeader, Failing),
            Cause::NodeOffline => (AlarmKind::NodeOffline, Failing),
            Cause::NodeSlow { .. } => (AlarmKind::SlowNode, Degraded),
            Cause::ClockSkewed { .. } => (AlarmKind::ClockSkew, Degraded),
            Cause::WritesDiscarded { .. } => (AlarmKind::DiscardedWrites, Degraded),
            Cause::ReplicaBehind { .. } => (AlarmKind::ReplicaLag, Degraded),
            Cause::RelayStalled { .. } => (AlarmKind::RelayBacklog, Degraded),
            Cause::MoveStalled { .. } => (AlarmKind::MoveStalled, Degraded),
            Cause::StandbyBehind { .. } | Cause::StandbyNodeFailed { .. } => {
                (AlarmKind::StandbyLag, Degraded)
            }
            Cause::StandbySilent | Cause::StandbyDiskFailed { .. } => {
                (AlarmKind::StandbyLag, Failing)
            }
        }
    }

    /// Returns the time in milliseconds for which the problem must last to raise an alarm, or `None`
    /// if it raises none.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most causes need no delay")]
    fn alarm_delay_ms(&self) -> Option<u64> {
        let is_of_cluster = matches!(
            self.kind(),
            AlarmKind::QuorumLost
                | AlarmKind::ShardLeader
                | AlarmKind::NodeOffline
                | AlarmKind::SlowNode
                | AlarmKind::ClockSkew
                | AlarmKind::ReplicaLag
                | AlarmKind::ReplicaFault
        );
        match self.cause {
            _ if is_of_cluster => Some(FAILOVER_MS),
            Cause::StandbyBehind { lag_ms: None } => Some(FIRST_COPY_MS),
            _ if self.object.kind == ObjectKind::Standby => Some(STANDBY_MS),
            Cause::Disconnected { tolerated_ms } => tolerated_ms,
            Cause::SiteRuleFailing { .. } | Cause::DeadLetters { is_frequent: false, .. } => None,
            Cause::SyncBehind => Some(UNSENT_MS),
            Cause::Denied { .. } => Some(DENIAL_MS),
            Cause::Failed { .. } if self.object.kind == ObjectKind::Site => Some(SITE_RETRIES_MS),
            Cause::Unreachable { .. } | Cause::Failed { .. } | Cause::FieldsMissing { .. } => {
                Some(RETRIES_MS)
            }
            // The other causes are reported only once they are certain.
            _ => Some(0),
        }
    }

    /// Returns `true` for a loss or a crash that is more than a day old.
    pub fn has_expired(&self, now_ms: i64) -> bool {
        self.kind().is_event() && now_ms.saturating_sub(self.since_ms) >= EVENT_DURATION_MS
    }

    /// Returns `true` if the problem raises an alarm, unless a user has silenced or acknowledged it.
    pub fn is_alarming(&self, now_ms: i64) -> bool {
        let lasted_ms = u64::try_from(now_ms.saturating_sub(self.since_ms)).unwrap_or(0);
        !self.has_expired(now_ms) && self.alarm_delay_ms().is_some_and(|ms| lasted_ms >= ms)
    }

    /// Returns the cause without its figures. The problems of one tenant that have the same kind and
    /// the same key make one alarm.
    pub fn cause_key(&self) -> (&'static str, &str) {
        let detail = match &self.cause {
            Cause::RemovalNear { limit: text, .. }
            | Cause::RefusalNear { limit: text, .. }
            | Cause::DeadLettersBlocked { queue: text }
            | Cause::Unreachable { address: text, .. }
            | Cause::Denied { error: text }
            | Cause::Failed { error: text }
            | Cause::RecordsRefused { error: text }
            | Cause::DeadLetters { reason: text, .. }
            | Cause::FieldsMissing { reason: text }
            | Cause::SiteRuleFailing { error: text }
            | Cause::StorageDamaged { damage: text } => text.as_str(),
            Cause::RecordsDropped { reason } => reason.as_deref().unwrap_or_default(),
            Cause::SiteAlarms { kinds, .. } => kinds.first().map_or("", String::as_str),

            // Each watch has its own list of silent devices.
            Cause::Silent { .. } => self.object.parent.as_ref().unwrap_or(&self.object.name),
            // These texts mix a reason with changing figures, so each object has its own alarm.
            Cause::SiteLoss { .. } | Cause::NodeSlow { .. } | Cause::MoveStalled { .. } => {
                &self.object.name
            }

            // These causes have only figures, or only one object has them.
            Cause::UnreadTooOld { .. }
            | Cause::OffsetsExpiring { .. }
            | Cause::CaptureSuspended { .. }
            | Cause::RecordsLost { .. }
            | Cause::Disconnected { .. }
            | Cause::UnknownGap
            | Cause::BacklogGrowing { .. }
            | Cause::SyncBehind
            | Cause::DuplicateName
            | Cause::TasksFailing { .. }
            | Cause::AgentOffline { .. }
            | Cause::UncleanStop
            | Cause::PowerLoss
            | Cause::DiskNearlyFull { .. }
            | Cause::BacklogOnDisk { .. }
            | Cause::MemoryNearlyFull { .. }
            | Cause::SlowDisk { .. }
            | Cause::SerialWork { .. }
            | Cause::DiskFailed
            | Cause::ObjectTierFailed { .. }
            | Cause::BackupFailed { .. }
            | Cause::CertificateExpiring { .. }
            | Cause::TooManyFiles { .. }
            | Cause::ClockJumped { .. }
            | Cause::JobsLate { .. }
            | Cause::NoQuorum { .. }
            | Cause::NoLeader { .. }
            | Cause::NodeOffline
            | Cause::ClockSkewed { .. }
            | Cause::WritesDiscarded { .. }
            | Cause::ReplicaBehind { .. }
            | Cause::RelayStalled { .. }
            | Cause::StandbyBehind { .. }
            | Cause::StandbySilent
            | Cause::StandbyDiskFailed { .. }
            | Cause::StandbyNodeFailed { .. }
            | Cause::Unknown => "",
        };
        (self.cause.name(), detail)
    }
}
