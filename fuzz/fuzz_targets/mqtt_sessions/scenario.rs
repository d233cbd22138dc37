//! Generates client actions. Packets are often consistent enough to reach deep states, but can be
//! arbitrary.

use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::arbitrary::{Result, Unstructured};
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{
    Ack, Auth, Binary, Connect, Disconnect, MessageProperties, MqttString, Packet, PacketId,
    Properties, Publish, Qos, ReasonCode, RetainHandling, Subscribe, Subscription, SubscriptionId,
    SubscriptionOptions, Unsubscribe, Version, Will,
};

use crate::client::Client;
use crate::server::Server;

/// Client identifiers. There are few, so that takeovers are frequent.
const NAMES: [&str; 4] = ["one", "two", "three", ""];

const TOPICS: [&str; 12] = [
    "a",
    "a/b",
    "a/b/c",
    "/",
    "$SYS/broker/uptime",
    "$delayed/2/a/b",
    "$delayed/x/a",
    "good/other",
    "$stream/x",
    "",
    "a/+",
    "$share/g/a",
];

const FILTERS: [&str; 18] = [
    "a",
    "a/b",
    "a/+",
    "a/#",
    "#",
    "+/+",
    "$share/g/a/#",
    "$share/g/+",
    "$share/h/a/b",
    "$queue/a/#",
    "$exclusive/a",
    "$SYS/#",
    "$stream/a@earliest",
    "$stream/a/b",
    "a/#/b",
    "$share/g",
    "",
    "good/#",
];

/// Reason codes. Many are invalid in a given packet, but a client can send any of them.
const CODES: [ReasonCode; 8] = [
    ReasonCode::Success,
    ReasonCode::ContinueAuthentication,
    ReasonCode::ReAuthenticate,
    ReasonCode::DisconnectWithWill,
    ReasonCode::NoMatchingSubscribers,
    ReasonCode::UnspecifiedError,
    ReasonCode::QuotaExceeded,
    ReasonCode::PacketIdentifierNotFound,
];

fn text(text: &str) -> MqttString {
    MqttString::try_from(text).expect("a short string")
}

fn id(number: u16) -> PacketId {
    PacketId::new(number).unwrap_or(PacketId::MIN)
}

/// Builds a minimal CONNECT.
pub fn connect(name: &str, version: Version) -> Packet {
    Packet::Connect(Box::new(Connect::new(version, text(name), 0)))
}

/// Builds a SUBSCRIBE with one filter.
pub fn subscribe(number: u16, filter: &str, qos: Qos) -> Packet {
    let options = SubscriptionOptions { qos, ..SubscriptionOptions::default() };
    let subscriptions = vec![Subscription { filter: text(filter), options }];
    Packet::Subscribe(Subscribe { packet_id: id(number), subscriptions, properties: None })
}

/// Builds a QoS 1 PUBLISH.
pub fn publish(number: u16, topic: &str, payload: &'static [u8]) -> Packet {
    Packet::Publish(Publish {
        dup: false,
        qos: PublishQos::AtLeastOnce(id(number)),
        retain: false,
        topic: text(topic),
        topic_alias: None,
        subscription_ids: Vec::new(),
        properties: None,
        payload: Bytes::from_static(payload),
    })
}

/// Performs one action for a client.
pub fn step(from: &mut Unstructured<'_>, client: &mut Client, server: &mut Server) -> Result<()> {
    if !client.is_open(server) {
        client.open(server);
        let packet = any_connect(from)?;
        client.send_packet(server, &packet);
        return Ok(());
    }
    match from.int_in_range(0..=15)? {
        0 => client.disconnect(server),
        1 => {
            let ms = u64::from(from.arbitrary::<u16>()?) << from.int_in_range(0..=10)?;
            server.advance(Duration::from_millis(ms));
        }
        2 => {
            let length = from.int_in_range(1..=16)?;
            let bytes = from.bytes(length)?;
            client.sent_unsolicited = true;
            client.send(server, bytes);
        }
        3 => {
            // A packet that is truncated or has one corrupted byte.
            let packet = any_packet(from)?;
            let mut bytes = BytesMut::new();
            if packet.encode(client.version(), &mut bytes).is_ok() && !bytes.is_empty() {
                let at = from.choose_index(bytes.len())?;
                if from.arbitrary()? {
                    bytes[at] = from.arbitrary()?;
                } else {
                    bytes.truncate(at);
                }
                client.sent_unsolicited = true;
                client.send(server, &bytes);
            }
        }
        4..=8 => client.acknowledge(server),
        _ => {
            let packet = any_packet(from)?;
            if let Packet::PubAck(_) | Packet::PubRec(_) | Packet::PubComp(_) = packet {
                client.sent_unsolicited = true;
            }
            client.send_packet(server, &packet);
        }
    }
    Ok(())
}

