//! Durable sessions: each record once, whoever was there when it came.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::publish::name;
use crate::retention::declare;
use crate::world::{TestBroker, conn, message, payload, subscription};
use bytes::Bytes;
use model::record::{DeliveryGuarantee, Record};
use protocol::{
    AttachSession, Delete, DeliveryTag, DetachSession, Expiry, Handover, Notice, PutSessionState,
    Reply, Request, Retention, Settle, Settlement, StreamRef, Subscribe, SubscriptionGroup, Will,
};

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

fn ack(broker: &mut TestBroker, number: u32, tags: Vec<DeliveryTag>) {
    let reply =
        broker.request(conn(number), Request::Settle(Settle { tags, outcome: Settlement::Ack }));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
}

fn ack_all(broker: &mut TestBroker, number: u32) -> Vec<String> {
    let deliveries = broker.take_deliveries(conn(number));
    let values = deliveries.iter().map(payload).collect();
    ack(broker, number, deliveries.iter().filter_map(|d| d.tag).collect());
    values
}

/// A member of a share with a session that stays, which takes two messages at a time.
fn join(broker: &mut TestBroker, number: u32, name: &str) {
    broker.attach(conn(number), name, true, 2);
    let mut subscribe = subscription(1, "jobs", true);
    subscribe.group = Some(SubscriptionGroup::Share(Bytes::from_static(b"g")));
    broker.request(conn(number), Request::Subscribe(subscribe));
}

// covers: [MQTT-3.1.2-23] [MQTT-4.5.0-1] [MQTT-4.6.0-5] [MQTT311-3.1.2-5] [MQTT311-4.5.0-1]
// covers: [MQTT311-4.6.0-6]
#[test]
fn what_came_while_the_owner_was_away_comes_once_at_its_return_in_order() {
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
    let claimed = broker.attach(conn(3), "s", false, 10);
    assert!(claimed.present);
    assert_eq!(claimed.subscriptions[0].options_blob, "memo");
    let mut values = Vec::new();
    loop {
        let more = ack_all(&mut broker, 3);
        if more.is_empty() {
            break;
        }
        assert!(more.len() <= 10, "never more than the window");
        values.extend(more);
    }
    assert_eq!(values, (0..25).map(|n| n.to_string()).collect::<Vec<_>>());
    broker.publish(conn(2), "a/1", "live again", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 3), ["live again"]);
}

