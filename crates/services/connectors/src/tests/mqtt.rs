//! The MQTT sink and source, against a scripted broker.

use std::num::{NonZeroU16, NonZeroU32};

use bytes::BytesMut;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{
    Ack, Binary, ConnAck, Connect, Disconnect, Limits, MessageProperties, MqttString, Packet,
    PacketId, Properties, Publish, Qos, ReasonCode, RetainHandling, Version,
};
use service::task::BookmarkSlot;
use testkit::{SubmitError, advance, block_on, unix_ms, wait_for};

use super::local::{
    Local, NOTHING, SECOND, assert_fails, definition, filter, header, input, record, sent, template,
};
use super::network::Peer;
use crate::{Definition, Kind};

const WRONG_VERSION: &[u8] = b"\x20\x02\0\x01";

pub(super) fn sink() -> Definition {
    definition("mqtt", Kind::MqttSink { input: input(), to: template("up/{subject}") })
}

pub(super) fn source() -> Definition {
    definition(
        "mqtt",
        Kind::MqttSource { from: filter("up/#").into(), to: template("in/{subject}") },
    )
}

fn string(text: &str) -> MqttString {
    text.try_into().unwrap()
}

/// Returns a message on `up/a`. The id 0 stands for QoS 0.
fn message(id: u16, payload: &str) -> Publish {
    Publish {
        dup: false,
        qos: PacketId::new(id).map_or(PublishQos::AtMostOnce, PublishQos::AtLeastOnce),
        retain: false,
        topic: string("up/a"),
        topic_alias: None,
        subscription_ids: Vec::new(),
        properties: None,
        payload: payload.to_owned().into(),
    }
}

fn puback(id: u16) -> Packet {
    Packet::PubAck(Ack::new(PacketId::new(id).unwrap(), ReasonCode::Success))
}

struct Broker {
    peer: Peer,
    connect: Box<Connect>,
}

impl Broker {
    /// Reads the CONNECT of the next connection.
    fn open() -> Self {
        let mut peer = Peer::accept();
        let packet = mqtt_codec::decode(peer.input(), Version::V5, &Limits::default()).unwrap();
        let Some(Packet::Connect(connect)) = packet else { panic!("{packet:?}") };
        Self { peer, connect }
    }

    fn accept() -> Self {
        Self::granting(Properties::default())
    }

    fn granting(properties: Properties) -> Self {
        let mut broker = Self::open();
        let properties = Some(Box::new(properties));
        broker.send(Packet::ConnAck(ConnAck {
            session_present: false,
            code: ReasonCode::Success,
            properties,
        }));
        broker
    }

    fn accept_v311() -> Self {
        Self::open().peer.send(WRONG_VERSION);
        Self::accept()
    }

    fn accept_source() -> Self {
        let mut broker = Self::accept();
        assert!(matches!(broker.take()[..], [Packet::Subscribe(_)]));
        broker
    }

    fn send(&mut self, packet: Packet) {
        let mut bytes = BytesMut::new();
        packet.encode(self.connect.version, &mut bytes).unwrap();
        self.peer.send(&bytes);
    }

    fn next(&mut self) -> Option<Packet> {
        mqtt_codec::decode(self.peer.input(), self.connect.version, &Limits::default()).unwrap()
    }

    fn take(&mut self) -> Vec<Packet> {
        std::iter::from_fn(|| self.next()).collect()
    }

    #[track_caller]
    fn expect(&mut self, payload: &str) -> Publish {
        let packet = self.next();
        let Some(Packet::Publish(publish)) = packet else { panic!("{packet:?}") };
        assert_eq!(publish.payload, payload);
        publish
    }

    /// Expects a message, and sends its PUBACK. The codec would refuse some of the codes.
    #[track_caller]
    fn answer(&mut self, payload: &str, code: u8) {
        let [high, low] = self.expect(payload).qos.packet_id().unwrap().get().to_be_bytes();
        self.peer.send(&[0x40, 3, high, low, code]);
    }
}

#[test]
fn sink_publishes_a_record_with_its_properties() {
    let local = Local::new(&[]);
    let mut record = record("1");
    record.retain = true;
    record.headers.push(model::record::Header { name: "control".into(), value: Some("\n".into()) });
    record.properties_mut().content_type = Some("text/csv".into());
    record.properties_mut().correlation = Some("c".into());
    record.properties_mut().expires_at_ms = Some(unix_ms() + 4_001);
    local.publish_record(record);
    local.start(sink());

    let mut broker = Broker::accept();
    assert!(broker.connect.clean_start);
    let publish = broker.expect("1");
    assert_eq!(publish.topic.as_str(), "up/out/a");
    assert!(publish.retain);
    let properties = publish.properties.unwrap();
    assert_eq!(properties.content_type, Some(string("text/csv")));
    assert_eq!(properties.correlation_data, Binary::new("c").ok());
    assert_eq!(properties.message_expiry_secs, Some(5));
    let names = properties.user_properties.iter().map(|(name, _)| name.as_str());
    assert_eq!(Vec::from_iter(names), ["k", "Robust-Hops"]);
}

