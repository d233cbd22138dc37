//! The alarms, starts and leader changes of all nodes during the last seven days. It does no I/O.
//!
//! Each node reports its state, and the log derives the changes from it. A report can therefore be
//! repeated, also to a new leader that has restored the log from these rows:
//!
//! ```text
//! key = `a`, time i64      value = a change of an alarm, in JSON
//! key = `m`, JSON          a start or a leader change; no value
//! ```
//!
//! A node forgets its alarms when it restarts or stops leading. An active alarm that its node no longer
//! reports is therefore only *unconfirmed*. It continues if that node raises it again, moves if another
//! leader reports the same cause, and ends if none does within the [`detection_time`] of its kind. A
//! loss or a crash stays until it is acknowledged or a day old.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin_api::{Alarm, AlarmEnd, AlarmKind, HistoryMark, HistoryMarkKind, ObjectKind, Problem};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use service::AlarmMessage;

use super::alarm_kinds::{depends_on_leader, detection_time, is_about_cluster, is_about_node};
use super::alarms::LISTED_IN_HISTORY;
use super::suppressions::Suppressions;

const RETENTION_MS: i64 = 7 * 86_400_000;
/// Maximum number of changes, and of starts and leader changes.
const ENTRIES_MAX: usize = 2_000;
/// The shortest time between two changes that only update the message of an alarm.
const UPDATE_INTERVAL_MS: i64 = 30_000;
/// The time within which all nodes report the end of one loss of the quorum.
const SAME_END_MS: i64 = 10_000;
/// The time within which a silence that one node has applied reaches all others.
const SILENCE_ARRIVAL_MS: i64 = 10_000;

/// The approximate memory of one object of an alarm in bytes.
const OBJECT_BYTES: usize = 512;

const CHANGE_ROW: u8 = b'a';
const MARK_ROW: u8 = b'm';

/// The state of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The name of the node.
    pub node: String,
    /// All its active alarms, and the cleared ones that it has not reported yet, oldest first.
    pub alarms: Vec<Alarm>,
    /// Its start, and the starts of its current leaderships.
    pub marks: Vec<HistoryMark>,
    /// The version of its silences and acknowledgements, if it has any copy.
    pub suppressions_version: Option<i64>,
}

/// The answer of shard 0 to a [`NodeReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportAnswer {
    /// The silences and the acknowledgements, unless the node has this version.
    pub suppressions: Option<Suppressions>,
    /// The losses and crashes that the node cannot find itself.
    pub events: LoggedEvents,
}

/// The active losses and crashes of the log that one node needs for its health, its metrics and its hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEvents {
    /// The alarms that the node has raised before a restart or a leader change. Each lists one object.
    pub earlier: Vec<Alarm>,
    /// The problems whose object is any node.
    pub of_nodes: Vec<Problem>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Transition {
    Raised,
    Updated,
    Cleared,
    /// The alarm was unconfirmed, and another node has raised one for the same cause.
    Moved,
    /// The alarm was unconfirmed, and no node has found its cause again.
    Ended,
}

/// The state of an active alarm that its node no longer reports.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    /// The time since which the nodes have been able to find the cause again.
    since_ms: i64,
    /// `true` if the node sends no reports at all.
    is_node_absent: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Change {
    transition: Transition,
    alarm: Alarm,
    /// The published form.
    #[serde(skip)]
    json: Bytes,
}

/// Replaces the characters with which a name could mention users or disguise a link in a chat, as in
/// `<!channel>`, `@everyone` or `[text](address)`. No escape works in all services, so their fullwidth
/// forms stand in for them.
fn without_markup(message: &str) -> String {
    message.replace('<', "\u{ff1c}").replace('@', "\u{ff20}").replace("](", "]\u{ff08}")
}

