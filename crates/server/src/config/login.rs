//! Where users are known besides the server itself, a section for each.

use super::keys::{Key, key};
use super::{Config, ConfigDuration, Secret};

/// All places.
#[derive(Clone, Debug, Default)]
pub struct AuthConfig {
    /// `[password_file]`.
    pub password_file: PasswordFileConfig,
    /// `[jwt]`.
    pub jwt: JwtConfig,
    /// `[http_login]`.
    pub http: HttpAuthConfig,
    /// `[ldap]`.
    pub ldap: LdapConfig,
}

/// `[password_file]`.
#[derive(Clone, Debug, Default)]
pub struct PasswordFileConfig {
    /// The file, or empty.
    pub path: String,
}

/// `[jwt]`.
#[derive(Clone, Debug)]
pub struct JwtConfig {
    /// File or address of a key set, or empty.
    pub jwks: String,
    /// The file with the authorities that sign the address's certificate, or empty.
    pub ca_file: String,
    /// How long keys are good.
    pub jwks_refresh_interval: ConfigDuration,
    /// The key of HS256.
    pub secret: Secret,
    /// Who signs.
    pub issuer: String,
    /// For whom.
    pub audience: String,
    /// Where the user stands.
    pub user_claim: String,
    /// The claim with the tenant.
    pub tenant_claim: String,
    /// Where roles stand.
    pub roles_claim: String,
    /// Where grants stand.
    pub grants_claim: String,
}

impl Default for JwtConfig {
    fn default() -> Self {
        Self {
            jwks: String::new(),
            ca_file: String::new(),
            jwks_refresh_interval: ConfigDuration(600_000),
            secret: Secret::default(),
            issuer: String::new(),
            audience: String::new(),
            user_claim: "sub".to_owned(),
            tenant_claim: "tenant".to_owned(),
            roles_claim: "roles".to_owned(),
            grants_claim: "grants".to_owned(),
        }
    }
}

/// `[http_login]`.
#[derive(Clone, Debug, Default)]
pub struct HttpAuthConfig {
    /// Whom to ask, or empty.
    pub url: String,
    /// The file with the authorities that sign its certificate, or empty.
    pub ca_file: String,
    /// What proves this server there.
    pub token: Secret,
}

/// `[ldap]`.
#[derive(Clone, Debug)]
pub struct LdapConfig {
    /// The directory, or empty.
    pub url: String,
    /// The file with the authorities that sign its certificate, or empty.
    pub ca_file: String,
    /// Whether encryption begins after the connection.
    pub start_tls: bool,
    /// The name of a user's entry.
    pub user_dn: String,
    /// Where users are searched.
    pub search_base: String,
    /// How.
    pub search_filter: String,
    /// Who searches.
    pub bind_dn: String,
    /// What proves that.
    pub bind_password: Secret,
    /// Where groups are searched.
    pub group_base: String,
    /// How.
    pub group_filter: String,
    /// What they are worth.
    pub roles: Vec<String>,
}

impl Default for LdapConfig {
    fn default() -> Self {
        Self {
            url: String::new(),
            ca_file: String::new(),
            start_tls: false,
            user_dn: String::new(),
            search_base: String::new(),
            search_filter: "(uid={user})".to_owned(),
            bind_dn: String::new(),
            bind_password: Secret::default(),
            group_base: String::new(),
            group_filter: "(member={dn})".to_owned(),
            roles: Vec::new(),
        }
    }
}

/// Their keys.
pub(super) const KEYS: &[Key<Config>] = &[key!(
    Config,
    String,
    "password_file",
    "path",
    auth.password_file.path,
    "A file of users as `mosquitto_passwd` writes it; read again when it changes. Empty = none."
)];

#[cfg(feature = "external-login")]
const CA_FILE_DESCRIPTION: &str = "A PEM file with the authorities that sign the certificate of who is asked there, \
                         read at start. Empty = those of the system.";

