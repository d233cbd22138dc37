//! PUBLISH to the client.

use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;

use broker_api::{Delivery, Matched, Node, Reply, RequestError, RereadBatch};
use bytes::Bytes;
use model::limits::Limits;
use model::record::{self, Record};
use mqtt_codec::{
    Ack, Packet, Properties, Qos, ReasonCode, Subscribe, Subscription, SubscriptionId,
    SubscriptionOptions, Version,
};

use crate::script::{
    Script, ack, attached, id, live, message, node, options, plain_connect, present, publish,
    published, quiet, record, stored, subscribe, tag, text, unsubscribe,
};
use Qos::{AtLeastOnce, AtMostOnce, ExactlyOnce};
use Version::{V5, V311};

// covers: [MQTT-2.2.1-4] [MQTT-3.8.4-8] [MQTT-4.3.1-1] [MQTT-4.3.2-1] [MQTT-4.3.2-2]
// covers: [MQTT311-2.3.1-4] [MQTT311-3.8.4-6] [MQTT311-4.3.1-1] [MQTT31-2.4-1]
#[test]
fn delivery_qos_is_the_lower_of_published_and_granted() {
    for version in Version::ALL {
        let mut script = Script::open(version);
        script.subscribed("a", AtLeastOnce);
        let message_at = |qos| live("a", qos);
        let output = script.deliver(&[
            message_at(AtMostOnce),
            message_at(AtLeastOnce),
            message_at(ExactlyOnce),
        ]);
        assert_eq!(output, "PUBLISH a q0; PUBLISH a q1 #1; PUBLISH a q1 #2");
    }
}

// covers: [MQTT-3.3.4-2] [MQTT-3.3.4-3] [MQTT-3.3.4-4]
#[test]
fn overlapping_subscriptions_get_one_packet() {
    let mut script = Script::open(V5);
    for (filter, qos, number) in
        [("a", AtMostOnce, Some(7)), ("+", ExactlyOnce, None), ("#", AtLeastOnce, Some(8))]
    {
        let subscriptions = vec![Subscription { filter: text(filter), options: quiet(qos) }];
        let properties = number.map(|number| {
            let subscription_id = SubscriptionId::new(number);
            Box::new(Properties { subscription_id, ..Properties::default() })
        });
        script.send_packet(Packet::Subscribe(Subscribe {
            packet_id: id(1),
            subscriptions,
            properties,
        }));
        script.reply(Reply::Subscribed);
    }
    let matched = Matched::Many(Box::new([0, 1, 2]));
    let output = script.deliver(&[Delivery { matched, ..live("a", ExactlyOnce) }]);
    assert_eq!(output, "PUBLISH a q2 #1 id=7 id=8");
}

// covers: [MQTT-3.3.1-12] [MQTT-3.3.1-13] [MQTT311-3.3.1-8] [MQTT311-3.3.1-9] [MQTT31-2.1-1]
#[test]
fn retain_flag_is_set_for_retained_and_retain_as_published() {
    let retained = || Record { retain: true, ..record(AtMostOnce) };
    let live = || Delivery { message: message("a", retained()), ..live("a", AtMostOnce) };
    for version in Version::ALL {
        let mut script = Script::open(version);
        script.subscribed("a", AtMostOnce);
        assert_eq!(script.deliver(&[live()]), "PUBLISH a q0");
        let last = Delivery { retained: true, ..live() };
        assert_eq!(script.deliver(&[last]), "PUBLISH a q0 retain");
    }
    let mut script = Script::open(V5);
    let as_published = SubscriptionOptions { retain_as_published: true, ..quiet(AtMostOnce) };
    script.send_packet(subscribe(1, "a", as_published));
    assert_eq!(script.deliver(&[live()]), "PUBLISH a q0 retain");
}

// covers: [MQTT-3.3.2-5] [MQTT-3.3.2-6]
#[test]
fn message_expiry_drops_expired_and_reports_remaining_time() {
    let (mut script, _) = Script::durable(V5, present());
    script.subscribed("a", AtLeastOnce);
    let until = |at: i64, place| {
        let mut record = record(AtLeastOnce);
        record.properties_mut().expires_at_ms = Some(at);
        Delivery { message: message("a", record), ..stored("a", AtLeastOnce, place) }
    };
    let output = script.deliver(&[until(1_000_000, 1), until(1_009_001, 2)]);
    assert_eq!(output, "PUBLISH a q1 #1 expires=10; drop a; discard 1");
}

