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
//! reports is therefore only *unconfirmed*. It continues if that node raises the same kind again, moves
//! if another leader reports the same cause, and ends if none does within
//! [`AlarmKind::detection_time`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin_api::{Alarm, HistoryMark, HistoryMarkKind};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use service::AlarmMessage;

use super::AlarmKind;

const RETENTION_MS: i64 = 7 * 86_400_000;
/// Maximum number of changes, and of starts and leader changes.
const ENTRIES_MAX: usize = 2_000;
/// The shortest time between two changes that only update the message of an alarm.
const UPDATE_INTERVAL_MS: i64 = 30_000;
/// The time within which all nodes report the end of one loss of the quorum.
const SAME_END_MS: i64 = 10_000;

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

impl Change {
    /// `other` is an active alarm of the same kind on another node.
    fn new(transition: Transition, alarm: Alarm, other: Option<&Alarm>) -> Self {
        let Alarm { kind, node, message, raised_ms, cleared_ms, .. } = &alarm;
        let (state, detail) = match transition {
            Transition::Raised => ("raised", message.clone()),
            Transition::Updated => ("updated", message.clone()),
            Transition::Cleared => ("cleared", format!("the cause was: {message}")),
            Transition::Moved => ("moved", message.clone()),
            Transition::Ended => ("cleared", format!("its cause was not found again: {message}")),
        };

        // The last message in a chat must not suggest that a problem is over while another node has it.
        let text = match other {
            Some(other) if transition == Transition::Moved => format!(
                "Alarm {kind} moved from node {node} to node {}: {}",
                other.node, other.message
            ),
            Some(other) if cleared_ms.is_some() => format!(
                "Alarm {kind} cleared on node {node}, but is still raised on node {}: {}",
                other.node, other.message
            ),
            Some(_) | None => format!("Alarm {kind} {state} on node {node}: {detail}"),
        };

        let json = serde_json::json!({
            "state": state, "kind": kind, "node": node, "message": message,
            "raised_ms": raised_ms, "cleared_ms": cleared_ms,
            "text": text,
        });
        Self { transition, alarm, json: json.to_string().into() }
    }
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
    /// The number of times that a row was added or removed.
    version: u64,
}

/// Returns `None` for a kind that only another version of the server has.
fn kind_of(alarm: &Alarm) -> Option<AlarmKind> {
    AlarmKind::ALL.iter().copied().find(|kind| kind.name() == alarm.kind)
}

/// Returns `true` if the alarms of two nodes can have the same cause. The leaders of two shards can each
/// have an alarm of one kind, about different rules, devices or sites.
fn has_same_cause(alarm: &Alarm, other: &Alarm) -> bool {
    if alarm.kind != other.kind {
        return false;
    }

    let is_told_by_objects =
        kind_of(alarm).is_some_and(|kind| kind.lists_objects() && !kind.is_about_cluster());
    let is_shared = |object| listed_objects(other).any(|listed| listed == object);
    !is_told_by_objects || listed_objects(alarm).any(is_shared)
}

/// Returns the objects of an alarm that [lists them](AlarmKind::lists_objects). A message without
/// parentheses is a list itself.
fn listed_objects(alarm: &Alarm) -> impl Iterator<Item = &str> {
    let message = alarm.message.as_str();
    let enclosed = message.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')'));
    enclosed.map_or(message, |(list, _)| list).split(", ")
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value has only texts and integers")
}

impl AlarmLog {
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
        let texts: usize = self.changes.values().map(|change| 2 * change.json.len()).sum();
        texts + self.marks.len() * size_of::<HistoryMark>()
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

