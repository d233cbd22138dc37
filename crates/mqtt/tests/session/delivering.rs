//! PUBLISH to the client.

use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;

use bytes::Bytes;
use model::limits::Limits;
use model::record::{self, Record};
use mqtt_codec::{
    Ack, Packet, Properties, Qos, ReasonCode, Subscribe, Subscription, SubscriptionId,
    SubscriptionOptions, Version,
};
use protocol::{Delivery, Matched, Node, Reply};

use crate::script::{
    Script, ack, attached, id, live, message, node, options, plain_connect, present, publish,
    published, quiet, record, stored, subscribe, text, unsubscribe,
};
use Qos::{AtLeastOnce, AtMostOnce, ExactlyOnce};
use Version::{V5, V311};

// covers: [MQTT-2.2.1-4] [MQTT-3.8.4-8] [MQTT-4.3.1-1] [MQTT-4.3.2-1] [MQTT-4.3.2-2]
// covers: [MQTT311-2.3.1-4] [MQTT311-3.8.4-6] [MQTT311-4.3.1-1] [MQTT31-2.4-1]
#[test]
fn the_qos_is_the_lower_of_what_was_published_and_what_was_granted() {
    for version in Version::ALL {
        let mut script = Script::open(version);
        script.subscribed("a", AtLeastOnce);
        let of = |qos| live("a", qos);
        let output = script.deliver(&[of(AtMostOnce), of(AtLeastOnce), of(ExactlyOnce)]);
        assert_eq!(output, "PUBLISH a q0; PUBLISH a q1 #1; PUBLISH a q1 #2");
    }
}

// covers: [MQTT-3.3.4-2] [MQTT-3.3.4-3] [MQTT-3.3.4-4]
#[test]
fn one_packet_goes_out_for_all_subscriptions_that_match() {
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
fn retain_is_set_for_last_values_and_where_it_is_wanted_as_published() {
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
fn an_expired_message_is_not_sent_and_a_living_one_says_how_long() {
    let (mut script, _) = Script::durable(V5, present());
    script.subscribed("a", AtLeastOnce);
    let until = |at: i64, place| {
        let mut record = record(AtLeastOnce);
        record.properties_mut().expires_at_ms = Some(at);
        Delivery { message: message("a", record), ..stored("a", AtLeastOnce, place) }
    };
    let output = script.deliver(&[until(1_000_000, 1), until(1_009_001, 2)]);
    assert_eq!(output, "PUBLISH a q1 #1 expires=10; settle 1");
}

// covers: [MQTT-3.3.4-9] [MQTT-3.3.4-10] [MQTT-4.9.0-1] [MQTT-4.9.0-2] [MQTT-4.9.0-3]
#[test]
fn the_window_of_the_client_is_kept() {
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
    assert_eq!(output, "PUBLISH a q1 #1; PUBLISH b q2 #2; PUBLISH d q0", "QoS 0 has no window");
    assert_eq!(script.send_packet(Packet::PingReq), "PINGRESP", "only PUBLISH waits");
    script.send_packet(publish("x", AtLeastOnce, 1));
    assert_eq!(script.reply(published(1)), "PUBACK #1");
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "PUBLISH c q1 #3");
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "", "an unknown one changes nothing");
    assert_eq!(script.send_packet(Packet::PubRec(ack(2))), "PUBREL #2", "PUBREC makes no room");
    assert_eq!(script.send_packet(Packet::PubComp(ack(2))), "PUBLISH e q1 #4");
    let refused = Ack::new(id(4), ReasonCode::UnspecifiedError);
    assert_eq!(script.send_packet(Packet::PubAck(refused)), "");
}

// covers: [MQTT-3.1.2-26] [MQTT-3.1.2-27] [MQTT-3.3.2-11]
#[test]
fn a_topic_name_is_sent_once_to_a_client_that_takes_aliases() {
    let with = |maximum| {
        let own = Properties { topic_alias_maximum: Some(maximum), ..Properties::default() };
        let mut script = Script::with(V5, own);
        script.subscribed("#", AtLeastOnce);
        script
    };
    let mut script = with(1);
    let (one, other) = (live("a/long/topic", AtMostOnce), live("another/topic", AtLeastOnce));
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
    assert!(output.matches("PUBLISH - ").count() >= 2, "most have a place of their own: {output}");
}

