//! Durable sessions: offline delivery, redelivery, takeover, expiry and wills.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::harness::{TestBroker, conn, message, payload, subscription};
use crate::publish::name;
use crate::retention::{declaration, declare};
use broker_api::{
    AttachSession, DeliveryTag, DetachSession, Expiry, Handover, Notice, PutSessionState, Reply,
    Request, Retention, SessionRequest, Settle, Settlement, StreamRef, StreamRequest, Subscribe,
    SubscriptionGroup,
};
use bytes::Bytes;
use model::record::{DeliveryGuarantee, Record};

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

fn ack(broker: &mut TestBroker, number: u32, tags: Vec<DeliveryTag>) {
    let reply = broker
        .request(conn(number), SessionRequest::Settle(Settle { tags, outcome: Settlement::Ack }));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
}

fn ack_all(broker: &mut TestBroker, number: u32) -> Vec<String> {
    let deliveries = broker.take_deliveries(conn(number));
    let values = deliveries.iter().map(payload).collect();
    ack(broker, number, deliveries.iter().filter_map(|d| d.tag).collect());
    values
}

/// Joins a shared subscription with a durable session whose receive window is two.
fn join(broker: &mut TestBroker, number: u32, name: &str) {
    broker.attach(conn(number), name, true, 2);
    let mut subscribe = subscription(1, "jobs", true);
    subscribe.group = Some(SubscriptionGroup::Share(Bytes::from_static(b"g")));
    broker.request(conn(number), SessionRequest::Subscribe(subscribe));
}

// covers: [MQTT-3.1.2-23] [MQTT-4.5.0-1] [MQTT-4.6.0-5] [MQTT311-3.1.2-5] [MQTT311-4.5.0-1]
// covers: [MQTT311-4.6.0-6]
#[test]
fn session_delivers_offline_messages_once_and_in_order() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a/#", true);
    broker.publish(conn(2), "a/1", "online", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 1), ["online"]);
    broker.disconnect(conn(1));
    for n in 0..25 {
        broker.publish(conn(2), "a/1", &n.to_string(), AtLeastOnce);
    }
    broker.publish(conn(2), "a/1", "not promised", AtMostOnce);
    broker.publish(conn(2), "b", "not for it", AtLeastOnce);
    let attached = broker.attach(conn(3), "s", false, 10);
    assert!(attached.present);
    assert_eq!(attached.subscriptions[0].options_blob, "memo");
    let mut values = Vec::new();
    loop {
        let more = ack_all(&mut broker, 3);
        if more.is_empty() {
            break;
        }
        assert!(more.len() <= 10, "the receive window is not exceeded");
        values.extend(more);
    }
    assert_eq!(values, (0..25).map(|n| n.to_string()).collect::<Vec<_>>());
    broker.publish(conn(2), "a/1", "live again", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 3), ["live again"]);
}

#[test]
fn session_catches_up_on_partitions_round_robin() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 1);
    broker.subscribe(conn(1), 1, "a/#", true);
    broker.disconnect(conn(1));
    for n in 0..60 {
        broker.publish(conn(2), &format!("a/{}", n % 20), "", AtLeastOnce);
    }
    broker.attach(conn(3), "s", false, 1);
    let mut sources = Vec::new();
    while let [delivery] = &broker.take_deliveries(conn(3))[..] {
        sources.push(delivery.tag.unwrap().source);
        ack(&mut broker, 3, vec![delivery.tag.unwrap()]);
    }
    assert_eq!(sources.len(), 60);
    let all: BTreeSet<u64> = sources.iter().copied().collect();
    let first: BTreeSet<u64> = sources[..all.len()].iter().copied().collect();
    assert!(all.len() > 1 && first == all, "{sources:?}");
}

