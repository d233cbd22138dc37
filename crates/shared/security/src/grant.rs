//! Grants: rules that allow or deny actions on the resources that match a pattern.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use thiserror::Error;

use crate::memory::heap_bytes;
use crate::pattern::Variables;
use crate::{IpNet, KeyCondition, NameRegex, Pattern, PatternError, TenantName};

/// Maximum length of the label of a grant in bytes.
const LABEL_BYTES_MAX: usize = 32;

/// The effect of a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Allows the actions.
    Allow,
    /// Denies the actions, overriding any allow grant.
    Deny,
}

/// An action on a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum Action {
    /// Publish messages to the resource.
    Publish,
    /// Receive messages from the resource, or join a group or session.
    Consume,
    /// Create the resource.
    Create,
    /// Delete the resource.
    Delete,
    /// Change the resource.
    Alter,
    /// Read the resource's settings and status.
    Describe,
    /// Remove the resource's messages.
    Purge,
}

impl Action {
    pub(crate) const ALL: [Self; 7] = [
        Self::Publish,
        Self::Consume,
        Self::Create,
        Self::Delete,
        Self::Alter,
        Self::Describe,
        Self::Purge,
    ];

    /// Returns the name used in grants.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl FromStr for Action {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let found = Self::ALL.into_iter().find(|action| action.as_str() == text);
        found.ok_or_else(|| GrantError::Action(text.to_owned()))
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, wire::Wire)]
pub struct Actions(u8);

impl Actions {
    /// Creates a set of the given actions.
    pub fn of(actions: impl IntoIterator<Item = Action>) -> Self {
        Self(actions.into_iter().fold(0, |set, action| set | 1 << action as u8))
    }

    /// Returns `true` if the set contains `action`.
    pub fn has(self, action: Action) -> bool {
        self.0 & (1 << action as u8) != 0
    }

    /// Returns the set with `actions` added.
    #[must_use]
    pub fn with(self, actions: impl IntoIterator<Item = Action>) -> Self {
        Self(self.0 | Self::of(actions).0)
    }

    /// Returns the set with `actions` removed.
    #[must_use]
    pub fn without(self, actions: impl IntoIterator<Item = Action>) -> Self {
        Self(self.0 & !Self::of(actions).0)
    }

    pub(crate) fn has_bit(self, bit: u32) -> bool {
        self.0 >> bit & 1 != 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Action> {
        Action::ALL.into_iter().filter(move |action| self.has(*action))
    }
}

/// The kind of resource that a grant applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum ResourceKind {
    /// A subject, written in MQTT syntax.
    Subject,
    /// A stream (a Kafka topic).
    Stream,
    /// A queue.
    Queue,
    /// A named exchange (an AMQP exchange other than `amq.topic`).
    Exchange,
    /// A consumer group, shared subscription or shared cursor.
    Group,
    /// A session (an MQTT client id). Sessions are allowed unless a grant denies them.
    Session,
    /// An area of the admin API.
    Admin,
    /// A mailbox of an agent.
    Mailbox,
    /// A registered agent, tool or workflow.
    Agent,
    /// A subject of the schema registry.
    Schema,
    /// The transactional id of a Kafka producer.
    TransactionalId,
}

impl ResourceKind {
    /// All kinds.
    pub const ALL: [Self; 11] = [
        Self::Subject,
        Self::Stream,
        Self::Queue,
        Self::Exchange,
        Self::Group,
        Self::Session,
        Self::Admin,
        Self::Mailbox,
        Self::Agent,
        Self::Schema,
        Self::TransactionalId,
    ];

    /// Returns the name used in grants.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the separator between the tokens of this kind's names.
    pub const fn separator(self) -> u8 {
        match self {
            Self::Subject | Self::Session => b'/',
            Self::Stream
            | Self::Queue
            | Self::Exchange
            | Self::Group
            | Self::Admin
            | Self::Mailbox
            | Self::Schema
            | Self::TransactionalId
            | Self::Agent => b'.',
        }
    }

