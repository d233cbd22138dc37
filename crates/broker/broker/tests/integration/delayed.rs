//! Delayed publishes.

use std::sync::Arc;
use std::time::Duration;

use broker::Quota;
use broker_api::{
    Declare, Expiry, Overflow, Publish, PurgeSelector, PurgeStream, QueueOptions, QueueRequest,
    Reply, Request, RequestError, Retention, WriteRequest,
};
use model::budget::MemoryBudget;
use model::record::{Address, DeliveryGuarantee, Exchange};
use model::subject::Subject;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{binding, create_queue, drain, exchange, queue};
use crate::harness::{TestBroker, TestConfig, conn, memory, message, payload, subscription};
use crate::publish::name;
use crate::retention::{declare, visible};

const SECOND: Duration = Duration::from_secs(1);

fn publish_delayed(broker: &mut TestBroker, body: &str, delay_ms: u64) -> Option<Reply> {
    let publish = message("a", body, DeliveryGuarantee::AtLeastOnce).with_delay(delay_ms);
    broker.request(conn(1), Request::Publish(publish))
}

#[test]
fn lifetime_of_a_delayed_message_does_not_depend_on_steps_of_the_wall_clock() {
    for (before, during) in [(3_600_000, 0), (0, 3_600_000), (-3_600_000, 0), (0, -3_600_000)] {
        let mut broker = TestBroker::new();
        broker.subscribe(conn(2), 1, "a", false);
        broker.now.unix_ms += before;
        let mut publish = message("a", "x", DeliveryGuarantee::AtLeastOnce).with_delay(1_000);
        publish.record.properties_mut().expires_at_ms = Some(broker.now.unix_ms + 3_000);
        broker.request(conn(1), Request::Publish(publish));
        broker.now.unix_ms += during;
        broker.advance(SECOND);
        let [delivery] = &broker.take_deliveries(conn(2))[..] else { panic!("{before} {during}") };
        let expiry = delivery.message.record.properties.as_ref().unwrap().expires_at_ms;
        assert_eq!(expiry, Some(broker.now.unix_ms + 2_000), "{before} {during}");
    }
}

fn received(broker: &mut TestBroker) -> Vec<String> {
    broker.take_deliveries(conn(2)).iter().map(payload).collect()
}

#[test]
fn delayed_message_is_delivered_once_when_due() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(2), 1, "a", false);
    for (body, delay_ms) in [("second", 5_000), ("first", 2_000)] {
        assert!(matches!(publish_delayed(&mut broker, body, delay_ms), Some(Reply::Published(_))));
    }
    broker.advance(Duration::from_millis(1_999));
    assert!(received(&mut broker).is_empty());
    broker.advance(Duration::from_millis(1));
    assert_eq!(received(&mut broker), ["first"]);
    broker.advance(Duration::from_secs(60));
    assert_eq!(received(&mut broker), ["second"]);
    assert_eq!(broker.stats().delayed_messages, 0);
}

#[test]
fn delayed_message_survives_disconnect_and_restart() {
    let mut broker = TestBroker::new();
    publish_delayed(&mut broker, "late", 10_000);
    broker.disconnect(conn(1));
    let mut broker = broker.restarted();
    broker.subscribe(conn(2), 1, "a", false);
    broker.advance(Duration::from_millis(9_000));
    assert!(received(&mut broker).is_empty(), "a restart does not shorten the delay");
    broker.advance(Duration::from_millis(1_000));
    assert_eq!(received(&mut broker), ["late"]);
    let mut broker = broker.restarted();
    broker.subscribe(conn(2), 1, "a", false);
    broker.advance(Duration::from_secs(60));
    assert!(received(&mut broker).is_empty());
}

#[test]
fn delayed_message_due_on_full_disk_is_delivered_after_restart() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    publish_delayed(&mut broker, "late", 10_000);
    engine.set_full(true);
    broker.advance(Duration::from_secs(10));
    engine.set_full(false);
    let mut broker = broker.restarted();
    broker.subscribe(conn(2), 1, "a", false);
    broker.advance(Duration::from_millis(1));
    assert_eq!(received(&mut broker), ["late"]);
    assert_eq!(broker.stats().delayed_messages, 0);
}

