//! The health of readers and queues, on a server with the real protocols and a virtual clock.

mod fixture;
mod week;

use std::time::Duration;

use admin_api::{AlarmKind, HealthState};
use broker_api::{
    Cleanup, Compaction, Consumption, DeadLetter, Overflow, QueueOptions, Retention,
    StreamDeclaration, StreamOptions,
};
use model::record::Address;
use serde_json::json;

use self::fixture::{Fixture, HOUR, READER, STREAM, max_age, max_records, stream};
use super::*;

const NO_LOSS: [u64; 0] = [];

fn lost(records: u64) -> Cause {
    Cause::RecordsLost { records, is_lower_bound: false, topic: None }
}

fn removal(limit: &str) -> Cause {
    Cause::RemovalNear { limit: limit.to_owned(), topic: None }
}

#[test]
fn stopped_reader_of_each_kind_is_reported_after_26_hours_until_it_reads_again() {
    for kind in ConsumerKind::ALL {
        let mut fixture = Fixture::with_stream(Retention::default());
        let key = fixture.add_stopped_reader(kind);
        fixture.publish(STREAM, 3);

        assert_eq!(fixture.causes_after(Duration::ZERO), [], "{kind:?}");
        assert_eq!(fixture.causes_after(25 * HOUR), [], "{kind:?}");
        let problems = fixture.problems_after(HOUR);
        let [problem] = &problems[..] else { panic!("{kind:?}: {problems:?}") };
        assert_eq!(problem.kind(), AlarmKind::ReaderStalled);
        assert_eq!(problem.object.kind, ObjectKind::from(kind));
        assert_eq!(fixture.health(&key).health, Health::of(problem));

        fixture.catch_up(kind, 3);
        assert_eq!(fixture.causes_after(Duration::ZERO), [], "{kind:?}");
        assert_eq!(fixture.health(&key), ConsumerHealth::default());
    }
}

#[test]
fn reader_of_each_kind_is_warned_before_a_loss_and_keeps_its_count_through_a_crash() {
    for kind in ConsumerKind::ALL {
        // Queues and sessions pin their records, and lose them only at the limit for those.
        let holds_records = matches!(
            kind,
            ConsumerKind::Queue | ConsumerKind::SharedSubscription | ConsumerKind::Session
        );
        let mut fixture = Fixture::with_stream(match holds_records {
            true => Retention { max_pinned_age_ms: Some(4 * 3_600_000), ..max_age(4 * HOUR) },
            false => max_age(8 * HOUR),
        });
        let key = fixture.add_stopped_reader(kind);
        fixture.publish(STREAM, 5);

        assert_eq!(fixture.causes_after(5 * HOUR), [], "{kind:?}");
        assert_eq!(fixture.causes_after(HOUR), [removal("age")], "{kind:?}");
        assert_eq!(fixture.causes_after(3 * HOUR), [lost(5)], "{kind:?}");

        fixture = fixture.crash_and_restart();
        assert_eq!(fixture.health(&key).lost_records, 5, "{kind:?} before the first check");
        assert_eq!(fixture.causes_after(HOUR), [lost(5)], "{kind:?}");
        assert_eq!(fixture.health(&key).health.state, HealthState::Degraded);

        assert_eq!(fixture.causes_after(24 * HOUR), [], "{kind:?}");
        assert_eq!(fixture.health(&key).lost_records, 5, "{kind:?}");
    }
}

#[test]
fn group_is_warned_at_three_quarters_of_the_count_limit_and_counts_each_loss_once() {
    let mut fixture = Fixture::with_stream(max_records(100));
    fixture.commit(READER, STREAM, 0);
    fixture.publish(STREAM, 74);
    assert_eq!(fixture.causes_after(Duration::ZERO), []);
    fixture.publish(STREAM, 1);
    assert_eq!(fixture.causes_after(Duration::ZERO), [removal("count")]);

    // The second burst is longer than the stream, so no check has seen some of its records.
    fixture.publish(STREAM, 35);
    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(10), removal("count")]);
    fixture.publish(STREAM, 150);
    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(160), removal("count")]);

    fixture = fixture.crash_and_restart();
    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(160), removal("count")]);
    fixture.commit(READER, STREAM, 260);
    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(160)]);
}

