//! Deliveries from queues: credit, windows, outcomes and timeouts.

use std::time::Duration;

use testkit::{advance, run_until_idle};

use crate::client::{ACCEPTED, Client, QUORUM, RELEASED, WINDOWS, detached, start};
use crate::notation::assert_has;

const FIRST_ATTEMPT: &str = "first=true failures=0)";
const SECOND_ATTEMPT: &str = "durable=true failures=1)";

#[test]
fn consumer_gets_only_as_many_messages_as_it_has_credit() {
    let (_server, client) = start();
    client.fill("q", "abcde");
    let link = client.receiver("q", 1);
    client.settle(client.take_one(link).id, ACCEPTED);
    assert_eq!(client.ready("q"), Some(4));

    client.flow(link, "credit=3");
    assert_eq!(client.bodies(link), "bc");
    client.flow(link, "count=3 credit=1");
    assert_eq!(client.bodies(link), "d");
}

#[test]
fn echo_reports_the_credit_once() {
    let (_server, client) = start();
    let link = client.receiver("q", 5);
    client.fill("q", "ab");
    assert_eq!(client.flow(link, "echo=true"), "flow(handle=0 count=2 credit=3)");
    assert_eq!(client.flow(link, ""), "");
}

#[test]
fn drain_delivers_the_ready_messages_and_ends_the_credit() {
    let (_server, client) = start();
    let link = client.receiver("q", 0);
    for (added, credit, bodies) in [("abc", 2, "ab"), ("", 10, "c"), ("", 11, ""), ("d", 20, "d")] {
        client.fill("q", added);
        assert_eq!(client.bodies(link), "");

        let answer = client.flow(link, &format!("credit={credit} drain=true"));
        assert_eq!(answer, format!("flow(handle=0 count={credit} credit=0 drain=true)"));
        assert_eq!(client.bodies(link), bodies);
    }
}

#[test]
fn closed_window_holds_back_all_links_of_the_session() {
    let (_server, client) = start();
    let first = client.receiver("p", 10);
    let second = client.receiver("q", 10);
    client.send(&format!("flow({WINDOWS} window=1)"));
    client.fill("p", "ab");
    client.fill("q", "cd");
    assert_eq!([client.bodies(first), client.bodies(second)], ["a", ""]);

    client.send(&format!("flow({WINDOWS} window=3)"));
    assert_eq!([client.bodies(first), client.bodies(second)], ["b", "c"]);
}

#[test]
fn waiting_messages_return_when_the_credit_is_lowered() {
    let (_server, client) = start();
    client.fill("q", "abc");
    let link = client.receiver("q", 0);
    client.flow(link, "window=0 credit=3");
    client.flow(link, "window=0 credit=1");
    assert_eq!(client.bodies(client.receiver("q", 10)), "bc");
    assert_eq!(client.bodies(link), "a");
}

#[test]
fn large_message_is_split_into_frames_of_the_size_of_the_client() {
    let (server, _) = start();
    let client = Client::open(&server, "", "max-frame=512");
    let body = "0123456789".repeat(200);
    client.publish(client.sender("q"), &format!("@value '{body}' @footer {{:a 1}}"));

    let message = client.take_one(client.receiver("q", 1)).message;
    assert_has(&message, &format!("@value '{body}' @footer {{:a 1}}"));
    assert!(client.largest_frame.get() <= 512);
}

#[test]
fn outcome_decides_what_becomes_of_the_message() {
    for (state, again, dead_letters) in [
        (ACCEPTED, None, 0),
        ("rejected()", None, 1),
        ("modified(failed=true undeliverable=true)", None, 1),
        (RELEASED, Some(FIRST_ATTEMPT), 0),
        ("modified(failed=false undeliverable=false)", Some(FIRST_ATTEMPT), 0),
        ("modified(failed=true)", Some(SECOND_ATTEMPT), 0),
        ("null", Some(SECOND_ATTEMPT), 0),
    ] {
        let (_server, client) = start();
        client.declare("dead", "");
        client.declare("q", "'x-dead-letter-exchange' '' 'x-dead-letter-routing-key' 'dead'");
        client.fill("q", "a");
        let link = client.receiver("q", 2);
        assert_eq!(client.settle(client.take_one(link).id, state), "");

        if let Some(header) = again {
            assert_has(&client.take_one(link).message, header);
        }
        client.close_link(link);
        assert_eq!(client.ready("q"), Some(again.is_some().into()), "{state}");
        assert_eq!(client.ready("dead"), Some(dead_letters), "{state}");
    }
}

#[test]
fn quorum_queue_counts_every_failed_attempt() {
    let (_server, client) = start();
    client.declare("q", QUORUM);
    client.fill("q", "a");
    let link = client.receiver("q", 10);
    for failures in 0..3 {
        let delivery = client.take_one(link);
        assert_has(&delivery.message, &format!("failures={failures})"));
        client.settle(delivery.id, "modified(failed=true)");
    }
}