#[test]
fn delayed_messages_are_limited_by_their_setting() {
    let config = TestConfig { max_delayed_bytes: Some(1_500), ..TestConfig::default() };
    let mut broker = TestBroker::with(Arc::new(memory()), config);
    let body = "x".repeat(1_000);
    publish_delayed(&mut broker, &body, 1_000);
    let reply = publish_delayed(&mut broker, &body, 1_000);
    assert!(matches!(reply, Some(Reply::Error(RequestError::Limit(_)))), "{reply:?}");
    assert_eq!(broker.stats().delayed_messages_rejected, 1);
    broker.advance(SECOND);
    assert!(matches!(publish_delayed(&mut broker, &body, 1_000), Some(Reply::Published(_))));
}

#[test]
fn random_delays_end_in_order_across_sorts_restarts_and_failed_writes() {
    // With this budget, a sorted run has about 200 messages.
    let config =
        || TestConfig { budget: Arc::new(MemoryBudget::new(16 << 20)), ..TestConfig::default() };
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::with(engine.clone(), config());
    broker.subscribe(conn(2), 1, "a", false);
    let mut waiting = Vec::new();
    let mut random = 1_u64;
    for second in 0..60 {
        for number in 0..if second < 30 { 100 } else { 0 } {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            // No message is due in the seconds in which writes fail.
            let due = (second + 1 + (random >> 33) % 28).next_multiple_of(2);
            let padding = " ".repeat(if number == 50 { 50_000 } else { 700 });
            publish_delayed(
                &mut broker,
                &format!("{second}.{number}{padding}"),
                (due - second) * 1_000,
            );
            waiting.push((due, format!("{second}.{number}")));
        }
        if second % 7 == 5 {
            broker = TestBroker::open(engine.clone(), broker.now, config());
            broker.subscribe(conn(2), 1, "a", false);
        }
        engine.set_busy(second % 4 == 2);
        broker.advance(SECOND / 2);
        engine.set_busy(false);
        broker.advance(SECOND / 2);
        let due = waiting.extract_if(.., |(due, _)| *due == second + 1).map(|(_, body)| body);
        let bodies: Vec<_> =
            received(&mut broker).iter().map(|body| body.trim().to_owned()).collect();
        assert_eq!(bodies, due.collect::<Vec<_>>(), "second {second}");
        assert_eq!(broker.stats().delayed_messages, waiting.len() as u64);
    }
    assert!(waiting.is_empty());
    let appended = broker.engine.bounds(broker::RESERVED_LOGS[0]).unwrap().end;
    assert!((5_000..6_000).contains(&appended), "most messages are sorted once: {appended}");
}

#[test]
fn due_messages_wait_in_order_while_disk_is_full() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    broker.subscribe(conn(2), 1, "a", false);
    publish_delayed(&mut broker, "second", 2_000);
    publish_delayed(&mut broker, "first", 500);
    engine.set_full(true);
    (0..6).for_each(|_| broker.advance(SECOND / 2));
    assert!(received(&mut broker).is_empty());
    engine.set_full(false);
    (0..4).for_each(|_| broker.advance(SECOND));
    assert_eq!(received(&mut broker), ["first", "second"]);
}

#[test]
fn message_and_will_wait_for_full_stream_without_blocking_others() {
    let mut broker = TestBroker::new();
    let retention = Retention { max_records: Some(1), discard_new: true, ..Retention::default() };
    declare(&mut broker, "jobs", "jobs", retention);
    let job = |body| message("jobs", body, DeliveryGuarantee::AtLeastOnce);
    broker.request(conn(1), Request::Publish(job("old")));
    broker.request(conn(1), Request::Publish(job("delayed").with_delay(500)));
    broker.attach_with_will(conn(3), "c", Expiry::After(0), 0, job("will"));
    broker.disconnect(conn(3));
    broker.subscribe(conn(2), 1, "a", false);
    publish_delayed(&mut broker, "other", 1_000);
    broker.advance(2 * SECOND);
    assert_eq!(received(&mut broker), ["other"]);
    assert_eq!(broker.stats().delayed_messages_retried, 3);
    let mut broker = broker.restarted();
    for expected in ["delayed", "will"] {
        let purge = PurgeStream {
            stream: name("jobs"),
            partition: 0,
            selector: PurgeSelector::Below(None),
        };
        broker.request(conn(1), WriteRequest::Purge(purge));
        broker.advance(2 * SECOND);
        assert_eq!(visible(&mut broker, "jobs"), [expected]);
    }
}

