//! CONNECT, keep alive, takeover, DISCONNECT.

use std::num::{NonZeroU16, NonZeroU32};

use broker_api::{Limit, Node, Notice, Reply, RequestError, SessionAttached};
use bytes::BytesMut;
use model::limits::Limits;
use mqtt_codec::{Disconnect, MqttString, Packet, Properties, Qos, ReasonCode, Version};

use crate::script::{
    Script, attached, connect, node, options, plain_connect, present, publish, published,
    subscribe, text,
};
use Version::{V5, V31, V311};

// covers: [MQTT-3.1.4-5] [MQTT-3.2.0-1] [MQTT-3.2.0-2] [MQTT311-3.1.4-4] [MQTT311-3.2.0-1]
// covers: [MQTT31-3.2-1]
#[test]
fn connect_pauses_until_session_is_attached() {
    for version in Version::ALL {
        let mut script = Script::new(version);
        assert_eq!(script.send_packet(connect(version)), "attach c clean 0s window=256");
        assert!(script.paused, "input is paused until the session is attached");
        assert_eq!(script.send_packet(Packet::PingReq), "", "the packet waits");
        assert_eq!(script.reply(attached()), "CONNACK");
        assert!(!script.paused);
        assert_eq!(
            script.send(b""),
            "PINGRESP",
            "the packet is handled when the driver feeds it again"
        );
    }
}

// covers: [MQTT-3.1.2-5] [MQTT-3.1.2-6] [MQTT-3.1.4-4] [MQTT-3.2.2-2] [MQTT-3.2.2-3]
// covers: [MQTT311-3.1.2-4] [MQTT311-3.1.4-3] [MQTT311-3.2.2-1] [MQTT311-3.2.2-2] [MQTT311-3.2.2-3]
#[test]
fn connack_reports_session_present() {
    for (version, expiry) in [(V311, "never"), (V5, "3600s")] {
        let (mut script, output) = Script::durable(version, present());
        assert_eq!(output, "CONNACK present");
        assert_eq!(script.end(), format!("detach {expiry}"));
        assert_eq!(Script::durable(version, SessionAttached::default()).1, "CONNACK");
        let mut clean = Script::new(version);
        clean.send_packet(connect(version));
        assert_eq!(clean.reply(Reply::SessionAttached(Box::new(present()))), "CONNACK");
    }
}

#[test]
fn connect_v5_sets_expiry_and_window() {
    let mut packet = plain_connect(V5);
    packet.clean_start = false;
    packet.properties = Some(Box::new(Properties {
        session_expiry_secs: Some(u32::MAX),
        receive_maximum: NonZeroU16::new(7),
        ..Properties::default()
    }));
    let mut script = Script::new(V5);
    let output = script.send_packet(Packet::Connect(Box::new(packet)));
    assert_eq!(output, "attach c never window=7");
}

// covers: [MQTT-3.1.3-6] [MQTT-3.1.3-7] [MQTT-3.2.2-16] [MQTT311-3.1.3-6] [MQTT311-3.1.3-8]
// covers: [MQTT311-3.1.3-9] [MQTT31-3.1-3]
#[test]
fn empty_client_id_is_assigned_when_version_allows() {
    let unnamed = |version: Version, clean: bool| {
        let mut packet = plain_connect(version);
        packet.client_id = MqttString::default();
        packet.clean_start = clean;
        let mut script = Script::new(version);
        let output = script.send_packet(Packet::Connect(Box::new(packet)));
        (script, output)
    };
    let (mut script, output) = unnamed(V5, false);
    assert_eq!(output, "attach auto-903df1a0ade0b876 0s window=256");
    assert_eq!(script.reply(attached()), "CONNACK id=auto-903df1a0ade0b876");
    let (mut script, output) = unnamed(V311, true);
    assert_eq!(output, "attach auto-903df1a0ade0b876 clean 0s window=256");
    assert_eq!(script.reply(attached()), "CONNACK");
    assert_eq!(unnamed(V311, false).1, "CONNACK 85; close rejected");
    assert_eq!(unnamed(V31, true).1, "CONNACK 85; close rejected");
}

