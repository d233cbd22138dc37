//! The grouping of problems into alarms, and their silences and acknowledgements.

use admin_api::{EVENT_DURATION_MS, ObjectKind, Silence};

use super::*;
use crate::monitor::{Acknowledgement, TenantSuppressions};

const MINUTE_MS: i64 = 60_000;

fn unreachable(tenant: &str, name: &str, address: &str) -> Problem {
    let cause = Cause::Unreachable { address: address.to_owned(), error: "refused".to_owned() };
    Problem { object: ObjectRef::new(ObjectKind::Connector, tenant, name), cause, since_ms: 0 }
}

fn loss(name: &str, since_ms: i64) -> Problem {
    let object = ObjectRef::new(ObjectKind::Group, "", name);
    Problem {
        object,
        cause: Cause::RecordsLost { records: 1, is_lower_bound: false, topic: None },
        since_ms,
    }
}

/// Replaces the problems, and returns the names of the objects of each active alarm, oldest first.
fn update(alarms: &Alarms, at_ms: i64, problems: &[Problem]) -> Vec<String> {
    alarms.update(at_ms, Source::Services, problems.to_vec());
    let names = |alarm: &Alarm| alarm.problems().map(|it| it.object.name.clone()).collect();
    alarms.list(|_| false).iter().rev().map(names).collect()
}

fn suppress(alarms: &Alarms, at_ms: i64, change: impl FnOnce(&mut TenantSuppressions)) {
    let mut suppressions = Suppressions::default();
    change(suppressions.tenants.entry(String::new()).or_default());
    alarms.set_suppressions(at_ms, suppressions.into());
}

fn silence(object: &ObjectRef, kind: Option<AlarmKind>, until_ms: Option<i64>) -> Silence {
    let kind = kind.map(|kind| kind.name().to_owned());
    Silence { id: 0, object: object.clone(), kind, until_ms, user: String::new(), created_ms: 0 }
}

/// Returns the alarms of a node that knows that nothing is silenced.
fn started() -> Alarms {
    let alarms = Alarms::default();
    suppress(&alarms, 0, |_| ());
    alarms
}

fn ends(alarms: &Alarms) -> Vec<Option<AlarmEnd>> {
    let all = alarms.list(|_| true);
    all.iter().rev().filter(|alarm| alarm.cleared_ms.is_some()).map(|alarm| alarm.end).collect()
}

#[test]
fn standby_raises_no_alarm_during_its_first_copy_or_a_rolling_restart() {
    let alarms = started();
    let is_raised = |at_ms, cause| {
        alarms.observe(at_ms, Source::Standby, vec![(ObjectRef::standby(), cause)]);
        !alarms.list(|_| false).is_empty()
    };
    let down = |node: &str| Cause::StandbyNodeFailed { node: node.into(), error: String::new() };
    for (at_ms, node) in [(0, "a"), (20_000, "b"), (40_000, "c"), (60_000, "c")] {
        assert!(!is_raised(at_ms, down(node)));
    }
    assert!(is_raised(70_000, down("c")));

    alarms.observe(80_000, Source::Standby, Vec::new());
    for (hours, expected) in [(1, false), (26, false), (27, true)] {
        let first_copy = Cause::StandbyBehind { lag_ms: None };
        assert_eq!(is_raised(hours * 60 * MINUTE_MS, first_copy), expected);
    }
}

#[test]
fn objects_of_one_tenant_with_one_cause_make_one_alarm_after_its_delay() {
    let problems = [
        unreachable("", "a", "db:1"),
        unreachable("", "b", "db:2"),
        unreachable("", "c", "db:1"),
        unreachable("acme", "d", "db:1"),
    ];
    let alarms = started();
    assert!(update(&alarms, MINUTE_MS - 1, &problems).is_empty());
    assert_eq!(update(&alarms, MINUTE_MS, &problems), ["ac", "b", "d"]);
}

#[test]
fn objects_with_different_reasons_have_different_alarms() {
    let causes: [fn(String) -> Cause; 5] = [
        |reason| Cause::DeadLetters { reason, is_frequent: true },
        |reason| Cause::FieldsMissing { reason },
        |queue| Cause::DeadLettersBlocked { queue },
        |limit| Cause::RemovalNear { limit, topic: None },
        |reason| Cause::RecordsDropped { reason: Some(reason) },
    ];
    for cause in causes {
        let problems = [("a", "x"), ("b", "y"), ("c", "x")].map(|(name, reason)| Problem {
            cause: cause(reason.to_owned()),
            ..unreachable("", name, "")
        });
        assert_eq!(update(&started(), MINUTE_MS, &problems), ["ac", "b"], "{problems:?}");
    }
}

#[test]
fn alarm_continues_when_its_object_gets_another_cause() {
    let alarms = started();
    update(&alarms, MINUTE_MS, &[unreachable("", "a", "db:1")]);
    update(&alarms, 2 * MINUTE_MS, &[unreachable("", "a", "db:2")]);

    let all = alarms.list(|_| true);
    assert_eq!((all.len(), all[0].raised_ms), (1, MINUTE_MS));
    assert_eq!(all[0].message, "The connector a cannot reach db:2: refused.");
}

