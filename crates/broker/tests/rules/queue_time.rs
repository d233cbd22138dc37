//! Time in queues, by the engine's clock: messages expire, come back later, queues go unused.

use std::time::Duration;

use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee};
use protocol::{Delete, QueueDeclaration, QueueOptions, Request, Settlement};

use crate::queueing::{
    consume, create_queue, declare, drain, pull, queue, ready, send, settle, take, with,
};
use crate::world::{TestBroker, conn, message, payload};

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn expiring(ttl: u64) -> QueueOptions {
    QueueOptions { message_ttl_ms: Some(ttl), ..QueueOptions::default() }
}

/// A message with a limit of its own, as a protocol says it: by the wall clock.
fn send_with_ttl(broker: &mut TestBroker, queue: &'static str, body: &str, ttl: i64) {
    let mut publish = message("unused", body, AtLeastOnce);
    publish.to = Address::Queue(Bytes::from_static(queue.as_bytes()));
    publish.record.properties_mut().expires_at_ms = Some(broker.now.unix_ms + ttl);
    broker.request(conn(9), Request::Publish(publish));
}

#[test]
fn messages_expire_after_the_queues_time_or_their_own_if_that_is_less() {
    for durable in [true, false] {
        let mut broker = TestBroker::new();
        declare(&mut broker, 1, QueueDeclaration { durable, ..with("q", expiring(1000)) });
        let guarantee = if durable { AtLeastOnce } else { AtMostOnce };
        send_with_ttl(&mut broker, "q", "short", 300);
        send_with_ttl(&mut broker, "q", "long", 60_000);
        send(&mut broker, "q", "plain", guarantee);
        assert_eq!(ready(&mut broker, "q"), Some(3));
        broker.advance(ms(299));
        assert_eq!(ready(&mut broker, "q"), Some(3));
        broker.advance(ms(1));
        assert_eq!(ready(&mut broker, "q"), Some(2));
        broker.advance(ms(699));
        assert_eq!(ready(&mut broker, "q"), Some(2));
        broker.advance(ms(1));
        assert_eq!(ready(&mut broker, "q"), Some(0));
        assert_eq!(broker.stats().queue_expired, 3);
    }
}

#[test]
fn a_message_expires_once_it_is_the_next_of_its_priority() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    send_with_ttl(&mut broker, "q", "long", 60_000);
    send_with_ttl(&mut broker, "q", "short", 100);
    broker.advance(ms(1000));
    assert_eq!(ready(&mut broker, "q"), Some(2), "as in other brokers it waits for its turn");
    assert_eq!(pull(&mut broker, 1, "q").unwrap().0, "long");
    assert_eq!(ready(&mut broker, "q"), Some(0));
}

#[test]
fn a_time_of_zero_is_for_who_waits_already() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", expiring(0));
    send(&mut broker, "q", "nobody", AtLeastOnce);
    assert_eq!(ready(&mut broker, "q"), Some(0));
    consume(&mut broker, 2, "q", 9);
    send(&mut broker, "q", "waiting", AtLeastOnce);
    assert_eq!(broker.take(conn(2)), ["waiting"]);
}

#[test]
fn a_message_keeps_its_time_when_it_is_returned() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", expiring(400));
    send(&mut broker, "q", "x", AtLeastOnce);
    let got = take(&mut broker, 1, "q").unwrap();
    broker.advance(ms(250));
    settle(&mut broker, 1, &[got], Settlement::Requeue);
    assert_eq!(ready(&mut broker, "q"), Some(1));
    broker.advance(ms(150));
    assert_eq!(ready(&mut broker, "q"), Some(0));
}

#[test]
fn time_goes_on_over_a_restart_and_the_wall_clock_has_no_say_in_it() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", expiring(1000));
    declare(&mut broker, 1, queue("own", true));
    send(&mut broker, "q", "queue", AtLeastOnce);
    send_with_ttl(&mut broker, "own", "own", 1000);
    broker.advance(ms(600));
    let mut broker = broker.restarted();
    broker.now.unix_ms += 3600 * 1000 * 24 * 3650;
    broker.advance(ms(399));
    assert_eq!((ready(&mut broker, "q"), ready(&mut broker, "own")), (Some(1), Some(1)));
    broker.now.unix_ms -= 3600 * 1000 * 24 * 7300;
    broker.advance(ms(1));
    assert_eq!((ready(&mut broker, "q"), ready(&mut broker, "own")), (Some(0), Some(0)));
}

