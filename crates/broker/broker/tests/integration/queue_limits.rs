//! Queue options: delivery limits, length limits, priorities, single active consumer and memory.

use std::sync::Arc;

use broker_api::{
    Consume, DeadLetter, Overflow, Publish, QueueDeclaration, QueueOptions, QueueRequest, Reply,
    Request, RequestError, Settlement,
};
use bytes::Bytes;
use model::budget::MemoryBudget;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, DeliveryGuarantee, Exchange};

use crate::harness::queues::{
    binding, consume, create_queue, declare, drain, offer, pull, queue, ready, send, settle, take,
    with,
};
use crate::harness::{TestBroker, TestConfig, conn, memory, message, payload};
use std::time::Duration;

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

/// Longer than the delay after which settlements and delivery counts are written.
const WRITE_DELAY: Duration = Duration::from_millis(50);

fn limited(limit: u32) -> QueueOptions {
    QueueOptions {
        delivery_limit: Some(limit),
        report_delivery_count: true,
        ..QueueOptions::default()
    }
}

#[test]
fn delivery_limit_drops_message_requeued_too_often() {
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
    assert_eq!(broker.stats().queue_discarded, 1);
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(ready(&mut broker, "q"), Some(0), "the drop survives a restart");
}

#[test]
fn rejected_message_without_a_dead_letter_destination_is_counted() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", QueueOptions::default());
    send(&mut broker, "q", "x", AtLeastOnce);
    let got = take(&mut broker, 1, "q").unwrap();
    settle(&mut broker, 1, &[got], Settlement::Reject);
    assert_eq!(broker.stats().queue_discarded, 1);
}

#[test]
fn delivery_count_survives_restart_and_excludes_undelivered_requeues() {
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
    // The crash loses this delivery's write, so the count does not change.
    let mut broker = broker.restarted();
    let got = take(&mut broker, 1, "q").unwrap();
    assert_eq!((got.deliveries, got.redelivered), (Some(1), true));
    broker.advance(WRITE_DELAY);
    broker.disconnect(conn(1));
    let got = take(&mut broker, 2, "q").unwrap();
    assert_eq!(got.deliveries, Some(2));
    broker.advance(WRITE_DELAY);
    let mut broker = broker.restarted();
    assert_eq!(
        take(&mut broker, 1, "q").map(|got| payload(&got)),
        None,
        "the third delivery was the last"
    );
}

#[test]
fn delivery_count_is_omitted_unless_enabled() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    send(&mut broker, "q", "x", AtLeastOnce);
    assert_eq!(take(&mut broker, 1, "q").unwrap().deliveries, None);
}

#[test]
fn length_limit_drops_head_of_full_queue() {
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
    assert_eq!(ready(&mut broker, "n"), Some(2), "the limit holds after a restart");
    assert_eq!(drain(&mut broker, "n"), ["bb", "cc"]);
    assert_eq!(drain(&mut broker, "b"), ["bb", "cc"]);
    assert_eq!(drain(&mut broker, "0"), [""; 0]);
    assert!(offer(&mut broker, "b", "longer", AtLeastOnce));
    assert_eq!(drain(&mut broker, "b"), [""; 0], "a single message over the limit is dropped");
    assert!(broker.stats().queue_length_dropped >= 1);
}

