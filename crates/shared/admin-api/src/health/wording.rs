//! The sentence and the remedy for a cause.
//!
//! A sentence begins with the object, and must make sense to a person who does not know the server.
//! A remedy is also shown in the console, so only [`Problem::command`] names `robust-ctl`.

use super::{Cause, Figure, ObjectKind, Problem};
use crate::ClusterCatchUp;

/// The number of further objects that the sentence of an alarm names.
const OTHERS_NAMED: usize = 3;

/// Formats a number with its unit, as in `1 message` or `2 messages`.
fn count(number: u64, unit: &str) -> String {
    format!("{number} {unit}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration in the largest unit of which it has at least two.
fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms} ms"),
        1..120 => count(seconds, "second"),
        120..7_200 => count((seconds + 30) / 60, "minute"),
        7_200..172_800 => count((seconds + 1_800) / 3_600, "hour"),
        _ => count((seconds + 43_200) / 86_400, "day"),
    }
}

/// Formats the difference between two clocks, as in `8 hours ahead of`.
fn skew(skew_ms: i64) -> String {
    let direction = if skew_ms < 0 { "behind" } else { "ahead of" };
    format!("{} {direction}", duration(skew_ms.unsigned_abs()))
}

/// Formats the topic of a group, as in ` in the topic orders`.
fn in_topic(topic: Option<&str>) -> String {
    topic.map(|name| format!(" in the topic {name}")).unwrap_or_default()
}

/// Formats the parts of a cause as the end of a sentence.
fn parts(figures: &[Figure], describe: impl Fn(&Figure) -> String) -> String {
    if figures.is_empty() {
        return String::new();
    }
    format!(": {}", figures.iter().map(describe).collect::<Vec<_>>().join(", "))
}

fn progress(catch_up: &ClusterCatchUp) -> String {
    let size = format!("{} MiB left", catch_up.remaining_bytes.div_ceil(1 << 20));
    match catch_up.remaining_ms {
        Some(ms) => format!("{size}, about {}", duration(ms.max(1_000))),
        None => size,
    }
}

/// Describes a shard without a leader in a way that nobody takes for a lost quorum.
fn waiting(catch_up: &ClusterCatchUp) -> String {
    format!(
        "has a quorum, and waits until node {} has fetched the records that it lacks ({})",
        catch_up.node,
        progress(catch_up)
    )
}

impl Problem {
    /// Describes the problem in one sentence.
    pub fn message(&self) -> String {
        self.message_with(&[], 0)
    }

    /// Describes the problem in one sentence that also mentions `other_count` further objects of its
    /// alarm, of which `others` are the first.
    pub fn message_with(&self, others: &[Self], other_count: u64) -> String {
        let tenant = match self.object.tenant.as_str() {
            "" => String::new(),
            name => format!(" of tenant {name}"),
        };
        let predicate = self.predicate();
        let start = format!("The {}{tenant} {}", self.object, predicate.trim_end_matches('.'));

        let mut named: Vec<_> =
            others.iter().take(OTHERS_NAMED).map(|other| other.object.to_string()).collect();
        if let unnamed @ 1.. = other_count.saturating_sub(named.len() as u64) {
            named.push(format!("{unnamed} more"));
        }
        // The last alarm of a kind also covers the causes that exceed the limit of alarms.
        let has_one_cause = others.iter().all(|other| other.cause_key() == self.cause_key());
        let also =
            if has_one_cause { "also affected" } else { "also affected, partly for other reasons" };
        let sentence = match named.as_slice() {
            [] => format!("{start}."),
            [only] => format!("{start} ({also}: {only})."),
            [first @ .., last] => {
                format!("{start} ({also}: {} and {last}).", first.join(", "))
            }
        };
        // A client chooses the names of its objects, and must not add lines to a log or a chat.
        sentence.replace(char::is_control, " ")
    }

