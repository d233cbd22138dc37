//! Alarms with hysteresis, and their history.
//!
//! A sample is the ratio of a value to its threshold. An alarm is raised at the threshold, and is
//! cleared after several consecutive samples that are clearly below it. A value that fluctuates
//! around the threshold therefore raises only one alarm.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use strum::{IntoStaticStr, VariantArray};
use tokio::sync::watch;

/// The fraction of the threshold below which a sample counts towards clearing an alarm.
const CLEAR_RATIO: f64 = 0.9;
/// Number of consecutive low samples that clear an alarm.
const CLEAR_SAMPLES: u32 = 3;
/// The time within which the end of an alarm is stored, even on a slow disk.
const STORING_MS: u64 = 30_000;
/// The time within which the samples reflect a change of a leader.
const LEADER_CHANGE_MS: u64 = 10_000;
/// Maximum number of cleared alarms in the history.
const HISTORY: usize = 256;

/// The condition that an alarm reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum AlarmKind {
    /// The disk of the data directory is nearly full.
    DiskSpace,
    /// The memory budget is nearly exhausted.
    Memory,
    /// The fsync latency is high.
    SlowSyncs,
    /// A lock or a thread of which there is only one limits the throughput.
    SerialWork,
    /// An fsync has failed, and storage is read-only until a restart.
    StoragePoisoned,
    /// A certificate expires soon.
    Certificate,
    /// The process is close to its open file limit.
    OpenFiles,
    /// Sessions and queues keep much unconsumed data on the disk.
    Backlog,
    /// Stored data is corrupt, truncated or missing. Only an operator clears this alarm.
    StorageDamage,
    /// The system clock is implausible.
    Clock,
    /// A background job is far behind.
    BackgroundDelay,
    /// An offline session loses messages because the disk is nearly full.
    SessionDrops,
    /// An upload to the object tier or a read from it has failed.
    ObjectTier,
    /// The last backup of a server with a schedule has failed.
    BackupFailed,
    /// The cluster has no leader that this node can reach.
    QuorumLost,
    /// A node of the cluster does not report to the leader.
    NodeOffline,
    /// A replica is far behind the leader, or is fetching records.
    ReplicaLag,
    /// A replica has a full or failed disk, fails to fetch records, or was not admitted.
    ReplicaFault,
    /// A data shard has no leader that this node knows.
    ShardLeader,
    /// A replica of this node has discarded writes that may have been acknowledged.
    DiscardedWrites,
    /// Records wait in a shard that this node leads, because another shard does not take them.
    RelayBacklog,
    /// The move of a partition has made no progress for a minute.
    MoveStalled,
    /// The standby cluster is far behind, or does not answer.
    StandbyLag,
    /// The system clock of a node differs from those of the majority.
    ClockSkew,
    /// The disk or the links of a node are much slower than those of the others.
    SlowNode,
    /// This site, or a site of this hub, has dropped records.
    SyncDrops,
    /// Several servers use the name of one site.
    DuplicateSite,
    /// A site of this hub has been offline for long.
    SiteSilent,
    /// A site of this hub has an active alarm.
    SiteAlarm,
    /// An `async` stream, a mirror, a source, a pipeline or a connector has a gap of unknown size.
    UnknownGaps,
    /// A pipeline or connector keeps failing, or its destination refuses every record.
    RuleFailing,
    /// A high share of the records of a pipeline or connector become dead letters.
    RuleDeadLetters,
    /// The backlog of a pipeline or connector keeps growing.
    RuleBacklog,
    /// A device or a topic that a pipeline watches has been silent for too long.
    Silence,
}

impl AlarmKind {
    /// All kinds, in the order of their discriminants.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Returns `true` if the alarm reports a state and not a measurement. Such an alarm needs no
    /// hysteresis, and its message is kept up to date.
    const fn is_state(self) -> bool {
        matches!(
            self,
            Self::StorageDamage
                | Self::ObjectTier
                | Self::BackupFailed
                | Self::Clock
                | Self::BackgroundDelay
                | Self::SessionDrops
                | Self::QuorumLost
                | Self::NodeOffline
                | Self::ReplicaLag
                | Self::ReplicaFault
                | Self::ShardLeader
                | Self::DiscardedWrites
                | Self::RelayBacklog
                | Self::MoveStalled
                | Self::StandbyLag
                | Self::ClockSkew
                | Self::SlowNode
                | Self::SyncDrops
                | Self::DuplicateSite
                | Self::SiteSilent
                | Self::SiteAlarm
                | Self::UnknownGaps
                | Self::RuleFailing
                | Self::RuleDeadLetters
                | Self::RuleBacklog
                | Self::Silence
        )
    }