#[test]
fn reader_that_starts_below_the_log_start_loses_only_later_removals() {
    use ConsumerKind::{Consumer, Group, RocketmqGroup, ShareGroup};

    for kind in [Group, ShareGroup, RocketmqGroup, Consumer] {
        let mut fixture = Fixture::with_stream(max_records(10));
        fixture.publish(STREAM, 30);
        if kind == Consumer {
            let config = json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": 1 });
            fixture.add_consumer(STREAM, READER, config);
        } else {
            fixture.add_stopped_reader(kind);
        }

        // No check has seen the reader before these records remove two others.
        fixture.publish(STREAM, 2);
        assert_eq!(fixture.losses_after(Duration::ZERO), [2], "{kind:?}");
        fixture = fixture.crash_and_restart();
        assert_eq!(fixture.losses_after(Duration::ZERO), [2], "{kind:?}");
    }
}

#[test]
fn group_that_is_moved_below_the_log_start_has_lost_nothing() {
    for kind in [ConsumerKind::Group, ConsumerKind::ShareGroup, ConsumerKind::RocketmqGroup] {
        let mut fixture = Fixture::with_stream(max_records(10));
        fixture.add_stopped_reader(kind);
        for end in [10, 20] {
            fixture.publish(STREAM, 10);
            fixture.catch_up(kind, end);
        }
        assert_eq!(fixture.causes_after(Duration::ZERO), [], "{kind:?}");

        fixture.catch_up(kind, 0);
        assert_eq!(fixture.losses_after(Duration::ZERO), NO_LOSS, "{kind:?}");
        fixture = fixture.crash_and_restart();
        assert_eq!(fixture.losses_after(Duration::ZERO), NO_LOSS, "{kind:?}");
    }
}

#[test]
fn readers_of_one_subject_lose_only_its_records() {
    let fixture = Fixture::new();
    fixture.declare(stream("plant", "plant/#", max_age(8 * HOUR)));
    fixture.publish("plant/oven", 1);
    fixture.open_view("plant.oven");
    fixture.commit("of-view", "plant.oven", 1);
    let config = json!({ "filter_subject": "plant.oven", "deliver_policy": "new" });
    fixture.add_consumer("plant", "filtered", config);
    fixture.add_consumer("plant", "idle", json!({ "filter_subject": "plant.door" }));

    for _ in 0..3 {
        fixture.publish("plant/lamp", 10);
        fixture.publish("plant/oven", 2);
    }

    assert_eq!(fixture.causes_after(7 * HOUR), [removal("age"), removal("age")]);
    assert_eq!(fixture.causes_after(2 * HOUR), [lost(6), lost(6)]);
}

/// Returns a server with three stopped readers of `plant/#`, of which the last has a filter.
fn with_readers_of_values(retention: Retention, options: StreamOptions) -> Fixture {
    let fixture = Fixture::new();
    fixture.declare(StreamDeclaration { options, ..stream("plant", "plant/#", retention) });
    fixture.commit(READER, "plant", 0);
    fixture.add_consumer("plant", "all", json!({}));
    fixture.add_consumer("plant", "oven", json!({ "filter_subject": "plant.oven" }));
    fixture
}

#[test]
fn replaced_values_are_no_loss() {
    let latest = Retention { max_per_subject: Some(1), ..max_age(100 * HOUR) };
    let compaction = Compaction { min_dirty_percent: Some(0), ..Compaction::default() };
    let compacted = Retention { cleanup: Cleanup::Compact, compaction, ..Retention::default() };

    for (retention, allow_rollup) in [(latest, false), (compacted, false), (<_>::default(), true)] {
        let options = StreamOptions { allow_rollup, ..StreamOptions::default() };
        let mut fixture = with_readers_of_values(retention.clone(), options);
        for round in 0..4 {
            for _ in 0..3 {
                match allow_rollup {
                    true => fixture.roll_up("plant.oven"),
                    false => fixture.publish("plant/oven", 1),
                }
            }
            if round == 2 {
                fixture.consume("plant", "all");
                fixture = fixture.crash_and_restart();
            }
            assert_eq!(fixture.causes_after(HOUR), [], "round {round} with {retention:?}");
        }
    }
}

#[test]
fn latest_values_are_lost_when_they_expire() {
    let retention = Retention { max_per_subject: Some(1), ..max_age(8 * HOUR) };
    let fixture = with_readers_of_values(retention, StreamOptions::default());
    for topic in ["plant/oven", "plant/lamp"] {
        fixture.publish(topic, 5);
    }
    assert_eq!(fixture.losses_after(7 * HOUR), NO_LOSS);

    // These values are near the age limit when they are replaced.
    for topic in ["plant/oven", "plant/lamp"] {
        fixture.publish(topic, 5);
    }
    assert_eq!(fixture.losses_after(2 * HOUR), NO_LOSS);
    assert_eq!(fixture.losses_after(7 * HOUR), [2, 2, 1]);
}

