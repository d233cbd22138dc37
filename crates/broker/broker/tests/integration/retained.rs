//! Retained messages: limits, expiry and delivery to new subscriptions.

use std::sync::Arc;
use std::time::Duration;

use broker::RetainedLimits;
use broker_api::{Message, Publish, Reply, Request, RequestError, SessionRequest};
use model::limits::Limits;
use model::record::DeliveryGuarantee;

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

use crate::harness::{TestBroker, TestConfig, conn, memory, message, subscription};

fn setup(limits: RetainedLimits) -> TestBroker {
    TestBroker::with(Arc::new(memory()), TestConfig { retained: limits, ..TestConfig::default() })
}

fn retained(subject: &str, body: &str, guarantee: DeliveryGuarantee) -> Request {
    let mut publish = message(subject, body, guarantee);
    publish.record.retain = true;
    Request::Publish(publish)
}

fn seen_by(broker: &mut TestBroker, number: u32) -> Vec<String> {
    broker.subscribe(conn(number), 1, "#", false);
    let got = broker.take(conn(number));
    broker.disconnect(conn(number));
    got
}

#[test]
fn retained_limit_rejects_publish_or_delivers_without_retaining() {
    let bounds =
        |max_messages, max_bytes| RetainedLimits { max_messages, max_bytes, max_age_ms: None };
    for limits in [bounds(2, 1 << 20), bounds(100, 12)] {
        let mut broker = setup(limits);
        for subject in ["a", "b"] {
            broker.request(conn(1), retained(subject, "first", AtLeastOnce));
        }
        broker.subscribe(conn(2), 1, "#", false);
        assert_eq!(broker.take(conn(2)), ["first", "first"]);
        let rejected = broker.request(conn(1), retained("c", "third", AtLeastOnce));
        assert!(matches!(rejected, Some(Reply::Error(RequestError::Limit(_)))), "{rejected:?}");
        assert!(broker.take(conn(2)).is_empty());
        broker.send_oneway(conn(1), retained("c", "third", AtMostOnce));
        assert_eq!(broker.take(conn(2)), ["third"], "a publish without a reply is delivered");
        assert_eq!(broker.stats().retained_messages_rejected, 2);
        broker.request(conn(1), retained("a", "other", AtLeastOnce));
        assert_eq!(
            seen_by(&mut broker, 3),
            ["other", "first"],
            "an existing message can be replaced"
        );
        broker.request(conn(1), retained("a", "", AtLeastOnce));
        broker.request(conn(1), retained("c", "third", AtLeastOnce));
        assert_eq!(
            seen_by(&mut broker, 4),
            ["first", "third"],
            "clearing a message frees capacity"
        );
    }
}

#[test]
fn retained_server_message_is_delivered_but_not_stored() {
    let mut broker = setup(RetainedLimits { max_messages: 1, ..RetainedLimits::default() });
    let handle = broker.inner.handle(0);
    let set_volatile = |body| {
        let Publish { to, record, .. } = message("own", body, AtMostOnce);
        handle.set_volatile_retained(conn(1), Message::new(to, record, None));
    };
    broker.subscribe(conn(2), 1, "#", false);
    set_volatile("before");
    set_volatile("now");
    assert!(broker.take(conn(2)).is_empty(), "existing subscriptions do not receive it");
    broker.request(conn(1), retained("a", "stored", AtLeastOnce));
    assert_eq!(seen_by(&mut broker, 3), ["stored", "now"], "it does not count towards the limit");
    assert_eq!(broker.stats().retained_messages, 1);
    let mut broker = broker.restarted();
    assert_eq!(seen_by(&mut broker, 4), ["stored"]);
}

#[test]
fn retained_message_can_have_maximum_size() {
    let mut broker = TestBroker::new();
    let body = "x".repeat(Limits::default().max_message_bytes);
    let reply = broker.request(conn(1), retained("a", &body, AtLeastOnce));
    assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
    assert!(seen_by(&mut broker, 2) == [body], "the payload is complete");
}