#[test]
fn sink_keeps_to_the_receive_maximum_and_waits_for_every_ack() {
    let local = Local::new(&["1", "2", "3"]);
    let connector = local.start(sink());
    let mut broker =
        Broker::granting(Properties { receive_maximum: NonZeroU16::new(2), ..Default::default() });
    assert_eq!(broker.take().len(), 2);

    broker.send(puback(2));
    broker.answer("3", 0);
    assert_eq!(sent(&connector), 0);
    broker.send(puback(1));
    assert_eq!(sent(&connector), 3);
}

#[test]
fn sink_uses_only_the_features_that_the_broker_has() {
    let local = Local::new(&[&"x".repeat(200)]);
    local.publish_record(model::record::Record { retain: true, ..record("2") });
    let connector = local.start(sink());
    let mut broker = Broker::granting(Properties {
        maximum_qos: Some(Qos::AtMostOnce),
        retain_available: Some(false),
        maximum_packet_size: NonZeroU32::new(200),
        ..Default::default()
    });
    let publish = broker.expect("2");
    assert_eq!(publish.qos, PublishQos::AtMostOnce);
    assert!(!publish.retain);

    // The second round trip ends the retry of the large message.
    for _ in 0..2 {
        assert_eq!(sent(&connector), 0);
        assert_eq!(broker.take(), [Packet::PingReq]);
        broker.send(Packet::PingResp);
    }
    assert_eq!(local.payloads("dead"), ["x".repeat(200)]);
}

#[test]
fn sink_makes_a_refused_message_a_dead_letter_that_can_be_replayed() {
    for code in [0x87, 0x90, 0x95, 0x99] {
        let local = Local::new(&["bad", "2"]);
        let connector = local.start(sink());
        let mut broker = Broker::accept();
        broker.answer("bad", code);
        broker.answer("2", 0x10);
        broker.answer("bad", code);
        assert_eq!(local.payloads("dead"), ["bad"]);

        local.replay(&connector);
        broker.expect("bad");
    }
}

#[test]
fn sink_repeats_its_whole_batch_after_an_outage() {
    for signal in [
        Packet::PubAck(Ack::new(PacketId::MIN, ReasonCode::QuotaExceeded)),
        Packet::Disconnect(Disconnect { code: ReasonCode::ServerBusy, properties: None }),
        Packet::Disconnect(Disconnect { code: ReasonCode::ServerShuttingDown, properties: None }),
        // The batch times out, because this acknowledges nothing.
        Packet::PingResp,
    ] {
        let local = Local::new(&["1", "2"]);
        local.start(sink());
        let mut first = Broker::accept();
        first.send(signal);
        assert_eq!(Broker::accept().take().len(), 2);
    }
}

#[test]
fn sink_finds_the_message_for_which_the_broker_disconnects() {
    let local = Local::new(&["1", "bad", "3"]);
    let connector = local.start(sink());
    Broker::accept().answer("1", 0);
    Broker::accept().expect("bad");
    Broker::accept().answer("3", 0);

    // Each of the eight confirmations needs a connection of its own, and then a further one.
    for _ in 0..15 {
        Broker::accept().expect("bad");
    }
    let _broker = Broker::accept();
    assert_eq!(local.payloads("dead"), ["bad"]);
    assert_eq!(sent(&connector), 2);
}

#[test]
fn client_falls_back_to_3_1_1_with_16_messages_in_flight() {
    for refusal in [WRONG_VERSION, b"\x20\x03\0\x84\0"] {
        let local = Local::new(&["x"; 17]);
        local.start(sink());
        Broker::open().peer.send(refusal);
        let mut broker = Broker::accept();
        assert_eq!(broker.connect.version, Version::V311);
        assert_eq!(broker.take().len(), 16);
    }
}

#[test]
fn client_tries_version_5_again_when_it_was_unanswered() {
    let local = Local::new(&[]);
    local.start(sink());
    drop(Broker::open());
    let second = Broker::accept();
    assert_eq!(second.connect.version, Version::V311);
    assert_eq!(Broker::open().connect.version, Version::V5);
    assert_eq!(Broker::accept().connect.version, Version::V311);
}