// covers: [MQTT-3.3.4-9] [MQTT-3.3.4-10] [MQTT-4.9.0-1] [MQTT-4.9.0-2] [MQTT-4.9.0-3]
#[test]
fn receive_maximum_limits_messages_in_flight() {
    let mut packet = plain_connect(V5);
    packet.properties =
        Some(Box::new(Properties { receive_maximum: NonZeroU16::new(2), ..Properties::default() }));
    let mut script = Script::new(V5);
    script.send_packet(Packet::Connect(Box::new(packet)));
    script.reply(attached());
    script.subscribed("#", ExactlyOnce);
    let output = script.deliver(&[
        live("a", AtLeastOnce),
        live("b", ExactlyOnce),
        live("c", AtLeastOnce),
        live("d", AtMostOnce),
        live("e", AtLeastOnce),
    ]);
    assert_eq!(output, "PUBLISH a q1 #1; PUBLISH b q2 #2");
    assert_eq!(script.send_packet(Packet::PingReq), "PINGRESP", "only PUBLISH waits");
    script.send_packet(publish("x", AtLeastOnce, 1));
    assert_eq!(script.reply(published(1)), "PUBACK #1");
    assert_eq!(
        script.send_packet(Packet::PubAck(ack(1))),
        "PUBLISH c q1 #3; PUBLISH d q0",
        "QoS 0 keeps its place but needs no window"
    );
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "", "an unknown identifier is ignored");
    assert_eq!(
        script.send_packet(Packet::PubRec(ack(2))),
        "PUBREL #2",
        "PUBREC does not free the window"
    );
    assert_eq!(script.send_packet(Packet::PubComp(ack(2))), "PUBLISH e q1 #4");
    let refused = Ack::new(id(4), ReasonCode::UnspecifiedError);
    assert_eq!(script.send_packet(Packet::PubAck(refused)), "");
}

// covers: [MQTT-3.1.2-26] [MQTT-3.1.2-27] [MQTT-3.3.2-11]
#[test]
fn outbound_alias_replaces_repeated_topic_name() {
    let with = |maximum| {
        let own = Properties { topic_alias_maximum: Some(maximum), ..Properties::default() };
        let mut script = Script::with(V5, own);
        script.subscribed("#", AtLeastOnce);
        script
    };
    let mut script = with(1);
    let one = live("a/long/topic", AtMostOnce);
    let other = live("another/topic", AtLeastOnce);
    let short = live("short", AtMostOnce);
    assert_eq!(
        script.deliver(&[one.clone(), one.clone(), short, other.clone(), other, one.clone()]),
        "PUBLISH a/long/topic q0 alias=1; PUBLISH - q0 alias=1; PUBLISH short q0; \
         PUBLISH another/topic q1 #1 alias=1; PUBLISH - q1 #2 alias=1; \
         PUBLISH a/long/topic q0 alias=1"
    );
    assert_eq!(
        with(0).deliver(&[one.clone(), one]),
        "PUBLISH a/long/topic q0; ".repeat(2).trim_end_matches("; ")
    );
    let mut script = with(u16::MAX);
    let topics = ["topic/number/1", "topic/number/2", "topic/number/3", "topic/number/4"];
    let many: Vec<_> = topics.iter().cycle().take(8).map(|topic| live(topic, AtMostOnce)).collect();
    let output = script.deliver(&many);
    assert!(output.matches("PUBLISH - ").count() >= 2, "most topics have their own slot: {output}");
}

// covers: [MQTT-3.1.2-24]
#[test]
fn outbound_alias_is_omitted_when_packet_would_be_too_large() {
    let own = Properties {
        topic_alias_maximum: Some(9),
        maximum_packet_size: NonZeroU32::new(20),
        ..Properties::default()
    };
    let mut script = Script::with(V5, own);
    script.subscribed("#", AtMostOnce);
    let exact = live("thirteen/long", AtMostOnce);
    let output = script.deliver(&[exact.clone(), exact]);
    assert_eq!(output, "PUBLISH thirteen/long q0; PUBLISH thirteen/long q0");
}

// covers: [MQTT-3.10.4-2] [MQTT-3.10.4-3] [MQTT311-3.10.4-2] [MQTT311-3.10.4-3]
#[test]
fn inflight_message_completes_after_unsubscribe() {
    let (mut script, _) = Script::durable(V5, present());
    script.subscribed("a", ExactlyOnce);
    script.deliver(&[stored("a", ExactlyOnce, 1)]);
    script.reply(Reply::Done);
    assert_eq!(script.send_packet(unsubscribe(1, &["a"])), "unsubscribe 0");
    assert_eq!(script.reply(Reply::Done), "UNSUBACK #1 00");
    assert_eq!(script.deliver(&[live("a", AtLeastOnce)]), "", "no new message is sent");
    script.send_packet(Packet::PubRec(ack(1)));
    assert_eq!(script.reply(Reply::Done), "PUBREL #1");
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "settle 1; state -o1");
}

