//! The sections of delivered messages, and their conversion to and from other protocols.

use std::time::Duration;

use broker_api::{Protocol, Publish, Pull, QueueRequest, Reply, Request};
use model::record::{Address, Record};
use testkit::{TestServer, advance, block_on, unix_ms};

use crate::client::{ACCEPTED, Client, start};
use crate::notation::{assert_has, encode};

/// Returns the record that a message becomes.
fn record_of(server: &TestServer, message: &str) -> Record {
    let client = Client::connect(server);
    assert_eq!(client.publish(client.sender("in"), message), ACCEPTED);

    let pull = Request::Queue(QueueRequest::Pull(Pull { queue: "in".into(), no_ack: true }));
    match block_on(server.client("").request(pull)) {
        Ok(Reply::Pulled(Some(pulled))) => pulled.delivery.message.record.clone(),
        other => panic!("{other:?}"),
    }
}

/// Converts a message to the properties of AMQP 0-9-1 and back, which a new payload causes.
fn converted(server: &TestServer, message: &str, payload: &[u8]) -> String {
    let record = Record { value: Some(payload.to_vec().into()), ..record_of(server, message) };
    let client = Client::connect(server);
    let link = client.receiver_with("source=source(address='q') send-mode=1u8", 1);
    let publish = Request::Publish(Publish::new(Address::Queue("q".into()), record));
    block_on(server.client("").request(publish)).unwrap();
    client.take_one(link).message
}

#[test]
fn delivery_has_the_header_of_the_publisher_and_the_origin_of_the_server() {
    let (_server, client) = start();
    let message = "header(priority=7u8 ttl=5000 failures=9)
        @annotations {:x-exchange 'forged' :x-routing-key 'forged' :x-note [1]} @value 7";
    client.publish(client.sender("q"), message);
    assert_eq!(
        client.take_one(client.receiver("q", 1)).message,
        "header(priority=7u8 ttl=5000 first=true failures=0) \
         @annotations {:x-exchange '' :x-routing-key 'q' :x-note [1]} @value 7"
    );
}

#[test]
fn jms_message_has_priority_4_when_its_header_has_none() {
    let (server, _) = start();
    for (message, priority) in [
        ("header()", None),
        ("@annotations {:x-opt-jms-msg-type 0i8}", Some(4)),
        ("header(priority=0u8) @annotations {:x-opt-jms-msg-type 0i8}", Some(0)),
    ] {
        assert_eq!(record_of(&server, message).properties.unwrap().priority, priority);
    }
}

#[test]
fn only_the_annotation_adds_routing_keys() {
    let (_server, client) = start();
    let copies = client.receiver("/exchanges/amq.direct/copy", 10);
    let link = client.sender("/exchanges/amq.direct/key");
    client.publish(link, "@annotations {:x-cc ['copy']} @value 'a'");
    client.publish(link, "@application {'CC' ['copy'] 'BCC' ['copy']} @value 'b'");
    assert_eq!(client.bodies(copies), "a");
}

#[test]
fn dead_letter_has_its_history_and_no_time_to_live() {
    let (_server, client) = start();
    client.declare("q", "'x-dead-letter-exchange' '' 'x-dead-letter-routing-key' 'retry'");
    client.declare("retry", "'x-dead-letter-exchange' '' 'x-dead-letter-routing-key' 'dead'");
    let retries = client.receiver("retry", 1);
    let dead = client.receiver("dead", 1);
    client.publish(client.sender("q"), "header(ttl=100) @annotations {:x-opt-deaths 'forged'}");
    advance(Duration::from_secs(2));
    client.settle(client.take_one(retries).id, "rejected()");

    let message = client.take_one(dead).message;
    let now = unix_ms();
    assert!(!message.contains("forged") && !message.contains("ttl="), "{message}");
    for part in [
        ":x-first-death-exchange '' :x-first-death-queue 'q' :x-first-death-reason 'expired'",
        ":x-last-death-exchange '' :x-last-death-queue 'retry' :x-last-death-reason 'rejected'",
        &format!(
            "<{{:queue 'retry' :reason :rejected :count 1u64 :first-time {now}ms :exchange '' \
             :routing-keys <'retry'> :last-time {now}ms}} {{:queue 'q' :reason :expired"
        ),
        ":ttl 100}>",
    ] {
        assert_has(&message, part);
    }
}

#[test]
fn ids_reach_other_protocols_as_text() {
    let (server, _) = start();
    let long = "a".repeat(256);
    for (id, text) in [
        ("17u64", "17"),
        ("b'bytes'", "bytes"),
        ("255uuid", "urn:uuid:00000000-0000-0000-0000-0000000000ff"),
        (&format!("'{long}'"), &long),
    ] {
        let record = record_of(&server, &format!("properties(id={id} correlation={id})"));
        let properties = record.properties.unwrap();
        assert_eq!(properties.message_id.unwrap(), text);
        assert_eq!(properties.correlation.unwrap(), text);
    }
}

#[test]
fn conversion_keeps_the_fields_that_both_versions_have() {
    let (server, _) = start();
    for section in [
        "properties(id='a' reply-to='/queues/a%20b' correlation=7uuid type=:text/plain \
         encoding=:gzip created=1600000000125ms group='g')",
        "properties(id='urn:uuid:7')",
        "@application {'a' 1u8 'b' 2u16 'c' 3 'd' -4i8 'e' -5i16 'f' -6i32 'g' -7i64 'h' 1.5f32 \
         'i' 2.5f64 'j' true 'k' null 'l' b'bytes' 'm' 'text'}",
    ] {
        assert_has(&converted(&server, section, b"new"), section);
    }
}

#[test]
fn conversion_changes_or_omits_what_the_older_version_lacks() {
    let (server, _) = start();
    for (message, expected) in [
        ("@application {'a' 1u64 'b' :name 'c' 2500ms}", "{'a' 1i64 'b' 'name' 'c' 2000ms}"),
        ("@application {'a' 1 'a' 2 'b' [1] 'c' infinity 'd' -1ms}", "@application {'a' 1}"),
        ("@annotations {:x-a [1 {'b' 2}] :other 1}", "'q' :x-a [1 {'b' 2}]} properties() @data"),
        ("@annotations {:x-basic-type 'order'}", "'q' :x-basic-type 'order'}"),
        ("properties(id=b'a' correlation=b'b')", ":x-message-id b'a' :x-correlation-id b'b'}"),
    ] {
        assert_has(&converted(&server, message, b"new"), expected);
    }
}

#[test]
fn converted_body_has_the_form_that_its_payload_allows() {
    let (server, _) = start();
    for (original, payload, body) in [
        ("@data b''", &b"new"[..], "@data b'new'"),
        ("@value ''", b"new", "@value 'new'"),
        ("@value ''", b"\xff", "@data 0xff"),
        ("@value 7", &encode("@value true"), "@value true"),
        ("@value 7", b"new", "@data b'new'"),
        ("@data b''", &encode("@value true"), "@data 0x00537741"),
    ] {
        assert_has(&converted(&server, original, payload), body);
    }
}

#[test]
fn console_shows_the_fields_that_only_this_version_has() {
    let (server, _) = start();
    let message = "properties(to='a' subject='b' group='c' reply-group='d') @value 'body'";
    let fields = amqp10::Amqp10.message_fields(&record_of(&server, message));
    let expected = [("to", "a"), ("subject", "b"), ("group_id", "c"), ("reply_to_group_id", "d")];
    assert_eq!(fields, expected.map(|(name, value)| (name, value.to_owned())));
}
