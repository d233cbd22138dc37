//! MQTT 3.1.1 clients that one thread drives. They acknowledge messages and keep themselves alive.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use driver::{ListenerInfo, MemoryClient, MemoryPeer};

use crate::Result;
use crate::server::Network;

const KEEP_ALIVE_SECONDS: u8 = 60;
/// The time without progress after which a run fails.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Output of the server for a client. `None` means that the connection was closed.
type Output = (u32, Option<Bytes>);

struct Peer(Sender<Output>);

impl MemoryPeer for Peer {
    fn on_data(&self, client: u32, bytes: &[u8]) {
        // The clients are gone when the server stops.
        let _ = self.0.send((client, Some(Bytes::copy_from_slice(bytes))));
    }

    fn on_close(&self, client: u32) {
        let _ = self.0.send((client, None));
    }
}

/// The numbers of events over all clients.
#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) subscribed: u32,
    pub(crate) acknowledged: u32,
    pub(crate) received: u32,
    pub(crate) closed: u32,
}

pub(crate) struct Clients<'a> {
    network: &'a Network,
    /// The prefix of the client ids and topics.
    name: &'static str,
    peer: Arc<Peer>,
    output: Receiver<Output>,
    connections: Vec<Option<MemoryClient>>,
    /// The time of each client's next PINGREQ, earliest first.
    pings: VecDeque<(Instant, u32)>,
    pub(crate) counts: Counts,
    /// The topic of the wills of new clients, if they have one.
    pub(crate) will_topic: Option<String>,
}

impl<'a> Clients<'a> {
    pub(crate) fn new(network: &'a Network, name: &'static str) -> Self {
        let (sender, output) = channel();
        let (connections, pings, counts) = Default::default();
        Self {
            network,
            name,
            peer: Arc::new(Peer(sender)),
            output,
            connections,
            pings,
            counts,
            will_topic: None,
        }
    }

    /// Returns the topic to which only this client subscribes.
    pub(crate) fn topic(&self, client: u32) -> String {
        format!("{}/{client}", self.name)
    }

    /// Connects a client and subscribes it to its own topic and to `shared`, with QoS 1. Returns
    /// its number. An overloaded server rejects connections, so it tries until one is accepted.
    pub(crate) fn connect(&mut self, durable: bool, shared: Option<&str>) -> Result<u32> {
        let client = u32::try_from(self.connections.len())?;
        let began = Instant::now();
        let connection = loop {
            match self.network.connect(ListenerInfo::default(), client, self.peer.clone()) {
                Some(connection) => break connection,
                None if began.elapsed() > TIMEOUT => return Err("the server accepts no one".into()),
                None => self.poll(Duration::from_millis(1)).map(drop)?,
            }
        };
        let will = self.will_topic.as_ref().map(|topic| [text(topic), text("offline")].concat());
        let flags =
            [4, u8::from(!durable) << 1 | u8::from(will.is_some()) << 2, 0, KEEP_ALIVE_SECONDS];
        let own = self.topic(client);
        let connect =
            packet(0x10, &[&text("MQTT"), &flags, &text(&own), &will.unwrap_or_default()]);
        let shared = shared.map(|topic| [text(topic), vec![1]].concat()).unwrap_or_default();
        let subscribe = packet(0x82, &[&[0, 1], &text(&own), &[1], &shared]);
        self.network.send(&connection, &[connect, subscribe].concat());
        self.connections.push(Some(connection));
        self.schedule_ping(client);
        Ok(client)
    }

    /// Publishes 64 bytes.
    pub(crate) fn publish(&self, client: u32, topic: &str, qos: u8) {
        let id: &[u8] = if qos == 0 { &[] } else { &[0, 1] };
        self.send(client, &packet(0x30 | qos << 1, &[&text(topic), id, &[b'x'; 64]]));
    }

    pub(crate) fn close(&mut self, client: u32) {
        if let Some(connection) = self.connections[client as usize].take() {
            self.network.close(connection);
        }
    }

    /// Handles the server's output until a condition holds.
    pub(crate) fn wait(&mut self, is_done: impl Fn(Counts) -> bool) -> Result<()> {
        while !is_done(self.counts) {
            if !self.poll(TIMEOUT)? {
                return Err("the server has not responded in time".into());
            }
        }
        Ok(())
    }

    /// Sends the pings that are due and handles one output. Returns `false` if none has arrived.
    pub(crate) fn poll(&mut self, timeout: Duration) -> Result<bool> {
        let now = Instant::now();
        while let Some((_, client)) = self.pings.pop_front_if(|(due, _)| *due <= now) {
            if self.connections[client as usize].is_some() {
                self.send(client, &[0xC0, 0]);
                self.schedule_ping(client);
            }
        }
        match self.output.recv_timeout(timeout) {
            Ok((client, Some(bytes))) => self.on_data(client, bytes)?,
            Ok((client, None)) if self.connections[client as usize].is_some() => {
                return Err(format!("the server has closed client {client}").into());
            }
            Ok((_, None)) => self.counts.closed += 1,
            Err(_) => return Ok(false),
        }
        Ok(true)
    }

    /// Handles whole packets of less than 128 bytes, which is all that the server writes here.
    fn on_data(&mut self, client: u32, mut bytes: Bytes) -> Result<()> {
        while !bytes.is_empty() {
            let first = bytes.get_u8();
            let length = bytes.get_u8();
            let body = bytes.split_to(length.into());
            match (first, &body[..]) {
                (0x20, [_, 0]) | (0xD0, []) => {}
                (0x90, [0, 1, 1] | [0, 1, 1, 1]) => self.counts.subscribed += 1,
                (0x40, _) => self.counts.acknowledged += 1,
                (0x30, _) => self.counts.received += 1,
                (0x32, [0, topic, rest @ ..]) => {
                    self.counts.received += 1;
                    self.send(client, &packet(0x40, &[&rest[usize::from(*topic)..][..2]]));
                }
                _ => return Err(format!("client {client} got {first:#04x} {body:?}").into()),
            }
        }
        Ok(())
    }

    fn schedule_ping(&mut self, client: u32) {
        let due = Instant::now() + Duration::from_secs(KEEP_ALIVE_SECONDS.into());
        self.pings.push_back((due, client));
    }

    fn send(&self, client: u32, bytes: &[u8]) {
        if let Some(connection) = &self.connections[client as usize] {
            self.network.send(connection, bytes);
        }
    }
}

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [vec![first, short(body.len())], body].concat()
}

fn text(text: &str) -> Vec<u8> {
    [&[0, short(text.len())], text.as_bytes()].concat()
}

fn short(length: usize) -> u8 {
    i8::try_from(length).expect("the length fits in one byte").unsigned_abs()
}
