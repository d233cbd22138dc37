//! The start positions and filters of the consumers of stream queues.

use std::time::Duration;

use testkit::{jump, unix_ms};

use crate::client::{Client, STREAM, detached, start};
use crate::notation::assert_has;

const FROM_FIRST: &str = ":rabbitmq:stream-offset-spec 'first'";

fn reader(client: &Client, filters: &str, credit: u32) -> u32 {
    client.receiver_with(&format!("source=source(address='s' filter={{{filters}}})"), credit)
}

#[test]
fn reader_starts_at_the_position_of_its_attach() {
    let (_server, client) = start();
    client.declare("s", STREAM);
    client.fill("s", "ab");
    jump(Duration::from_millis(200));
    client.fill("s", "c");

    let time = format!("{}ms", unix_ms());
    let cases =
        [(":first", "abcd"), ("1u64", "bcd"), (&time, "cd"), ("'next'", "d"), ("99i64", "d")];
    let attach =
        |position| reader(&client, &format!(":a @:rabbitmq:stream-offset-spec {position}"), 0);
    let links = cases.map(|(position, _)| attach(position));
    client.fill("s", "d");
    for (link, (position, bodies)) in links.into_iter().zip(cases) {
        client.flow(link, "credit=10");
        assert_eq!(client.bodies(link), bodies, "{position}");
    }
}

#[test]
fn delivery_has_its_own_offset_instead_of_that_of_the_publisher() {
    let (_server, client) = start();
    client.declare("s", STREAM);
    client.fill("s", "a");
    let link = reader(&client, "", 10);
    client.publish(client.sender("s"), "@annotations {:x-stream-offset 9}");
    assert_has(
        &client.take_one(link).message,
        "{:x-stream-offset 1i64 :x-exchange '' :x-routing-key 's'}",
    );
}

#[test]
fn drain_ends_at_the_end_of_the_stream() {
    let (_server, client) = start();
    client.declare("s", STREAM);
    let link = reader(&client, FROM_FIRST, 0);
    for (added, credit, bodies) in [("abc", 2, "ab"), ("d", 10, "cd"), ("", 20, "")] {
        client.fill("s", added);
        let answer = client.flow(link, &format!("credit={credit} drain=true"));
        assert_eq!(answer, format!("flow(handle={link} count={credit} credit=0 drain=true)"));
        assert_eq!(client.bodies(link), bodies);
    }
}

#[test]
fn reader_gets_only_the_messages_that_match_all_filters() {
    let (_server, client) = start();
    client.declare("s", STREAM);
    let link = client.sender("s");
    for message in [
        "@annotations {:x-stream-filter-value 'eu'} properties(subject='new.paid') @value 'a'",
        "@annotations {:x-stream-filter-value 'us'} properties(subject='paid.new' group='g')
         @application {'size' 10u8 'rush' true} @value 'b'",
        "properties(subject='&p:new' group='g') @application {'size' 11 'rush' false} @value 'c'",
    ] {
        client.publish(link, message);
    }

    for (filter, bodies) in [
        (":rabbitmq:stream-filter 'eu'", "a"),
        (":rabbitmq:stream-filter ['eu' 'us'] :rabbitmq:stream-match-unfiltered false", "ab"),
        (":rabbitmq:stream-filter 'eu' :rabbitmq:stream-match-unfiltered true", "ac"),
        (":amqp:properties-filter {:subject 'new'}", ""),
        (":amqp:properties-filter {:subject '&p:new'}", "a"),
        (":amqp:properties-filter {:subject '&s:new'}", "bc"),
        (":amqp:properties-filter {:subject '&&p:new'}", "c"),
        (":amqp:properties-filter {:subject 'paid.new' :group-id 'g'}", "b"),
        (":amqp:application-properties-filter {'size' 10i64}", "b"),
        (":amqp:application-properties-filter {'size' null}", "bc"),
        (":amqp:application-properties-filter {'rush' false}", "c"),
    ] {
        let link = reader(&client, &format!("{FROM_FIRST} {filter}"), 10);
        assert_eq!(client.bodies(link), bodies, "{filter}");
    }
}

#[test]
fn filter_is_refused_when_it_is_invalid_or_the_source_is_no_stream() {
    let (_server, client) = start();
    client.declare("s", STREAM);
    let conditions = |count| {
        let all: Vec<_> = (0..count).map(|number| format!("'p{number}' 1")).collect();
        format!(":amqp:application-properties-filter {{{}}}", all.join(" "))
    };
    reader(&client, &conditions(32), 0);

    for (address, filter) in [
        ("s", &*conditions(33)),
        ("s", ":amqp:properties-filter {:other 1}"),
        ("s", ":amqp:properties-filter {:subject [1]}"),
        ("s", ":amqp:properties-filter 1"),
        ("s", ":rabbitmq:stream-filter [1]"),
        ("s", ":rabbitmq:stream-offset-spec true"),
        ("q", FROM_FIRST),
        ("q", ":rabbitmq:stream-offset-spec 1ms"),
        ("q", &conditions(1)),
        ("/topic/a", FROM_FIRST),
        ("/management", FROM_FIRST),
    ] {
        let fields =
            format!("receiver=true source=source(address='{address}' filter={{{filter}}})");
        assert_eq!(client.refusal(&fields), "invalid-field", "{fields}");
    }
}

#[test]
fn reader_is_detached_when_its_stream_is_deleted() {
    let (server, client) = start();
    client.declare("s", STREAM);
    let link = reader(&client, "", 1);
    assert_has(&client.manage("GET /queues/s", "null"), "'consumer_count' 1}");

    Client::connect(&server).delete("s");
    assert_eq!(client.frames(), detached(link, "resource-deleted"));
}