#[test]
fn a_slow_owner_gets_what_waits_of_all_partitions_in_turn() {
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
fn what_was_not_settled_comes_again_and_says_so_after_a_restart_too() {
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
    assert_eq!(again[0].tag, first[0].tag, "the same name");
    ack(&mut broker, 3, vec![again[0].tag.unwrap()]);
    broker.advance(Duration::from_millis(50));
    let mut broker = broker.restarted();
    assert!(broker.attach(conn(4), "s", false, 10).present);
    assert_eq!(broker.take(conn(4)), ["2"]);
}

#[test]
fn a_message_published_between_runs_of_the_owner_reaches_overlapping_filters_once() {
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
fn the_first_message_of_a_new_stream_waits_for_a_session_also_after_a_crash() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", false, 10);
    broker.subscribe(conn(1), 1, "n/#", true);
    broker.request(conn(1), Request::DetachSession(DetachSession::default()));
    broker.advance(Duration::from_millis(100));
    let streams = Some(vec![name("n.t")]);
    broker.request(conn(2), Request::DescribeStreams { streams, create: true });
    broker.publish(conn(2), "n/t", "first", AtLeastOnce);
    // Not even the next flush comes.
    let mut broker = broker.restarted();
    assert!(broker.attach(conn(1), "s", false, 10).present);
    assert_eq!(ack_all(&mut broker, 1), ["first"]);
}

#[test]
fn a_new_filter_does_not_bring_back_what_was_there_before_it() {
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
fn a_filter_that_is_subscribed_again_loses_nothing_that_waits_for_it() {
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
        assert_eq!(broker.take(conn(3)), ["0", "1"], "they are not acknowledged");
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
fn a_deleted_stream_takes_nothing_else_with_it() {
    let mut broker = TestBroker::new();
    declare(&mut broker, "t", "t/#", Retention::default());
    broker.attach(conn(1), "s", true, 1);
    broker.subscribe(conn(1), 1, "#", true);
    broker.publish(conn(2), "t/x", "of the stream", AtLeastOnce);
    let stream = StreamRef::Name(Bytes::from_static(b"t"));
    broker.request(conn(2), Request::Delete(Delete::Stream(stream)));
    broker.subscribe(conn(1), 1, "#", true);
    for n in 0..3 {
        broker.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    // What the client holds of the stream takes no room.
    assert_eq!(broker.take(conn(1)), ["of the stream", "0"]);
    broker.disconnect(conn(1));
    broker.attach(conn(3), "s", false, 10);
    assert_eq!(ack_all(&mut broker, 3), ["0", "1", "2"]);
    broker.advance(Duration::from_secs(1));
    let mut broker = broker.restarted();
    broker.attach(conn(4), "s", false, 10);
    assert_eq!(broker.take(conn(4)), [""; 0], "it was all acknowledged");
}

#[test]
fn what_a_session_has_published_itself_is_not_for_it_at_its_return_either() {
    for window in [10, 1] {
        let mut broker = TestBroker::new();
        broker.attach(conn(1), "s", true, window);
        let subscribe = Subscribe { no_local: true, ..subscription(1, "a", true) };
        broker.request(conn(1), Request::Subscribe(subscribe));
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
fn a_full_window_holds_back_and_neither_loses_nor_repeats() {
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
fn a_claim_displaces_the_owner_and_gets_what_it_leaves() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    let claim = AttachSession {
        name: Bytes::from_static(b"s"),
        clean: false,
        expiry: Expiry::Never,
        window: 10,
    };
    let token = broker.start(conn(2), Request::AttachSession(claim));
    assert_eq!(broker.sink.notices.pop(), Some((conn(1), Notice::SessionTakenOver)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&token), "first the owner lets go");
    let handover = Some(Handover(Box::new(42_u8)));
    let release = DetachSession { handover, ..DetachSession::default() };
    broker.request(conn(1), Request::DetachSession(release));
    let Some(Reply::SessionAttached(claimed)) = broker.sink.replies.remove(&token) else {
        panic!()
    };
    let left = claimed.handover.unwrap().0.downcast::<u8>().unwrap();
    assert_eq!((claimed.present, *left), (true, 42));
}

#[test]
fn what_an_owner_leaves_outlasts_a_claim_that_is_displaced_before_its_answer() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    let handover = Some(Handover(Box::new(42_u8)));
    broker.request(
        conn(1),
        Request::DetachSession(DetachSession { handover, ..DetachSession::default() }),
    );
    let claim = || AttachSession {
        name: Bytes::from_static(b"s"),
        clean: false,
        expiry: Expiry::Never,
        window: 10,
    };
    broker.start(conn(2), Request::AttachSession(claim()));
    let token = broker.start(conn(3), Request::AttachSession(claim()));
    broker.run_until_idle();
    broker.disconnect(conn(2));
    let Some(Reply::SessionAttached(claimed)) = broker.sink.replies.remove(&token) else {
        panic!()
    };
    assert_eq!(*claimed.handover.unwrap().0.downcast::<u8>().unwrap(), 42);
}

#[test]
fn the_new_owners_worker_answers_its_claim_as_its_messages_come_through_that_one() {
    for expiry in [Expiry::Never, Expiry::After(0)] {
        let mut broker = TestBroker::new();
        let claim =
            || AttachSession { name: Bytes::from_static(b"s"), clean: false, expiry, window: 10 };
        broker.request(conn(1), Request::AttachSession(claim()));
        broker.start(conn(2), Request::AttachSession(claim()));
        broker.request(conn(1), Request::DetachSession(DetachSession::default()));
        assert_eq!(broker.sink.attaches, [(conn(1), 1), (conn(2), 0)], "{expiry:?}");
    }
}

// covers: [MQTT-3.1.2-4] [MQTT311-3.1.2-6] [MQTT31-3.1-6]
#[test]
fn a_clean_claim_forgets_subscriptions_and_memory() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a", true);
    let rows = vec![(Bytes::from_static(b"in/1"), Some(Bytes::from_static(b"x")))];
    broker.request(conn(1), Request::PutSessionState(PutSessionState::new(rows)));
    broker.disconnect(conn(1));
    let claimed = broker.attach(conn(2), "s", false, 10);
    assert_eq!(claimed.state, [(Bytes::from_static(b"in/1"), Bytes::from_static(b"x"))]);
    broker.disconnect(conn(2));
    let claimed = broker.attach(conn(3), "s", true, 10);
    assert!(!claimed.present && claimed.state.is_empty() && claimed.subscriptions.is_empty());
    broker.publish(conn(2), "a", "x", AtLeastOnce);
    assert!(broker.take(conn(3)).is_empty());
}

#[test]
fn a_receipt_is_kept_with_its_message() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    let mut publish = message("q2", "x", DeliveryGuarantee::ExactlyOnce);
    let row = (Bytes::from_static(b"in/7"), Bytes::from_static(b"x"));
    publish.session_state = Some(row.clone());
    broker.request(conn(1), Request::Publish(publish));
    let mut broker = broker.restarted();
    let claimed = broker.attach(conn(2), "s", false, 10);
    assert_eq!(claimed.state, [row]);
}

// covers: [MQTT-3.1.2-8] [MQTT-4.1.0-2]
#[test]
fn a_session_ends_when_its_time_is_over_and_its_will_is_published_first_if_it_is_due() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    let claim = AttachSession {
        name: Bytes::from_static(b"s"),
        clean: true,
        expiry: Expiry::After(5_000),
        window: 10,
    };
    broker.request(conn(1), Request::AttachSession(claim));
    let publish = message("will", "farewell", AtMostOnce);
    let will = Some(Box::new(Will { delay_ms: 60_000, publish }));
    broker.request(
        conn(1),
        Request::DetachSession(DetachSession { will, ..DetachSession::default() }),
    );
    broker.advance(Duration::from_secs(4));
    assert!(broker.take(conn(9)).is_empty());
    broker.advance(Duration::from_secs(2));
    assert_eq!(broker.take(conn(9)), ["farewell"], "the session's end comes before the delay");
    assert!(!broker.attach(conn(2), "s", false, 10).present);
}

// covers: [MQTT-3.1.3-9]
#[test]
fn a_will_is_not_published_if_the_session_is_claimed_in_time() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    broker.attach(conn(1), "s", true, 10);
    let publish = message("will", "farewell", AtMostOnce);
    let will = Some(Box::new(Will { delay_ms: 1_000, publish }));
    broker.request(
        conn(1),
        Request::DetachSession(DetachSession { will, ..DetachSession::default() }),
    );
    broker.attach(conn(2), "s", false, 10);
    broker.advance(Duration::from_secs(2));
    assert!(broker.take(conn(9)).is_empty());
}

#[test]
fn a_durable_share_keeps_messages_while_all_members_are_away_and_each_goes_to_one() {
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
    assert_eq!(broker.take(conn(3)), ["0", "1"], "its window");
    broker.disconnect(conn(3));
    broker.attach(conn(4), "m2", false, 100);
    let all = broker.take_deliveries(conn(4));
    assert_eq!(all.iter().map(payload).collect::<Vec<_>>(), ["0", "1", "2", "3", "4", "5"]);
    assert!(all[0].redelivered);
}

// covers: [MQTT-4.8.2-4] [MQTT-4.8.2-5]
#[test]
fn what_a_member_of_a_share_has_half_got_waits_for_it_and_goes_with_it() {
    let mut broker = TestBroker::new();
    join(&mut broker, 1, "m1");
    broker.publish(conn(9), "jobs", "half", DeliveryGuarantee::ExactlyOnce);
    broker.publish(conn(9), "jobs", "not sent", DeliveryGuarantee::ExactlyOnce);
    join(&mut broker, 2, "m2");
    let half = broker.take_deliveries(conn(1))[0].tag.unwrap();
    let release = || DetachSession { keep: vec![half], ..DetachSession::default() };
    broker.request(conn(1), Request::DetachSession(release()));
    assert_eq!(broker.take(conn(2)), ["not sent"]);

    broker.attach(conn(3), "m1", false, 2);
    let again = broker.take_deliveries(conn(3));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["half"]);
    assert_eq!((again[0].tag, again[0].redelivered), (Some(half), true));
    let release = DetachSession { expiry: Some(Expiry::After(0)), ..release() };
    broker.request(conn(3), Request::DetachSession(release));
    assert!(broker.take(conn(2)).is_empty(), "it went with its session");
    broker.publish(conn(9), "jobs", "next", AtLeastOnce);
    assert_eq!(broker.take(conn(2)), ["next"]);
}