    /// Returns the actions that apply to this kind.
    pub fn actions(self) -> Actions {
        use Action::{Alter, Consume, Create, Delete, Describe, Publish, Purge};
        match self {
            Self::Subject => Actions::of([Publish, Consume]),
            Self::Stream | Self::Queue => Actions::of(Action::ALL),
            Self::Mailbox => Actions::of([Publish, Consume, Create, Delete, Describe, Purge]),
            Self::Exchange | Self::Agent => {
                Actions::of([Publish, Consume, Create, Delete, Alter, Describe])
            }
            Self::Group => Actions::of([Consume, Delete, Describe]),
            Self::Session => Actions::of([Consume]),
            Self::TransactionalId => Actions::of([Publish, Describe]),
            Self::Admin => Actions::of([Describe, Alter]),
            Self::Schema => Actions::of([Delete, Alter, Describe]),
        }
    }
}

impl FromStr for ResourceKind {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let found = Self::ALL.into_iter().find(|kind| kind.as_str() == text);
        found.ok_or_else(|| GrantError::Kind(text.to_owned()))
    }
}

/// `allow|deny ACTIONS KIND PATTERN`, as in `allow publish,consume subject factory/${user}/**`.
/// `from NETWORK` can follow the effect, as in `allow from 10.0.0.0/8 consume stream orders`.
/// `in TENANT` and then `unless-key REGEX` can follow that. Both write a space as `%20` and a percent
/// sign as `%25` (ADR 82). The last optional clause is `as LABEL`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Grant {
    /// Allow or deny.
    pub effect: Effect,
    /// The actions.
    pub actions: Actions,
    /// The kind of resource.
    pub kind: ResourceKind,
    /// The pattern of resource names.
    pub pattern: Pattern,
    /// The addresses of the clients that the grant applies to, or `None` for all. A deny also
    /// applies to a client whose address is unknown.
    pub network: Option<IpNet>,
    /// The only tenant in which the grant applies. An allow grant for a tenant also lets a user of
    /// the default tenant select it.
    pub tenant: Option<String>,
    /// A regular expression for the routing keys and binding keys that a deny grant spares.
    pub unless_key: Option<KeyCondition>,
    /// The name under which a protocol has created and reports the grant. It has no effect.
    pub label: Option<String>,
}

/// The reason why the text of a grant is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GrantError {
    /// The text does not consist of an effect, actions, a kind and a pattern.
    #[error(
        "invalid grant: expected `allow|deny ACTIONS KIND PATTERN`, as in `allow publish \
         subject a/**`"
    )]
    Form,
    /// The action is unknown.
    #[error(
        "unknown action {0:?}; expected publish, consume, create, delete, alter, describe, \
             purge or all"
    )]
    Action(String),
    /// The resource kind is unknown.
    #[error(
        "unknown resource kind {0:?}; expected subject, stream, queue, exchange, group, \
         session, mailbox, schema, transactional_id, agent or admin"
    )]
    Kind(String),
    /// The action does not apply to the resource kind.
    #[error("resource kind {} does not support the action {}", .0.as_str(), .1.as_str())]
    UnsupportedAction(ResourceKind, Action),
    /// The text after `from` is not an address or a network.
    #[error("invalid network {0:?}; expected an address such as 10.1.2.3 or 10.1.0.0/16")]
    Network(String),
    /// A regular expression is used for a kind that does not support it.
    #[error("${{regex:...}} needs a queue, an exchange or an allowed stream; use * and ** instead")]
    RegexKind,
    /// `unless-key` is used in a grant that does not support it.
    #[error("unless-key needs a deny of publish or consume, for an exchange or for `subject **`")]
    KeyCondition,
    /// The pattern is invalid.
    #[error(transparent)]
    Pattern(#[from] PatternError),
}

impl FromStr for Grant {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let (effect, rest) = text.split_once(' ').ok_or(GrantError::Form)?;
        let (network, rest) = network_clause(rest)?;
        let (tenant, rest) = clause("in ", rest);
        let (unless_key, rest) = clause("unless-key ", rest);
        let (label, rest) = clause("as ", rest);
        if label.as_ref().is_some_and(|label| label.len() > LABEL_BYTES_MAX) {
            return Err(GrantError::Form);
        }

