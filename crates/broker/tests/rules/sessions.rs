//! Durable sessions: each record once, whoever was there when it came.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::publish::name;
use crate::retention::declare;
use crate::world::{World, conn, message, payload, subscription};
use bytes::Bytes;
use model::record::{Assurance, Record};
use protocol::{
    Claim, Destroy, Expiry, Group, Handover, Notice, Release, Remember, Reply, Request, Retention,
    Settle, Settlement, StreamRef, Subscribe, Tag, Will,
};

use Assurance::{AtLeastOnce, AtMostOnce};

fn ack(world: &mut World, number: u32, tags: Vec<Tag>) {
    let reply = world.ask(conn(number), Request::Settle(Settle { tags, how: Settlement::Ack }));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
}

fn ack_all(world: &mut World, number: u32) -> Vec<String> {
    let deliveries = world.take_deliveries(conn(number));
    let values = deliveries.iter().map(payload).collect();
    ack(world, number, deliveries.iter().filter_map(|d| d.tag).collect());
    values
}

/// A member of a share with a session that stays, which takes two messages at a time.
fn join(world: &mut World, number: u32, name: &str) {
    world.claim(conn(number), name, true, 2);
    let mut subscribe = subscription(1, "jobs", true);
    subscribe.group = Some(Group::Share(Bytes::from_static(b"g")));
    world.ask(conn(number), Request::Subscribe(subscribe));
}

// covers: [MQTT-3.1.2-23] [MQTT-4.5.0-1] [MQTT-4.6.0-5] [MQTT311-3.1.2-5] [MQTT311-4.5.0-1]
// covers: [MQTT311-4.6.0-6]
#[test]
fn what_came_while_the_owner_was_away_comes_once_at_its_return_in_order() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a/#", true);
    world.publish(conn(2), "a/1", "online", AtLeastOnce);
    assert_eq!(ack_all(&mut world, 1), ["online"]);
    world.gone(conn(1));
    for n in 0..25 {
        world.publish(conn(2), "a/1", &n.to_string(), AtLeastOnce);
    }
    world.publish(conn(2), "a/1", "not promised", AtMostOnce);
    world.publish(conn(2), "b", "not for it", AtLeastOnce);
    let claimed = world.claim(conn(3), "s", false, 10);
    assert!(claimed.present);
    assert_eq!(claimed.subscriptions[0].memo, "memo");
    let mut values = Vec::new();
    loop {
        let more = ack_all(&mut world, 3);
        if more.is_empty() {
            break;
        }
        assert!(more.len() <= 10, "never more than the window");
        values.extend(more);
    }
    assert_eq!(values, (0..25).map(|n| n.to_string()).collect::<Vec<_>>());
    world.publish(conn(2), "a/1", "live again", AtLeastOnce);
    assert_eq!(ack_all(&mut world, 3), ["live again"]);
}

#[test]
fn a_slow_owner_gets_what_waits_of_all_partitions_in_turn() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 1);
    world.subscribe(conn(1), 1, "a/#", true);
    world.gone(conn(1));
    for n in 0..60 {
        world.publish(conn(2), &format!("a/{}", n % 20), "", AtLeastOnce);
    }
    world.claim(conn(3), "s", false, 1);
    let mut sources = Vec::new();
    while let [delivery] = &world.take_deliveries(conn(3))[..] {
        sources.push(delivery.tag.unwrap().source);
        ack(&mut world, 3, vec![delivery.tag.unwrap()]);
    }
    assert_eq!(sources.len(), 60);
    let all: BTreeSet<u64> = sources.iter().copied().collect();
    let first: BTreeSet<u64> = sources[..all.len()].iter().copied().collect();
    assert!(all.len() > 1 && first == all, "{sources:?}");
}