    #[expect(clippy::too_many_lines, reason = "it has one arm for each cause")]
    fn predicate(&self) -> String {
        let kind = self.object.kind;
        match &self.cause {
            Cause::UnreadTooOld { age_ms, topic } => format!(
                "has a message{} that nobody has read for more than {}",
                in_topic(topic.as_deref()),
                duration(*age_ms)
            ),
            Cause::RemovalNear { limit, topic } => format!(
                "has unread messages{} that a limit on their {limit} will soon delete",
                in_topic(topic.as_deref())
            ),
            Cause::RefusalNear { limit, topic } => format!(
                "has so many unread messages{} that a limit on their {limit} will soon refuse new \
                 ones",
                in_topic(topic.as_deref())
            ),
            Cause::OffsetsExpiring { remaining_ms, topic } if kind == ObjectKind::Group => format!(
                "has no members, and will lose its reading position{} in {}",
                in_topic(topic.as_deref()),
                duration(*remaining_ms)
            ),
            Cause::OffsetsExpiring { remaining_ms, .. } => format!(
                "has unread messages, but nobody uses it, so it will be deleted in {}",
                duration(*remaining_ms)
            ),
            Cause::CaptureSuspended { topic } => {
                format!(
                    "will miss messages{} whenever its application is not running, because the server has \
                 stopped saving those that are sent without a confirmation (QoS 0) for it",
                    in_topic(topic.as_deref())
                )
            }
            Cause::RecordsLost { records, is_lower_bound, topic } => format!(
                "has lost {}{}, which the server removed unread{}",
                if *is_lower_bound { "at least " } else { "" },
                count(*records, "message"),
                topic
                    .as_ref()
                    .map(|name| format!(", most recently in the topic {name}"))
                    .unwrap_or_default()
            ),
            Cause::DeadLettersBlocked { queue } if queue.is_empty() => {
                "cannot pass on its failed messages (dead letters), because no queue accepts them"
                    .into()
            }
            Cause::DeadLettersBlocked { queue } => format!(
                "cannot pass on its failed messages (dead letters), because the queue {queue} is \
                 full or refuses them"
            ),

            Cause::Unreachable { address, error } => format!("cannot reach {address}: {error}"),
            Cause::Denied { error } => format!("is denied access: {error}"),
            Cause::Failed { error } if kind == ObjectKind::Site => {
                format!(
                    "has stopped exchanging messages with its hub (the central server): {error}"
                )
            }
            Cause::Failed { error } if kind == ObjectKind::Stream => {
                format!("has stopped copying: {error}")
            }
            Cause::Failed { error } => format!("does not work: {error}"),
            Cause::Disconnected { .. } if kind == ObjectKind::Site => {
                "is not connected to its hub".into()
            }
            Cause::Disconnected { .. } => {
                "has stopped copying, because the other server is not connected".into()
            }
            Cause::UnknownGap => {
                "may have missed an unknown number of messages, because its input lost its last \
                 ones in a crash, a power loss or a repair"
                    .into()
            }

            Cause::RecordsRefused { error } => {
                format!("delivers nothing, because its destination refuses every message: {error}")
            }
            Cause::DeadLetters { reason, .. } => {
                format!("cannot process many messages, and keeps them as dead letters: {reason}")
            }
            Cause::FieldsMissing { reason } => {
                format!("finds none of its fields in the messages: {reason}")
            }
            Cause::BacklogGrowing { records } => format!(
                "is slower than its input, and is now {} behind",
                count(*records, "message")
            ),
            Cause::Silent { after_ms, count: None } => {
                let verb = if kind == ObjectKind::Device { "sent" } else { "had" };
                format!("has {verb} no message for more than {}", duration(*after_ms))
            }
            Cause::Silent { after_ms, count: Some(count) } => format!(
                "has had no message from {count} of its clients or subjects for more than {}",
                duration(*after_ms)
            ),

            Cause::RecordsDropped { reason } => {
                let reason = reason.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
                format!(
                    "has lost messages for good before it could exchange them with its hub (the \
                     central server){reason}"
                )
            }
            Cause::SyncBehind => "is connected, but does not keep up with its messages".into(),
            Cause::SiteRuleFailing { error } => format!("has a rule that fails: {error}"),
            Cause::SiteLoss { message } => format!("has reported a loss: {message}"),
            Cause::DuplicateName => "connects from several servers that use the same name".into(),
            Cause::SiteAlarms { kinds, message } => {
                format!("has an alarm of its own ({}): {message}", kinds.join(", "))
            }

            Cause::TasksFailing { failed, total } => {
                format!("has failed {failed} of its last {total} tasks")
            }
            Cause::AgentOffline { tasks } => {
                format!("is offline, and has left {} unanswered", count((*tasks).into(), "task"))
            }

            Cause::UncleanStop => "crashed, was killed or lost power, and has started again".into(),
            Cause::PowerLoss => {
                "lost power, so its streams with the durability async may have lost their last \
                 messages"
                    .into()
            }
            Cause::DiskNearlyFull { free_bytes, size_bytes, unlimited } => format!(
                "has only {} MiB of {} MiB free on its disk{}",
                free_bytes >> 20,
                size_bytes >> 20,
                parts(unlimited, |it| format!(
                    "{} has {} MiB and no limit",
                    it.name,
                    it.value >> 20
                ))
            ),
            Cause::BacklogOnDisk { bytes, largest } => format!(
                "is filling its disk with {} MiB of messages that nobody has consumed{}",
                bytes >> 20,
                parts(largest, |it| format!("{} has {}", it.name, count(it.value, "message")))
            ),
            Cause::MemoryNearlyFull { used_bytes, budget_bytes } => format!(
                "is running out of memory: {} MiB of its budget of {} MiB are in use",
                used_bytes >> 20,
                budget_bytes >> 20
            ),
            Cause::SlowDisk { latency_ms } => {
                format!("has a slow disk: the average fsync latency is {latency_ms} ms")
            }
            Cause::SerialWork { resource, percent } => format!(
                "can take little more traffic, because {resource} can use only one CPU core, and has \
                 kept it busy for {percent} % of the last minute"
            ),
            Cause::DiskFailed => {
                "stores no more messages until a restart, because a write to its disk has failed"
                    .into()
            }
            Cause::StorageDamaged { damage } => format!("has damaged files on its disk: {damage}"),
            Cause::ObjectTierFailed { error } => format!("cannot use its object store: {error}"),
            Cause::BackupFailed { error } => format!("failed to make its last backup: {error}"),
            Cause::CertificateExpiring { name, remaining_ms: 0 } => {
                format!("uses the TLS certificate {name}, which has expired")
            }
            Cause::CertificateExpiring { name, remaining_ms } => {
                format!(
                    "uses the TLS certificate {name}, which expires in {}",
                    duration(*remaining_ms)
                )
            }
            Cause::TooManyFiles { open, limit } => format!(
                "will soon refuse connections, because {open} of the {limit} files and sockets that \
                 it may open are in use"
            ),
            Cause::ClockJumped { skew_ms, remaining_ms } => format!(
                "suspects that the clock of its machine is wrong, because it is {} the last time \
                 that the server has recorded, and will begin to trust it in {}",
                skew(*skew_ms),
                duration(*remaining_ms)
            ),
            Cause::JobsLate { jobs } => format!(
                "does not keep up with its background work{}",
                parts(jobs, |it| format!("the {} is {} behind", it.name, duration(it.value)))
            ),

            Cause::NoQuorum { catch_up: None } => {
                "serves no clients, because it cannot reach a majority of the cluster's nodes"
                    .into()
            }
            Cause::NoQuorum { catch_up: Some(catch_up) } => {
                format!("has no leader yet: shard 0 {}", waiting(catch_up))
            }
            Cause::NoLeader { nodes, catch_up: None } => format!(
                "has no leader, so its data is unavailable until a majority of the nodes {} runs",
                nodes.join(", ")
            ),
            Cause::NoLeader { catch_up: Some(catch_up), .. } => waiting(catch_up),
            Cause::NodeOffline => "is offline".into(),
            Cause::NodeSlow { slowness } => {
                format!("is much slower than the other nodes of the cluster: {slowness}")
            }
            Cause::ClockSkewed { skew_ms } => {
                format!("has a system clock that is {} the other nodes", skew(*skew_ms))
            }
            Cause::WritesDiscarded { entries } => format!(
                "has undone {} when it rejoined the cluster, because no other node has that data, so \
                 messages may be lost",
                count(*entries, "write")
            ),
            // A replica that lacks records usually has all entries.
            Cause::ReplicaBehind { catch_up: Some(catch_up), .. } => {
                format!("is fetching the records that it lacks ({})", progress(catch_up))
            }
            Cause::ReplicaBehind { lag_entries, catch_up: None } => match lag_entries {
                Some(0) => "answers the leader too slowly".into(),
                Some(entries) => format!("is {entries} entries behind the leader"),
                None => "has not answered the leader".into(),
            },
            Cause::RelayStalled { partitions } => format!(
                "has messages that it cannot forward to {} elsewhere in the cluster, so they are \
                 safely stored, but their consumers do not get them yet",
                count(*partitions, "partition")
            ),
            Cause::MoveStalled { reason } => format!("cannot finish moving a partition: {reason}"),
            Cause::StandbyBehind { lag_ms: None } => {
                "has no complete copy yet, so it cannot take over".into()
            }
            Cause::StandbyBehind { lag_ms: Some(lag_ms) } => format!(
                "is {} behind, so a takeover would lose the messages of that time",
                duration(*lag_ms)
            ),
            Cause::StandbySilent => {
                "does not answer, so a takeover would probably lose the newest messages".into()
            }
            Cause::StandbyDiskFailed { node, error } => format!(
                "cannot store its copy on the node {node}, whose disk is full or broken: {error}"
            ),
            Cause::StandbyNodeFailed { node, error } => {
                format!("has a recent copy, but its node {node} does not work: {error}")
            }
            Cause::Unknown => "has a problem that only a later version can describe".into(),
        }
    }

