//! Dead-lettering from queues: destinations, death history, cycles and crash safety.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    Binding, DeadLetter, Declare, Delete, Delivery, HeaderMatch, HeaderMatchMode, Overflow,
    QueueDeclaration, QueueOptions, QueueRequest, Reply, Request, SessionRequest, Settle,
    Settlement,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, DeadLetterReason, Death, DeliveryGuarantee, Exchange, Header};
use model::render;
use storage::{Engine, LogId};

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{
    binding, consume, create_queue, declare, drain, exchange, offer, pull, queue, ready, send,
    settle, take, with,
};
use crate::harness::{TestBroker, conn, message, payload};

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn named(name: &'static str) -> DeadLetter {
    DeadLetter::To(Address::Queue(Bytes::from_static(name.as_bytes())))
}

fn to(name: &'static str) -> QueueOptions {
    QueueOptions { dead_letter: Some(named(name)), ..QueueOptions::default() }
}

fn within(name: &'static str) -> DeadLetter {
    DeadLetter::Within {
        exchange: Exchange::named(&format!("exchange/{name}")),
        private: Exchange::named("elsewhere"),
    }
}

fn reject(broker: &mut TestBroker, queue: &'static str) {
    let got = take(broker, 1, queue).unwrap();
    settle(broker, 1, &[got], Settlement::Reject);
}

fn deaths(delivery: &Delivery) -> Vec<(&str, DeadLetterReason, u64)> {
    let all = &delivery.message.record.properties.as_ref().unwrap().deaths;
    all.iter().map(|d| (std::str::from_utf8(&d.queue).unwrap(), d.reason, d.count)).collect()
}

#[test]
fn dead_letter_is_published_for_every_reason() {
    for durable in [true, false] {
        let guarantee = if durable { AtLeastOnce } else { AtMostOnce };
        let mut broker = TestBroker::new();
        declare(&mut broker, 1, queue("dead", durable));
        let options = QueueOptions {
            message_ttl_ms: Some(1000),
            max_messages: Some(2),
            delivery_limit: Some(0),
            ..to("dead")
        };
        declare(&mut broker, 1, QueueDeclaration { durable, ..with("q", options) });
        for body in ["full", "rejected", "often"] {
            send(&mut broker, "q", body, guarantee);
        }
        reject(&mut broker, "q");
        let got = take(&mut broker, 1, "q").unwrap();
        settle(&mut broker, 1, &[got], Settlement::Requeue);
        send(&mut broker, "q", "expired", guarantee);
        broker.advance(ms(1000));
        let expected = [
            ("full", DeadLetterReason::MaxLength),
            ("rejected", DeadLetterReason::Rejected),
            ("often", DeadLetterReason::DeliveryLimit),
            ("expired", DeadLetterReason::Expired),
        ];
        for (body, cause) in expected {
            let got = take(&mut broker, 1, "dead").unwrap();
            assert_eq!(payload(&got), body);
            assert_eq!(deaths(&got), [("q", cause, 1)]);
            assert!(!got.redelivered, "the copy is a new message");
            assert_eq!(got.message.address, Address::Queue(Bytes::from_static(b"dead")));
        }
        assert_eq!(broker.stats().dead_lettered, 4);
        assert_eq!(ready(&mut broker, "q"), Some(0));
    }
}

#[test]
fn dead_letter_is_in_exactly_one_queue_after_crash() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("dead", true));
    create_queue(&mut broker, "q", to("dead"));
    for body in ["1", "2"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    reject(&mut broker, "q");
    // Only the dead-letter write has reached the engine.
    let mut broker = broker.restarted();
    assert_eq!(drain(&mut broker, "dead"), ["1"]);
    assert_eq!(drain(&mut broker, "q"), ["2"]);
}

#[test]
fn dead_letter_keeps_its_subject_unless_one_is_configured() {
    let mut broker = TestBroker::new();
    broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("dlx"))));
    for (name, key) in [("own", "own.key"), ("given", "given.key")] {
        declare(&mut broker, 1, queue(name, true));
        let source = Exchange::named("exchange/dlx");
        let filter = Filter::amqp(key.as_bytes()).unwrap();
        broker.request(conn(1), QueueRequest::Bind(binding(source, name, filter)));
    }
    let keeps = QueueOptions { dead_letter: Some(within("dlx")), ..QueueOptions::default() };
    let subject = render::queue_name::parse(b"given.key").unwrap();
    let given = DeadLetter::To(Address::Subject(Exchange::named("exchange/dlx"), subject));
    let gives = QueueOptions { dead_letter: Some(given), ..QueueOptions::default() };
    create_queue(&mut broker, "own.key", keeps);
    create_queue(&mut broker, "q", gives);
    send(&mut broker, "own.key", "1", AtLeastOnce);
    send(&mut broker, "q", "2", AtLeastOnce);
    reject(&mut broker, "own.key");
    reject(&mut broker, "q");
    let got = take(&mut broker, 1, "own").unwrap();
    assert_eq!(payload(&got), "1");
    let Address::Subject(space, subject) = &got.message.address else {
        panic!("expected a subject")
    };
    assert_eq!((space.name(), subject.as_bytes()), (Some("exchange/dlx"), &b"own/key"[..]));
    assert_eq!(drain(&mut broker, "given"), ["2"]);
}