// covers: [MQTT-3.1.2-2] [MQTT-3.1.4-1] [MQTT311-3.1.2-2] [MQTT311-3.1.2-3] [MQTT311-3.1.4-1]
// covers: [MQTT311-3.2.2-6] [MQTT31-3.1-1] [MQTT31-3.1-2]
#[test]
fn invalid_connect_is_rejected_in_its_own_version() {
    let mut script = Script::new(V5);
    let output = script.send(b"\x10\x0D\0\x04MQTT\x06\x02\0\0\0\0\0");
    assert_eq!(output, "CONNACK 84; close violation");
    for (version, hello) in [
        (V311, &b"\x10\x0C\0\x04MQTT\x03\x02\0\0\0\0"[..]),
        (V311, b"\x10\x0C\0\x04MQTT\x83\x02\0\0\0\0"),
        (V31, b"\x10\x0E\0\x06MQIsdp\x04\x02\0\0\0\0"),
    ] {
        assert_eq!(Script::new(version).send(hello), "CONNACK 84; close violation");
    }
    let bad_flags = b"\x10\x0D\0\x04MQTT\x05\x03\0\0\0\0\0";
    assert_eq!(Script::new(V5).send(bad_flags), "CONNACK 81; close violation");
    let bad_flags = b"\x10\x0C\0\x04MQTT\x04\x03\0\0\0\0";
    assert_eq!(
        Script::new(V311).send(bad_flags),
        "close violation",
        "3.1.1 has no return code for this"
    );
}

// covers: [MQTT-3.1.3-2] [MQTT-3.1.3-5] [MQTT311-3.1.3-2] [MQTT311-3.1.3-5]
#[test]
fn client_id_becomes_the_session_name() {
    for version in Version::ALL {
        for name in ["0", "aZ9", "0123456789abcdefghijklm", "a name of more than 23 characters"] {
            let mut packet = plain_connect(version);
            packet.client_id = text(name);
            let output = Script::new(version).send_packet(Packet::Connect(Box::new(packet)));
            assert_eq!(output, format!("attach {name} clean 0s window=256"));
        }
    }
}

// covers: [MQTT-3.1.4-6] [MQTT311-3.1.4-5]
#[test]
fn packets_after_rejected_connect_are_ignored() {
    for (version, code) in [(V311, "85"), (V5, "90")] {
        let mut packet = plain_connect(version);
        packet.clean_start = false;
        packet.client_id = MqttString::default();
        packet.will = Some(Box::new(crate::wills::will(&"a/".repeat(200))));
        let mut bytes = BytesMut::new();
        packet.encode(&mut bytes).expect("short");
        publish("a", Qos::AtMostOnce, 0).encode(version, &mut bytes).expect("short");
        let mut script = Script::new(version);
        assert_eq!(script.send(&bytes), format!("CONNACK {code}; close rejected"));
        assert_eq!(script.end(), "");
    }
}

// covers: [MQTT-3.1.2-21] [MQTT-3.2.2-21] [MQTT-3.2.2-22]
#[test]
fn server_keep_alive_caps_v5_clients() {
    let connected = |version, keep_alive_secs| {
        let limits = Limits { max_keep_alive_secs: Some(4), ..node().limits };
        let mut script = Script::at(Node { limits, ..node() }, version);
        let mut packet = plain_connect(version);
        packet.keep_alive_secs = keep_alive_secs;
        script.send_packet(Packet::Connect(Box::new(packet)));
        let output = script.reply(attached());
        (script, output)
    };
    for asked in [0, 5] {
        let (mut script, output) = connected(V5, asked);
        assert_eq!(output, "CONNACK keep-alive=4");
        assert_eq!(script.wait(5), "");
        assert_eq!(script.wait(1), "DISCONNECT 8d; close timeout");
    }
    let (mut script, output) = connected(V5, 2);
    assert_eq!((output.as_str(), script.wait(2)), ("CONNACK", String::new()));
    assert_eq!(
        script.wait(1),
        "DISCONNECT 8d; close timeout",
        "a shorter keep alive applies unchanged"
    );
    let (mut script, output) = connected(V311, 100);
    assert_eq!(
        (output.as_str(), script.wait(149)),
        ("CONNACK", String::new()),
        "3.1.1 cannot announce a server keep alive"
    );
}