#[test]
fn numbers_of_alarms_and_of_their_listed_objects_are_bounded() {
    let own = (0..1_000).map(|number| unreachable("", "a", &number.to_string()));
    let of_tenants = (0..1_000).map(|number| unreachable(&format!("t{number}"), "a", "db"));
    let alarms = started();
    update(&alarms, MINUTE_MS, &own.chain(of_tenants).collect::<Vec<_>>());

    let all = alarms.list(|_| false);
    let own: Vec<_> = all.iter().filter(|alarm| alarm.tenant.is_empty()).collect();
    assert_eq!((all.len(), own.len()), (ALARMS_MAX, CAUSES_MAX));
    assert_eq!(own.iter().filter(|alarm| alarm.message.contains("other reasons")).count(), 1);
    assert_eq!(own.iter().map(|alarm| alarm.object_count).sum::<u64>(), 1_000);
    assert!(all.iter().map(|alarm| alarm.objects.len()).sum::<usize>() <= LISTED_BY_SOURCE_MAX);
}

#[test]
fn silence_hides_one_object_and_one_kind_until_it_ends() {
    let problems = [loss("a", 0), loss("b", 0), loss("c", 0)];
    let alarms = started();
    suppress(&alarms, 0, |own| {
        own.add_silence(silence(&problems[2].object, Some(AlarmKind::ReaderStalled), None));
        own.add_silence(silence(&problems[1].object, None, None));
        own.add_silence(silence(&problems[0].object, Some(AlarmKind::RecordsLost), Some(9)));
    });

    assert_eq!(update(&alarms, 8, &problems), ["c"]);
    assert_eq!(update(&alarms, 9, &problems), ["ac"]);
}

#[test]
fn silence_clears_an_alarm_unless_the_node_has_only_not_known_it_yet() {
    for (alarms, expected) in
        [(started(), vec![Some(AlarmEnd::Silenced)]), (Alarms::default(), Vec::new())]
    {
        let problem = loss("a", 0);
        update(&alarms, 1, std::slice::from_ref(&problem));
        suppress(&alarms, 2, |own| drop(own.add_silence(silence(&problem.object, None, None))));

        assert!(!alarms.is_raised(AlarmKind::RecordsLost));
        assert_eq!(ends(&alarms), expected);
    }
}

#[test]
fn loss_clears_when_it_is_acknowledged_and_a_later_one_after_a_day() {
    let alarms = started();
    assert_eq!(update(&alarms, 5, &[loss("a", 5)]), ["a"]);
    let kind = AlarmKind::RecordsLost.name().to_owned();
    suppress(&alarms, 6, |own| {
        own.acknowledge(Acknowledgement { kind, objects: None, time_ms: 6, user: String::new() })
    });
    assert!(update(&alarms, 7, &[loss("a", 5)]).is_empty());

    assert_eq!(update(&alarms, 7 + EVENT_DURATION_MS, &[loss("a", 8)]), ["a"]);
    assert!(update(&alarms, 8 + EVENT_DURATION_MS, &[loss("a", 8)]).is_empty());
    assert_eq!(ends(&alarms), [Some(AlarmEnd::Acknowledged), Some(AlarmEnd::Expired)]);
}

#[test]
fn alarm_whose_cause_can_be_hidden_is_not_listed_as_cleared() {
    let device = ObjectRef::new(ObjectKind::Device, "", "oven");
    let silent = (device, Cause::Silent { after_ms: 1, count: None });
    let fault = (ObjectRef::replica(1, "a"), Cause::Failed { error: String::new() });
    let no_quorum = (ObjectRef::node("a"), Cause::NoQuorum { catch_up: None });
    let no_leader = (ObjectRef::shard(1), Cause::NoLeader { nodes: Vec::new(), catch_up: None });
    for (found, ended_ms, listed) in [
        (&silent, 7_000, 0),
        (&silent, 20_000, 1),
        (&fault, 20_000, 0),
        (&no_quorum, 7_000, 1),
        (&no_leader, 7_000, 1),
    ] {
        let alarms = started();
        for at_ms in [0, 5_000] {
            alarms.observe(at_ms, Source::Cluster, vec![found.clone()]);
        }
        assert_eq!(alarms.list(|_| true).len(), 1);
        alarms.note_leader_change(5_001);
        alarms.observe(ended_ms, Source::Cluster, Vec::new());

        assert_eq!(alarms.list(|_| true).len(), listed, "{found:?} at {ended_ms}");
    }
}

#[test]
fn history_is_bounded() {
    let alarms = started();
    for at_ms in 0..1_000 {
        update(&alarms, at_ms, &[loss("a", at_ms)]);
        update(&alarms, at_ms, &[]);
    }
    assert_eq!(alarms.list(|_| true).len(), HISTORY);
}
