//! Limits of queues: how often, how many, how large, who first, who alone.

use std::sync::Arc;

use bytes::Bytes;
use model::budget::MemoryBudget;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, DeliveryGuarantee, Exchange};
use protocol::{
    Consume, Overflow, QueueDeclaration, QueueOptions, Reply, Request, RequestError, Settlement,
};

use crate::queueing::{
    binding, consume, create_queue, declare, drain, offer, pull, queue, ready, send, settle, take,
    with,
};
use crate::world::{TestBroker, TestConfig, conn, memory, message, payload};
use std::time::Duration;

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

/// Longer than it takes until settlements and deliveries are written.
const WRITE_DELAY: Duration = Duration::from_millis(50);

fn limited(limit: u32) -> QueueOptions {
    QueueOptions {
        delivery_limit: Some(limit),
        report_delivery_count: true,
        ..QueueOptions::default()
    }
}

#[test]
fn a_message_that_comes_back_too_often_is_dropped() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", limited(2));
    send(&mut broker, "q", "x", AtLeastOnce);
    send(&mut broker, "q", "y", AtLeastOnce);
    for (before, redelivered) in [(0, false), (1, true), (2, true)] {
        let got = take(&mut broker, 1, "q").unwrap();
        assert_eq!((payload(&got).as_str(), got.deliveries), ("x", Some(before)));
        assert_eq!(got.redelivered, redelivered);
        settle(&mut broker, 1, &[got], Settlement::Requeue);
    }
    assert_eq!(pull(&mut broker, 1, "q"), Some(("y".to_owned(), false, 0)));
    assert_eq!(broker.stats().queue_delivery_limited, 1);
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(ready(&mut broker, "q"), Some(0), "it is gone for good");
}

#[test]
fn deliveries_are_counted_across_restarts_and_what_nobody_saw_does_not_count() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", limited(2));
    send(&mut broker, "q", "x", AtLeastOnce);
    let got = take(&mut broker, 1, "q").unwrap();
    settle(&mut broker, 1, &[got], Settlement::RequeueUndelivered);
    let got = take(&mut broker, 1, "q").unwrap();
    assert_eq!((got.deliveries, got.redelivered), (Some(0), false));
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    let got = take(&mut broker, 1, "q").unwrap();
    assert_eq!((got.deliveries, got.redelivered), (Some(1), true));
    // One that the crash kept from being written counts as before.
    let mut broker = broker.restarted();
    let got = take(&mut broker, 1, "q").unwrap();
    assert_eq!((got.deliveries, got.redelivered), (Some(1), true));
    broker.advance(WRITE_DELAY);
    broker.disconnect(conn(1));
    let got = take(&mut broker, 2, "q").unwrap();
    assert_eq!(got.deliveries, Some(2));
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(take(&mut broker, 1, "q").map(|got| payload(&got)), None, "it was the third time");
}

#[test]
fn queues_that_do_not_tell_keep_deliveries_to_themselves() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    send(&mut broker, "q", "x", AtLeastOnce);
    assert_eq!(take(&mut broker, 1, "q").unwrap().deliveries, None);
}

#[test]
fn a_full_queue_drops_what_is_next() {
    let mut broker = TestBroker::new();
    create_queue(
        &mut broker,
        "n",
        QueueOptions { max_messages: Some(2), ..QueueOptions::default() },
    );
    create_queue(&mut broker, "b", QueueOptions { max_bytes: Some(5), ..QueueOptions::default() });
    create_queue(
        &mut broker,
        "0",
        QueueOptions { max_messages: Some(0), ..QueueOptions::default() },
    );
    for body in ["aa", "bb", "cc"] {
        for queue in ["n", "b", "0"] {
            assert!(offer(&mut broker, queue, body, AtLeastOnce));
        }
    }
    assert_eq!(ready(&mut broker, "n"), Some(2));
    let mut broker = broker.restarted();
    broker.advance(WRITE_DELAY);
    assert_eq!(ready(&mut broker, "n"), Some(2), "whatever of it was written before");
    assert_eq!(drain(&mut broker, "n"), ["bb", "cc"]);
    assert_eq!(drain(&mut broker, "b"), ["bb", "cc"]);
    assert_eq!(drain(&mut broker, "0"), [""; 0]);
    assert!(offer(&mut broker, "b", "longer", AtLeastOnce));
    assert_eq!(drain(&mut broker, "b"), [""; 0], "alone it is too long");
    assert!(broker.stats().queue_length_dropped >= 1);
}

