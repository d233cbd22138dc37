//! The names with which a log line identifies a client.
//!
//! Every line about a client is written with [`log_client!`](crate::log_client), so all have the
//! same fields. The names are recorded at the handshake, and only read when a line is written.

use std::fmt;
use std::sync::Arc;

use security::TenantName;

/// The length in bytes at which a name is cut.
const NAME_BYTES_MAX: usize = 256;
const SEPARATOR: char = '\0';

/// The client id, the user and the tenant of a connection, as far as they are known.
///
/// Every connection has a label, so its names are one allocation that all holders share.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ClientLabel {
    names: Option<Arc<str>>,
}

impl ClientLabel {
    /// Describes a client in a tenant. An anonymous user has an empty name.
    pub fn new(client: &[u8], user: &[u8], tenant: &TenantName) -> Self {
        Self::default().updated(client, user, tenant)
    }

    /// Like [`Self::new`], but shares the allocation of this label if no name changes.
    pub fn updated(&self, client: &[u8], user: &[u8], tenant: &TenantName) -> Self {
        self.with_names([client, user, tenant.grant_name().as_bytes()])
    }

    /// Returns this label with another client id.
    pub fn with_client(&self, client: &[u8]) -> Self {
        let user = self.user().unwrap_or_default();
        let tenant = self.tenant().unwrap_or_default();
        self.with_names([client, user.as_bytes(), tenant.as_bytes()])
    }

    /// Returns this label with the client id of `other`, if that has one.
    pub fn with_client_of(self, other: &Self) -> Self {
        match other.client() {
            Some(client) if self.client() != Some(client) => self.with_client(client.as_bytes()),
            Some(_) | None => self,
        }
    }

    fn with_names(&self, names: [&[u8]; 3]) -> Self {
        if let Some(current) = &self.names
            && current.split(SEPARATOR).map(str::as_bytes).eq(names)
        {
            return self.clone();
        }

        let mut joined = String::with_capacity(64);
        for name in names {
            let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
            // With a separator in its id, a client could choose the user of its lines.
            joined.extend(name.split(SEPARATOR));
            joined.push(SEPARATOR);
        }
        joined.pop();
        Self { names: Some(joined.into()) }
    }

    /// Returns the client id, or the name that the client has given its connection.
    pub fn client(&self) -> Option<&str> {
        self.name(0)
    }

    /// Returns the user, or `None` for an anonymous client.
    pub fn user(&self) -> Option<&str> {
        self.name(1)
    }

    /// Returns the tenant, which is `/` for the default tenant.
    pub fn tenant(&self) -> Option<&str> {
        self.name(2)
    }

    fn name(&self, index: usize) -> Option<&str> {
        self.names.as_ref()?.split(SEPARATOR).nth(index).filter(|name| !name.is_empty())
    }

    /// Returns the size of the names in bytes.
    #[inline]
    pub fn memory(&self) -> usize {
        self.names.as_ref().map_or(0, |names| names.len())
    }

    /// Adds the address of the client, for a log line.
    pub fn at(&self, peer: Option<impl fmt::Display>) -> LoggedClient {
        LoggedClient { label: self.clone(), peer: peer.map(|peer| peer.to_string()) }
    }
}

/// The client that a log line is about.
#[derive(Clone, Debug, Default)]
pub struct LoggedClient {
    /// Its names.
    pub label: ClientLabel,
    /// Its address, if it is connected.
    pub peer: Option<String>,
}

impl From<ClientLabel> for LoggedClient {
    fn from(label: ClientLabel) -> Self {
        Self { label, peer: None }
    }
}

/// Writes a log line with the fields `client`, `user`, `tenant` and `peer`, unless they are unknown.
///
/// The arguments are the name of a `tracing::Level`, a [`LoggedClient`], and then those of
/// `tracing::event!`. The client is looked up only if the level is enabled.
#[macro_export]
macro_rules! log_client {
    ($level:ident, $client:expr, $($line:tt)+) => {
        if tracing::enabled!(tracing::Level::$level) {
            let logged: $crate::LoggedClient = $client;
            tracing::event!(
                tracing::Level::$level,
                client = logged.label.client(),
                user = logged.label.user(),
                tenant = logged.label.tenant(),
                peer = logged.peer.as_deref().map(tracing::field::display),
                $($line)+
            );
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(label: &ClientLabel) -> [Option<&str>; 3] {
        [label.client(), label.user(), label.tenant()]
    }

    #[test]
    fn label_has_only_the_known_names() {
        let before_login = ClientLabel::default().with_client(b"pump");
        assert_eq!(names(&before_login), [Some("pump"), None, None]);

        let after_login =
            ClientLabel::new(b"", b"ada", &TenantName::DEFAULT).with_client_of(&before_login);
        assert_eq!(names(&after_login), [Some("pump"), Some("ada"), Some("/")]);
    }

    #[test]
    fn client_id_cannot_forge_the_user() {
        let label = ClientLabel::new(b"a\0admin\0b", b"", &"acme".into());
        assert_eq!(names(&label), [Some("aadminb"), None, Some("acme")]);
    }

    #[test]
    fn long_client_id_is_cut() {
        let label = ClientLabel::new(&[b'x'; 4096], b"ada", &"acme".into());
        assert_eq!(label.client().map(str::len), Some(NAME_BYTES_MAX));
        assert_eq!(label.user(), Some("ada"));
    }
}
