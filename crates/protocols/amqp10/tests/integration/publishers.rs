//! Incoming messages, their outcomes and the credit of publishers.

use std::time::Duration;

use security::{Credential, Role, User};
use testkit::{Change, PASSWORD, SubmitError, advance, unix_ms};

use crate::client::{
    ACCEPTED, Client, ONE_MESSAGE, RELEASED, closed, detached, options, rejected, start, start_with,
};
use crate::notation::{assert_has, encode};

const DURABLE: &str = "header(durable=true) @value 'a'";
const DELAYED: &str = "@annotations {:x-opt-delivery-delay 1000}";

#[test]
fn durable_message_is_accepted_after_its_write_and_before_the_end_of_its_link() {
    for ending in ["detach(handle=0)", "end()", "close()"] {
        let (server, client) = start();
        let link = client.sender("q");
        server.engine().hold_writes();
        assert_eq!(client.publish(link, DURABLE), "");
        assert_eq!(client.send(ending), "");

        server.engine().release_writes();
        assert_has(&client.frames(), &format!("state=accepted()) {ending}"));
    }
}

#[test]
fn only_a_durable_message_survives_a_crash() {
    let (server, client) = start();
    client.fill("q", "a");
    assert_eq!(client.publish(client.sender("q"), "@value 'b'"), ACCEPTED);

    let server = server.crash_and_restart();
    let client = Client::connect(&server);
    assert_eq!(client.bodies(client.receiver("/queues/q", 10)), "a");
}

#[test]
fn failed_write_is_rejected_unless_its_outcome_is_unknown() {
    for (error, answer) in [
        (SubmitError::Full, rejected("resource-limit-exceeded")),
        (SubmitError::InDoubt, closed("connection:forced")),
    ] {
        let (server, client) = start();
        let link = client.sender("q");
        server.engine().fail_writes(error);
        assert_eq!(client.publish(link, DURABLE), answer);
    }
}

#[test]
fn message_without_a_receiver_is_accepted_only_by_a_topic() {
    let (_server, client) = start();
    for (target, outcome) in [
        ("'/exchanges/amq.direct/key'", RELEASED),
        ("'/exchanges/amq.direct/key' capabilities=<:topic>", ACCEPTED),
        ("'/exchanges/amq.topic/key'", ACCEPTED),
        ("'/topic/key'", ACCEPTED),
    ] {
        let link = client.attach(&format!("target=target(address={target})"));
        assert_eq!(client.publish(link, "@value 'a'"), outcome, "{target}");
        assert_eq!(client.transfer(link, "settled=true", "@value 'a'"), "");
    }
}

#[test]
fn full_queue_rejects_a_message_and_drops_a_settled_one() {
    let (_server, client) = start();
    client.declare("q", ONE_MESSAGE);
    let link = client.sender("q");
    assert_eq!(client.publish(link, DURABLE), ACCEPTED);

    for message in [DURABLE, "@value 'a'"] {
        assert_eq!(client.transfer(link, "settled=true", message), "");
        assert_has(&client.publish(link, message), "rejected(");
    }
    assert_eq!(client.ready("q"), Some(1));
}

#[test]
fn malformed_message_detaches_its_link_only_if_it_is_settled() {
    let (_server, client) = start();
    let link = client.sender("q");
    let message = "@value null properties()";
    assert_eq!(client.publish(link, message), rejected("decode-error"));
    assert_eq!(client.transfer(link, "settled=true", message), detached(link, "decode-error"));
}

#[test]
fn invalid_transfer_detaches_its_link() {
    let (_server, client) = start();
    for (link, fields, condition) in [
        (client.sender("q"), "format=1", "not-implemented"),
        (client.sender("q"), "id=null", "invalid-field"),
        (client.receiver("q", 0), "", "illegal-state"),
    ] {
        assert_eq!(client.transfer(link, fields, DURABLE), detached(link, condition));
    }
    assert_eq!(client.ready("q"), Some(0));
}

#[test]
fn size_limit_applies_to_all_frames_of_a_message() {
    let mut options = options();
    options.node.limits.max_message_bytes = 1000;
    let (_server, client) = start_with(options);
    let link = client.sender("q");

    for (size, outcome) in [(1000, ACCEPTED), (1001, &detached(link, "link:message-size-exceeded"))]
    {
        let message = encode(&format!("@value '{}'", "a".repeat(size - 8)));
        assert_eq!(client.send_with("transfer(handle=0 id=0 more=true)", &message[..600]), "");
        assert_has(&client.send_with("transfer(handle=0)", &message[600..]), outcome);
    }
    assert_eq!(client.bodies(client.receiver("q", 2)), "a".repeat(992));
}

#[test]
fn aborted_message_uses_credit_and_is_discarded() {
    let (_server, client) = start();
    let link = client.sender("q");
    client.transfer(link, "more=true", "@value 'a'");
    assert_eq!(client.send("transfer(handle=0 more=true aborted=true)"), "");

    assert_eq!(client.publish(link, "@value 'b'"), ACCEPTED);
    assert_eq!(client.flow(link, "echo=true"), "flow(handle=0 count=2 credit=2046)");
    assert_eq!(client.bodies(client.receiver("q", 2)), "b");
}

#[test]
fn message_is_settled_when_only_its_first_frame_says_so() {
    let (_server, client) = start();
    client.transfer(client.sender("q"), "more=true settled=true", "header()");
    assert_eq!(client.send("transfer(handle=0) @value 'a'"), "");
    assert_eq!(client.ready("q"), Some(1));
}