    /// Returns `true` if all nodes of a cluster raise the alarm for the same cause.
    pub const fn is_about_cluster(self) -> bool {
        matches!(
            self,
            Self::NodeOffline
                | Self::ReplicaLag
                | Self::ReplicaFault
                | Self::ShardLeader
                | Self::ClockSkew
                | Self::SlowNode
        )
    }

    /// Returns `true` if only a leader sees or reports the cause, so that the alarm can move to another
    /// node. The other alarms are about the node that raises them.
    pub(super) const fn depends_on_leader(self) -> bool {
        !matches!(
            self,
            Self::DiskSpace
                | Self::Memory
                | Self::SlowSyncs
                | Self::SerialWork
                | Self::StoragePoisoned
                | Self::Certificate
                | Self::OpenFiles
                | Self::Clock
                | Self::QuorumLost
                | Self::DiscardedWrites
        )
    }

    /// Returns the time within which a node that has started, or a new leader, notices a cause that
    /// continues.
    pub(super) const fn detection_time(self) -> Duration {
        match self {
            // The first sample shows these causes.
            Self::DiskSpace
            | Self::StoragePoisoned
            | Self::Certificate
            | Self::Clock
            | Self::DiscardedWrites => Duration::from_secs(5),
            // Clients and nodes must reconnect first, and services must load their state.
            Self::Memory
            | Self::SlowSyncs
            | Self::OpenFiles
            | Self::StorageDamage
            | Self::QuorumLost
            | Self::NodeOffline
            | Self::ReplicaLag
            | Self::ReplicaFault
            | Self::ShardLeader
            | Self::ClockSkew
            | Self::SiteSilent
            | Self::Silence => Duration::from_secs(30),
            // These causes must last for up to a minute.
            Self::Backlog
            | Self::SerialWork
            | Self::ObjectTier
            | Self::RelayBacklog
            | Self::MoveStalled
            | Self::StandbyLag
            | Self::SlowNode
            | Self::SiteAlarm
            | Self::RuleFailing => Duration::from_secs(2 * 60),
            // These causes must last for up to ten minutes, or are events that must occur again.
            Self::BackgroundDelay
            | Self::SessionDrops
            | Self::BackupFailed
            | Self::SyncDrops
            | Self::DuplicateSite
            | Self::UnknownGaps
            | Self::RuleDeadLetters
            | Self::RuleBacklog => Duration::from_secs(12 * 60),
        }
    }

    /// Returns `true` if the message names the affected objects and has no measurement, so that a new
    /// message is worth a notification. Several objects are in parentheses, separated by commas.
    pub(super) const fn lists_objects(self) -> bool {
        matches!(
            self,
            Self::StorageDamage
                | Self::NodeOffline
                | Self::ReplicaFault
                | Self::ShardLeader
                | Self::SyncDrops
                | Self::DuplicateSite
                | Self::SiteSilent
                | Self::SiteAlarm
                | Self::UnknownGaps
                | Self::RuleFailing
                | Self::RuleDeadLetters
                | Self::RuleBacklog
                | Self::Silence
        )
    }

    /// Returns the name that the metrics, the log and the API use.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One measurement relative to an alarm's threshold.
#[derive(Clone, Debug)]
pub struct AlarmSample {
    /// The alarm that the sample belongs to.
    pub kind: AlarmKind,
    /// The ratio of the value to the threshold. The alarm is raised at 1 or more.
    pub load: f64,
    /// A description of the measurement for operators.
    pub message: String,
}

impl AlarmSample {
    /// The load that reports a fault without a measurement. It is above the threshold.
    pub const FAULT_LOAD: f64 = 2.0;
}

/// An active or cleared alarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alarm {
    /// An increasing sequence number.
    pub number: u64,
    /// The condition.
    pub kind: AlarmKind,
    /// The measurement that raised the alarm.
    pub message: String,
    /// The time at which it was raised, in milliseconds since the Unix epoch.
    pub raised_ms: i64,
    /// The time at which it was cleared, or `None` while it is active.
    pub cleared_ms: Option<i64>,
}