#[test]
fn session_redelivers_unacked_messages_with_flag_across_restart() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a", true);
    for n in 0..3 {
        broker.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    let first = broker.take_deliveries(conn(1));
    ack(&mut broker, 1, vec![first[1].tag.unwrap()]);
    broker.disconnect(conn(1));
    broker.attach(conn(3), "s", false, 10);
    let again = broker.take_deliveries(conn(3));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["0", "2"]);
    assert!(again.iter().all(|d| d.redelivered));
    assert_eq!(again[0].tag, first[0].tag, "the delivery tag is the same");
    ack(&mut broker, 3, vec![again[0].tag.unwrap()]);
    broker.advance(Duration::from_millis(50));
    let mut broker = broker.restarted();
    assert!(broker.attach(conn(4), "s", false, 10).present);
    assert_eq!(broker.take(conn(4)), ["2"]);
}

#[test]
fn session_delivers_once_for_overlapping_filters() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a/#", true);
    broker.subscribe(conn(1), 2, "a/+", true);
    broker.publish(conn(2), "a/x", "live", AtLeastOnce);
    let live = broker.take_deliveries(conn(1));
    assert_eq!(live.len(), 1);
    assert_eq!(live[0].matched.as_slice(), [1, 2]);
    broker.disconnect(conn(1));
    broker.publish(conn(2), "a/x", "stored", AtLeastOnce);
    broker.attach(conn(3), "s", false, 10);
    let stored = broker.take_deliveries(conn(3));
    assert_eq!(stored.iter().map(payload).collect::<Vec<_>>(), ["live", "stored"]);
    assert_eq!(stored[1].matched.as_slice(), [1, 2]);
}

#[test]
fn session_receives_first_message_of_new_stream_after_crash() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", false, 10);
    broker.subscribe(conn(1), 1, "n/#", true);
    broker.request(conn(1), SessionRequest::Detach(DetachSession::default()));
    broker.advance(Duration::from_millis(100));
    let streams = Some(vec![name("n.t")]);
    broker.request(conn(2), StreamRequest::Describe { streams, create: true });
    broker.publish(conn(2), "n/t", "first", AtLeastOnce);
    // Crash before the next cursor flush.
    let mut broker = broker.restarted();
    assert!(broker.attach(conn(1), "s", false, 10).present);
    assert_eq!(ack_all(&mut broker, 1), ["first"]);
}

#[test]
fn session_filter_does_not_match_messages_from_before_subscribe() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a/1", true);
    broker.publish(conn(2), "a/2", "before", AtLeastOnce);
    broker.subscribe(conn(1), 2, "a/#", true);
    broker.disconnect(conn(1));
    broker.publish(conn(2), "a/2", "after", AtLeastOnce);
    broker.attach(conn(3), "s", false, 10);
    assert_eq!(broker.take(conn(3)), ["after"]);
}

#[test]
fn session_resubscribe_keeps_pending_messages() {
    for durable in [true, false] {
        let mut broker = TestBroker::new();
        broker.attach(conn(1), "s", true, 2);
        broker.subscribe(conn(1), 1, "a/#", true);
        broker.disconnect(conn(1));
        for n in 0..5 {
            broker.publish(conn(2), "a/x", &n.to_string(), AtLeastOnce);
        }
        broker.attach(conn(3), "s", false, 2);
        broker.subscribe(conn(3), 1, "a/#", durable);
        broker.publish(conn(2), "a/x", "5", AtLeastOnce);
        assert_eq!(broker.take(conn(3)), ["0", "1"], "delivered but not acknowledged");
        let mut broker = broker.restarted();
        broker.attach(conn(4), "s", false, 2);
        broker.subscribe(conn(4), 1, "a/#", durable);
        let mut got = Vec::new();
        while got.len() < 6 {
            let some = ack_all(&mut broker, 4);
            assert!(!some.is_empty(), "{got:?}");
            got.extend(some);
        }
        assert_eq!(got, ["0", "1", "2", "3", "4", "5"]);
    }
}

