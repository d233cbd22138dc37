//! MQTT 3.1, 3.1.1 and 5.0 as a pure state machine on the session contract.
//!
//! ```text
//! session        the life of a connection: CONNECT, claim, open, end
//! open           a connection that stands: which packet goes where
//!   keep_alive   when a client that is silent, or too slow, counts as gone
//!   inbound      PUBLISH from the client: PUBACK and PUBREC in order, topic aliases
//!     qos2       the receiver's half of QoS 2
//!   outbound     PUBLISH to the client: window, packet identifiers, the sender's half of QoS 1 and 2
//!     aliases    topic aliases towards the client
//!   subscribing  SUBSCRIBE and UNSUBSCRIBE: requests out, one answer back
//!     subscriptions  the table of them
//!     replay       streams that are followed from a place on
//! client         what is done for a client unasked: topics written anew (rewrite), others told of it
//! joined         a further stream of a client over QUIC
//! proving        enhanced authentication: AUTH, before a connection stands and after
//! resume         what outlives a connection: rows of memory, and what is handed over
//! will           the message that a client leaves behind
//! refusal        why the broker said no
//! fields         the field map: packets to records and back
//! ```
//!
//! Absent: sockets, clocks, storage, routing. Who matches a topic, what is kept for whom and when a
//! session expires is the broker's to know; this crate says it in MQTT.

mod aliases;
mod client_events;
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
mod stream_subscription;
mod subscribe;
mod subscriptions;
mod will;

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use protocol::{ClientRules, DeliveryTag, Node, Now, Peer, Protocol};

use resume::StateRow;
use rewrite::RewriteRules;
pub use session::Session;

/// MQTT as the server's registry knows it.
#[derive(Debug, Default)]
pub struct Mqtt {
    /// As the last connection found them, and what they were read from: that may change.
    rules: ArcSwap<(Vec<String>, RewriteRules)>,
}

impl Mqtt {
    fn rules(&self, node: &Node) -> RewriteRules {
        let texts = &node.clients.rewrites;
        let known = self.rules.load();
        if known.0 == *texts {
            return known.1.clone();
        }
        let rules = RewriteRules::of(node);
        self.rules.store(Arc::new((texts.clone(), rules.clone())));
        rules
    }
}

/// Whether what is to be done for clients can be done.
///
/// # Errors
///
/// Which of the two lists cannot be used, and why, as one sentence.
pub fn check(rules: &ClientRules) -> Result<(), (RulesError, String)> {
    let unknown =
        rules.events.iter().find(|event| !client_events::EVENTS.contains(&event.as_str()));
    if let Some(event) = unknown {
        let message =
            format!("expected some of {}, found {event:?}", client_events::EVENTS.join(", "));
        return Err((RulesError::Events, message));
    }
    RewriteRules::read(&rules.rewrites)
        .map(|_| ())
        .map_err(|message| (RulesError::Rewrites, message))
}

/// What [`check`] found fault with.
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

    fn subprotocols(&self) -> Option<&'static [&'static str]> {
        Some(&["mqtt", "mqttv3.1"])
    }

    fn alpn(&self) -> Option<&'static str> {
        Some("mqtt")
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn protocol::Session> {
        Box::new(Session::with_rules(self.rules(&peer.node), now, &peer))
    }

    fn open_stream(&self, now: Now, peer: Peer, first: Bytes) -> Box<dyn protocol::Session> {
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
    fn rules_change_with_the_configuration() {
        let mqtt = Mqtt::default();
        let rewrites = vec!["all a ^a$ b".to_owned()];
        let node =
            Node { clients: ClientRules { rewrites, ..Default::default() }, ..Node::default() };
        assert!(mqtt.rules(&Node::default()).is_empty());
        assert!(!mqtt.rules(&node).is_empty());
        assert!(mqtt.rules(&Node::default()).is_empty());
    }

    #[test]
    fn the_row_of_a_message_that_was_sent_tells_its_delivery() {
        let (id, tag) = (PacketId::new(7).unwrap(), DeliveryTag { source: 1, offset: 2 });
        let (key, value) = resume::outbound_row(id, Some(tag), false);
        assert_eq!(Mqtt::default().inflight_delivery(&key, &value.unwrap()), Some(tag));
        let (key, value) = resume::inbound_row(id, 0);
        assert_eq!(Mqtt::default().inflight_delivery(&key, &value), None);
    }
}
