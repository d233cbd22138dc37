//! Streams that a client follows from a place on.

use bytes::Bytes;
use model::record::Record;
use mqtt_codec::{Packet, Properties, Qos, Subscribe, Subscription, Version};
use protocol::{PartitionOffset, Reply, RequestError, SessionAttached, TailBatch};

use crate::script::{
    Script, ack, id, message, options, present, record, subscribe, text, unsubscribe,
};
use Qos::{AtLeastOnce, AtMostOnce, ExactlyOnce};
use Version::{V5, V311};

fn at(offset: u64) -> PartitionOffset {
    PartitionOffset { partition: 0, offset }
}

/// An answer with the messages from `from` up to `to`.
fn batch(number: u32, from: u64, to: u64, qos: Qos) -> Reply {
    let one = |offset| (at(offset), message("s/a", record(qos)));
    let messages = (from..to).map(one).collect();
    Reply::TailBatch(TailBatch { number, messages, next_offsets: vec![at(to)] })
}

fn started_at(number: u32, offset: u64) -> Reply {
    batch(number, offset, offset, AtMostOnce)
}

#[test]
fn the_filter_says_what_to_follow_and_from_where() {
    let mut script = Script::open(V311);
    let output = script.send_packet(subscribe(1, "$stream/orders@first/eu/#", options(AtMostOnce)));
    assert_eq!(output, "follow 0 orders eu/# First");
    let output = script.reply(started_at(0, 5));
    assert_eq!(output, "SUBACK #1 00; follow 0 orders eu/# 0:5");
    let output = script.reply(batch(0, 5, 7, AtMostOnce));
    assert_eq!(output, "PUBLISH s/a q0; PUBLISH s/a q0; follow 0 orders eu/# 0:7");
    assert_eq!(script.send_packet(unsubscribe(2, &["$stream/orders@first/eu/#"])), "unsubscribe 0");
    assert_eq!(script.reply_nth(1, Reply::Done), "UNSUBACK #2 ");
    assert_eq!(script.reply(batch(0, 7, 8, AtMostOnce)), "", "it was on its way");
}

#[test]
fn a_user_property_says_where_to_begin_and_each_message_where_it_was() {
    let mut script = Script::open(V5);
    let user_properties = vec![(text("stream-offset"), text("17"))];
    let own = Properties { user_properties, ..Properties::default() };
    let subscriptions =
        vec![Subscription { filter: text("$stream/orders"), options: options(AtLeastOnce) }];
    let output = script.send_packet(Packet::Subscribe(Subscribe {
        packet_id: id(1),
        subscriptions,
        properties: Some(Box::new(own)),
    }));
    assert_eq!(output, "follow 0 orders # Offset(None, 17)");
    script.reply(started_at(0, 17));
    let output = script.reply(batch(0, 17, 18, AtLeastOnce));
    assert!(output.contains("stream-offset=0:17"), "{output}");
}

#[test]
fn what_cannot_be_followed_is_refused_with_a_reason() {
    let mut script = Script::open(V5);
    assert_eq!(
        script.send_packet(subscribe(1, "$stream/o@soon", options(AtMostOnce))),
        "SUBACK #1 8f"
    );
    assert!(script.reasons[0].contains("PARTITION:OFFSET"), "{:?}", script.reasons);
    for (error, code) in [
        (RequestError::PermissionDenied, "87"),
        (RequestError::NotFound, "8f"),
        (RequestError::OutOfRange, "83"),
        (RequestError::InvalidNumber, "83"),
    ] {
        script.send_packet(subscribe(1, "$stream/o@9", options(AtMostOnce)));
        assert_eq!(script.reply(Reply::Error(error)), format!("SUBACK #1 {code}"));
        assert_eq!(script.reasons.len(), 1);
    }
    assert_eq!(
        script.send_packet(unsubscribe(2, &["$stream/o@9"])),
        "UNSUBACK #2 11",
        "nothing is left"
    );
    for shared in ["$share/g/$stream/o", "$exclusive/$stream/o"] {
        assert_eq!(script.send_packet(subscribe(1, shared, options(AtMostOnce))), "SUBACK #1 8f");
    }
}

