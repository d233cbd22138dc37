//! Fetches without leases: positions, waits, and workers that share a group.

use crate::harness::*;

const LONG_WAIT: &str = r#"{"max_wait_ms": 60000}"#;

#[test]
fn fetch_orders_by_priority_and_then_by_age() {
    let node = Node::with_mail(0);
    for priority in ["low", "unknown", "urgent", "critical", "normal"] {
        node.send("box", &[("mq9-priority", priority)], "m");
    }

    let reply = node.ok("MSG.FETCH.box", r#"{"deliver": "earliest"}"#);
    let shown = column(&reply["messages"], "priority");
    assert_eq!(shown, ["critical", "urgent", "normal", "normal", "normal"]);
    assert_eq!(ids(&reply), [3, 2, 1, 4, 0]);
    assert_eq!(node.fetch(4), [3, 2, 1, 4]);
}

#[test]
fn fetch_starts_at_the_requested_position() {
    let node = Node::with_mail(1);
    jump(secs(1));
    node.fill("box", 2);

    for (position, expected) in [
        ("", &[][..]),
        (r#"{"deliver": "latest"}"#, &[]),
        (r#"{"deliver": "from_id", "from_id": 2}"#, &[2]),
        (r#"{"deliver": "from_time", "from_time": 1800000001}"#, &[1, 2]),
        (r#"{"deliver": "from_time", "from_time": 1800000002}"#, &[]),
    ] {
        let body = with(json!({"config": {"max_wait_ms": 0, "lease_ms": 0}}), position);
        assert_eq!(ids(&node.ok("MSG.FETCH.box", body)), expected, "{position}");
    }
}

#[test]
fn waiting_fetch_returns_when_a_message_arrives() {
    let node = Node::with_mail(1);
    let waiting = node.begin("MSG.FETCH.box", "");
    node.fill("box", 1);
    assert_eq!(ids(&waiting.reply()), [1]);
}

#[test]
fn waiting_fetch_returns_shortly_before_its_wait_ends() {
    let node = Node::with_mail(0);
    for (wait_ms, answered_ms) in [(None, 475), (Some(10_000), 9_800), (Some(90_000), 60_000)] {
        let waiting = node.begin_fetch("box", json!({"max_wait_ms": wait_ms}));
        assert_after(ms(answered_ms), &|| waiting.is_answered());
    }
}

#[test]
fn waiting_fetch_fails_when_its_group_or_mailbox_is_deleted() {
    let node = Node::with_mail(0);
    for operation in ["GROUP.DELETE.box", "MAILBOX.REMOVE.box"] {
        let waiting = node.begin_fetch("box", LONG_WAIT);
        node.ok(operation, r#"{"group_name": "g"}"#);
        assert_eq!(waiting.reply()["code"], 404, "{operation}");
    }
}

#[test]
fn new_group_keeps_its_position_across_a_crash() {
    let node = Node::with_mail(1);
    node.ok("MSG.FETCH.box", r#"{"group_name": "g", "config": {"max_wait_ms": 0}}"#);
    node.fill("box", 1);
    assert_eq!(node.crash_and_restart().fetch(9), [1]);
}

#[test]
fn ack_durably_moves_one_priority_and_never_back() {
    let node = Node::with_mail(0);
    node.send("box", &[("mq9-priority", "urgent")], "m");
    node.fill("box", 3);
    node.ack("box", 2, "");
    node.ack("box", 1, "ack");

    let node = node.crash_and_restart();
    assert_eq!(node.fetch(9), [0, 3]);
    let expected = r#"{"messages": 4, "groups": [{"name": "g", "leased": false, "unacked": 2}]}"#;
    assert_has(&node.info("box"), expected);
}

#[test]
fn ack_succeeds_when_the_message_was_deleted() {
    let node = Node::with_mail(1);
    node.ok("MSG.DELETE.box.0", "");
    node.ack("box", 0, "ack");
}

#[test]
fn force_deliver_durably_discards_acknowledgements_and_holds() {
    let node = Node::with_mail(3);
    let other = node.log_in("root");
    other.fetch(2);
    node.fetch(1);
    other.ack("box", 0, "ack");
    node.ack("box", 2, "ack");

    let reset = r#"{"group_name": "g", "deliver": "earliest", "force_deliver": true}"#;
    assert_eq!(ids(&node.ok("MSG.FETCH.box", reset)), [0, 1, 2]);
    assert_eq!(node.crash_and_restart().fetch(9), [0, 1, 2]);
}

#[test]
fn deleted_group_stays_deleted_after_a_crash() {
    let node = Node::with_mail(3);
    (0..3).for_each(|id| node.ack("box", id, "ack"));
    node.ok("GROUP.DELETE.box", r#"{"group_name": "g"}"#);
    assert_has(&node.crash_and_restart().info("box"), r#"{"groups": []}"#);
}

#[test]
fn fetched_messages_are_withheld_until_their_connection_closes() {
    let node = Node::with_mail(6);
    let other = node.log_in("root");
    assert_eq!(other.fetch(3), [0, 1, 2]);
    assert_eq!(node.fetch(9), [3, 4, 5]);
    assert_eq!(other.fetch(9), [0, 1, 2]);

    node.ack("box", 5, "ack");
    other.ack("box", 0, "ack");
    assert_eq!(node.info("box")["groups"][0]["unacked"], 2);

    let waiting = node.begin_fetch("box", LONG_WAIT);
    assert!(!waiting.is_answered());
    other.close();
    assert_eq!(ids(&waiting.reply()), [1, 2]);
}

#[test]
fn hold_ends_after_its_timeout_which_fetches_and_acks_restart() {
    let node = Node::configured(&|it| it.limits.hold_timeout = secs(10));
    node.create("box", "");
    node.fill("box", 2);
    let other = node.log_in("root");
    other.fetch(9);
    let waiting = node.begin_fetch("box", LONG_WAIT);

    jump(secs(9));
    other.fetch(9);
    jump(secs(9));
    other.ack("box", 0, "ack");

    assert_after(secs(10), &|| waiting.is_answered());
    assert_eq!(other.fetch(9), NONE);
    assert_eq!(node.fetch(9), [1]);
}

#[test]
fn ack_after_a_crash_does_not_cover_the_messages_of_other_workers() {
    let node = Node::with_mail(5);
    let other = node.log_in("root");
    other.fetch(2);
    node.fetch(2);

    let node = node.crash_and_restart();
    node.ack("box", 3, "ack");
    node.ack("box", 1, "ack");
    assert_eq!(node.crash_and_restart().fetch(9), [0, 2, 4]);
}

#[test]
fn ack_covers_all_earlier_messages_again_when_a_shared_group_has_caught_up() {
    let node = Node::with_mail(2);
    let other = node.log_in("root");
    other.fetch(1);
    node.fetch(1);
    node.ack("box", 1, "ack");
    other.ack("box", 0, "ack");

    node.fill("box", 3);
    assert_eq!(other.fetch(9), [2, 3, 4]);
    other.close();
    node.ack("box", 3, "ack");
    assert_eq!(node.fetch(9), [4]);
}
