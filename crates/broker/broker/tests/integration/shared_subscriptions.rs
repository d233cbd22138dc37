//! Shared and queue subscriptions: load balancing, and the fate of messages when a member leaves.

use std::sync::Arc;
use std::time::Duration;

use broker::{BalanceStrategy, SharedSubscriptionConfig};
use broker_api::{
    AttachSession, ConnId, Delete, Expiry, PutSessionState, QueueRequest, Reply, SessionRequest,
    Settle, Settlement, Subscribe, SubscriptionGroup,
};
use bytes::Bytes;
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, TestConfig, conn, memory, payload, subscription};

fn setup(shares: SharedSubscriptionConfig) -> TestBroker {
    TestBroker::with(Arc::new(memory()), TestConfig { shares, ..TestConfig::default() })
}

const SUBJECTS: [&str; 4] = ["jobs/1", "jobs/2", "jobs/3", "jobs/4"];

/// Attaches a session that ends with its connection.
fn attach_transient(broker: &mut TestBroker, conn: ConnId, name: &'static str, window: u32) {
    let name = Bytes::from_static(name.as_bytes());
    let attach = AttachSession {
        name,
        clean: true,
        expiry: Expiry::After(0),
        window,
        will: None,
        claim: None,
    };
    assert!(matches!(
        broker.request(conn, SessionRequest::Attach(attach)),
        Some(Reply::SessionAttached(_))
    ));
}

fn join(broker: &mut TestBroker, conn: ConnId, group: SubscriptionGroup, manual_ack: bool) {
    let subscribe =
        Subscribe { group: Some(group), manual_ack, ..subscription(1, "jobs/#", false) };
    let reply = broker.request(conn, SessionRequest::Subscribe(subscribe));
    assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
}

fn share() -> SubscriptionGroup {
    SubscriptionGroup::Share(Bytes::from_static(b"g"))
}

/// Acknowledges all deliveries to a connection and returns their payloads.
fn settle(broker: &mut TestBroker, conn: ConnId) -> Vec<String> {
    let got = broker.take_deliveries(conn);
    let tags = got.iter().filter_map(|delivery| delivery.tag).collect();
    broker.send_oneway(conn, SessionRequest::Settle(Settle { tags, outcome: Settlement::Ack }));
    got.iter().map(payload).collect()
}

#[test]
fn shared_subscription_uses_configured_strategy_with_and_without_acks() {
    for manual_ack in [true, false] {
        // Two clients publish to four subjects each. Returns the payloads of three members.
        let distribute = |strategy| {
            let mut broker =
                setup(SharedSubscriptionConfig { strategy, ..SharedSubscriptionConfig::default() });
            for number in 1..=3 {
                attach_transient(
                    &mut broker,
                    conn(number),
                    ["", "a", "b", "c"][number as usize],
                    200,
                );
                join(&mut broker, conn(number), share(), manual_ack);
            }
            attach_transient(&mut broker, conn(8), "p1", 1);
            attach_transient(&mut broker, conn(9), "p2", 1);
            for _ in 0..15 {
                for (from, name) in [(8, "p1"), (9, "p2")] {
                    for subject in SUBJECTS {
                        let body = format!("{name} {subject}");
                        broker.publish(conn(from), subject, &body, AtMostOnce);
                    }
                }
            }
            [1, 2, 3].map(|number| settle(&mut broker, conn(number)))
        };
        let counts = |got: &[Vec<String>; 3]| got.each_ref().map(Vec::len);
        // Checks that all messages of each kind went to a single member.
        let together = |got: &[Vec<String>; 3], kinds: &[&str]| {
            let has = |kind, got: &&Vec<String>| got.iter().any(|one| one.contains(kind));
            kinds.iter().all(|kind| got.iter().filter(|got| has(kind, got)).count() == 1)
        };
        assert_eq!(counts(&distribute(BalanceStrategy::RoundRobin)), [40; 3]);
        assert_eq!(counts(&distribute(BalanceStrategy::LeastInflight)), [40; 3]);
        assert_eq!(counts(&distribute(BalanceStrategy::Sticky)), [120, 0, 0]);
        assert!(
            counts(&distribute(BalanceStrategy::Random))
                .iter()
                .all(|count| (20..=60).contains(count))
        );
        let by_client = distribute(BalanceStrategy::HashClient);
        assert!(together(&by_client, &["p1", "p2"]), "{by_client:?}");
        let by_topic = distribute(BalanceStrategy::HashTopic);
        assert!(together(&by_topic, &SUBJECTS), "{by_topic:?}");
        assert!(counts(&by_topic).iter().all(|count| *count < 120), "{by_topic:?}");
    }
}

