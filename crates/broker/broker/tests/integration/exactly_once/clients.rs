//! MQTT clients that follow the specification and keep their session state across connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::server::TestServer;
use super::wire::{self, ServerPacket};

/// Maximum number of publishes in flight. It is small so that packet identifiers are reused
/// quickly.
const WINDOW: u16 = 2;

/// A client and its session state.
#[derive(Default)]
pub struct Client {
    name: &'static str,
    slot: u32,
    connected: bool,
    /// The next CONNECT sets Clean Start.
    pub clean: bool,
    /// The filter to subscribe to, if any.
    filter: Option<&'static str>,
    pub subscribed: bool,
    /// Payloads that are not yet sent.
    pub to_publish: VecDeque<String>,
    /// Publishes in flight by packet identifier, each with a flag that PUBREC has arrived.
    inflight: BTreeMap<u16, (String, bool)>,
    /// Packet identifiers of received messages whose PUBREL has not arrived.
    unreleased: BTreeSet<u16>,
    pub received: Vec<String>,
    pub completed: Vec<String>,
}

impl Client {
    pub fn new(name: &'static str, filter: Option<&'static str>) -> Self {
        Self { name, filter, clean: true, ..Self::default() }
    }

    /// Connects unless the client is already connected.
    pub fn connect(&mut self, server: &mut TestServer) {
        if self.slot != 0 && server.is_connected(self.slot) {
            return;
        }
        self.slot = server.connect();
        self.connected = false;
        server.send(self.slot, &wire::connect(self.name, self.clean));
    }

    /// Drops the connection without a DISCONNECT.
    pub fn disconnect(&self, server: &mut TestServer) {
        server.disconnect(self.slot);
    }

    /// Drops the connection and discards the session state.
    pub fn clean_start(&mut self, server: &mut TestServer) {
        self.disconnect(server);
        self.clean = true;
        self.subscribed = false;
        self.inflight.clear();
        self.unreleased.clear();
        self.to_publish.clear();
    }

    fn publish(&self, server: &mut TestServer, id: u16, body: &str, dup: bool) {
        server.send(self.slot, &wire::publish(id, "t", body, dup));
    }

    /// Publishes pending payloads while a packet identifier is free.
    pub fn publish_pending(&mut self, server: &mut TestServer) {
        while self.connected
            && let Some(id) = (1..=WINDOW).find(|id| !self.inflight.contains_key(id))
            && let Some(body) = self.to_publish.pop_front()
        {
            self.publish(server, id, &body, false);
            self.inflight.insert(id, (body, false));
        }
    }

    fn resume(&mut self, server: &mut TestServer, present: bool) {
        assert!(present || self.clean, "{}: the server lost an acknowledged session", self.name);
        assert!(!present || !self.clean, "{}: a session is present after a clean start", self.name);
        self.clean = false;
        self.connected = true;
        if !self.subscribed
            && let Some(filter) = self.filter
        {
            server.send(self.slot, &wire::subscribe(9, filter));
        }
        let mut sent: Vec<_> = self.inflight.clone().into_iter().collect();
        sent.sort_by(|(_, one), (_, other)| one.0.cmp(&other.0)); // [MQTT-4.6.0-1]
        for (id, (body, received)) in sent {
            if received {
                server.send(self.slot, &wire::pubrel(id));
            } else {
                self.publish(server, id, &body, true);
            }
        }
        self.publish_pending(server);
    }

    /// Reads one packet and responds to it. Returns `false` if none is waiting.
    pub fn read(&mut self, server: &mut TestServer) -> bool {
        let Some(packet) = server.receive(self.slot) else { return false };
        match packet {
            ServerPacket::ConnAck { present, code } => {
                assert_eq!(code, 0, "{}: connection rejected", self.name);
                self.resume(server, present);
            }
            ServerPacket::SubAck => self.subscribed = true,
            ServerPacket::Publish { id, body } => {
                if self.unreleased.insert(id) {
                    self.received.push(body);
                }
                server.send(self.slot, &wire::pubrec(id));
            }
            ServerPacket::PubRel(id) => {
                self.unreleased.remove(&id);
                server.send(self.slot, &wire::pubcomp(id));
            }
            ServerPacket::PubRec(id) => {
                if let Some((_, received)) = self.inflight.get_mut(&id) {
                    *received = true;
                    server.send(self.slot, &wire::pubrel(id));
                }
            }
            ServerPacket::PubComp(id) => {
                if let Some((body, _)) = self.inflight.remove(&id) {
                    self.completed.push(body);
                    self.publish_pending(server);
                }
            }
        }
        true
    }
}