fn any_packet(from: &mut Unstructured<'_>) -> Result<Packet> {
    let packet_id = id(from.int_in_range(0..=4)?);
    let code = *from.choose(&CODES)?;
    Ok(match from.int_in_range(0..=19)? {
        0 => any_connect(from)?,
        1 => Packet::PubAck(Ack::new(packet_id, code)),
        2 => Packet::PubRec(Ack::new(packet_id, code)),
        3 | 4 => Packet::PubRel(Ack::new(packet_id, code)),
        5 => Packet::PubComp(Ack::new(packet_id, code)),
        6 => Packet::PingReq,
        7 => Packet::Disconnect(Disconnect { code, properties: any_properties(from)? }),
        8 => Packet::Auth(Auth { code, properties: any_properties(from)? }),
        9 | 10 => {
            let filters = some(from, |from| Ok(text(from.choose(&FILTERS)?)))?;
            Packet::Unsubscribe(Unsubscribe { packet_id, filters, properties: None })
        }
        11..=13 => {
            let subscriptions = some(from, any_subscription)?;
            let subscription_id = SubscriptionId::new(from.int_in_range(0..=2)?);
            let properties = subscription_id.map(|subscription_id| {
                let subscription_id = Some(subscription_id);
                Box::new(Properties { subscription_id, ..Properties::default() })
            });
            Packet::Subscribe(Subscribe { packet_id, subscriptions, properties })
        }
        _ => Packet::Publish(Publish {
            dup: from.ratio(1, 8)?,
            qos: match from.int_in_range(0..=2)? {
                0 => PublishQos::AtMostOnce,
                1 => PublishQos::AtLeastOnce(packet_id),
                _ => PublishQos::ExactlyOnce(packet_id),
            },
            retain: from.ratio(1, 4)?,
            topic: text(from.choose(&TOPICS)?),
            topic_alias: NonZeroU16::new(from.int_in_range(0..=3)?),
            subscription_ids: Vec::new(),
            properties: any_message_properties(from)?,
            payload: Bytes::copy_from_slice(&vec![b'x'; from.int_in_range(0..=40)?]),
        }),
    })
}

/// Generates one to three values.
fn some<T>(
    from: &mut Unstructured<'_>,
    one: impl Fn(&mut Unstructured<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    (0..from.int_in_range(1..=3)?).map(|_| one(from)).collect()
}

fn any_subscription(from: &mut Unstructured<'_>) -> Result<Subscription> {
    let options = SubscriptionOptions {
        qos: any_qos(from)?,
        no_local: from.ratio(1, 4)?,
        retain_as_published: from.arbitrary()?,
        retain_handling: *from.choose(&[
            RetainHandling::Send,
            RetainHandling::SendIfNew,
            RetainHandling::DoNotSend,
        ])?,
    };
    Ok(Subscription { filter: text(from.choose(&FILTERS)?), options })
}

fn any_qos(from: &mut Unstructured<'_>) -> Result<Qos> {
    Ok(*from.choose(&[Qos::AtMostOnce, Qos::AtLeastOnce, Qos::ExactlyOnce])?)
}

fn any_connect(from: &mut Unstructured<'_>) -> Result<Packet> {
    let version = *from.choose(&Version::ALL)?;
    let mut connect = Connect::new(version, text(from.choose(&NAMES)?), 0);
    connect.clean_start = from.arbitrary()?;
    connect.keep_alive_secs = *from.choose(&[0, 1, 60])?;
    if from.ratio(1, 4)? {
        connect.will = Some(Box::new(Will {
            topic: text(from.choose(&TOPICS)?),
            payload: Binary::new(Bytes::from_static(b"gone")).expect("a short payload"),
            qos: any_qos(from)?,
            retain: from.arbitrary()?,
            delay_secs: from.int_in_range(0..=3)?,
            properties: any_message_properties(from)?,
        }));
    }
    connect.properties = any_properties(from)?;
    Ok(Packet::Connect(Box::new(connect)))
}

fn any_properties(from: &mut Unstructured<'_>) -> Result<Option<Box<Properties>>> {
    if from.arbitrary()? {
        return Ok(None);
    }
    Ok(Some(Box::new(Properties {
        session_expiry_secs: *from.choose(&[None, Some(0), Some(2), Some(u32::MAX)])?,
        receive_maximum: NonZeroU16::new(from.int_in_range(0..=3)?),
        topic_alias_maximum: Some(from.int_in_range(0..=3)?),
        maximum_packet_size: *from.choose(&[None, NonZeroU32::new(40), NonZeroU32::new(200)])?,
        authentication_method: from.ratio(1, 8)?.then(|| text("SCRAM-SHA-256")),
        request_problem_information: from.arbitrary()?,
        ..Properties::default()
    })))
}

fn any_message_properties(from: &mut Unstructured<'_>) -> Result<Option<Box<MessageProperties>>> {
    if from.ratio(3, 4)? {
        return Ok(None);
    }
    Ok(Some(Box::new(MessageProperties {
        payload_is_utf8: from.arbitrary()?,
        message_expiry_secs: *from.choose(&[None, Some(0), Some(2)])?,
        response_topic: from.arbitrary::<bool>()?.then(|| text("a/answer")),
        ..MessageProperties::default()
    })))
}