/// The alarms of a node.
#[derive(Debug, Default)]
pub struct Alarms {
    state: Mutex<State>,
    updated: watch::Sender<()>,
}

#[derive(Debug)]
struct State {
    last: u64,
    /// The active alarms, indexed by kind.
    raised: [Option<ActiveAlarm>; AlarmKind::ALL.len()],
    history: VecDeque<Alarm>,
    /// The time of the last [`Alarms::note_leader_change`].
    leader_changed_ms: Option<i64>,
}

// An array of this length does not implement `Default`.
impl Default for State {
    fn default() -> Self {
        let raised = std::array::from_fn(|_| None);
        Self { last: 0, raised, history: VecDeque::new(), leader_changed_ms: None }
    }
}

#[derive(Debug)]
struct ActiveAlarm {
    alarm: Alarm,
    /// Number of consecutive samples below [`CLEAR_RATIO`].
    samples_below: u32,
}

impl Alarms {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the alarms with at most one sample per kind.
    pub fn update(&self, unix_ms: i64, samples: Vec<AlarmSample>) {
        let mut state = self.lock();
        for sample in samples {
            state.update(unix_ms, sample);
        }
        self.updated.send_replace(());
    }

    /// Notes that a shard loses or changes its leader. The next samples can then miss a cause that
    /// continues, so an alarm that they end is forgotten, and not listed as cleared.
    pub fn note_leader_change(&self, unix_ms: i64) {
        self.lock().leader_changed_ms = Some(unix_ms);
    }

    /// Returns a receiver that is notified after each round of samples.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.updated.subscribe()
    }

    /// Returns `true` if this alarm is active.
    pub fn is_raised(&self, kind: AlarmKind) -> bool {
        self.lock().raised[kind as usize].is_some()
    }

    /// Returns the active and the recently cleared alarms, newest first.
    pub fn all(&self) -> Vec<Alarm> {
        let state = self.lock();
        let raised = state.raised.iter().flatten().map(|raised| &raised.alarm);
        let mut all: Vec<Alarm> = raised.chain(&state.history).cloned().collect();
        all.sort_unstable_by_key(|alarm| Reverse(alarm.number));
        all
    }
}

impl State {
    /// Raises, keeps or clears the alarm of a sample. A load of 1 is the alarm's threshold.
    fn update(&mut self, unix_ms: i64, sample: AlarmSample) {
        let AlarmSample { kind, load, message } = sample;
        let is_exceeded = load >= 1.0;
        let Some(raised) = &mut self.raised[kind as usize] else {
            if is_exceeded && !self.is_caused_by_clearing(unix_ms, kind) {
                self.raise(unix_ms, kind, message);
            }
            return;
        };

        raised.samples_below = if load < CLEAR_RATIO { raised.samples_below + 1 } else { 0 };
        if kind.is_state() {
            // An alarm about a state follows each sample at once.
            if is_exceeded {
                raised.alarm.message = message;
            } else {
                self.clear(unix_ms, kind, &message);
            }
        } else if raised.samples_below >= CLEAR_SAMPLES {
            // A measurement varies, so its alarm ends only after several low samples in a row.
            self.clear(unix_ms, kind, &message);
        }
    }

    /// Returns `true` for a slow fsync soon after that alarm has cleared. Storing each change of the
    /// alarm would otherwise raise it again and again on an idle server.
    fn is_caused_by_clearing(&self, unix_ms: i64, kind: AlarmKind) -> bool {
        let last = self.history.iter().rfind(|alarm| alarm.kind == kind);
        let cleared_ms = last.and_then(|alarm| alarm.cleared_ms);
        kind == AlarmKind::SlowSyncs
            && cleared_ms.is_some_and(|ms| unix_ms.abs_diff(ms) < STORING_MS)
    }

