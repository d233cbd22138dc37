//! The causes of problems. No field may contain a payload, or a text that a worker has sent.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ClusterCatchUp, ObjectKind};

/// A named part of a cause, with its size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Figure {
    /// The part, such as `queue jobs`.
    pub name: String,
    /// Its size, in the unit that the cause gives.
    pub value: u64,
}

/// The reason why an object is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::IntoStaticStr)]
#[serde(tag = "type", rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Cause {
    // The causes of readers and queues.
    /// The oldest unread message of a reader or a queue is old.
    UnreadTooOld {
        /// The age that this message has reached at least, in milliseconds.
        age_ms: u64,
        /// The topic, if the reader is a group and the caller can describe that topic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
    },
    /// A limit will soon remove unread messages.
    RemovalNear {
        /// The kind of limit: `age`, `count` or `size`.
        limit: String,
        /// The topic, if the reader is a group and the caller can describe that topic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
    },
    /// A limit will soon refuse new messages, because the earlier ones are unread.
    RefusalNear {
        /// The kind of limit: `count` or `size`.
        limit: String,
        /// The topic, if the reader is a group and the caller can describe that topic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
    },
    /// The offsets of a group without members will soon expire, or an unused consumer or queue.
    OffsetsExpiring {
        /// The time until then in milliseconds.
        remaining_ms: u64,
        /// The topic, if the reader is a group and the caller can describe that topic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
    },
    /// The QoS 0 messages of a view are not stored while its group is stopped.
    CaptureSuspended {
        /// The topic, if the reader is a group and the caller can describe that topic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
    },
    /// Messages were removed before the reader has read them.
    RecordsLost {
        /// Their number.
        records: u64,
        /// `true` if further ones can have been removed before they were counted.
        #[serde(default)]
        is_lower_bound: bool,
        /// The topic of the latest loss, if the reader is a group and the caller can describe it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
    },
    /// The dead letters of a queue wait for a destination that refuses them.
    DeadLettersBlocked {
        /// The name of that queue; empty if the destination is an exchange, or if the caller cannot
        /// describe it.
        queue: String,
    },

    // The causes that rules, sites, mirrors and agents share.
    /// Another system cannot be reached.
    Unreachable {
        /// Its address.
        address: String,
        /// The error of the connection.
        error: String,
    },
    /// A login or a permission is missing.
    Denied {
        /// The refusal.
        error: String,
    },
    /// The work has stopped with another error.
    Failed {
        /// The error.
        error: String,
    },
    /// No link leads to the other server.
    Disconnected {
        /// The time in milliseconds after which that raises an alarm; `null` if it never does.
        tolerated_ms: Option<u64>,
    },
    /// An unknown number of records can be lost.
    UnknownGap,

    // The causes of rules.
    /// The destination refuses every record.
    RecordsRefused {
        /// Its answer, without the parts that quote a record.
        error: String,
    },
    /// Many records become dead letters.
    DeadLetters {
        /// The most frequent reason, without the parts that quote a record.
        reason: String,
        /// `true` if there are enough recent ones for an alarm.
        is_frequent: bool,
    },
    /// The records lack all fields that a rule needs.
    FieldsMissing {
        /// The description of these fields.
        reason: String,
    },
    /// Records arrive faster than they are processed.
    BacklogGrowing {
        /// The number of waiting records.
        records: u64,
    },
    /// A watched device or topic has had no message.
    Silent {
        /// The time in milliseconds within which one was expected.
        after_ms: u64,
        /// The number of silent devices or topics, if the object is the watch.
        count: Option<u64>,
    },

    // The causes of sites.
    /// Records have not reached the other server, and never will.
    RecordsDropped {
        /// The reason, which only the site itself knows.
        reason: Option<String>,
    },
    /// A connected site transfers its records too slowly.
    SyncBehind,
    /// A pipeline or connector of a site has an error. The alarm is up to the site.
    SiteRuleFailing {
        /// The rule and its error.
        error: String,
    },
    /// A site has reported a loss that has nothing to do with its link.
    SiteLoss {
        /// The message of its alarm.
        message: String,
    },
    /// Several servers use the name of one site.
    DuplicateName,
    /// A site has alarms of its own.
    SiteAlarms {
        /// Their kinds.
        kinds: Vec<String>,
        /// The message of the first one.
        message: String,
    },

    // The causes of agents.
    /// An agent fails most of its tasks.
    TasksFailing {
        /// The number of its recent tasks that have failed or timed out.
        failed: u32,
        /// The number of its recent tasks.
        total: u32,
    },
    /// An agent is offline, although it has been given tasks.
    AgentOffline {
        /// The number of tasks that have timed out because no worker took them.
        tasks: u32,
    },

    // The causes of a server.
    /// The server has ended without a shutdown, and has started again.
    UncleanStop,
    /// The machine has lost power, so streams with the durability `async` can have lost records.
    PowerLoss,
    /// The disk of the data directory is nearly full.
    DiskNearlyFull {
        /// The free space in bytes.
        free_bytes: u64,
        /// The size of the disk in bytes.
        size_bytes: u64,
        /// The largest streams without a limit, with their sizes in bytes.
        unlimited: Vec<Figure>,
    },
    /// Sessions and queues keep much unconsumed data on the disk.
    BacklogOnDisk {
        /// The size of that data in bytes.
        bytes: u64,
        /// The largest sessions and queues, with their numbers of messages.
        largest: Vec<Figure>,
    },
    /// The memory budget is nearly exhausted.
    MemoryNearlyFull {
        /// The used part in bytes.
        used_bytes: u64,
        /// The budget in bytes.
        budget_bytes: u64,
    },
    /// The disk is slow.
    SlowDisk {
        /// The average fsync latency in milliseconds.
        latency_ms: u64,
    },
    /// A lock or a thread of which there is only one limits the throughput.
    SerialWork {
        /// The work and its lock or thread, such as `writing to the disk (wal_writer of shard 1)`.
        resource: String,
        /// The share of the last minute for which it was busy.
        percent: u32,
    },
    /// An fsync has failed, and storage is read-only until a restart.
    DiskFailed,
    /// Stored data is corrupt, truncated or missing.
    StorageDamaged {
        /// The damaged files and the lost records.
        damage: String,
    },
    /// An upload to the object tier or a read from it has failed.
    ObjectTierFailed {
        /// The error, and the records that it makes unreadable.
        error: String,
    },
    /// The last scheduled backup has failed.
    BackupFailed {
        /// The error.
        error: String,
    },
    /// A certificate expires soon, or has expired.
    CertificateExpiring {
        /// The name of the certificate.
        name: String,
        /// The time until it expires in milliseconds, or 0.
        remaining_ms: u64,
    },
    /// The process is close to its limit of open files.
    TooManyFiles {
        /// The number of open files.
        open: u64,
        /// The limit.
        limit: u64,
    },
    /// The system clock is far from the last stored time.
    ClockJumped {
        /// The time by which it is ahead in milliseconds; negative if it is behind.
        skew_ms: i64,
        /// The time until the server accepts it, in milliseconds.
        remaining_ms: u64,
    },
    /// Background jobs are far behind.
    JobsLate {
        /// The jobs, with their delays in milliseconds.
        jobs: Vec<Figure>,
    },

    // The causes of a cluster.
    /// A node cannot reach a leader of shard 0.
    NoQuorum {
        /// The transfer for which the shard waits, if it has a quorum.
        catch_up: Option<ClusterCatchUp>,
    },
    /// A data shard has no leader.
    NoLeader {
        /// The nodes of the shard.
        nodes: Vec<String>,
        /// The transfer for which the shard waits, if it has a quorum.
        catch_up: Option<ClusterCatchUp>,
    },
    /// A node does not report to the leader.
    NodeOffline,
    /// The disk or the links of a node are much slower than those of the others.
    NodeSlow {
        /// The measured times.
        slowness: String,
    },
    /// The system clock of a node differs from those of the majority.
    ClockSkewed {
        /// The time by which it is ahead in milliseconds; negative if it is behind.
        skew_ms: i64,
    },
    /// A node has discarded writes that may have been acknowledged.
    WritesDiscarded {
        /// The number of log entries.
        entries: u64,
    },
    /// A replica is not in sync.
    ReplicaBehind {
        /// The number of log entries that it lacks; `null` if it has not answered the leader.
        lag_entries: Option<u64>,
        /// The transfer of the records that it lacks.
        catch_up: Option<ClusterCatchUp>,
    },
    /// Records wait in a shard, because another shard does not take them.
    RelayStalled {
        /// The number of partitions for which they wait.
        partitions: u64,
    },
    /// The move of a partition makes no progress.
    MoveStalled {
        /// The partition and the reason.
        reason: String,
    },
    /// The copy of the standby cluster is old.
    StandbyBehind {
        /// Its age in milliseconds; `null` until the first copy is complete.
        lag_ms: Option<u64>,
    },
    /// No node of the standby cluster answers.
    StandbySilent,
    /// The disk of a node of the standby cluster is full or broken.
    StandbyDiskFailed {
        /// The name of the node.
        node: String,
        /// The error of its disk.
        error: String,
    },
    /// A node of the standby cluster is down or has a fault, but a majority has a recent copy.
    StandbyNodeFailed {
        /// The name or the address of the node.
        node: String,
        /// The fault, or the error of the connection.
        error: String,
    },

    /// A cause that only a later version of the server has.
    #[serde(other)]
    Unknown,
}