#[test]
fn many_messages_expire_in_many_turns() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", expiring(100));
    for n in 0..2000 {
        send(&mut broker, "q", &n.to_string(), AtLeastOnce);
    }
    broker.advance(ms(100));
    assert_eq!(ready(&mut broker, "q"), Some(0));
    assert_eq!(broker.stats().queue_expired, 2000);
    broker.advance(ms(50));
    let mut broker = broker.restarted();
    assert_eq!(ready(&mut broker, "q"), Some(0));
}

#[test]
fn a_message_that_is_put_off_comes_back_at_its_place_when_its_time_has_come() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    for body in ["1", "2"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    let first = take(&mut broker, 1, "q").unwrap();
    settle(&mut broker, 1, &[first], Settlement::RequeueAfter(500));
    consume(&mut broker, 2, "q", 9);
    assert_eq!(broker.take(conn(2)), ["2"]);
    assert_eq!(ready(&mut broker, "q"), Some(0));
    broker.advance(ms(499));
    assert!(broker.take(conn(2)).is_empty());
    broker.advance(ms(1));
    let got = broker.take_deliveries(conn(2));
    assert_eq!(got.iter().map(payload).collect::<Vec<_>>(), ["1"]);
    assert!(got[0].redelivered);
    settle(&mut broker, 2, &got, Settlement::RequeueAfter(500));
    broker.advance(ms(50));
    let mut broker = broker.restarted();
    assert_eq!(pull(&mut broker, 1, "q").unwrap().0, "2");
    assert_eq!(pull(&mut broker, 1, "q"), None, "the delay outlives a restart");
    broker.advance(ms(450));
    assert_eq!(pull(&mut broker, 1, "q"), Some(("1".to_owned(), true, 0)));
}

#[test]
fn what_is_put_off_is_there_to_be_removed() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    send(&mut broker, "q", "1", AtLeastOnce);
    let first = take(&mut broker, 1, "q").unwrap();
    settle(&mut broker, 1, &[first], Settlement::RequeueAfter(500));
    let name = Bytes::from_static(b"q");
    let destroy = Delete::Queue { name: name.clone(), if_unused: false, if_empty: true };
    let reply = broker.request(conn(1), Request::Delete(destroy));
    assert!(matches!(reply, Some(protocol::Reply::Error(protocol::RequestError::NotEmpty))));
    broker.request(conn(1), Request::PurgeQueue(name));
    broker.advance(ms(1000));
    let mut broker = broker.restarted();
    broker.advance(ms(1000));
    assert_eq!(drain(&mut broker, "q"), [""; 0]);
}

#[test]
fn a_queue_that_nobody_uses_goes() {
    let mut broker = TestBroker::new();
    create_queue(
        &mut broker,
        "q",
        QueueOptions { unused_ms: Some(1000), ..QueueOptions::default() },
    );
    let used: [&dyn Fn(&mut TestBroker); 3] = [
        &|broker| assert_eq!(ready(broker, "q"), Some(0)),
        &|broker| assert_eq!(pull(broker, 1, "q"), None),
        &|broker| {
            consume(broker, 2, "q", 1);
            broker.advance(ms(5000));
            broker.disconnect(conn(2));
        },
    ];
    for use_it in used {
        broker.advance(ms(999));
        use_it(&mut broker);
    }
    broker.advance(ms(999));
    let mut broker = broker.restarted();
    broker.advance(ms(999));
    assert_eq!(ready(&mut broker, "q"), Some(0), "a restart begins anew");
    broker.advance(ms(1000));
    assert_eq!(ready(&mut broker, "q"), None);
    let mut broker = broker.restarted();
    assert_eq!(ready(&mut broker, "q"), None);
}

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// Puts the next messages of `q` off, each for so long.
fn requeue_delayed(broker: &mut TestBroker, times: impl IntoIterator<Item = u64>) {
    for after_ms in times {
        let got = take(broker, 1, "q").unwrap();
        settle(broker, 1, &[got], Settlement::RequeueAfter(after_ms));
    }
}

