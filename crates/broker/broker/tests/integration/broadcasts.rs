//! Work that grows with the number of sessions is divided into steps (ADR 49).

use std::time::Duration;

use broker_api::{ConnId, Reply, Request, SessionRequest, SubscriptionGroup};
use model::record::DeliveryGuarantee::{self, AtLeastOnce, AtMostOnce};

use crate::harness::{TestBroker, TestConfig, conn, memory, message, payload, subscription};
use crate::publish::{append, describe, name};

const SLICE: usize = 4;
/// The connection numbers of the subscribers of `all`.
const DEVICES: std::ops::Range<u32> = 100..140;
const LAST: u32 = DEVICES.end - 1;

fn with_one_log() -> TestBroker {
    let mut config = TestConfig::default();
    config.default_stream.partitions = 1;
    TestBroker::with(std::sync::Arc::new(memory()), config)
}

fn with_devices(durable: bool) -> TestBroker {
    let mut broker = with_one_log();
    broker.inner.set_slice_size(SLICE);
    for number in DEVICES {
        join(&mut broker, number, "all", durable);
    }
    broker
}

fn join(broker: &mut TestBroker, number: u32, filter: &str, durable: bool) {
    if durable {
        broker.attach(conn(number), &number.to_string(), true, 100);
    }
    broker.subscribe(conn(number), 1, filter, durable);
}

fn start(broker: &mut TestBroker, from: u32, subject: &str, guarantee: DeliveryGuarantee) -> u64 {
    broker.start(conn(from), Request::Publish(message(subject, subject, guarantee)))
}

/// Starts a broadcast, and runs until its first slice has arrived.
fn begin_broadcast(broker: &mut TestBroker, guarantee: DeliveryGuarantee) {
    start(broker, 2, "all", guarantee);
    while broker.sink.deliveries.is_empty() {
        assert!(broker.run_one_event());
    }
}

fn has_received(broker: &TestBroker, to: ConnId) -> bool {
    broker.sink.deliveries.iter().any(|(conn, _)| *conn == to)
}

/// Runs until idle, and returns the largest number of deliveries of one event.
fn largest_step(broker: &mut TestBroker) -> usize {
    let mut largest = broker.sink.deliveries.len();
    let mut before = broker.sink.deliveries.len();
    while broker.run_one_event() {
        let total = broker.sink.deliveries.len();
        largest = largest.max(total - std::mem::replace(&mut before, total));
    }
    largest
}

#[test]
fn broadcast_reaches_each_subscriber_once_in_slices() {
    for (durable, guarantee) in
        [(false, AtMostOnce), (false, AtLeastOnce), (true, AtMostOnce), (true, AtLeastOnce)]
    {
        let mut broker = with_devices(durable);
        broker.subscribe(conn(LAST), 2, "#", durable);
        start(&mut broker, 2, "all", guarantee);
        assert!(largest_step(&mut broker) <= SLICE);
        let both = broker.take_deliveries(conn(LAST));
        assert_eq!((both.len(), both[0].matched.as_slice()), (1, &[1, 2][..]));
        (DEVICES.start..LAST).for_each(|number| assert_eq!(broker.take(conn(number)), ["all"]));
    }
}

#[test]
fn broadcast_has_slices_of_1024_subscribers_by_default() {
    let mut broker = TestBroker::new();
    (10..2_510).for_each(|number| join(&mut broker, number, "all", false));
    start(&mut broker, 2, "all", AtMostOnce);
    assert_eq!((largest_step(&mut broker), broker.sink.deliveries.len()), (1_024, 2_500));
}

#[test]
fn broadcast_to_offline_sessions_takes_one_step_per_slice() {
    let mut broker = with_devices(true);
    DEVICES.for_each(|number| broker.disconnect(conn(number)));
    let request = start(&mut broker, 2, "all", AtLeastOnce);
    assert!(broker.run_one_event() && broker.sink.replies.contains_key(&request));
    let steps = std::iter::from_fn(|| broker.run_one_event().then_some(())).count();
    assert!(steps >= DEVICES.len() / SLICE, "{steps} steps");
    broker.attach(conn(3), &LAST.to_string(), false, 100);
    assert_eq!(broker.take(conn(3)), ["all"]);
}