#[test]
fn what_was_not_settled_comes_again_and_says_so_after_a_restart_too() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a", true);
    for n in 0..3 {
        world.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    let first = world.take_deliveries(conn(1));
    ack(&mut world, 1, vec![first[1].tag.unwrap()]);
    world.gone(conn(1));
    world.claim(conn(3), "s", false, 10);
    let again = world.take_deliveries(conn(3));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["0", "2"]);
    assert!(again.iter().all(|d| d.redelivered));
    assert_eq!(again[0].tag, first[0].tag, "the same name");
    ack(&mut world, 3, vec![again[0].tag.unwrap()]);
    world.pass(Duration::from_millis(50));
    let mut world = world.restarted();
    assert!(world.claim(conn(4), "s", false, 10).present);
    assert_eq!(world.take(conn(4)), ["2"]);
}

#[test]
fn a_message_published_between_runs_of_the_owner_reaches_overlapping_filters_once() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a/#", true);
    world.subscribe(conn(1), 2, "a/+", true);
    world.publish(conn(2), "a/x", "live", AtLeastOnce);
    let live = world.take_deliveries(conn(1));
    assert_eq!(live.len(), 1);
    assert_eq!(live[0].matched.as_slice(), [1, 2]);
    world.gone(conn(1));
    world.publish(conn(2), "a/x", "stored", AtLeastOnce);
    world.claim(conn(3), "s", false, 10);
    let stored = world.take_deliveries(conn(3));
    assert_eq!(stored.iter().map(payload).collect::<Vec<_>>(), ["live", "stored"]);
    assert_eq!(stored[1].matched.as_slice(), [1, 2]);
}

#[test]
fn the_first_message_of_a_new_stream_waits_for_a_session_also_after_a_crash() {
    let mut world = World::new();
    world.claim(conn(1), "s", false, 10);
    world.subscribe(conn(1), 1, "n/#", true);
    world.ask(conn(1), Request::Release(Release::default()));
    world.pass(Duration::from_millis(100));
    let streams = Some(vec![name("n.t")]);
    world.ask(conn(2), Request::DescribeStreams { streams, create: true });
    world.publish(conn(2), "n/t", "first", AtLeastOnce);
    // Not even the next flush comes.
    let mut world = world.restarted();
    assert!(world.claim(conn(1), "s", false, 10).present);
    assert_eq!(ack_all(&mut world, 1), ["first"]);
}

#[test]
fn a_new_filter_does_not_bring_back_what_was_there_before_it() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a/1", true);
    world.publish(conn(2), "a/2", "before", AtLeastOnce);
    world.subscribe(conn(1), 2, "a/#", true);
    world.gone(conn(1));
    world.publish(conn(2), "a/2", "after", AtLeastOnce);
    world.claim(conn(3), "s", false, 10);
    assert_eq!(world.take(conn(3)), ["after"]);
}

#[test]
fn a_filter_that_is_subscribed_again_loses_nothing_that_waits_for_it() {
    for durable in [true, false] {
        let mut world = World::new();
        world.claim(conn(1), "s", true, 2);
        world.subscribe(conn(1), 1, "a/#", true);
        world.gone(conn(1));
        for n in 0..5 {
            world.publish(conn(2), "a/x", &n.to_string(), AtLeastOnce);
        }
        world.claim(conn(3), "s", false, 2);
        world.subscribe(conn(3), 1, "a/#", durable);
        world.publish(conn(2), "a/x", "5", AtLeastOnce);
        assert_eq!(world.take(conn(3)), ["0", "1"], "they are not acknowledged");
        let mut world = world.restarted();
        world.claim(conn(4), "s", false, 2);
        world.subscribe(conn(4), 1, "a/#", durable);
        let mut got = Vec::new();
        while got.len() < 6 {
            let some = ack_all(&mut world, 4);
            assert!(!some.is_empty(), "{got:?}");
            got.extend(some);
        }
        assert_eq!(got, ["0", "1", "2", "3", "4", "5"]);
    }
}