impl Change {
    /// `other` is an active alarm of another node that has the same cause.
    fn new(
        transition: Transition,
        mut alarm: Alarm,
        other: Option<&Alarm>,
        console_url: &str,
    ) -> Self {
        alarm.objects.truncate(LISTED_IN_HISTORY);
        let state = match transition {
            Transition::Raised => "raised",
            Transition::Updated => "updated",
            Transition::Cleared | Transition::Ended => "cleared",
            Transition::Moved => "moved",
        };

        // The last message in a chat must not suggest that a problem is over while another node has it.
        let still_active = if alarm.cleared_ms.is_some() { other } else { None };
        let prefix = match (alarm.cleared_ms, alarm.end) {
            _ if still_active.is_some() => "Still active: ",
            (None, _) => "",
            (Some(_), None) => "Resolved: ",
            (Some(_), Some(AlarmEnd::Acknowledged)) => "Acknowledged: ",
            (Some(_), Some(AlarmEnd::Silenced)) => "Silenced: ",
            (Some(_), Some(AlarmEnd::Expired)) => "Closed after a day: ",
        };
        let Alarm { message, link, .. } = still_active.unwrap_or(&alarm);
        let url = format!("{console_url}{link}");

        let mut json = serde_json::to_value(&alarm).expect("an alarm has only texts and integers");
        json["state"] = state.into();
        json["text"] = format!("{prefix}{} {url}", without_markup(message)).into();
        json["url"] = url.into();
        // Only the log of shard 0 has the numbers and the doubts that the admin API shows.
        if let Some(fields) = json.as_object_mut() {
            fields.remove("number");
            fields.remove("unconfirmed");
        }
        Self { transition, alarm, json: json.to_string().into() }
    }
}

/// The last tenant that had some name.
#[derive(Debug)]
struct KnownTenant {
    /// `None` if it was already deleted when the log first saw the name.
    id: Option<u32>,
    /// The time at which it has replaced another one, or 0.
    since_ms: i64,
}

/// The alarms, starts and leader changes of all nodes.
#[derive(Debug, Default)]
pub struct AlarmLog {
    /// The changes by their [`AlarmMessage::time_ms`].
    changes: BTreeMap<i64, Change>,
    /// The current form of each alarm with the time of its last change, by its number.
    alarms: BTreeMap<u64, (i64, Alarm)>,
    /// The unconfirmed alarms by their numbers. A restored log derives them from the next reports.
    unconfirmed: BTreeMap<u64, Unconfirmed>,
    marks: BTreeSet<HistoryMark>,
    /// The named tenants that have alarms or were recently replaced.
    tenants: BTreeMap<String, KnownTenant>,
    /// The address of the console, with which the links in published changes begin.
    console_url: String,
    /// The number of times that a row was added or removed.
    version: u64,
}

/// Returns `true` if the alarms of two nodes can be one problem. The leaders of two shards can each
/// have an alarm with one cause, about different rules, clients or sites.
fn is_same_problem(alarm: &Alarm, other: &Alarm) -> bool {
    let is_shared = depends_on_leader(alarm) || alarm.known_kind() == Some(AlarmKind::QuorumLost);
    // The object of such an alarm is whichever node has found the cause.
    let ignores_objects = is_about_cluster(alarm) || is_about_node(alarm);
    is_shared && alarm.kind == other.kind && (ignores_objects || alarm.shares_object(other))
}

/// Returns `true` if the new form of an alarm is worth a notification. Other figures are not.
fn is_news(published: &Alarm, current: &Alarm) -> bool {
    let is_published = |object: &admin_api::ObjectRef| {
        published.problems().any(|problem| problem.object == *object)
    };
    let lists_all = published.objects.len() as u64 == published.object_count;
    let has_other_object = lists_all && !current.problems().all(|it| is_published(&it.object));

    let latest_ms = |alarm: &Alarm| alarm.problems().map(|problem| problem.since_ms).max();
    let is_next_crash = current.known_kind() == Some(AlarmKind::UncleanStop)
        && latest_ms(current) > latest_ms(published);
    let is_unchanged =
        published.has_same_cause(current) && published.object_count == current.object_count;
    !is_unchanged || has_other_object || is_next_crash
}

