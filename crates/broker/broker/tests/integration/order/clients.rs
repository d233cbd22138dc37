//! MQTT 5 clients that label their messages and check the order in which they receive them.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::ConnId;
use bytes::{Buf, Bytes};

use super::workers::Server;
use crate::exactly_once::wire::{self, packet, text};

/// The publisher, the number of its connection, and the number of the message on that connection.
pub type Label = (u8, u8, u8);

/// The message number of a will, which follows all messages of its connection.
const WILL: u8 = 255;

/// A message that the server has accepted.
pub struct Sent {
    pub label: Label,
    pub topic: &'static str,
    pub qos: u8,
}

/// Encodes the properties that carry a label as correlation data. The payload cannot carry it,
/// because a message that clears a retained message has none.
fn labeled((publisher, connection, number): Label) -> [u8; 7] {
    [6, 0x09, 0, 3, publisher, connection, number]
}

/// Takes the next packet: its first byte and its body.
fn read(server: &mut Server, conn: ConnId) -> Option<(u8, Bytes)> {
    let output = server.output(conn);
    let length = usize::from(*output.get(1)?);
    assert!(length < 0x80, "the remaining length must fit in one byte");
    let mut packet = output.split_to(2 + length).freeze();
    Some((packet[0], packet.split_off(2)))
}

pub struct Publisher {
    conn: ConnId,
    next: Label,
    /// The will, once the server has accepted the connection.
    will: Option<Sent>,
    is_connected: bool,
}

impl Publisher {
    /// Connects with a will. The will can have a delay, which the next clean start cuts short.
    pub fn connect(server: &mut Server, publisher: u8, connection: u8) -> Self {
        let conn = server.connect();
        let qos = u8::try_from(server.choose(3)).unwrap();
        let label = (publisher, connection, WILL);
        let (properties, delay): (&[u8], u8) = match server.choose(3) {
            0 => (&[0], 0),
            choice => (&[5, 0x11, 0, 0, 0, 60], if choice == 1 { 0 } else { 30 }),
        };
        let will = [&[11, 0x18, 0, 0, 0, delay], &labeled(label)[1..], &text("t/will"), &text("x")];
        let head = [5, 0x06 | qos << 3, 0, 0];
        let name = text(&format!("p{publisher}"));
        let body = [&text("MQTT")[..], &head, properties, &name, &will.concat()].concat();
        server.send(conn, &packet(0x10, &body));
        let will = Some(Sent { label, topic: "t/will", qos });
        Self { conn, next: (publisher, connection, 0), will, is_connected: false }
    }

    /// Handles one packet from the server. Returns `false` if there is none.
    pub fn read(&mut self, server: &mut Server) -> bool {
        let Some((first, mut body)) = read(server, self.conn) else { return false };
        match first {
            0x20 => self.is_connected = true,
            0x50 => server.send(self.conn, &wire::pubrel(body.get_u16())),
            _ => {}
        }
        true
    }

    /// Publishes a few random messages to one topic with one write, without waiting for earlier
    /// acknowledgements.
    pub fn publish(&mut self, server: &mut Server, sent: &mut Vec<Sent>) {
        let count = [1, 1, 2, 4][server.choose(4)];
        if !self.is_connected || self.next.2 >= WILL - count {
            return;
        }
        let topic = ["t/a", "t/b", "u/c"][server.choose(3)];
        let packets: Vec<_> = (0..count).map(|_| self.next_packet(server, topic, sent)).collect();
        server.send(self.conn, &packets.concat());
    }

    fn next_packet(
        &mut self,
        server: &mut Server,
        topic: &'static str,
        sent: &mut Vec<Sent>,
    ) -> Vec<u8> {
        self.next.2 += 1;
        let qos = [0, 0, 0, 1, 1, 2][server.choose(6)];
        let retain = server.random.chance(30);
        let id: &[u8] = if qos == 0 { &[] } else { &[0, self.next.2] };
        let payload: &[u8] = if retain && server.random.chance(40) { b"" } else { b"x" };
        let body = [&text(topic)[..], id, &labeled(self.next), payload].concat();
        sent.push(Sent { label: self.next, topic, qos });
        packet(0x30 | qos << 1 | u8::from(retain), &body)
    }