#[test]
fn a_deleted_stream_takes_nothing_else_with_it() {
    let mut world = World::new();
    declare(&mut world, "t", "t/#", Retention::default());
    world.claim(conn(1), "s", true, 1);
    world.subscribe(conn(1), 1, "#", true);
    world.publish(conn(2), "t/x", "of the stream", AtLeastOnce);
    let stream = StreamRef::Name(Bytes::from_static(b"t"));
    world.ask(conn(2), Request::Destroy(Destroy::Stream(stream)));
    world.subscribe(conn(1), 1, "#", true);
    for n in 0..3 {
        world.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    // What the client holds of the stream takes no room.
    assert_eq!(world.take(conn(1)), ["of the stream", "0"]);
    world.gone(conn(1));
    world.claim(conn(3), "s", false, 10);
    assert_eq!(ack_all(&mut world, 3), ["0", "1", "2"]);
    world.pass(Duration::from_secs(1));
    let mut world = world.restarted();
    world.claim(conn(4), "s", false, 10);
    assert_eq!(world.take(conn(4)), [""; 0], "it was all acknowledged");
}

#[test]
fn what_a_session_has_published_itself_is_not_for_it_at_its_return_either() {
    for window in [10, 1] {
        let mut world = World::new();
        world.claim(conn(1), "s", true, window);
        let subscribe = Subscribe { skip_own: true, ..subscription(1, "a", true) };
        world.ask(conn(1), Request::Subscribe(subscribe));
        for n in 0..2 {
            world.publish(conn(2), "a", &format!("another's {n}"), AtLeastOnce);
            world.publish(conn(1), "a", &format!("own {n}"), AtLeastOnce);
        }
        world.take(conn(1));
        world.gone(conn(1));
        world.pass(Duration::from_secs(1));
        let mut world = world.restarted();
        world.claim(conn(3), "s", false, 10);
        assert_eq!(world.take(conn(3)), ["another's 0", "another's 1"]);
    }
}

#[test]
fn a_full_window_holds_back_and_neither_loses_nor_repeats() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 2);
    world.subscribe(conn(1), 1, "a", true);
    for n in 0..600 {
        world.publish(conn(2), "a", &n.to_string(), AtLeastOnce);
    }
    let mut values = Vec::new();
    loop {
        let more = ack_all(&mut world, 1);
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
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    let claim =
        Claim { name: Bytes::from_static(b"s"), clean: false, expiry: Expiry::Never, window: 10 };
    let token = world.start(conn(2), Request::Claim(claim));
    assert_eq!(world.got.notices.pop(), Some((conn(1), Notice::Displaced)));
    world.settle_down();
    assert!(!world.got.replies.contains_key(&token), "first the owner lets go");
    let handover = Some(Handover(Box::new(42_u8)));
    let release = Release { handover, ..Release::default() };
    world.ask(conn(1), Request::Release(release));
    let Some(Reply::Claimed(claimed)) = world.got.replies.remove(&token) else { panic!() };
    let left = claimed.handover.unwrap().0.downcast::<u8>().unwrap();
    assert_eq!((claimed.present, *left), (true, 42));
}

#[test]
fn what_an_owner_leaves_outlasts_a_claim_that_is_displaced_before_its_answer() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    let handover = Some(Handover(Box::new(42_u8)));
    world.ask(conn(1), Request::Release(Release { handover, ..Release::default() }));
    let claim = || Claim {
        name: Bytes::from_static(b"s"),
        clean: false,
        expiry: Expiry::Never,
        window: 10,
    };
    world.start(conn(2), Request::Claim(claim()));
    let token = world.start(conn(3), Request::Claim(claim()));
    world.settle_down();
    world.gone(conn(2));
    let Some(Reply::Claimed(claimed)) = world.got.replies.remove(&token) else { panic!() };
    assert_eq!(*claimed.handover.unwrap().0.downcast::<u8>().unwrap(), 42);
}

