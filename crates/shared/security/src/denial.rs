//! The reason why a request is denied.
//!
//! A denial stays a value from its check to the client history. Only logs, the audit log, errors and
//! the admin API show its text.

use derive_more::Display;
use wire::Wire;

use crate::{Action, ResourceKind};

/// An operation that a client is not allowed to do. Its text can follow the word "cannot".
///
/// The client history stores this type, so the names of its variants and fields are part of the stored
/// format.
#[derive(Clone, Debug, Display, PartialEq, Eq, Wire)]
pub enum Denial {
    /// The client lacks a permission. The text has the syntax of grants.
    #[display("{} {} {name}", action.as_str(), kind.as_str())]
    Lacks {
        /// The denied action.
        action: Action,
        /// The kind of the resource.
        kind: ResourceKind,
        /// The name under which grants know the resource.
        name: String,
    },
    /// A grant denies a routing key or a binding key of an exchange.
    #[display("{} exchange {exchange} with the key {key}", action.as_str())]
    ExchangeKey {
        /// The denied action.
        action: Action,
        /// The name of the exchange.
        exchange: String,
        /// The key.
        key: String,
    },
    /// The client can read the input of a rule neither through its stream nor through its subjects.
    #[display("{of_stream}, or consume subject {filter}")]
    RuleInput {
        /// The denial for the stream.
        of_stream: Box<Self>,
        /// The filter of the input.
        filter: String,
    },
    /// The session of this name belongs to another user.
    #[display(
        "consume session {name}{}; robust-ctl session delete {id} ends it",
        creator.as_ref().map(|creator| format!(" of user {creator}")).unwrap_or_default()
    )]
    ForeignSession {
        /// The name of the session.
        name: String,
        /// The user that has created it.
        creator: Option<String>,
        /// The id of the session.
        id: u64,
    },
    /// This filter names an inbox of another user.
    #[display("consume subject {_0}, an inbox of another user")]
    ForeignInbox(String),
    /// This filter would route inboxes to a queue, which other users could consume.
    #[display("route the inboxes {_0} to a queue")]
    InboxRoute(String),
    /// This filter names administrative events, which no group and no named tenant can receive.
    #[display("consume subject {_0} in a group or a tenant")]
    AdminSubjects(String),
    /// This stream has administrative events, whose permission a copy would bypass.
    #[display("copy stream {_0}")]
    AdminStreamCopy(String),
    /// The client reads the published alarms, which can name an object that one of its denies hides.
    #[display("read the published alarms, because they can name objects that a deny hides")]
    HiddenAlarms,
    /// A consumer would deliver to this internal subject.
    #[display("deliver to the internal subject {_0}")]
    InternalDelivery(String),
    /// The check would have to follow more than this number of bindings.
    #[display("consume exchange: more than {_0} bound exchanges to check")]
    TooManyBindings(usize),
    /// The client calls a service before its login.
    #[display("call a service without a login")]
    ServiceWithoutLogin,
    /// The client opens a leaf link before its login.
    #[display("open a leaf link without a login")]
    LeafLinkWithoutLogin,
    /// A renewed login belongs to another user or tenant than the connection.
    #[display("renew the login as {user} of tenant {tenant}")]
    LoginRenewal {
        /// The user of the new login.
        user: String,
        /// Its tenant, as grants name it.
        tenant: String,
    },
    /// A client of a named tenant administers the users of the server.
    #[display("administer the users of the server")]
    ServerUsers,
    /// A client that is confined to a tenant selects another one.
    #[display("use another tenant")]
    OtherTenant,
    /// The client has no grant in the tenant of this name.
    #[display("use tenant {_0}")]
    Tenant(String),
    /// A service or the admin API refuses this operation by a rule of its own, which no grant changes.
    #[display("{_0}")]
    Operation(String),
}