#[test]
fn what_comes_back_to_a_full_queue_is_the_first_to_go() {
    let mut broker = TestBroker::new();
    create_queue(
        &mut broker,
        "q",
        QueueOptions { max_messages: Some(2), ..QueueOptions::default() },
    );
    for body in ["1", "2"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    let first = take(&mut broker, 1, "q").unwrap();
    send(&mut broker, "q", "3", AtLeastOnce);
    settle(&mut broker, 1, &[first], Settlement::Requeue);
    assert_eq!(drain(&mut broker, "q"), ["2", "3"]);
}

#[test]
fn a_full_queue_refuses_what_is_new_and_others_get_it() {
    for durable in [true, false] {
        let mut broker = TestBroker::new();
        let options = QueueOptions {
            max_messages: Some(2),
            overflow: Overflow::RejectPublish,
            ..QueueOptions::default()
        };
        declare(&mut broker, 1, QueueDeclaration { durable, ..with("q", options) });
        let guarantee = if durable { AtLeastOnce } else { AtMostOnce };
        let taken = ["1", "2", "3", "4"].map(|body| offer(&mut broker, "q", body, guarantee));
        assert_eq!(taken, [true, true, false, false]);
        assert_eq!(ready(&mut broker, "q"), Some(2));
        assert_eq!(pull(&mut broker, 1, "q").unwrap().0, "1");
        assert!(offer(&mut broker, "q", "5", guarantee));
        assert_eq!(drain(&mut broker, "q"), ["2", "5"]);
    }
}

#[test]
fn publishes_in_flight_do_not_overshoot_a_queue_that_refuses() {
    let mut broker = TestBroker::new();
    let options = QueueOptions {
        max_messages: Some(2),
        overflow: Overflow::RejectPublish,
        ..QueueOptions::default()
    };
    create_queue(&mut broker, "q", options);
    let publish = |body: &str| {
        let mut publish = message("unused", body, AtLeastOnce);
        publish.to = Address::Queue(Bytes::from_static(b"q"));
        Request::Publish(publish)
    };
    let tokens = ["1", "2", "3", "4"].map(|body| broker.start(conn(9), publish(body)));
    broker.run_until_idle();
    let taken = tokens.map(|token| match broker.sink.replies.remove(&token) {
        Some(Reply::Published(_)) => true,
        Some(Reply::Error(RequestError::Limit(_))) => false,
        other => panic!("{other:?}"),
    });
    assert_eq!(taken, [true, true, false, false]);
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(drain(&mut broker, "q"), ["1", "2"]);
}

#[test]
fn higher_priorities_come_first_in_their_order_and_keep_it_over_a_restart() {
    let mut broker = TestBroker::new();
    create_queue(
        &mut broker,
        "q",
        QueueOptions { max_priority: Some(5), ..QueueOptions::default() },
    );
    for (body, priority) in [
        ("none", None),
        ("0", Some(0)),
        ("1", Some(1)),
        ("5", Some(5)),
        ("9", Some(9)),
        ("3", Some(3)),
    ] {
        let mut publish = message("unused", body, AtLeastOnce);
        publish.to = Address::Queue(Bytes::from_static(b"q"));
        publish.record.properties_mut().priority = priority;
        broker.request(conn(9), Request::Publish(publish));
    }
    let first = take(&mut broker, 1, "q").unwrap();
    assert_eq!(payload(&first), "5");
    settle(&mut broker, 1, &[first], Settlement::Requeue);
    assert_eq!(pull(&mut broker, 1, "q").unwrap(), ("5".to_owned(), true, 5));
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(drain(&mut broker, "q"), ["9", "3", "1", "none", "0"]);
}

#[test]
fn one_consumer_is_active_and_the_next_one_follows_when_it_goes() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", QueueOptions { single_active: true, ..QueueOptions::default() });
    consume(&mut broker, 2, "q", 2);
    consume(&mut broker, 3, "q", 9);
    for body in ["1", "2", "3"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    let got = broker.take_deliveries(conn(2));
    assert_eq!(got.iter().map(payload).collect::<Vec<_>>(), ["1", "2"]);
    assert!(broker.take(conn(3)).is_empty(), "it waits even while the active one is full");
    // What the active one gives back in the same turn comes before what was never handed out.
    broker.start(conn(2), Request::Cancel(1));
    settle(&mut broker, 2, &got, Settlement::Requeue);
    assert_eq!(broker.take(conn(3)), ["1", "2", "3"]);
    broker.disconnect(conn(3));
    consume(&mut broker, 4, "q", 9);
    assert_eq!(broker.take(conn(4)), ["1", "2", "3"]);
}

#[test]
fn an_exclusive_consumer_and_a_single_active_one_do_not_go_together() {
    let mut broker = TestBroker::new();
    create_queue(
        &mut broker,
        "q",
        QueueOptions { single_active: true, no_pull: true, ..QueueOptions::default() },
    );
    let exclusive = Consume {
        number: 1,
        queue: Bytes::from_static(b"q"),
        no_ack: false,
        exclusive: true,
        priority: 0,
        prefetch_ids: Vec::new(),
    };
    let reply = broker.request(conn(2), Request::Consume(exclusive));
    assert!(matches!(reply, Some(Reply::Error(RequestError::InUse))), "{reply:?}");
    let pull = protocol::Pull { queue: Bytes::from_static(b"q"), no_ack: true };
    let reply = broker.request(conn(2), Request::Pull(pull));
    assert!(matches!(reply, Some(Reply::Error(RequestError::InUse))), "{reply:?}");
}

#[test]
fn a_backlog_that_is_only_in_the_log_is_read_batch_by_batch() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    let body = "x".repeat(10_000);
    for n in 0..500 {
        send(&mut broker, "q", &format!("{n} {body}"), AtLeastOnce);
    }
    let mut broker = broker.restarted();
    let expected: Vec<String> = (0..500).map(|n| format!("{n} {body}")).collect();
    assert_eq!(drain(&mut broker, "q"), expected);
}