#[test]
fn the_new_owners_worker_answers_its_claim_as_its_messages_come_through_that_one() {
    for expiry in [Expiry::Never, Expiry::After(0)] {
        let mut world = World::new();
        let claim = || Claim { name: Bytes::from_static(b"s"), clean: false, expiry, window: 10 };
        world.ask(conn(1), Request::Claim(claim()));
        world.start(conn(2), Request::Claim(claim()));
        world.ask(conn(1), Request::Release(Release::default()));
        assert_eq!(world.got.claims, [(conn(1), 1), (conn(2), 0)], "{expiry:?}");
    }
}

// covers: [MQTT-3.1.2-4] [MQTT311-3.1.2-6] [MQTT31-3.1-6]
#[test]
fn a_clean_claim_forgets_subscriptions_and_memory() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a", true);
    let rows = vec![(Bytes::from_static(b"in/1"), Some(Bytes::from_static(b"x")))];
    world.ask(conn(1), Request::Remember(Remember::new(rows)));
    world.gone(conn(1));
    let claimed = world.claim(conn(2), "s", false, 10);
    assert_eq!(claimed.memory, [(Bytes::from_static(b"in/1"), Bytes::from_static(b"x"))]);
    world.gone(conn(2));
    let claimed = world.claim(conn(3), "s", true, 10);
    assert!(!claimed.present && claimed.memory.is_empty() && claimed.subscriptions.is_empty());
    world.publish(conn(2), "a", "x", AtLeastOnce);
    assert!(world.take(conn(3)).is_empty());
}

#[test]
fn a_receipt_is_kept_with_its_message() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    let mut publish = message("q2", "x", Assurance::ExactlyOnce);
    let row = (Bytes::from_static(b"in/7"), Bytes::from_static(b"x"));
    publish.remember = Some(row.clone());
    world.ask(conn(1), Request::Publish(publish));
    let mut world = world.restarted();
    let claimed = world.claim(conn(2), "s", false, 10);
    assert_eq!(claimed.memory, [row]);
}

// covers: [MQTT-3.1.2-8] [MQTT-4.1.0-2]
#[test]
fn a_session_ends_when_its_time_is_over_and_its_will_is_published_first_if_it_is_due() {
    let mut world = World::new();
    world.subscribe(conn(9), 1, "will", false);
    let claim = Claim {
        name: Bytes::from_static(b"s"),
        clean: true,
        expiry: Expiry::After(5_000),
        window: 10,
    };
    world.ask(conn(1), Request::Claim(claim));
    let publish = message("will", "farewell", AtMostOnce);
    let will = Some(Box::new(Will { delay_ms: 60_000, publish }));
    world.ask(conn(1), Request::Release(Release { will, ..Release::default() }));
    world.pass(Duration::from_secs(4));
    assert!(world.take(conn(9)).is_empty());
    world.pass(Duration::from_secs(2));
    assert_eq!(world.take(conn(9)), ["farewell"], "the session's end comes before the delay");
    assert!(!world.claim(conn(2), "s", false, 10).present);
}

// covers: [MQTT-3.1.3-9]
#[test]
fn a_will_is_not_published_if_the_session_is_claimed_in_time() {
    let mut world = World::new();
    world.subscribe(conn(9), 1, "will", false);
    world.claim(conn(1), "s", true, 10);
    let publish = message("will", "farewell", AtMostOnce);
    let will = Some(Box::new(Will { delay_ms: 1_000, publish }));
    world.ask(conn(1), Request::Release(Release { will, ..Release::default() }));
    world.claim(conn(2), "s", false, 10);
    world.pass(Duration::from_secs(2));
    assert!(world.take(conn(9)).is_empty());
}