#[test]
fn due_messages_wait_for_full_queue_and_are_counted_without_one() {
    let mut broker = TestBroker::new();
    let source = Exchange::named("exchange/later");
    broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("later"))));
    let options = QueueOptions {
        max_messages: Some(2),
        overflow: Overflow::RejectPublish,
        ..QueueOptions::default()
    };
    create_queue(&mut broker, "q", options);
    let bound = || binding(source.clone(), "q", subscription(1, "a", false).filter);
    broker.request(conn(1), QueueRequest::Bind(bound()));
    for body in ["1", "2", "3", "4", "5"] {
        let to = Address::Subject(source.clone(), Subject::from_canonical("a".into()).unwrap());
        let publish = message("a", body, DeliveryGuarantee::AtLeastOnce);
        broker.request(conn(1), Request::Publish(Publish { to, ..publish.with_delay(1) }));
    }
    for expected in [["1", "2"], ["3", "4"]] {
        (0..2).for_each(|_| broker.advance(2 * SECOND));
        assert_eq!(drain(&mut broker, "q"), expected);
    }
    broker.request(conn(1), QueueRequest::Unbind(bound()));
    broker.advance(2 * SECOND);
    assert_eq!((broker.stats().delayed_messages, broker.stats().delayed_messages_dropped), (0, 1));
}

#[test]
fn burst_of_due_messages_is_not_delayed_by_one_small_queue() {
    let mut broker = TestBroker::new();
    let overflow = Overflow::RejectPublish;
    let options = QueueOptions { max_messages: Some(2), overflow, ..QueueOptions::default() };
    for (name, options) in [("small", options), ("large", QueueOptions::default())] {
        create_queue(&mut broker, name, options);
        let bound = binding(Exchange::SHARED, name, subscription(1, "a", false).filter);
        broker.request(conn(1), QueueRequest::Bind(bound));
    }
    for body in ["1", "2", "3", "4"] {
        let publish = message("a", body, DeliveryGuarantee::AtLeastOnce);
        broker.request(conn(1), Request::Publish(publish.with_delay(1)));
    }
    broker.advance(SECOND / 10);
    assert_eq!(drain(&mut broker, "large"), ["1", "2", "3", "4"]);
    assert_eq!(drain(&mut broker, "small"), ["1", "2"]);
    assert_eq!(broker.stats().delayed_messages_dropped, 2);
}

#[test]
fn due_message_for_many_queues_stays_within_the_memory_for_transient_messages() {
    let budget = Arc::new(MemoryBudget::new(2_000_000));
    let mut broker =
        TestBroker::with(Arc::new(memory()), TestConfig { budget, ..TestConfig::default() });
    let names = ["q0", "q1", "q2", "q3", "q4", "q5", "q6", "q7"];
    for name in names {
        broker.request(conn(1), QueueRequest::Declare(Declare::Queue(queue(name, false))));
        let bound = binding(Exchange::SHARED, name, subscription(1, "a", false).filter);
        broker.request(conn(1), QueueRequest::Bind(bound));
    }
    let publish = message("a", &"x".repeat(200_000), DeliveryGuarantee::AtLeastOnce);
    broker.request(conn(1), Request::Publish(publish.with_delay(1)));
    broker.advance(SECOND);
    let copies: usize = names.into_iter().map(|name| drain(&mut broker, name).len()).sum();
    assert!((1..5).contains(&copies), "{copies} queues have the message");
}

#[test]
fn messages_that_fill_quota_of_tenant_are_still_published() {
    let mut broker = TestBroker::new();
    broker.tenants.create("acme").unwrap();
    assert!(broker.on_connect(conn(1), 1884, false) && broker.on_connect(conn(2), 1884, false));
    let quota = Quota { stored_bytes: Some(1_000), ..Quota::default() };
    broker
        .inner
        .change_policy(
            broker::Change::PutQuota(security::Grantee::Tenant("acme".to_owned()), quota),
            "root",
            1,
        )
        .unwrap();
    broker.subscribe(conn(2), 1, "a", false);
    publish_delayed(&mut broker, &"x".repeat(1_000), 3_000);
    broker.advance(2 * SECOND);
    assert!(matches!(publish_delayed(&mut broker, "more", 1), Some(Reply::Error(_))));
    broker.advance(SECOND);
    assert_eq!(received(&mut broker).len(), 1);
}