// covers: [MQTT-3.1.2-28]
#[test]
fn response_information_is_sent_on_request() {
    let connected = |wants| {
        let mut script = Script::new(V5);
        let mut packet = plain_connect(V5);
        let own = Properties { request_response_information: wants, ..Properties::default() };
        packet.properties = Some(Box::new(own));
        script.send_packet(Packet::Connect(Box::new(packet)));
        script.reply(attached())
    };
    assert_eq!(connected(Some(true)), "CONNACK reply=_INBOX/803bd33dbd35cff5fb7815c6d6df3fef");
    assert_eq!(connected(Some(false)), "CONNACK");
    assert_eq!(connected(None), "CONNACK");
}

#[test]
fn server_reference_redirects_clients() {
    let output = |version| {
        let other = Some("other:1883".to_owned());
        Script::at(Node { server_reference: other, ..node() }, version)
            .send_packet(connect(version))
    };
    assert_eq!(output(V5), "CONNACK 9c use=other:1883; close rejected");
    assert_eq!(output(V311), "CONNACK 88; close rejected");
}

// covers: [MQTT-3.1.2-29] [MQTT-3.2.2-19] [MQTT-3.4.2-2] [MQTT-3.5.2-2] [MQTT-3.9.2-1]
// covers: [MQTT-3.14.2-3]
#[test]
fn reason_strings_respect_problem_information_and_packet_size() {
    let refused = |own: Properties, qos| {
        let mut script = Script::with(V5, own);
        script.send_packet(publish("a", qos, 1));
        script.reply(Reply::Error(RequestError::Limit(Limit::BytesPerWrite)));
        let published = std::mem::take(&mut script.reasons);
        script.send_packet(subscribe(1, "a", options(qos)));
        script.reply(Reply::Error(RequestError::PermissionDenied));
        let subscribed = std::mem::take(&mut script.reasons);
        assert_eq!(script.send_packet(Packet::PingResp), "DISCONNECT 82; close violation");
        [published, subscribed, script.reasons].map(|reasons| reasons.len())
    };
    let own = |most, wants| Properties {
        maximum_packet_size: NonZeroU32::new(most),
        request_problem_information: wants,
        ..Properties::default()
    };
    for qos in [Qos::AtLeastOnce, Qos::ExactlyOnce] {
        assert_eq!(refused(Properties::default(), qos), [1, 1, 1]);
        assert_eq!(refused(own(1000, Some(true)), qos), [1, 1, 1]);
        assert_eq!(
            refused(own(1000, Some(false)), qos),
            [0, 0, 1],
            "DISCONNECT may still carry a reason string"
        );
        assert_eq!(refused(own(20, None), qos), [0, 0, 0]);
    }
    let mut packet = plain_connect(V5);
    packet.properties = Some(Box::new(own(20, None)));
    let mut script = Script::new(V5);
    script.send_packet(Packet::Connect(Box::new(packet)));
    let output = script.reply(Reply::Error(RequestError::PermissionDenied));
    assert_eq!((output.as_str(), script.reasons.len()), ("CONNACK 87; close rejected", 0));
}

// covers: [MQTT-3.1.2-24]
#[test]
fn connection_closes_when_connack_exceeds_maximum_packet_size() {
    let mut packet = plain_connect(V5);
    let most = NonZeroU32::new(10);
    packet.properties =
        Some(Box::new(Properties { maximum_packet_size: most, ..Properties::default() }));
    let mut script = Script::new(V5);
    script.send_packet(Packet::Connect(Box::new(packet)));
    assert_eq!(script.reply(attached()), "close rejected", "the CONNACK is larger than the limit");
    assert_eq!(script.end(), "detach 0s");
}

// covers: [MQTT-3.2.2-8] [MQTT-3.4.2-1] [MQTT-3.5.2-1] [MQTT-3.9.3-2]
#[test]
fn every_broker_error_maps_to_a_valid_reason_code() {
    // The script decodes all output with the codec, which validates the reason codes of each
    // packet.
    for error in [
        RequestError::PermissionDenied,
        RequestError::TooLarge(1),
        RequestError::Limit(Limit::SessionsPerUser),
        RequestError::ResourceExhausted,
        RequestError::StorageUnavailable,
        RequestError::InvalidName,
        RequestError::Unmatched,
        RequestError::NotFound,
    ] {
        let no = || Reply::Error(error.clone());
        let mut script = Script::new(V5);
        script.send_packet(connect(V5));
        assert!(script.reply(no()).starts_with("CONNACK "));
        let mut script = Script::open(V5);
        for (qos, name) in [(Qos::AtLeastOnce, "PUBACK"), (Qos::ExactlyOnce, "PUBREC")] {
            script.send_packet(publish("a", qos, 1));
            assert!(script.reply(no()).starts_with(name));
        }
        script.send_packet(subscribe(1, "a", options(Qos::AtMostOnce)));
        assert!(script.reply(no()).starts_with("SUBACK #1 "));
    }
}

