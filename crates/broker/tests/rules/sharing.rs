//! Shared subscriptions and queues of filters: who gets a message, and what becomes of it when its
//! receiver goes.

use std::sync::Arc;
use std::time::Duration;

use broker::{Shares, Turns};
use bytes::Bytes;
use model::record::Assurance::{AtLeastOnce, AtMostOnce};
use protocol::{
    Claim, ConnId, Destroy, Expiry, Group, Remember, Reply, Request, Settle, Settlement, Subscribe,
};

use crate::choked::Choked;
use crate::world::{Setting, World, conn, memory, payload, subscription};

fn world(shares: Shares) -> World {
    World::with(Arc::new(memory()), Setting { shares, ..Setting::default() })
}

const SUBJECTS: [&str; 4] = ["jobs/1", "jobs/2", "jobs/3", "jobs/4"];

/// A client that is forgotten with its connection.
fn arrive(world: &mut World, conn: ConnId, name: &'static str, window: u32) {
    let name = Bytes::from_static(name.as_bytes());
    let claim = Claim { name, clean: true, expiry: Expiry::After(0), window };
    assert!(matches!(world.ask(conn, Request::Claim(claim)), Some(Reply::Claimed(_))));
}

fn join(world: &mut World, conn: ConnId, group: Group, settles: bool) {
    let subscribe = Subscribe { group: Some(group), settles, ..subscription(1, "jobs/#", false) };
    let reply = world.ask(conn, Request::Subscribe(subscribe));
    assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
}

fn share() -> Group {
    Group::Share(Bytes::from_static(b"g"))
}

/// Settles what a connection has got; the payloads.
fn settle(world: &mut World, conn: ConnId) -> Vec<String> {
    let got = world.take_deliveries(conn);
    let tags = got.iter().filter_map(|delivery| delivery.tag).collect();
    world.tell(conn, Request::Settle(Settle { tags, how: Settlement::Ack }));
    got.iter().map(payload).collect()
}

#[test]
fn turns_are_taken_as_configured_with_and_without_acknowledgements() {
    for settles in [true, false] {
        // What three members get of what two clients publish to four subjects each.
        let given = |turns| {
            let mut world = world(Shares { turns, ..Shares::default() });
            for number in 1..=3 {
                arrive(&mut world, conn(number), ["", "a", "b", "c"][number as usize], 200);
                join(&mut world, conn(number), share(), settles);
            }
            arrive(&mut world, conn(8), "p1", 1);
            arrive(&mut world, conn(9), "p2", 1);
            for _ in 0..15 {
                for (from, name) in [(8, "p1"), (9, "p2")] {
                    for subject in SUBJECTS {
                        let body = format!("{name} {subject}");
                        world.publish(conn(from), subject, &body, AtMostOnce);
                    }
                }
            }
            [1, 2, 3].map(|number| settle(&mut world, conn(number)))
        };
        let counts = |got: &[Vec<String>; 3]| got.each_ref().map(Vec::len);
        // Each of these kinds of messages went to one member.
        let together = |got: &[Vec<String>; 3], kinds: &[&str]| {
            let has = |kind, got: &&Vec<String>| got.iter().any(|one| one.contains(kind));
            kinds.iter().all(|kind| got.iter().filter(|got| has(kind, got)).count() == 1)
        };
        assert_eq!(counts(&given(Turns::RoundRobin)), [40; 3]);
        assert_eq!(counts(&given(Turns::LeastInflight)), [40; 3]);
        assert_eq!(counts(&given(Turns::Sticky)), [120, 0, 0]);
        assert!(counts(&given(Turns::Random)).iter().all(|count| (20..=60).contains(count)));
        let by_client = given(Turns::HashClient);
        assert!(together(&by_client, &["p1", "p2"]), "{by_client:?}");
        let by_topic = given(Turns::HashTopic);
        assert!(together(&by_topic, &SUBJECTS), "{by_topic:?}");
        assert!(counts(&by_topic).iter().all(|count| *count < 120), "{by_topic:?}");
    }
}

#[test]
fn members_take_turns_though_each_message_has_a_subject_of_its_own() {
    for turns in [Turns::RoundRobin, Turns::Random] {
        let mut world = world(Shares { turns, ..Shares::default() });
        for (number, name) in [(1, "a"), (2, "b"), (3, "c")] {
            arrive(&mut world, conn(number), name, 200);
            join(&mut world, conn(number), share(), false);
        }
        for n in 0..300 {
            world.publish(conn(9), &format!("jobs/{n}"), "x", AtMostOnce);
        }
        let counts = [1, 2, 3].map(|number| world.take(conn(number)).len());
        assert!(counts.iter().all(|count| (60..=140).contains(count)), "{turns:?}: {counts:?}");
    }
}