        // Trailing spaces belong to the pattern, because names can contain them.
        let mut words = rest.splitn(3, ' ');
        let (Some(actions), Some(kind), Some(pattern)) = (words.next(), words.next(), words.next())
        else {
            return Err(GrantError::Form);
        };

        let effect = match effect {
            "allow" => Effect::Allow,
            "deny" => Effect::Deny,
            _ => return Err(GrantError::Form),
        };
        let kind: ResourceKind = kind.parse()?;
        let actions = parse_actions(actions, kind)?;
        let pattern = pattern.parse()?;
        let unless_key = match unless_key {
            Some(regex) => Some(regex.parse::<KeyCondition>().map_err(PatternError::from)?),
            None => None,
        };

        let grant = Self { effect, actions, kind, pattern, network, tenant, unless_key, label };
        grant.check_expressions()?;
        Ok(grant)
    }
}

/// Parses `all`, or a comma-separated list of actions that apply to `kind`.
fn parse_actions(text: &str, kind: ResourceKind) -> Result<Actions, GrantError> {
    let supported = kind.actions();
    if text == "all" {
        return Ok(supported);
    }

    let named: Result<Vec<Action>, GrantError> = text.split(',').map(str::parse).collect();
    let actions = Actions::of(named?);
    if let Some(action) = actions.iter().find(|action| !supported.has(*action)) {
        return Err(GrantError::UnsupportedAction(kind, action));
    }
    Ok(actions)
}

impl Grant {
    /// Returns `true` if the grant applies in a tenant.
    pub(crate) fn applies_in(&self, tenant: &TenantName) -> bool {
        let Some(named) = &self.tenant else { return true };
        if !tenant.is_of_protocol() {
            return named == tenant.grant_name();
        }

        // A client in a protocol's tenant administers the whole server, which a grant for that
        // one tenant must not allow.
        let allows_administration =
            self.effect == Effect::Allow && self.kind == ResourceKind::Admin;
        named == crate::DEFAULT_TENANT || (named == tenant.grant_name() && !allows_administration)
    }

    /// Estimates the memory of the grant in bytes, including its compiled regular expression.
    pub fn memory(&self) -> usize {
        let text = self.pattern.text_len();
        size_of::<Self>()
            + heap_bytes(text)
            + heap_bytes(2 * text)
            + self.pattern.regex().map_or(0, NameRegex::memory)
            + self.unless_key.as_ref().map_or(0, KeyCondition::memory)
            + self.unshared_heap_bytes()
    }

    /// Estimates the heap memory that each clone has for itself, in bytes.
    pub(crate) fn unshared_heap_bytes(&self) -> usize {
        self.tenant.iter().chain(&self.label).map(|text| heap_bytes(text.len())).sum()
    }

    /// Returns how often the pattern and the condition on keys name the user and the client id.
    pub(crate) fn variables(&self) -> Variables {
        let own = self.pattern.variables();
        let of_keys = self.unless_key.as_ref().map(KeyCondition::variables).unwrap_or_default();
        Variables { users: own.users + of_keys.users, clients: own.clients + of_keys.clients }
    }

    /// Checks that `${regex:R}` and `unless-key` appear only in the grants that support them.
    fn check_expressions(&self) -> Result<(), GrantError> {
        let is_exchange = self.kind == ResourceKind::Exchange;
        // For streams, only an allow may have an expression. A deny must be converted to a deny for
        // the streams' subjects, which is impossible for an expression.
        let allows_stream = self.kind == ResourceKind::Stream && self.effect == Effect::Allow;
        let supports_regex = is_exchange || allows_stream || self.kind == ResourceKind::Queue;
        if self.pattern.regex().is_some() && !supports_regex {
            return Err(GrantError::RegexKind);
        }

        if self.unless_key.is_none() {
            return Ok(());
        }
        let is_all_subjects =
            self.kind == ResourceKind::Subject && self.pattern == Pattern::everything();
        let other_actions = self.actions.without([Action::Publish, Action::Consume]);
        let supports_key_condition = self.effect == Effect::Deny
            && other_actions == Actions::default()
            && (is_exchange || is_all_subjects);
        if !supports_key_condition {
            return Err(GrantError::KeyCondition);
        }
        Ok(())
    }
}

