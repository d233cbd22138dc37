//! Version 1 of the protocol, in which clients subscribe to mailboxes.

use crate::harness::*;

fn subscribe(client: &Client, rest: &str) -> u64 {
    client.0.subscribe(&format!("$mq9.AI.MAILBOX.MSG.{rest}"))
}

fn received(client: &Client, sid: u64) -> Vec<u64> {
    client.0.take(sid).iter().map(|it| text(&it.json()["msg_id"]).parse().unwrap()).collect()
}

/// Starts a server whose mailbox `a.b` has one message of each priority, the lowest first.
fn with_all_priorities() -> Node {
    let node = Node::start();
    node.create("a.b", "");
    for rest in ["a.b.low", "a.b", "a.b.high", "a.b.critical"] {
        node.ok(format!("MAILBOX.MSG.{rest}"), "hi");
    }
    node
}

#[test]
fn subscription_selects_priorities() {
    let node = with_all_priorities();
    for (rest, expected) in [
        ("a.b.*", &[3, 2, 1, 0][..]),
        ("a.b.>", &[3, 2, 1, 0]),
        ("a.b.high", &[3, 2]),
        ("a.b.urgent", &[2]),
        ("a.b", &[1]),
    ] {
        assert_eq!(received(&node, subscribe(&node, rest)), expected, "{rest}");
    }
}

#[test]
fn subscriber_gets_new_messages_in_envelopes_unless_they_are_empty() {
    let node = Node::with_mail(0);
    let sid = subscribe(&node, "box.*");
    node.ok("MAILBOX.MSG.box.high", "hi");
    node.ok("MAILBOX.MSG.box.high", "");

    let [full, empty]: [_; 2] = node.0.take(sid).try_into().unwrap();
    let envelope = r#"{"msg_id": "0", "priority": "high", "payload": "aGk=", "ts": 1800000000}"#;
    assert_eq!(full.subject, "$mq9.AI.MAILBOX.MSG.box.high");
    assert_eq!(full.json(), parse(envelope));
    assert_eq!(empty.text(), "");
}

#[test]
fn queue_group_shares_a_durable_position() {
    let node = Node::with_mail(0);
    let members = [(); 2].map(|()| subscribe(&node, "box q"));
    node.fill("box", 3);
    node.ok("MAILBOX.MSG.box.low", "not selected");

    let mut all = members.map(|sid| received(&node, sid)).concat();
    all.sort_unstable();
    assert_eq!(all, [0, 1, 2]);

    let node = node.crash_and_restart();
    assert_eq!(received(&node, subscribe(&node, "box.* q")), [3]);
}

#[test]
fn ended_subscription_takes_no_message_from_its_group() {
    let node = Node::with_mail(0);
    let sid = subscribe(&node, "box q");
    node.0.connection().send(format!("UNSUB {sid}\r\n"));
    node.fill("box", 1);
    assert_eq!(received(&node, subscribe(&node, "box q")), [0]);
}

#[test]
fn subscription_ends_with_the_reason_when_its_mailbox_is_deleted() {
    let node = Node::with_mail(0);
    subscribe(&node, "box");
    node.ok("MAILBOX.REMOVE.box", "");
    assert!(node.0.take_errors()[0].contains("(mailbox box does not exist)"));
}

#[test]
fn subscription_needs_the_consume_grant() {
    let node = Node::with_mail(1);
    let eve = node.user("eve", &["allow publish,describe mailbox box"]);
    assert_eq!(received(&eve, subscribe(&eve, "box")), NONE);
    assert_eq!(eve.0.take_errors().len(), 1);
}

#[test]
fn subscription_omits_denied_subjects() {
    let node = with_all_priorities();
    let deny = "deny consume subject $mq9/AI/MAILBOX/MSG/a/b/high";
    let eve = node.user("eve", &["allow consume mailbox **", deny]);
    assert_eq!(received(&eve, subscribe(&eve, "a.b.*")), [1, 0]);

    subscribe(&eve, "a.b.high");
    assert_eq!(eve.0.take_errors().len(), 1);
}

#[test]
fn list_has_the_remaining_messages_in_the_order_of_their_ids() {
    let node = with_all_priorities();
    assert_eq!(node.ok("MAILBOX.DELETE.a.b.2", ""), json!({"deleted": true}));

    let expected = r#"{"mail_id": "a.b", "messages": [
        {"msg_id": "0", "priority": "low", "ts": 1800000000},
        {"msg_id": "1", "priority": "normal", "ts": 1800000000},
        {"msg_id": "3", "priority": "high", "ts": 1800000000}]}"#;
    assert_eq!(node.ok("MAILBOX.LIST.a.b", ""), parse(expected));
}