// covers: [MQTT-4.8.2-4] [MQTT-4.8.2-5]
#[test]
fn what_a_member_of_a_share_has_half_got_waits_for_it_and_goes_with_it_over_crashes() {
    let mut broker = TestBroker::new();
    join(&mut broker, 1, "m1");
    broker.publish(conn(9), "jobs", "not sent", DeliveryGuarantee::ExactlyOnce);
    broker.publish(conn(9), "jobs", "half", DeliveryGuarantee::ExactlyOnce);
    join(&mut broker, 2, "m2");
    let half = broker.take_deliveries(conn(1))[1].tag.unwrap();
    let value = [half.source, half.offset].map(u64::to_be_bytes).concat();
    let rows = vec![(Bytes::from_static(b"half"), Some(Bytes::from(value)))];
    broker.request(conn(1), Request::PutSessionState(PutSessionState::new(rows)));

    let mut broker = broker.restarted();
    broker.attach(conn(2), "m2", false, 2);
    assert_eq!(ack_all(&mut broker, 2), ["not sent"]);
    broker.advance(Duration::from_secs(1));
    broker.attach(conn(3), "m1", false, 2);
    broker.disconnect(conn(3));
    assert!(broker.take(conn(2)).is_empty(), "the connection was lost before it knew of any");
    broker.attach(conn(4), "m1", false, 2);
    let again = broker.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["half"]);
    assert_eq!((again[0].tag, again[0].redelivered), (Some(half), true));

    broker.request(
        conn(4),
        Request::DetachSession(DetachSession { keep: vec![half], ..DetachSession::default() }),
    );
    broker.attach(conn(5), "m1", true, 2);
    let mut broker = broker.restarted();
    broker.attach(conn(2), "m2", false, 2);
    assert!(broker.take(conn(2)).is_empty(), "it went with its session");
}

