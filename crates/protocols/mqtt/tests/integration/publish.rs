//! PUBLISH from the client.

use std::num::NonZeroU16;

use broker_api::{Limit, Reply, RequestError};
use mqtt_codec::{MessageProperties, Packet, Qos, SubscriptionId, Version};

use crate::script::{Script, ack, plain_publish, present, publish, published, text};
use Qos::{AtLeastOnce, AtMostOnce, ExactlyOnce};
use Version::{V5, V31, V311};

// covers: [MQTT-3.3.4-1] [MQTT311-3.3.4-1] [MQTT31-3.3-1]
#[test]
fn qos0_publish_expects_no_reply() {
    for version in Version::ALL {
        let output = Script::open(version).send_packet(publish("a/b", AtMostOnce, 0));
        assert_eq!(output, "publish a/b AtMostOnce");
    }
}

// covers: [MQTT-2.2.1-5] [MQTT-3.3.4-1] [MQTT-4.3.2-4] [MQTT311-2.3.1-6] [MQTT311-3.3.4-1]
// covers: [MQTT311-4.3.2-2] [MQTT31-3.3-1]
#[test]
fn qos1_publish_is_acknowledged_when_stored() {
    for version in [V31, V311] {
        let mut script = Script::open(version);
        assert_eq!(
            script.send_packet(publish("a", AtLeastOnce, 9)),
            "publish a AtLeastOnce stored"
        );
        assert_eq!(script.reply(published(0)), "PUBACK #9");
    }
    let mut script = Script::open(V5);
    script.send_packet(publish("a", AtLeastOnce, 9));
    assert_eq!(script.reply(published(0)), "PUBACK #9 10");
}

// covers: [MQTT-4.6.0-2] [MQTT-4.6.0-3] [MQTT311-4.6.0-2] [MQTT311-4.6.0-3]
#[test]
fn acknowledgements_follow_publish_order() {
    let mut script = Script::open(V5);
    script.send_packet(publish("a", AtLeastOnce, 1));
    script.send_packet(publish("b", ExactlyOnce, 2));
    script.send_packet(publish("c", AtLeastOnce, 3));
    assert_eq!(script.reply_nth(2, published(1)), "");
    assert_eq!(script.reply_nth(1, published(1)), "");
    assert_eq!(script.reply_nth(0, published(1)), "PUBACK #1; PUBREC #2; PUBACK #3");
    script.send_packet(publish("d", AtLeastOnce, 1));
    assert_eq!(script.reply(published(1)), "PUBACK #1");
}

// covers: [MQTT-2.2.1-5] [MQTT-3.3.4-1] [MQTT-3.7.2-1] [MQTT-4.3.3-8] [MQTT-4.3.3-10]
// covers: [MQTT-4.3.3-11] [MQTT-4.3.3-12] [MQTT311-2.3.1-6] [MQTT311-3.3.4-1] [MQTT311-4.3.3-2]
// covers: [MQTT31-3.3-1] [MQTT31-4.1-1]
#[test]
fn qos2_publish_is_forwarded_once() {
    for (version, unknown) in [(V31, ""), (V311, ""), (V5, " 92")] {
        let mut script = Script::open(version);
        assert_eq!(
            script.send_packet(publish("a", ExactlyOnce, 1)),
            "publish a ExactlyOnce stored"
        );
        assert_eq!(script.send_packet(publish("a", ExactlyOnce, 1)), "", "not durable yet");
        assert_eq!(script.reply(published(1)), "PUBREC #1");
        assert_eq!(script.send_packet(publish("a", ExactlyOnce, 1)), "PUBREC #1");
        assert_eq!(script.send_packet(Packet::PubRel(ack(1))), "PUBCOMP #1");
        assert_eq!(script.send_packet(Packet::PubRel(ack(1))), format!("PUBCOMP #1{unknown}"));
        assert_eq!(
            script.send_packet(publish("a", ExactlyOnce, 1)),
            "publish a ExactlyOnce stored"
        );
    }
}

#[test]
fn qos2_receipt_is_persisted_until_pubrel() {
    let (mut script, _) = Script::durable(V311, present());
    assert_eq!(
        script.send_packet(publish("a", ExactlyOnce, 7)),
        "publish a ExactlyOnce stored +i7"
    );
    assert_eq!(script.reply(published(1)), "PUBREC #7");
    assert_eq!(script.send_packet(Packet::PubRel(ack(7))), "state -i7");
    assert_eq!(
        script.reply(Reply::Done),
        "PUBCOMP #7",
        "the identifier is free only after the deletion"
    );
}