#[test]
fn dead_letter_without_destination_is_dropped_and_counted() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "nowhere", to("nobody"));
    let missing = QueueOptions { dead_letter: Some(within("missing")), ..QueueOptions::default() };
    create_queue(&mut broker, "missing", missing);
    for queue in ["nowhere", "missing"] {
        send(&mut broker, queue, "x", AtLeastOnce);
        reject(&mut broker, queue);
    }
    assert_eq!((broker.stats().dead_letters_lost, broker.stats().dead_lettered), (2, 0));
    broker.advance(ms(50));
    let mut broker = broker.restarted();
    assert_eq!((ready(&mut broker, "nowhere"), ready(&mut broker, "missing")), (Some(0), Some(0)));
}

#[test]
fn dead_letter_history_counts_by_queue_and_reason_newest_first() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "work", to("later"));
    create_queue(&mut broker, "later", QueueOptions { message_ttl_ms: Some(100), ..to("work") });
    let mut publish = message("unused", "x", AtLeastOnce);
    publish.to = Address::Queue(Bytes::from_static(b"work"));
    publish.record.properties_mut().expires_at_ms = Some(broker.now.unix_ms + 5000);
    let started = broker.now.unix_ms;
    broker.request(conn(9), Request::Publish(publish));
    for round in 1..4 {
        reject(&mut broker, "work");
        broker.advance(ms(100));
        let got = take(&mut broker, 1, "work").unwrap();
        let expected = [
            ("later", DeadLetterReason::Expired, round),
            ("work", DeadLetterReason::Rejected, round),
        ];
        assert_eq!(deaths(&got), expected);
        let properties = got.message.record.properties.as_ref().unwrap();
        let first = &properties.deaths[1];
        let expected = Death {
            queue: Bytes::from_static(b"work"),
            reason: DeadLetterReason::Rejected,
            count: round,
            time_ms: started,
            address: Address::Queue(Bytes::from_static(b"work")),
            ttl_ms: Some(5000),
            first: true,
        };
        assert_eq!(first, &expected);
        assert_eq!(properties.expires_at_ms, None, "dead-lettering removes the message TTL");
        settle(&mut broker, 1, &[got], Settlement::Requeue);
        // The history survives a restart.
        broker.advance(ms(50));
        broker = broker.restarted();
        let got = take(&mut broker, 1, "work").unwrap();
        assert_eq!(deaths(&got)[1], ("work", DeadLetterReason::Rejected, round));
        settle(&mut broker, 1, &[got], Settlement::Requeue);
    }
}

#[test]
fn dead_letter_cycle_without_rejection_is_dropped() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "a", QueueOptions { message_ttl_ms: Some(10), ..to("b") });
    create_queue(&mut broker, "b", QueueOptions { message_ttl_ms: Some(10), ..to("a") });
    create_queue(&mut broker, "self", QueueOptions { max_messages: Some(0), ..to("self") });
    send(&mut broker, "a", "x", AtLeastOnce);
    assert!(offer(&mut broker, "self", "x", AtLeastOnce));
    broker.advance(ms(10));
    assert_eq!((ready(&mut broker, "a"), ready(&mut broker, "b")), (Some(0), Some(1)));
    broker.advance(ms(10));
    assert_eq!((ready(&mut broker, "a"), ready(&mut broker, "b")), (Some(0), Some(0)));
    assert_eq!(ready(&mut broker, "self"), Some(0));
    assert_eq!(broker.stats().dead_letters_lost, 2);
}

#[test]
fn unused_queue_is_deleted_after_its_expired_messages_are_dead_lettered() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("dead", true));
    let options = QueueOptions { message_ttl_ms: Some(1000), unused_ms: Some(1001), ..to("dead") };
    create_queue(&mut broker, "q", options);
    for _ in 0..1000 {
        send(&mut broker, "q", "x", AtLeastOnce);
    }
    broker.advance(ms(2000));
    (0..100).for_each(|_| broker.advance(ms(10)));
    assert_eq!((ready(&mut broker, "q"), ready(&mut broker, "dead")), (None, Some(1000)));
}