/// Keeps the times at which lasting problems began, because a node forgets them when it restarts.
fn keep_start_times(current: &mut Alarm, known: &Alarm) {
    if current.can_acknowledge {
        return;
    }
    let times: BTreeMap<_, _> = known.problems().map(|old| (&old.object, old.since_ms)).collect();
    for problem in current.objects.iter_mut().map(|object| &mut object.problem) {
        if let Some(&since_ms) = times.get(&problem.object) {
            problem.since_ms = problem.since_ms.min(since_ms);
        }
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value has only texts and integers")
}

impl AlarmLog {
    /// Creates an empty log.
    pub fn new(console_url: String) -> Self {
        Self { console_url, ..Self::default() }
    }

    /// The first bytes of the keys of the rows.
    pub const ROW_KINDS: [u8; 2] = [CHANGE_ROW, MARK_ROW];

    /// Adds a stored row. The rows must come in key order. Returns `None` if it is malformed.
    pub fn restore(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        let (&kind, key) = key.split_first()?;
        if kind == MARK_ROW {
            self.marks.insert(serde_json::from_slice(key).ok()?);
        } else {
            let Change { transition, alarm, .. } = serde_json::from_slice(value).ok()?;
            self.add(i64::from_be_bytes(key.try_into().ok()?), transition, alarm);
        }
        Some(())
    }

    /// Returns the rows from which the log can be restored. The value of a key never changes.
    pub fn rows(&self) -> BTreeMap<Bytes, Bytes> {
        let key = |kind: u8, rest: &[u8]| Bytes::from([&[kind][..], rest].concat());
        let mut rows = BTreeMap::new();
        for (time_ms, change) in &self.changes {
            rows.insert(key(CHANGE_ROW, &time_ms.to_be_bytes()), encode(change).into());
        }
        rows.extend(self.marks.iter().map(|mark| (key(MARK_ROW, &encode(mark)), Bytes::new())));
        rows
    }

    /// Returns a number that changes whenever the rows do.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the estimated memory in bytes.
    pub fn memory(&self) -> usize {
        let texts: usize = self.changes.values().map(|change| 3 * change.json.len()).sum();
        // An active alarm lists more objects than its change.
        let objects: usize = self.active().map(|alarm| alarm.objects.len()).sum();
        texts + objects * OBJECT_BYTES + self.marks.len() * size_of::<HistoryMark>()
    }

    /// Returns the active and the cleared alarms, newest first.
    pub fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        self.alarms.values().rev().map(|(_, alarm)| alarm)
    }

    fn active(&self) -> impl Iterator<Item = &Alarm> {
        self.alarms().filter(|alarm| alarm.cleared_ms.is_none())
    }

    fn confirmed(&self) -> impl Iterator<Item = &Alarm> {
        self.active().filter(|alarm| !self.unconfirmed.contains_key(&alarm.number))
    }

    /// Returns a copy of one of the alarms, which says whether its cause is in doubt.
    pub fn listed_form(&self, alarm: &Alarm) -> Alarm {
        let unconfirmed = !alarm.can_acknowledge && self.unconfirmed.contains_key(&alarm.number);
        Alarm { unconfirmed, ..alarm.clone() }
    }

    /// Returns the active losses and crashes that a node has forgotten, and those of all nodes.
    pub fn events_for(&self, node: &str) -> LoggedEvents {
        let events = || self.active().filter(|alarm| alarm.can_acknowledge);
        let is_forgotten =
            |alarm: &&Alarm| alarm.node == node && self.unconfirmed.contains_key(&alarm.number);
        let mut earlier: Vec<Alarm> = events().filter(is_forgotten).cloned().collect();
        earlier.iter_mut().for_each(|alarm| alarm.objects.truncate(1));

        let problems = events().flat_map(Alarm::problems);
        let of_nodes = problems.filter(|problem| problem.object.kind == ObjectKind::Node);
        LoggedEvents { earlier, of_nodes: of_nodes.cloned().collect() }
    }

    /// Removes the alarms of each deleted tenant whose name a new tenant has got, because the users of
    /// that one must not see them. `id_of` returns the id of a tenant that exists.
    pub fn forget_replaced_tenants(&mut self, now_ms: i64, id_of: impl Fn(&str) -> Option<u32>) {
        let names = self.alarms.values().map(|(_, alarm)| &alarm.tenant);
        for name in names.filter(|name| !name.is_empty()) {
            if !self.tenants.contains_key(name) {
                self.tenants.insert(name.clone(), KnownTenant { id: id_of(name), since_ms: 0 });
            }
        }
        for (name, known) in &mut self.tenants {
            let id = id_of(name);
            if id.is_some() && id != known.id {
                *known = KnownTenant { id, since_ms: now_ms };
            }
        }

        // A node can still report such an alarm, so each call looks for them.
        let is_former = |alarm: &Alarm| {
            self.tenants.get(&alarm.tenant).is_some_and(|known| alarm.raised_ms < known.since_ms)
        };
        let former = self.changes.iter().filter(|(_, change)| is_former(&change.alarm));
        for (time_ms, number) in Vec::from_iter(former.map(|(ms, it)| (*ms, it.alarm.number))) {
            self.unconfirmed.remove(&number);
            self.remove(time_ms);
        }

        let listed: BTreeSet<_> = self.alarms.values().map(|(_, alarm)| &alarm.tenant).collect();
        self.tenants
            .retain(|name, known| listed.contains(name) || now_ms - known.since_ms < RETENTION_MS);
    }

    /// Returns the starts and the leader changes, oldest first.
    pub fn node_marks(&self) -> impl Iterator<Item = &HistoryMark> {
        self.marks.iter()
    }

    /// Returns the published form of all changes, oldest first.
    pub fn messages(&self) -> Vec<AlarmMessage> {
        let changes = self.changes.iter();
        changes
            .map(|(&time_ms, change)| AlarmMessage { time_ms, json: change.json.clone() })
            .collect()
    }

    /// Returns the starts, the leader changes and the raised alarms, oldest first.
    pub fn marks(&self) -> Vec<HistoryMark> {
        let mut marks = self.marks.clone();
        marks.extend(self.alarms().map(|alarm| HistoryMark {
            time_ms: alarm.raised_ms,
            kind: HistoryMarkKind::Alarm,
            node: alarm.node.clone(),
            shard: None,
            alarm: Some(alarm.kind.clone()),
        }));
        marks.into_iter().collect()
    }

    /// Records the differences between a report and the previous state of its node.
    pub fn apply(&mut self, now_ms: i64, report: NodeReport, suppressions: &Suppressions) {
        let NodeReport { node, alarms, marks, .. } = report;
        let mut reported = BTreeSet::new();
        for alarm in &alarms {
            reported.extend(self.apply_alarm(now_ms, alarm.clone(), &alarms));
        }

        let own = self.active().filter(|known| known.node == node).map(|known| known.number);
        for number in own.filter(|number| !reported.contains(number)).collect::<Vec<_>>() {
            let new = Unconfirmed { since_ms: now_ms, is_node_absent: false };
            self.unconfirmed.entry(number).or_insert(new).is_node_absent = false;
        }
        self.apply_marks(now_ms, marks);

        for (number, unconfirmed) in self.unconfirmed.clone() {
            if !self.clear_if_suppressed(now_ms, number, suppressions) {
                self.check_unconfirmed(now_ms, &node, number, unconfirmed);
            }
        }
        self.trim_changes(now_ms);
    }

    /// Clears an unconfirmed alarm that is silenced, acknowledged or too old, which no node would do.
    /// Returns `true` if it has.
    fn clear_if_suppressed(
        &mut self,
        now_ms: i64,
        number: u64,
        suppressions: &Suppressions,
    ) -> bool {
        let (_, alarm) = &self.alarms[&number];
        let reasons: Option<Vec<_>> =
            alarm.problems().map(|problem| suppressions.reason_for(problem, now_ms)).collect();
        let Some(end) = reasons.and_then(|reasons| reasons.first().copied()) else { return false };

        let cleared = Alarm { cleared_ms: Some(now_ms), end: Some(end), ..alarm.clone() };
        self.add(now_ms, Transition::Cleared, cleared);
        true
    }

    /// Raises the alarm for a crash or a loss of a node again if its silence has ended. The node would
    /// do that itself, unless it has restarted meanwhile.
    pub fn raise_unsilenced(&mut self, now_ms: i64, suppressions: &Suppressions) {
        let is_unsilenced = |alarm: &&Alarm| {
            alarm.end == Some(AlarmEnd::Silenced)
                && alarm.can_acknowledge
                && is_about_node(alarm)
                && alarm.cleared_ms.is_some_and(|ms| now_ms - ms >= SILENCE_ARRIVAL_MS)
                && alarm.problems().all(|it| suppressions.reason_for(it, now_ms).is_none())
        };
        let is_latest = |alarm: &&Alarm| {
            !self.alarms().any(|other| other.number > alarm.number && other.shares_object(alarm))
        };

        let ended: Vec<_> =
            self.alarms().filter(is_unsilenced).filter(is_latest).cloned().collect();
        for alarm in ended {
            let number = self.next_number();
            let raised = Alarm { number, raised_ms: now_ms, cleared_ms: None, end: None, ..alarm };
            self.add(now_ms, Transition::Raised, raised);
        }
    }

    fn next_number(&self) -> u64 {
        self.alarms.keys().next_back().map_or(1, |last| last + 1)
    }

    fn apply_marks(&mut self, now_ms: i64, marks: Vec<HistoryMark>) {
        // A node keeps reporting a mark after it has become too old for the log.
        let new: Vec<_> = marks.into_iter().filter(|mark| !self.marks.contains(mark)).collect();
        self.marks.extend(new.iter().cloned());
        while let Some(oldest) = self.marks.first()
            && (oldest.time_ms < now_ms - RETENTION_MS || self.marks.len() > ENTRIES_MAX)
        {
            self.marks.pop_first();
        }

        if new.iter().any(|mark| self.marks.contains(mark)) {
            self.version += 1;
            // After a start or a leader change, the detection of a cause begins again.
            for unconfirmed in self.unconfirmed.values_mut() {
                unconfirmed.since_ms = now_ms;
            }
        }
    }

    /// Marks the alarms of the nodes that send no reports as unconfirmed.
    pub fn note_absent_nodes(&mut self, now_ms: i64, is_absent: impl Fn(&str) -> bool) {
        let affected = self.active().filter(|alarm| is_absent(&alarm.node));
        let numbers: Vec<u64> = affected.map(|alarm| alarm.number).collect();
        for number in numbers {
            let new = Unconfirmed { since_ms: now_ms, is_node_absent: true };
            self.unconfirmed.entry(number).or_insert(new).is_node_absent = true;
        }
    }

    /// Moves an unconfirmed alarm, ends it, or lets it wait. It can move only to `reporter`, the node
    /// that has just reported, because any other can have failed since its last report.
    fn check_unconfirmed(
        &mut self,
        now_ms: i64,
        reporter: &str,
        number: u64,
        unconfirmed: Unconfirmed,
    ) {
        let (_, alarm) = &self.alarms[&number];
        debug_assert!(alarm.cleared_ms.is_none(), "only an active alarm can be unconfirmed");
        let kind = alarm.known_kind();
        let ended = Alarm { cleared_ms: Some(now_ms), ..alarm.clone() };

        let depends_on_leader = depends_on_leader(alarm);
        let is_successor = |other: &Alarm| {
            other.node == reporter && other.node != ended.node && is_same_problem(&ended, other)
        };
        if depends_on_leader && self.confirmed().any(is_successor) {
            self.add(now_ms, Transition::Moved, ended);
            return;
        }

        // The time does not count while no node can look for the cause.
        let is_undetectable = if depends_on_leader {
            let mut kinds = self.confirmed().filter_map(Alarm::known_kind);
            kinds.any(|other| matches!(other, AlarmKind::QuorumLost | AlarmKind::ShardLeader))
        } else {
            // An absent node that is not offline has been removed or renamed, and will not return.
            unconfirmed.is_node_absent
                && self.active().any(|other| other.known_kind() == Some(AlarmKind::NodeOffline))
        };
        let waited = Duration::from_millis(now_ms.abs_diff(unconfirmed.since_ms));
        if is_undetectable {
            self.unconfirmed.insert(number, Unconfirmed { since_ms: now_ms, ..unconfirmed });
        } else if kind.is_none_or(|kind| detection_time(kind).is_some_and(|time| waited >= time)) {
            self.add(now_ms, Transition::Ended, ended);
        }
    }

    /// Returns the active alarm that a reported one continues. `all` has the alarms of that report. The
    /// number and the time in a report do not identify an alarm, because both change with a restart.
    fn find_continued(&self, alarm: &Alarm, all: &[Alarm]) -> Option<&Alarm> {
        let own = || self.active().filter(|known| known.node == alarm.node);
        let has_other_cause_now = |known: &&Alarm| {
            known.shares_object(alarm) && !all.iter().any(|other| other.has_same_cause(known))
        };
        own().find(|known| known.has_same_cause(alarm)).or_else(|| own().find(has_other_cause_now))
    }

    /// Applies one alarm of a report, and returns its number in this log if it has got one.
    fn apply_alarm(&mut self, now_ms: i64, mut alarm: Alarm, all: &[Alarm]) -> Option<u64> {
        let is_same_end = |known: &Alarm| {
            known.cleared_ms == alarm.cleared_ms
                && known.node == alarm.node
                && known.has_same_cause(&alarm)
        };
        if alarm.cleared_ms.is_some() && self.alarms().any(is_same_end) {
            return None;
        }

        let Some(&Alarm { number, raised_ms, .. }) = self.find_continued(&alarm, all) else {
            if self.is_known_quorum_loss(now_ms, &alarm) {
                return None;
            }
            let number = self.next_number();
            alarm.number = number;
            let raised = Alarm { cleared_ms: None, end: None, ..alarm.clone() };
            self.add(now_ms, Transition::Raised, raised);
            // The node can have been unable to report while the alarm was active.
            if alarm.cleared_ms.is_some() {
                self.add(now_ms, Transition::Cleared, alarm);
            }
            return Some(number);
        };

        alarm.number = number;
        alarm.raised_ms = raised_ms;
        self.unconfirmed.remove(&number);
        keep_start_times(&mut alarm, &self.alarms[&number].1);

        let (changed_ms, _) = self.alarms[&number];
        let last = &self.changes[&changed_ms];
        let can_update =
            last.transition != Transition::Updated || now_ms - changed_ms >= UPDATE_INTERVAL_MS;
        if alarm.cleared_ms.is_some() {
            self.add(now_ms, Transition::Cleared, alarm);
        } else if can_update && is_news(&last.alarm, &alarm) {
            self.add(now_ms, Transition::Updated, alarm);
        } else {
            self.alarms.insert(number, (changed_ms, alarm));
        }
        Some(number)
    }

    /// Returns `true` if another node has reported the same loss of the quorum. All nodes report it,
    /// because the next leader can be one that was down at that time.
    fn is_known_quorum_loss(&self, now_ms: i64, alarm: &Alarm) -> bool {
        let end_ms = |alarm: &Alarm| alarm.cleared_ms.unwrap_or(now_ms);
        let is_same_loss = |known: &Alarm| {
            known.kind == alarm.kind
                && known.node != alarm.node
                && !self.unconfirmed.contains_key(&known.number)
                && (known.raised_ms..end_ms(known) + SAME_END_MS).contains(&end_ms(alarm))
        };
        alarm.known_kind() == Some(AlarmKind::QuorumLost) && self.alarms().any(is_same_loss)
    }

    fn add(&mut self, now_ms: i64, transition: Transition, mut alarm: Alarm) {
        if alarm.cleared_ms.is_some() {
            alarm.objects.truncate(LISTED_IN_HISTORY);
        }
        let time_ms = self.changes.keys().next_back().map_or(now_ms, |last| now_ms.max(last + 1));
        self.alarms.insert(alarm.number, (time_ms, alarm.clone()));
        self.unconfirmed.remove(&alarm.number);

        let other =
            self.active().find(|other| other.node != alarm.node && is_same_problem(&alarm, other));
        let change = Change::new(transition, alarm, other, &self.console_url);
        self.changes.insert(time_ms, change);
        self.version += 1;
    }

    /// Removes the changes that are too old or too many.
    fn trim_changes(&mut self, now_ms: i64) {
        while let Some(time_ms) = self.oldest_removable(None)
            && time_ms < now_ms - RETENTION_MS
        {
            self.remove(time_ms);
        }

        // An alarm that keeps changing displaces only the changes of its own kind.
        while self.changes.len() > ENTRIES_MAX {
            let mut counts = BTreeMap::<&str, usize>::new();
            for change in self.changes.values() {
                *counts.entry(&change.alarm.kind).or_default() += 1;
            }
            let kind = counts.into_iter().max_by_key(|(_, count)| *count).map(|(kind, _)| kind);
            let Some(time_ms) = self.oldest_removable(kind) else { return };
            tracing::info!(alarm = kind, "dropped the oldest of {ENTRIES_MAX} changes of alarms");
            self.remove(time_ms);
        }
    }

    /// Returns the oldest change of one kind or of any, except for the last one of an active alarm.
    fn oldest_removable(&self, kind: Option<&str>) -> Option<i64> {
        self.changes.iter().find_map(|(&time_ms, Change { alarm, .. })| {
            let (last_ms, _) = self.alarms[&alarm.number];
            let is_current = alarm.cleared_ms.is_none() && last_ms == time_ms;
            (!is_current && kind.is_none_or(|kind| kind == alarm.kind)).then_some(time_ms)
        })
    }

    fn remove(&mut self, time_ms: i64) {
        self.changes.remove(&time_ms);
        self.alarms.retain(|_, (last_ms, _)| *last_ms != time_ms);
        self.version += 1;
    }
}

#[cfg(test)]
mod tests;