#[test]
fn the_member_with_the_fewest_unsettled_messages_is_next() {
    let mut world = world(Shares { turns: Turns::LeastInflight, ..Shares::default() });
    for (number, name) in [(1, "a"), (2, "b")] {
        arrive(&mut world, conn(number), name, 100);
        join(&mut world, conn(number), share(), true);
    }
    for n in 0..10 {
        world.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
        settle(&mut world, conn(2));
    }
    assert_eq!(world.take(conn(1)).len(), 1, "it settles nothing");
}

#[test]
fn what_a_member_has_not_settled_goes_to_another_when_it_leaves() {
    let mut world = world(Shares::default());
    for (number, name) in [(1, "a"), (2, "b")] {
        arrive(&mut world, conn(number), name, 2);
        join(&mut world, conn(number), share(), true);
    }
    for n in 0..6 {
        world.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
    }
    assert_eq!(settle(&mut world, conn(2)).len(), 2);
    world.gone(conn(1));
    let mut rest = Vec::new();
    while let got @ [_, ..] = &settle(&mut world, conn(2))[..] {
        rest.extend(got.to_vec());
    }
    rest.sort_unstable();
    assert_eq!(rest.len(), 4, "{rest:?}");
    world.gone(conn(2));
    assert_eq!(world.stats().queues, 0, "nothing is kept for nobody");
}

#[test]
fn a_live_member_that_does_not_keep_up_is_passed_over() {
    let mut world = world(Shares::default());
    for (number, name) in [(1, "a"), (2, "b")] {
        arrive(&mut world, conn(number), name, 2);
        join(&mut world, conn(number), share(), false);
    }
    world.flow(conn(1), true);
    for _ in 0..4 {
        world.publish(conn(9), "jobs/x", "x", AtMostOnce);
    }
    assert_eq!((world.take(conn(1)).len(), world.take(conn(2)).len()), (0, 4));
    world.flow(conn(1), false);
    for _ in 0..4 {
        world.publish(conn(9), "jobs/x", "x", AtMostOnce);
    }
    assert_eq!((world.take(conn(1)).len(), world.take(conn(2)).len()), (2, 2));
}

#[test]
fn what_a_session_is_done_with_does_not_come_again_after_a_crash() {
    for unsubscribes in [false, true] {
        let mut world = world(Shares::default());
        let member = |world: &mut World, number, name| {
            world.claim(conn(number), name, true, 10);
            let subscribe = Subscribe { group: Some(share()), ..subscription(1, "jobs/#", true) };
            world.ask(conn(number), Request::Subscribe(subscribe));
        };
        member(&mut world, 1, "kept");
        world.publish(conn(9), "jobs/x", "once", AtLeastOnce);
        member(&mut world, 2, "other");
        if unsubscribes {
            world.ask(conn(1), Request::Unsubscribe(1));
        }
        let got = world.take_deliveries(conn(1));
        let tags: Vec<_> = got.iter().filter_map(|delivery| delivery.tag).collect();
        assert_eq!(tags.len(), 1);
        let settle = Settle { tags: tags.clone(), how: Settlement::Ack };
        world.tell(conn(1), Request::Settle(settle));
        let rows = vec![(Bytes::from_static(b"out/1"), None)];
        world.tell(conn(1), Request::Remember(Remember { rows, settled: tags }));
        let mut world = world.restarted();
        for (number, name) in [(3, "kept"), (4, "other")] {
            world.claim(conn(number), name, false, 10);
            assert!(world.take(conn(number)).is_empty(), "{name}, {unsubscribes}");
        }
    }
}

