//! The client side of one connection, with checks on everything that the server sends.

use std::collections::BTreeSet;

use bytes::BytesMut;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{Ack, Limits, Packet, PacketId, Properties, ReasonCode, Version, decode};

use crate::server::Server;

#[derive(Default)]
pub struct Client {
    number: Option<u32>,
    version: Option<Version>,
    /// The client's Receive Maximum.
    window: usize,
    packet_bytes_max: usize,
    alias_maximum: u16,
    unread: BytesMut,
    /// Received packets that have not been acknowledged yet.
    pub received: Vec<Packet>,
    /// Whether CONNACK reported success.
    accepted: bool,
    /// Packet identifiers of incomplete QoS 1 and 2 deliveries.
    in_flight: BTreeSet<PacketId>,
    /// Packet identifiers from a previous connection for which PUBREL arrived on this one.
    released: BTreeSet<PacketId>,
    /// Whether the client may have sent unsolicited acknowledgements, so that it cannot track the
    /// free identifiers.
    pub sent_unsolicited: bool,
}

impl Client {
    pub fn open(&mut self, server: &mut Server) {
        *self = Self { number: Some(server.accept()), ..Self::default() };
    }

    pub fn is_open(&self, server: &Server) -> bool {
        self.number.is_some_and(|number| server.is_open(number))
    }

    pub fn version(&self) -> Version {
        self.version.unwrap_or(Version::V5)
    }

    /// Sends a packet.
    pub fn send_packet(&mut self, server: &mut Server, packet: &Packet) {
        let mut bytes = BytesMut::new();
        if let Packet::Connect(connect) = packet {
            if self.version.is_none() {
                self.version = Some(connect.version);
                let none = Properties::default();
                let own =
                    if connect.version.is_v5() { connect.properties.as_deref() } else { None };
                let own = own.unwrap_or(&none);
                self.window = own.receive_maximum.map_or(usize::MAX, |most| most.get().into());
                self.packet_bytes_max =
                    own.maximum_packet_size.map_or(usize::MAX, |most| most.get() as usize);
                self.alias_maximum = own.topic_alias_maximum.unwrap_or(0);
            }
            if connect.encode(&mut bytes).is_err() {
                return;
            }
        } else if packet.encode(self.version(), &mut bytes).is_err() {
            return;
        }
        self.send(server, &bytes);
    }

    /// Sends bytes.
    pub fn send(&mut self, server: &mut Server, bytes: &[u8]) {
        if let Some(number) = self.number {
            server.receive(number, bytes);
        }
    }

    pub fn disconnect(&mut self, server: &mut Server) {
        if let Some(number) = self.number.take() {
            server.disconnect(number);
        }
    }

    /// Reads all available output and checks that it is valid for the client's version and state.
    pub fn receive(&mut self, server: &mut Server) {
        let Some(number) = self.number else { return };
        self.unread.unsplit(server.send(number));
        let limits = Limits::default();
        loop {
            let before = self.unread.len();
            let version = self.version();
            let packet = decode(&mut self.unread, version, &limits);
            let packet = packet.expect("the server's output is decodable");
            let Some(packet) = packet else { break };
            assert!(before - self.unread.len() <= self.packet_bytes_max, "too large: {packet:?}");
            self.check(&packet);
            self.received.push(packet);
        }
        assert!(self.unread.is_empty(), "the server sends whole packets");
    }

    fn check(&mut self, packet: &Packet) {
        match packet {
            Packet::ConnAck(answer) => {
                assert!(!self.accepted, "a second CONNACK");
                self.accepted = answer.code == ReasonCode::Success;
            }
            Packet::Publish(publish) => {
                assert!(self.accepted, "a message before CONNACK");
                assert!(publish.topic_alias.is_none_or(|alias| alias.get() <= self.alias_maximum));
                if let PublishQos::AtLeastOnce(id) | PublishQos::ExactlyOnce(id) = publish.qos
                    && !self.sent_unsolicited
                {
                    let is_free = self.in_flight.insert(id) && !self.released.contains(&id);
                    assert!(is_free, "identifier {id} is used for two messages");
                    assert!(
                        self.in_flight.len() <= self.window,
                        "the client's Receive Maximum is exceeded"
                    );
                }
            }
            Packet::PubRel(release) => {
                if !self.in_flight.contains(&release.packet_id) {
                    self.released.insert(release.packet_id);
                }
            }
            Packet::Connect(_)
            | Packet::Subscribe(_)
            | Packet::Unsubscribe(_)
            | Packet::PingReq => panic!("a server must not send {packet:?}"),
            Packet::PubAck(_)
            | Packet::PubRec(_)
            | Packet::PubComp(_)
            | Packet::SubAck(_)
            | Packet::UnsubAck(_)
            | Packet::PingResp
            | Packet::Auth(_)
            | Packet::Disconnect(_) => {}
        }
    }

    /// Acknowledges all received packets.
    pub fn acknowledge(&mut self, server: &mut Server) {
        while !self.received.is_empty() {
            for packet in std::mem::take(&mut self.received) {
                let done = |id| Ack::new(id, ReasonCode::Success);
                let answer = match packet {
                    Packet::Publish(publish) => match publish.qos {
                        PublishQos::AtMostOnce => continue,
                        PublishQos::AtLeastOnce(id) => {
                            self.in_flight.remove(&id);
                            Packet::PubAck(done(id))
                        }
                        PublishQos::ExactlyOnce(id) => Packet::PubRec(done(id)),
                    },
                    Packet::PubRel(release) => {
                        self.in_flight.remove(&release.packet_id);
                        self.released.remove(&release.packet_id);
                        Packet::PubComp(done(release.packet_id))
                    }
                    Packet::PubRec(received) => Packet::PubRel(done(received.packet_id)),
                    _ => continue,
                };
                self.send_packet(server, &answer);
            }
            self.receive(server);
        }
    }
}
