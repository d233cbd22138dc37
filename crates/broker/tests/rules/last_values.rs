//! Last values: what may be kept, how long, and how it reaches new subscriptions.

use std::sync::Arc;
use std::time::Duration;

use broker::LastValueBounds;
use model::limits::Limits;
use model::record::Assurance;
use protocol::{Message, Publish, Refusal, Reply, Request};

use Assurance::{AtLeastOnce, AtMostOnce};

use crate::world::{Setting, World, conn, memory, message, subscription};

fn world(last_values: LastValueBounds) -> World {
    World::with(Arc::new(memory()), Setting { last_values, ..Setting::default() })
}

fn retained(subject: &str, body: &str, assurance: Assurance) -> Request {
    let mut publish = message(subject, body, assurance);
    publish.record.retain = true;
    Request::Publish(publish)
}

fn seen_by(world: &mut World, number: u32) -> Vec<String> {
    world.subscribe(conn(number), 1, "#", false);
    let got = world.take(conn(number));
    world.gone(conn(number));
    got
}

#[test]
fn last_values_beyond_their_bounds_are_refused_or_delivered_without_being_kept() {
    let bounds = |count, bytes| LastValueBounds { count, bytes, age_ms: None };
    for last_values in [bounds(2, 1 << 20), bounds(100, 12)] {
        let mut world = world(last_values);
        for subject in ["a", "b"] {
            world.ask(conn(1), retained(subject, "first", AtLeastOnce));
        }
        world.subscribe(conn(2), 1, "#", false);
        assert_eq!(world.take(conn(2)), ["first", "first"]);
        let refused = world.ask(conn(1), retained("c", "third", AtLeastOnce));
        assert!(matches!(refused, Some(Reply::Refused(Refusal::Limit(_)))), "{refused:?}");
        assert!(world.take(conn(2)).is_empty());
        world.tell(conn(1), retained("c", "third", AtMostOnce));
        assert_eq!(world.take(conn(2)), ["third"], "its publisher cannot be told");
        assert_eq!(world.stats().last_values_refused, 2);
        world.ask(conn(1), retained("a", "other", AtLeastOnce));
        assert_eq!(seen_by(&mut world, 3), ["other", "first"], "one that is there may change");
        world.ask(conn(1), retained("a", "", AtLeastOnce));
        world.ask(conn(1), retained("c", "third", AtLeastOnce));
        assert_eq!(seen_by(&mut world, 4), ["first", "third"], "there is room again");
    }
}

#[test]
fn new_subscriptions_begin_with_what_the_server_says_though_it_is_not_stored() {
    let mut world = world(LastValueBounds { count: 1, ..LastValueBounds::default() });
    let desk = world.broker.desk(0);
    let say = |body| {
        let Publish { to, record, .. } = message("own", body, AtMostOnce);
        desk.begin_with(conn(1), Message::new(to, record, None));
    };
    world.subscribe(conn(2), 1, "#", false);
    say("before");
    say("now");
    assert!(world.take(conn(2)).is_empty(), "nobody is told");
    world.ask(conn(1), retained("a", "stored", AtLeastOnce));
    assert_eq!(seen_by(&mut world, 3), ["stored", "now"], "it takes nobody's room");
    assert_eq!(world.stats().last_values, 1);
    let mut world = world.restarted();
    assert_eq!(seen_by(&mut world, 4), ["stored"]);
}

#[test]
fn a_last_value_may_be_as_long_as_any_message() {
    let mut world = World::new();
    let body = "x".repeat(Limits::default().message_bytes);
    let reply = world.ask(conn(1), retained("a", &body, AtLeastOnce));
    assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
    assert!(seen_by(&mut world, 2) == [body], "it is kept whole");
}

#[test]
fn last_values_go_when_their_time_is_over_with_their_rows() {
    let mut world = world(LastValueBounds { age_ms: Some(60_000), ..LastValueBounds::default() });
    for (subject, expires_in) in [("long", Some(600_000)), ("short", Some(10_000)), ("usual", None)]
    {
        let mut publish = message(subject, subject, AtLeastOnce);
        publish.record.retain = true;
        if let Some(ms) = expires_in {
            publish.record.properties_mut().expires_at_ms = Some(world.now.unix_ms + ms);
        }
        world.ask(conn(1), Request::Publish(publish));
    }
    assert_eq!(seen_by(&mut world, 2), ["long", "short", "usual"]);
    world.pass(Duration::from_secs(20));
    assert_eq!(seen_by(&mut world, 3), ["long", "usual"]);
    world.pass(Duration::from_secs(60));
    assert_eq!(seen_by(&mut world, 4), ["long"]);
    assert_eq!(world.stats().last_values, 1);
    let mut world = world.restarted();
    assert_eq!(seen_by(&mut world, 5), ["long"]);
}

#[test]
fn last_values_come_a_page_at_a_time_as_fast_as_their_receiver_takes_them() {
    let mut world = World::new();
    for n in 0..1_000 {
        world.ask(conn(1), retained(&format!("a/{n}"), &n.to_string(), AtMostOnce));
    }
    let conn = conn(2);
    world.subscribe(conn, 9, "other", false);
    world.flow(conn, true);
    world.subscribe(conn, 1, "a/#", false);
    world.subscribe(conn, 2, "#", false);
    assert!(world.take(conn).is_empty(), "it takes nothing at present");
    let mut got = Vec::new();
    while got.len() < 2_000 {
        let page = world.take_some(conn);
        assert!((1..=256).contains(&page.len()), "{} at a time", page.len());
        got.extend(page.iter().map(|delivery| delivery.matched.as_slice()[0]));
    }
    assert!(got.is_sorted(), "one subscription after the other");
    assert_eq!(got.iter().filter(|number| **number == 1).count(), 1_000);
}

#[test]
fn last_values_wait_once_for_a_subscription_however_often_it_is_made() {
    let mut world = World::new();
    world.ask(conn(1), retained("a", "x", AtMostOnce));
    world.subscribe(conn(2), 9, "other", false);
    world.flow(conn(2), true);
    for _ in 0..100 {
        world.subscribe(conn(2), 1, "a", false);
    }
    world.flow(conn(2), false);
    assert_eq!(world.take(conn(2)), ["x"]);
}

#[test]
fn a_few_last_values_among_many_others_are_looked_for_in_several_turns() {
    let mut world = World::new();
    for n in 0..5_000 {
        world.tell(conn(1), retained(&format!("devices/{n:04}/state"), "on", AtMostOnce));
    }
    world.tell(conn(1), retained("devices/4321/alarm", "fire", AtMostOnce));
    world.start(conn(2), Request::Subscribe(subscription(1, "devices/+/alarm", false)));
    assert!(world.take(conn(2)).is_empty(), "others have their turn in between");
    world.settle_down();
    assert_eq!(world.take(conn(2)), ["fire"]);
}

#[test]
fn many_last_values_are_all_there_after_a_restart() {
    let mut world = World::new();
    for n in 0..25_001 {
        world.ask(conn(1), retained(&format!("a/{n}"), &n.to_string(), AtMostOnce));
    }
    let mut world = world.restarted();
    assert_eq!(world.stats().last_values, 25_001);
    for n in ["0", "9999", "10000", "25000"] {
        world.subscribe(conn(2), 1, &format!("a/{n}"), false);
        assert_eq!(world.take(conn(2)), [n]);
    }
}