fn filled(broker: &mut TestBroker, count: u64) {
    declare(broker, 1, queue("q", true));
    for n in 0..count {
        send(broker, "q", &n.to_string(), AtLeastOnce);
    }
}

#[test]
fn thousands_of_messages_that_are_put_off_for_a_day_take_no_memory_of_queues() {
    let budget = std::sync::Arc::new(model::budget::MemoryBudget::default());
    let config = crate::world::TestConfig { budget: budget.clone(), ..Default::default() };
    let mut broker = TestBroker::with(TestBroker::new().engine, config);
    filled(&mut broker, 3_000);
    requeue_delayed(&mut broker, (0..3_000).map(|n| DAY_MS + n * 10));
    let before = budget.used_by(model::budget::MemoryClass::Queues);
    broker.advance(ms(50));
    assert!(before >= 3_000 * 64, "{before}");
    assert_eq!(budget.used_by(model::budget::MemoryClass::Queues), 0);
    assert!(broker.engine.scan("deadlines", &[], 100).len() <= 3, "a row for each minute");
    let mut broker = broker.restarted();
    broker.advance(ms(DAY_MS - 50 - 1));
    assert_eq!(ready(&mut broker, "q"), Some(0));
    broker.advance(ms(1 + 15_000));
    assert_eq!(ready(&mut broker, "q"), Some(1_501));
    broker.advance(ms(15_000));
    assert_eq!(drain(&mut broker, "q").len(), 3_000);
    broker.advance(ms(DAY_MS));
    assert!(broker.engine.scan("deadlines", &[], 100).is_empty());
}

#[test]
fn what_is_put_off_for_long_is_there_to_be_removed() {
    let mut broker = TestBroker::new();
    filled(&mut broker, 2);
    requeue_delayed(&mut broker, [DAY_MS]);
    broker.advance(ms(50));
    let name = Bytes::from_static(b"q");
    take(&mut broker, 2, "q").unwrap();
    let destroy = Delete::Queue { name: name.clone(), if_unused: false, if_empty: true };
    let reply = broker.request(conn(1), Request::Delete(destroy));
    assert!(matches!(reply, Some(protocol::Reply::Error(protocol::RequestError::NotEmpty))));
    broker.request(conn(1), Request::PurgeQueue(name));
    broker.advance(ms(DAY_MS));
    assert_eq!(ready(&mut broker, "q"), Some(0));
    let mut broker = broker.restarted();
    broker.advance(ms(DAY_MS));
    assert_eq!(drain(&mut broker, "q"), ["1"], "what somebody had is not purged");
}

#[test]
fn whatever_messages_are_put_off_for_each_comes_once_and_not_before_its_time() {
    for seed in 1..40_u64 {
        let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut next = move |below: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % below
        };
        let mut broker = TestBroker::new();
        filled(&mut broker, 40);
        let mut clock = 0;
        let mut due: std::collections::BTreeMap<String, u64> =
            (0..40).map(|n| (n.to_string(), 0)).collect();
        for _ in 0..60 {
            while let Some(got) = take(&mut broker, 1, "q") {
                let body = payload(&got);
                assert!(due[&body] <= clock, "seed {seed}: {body} is early");
                let after = match next(4) {
                    0 => next(MINUTE_MS),
                    1 => next(20 * MINUTE_MS),
                    2 => 10 * MINUTE_MS + next(3) * MINUTE_MS,
                    _ => next(5 * 60 * MINUTE_MS),
                };
                settle(&mut broker, 1, &[got], Settlement::RequeueAfter(after.max(1)));
                due.insert(body, clock + after.max(1));
            }
            let ready: Vec<_> = due.values().filter(|at| **at <= clock).collect();
            assert!(ready.is_empty(), "seed {seed}: {ready:?} did not come");
            // Many turns, so that what is due on the way is seen to.
            let steps = next(30);
            for _ in 0..steps {
                broker.advance(ms(MINUTE_MS));
                clock += MINUTE_MS;
            }
            let rest = next(MINUTE_MS) + 50;
            broker.advance(ms(rest));
            clock += rest;
            if next(5) == 0 {
                broker.advance(ms(50));
                clock += 50;
                broker = broker.restarted();
            }
            // What was looked for late is set a timer for at once.
            for _ in 0..4 {
                broker.advance(ms(0));
            }
        }
    }
}