#[test]
fn session_continues_on_other_logs_after_stream_deletion() {
    let mut broker = TestBroker::new();
    declare(&mut broker, "t", "t/#", Retention::default());
    broker.attach(conn(1), "s", true, 1);
    broker.subscribe(conn(1), 1, "#", true);
    broker.publish(conn(2), "t/x", "of the stream", AtLeastOnce);
    let stream = StreamRef::Name(Bytes::from_static(b"t"));
    broker.request(conn(2), StreamRequest::Delete(stream));
    broker.subscribe(conn(1), 1, "#", true);
    for n in 0..3 {
        broker.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    // The unacknowledged message of the deleted stream no longer occupies the window.
    assert_eq!(broker.take(conn(1)), ["of the stream", "0"]);
    broker.disconnect(conn(1));
    broker.attach(conn(3), "s", false, 10);
    assert_eq!(ack_all(&mut broker, 3), ["0", "1", "2"]);
    broker.advance(Duration::from_secs(1));
    let mut broker = broker.restarted();
    broker.attach(conn(4), "s", false, 10);
    assert_eq!(broker.take(conn(4)), [""; 0], "everything was acknowledged");
}

#[test]
fn session_no_local_applies_after_reconnect() {
    for window in [10, 1] {
        let mut broker = TestBroker::new();
        broker.attach(conn(1), "s", true, window);
        let subscribe = Subscribe { no_local: true, ..subscription(1, "a", true) };
        broker.request(conn(1), SessionRequest::Subscribe(subscribe));
        for n in 0..2 {
            broker.publish(conn(2), "a", &format!("another's {n}"), AtLeastOnce);
            broker.publish(conn(1), "a", &format!("own {n}"), AtLeastOnce);
        }
        broker.take(conn(1));
        broker.disconnect(conn(1));
        broker.advance(Duration::from_secs(1));
        let mut broker = broker.restarted();
        broker.attach(conn(3), "s", false, 10);
        assert_eq!(broker.take(conn(3)), ["another's 0", "another's 1"]);
    }
}

#[test]
fn session_with_full_window_neither_loses_nor_repeats_messages() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 2);
    broker.subscribe(conn(1), 1, "a", true);
    for n in 0..600 {
        broker.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    let mut values = Vec::new();
    loop {
        let more = ack_all(&mut broker, 1);
        if more.is_empty() {
            break;
        }
        values.extend(more);
    }
    assert_eq!(values, (0..600).map(|n| n.to_string()).collect::<Vec<_>>());
}

// covers: [MQTT-4.1.0-1] [MQTT311-4.1.0-2]
#[test]
fn session_takeover_notifies_old_connection_and_passes_handover() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    let attach = AttachSession {
        name: Bytes::from_static(b"s"),
        clean: false,
        expiry: Expiry::Never,
        window: 10,
        will: None,
        claim: None,
    };
    let request_id = broker.start(conn(2), SessionRequest::Attach(attach));
    assert_eq!(broker.sink.notices.pop(), Some((conn(1), Notice::SessionTakenOver)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&request_id), "the old connection must detach first");
    let handover = Some(Handover::new("state".into(), Vec::new()));
    let release = DetachSession { handover, ..DetachSession::default() };
    broker.request(conn(1), SessionRequest::Detach(release));
    let Some(Reply::SessionAttached(attached)) = broker.sink.replies.remove(&request_id) else {
        panic!()
    };
    let left = attached.handover.unwrap().into_parts().0;
    assert_eq!((attached.present, left), (true, "state".into()));
}

#[test]
fn session_handover_survives_takeover_of_unanswered_attach() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    let handover = Some(Handover::new("state".into(), Vec::new()));
    broker.request(
        conn(1),
        SessionRequest::Detach(DetachSession { handover, ..DetachSession::default() }),
    );
    let attach = || AttachSession {
        name: Bytes::from_static(b"s"),
        clean: false,
        expiry: Expiry::Never,
        window: 10,
        will: None,
        claim: None,
    };
    broker.start(conn(2), SessionRequest::Attach(attach()));
    let request_id = broker.start(conn(3), SessionRequest::Attach(attach()));
    broker.run_until_idle();
    broker.disconnect(conn(2));
    let Some(Reply::SessionAttached(attached)) = broker.sink.replies.remove(&request_id) else {
        panic!()
    };
    assert_eq!(attached.handover.unwrap().into_parts().0, "state");
}

