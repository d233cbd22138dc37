//! The alarms, starts and leader changes of all nodes during the last seven days. It does no I/O.
//!
//! Each node reports its state, and the log derives the changes from it. A report can therefore be
//! repeated, also to a new leader that has restored the log from these rows:
//!
//! ```text
//! key = `a`, time i64      value = a change of an alarm, in JSON
//! key = `m`, JSON          a start or a leader change; no value
//! ```

use std::collections::{BTreeMap, BTreeSet};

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
    /// The node has stopped, or no longer reports the alarm for another reason.
    Ended,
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
            Transition::Ended => {
                let detail = "the node has stopped, restarted or changed its role; the alarm is raised \
                              again if its cause remains";
                ("cleared", detail.to_owned())
            }
        };

        // After a failover, the old leader's alarm ends later than the new leader raises its own. The
        // last message in a chat must not suggest that the problem is over.
        let text = match other {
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
    marks: BTreeSet<HistoryMark>,
    /// The number of times that a row was added or removed.
    version: u64,
}

/// Each node numbers its alarms by itself, so the number does not identify one.
fn is_same(one: &Alarm, other: &Alarm) -> bool {
    one.raised_ms == other.raised_ms && one.kind == other.kind && one.node == other.node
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
        let is_reported = |known: &Alarm| alarms.iter().any(|alarm| is_same(alarm, known));
        self.end_alarms(now_ms, |known| known.node == node && !is_reported(known));
        for alarm in alarms {
            self.apply_alarm(now_ms, alarm);
        }
        self.trim_changes(now_ms);

        // A node keeps reporting a mark after it has become too old for the log.
        let new: Vec<_> = marks.into_iter().filter(|mark| !self.marks.contains(mark)).collect();
        self.marks.extend(new.iter().cloned());
        while let Some(oldest) = self.marks.first()
            && (oldest.time_ms < now_ms - RETENTION_MS || self.marks.len() > ENTRIES_MAX)
        {
            self.marks.pop_first();
        }
        self.version += u64::from(new.iter().any(|mark| self.marks.contains(mark)));
    }

    /// Clears the active alarms that no node will clear.
    pub fn end_alarms(&mut self, now_ms: i64, has_ended: impl Fn(&Alarm) -> bool) {
        let ended = self.alarms().filter(|alarm| alarm.cleared_ms.is_none() && has_ended(alarm));
        let ended: Vec<_> = ended.cloned().collect();
        for alarm in ended {
            self.add(now_ms, Transition::Ended, Alarm { cleared_ms: Some(now_ms), ..alarm });
        }
    }

    fn apply_alarm(&mut self, now_ms: i64, mut alarm: Alarm) {
        let known = self.alarms.values().rfind(|(_, known)| is_same(known, &alarm));
        let Some(&(changed_ms, Alarm { number, .. })) = known else {
            alarm.number = self.alarms.keys().next_back().map_or(1, |last| last + 1);
            self.add(now_ms, Transition::Raised, Alarm { cleared_ms: None, ..alarm.clone() });
            // The node can have been unable to report while the alarm was active.
            if alarm.cleared_ms.is_some() {
                self.add(now_ms, Transition::Cleared, alarm);
            }
            return;
        };

        alarm.number = number;
        let last = &self.changes[&changed_ms];
        let has_other_objects = last.alarm.message != alarm.message
            && AlarmKind::ALL.iter().any(|kind| kind.name() == alarm.kind && kind.lists_objects());
        let can_update =
            last.transition != Transition::Updated || now_ms - changed_ms >= UPDATE_INTERVAL_MS;
        match (last.alarm.cleared_ms, alarm.cleared_ms) {
            (Some(_), Some(_)) => {}
            (None, Some(_)) => self.add(now_ms, Transition::Cleared, alarm),
            // The node was only unreachable when its alarm was ended.
            (Some(_), None) => self.add(now_ms, Transition::Raised, alarm),
            (None, None) if has_other_objects && can_update => {
                self.add(now_ms, Transition::Updated, alarm)
            }
            (None, None) => {
                self.alarms.insert(number, (changed_ms, alarm));
            }
        }
    }

    fn add(&mut self, now_ms: i64, transition: Transition, alarm: Alarm) {
        let time_ms = self.changes.keys().next_back().map_or(now_ms, |last| now_ms.max(last + 1));
        self.alarms.insert(alarm.number, (time_ms, alarm.clone()));
        let other = self.alarms().find(|other| {
            other.cleared_ms.is_none() && other.kind == alarm.kind && other.node != alarm.node
        });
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

    #[test]
    fn alarm_ends_only_when_its_own_node_omits_it() {
        let mut log = AlarmLog::default();
        log.apply(1, report("memory", "", 1, None));
        for (node, cleared_ms) in [("b", None), ("a", Some(5))] {
            log.apply(5, NodeReport { node: node.into(), alarms: Vec::new(), marks: Vec::new() });
            assert_eq!(log.alarms().next().unwrap().cleared_ms, cleared_ms);
        }
    }

    #[test]
    fn end_of_an_alarm_names_the_node_that_still_has_it() {
        let mut log = AlarmLog::default();
        log.apply(1, report("silence", "oven", 1, None));
        let mut successor = report("silence", "oven", 2, None);
        successor.node = "b".into();
        successor.alarms[0].node = "b".into();
        log.apply(2, successor);
        log.end_alarms(3, |alarm| alarm.node == "a");

        let last = log.messages().pop().unwrap();
        assert!(String::from_utf8_lossy(&last.json).contains("still raised on node b: oven"));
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
            log.apply(ms, report("memory", "", ms, None));
        }
        assert_eq!(log.messages().len(), ENTRIES_MAX);
        assert!(log.alarms().any(|alarm| alarm.kind == "disk_space"));

        log.apply(2 * RETENTION_MS, report("memory", "", 1_009, None));
        assert_eq!(transitions(&log), [Transition::Raised]);
    }
}