// covers: [MQTT-4.3.3-9] [MQTT311-3.3.5-2] [MQTT311-4.8.0-2] [MQTT31-3.3-2]
#[test]
fn rejected_publish_is_reported_per_version() {
    for (qos, name) in [(AtLeastOnce, "PUBACK"), (ExactlyOnce, "PUBREC")] {
        for (error, code) in [
            (RequestError::PermissionDenied, "87"),
            (RequestError::StorageUnavailable, "80"),
            (RequestError::Limit(Limit::BytesPerWrite), "97"),
            (RequestError::OverQuota, "97"),
            (RequestError::InvalidName, "90"),
        ] {
            let mut script = Script::open(V5);
            script.send_packet(publish("a", qos, 1));
            assert_eq!(script.reply(Reply::Error(error)), format!("{name} #1 {code}"));
            let retried = script.send_packet(publish("a", qos, 1));
            assert_eq!(retried, format!("publish a {qos:?} stored"), "the identifier is free");
        }
        for version in [V31, V311] {
            for error in [RequestError::StorageUnavailable, RequestError::OverQuota] {
                let mut script = Script::open(version);
                script.send_packet(publish("a", qos, 1));
                let output = script.reply(Reply::Error(error));
                assert_eq!(output, "close rejected", "older versions cannot reject a publish");
            }
            let mut script = Script::open(version);
            script.send_packet(publish("a", qos, 1));
            let output = script.reply(Reply::Error(RequestError::PermissionDenied));
            assert_eq!(output, format!("{name} #1"));
        }
    }
}

#[test]
fn unknown_outcome_closes_without_acknowledgement() {
    for (version, expected) in [(V5, "DISCONNECT 80; close rejected"), (V311, "close rejected")] {
        for qos in [AtLeastOnce, ExactlyOnce] {
            let mut script = Script::open(version);
            script.send_packet(publish("a", qos, 1));
            assert_eq!(script.reply(Reply::Error(RequestError::UnknownOutcome)), expected);
        }
    }
}

#[test]
fn publish_forwards_retain_and_expiry() {
    let mut script = Script::open(V5);
    let mut packet = plain_publish("a", AtLeastOnce, 1);
    packet.retain = true;
    packet.properties = Some(Box::new(MessageProperties {
        message_expiry_secs: Some(5),
        ..MessageProperties::default()
    }));
    let output = script.send_packet(Packet::Publish(packet));
    assert_eq!(output, "publish a AtLeastOnce retain until=1005000 stored");
}

#[test]
fn dollar_topics_are_private_and_sys_is_reserved() {
    let mut script = Script::open(V5);
    assert_eq!(script.send_packet(publish("$x/y", AtMostOnce, 0)), "publish mqtt:$x/y AtMostOnce");
    assert_eq!(script.send_packet(publish("$SYS/x", AtMostOnce, 0)), "");
    assert_eq!(script.send_packet(publish("$SYS/x", AtLeastOnce, 1)), "PUBACK #1 87");
    assert_eq!(script.send_packet(publish("$SYS/x", ExactlyOnce, 2)), "PUBREC #2 87");
    assert_eq!(
        script.send_packet(publish("$SYSTEM", AtMostOnce, 0)),
        "publish mqtt:$SYSTEM AtMostOnce"
    );
    let mut script = Script::open(V311);
    assert_eq!(script.send_packet(publish("$SYS/x", ExactlyOnce, 2)), "PUBREC #2");
    assert_eq!(script.send_packet(Packet::PubRel(ack(2))), "PUBCOMP #2");
}

// covers: [MQTT-3.3.2-8] [MQTT-3.3.2-9] [MQTT-3.3.2-12]
#[test]
fn inbound_alias_resolves_to_its_topic() {
    let alias = |topic: &str, alias: u16| {
        let mut packet = plain_publish(topic, AtMostOnce, 0);
        packet.topic_alias = NonZeroU16::new(alias);
        Packet::Publish(packet)
    };
    let mut script = Script::open(V5);
    assert_eq!(script.send_packet(alias("a/b", 64)), "publish a/b AtMostOnce");
    assert_eq!(script.send_packet(alias("", 64)), "publish a/b AtMostOnce");
    assert_eq!(script.send_packet(alias("c", 64)), "publish c AtMostOnce");
    assert_eq!(script.send_packet(alias("", 64)), "publish c AtMostOnce");
    assert_eq!(script.send_packet(alias("", 1)), "DISCONNECT 82; close violation");
    assert_eq!(Script::open(V5).send_packet(alias("a", 65)), "DISCONNECT 94; close violation");
}

// covers: [MQTT-3.3.4-6] [MQTT-3.3.4-7]
#[test]
fn publish_violations_close_the_connection() {
    let mut packet = plain_publish("a", AtMostOnce, 0);
    packet.subscription_ids = SubscriptionId::new(1).into_iter().collect();
    let output = Script::open(V5).send_packet(Packet::Publish(packet));
    assert_eq!(output, "DISCONNECT 82; close violation");

    let mut script = Script::open(V5);
    for id in 1..=1000 {
        let qos = if id % 2 == 0 { AtLeastOnce } else { ExactlyOnce };
        assert_ne!(script.send_packet(publish("a", qos, id)), "");
    }
    assert_eq!(
        script.send_packet(publish("a", ExactlyOnce, 999)),
        "",
        "a duplicate does not count against the window"
    );
    assert_eq!(
        script.send_packet(publish("a", ExactlyOnce, 2000)),
        "DISCONNECT 93; close violation"
    );
    let mut script = Script::open(V311);
    for id in 1..=2000 {
        assert_ne!(
            script.send_packet(publish("a", AtLeastOnce, id)),
            "",
            "3.1.1 has no such limit"
        );
    }
}