#[test]
fn sink_with_3_1_1_uses_qos_0_only_when_a_subscription_gets_it() {
    for granted in [0, 1, 0x80] {
        let local = Local::new(&["1"]);
        local.start(sink());
        Broker::accept_v311().expect("1");
        Broker::accept_v311().peer.send(&[0x90, 3, 0, 1, granted]);
        assert_eq!(Broker::accept_v311().expect("1").qos == PublishQos::AtMostOnce, granted == 0);
    }
}

#[test]
fn client_gives_up_after_four_unanswered_pings() {
    let local = Local::new(&[]);
    let connector = local.start(sink());
    let mut broker =
        Broker::granting(Properties { server_keep_alive_secs: Some(2), ..Default::default() });
    advance(3 * SECOND / 2);
    assert_eq!(broker.take(), [Packet::PingReq]);
    broker.send(Packet::PingResp);

    assert_fails(&connector, "does not answer pings");
    assert_eq!(broker.take().len(), 4);
}

#[test]
fn source_fails_when_its_login_or_subscription_is_refused() {
    for answer in [&b"\x20\x03\0\x87\0"[..], b"\x20\x03\0\0\0\x90\x04\0\x01\0\x87"] {
        let local = Local::new(&[]);
        let connector = local.start(source());
        Broker::open().peer.send(answer);
        assert_fails(&connector, "it answered NotAuthorized");
    }
}

#[test]
fn source_subscribes_in_a_session_that_survives_a_crash() {
    let local = Local::new(&[]);
    local.start(source());
    let mut broker = Broker::accept();
    let Some(Packet::Subscribe(subscribe)) = broker.next() else { panic!("expected SUBSCRIBE") };
    let subscription = &subscribe.subscriptions[0];
    assert_eq!(subscription.filter.as_str(), "up/#");
    assert_eq!(subscription.options.qos, Qos::AtLeastOnce);
    assert_eq!(subscription.options.retain_handling, RetainHandling::SendIfNew);
    assert!(subscription.options.retain_as_published);

    let local = local.crash_and_restart();
    local.start(source());
    let connect = Broker::open().connect;
    assert_eq!(connect.client_id, broker.connect.client_id);
    assert!(!connect.clean_start);
    assert_eq!(connect.user_name, Some(string("u")));
    assert_eq!(connect.password, Binary::new("p").ok());
    assert_eq!(connect.properties.unwrap().session_expiry_secs, Some(604_800));

    drop(local);
    Local::new(&[]).start(source());
    assert_ne!(Broker::open().connect.client_id, connect.client_id);
}

#[test]
fn source_stores_a_message_with_its_properties() {
    let local = Local::new(&[]);
    local.start(source());
    let properties = MessageProperties {
        message_expiry_secs: Some(5),
        content_type: Some(string("text/csv")),
        correlation_data: Binary::new("c").ok(),
        user_properties: [(string("k"), string("v"))].into_iter().collect(),
        ..Default::default()
    };
    let publish =
        Publish { retain: true, properties: Some(Box::new(properties)), ..message(0, "1") };
    Broker::accept().send(Packet::Publish(publish));

    let stored = local.records("in", 0).remove(0);
    assert_eq!(stored.subject.to_string(), "in/up/a");
    assert_eq!(header(&stored.record, "k"), "v");
    assert!(stored.record.retain);
    let properties = stored.record.properties.unwrap();
    assert_eq!(properties.content_type.unwrap(), "text/csv");
    assert_eq!(properties.correlation.unwrap(), "c");
    assert_eq!(properties.expires_at_ms, Some(unix_ms() + 5_000));
}

#[test]
fn source_marks_the_stream_that_it_writes() {
    let local = Local::new(&[]);
    local.start(source());
    Broker::accept().send(Packet::Publish(message(0, "1")));
    let partition = broker_api::PartitionRef { stream: local.stream("in").requested, partition: 0 };
    let mark = BookmarkSlot::read(&local.client, partition, "connector/c/destination".into());
    assert!(block_on(mark).unwrap().0.exists());
}

#[test]
fn source_acknowledges_only_stored_messages() {
    let local = Local::new(&[]);
    let connector = local.start(source());
    let mut broker = Broker::accept_source();
    broker.send(Packet::Publish(message(0, "0")));
    local.server.engine().hold_writes();
    broker.send(Packet::Publish(message(1, "1")));
    assert_eq!(broker.take(), []);
    local.server.engine().release_writes();
    assert_eq!(broker.take(), [puback(1)]);

    local.server.engine().fail_writes(SubmitError::Full);
    broker.send(Packet::Publish(message(2, "2")));
    assert_fails(&connector, "store a record");
    assert_eq!(broker.take(), []);
}

