//! Will messages.

use mqtt_codec::{
    Binary, Disconnect, MessageProperties, Packet, Properties, Qos, ReasonCode, Version, Will,
};
use protocol::Notice;

use crate::script::{Script, attached, plain_connect, text};
use Version::{V5, V311};

pub(crate) fn will(topic: &str) -> Will {
    Will {
        topic: text(topic),
        payload: Binary::new(&b"gone"[..]).expect("short"),
        qos: Qos::AtLeastOnce,
        retain: true,
        delay_secs: 0,
        properties: None,
    }
}

fn open(version: Version, will: Will, expiry: Option<u32>) -> Script {
    let mut packet = plain_connect(version);
    packet.will = Some(Box::new(will));
    packet.properties = expiry.map(|secs| {
        Box::new(Properties { session_expiry_secs: Some(secs), ..Properties::default() })
    });
    let mut script = Script::new(version);
    script.send_packet(Packet::Connect(Box::new(packet)));
    assert_eq!(script.reply(attached()), "CONNACK");
    script
}

// covers: [MQTT-3.1.2-7] [MQTT-3.1.2-8] [MQTT-3.1.2-10] [MQTT311-3.1.2-8] [MQTT311-3.1.2-10]
// covers: [MQTT31-3.1-7]
#[test]
fn will_is_published_on_abnormal_close() {
    for version in Version::ALL {
        let mut script = open(version, will("w/t"), None);
        assert_eq!(script.end(), "publish w/t AtLeastOnce retain; detach 0s");
        assert_eq!(script.end(), "", "once");
    }
}

// covers: [MQTT-3.1.2-10] [MQTT-3.14.4-3] [MQTT311-3.1.2-10] [MQTT311-3.14.4-3] [MQTT31-3.1-7]
#[test]
fn will_is_discarded_only_by_normal_disconnect() {
    let disconnect = |code| Packet::Disconnect(Disconnect::new(code));
    for version in Version::ALL {
        let mut script = open(version, will("w"), None);
        assert_eq!(script.send_packet(disconnect(ReasonCode::Success)), "close done");
        assert_eq!(script.end(), "detach 0s");
    }
    for code in [ReasonCode::DisconnectWithWill, ReasonCode::UnspecifiedError] {
        let mut script = open(V5, will("w"), None);
        assert_eq!(script.send_packet(disconnect(code)), "close done");
        assert_eq!(script.end(), "publish w AtLeastOnce retain; detach 0s");
    }
}

// covers: [MQTT-3.1.2-8]
#[test]
fn will_is_published_on_violation_timeout_and_takeover() {
    let published = "publish w AtLeastOnce retain; detach 0s";
    let mut script = open(V5, will("w"), None);
    assert_eq!(script.send(b"\x00\0"), "DISCONNECT 81; close violation");
    assert_eq!(script.end(), published);
    let mut script = open(V5, will("w"), None);
    assert_eq!(script.wait(15), "DISCONNECT 8d; close timeout");
    assert_eq!(script.end(), published);
    let mut script = open(V5, will("w"), None);
    let output = script.notice(Notice::SessionTakenOver);
    assert_eq!(output, format!("DISCONNECT 8e; {published}; close taken over"));
    assert_eq!(script.end(), "");
}

// covers: [MQTT-3.1.2-8]
#[test]
fn will_delay_is_capped_by_session_expiry() {
    let delayed = Will {
        delay_secs: 30,
        properties: Some(Box::new(MessageProperties {
            message_expiry_secs: Some(5),
            ..MessageProperties::default()
        })),
        ..will("w")
    };
    let mut script = open(V5, delayed.clone(), Some(60));
    assert_eq!(
        script.end(),
        "detach 60s will=w AtLeastOnce retain until=1035000 after 30s",
        "the message expiry starts when the will is published"
    );
    let mut script = open(V5, delayed.clone(), Some(20));
    let output = script.end();
    assert_eq!(output, "detach 20s will=w AtLeastOnce retain until=1025000 after 20s");
    let mut script = open(V5, delayed, None);
    assert_eq!(script.end(), "publish w AtLeastOnce retain until=1005000; detach 0s");
}

#[test]
fn will_supports_delayed_topic() {
    let postponed = will("$delayed/5/a/b");
    let output = "publish a/b AtLeastOnce retain in 5000 ms; detach 0s";
    assert_eq!(open(V311, postponed.clone(), None).end(), output);
    let own = Will { delay_secs: 30, ..postponed };
    let output = "detach 60s will=a/b AtLeastOnce retain in 5000 ms after 30s";
    assert_eq!(open(V5, own, Some(60)).end(), output);
}

#[test]
fn will_with_invalid_topic_is_rejected_at_connect() {
    let refused = |version, topic: &str| {
        let mut packet = plain_connect(version);
        packet.will = Some(Box::new(will(topic)));
        Script::new(version).send_packet(Packet::Connect(Box::new(packet)))
    };
    assert_eq!(refused(V5, "$delayed/soon/x"), "CONNACK 90; close rejected");
    assert_eq!(refused(V5, &"a/".repeat(200)), "CONNACK 90; close rejected");
}

#[test]
fn will_on_sys_topic_is_dropped_and_connect_succeeds() {
    for version in Version::ALL {
        for topic in ["$SYS/broker/connection/b/c/state", "$delayed/5/$SYS/x"] {
            assert_eq!(open(version, will(topic), None).end(), "detach 0s", "{topic}");
        }
    }
}

#[test]
fn will_on_bridge_state_topic_is_published() {
    let output = open(V311, will("$SYS/broker/connection/b/state"), None).end();
    assert!(output.starts_with("publish mqtt:$SYS/broker/connection/b/state"), "{output}");
}

#[test]
fn will_with_payload_format_mismatch_is_rejected_at_connect() {
    let mut packet = plain_connect(V5);
    let properties =
        Some(Box::new(MessageProperties { payload_is_utf8: Some(true), ..Default::default() }));
    let payload = Binary::new(&b"\xFF"[..]).expect("short");
    packet.will = Some(Box::new(Will { payload, properties, ..will("w") }));
    let output = Script::new(V5).send_packet(Packet::Connect(Box::new(packet)));
    assert_eq!(output, "CONNACK 99; close rejected");
}

// covers: [MQTT-3.1.2-14] [MQTT-3.1.2-15] [MQTT-3.1.3-10] [MQTT311-3.1.2-12] [MQTT311-3.1.2-16]
// covers: [MQTT311-3.1.2-17]
#[test]
fn will_keeps_retain_flag_and_properties() {
    for version in Version::ALL {
        assert_eq!(Script::open(version).end(), "detach 0s");
        for (retain, output) in [(false, ""), (true, " retain")] {
            let output = format!("publish w AtLeastOnce{output}; detach 0s");
            assert_eq!(open(version, Will { retain, ..will("w") }, None).end(), output);
        }
    }
    let pairs = ["b", "a", "b"].map(|name| (text(name), text("")));
    let properties = MessageProperties { user_properties: pairs.into(), ..Default::default() };
    let will = Will { properties: Some(Box::new(properties)), ..will("w") };
    let output = "publish w AtLeastOnce retain b a b; detach 0s";
    assert_eq!(open(V5, will, None).end(), output, "user properties keep their order");
}