#[test]
fn what_the_last_member_is_done_with_does_not_come_again_if_a_crash_undoes_its_leaving() {
    let engine = Arc::new(Choked::new());
    let mut world = World::on(engine.clone());
    world.claim(conn(1), "last", true, 10);
    let subscribe = Subscribe { group: Some(share()), ..subscription(1, "jobs/#", true) };
    world.ask(conn(1), Request::Subscribe(subscribe));
    world.publish(conn(9), "jobs/x", "done", AtLeastOnce);
    world.publish(conn(9), "jobs/x", "open", AtLeastOnce);
    let tags = vec![world.take_deliveries(conn(1))[0].tag.unwrap()];

    // These writes are overtaken, and never reach the disk.
    engine.set_slow(true);
    world.tell(conn(1), Request::Unsubscribe(1));
    engine.set_slow(false);
    world.tell(conn(1), Request::Settle(Settle { tags: tags.clone(), how: Settlement::Ack }));
    let rows = vec![(Bytes::from_static(b"out/1"), None)];
    world.tell(conn(1), Request::Remember(Remember { rows, settled: tags }));

    let mut world = world.restarted();
    world.claim(conn(2), "last", false, 10);
    assert_eq!(world.take(conn(2)), ["open"]);
}

// covers: [MQTT-3.8.4-4]
#[test]
fn what_waits_in_a_share_stays_when_its_only_member_subscribes_again() {
    for durable in [true, false] {
        let mut world = world(Shares::default());
        match durable {
            true => drop(world.claim(conn(1), "a", true, 1)),
            false => arrive(&mut world, conn(1), "a", 1),
        }
        let again = |world: &mut World| {
            let subscribe = subscription(1, "jobs/#", durable);
            let subscribe = Subscribe { group: Some(share()), ..subscribe };
            world.ask(conn(1), Request::Subscribe(subscribe));
        };
        again(&mut world);
        for n in 0..3 {
            world.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
        }
        again(&mut world);
        let got: Vec<String> = (0..3).flat_map(|_| settle(&mut world, conn(1))).collect();
        assert_eq!(got, ["0", "1", "2"]);
    }
}

#[test]
fn a_queue_of_a_filter_keeps_what_comes_while_nobody_is_there() {
    let shares = Shares { max_messages: Some(3), unused_ms: Some(60_000), ..Shares::default() };
    let mut world = world(shares);
    arrive(&mut world, conn(1), "a", 10);
    join(&mut world, conn(1), Group::Queue, true);
    world.gone(conn(1));
    for n in 0..5 {
        world.publish(conn(9), "jobs/x", &n.to_string(), AtLeastOnce);
    }
    assert_eq!(world.stats().queue_length_dropped, 2, "the oldest, beyond the limit");
    world.pass(Duration::from_secs(1));
    let mut world = world.restarted();
    for (number, name) in [(2, "b"), (3, "c")] {
        arrive(&mut world, conn(number), name, 1);
        join(&mut world, conn(number), Group::Queue, true);
    }
    let mut got: Vec<String> =
        [2, 3, 2, 3].into_iter().flat_map(|number| settle(&mut world, conn(number))).collect();
    got.sort_unstable();
    assert_eq!(got, ["2", "3", "4"]);
}

#[test]
fn a_queue_of_a_filter_that_nobody_uses_goes_in_time() {
    let mut world = world(Shares { unused_ms: Some(60_000), ..Shares::default() });
    world.claim(conn(1), "kept", true, 10);
    let durable = subscription(1, "jobs/#", true);
    let subscribe = Subscribe { group: Some(Group::Queue), ..durable };
    world.ask(conn(1), Request::Subscribe(subscribe));
    world.gone(conn(1));
    world.pass(Duration::from_secs(300));
    assert_eq!(world.stats().queues, 1, "a session is subscribed to it");
    world.claim(conn(2), "kept", false, 10);
    world.ask(conn(2), Request::Unsubscribe(1));
    world.pass(Duration::from_secs(59));
    assert_eq!(world.stats().queues, 1);
    world.pass(Duration::from_secs(2));
    assert_eq!(world.stats().queues, 0);
}

#[test]
fn a_queue_that_was_removed_is_there_again_when_its_session_is() {
    let mut world = world(Shares::default());
    world.claim(conn(1), "kept", true, 10);
    let durable = subscription(1, "jobs/#", true);
    let subscribe = Subscribe { group: Some(Group::Queue), ..durable };
    world.ask(conn(1), Request::Subscribe(subscribe));
    let name = Bytes::from_static(b"$queue/jobs/#");
    let remove = Destroy::Queue { name, if_unused: false, if_empty: false };
    assert!(matches!(world.ask(conn(9), Request::Destroy(remove)), Some(Reply::Destroyed(0))));
    world.gone(conn(1));
    world.claim(conn(2), "kept", false, 10);
    world.publish(conn(9), "jobs/x", "again", AtLeastOnce);
    assert_eq!(world.take(conn(2)), ["again"]);
}