#[test]
fn session_attach_is_answered_by_worker_of_new_connection() {
    for expiry in [Expiry::Never, Expiry::After(0)] {
        let mut broker = TestBroker::new();
        let attach = || AttachSession {
            name: Bytes::from_static(b"s"),
            clean: false,
            expiry,
            window: 10,
            will: None,
            claim: None,
        };
        broker.request(conn(1), SessionRequest::Attach(attach()));
        broker.start(conn(2), SessionRequest::Attach(attach()));
        broker.request(conn(1), SessionRequest::Detach(DetachSession::default()));
        assert_eq!(broker.sink.attaches, [(conn(1), 1), (conn(2), 0)], "{expiry:?}");
    }
}

// covers: [MQTT-3.1.2-4] [MQTT311-3.1.2-6] [MQTT31-3.1-6]
#[test]
fn session_clean_start_discards_subscriptions_and_state() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a", true);
    let rows = vec![(Bytes::from_static(b"in/1"), Some(Bytes::from_static(b"x")))];
    broker.request(conn(1), SessionRequest::PutState(PutSessionState::new(rows)));
    broker.disconnect(conn(1));
    let attached = broker.attach(conn(2), "s", false, 10);
    assert_eq!(attached.state, [(Bytes::from_static(b"in/1"), Bytes::from_static(b"x"))]);
    broker.disconnect(conn(2));
    let attached = broker.attach(conn(3), "s", true, 10);
    assert!(!attached.present && attached.state.is_empty() && attached.subscriptions.is_empty());
    broker.publish(conn(2), "a", "x", AtLeastOnce);
    assert!(broker.take(conn(3)).is_empty());
}

#[test]
fn session_state_is_stored_with_its_publish() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    let mut publish = message("q2", "x", DeliveryGuarantee::ExactlyOnce);
    let row = (Bytes::from_static(b"in/7"), Bytes::from_static(b"x"));
    publish.extras.to_mut().session_state = Some(row.clone());
    broker.request(conn(1), Request::Publish(publish));
    let mut broker = broker.restarted();
    let attached = broker.attach(conn(2), "s", false, 10);
    assert_eq!(attached.state, [row]);
}

// covers: [MQTT-3.1.2-8] [MQTT-4.1.0-2]
#[test]
fn session_expiry_publishes_pending_will() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    let publish = message("will", "goodbye", AtMostOnce);
    broker.attach_with_will(conn(1), "s", Expiry::After(5_000), 60_000, publish);
    broker.detach(conn(1));
    broker.advance(Duration::from_secs(4));
    assert!(broker.take(conn(9)).is_empty());
    broker.advance(Duration::from_secs(2));
    assert_eq!(broker.take(conn(9)), ["goodbye"], "the session expired before the will delay");
    assert!(!broker.attach(conn(2), "s", false, 10).present);
}

// covers: [MQTT-3.1.3-9]
#[test]
fn will_is_cancelled_when_session_is_resumed_in_time() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    let publish = message("will", "goodbye", AtMostOnce);
    broker.attach_with_will(conn(1), "s", Expiry::Never, 1_000, publish);
    broker.detach(conn(1));
    broker.attach(conn(2), "s", false, 10);
    broker.advance(Duration::from_secs(2));
    assert!(broker.take(conn(9)).is_empty());
}

#[test]
fn durable_shared_subscription_keeps_messages_while_members_are_offline() {
    let mut broker = TestBroker::new();
    join(&mut broker, 1, "m1");
    join(&mut broker, 2, "m2");
    broker.disconnect(conn(1));
    broker.disconnect(conn(2));
    for n in 0..6 {
        broker.publish(conn(9), "jobs", &n.to_string(), AtLeastOnce);
    }
    let mut broker = broker.restarted();
    broker.attach(conn(3), "m1", false, 2);
    assert_eq!(broker.take(conn(3)), ["0", "1"], "delivery stops at the receive window");
    broker.disconnect(conn(3));
    broker.attach(conn(4), "m2", false, 100);
    let all = broker.take_deliveries(conn(4));
    assert_eq!(all.iter().map(payload).collect::<Vec<_>>(), ["0", "1", "2", "3", "4", "5"]);
    assert!(all[0].redelivered);
}