#[test]
fn shared_subscription_balances_when_every_subject_is_distinct() {
    for (strategy, expected) in
        [(BalanceStrategy::RoundRobin, 100..=100), (BalanceStrategy::Random, 60..=140)]
    {
        let mut broker =
            setup(SharedSubscriptionConfig { strategy, ..SharedSubscriptionConfig::default() });
        for (number, name) in [(1, "a"), (2, "b"), (3, "c")] {
            attach_transient(&mut broker, conn(number), name, 200);
            join(&mut broker, conn(number), share(), false);
        }
        for n in 0..300 {
            broker.publish(conn(9), &format!("jobs/{n}"), "x", AtMostOnce);
        }
        let counts = [1, 2, 3].map(|number| broker.take(conn(number)).len());
        assert!(counts.iter().all(|count| expected.contains(count)), "{strategy:?}: {counts:?}");
    }
}

#[test]
fn least_inflight_strategy_avoids_member_that_does_not_ack() {
    let mut broker = setup(SharedSubscriptionConfig {
        strategy: BalanceStrategy::LeastInflight,
        ..SharedSubscriptionConfig::default()
    });
    for (number, name) in [(1, "a"), (2, "b")] {
        attach_transient(&mut broker, conn(number), name, 100);
        join(&mut broker, conn(number), share(), true);
    }
    for n in 0..10 {
        broker.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
        settle(&mut broker, conn(2));
    }
    assert_eq!(broker.take(conn(1)).len(), 1, "the first member acknowledges nothing");
}

#[test]
fn shared_subscription_redelivers_unacked_messages_of_departed_member() {
    let mut broker = setup(SharedSubscriptionConfig::default());
    for (number, name) in [(1, "a"), (2, "b")] {
        attach_transient(&mut broker, conn(number), name, 2);
        join(&mut broker, conn(number), share(), true);
    }
    for n in 0..6 {
        broker.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
    }
    assert_eq!(settle(&mut broker, conn(2)).len(), 2);
    broker.disconnect(conn(1));
    let mut rest = Vec::new();
    while let got @ [_, ..] = &settle(&mut broker, conn(2))[..] {
        rest.extend(got.to_vec());
    }
    rest.sort_unstable();
    assert_eq!(rest.len(), 4, "{rest:?}");
    broker.disconnect(conn(2));
    assert_eq!(broker.stats().queues, 0, "the queue is deleted with its last member");
}

#[test]
fn shared_subscription_skips_paused_live_member() {
    let mut broker = setup(SharedSubscriptionConfig::default());
    for (number, name) in [(1, "a"), (2, "b")] {
        attach_transient(&mut broker, conn(number), name, 2);
        join(&mut broker, conn(number), share(), false);
    }
    broker.set_paused(conn(1), true);
    for _ in 0..4 {
        broker.publish(conn(9), "jobs/x", "x", AtMostOnce);
    }
    assert_eq!((broker.take(conn(1)).len(), broker.take(conn(2)).len()), (0, 4));
    broker.set_paused(conn(1), false);
    for _ in 0..4 {
        broker.publish(conn(9), "jobs/x", "x", AtMostOnce);
    }
    assert_eq!((broker.take(conn(1)).len(), broker.take(conn(2)).len()), (2, 2));
}

#[test]
fn shared_ack_with_session_state_survives_crash() {
    for unsubscribes in [false, true] {
        let mut broker = setup(SharedSubscriptionConfig::default());
        let member = |broker: &mut TestBroker, number, name| {
            broker.attach(conn(number), name, true, 10);
            let subscribe = Subscribe { group: Some(share()), ..subscription(1, "jobs/#", true) };
            broker.request(conn(number), SessionRequest::Subscribe(subscribe));
        };
        member(&mut broker, 1, "kept");
        broker.publish(conn(9), "jobs/x", "once", AtLeastOnce);
        member(&mut broker, 2, "other");
        if unsubscribes {
            broker.request(conn(1), SessionRequest::Unsubscribe(1));
        }
        let got = broker.take_deliveries(conn(1));
        let tags: Vec<_> = got.iter().filter_map(|delivery| delivery.tag).collect();
        assert_eq!(tags.len(), 1);
        let settle = Settle { tags: tags.clone(), outcome: Settlement::Ack };
        broker.send_oneway(conn(1), SessionRequest::Settle(settle));
        let rows = vec![(Bytes::from_static(b"out/1"), None)];
        broker.send_oneway(
            conn(1),
            SessionRequest::PutState(PutSessionState {
                settled: tags,
                ..PutSessionState::new(rows)
            }),
        );
        let mut broker = broker.restarted();
        for (number, name) in [(3, "kept"), (4, "other")] {
            broker.attach(conn(number), name, false, 10);
            assert!(broker.take(conn(number)).is_empty(), "{name}, {unsubscribes}");
        }
    }
}