    fn raise(&mut self, unix_ms: i64, kind: AlarmKind, message: String) {
        tracing::warn!(alarm = kind.name(), "alarm raised: {message}");
        self.last += 1;
        let alarm =
            Alarm { number: self.last, kind, message, raised_ms: unix_ms, cleared_ms: None };
        self.raised[kind as usize] = Some(ActiveAlarm { alarm, samples_below: 0 });
    }

    /// Returns `true` if the cause of an alarm can continue although this node no longer sees it.
    fn can_miss_cause(&self, unix_ms: i64, kind: AlarmKind) -> bool {
        // Another node reports these causes, and forgets them for a while when it restarts.
        if matches!(kind, AlarmKind::ReplicaFault | AlarmKind::ClockSkew | AlarmKind::SlowNode) {
            return true;
        }

        let is_recent =
            self.leader_changed_ms.is_some_and(|ms| unix_ms.abs_diff(ms) < LEADER_CHANGE_MS);
        // A new leader is what really ends the cause of `shard_leader`.
        is_recent && kind.depends_on_leader() && kind != AlarmKind::ShardLeader
    }

    /// Ends an active alarm, and moves it to the history if its cause is known to be over.
    fn clear(&mut self, unix_ms: i64, kind: AlarmKind, message: &str) {
        if self.can_miss_cause(unix_ms, kind) {
            tracing::info!(
                alarm = kind.name(),
                "alarm unconfirmed: it is cleared unless its cause is found again"
            );
            self.raised[kind as usize] = None;
            return;
        }

        if let Some(ActiveAlarm { mut alarm, .. }) = self.raised[kind as usize].take() {
            tracing::info!(alarm = kind.name(), "alarm cleared: {message}");
            alarm.cleared_ms = Some(unix_ms);
            self.history.push_back(alarm);
            if self.history.len() > HISTORY {
                self.history.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(alarms: &Alarms, at: i64, load: f64) -> bool {
        let message = format!("{load}");
        alarms.update(at, vec![AlarmSample { kind: AlarmKind::Memory, load, message }]);
        alarms.is_raised(AlarmKind::Memory)
    }

    #[test]
    fn kind_table_is_indexed_by_discriminant() {
        for (slot, &kind) in AlarmKind::ALL.iter().enumerate() {
            assert_eq!(kind as usize, slot);
        }
    }

    #[test]
    fn fluctuating_value_raises_one_alarm() {
        let alarms = Alarms::default();
        assert!(!update(&alarms, 1, 0.99), "the value is below the threshold");
        for (at, load) in (2..).zip([1.0, 0.95, 0.8, 0.8, 0.95, 0.8, 1.2, 0.8, 0.8]) {
            assert!(update(&alarms, at, load), "at {at}");
        }
        assert_eq!(alarms.all().len(), 1);
        assert!(!update(&alarms, 11, 0.1), "the third low sample clears the alarm");
        let all = alarms.all();
        assert_eq!((all[0].raised_ms, all[0].cleared_ms, &*all[0].message), (2, Some(11), "1"));
        assert!(update(&alarms, 12, 3.0));
        assert_eq!(alarms.all().iter().map(|alarm| alarm.number).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn alarm_whose_cause_can_be_hidden_is_not_listed_as_cleared() {
        for (kind, ended_ms, listed) in [
            (AlarmKind::Silence, 2_000, 0),
            (AlarmKind::Silence, 20_000, 1),
            (AlarmKind::ReplicaFault, 20_000, 0),
            (AlarmKind::QuorumLost, 2_000, 1),
            (AlarmKind::ShardLeader, 2_000, 1),
        ] {
            let alarms = Alarms::default();
            let sample = |load| vec![AlarmSample { kind, load, message: String::new() }];
            alarms.update(0, sample(AlarmSample::FAULT_LOAD));
            alarms.note_leader_change(1);
            alarms.update(ended_ms, sample(0.0));

            assert!(!alarms.is_raised(kind));
            assert_eq!(alarms.all().len(), listed, "{kind:?} at {ended_ms}");
        }
    }

    #[test]
    fn history_is_bounded() {
        let alarms = Alarms::default();
        for at in 0..2_000 {
            update(&alarms, at, if at % 4 == 0 { 2.0 } else { 0.0 });
        }
        assert_eq!(alarms.all().len(), HISTORY);
    }
}