#[test]
fn a_durable_share_keeps_messages_while_all_members_are_away_and_each_goes_to_one() {
    let mut world = World::new();
    join(&mut world, 1, "m1");
    join(&mut world, 2, "m2");
    world.gone(conn(1));
    world.gone(conn(2));
    for n in 0..6 {
        world.publish(conn(9), "jobs", &n.to_string(), AtLeastOnce);
    }
    let mut world = world.restarted();
    world.claim(conn(3), "m1", false, 2);
    assert_eq!(world.take(conn(3)), ["0", "1"], "its window");
    world.gone(conn(3));
    world.claim(conn(4), "m2", false, 100);
    let all = world.take_deliveries(conn(4));
    assert_eq!(all.iter().map(payload).collect::<Vec<_>>(), ["0", "1", "2", "3", "4", "5"]);
    assert!(all[0].redelivered);
}

// covers: [MQTT-4.8.2-4] [MQTT-4.8.2-5]
#[test]
fn what_a_member_of_a_share_has_half_got_waits_for_it_and_goes_with_it() {
    let mut world = World::new();
    join(&mut world, 1, "m1");
    world.publish(conn(9), "jobs", "half", Assurance::ExactlyOnce);
    world.publish(conn(9), "jobs", "not sent", Assurance::ExactlyOnce);
    join(&mut world, 2, "m2");
    let half = world.take_deliveries(conn(1))[0].tag.unwrap();
    let release = || Release { keep: vec![half], ..Release::default() };
    world.ask(conn(1), Request::Release(release()));
    assert_eq!(world.take(conn(2)), ["not sent"]);

    world.claim(conn(3), "m1", false, 2);
    let again = world.take_deliveries(conn(3));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["half"]);
    assert_eq!((again[0].tag, again[0].redelivered), (Some(half), true));
    let release = Release { expiry: Some(Expiry::After(0)), ..release() };
    world.ask(conn(3), Request::Release(release));
    assert!(world.take(conn(2)).is_empty(), "it went with its session");
    world.publish(conn(9), "jobs", "next", AtLeastOnce);
    assert_eq!(world.take(conn(2)), ["next"]);
}

// covers: [MQTT-4.8.2-4] [MQTT-4.8.2-5]
#[test]
fn what_a_member_of_a_share_has_half_got_waits_for_it_and_goes_with_it_over_crashes() {
    let mut world = World::new();
    join(&mut world, 1, "m1");
    world.publish(conn(9), "jobs", "not sent", Assurance::ExactlyOnce);
    world.publish(conn(9), "jobs", "half", Assurance::ExactlyOnce);
    join(&mut world, 2, "m2");
    let half = world.take_deliveries(conn(1))[1].tag.unwrap();
    let value = [half.source, half.place].map(u64::to_be_bytes).concat();
    let rows = vec![(Bytes::from_static(b"half"), Some(Bytes::from(value)))];
    world.ask(conn(1), Request::Remember(Remember::new(rows)));

    let mut world = world.restarted();
    world.claim(conn(2), "m2", false, 2);
    assert_eq!(ack_all(&mut world, 2), ["not sent"]);
    world.pass(Duration::from_secs(1));
    world.claim(conn(3), "m1", false, 2);
    world.gone(conn(3));
    assert!(world.take(conn(2)).is_empty(), "the connection was lost before it knew of any");
    world.claim(conn(4), "m1", false, 2);
    let again = world.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["half"]);
    assert_eq!((again[0].tag, again[0].redelivered), (Some(half), true));

    world.ask(conn(4), Request::Release(Release { keep: vec![half], ..Release::default() }));
    world.claim(conn(5), "m1", true, 2);
    let mut world = world.restarted();
    world.claim(conn(2), "m2", false, 2);
    assert!(world.take(conn(2)).is_empty(), "it went with its session");
}