impl Cause {
    /// Returns the value of `type` in JSON.
    pub fn name(&self) -> &'static str {
        self.into()
    }

    /// Removes the name of a topic or a queue, unless `is_visible` accepts it.
    pub fn hide_names(&mut self, is_visible: impl Fn(ObjectKind, &str) -> bool) {
        if let Self::UnreadTooOld { topic, .. }
        | Self::RemovalNear { topic, .. }
        | Self::RefusalNear { topic, .. }
        | Self::OffsetsExpiring { topic, .. }
        | Self::CaptureSuspended { topic }
        | Self::RecordsLost { topic, .. } = self
        {
            topic.take_if(|name| !is_visible(ObjectKind::Stream, name));
        } else if let Self::DeadLettersBlocked { queue } = self
            && !is_visible(ObjectKind::Queue, queue)
        {
            queue.clear();
        }
    }

    /// Cuts off the texts whose length another system or a user can choose.
    pub fn shorten(&mut self) {
        /// The limit in bytes for an error, and for a list of lost records.
        const ERROR_BYTES_MAX: usize = 500;
        const LIST_BYTES_MAX: usize = 4_000;

        let (text, bytes_max) = if let Self::StorageDamaged { damage: list }
        | Self::ObjectTierFailed { error: list } = self
        {
            (list, LIST_BYTES_MAX)
        } else if let Self::Unreachable { error, .. }
        | Self::Denied { error }
        | Self::Failed { error }
        | Self::RecordsRefused { error }
        | Self::StandbyDiskFailed { error, .. }
        | Self::StandbyNodeFailed { error, .. }
        | Self::BackupFailed { error } = self
        {
            (error, ERROR_BYTES_MAX)
        } else {
            return;
        };
        text.truncate(text.floor_char_boundary(bytes_max));
    }
}
