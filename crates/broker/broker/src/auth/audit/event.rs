//! An audit event, with its stored and its published form.
//!
//! ```text
//! key = [number: u64 BE]
//! row = [event]
//! ```

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use catalog::row;
use security::{Identity, TenantName};
use storage::Op;

use crate::context::tables::table;

/// Maximum length of a client id in bytes.
const CLIENT_BYTES_MAX: usize = 128;
/// Maximum length of the action of a denial in bytes. Every client can cause one.
const DENIAL_BYTES_MAX: usize = 256;
/// Maximum length of another action, and of its details, in bytes.
const TEXT_BYTES_MAX: usize = 2048;

/// The kind of an audit event. Each has its own limits, and its own partition of the audit stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum AuditKind {
    /// An administrative change.
    #[default]
    Change,
    /// A read of messages through the admin API.
    Read,
    /// A successful login.
    Login,
    /// A denied request or a failed login.
    Denial,
}

impl AuditKind {
    pub(crate) const ALL: [Self; 4] = [Self::Change, Self::Read, Self::Login, Self::Denial];

    /// Returns the name in the admin API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Read => "read",
            Self::Login => "login",
            Self::Denial => "denial",
        }
    }

    /// Returns `done` or `denied`.
    pub fn result(self) -> &'static str {
        if self == Self::Denial { "denied" } else { "done" }
    }
}

/// An entry of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct AuditEvent {
    /// The sequence number, which only increases.
    pub number: u64,
    /// The time of the first occurrence, in Unix milliseconds.
    pub unix_ms: i64,
    /// The time of the last occurrence, in Unix milliseconds.
    pub until_ms: i64,
    /// The number of occurrences.
    pub count: u64,
    /// The kind.
    pub kind: AuditKind,
    /// The tenant. An event of the server as a whole belongs to the default tenant.
    pub tenant: TenantName,
    /// The id that tells the tenant from others that have had its name. The audit log sets it.
    pub tenant_id: u32,
    /// The user name, or empty for an anonymous client.
    pub user: String,
    /// The client id.
    pub client: String,
    /// The client's address, if known.
    pub address: Option<IpAddr>,
    /// The action that was performed or attempted, such as `publish subject a/b`.
    pub action: String,
    /// The changed values, without secrets.
    pub details: String,
}

impl AuditEvent {
    /// Creates the event of one occurrence.
    pub fn new(kind: AuditKind, actor: &Actor, unix_ms: i64, action: String) -> Self {
        let user = actor.identity.user.to_string();
        let address = actor.address;
        Self { user, address, ..Self::anonymous(kind, unix_ms, action) }
    }

    pub(crate) fn anonymous(kind: AuditKind, unix_ms: i64, action: String) -> Self {
        Self { unix_ms, until_ms: unix_ms, count: 1, kind, action, ..Self::default() }
    }

    /// Creates the event of an administrative change.
    pub fn done(actor: &Actor, unix_ms: i64, action: String) -> Self {
        Self::new(AuditKind::Change, actor, unix_ms, action)
    }

    /// Shortens the texts that a client has chosen.
    pub(super) fn truncate(&mut self) {
        let max = if self.kind == AuditKind::Denial { DENIAL_BYTES_MAX } else { TEXT_BYTES_MAX };
        truncate(&mut self.client, CLIENT_BYTES_MAX);
        truncate(&mut self.action, max);
        truncate(&mut self.details, max);
    }

    /// Returns `true` if both events come from the same client. Anonymous clients are compared by
    /// address only, because they can choose a new client id for every connection.
    pub(super) fn has_same_source(&self, other: &Self) -> bool {
        (self.address, &self.user, &self.tenant) == (other.address, &other.user, &other.tenant)
            && self.tenant_id == other.tenant_id
            && (self.user.is_empty() || self.client == other.client)
    }

    /// Estimates the memory of the event, or of its row, in bytes.
    pub(super) fn memory(&self) -> usize {
        let texts = [self.tenant.api_name(), &self.user, &self.client, &self.action, &self.details];
        size_of::<Self>() + texts.iter().map(|text| text.len()).sum::<usize>()
    }

    pub(crate) fn row(&self) -> Op {
        Op::Put { table: table::AUDIT, key: event_key(self.number), value: row::encode(self) }
    }

    pub(super) fn read(key: &[u8], value: Bytes) -> Option<Self> {
        let number = u64::from_be_bytes(key.try_into().ok()?);
        Some(Self { number, ..row::decode(value).ok()? })
    }

    /// Returns the payload of the published event, which has the same fields as in the admin API.
    pub(crate) fn to_json(&self) -> Bytes {
        let json = serde_json::json!({
            "number": self.number,
            "time_ms": self.unix_ms,
            "until_ms": self.until_ms,
            "count": self.count,
            "kind": self.kind.as_str(),
            "tenant": self.tenant,
            "user": self.user,
            "client": self.client,
            "address": self.address,
            "action": self.action,
            "details": self.details,
            "result": self.kind.result(),
        });
        json.to_string().into()
    }

    /// Writes the event to the server's log.
    pub(super) fn log(&self) {
        let tenant = self.tenant.grant_name();
        let [user, client, details] = [&self.user, &self.client, &self.details]
            .map(|text| Some(text.as_str()).filter(|text| !text.is_empty()));
        let address = self.address.map(tracing::field::display);
        let action = &self.action;
        let result = self.kind.result();
        let count = (self.count > 1).then_some(self.count);
        tracing::info!(target: "audit", tenant, user, client, address, action, details, result, count);
    }
}

/// The user who performs an administrative action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actor {
    /// The authenticated identity.
    pub identity: Arc<Identity>,
    /// The client's address, if known.
    pub address: Option<IpAddr>,
}

impl From<&str> for Actor {
    /// Creates an actor for a built-in user.
    fn from(user: &str) -> Self {
        Self { identity: Arc::new(Identity::builtin(user)), address: None }
    }
}

fn truncate(text: &mut String, bytes_max: usize) {
    const MARK: &str = "...";
    if text.len() > bytes_max {
        *text = [&text[..text.floor_char_boundary(bytes_max - MARK.len())], MARK].concat();
    }
}

pub(super) fn event_key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
