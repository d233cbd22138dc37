//! Per-client hooks: topic rewriting, and client events with the topics and fields that EMQX uses.
//!
//! ```text
//! $SYS/brokers/NODE/clients/CLIENT/{connected,disconnected,subscribed,unsubscribed}
//! ```
//!
//! If neither feature is configured, connections keep no state for them.

use std::net::SocketAddr;

use broker_api::{Close, Peer, Publish, WriteRequest};
use bytes::Bytes;
use model::record::Record;
use mqtt_codec::{Connect, MqttString, Packet, Version};
use serde_json::{Value, json};

use crate::context::Context;
use crate::fields;
use crate::rewrite::{ClientNames, RewriteError, RewriteRules, TopicAction};
use crate::subscriptions::GrantedOptions;

/// The names of the client events.
pub(crate) const EVENTS: [&str; 4] = ["connected", "disconnected", "subscribed", "unsubscribed"];

/// Replaces a topic that cannot be rewritten. It is valid neither as a topic name nor as a filter,
/// so the packet is rejected.
const INVALID_TOPIC: &str = "##";

/// Special topic prefixes that rewriting leaves unchanged, each with its number of levels.
const PREFIXES: [(TopicAction, &str, usize); 4] = [
    (TopicAction::Subscribe, "$share/", 2),
    (TopicAction::Subscribe, "$queue/", 1),
    (TopicAction::Subscribe, "$exclusive/", 1),
    (TopicAction::Publish, "$delayed/", 2),
];

/// The hook state of one client.
#[derive(Debug)]
pub(crate) struct ClientHooks {
    rules: RewriteRules,
    /// One bit for each of [`EVENTS`].
    events: u8,
    node: i32,
    remote: SocketAddr,
    port: u16,
    name: String,
    user: Option<String>,
    version: Version,
    /// The connect time, or 0 while the client is not connected.
    connected_at_ms: i64,
    reason: &'static str,
}

