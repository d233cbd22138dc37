//! Clients as the specification wants them: they keep their state over connections.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::wire::{self, ServerPacket};
use crate::world::TestServer;

/// Messages that the publisher has on the way at a time; their identifiers are used again at once.
const WINDOW: u16 = 2;

/// One client with its session.
#[derive(Default)]
pub struct Client {
    name: &'static str,
    slot: u32,
    connected: bool,
    /// The next connection begins a new life of the session.
    pub clean: bool,
    /// What it is to subscribe to.
    filter: Option<&'static str>,
    pub subscribed: bool,
    /// To be published.
    pub to_publish: VecDeque<String>,
    /// On the way; whether PUBREC has come.
    inflight: BTreeMap<u16, (String, bool)>,
    /// Identifiers of messages that came and are not released.
    unreleased: BTreeSet<u16>,
    pub received: Vec<String>,
    pub completed: Vec<String>,
}

impl Client {
    pub fn new(name: &'static str, filter: Option<&'static str>) -> Self {
        Self { name, filter, clean: true, ..Self::default() }
    }

    /// A connection, where there is none.
    pub fn connect(&mut self, server: &mut TestServer) {
        if self.slot != 0 && server.is_connected(self.slot) {
            return;
        }
        self.slot = server.connect();
        self.connected = false;
        server.send(self.slot, &wire::connect(self.name, self.clean));
    }

    /// The connection breaks.
    pub fn disconnect(&self, server: &mut TestServer) {
        server.disconnect(self.slot);
    }

    /// The connection breaks, and the session is not wanted any more.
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

    /// Sends what there is room for.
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
        assert!(present || self.clean, "{}: a session that was promised is lost", self.name);
        assert!(!present || !self.clean, "{}: a clean start has a session", self.name);
        self.clean = false;
        self.connected = true;
        if let Some(filter) = self.filter.filter(|_| !self.subscribed) {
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

    /// Reads one packet and answers it; `false` if there is none.
    pub fn read(&mut self, server: &mut TestServer) -> bool {
        let Some(packet) = server.receive(self.slot) else { return false };
        match packet {
            ServerPacket::ConnAck { present, code } => {
                assert_eq!(code, 0, "{}: refused", self.name);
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