#[test]
fn acknowledgements_for_a_removed_queue_do_not_stop_those_of_others() {
    let mut broker = TestBroker::new();
    for name in ["gone", "stays"] {
        declare(&mut broker, 1, queue(name, true));
        send(&mut broker, name, "x", AtLeastOnce);
    }
    let gone = take(&mut broker, 2, "gone").unwrap();
    let stays = take(&mut broker, 2, "stays").unwrap();
    let destroy = protocol::Delete::Queue {
        name: Bytes::from_static(b"gone"),
        if_unused: false,
        if_empty: false,
    };
    broker.request(conn(1), Request::Delete(destroy));
    settle(&mut broker, 2, &[gone, stays], Settlement::Ack);
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(ready(&mut broker, "stays"), Some(0));
}

fn with_small_budget() -> TestBroker {
    let budget = Arc::new(MemoryBudget::new(2_000_000));
    TestBroker::with(Arc::new(memory()), TestConfig { budget, ..TestConfig::default() })
}

#[test]
fn who_publishes_to_others_is_not_refused_for_a_queue_that_nobody_reads() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("stuck", false));
    let all = Filter::everything(WildcardScope::All);
    broker.request(conn(1), Request::Bind(binding(Exchange::SHARED, "stuck", all)));
    broker.subscribe(conn(2), 1, "a", false);
    let body = "x".repeat(10_000);
    for _ in 0..100 {
        let reply = broker.publish(conn(3), "a", &body, AtLeastOnce);
        assert!(matches!(reply, Reply::Published(_)), "{reply:?}");
    }
    assert_eq!(broker.take(conn(2)).len(), 100);
    assert!(ready(&mut broker, "stuck").is_some_and(|ready| ready < 60));
}

#[test]
fn a_queue_that_nobody_reads_leaves_room_for_the_others() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("stuck", false));
    declare(&mut broker, 1, queue("replies", false));
    let body = "x".repeat(10_000);
    let taken = (0..200).filter(|_| offer(&mut broker, "stuck", &body, AtMostOnce)).count();
    assert!((40..=50).contains(&taken), "{taken}: half of what queues may take");
    assert!(offer(&mut broker, "replies", &body, AtMostOnce));
    drain(&mut broker, "stuck");
    assert!(offer(&mut broker, "stuck", &body, AtMostOnce), "it is read again");
}
