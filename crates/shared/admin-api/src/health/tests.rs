//! Generates `docs/reference/alarm-messages.md`, with which a reviewer can judge the wording.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::{AlarmKind, ObjectKind, ObjectRef, Problem};

const PAGE: &str = "docs/reference/alarm-messages.md";
const INTRODUCTION: &str = "# Messages of alarms

Use this page to see what a person reads for each kind of [alarm](monitoring.md#alarms). The
[runbook](../guides/monitor/runbook.md) has the details. The server's own code generates these examples.

| Kind | Message | Remedy |
|---|---|---|
";
const HOUR_MS: u64 = 3_600_000;

fn of_readers() -> Vec<(ObjectRef, Value)> {
    let group = ObjectRef::new(ObjectKind::Group, "", "billing");
    let queue = ObjectRef::new(ObjectKind::Queue, "", "jobs");
    let session = ObjectRef::new(ObjectKind::Session, "", "truck-12");
    vec![
        (
            group.clone(),
            json!({"type": "unread_too_old", "age_ms": 26 * HOUR_MS, "topic": "orders"}),
        ),
        (group.clone(), json!({"type": "removal_near", "limit": "age", "topic": "orders"})),
        (queue.clone(), json!({"type": "refusal_near", "limit": "count"})),
        (
            group.clone(),
            json!({"type": "offsets_expiring", "remaining_ms": 42 * HOUR_MS, "topic": "orders"}),
        ),
        (group.clone(), json!({"type": "capture_suspended", "topic": "plant.oven"})),
        (group, json!({"type": "records_lost", "records": 2_000, "topic": "orders"})),
        (queue, json!({"type": "dead_letters_blocked", "queue": "DLQ"})),
        (session, json!({"type": "records_lost", "records": 40, "is_lower_bound": true})),
    ]
}

fn of_services() -> Vec<(ObjectRef, Value)> {
    let named = |kind, name: &str| ObjectRef::new(kind, "", name);
    let connector = || named(ObjectKind::Connector, "brewery-table");
    let pipeline = || named(ObjectKind::Pipeline, "alerts");
    let site = || named(ObjectKind::Site, "ferry");
    let agent = || named(ObjectKind::Agent, "translator");
    let login = "the hub refuses the user or the password of a server with this name";
    let full = "the hub failed to store the records: the disk is full";
    let disk = "The node ferry has only 80 MiB of 8000 MiB free on its disk.";
    vec![
        (
            connector(),
            json!({"type": "unreachable", "address": "db:5432", "error": "connection refused"}),
        ),
        (
            pipeline(),
            json!({"type": "dead_letters", "reason": "the payload is not JSON", "is_frequent": true}),
        ),
        (connector(), json!({"type": "backlog_growing", "records": 120_000})),
        (pipeline(), json!({"type": "unknown_gap"})),
        (named(ObjectKind::Device, "oven-7"), json!({"type": "silent", "after_ms": 600_000})),
        (
            named(ObjectKind::Stream, "copy"),
            json!({"type": "failed", "error": "origin orders: stream not found"}),
        ),
        (site(), json!({"type": "disconnected"})),
        (site(), json!({"type": "denied", "error": login})),
        (site(), json!({"type": "failed", "error": full})),
        (site(), json!({"type": "records_dropped"})),
        (site(), json!({"type": "duplicate_name"})),
        (site(), json!({"type": "site_alarms", "kinds": ["disk_space"], "message": disk})),
        (agent(), json!({"type": "tasks_failing", "failed": 40, "total": 40})),
        (agent(), json!({"type": "agent_offline", "tasks": 3})),
    ]
}

fn of_nodes() -> Vec<(ObjectRef, Value)> {
    let damage = "offsets 10 to 11 of stream orders partition 0 are lost";
    let slowness = "its network round trips took 300 ms, and those of the others 2 ms";
    let causes = [
        json!({"type": "unclean_stop"}),
        json!({"type": "power_loss"}),
        json!({"type": "disk_nearly_full", "free_bytes": 800 << 20, "size_bytes": 50_u64 << 30,
               "unlimited": [{"name": "stream orders", "value": 40_u64 << 30}]}),
        json!({"type": "backlog_on_disk", "bytes": 11_u64 << 30,
               "largest": [{"name": "queue jobs", "value": 900_000}]}),
        json!({"type": "memory_nearly_full", "used_bytes": 950 << 20, "budget_bytes": 1 << 30}),
        json!({"type": "slow_disk", "latency_ms": 1_400}),
        json!({"type": "serial_work", "resource": "writing to the disk (wal_writer of shard 1)", "percent": 93}),
        json!({"type": "disk_failed"}),
        json!({"type": "storage_damaged", "damage": damage}),
        json!({"type": "object_tier_failed", "error": "the store is unavailable"}),
        json!({"type": "backup_failed", "error": "the store is unavailable"}),
        json!({"type": "certificate_expiring", "name": "server.pem", "remaining_ms": 480 * HOUR_MS}),
        json!({"type": "too_many_files", "open": 60_000, "limit": 65_536}),
        json!({"type": "clock_jumped", "skew_ms": 2_400 * HOUR_MS, "remaining_ms": HOUR_MS}),
        json!({"type": "jobs_late", "jobs": [{"name": "compaction of stream prices", "value": 900_000}]}),
        json!({"type": "no_quorum"}),
        json!({"type": "node_offline"}),
        json!({"type": "node_slow", "slowness": slowness}),
        json!({"type": "clock_skewed", "skew_ms": 8 * HOUR_MS}),
        json!({"type": "writes_discarded", "entries": 3}),
    ];
    causes.into_iter().map(|cause| (ObjectRef::node("n1"), cause)).collect()
}

fn of_shards() -> Vec<(ObjectRef, Value)> {
    let reason = "the producers of stream orders are faster than the copy";
    vec![
        (ObjectRef::shard(1), json!({"type": "no_leader", "nodes": ["n1", "n2", "n3"]})),
        (ObjectRef::replica(1, "n2"), json!({"type": "replica_behind", "lag_entries": 52_000})),
        (ObjectRef::replica(1, "n2"), json!({"type": "failed", "error": "the disk is full"})),
        (ObjectRef::shard(1), json!({"type": "relay_stalled", "partitions": 2})),
        (ObjectRef::shard(1), json!({"type": "move_stalled", "reason": reason})),
        (ObjectRef::standby(), json!({"type": "standby_behind", "lag_ms": 300_000})),
        (ObjectRef::standby(), json!({"type": "standby_silent"})),
        (
            ObjectRef::standby(),
            json!({"type": "standby_disk_failed", "node": "w1", "error": "Input/output error"}),
        ),
        (
            ObjectRef::standby(),
            json!({"type": "standby_node_failed", "node": "w3:7000", "error": "connection refused"}),
        ),
    ]
}

fn examples() -> Vec<Problem> {
    let all = [of_readers(), of_services(), of_nodes(), of_shards()].concat().into_iter();
    let problem = |(object, cause)| Problem {
        object,
        cause: serde_json::from_value(cause).unwrap(),
        since_ms: 0,
    };
    all.map(problem).collect()
}

#[test]
fn every_kind_of_alarm_has_an_example_without_a_command() {
    let examples = examples();
    for &kind in AlarmKind::ALL {
        assert!(examples.iter().any(|example| example.kind() == kind), "{kind:?}");
    }
    for example in examples {
        assert_ne!(example.cause, super::Cause::Unknown);
        assert!(!(example.message() + example.remedy()).contains("robust-ctl"), "{example:?}");
    }
}

#[test]
fn no_example_names_another_object_once_its_names_and_details_are_hidden() {
    // The error of a mirror names its own source.
    for mut example in examples().into_iter().filter(|it| it.object.kind != ObjectKind::Stream) {
        example.cause.hide_names(|_, _| false);
        example.hide_details();

        let shown = format!("{:?}", example.cause);
        for name in ["orders", "prices", "queue jobs", "DLQ"] {
            assert!(!shown.contains(name), "{shown}");
        }
    }
}

#[test]
fn page_of_messages_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for example in examples() {
        let kind = example.kind().name();
        writeln!(page, "| `{kind}` | {} | {} |", example.message(), example.remedy()).unwrap();
    }

    let path = format!("{}/../../../{PAGE}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), page, "run the test with UPDATE_DOCS=1");
}