// covers: [MQTT-3.1.2-24]
#[test]
fn an_alias_that_makes_a_packet_too_large_is_left_out() {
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
fn what_was_begun_is_completed_after_unsubscribing() {
    let (mut script, _) = Script::durable(V5, present());
    script.subscribed("a", ExactlyOnce);
    script.deliver(&[stored("a", ExactlyOnce, 1)]);
    script.reply(Reply::Done);
    assert_eq!(script.send_packet(unsubscribe(1, &["a"])), "unsubscribe 0");
    assert_eq!(script.reply(Reply::Done), "UNSUBACK #1 00");
    assert_eq!(script.deliver(&[live("a", AtLeastOnce)]), "", "nothing new");
    script.send_packet(Packet::PubRec(ack(1)));
    assert_eq!(script.reply(Reply::Done), "PUBREL #1");
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "settle 1; remember -o1");
}

#[test]
fn live_messages_beyond_the_limit_are_dropped_and_stored_ones_are_not() {
    let mut packet = plain_connect(V5);
    packet.properties =
        Some(Box::new(Properties { receive_maximum: NonZeroU16::new(1), ..Properties::default() }));
    let mut script = Script::new(V5);
    script.send_packet(Packet::Connect(Box::new(packet)));
    script.reply(attached());
    script.subscribed("#", AtLeastOnce);
    let topics = ["a", "b", "c", "d", "dropped", "dropped"];
    let deliveries: Vec<_> = topics.iter().map(|topic| live(topic, AtLeastOnce)).collect();
    assert_eq!(script.deliver(&deliveries), "PUBLISH a q1 #1; drop dropped; drop dropped");
    assert_eq!(script.deliver(&[stored("s", AtLeastOnce, 1)]), "");
    for (id, next) in [(1, "b"), (2, "c"), (3, "d"), (4, "s")] {
        let output = script.send_packet(Packet::PubAck(ack(id)));
        assert_eq!(output, format!("PUBLISH {next} q1 #{}", id + 1));
    }
    assert_eq!(script.send_packet(Packet::PubAck(ack(5))), "settle 1");
}

#[test]
fn live_messages_wait_up_to_a_limit_in_bytes_and_their_memory_is_known() {
    let limits = Limits { max_pending_bytes: 2500, ..Limits::default() };
    let mut script = Script::at(Node { limits, ..node() }, V5);
    let own = Properties { receive_maximum: NonZeroU16::new(1), ..Properties::default() };
    let mut packet = plain_connect(V5);
    packet.properties = Some(Box::new(own));
    script.send_packet(Packet::Connect(Box::new(packet)));
    script.reply(attached());
    script.subscribed("#", AtLeastOnce);
    let large = |topic, bytes| {
        let record = Record { value: Some(vec![0; bytes].into()), ..record(AtLeastOnce) };
        Delivery { message: message(topic, record), ..live(topic, AtLeastOnce) }
    };
    assert_eq!(script.deliver(&[large("a", 1000)]), "PUBLISH a q1 #1");
    assert_eq!((script.waiting, script.near_capacity), (0, false));
    let output = script.deliver(&["b", "c", "d"].map(|topic| large(topic, 1000)));
    assert_eq!(output, "drop d");
    assert!(script.near_capacity, "last values would find no room");
    assert!((2000..3000).contains(&script.waiting), "{}", script.waiting);
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "PUBLISH b q1 #2");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "PUBLISH c q1 #3");
    assert_eq!((script.waiting, script.near_capacity), (0, false));
    assert_eq!(script.deliver(&[large("e", 9000)]), "", "one always may wait");
    assert_eq!(script.send_packet(Packet::PubAck(ack(3))), "PUBLISH e q1 #4");
}

#[test]
fn what_is_above_the_clients_maximum_packet_size_is_dropped_and_counted() {
    let own = Properties { maximum_packet_size: NonZeroU32::new(20), ..Properties::default() };
    let mut script = Script::with(V5, own);
    script.subscribed("#", AtLeastOnce);
    let topic = "a/topic/that/is/too/long";
    let output = script.deliver(&[live(topic, AtMostOnce), stored(topic, AtLeastOnce, 7)]);
    assert_eq!(output, format!("drop {topic}; drop {topic}; settle 7"));
}

// covers: [MQTT-4.3.3-1] [MQTT-4.3.3-2] [MQTT-4.3.3-3] [MQTT-4.3.3-4] [MQTT-4.3.3-5] [MQTT-4.3.3-6]
// covers: [MQTT311-4.3.3-1]
#[test]
fn a_stored_qos_2_message_is_remembered_before_each_step() {
    let (mut script, _) = Script::durable(V311, present());
    script.subscribed("a", ExactlyOnce);
    assert_eq!(script.deliver(&[stored("a", ExactlyOnce, 9)]), "remember +o1:sent");
    assert_eq!(script.reply(Reply::Done), "PUBLISH a q2 #1");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "remember +o1:released");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "", "PUBREL follows");
    assert_eq!(script.reply(Reply::Done), "PUBREL #1");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "PUBREL #1");
    assert_eq!(
        script.send_packet(Packet::PubComp(ack(1))),
        "settle 9; remember -o1",
        "in this order"
    );
    assert_eq!(script.send_packet(Packet::PubComp(ack(1))), "");
}