#[test]
fn messages_are_delivered_until_the_unsuback() {
    let mut script = slow_subscriber(Limits::default());
    script.send_packet(unsubscribe(2, &["#"]));
    assert!(script.deliver(&[live("a", AtMostOnce)]).starts_with("PUBLISH"));
    script.reply(Reply::Done);
    assert_eq!(script.deliver(&[live("a", AtMostOnce)]), "");
}

/// Opens a clean session with a Receive Maximum of 1, and subscribes to everything.
fn slow_subscriber(limits: Limits) -> Script {
    let mut script = Script::at(Node { limits, ..node() }, V5);
    let own = Properties { receive_maximum: NonZeroU16::new(1), ..Properties::default() };
    let mut packet = plain_connect(V5);
    packet.properties = Some(Box::new(own));
    script.send_packet(Packet::Connect(Box::new(packet)));
    script.reply(attached());
    script.subscribed("#", AtLeastOnce);
    script
}

/// Returns a QoS 1 delivery to a clean session of the message that is stored at `offset`.
fn committed(topic: &'static str, offset: u64) -> Delivery {
    let delivery = Delivery { settled: true, ..live(topic, AtLeastOnce) };
    delivery.message.position.set(tag(offset));
    delivery
}

fn sized(topic: &'static str, qos: Qos, bytes: usize) -> Delivery {
    let record = Record { value: Some(vec![0; bytes].into()), ..record(qos) };
    Delivery { message: message(topic, record), ..live(topic, qos) }
}

#[test]
fn stored_messages_beyond_the_send_queue_limit_are_read_again_in_order() {
    let mut script = slow_subscriber(Limits { max_queued_messages: 1, ..Limits::default() });
    let first = [committed("a", 1), committed("b", 2), committed("c", 3), committed("d", 5)];
    assert_eq!(script.deliver(&first), "PUBLISH a q1 #1");
    assert_eq!(script.deliver(&[live("e", AtMostOnce), stored("s", AtLeastOnce, 9)]), "");
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "PUBLISH b q1 #2; reread [3, 5]");
    let batch = |one| Reply::Reread(RereadBatch { covered: 1, deliveries: vec![one] });
    assert_eq!(script.reply(batch(committed("c", 3))), "");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "PUBLISH c q1 #3; reread [5]");
    assert_eq!(script.send_packet(Packet::PubAck(ack(3))), "");
    assert_eq!(script.reply(batch(committed("d", 5))), "PUBLISH d q1 #4; PUBLISH e q0");
    assert_eq!(script.send_packet(Packet::PubAck(ack(4))), "PUBLISH s q1 #5");
    assert_eq!(
        (script.send_packet(Packet::PubAck(ack(5))), script.waiting),
        ("settle 9".into(), 0)
    );
}

#[test]
fn clean_session_is_disconnected_when_a_queued_message_is_gone() {
    let mut script = slow_subscriber(Limits { max_queued_messages: 1, ..Limits::default() });
    script.deliver(&[committed("a", 1), committed("b", 2), committed("c", 3)]);
    script.send_packet(Packet::PubAck(ack(1)));
    assert_eq!(script.reply(Reply::Error(RequestError::NotFound)), "DISCONNECT 97; close rejected");
}

#[test]
fn clean_session_is_disconnected_when_its_offsets_exceed_the_limit() {
    let limits = Limits { max_queued_messages: 1, max_pending_bytes: 1000, ..Limits::default() };
    let mut script = slow_subscriber(limits);
    let backlog: Vec<_> = (0..300).map(|offset| committed("a", offset)).collect();
    assert_eq!(script.deliver(&backlog[..200]), "PUBLISH a q1 #1");
    assert_eq!(script.deliver(&backlog[200..]), "DISCONNECT 97; drop a; close rejected");
}

#[test]
fn send_queue_enforces_byte_limit_and_reports_memory() {
    let mut script = slow_subscriber(Limits { max_pending_bytes: 3500, ..Limits::default() });
    assert_eq!(script.deliver(&[sized("a", AtLeastOnce, 1000)]), "PUBLISH a q1 #1");
    assert_eq!((script.waiting, script.near_capacity), (0, false));
    let queued = ["b", "c"].map(|topic| sized(topic, AtLeastOnce, 1000));
    assert_eq!(script.deliver(&queued), "");
    assert_eq!(script.deliver(&[sized("d", AtMostOnce, 1000)]), "drop d");
    assert!(script.near_capacity, "retained deliveries should pause");
    assert!((2000..3500).contains(&script.waiting), "{}", script.waiting);
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "PUBLISH b q1 #2");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "PUBLISH c q1 #3");
    assert_eq!((script.waiting, script.near_capacity), (0, false));
    let output = script.deliver(&[sized("e", AtLeastOnce, 9000)]);
    assert_eq!(output, "", "the first queued message always fits");
    let output = script.deliver(&[sized("f", AtLeastOnce, 1)]);
    assert_eq!(output, "DISCONNECT 97; drop f; close rejected", "it cannot be read again");
}