#[test]
fn batch_of_records_is_broadcast_in_order() {
    let mut broker = with_devices(true);
    describe(&mut broker, name("all"), true);
    let values: Vec<String> = (0..90).map(|number| number.to_string()).collect();
    broker.start(conn(2), append(name("all"), &values.iter().map(|v| &**v).collect::<Vec<_>>()));
    assert!(largest_step(&mut broker) <= 16 * SLICE);
    DEVICES.for_each(|number| assert_eq!(broker.take(conn(number)), values));
}

#[test]
fn bystander_does_not_wait_for_a_broadcast() {
    for guarantee in [AtMostOnce, AtLeastOnce] {
        let mut broker = with_devices(true);
        join(&mut broker, 4, "own", true);
        begin_broadcast(&mut broker, AtLeastOnce);
        let request = start(&mut broker, 4, "own", guarantee);
        while !has_received(&broker, conn(4)) || !broker.sink.replies.contains_key(&request) {
            assert!(broker.run_one_event());
        }
        assert!(!has_received(&broker, conn(LAST)));
    }
}

#[test]
fn later_messages_do_not_overtake_a_broadcast() {
    for (durable, first) in
        [(false, AtMostOnce), (false, AtLeastOnce), (true, AtMostOnce), (true, AtLeastOnce)]
    {
        let mut broker = with_devices(durable);
        broker.subscribe(conn(LAST), 2, "one/+", false);
        let group = Some(SubscriptionGroup::Named("g".into()));
        let member =
            broker_api::Subscribe { group, manual_ack: false, ..subscription(3, "g", false) };
        broker.request(conn(LAST), SessionRequest::Subscribe(member));
        begin_broadcast(&mut broker, first);
        start(&mut broker, 2, "one/a", AtMostOnce);
        start(&mut broker, 2, "g", AtLeastOnce);
        start(&mut broker, 2, "one/b", AtLeastOnce);
        start(&mut broker, 2, "one/c", AtMostOnce);
        broker.run_until_idle();
        assert_eq!(broker.take(conn(LAST)), ["all", "one/a", "g", "one/b", "one/c"]);
    }
}

#[test]
fn session_gets_a_broadcast_when_it_reconnects_before_its_slice() {
    let mut broker = with_devices(true);
    begin_broadcast(&mut broker, AtLeastOnce);
    broker.begin_disconnect(conn(LAST));
    broker.attach(conn(3), &LAST.to_string(), false, 100);
    assert_eq!(broker.take(conn(3)), ["all"]);
}

#[test]
fn session_gets_a_broadcast_when_the_server_stops_before_its_slice() {
    let mut broker = with_devices(true);
    begin_broadcast(&mut broker, AtLeastOnce);
    broker.begin_disconnect(conn(LAST));
    broker.tenants.flush(broker.now);
    let mut broker = broker.restarted();
    broker.attach(conn(3), &LAST.to_string(), false, 100);
    assert_eq!(broker.take(conn(3)), ["all"]);
}

#[test]
fn broadcast_skips_a_subscription_that_was_replaced_before_its_slice() {
    let mut broker = with_devices(false);
    begin_broadcast(&mut broker, AtMostOnce);
    broker.subscribe(conn(LAST), 1, "other", false);
    assert!(!has_received(&broker, conn(LAST)) && has_received(&broker, conn(LAST - 1)));
}

#[test]
fn unsubscribe_waits_for_the_broadcasts_that_were_published_before_it() {
    for (durable, guarantee) in [(false, AtMostOnce), (false, AtLeastOnce), (true, AtLeastOnce)] {
        for number in [LAST - 1, LAST] {
            let mut broker = with_devices(durable);
            for _ in 0..20 {
                start(&mut broker, 3, "all", guarantee);
            }
            while broker.sink.deliveries.is_empty() {
                assert!(broker.run_one_event());
            }
            let request = broker.start(conn(number), SessionRequest::Unsubscribe(1));
            assert_eq!(broker.sink.suspended, [conn(number)]);
            while !broker.sink.replies.contains_key(&request) {
                assert!(broker.run_one_event());
            }
            assert_eq!(broker.take(conn(number)), ["all"; 20]);
            assert_eq!(broker.sink.suspended, []);
            broker.publish(conn(3), "all", "later", guarantee);
            assert!(!has_received(&broker, conn(number)));
        }
    }
}