// covers: [MQTT-3.3.2-7]
#[test]
fn inbound_aliases_are_per_connection() {
    let mut script = Script::open(V5);
    let mut packet = plain_publish("a/b", AtMostOnce, 0);
    packet.topic_alias = NonZeroU16::new(1);
    assert_eq!(script.send_packet(Packet::Publish(packet.clone())), "publish a/b AtMostOnce");
    packet.topic = text("");
    assert_eq!(script.send_packet(Packet::Publish(packet.clone())), "publish a/b AtMostOnce");
    let output = Script::open(V5).send_packet(Packet::Publish(packet));
    assert_eq!(output, "DISCONNECT 82; close violation");
}

// covers: [MQTT-3.3.1-3] [MQTT-4.3.2-5] [MQTT311-3.3.1-3] [MQTT311-4.3.2-2]
#[test]
fn dup_flag_is_ignored_and_not_forwarded() {
    for version in Version::ALL {
        let mut script = Script::open(version);
        let mut packet = plain_publish("a", AtLeastOnce, 1);
        packet.dup = true;
        for _ in 0..2 {
            let output = script.send_packet(Packet::Publish(packet.clone()));
            assert_eq!(output, "publish a AtLeastOnce stored", "a new message each time");
            assert_eq!(script.reply(published(1)), "PUBACK #1");
        }
    }
}

// covers: [MQTT-4.3.3-13]
#[test]
fn qos2_exchange_continues_after_message_expiry() {
    let mut script = Script::open(V5);
    let mut packet = plain_publish("a", ExactlyOnce, 1);
    packet.properties = Some(Box::new(MessageProperties {
        message_expiry_secs: Some(1),
        ..MessageProperties::default()
    }));
    script.send_packet(Packet::Publish(packet.clone()));
    assert_eq!(script.wait(2), "");
    assert_eq!(script.reply(published(0)), "PUBREC #1 10");
    assert_eq!(
        script.send_packet(Packet::Publish(packet)),
        "PUBREC #1",
        "the message was accepted"
    );
    assert_eq!(script.send_packet(Packet::PubRel(ack(1))), "PUBCOMP #1");
}

#[test]
fn oversized_payload_closes_the_connection() {
    let mut packet = plain_publish("a", AtMostOnce, 0);
    packet.payload = vec![b'x'; 16 << 20].into();
    let output = Script::open(V5).send_packet(Packet::Publish(packet.clone()));
    assert_eq!(output, "publish a AtMostOnce");
    packet.payload = vec![b'x'; (16 << 20) + 1].into();
    let output = Script::open(V5).send_packet(Packet::Publish(packet.clone()));
    assert_eq!(output, "DISCONNECT 95; close violation");
    assert_eq!(Script::open(V311).send_packet(Packet::Publish(packet)), "close violation");
}

#[test]
fn topic_with_too_many_levels_is_rejected() {
    let deep = "a/".repeat(200);
    let mut script = Script::open(V5);
    assert_eq!(script.send_packet(publish(&deep, AtLeastOnce, 1)), "PUBACK #1 90");
    assert_eq!(script.send_packet(publish(&deep, AtMostOnce, 0)), "DISCONNECT 90; close violation");
    assert_eq!(Script::open(V311).send_packet(publish(&deep, AtLeastOnce, 1)), "close violation");
}

#[test]
fn payload_format_mismatch_is_rejected() {
    let mut packet = plain_publish("a", AtLeastOnce, 1);
    packet.properties = Some(Box::new(MessageProperties {
        payload_is_utf8: Some(true),
        content_type: Some(text("text/plain")),
        ..MessageProperties::default()
    }));
    packet.payload = bytes::Bytes::from_static(b"\xFF");
    let mut script = Script::open(V5);
    assert_eq!(script.send_packet(Packet::Publish(packet.clone())), "PUBACK #1 99");
    packet.payload = bytes::Bytes::from_static(b"text");
    assert_eq!(script.send_packet(Packet::Publish(packet)), "publish a AtLeastOnce stored");
}

#[test]
fn delayed_topic_sets_delay_and_target() {
    let mut script = Script::open(V5);
    assert_eq!(
        script.send_packet(publish("$delayed/5/a/b", AtLeastOnce, 1)),
        "publish a/b AtLeastOnce stored in 5000 ms"
    );
    assert_eq!(script.reply(published(1)), "PUBACK #1");
    for wrong in ["$delayed/5", "$delayed/0/a", "$delayed/x/a", "$delayed/4294968/a", "$delayed/5/"]
    {
        assert_eq!(script.send_packet(publish(wrong, AtLeastOnce, 2)), "PUBACK #2 90", "{wrong}");
    }
    let overflowing = format!("$delayed/{}/a", u64::MAX);
    assert_eq!(script.send_packet(publish(&overflowing, AtLeastOnce, 2)), "PUBACK #2 90");
    assert_eq!(script.send_packet(publish("$delayed/5/$SYS/a", AtMostOnce, 0)), "");
}