#[test]
fn source_holds_a_refused_message_only_when_the_broker_can_repeat_it() {
    let local = Local::new(&[]);
    local.limit_size();
    let connector = local.start(source());
    let mut broker = Broker::accept_source();
    let once = "0".repeat(1_000);
    let repeatable = "1".repeat(1_000);
    broker.send(Packet::Publish(message(1, &repeatable)));
    broker.send(Packet::Publish(message(0, &once)));
    assert_eq!(local.payloads("dead"), [&*once]);
    assert_eq!(broker.take(), []);

    local.alter("in", |alter| alter.retention.max_message_bytes = None);
    assert_eq!(wait_for(|| broker.next()), puback(1));
    local.replay(&connector);
    assert_eq!(local.payloads("in"), [repeatable, once]);
}

#[test]
fn source_stores_its_last_batch_before_it_fails() {
    let local = Local::new(&[]);
    let connector = local.start(source());
    Broker::accept().peer.send(b"\x30\x06\0\x02up\0x\xe0\x01\x8b");
    assert_fails(&connector, "ServerShuttingDown");
    assert_eq!(local.payloads("in"), ["x"]);
}

#[test]
fn source_skips_the_echo_of_a_sink_and_other_topics() {
    let local = Local::new(&["1"]);
    local.start(sink());
    let echo = Broker::accept().expect("1");
    let connector = local.start(source());
    let mut broker = Broker::accept_source();
    broker.send(Packet::Publish(echo));
    broker.send(Packet::Publish(Publish { topic: string("other"), ..message(2, "2") }));

    assert_eq!(broker.take(), [puback(1), puback(2)]);
    assert_eq!(local.payloads("in"), NOTHING);
    assert_eq!(connector.monitor.status().filtered, 2);
    assert_eq!(connector.monitor.status().received, 2);
}

#[test]
fn sink_skips_a_record_that_came_from_its_topic() {
    let local = Local::new(&[]);
    local.start(definition(
        "mqtt",
        Kind::MqttSource { from: filter("#").into(), to: template("out/a") },
    ));
    Broker::accept()
        .send(Packet::Publish(Publish { topic: string("up/out/a"), ..message(0, "1") }));
    let connector = local.start(sink());
    assert_eq!(Broker::accept().take(), []);
    assert_eq!(connector.monitor.status().filtered, 1);
}

/// Answers the pings of 32 seconds, and returns the other packets.
fn stay_idle(broker: &mut Broker) -> Vec<Packet> {
    for _ in 0..2 {
        advance(16 * SECOND);
        assert_eq!(broker.take(), [Packet::PingReq]);
        broker.send(Packet::PingResp);
    }
    broker.take()
}

#[test]
fn idle_source_finds_that_its_permission_is_revoked() {
    let local = Local::new(&[]);
    let connector = local.start(source());
    let mut broker = Broker::accept_source();
    for _ in 0..2 {
        broker.peer.send(&[0x90, 4, 0, 1, 0, 1]);
        assert!(matches!(stay_idle(&mut broker)[..], [Packet::Subscribe(_)]));
    }

    assert_eq!(connector.monitor.status().error, None);
    broker.peer.send(&[0x90, 4, 0, 1, 0, 0x87]);
    assert_fails(&connector, "it answered NotAuthorized");
}

#[test]
fn idle_source_with_3_1_1_does_not_ask_for_the_retained_messages_again() {
    let local = Local::new(&[]);
    local.start(source());
    let mut broker = Broker::accept_v311();
    assert!(matches!(broker.take()[..], [Packet::Subscribe(_)]));
    broker.peer.send(&[0x90, 3, 0, 1, 1]);
    assert_eq!(stay_idle(&mut broker), []);
}

#[test]
fn incomplete_packet_is_charged_and_fails_the_connection_at_the_quota() {
    let local = Local::new(&[]);
    local.memory().set_quota(8 << 20);
    let connector = local.start(source());
    let mut broker = Broker::accept();
    // This PUBLISH has 16 MiB.
    broker.peer.send(b"\x30\x80\x80\x80\x08");

    broker.peer.repeat(&vec![0; 1 << 20], 2);
    assert!(local.charged() >= 2 << 20);
    broker.peer.repeat(&vec![0; 1 << 20], 6);
    assert_fails(&connector, "memory quota is exhausted");
    assert_eq!(local.charged(), 0);
}
