//! The creation, listing and expiry of mailboxes, and the options and queries of messages.

use mq9::ErrorKind;
use mq9::mailbox::{MailboxQuery, NewMessage};

use crate::harness::*;

#[test]
fn create_stores_the_settings() {
    let node = Node::with_mail(0);
    let settings = r#"{"ttl": 5, "desc": "d", "max_deliveries": 3, "dead_letter": "box"}"#;
    let created = node.create("jobs", settings);
    assert_eq!(created, json!({"mail_address": "jobs", "mail_id": "jobs", "created": true}));

    assert_has(
        &node.crash_and_restart().info("jobs"),
        r#"{"address": "jobs", "owner": "root", "description": "d", "public": false,
            "created_ms": 1800000000000, "expires_ms": 1800000005000, "max_deliveries": 3,
            "dead_letter": "box", "messages": 0, "groups": []}"#,
    );
}

#[test]
fn create_generates_an_address_when_the_name_is_empty() {
    let node = Node::start();
    let [first, second] = [(); 2].map(|()| text(&node.create("", "")["mail_address"]));
    assert_eq!(first.strip_prefix("m-").map(str::len), Some(32));
    assert_ne!(first, second);
}

#[test]
fn create_checks_the_address() {
    let node = Node::start();
    for name in ["a-b_c.d", "邮箱", "m", &filler(128)] {
        node.create(name, "");
    }
    for name in ["a..b", ".a", "a.", "a b", "a/b", "a*", "m-1", &filler(129)] {
        assert_eq!(node.code("MAILBOX.CREATE", json!({"name": name})), 400, "{name}");
    }
}

