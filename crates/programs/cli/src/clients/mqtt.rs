//! An MQTT 3.1.1 and 5.0 client that supports QoS 0, 1 and 2.

use std::num::NonZeroU16;

use bytes::BytesMut;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{
    Ack, Binary, Connect, Limits, MqttString, Packet, PublishParts, Qos, ReasonCode, Subscribe,
    Subscription, SubscriptionOptions, Version, decode,
};

use super::credentials::Credentials;
use super::error::ClientError;
use super::{BenchClient, Event, Role, SHARE_GROUP, SubscriptionScope};

/// Reason codes from this value on report a failure (MQTT 5.0 §2.4).
const FIRST_FAILURE_CODE: u8 = 0x80;

#[derive(Debug)]
pub(crate) struct Client {
    version: Version,
    qos: Qos,
    id: String,
    credentials: Option<Credentials>,
    topic: String,
    subscriber: bool,
    reports_acks: bool,
    limits: Limits,
    next_id: NonZeroU16,
    sent: u64,
    sent_before_ping: Option<u64>,
    acked: u64,
}

impl Client {
    pub(crate) fn new(
        version: Version,
        qos: u8,
        id: String,
        credentials: Option<&Credentials>,
        role: &Role,
    ) -> Self {
        let topic = match role {
            Role::Publisher { topic, .. } => topic.clone(),
            Role::Subscriber { topic, scope } => match scope {
                SubscriptionScope::Exact => topic.clone(),
                SubscriptionScope::Subtree => format!("{topic}/#"),
                SubscriptionScope::Shared => format!("$share/{SHARE_GROUP}/{topic}"),
            },
        };

        let limits = Limits { packet_bytes_max: 256 * 1024 * 1024, ..Limits::default() };
        Self {
            version,
            qos: Qos::from_u8(qos).unwrap_or_default(),
            id,
            credentials: credentials.cloned(),
            topic,
            subscriber: role.is_subscriber(),
            reports_acks: role.reports_acks(),
            limits,
            next_id: NonZeroU16::MIN,
            sent: 0,
            sent_before_ping: None,
            acked: 0,
        }
    }

    fn write(&self, packet: &Packet, out: &mut BytesMut) {
        packet.encode(self.version, out).expect("the client's own packets are small");
    }

    fn text(text: &str) -> MqttString {
        MqttString::new(text.to_owned()).expect("topics and client ids are valid MQTT strings")
    }

    /// Handles CONNACK, and returns `true` if the client is ready. A subscriber first needs SUBACK.
    fn connected(&self, code: ReasonCode, out: &mut BytesMut) -> Result<bool, ClientError> {
        if code != ReasonCode::Success {
            return Err(ClientError::peer(format!("the server rejected the connection: {code:?}")));
        }
        if !self.subscriber {
            return Ok(true);
        }

        let options = SubscriptionOptions { qos: self.qos, ..SubscriptionOptions::default() };
        let subscription = Subscription { filter: Self::text(&self.topic), options };
        let subscribe = Subscribe {
            packet_id: NonZeroU16::MIN,
            subscriptions: vec![subscription],
            properties: None,
        };
        self.write(&Packet::Subscribe(subscribe), out);
        Ok(false)
    }