#[test]
fn delayed_unsubscribe_takes_effect_when_the_connection_closes() {
    let mut broker = with_devices(true);
    begin_broadcast(&mut broker, AtLeastOnce);
    broker.start(conn(LAST), SessionRequest::Unsubscribe(1));
    broker.disconnect(conn(LAST));
    broker.attach(conn(3), &LAST.to_string(), false, 100);
    broker.take(conn(3));
    broker.publish(conn(2), "all", "later", AtLeastOnce);
    assert!(!has_received(&broker, conn(3)));
}

#[test]
fn group_gets_a_broadcast_when_a_member_leaves_before_its_slice() {
    for (leaving, disconnects) in [(4, false), (5, false), (4, true), (5, true)] {
        let mut broker = with_devices(false);
        for number in [4, 5] {
            let group = Some(SubscriptionGroup::Named("g".into()));
            let member =
                broker_api::Subscribe { group, manual_ack: false, ..subscription(1, "all", false) };
            broker.request(conn(number), SessionRequest::Subscribe(member));
        }
        begin_broadcast(&mut broker, AtMostOnce);
        if disconnects {
            broker.disconnect(conn(leaving));
            assert!(!has_received(&broker, conn(leaving)));
        } else {
            broker.request(conn(leaving), SessionRequest::Unsubscribe(1));
        }
        assert_eq!([broker.take(conn(4)), broker.take(conn(5))].concat(), ["all"]);
    }
}

#[test]
fn member_leaves_its_group_only_after_the_other_worker_has_forwarded_its_output() {
    let mut broker = TestBroker::new();
    let group = Some(SubscriptionGroup::Named("g".into()));
    let member =
        broker_api::Subscribe { group, manual_ack: false, ..subscription(1, "all", false) };
    broker.request(conn(4), SessionRequest::Subscribe(member));
    broker.sink.flushes.clear();

    let reply = broker.request(conn(4), SessionRequest::Unsubscribe(1));
    assert!(matches!(reply, Some(Reply::Done)));
    let earlier_replies = 0;
    assert!(broker.sink.flushes.contains(&(conn(5).worker, earlier_replies)));
}

#[test]
fn fast_publisher_is_suspended_until_its_broadcasts_are_delivered() {
    let mut broker = with_devices(false);
    let bodies: Vec<String> = (0..70).map(|number| number.to_string()).collect();
    for body in &bodies {
        broker.start(conn(2), Request::Publish(message("all", body, AtMostOnce)));
    }
    assert_eq!(broker.sink.suspended, [conn(2)]);
    broker.run_until_idle();
    assert_eq!(broker.sink.suspended, []);
    let received = broker.take_deliveries(conn(LAST));
    assert_eq!(received.iter().map(payload).collect::<Vec<_>>(), bodies);
}

#[test]
fn sweep_advances_the_cursors_of_many_sessions_in_steps() {
    const SESSIONS: u32 = 4_500;
    let mut broker = with_one_log();
    (10..10 + SESSIONS).for_each(|number| join(&mut broker, number, "a", true));
    broker.publish(conn(2), "b", "", AtLeastOnce);
    let advanced = |broker: &TestBroker| {
        broker
            .engine
            .cursors(b"", usize::MAX)
            .iter()
            .filter(|cursor| cursor.state.floor > 0)
            .count()
    };
    (0..10).for_each(|_| broker.advance(Duration::from_secs(1)));
    assert!((1..=2_048).contains(&advanced(&broker)), "{} cursors", advanced(&broker));
    (0..8).for_each(|_| broker.advance(Duration::from_millis(200)));
    assert_eq!(advanced(&broker), SESSIONS as usize);
}
