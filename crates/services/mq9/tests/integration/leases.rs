//! Leased fetches, their outcomes and dead letters.

use mq9::mailbox::Query;

use crate::harness::*;

const WAITING_LEASE: &str = r#"{"lease_ms": 10000, "max_wait_ms": 60000}"#;

/// Starts a server whose mailbox `box` has two deliveries and the dead-letter mailbox `dead`.
fn with_dead_letters(messages: usize) -> Node {
    let node = Node::start();
    node.create("dead", "");
    node.create("box", r#"{"max_deliveries": 2, "dead_letter": "dead"}"#);
    node.fill("box", messages);
    node
}

/// Asserts that a fetch gets message 0 again after this time, within the precision of a wakeup.
#[track_caller]
fn assert_redelivered_after(time_ms: u64, waiting: &Pending<'_>) {
    jump(ms(time_ms - 1));
    assert!(!waiting.is_answered());

    jump(ms(200));
    assert_has(&waiting.reply()["messages"][0], r#"{"msg_id": 0, "deliveries": 2}"#);
}

#[test]
fn lease_returns_each_message_once_by_priority() {
    let node = Node::with_mail(3);
    node.send("box", &[("mq9-priority", "urgent")], "m");

    let first = r#"{"group_name": "g", "config": {"lease_ms": 10000, "num_msgs": 2}}"#;
    assert_eq!(ids(&node.ok("MSG.FETCH.box", first)), [3, 0]);
    assert_eq!(node.lease(9), [1, 2]);
    assert_eq!(node.lease(9), NONE);
    assert_has(&node.info("box")["groups"][0], r#"{"leased": true, "unacked": null}"#);
}

#[test]
fn each_group_leases_from_its_own_position() {
    let node = Node::with_mail(3);
    node.lease(9);

    let other = r#"{"group_name": "h", "deliver": "from_id", "from_id": 1,
        "config": {"lease_ms": 100}}"#;
    assert_eq!(ids(&node.ok("MSG.FETCH.box", other)), [1, 2]);
}

#[test]
fn lease_lasts_between_100_milliseconds_and_12_hours() {
    let node = Node::with_mail(0);
    for (lease_ms, code) in [(99, 400), (100, OK), (43_200_000, OK), (43_200_001, 400)] {
        let reply = node.begin_fetch("box", json!({"lease_ms": lease_ms})).reply();
        assert_eq!(code_of(&reply), code, "{lease_ms}");
    }
}

#[test]
fn group_rejects_the_requests_of_the_other_kind() {
    let node = Node::with_mail(2);
    node.lease(1);
    node.ok("MSG.ACK.box", r#"{"group_name": "plain", "msg_id": 0}"#);

    for (body, code) in [
        (r#"{"group_name": "g"}"#, 409),
        (r#"{"group_name": "plain", "config": {"lease_ms": 100}}"#, 409),
        (r#"{"group_name": "g", "force_deliver": true, "config": {"lease_ms": 100}}"#, 400),
    ] {
        assert_eq!(node.code("MSG.FETCH.box", body), code, "{body}");
    }
    assert_eq!(node.code("MSG.ACK.box", r#"{"group_name": "g", "msg_id": 1}"#), 409);
}

#[test]
fn waiting_fetch_gets_a_message_when_its_lease_ends() {
    let node = Node::with_mail(1);
    node.lease(1);
    assert_redelivered_after(10_000, &node.begin_fetch("box", WAITING_LEASE));
}

#[test]
fn extend_starts_the_lease_again() {
    let node = Node::with_mail(1);
    node.lease(1);
    let waiting = node.begin_fetch("box", WAITING_LEASE);
    jump(secs(6));

    node.ack("box", 0, "extend");
    assert_redelivered_after(10_000, &waiting);
}

#[test]
fn retry_returns_the_message_after_its_delay() {
    let node = Node::with_mail(1);
    node.lease(1);
    let waiting = node.begin_fetch("box", WAITING_LEASE);

    let retry = r#"{"group_name": "g", "msg_id": 0, "action": "retry", "delay_ms": 2000}"#;
    node.ok("MSG.ACK.box", retry);
    assert_redelivered_after(2_000, &waiting);
}

#[test]
fn latest_lease_time_applies_to_the_group() {
    let node = Node::with_mail(2);
    node.begin_fetch("box", r#"{"lease_ms": 100, "num_msgs": 1}"#).reply();
    node.ack("box", 0, "ack");
    node.ok("MSG.DELETE.box.0", "");

    assert_eq!(node.lease(9), [1]);
    jump(secs(9));
    assert_eq!(node.lease(9), NONE);
}

#[test]
fn ack_durably_covers_only_its_own_message() {
    let node = Node::with_mail(3);
    node.lease(9);
    node.ack("box", 1, "ack");

    let node = node.crash_and_restart();
    jump(secs(11));
    assert_eq!(node.lease(9), [0, 2]);
}

#[test]
fn dead_letter_names_its_source_and_has_no_key_or_ttl() {
    let node = with_dead_letters(1);
    let headers = [("mq9-key", "k"), ("mq9-ttl", "60"), ("mq9-tags", "t"), ("Own", "1")];
    node.send("box", &headers, "bad");
    node.lease(9);
    node.ack("box", 1, "reject");
    jump(secs(61));

    let root = node.caller("root");
    let letters = block_on(node.tenant().mailboxes.query(&root, "dead", Query::default()));
    let letter = letters.unwrap().remove(0);
    assert_eq!(letter.source(), Some(("box", 1)));
    assert_eq!(letter.key, None);

    let retry = letter.into_retry();
    assert_eq!(retry.payload, "bad");
    assert_eq!(retry.tags, ["t"]);
    assert_eq!(retry.headers, [("Own".to_owned(), "1".to_owned())]);
}

#[test]
fn reject_makes_no_dead_letter_when_the_message_is_done() {
    let node = with_dead_letters(3);
    node.lease(9);
    for (id, action) in [(1, "reject"), (1, "reject"), (0, "ack"), (0, "reject")] {
        node.ack("box", id, action);
    }

    jump(secs(11));
    assert_eq!(node.lease(9), [2]);
    assert_eq!(node.stored_ids("dead"), [0]);
    assert_eq!(node.metric(|it| &it.dead_lettered), 1);
}

#[test]
fn rejected_message_is_skipped_when_there_is_no_dead_letter_mailbox() {
    let node = Node::with_mail(1);
    node.lease(1);
    node.ack("box", 0, "reject");

    jump(secs(11));
    assert_eq!(node.lease(1), NONE);
    assert_eq!(node.metric(|it| &it.abandoned), 1);
}

#[test]
fn message_becomes_one_dead_letter_after_its_last_lease() {
    let node = with_dead_letters(2);
    for expected in [&[0][..], &[0], &[1], &[1], &[], &[]] {
        assert_eq!(node.lease(1), expected);
        jump(secs(11));
    }
    assert_eq!(node.stored_ids("dead"), [0, 1]);
}

#[test]
fn last_leases_have_one_message_each() {
    let node = with_dead_letters(2);
    assert_eq!(node.lease(9), [0, 1]);
    jump(secs(11));
    node.send("box", &[("mq9-priority", "urgent")], "m");
    assert_eq!(node.lease(9), [2]);

    node.send("box", &[("mq9-priority", "low")], "m");
    for id in [0, 1, 3] {
        assert_eq!(node.lease(9), [id]);
    }
}

#[test]
fn dead_letter_waits_while_another_user_has_its_mailbox() {
    let node = with_dead_letters(1);
    node.ok("MAILBOX.REMOVE.dead", "");
    node.user("eve", CREATOR).create("dead", "");
    for _ in 0..3 {
        node.lease(1);
        jump(secs(11));
    }
    assert_eq!(node.stored_ids("dead"), NONE);

    node.ok("MAILBOX.REMOVE.dead", "");
    node.create("dead", "");
    assert_eq!(node.lease(1), NONE);
    assert_eq!(node.stored_ids("dead"), [0]);
}

#[test]
fn dead_letter_obeys_the_later_denies_of_the_creator() {
    let node = with_dead_letters(1);
    let worker = node.user("worker", &["allow consume mailbox **"]);
    worker.lease(1);

    for deny in ["deny consume mailbox box", "deny publish mailbox dead"] {
        node.set_grants("root", &[deny]);
        let reject = r#"{"group_name": "g", "msg_id": 0, "action": "reject"}"#;
        assert_eq!(worker.code("MSG.ACK.box", reject), 403, "{deny}");
    }

    jump(secs(11));
    assert_eq!(worker.lease(1), [0]);
    assert_eq!(worker.stored_ids("dead"), NONE);
}
