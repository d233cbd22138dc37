//! `$stream/` subscriptions.

use broker_api::{PartitionOffset, Reply, RequestError, SessionAttached, TailBatch};
use bytes::Bytes;
use model::record::Record;
use mqtt_codec::{Packet, Properties, Qos, Subscribe, Subscription, Version};

use crate::script::{
    Script, ack, id, message, options, present, record, subscribe, text, unsubscribe,
};
use Qos::{AtLeastOnce, AtMostOnce, ExactlyOnce};
use Version::{V5, V311};

fn at(offset: u64) -> PartitionOffset {
    PartitionOffset { partition: 0, offset }
}

/// Builds a tail reply with the messages at offsets `from..to`.
fn batch(number: u32, from: u64, to: u64, qos: Qos) -> Reply {
    let one = |offset| (at(offset), message("s/a", record(qos)));
    let messages = (from..to).map(one).collect();
    Reply::TailBatch(TailBatch { number, messages, next_offsets: vec![at(to)] })
}

fn started_at(number: u32, offset: u64) -> Reply {
    batch(number, offset, offset, AtMostOnce)
}

#[test]
fn stream_filter_selects_stream_and_start() {
    let mut script = Script::open(V311);
    let output = script.send_packet(subscribe(1, "$stream/orders@first/eu/#", options(AtMostOnce)));
    assert_eq!(output, "tail 0 orders eu/# First");
    let output = script.reply(started_at(0, 5));
    assert_eq!(output, "SUBACK #1 00; tail 0 orders eu/# 0:5");
    let output = script.reply(batch(0, 5, 7, AtMostOnce));
    assert_eq!(output, "PUBLISH s/a q0; PUBLISH s/a q0; tail 0 orders eu/# 0:7");
    assert_eq!(script.send_packet(unsubscribe(2, &["$stream/orders@first/eu/#"])), "unsubscribe 0");
    assert_eq!(script.reply_nth(1, Reply::Done), "UNSUBACK #2 ");
    assert_eq!(script.reply(batch(0, 7, 8, AtMostOnce)), "", "a late batch is ignored");
}

#[test]
fn stream_offset_property_gives_start_and_message_offset() {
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
    assert_eq!(output, "tail 0 orders # Offset(None, 17)");
    script.reply(started_at(0, 17));
    let output = script.reply(batch(0, 17, 18, AtLeastOnce));
    assert!(output.contains("stream-offset=0:17"), "{output}");
}

#[test]
fn invalid_stream_subscription_is_rejected_with_reason() {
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
        "no subscription remains"
    );
    for shared in ["$share/g/$stream/o", "$exclusive/$stream/o"] {
        assert_eq!(script.send_packet(subscribe(1, shared, options(AtMostOnce))), "SUBACK #1 8f");
    }
}

#[test]
fn stream_reads_are_paced_by_the_client() {
    let mut script = Script::open(V5);
    script.send_packet(subscribe(1, "$stream/o@first", options(ExactlyOnce)));
    assert_eq!(script.reply(started_at(0, 0)), "SUBACK #1 01; tail 0 o # 0:0", "QoS 1 at most");
    // 256 messages fill the window and 64 are queued.
    let output = script.reply(batch(0, 0, 320, ExactlyOnce));
    assert_eq!((output.matches("PUBLISH").count(), output.contains("tail")), (256, false));
    let output = script.send_packet(Packet::PubAck(ack(1)));
    assert!(output.ends_with("tail 0 o # 0:320"), "{output}");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))).matches("tail").count(), 0, "once");
}

#[test]
fn stream_subscription_ends_when_stream_is_deleted() {
    let (mut script, _) = Script::durable(V5, present());
    script.send_packet(subscribe(1, "$stream/o@first", options(AtLeastOnce)));
    assert_eq!(script.reply(started_at(0, 3)), "state +s0 +p0; tail 0 o # 0:3");
    assert_eq!(
        script.reply(Reply::Done),
        "SUBACK #1 01",
        "SUBACK waits until the rows are durable"
    );
    assert_eq!(script.reply(Reply::Error(RequestError::NotFound)), "state -s0 -p0");
    assert_eq!(script.send_packet(unsubscribe(2, &["$stream/o@first"])), "UNSUBACK #2 11");
}

#[test]
fn stream_subscription_resumes_in_persistent_session() {
    let (mut script, _) = Script::durable(V5, present());
    script.send_packet(subscribe(1, "$stream/o@first", options(AtLeastOnce)));
    script.reply(started_at(0, 0));
    script.reply(Reply::Done);
    script.reply(batch(0, 0, 3, AtLeastOnce));
    script.send_packet(Packet::PubAck(ack(1)));
    assert!(script.end().starts_with("state +p0; detach"));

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
    assert_eq!(output, format!("CONNACK present; {}; {}; tail 0 o # 0:3", again(2), again(3)));
    let after_a_crash = SessionAttached { state: memory(), ..present() };
    let output = Script::durable(V5, after_a_crash).1;
    assert_eq!(
        output, "CONNACK present; tail 0 o # 0:1",
        "resumes at the first unacknowledged message"
    );
}

#[test]
fn stream_subscriptions_are_limited_per_connection() {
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
fn stream_subscription_skips_expired_messages() {
    let mut script = Script::open(V5);
    script.send_packet(subscribe(1, "$stream/o@first", options(AtLeastOnce)));
    script.reply(started_at(0, 0));
    let own = model::record::Properties { expires_at_ms: Some(1), ..Default::default() };
    let old = Record { properties: Some(Box::new(own)), ..record(AtLeastOnce) };
    let messages = vec![(at(0), message("s/a", old))];
    let answer = Reply::TailBatch(TailBatch { number: 0, messages, next_offsets: vec![at(1)] });
    assert_eq!(script.reply(answer), "drop s/a; tail 0 o # 0:1");
}