#[test]
fn latest_value_is_lost_when_other_subjects_fill_its_stream() {
    let retention = Retention { max_per_subject: Some(1), ..max_records(3) };
    let fixture = with_readers_of_values(retention, StreamOptions::default());
    for topic in ["plant/oven", "plant/lamp", "plant/door"] {
        fixture.publish(topic, 1);
    }
    assert_eq!(fixture.losses_after(Duration::ZERO), NO_LOSS);

    fixture.publish("plant/pump", 1);
    assert_eq!(fixture.losses_after(Duration::ZERO), [1, 1, 1]);
}

#[test]
fn consumer_counts_the_records_that_it_skips_between_two_checks() {
    let fixture = Fixture::with_stream(max_records(10));
    fixture.add_consumer(STREAM, READER, json!({}));
    assert_eq!(fixture.causes_after(Duration::ZERO), []);

    fixture.publish(STREAM, 25);
    assert_eq!(fixture.consume(STREAM, READER), 10);

    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(15)]);
}

#[test]
fn count_of_losses_ends_with_its_consumer() {
    let fixture = Fixture::with_stream(max_records(10));
    fixture.add_consumer(STREAM, READER, json!({}));
    fixture.publish(STREAM, 11);
    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(1), removal("count")]);

    fixture.nats.request(&format!("$JS.API.CONSUMER.DELETE.{STREAM}.{READER}"), "");
    fixture.add_consumer(STREAM, READER, json!({ "deliver_policy": "new" }));

    assert_eq!(fixture.causes_after(Duration::ZERO), []);
}

#[test]
fn group_without_members_is_warned_at_three_quarters_of_the_life_of_its_offsets() {
    let fixture = Fixture::with_stream(Retention::default());
    fixture.commit(READER, STREAM, 0);

    assert_eq!(fixture.causes_after(125 * HOUR), []);
    let causes = fixture.causes_after(HOUR);
    assert!(matches!(causes[..], [Cause::OffsetsExpiring { .. }]), "{causes:?}");
}

#[test]
fn problems_of_a_group_name_their_topic() {
    let mut fixture = Fixture::with_stream(max_records(10));
    fixture.declare(stream("payments", "payments", Retention::default()));
    fixture.commit(READER, "payments", 0);
    let key = fixture.add_stopped_reader(ConsumerKind::Group);
    fixture.publish("payments", 1);
    fixture.publish(STREAM, 11);
    fixture.problems_after(Duration::ZERO);

    fixture = fixture.crash_and_restart();
    let problems = fixture.problems_after(Duration::ZERO);
    let names_topic = |problem: &Problem| problem.message().contains("in the topic orders");
    assert!(problems.len() == 2 && problems.iter().all(names_topic), "{problems:?}");

    let hidden = reader_health(fixture.server.tenants().first(), &key, |_, name| name != STREAM);
    assert_eq!(hidden.health.cause, Some(lost(1)));
    assert!(!hidden.health.message.unwrap().contains(STREAM));
}

#[test]
fn stopped_group_of_each_kind_has_problems_only_in_the_topics_that_it_has_read_last() {
    type Join = fn(&Fixture, &str) -> testkit::Connection;

    let kinds: [(_, Join); 3] = [
        (ConsumerKind::Group, Fixture::join_group),
        (ConsumerKind::ShareGroup, Fixture::join_share_group),
        (ConsumerKind::RocketmqGroup, Fixture::join_rocketmq_group),
    ];
    for (kind, join) in kinds {
        let run_and_stop = |fixture: Fixture, topic| {
            let member = join(&fixture, topic);
            testkit::advance(Duration::from_secs(11));
            drop(member);
            // The session of a Kafka member must time out.
            testkit::advance(Duration::from_secs(60));
            fixture.crash_and_restart()
        };
        let mut fixture = Fixture::with_stream(max_records(10));
        fixture.declare(stream("invoices", "invoices", Retention::default()));
        fixture.add_stopped_reader(kind);

        fixture = run_and_stop(fixture, "invoices");
        fixture.publish(STREAM, 8);
        assert_eq!(fixture.causes_after(30 * HOUR), [], "{kind:?}");

        fixture = run_and_stop(fixture, STREAM);
        assert_eq!(fixture.causes_after(Duration::ZERO), [removal("count")], "{kind:?}");
    }
}