#[test]
fn no_more_is_asked_for_than_the_client_takes() {
    let mut script = Script::open(V5);
    script.send_packet(subscribe(1, "$stream/o@first", options(ExactlyOnce)));
    assert_eq!(script.reply(started_at(0, 0)), "SUBACK #1 01; follow 0 o # 0:0", "QoS 1 at most");
    // A window of 256, and 64 that wait.
    let output = script.reply(batch(0, 0, 320, ExactlyOnce));
    assert_eq!((output.matches("PUBLISH").count(), output.contains("follow")), (256, false));
    let output = script.send_packet(Packet::PubAck(ack(1)));
    assert!(output.ends_with("follow 0 o # 0:320"), "{output}");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))).matches("follow").count(), 0, "once");
}

#[test]
fn a_stream_that_is_gone_takes_its_subscription_along() {
    let (mut script, _) = Script::durable(V5, present());
    script.send_packet(subscribe(1, "$stream/o@first", options(AtLeastOnce)));
    assert_eq!(script.reply(started_at(0, 3)), "remember +s0 +p0; follow 0 o # 0:3");
    assert_eq!(script.reply(Reply::Done), "SUBACK #1 01", "once it is known after a crash");
    assert_eq!(script.reply(Reply::Error(RequestError::NotFound)), "remember -s0 -p0");
    assert_eq!(script.send_packet(unsubscribe(2, &["$stream/o@first"])), "UNSUBACK #2 11");
}

#[test]
fn a_durable_session_goes_on_where_its_client_was() {
    let (mut script, _) = Script::durable(V5, present());
    script.send_packet(subscribe(1, "$stream/o@first", options(AtLeastOnce)));
    script.reply(started_at(0, 0));
    script.reply(Reply::Done);
    script.reply(batch(0, 0, 3, AtLeastOnce));
    script.send_packet(Packet::PubAck(ack(1)));
    assert!(script.end().starts_with("remember +p0; release"));

    let row = |key: &'static [u8], value: &'static [u8]| {
        (Bytes::from_static(key), Bytes::from_static(value))
    };
    let memory = || {
        vec![
            row(b"p\0\0\0\0", b"\0\0\0\0\0\0\0\0\0\0\0\x01"),
            row(b"s\0\0\0\0", b"\x01\0\0\0\0$stream/o@first"),
        ]
    };
    let same_run =
        SessionAttached { state: memory(), handover: script.handover.take(), ..present() };
    let output = Script::durable(V5, same_run).1;
    let again = |id| format!("PUBLISH s/a q1 #{id} dup stream-offset=0:{}", id - 1);
    assert_eq!(output, format!("CONNACK present; {}; {}; follow 0 o # 0:3", again(2), again(3)));
    let after_a_crash = SessionAttached { state: memory(), ..present() };
    let output = Script::durable(V5, after_a_crash).1;
    assert_eq!(output, "CONNACK present; follow 0 o # 0:1", "from the first unacknowledged one");
}

#[test]
fn a_connection_follows_so_many_streams() {
    let mut node = crate::script::node();
    node.limits.max_subscriptions = 100;
    let mut script = Script::at(node, V5);
    script.send_packet(crate::script::connect(V5));
    script.reply(crate::script::attached());
    for n in 0..17_u32 {
        script.send_packet(subscribe(1, &format!("$stream/o{n}"), options(AtMostOnce)));
        let nth = usize::try_from(n).unwrap().min(16);
        let output = script.reply_nth(nth, started_at(n, 0));
        let expected = if n < 16 { "SUBACK #1 00" } else { "SUBACK #1 97" };
        assert!(output.starts_with(expected), "{n}: {output}");
    }
}

#[test]
fn what_has_expired_is_not_sent() {
    let mut script = Script::open(V5);
    script.send_packet(subscribe(1, "$stream/o@first", options(AtLeastOnce)));
    script.reply(started_at(0, 0));
    let own = model::record::Properties { expires_at_ms: Some(1), ..Default::default() };
    let old = Record { properties: Some(Box::new(own)), ..record(AtLeastOnce) };
    let messages = vec![(at(0), message("s/a", old))];
    let answer = Reply::TailBatch(TailBatch { number: 0, messages, next_offsets: vec![at(1)] });
    assert_eq!(script.reply(answer), "follow 0 o # 0:1");
}