    /// Connects again, either after closing the connection or by taking its session over.
    pub fn reconnect(&mut self, server: &mut Server, sent: &mut Vec<Sent>) {
        if !self.is_connected {
            return;
        }
        if server.random.chance(50) {
            server.close(self.conn);
        }
        sent.extend(self.will.take());
        *self = Self::connect(server, self.next.0, self.next.1 + 1);
    }
}

/// The session and subscriptions of a subscriber.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    pub name: &'static str,
    pub durable: bool,
    pub reconnects: bool,
    pub window: u8,
    /// The QoS of the subscriptions to `u/#` and `t/#`.
    pub qos: [u8; 2],
}

pub struct Subscriber {
    pub profile: Profile,
    conn: ConnId,
    received: BTreeSet<Label>,
    latest: BTreeMap<u8, Label>,
}

impl Subscriber {
    pub fn new(server: &mut Server, profile: Profile) -> Self {
        let conn = Self::connect(server, profile);
        Self { profile, conn, received: BTreeSet::new(), latest: BTreeMap::new() }
    }

    fn connect(server: &mut Server, profile: Profile) -> ConnId {
        let conn = server.connect();
        let expiry = u8::from(profile.durable) * 60;
        let head = [5, 0, 0, 0, 8, 0x11, 0, 0, 0, expiry, 0x21, 0, profile.window];
        server.send(conn, &packet(0x10, &[&text("MQTT")[..], &head, &text(profile.name)].concat()));
        conn
    }

    pub fn subscribe(&self, server: &mut Server) {
        let [u, t] = self.profile.qos;
        let body = [&[0, 1, 0][..], &text("u/#"), &[u], &text("t/#"), &[t]].concat();
        server.send(self.conn, &packet(0x82, &body));
    }

    /// Subscribes with QoS 0 to one topic in place of the profile's filters.
    pub fn subscribe_to(&self, server: &mut Server, topic: &str) {
        server.send(self.conn, &packet(0x82, &[&[0, 1, 0][..], &text(topic), &[0]].concat()));
    }

    /// Drops the connection with its unread packets, and resumes the session.
    pub fn reconnect(&mut self, server: &mut Server) {
        server.close(self.conn);
        self.conn = Self::connect(server, self.profile);
    }

    /// Handles one packet from the server. Returns `false` if there is none.
    pub fn read(&mut self, server: &mut Server, context: &str) -> bool {
        let Some((first, mut body)) = read(server, self.conn) else { return false };
        if first == 0x62 {
            server.send(self.conn, &wire::pubcomp(body.get_u16()));
        }
        if first >> 4 != 3 {
            return true;
        }
        let topic = usize::from(body.get_u16());
        body.advance(topic);
        match first >> 1 & 3 {
            0 => {}
            1 => server.send(self.conn, &packet(0x40, &body.split_to(2))),
            _ => server.send(self.conn, &wire::pubrec(body.get_u16())),
        }
        let label = (body[4], body[5], body[6]);
        let name = self.profile.name;
        if self.received.insert(label) {
            let before = self.latest.insert(label.0, label);
            assert!(before < Some(label), "{context}: {name} got {label:?} after {before:?}");
        } else {
            assert!(self.profile.reconnects, "{context}: {name} got {label:?} twice");
        }
        true
    }

    /// Checks that nothing is missing, except QoS 0 deliveries to a subscriber that reconnects.
    pub fn assert_complete(&self, sent: &[Sent], context: &str) {
        for Sent { label, topic, qos } in sent {
            let granted = self.profile.qos[usize::from(topic.starts_with('t'))];
            let may_be_lost = self.profile.reconnects && granted.min(*qos) == 0;
            let name = self.profile.name;
            assert!(
                may_be_lost || self.received.contains(label),
                "{context}: {name} lost {label:?}"
            );
        }
    }
}