// covers: [MQTT-4.8.2-4] [MQTT-4.8.2-5]
#[test]
fn shared_qos2_delivery_in_flight_stays_with_its_session() {
    let mut broker = TestBroker::new();
    join(&mut broker, 1, "m1");
    broker.publish(conn(9), "jobs", "half", DeliveryGuarantee::ExactlyOnce);
    broker.publish(conn(9), "jobs", "not sent", DeliveryGuarantee::ExactlyOnce);
    join(&mut broker, 2, "m2");
    let half = broker.take_deliveries(conn(1))[0].tag.unwrap();
    let release = || DetachSession { keep: vec![half], ..DetachSession::default() };
    broker.request(conn(1), SessionRequest::Detach(release()));
    assert_eq!(broker.take(conn(2)), ["not sent"]);

    broker.attach(conn(3), "m1", false, 2);
    let again = broker.take_deliveries(conn(3));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["half"]);
    assert_eq!((again[0].tag, again[0].redelivered), (Some(half), true));
    let release = DetachSession { expiry: Some(Expiry::After(0)), ..release() };
    broker.request(conn(3), SessionRequest::Detach(release));
    assert!(broker.take(conn(2)).is_empty(), "the message was discarded with its session");
    broker.publish(conn(9), "jobs", "next", AtLeastOnce);
    assert_eq!(broker.take(conn(2)), ["next"]);
}

// covers: [MQTT-4.8.2-4] [MQTT-4.8.2-5]
#[test]
fn shared_qos2_delivery_in_flight_stays_with_its_session_across_crashes() {
    let mut broker = TestBroker::new();
    join(&mut broker, 1, "m1");
    broker.publish(conn(9), "jobs", "not sent", DeliveryGuarantee::ExactlyOnce);
    broker.publish(conn(9), "jobs", "half", DeliveryGuarantee::ExactlyOnce);
    join(&mut broker, 2, "m2");
    let half = broker.take_deliveries(conn(1))[1].tag.unwrap();
    let value = [half.source, half.offset].map(u64::to_be_bytes).concat();
    let rows = vec![(Bytes::from_static(b"half"), Some(Bytes::from(value)))];
    broker.request(conn(1), SessionRequest::PutState(PutSessionState::new(rows)));

    let mut broker = broker.restarted();
    broker.attach(conn(2), "m2", false, 2);
    assert_eq!(ack_all(&mut broker, 2), ["not sent"]);
    broker.advance(Duration::from_secs(1));
    broker.attach(conn(3), "m1", false, 2);
    broker.disconnect(conn(3));
    assert!(broker.take(conn(2)).is_empty(), "the short connection did not release the message");
    broker.attach(conn(4), "m1", false, 2);
    let again = broker.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["half"]);
    assert_eq!((again[0].tag, again[0].redelivered), (Some(half), true));

    broker.request(
        conn(4),
        SessionRequest::Detach(DetachSession { keep: vec![half], ..DetachSession::default() }),
    );
    broker.attach(conn(5), "m1", true, 2);
    let mut broker = broker.restarted();
    broker.attach(conn(2), "m2", false, 2);
    assert!(broker.take(conn(2)).is_empty(), "the message was discarded with its session");
}

// covers: [MQTT-4.4.0-1]
#[test]
fn session_redelivers_started_message_after_expiry_or_unsubscribe() {
    let mut broker = TestBroker::new();
    let until = broker.now.unix_ms + 1_000;
    let publish = |broker: &mut TestBroker, body| {
        let mut publish = message("a", body, AtLeastOnce);
        publish.record.properties_mut().expires_at_ms = Some(until);
        broker.request(conn(2), Request::Publish(publish));
    };
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a", true);
    publish(&mut broker, "begun");
    assert_eq!(broker.take(conn(1)), ["begun"]);
    broker.disconnect(conn(1));
    publish(&mut broker, "not begun");
    broker.advance(Duration::from_secs(2));
    broker.attach(conn(3), "s", false, 10);
    assert_eq!(broker.take(conn(3)), ["begun"]);
    broker.request(conn(3), SessionRequest::Unsubscribe(1));
    broker.disconnect(conn(3));
    broker.attach(conn(4), "s", false, 10);
    let again = broker.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["begun"]);
    assert!(again[0].matched.as_slice().is_empty(), "the redelivery matches no subscription");
}