#[test]
fn shared_ack_of_last_member_survives_crash_that_undoes_unsubscribe() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    broker.attach(conn(1), "last", true, 10);
    let subscribe = Subscribe { group: Some(share()), ..subscription(1, "jobs/#", true) };
    broker.request(conn(1), SessionRequest::Subscribe(subscribe));
    broker.publish(conn(9), "jobs/x", "done", AtLeastOnce);
    broker.publish(conn(9), "jobs/x", "open", AtLeastOnce);
    let tags = vec![broker.take_deliveries(conn(1))[0].tag.unwrap()];

    // These writes are overtaken and never reach the disk.
    engine.hold_writes(true);
    broker.send_oneway(conn(1), SessionRequest::Unsubscribe(1));
    engine.hold_writes(false);
    broker.send_oneway(
        conn(1),
        SessionRequest::Settle(Settle { tags: tags.clone(), outcome: Settlement::Ack }),
    );
    let rows = vec![(Bytes::from_static(b"out/1"), None)];
    broker.send_oneway(
        conn(1),
        SessionRequest::PutState(PutSessionState { settled: tags, ..PutSessionState::new(rows) }),
    );

    let mut broker = broker.restarted();
    broker.attach(conn(2), "last", false, 10);
    assert_eq!(broker.take(conn(2)), ["open"]);
}

// covers: [MQTT-3.8.4-4]
#[test]
fn shared_subscription_keeps_messages_when_only_member_resubscribes() {
    for durable in [true, false] {
        let mut broker = setup(SharedSubscriptionConfig::default());
        match durable {
            true => drop(broker.attach(conn(1), "a", true, 1)),
            false => attach_transient(&mut broker, conn(1), "a", 1),
        }
        let again = |broker: &mut TestBroker| {
            let subscribe = subscription(1, "jobs/#", durable);
            let subscribe = Subscribe { group: Some(share()), ..subscribe };
            broker.request(conn(1), SessionRequest::Subscribe(subscribe));
        };
        again(&mut broker);
        for n in 0..3 {
            broker.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
        }
        again(&mut broker);
        let got: Vec<String> = (0..3).flat_map(|_| settle(&mut broker, conn(1))).collect();
        assert_eq!(got, ["0", "1", "2"]);
    }
}

#[test]
fn queue_subscription_keeps_messages_without_members() {
    let shares = SharedSubscriptionConfig {
        max_messages: Some(3),
        unused_ms: Some(60_000),
        ..SharedSubscriptionConfig::default()
    };
    let mut broker = setup(shares);
    attach_transient(&mut broker, conn(1), "a", 10);
    join(&mut broker, conn(1), SubscriptionGroup::Queue, true);
    broker.disconnect(conn(1));
    for n in 0..5 {
        broker.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
    }
    assert_eq!(
        broker.stats().queue_length_dropped,
        2,
        "the oldest messages over the limit are dropped"
    );
    broker.advance(Duration::from_secs(1));
    let mut broker = broker.restarted();
    for (number, name) in [(2, "b"), (3, "c")] {
        attach_transient(&mut broker, conn(number), name, 1);
        join(&mut broker, conn(number), SubscriptionGroup::Queue, true);
    }
    let mut got: Vec<String> =
        [2, 3, 2, 3].into_iter().flat_map(|number| settle(&mut broker, conn(number))).collect();
    got.sort_unstable();
    assert_eq!(got, ["2", "3", "4"]);
}

#[test]
fn queue_subscription_expires_when_unused() {
    let mut broker = setup(SharedSubscriptionConfig {
        unused_ms: Some(60_000),
        ..SharedSubscriptionConfig::default()
    });
    broker.attach(conn(1), "kept", true, 10);
    let durable = subscription(1, "jobs/#", true);
    let subscribe = Subscribe { group: Some(SubscriptionGroup::Queue), ..durable };
    broker.request(conn(1), SessionRequest::Subscribe(subscribe));
    broker.disconnect(conn(1));
    broker.advance(Duration::from_secs(300));
    assert_eq!(broker.stats().queues, 1, "an offline session still subscribes to it");
    broker.attach(conn(2), "kept", false, 10);
    broker.request(conn(2), SessionRequest::Unsubscribe(1));
    broker.advance(Duration::from_secs(59));
    assert_eq!(broker.stats().queues, 1);
    broker.advance(Duration::from_secs(2));
    assert_eq!(broker.stats().queues, 0);
}

#[test]
fn queue_subscription_is_recreated_when_session_resumes() {
    let mut broker = setup(SharedSubscriptionConfig::default());
    broker.attach(conn(1), "kept", true, 10);
    let durable = subscription(1, "jobs/#", true);
    let subscribe = Subscribe { group: Some(SubscriptionGroup::Queue), ..durable };
    broker.request(conn(1), SessionRequest::Subscribe(subscribe));
    let name = Bytes::from_static(b"$queue/jobs/#");
    let remove = Delete::Queue { name, if_unused: false, if_empty: false };
    assert!(matches!(
        broker.request(conn(9), QueueRequest::Delete(remove)),
        Some(Reply::Deleted(0))
    ));
    broker.disconnect(conn(1));
    broker.attach(conn(2), "kept", false, 10);
    broker.publish(conn(9), "jobs/x", "again", AtLeastOnce);
    assert_eq!(broker.take(conn(2)), ["again"]);
}