#[test]
fn unacknowledged_bytes_to_a_clean_session_are_limited() {
    let mut script = Script::open(V311);
    script.subscribed("#", AtLeastOnce);
    let large: Vec<_> = (0..10).map(|_| sized("a", AtLeastOnce, 512 << 10)).collect();
    assert_eq!(script.deliver(&large).matches("PUBLISH").count(), 8);
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "PUBLISH a q1 #9");
}

// covers: [MQTT311-4.8.0-1]
#[test]
fn acknowledgement_of_the_wrong_kind_closes_the_connection() {
    let wrong = [
        (AtLeastOnce, Packet::PubRec(ack(1))),
        (AtLeastOnce, Packet::PubComp(ack(1))),
        (ExactlyOnce, Packet::PubAck(ack(1))),
    ];
    for (qos, packet) in wrong {
        let mut script = Script::open(V311);
        script.subscribed("a", ExactlyOnce);
        script.deliver(&[live("a", qos)]);
        assert_eq!(script.send_packet(packet), "close violation");
    }
}

#[test]
fn oversized_delivery_is_dropped_and_counted() {
    let own = Properties { maximum_packet_size: NonZeroU32::new(20), ..Properties::default() };
    let mut script = Script::with(V5, own);
    script.subscribed("#", AtLeastOnce);
    let topic = "a/topic/that/is/too/long";
    let output = script.deliver(&[live(topic, AtMostOnce), stored(topic, AtLeastOnce, 7)]);
    assert_eq!(output, format!("drop {topic}; drop {topic}; discard 7"));
}

// covers: [MQTT-4.3.3-1] [MQTT-4.3.3-2] [MQTT-4.3.3-3] [MQTT-4.3.3-4] [MQTT-4.3.3-5] [MQTT-4.3.3-6]
// covers: [MQTT311-4.3.3-1]
#[test]
fn qos2_delivery_persists_state_before_each_step() {
    let (mut script, _) = Script::durable(V311, present());
    script.subscribed("a", ExactlyOnce);
    assert_eq!(script.deliver(&[stored("a", ExactlyOnce, 9)]), "state +o1:sent");
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "state +o1:released");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "", "PUBREL follows");
    assert_eq!(script.reply(Reply::Done), "PUBREL #1");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "PUBREL #1");
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "settle 9; state -o1", "in this order");
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "");
}

// covers: [MQTT-4.6.0-4] [MQTT311-4.6.0-4]
#[test]
fn pubrel_follows_pubrec_order() {
    let (mut script, _) = Script::durable(V311, present());
    script.subscribed("a", ExactlyOnce);
    script.deliver(&[stored("a", ExactlyOnce, 1), live("a", ExactlyOnce)]);
    script.reply(Reply::Done);
    script.reply(Reply::Done);
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "state +o1:released");
    assert_eq!(
        script.send_packet(Packet::PubRec(ack(2))),
        "",
        "its row needs no update, but it waits for the earlier PUBREL"
    );
    assert_eq!(script.reply(Reply::Done), "PUBREL #1; PUBREL #2");
}

// covers: [MQTT-3.6.2-1] [MQTT-4.4.0-2] [MQTT-4.8.2-6]
#[test]
fn qos2_delivery_is_settled_when_client_rejects_it() {
    let (mut script, _) = Script::durable(V5, present());
    script.subscribed("a", ExactlyOnce);
    script.deliver(&[stored("a", ExactlyOnce, 9)]);
    script.reply(Reply::Done);
    let refused = Ack::new(id(1), ReasonCode::QuotaExceeded);
    assert_eq!(script.send_packet(Packet::PubRec(refused)), "settle 9; state -o1");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "PUBREL #1 92");
}

// covers: [MQTT-4.8.2-6]
#[test]
fn qos1_delivery_is_settled_when_client_rejects_it() {
    let mut script = Script::open(V5);
    script.subscribed("$share/g/a", AtLeastOnce);
    script.deliver(&[stored("a", AtLeastOnce, 9)]);
    let refused = Ack::new(id(1), ReasonCode::NotAuthorized);
    assert_eq!(script.send_packet(Packet::PubAck(refused)), "settle 9", "no other member gets it");
}