    /// Returns a copy of one of the alarms, whose message says so if it is unconfirmed.
    pub fn listed_form(&self, alarm: &Alarm) -> Alarm {
        let mut listed = alarm.clone();
        if self.unconfirmed.contains_key(&alarm.number) {
            listed.message += " (unconfirmed: it is cleared unless its cause is found again)";
        }
        listed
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
    pub fn apply(&mut self, now_ms: i64, NodeReport { node, alarms, marks }: NodeReport) {
        let is_omitted = |known: &&Alarm| {
            known.node == node && alarms.iter().all(|alarm| alarm.kind != known.kind)
        };
        let omitted: Vec<u64> =
            self.active().filter(is_omitted).map(|known| known.number).collect();
        for number in omitted {
            let new = Unconfirmed { since_ms: now_ms, is_node_absent: false };
            self.unconfirmed.entry(number).or_insert(new).is_node_absent = false;
        }

        for alarm in alarms {
            self.apply_alarm(now_ms, alarm);
        }
        self.apply_marks(now_ms, marks);

        for (number, unconfirmed) in self.unconfirmed.clone() {
            self.check_unconfirmed(now_ms, &node, number, unconfirmed);
        }
        self.trim_changes(now_ms);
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
        let kind = kind_of(alarm);
        let ended = Alarm { cleared_ms: Some(now_ms), ..alarm.clone() };

        let depends_on_leader = kind.is_some_and(AlarmKind::depends_on_leader);
        let is_successor = |other: &Alarm| other.node == reporter && has_same_cause(&ended, other);
        if depends_on_leader && self.confirmed().any(is_successor) {
            self.add(now_ms, Transition::Moved, ended);
            return;
        }

        // The time does not count while no node can look for the cause.
        let is_undetectable = if depends_on_leader {
            let mut kinds = self.confirmed().filter_map(kind_of);
            kinds.any(|other| matches!(other, AlarmKind::QuorumLost | AlarmKind::ShardLeader))
        } else {
            // An absent node that is not offline has been removed or renamed, and will not return.
            unconfirmed.is_node_absent
                && self.active().any(|other| kind_of(other) == Some(AlarmKind::NodeOffline))
        };
        let waited = Duration::from_millis(now_ms.abs_diff(unconfirmed.since_ms));
        if is_undetectable {
            self.unconfirmed.insert(number, Unconfirmed { since_ms: now_ms, ..unconfirmed });
        } else if kind.is_none_or(|kind| waited >= kind.detection_time()) {
            self.add(now_ms, Transition::Ended, ended);
        }
    }

    fn apply_alarm(&mut self, now_ms: i64, mut alarm: Alarm) {
        // A node has at most one active alarm of a kind. The number and the time that it reports do not
        // identify that alarm, because both change with a restart.
        let is_related = |known: &Alarm| known.node == alarm.node && known.kind == alarm.kind;
        let is_repeated_end = alarm.cleared_ms.is_some()
            && self.alarms().any(|known| is_related(known) && known.cleared_ms == alarm.cleared_ms);
        if is_repeated_end {
            return;
        }

        let active = self.active().find(|known| is_related(known));
        let Some(&Alarm { number, raised_ms, .. }) = active else {
            if self.is_known_quorum_loss(now_ms, &alarm) {
                return;
            }
            alarm.number = self.alarms.keys().next_back().map_or(1, |last| last + 1);
            self.add(now_ms, Transition::Raised, Alarm { cleared_ms: None, ..alarm.clone() });
            // The node can have been unable to report while the alarm was active.
            if alarm.cleared_ms.is_some() {
                self.add(now_ms, Transition::Cleared, alarm);
            }
            return;
        };

        alarm.number = number;
        alarm.raised_ms = raised_ms;
        self.unconfirmed.remove(&number);

        let (changed_ms, _) = self.alarms[&number];
        let last = &self.changes[&changed_ms];
        let has_other_objects = last.alarm.message != alarm.message
            && kind_of(&alarm).is_some_and(AlarmKind::lists_objects);
        let can_update =
            last.transition != Transition::Updated || now_ms - changed_ms >= UPDATE_INTERVAL_MS;
        if alarm.cleared_ms.is_some() {
            self.add(now_ms, Transition::Cleared, alarm);
        } else if has_other_objects && can_update {
            self.add(now_ms, Transition::Updated, alarm);
        } else {
            self.alarms.insert(number, (changed_ms, alarm));
        }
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
        kind_of(alarm) == Some(AlarmKind::QuorumLost) && self.alarms().any(is_same_loss)
    }

    fn add(&mut self, now_ms: i64, transition: Transition, alarm: Alarm) {
        let time_ms = self.changes.keys().next_back().map_or(now_ms, |last| now_ms.max(last + 1));
        self.alarms.insert(alarm.number, (time_ms, alarm.clone()));
        self.unconfirmed.remove(&alarm.number);

        // The text names the newest alarm with the same cause, or else one of the same kind.
        let others =
            || self.active().filter(|other| other.kind == alarm.kind && other.node != alarm.node);
        let with_same_cause = others().find(|other| has_same_cause(&alarm, other));
        let other = with_same_cause.or_else(|| others().next());
        let change = Change::new(transition, alarm, other);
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
mod tests {
    use super::*;

    fn report(kind: &str, message: &str, raised_ms: i64, cleared_ms: Option<i64>) -> NodeReport {
        let alarm = Alarm {
            number: 1,
            kind: kind.into(),
            node: "a".into(),
            message: message.into(),
            raised_ms,
            cleared_ms,
        };
        NodeReport { node: "a".into(), alarms: vec![alarm], marks: Vec::new() }
    }

    fn transitions(log: &AlarmLog) -> Vec<Transition> {
        log.changes.values().map(|change| change.transition).collect()
    }

    #[test]
    fn restored_log_ignores_a_repeated_report() {
        let mut log = AlarmLog::default();
        log.apply(9, report("memory", "", 1, Some(2)));
        let mut restored = AlarmLog::default();
        for (key, value) in log.rows() {
            restored.restore(&key, &value).unwrap();
        }
        restored.apply(20, report("memory", "", 1, Some(2)));
        assert_eq!(transitions(&restored), [Transition::Raised, Transition::Cleared]);
        assert_eq!(restored.rows(), log.rows());
    }

    /// Returns the report of a node that has raised these kinds at `raised_ms`.
    fn report_of(node: &str, kinds: &[&str], raised_ms: i64) -> NodeReport {
        let alarms = kinds.iter().flat_map(|kind| report(kind, "oven", raised_ms, None).alarms);
        let alarms = alarms.map(|alarm| Alarm { node: node.into(), ..alarm }).collect();
        NodeReport { node: node.into(), alarms, marks: Vec::new() }
    }

    fn is_active(log: &AlarmLog, node: &str, kind: &str) -> bool {
        log.active().any(|alarm| alarm.node == node && alarm.kind == kind)
    }

    fn last_message(log: &AlarmLog) -> String {
        String::from_utf8_lossy(&log.messages().pop().unwrap().json).into_owned()
    }

    #[test]
    fn alarm_continues_through_a_restart_and_is_cleared_once() {
        let mut log = AlarmLog::default();
        log.apply(1, report_of("a", &["rule_failing"], 1));
        for ms in [5_000, 60_000] {
            log.apply(ms, report_of("a", &[], ms));
        }
        for ms in [70_000, 900_000] {
            log.apply(ms, report_of("a", &["rule_failing"], 70_000));
        }
        assert_eq!(transitions(&log), [Transition::Raised]);

        for ms in [901_000, 902_000] {
            log.apply(ms, report("rule_failing", "oven", 70_000, Some(901_000)));
        }
        assert_eq!(transitions(&log), [Transition::Raised, Transition::Cleared]);
        assert_eq!(log.alarms().next().unwrap().raised_ms, 1);
    }

    #[test]
    fn alarm_ends_when_its_own_node_has_omitted_it_for_the_detection_time() {
        let mut log = AlarmLog::default();
        log.apply(1, report_of("a", &["memory"], 1));
        for (ms, node) in [(2, "b"), (50_000, "b"), (60_000, "a"), (89_999, "a")] {
            log.apply(ms, report_of(node, &[], ms));
            let listed = log.listed_form(log.active().next().unwrap());
            assert_eq!(listed.message.contains("unconfirmed"), node == "a");
        }

        log.apply(90_000, report_of("a", &[], 0));
        assert_eq!(transitions(&log), [Transition::Raised, Transition::Ended]);
    }

    #[test]
    fn alarm_moves_to_the_next_leader_whichever_node_reports_first() {
        let old = report_of("a", &[], 2);
        let new = report_of("b", &["silence"], 2);
        for [first, second] in [[&old, &new], [&new, &old]] {
            let mut log = AlarmLog::default();
            log.apply(1, report_of("a", &["silence"], 1));
            log.apply(2, first.clone());
            log.apply(3, second.clone());
            log.apply(4, new.clone());

            assert_eq!(
                transitions(&log),
                [Transition::Raised, Transition::Raised, Transition::Moved]
            );
            assert!(last_message(&log).contains("moved from node a to node b: oven"));
        }
    }

    fn silence_report(node: &str, objects: &str) -> NodeReport {
        let mut report = report_of(node, &["silence"], 1);
        report.alarms[0].message = format!("a rule has silent devices ({objects}); see its status");
        report
    }

    #[test]
    fn alarm_moves_only_to_a_node_that_lists_one_of_its_objects() {
        let cases = [
            ("pump in pipeline v", Transition::Ended),
            ("pump in pipeline v, oven in pipeline w", Transition::Moved),
        ];
        for (objects, expected) in cases {
            let mut log = AlarmLog::default();
            log.apply(1, silence_report("a", "oven in pipeline w"));
            log.apply(2, report_of("a", &[], 2));
            log.apply(3, silence_report("b", objects));
            log.apply(30_002, silence_report("b", objects));
            assert_eq!(transitions(&log), [Transition::Raised, Transition::Raised, expected]);
        }
    }

    #[test]
    fn alarm_does_not_move_to_a_node_that_has_stopped_reporting() {
        let mut log = AlarmLog::default();
        log.apply(1, report_of("a", &["backlog"], 1));
        log.apply(2, report_of("b", &["backlog"], 2));
        log.apply(3, report_of("a", &[], 3));
        assert!(is_active(&log, "a", "backlog"));
    }

    #[test]
    fn alarm_of_an_absent_node_stays_while_no_node_can_look_for_its_cause() {
        for (kind, obstacle) in [("disk_space", "node_offline"), ("silence", "shard_leader")] {
            let mut log = AlarmLog::default();
            log.apply(1, report(kind, "", 1, None));
            log.note_absent_nodes(2, |node| node == "a");
            let mut other = report_of("b", &[obstacle, "disk_space"], 2);
            log.apply(900_000, other.clone());

            other.alarms[0].cleared_ms = Some(901_000);
            log.apply(901_000, other.clone());
            assert!(is_active(&log, "a", kind));
            log.apply(930_000, other);
            assert!(!is_active(&log, "a", kind));
        }
    }

    #[test]
    fn loss_of_the_quorum_is_published_once_unless_it_lasts_on_another_node() {
        let mut log = AlarmLog::default();
        log.apply(1, report("quorum_lost", "", 1, None));
        log.apply(2, report_of("b", &["quorum_lost"], 2));
        log.apply(3, report("quorum_lost", "", 1, Some(3)));
        let mut late = report_of("c", &["quorum_lost"], 1);
        late.alarms[0].cleared_ms = Some(4);
        log.apply(20_000, late);
        assert_eq!(transitions(&log), [Transition::Raised, Transition::Cleared]);

        log.apply(20_000, report_of("b", &["quorum_lost"], 2));
        assert!(is_active(&log, "b", "quorum_lost"));
    }

    #[test]
    fn end_of_an_alarm_names_the_node_that_still_has_it() {
        let mut log = AlarmLog::default();
        log.apply(1, report_of("b", &["silence"], 1));
        log.apply(3, report("silence", "", 2, Some(3)));
        assert!(last_message(&log).contains("still raised on node b: oven"));
    }

    #[test]
    fn new_objects_are_published_at_a_limited_rate_and_new_measurements_never() {
        for (kind, expected) in [("silence", [1, 2, 2, 3]), ("clock", [1; 4])] {
            let mut log = AlarmLog::default();
            let counts =
                [(1, "a"), (2, "a b"), (3, "a b c"), (40_000, "a b c")].map(|(ms, text)| {
                    log.apply(ms, report(kind, text, 1, None));
                    assert_eq!(log.alarms().next().unwrap().message, text);
                    log.messages().len()
                });
            assert_eq!(counts, expected);
        }
    }

    #[test]
    fn frequent_alarm_displaces_no_other_and_only_active_ones_outlast_seven_days() {
        let mut log = AlarmLog::default();
        log.apply(0, report("disk_space", "", 0, Some(1)));
        for ms in 1..1_010 {
            log.apply(ms, report("memory", "", ms, Some(ms)));
        }
        log.apply(1_010, report("memory", "", 1_010, None));
        assert_eq!(log.messages().len(), ENTRIES_MAX);
        assert!(log.alarms().any(|alarm| alarm.kind == "disk_space"));

        log.apply(2 * RETENTION_MS, report("memory", "", 1_010, None));
        assert_eq!(transitions(&log), [Transition::Raised]);
    }
}
