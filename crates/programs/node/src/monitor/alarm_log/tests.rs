//! The changes that the log derives from reports, through restarts and leader changes.

use admin_api::{Cause, EVENT_DURATION_MS, ObjectKind, ObjectRef, Problem};

use super::*;
use crate::monitor::Acknowledgement;

fn apply(log: &mut AlarmLog, now_ms: i64, report: NodeReport) {
    log.apply(now_ms, report, &Suppressions::default());
}

/// Returns a problem of a kind. `name` names its object, unless that is the node.
fn problem(kind: &str, node: &str, name: &str, since_ms: i64) -> Problem {
    let named = |kind| ObjectRef::new(kind, "", name);
    let node = ObjectRef::node(node);
    let (object, cause) = match kind {
        "memory" => (node, Cause::MemoryNearlyFull { used_bytes: 0, budget_bytes: 0 }),
        "disk_space" => {
            (node, Cause::DiskNearlyFull { free_bytes: 0, size_bytes: 0, unlimited: Vec::new() })
        }
        "backlog" => (node, Cause::BacklogOnDisk { bytes: 0, largest: Vec::new() }),
        "clock" => (node, Cause::ClockJumped { skew_ms: 0, remaining_ms: name.len() as u64 }),
        "quorum_lost" => (node, Cause::NoQuorum { catch_up: None }),
        "unclean_stop" => (node, Cause::UncleanStop),
        "node_offline" => (named(ObjectKind::Node), Cause::NodeOffline),
        "shard_leader" => {
            (ObjectRef::shard(1), Cause::NoLeader { nodes: Vec::new(), catch_up: None })
        }
        "rule_failing" => (named(ObjectKind::Pipeline), Cause::Failed { error: String::new() }),
        "silence" => {
            let device = ObjectRef { parent: Some("w".to_owned()), ..named(ObjectKind::Device) };
            (device, Cause::Silent { after_ms: 1_000, count: None })
        }
        _ => panic!("no example of {kind}"),
    };
    Problem { object, cause, since_ms }
}

/// Returns an alarm for the objects whose names are separated by spaces.
fn alarm(kind: &str, node: &str, names: &str, raised_ms: i64) -> Alarm {
    let names: Vec<_> = if kind == "silence" { names.split(' ').collect() } else { vec![names] };
    let problems = names.iter().map(|name| problem(kind, node, name, raised_ms)).collect();
    Alarm { node: node.into(), raised_ms, ..Alarm::of(problems, names.len() as u64) }
}

fn report_with(node: &str, alarms: Vec<Alarm>) -> NodeReport {
    NodeReport { node: node.into(), alarms, marks: Vec::new(), suppressions_version: None }
}

fn report(kind: &str, names: &str, raised_ms: i64, cleared_ms: Option<i64>) -> NodeReport {
    report_with("a", vec![Alarm { cleared_ms, ..alarm(kind, "a", names, raised_ms) }])
}

fn transitions(log: &AlarmLog) -> Vec<Transition> {
    log.changes.values().map(|change| change.transition).collect()
}

#[test]
fn restored_log_ignores_a_repeated_report() {
    let mut log = AlarmLog::default();
    apply(&mut log, 9, report("memory", "", 1, Some(2)));
    let mut restored = AlarmLog::default();
    for (key, value) in log.rows() {
        restored.restore(&key, &value).unwrap();
    }
    apply(&mut restored, 20, report("memory", "", 1, Some(2)));
    assert_eq!(transitions(&restored), [Transition::Raised, Transition::Cleared]);
    assert_eq!(restored.rows(), log.rows());
}

#[test]
fn tenant_does_not_get_the_alarms_of_a_deleted_one_with_its_name() {
    let report = |raised_ms, cleared_ms| {
        let alarm = alarm("rule_failing", "a", "payroll", raised_ms);
        report_with("a", vec![Alarm { tenant: "acme".to_owned(), cleared_ms, ..alarm }])
    };
    let mut log = AlarmLog::default();
    for (now_ms, report, id, listed) in [
        (1, report(1, None), Some(7), 1),
        (2, report(1, None), None, 1),
        (3, report(1, None), Some(8), 0),
        (4, report(1, Some(4)), Some(8), 0),
        (5, report(5, None), Some(8), 1),
    ] {
        apply(&mut log, now_ms, report);
        log.forget_replaced_tenants(now_ms, |_| id);
        assert_eq!(log.alarms().count(), listed, "at {now_ms}");
    }
}

/// Returns the report of a node that has raised these kinds at `raised_ms`.
fn report_of(node: &str, kinds: &[&str], raised_ms: i64) -> NodeReport {
    report_with(node, kinds.iter().map(|kind| alarm(kind, node, "oven", raised_ms)).collect())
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
    apply(&mut log, 1, report_of("a", &["rule_failing"], 1));
    for ms in [5_000, 60_000] {
        apply(&mut log, ms, report_of("a", &[], ms));
    }
    for ms in [70_000, 900_000] {
        apply(&mut log, ms, report_of("a", &["rule_failing"], 70_000));
    }
    assert_eq!(transitions(&log), [Transition::Raised]);

    for ms in [901_000, 902_000] {
        apply(&mut log, ms, report("rule_failing", "oven", 70_000, Some(901_000)));
    }
    assert_eq!(transitions(&log), [Transition::Raised, Transition::Cleared]);
    let alarm = log.alarms().next().unwrap();
    assert_eq!((alarm.raised_ms, alarm.objects[0].problem.since_ms), (1, 1));
}

