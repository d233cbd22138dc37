//! What is done for a client that it has not asked for: its topics are written anew, and others are
//! told of it, on the topics and with the fields of EMQX.
//!
//! ```text
//! $SYS/brokers/NODE/clients/CLIENT/connected        disconnected subscribed unsubscribed
//! ```
//!
//! A server that does neither keeps nothing of this for its connections.

use std::net::SocketAddr;

use bytes::Bytes;
use model::record::Record;
use mqtt_codec::{Connect, Packet, Text, Version};
use protocol::{Close, Peer, Publish, Request};
use serde_json::{Value, json};

use crate::fields;
use crate::rewrite::{Names, Rules, Unnameable, Use};
use crate::subscriptions::Grant;
use crate::turn::Turn;

/// What may be told of clients.
pub(crate) const EVENTS: [&str; 4] = ["connected", "disconnected", "subscribed", "unsubscribed"];

/// In place of a topic that cannot be named: neither a topic name nor a topic filter.
const NOWHERE: &str = "##";

/// How a topic filter or name begins that says more than that, and how many levels do.
const HEADS: [(Use, &str, usize); 4] = [
    (Use::Subscribe, "$share/", 2),
    (Use::Subscribe, "$queue/", 1),
    (Use::Subscribe, "$exclusive/", 1),
    (Use::Publish, "$delayed/", 2),
];

/// One client.
#[derive(Debug)]
pub(crate) struct Client {
    rules: Rules,
    /// One bit for each of [`EVENTS`].
    events: u8,
    node: i32,
    remote: SocketAddr,
    port: u16,
    name: String,
    user: Option<String>,
    version: Version,
    /// When it was let in; 0 = not yet.
    since_ms: i64,
    reason: &'static str,
}

impl Client {
    /// Nobody yet; `None` where nothing is done for clients.
    pub(crate) fn new(peer: &Peer, rules: Rules) -> Option<Box<Self>> {
        let wanted = &peer.node.clients.events;
        let bit = |(at, name): (usize, &&str)| {
            if wanted.iter().any(|event| event == *name) { 1 << at } else { 0 }
        };
        let events = EVENTS.iter().enumerate().map(bit).sum();
        (events != 0 || !rules.is_empty()).then(|| {
            Box::new(Self {
                rules,
                events,
                node: peer.node.id,
                remote: peer.remote,
                port: peer.local.port(),
                name: String::new(),
                user: None,
                version: Version::V5,
                since_ms: 0,
                reason: "tcp_closed",
            })
        })
    }

    /// The client says who it is. Its will goes where such a message would go.
    pub(crate) fn connects(&mut self, connect: &mut Connect) {
        self.name = connect.client_id.to_string();
        self.user = connect.user_name.as_ref().map(Text::to_string);
        self.version = connect.version;
        if let Some(will) = &mut connect.will {
            self.rewrite(Use::Publish, &mut will.topic);
        }
    }

    fn rewrite(&self, what: Use, topic: &mut Text) {
        if self.rules.is_empty() || topic.is_empty() {
            return;
        }
        let text = topic.as_str();
        let head = HEADS.iter().find(|(of, prefix, _)| *of == what && text.starts_with(prefix));
        let levels = text.split_inclusive('/').take(head.map_or(0, |(.., levels)| *levels));
        let (head, rest) = text.split_at(levels.map(str::len).sum());
        let names = Names { client: &self.name, user: self.user.as_deref().unwrap_or_default() };
        let other = match self.rules.rewrite(what, rest, names) {
            Ok(None) => return,
            Ok(Some(other)) => Text::try_from(format!("{head}{other}").as_str()),
            Err(Unnameable) => Ok(Text::from_static(NOWHERE)),
        };
        *topic = other.unwrap_or_else(|_| Text::from_static(NOWHERE));
    }