#[test]
fn credit_is_renewed_when_half_of_it_is_free() {
    let (server, client) = start();
    let link = client.sender("q");
    client.connection.send(client.frame("transfer(handle=0 id=0 settled=true)", b"").repeat(1023));
    server.engine().hold_writes();
    assert_eq!(client.publish(link, DURABLE), "");
    assert_eq!(client.publish(link, DURABLE), "");

    server.engine().release_writes();
    assert_has(&client.frames(), "flow(handle=0 count=1025 credit=2047)");
}

#[test]
fn publisher_is_detached_when_its_queue_was_deleted() {
    let (_server, client) = start();
    for message in [DURABLE, DELAYED] {
        let link = client.sender("q");
        client.delete("q");
        assert_eq!(client.transfer(link, "settled=true", message), "");
        assert_eq!(client.publish(link, message), detached(link, "resource-deleted"));
    }
}

#[test]
fn publisher_is_detached_when_its_exchange_was_deleted() {
    let (_server, client) = start();
    client.manage("PUT /exchanges/x", "{}");
    let link = client.sender("/exchanges/x");
    client.manage("DELETE /exchanges/x", "null");
    assert_eq!(
        client.publish(link, DURABLE),
        format!("{RELEASED} {}", detached(link, "not-found"))
    );
}

#[test]
fn link_without_a_target_survives_bad_addresses() {
    let (_server, client) = start();
    let link = client.sender("");
    let keyed = |bytes| format!("to='/exchange/amq.direct' subject='{}'", "k".repeat(bytes));
    for (fields, outcome) in [
        ("", &*rejected("invalid-field")),
        ("to='/exchanges/missing'", &rejected("not-found")),
        ("to='/queues/missing'", RELEASED),
        (&keyed(255), RELEASED),
        (&keyed(256), &rejected("invalid-field")),
        ("to='q'", ACCEPTED),
    ] {
        assert_eq!(client.publish(link, &format!("properties({fields})")), outcome, "{fields}");
    }
}

#[test]
fn link_without_a_target_creates_a_deleted_queue_again() {
    let (server, client) = start();
    let link = client.sender("");
    let publish = || client.publish(link, "properties(to='q')");
    publish();
    client.delete("q");
    assert_eq!(publish(), ACCEPTED);

    Client::connect(&server).delete("q");
    assert_eq!(publish(), RELEASED);
    assert_eq!(publish(), ACCEPTED);
}

#[test]
fn jms_annotation_tells_a_topic_from_a_queue() {
    let (_server, client) = start();
    let topic = client.receiver("/topic/news", 10);
    let link = client.sender("");
    for kind in 0..4 {
        let annotations = format!("@annotations {{:x-opt-jms-dest {kind}i8}}");
        client.publish(link, &format!("{annotations} properties(to='news') @value '{kind}'"));
    }
    assert_eq!(client.bodies(topic), "13");
    assert_eq!(client.bodies(client.receiver("news", 10)), "02");
}

#[test]
fn delayed_message_arrives_when_it_is_due() {
    let (_server, client) = start();
    let delayed = "{'type' 'x-delayed-message' 'arguments' {'x-delayed-type' 'fanout'}}";
    client.manage("PUT /exchanges/later", delayed);
    let link = client.receiver("q", 10);
    client.manage("POST /bindings", "{'source' 'later' 'destination_queue' 'q'}");

    for (address, annotation, body) in [
        ("q", format!(":x-opt-delivery-time {}ms", unix_ms() - 5000), "a"),
        ("q", ":x-opt-delivery-delay 1500".to_owned(), "b"),
        ("q", format!(":x-opt-delivery-time {}ms", unix_ms() + 2500), "c"),
        ("/exchanges/later", ":x-delay 3500".to_owned(), "d"),
    ] {
        let message = format!("@annotations {{{annotation}}} @value '{body}'");
        assert_eq!(client.publish(client.sender(address), &message), ACCEPTED, "{body}");
    }
    for body in ["a", "b", "c", "d"] {
        advance(Duration::from_secs(1));
        assert_eq!(client.bodies(link), body);
    }
}

#[test]
fn message_is_rejected_when_an_annotation_is_invalid() {
    let (_server, client) = start();
    let link = client.sender("q");
    let too_late = format!(":x-opt-delivery-delay {}i64", amqp::rules::MILLISECONDS_MAX + 1);
    let too_large = format!(":x-large '{}'", "a".repeat(120 << 10));
    for annotation in [":x-opt-delivery-time 'soon'", ":x-cc 1", &too_late, &too_large] {
        let outcome = client.publish(link, &format!("@annotations {{{annotation}}}"));
        assert_eq!(outcome, rejected("precondition-failed"), "{annotation:.40}");
    }
}

#[test]
fn user_id_must_name_the_user_of_the_connection() {
    let (server, _) = start();
    let client = Client::with_grants(&server, &["allow all queue **"]);
    let link = client.sender("q");
    for (user, outcome) in
        [("ada", ACCEPTED), ("", ACCEPTED), ("bob", &rejected("precondition-failed"))]
    {
        assert_eq!(client.publish(link, &format!("properties(user=b'{user}')")), outcome);
    }
}

#[test]
fn impersonator_can_name_another_user() {
    let (server, _) = start();
    let role = amqp::rules::IMPERSONATOR.to_owned();
    let grants = vec!["allow all queue **".parse().unwrap()];
    server.change_policy(Change::PutRole(Role { name: role.clone(), grants }));
    let credentials = vec![Credential::token("", PASSWORD.as_bytes(), None)];
    server.change_policy(Change::PutUser(User {
        roles: [role].into(),
        credentials,
        ..User::new("ada")
    }));

    let client = Client::open(&server, "ada", "");
    assert_eq!(client.publish(client.sender("q"), "properties(user=b'bob')"), ACCEPTED);
}