// covers: [MQTT-4.4.0-1]
#[test]
fn what_was_begun_comes_again_expired_or_unsubscribed() {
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
    broker.request(conn(3), Request::Unsubscribe(1));
    broker.disconnect(conn(3));
    broker.attach(conn(4), "s", false, 10);
    let again = broker.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["begun"]);
    assert!(again[0].matched.as_slice().is_empty(), "it is for no subscription any more");
}

#[test]
fn live_and_durable_members_of_a_share_share_each_message() {
    let mut broker = TestBroker::new();
    let share = |durable| {
        let mut subscribe = subscription(1, "jobs", durable);
        subscribe.group = Some(SubscriptionGroup::Share(Bytes::from_static(b"g")));
        subscribe.manual_ack = durable;
        Request::Subscribe(subscribe)
    };
    let claim = AttachSession {
        name: Bytes::from_static(b"live"),
        clean: true,
        expiry: Expiry::After(0),
        window: 100,
    };
    broker.request(conn(1), Request::AttachSession(claim));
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
    broker.request(conn(2), Request::Unsubscribe(1));
    assert_eq!(given(&mut broker), (4, 0));
    broker.disconnect(conn(1));
    let mut broker = broker.restarted();
    broker.attach(conn(3), "durable", false, 100);
    broker.request(conn(3), share(true));
    assert!(broker.take(conn(3)).is_empty(), "the share went with its last member");
}

#[test]
fn a_durable_session_gets_unstored_messages_while_it_is_there() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 10);
    broker.subscribe(conn(1), 1, "a", true);
    broker.publish(conn(2), "a", "now", AtMostOnce);
    let got = broker.take_deliveries(conn(1));
    assert_eq!((got.len(), got[0].tag), (1, None));
    let _: &Record = &got[0].message.record;
}

#[test]
fn what_is_settled_behind_a_message_that_never_is_takes_no_room() {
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
    let (.., state) = cursors.iter().find(|(.., state)| state.floor == 14).unwrap();
    assert_eq!(state.acked, vec![15..600]);
    let mut broker = broker.restarted();
    broker.attach(conn(1), "s", false, 1_000);
    assert_eq!(ack_all(&mut broker, 1), ["7"]);
    broker.publish(conn(2), "t/mine", "live", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 1), ["live"]);
}