// covers: [MQTT-4.4.0-1]
#[test]
fn what_was_begun_comes_again_expired_or_unsubscribed() {
    let mut world = World::new();
    let until = world.now.unix_ms + 1_000;
    let publish = |world: &mut World, body| {
        let mut publish = message("a", body, AtLeastOnce);
        publish.record.properties_mut().expires_at_ms = Some(until);
        world.ask(conn(2), Request::Publish(publish));
    };
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a", true);
    publish(&mut world, "begun");
    assert_eq!(world.take(conn(1)), ["begun"]);
    world.gone(conn(1));
    publish(&mut world, "not begun");
    world.pass(Duration::from_secs(2));
    world.claim(conn(3), "s", false, 10);
    assert_eq!(world.take(conn(3)), ["begun"]);
    world.ask(conn(3), Request::Unsubscribe(1));
    world.gone(conn(3));
    world.claim(conn(4), "s", false, 10);
    let again = world.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["begun"]);
    assert!(again[0].matched.as_slice().is_empty(), "it is for no subscription any more");
}

#[test]
fn live_and_durable_members_of_a_share_share_each_message() {
    let mut world = World::new();
    let share = |durable| {
        let mut subscribe = subscription(1, "jobs", durable);
        subscribe.group = Some(Group::Share(Bytes::from_static(b"g")));
        subscribe.settles = durable;
        Request::Subscribe(subscribe)
    };
    let claim = Claim {
        name: Bytes::from_static(b"live"),
        clean: true,
        expiry: Expiry::After(0),
        window: 100,
    };
    world.ask(conn(1), Request::Claim(claim));
    world.ask(conn(1), share(false));
    world.claim(conn(2), "durable", true, 100);
    world.ask(conn(2), share(true));
    let given = |world: &mut World| {
        for n in 0..4 {
            world.publish(conn(9), "jobs", &n.to_string(), AtLeastOnce);
        }
        (ack_all(world, 1).len(), ack_all(world, 2).len())
    };
    assert_eq!(given(&mut world), (2, 2));
    world.ask(conn(2), Request::Unsubscribe(1));
    assert_eq!(given(&mut world), (4, 0));
    world.gone(conn(1));
    let mut world = world.restarted();
    world.claim(conn(3), "durable", false, 100);
    world.ask(conn(3), share(true));
    assert!(world.take(conn(3)).is_empty(), "the share went with its last member");
}

#[test]
fn a_durable_session_gets_unstored_messages_while_it_is_there() {
    let mut world = World::new();
    world.claim(conn(1), "s", true, 10);
    world.subscribe(conn(1), 1, "a", true);
    world.publish(conn(2), "a", "now", AtMostOnce);
    let got = world.take_deliveries(conn(1));
    assert_eq!((got.len(), got[0].tag), (1, None));
    let _: &Record = &got[0].message.record;
}

#[test]
fn what_is_settled_behind_a_message_that_never_is_takes_no_room() {
    let mut world = World::new();
    declare(&mut world, "t", "t/#", Retention::default());
    world.claim(conn(1), "s", true, 1_000);
    world.subscribe(conn(1), 1, "t/mine", true);
    for n in 0..300 {
        world.publish(conn(2), "t/mine", &n.to_string(), AtLeastOnce);
        world.publish(conn(2), "t/other", "", AtLeastOnce);
    }
    let tags: Vec<Tag> = world.take_deliveries(conn(1)).iter().filter_map(|d| d.tag).collect();
    ack(&mut world, 1, [&tags[..7], &tags[8..]].concat());
    world.pass(Duration::from_secs(1));
    let cursors = world.engine.cursors(b"", 10);
    let (.., state) = cursors.iter().find(|(.., state)| state.floor == 14).unwrap();
    assert_eq!(state.done, vec![15..600]);
    let mut world = world.restarted();
    world.claim(conn(1), "s", false, 1_000);
    assert_eq!(ack_all(&mut world, 1), ["7"]);
    world.publish(conn(2), "t/mine", "live", AtLeastOnce);
    assert_eq!(ack_all(&mut world, 1), ["live"]);
}
