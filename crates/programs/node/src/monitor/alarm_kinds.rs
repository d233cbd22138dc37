//! The properties of the kinds of alarms that matter for restarts and leader changes.

use std::time::Duration;

use admin_api::{Alarm, AlarmKind, ObjectKind};

/// Returns `true` if all nodes of a cluster raise the alarm for the same cause.
pub fn is_about_cluster(alarm: &Alarm) -> bool {
    matches!(
        alarm.known_kind(),
        Some(
            AlarmKind::NodeOffline
                | AlarmKind::ReplicaLag
                | AlarmKind::ReplicaFault
                | AlarmKind::ShardLeader
                | AlarmKind::ClockSkew
                | AlarmKind::SlowNode
        )
    )
}

/// Returns `true` if the object of an alarm is a node.
pub(super) fn is_about_node(alarm: &Alarm) -> bool {
    alarm.problems().all(|problem| problem.object.kind == ObjectKind::Node)
}

/// Returns `true` if only a leader sees or reports the cause, so that the alarm can move to another
/// node. The other alarms are about the node that raises them.
pub(super) fn depends_on_leader(alarm: &Alarm) -> bool {
    let is_of_shard = matches!(
        alarm.known_kind(),
        Some(
            AlarmKind::Backlog
                | AlarmKind::StorageDamage
                | AlarmKind::BackgroundDelay
                | AlarmKind::ObjectTier
                | AlarmKind::BackupFailed
        )
    );
    is_of_shard || is_about_cluster(alarm) || !is_about_node(alarm)
}

/// Returns the time within which a node that has started, or a new leader, notices a cause that
/// continues. It is `None` for a loss or a crash, which cannot be found again.
pub(super) const fn detection_time(kind: AlarmKind) -> Option<Duration> {
    let seconds = match kind {
        // The first sample shows these causes.
        AlarmKind::DiskSpace
        | AlarmKind::StoragePoisoned
        | AlarmKind::Certificate
        | AlarmKind::Clock => 5,

        // Clients and nodes must reconnect first, and services must load their state.
        AlarmKind::Memory
        | AlarmKind::SlowSyncs
        | AlarmKind::OpenFiles
        | AlarmKind::StorageDamage
        | AlarmKind::QuorumLost
        | AlarmKind::NodeOffline
        | AlarmKind::ReplicaLag
        | AlarmKind::ReplicaFault
        | AlarmKind::ShardLeader
        | AlarmKind::ClockSkew
        | AlarmKind::SiteSilent
        | AlarmKind::Silence => 30,

        // These causes must last for up to a minute, or are sampled less often.
        AlarmKind::Backlog
        | AlarmKind::SerialWork
        | AlarmKind::ObjectTier
        | AlarmKind::RelayBacklog
        | AlarmKind::MoveStalled
        | AlarmKind::StandbyLag
        | AlarmKind::SlowNode
        | AlarmKind::SiteAlarm
        | AlarmKind::SiteFailing
        | AlarmKind::RuleFailing
        | AlarmKind::MirrorFailing
        | AlarmKind::ReaderStalled
        | AlarmKind::NearLimit
        | AlarmKind::DeadLettersBlocked => 2 * 60,

        // These causes must last for up to ten minutes, or must occur again.
        AlarmKind::BackgroundDelay
        | AlarmKind::BackupFailed
        | AlarmKind::DuplicateSite
        | AlarmKind::AgentFailing
        | AlarmKind::RuleDeadLetters
        | AlarmKind::RuleBacklog => 12 * 60,

        AlarmKind::UncleanStop
        | AlarmKind::RecordsLost
        | AlarmKind::SyncDrops
        | AlarmKind::UnknownGaps
        | AlarmKind::DiscardedWrites => return None,
    };
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_losses_and_crashes_have_no_detection_time() {
        for &kind in AlarmKind::ALL {
            assert_eq!(detection_time(kind).is_none(), kind.is_event(), "{kind:?}");
        }
    }
}