    fn on_packet(
        &mut self,
        packet: Packet,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        let ack = |id| Ack::new(id, ReasonCode::Success);
        match packet {
            Packet::Publish(publish) => {
                sink(Event::Message(&publish.payload));
                match publish.qos {
                    PublishQos::AtMostOnce => {}
                    PublishQos::AtLeastOnce(id) => self.write(&Packet::PubAck(ack(id)), out),
                    PublishQos::ExactlyOnce(id) => self.write(&Packet::PubRec(ack(id)), out),
                }
            }
            Packet::PubRel(release) => self.write(&Packet::PubComp(ack(release.packet_id)), out),
            Packet::PubAck(Ack { code, .. }) | Packet::PubRec(Ack { code, .. })
                if (code as u8) >= FIRST_FAILURE_CODE =>
            {
                return Err(ClientError::peer(format!("the server rejected a message: {code:?}")));
            }
            Packet::PubRec(received) => self.write(&Packet::PubRel(ack(received.packet_id)), out),
            Packet::PubAck(_) | Packet::PubComp(_) => {
                self.acked += 1;
                sink(Event::Acked(1));
            }

            Packet::ConnAck(connack) => {
                let is_ready = self.connected(connack.code, out)?;
                if is_ready {
                    sink(Event::Ready);
                }
            }
            Packet::SubAck(suback) => {
                if suback.codes.iter().any(|code| (*code as u8) >= FIRST_FAILURE_CODE) {
                    return Err(ClientError::peer("the server rejected the subscription"));
                }
                sink(Event::Ready);
            }
            Packet::PingResp => {
                // This acknowledges the QoS 0 messages before the PINGREQ of `flush`.
                if let Some(sent) = self.sent_before_ping.take() {
                    sink(Event::Acked(sent - self.acked));
                    self.acked = sent;
                }
            }

            Packet::Disconnect(disconnect) => {
                return Err(ClientError::peer(format!(
                    "the server sent DISCONNECT: {disconnect:?}"
                )));
            }
            Packet::Connect(_)
            | Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::UnsubAck(_)
            | Packet::PingReq
            | Packet::Auth(_) => {
                return Err(ClientError::peer("the server sent a packet that only clients send"));
            }
        }
        Ok(())
    }
}

impl BenchClient for Client {
    fn open(&mut self, out: &mut BytesMut) {
        let mut connect = Connect::new(self.version, Self::text(&self.id), 0);
        connect.clean_start = true;
        if let Some(credentials) = &self.credentials {
            connect.user_name = MqttString::new(credentials.user.clone()).ok();
            connect.password = Binary::new(credentials.password.clone().into_bytes()).ok();
        }
        self.write(&Packet::Connect(Box::new(connect)), out);
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut BytesMut,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<(), ClientError> {
        let invalid = |error| ClientError::peer(format!("invalid MQTT packet: {error}"));
        while let Some(packet) = decode(input, self.version, &self.limits).map_err(invalid)? {
            self.on_packet(packet, out, sink)?;
        }
        Ok(())
    }

    fn publish(&mut self, payload: &[u8], out: &mut BytesMut) {
        let id = self.next_id;
        let qos = match self.qos {
            Qos::AtMostOnce => PublishQos::AtMostOnce,
            Qos::AtLeastOnce => PublishQos::AtLeastOnce(id),
            Qos::ExactlyOnce => PublishQos::ExactlyOnce(id),
        };
        let parts = PublishParts::new(self.topic.as_bytes(), payload.len());
        let parts = PublishParts { qos, ..parts };
        parts.encode(self.version, payload, out).expect("payloads are below the packet limit");
        self.next_id = id.checked_add(1).unwrap_or(NonZeroU16::MIN);
        self.sent += 1;
    }

    fn flush(&mut self, out: &mut BytesMut) {
        // QoS 0 has no acknowledgement. The server handles packets in order, so PINGRESP serves as
        // one.
        let needs_ping = self.reports_acks && self.qos == Qos::AtMostOnce;
        if needs_ping && self.sent_before_ping.is_none() && self.sent > self.acked {
            self.sent_before_ping = Some(self.sent);
            self.write(&Packet::PingReq, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_publish_is_an_error() {
        let role = Role::Publisher { topic: "a".to_owned(), acknowledged: true };
        let denied = || Ack::new(NonZeroU16::MIN, ReasonCode::NotAuthorized);
        for (qos, packet) in [(1, Packet::PubAck(denied())), (2, Packet::PubRec(denied()))] {
            let mut client = Client::new(Version::V5, qos, "c".to_owned(), None, &role);
            let result = client.on_packet(packet, &mut BytesMut::new(), &mut |_| {});
            assert!(matches!(result, Err(ClientError::Peer(_))), "QoS {qos}");
        }
    }
}