/// Keys of places on the network, or with keys of their own.
#[cfg(feature = "external-login")]
pub(super) const EXTERNAL_KEYS: &[Key<Config>] = &[
    key!(
        Config,
        String,
        "jwt",
        "keys",
        auth.jwt.jwks,
        "The keys that sign JSON Web Tokens (RS256, ES256, EdDSA): a file with a key set (JWKS), or \
         its address, `https://..`. What a token itself says of keys is never followed. Empty = none."
    ),
    key!(Config, String, "jwt", "authority", auth.jwt.ca_file, CA_FILE_DESCRIPTION),
    key!(
        Config,
        ConfigDuration,
        "jwt",
        "refresh",
        auth.jwt.jwks_refresh_interval,
        "How long keys from a file or an address are good. They are got again before that when a token \
         names one that is not there, and kept while they cannot be had."
    ),
    key!(
        Config,
        Secret,
        "jwt",
        "secret",
        auth.jwt.secret,
        "The key of tokens that are signed with HS256. Empty = none are taken."
    ),
    key!(
        Config,
        String,
        "jwt",
        "issuer",
        auth.jwt.issuer,
        "Who must have issued a token. Empty = anyone with the key."
    ),
    key!(
        Config,
        String,
        "jwt",
        "audience",
        auth.jwt.audience,
        "For whom a token must be. Empty = anyone."
    ),
    key!(
        Config,
        String,
        "jwt",
        "user_claim",
        auth.jwt.user_claim,
        "The claim with the user's name."
    ),
    key!(
        Config,
        String,
        "jwt",
        "tenant_claim",
        auth.jwt.tenant_claim,
        "The claim with the tenant's name; the first tenant's users need none."
    ),
    key!(
        Config,
        String,
        "jwt",
        "roles_claim",
        auth.jwt.roles_claim,
        "The claim with roles: a list, or words with spaces between them."
    ),
    key!(
        Config,
        String,
        "jwt",
        "grants_claim",
        auth.jwt.grants_claim,
        "The claim with grants, such as `[\"allow publish subject a/**\"]`."
    ),
    key!(
        Config,
        String,
        "http_login",
        "url",
        auth.http.url,
        "A service that is asked about clients: it gets a POST with JSON (`user` and `password`, or \
         `token`; `address`, `encrypted`) and answers `{\"result\": \"allow\", \"roles\": [..]}`, \
         `deny`, or `ignore` for users it does not know. Empty = none."
    ),
    key!(Config, String, "http_login", "authority", auth.http.ca_file, CA_FILE_DESCRIPTION),
    key!(
        Config,
        Secret,
        "http_login",
        "token",
        auth.http.token,
        "Sent to the service as `Authorization: Bearer`."
    ),
    key!(
        Config,
        String,
        "ldap",
        "url",
        auth.ldap.url,
        "An LDAP directory, `ldaps://host` or `ldap://host`. Names of its users are ASCII without \
         spaces and count in lower case. Empty = none."
    ),
    key!(Config, String, "ldap", "authority", auth.ldap.ca_file, CA_FILE_DESCRIPTION),
    key!(
        Config,
        bool,
        "ldap",
        "start_tls",
        auth.ldap.start_tls,
        "Whether an `ldap://` connection is encrypted once it stands."
    ),
    key!(
        Config,
        String,
        "ldap",
        "user_dn",
        auth.ldap.user_dn,
        "The name of a user's entry, as in `uid={user},ou=people,dc=example,dc=org`. Empty = it is \
         searched for below `search_base`."
    ),
    key!(
        Config,
        String,
        "ldap",
        "search_base",
        auth.ldap.search_base,
        "Where a user's entry is searched for."
    ),
    key!(
        Config,
        String,
        "ldap",
        "search_filter",
        auth.ldap.search_filter,
        "What the entry must match; `{user}` is the name that the client gives, escaped."
    ),
    key!(
        Config,
        String,
        "ldap",
        "bind_dn",
        auth.ldap.bind_dn,
        "As whom entries and groups are searched for. Empty = as nobody, or as the user."
    ),
    key!(Config, Secret, "ldap", "bind_password", auth.ldap.bind_password, "Its password."),
    key!(
        Config,
        String,
        "ldap",
        "group_base",
        auth.ldap.group_base,
        "Where a user's groups are searched for. Empty = nowhere."
    ),
    key!(
        Config,
        String,
        "ldap",
        "group_filter",
        auth.ldap.group_filter,
        "What a group of the user matches; `{dn}` is the name of the user's entry."
    ),
    key!(
        Config,
        Vec<String>,
        "ldap",
        "roles",
        auth.ldap.roles,
        "What groups are worth: items such as `\"operators -> admin\"`, the group's `cn` and a role."
    ),
];
