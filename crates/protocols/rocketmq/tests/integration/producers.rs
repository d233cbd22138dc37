//! The messages of classic producers, and the replies to them.

use std::time::Duration;

use broker_api::{Publish, Request};
use bytes::BufMut;
use model::record::{Address, Header, Record};
use model::subject::Subject;
use rocketmq::Settings;
use testkit::{advance, run_until_idle, unix_ms};

use crate::codes::*;
use crate::remoting_client::{RemotingClient, command, encode_properties};
use crate::server::{
    COMPRESSED, crash, declare_stream, execute, options, options_with, pass_ms, start, start_with,
};

/// Encodes messages, each with its properties and its body.
fn batch(messages: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (properties, body) in messages {
        out.put_bytes(0, 16);
        out.put_u32(body.len() as u32);
        out.put_slice(body.as_bytes());
        out.put_u16(properties.len() as u16);
        out.put_slice(encode_properties(properties).as_bytes());
    }
    out
}

#[test]
fn message_keeps_its_fields_with_both_forms_of_the_request() {
    let (_server, client) = start("");
    client.put_topic(3, "");
    let kept = "KEYS=k l&TAGS=paid&TRACE_CONTEXT=t&UNIQ_KEY=id&__SHARDINGKEY=g&color=red&\
        content-type=text/plain&correlation-id=c&priority=7";
    let sent =
        encode_properties(&format!("{kept}&WAIT=true&POP_CK=1&DELAY=0&TRAN_MSG=false&PGROUP=shop"));

    for (offset, code, fields) in [
        (0, SEND, "e=2&g=5&h=6&j=7&i"),
        (1, SEND_WITH_LONG_NAMES, "queueId=2&bornTimestamp=5&flag=6&reconsumeTimes=7&properties"),
    ] {
        let response = client.request(command(code, &format!("{fields}={sent}"), b"body"));
        assert_eq!([response.number("queueId"), response.number("queueOffset")], [2, offset]);

        let message = client.pull(&format!("queueId=2&queueOffset={offset}")).message();
        assert_eq!((message.queue, message.offset, &*message.body), (2, offset as u64, "body"));
        assert_eq!((message.born_ms, message.flag, message.retries), (5, 6, 7));
        assert_eq!(message.stored_ms, unix_ms());
        assert_eq!(message.physical_offset, response.physical_offset());
        let pairs: Vec<_> =
            message.properties.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(pairs.join("&"), kept);
    }
}

#[test]
fn record_of_another_protocol_gets_an_id_and_cannot_forge_system_properties() {
    let (server, client) = start("");
    for _ in 0..2 {
        let headers = [("rocketmq-tag", "paid"), ("TAGS", "forged")];
        let headers =
            headers.map(|(name, value)| Header { name: name.into(), value: Some(value.into()) });
        let record = Record { headers: headers.into_iter().collect(), ..Record::default() };
        let to = Address::shared(Subject::from_tokens(["orders"]).unwrap());
        execute(&server, Request::Publish(Publish::new(to, record)));
    }

    let messages = client.pull("").messages();
    assert_eq!(messages[0].properties["TAGS"], "paid");
    assert_eq!(messages[0].born_ms, unix_ms());
    assert_ne!(messages[0].properties["UNIQ_KEY"], messages[1].properties["UNIQ_KEY"]);
}

#[test]
fn send_is_answered_after_its_write() {
    let (server, client) = start("");
    server.engine().hold_writes();
    let number = client.start(command(SEND, "", b"a"));
    assert!(client.response(number).is_none());

    server.engine().release_writes();
    client.response(number).unwrap().ok();
    let (_server, client) = crash(server);
    assert_eq!(client.pull("").bodies(), "a");
}

#[test]
fn batch_gets_its_first_offset_and_an_id_for_each_message() {
    let (_server, client) = start("");
    for (offset, code, fields) in [(0, SEND_BATCH, ""), (2, SEND, "m=true")] {
        let response = client.request(command(code, fields, &batch(&[("", "a"), ("", "b")])));
        assert_eq!(response.number("queueOffset"), offset);
        assert_eq!(response.fields["msgId"].split(',').count(), 2);
    }
    assert_eq!(client.pull("").bodies(), "abab");
}

#[test]
fn batch_is_refused_when_it_is_empty_or_has_a_special_message() {
    let (_server, client) = start("");
    for messages in [&[][..], &[("DELAY=1", "a"), ("", "b")], &[("", "a"), ("TRAN_MSG=true", "b")]]
    {
        assert_eq!(client.request(command(SEND_BATCH, "", &batch(messages))).code, MESSAGE_ILLEGAL);
    }
    assert_eq!(client.pull("").code, PULL_NOT_FOUND);
}

#[test]
fn send_is_accepted_up_to_each_limit() {
    let mut options = options_with(Settings { max_body_bytes: 3, ..Settings::default() });
    options.node.limits.max_headers = 2;
    let (_server, client) = start_with(options);
    for (fields, properties, body, code) in [
        ("e=-1", "a=1&b=2", "abc", SUCCESS),
        ("e=1", "", "a", SYSTEM_ERROR),
        ("b=a/b", "", "a", SYSTEM_ERROR),
        ("", "", "abcd", MESSAGE_ILLEGAL),
        ("", "a=1&b=2&c=3", "a", MESSAGE_ILLEGAL),
        ("", &format!("a={}", "b".repeat(32_700)), "a", SUCCESS),
        ("", &format!("a={}", "b".repeat(32_767)), "a", MESSAGE_ILLEGAL),
        ("", "TIMER_DELAY_MS=259200000", "a", SUCCESS),
        ("", "TIMER_DELAY_MS=259200001", "a", MESSAGE_ILLEGAL),
    ] {
        assert_eq!(client.send(fields, properties, body).code, code, "{fields} {properties:.30}");
    }
}