#[test]
fn alarm_ends_when_its_own_node_has_omitted_it_for_the_detection_time() {
    let mut log = AlarmLog::default();
    apply(&mut log, 1, report_of("a", &["memory"], 1));
    for (ms, node) in [(2, "b"), (50_000, "b"), (60_000, "a"), (89_999, "a")] {
        apply(&mut log, ms, report_of(node, &[], ms));
        let listed = log.listed_form(log.active().next().unwrap());
        assert_eq!(listed.unconfirmed, node == "a");
    }

    apply(&mut log, 90_000, report_of("a", &[], 0));
    assert_eq!(transitions(&log), [Transition::Raised, Transition::Ended]);
}

#[test]
fn alarm_moves_to_the_next_leader_whichever_node_reports_first() {
    let old = report_of("a", &[], 2);
    let new = report_of("b", &["silence"], 2);
    for [first, second] in [[&old, &new], [&new, &old]] {
        let mut log = AlarmLog::default();
        apply(&mut log, 1, report_of("a", &["silence"], 1));
        apply(&mut log, 2, first.clone());
        apply(&mut log, 3, second.clone());
        apply(&mut log, 4, new.clone());

        assert_eq!(transitions(&log), [Transition::Raised, Transition::Raised, Transition::Moved]);
        assert!(last_message(&log).contains("Still active: The client oven"));
    }
}

fn silence_report(node: &str, objects: &str) -> NodeReport {
    report_with(node, vec![alarm("silence", node, objects, 1)])
}

#[test]
fn alarm_moves_only_to_a_node_that_lists_one_of_its_objects() {
    let cases = [("pump", Transition::Ended), ("pump oven", Transition::Moved)];
    for (objects, expected) in cases {
        let mut log = AlarmLog::default();
        apply(&mut log, 1, silence_report("a", "oven"));
        apply(&mut log, 2, report_of("a", &[], 2));
        apply(&mut log, 3, silence_report("b", objects));
        apply(&mut log, 30_002, silence_report("b", objects));
        assert_eq!(transitions(&log), [Transition::Raised, Transition::Raised, expected]);
    }
}

#[test]
fn alarm_does_not_move_to_a_node_that_has_stopped_reporting() {
    let mut log = AlarmLog::default();
    apply(&mut log, 1, report_of("a", &["backlog"], 1));
    apply(&mut log, 2, report_of("b", &["backlog"], 2));
    apply(&mut log, 3, report_of("a", &[], 3));
    assert!(is_active(&log, "a", "backlog"));
}

#[test]
fn alarm_of_an_absent_node_stays_while_no_node_can_look_for_its_cause() {
    for (kind, obstacle) in [("disk_space", "node_offline"), ("silence", "shard_leader")] {
        let mut log = AlarmLog::default();
        apply(&mut log, 1, report(kind, "", 1, None));
        log.note_absent_nodes(2, |node| node == "a");
        let mut other = report_of("b", &[obstacle, "disk_space"], 2);
        apply(&mut log, 900_000, other.clone());

        other.alarms[0].cleared_ms = Some(901_000);
        apply(&mut log, 901_000, other.clone());
        assert!(is_active(&log, "a", kind));
        apply(&mut log, 930_000, other);
        assert!(!is_active(&log, "a", kind));
    }
}

#[test]
fn loss_of_the_quorum_is_published_once_unless_it_lasts_on_another_node() {
    let mut log = AlarmLog::default();
    apply(&mut log, 1, report("quorum_lost", "", 1, None));
    apply(&mut log, 2, report_of("b", &["quorum_lost"], 2));
    apply(&mut log, 3, report("quorum_lost", "", 1, Some(3)));
    let mut late = report_of("c", &["quorum_lost"], 1);
    late.alarms[0].cleared_ms = Some(4);
    apply(&mut log, 20_000, late);
    assert_eq!(transitions(&log), [Transition::Raised, Transition::Cleared]);

    apply(&mut log, 20_000, report_of("b", &["quorum_lost"], 2));
    assert!(is_active(&log, "b", "quorum_lost"));
}

#[test]
fn end_of_an_alarm_says_that_another_node_still_has_it() {
    let mut log = AlarmLog::default();
    apply(&mut log, 1, report_of("b", &["silence"], 1));
    apply(&mut log, 3, report("silence", "oven", 2, Some(3)));
    assert!(last_message(&log).contains("Still active: The client oven"));
}