    /// Writes the topics of a packet anew, as the rules have it.
    pub(crate) fn translate(&self, packet: &mut Packet) {
        if let Packet::Publish(publish) = packet {
            self.rewrite(Use::Publish, &mut publish.topic);
        } else if let Packet::Subscribe(subscribe) = packet {
            let filters = subscribe.subscriptions.iter_mut().map(|one| &mut one.filter);
            filters.for_each(|filter| self.rewrite(Use::Subscribe, filter));
        } else if let Packet::Unsubscribe(unsubscribe) = packet {
            let filters = unsubscribe.filters.iter_mut();
            filters.for_each(|filter| self.rewrite(Use::Subscribe, filter));
        }
    }

    /// Whether others are told of this.
    pub(crate) fn tells(&self, event: &str) -> bool {
        EVENTS.iter().position(|name| *name == event).is_some_and(|at| self.events & 1 << at != 0)
    }

    /// The client was let in, under this name.
    pub(crate) fn connected(
        &mut self,
        name: &[u8],
        (clean_start, keep_alive_secs, expiry_secs): (bool, u16, u64),
        turn: &mut Turn<'_>,
    ) {
        self.name = String::from_utf8_lossy(name).into_owned();
        self.since_ms = turn.now.unix_ms;
        let own = json!({
            "clean_start": clean_start,
            "keepalive": keep_alive_secs,
            "expiry_interval": expiry_secs,
        });
        self.tell_of_connection("connected", own, turn);
    }

    /// Why its connection ends.
    pub(crate) fn leaves(&mut self, close: &Close) {
        self.reason = match close {
            Close::Done => "normal",
            Close::Violation(_) => "protocol_error",
            Close::Timeout => "keepalive_timeout",
            Close::Displaced => "takenover",
            Close::Refused(_) => "kicked",
            Close::Draining => "server_shutdown",
        };
    }

    /// The connection has ended; told once.
    pub(crate) fn disconnected(&mut self, turn: &mut Turn<'_>) {
        if self.since_ms != 0 {
            let own = json!({ "reason": self.reason, "disconnected_at": turn.now.unix_ms });
            self.tell_of_connection("disconnected", own, turn);
            self.since_ms = 0;
        }
    }

    pub(crate) fn subscribed(&self, filter: &[u8], grant: Grant, turn: &mut Turn<'_>) {
        let subopts = json!({
            "qos": grant.qos.as_u8(),
            "nl": u8::from(grant.no_local),
            "rap": u8::from(grant.retain_as_published),
        });
        let topic = String::from_utf8_lossy(filter);
        self.tell("subscribed", json!({ "topic": topic, "subopts": subopts }), turn);
    }

    pub(crate) fn unsubscribed(&self, filter: &[u8], turn: &mut Turn<'_>) {
        self.tell("unsubscribed", json!({ "topic": String::from_utf8_lossy(filter) }), turn);
    }

    fn tell_of_connection(&self, event: &'static str, mut own: Value, turn: &mut Turn<'_>) {
        let (name, level) = match self.version {
            Version::V31 => ("MQIsdp", 3),
            Version::V311 => ("MQTT", 4),
            Version::V5 => ("MQTT", 5),
        };
        own["ipaddress"] = self.remote.ip().to_canonical().to_string().into();
        own["sockport"] = self.port.into();
        own["proto_name"] = name.into();
        own["proto_ver"] = level.into();
        own["connected_at"] = self.since_ms.into();
        self.tell(event, own, turn);
    }

    /// Tells whoever subscribes to it. A client whose name is no level of a topic is not told of.
    fn tell(&self, event: &'static str, mut own: Value, turn: &mut Turn<'_>) {
        if !self.tells(event) {
            return;
        }
        let topic = format!("$SYS/brokers/{}/clients/{}/{event}", self.node, self.name);
        let Ok(to) = fields::address(&Bytes::from(topic)) else { return };
        own["clientid"] = self.name.as_str().into();
        own["username"] = self.user.as_deref().into();
        own["protocol"] = "mqtt".into();
        own["ts"] = turn.now.unix_ms.into();
        let record = Record { value: Some(Bytes::from(own.to_string())), ..Record::default() };
        turn.out.tell(Request::Announce(Publish::new(to, record)));
    }
}