#[test]
fn compressed_body_is_expanded_up_to_the_size_limit() {
    for (limit, code, length) in [(1000, SUCCESS, 100), (99, MESSAGE_ILLEGAL, 0)] {
        let mut options = options();
        options.node.limits.max_message_bytes = limit;
        let (_server, client) = start_with(options);
        assert_eq!(client.request(command(SEND, "f=1", COMPRESSED)).code, code);
        assert_eq!(client.pull("").bodies(), "a".repeat(length));
    }
}

#[test]
fn delayed_message_enters_its_queue_when_it_is_due_also_after_a_crash() {
    let (server, client) = start("");
    client.put_topic(4, "");
    let due_ms = unix_ms() + 5000;
    let delays = [
        "DELAY=2",
        "TIMER_DELAY_SEC=5",
        "TIMER_DELAY_MS=5000",
        &format!("TIMER_DELIVER_MS={due_ms}"),
    ];
    for (queue, delay) in delays.iter().enumerate() {
        client.send(&format!("e={queue}"), delay, delay).ok();
    }

    let (_server, client) = crash(server);
    advance(Duration::from_millis(4_900));
    assert_eq!(client.pull("").code, PULL_NOT_FOUND);
    advance(Duration::from_secs(1));
    for (queue, delay) in delays.iter().enumerate() {
        let message = client.pull(&format!("queueId={queue}")).message();
        assert_eq!(message.body, *delay);
        assert_eq!(message.properties["TIMER_DELIVER_MS"], due_ms.to_string());
    }
}

#[test]
fn delay_level_above_the_last_one_is_two_hours() {
    let (server, client) = start("");
    client.send("", "DELAY=19", "a").ok();
    let due_ms = unix_ms() + 7_200_000;
    pass_ms(7_200_000);
    advance(Duration::from_secs(1));

    let properties = RemotingClient::connect(&server).pull("").message().properties;
    assert_eq!(properties["DELAY"], "18");
    assert_eq!(properties["TIMER_DELIVER_MS"], due_ms.to_string());
}

#[test]
fn send_to_a_deleted_topic_fails_once_and_then_creates_it() {
    for properties in ["", "DELAY=1"] {
        let (server, client) = start("a");
        RemotingClient::connect(&server).call(DELETE_TOPIC, "").ok();
        assert_eq!(client.send("", properties, "b").code, TOPIC_NOT_FOUND);
        client.send("", properties, "b").ok();
    }
}

#[test]
fn stream_takes_messages_only_if_its_topic_determines_their_subject() {
    let (server, client) = start("");
    declare_stream(&server, "single", "other.name");
    declare_stream(&server, "factory", "factory.>");
    client.send("b=single", "", "a").ok();
    assert_eq!(client.pull("topic=single").bodies(), "a");

    for (topic, remark) in [
        ("factory", "captures other subjects"),
        ("%SUBJECT%factory%a", "topic factory already stores"),
    ] {
        let response = client.send(&format!("b={topic}"), "", "a");
        assert_eq!(response.code, SYSTEM_ERROR);
        assert!(response.remark.contains(remark), "{response:?}");
    }
}

const REQUEST: &str = "CORRELATION_ID=1&REPLY_TO_CLIENT=asker&TTL=1000";

fn reply(client: &RemotingClient, properties: &str) -> i32 {
    client.request(command(REPLY, "", b"pong").with("i", encode_properties(properties))).code
}

#[test]
fn only_the_first_reply_reaches_the_first_sender_of_a_request() {
    let (server, asker) = start("");
    let other = RemotingClient::connect(&server);
    asker.send("", REQUEST, "ping").ok();
    assert_eq!(other.pull("").message().properties["CLUSTER"], "DefaultCluster");
    other.send("", REQUEST, "ping").ok();

    for wrong in
        ["", "CORRELATION_ID=2&REPLY_TO_CLIENT=asker", "CORRELATION_ID=1&REPLY_TO_CLIENT=eve"]
    {
        assert_eq!(reply(&other, wrong), SYSTEM_ERROR);
    }
    let fields = format!("flag=7&properties={}", encode_properties(REQUEST));
    other.request(command(REPLY_WITH_LONG_NAMES, &fields, b"pong")).ok();
    assert_eq!(reply(&other, REQUEST), SYSTEM_ERROR);

    let [pushed] = &asker.callbacks(PUSH_REPLY)[..] else { panic!("not one reply") };
    assert_eq!((pushed.text(), pushed.number("flag"), pushed.number("sysFlag")), ("pong", 7, 0));
}

#[test]
fn next_request_removes_the_expired_ones() {
    for (waited_ms, code) in [(999, SUCCESS), (1000, SYSTEM_ERROR)] {
        let (_server, client) = start("");
        client.send("", REQUEST, "ping").ok();
        pass_ms(waited_ms);
        client.send("", "CORRELATION_ID=2&REPLY_TO_CLIENT=asker", "ping").ok();
        assert_eq!(reply(&client, REQUEST), code);
    }
}

#[test]
fn reply_fails_when_the_sender_of_the_request_has_disconnected() {
    let (server, client) = start("");
    RemotingClient::connect(&server).send("", REQUEST, "ping").ok();
    run_until_idle();
    assert_eq!(reply(&client, REQUEST), SYSTEM_ERROR);
}