// covers: [MQTT-4.3.2-3] [MQTT311-4.3.2-1]
#[test]
fn qos1_delivery_is_settled_by_puback() {
    let (mut script, _) = Script::durable(V311, present());
    script.subscribed("a", AtLeastOnce);
    let output = script.deliver(&[stored("a", AtLeastOnce, 5), stored("a", AtLeastOnce, 6)]);
    assert_eq!(output, "PUBLISH a q1 #1; PUBLISH a q1 #2");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "settle 6");
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "settle 5");
}

#[test]
fn delivery_is_returned_when_subscription_is_gone() {
    let (mut script, _) = Script::durable(V311, present());
    assert_eq!(script.deliver(&[stored("a", AtLeastOnce, 5), live("a", AtMostOnce)]), "return 5");
}

#[test]
fn delivery_without_mqtt_topic_is_dropped() {
    let mut script = Script::open(V311);
    script.subscribed("#", AtLeastOnce);
    let nameless = |address| Delivery {
        message: Arc::new(broker_api::Message::new(address, record(AtLeastOnce), None)),
        ..stored("a", AtLeastOnce, 3)
    };
    let queue = record::Address::Queue(Bytes::from_static(b"q"));
    assert_eq!(script.deliver(&[nameless(queue)]), "drop a queue; discard 3");
    let none = record::Address::shared(model::subject::Subject::NONE);
    assert_eq!(script.deliver(&[nameless(none)]), "drop ; discard 3");
}

#[test]
fn large_payload_is_shared_between_deliveries() {
    let mut script = Script::open(V311);
    script.send_packet(subscribe(1, "a", options(AtMostOnce)));
    script.reply(Reply::Subscribed);
    let record = Record { value: Some(vec![b'x'; 100_000].into()), ..record(AtMostOnce) };
    let large = Delivery { message: message("a", record), ..live("a", AtMostOnce) };
    assert_eq!(script.deliver(&[large.clone(), large]), "PUBLISH a q0; PUBLISH a q0");
}

#[test]
fn encoded_frame_is_shared_between_v5_subscribers() {
    let mut record = record(AtMostOnce);
    record.properties_mut().content_type = Some(Bytes::from_static(b"text/plain"));
    let shared = Delivery { message: message("a", record), ..live("a", AtMostOnce) };
    let retained = Delivery { retained: true, ..shared.clone() };
    for _ in 0..2 {
        let mut script = Script::open(V5);
        script.subscribed("a", AtMostOnce);
        let output = script.deliver(&[shared.clone(), retained.clone()]);
        assert_eq!(output, "PUBLISH a q0; PUBLISH a q0 retain");
        let mut old = Script::open(V311);
        old.subscribed("a", AtMostOnce);
        assert_eq!(old.deliver(std::slice::from_ref(&shared)), "PUBLISH a q0");
    }
    let made = |_| panic!("encoded by the first receiver");
    let form = 1 << 24 | 5 << 8;
    shared.message.frames.get(form, || made(()));
    shared.message.frames.get(form | 1, || made(()));
}

#[test]
fn retained_deliveries_apply_backpressure_instead_of_dropping() {
    let own = Properties { receive_maximum: NonZeroU16::new(1), ..Properties::default() };
    let mut script = Script::with(V5, own);
    script.subscribed("a", AtLeastOnce);
    let values: Vec<_> =
        (0..5).map(|_| Delivery { retained: true, ..live("a", AtLeastOnce) }).collect();
    assert_eq!(script.deliver(&values[..1]), "PUBLISH a q1 #1 retain");
    assert!(!script.near_capacity);
    script.deliver(&values[1..]);
    for number in 1..5 {
        assert!(script.near_capacity, "{number}");
        let output = script.send_packet(Packet::PubAck(ack(number)));
        assert_eq!(output, format!("PUBLISH a q1 #{} retain", number + 1));
    }
    assert!(!script.near_capacity, "the queue is empty");
}

// covers: [MQTT-2.2.1-4]
#[test]
fn packet_identifiers_skip_those_in_use_when_they_wrap() {
    let mut script = Script::open(V311);
    script.subscribed("a", AtLeastOnce);
    let delivery = [live("a", AtLeastOnce)];
    let unacknowledged = [1, 2, 4];
    for number in (1..=u16::MAX).chain([3, 5, 6]) {
        assert_eq!(script.deliver(&delivery), format!("PUBLISH a q1 #{number}"));
        if !unacknowledged.contains(&number) {
            script.send_packet(Packet::PubAck(ack(number)));
        }
    }
}