#[test]
fn consumer_of_a_work_queue_is_warned_before_the_stream_refuses_messages() {
    let fixture = Fixture::new();
    let retention = Retention { discard_new: true, ..max_records(8) };
    let options = StreamOptions { consumption: Consumption::WorkQueue, ..<_>::default() };
    fixture.declare(StreamDeclaration { options, ..stream(STREAM, STREAM, retention) });
    fixture.add_consumer(STREAM, READER, json!({}));
    fixture.publish(STREAM, 6);

    let refusal = Cause::RefusalNear { limit: "count".to_owned(), topic: None };
    assert_eq!(fixture.causes_after(Duration::ZERO), [refusal]);
    assert_eq!(fixture.consume(STREAM, READER), 6);
    assert_eq!(fixture.causes_after(Duration::ZERO), []);
}

#[test]
fn queue_is_warned_before_its_length_limit_and_counts_what_it_drops() {
    let fixture = Fixture::new();
    fixture.add_queue(READER, STREAM, QueueOptions { max_messages: Some(8), ..<_>::default() });
    fixture.publish(STREAM, 5);
    assert_eq!(fixture.causes_after(Duration::ZERO), []);
    fixture.publish(STREAM, 1);
    assert_eq!(fixture.causes_after(Duration::ZERO), [removal("count")]);

    fixture.publish(STREAM, 5);
    assert_eq!(fixture.causes_after(Duration::ZERO), [lost(3), removal("count")]);
}

#[test]
fn count_of_drops_that_has_doubled_survives_a_crash_right_afterwards() {
    let fixture = Fixture::new();
    fixture.add_queue(READER, STREAM, QueueOptions { max_messages: Some(8), ..<_>::default() });
    // The first drop is stored at once, and no regular write is due for the next seven.
    for count in [9, 7] {
        fixture.publish(STREAM, count);
        fixture.check();
        testkit::advance(Duration::from_secs(2));
    }

    assert_eq!(fixture.crash_and_restart().losses_after(Duration::ZERO), [8]);
}

#[test]
fn queue_is_warned_before_its_ttl_and_counts_what_expires() {
    let fixture = Fixture::new();
    let options = QueueOptions { message_ttl_ms: Some(4 * 3_600_000), ..<_>::default() };
    fixture.add_queue(READER, STREAM, options);
    fixture.publish(STREAM, 2);

    assert_eq!(fixture.causes_after(2 * HOUR), []);
    assert_eq!(fixture.causes_after(HOUR), [removal("age")]);
    assert_eq!(fixture.causes_after(HOUR), [lost(2)]);
}

#[test]
fn queue_is_reported_while_its_dead_letters_wait_for_a_full_queue() {
    let fixture = Fixture::new();
    let overflow = Overflow::RejectPublish;
    let full = QueueOptions { max_messages: Some(2), overflow, ..<_>::default() };
    fixture.add_queue("letters", "letters", full);
    let options = QueueOptions {
        message_ttl_ms: Some(1_000),
        dead_letter: Some(DeadLetter::To(Address::Queue("letters".into()))),
        keep_dead_letters: true,
        ..QueueOptions::default()
    };
    fixture.add_queue("jobs", "jobs", options);
    fixture.publish("jobs", 3);

    let blocked = Cause::DeadLettersBlocked { queue: "letters".to_owned() };
    let refusal = Cause::RefusalNear { limit: "count".to_owned(), topic: None };
    assert_eq!(fixture.causes_after(Duration::ZERO), [blocked, refusal]);
    assert_eq!(fixture.drain("letters"), 2);
    assert_eq!(fixture.causes_after(Duration::ZERO), []);
}

#[test]
fn offline_session_is_reported_only_for_a_loss() {
    let pinned_ms = Some(100 * 3_600_000);
    let fixture = Fixture::with_stream(Retention { max_pinned_age_ms: pinned_ms, ..max_age(HOUR) });
    drop(fixture.subscribe(READER, STREAM));
    fixture.publish(STREAM, 2);

    assert_eq!(fixture.causes_after(100 * HOUR), []);
    assert_eq!(fixture.causes_after(2 * HOUR), [lost(2)]);
}

#[test]
fn counts_of_a_connected_device_survive_a_crash() {
    let fixture = Fixture::new();
    let device = fixture.subscribe("tank", "commands");
    for _ in 0..20 {
        device.send(b"\x30\x07\0\x04temp4");
    }
    testkit::advance(Duration::from_secs(22));

    let fixture = fixture.crash_and_restart();
    let record = fixture.server.tenants().first().client_record("tank").unwrap().unwrap();
    assert_eq!(record.traffic.published, 20);
    assert_eq!(record.traffic.messages().next().unwrap().topic, b"temp");
}