#[test]
fn disposition_settles_only_its_range_and_only_with_an_outcome_of_the_receiver() {
    let (_server, client) = start();
    client.fill("q", "abcde");
    let link = client.receiver("q", 10);
    assert_eq!(client.bodies(link), "abcde");

    client.send("disposition(first=0 settled=true state=accepted())");
    client.send("disposition(receiver=true first=0 state=received(section=0 offset=0u64))");
    let answer = client.send("disposition(receiver=true first=1 last=3 state=accepted())");
    assert_eq!(answer, "disposition(first=1 last=3 settled=true state=accepted())");
    assert_eq!(client.bodies(link), "");

    client.close_link(link);
    assert_eq!(client.bodies(client.receiver("q", 10)), "ae");
}

#[test]
fn settled_delivery_does_not_return() {
    let (server, client) = start();
    client.fill("q", "a");
    let link = client.receiver_with("source=source(address='q') send-mode=1u8", 1);
    assert_has(&client.take_one(link).transfer, "settled=true");

    client.send("close()");
    assert_eq!(Client::connect(&server).ready("q"), Some(0));
}

#[test]
fn detach_ends_only_the_deliveries_and_the_consumer_of_its_link() {
    let (_server, client) = start();
    client.fill("q", "ab");
    client.receiver("q", 1);
    client.close_link(client.receiver("q", 1));
    assert_has(&client.manage("GET /queues/q", "null"), "'message_count' 1u64 'consumer_count' 1}");
}

#[test]
fn end_of_a_link_counts_an_attempt_unless_qpid_jms_has_closed_it() {
    for (product, ending, header) in [
        ("QpidJMS", Some("detach(handle=0)"), FIRST_ATTEMPT),
        ("QpidJMS", Some("end()"), FIRST_ATTEMPT),
        ("QpidJMS", Some("close()"), FIRST_ATTEMPT),
        ("QpidJMS", Some("open(container='again')"), SECOND_ATTEMPT),
        ("QpidJMS", None, SECOND_ATTEMPT),
        ("other", Some("detach(handle=0)"), SECOND_ATTEMPT),
        ("other", Some("end()"), SECOND_ATTEMPT),
        ("other", Some("close()"), SECOND_ATTEMPT),
    ] {
        let (server, next) = start();
        next.fill("q", "a");
        let client = Client::open(&server, "", &format!("properties={{:product '{product}'}}"));
        client.receiver("q", 10);
        match ending {
            Some(frame) => drop(client.send(frame)),
            None => drop(client),
        }

        run_until_idle();
        assert_has(&next.take_one(next.receiver("q", 1)).message, header);
    }
}

#[test]
fn message_above_the_size_limit_of_the_link_stays_in_its_queue() {
    let (_server, client) = start();
    client.fill("q", "a");
    let link = client.receiver_with("source=source(address='q') max-size=10u64", 0);
    assert_eq!(client.flow(link, "credit=1"), detached(link, "link:message-size-exceeded"));

    let unlimited = client.receiver_with("source=source(address='q') max-size=0u64", 1);
    assert_eq!(client.bodies(unlimited), "a");
}

#[test]
fn message_at_the_size_limit_of_the_link_is_delivered() {
    let (_server, client) = start();
    client.fill("q", "ab");
    let bytes = client.take_one(client.receiver("q", 1)).bytes;

    let link = client.receiver_with(&format!("source=source(address='q') max-size={bytes}u64"), 1);
    assert_eq!(client.take_one(link).bytes, bytes);
}

#[test]
fn consumer_with_a_higher_priority_is_served_first() {
    let (_server, client) = start();
    let low = client.receiver("q", 10);
    let high =
        client.receiver_with("source=source(address='q') properties={:rabbitmq:priority 1i32}", 2);
    client.fill("q", "abc");
    assert_eq!([client.bodies(high), client.bodies(low)], ["ab", "c"]);
}

#[test]
fn consumer_is_detached_when_a_delivery_is_not_settled_in_time() {
    let (_server, client) = start();
    client.declare("q", "'x-consumer-timeout' 2000");
    let link = client.receiver("q", 10);
    client.fill("q", "a");
    advance(Duration::from_secs(1));
    client.settle(client.take_one(link).id, ACCEPTED);
    client.fill("q", "b");

    advance(Duration::from_millis(1999));
    assert_eq!(client.frames(), "");
    advance(Duration::from_millis(3));
    assert_eq!(client.frames(), detached(link, "precondition-failed"));
    assert_has(&client.take_one(client.receiver("q", 10)).message, SECOND_ATTEMPT);
}

#[test]
fn consumer_is_detached_when_its_queue_or_its_permission_ends() {
    let (server, admin) = start();
    let client = Client::with_grants(&server, &["allow all queue **"]);
    let [deleted, denied, kept] =
        ["deleted", "denied", "kept"].map(|name| client.receiver(name, 1));

    admin.delete("deleted");
    assert_eq!(client.frames(), detached(deleted, "resource-deleted"));
    server.put_user("", "ada", &["allow all queue kept"]);
    assert_eq!(client.frames(), detached(denied, "resource-deleted"));
    admin.fill("kept", "ab");
    assert_eq!(client.bodies(kept), "a");
}