// covers: [MQTT-3.1.3-8] [MQTT-3.1.4-2] [MQTT-3.2.2-7] [MQTT311-3.2.2-5]
#[test]
fn failed_attach_is_reported_in_connack() {
    let refused = |version, error| {
        let mut script = Script::new(version);
        script.send_packet(connect(version));
        script.reply(Reply::Error(error))
    };
    assert_eq!(
        refused(V5, RequestError::Limit(Limit::SessionsPerUser)),
        "CONNACK 97; close rejected"
    );
    assert_eq!(refused(V5, RequestError::StorageUnavailable), "CONNACK 88; close rejected");
    assert_eq!(refused(V5, RequestError::InvalidName), "CONNACK 85; close rejected");
    assert_eq!(refused(V311, RequestError::PermissionDenied), "CONNACK 87; close rejected");
    assert_eq!(
        refused(V311, RequestError::Limit(Limit::SessionsPerUser)),
        "CONNACK 88; close rejected"
    );
}

// covers: [MQTT31-3.1-2]
#[test]
fn connect_timeout_closes_the_connection() {
    let mut silent = Script::new(V5);
    assert_eq!(silent.wait(14), "");
    assert_eq!(silent.send(b"\x10\x20\0"), "", "a partial packet does not extend the deadline");
    assert_eq!(silent.wait(1), "close timeout");
    let mut attaching = Script::new(V5);
    attaching.send_packet(connect(V5));
    assert_eq!(attaching.wait(15), "CONNACK 88; close rejected");
}

// covers: [MQTT-3.1.2-22] [MQTT-3.2.2-22] [MQTT-3.12.4-1] [MQTT311-3.1.2-24] [MQTT311-3.12.4-1]
// covers: [MQTT31-3.1-8] [MQTT31-3.12-1]
#[test]
fn keep_alive_expires_after_one_and_a_half_intervals() {
    for (version, disconnect) in
        [(V31, "close timeout"), (V311, "close timeout"), (V5, "DISCONNECT 8d; close timeout")]
    {
        let mut script = Script::open(version);
        assert_eq!(script.wait(14), "");
        assert_eq!(script.send_packet(Packet::PingReq), "PINGRESP");
        assert_eq!(script.wait(14), "");
        assert_eq!(script.send(b"\x30"), "", "a partial packet does not count");
        assert_eq!(script.wait(1), disconnect);
    }
}

#[test]
fn keep_alive_is_extended_while_an_ack_is_pending() {
    let mut script = Script::open(V311);
    script.send_packet(publish("a", Qos::AtLeastOnce, 1));
    assert_eq!(script.wait(15), "");
    assert_eq!(script.reply(published(1)), "PUBACK #1");
    assert_eq!(script.wait(15), "close timeout");
}

#[test]
fn keep_alive_is_extended_when_reading_was_delayed() {
    let mut script = Script::open(V311);
    script.now.instant += std::time::Duration::from_secs(100);
    script.unread();
    assert_eq!(script.wait(14), "");
    assert_eq!(script.wait(1), "close timeout");
}

/// The first bytes of a PUBLISH with 3,997 more.
const LARGE_HEAD: &[u8] = b"\x30\xa0\x1f\0\x01a";

fn open_with_keep_alive(secs: u16) -> Script {
    let mut script = Script::new(V311);
    let mut packet = plain_connect(V311);
    packet.keep_alive_secs = secs;
    script.send_packet(Packet::Connect(Box::new(packet)));
    script.reply(attached());
    script
}

