//! Owners, grants and denies of mailboxes.

use broker::AuditKind;
use mq9::ErrorKind;
use mq9::mailbox::MailboxQuery;
use security::{Action, Role};
use testkit::{Change, NatsClient};

use crate::harness::*;

/// Each operation with its action, in an order in which all succeed with [`BODY`].
const OPERATIONS: [(&str, &str); 11] = [
    ("MSG.SEND.box", "publish"),
    ("MAILBOX.MSG.box", "publish"),
    ("MAILBOX.INFO.box", "describe"),
    ("MSG.FETCH.box", "consume"),
    ("MSG.ACK.box", "consume"),
    ("MSG.QUERY.box", "consume"),
    ("MAILBOX.LIST.box", "consume"),
    ("GROUP.DELETE.box", "consume"),
    ("MSG.DELETE.box.0", "purge"),
    ("MAILBOX.DELETE.box.1", "purge"),
    ("MAILBOX.REMOVE.box", "delete"),
];
const BODY: &str = r#"{"group_name": "g", "msg_id": 0, "deliver": "earliest"}"#;

#[test]
fn each_operation_needs_the_grant_for_its_action() {
    let node = Node::with_mail(0);
    let stranger = node.user("eve", CREATOR);
    for (operation, action) in OPERATIONS {
        assert_eq!(stranger.code(operation, BODY), 403, "{operation}");
        node.user("bob", &[&format!("allow {action} mailbox box")]).ok(operation, BODY);
    }
}

#[test]
fn owner_needs_no_grant_but_obeys_a_deny() {
    let node = Node::with_mail(0);
    for (operation, action) in OPERATIONS {
        node.set_grants("root", &[&format!("deny {action} mailbox box")]);
        assert_eq!(node.code(operation, BODY), 403, "{operation}");

        node.set_grants("root", &[]);
        node.ok(operation, BODY);
    }
}

#[test]
fn create_needs_a_grant_for_the_address() {
    let node = Node::start();
    let ada = node.user("ada", &["allow create mailbox ada.*"]);
    for (name, code) in [("ada.inbox", OK), ("bob.inbox", 403), ("", 403)] {
        assert_eq!(ada.code("MAILBOX.CREATE", json!({"name": name})), code, "{name}");
    }
}

#[test]
fn stranger_can_only_send_to_a_public_or_generated_address() {
    let node = Node::start();
    let eve = node.user("eve", &[]);
    for created in [node.create("", ""), node.create("open", r#"{"public": true}"#)] {
        let address = text(&created["mail_address"]);
        eve.send(&address, &[], "m");
        assert_eq!(eve.code(format!("MSG.QUERY.{address}"), ""), 403);
    }
}

#[test]
fn create_accepts_the_mailbox_of_another_user_only_when_both_are_public() {
    let node = Node::with_mail(0);
    node.create("open", r#"{"public": true}"#);
    let eve = node.user("eve", CREATOR);

    for (body, code) in [
        (r#"{"name": "open", "public": true}"#, OK),
        (r#"{"name": "open", "idempotent": true}"#, 409),
        (r#"{"name": "box", "public": true}"#, 409),
        (r#"{"dead_letter": "open"}"#, 400),
        (r#"{"dead_letter": "box"}"#, 403),
    ] {
        assert_eq!(eve.code("MAILBOX.CREATE", body), code, "{body}");
    }
}

#[test]
fn anonymous_client_owns_nothing() {
    let node = Node::start();
    let anonymous = Client(NatsClient::connect(&node.server));
    anonymous.register("a", "");

    let role = Role { name: security::ANONYMOUS.into(), grants: Vec::new() };
    node.server.change_policy(Change::PutRole(role));
    assert_eq!(anonymous.code("MSG.QUERY.agent.a", ""), 403);
    assert_eq!(anonymous.code("API.AGENT.DEREGISTER.a", ""), 403);
}

#[test]
fn scoped_token_does_not_own_the_mailboxes_of_its_user() {
    let node = Node::with_mail(0);
    let token = node.scoped_caller("root", &[]);
    let checked = node.tenant().mailboxes.check(&token, Action::Consume, "box");
    assert_eq!(checked.unwrap_err().kind, ErrorKind::Denied);
}

#[test]
fn lists_show_only_what_the_caller_may_see() {
    let node = Node::with_mail(0);
    node.create("hidden", r#"{"public": true}"#);
    node.create("open", r#"{"public": true}"#);
    node.user("eve", CREATOR).create("own", "");
    node.set_grants("eve", &["deny describe mailbox hidden"]);

    for (public_only, address, owner) in [(false, "own", "eve"), (true, "open", "")] {
        let query = MailboxQuery { public_only, ..MailboxQuery::default() };
        let page = block_on(node.tenant().mailboxes.list(&node.caller("eve"), query));
        assert_eq!(column(&json!(page.mailboxes), "address"), [address]);
        assert_eq!(page.mailboxes[0].owner, owner);
    }
}

#[test]
fn deny_for_the_subject_of_a_request_applies() {
    let node = Node::with_mail(0);
    node.set_grants("root", &["deny publish subject $mq9/AI/MSG/SEND/**"]);
    assert_eq!(node.code("MSG.SEND.box", ""), 403);
    assert_eq!(node.stored_ids("box"), NONE);
    assert_eq!(node.audited(AuditKind::Denial, "root"), ["publish subject $mq9/AI/MSG/SEND/box"]);
}

#[test]
fn waiting_fetch_fails_when_its_grant_is_revoked() {
    let node = Node::with_mail(0);
    let bob = node.user("bob", &["allow consume mailbox box"]);
    let waiting = bob.begin("MSG.FETCH.box", "");

    node.set_grants("bob", &[]);
    node.fill("box", 1);
    assert_eq!(waiting.reply()["code"], 403);
    assert_eq!(node.audited(AuditKind::Denial, "bob"), ["consume mailbox box"]);
}

#[test]
fn delayed_message_is_dropped_when_its_sender_is_denied_meanwhile() {
    let node = Node::with_mail(0);
    node.send("box", &[("mq9-delay", "1")], "m");
    node.set_grants("root", &["deny publish mailbox box"]);

    jump(secs(1));
    assert_has(&node.info("box"), r#"{"messages": 0, "delayed": 0}"#);
    assert_eq!(node.metric(|it| &it.rejected), 1);
    assert_eq!(node.audited(AuditKind::Denial, "root"), ["publish mailbox box"]);
}

#[test]
fn deletions_are_audited() {
    let node = Node::with_mail(0);
    node.fetch(1);
    node.ok("GROUP.DELETE.box", BODY);
    node.ok("MAILBOX.REMOVE.box", "");

    let actions = node.audited(AuditKind::Change, "root");
    assert_eq!(actions, ["delete group g of mailbox box", "delete mailbox box"]);
}