impl Denial {
    /// Creates the denial of a permission. Bytes of the name that are not UTF-8 are replaced.
    #[cold]
    pub fn lacks(action: Action, kind: ResourceKind, name: impl AsRef<[u8]>) -> Self {
        Self::Lacks { action, kind, name: String::from_utf8_lossy(name.as_ref()).into_owned() }
    }

    /// Returns a copy in which each text has at most `bytes_max` bytes.
    #[must_use]
    pub fn shortened(&self, bytes_max: usize) -> Self {
        let short = |text: &String| text[..text.floor_char_boundary(bytes_max)].to_owned();
        match self {
            Self::Lacks { action, kind, name } => {
                Self::Lacks { action: *action, kind: *kind, name: short(name) }
            }
            Self::ExchangeKey { action, exchange, key } => {
                Self::ExchangeKey { action: *action, exchange: short(exchange), key: short(key) }
            }
            Self::RuleInput { of_stream, filter } => Self::RuleInput {
                of_stream: of_stream.shortened(bytes_max).into(),
                filter: short(filter),
            },
            Self::ForeignSession { name, creator, id } => Self::ForeignSession {
                name: short(name),
                creator: creator.as_ref().map(short),
                id: *id,
            },
            Self::LoginRenewal { user, tenant } => {
                Self::LoginRenewal { user: short(user), tenant: short(tenant) }
            }

            Self::ForeignInbox(filter) => Self::ForeignInbox(short(filter)),
            Self::InboxRoute(filter) => Self::InboxRoute(short(filter)),
            Self::AdminSubjects(filter) => Self::AdminSubjects(short(filter)),
            Self::AdminStreamCopy(stream) => Self::AdminStreamCopy(short(stream)),
            Self::InternalDelivery(subject) => Self::InternalDelivery(short(subject)),
            Self::Tenant(name) => Self::Tenant(short(name)),
            Self::Operation(operation) => Self::Operation(short(operation)),

            Self::TooManyBindings(_)
            | Self::HiddenAlarms
            | Self::ServiceWithoutLogin
            | Self::LeafLinkWithoutLogin
            | Self::ServerUsers
            | Self::OtherTenant => self.clone(),
        }
    }

    /// Estimates the memory in bytes.
    pub fn memory(&self) -> usize {
        let owned_bytes = match self {
            Self::ExchangeKey { exchange: first, key: second, .. }
            | Self::LoginRenewal { user: first, tenant: second } => first.len() + second.len(),
            Self::RuleInput { of_stream, filter } => of_stream.memory() + filter.len(),
            Self::ForeignSession { name, creator, .. } => {
                name.len() + creator.as_ref().map_or(0, String::len)
            }
            Self::Lacks { name: text, .. }
            | Self::ForeignInbox(text)
            | Self::InboxRoute(text)
            | Self::AdminSubjects(text)
            | Self::AdminStreamCopy(text)
            | Self::InternalDelivery(text)
            | Self::Tenant(text)
            | Self::Operation(text) => text.len(),
            Self::TooManyBindings(_)
            | Self::HiddenAlarms
            | Self::ServiceWithoutLogin
            | Self::LeafLinkWithoutLogin
            | Self::ServerUsers
            | Self::OtherTenant => 0,
        };
        size_of::<Self>() + owned_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule_input(stream: &str, filter: &str) -> Denial {
        let of_stream = Denial::lacks(Action::Consume, ResourceKind::Stream, stream).into();
        Denial::RuleInput { of_stream, filter: filter.to_owned() }
    }

    #[test]
    fn shortened_denial_limits_each_name_at_a_character_boundary() {
        let short = rule_input("orders", "größe/#").shortened(3);
        assert_eq!(short.to_string(), "consume stream ord, or consume subject gr");
    }

    #[test]
    fn denial_is_equal_after_its_encoding() {
        let denial = rule_input("orders", "orders/#");
        assert_eq!(wire::decode::<Denial>(&wire::encode(&denial)).expect("valid"), denial);
    }
}