#[test]
fn length_limit_drops_requeued_message_first() {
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
fn length_limit_with_reject_publish_rejects_new_messages() {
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
fn length_limit_is_not_exceeded_by_publishes_in_flight() {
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
    let request_ids = ["1", "2", "3", "4"].map(|body| broker.start(conn(9), publish(body)));
    broker.run_until_idle();
    let taken = request_ids.map(|request_id| match broker.sink.replies.remove(&request_id) {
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
fn priority_order_survives_requeue_and_restart() {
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
fn single_active_consumer_fails_over_in_order() {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", QueueOptions { single_active: true, ..QueueOptions::default() });
    consume(&mut broker, 2, "q", 2);
    consume(&mut broker, 3, "q", 9);
    for body in ["1", "2", "3"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    let got = broker.take_deliveries(conn(2));
    assert_eq!(got.iter().map(payload).collect::<Vec<_>>(), ["1", "2"]);
    assert!(
        broker.take(conn(3)).is_empty(),
        "the standby gets nothing even if the active one is full"
    );
    // Messages that the active consumer requeues as it cancels come before undelivered ones.
    broker.start(conn(2), QueueRequest::Cancel(1));
    settle(&mut broker, 2, &got, Settlement::Requeue);
    assert_eq!(broker.take(conn(3)), ["1", "2", "3"]);
    broker.disconnect(conn(3));
    consume(&mut broker, 4, "q", 9);
    assert_eq!(broker.take(conn(4)), ["1", "2", "3"]);
}

#[test]
fn single_active_queue_rejects_exclusive_consumer_and_pull() {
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
        needs_credit: false,
        selector: None,
    };
    let reply = broker.request(conn(2), QueueRequest::Consume(exclusive));
    assert!(matches!(reply, Some(Reply::Error(RequestError::InUse))), "{reply:?}");
    let pull = broker_api::Pull { queue: Bytes::from_static(b"q"), no_ack: true };
    let reply = broker.request(conn(2), QueueRequest::Pull(pull));
    assert!(matches!(reply, Some(Reply::Error(RequestError::InUse))), "{reply:?}");
}

#[test]
fn queue_backlog_is_read_from_log_after_restart() {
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
fn ack_for_deleted_queue_does_not_fail_acks_of_other_queues() {
    let mut broker = TestBroker::new();
    for name in ["gone", "stays"] {
        declare(&mut broker, 1, queue(name, true));
        send(&mut broker, name, "x", AtLeastOnce);
    }
    let gone = take(&mut broker, 2, "gone").unwrap();
    let stays = take(&mut broker, 2, "stays").unwrap();
    let destroy = broker_api::Delete::Queue {
        name: Bytes::from_static(b"gone"),
        if_unused: false,
        if_empty: false,
    };
    broker.request(conn(1), QueueRequest::Delete(destroy));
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
fn publish_succeeds_when_one_target_queue_is_out_of_memory() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("stuck", false));
    let all = Filter::everything(WildcardScope::All);
    broker.request(conn(1), QueueRequest::Bind(binding(Exchange::SHARED, "stuck", all)));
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
fn publisher_that_asks_is_told_when_one_target_queue_is_out_of_memory() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("stuck", false));
    let all = Filter::everything(WildcardScope::All);
    broker.request(conn(1), QueueRequest::Bind(binding(Exchange::SHARED, "stuck", all)));
    broker.subscribe(conn(2), 1, "a", false);
    let large = || message("a", &"x".repeat(10_000), AtMostOnce);
    let mut confirmed = 0_u64;
    for _ in 0..100 {
        let publish = Publish { report_queue_drops: true, ..large() };
        if matches!(broker.request(conn(3), Request::Publish(publish)), Some(Reply::Published(_))) {
            confirmed += 1;
        }
    }
    assert!(confirmed < 60, "{confirmed}");
    assert_eq!(ready(&mut broker, "stuck"), Some(confirmed));
}

/// Rejects a persistent message and 100 others of 10 KB from the queue `q` at once. The first has the
/// subject `stored`, and the others `later`.
fn reject_burst(broker: &mut TestBroker, options: QueueOptions, guarantee: DeliveryGuarantee) {
    let options =
        QueueOptions { dead_letter: Some(DeadLetter::ByName), store_all: true, ..options };
    create_queue(broker, "q", options);
    declare(broker, 1, queue("stored", true));
    let all = Filter::everything(WildcardScope::All);
    broker.request(conn(1), QueueRequest::Bind(binding(Exchange::SHARED, "q", all)));
    broker.publish(conn(3), "stored", "first", AtLeastOnce);
    for _ in 0..100 {
        broker.publish(conn(3), "later", &"x".repeat(10_000), guarantee);
    }
    let taken: Vec<_> = (0..101).map(|_| take(broker, 1, "q").unwrap()).collect();
    settle(broker, 1, &taken, Settlement::Reject);
    broker.advance(WRITE_DELAY);
}

#[test]
fn transient_dead_letters_behind_a_stored_one_spill_into_a_durable_queue() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("later", true));
    reject_burst(&mut broker, QueueOptions::default(), AtMostOnce);
    assert_eq!(ready(&mut broker, "later"), Some(100));
}

#[test]
fn kept_dead_letters_behind_a_stored_one_wait_for_room_in_a_transient_queue() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("later", false));
    let options = QueueOptions { keep_dead_letters: true, ..QueueOptions::default() };
    reject_burst(&mut broker, options, AtLeastOnce);
    let mut arrived = 0;
    for _ in 0..20 {
        arrived += drain(&mut broker, "later").len();
        broker.advance(Duration::from_secs(1));
    }
    assert_eq!(arrived, 100);
}

#[test]
fn unconsumed_queue_leaves_memory_for_other_queues() {
    let mut broker = with_small_budget();
    declare(&mut broker, 1, queue("stuck", false));
    declare(&mut broker, 1, queue("replies", false));
    let body = "x".repeat(10_000);
    let mut taken = 0;
    for _ in 0..200 {
        if offer(&mut broker, "stuck", &body, AtMostOnce) {
            taken += 1;
        }
    }
    assert!((40..=50).contains(&taken), "{taken}: expected half of the memory for queues");
    assert!(offer(&mut broker, "replies", &body, AtMostOnce));
    drain(&mut broker, "stuck");
    assert!(offer(&mut broker, "stuck", &body, AtMostOnce), "draining frees the memory");
}