impl ClientHooks {
    /// Creates the hook state. Returns `None` if no rewrite rule or client event is configured.
    pub(crate) fn new(peer: &Peer, rules: RewriteRules) -> Option<Box<Self>> {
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
                connected_at_ms: 0,
                reason: "tcp_closed",
            })
        })
    }

    /// Records the client's identity and rewrites its will topic like that of a PUBLISH.
    pub(crate) fn on_connect(&mut self, connect: &mut Connect) {
        self.name = connect.client_id.to_string();
        self.user = connect.user_name.as_ref().map(MqttString::to_string);
        self.version = connect.version;
        if let Some(will) = &mut connect.will {
            self.rewrite(TopicAction::Publish, &mut will.topic);
        }
    }

    fn rewrite(&self, action: TopicAction, topic: &mut MqttString) {
        if self.rules.is_empty() || topic.is_empty() {
            return;
        }
        let text = topic.as_str();
        let head = PREFIXES
            .iter()
            .find(|(listed, prefix, _)| *listed == action && text.starts_with(prefix));
        let levels = text.split_inclusive('/').take(head.map_or(0, |(.., levels)| *levels));
        let (head, rest) = text.split_at(levels.map(str::len).sum());
        let names =
            ClientNames { client: &self.name, user: self.user.as_deref().unwrap_or_default() };
        let other = match self.rules.rewrite(action, rest, names) {
            Ok(None) => return,
            Ok(Some(other)) => MqttString::try_from(format!("{head}{other}").as_str()),
            Err(RewriteError) => Ok(MqttString::from_static(INVALID_TOPIC)),
        };
        *topic = other.unwrap_or_else(|_| MqttString::from_static(INVALID_TOPIC));
    }

    /// Applies the rewrite rules to the topics of a packet.
    pub(crate) fn rewrite_packet(&self, packet: &mut Packet) {
        if let Packet::Publish(publish) = packet {
            self.rewrite(TopicAction::Publish, &mut publish.topic);
        } else if let Packet::Subscribe(subscribe) = packet {
            let filters = subscribe.subscriptions.iter_mut().map(|one| &mut one.filter);
            filters.for_each(|filter| self.rewrite(TopicAction::Subscribe, filter));
        } else if let Packet::Unsubscribe(unsubscribe) = packet {
            let filters = unsubscribe.filters.iter_mut();
            filters.for_each(|filter| self.rewrite(TopicAction::Subscribe, filter));
        }
    }

    /// Returns `true` if this event is enabled.
    pub(crate) fn is_enabled(&self, event: &str) -> bool {
        EVENTS.iter().position(|name| *name == event).is_some_and(|at| self.events & 1 << at != 0)
    }

    /// Publishes the `connected` event. `name` is the final client identifier.
    pub(crate) fn connected(
        &mut self,
        name: &[u8],
        clean_start: bool,
        keep_alive_secs: u16,
        expiry_secs: u64,
        cx: &mut Context<'_>,
    ) {
        self.name = String::from_utf8_lossy(name).into_owned();
        self.connected_at_ms = cx.now.unix_ms;
        let body = json!({
            "clean_start": clean_start,
            "keepalive": keep_alive_secs,
            "expiry_interval": expiry_secs,
        });
        self.publish_connection_event("connected", body, cx);
    }

    /// Records the reason for the `disconnected` event.
    pub(crate) fn set_close_reason(&mut self, close: &Close) {
        self.reason = match close {
            Close::Done => "normal",
            Close::Violation(_) => "protocol_error",
            Close::Timeout => "keepalive_timeout",
            Close::SessionTakenOver => "takenover",
            Close::Rejected(_) => "kicked",
            Close::Draining => "server_shutdown",
        };
    }

    /// Publishes the `disconnected` event, at most once.
    pub(crate) fn disconnected(&mut self, cx: &mut Context<'_>) {
        if self.connected_at_ms != 0 {
            let body = json!({ "reason": self.reason, "disconnected_at": cx.now.unix_ms });
            self.publish_connection_event("disconnected", body, cx);
            self.connected_at_ms = 0;
        }
    }

    pub(crate) fn subscribed(&self, filter: &[u8], granted: GrantedOptions, cx: &mut Context<'_>) {
        let subopts = json!({
            "qos": granted.qos.as_u8(),
            "nl": u8::from(granted.no_local),
            "rap": u8::from(granted.retain_as_published),
        });
        let topic = String::from_utf8_lossy(filter);
        self.publish_event("subscribed", json!({ "topic": topic, "subopts": subopts }), cx);
    }

    pub(crate) fn unsubscribed(&self, filter: &[u8], cx: &mut Context<'_>) {
        self.publish_event("unsubscribed", json!({ "topic": String::from_utf8_lossy(filter) }), cx);
    }

    fn publish_connection_event(&self, event: &'static str, mut body: Value, cx: &mut Context<'_>) {
        let (name, level) = match self.version {
            Version::V31 => ("MQIsdp", 3),
            Version::V311 => ("MQTT", 4),
            Version::V5 => ("MQTT", 5),
        };
        body["ipaddress"] = self.remote.ip().to_canonical().to_string().into();
        body["sockport"] = self.port.into();
        body["proto_name"] = name.into();
        body["proto_ver"] = level.into();
        body["connected_at"] = self.connected_at_ms.into();
        self.publish_event(event, body, cx);
    }

    /// Publishes an event if it is enabled. Does nothing if the client identifier makes the topic
    /// invalid.
    fn publish_event(&self, event: &'static str, mut body: Value, cx: &mut Context<'_>) {
        if !self.is_enabled(event) {
            return;
        }
        let topic = format!("$SYS/brokers/{}/clients/{}/{event}", self.node, self.name);
        let Ok(to) = fields::address(&Bytes::from(topic)) else { return };
        body["clientid"] = self.name.as_str().into();
        body["username"] = self.user.as_deref().into();
        body["protocol"] = "mqtt".into();
        body["ts"] = cx.now.unix_ms.into();
        let record = Record { value: Some(Bytes::from(body.to_string())), ..Record::default() };
        cx.out.send_oneway(WriteRequest::PublishSystem(Publish::new(to, record)));
    }
}