#[test]
fn retained_messages_expire_and_their_rows_are_removed() {
    let mut broker =
        setup(RetainedLimits { max_age_ms: Some(60_000), ..RetainedLimits::default() });
    for (subject, expires_in) in [("long", Some(600_000)), ("short", Some(10_000)), ("usual", None)]
    {
        let mut publish = message(subject, subject, AtLeastOnce);
        publish.record.retain = true;
        if let Some(ms) = expires_in {
            publish.record.properties_mut().expires_at_ms = Some(broker.now.unix_ms + ms);
        }
        broker.request(conn(1), Request::Publish(publish));
    }
    assert_eq!(seen_by(&mut broker, 2), ["long", "short", "usual"]);
    broker.advance(Duration::from_secs(20));
    assert_eq!(seen_by(&mut broker, 3), ["long", "usual"]);
    broker.advance(Duration::from_secs(60));
    assert_eq!(seen_by(&mut broker, 4), ["long"]);
    assert_eq!(broker.stats().retained_messages, 1);
    let mut broker = broker.restarted();
    assert_eq!(seen_by(&mut broker, 5), ["long"]);
}

#[test]
fn retained_delivery_is_paged_and_obeys_flow_control() {
    let mut broker = TestBroker::new();
    for n in 0..1_000 {
        broker.request(conn(1), retained(&format!("a/{n}"), &n.to_string(), AtMostOnce));
    }
    let conn = conn(2);
    broker.subscribe(conn, 9, "other", false);
    broker.set_paused(conn, true);
    broker.subscribe(conn, 1, "a/#", false);
    broker.subscribe(conn, 2, "#", false);
    assert!(broker.take(conn).is_empty(), "the connection is paused");
    let mut got = Vec::new();
    while got.len() < 2_000 {
        let page = broker.take_next_page(conn);
        assert!((1..=256).contains(&page.len()), "page of {} messages", page.len());
        got.extend(page.iter().map(|delivery| delivery.matched.as_slice()[0]));
    }
    assert!(got.is_sorted(), "subscriptions are served in order");
    assert_eq!(got.iter().filter(|number| **number == 1).count(), 1_000);
}

#[test]
fn retained_delivery_is_not_repeated_by_pending_resubscribes() {
    let mut broker = TestBroker::new();
    broker.request(conn(1), retained("a", "x", AtMostOnce));
    broker.subscribe(conn(2), 9, "other", false);
    broker.set_paused(conn(2), true);
    for _ in 0..100 {
        broker.subscribe(conn(2), 1, "a", false);
    }
    broker.set_paused(conn(2), false);
    assert_eq!(broker.take(conn(2)), ["x"]);
}

#[test]
fn retained_scan_with_few_matches_yields_between_pages() {
    let mut broker = TestBroker::new();
    for n in 0..5_000 {
        broker.send_oneway(conn(1), retained(&format!("devices/{n:04}/state"), "on", AtMostOnce));
    }
    broker.send_oneway(conn(1), retained("devices/4321/alarm", "fire", AtMostOnce));
    broker.start(conn(2), SessionRequest::Subscribe(subscription(1, "devices/+/alarm", false)));
    assert!(broker.take(conn(2)).is_empty(), "the scan yields before it finds the match");
    broker.run_until_idle();
    assert_eq!(broker.take(conn(2)), ["fire"]);
}

#[test]
fn retained_messages_spanning_many_pages_survive_restart() {
    let mut broker = TestBroker::new();
    for n in 0..25_001 {
        broker.request(conn(1), retained(&format!("a/{n}"), &n.to_string(), AtMostOnce));
    }
    let mut broker = broker.restarted();
    assert_eq!(broker.stats().retained_messages, 25_001);
    for n in ["0", "9999", "10000", "25000"] {
        broker.subscribe(conn(2), 1, &format!("a/{n}"), false);
        assert_eq!(broker.take(conn(2)), [n]);
    }
}