#[test]
fn reject_publish_dlx_dead_letters_rejected_messages() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("dead", true));
    let options =
        QueueOptions { max_messages: Some(1), overflow: Overflow::RejectPublishDlx, ..to("dead") };
    create_queue(&mut broker, "q", options);
    let taken = ["1", "2", "3"].map(|body| offer(&mut broker, "q", body, AtLeastOnce));
    assert_eq!(taken, [true, false, false]);
    let mut broker = broker.restarted();
    assert_eq!(drain(&mut broker, "q"), ["1"]);
    let got = take(&mut broker, 1, "dead").unwrap();
    assert_eq!(
        (payload(&got).as_str(), deaths(&got)),
        ("2", vec![("q", DeadLetterReason::MaxLength, 1)])
    );
    assert_eq!(drain(&mut broker, "dead"), ["3"]);
}

#[test]
fn dead_letters_obey_limits_of_destination_queue() {
    let mut broker = TestBroker::new();
    let full = QueueOptions {
        max_messages: Some(1),
        overflow: Overflow::RejectPublish,
        ..QueueOptions::default()
    };
    create_queue(&mut broker, "full", full);
    create_queue(&mut broker, "q", to("full"));
    for body in ["1", "2"] {
        send(&mut broker, "q", body, AtLeastOnce);
        reject(&mut broker, "q");
    }
    assert_eq!(drain(&mut broker, "full"), ["1"]);
    assert_eq!(ready(&mut broker, "q"), Some(0));
}

#[test]
fn dead_letters_match_header_bindings() {
    let mut broker = TestBroker::new();
    broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("dlx"))));
    declare(&mut broker, 1, queue("dead", true));
    let all = Filter::everything(WildcardScope::All);
    let conditional = Binding {
        headers: Some(HeaderMatch {
            mode: HeaderMatchMode::All,
            headers: vec![(Bytes::from_static(b"k"), Some(Bytes::from_static(b"v")))],
        }),
        ..binding(Exchange::named("exchange/dlx"), "dead", all)
    };
    broker.request(conn(1), QueueRequest::Bind(conditional));
    create_queue(
        &mut broker,
        "q",
        QueueOptions { dead_letter: Some(within("dlx")), ..QueueOptions::default() },
    );
    for (body, value) in [("other", &b"w"[..]), ("wanted", b"v")] {
        let mut publish = message("unused", body, AtLeastOnce);
        publish.to = Address::Queue(Bytes::from_static(b"q"));
        let value = Some(Bytes::from_static(value));
        publish.record.headers.push(Header { name: Bytes::from_static(b"k"), value });
        broker.request(conn(9), Request::Publish(publish));
        reject(&mut broker, "q");
    }
    assert_eq!(drain(&mut broker, "dead"), ["wanted"]);
}

#[test]
fn dead_letters_of_long_queue_arrive_in_order() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("dead", true));
    create_queue(&mut broker, "q", QueueOptions { message_ttl_ms: Some(1000), ..to("dead") });
    for n in 0..3000 {
        send(&mut broker, "q", &n.to_string(), AtLeastOnce);
    }
    broker.advance(ms(1000));
    for _ in 0..20 {
        broker.advance(ms(10));
    }
    let expected: Vec<String> = (0..3000).map(|n| n.to_string()).collect();
    assert_eq!(drain(&mut broker, "dead"), expected);
    assert_eq!(pull(&mut broker, 1, "q"), None);
    assert_eq!(broker.stats().dead_lettered, 3000);
}

#[test]
fn transient_dead_letter_does_not_overtake_a_persistent_one() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("dead", true));
    create_queue(&mut broker, "q", QueueOptions { message_ttl_ms: Some(1000), ..to("dead") });
    // The last persistent message is followed by more transient ones than can be in flight.
    for n in 0..3000 {
        let guarantee = if n < 1500 && n % 2 == 0 { AtLeastOnce } else { AtMostOnce };
        send(&mut broker, "q", &n.to_string(), guarantee);
    }
    broker.advance(ms(1000));
    for _ in 0..20 {
        broker.advance(ms(10));
    }
    assert_eq!(broker.stats().dead_lettered, 3000);
    let expected: Vec<String> = (0..3000).map(|n| n.to_string()).collect();
    assert_eq!(drain(&mut broker, "dead"), expected);
    assert_eq!(pull(&mut broker.restarted(), 1, "q"), None);
}