    /// Tells a person what to do.
    #[expect(clippy::too_many_lines, reason = "it has one arm for each cause")]
    pub fn remedy(&self) -> &'static str {
        let kind = self.object.kind;
        match &self.cause {
            Cause::UnreadTooOld { .. } => {
                "Start or speed up the application that reads these messages, or delete the reader \
                 if it is retired."
            }
            Cause::RemovalNear { .. } | Cause::RefusalNear { .. } => {
                "Start or speed up the application that reads these messages, or raise the limit."
            }
            Cause::OffsetsExpiring { .. } => {
                "Start the application that uses it, or delete it if it is retired."
            }
            Cause::CaptureSuspended { .. } => {
                "The group's page gives the reason. Either give the user of its application the \
                 permission to read the topic again, or raise the setting \
                 limits.max_captured_subjects."
            }
            Cause::RecordsLost { .. } => {
                "Start the application that reads these messages, publish the lost ones again if it \
                 needs them, and acknowledge the alarm."
            }
            Cause::DeadLettersBlocked { .. } => {
                "Consume or purge the queue for the dead letters, or raise its limit. If it is \
                 missing, create it."
            }

            Cause::Unreachable { .. } => {
                "Start the other system, or correct the address or the network."
            }
            Cause::Denied { .. } if kind == ObjectKind::Standby => {
                "Give the nodes of both clusters the same cluster.secret."
            }
            Cause::Denied { .. } => "Correct the credentials, or grant the missing permission.",
            Cause::Failed { .. } if kind == ObjectKind::Replica => {
                "Remove the cause on that node before you stop another one."
            }
            Cause::Failed { .. } if kind == ObjectKind::Site => {
                "Repair that on the server that the error names, the hub or the site. The exchange \
                 then continues by itself. Until then, the site keeps its messages in a limited buffer."
            }
            Cause::Failed { .. } | Cause::Unknown => {
                "Remove the cause of the error. The work then continues by itself."
            }
            Cause::Disconnected { .. } if kind == ObjectKind::Site => {
                "Check the power and the network of the site, or delete it if it is retired."
            }
            Cause::Disconnected { .. } => "Start the other server, or restore the link to it.",
            Cause::UnknownGap | Cause::PowerLoss => {
                "Publish the last messages again if you need them, use durable streams, and \
                 acknowledge the alarm."
            }

            Cause::RecordsRefused { .. } => {
                "Correct the destination or the rule. The messages wait meanwhile."
            }
            Cause::DeadLetters { .. } => {
                "Correct the rule or its destination, and replay the dead letters."
            }
            Cause::FieldsMissing { .. } => "Correct the names of the fields in the rule.",
            Cause::BacklogGrowing { .. } => {
                "Raise its batch_size, or divide the subjects among several rules."
            }
            Cause::Silent { .. } => {
                "Check the power and the network of the sender, or stop watching it if it is retired."
            }

            Cause::RecordsDropped { .. } => {
                "The site's page lists the lost messages, and its log gives the reason. Usually its \
                 buffer has overflowed while it was offline, so repair its network or raise its \
                 setting sync.buffer_bytes. Then acknowledge the alarm."
            }
            Cause::SyncBehind => "Give the site more bandwidth, or synchronize fewer messages.",
            Cause::SiteRuleFailing { .. } => "Correct that rule or its destination.",
            Cause::SiteLoss { .. } => "Remove the cause at the site, and acknowledge the alarm.",
            Cause::DuplicateName => "Give each server its own sync.site and its own user.",
            Cause::SiteAlarms { .. } => "Resolve the alarms that the site's page lists.",

            Cause::TasksFailing { .. } => {
                "Read the errors of its failed tasks, and repair the agent."
            }
            Cause::AgentOffline { .. } => "Start the agent, or deregister it if it is retired.",

            Cause::UncleanStop => {
                "Look for the cause in the logs of the server and of its machine, such as a lack of \
                 memory, and acknowledge the alarm."
            }
            Cause::DiskNearlyFull { .. } => {
                "Enlarge the disk, or lower the limits of the largest streams. Never delete files of \
                 the data directory by hand."
            }
            Cause::BacklogOnDisk { .. } => {
                "Start the consumers of these queues and sessions, or delete the abandoned ones."
            }
            Cause::MemoryNearlyFull { .. } => {
                "Consume or purge the largest queues, or raise memory.budget."
            }
            Cause::SlowDisk { .. } => {
                "Stop other programs that write to the disk, or use a faster one."
            }
            Cause::SerialWork { .. } => {
                "If all cores of the machine are busy, add cores. Otherwise, send less to this node, \
                 or split that work as the runbook describes under RobustSerialWork."
            }
            Cause::DiskFailed => "Repair or replace the disk, and restart the server.",
            Cause::StorageDamaged { .. } => {
                "Check the disk, restore the lost messages if you need them, and clear the list of \
                 damage."
            }
            Cause::ObjectTierFailed { .. } => {
                "Restore the access to the store and its speed, or put its missing objects back."
            }
            Cause::BackupFailed { .. } => "Remove the cause of the error, and create a backup.",
            Cause::CertificateExpiring { .. } => {
                "Replace the certificate file. The server loads it without a restart."
            }
            Cause::TooManyFiles { .. } => {
                "Raise the limit of open files, or find the clients that leak connections."
            }
            Cause::ClockJumped { .. } => {
                "Check the date and the time of the machine. If they are wrong, correct them before \
                 then, or messages can expire early. If they are right, as after a long shutdown, \
                 just wait."
            }
            Cause::JobsLate { .. } => "Look for storage errors in the log, or reduce the load.",

            Cause::NoQuorum { catch_up: None } | Cause::NoLeader { catch_up: None, .. } => {
                "Start or reconnect a majority of the nodes. Do not empty a data directory."
            }
            Cause::NoQuorum { catch_up: Some(_) }
            | Cause::NoLeader { catch_up: Some(_), .. }
            | Cause::ReplicaBehind { catch_up: Some(_), .. } => {
                "Keep the nodes running. The transfer ends by itself."
            }
            Cause::NodeOffline => "Start, reconnect or replace the node.",
            Cause::NodeSlow { .. } => {
                "Look for packet loss, a busy disk or a CPU limit on that machine. The cluster keeps \
                 working, but do not stop another node until this one is repaired."
            }
            Cause::ReplicaBehind { catch_up: None, .. } => {
                "Check the disk, the network and the load of that node."
            }
            Cause::ClockSkewed { .. } => "Correct the clock, and check its time synchronization.",
            Cause::WritesDiscarded { .. } => {
                "Find out if somebody has started a node from a backup or a snapshot of its disk. If \
                 not, no confirmed message is lost. If so, let the applications send everything since \
                 that backup again. Then acknowledge the alarm."
            }
            Cause::RelayStalled { .. } => {
                "Look on the page Cluster for a node that is offline or short of disk space or \
                 memory, and repair it. If there is none, raise the limit of the stream that is full. \
                 The messages then move on by themselves."
            }
            Cause::MoveStalled { .. } => "Remove the cause, or cancel the move.",
            Cause::StandbyBehind { .. } => {
                "Check the standby nodes, and the bandwidth between the clusters."
            }
            Cause::StandbySilent => {
                "Start the standby nodes, and check the network between the clusters."
            }
            Cause::StandbyDiskFailed { .. } => {
                "Free space on that disk, or repair or replace it. Then restart that node."
            }
            Cause::StandbyNodeFailed { .. } => {
                "Start or repair that node before another one of the standby cluster fails."
            }
        }
    }

    /// Returns a command that shows the details of the problem, or is a step of its remedy.
    #[expect(clippy::wildcard_enum_match_arm, reason = "few problems have a command")]
    pub fn command(&self) -> Option<&'static str> {
        let of_object = match self.object.kind {
            ObjectKind::Shard | ObjectKind::Replica | ObjectKind::Standby => {
                Some("robust-ctl cluster status")
            }
            ObjectKind::Site => Some("robust-ctl site show NAME"),
            ObjectKind::Pipeline | ObjectKind::Watch => Some("robust-ctl pipeline show NAME"),
            ObjectKind::Connector => Some("robust-ctl connector show NAME"),
            ObjectKind::Device => Some("robust-ctl client show NAME"),
            _ => None,
        };
        match self.cause {
            Cause::DiskNearlyFull { .. } => Some("robust-ctl disk"),
            Cause::StorageDamaged { .. } => Some("robust-ctl damage list"),
            Cause::ObjectTierFailed { .. } => Some("robust-ctl storage"),
            Cause::BackupFailed { .. } => Some("robust-ctl backup create"),
            Cause::ClockJumped { .. } => Some("robust-ctl clock accept"),
            Cause::MoveStalled { .. } => Some("robust-ctl stream moves"),
            _ => of_object,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ObjectRef;

    fn unreachable(name: &str) -> Problem {
        let cause =
            Cause::Unreachable { address: "db:5432".into(), error: "connection refused".into() };
        Problem { object: ObjectRef::new(ObjectKind::Connector, "", name), cause, since_ms: 0 }
    }

    #[test]
    fn message_is_one_line_that_begins_with_the_object() {
        let expected = "The connector brewery table cannot reach db:5432: connection refused.";
        assert_eq!(unreachable("brewery\ntable").message(), expected);
    }

    #[test]
    fn message_names_a_few_other_objects_and_counts_the_rest() {
        let others = ["b", "c", "d", "e"].map(unreachable);
        let message = unreachable("a").message_with(&others, 50);
        let end = "(also affected: connector b, connector c, connector d and 47 more).";
        assert!(message.ends_with(end), "{message}");
    }
}
