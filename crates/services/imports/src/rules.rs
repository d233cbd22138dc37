//! The declarations of exports and imports. Subjects have their NATS spelling, and the empty name is
//! the default tenant.

use std::time::Duration;

use security::TenantName;

/// The time for which a request waits for its next response, as in nats-server.
const RESPONSE_THRESHOLD: Duration = Duration::from_secs(120);

/// The name of the default account in nats-server.
const DEFAULT_ACCOUNT: &str = "$G";

/// The direction of the messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Messages go from the exporter to the importer.
    #[default]
    Stream,
    /// Requests go from the importer to the exporter, and responses return.
    Service,
}

impl Kind {
    /// Returns the name in the configuration and in the admin API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Service => "service",
        }
    }
}

/// The number of responses to one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResponseType {
    /// One response.
    #[default]
    Singleton,
    /// Several responses. An empty one is the last.
    Stream,
    /// One response in several parts. An empty one is the last.
    Chunked,
}

impl ResponseType {
    /// Returns the name in the configuration and in the admin API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Singleton => "singleton",
            Self::Stream => "stream",
            Self::Chunked => "chunked",
        }
    }
}

/// Subjects that a tenant offers to other tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Export {
    /// The exporting tenant.
    pub tenant: TenantName,
    /// The direction of the messages.
    pub kind: Kind,
    /// The subjects.
    pub subject: String,
    /// The tenants that can import a private export, or `None` for a public one.
    pub importers: Option<Vec<TenantName>>,
    /// The position, from 1, of the token that must be the importer's account name. It replaces
    /// `importers`.
    pub account_token_position: Option<usize>,
    /// The number of responses of a service.
    pub response_type: ResponseType,
    /// The time for which a request waits for its next response. `None` means 2 minutes.
    pub response_threshold: Option<Duration>,
}

impl Export {
    pub(crate) fn threshold(&self) -> Duration {
        self.response_threshold.unwrap_or(RESPONSE_THRESHOLD)
    }
}

/// Subjects of another tenant that a tenant uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Import {
    /// The label in metrics and in the admin API. It gets a suffix if it repeats within a tenant.
    pub name: String,
    /// The importing tenant.
    pub tenant: TenantName,
    /// The importer's name for [`Export::account_token_position`] and for the header
    /// `Nats-Request-Info`. If it is empty, the name of the tenant applies.
    pub account: String,
    /// The direction of the messages.
    pub kind: Kind,
    /// The exporting tenant.
    pub from: TenantName,
    /// The subjects in the exporting tenant.
    pub subject: String,
    /// The subjects in the importing tenant, in which `*`, `$1` and `{{wildcard(1)}}` stand for the
    /// wildcards of `subject`. If it is empty, they are the same.
    pub to: String,
    /// The tokens that precede the subjects of a stream in the importing tenant.
    pub prefix: String,
    /// `true` if a verified activation token admits the import to a private export.
    pub is_activated: bool,
}

impl Import {
    pub(crate) fn account_name(&self) -> &str {
        if !self.account.is_empty() {
            return &self.account;
        }
        self.tenant.named().unwrap_or(DEFAULT_ACCOUNT)
    }

    /// Returns the tenant in which messages are published, and the one to which they are copied.
    pub(crate) fn source_and_destination(&self) -> (&TenantName, &TenantName) {
        match self.kind {
            Kind::Stream => (&self.from, &self.tenant),
            Kind::Service => (&self.tenant, &self.from),
        }
    }
}

/// The exports and imports of any number of tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The exports.
    pub exports: Vec<Export>,
    /// The imports.
    pub imports: Vec<Import>,
}
