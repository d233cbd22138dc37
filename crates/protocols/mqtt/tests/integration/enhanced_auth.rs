//! Enhanced authentication and re-authentication.

use broker_api::{Authenticated, Limit, Reply, RequestError};
use bytes::Bytes;
use mqtt_codec::{
    Auth, Binary, Disconnect, MqttString, Packet, Properties, Qos, ReasonCode, Version,
};

use crate::script::{Script, attached, plain_connect, publish, published};
use ReasonCode::{ContinueAuthentication, ReAuthenticate};
use Version::V5;

const METHOD: &str = "SCRAM-SHA-256";

fn auth_properties(method: &'static str, data: Option<&'static str>) -> Option<Box<Properties>> {
    Some(Box::new(Properties {
        authentication_method: Some(MqttString::from_static(method)),
        authentication_data: data.map(|data| Binary::new(data).expect("short")),
        ..Properties::default()
    }))
}

fn connect(method: &'static str, data: Option<&'static str>) -> (Script, String) {
    let mut packet = plain_connect(V5);
    packet.properties = auth_properties(method, data);
    let mut script = Script::new(V5);
    let output = script.send_packet(Packet::Connect(Box::new(packet)));
    (script, output)
}

fn auth(code: ReasonCode, data: &'static str) -> Packet {
    Packet::Auth(Auth { code, properties: auth_properties(METHOD, Some(data)) })
}

fn authenticated(user: &'static str, last: &'static str) -> Reply {
    Reply::Authenticated(Authenticated {
        user: user.into(),
        final_message: last.into(),
        ..Authenticated::default()
    })
}

fn challenge(text: &'static str) -> Reply {
    Reply::Challenge(Bytes::from(text))
}

/// Opens a connection that is authenticated as `ada`.
fn open() -> Script {
    let mut script = connect(METHOD, Some("first")).0;
    script.reply(authenticated("ada", "last"));
    script.reply(attached());
    script
}

// covers: [MQTT-3.2.0-1] [MQTT-3.15.2-1] [MQTT-4.12.0-2] [MQTT-4.12.0-5]
#[test]
fn enhanced_auth_precedes_session_attach() {
    let (mut script, output) = connect(METHOD, Some("first"));
    assert_eq!(output, "login SCRAM-SHA-256:first");
    assert!(script.paused);
    assert_eq!(script.reply(challenge("who?")), "AUTH 18 SCRAM-SHA-256:who?");
    assert!(!script.paused, "the server waits for the client's response");
    assert_eq!(script.send_packet(auth(ContinueAuthentication, "me")), "login SCRAM-SHA-256:me");
    assert_eq!(script.reply(authenticated("ada", "right")), "attach c clean 0s window=256");
    assert_eq!(script.reply(attached()), "CONNACK SCRAM-SHA-256:right");
    let (_, output) = connect("SCRAM-SHA-512", None);
    assert_eq!(output, "AUTH 18 SCRAM-SHA-512:", "the server sends an empty challenge");
}

// covers: [MQTT-4.12.0-1] [MQTT-4.12.0-4]
#[test]
fn enhanced_auth_failure_rejects_the_connection() {
    assert_eq!(connect("SCRAM-SHA-1", Some("x")).1, "CONNACK 8c; close rejected");
    for (error, code) in [
        (RequestError::PermissionDenied, "87"),
        (RequestError::Limit(Limit::ConnectionsPerUser), "97"),
        (RequestError::StorageUnavailable, "89"),
    ] {
        let mut script = connect(METHOD, Some("first")).0;
        let output = script.reply(Reply::Error(error));
        assert_eq!(output, format!("CONNACK {code}; close rejected"));
        assert_eq!(script.end(), "", "no session was attached");
    }
}

// covers: [MQTT-3.1.2-30] [MQTT-3.14.0-1] [MQTT-4.12.0-3]
#[test]
fn enhanced_auth_accepts_only_auth_before_connack() {
    let other = Packet::Auth(Auth {
        code: ContinueAuthentication,
        properties: auth_properties("SCRAM-SHA-512", Some("me")),
    });
    for packet in [
        Packet::PingReq,
        publish("a", Qos::AtMostOnce, 0),
        auth(ReAuthenticate, "me"),
        Packet::Auth(Auth { code: ContinueAuthentication, properties: None }),
        other,
    ] {
        let mut script = connect(METHOD, None).0;
        assert_eq!(script.send_packet(packet), "CONNACK 82; close violation", "and no DISCONNECT");
    }
    let mut script = connect(METHOD, None).0;
    assert_eq!(script.send(b"\xF1\0"), "CONNACK 81; close violation");
    let mut script = connect(METHOD, None).0;
    let goodbye = Packet::Disconnect(Disconnect::new(ReasonCode::Success));
    assert_eq!(script.send_packet(goodbye), "close done");
    assert_eq!(connect(METHOD, None).0.wait(15), "CONNACK 88; close rejected");
}

// covers: [MQTT-3.15.2-1] [MQTT-4.12.0-5] [MQTT-4.12.1-1] [MQTT-4.12.1-2]
#[test]
fn reauthentication_runs_alongside_other_traffic() {
    let mut script = open();
    assert_eq!(script.send_packet(auth(ReAuthenticate, "first")), "login SCRAM-SHA-256:first");
    assert!(!script.paused);
    assert_eq!(script.send_packet(Packet::PingReq), "PINGRESP");
    assert_eq!(script.reply(challenge("who?")), "AUTH 18 SCRAM-SHA-256:who?");
    script.send_packet(publish("a", Qos::AtLeastOnce, 1));
    assert_eq!(script.send_packet(auth(ContinueAuthentication, "me")), "login SCRAM-SHA-256:me");
    assert_eq!(script.reply(published(1)), "PUBACK #1");
    assert_eq!(script.reply(authenticated("ada", "right")), "AUTH SCRAM-SHA-256:right");

    script.send_packet(auth(ReAuthenticate, "first"));
    let output = script.reply(Reply::Error(RequestError::PermissionDenied));
    assert_eq!(output, "DISCONNECT 87; close rejected");
    let mut script = open();
    script.send_packet(auth(ReAuthenticate, "first"));
    assert_eq!(
        script.reply(authenticated("bob", "")),
        "DISCONNECT 87; close rejected",
        "the user must not change"
    );
    let mut script = open();
    script.send_packet(auth(ReAuthenticate, "first"));
    let output = script.send_packet(auth(ReAuthenticate, "first"));
    assert_eq!(output, "DISCONNECT 82; close violation", "one at a time");
}

// covers: [MQTT-4.12.0-6] [MQTT-4.12.0-7]
#[test]
fn auth_is_a_protocol_error_without_a_method() {
    let mut script = Script::new(V5);
    script.send_packet(Packet::Connect(Box::new(plain_connect(V5))));
    assert_eq!(script.reply(attached()), "CONNACK");
    let output = script.send_packet(auth(ReAuthenticate, "first"));
    assert_eq!(output, "DISCONNECT 82; close violation");
}