#[test]
fn keep_alive_is_extended_by_progress_of_a_large_packet() {
    let mut script = Script::open(V311);
    assert_eq!(script.send(LARGE_HEAD), "");
    for _ in 0..3 {
        assert_eq!(script.send(&[0; 1024]), "");
        assert_eq!(script.wait(14), "");
    }
    assert_eq!(script.send(&[0; 925]), "publish a AtMostOnce");
    assert_eq!(script.wait(15), "close timeout");
}

#[test]
fn trickled_packet_times_out_with_any_keep_alive() {
    for (keep_alive_secs, cut_after_secs) in [(10, 15), (0, 300), (u16::MAX, 300)] {
        for at_once in [1, 1100] {
            let mut script = open_with_keep_alive(keep_alive_secs);
            script.send(LARGE_HEAD);
            script.send(&vec![0; at_once]);
            for _ in 1..cut_after_secs {
                assert_eq!(script.wait(1), "");
                assert_eq!(script.send(&[0]), "");
            }
            assert_eq!(script.wait(1), "close timeout", "{keep_alive_secs} s, {at_once} bytes");
        }
    }
}

#[test]
fn keep_alive_zero_disables_timeout_between_packets() {
    let mut script = open_with_keep_alive(0);
    assert_eq!(script.wait(1_000_000), "");
    assert_eq!(script.send(b"\xc0"), "");
    assert_eq!(script.wait(299), "", "the packet timeout starts with its first byte");
    assert_eq!(script.send(b"\0"), "PINGRESP");
    assert_eq!(script.wait(1_000_000), "");
}

// covers: [MQTT-3.1.4-3] [MQTT311-3.1.4-2] [MQTT31-3.1-5]
#[test]
fn takeover_disconnects_and_detaches_immediately() {
    let mut script = Script::open(V5);
    assert_eq!(
        script.notice(Notice::SessionTakenOver),
        "DISCONNECT 8e; detach 0s; close taken over"
    );
    assert_eq!(script.end(), "", "once");
    for version in [V31, V311] {
        let mut script = Script::open(version);
        assert_eq!(script.notice(Notice::SessionTakenOver), "detach 0s; close taken over");
    }
}

#[test]
fn shutdown_sends_disconnect() {
    let mut script = Script::open(V5);
    assert_eq!(script.notice(Notice::Draining), "DISCONNECT 8b; detach 0s; close draining");
}

// covers: [MQTT31-3.14-1]
#[test]
fn disconnect_closes_and_may_change_session_expiry() {
    let disconnect = |secs: Option<u32>| {
        let properties = secs.map(|secs| {
            Box::new(Properties { session_expiry_secs: Some(secs), ..Properties::default() })
        });
        Packet::Disconnect(Disconnect { code: ReasonCode::Success, properties })
    };
    for version in [V31, V311] {
        let mut script = Script::open(version);
        assert_eq!(script.send_packet(disconnect(None)), "close done");
        assert_eq!(script.end(), "detach 0s");
    }
    let (mut script, _) = Script::durable(V5, present());
    assert_eq!(script.send_packet(disconnect(Some(0))), "close done");
    assert_eq!(script.end(), "detach 0s");
    let mut script = Script::open(V5);
    let output = script.send_packet(disconnect(Some(9)));
    assert_eq!(output, "DISCONNECT 82; close violation", "CONNECT set no session expiry");
}

// covers: [MQTT-3.1.2-24] [MQTT-3.1.2-25]
#[test]
fn maximum_packet_size_drops_oversized_publish() {
    let mut packet = plain_connect(V5);
    packet.properties = Some(Box::new(Properties {
        maximum_packet_size: NonZeroU32::new(20),
        ..Properties::default()
    }));
    let mut script = Script::new(V5);
    script.send_packet(Packet::Connect(Box::new(packet)));
    script.reply(attached());
    script.send_packet(subscribe(1, "#", options(Qos::AtMostOnce)));
    script.reply(Reply::Subscribed);
    let short = crate::script::live("a", Qos::AtMostOnce);
    let long = crate::script::live("a/very/long/topic/name", Qos::AtMostOnce);
    assert_eq!(
        script.deliver(&[long, short]),
        "PUBLISH a q0; drop a/very/long/topic/name",
        "an oversized message is not sent"
    );
}

#[test]
fn session_is_small() {
    assert!(size_of::<mqtt::Session>() <= 64, "every connection allocates a session");
}