#[test]
fn dead_letter_is_published_when_auto_delete_queue_is_deleted_first() {
    for (number, durable) in [(2, false), (3, false), (2, true), (3, true)] {
        let mut broker = TestBroker::new();
        declare(&mut broker, 1, queue("dead", true));
        let own = QueueDeclaration { durable, auto_delete: true, ..with("own", to("dead")) };
        declare(&mut broker, number, own);
        consume(&mut broker, number, "own", 1);
        send(&mut broker, "own", "x", AtLeastOnce);
        let tags = broker.take_deliveries(conn(number)).iter().filter_map(|d| d.tag).collect();
        let reject = Settle { tags, outcome: Settlement::Reject };
        // The worker that publishes the dead letter runs only after the connection has closed.
        broker.start(conn(number), SessionRequest::Settle(reject));
        broker.disconnect(conn(number));
        broker.advance(ms(100));
        assert_eq!(ready(&mut broker, "own"), None);
        assert_eq!(drain(&mut broker, "dead"), ["x"], "{number} {durable}");
    }
}

/// Returns the number of references that the queue with this log has in storage.
fn references(engine: &FaultyEngine, queue: LogId) -> usize {
    engine.refs(queue, 0, 100).len()
}

#[test]
fn deletion_keeps_dead_letters_and_frees_other_messages_when_disk_is_full() {
    for restarts in [false, true] {
        let engine = Arc::new(FaultyEngine::new());
        let mut broker = TestBroker::on(engine.clone());
        declare(&mut broker, 1, queue("dead", true));
        create_queue(&mut broker, "q", to("dead"));
        for body in ["1", "unacknowledged", "2", "ready"] {
            send(&mut broker, "q", body, AtLeastOnce);
        }
        let [first, _, second] = [(); 3].map(|()| take(&mut broker, 1, "q").unwrap());
        let log = LogId(first.tag.unwrap().source);
        engine.set_full(true);
        settle(&mut broker, 1, &[second], Settlement::Reject);
        settle(&mut broker, 1, &[first], Settlement::Reject);
        let delete = Delete::Queue { name: Bytes::from("q"), if_unused: false, if_empty: false };
        let reply = broker.request(conn(1), QueueRequest::Delete(delete));
        assert!(matches!(reply, Some(Reply::Deleted(1))), "{reply:?}");
        (0..30).for_each(|_| broker.advance(ms(100)));
        assert_eq!(references(&engine, log), 2);
        engine.set_full(false);
        if restarts {
            broker = broker.restarted();
        }
        (0..30).for_each(|_| broker.advance(ms(100)));
        assert_eq!(drain(&mut broker, "dead"), ["2", "1"]);
        assert_eq!((ready(&mut broker, "q"), engine.bounds(log).is_some()), (None, false));
    }
}

#[test]
fn deletion_releases_dead_letters_that_keep_the_disk_full() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, 1, queue("dead", true));
    create_queue(&mut broker, "q", to("dead"));
    send(&mut broker, "q", "1", AtLeastOnce);
    let taken = take(&mut broker, 1, "q").unwrap();
    let log = LogId(taken.tag.unwrap().source);
    engine.set_full(true);
    settle(&mut broker, 1, &[taken], Settlement::Reject);
    let delete = Delete::Queue { name: Bytes::from("q"), if_unused: false, if_empty: false };
    broker.request(conn(1), QueueRequest::Delete(delete));
    (0..400).for_each(|_| broker.advance(ms(100)));
    assert!(engine.bounds(log).is_none());
    assert_eq!(broker.stats().dead_letters_lost, 1);
}

#[test]
fn rejected_message_does_not_enter_its_full_queue_after_restart() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, 1, queue("dead", true));
    let options =
        QueueOptions { max_messages: Some(1), overflow: Overflow::RejectPublishDlx, ..to("dead") };
    create_queue(&mut broker, "q", options);
    send(&mut broker, "q", "unacknowledged", AtLeastOnce);
    take(&mut broker, 1, "q").unwrap();
    send(&mut broker, "q", "ready", AtLeastOnce);
    // The disk becomes full after the message is stored, and before its dead letter is.
    let mut publish = message("unused", "rejected", AtLeastOnce);
    publish.to = Address::Queue(Bytes::from_static(b"q"));
    broker.start(conn(9), Request::Publish(publish));
    engine.set_full(true);
    broker.run_until_idle();
    broker.advance(ms(50));
    assert_eq!(ready(&mut broker, "dead"), Some(0));
    engine.set_full(false);
    let mut broker = broker.restarted();
    broker.advance(ms(50));
    assert_eq!(drain(&mut broker, "q"), ["unacknowledged", "ready"]);
    let got = take(&mut broker, 1, "dead").unwrap();
    assert_eq!(payload(&got), "rejected");
    assert_eq!(deaths(&got), [("q", DeadLetterReason::MaxLength, 1)]);
}
