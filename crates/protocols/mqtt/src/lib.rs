//! MQTT 3.1, 3.1.1 and 5.0 sessions, as state machines without I/O.
//!
//! ```text
//! session                 connection lifecycle: CONNECT, authentication, attach, close
//! connected               packet dispatch after CONNACK
//!   keep_alive            keep-alive timeout
//!   inbound               PUBLISH from the client: ordered PUBACK and PUBREC, topic aliases
//!     qos2                receiver side of QoS 2
//!   outbound              PUBLISH to the client: window, packet identifiers, sender side of QoS
//!     aliases             outbound topic aliases
//!   subscribe             SUBSCRIBE and UNSUBSCRIBE
//!     subscriptions       the subscription table
//!     stream_subscription `$stream/` subscriptions
//! client_rewriter         topic rewriting
//!   rewrite               its rules
//! client_events           the messages of `$SYS` client events
//! sparkplug               birth certificates
//! quic_stream             additional streams of a QUIC connection
//! enhanced_auth           AUTH packets
//! resume                  session state that outlives a connection
//! will                    will messages
//! context                 per-input context and packet writer
//! error                   broker errors to reason codes
//! fields                  packets to records and back
//! ```
//!
//! The broker does the routing, storage and session expiry. This crate only translates between MQTT
//! and the broker API.

mod aliases;
mod client_events;
mod client_rewriter;
mod connected;
mod context;
mod enhanced_auth;
mod error;
mod fields;
mod inbound;
mod keep_alive;
mod outbound;
mod qos2;
mod quic_stream;
mod resume;
mod rewrite;
mod session;
mod sparkplug;
mod stream_subscription;
mod subscribe;
mod subscriptions;
mod will;

use std::sync::Arc;

use arc_swap::ArcSwap;
use broker_api::{
    ClientEvent, ClientEventKind, ClientRules, DeliveryTag, Message, Node, Now, Peer, Protocol,
    Publish,
};
use bytes::Bytes;

use resume::StateRow;
use rewrite::RewriteRules;
pub use session::Session;

/// The MQTT entry of the server's protocol registry.
#[derive(Debug, Default)]
pub struct Mqtt {
    /// The compiled rewrite rules, cached with their source text, which a reload can change.
    rules: ArcSwap<(Vec<String>, RewriteRules)>,
}

impl Mqtt {
    fn rules(&self, node: &Node) -> RewriteRules {
        let texts = &node.clients.rewrites;
        let cache = self.rules.load();
        let (cached_texts, cached_rules) = &**cache;
        if cached_texts == texts {
            return cached_rules.clone();
        }

        let rules = RewriteRules::of(node);
        self.rules.store(Arc::new((texts.clone(), rules.clone())));
        rules
    }
}

/// Validates the topic rewrite rules and client events of the configuration.
///
/// # Errors
///
/// Returns the invalid setting and a one-sentence description of the error.
pub fn check(rules: &ClientRules) -> Result<(), (RulesError, String)> {
    let names = ClientEventKind::ALL.map(ClientEventKind::name);
    if let Some(event) = rules.events.iter().find(|event| !names.contains(&event.as_str())) {
        let message = format!("expected any of {}, found {event:?}", names.join(", "));
        return Err((RulesError::Events, message));
    }
    RewriteRules::read(&rules.rewrites)
        .map(|_| ())
        .map_err(|message| (RulesError::Rewrites, message))
}

/// The setting that [`check`] found invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RulesError {
    /// [`ClientRules::rewrites`].
    Rewrites,
    /// [`ClientRules::events`].
    Events,
}

impl Protocol for Mqtt {
    fn name(&self) -> &'static str {
        "mqtt"
    }

    fn port(&self) -> u16 {
        1883
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn client_event(&self, event: &ClientEvent) -> Option<Publish> {
        client_events::message(event)
    }

    fn birth_certificate(&self, birth: &Message) -> Option<Publish> {
        sparkplug::certificate(birth)
    }

    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        Some(&["mqtt", "mqttv3.1"])
    }

    fn alpn(&self) -> Option<&'static str> {
        Some("mqtt")
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn broker_api::Session> {
        Box::new(Session::with_rules(self.rules(&peer.node), now, &peer))
    }

    fn open_stream(&self, now: Now, peer: Peer, first: Bytes) -> Box<dyn broker_api::Session> {
        Box::new(quic_stream::DataStreamSession::new(self.rules(&peer.node), now, peer, first))
    }

    fn inflight_delivery(&self, key: &[u8], value: &[u8]) -> Option<DeliveryTag> {
        let StateRow::Outbound { tag, .. } = StateRow::read(key, value)? else { return None };
        tag
    }
}

#[cfg(test)]
mod tests {
    use mqtt_codec::PacketId;

    use super::*;

    #[test]
    fn rewrite_rules_follow_configuration_changes() {
        let mqtt = Mqtt::default();
        let rewrites = vec!["all a ^a$ b".to_owned()];
        let node =
            Node { clients: ClientRules { rewrites, ..Default::default() }, ..Node::default() };
        assert!(mqtt.rules(&Node::default()).is_empty());
        assert!(!mqtt.rules(&node).is_empty());
        assert!(mqtt.rules(&Node::default()).is_empty());
    }

    #[test]
    fn outbound_row_yields_its_delivery_tag() {
        let id = PacketId::new(7).unwrap();
        let tag = DeliveryTag { source: 1, offset: 2 };
        let (key, value) = resume::outbound_row(id, Some(tag), false);
        assert_eq!(Mqtt::default().inflight_delivery(&key, &value.unwrap()), Some(tag));
        let (key, value) = resume::inbound_row(id, 0);
        assert_eq!(Mqtt::default().inflight_delivery(&key, &value), None);
    }
}