#[test]
fn new_objects_are_published_at_a_limited_rate_and_new_measurements_never() {
    for (kind, expected) in [("silence", [1, 2, 2, 3]), ("clock", [1; 4])] {
        let mut log = AlarmLog::default();
        let counts = [(1, "a"), (2, "a b"), (3, "a b c"), (40_000, "a b c")].map(|(ms, text)| {
            apply(&mut log, ms, report(kind, text, 1, None));
            assert_eq!(log.alarms().next().unwrap().objects, alarm(kind, "a", text, 1).objects);
            log.messages().len()
        });
        assert_eq!(counts, expected);
    }
}

#[test]
fn frequent_alarm_displaces_no_other_and_only_active_ones_outlast_seven_days() {
    let mut log = AlarmLog::default();
    apply(&mut log, 0, report("disk_space", "", 0, Some(1)));
    for ms in 1..1_010 {
        apply(&mut log, ms, report("memory", "", ms, Some(ms)));
    }
    apply(&mut log, 1_010, report("memory", "", 1_010, None));
    assert_eq!(log.messages().len(), ENTRIES_MAX);
    assert!(log.alarms().any(|alarm| alarm.kind == "disk_space"));

    apply(&mut log, 2 * RETENTION_MS, report("memory", "", 1_010, None));
    assert_eq!(transitions(&log), [Transition::Raised]);
}

#[test]
fn published_text_is_the_sentence_with_a_link() {
    let mut log = AlarmLog::new("https://mq.example".to_owned());
    apply(&mut log, 3, report("silence", "oven", 1, Some(2)));

    let text = |message: AlarmMessage| {
        serde_json::from_slice::<serde_json::Value>(&message.json).unwrap()["text"].take()
    };
    let raised = "The client oven has sent no message for more than 1 second. \
                  https://mq.example/silent-devices?name=w";
    let texts: Vec<_> = log.messages().into_iter().map(text).collect();
    assert_eq!(texts, [raised.to_owned(), format!("Resolved: {raised}")]);
}

#[test]
fn published_text_has_no_mention_and_no_link_from_a_name() {
    let name = "<!channel>@everyone[a](http://b)<http://c|d>";
    let mut log = AlarmLog::default();
    apply(&mut log, 3, report("silence", name, 1, None));

    let change: serde_json::Value = serde_json::from_slice(&log.messages()[0].json).unwrap();
    let text = change["text"].as_str().unwrap();
    assert!(
        text.contains("channel") && !text.contains(['<', '@']) && !text.contains("]("),
        "{text}"
    );
    assert_eq!(change["objects"][0]["object"]["name"], name);
}

#[test]
fn crash_outlasts_a_restart_until_it_is_acknowledged_or_a_day_old() {
    let mut acknowledged = Suppressions::default();
    let acknowledgement = Acknowledgement {
        kind: "unclean_stop".into(),
        objects: None,
        time_ms: 2,
        user: String::new(),
    };
    acknowledged.tenants.entry(String::new()).or_default().acknowledge(acknowledgement);

    for (suppressions, at_ms, end) in [
        (acknowledged, EVENT_DURATION_MS, AlarmEnd::Acknowledged),
        (Suppressions::default(), EVENT_DURATION_MS + 1, AlarmEnd::Expired),
    ] {
        let mut log = AlarmLog::default();
        apply(&mut log, 1, report_of("a", &["unclean_stop"], 1));
        for ms in [2, EVENT_DURATION_MS] {
            apply(&mut log, ms, report_of("a", &[], ms));
        }
        assert_eq!(log.events_for("a").earlier[0].kind, "unclean_stop");
        let LoggedEvents { earlier, of_nodes } = log.events_for("b");
        assert_eq!((earlier, of_nodes), (Vec::new(), vec![problem("unclean_stop", "a", "", 1)]));

        log.apply(at_ms, report_of("a", &[], at_ms), &suppressions);
        assert_eq!(log.alarms().next().unwrap().end, Some(end));
    }
}

#[test]
fn crash_is_raised_again_after_its_silence_although_its_node_has_restarted() {
    let mut suppressions = Suppressions::default();
    suppressions.tenants.entry(String::new()).or_default().add_silence(admin_api::Silence {
        id: 0,
        object: ObjectRef::node("a"),
        kind: None,
        until_ms: Some(60_000),
        user: String::new(),
        created_ms: 2,
    });

    let mut log = AlarmLog::default();
    apply(&mut log, 1, report_of("a", &["unclean_stop"], 1));
    let day_ms = EVENT_DURATION_MS + 1;
    for (ms, active) in [(2, 0), (59_000, 0), (60_000, 1), (90_000, 1), (day_ms, 0)] {
        log.raise_unsilenced(ms, &suppressions);
        log.apply(ms, report_of("a", &[], ms), &suppressions);
        assert_eq!(log.active().count(), active, "at {ms}");
    }
}

#[test]
fn second_crash_is_published_while_the_alarm_of_the_first_is_active() {
    let mut log = AlarmLog::default();
    for ms in [1, 1, 9, 9] {
        apply(&mut log, ms, report_of("a", &["unclean_stop"], ms));
    }
    assert_eq!(transitions(&log), [Transition::Raised, Transition::Updated]);
}