/// Takes an optional `from NETWORK` from the start of a text. Returns the network and the rest.
fn network_clause(text: &str) -> Result<(Option<IpNet>, &str), GrantError> {
    let Some((word, rest)) = text.strip_prefix("from ").and_then(|rest| rest.split_once(' '))
    else {
        return Ok((None, text));
    };
    let network = word.parse().map_err(|_| GrantError::Network(word.to_owned()))?;
    Ok((Some(network), rest))
}

/// Takes an optional keyword and its argument from the start of a text. Returns the unescaped
/// argument and the rest.
fn clause<'a>(keyword: &str, text: &'a str) -> (Option<String>, &'a str) {
    match text.strip_prefix(keyword).and_then(|rest| rest.split_once(' ')) {
        Some((word, rest)) => (Some(word.replace("%20", " ").replace("%25", "%")), rest),
        None => (None, text),
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.effect {
            Effect::Allow => "allow ",
            Effect::Deny => "deny ",
        })?;

        if let Some(network) = self.network {
            write!(f, "from {network} ")?;
        }
        let clauses = [
            ("in", self.tenant.as_deref()),
            ("unless-key", self.unless_key.as_ref().map(KeyCondition::as_str)),
            ("as", self.label.as_deref()),
        ];
        for (keyword, argument) in clauses {
            if let Some(text) = argument {
                write!(f, "{keyword} {} ", text.replace('%', "%25").replace(' ', "%20"))?;
            }
        }

        if self.actions == self.kind.actions() {
            f.write_str("all")?;
        } else {
            let words: Vec<&str> = self.actions.iter().map(Action::as_str).collect();
            f.write_str(&words.join(","))?;
        }
        write!(f, " {} {}", self.kind.as_str(), self.pattern)
    }
}

impl TryFrom<String> for Grant {
    type Error = GrantError;

    fn try_from(text: String) -> Result<Self, GrantError> {
        text.parse()
    }
}

impl wire::Wire for Grant {
    fn encode(&self, out: &mut wire::Encoder) {
        out.text(&self.to_string());
    }

    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        input.text()?.parse().map_err(|error| wire::DecodeError::invalid("grant", error))
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> Self {
        grant.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_and_key_conditions_round_trip() {
        let text =
            r"deny in my%20app%2520 unless-key ^a%20b\. as Write publish exchange ${regex:^x y}";
        let grant: Grant = text.parse().expect("a grant");
        assert_eq!(grant.tenant.as_deref(), Some("my app%20"));
        assert_eq!(grant.unless_key.as_ref().map(KeyCondition::as_str), Some(r"^a b\."));
        assert_eq!(grant.to_string(), text);
        for invalid in [
            "allow unless-key a publish exchange x",
            "deny unless-key a publish subject a/**",
            "deny unless-key ( publish exchange x",
            "deny consume stream ${regex:a}",
            "allow consume subject ${regex:a}",
        ] {
            assert!(invalid.parse::<Grant>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn grant_round_trips_through_text() {
        for text in [
            "allow publish,consume stream orders.**",
            "deny publish subject a b/c",
            "deny publish subject  a ",
            "allow all queue **",
            "allow publish exchange logs.*",
            "allow describe admin users",
        ] {
            let grant: Grant = text.parse().expect(text);
            assert_eq!(grant.to_string(), text);
        }
    }

    #[test]
    fn grant_errors_show_the_correct_syntax() {
        let error = |text: &str| text.parse::<Grant>().expect_err(text).to_string();
        assert!(error("allow publish subject").contains("allow|deny ACTIONS KIND PATTERN"));
        assert!(error("allow write subject a").contains("unknown action \"write\"; expected"));
        assert!(error("allow publish topic a").contains("unknown resource kind \"topic\""));
        assert_eq!(
            error("allow create subject a"),
            "resource kind subject does not support the action create"
        );
        assert!(error("allow publish subject a/#").contains("**"));
    }
}
