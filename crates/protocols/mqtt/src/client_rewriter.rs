//! Applies the topic rewrite rules to the packets of one client. Without rules, a connection keeps no
//! state for them.

use mqtt_codec::{Connect, MqttString, Packet};

use crate::rewrite::{ClientNames, RewriteError, RewriteRules, TopicAction};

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

/// The rules, and the names of the client that they can refer to.
#[derive(Debug)]
pub(crate) struct ClientRewriter {
    rules: RewriteRules,
    name: String,
    user: Option<String>,
}

impl ClientRewriter {
    /// Returns `None` if there are no rules.
    pub(crate) fn new(rules: RewriteRules) -> Option<Box<Self>> {
        (!rules.is_empty()).then(|| Box::new(Self { rules, name: String::new(), user: None }))
    }

    /// Records the client's identity and rewrites its will topic like that of a PUBLISH.
    pub(crate) fn on_connect(&mut self, connect: &mut Connect) {
        self.name = connect.client_id.to_string();
        self.user = connect.user_name.as_ref().map(MqttString::to_string);
        if let Some(will) = &mut connect.will {
            self.rewrite(TopicAction::Publish, &mut will.topic);
        }
    }

    /// Records the final client identifier, which the server can have assigned.
    pub(crate) fn set_name(&mut self, name: &[u8]) {
        self.name = String::from_utf8_lossy(name).into_owned();
    }

    /// Rewrites a topic or a filter in place. If a rule fails, the result is `INVALID_TOPIC`.
    fn rewrite(&self, action: TopicAction, topic: &mut MqttString) {
        // An empty topic, as in a PUBLISH that uses a topic alias, has nothing to rewrite.
        if topic.is_empty() {
            return;
        }

        // Split off a prefix such as `$share/GROUP/`, because the rules apply only to the rest.
        let text = topic.as_str();
        let prefix_levels = PREFIXES
            .iter()
            .find(|(listed, prefix, _)| *listed == action && text.starts_with(prefix))
            .map_or(0, |(.., levels)| *levels);
        let prefix_bytes = text.split_inclusive('/').take(prefix_levels).map(str::len).sum();
        let (prefix, rest) = text.split_at(prefix_bytes);

        let names =
            ClientNames { client: &self.name, user: self.user.as_deref().unwrap_or_default() };
        let rewritten = match self.rules.rewrite(action, rest, names) {
            Ok(None) => return,
            Ok(Some(new_rest)) => MqttString::try_from(format!("{prefix}{new_rest}").as_str()).ok(),
            Err(RewriteError) => None,
        };
        *topic = rewritten.unwrap_or_else(|| MqttString::from_static(INVALID_TOPIC));
    }

    /// Rewrites the topic name of a PUBLISH.
    pub(crate) fn rewrite_topic(&self, topic: &mut MqttString) {
        self.rewrite(TopicAction::Publish, topic);
    }

    /// Applies the rewrite rules to the topics of a packet.
    pub(crate) fn rewrite_packet(&self, packet: &mut Packet) {
        if let Packet::Publish(publish) = packet {
            self.rewrite_topic(&mut publish.topic);
        } else if let Packet::Subscribe(subscribe) = packet {
            for subscription in &mut subscribe.subscriptions {
                self.rewrite(TopicAction::Subscribe, &mut subscription.filter);
            }
        } else if let Packet::Unsubscribe(unsubscribe) = packet {
            for filter in &mut unsubscribe.filters {
                self.rewrite(TopicAction::Subscribe, filter);
            }
        }
    }
}