#[test]
fn idempotent_create_keeps_the_first_settings() {
    let node = Node::with_mail(1);
    assert_eq!(node.create("box", r#"{"idempotent": true, "desc": "new"}"#)["created"], false);
    assert_has(&node.info("box"), r#"{"description": "", "messages": 1}"#);
}

#[test]
fn invalid_requests_get_their_codes() {
    let node = Node::with_mail(1);
    for (operation, body, code) in [
        ("MAILBOX.CREATE", "{", 400),
        ("MAILBOX.CREATE", r#"{"name": "box"}"#, 409),
        ("MAILBOX.CREATE", r#"{"max_deliveries": 0}"#, 400),
        ("MAILBOX.CREATE", r#"{"dead_letter": "absent"}"#, 404),
        ("MAILBOX.UNKNOWN", "", 400),
        ("MSG.SEND.absent", "", 404),
        ("MSG.SEND.a!", "", 400),
        ("MSG.DELETE.box.x", "", 400),
        ("MSG.DELETE.box.1", "", 404),
        ("MSG.FETCH.box", r#"{"deliver": "never"}"#, 400),
        ("MSG.FETCH.box", r#"{"config": {"lease_ms": 100}}"#, 400),
        ("MSG.ACK.box", r#"{"group_name": "g", "msg_id": 1}"#, 404),
        ("MSG.ACK.box", r#"{"group_name": "", "msg_id": 0}"#, 400),
        ("MSG.ACK.box", r#"{"group_name": "g", "msg_id": 0, "mail_address": "other"}"#, 400),
        ("MSG.ACK.box", r#"{"group_name": "g", "msg_id": 0, "action": "other"}"#, 400),
        ("MSG.ACK.box", r#"{"group_name": "g", "msg_id": 0, "action": "retry"}"#, 400),
        ("GROUP.DELETE.box", r#"{"group_name": "g"}"#, 404),
    ] {
        assert_eq!(node.code(operation, body), code, "{operation} {body}");
    }
}

#[test]
fn mailbox_expires_after_the_default_ttl_unless_its_ttl_is_zero() {
    let node = Node::with_mail(2);
    node.create("lasting", r#"{"ttl": 0}"#);

    assert_after(secs(86_400), &|| node.code("MAILBOX.INFO.box", "") == 404);
    assert_has(&node.info("lasting"), r#"{"expires_ms": null}"#);
    assert_eq!(node.metric(|it| &it.expired), 2);
    assert_eq!(node.contents("mq9.mail").records, 0);
}

#[test]
fn public_list_has_pages_of_the_existing_public_mailboxes() {
    let node = Node::start();
    for name in ["d", "c", "b", "a"] {
        node.create(name, r#"{"public": true, "desc": "open"}"#);
    }
    node.ok("MAILBOX.REMOVE.b", "");
    node.create("b", "");

    let first = node.ok("PUBLIC.LIST", r#"{"limit": 1}"#);
    assert_has(&first, r#"{"mailboxes": [{"mail_id": "a", "desc": "open"}], "next": "a"}"#);

    let last = node.ok("PUBLIC.LIST", r#"{"limit": 2, "after": "a"}"#);
    assert_eq!(column(&last["mailboxes"], "mail_id"), ["c", "d"]);
    assert!(last["next"].is_null());
}

#[test]
fn list_applies_its_prefix_and_its_condition() {
    let node = Node::start();
    for name in ["a", "aa", "b", "b.1", "b.2", "c"] {
        node.create(name, "");
    }

    let query = MailboxQuery { prefix: "b".into(), after: Some("a".into()), ..<_>::default() };
    let mailboxes = node.tenant().mailboxes;
    let root = node.caller("root");
    let page = block_on(mailboxes.list_matching(&root, query, |it| it != "b.1", |_| false));
    assert_eq!(column(&json!(page.mailboxes), "address"), ["b", "b.2"]);
}

#[test]
fn message_keeps_its_fields_across_a_crash() {
    let node = Node::with_mail(0);
    let headers =
        [("MQ9-Priority", "urgent"), ("mq9-key", "k"), ("mq9-tags", "a, b,"), ("Trace", "1")];
    node.send("box", &headers, "hi");

    let node = node.crash_and_restart();
    let message = &node.ok("MSG.QUERY.box", "")["messages"][0];
    assert_has(
        message,
        r#"{"msg_id": 0, "payload": "aGk=", "encoding": "base64", "priority": "urgent", "key": "k",
            "tags": ["a", "b"], "sender": "root", "headers": {"Trace": "1"},
            "create_time": 1800000000, "deliveries": null}"#,
    );
    assert_eq!(message["header"], json!(b"NATS/1.0\r\nTrace: 1\r\n\r\n"));
    assert_eq!(node.info("box")["bytes"], 11);
}

#[test]
fn text_encoding_applies_only_to_utf8() {
    let node = Node::with_mail(1);
    node.0.publish("$mq9.AI.MSG.SEND.box", "", &[], b"\xff");
    assert_eq!(column(&node.messages("box"), "payload"), ["m", "/w=="]);
    assert_eq!(column(&node.messages("box"), "encoding"), ["text", "base64"]);
}

#[test]
fn sender_cannot_set_the_headers_of_the_service() {
    let node = Node::with_mail(0);
    let names = ["sender", "id", "mailbox-id", "expires-ms", "dead-letter-source"];
    let names = names.map(|name| format!("mq9-{name}"));
    node.send("box", &names.each_ref().map(|name| (name.as_str(), "7")), "m");

    let messages = node.crash_and_restart().messages("box");
    assert_has(&messages[0], r#"{"msg_id": 0, "sender": "root", "headers": {}, "header": null}"#);
}

#[test]
fn send_rejects_malformed_headers_and_tags() {
    let node = Node::with_mail(0);
    let headers = [("", "v"), ("a:b", "v"), ("a\n", "v"), ("a", "v\r"), ("a", "v\n")];
    let headers = headers.map(|(name, value)| NewMessage {
        headers: vec![(name.into(), value.into())],
        ..NewMessage::default()
    });
    let tags = ["", "a,b"].map(|tag| NewMessage { tags: vec![tag.into()], ..<_>::default() });

    for message in headers.into_iter().chain(tags) {
        let sent = block_on(node.tenant().mailboxes.send(&node.caller("root"), "box", message));
        assert_eq!(sent.unwrap_err().kind, ErrorKind::Invalid);
    }
    assert_eq!(node.try_send("box", &[("mq9-ttl", "soon")], "m")["code"], 400);
}

#[test]
fn key_replaces_only_the_message_of_the_same_sender() {
    let node = Node::with_mail(0);
    let eve = node.user("eve", &["allow publish mailbox box"]);
    node.send("box", &[("mq9-key", "k"), ("mq9-priority", "low")], "old");
    eve.send("box", &[("mq9-key", "k")], "foreign");
    for key in ["k", "other", "", ""] {
        node.send("box", &[("mq9-key", key)], "new");
    }

    assert_eq!(ids(&node.ok("MSG.QUERY.box", r#"{"key": "k"}"#)), [1, 2]);
    assert_eq!(node.crash_and_restart().stored_ids("box"), [1, 2, 3, 4, 5]);
}

#[test]
fn query_returns_the_oldest_messages_that_meet_all_conditions() {
    let node = Node::with_mail(0);
    // So many tags defeat the Bloom filter of the index.
    let many: String = (0..63).map(|number| format!("{number},")).collect();
    node.send("box", &[("mq9-tags", &format!("{many}a"))], "m");
    jump(secs(1));
    node.send("box", &[("mq9-tags", "a,b"), ("mq9-key", "k")], "m");
    node.send("box", &[("mq9-tags", "b"), ("mq9-priority", "critical")], "m");

    for (query, expected) in [
        (r#"{"limit": 0, "key": ""}"#, &[0, 1, 2][..]),
        (r#"{"limit": 2}"#, &[0, 1]),
        (r#"{"tags": ["b"]}"#, &[1, 2]),
        (r#"{"tags": ["a", "b"]}"#, &[1]),
        (r#"{"since": 1800000001}"#, &[1, 2]),
        (r#"{"from_id": 2}"#, &[2]),
        (r#"{"key": "k", "from_id": 2}"#, &[]),
    ] {
        assert_eq!(ids(&node.ok("MSG.QUERY.box", query)), expected, "{query}");
    }
}

#[test]
fn expired_message_is_hidden_from_every_request() {
    let node = Node::with_mail(0);
    node.send("box", &[("mq9-ttl", "2")], "m");
    node.send("box", &[("mq9-ttl", "0")], "m");

    assert_after(secs(2), &|| node.stored_ids("box") == [1]);
    assert_eq!(ids(&node.ok("MSG.FETCH.box", r#"{"deliver": "earliest"}"#)), [1]);
    assert_eq!(ids(&node.ok("MAILBOX.LIST.box", "")), ["1"]);
    assert_eq!(node.code("MSG.DELETE.box.0", ""), 404);
    assert_eq!(node.fetch(9), [1]);

    node.ok("GROUP.DELETE.box", r#"{"group_name": "g"}"#);
    assert_eq!(node.lease(9), [1]);
}

#[test]
fn expired_messages_leave_the_stream_after_a_restart() {
    let node = Node::with_mail(1);
    node.send("box", &[("mq9-ttl", "2")], "m");
    node.send("box", &[("mq9-ttl", "5")], "m");
    let node = node.crash_and_restart();

    for remaining in [2, 1] {
        jump(secs(3));
        assert_eq!(node.contents("mq9.mail").records, remaining);
    }
    assert_eq!(node.metric(|it| &it.expired), 2);
}

#[test]
fn delayed_message_gets_its_id_and_time_when_it_is_due() {
    let node = Node::with_mail(0);
    assert_eq!(node.send("box", &[("mq9-delay", "5")], "late"), -1);
    node.fill("box", 1);
    assert_has(&node.info("box"), r#"{"messages": 1, "delayed": 1, "bytes": 5}"#);

    assert_after(secs(5), &|| node.stored_ids("box") == [0, 1]);
    assert_has(&node.messages("box")[1], r#"{"payload": "late", "create_time": 1800000005}"#);
    assert_has(&node.info("box"), r#"{"messages": 2, "delayed": 0, "bytes": 5}"#);
    assert_eq!(node.contents("mq9.state").records, 1);
}

#[test]
fn ttl_of_a_delayed_message_counts_from_its_sending() {
    let node = Node::with_mail(0);
    node.send("box", &[("mq9-delay", "5"), ("mq9-ttl", "7")], "m");
    assert_after(secs(7), &|| node.stored_ids("box").is_empty());
}

#[test]
fn delay_must_end_before_the_mailbox_expires() {
    let node = Node::with_mail(0);
    node.send("box", &[("mq9-delay", "86399")], "m");
    assert_eq!(node.try_send("box", &[("mq9-delay", "86400")], "m")["code"], 400);
}

#[test]
fn metrics_follow_the_messages() {
    let node = Node::with_mail(3);
    node.send("box", &[], "12345");
    node.try_send("absent", &[], "m");
    node.fetch(2);
    assert_has(&node.ok("MSG.DELETE.box.0", ""), r#"{"error": "", "deleted": true}"#);

    assert_eq!(node.metric(|it| &it.mailboxes), 1);
    assert_eq!(node.metric(|it| &it.messages), 3);
    assert_eq!(node.metric(|it| &it.bytes), 7);
    assert_eq!(node.metric(|it| &it.sent), 4);
    assert_eq!(node.metric(|it| &it.fetched), 2);
    assert_eq!(node.metric(|it| &it.rejected), 1);
}