#[test]
fn shared_subscription_balances_between_live_and_durable_members() {
    let mut broker = TestBroker::new();
    let share = |durable| {
        let mut subscribe = subscription(1, "jobs", durable);
        subscribe.group = Some(SubscriptionGroup::Share(Bytes::from_static(b"g")));
        subscribe.manual_ack = durable;
        Request::Session(SessionRequest::Subscribe(subscribe))
    };
    let attach = AttachSession {
        name: Bytes::from_static(b"live"),
        clean: true,
        expiry: Expiry::After(0),
        window: 100,
        will: None,
        claim: None,
    };
    broker.request(conn(1), SessionRequest::Attach(attach));
    broker.request(conn(1), share(false));
    broker.attach(conn(2), "durable", true, 100);
    broker.request(conn(2), share(true));
    let given = |broker: &mut TestBroker| {
        for n in 0..4 {
            broker.publish(conn(9), "jobs", &n.to_string(), AtLeastOnce);
        }
        (ack_all(broker, 1).len(), ack_all(broker, 2).len())
    };
    assert_eq!(given(&mut broker), (2, 2));
    broker.request(conn(2), SessionRequest::Unsubscribe(1));
    assert_eq!(given(&mut broker), (4, 0));
    broker.disconnect(conn(1));
    let mut broker = broker.restarted();
    broker.attach(conn(3), "durable", false, 100);
    broker.request(conn(3), share(true));
    assert!(broker.take(conn(3)).is_empty(), "the queue was deleted with its last member");
}

#[test]
fn connected_session_receives_unstored_messages() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a", true);
    broker.publish(conn(2), "a", "now", AtMostOnce);
    let got = broker.take_deliveries(conn(1));
    assert_eq!((got.len(), got[0].tag), (1, None));
    let _: &Record = &got[0].message.record;
}

#[test]
fn session_with_more_than_a_page_of_cursors_keeps_its_messages_across_a_restart() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "t/#", true);
    broker.disconnect(conn(1));
    for n in 0..10 {
        let mut wide = declaration(&format!("s{n}"), &format!("t/{n}/#"), Retention::default());
        wide.partitions = 1_000;
        broker.request(conn(9), StreamRequest::Declare(Box::new(wide)));
    }
    declare(&mut broker, "last", "t/last/#", Retention::default());
    broker.publish(conn(2), "t/last/x", "kept", AtLeastOnce);
    assert!(broker.engine.cursors(b"", usize::MAX).len() > 10_000);

    let mut broker = broker.restarted();
    broker.attach(conn(1), "s", false, 10);
    assert_eq!(ack_all(&mut broker, 1), ["kept"]);
}

#[test]
fn session_cursor_stays_compact_behind_unacked_message() {
    let mut broker = TestBroker::new();
    declare(&mut broker, "t", "t/#", Retention::default());
    broker.attach(conn(1), "s", true, 1_000);
    broker.subscribe(conn(1), 1, "t/mine", true);
    for n in 0..300 {
        broker.publish(conn(2), "t/mine", &n.to_string(), AtLeastOnce);
        broker.publish(conn(2), "t/other", "", AtLeastOnce);
    }
    let tags: Vec<DeliveryTag> =
        broker.take_deliveries(conn(1)).iter().filter_map(|d| d.tag).collect();
    ack(&mut broker, 1, [&tags[..7], &tags[8..]].concat());
    broker.advance(Duration::from_secs(1));
    let cursors = broker.engine.cursors(b"", 10);
    let state = &cursors.iter().find(|cursor| cursor.state.floor == 14).unwrap().state;
    assert_eq!(state.acked, vec![15..600]);
    let mut broker = broker.restarted();
    broker.attach(conn(1), "s", false, 1_000);
    assert_eq!(ack_all(&mut broker, 1), ["7"]);
    broker.publish(conn(2), "t/mine", "live", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 1), ["live"]);
}
