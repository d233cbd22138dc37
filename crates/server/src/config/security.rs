//! `[security]`: who must log in.

use toml::de::DeValue;

use super::keys::{Key, key};
use super::{Config, ConfigValue};

/// `[security]`.
#[derive(Clone, Debug, Default)]
pub struct SecurityConfig {
    /// Whether other machines are let in without credentials.
    pub allow_remote: bool,
    /// Who need not log in.
    pub anonymous: Anonymous,
    /// Which name in a certificate is the user's.
    pub certificate_user: CertificateUser,
    /// Whether a certificate's organization is its user's tenant.
    pub certificate_tenant: bool,
    /// Roles of those whom only another place knows.
    pub external_roles: Vec<String>,
    /// Tenants of those who come to certain ports.
    pub port_tenants: PortTenants,
}

/// Ports with the names of their tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortTenants(pub Vec<(u16, String)>);

/// Which name in a client's certificate is the user's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateUser {
    /// Certificates let nobody in.
    #[default]
    None,
    /// The common name.
    CommonName,
    /// The first alternative name.
    AlternativeName,
}

/// Who is let in without credentials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Anonymous {
    /// Clients of this machine.
    #[default]
    Loopback,
    /// Nobody.
    Never,
}

impl SecurityConfig {
    /// Whether nobody is served at such an address without having been let in.
    pub fn requires_authentication(&self, loopback: bool) -> bool {
        match self.anonymous {
            Anonymous::Never => true,
            Anonymous::Loopback => !loopback && !self.allow_remote,
        }
    }
}

impl ConfigValue for Anonymous {
    const EXPECTED: &'static str = "\"loopback\" or \"never\"";

    fn from_text(text: &str) -> Option<Self> {
        match text.trim() {
            "loopback" => Some(Self::Loopback),
            "never" => Some(Self::Never),
            _ => None,
        }
    }

    fn to_toml(&self) -> String {
        match self {
            Self::Loopback => "\"loopback\"".to_owned(),
            Self::Never => "\"never\"".to_owned(),
        }
    }
}

impl ConfigValue for CertificateUser {
    const EXPECTED: &'static str = "\"none\", \"common_name\" or \"alternative_name\"";

    fn from_text(text: &str) -> Option<Self> {
        match text.trim() {
            "none" => Some(Self::None),
            "common_name" => Some(Self::CommonName),
            "alternative_name" => Some(Self::AlternativeName),
            _ => None,
        }
    }

    fn to_toml(&self) -> String {
        match self {
            Self::None => "\"none\"".to_owned(),
            Self::CommonName => "\"common_name\"".to_owned(),
            Self::AlternativeName => "\"alternative_name\"".to_owned(),
        }
    }
}

impl ConfigValue for PortTenants {
    const EXPECTED: &'static str = "a list of ports with tenants such as [\"1884=acme\"]";

    fn from_text(text: &str) -> Option<Self> {
        Self::read(&Vec::from_text(text)?)
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        Self::read(&Vec::from_toml(value)?)
    }

    fn to_toml(&self) -> String {
        self.0.iter().map(|(port, name)| format!("{port}={name}")).collect::<Vec<_>>().to_toml()
    }
}

impl PortTenants {
    fn read(items: &[String]) -> Option<Self> {
        let pair = |item: &String| {
            let (port, name) = item.split_once('=')?;
            Some((port.trim().parse().ok()?, name.trim().to_owned()))
        };
        items.iter().map(pair).collect::<Option<_>>().map(Self)
    }
}

/// Its keys.
pub(super) const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        Anonymous,
        "security",
        "anonymous",
        security.anonymous,
        "Who is let in without credentials, with the rights of the role `anonymous`: `loopback` = \
         clients that connect to a loopback address; `never` = nobody. Credentials that are given \
         are always checked once there is a user."
    ),
    key!(
        Config,
        bool,
        "security",
        "allow_remote_without_authentication",
        security.allow_remote,
        "Lets clients in without credentials at addresses that other machines reach, too. Without \
         it the server does not start with such an address while nobody could log in; \
         `robust-server init` makes the first user."
    ),
    key!(
        Config,
        CertificateUser,
        "security",
        "certificate_user",
        security.certificate_user,
        "Which name in a client's certificate is that of the user, for clients that present nothing \
         else where they must log in: `common_name`, `alternative_name` = the first one, `none`."
    ),
    key!(
        Config,
        bool,
        "security",
        "certificate_tenant",
        security.certificate_tenant,
        "Whether a client whom its certificate lets in is of the tenant that the certificate's \
         organization (`O`) names. A user of the server keeps its own."
    ),
    key!(
        Config,
        PortTenants,
        "security",
        "port_tenants",
        security.port_tenants,
        "Tenants of those who come to certain ports, as in `[\"1884=acme\"]`: clients without \
         credentials, and users whom only another place knows. A user of the server keeps its own."
    ),
    key!(
        Config,
        Vec<String>,
        "security",
        "external_roles",
        security.external_roles,
        "Roles of users whom a certificate, file, token, service or directory proved, besides those \
         that it names. A user of the same name without credentials here adds its roles and grants; \
         one with credentials is proved by them alone."
    ),
];