// covers: [MQTT-4.6.0-4] [MQTT311-4.6.0-4]
#[test]
fn releases_go_out_in_the_order_of_the_receipts() {
    let (mut script, _) = Script::durable(V311, present());
    script.subscribed("a", ExactlyOnce);
    script.deliver(&[stored("a", ExactlyOnce, 1), live("a", ExactlyOnce)]);
    script.reply(Reply::Done);
    script.reply(Reply::Done);
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "remember +o1:released");
    assert_eq!(
        script.send_packet(Packet::PubRec(ack(2))),
        "",
        "its row stays as it is, and it waits for its turn"
    );
    assert_eq!(script.reply(Reply::Done), "PUBREL #1; PUBREL #2");
}

// covers: [MQTT-3.6.2-1] [MQTT-4.4.0-2] [MQTT-4.8.2-6]
#[test]
fn a_qos_2_message_that_the_client_refuses_is_done_with() {
    let (mut script, _) = Script::durable(V5, present());
    script.subscribed("a", ExactlyOnce);
    script.deliver(&[stored("a", ExactlyOnce, 9)]);
    script.reply(Reply::Done);
    let refused = Ack::new(id(1), ReasonCode::QuotaExceeded);
    assert_eq!(script.send_packet(Packet::PubRec(refused)), "settle 9; remember -o1");
    assert_eq!(script.send_packet(Packet::PubRec(ack(1))), "PUBREL #1 92");
}

// covers: [MQTT-4.8.2-6]
#[test]
fn a_qos_1_message_that_the_client_refuses_is_done_with() {
    let mut script = Script::open(V5);
    script.subscribed("$share/g/a", AtLeastOnce);
    script.deliver(&[stored("a", AtLeastOnce, 9)]);
    let refused = Ack::new(id(1), ReasonCode::NotAuthorized);
    assert_eq!(script.send_packet(Packet::PubAck(refused)), "settle 9", "no other member gets it");
}

// covers: [MQTT-4.3.2-3] [MQTT311-4.3.2-1]
#[test]
fn a_stored_qos_1_message_is_settled_by_its_acknowledgement() {
    let (mut script, _) = Script::durable(V311, present());
    script.subscribed("a", AtLeastOnce);
    let output = script.deliver(&[stored("a", AtLeastOnce, 5), stored("a", AtLeastOnce, 6)]);
    assert_eq!(output, "PUBLISH a q1 #1; PUBLISH a q1 #2");
    assert_eq!(script.send_packet(Packet::PubAck(ack(2))), "settle 6");
    assert_eq!(script.send_packet(Packet::PubAck(ack(1))), "settle 5");
}

#[test]
fn a_delivery_for_a_subscription_that_is_gone_is_given_back_and_not_sent() {
    let (mut script, _) = Script::durable(V311, present());
    assert_eq!(
        script.deliver(&[stored("a", AtLeastOnce, 5), live("a", AtMostOnce)]),
        "give back 5"
    );
}

#[test]
fn what_mqtt_cannot_name_is_not_sent() {
    let mut script = Script::open(V311);
    script.subscribed("#", AtLeastOnce);
    let nameless = |address| Delivery {
        message: Arc::new(protocol::Message::new(address, record(AtLeastOnce), None)),
        ..stored("a", AtLeastOnce, 3)
    };
    let queue = record::Address::Queue(Bytes::from_static(b"q"));
    assert_eq!(script.deliver(&[nameless(queue)]), "drop a queue; settle 3");
    let none = record::Address::shared(model::subject::Subject::NONE);
    assert_eq!(script.deliver(&[nameless(none)]), "drop ; settle 3");
}

#[test]
fn a_large_payload_is_shared_and_not_copied() {
    let mut script = Script::open(V311);
    script.send_packet(subscribe(1, "a", options(AtMostOnce)));
    script.reply(Reply::Subscribed);
    let record = Record { value: Some(vec![b'x'; 100_000].into()), ..record(AtMostOnce) };
    let large = Delivery { message: message("a", record), ..live("a", AtMostOnce) };
    assert_eq!(script.deliver(&[large.clone(), large]), "PUBLISH a q0; PUBLISH a q0");
}

#[test]
fn receivers_of_the_same_properties_share_their_bytes_but_for_what_is_their_own() {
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
fn last_values_are_never_too_many_and_say_when_they_are_enough() {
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
    assert!(!script.near_capacity, "all is sent");
}
